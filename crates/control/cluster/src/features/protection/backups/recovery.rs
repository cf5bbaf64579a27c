//! The part that backups play in the restore of a guest, which `features/protection/restore/` directs.

use super::context::BackupContext;
use super::order::Found;
use crate::state::MetaState;
use crate::stored::BackupChange;
use protection_rules::backups::state::{SharedRow, Task};
use proto::{JobId, VolumeId};
use schema::rows::task_work::Work;
use schema::rows::{Catalog, CatalogEntry, Lineage, RepositoryConfig};
use schema::v1;

/// Returns the backups of volumes that the caller sees, in all repositories.
pub(crate) fn visible_backups<'a>(cx: &BackupContext<'a>) -> Vec<Found<'a>> {
    let mut all = Vec::new();
    for catalog in cx.tables.values::<Catalog>() {
        let repository = catalog.repository.as_str();
        if cx.tables.find::<RepositoryConfig>(repository).is_some() {
            let visible = catalog.backups.iter().filter(|backup| !backup.is_metadata && cx.sees(backup));
            all.extend(visible.map(|backup| Found { repository, backup }));
        }
    }
    all
}

/// Returns the volume to which a backup belongs, which may be in the trash.
pub(crate) fn holder(cx: &BackupContext, backup: &CatalogEntry) -> Option<VolumeId> {
    let live = cx.owner(backup).and_then(|name| cx.state.volume_named(name)).map(|(id, _)| id);
    live.or_else(|| Some(cx.origin_or_successor(backup)?.0))
}

/// Returns whether this cluster has made the backup.
pub(super) fn is_own(state: &MetaState, backup: &CatalogEntry) -> bool {
    let cluster = state.header().cluster.as_ref();
    cluster.is_some_and(|cluster| u128::from_str_radix(&backup.cluster_id, 16) == Ok(cluster.id.0))
}

/// Returns the volume that this cluster has backed up, which may be erased. Another cluster's IDs mean nothing here.
pub(crate) fn own_volume(state: &MetaState, backup: &CatalogEntry) -> Option<VolumeId> {
    (is_own(state, backup) && backup.volume_id != 0).then_some(VolumeId(backup.volume_id))
}

/// Returns the lineage that the volume's next backup would have.
pub(crate) fn lineage_of(state: &MetaState, volume: VolumeId) -> Lineage {
    state.backups().value::<Lineage>(&volume.0.to_string()).unwrap_or_else(|| {
        let cluster = state.header().cluster.as_ref().map_or(0, |cluster| cluster.id.0);
        Lineage { id: Lineage::initial_id(&format!("{cluster:032x}"), volume.0), ..Lineage::default() }
    })
}

/// Queues a step of a restore within the current command. The call that began the restore has authorized it.
pub(crate) fn queue_task(state: &mut MetaState, at: u64, work: Work) -> JobId {
    state.add_job(at, Task::new(JobId(0), work, at).row)
}

/// Cancels such a step, unless it has ended.
pub(crate) fn cancel_task(state: &mut MetaState, at: u64, task: JobId) {
    super::tasks::cancel_if_pending(state, at, task);
}

/// Returns the change that holds a volume for the restore `job`, which overwrites it. A new `ticket` disconnects any writer.
pub(crate) fn hold_for_restore(volume: VolumeId, job: JobId, ticket: u64) -> BackupChange {
    let mut change = BackupChange::default();
    change.commit.holds.push(v1::HoldChange {
        volume: volume.0,
        kind: v1::HoldKind::Restoring.into(),
        reason: format!("being restored; to follow that, run: blockctl job wait {job}"),
        ticket,
        ..Default::default()
    });
    change
}

/// Ends the hold that a complete restore has left on its volume for a recovery, if that hold still exists.
pub(crate) fn release_restored(state: &mut MetaState, at: u64, volume: VolumeId) {
    if state.hold(volume).is_some_and(|hold| hold.kind() == v1::HoldKind::Restoring) {
        let mut change = BackupChange::default();
        change.commit.holds.push(v1::HoldChange { volume: volume.0, ..Default::default() });
        change.write(state, at);
    }
}

/// Lets the volume `new`, which `job` has restored from `backup`, take the place of `old` in all that concerns backups.
pub(crate) fn hand_over(
    state: &mut MetaState,
    at: u64,
    job: JobId,
    backup: &CatalogEntry,
    [old, new]: [VolumeId; 2],
) {
    let mut change = BackupChange::default();
    let mut lineage = lineage_of(state, old);
    // Retention and standbys follow the lineage, so unrelated contents must not continue it.
    if Lineage::hash(&lineage.id) == backup.lineage {
        let fork = Lineage { id: format!("{}/{}-{job}", lineage.id, old.0), ..Lineage::default() };
        lineage.names.insert(backup.volume.clone());
        change.commit.put.push(fork.to_row(&old.0.to_string()));
        change.commit.put.push(lineage.to_row(&new.0.to_string()));
    }
    change.write(state, at);
}
