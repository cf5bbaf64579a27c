//! Starts the work that is due, and removes outdated records. As for snapshot policies, nothing is due while the
//! leader's clock differs from those of the nodes.

use super::context::BackupContext;
use super::plan::Plan;
use super::policies;
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::command::Op;
use crate::core::leader::Core;
use crate::features::tiers::lifecycle;
use crate::state::MetaState;
use proto::{Span, Time};
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::backups::guard::Timeline;
use schema::backups::{
    DaemonStatus, DrillResult, Lineage, PolicyStatus, PruneWork, Receipt, Record, RepositoryConfig,
    RepositoryStatus, Stored, Task, VolumeStatus, Work,
};

const CHECK_INTERVAL: Span = Span::secs(1);
/// One plan is proposed at a time, because each takes the next job IDs. This is the pause before the next one.
const PLAN_INTERVAL: Span = Span::millis(100);
const CLEANUP_INTERVAL: Span = Span::secs(60);
/// The most records that one cleanup deletes, which keeps its commit below the limit of 1 MiB.
const DELETIONS_MAX: usize = 2000;
const RENAMES_MAX: usize = 200;
/// For how long a retry of a request gets the original response.
const RECEIPT_AGE_MAX_MS: u64 = HOUR;
/// An ended task is retained for at least this long, so that a client that follows it sees the result.
const TASK_AGE_MIN_MS: u64 = 10 * MINUTE;
const TASK_AGE_MAX_MS: u64 = 7 * DAY;
/// The number of ended tasks that are retained between those ages.
const TASKS_RETAINED: usize = 100;

#[derive(Debug, Default)]
pub(super) struct BackupScheduler {
    /// `None` while the cluster has no records.
    next_check: Option<Time>,
    next_cleanup: Time,
    /// The numbers of repositories, volumes and nodes at the latest check.
    objects: [usize; 3],
}

impl BackupScheduler {
    pub fn next_wake(&self) -> Time {
        self.next_check.unwrap_or(Time::NEVER)
    }

    /// Proposes the first plan that is due, if any.
    pub fn maintain(&mut self, core: &mut Core, state: &MetaState) {
        let records = state.backups();
        if self.next_check.is_some_and(|next| core.now < next) {
            return;
        }
        self.next_check = (records.count() > 0).then_some(core.now + CHECK_INTERVAL);
        if records.count() == 0
            || records.check_readable().is_err()
            || !core.clock_is_trusted(state)
            || core.is_in_flight(ProposalKey::Backups)
        {
            return;
        }
        // A warning must end with its object, so a removal does not wait for the interval.
        let objects =
            [records.named::<RepositoryConfig>().count(), state.volumes().len(), state.nodes().len()];
        let before = std::mem::replace(&mut self.objects, objects);
        let has_fewer = objects.into_iter().zip(before).any(|(now, before)| now < before);
        let is_cleanup_due = has_fewer || core.now >= self.next_cleanup;
        if is_cleanup_due {
            self.next_cleanup = core.now + CLEANUP_INTERVAL;
        }
        let cx = &BackupContext::new(core, state, None);
        let commit = is_cleanup_due
            .then(|| clean_up(cx))
            .filter(|plan| plan.writes() > 0)
            .into_iter()
            .chain(records.named().filter_map(|(name, policy)| policies::due(cx, name, policy)))
            .chain(records.named().filter_map(|(name, config)| upkeep(cx, name, config)))
            .chain(std::iter::once(cx).filter_map(lifecycle::due))
            // Work that is refused stays due, and the health checks report it as overdue.
            .find_map(|plan| plan.into_commit(None).ok());
        if let Some(commit) = commit {
            core.propose_internal(ProposalKey::Backups, Op::Records(commit));
            self.next_check = Some(core.now + PLAN_INTERVAL);
        }
    }
}

/// Once a day, backs up the metadata, and removes the data that deleted backups have left.
fn upkeep<'a>(cx: &'a BackupContext, name: &str, config: &RepositoryConfig) -> Option<Plan<'a>> {
    let status: RepositoryStatus = cx.records.value(name).unwrap_or_default();
    if !config.connected
        || config.as_of_ms.is_some()
        || [status.upkeep_ms, config.added_ms].iter().any(|date| cx.now_ms.abs_diff(*date) < DAY)
    {
        return None;
    }
    let works = [
        Work::Metadata { repository: name.into(), only_new_keys: false },
        Work::Prune(PruneWork { repository: name.into(), ..PruneWork::default() }),
    ];
    Some(
        Plan::new(cx)
            .put(name, &RepositoryStatus { upkeep_ms: cx.now_ms, ..status })
            .start_unless_pending(works),
    )
}

/// Returns the names of the task records that are no longer retained.
fn expired_tasks(mut tasks: Vec<Stored<Task>>, timeline: &Timeline, now_ms: u64) -> Vec<String> {
    tasks.retain(|task| task.value.state.has_ended());
    tasks.sort_by_key(|task| timeline.age_ms(task.value.ended_ms, now_ms));
    let is_expired = |(newer, task): &(usize, Stored<Task>)| {
        let limit = if *newer < TASKS_RETAINED { TASK_AGE_MAX_MS } else { TASK_AGE_MIN_MS };
        timeline.age_ms(task.value.ended_ms, now_ms) > limit
    };
    tasks.into_iter().enumerate().filter(is_expired).map(|(_, task)| task.name).collect()
}

/// Removes old tasks and receipts, and the records of volumes and nodes that are gone, so that they raise no alerts.
fn clean_up<'a>(cx: &'a BackupContext) -> Plan<'a> {
    fn keys<T: Record>(cx: &BackupContext, is_outdated: impl Fn(&str, &T) -> bool) -> Vec<String> {
        cx.records
            .named()
            .filter(|(name, value)| is_outdated(name, value))
            .map(|(name, _)| T::key(name))
            .collect()
    }
    let has_volume = |name: &String| cx.state.volume_named(name).is_some();
    let has_repository = |name: &str| cx.records.find::<RepositoryConfig>(name).is_some();
    let outdated = [
        expired_tasks(cx.records.all(), &cx.state.timeline(), cx.now_ms)
            .iter()
            .map(|name| Task::key(name))
            .collect(),
        keys(cx, |_, receipt: &Receipt| {
            cx.state.uptime_ms().saturating_sub(receipt.uptime_ms) > RECEIPT_AGE_MAX_MS
        }),
        keys(cx, |_, status: &VolumeStatus| cx.is_misplaced(status) || !has_repository(&status.repository)),
        keys(cx, |id, _: &Lineage| {
            id.parse().is_ok_and(|id| cx.state.any_volume(proto::VolumeId(id)).is_none())
        }),
        // A drill may have been of another cluster's volume, so its result stays for a while.
        keys(cx, |_, drill: &DrillResult| {
            !has_repository(&drill.repository)
                || (!has_volume(&drill.volume) && cx.now_ms.saturating_sub(drill.finished_ms) > DAY)
        }),
        // A daemon may start before its node has registered.
        keys(cx, |node, daemon: &DaemonStatus| {
            cx.state.node_named(node).is_none() && cx.now_ms.saturating_sub(daemon.started_ms) > HOUR
        }),
    ];
    let plan = outdated
        .into_iter()
        .flatten()
        .take(DELETIONS_MAX)
        .fold(Plan::new(cx), |plan, key| plan.write(key, None));
    // The latest result follows a volume that was renamed.
    let renamed = cx.records.values::<VolumeStatus>().filter_map(|status| {
        let last = status.last.as_ref()?;
        let volume = cx.origin(last).filter(|name| cx.is_of(last, name))?;
        let name = schema::backups::volume_record_name(&status.repository, volume);
        let is_free = cx.records.find(&name).is_none_or(|other| cx.is_misplaced(other));
        is_free.then(|| (name, VolumeStatus { volume: volume.into(), ..status.clone() }))
    });
    let plan = renamed.take(RENAMES_MAX).fold(plan, |plan, (name, status)| plan.put(&name, &status));
    let stale = cx
        .records
        .named::<PolicyStatus>()
        .filter(|(_, run)| run.unsubmitted == 0 && !run.volumes.iter().all(has_volume));
    stale.fold(plan, |plan, (name, run)| {
        let mut run = run.clone();
        run.volumes.retain(has_volume);
        plan.put(name, &run)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use schema::backups::{TaskId, TaskState};

    #[test]
    fn only_ended_tasks_expire_and_never_recent_ones() {
        let now = 100 * DAY;
        let task = |id: u64, state, age: u64| {
            let task = Task::new(TaskId(id), Work::Scan { repository: "r".into() }, 0);
            Stored { name: id.to_string(), value: Task { state, ended_ms: now - age, ..task }, version: 1 }
        };
        let few = vec![
            task(1, TaskState::Running, now),
            task(2, TaskState::Failed, 8 * DAY),
            task(3, TaskState::Done, DAY),
        ];
        assert_eq!(expired_tasks(few.clone(), &Timeline::default(), now), ["2"]);
        let recent = (10..300).map(|id| task(id, TaskState::Done, MINUTE));
        assert_eq!(
            expired_tasks(few.into_iter().chain(recent).collect(), &Timeline::default(), now),
            ["3", "2"]
        );
    }
}
