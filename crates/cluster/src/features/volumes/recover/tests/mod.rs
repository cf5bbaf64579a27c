//! Tests of recoveries. They write the rows that the backup daemons would.

mod jobs;
mod points;

use crate::testing::MIB;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{row_request, snapshot_request};
use schema::backups::volume_record_name;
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

fn listed(fleet: &mut Fleet, volume: &str) -> v1::RestorePoints {
    fleet.call(rpc::ListRestorePoints, v1::ListRestorePointsRequest { name: volume.into() }).unwrap()
}

fn names(fleet: &mut Fleet, volume: &str) -> Vec<String> {
    listed(fleet, volume).points.into_iter().map(|point| point.name).collect()
}

/// Returns the name of the point that `from` selects, or the cause of the refusal.
fn selected(fleet: &mut Fleet, volume: &str, from: &str) -> Result<String, String> {
    let all = listed(fleet, volume);
    all.select(from, None).map(|index| all.points[index].name.clone()).map_err(|failure| failure.cause)
}
