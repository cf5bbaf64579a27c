//! Claims tasks, runs each on a thread of its own, and records how they end.
//!
//! All waits are measured on this host's monotonic clock, from when it first saw a version of a task's row. The
//! clocks of the nodes therefore need not agree.

use crate::error::Kind;
use crate::{Daemon, Error, Job, Outcome, Result, tasks, volumes};
use client::backup_rows::Commit;
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1::{self, ErrorDetail, EventKind, JobState};
use protection_rules::backups::Locks;
use protection_rules::backups::state::{BackupState, Task};
use proto::JobId;
use proto::names::project_of;
use schema::rows::task_work::Work;
use schema::rows::{Attempts, DaemonStatus, Need, RepositoryConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often a running task's row is rewritten.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A running task whose row has not changed for this long is taken over.
const TAKEOVER_AFTER: Duration = Duration::from_secs(15);
/// How often the tasks are examined while some have not ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most attempts of any task, even if each makes progress. Those that an outage has ended do not count.
const CLAIMS_MAX: u32 = 100;
/// During an outage, the pause between two attempts grows by a second each time, up to this value.
const WAIT_SECONDS_MAX: u32 = 30;
/// For how long a node that cannot use a repository leaves its tasks to the others.
const HEAD_START: Duration = Duration::from_secs(3);
const FROZEN_PAUSE: Duration = Duration::from_secs(10);

/// Returns whether no user is waiting for the work.
fn is_background(work: &Work) -> bool {
    match work {
        Work::Backup(work) => work.made_by().is_some(),
        Work::Drill(_) | Work::Prune(_) | Work::Verify(_) => true,
        _ => false,
    }
}

/// Returns whether the task is so short that it need not wait for a free slot.
fn is_short(task: &Task) -> bool {
    task.cancel_requested
        || matches!(
            task.work,
            Work::Connect(_) | Work::Scan(_) | Work::Delete(_) | Work::Metadata(_) | Work::Guest(_)
        )
}

/// Returns after how many temporary failures in a row the work fails for good. The delay doubles after each, so a
/// scheduled backup is tried for a quarter of an hour, and a command for half a minute. Outages do not count.
fn failures_max(work: &Work) -> u32 {
    match work {
        Work::Connect(_) => 1,
        Work::Backup(work) if work.made_by().is_some() => 10,
        _ => 5,
    }
}

/// Returns whether the work waits for the end of an outage. The others only ask whether the repository answers now.
fn outlasts_outages(work: &Work) -> bool {
    !matches!(work, Work::Connect(_) | Work::Scan(_))
}

fn has_attempts_left(task: &Task) -> bool {
    task.attempts.claims.saturating_sub(task.attempts.outages) <= CLAIMS_MAX
}

/// Returns for how long the row of a task must have been unchanged before `node` may claim it.
fn claim_delay(task: &Task, node: &str) -> Duration {
    match (task.state(), task.attempts.node == node) {
        // The caller does not run it, so this node's previous process has died.
        (JobState::Running, true) => Duration::ZERO,
        (JobState::Running, false) => TAKEOVER_AFTER,
        _ if task.cancel_requested || (task.attempts.failures == 0 && task.attempts.waits == 0) => {
            Duration::ZERO
        }
        // The cause may be on the node that has failed, so the others go first.
        (_, has_failed_here) => {
            let seconds: u64 = if task.attempts.waits > 0 {
                task.attempts.waits.min(WAIT_SECONDS_MAX).into()
            } else {
                1 << task.attempts.failures.min(9)
            };
            Duration::from_secs(seconds + 2 * u64::from(has_failed_here))
        }
    }
}

/// Returns the locks of a task's work, and one for the ID of each volume among them. Otherwise, a backup could overtake
/// an earlier one after a rename, and the older data would become the newest backup.
fn locks(task: &Task) -> Vec<String> {
    let by_name = task.work.locks();
    let locked = task
        .volume_ids
        .iter()
        .filter(|(name, _)| by_name.contains(&protection_rules::backups::volume_lock(name)));
    let by_id = Vec::from_iter(locked.map(|(_, id)| format!("id {id}")));
    [by_name, by_id].concat()
}

/// Returns the tasks that have not ended and that wait for no earlier task.
///
/// Backups and drills change no volume of a user. While those of one repository wait for an outage, those of the other
/// repositories may therefore overtake them.
fn unblocked(mut tasks: Vec<Task>) -> Vec<Task> {
    tasks.retain(|task| !task.has_ended());
    let waiting = tasks.iter().filter(|task| task.attempts.waits > 0);
    let absent: BTreeSet<String> =
        waiting.filter_map(|task| task.work.repository().map(String::from)).collect();
    let working = tasks.iter().filter(|task| task.state() == JobState::Running && task.attempts.waits == 0);
    let busy: BTreeSet<String> = working.flat_map(locks).collect();
    // For each lock, the absent repositories of its holders. `None` stands for a holder that cannot be overtaken.
    let mut taken = BTreeMap::<String, BTreeSet<Option<String>>>::new();
    tasks.retain(|task| {
        let own = task.work.repository().filter(|_| matches!(task.work, Work::Backup(_) | Work::Drill(_)));
        let mut is_free = true;
        for lock in locks(task) {
            // A later task may have overtaken this one. It can be taken over, so it does not block for ever.
            is_free &= !busy.contains(&lock);
            let holders = taken.entry(lock).or_default();
            is_free &= holders.iter().all(|holder| holder.as_deref().zip(own).is_some_and(|(a, b)| a != b));
            holders.insert(own.filter(|name| absent.contains(*name)).map(String::from));
        }
        is_free || task.state() == JobState::Running
    });
    tasks
}

/// Orders tasks by urgency. Projects take turns, so that the long queue of one does not hold up the others.
fn sort_for_claiming(tasks: &mut [Task]) {
    let mut counts = BTreeMap::new();
    let mut turns = BTreeMap::new();
    for task in tasks.iter() {
        let volume = match &task.work {
            Work::Restore(work) => Some(&work.volume),
            work => work.volumes().first(),
        };
        let project = volume.and_then(|name| project_of(name)).map(String::from);
        let count = counts.entry((project, is_background(&task.work))).or_insert(0_usize);
        *count += 1;
        turns.insert(task.id, *count);
    }
    // Waiting tasks go last and take turns, because the lowest version is that of the oldest attempt.
    tasks.sort_by_key(|task| {
        ((task.attempts.waits > 0).then_some(task.version), is_background(&task.work), turns[&task.id])
    });
}

struct Running {
    thread: JoinHandle<()>,
    is_short: bool,
    is_background: bool,
}

pub(crate) struct Runner {
    daemon: Arc<Daemon>,
    running: BTreeMap<JobId, Running>,
    /// For each unblocked task, the latest version of its row, and since when it has been waiting with it.
    seen: BTreeMap<JobId, (u64, Instant)>,
    /// Whether the latest connection to blockd failed for lack of permission.
    is_denied: bool,
}

impl Runner {
    pub fn new(daemon: Arc<Daemon>) -> Runner {
        Runner { daemon, running: BTreeMap::new(), seen: BTreeMap::new(), is_denied: false }
    }

    pub async fn run(&mut self) {
        let mut changes = self.daemon.state.subscribe();
        loop {
            let state = changes.borrow_and_update().clone();
            if let Err(error) = self.claim_tasks(&state).await {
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

    async fn claim_tasks(&mut self, state: &BackupState) -> Result<()> {
        self.running.retain(|_, running| !running.thread.is_finished());
        let mut tasks = unblocked(state.pending_tasks().cloned().collect());
        let now = Instant::now();
        let since = |task: &Task| {
            let seen = self.seen.get(&task.id).filter(|(version, _)| *version == task.version);
            (task.id, seen.copied().unwrap_or((task.version, now)))
        };
        self.seen = tasks.iter().map(since).collect();
        let running = tasks.iter().filter(|task| task.state() == JobState::Running);
        let busy_nodes: BTreeSet<String> = running.map(|task| task.attempts.node.clone()).collect();
        sort_for_claiming(&mut tasks);
        let mut guests = None;
        for task in tasks {
            let id = task.id;
            let waited = now - self.seen[&task.id].1;
            if !self.has_slot_for(state, &task) || waited < claim_delay(&task, &self.daemon.node) {
                continue;
            }
            if self.must_defer(state, &task, waited) {
                continue;
            }
            // Any daemon may end a cancelled step, because the guest's host may be gone.
            if let Work::Guest(work) = &task.work
                && !task.cancel_requested
                && !self.daemon.guests.can_take(work)
            {
                continue;
            }
            if let Work::Backup(work) = &task.work
                && work.hooks.is_some()
                && task.state() == JobState::Queued
            {
                if guests.is_none() {
                    guests = Some(self.guest_nodes(state).await?);
                }
                let node = work.volumes.iter().find_map(|volume| guests.as_ref()?.get(volume));
                // A daemon with running tasks is alive, or else they would be taken over.
                if let Some(node) = node.filter(|node| **node != self.daemon.node) {
                    if busy_nodes.contains(node) {
                        self.seen.insert(id, (task.version, now));
                        continue;
                    } else if waited < claim_delay(&task, "") + TAKEOVER_AFTER {
                        continue;
                    }
                }
            }
            // A node whose blockd is down leaves the work to the others.
            if !is_short(&task) && !self.reaches_blockd() {
                continue;
            }
            match self.claim(task).await {
                // One task that metad refuses must not keep the others from running.
                Err(error) if !error.is_temporary() => {
                    tracing::warn!(task = %id, %error, "cannot claim a task")
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns whether this node's blockd accepts connections. A lack of permission does not pass by itself, so it is logged.
    fn reaches_blockd(&mut self) -> bool {
        let socket = &self.daemon.nbd_socket;
        let error = UnixStream::connect(socket).err();
        let is_denied =
            error.as_ref().is_some_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
        if is_denied && !self.is_denied {
            let fix = format!("chgrp blockd {}", socket.display());
            tracing::warn!(socket = %socket.display(), fix, "this host runs no backups, because it may not open the socket");
        }
        self.is_denied = is_denied;
        error.is_none()
    }

    /// Returns whether the state of the task's repository keeps this node from claiming the task now.
    fn must_defer(&self, state: &BackupState, task: &Task, waited: Duration) -> bool {
        let Some(repository) = state.repository_of(&task.work) else { return false };
        let lacking = state.lacking(&Need::repository(repository));
        // A new address may name a storage, which only a host with Proxmox VE can look up.
        let has_storages = |daemon: &DaemonStatus| !daemon.stopped && !daemon.proxmox_storages.is_empty();
        let is_less_able =
            if matches!(task.work, Work::Connect(_)) && state.values::<DaemonStatus>().any(has_storages) {
                !state.find::<DaemonStatus>(&self.daemon.node).is_some_and(has_storages)
            } else {
                lacking.iter().any(|(node, _)| *node == self.daemon.node)
            };
        let others_go_first = is_less_able && waited < claim_delay(task, &self.daemon.node) + HEAD_START;
        task.state() == JobState::Queued
            && !task.cancel_requested
            && (others_go_first || state.must_yield(&task.work))
    }

    /// An attempt of a waiting task takes no slot until it makes progress, so an outage does not delay other work.
    /// Instead, this node makes only one such attempt at a time for each repository.
    fn has_slot_for(&self, state: &BackupState, task: &Task) -> bool {
        let waiting = |id: &JobId| state.tasks.get(id).filter(|task| task.attempts.waits > 0);
        let is_rival = |other: &Task| state.repository_of(&other.work) == state.repository_of(&task.work);
        if task.attempts.waits > 0
            && !task.cancel_requested
            && self.running.keys().filter_map(waiting).any(is_rival)
        {
            return false;
        }
        let limit =
            usize::from(self.daemon.options.max_tasks) * if is_background(&task.work) { 1 } else { 2 };
        // Commands cannot take the slots of scheduled work.
        let competes =
            |running: &&Running| !running.is_short && (running.is_background || !is_background(&task.work));
        let working = self.running.iter().filter(|(id, _)| waiting(id).is_none());
        let used = working.map(|(_, running)| running).filter(competes).count();
        !self.running.contains_key(&task.id) && (is_short(task) || used < limit)
    }

    /// Returns the node on which each volume is attached, where that node is up and has a backup daemon.
    async fn guest_nodes(&self, state: &BackupState) -> Result<BTreeMap<String, String>> {
        let mut nodes = self.daemon.control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
        nodes.retain(|node| node.up && state.value::<DaemonStatus>(&node.name).is_some_and(|d| !d.stopped));
        let place = |volume: v1::VolumeSummary| {
            Some((volume.name, nodes.iter().find(|node| node.id == volume.attached_node)?.name.clone()))
        };
        Ok(volumes::list(&self.daemon).await?.into_iter().filter_map(place).collect())
    }

    async fn claim(&mut self, mut task: Task) -> Result<()> {
        task.attempts.failures += u32::from(task.state() == JobState::Running);
        task.set_state(JobState::Running);
        task.attempts.node = self.daemon.node.clone();
        task.attempts.claims += 1;
        if task.attempts.started_ms == 0 {
            task.attempts.started_ms = self.daemon.now_ms();
        }
        let commit = Commit::new().task(&task);
        let Some(version) = commit.try_send(&self.daemon.control).await? else { return Ok(()) };
        task.version = version;
        let id = task.id;
        let is_short = is_short(&task);
        let is_background = is_background(&task.work);
        tracing::info!(task = %id, kind = %task.work.kind(), target = task.work.target(), attempt = task.attempts.claims, "task started");
        let job = Job::new(self.daemon.clone(), task);
        let runtime = tokio::runtime::Handle::current();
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
    while !(until_cancelled && job.task().cancel_requested) {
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

/// Returns as soon as the daemon's copy of the state shows that the attempt must end. A short task would be over
/// before its next renewal.
async fn interruption(job: &Job) -> Error {
    let task = job.task().clone();
    let mut changes = job.daemon.state.subscribe();
    let address = |state: &BackupState| {
        let config = state.find::<RepositoryConfig>(state.repository_of(&task.work)?)?;
        Some((config.url.clone(), config.endpoint.clone()))
    };
    let first_address = address(&job.daemon.state());
    loop {
        let state = changes.borrow_and_update().clone();
        if state
            .tasks
            .get(&task.id)
            .is_some_and(|stored| stored.cancel_requested && stored.created_ms == task.created_ms)
        {
            return Error::cancelled();
        }
        // This daemon may have missed the whole change while it was cut off from metad.
        let is_moving = state.must_yield(&task.work) || address(&state) != first_address;
        if is_moving && !matches!(task.work, Work::Connect(_)) {
            return Error::interrupted(Kind::Stopping, "the address of the repository is changing");
        }
        changes.changed().await.expect("the daemon outlives its jobs");
    }
}

/// Runs one attempt of a task, and records its result.
async fn attempt(job: &Job) -> Result<()> {
    let Task { work, row } = job.task().clone();
    let Attempts { failures, claims, done_bytes, .. } = row.attempts;
    if !has_attempts_left(&job.task()) || failures > 2 * failures_max(&work) {
        return give_up(job, &work, Some(Error::abandoned(claims - 1))).await;
    }
    let result = tokio::select! {
        biased;
        cancelled = renew(job, true) => cancelled.map(|()| None),
        () = job.daemon.stopping() => Err(Error::interrupted(Kind::Stopping, "the daemon is shutting down")),
        error = interruption(job) => Err(error),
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
    let has_progressed = job.task().attempts.done_bytes > done_bytes;
    let failures = if has_progressed { 1 } else { failures + 1 };
    let error = error.on_host(&job.daemon.node);
    if error.is_lost() {
        tracing::info!(task = %job.id(), "another daemon has taken the task over");
        Ok(())
    } else if error.is_stopping() {
        job.write(Commit::new(), |task| task.set_state(JobState::Queued)).await
    } else if error.is_cancelled() {
        give_up(job, &work, None).await
    } else if error.is_outage() && outlasts_outages(&work) {
        wait_out(job, &error).await
    } else if error.is_temporary() && failures < failures_max(&work) {
        tracing::warn!(task = %job.id(), %error, "task will be retried");
        let failure = Some(ErrorDetail::from(error.failure().clone()));
        let requeue = |task: &mut Task| {
            task.set_state(JobState::Queued);
            task.attempts.failures = failures;
            task.failure = failure.clone();
            task.attempts.waits = 0;
        };
        job.write(Commit::new(), requeue).await
    } else {
        give_up(job, &work, Some(error)).await
    }
}

/// Returns a task to the queue with its checkpoints. If metad is the one that is away, this waits for it.
async fn wait_out(job: &Job, error: &Error) -> Result<()> {
    if job.task().attempts.waits == 0 {
        tracing::warn!(task = %job.id(), %error, "task waits for the end of an outage");
    }
    let requeue = |task: &mut Task| {
        task.set_state(JobState::Queued);
        task.failure = Some(ErrorDetail::from(error.failure().clone()));
        task.attempts.failures = 0;
        task.attempts.waits += 1;
        task.attempts.outages += 1;
    };
    loop {
        match job.write(Commit::new(), requeue).await {
            Err(error) if error.is_outage() => sleep(RENEW_INTERVAL).await,
            result => return result,
        }
    }
}

async fn finish(job: &Job, outcome: Outcome) -> Result<()> {
    let Outcome { message, result, commit } = outcome;
    let end = |task: &mut Task| {
        task.set_state(JobState::Done);
        task.failure = None;
        task.message = message.clone();
        task.result = Some(result.clone());
        task.attempts.done_bytes = task.attempts.total_bytes;
        task.checkpoint = None;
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
        task.set_state(JobState::Queued);
        task.attempts.claims = 1;
        task.failure = Some(ErrorDetail::from(error.failure().clone()));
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
        Err(error) if error.is_lost() || (error.is_temporary() && has_attempts_left(&job.task())) => {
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
    let state = if failure.is_some() { JobState::Failed } else { JobState::Cancelled };
    let end = |task: &mut Task| {
        task.set_state(state);
        task.failure = failure.clone().map(ErrorDetail::from);
        // The administrator still has to read the settings for which a guest's restore has failed.
        if !matches!(work, Work::Guest(_)) {
            task.checkpoint = None;
        }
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
    use schema::rows::BackupWork;

    fn backup(id: u64, volumes: &[&str], state: JobState) -> Task {
        let volumes = volumes.iter().map(ToString::to_string).collect();
        let mut task = Task::new(JobId(id), Work::Backup(BackupWork { volumes, ..Default::default() }), 0);
        task.set_state(state);
        task
    }

    #[test]
    fn a_task_waits_for_all_earlier_tasks_on_its_volumes() {
        let tasks = vec![
            backup(1, &["a"], JobState::Failed),
            backup(2, &["a"], JobState::Running),
            backup(3, &["a", "b"], JobState::Queued),
            backup(4, &["b"], JobState::Queued),
            backup(5, &["c"], JobState::Queued),
        ];
        assert_eq!(Vec::from_iter(unblocked(tasks).iter().map(|task| task.id.0)), [2, 5]);
    }

    #[test]
    fn projects_take_turns() {
        let queue = [(1, "ci/a"), (2, "ci/b"), (3, "ci/c"), (4, "prod/db")];
        let mut tasks = queue.map(|(id, name)| backup(id, &[name], JobState::Queued));
        sort_for_claiming(&mut tasks);
        assert_eq!(tasks.map(|task| task.id.0), [1, 4, 2, 3]);
    }

    #[test]
    fn a_rename_lets_no_backup_overtake() {
        let tasks = [(1, "old"), (2, "new")].map(|(id, name)| {
            let mut task = backup(id, &[name], JobState::Queued);
            task.volume_ids.insert(name.into(), 7);
            task
        });
        assert_eq!(Vec::from_iter(unblocked(tasks.to_vec()).iter().map(|task| task.id.0)), [1]);
    }

    #[test]
    fn a_node_resumes_its_own_task_at_once_but_retries_it_last() {
        let mut task = backup(1, &["a"], JobState::Running);
        task.attempts.node = "n1".into();
        assert_eq!([claim_delay(&task, "n1"), claim_delay(&task, "n2")], [Duration::ZERO, TAKEOVER_AFTER]);
        task.set_state(JobState::Queued);
        task.attempts.failures = 1;
        assert!(claim_delay(&task, "n1") > claim_delay(&task, "n2"));
    }

    #[test]
    fn only_the_backups_to_other_repositories_overtake_a_waiting_one() {
        let ids = |tasks: &[Task]| Vec::from_iter(unblocked(tasks.to_vec()).iter().map(|task| task.id.0));
        let mut tasks = [1, 2, 3].map(|id| backup(id, &["a"], JobState::Queued));
        tasks[2].work = Work::Backup(BackupWork {
            repository: "other".into(),
            volumes: vec!["a".into()],
            ..Default::default()
        });
        assert_eq!(ids(&tasks), [1]);
        tasks[0].attempts.waits = 1;
        assert_eq!(ids(&tasks), [1, 3]);
        tasks[2].set_state(JobState::Running);
        assert_eq!(ids(&tasks), [3]);
    }

    #[test]
    fn a_long_outage_uses_up_no_attempts_and_its_end_is_noticed_soon() {
        let mut task = backup(1, &["a"], JobState::Queued);
        task.attempts.claims = 90_001;
        task.attempts.waits = 90_000;
        task.attempts.outages = 90_000;
        assert!(has_attempts_left(&task));
        assert_eq!(claim_delay(&task, "n1"), Duration::from_secs(30));
        task.attempts.outages = 0;
        assert!(!has_attempts_left(&task));
    }
}
