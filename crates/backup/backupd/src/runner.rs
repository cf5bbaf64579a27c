//! Claims tasks, runs each on a thread of its own, and records how they end.
//!
//! All waits are measured on this host's monotonic clock, from when it first saw a version of a task's record. The
//! clocks of the nodes therefore need not agree.

use crate::error::Kind;
use crate::{Daemon, Error, Job, Outcome, Result, tasks, volumes};
use api::v1::{self, EventKind};
use backup::{DaemonStatus, Records, Stored, Task, TaskId, TaskState, Work};
use client::control::Rpc;
use client::records::Commit;
use proto::ErrorCode;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often a running task's record is rewritten.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A running task whose record has not changed for this long is taken over.
const TAKEOVER_AFTER: Duration = Duration::from_secs(15);
/// How often the tasks are examined while some have not ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most attempts of any task, even if each makes progress.
const CLAIMS_MAX: u32 = 100;
const FROZEN_PAUSE: Duration = Duration::from_secs(10);

/// Returns whether no user is waiting for the work.
fn is_background(work: &Work) -> bool {
    match work {
        Work::Backup(work) => work.policy.is_some(),
        Work::Drill(_) | Work::Prune(_) | Work::Verify(_) => true,
        _ => false,
    }
}

/// Returns whether the task is so short that it need not wait for a free slot.
fn is_short(task: &Task) -> bool {
    task.cancel
        || matches!(
            task.work,
            Work::Connect { .. } | Work::Scan { .. } | Work::Delete { .. } | Work::Metadata { .. }
        )
}

/// Returns after how many temporary failures in a row the work fails for good. The delay doubles after each, so a
/// scheduled backup outlasts an outage of a quarter of an hour, and a command one of half a minute.
fn failures_max(work: &Work) -> u32 {
    match work {
        Work::Connect { .. } => 1,
        Work::Backup(work) if work.policy.is_some() => 10,
        _ => 5,
    }
}

/// Returns for how long the record of a task must have been unchanged before `node` may claim it.
fn claim_delay(task: &Task, node: &str) -> Duration {
    match (task.state, task.node == node) {
        // The caller does not run it, so this node's previous process has died.
        (TaskState::Running, true) => Duration::ZERO,
        (TaskState::Running, false) => TAKEOVER_AFTER,
        _ if task.cancel || task.failures == 0 => Duration::ZERO,
        // The cause may be on the node that has failed, so the others go first.
        (_, has_failed_here) => {
            Duration::from_secs((1 << task.failures.min(9)) + 2 * u64::from(has_failed_here))
        }
    }
}

/// Returns the tasks that have not ended and that wait for no earlier task.
fn unblocked(tasks: Vec<Stored<Task>>) -> Vec<Stored<Task>> {
    let mut taken = BTreeSet::new();
    let mut is_unblocked = |task: &Task| {
        let locks = task.work.locks();
        let is_free = locks.iter().all(|lock| !taken.contains(lock));
        taken.extend(locks);
        is_free
    };
    tasks.into_iter().filter(|task| !task.value.state.has_ended() && is_unblocked(&task.value)).collect()
}

struct Running {
    thread: JoinHandle<()>,
    is_short: bool,
    is_background: bool,
}

pub(crate) struct Runner {
    daemon: Arc<Daemon>,
    running: BTreeMap<TaskId, Running>,
    /// For each unblocked task, the latest version of its record, and since when it has been waiting with it.
    seen: BTreeMap<TaskId, (u64, Instant)>,
}

impl Runner {
    pub fn new(daemon: Arc<Daemon>) -> Runner {
        Runner { daemon, running: BTreeMap::new(), seen: BTreeMap::new() }
    }

    pub async fn run(&mut self) {
        let mut changes = self.daemon.records.subscribe();
        loop {
            let records = changes.borrow_and_update().clone();
            if let Err(error) = self.claim_tasks(&records).await {
                tracing::warn!(%error, "cannot claim a task");
            }
            let limit = if self.seen.is_empty() { Duration::from_secs(3600) } else { POLL_INTERVAL };
            let _ = timeout(limit, changes.changed()).await;
        }
    }

    pub async fn wait_until_idle(&self) {
        while self.running.values().any(|running| !running.thread.is_finished()) {
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn claim_tasks(&mut self, records: &Records) -> Result<()> {
        self.running.retain(|_, running| !running.thread.is_finished());
        let (mut tasks, now) = (unblocked(records.all()), Instant::now());
        let since = |task: &Stored<Task>| {
            let seen = self.seen.get(&task.value.id).filter(|(version, _)| *version == task.version);
            (task.value.id, seen.copied().unwrap_or((task.version, now)))
        };
        self.seen = tasks.iter().map(since).collect();
        let running = tasks.iter().filter(|task| task.value.state == TaskState::Running);
        let busy_nodes: BTreeSet<String> = running.map(|task| task.value.node.clone()).collect();
        tasks.sort_by_key(|task| is_background(&task.value.work));
        let mut guests = None;
        for task in tasks {
            let (id, waited) = (task.value.id, now - self.seen[&task.value.id].1);
            if !self.has_slot_for(&task.value) || waited < claim_delay(&task.value, &self.daemon.node) {
                continue;
            }
            if let Work::Backup(work) = &task.value.work
                && work.hooks.is_some()
                && task.value.state == TaskState::Queued
            {
                if guests.is_none() {
                    guests = Some(self.guest_nodes(records).await?);
                }
                let node = work.volumes.iter().find_map(|volume| guests.as_ref()?.get(volume));
                // A daemon with running tasks is alive, or else they would be taken over.
                if let Some(node) = node.filter(|node| **node != self.daemon.node) {
                    if busy_nodes.contains(node) {
                        self.seen.insert(id, (task.version, now));
                        continue;
                    } else if waited < claim_delay(&task.value, "") + TAKEOVER_AFTER {
                        continue;
                    }
                }
            }
            // A node whose blockd is down leaves the work to the others.
            if !is_short(&task.value) && UnixStream::connect(&self.daemon.nbd_socket).is_err() {
                continue;
            }
            match self.claim(task).await {
                // One task that metad refuses must not keep the others from running.
                Err(error) if !error.is_temporary() => {
                    tracing::warn!(task = %records.job_id(id), %error, "cannot claim a task")
                }
                result => result?,
            }
        }
        Ok(())
    }

    fn has_slot_for(&self, task: &Task) -> bool {
        let limit =
            usize::from(self.daemon.options.max_tasks) * if is_background(&task.work) { 1 } else { 2 };
        // Commands cannot take the slots of scheduled work.
        let competes =
            |running: &&Running| !running.is_short && (running.is_background || !is_background(&task.work));
        let used = self.running.values().filter(competes).count();
        !self.running.contains_key(&task.id) && (is_short(task) || used < limit)
    }

    /// Returns the node on which each volume is attached, where that node is up and has a backup daemon.
    async fn guest_nodes(&self, records: &Records) -> Result<BTreeMap<String, String>> {
        let mut nodes = self.daemon.control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
        nodes.retain(|node| node.up && records.value::<DaemonStatus>(&node.name).is_some_and(|d| !d.stopped));
        let place = |volume: v1::VolumeSummary| {
            Some((volume.name, nodes.iter().find(|node| node.id == volume.attached_node)?.name.clone()))
        };
        Ok(volumes::list(&self.daemon).await?.into_iter().filter_map(place).collect())
    }

    async fn claim(&mut self, stored: Stored<Task>) -> Result<()> {
        let Stored { name, value: mut task, version } = stored;
        task.failures += u32::from(task.state == TaskState::Running);
        (task.state, task.node, task.claims) =
            (TaskState::Running, self.daemon.node.clone(), task.claims + 1);
        if task.started_ms == 0 {
            task.started_ms = self.daemon.now_ms();
        }
        let commit = Commit::new().replace(&name, version, &task);
        let Some(version) = commit.try_send(&self.daemon.control).await? else { return Ok(()) };
        let (id, is_short, is_background) = (task.id, is_short(&task), is_background(&task.work));
        tracing::info!(task = %self.daemon.records().job_id(id), kind = %task.work.kind(), target = task.work.target(), attempt = task.claims, "task started");
        let (job, runtime) =
            (Job::new(self.daemon.clone(), task, version), tokio::runtime::Handle::current());
        let thread = std::thread::Builder::new().name(format!("task-{id}")).spawn(move || {
            if let Err(error) = runtime.block_on(attempt(&job)) {
                tracing::warn!(task = %job.id(), %error, "cannot record the end of the task; it will be taken over");
            }
        });
        let thread = thread.map_err(|error| Error::io("a thread for the task", &error).temporary())?;
        self.running.insert(id, Running { thread, is_short, is_background });
        Ok(())
    }
}

/// Keeps the claim alive. Returns only if the task was taken over, or with `until_cancelled`, is to be cancelled.
async fn renew(job: &Job, until_cancelled: bool) -> Result<()> {
    while !(until_cancelled && job.task().cancel) {
        sleep(RENEW_INTERVAL).await;
        match job.commit(Commit::new()).await {
            Err(error) if error.is_lost() => return Err(error),
            // The work may continue, because everything that a successor depends on is fenced.
            Err(error) => tracing::warn!(task = %job.id(), %error, "cannot store the task's progress"),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Runs one attempt of a task, and records its result.
async fn attempt(job: &Job) -> Result<()> {
    let Task { work, failures, claims, done_bytes, .. } = job.task().clone();
    if claims > CLAIMS_MAX || failures > 2 * failures_max(&work) {
        return give_up(job, &work, Some(Error::abandoned(claims - 1))).await;
    }
    let result = tokio::select! {
        biased;
        cancelled = renew(job, true) => cancelled.map(|()| None),
        () = job.daemon.stopping() => Err(Error::interrupted(Kind::Stopping, "the daemon is shutting down")),
        outcome = tasks::run(job, &work) => outcome.map(Some),
    };
    let error = match result {
        Ok(Some(outcome)) => match finish(job, outcome).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        },
        Ok(None) => return give_up(job, &work, None).await,
        Err(error) => error,
    };
    let has_progressed = job.task().done_bytes > done_bytes;
    let failures = if has_progressed { 1 } else { failures + 1 };
    if error.is_lost() {
        tracing::info!(task = %job.id(), "another daemon has taken the task over");
        Ok(())
    } else if error.is_stopping() {
        job.write(Commit::new(), |task| task.state = TaskState::Queued).await
    } else if error.is_temporary() && failures < failures_max(&work) {
        tracing::warn!(task = %job.id(), %error, "task will be retried");
        let failure = Some(error.failure().clone());
        let requeue = |task: &mut Task| {
            (task.state, task.failures, task.failure) = (TaskState::Queued, failures, failure.clone());
        };
        job.write(Commit::new(), requeue).await
    } else {
        give_up(job, &work, Some(error)).await
    }
}

async fn finish(job: &Job, outcome: Outcome) -> Result<()> {
    let Outcome { message, result, commit } = outcome;
    let end = |task: &mut Task| {
        (task.state, task.ended_ms, task.failure) = (TaskState::Done, job.daemon.now_ms(), None);
        (task.message, task.result, task.done_bytes) = (message.clone(), result.clone(), task.total_bytes);
        task.checkpoint.clear();
    };
    job.write(commit, end).await?;
    tracing::info!(task = %job.id(), result = message, "task done");
    Ok(())
}

/// Returns a task to the queue after a pause, without counting the attempt. A volume stays frozen for as long as the
/// recovery of the metadata takes, and ending the task would leave it on hold for ever.
async fn postpone(job: &Job, error: &Error) -> Result<()> {
    tokio::select! {
        lost = renew(job, false) => return lost,
        () = job.daemon.stopping() => {}
        () = sleep(FROZEN_PAUSE) => {}
    }
    let requeue = |task: &mut Task| {
        (task.state, task.claims, task.failure) = (TaskState::Queued, 1, Some(error.failure().clone()));
    };
    job.write(Commit::new(), requeue).await
}

/// Cleans up and ends a task that has failed, or without an `error`, that was cancelled.
async fn give_up(job: &Job, work: &Work, error: Option<Error>) -> Result<()> {
    let mut failure = error.map(|error| error.failure().clone());
    // The cleanup deletes things, which a daemon that has lost the task must not do.
    job.commit(Commit::new()).await?;
    let cleaned = tokio::select! {
        lost = renew(job, false) => return lost,
        cleaned = tasks::clean_up(job, work, failure.as_ref()) => cleaned,
    };
    let commit = match cleaned {
        Ok(commit) => commit,
        Err(error) if error.failure().code == ErrorCode::VOLUME_FROZEN => return postpone(job, &error).await,
        Err(error) if error.is_lost() || (error.is_temporary() && job.task().claims <= CLAIMS_MAX) => {
            // Without a pause, this daemon would claim the task again at once.
            sleep(RENEW_INTERVAL).await;
            return Err(error);
        }
        Err(error) => {
            let failure = failure.get_or_insert_with(|| error.failure().clone());
            failure.cause = format!("{}; the cleanup failed too: {}", failure.cause, error.failure().message);
            Commit::new()
                .warning(EventKind::TaskFailed, &format!("Job {} could not clean up: {error}", job.id()))
        }
    };
    let state = if failure.is_some() { TaskState::Failed } else { TaskState::Cancelled };
    let end = |task: &mut Task| {
        (task.state, task.ended_ms, task.failure) = (state, job.daemon.now_ms(), failure.clone())
    };
    job.write(commit, end).await?;
    match failure {
        Some(error) => tracing::warn!(task = %job.id(), %error, "task failed"),
        None => tracing::info!(task = %job.id(), "task cancelled"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use backup::BackupWork;

    fn backup(id: u64, volumes: &[&str], state: TaskState) -> Stored<Task> {
        let volumes = volumes.iter().map(ToString::to_string).collect();
        let task = Task::new(TaskId(id), Work::Backup(BackupWork { volumes, ..Default::default() }), 0);
        Stored { name: TaskId(id).record_name(), value: Task { state, ..task }, version: 1 }
    }

    #[test]
    fn a_task_waits_for_all_earlier_tasks_on_its_volumes() {
        let tasks = vec![
            backup(1, &["a"], TaskState::Failed),
            backup(2, &["a"], TaskState::Running),
            backup(3, &["a", "b"], TaskState::Queued),
            backup(4, &["b"], TaskState::Queued),
            backup(5, &["c"], TaskState::Queued),
        ];
        assert_eq!(Vec::from_iter(unblocked(tasks).iter().map(|task| task.value.id.0)), [2, 5]);
    }

    #[test]
    fn a_node_resumes_its_own_task_at_once_but_retries_it_last() {
        let running = Task { node: "n1".into(), ..backup(1, &["a"], TaskState::Running).value };
        assert_eq!(
            [claim_delay(&running, "n1"), claim_delay(&running, "n2")],
            [Duration::ZERO, TAKEOVER_AFTER]
        );
        let failed = Task { state: TaskState::Queued, failures: 1, ..running };
        assert!(claim_delay(&failed, "n1") > claim_delay(&failed, "n2"));
    }
}
