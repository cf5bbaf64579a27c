//! Tests of timelines and restores. They write the rows that the backup daemons would.

mod disks;
mod guests;
mod jobs;
mod lost_data;
mod overwrite;
mod points;
mod proxmox;
mod rights;

use crate::stored::RecoverJob;
use crate::testing::MIB;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{row_request, snapshot_request};
use protection_rules::backups::volume_record_name;
use schema::rows::{Catalog, CatalogEntry, DaemonStatus, Lineage, Owner, Position, RepositoryConfig};
use schema::{rpc, v1};

/// Returns a cluster with the project `lab`, the repositories `nas` and `offsite`, and a volume with the snapshot `s`.
fn site(volume: &str) -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "").unwrap();
    fleet.create_with(volume, 8, "").unwrap();
    fleet.code(snapshot_request(volume, "s")).unwrap();
    for repository in ["nas", "offsite"] {
        fleet.code(row_request(repository, &RepositoryConfig::default())).unwrap();
    }
    fleet.code(row_request("node-1", &DaemonStatus::default())).unwrap();
    fleet
}

/// Describes a backup of a generation of the volume. Its date and its sequence number rise with the generation.
fn backup(fleet: &Fleet, volume: &str, id: &str, generation: u32) -> CatalogEntry {
    let (volume_id, row) = fleet.state.volume_named(volume).unwrap();
    let cluster_id = format!("{:032x}", fleet.state.header().cluster.as_ref().unwrap().id.0);
    CatalogEntry {
        id: id.into(),
        volume: volume.into(),
        volume_id: volume_id.0,
        lineage: Lineage::hash(&format!("{cluster_id}/{}", volume_id.0)),
        cluster_id,
        position: Some(Position { branch: row.branch.0, generation }),
        sequence: generation.into(),
        taken_ms: generation.into(),
        size: 8 * MIB,
        ..Default::default()
    }
}

/// Replaces the catalog of the backups' volume.
fn store(fleet: &mut Fleet, repository: &str, backups: Vec<CatalogEntry>) {
    let volume = backups[0].volume.clone();
    let name = volume_record_name(repository, &volume);
    let catalog = Catalog { repository: repository.into(), volume, backups, ..Default::default() };
    fleet.code(row_request(&name, &catalog)).unwrap();
}

fn listed(fleet: &mut Fleet, name: &str) -> Vec<v1::TimelinePoint> {
    match fleet.call(rpc::ShowTimeline, v1::ShowTimelineRequest { name: name.into() }) {
        Err(refusal) if refusal.code() == errors::ErrorCode::UNKNOWN_GUEST_OR_POINT => Vec::new(),
        timeline => timeline.unwrap().points,
    }
}

fn names(fleet: &mut Fleet, name: &str) -> Vec<String> {
    listed(fleet, name).into_iter().map(|point| point.id).collect()
}

/// Returns the ID of the point that `word` selects, or the cause of the refusal.
fn selected(fleet: &mut Fleet, name: &str, word: &str) -> Result<String, String> {
    let copy = format!("copy-{}", fleet.state.header().last_job);
    fleet.admin_delayed(jobs::request(name, word, &copy)).map_err(|refusal| refusal.failure().cause)?;
    Ok(fleet.state.jobs().values().rev().find_map(|row| row.work.get::<RecoverJob>()).unwrap().point)
}
