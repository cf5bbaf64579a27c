//! Removes outdated rows, backs up new keys, and continues the runs that did not fit into one command. All of that
//! waits while the leader's clock differs from those of the nodes.

use super::context::BackupContext;
use super::schedules::PLAN_INTERVAL;
use super::transaction::Transaction;
use super::{erased, policies, upkeep};
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::state::MetaState;
use protection_rules::backups::state::SharedRow;
use proto::{Span, Time};
use schedule::calendar::{DAY, HOUR};
use schema::rows::{DaemonStatus, DrillResult, Lineage, PolicyStatus, RepositoryConfig, VolumeStatus};

const CHECK_INTERVAL: Span = Span::secs(1);
const CLEANUP_INTERVAL: Span = Span::secs(60);
/// The most rows that one cleanup deletes, which keeps its commit below the limit of 1 MiB.
const DELETIONS_MAX: usize = 2000;
const RENAMES_MAX: usize = 200;

#[derive(Debug, Default)]
pub(super) struct Housekeeping {
    /// `None` while the tables are empty.
    next_check: Option<Time>,
    next_cleanup: Time,
    /// The numbers of repositories, volumes and nodes at the latest check.
    objects: [usize; 3],
}

impl Housekeeping {
    pub fn next_wake(&self) -> Time {
        self.next_check.unwrap_or(Time::NEVER)
    }

    /// Proposes at most one transaction, because its new jobs would conflict with the next.
    pub fn maintain(&mut self, core: &mut Core, state: &MetaState) {
        let tables = state.backups();
        if self.next_check.is_some_and(|next| core.now < next) {
            return;
        }
        self.next_check = (!tables.is_empty()).then_some(core.now + CHECK_INTERVAL);
        if tables.is_empty() || !core.clock_is_trusted(state) || core.is_in_flight(ProposalKey::Backups) {
            return;
        }
        // A warning must end with its object, so a removal does not wait for the interval.
        let objects =
            [tables.named::<RepositoryConfig>().count(), state.volumes().len(), state.nodes().len()];
        let before = std::mem::replace(&mut self.objects, objects);
        let has_fewer = objects.into_iter().zip(before).any(|(now, before)| now < before);
        let is_cleanup_due = has_fewer || core.now >= self.next_cleanup;
        if is_cleanup_due {
            self.next_cleanup = core.now + CLEANUP_INTERVAL;
        }
        let cx = &BackupContext::new(core, state, None);
        let change = is_cleanup_due
            .then(|| clean_up(cx))
            .filter(|transaction| transaction.writes() > 0)
            .into_iter()
            .chain(is_cleanup_due.then(|| upkeep::back_up_new_keys(cx)).flatten())
            .chain(tables.named().filter_map(|(name, run)| policies::continue_run(cx, name, run)))
            // A transaction that is refused is made again at the next check.
            .find_map(|transaction| transaction.into_valid_change().ok());
        if let Some(change) = change {
            core.propose_internal(ProposalKey::Backups, change.into());
            self.next_check = Some(core.now + PLAN_INTERVAL);
        }
    }
}

/// Adds the deletion of a table's outdated rows to `transaction`, as far as it has room.
fn delete_outdated<'a, T: SharedRow>(
    cx: &BackupContext,
    transaction: Transaction<'a>,
    is_outdated: impl Fn(&str, &T) -> bool,
) -> Transaction<'a> {
    let room = DELETIONS_MAX.saturating_sub(transaction.writes());
    let outdated = cx.tables.named::<T>().filter(|&(name, value)| is_outdated(name, value));
    outdated.take(room).fold(transaction, |transaction, (name, _)| transaction.delete::<T>(name))
}

/// Removes the rows of volumes and nodes that are gone, so that they raise no alerts.
fn clean_up<'a>(cx: &'a BackupContext) -> Transaction<'a> {
    let has_volume = |name: &String| cx.state.volume_named(name).is_some();
    let has_repository = |name: &str| cx.tables.find::<RepositoryConfig>(name).is_some();
    let transaction = delete_outdated(cx, Transaction::new(cx), |_, status: &VolumeStatus| {
        cx.is_misplaced(status) || !has_repository(&status.repository)
    });
    let transaction = erased::record_erasures(cx, transaction);
    let transaction = delete_outdated(cx, transaction, |id, _: &Lineage| {
        id.parse().is_ok_and(|id| cx.state.any_volume(proto::VolumeId(id)).is_none())
    });
    // A drill may have been of another cluster's volume, so its result stays for a while.
    let transaction = delete_outdated(cx, transaction, |_, drill: &DrillResult| {
        !has_repository(&drill.repository)
            || (!has_volume(&drill.volume) && cx.now_ms.saturating_sub(drill.finished_ms) > DAY)
    });
    // A daemon may start before its node has registered.
    let transaction = delete_outdated(cx, transaction, |node, daemon: &DaemonStatus| {
        cx.state.node_named(node).is_none() && cx.now_ms.saturating_sub(daemon.started_ms) > HOUR
    });
    // The latest result follows a volume that was renamed.
    let renamed = cx.tables.values::<VolumeStatus>().filter_map(|status| {
        let last = status.last.as_ref()?;
        let volume = cx.origin(last).filter(|name| cx.is_of(last, name))?;
        let name = protection_rules::backups::volume_record_name(&status.repository, volume);
        let is_free = cx.tables.find(&name).is_none_or(|other| cx.is_misplaced(other));
        is_free.then(|| (name, VolumeStatus { volume: volume.into(), ..status.clone() }))
    });
    let transaction = renamed
        .take(RENAMES_MAX)
        .fold(transaction, |transaction, (name, status)| transaction.put(&name, &status));
    let stale = cx
        .tables
        .named::<PolicyStatus>()
        .filter(|(_, run)| run.unsubmitted == 0 && !run.volumes.iter().all(has_volume));
    stale.fold(transaction, |transaction, (name, run)| {
        let mut run = run.clone();
        run.volumes.retain(has_volume);
        transaction.put(name, &run)
    })
}
