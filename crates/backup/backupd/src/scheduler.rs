//! Starts the backups and drills of policies and the daily upkeep of repositories, and removes outdated records.
//!
//! It works on the daemon's copy of the records, and sends no request unless something is due. A run that was missed,
//! for example because the cluster was off, is made up for once.

use crate::{Daemon, Result, volumes};
use backup::{
    DaemonStatus, DrillResult, DrillWork, Policy, PolicyStatus, PruneWork, Records, RepositoryConfig,
    RepositoryStatus, Stored, Task, VolumeStatus, Work, volume_record_name,
};
use client::control::Rpc;
use client::records::{self, Commit};
use schedule::calendar::{DAY, MINUTE};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_secs(1);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// An ended task is retained for at least this long, so that a client that follows it sees the result.
const TASK_AGE_MIN_MS: u64 = 10 * MINUTE;
const TASK_AGE_MAX_MS: u64 = 7 * DAY;
/// The number of ended tasks that are retained between those ages.
const TASKS_RETAINED: usize = 100;

pub async fn run(daemon: &Daemon) {
    let mut cleaned = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        let records = daemon.records();
        let mut results = Vec::new();
        for policy in records.all::<Policy>() {
            results.push(run_policy(daemon, &records, &policy).await);
        }
        for repository in records.all::<RepositoryConfig>() {
            results.push(start_upkeep(daemon, &records, &repository).await);
        }
        if cleaned.elapsed() >= CLEANUP_INTERVAL {
            cleaned = Instant::now();
            results.push(remove_old_tasks(daemon, &records).await);
            results.push(remove_orphans(daemon, &records).await);
        }
        // A conflict means that another daemon was faster.
        for error in results.into_iter().filter_map(Result::err).filter(|error| !error.is_conflict()) {
            tracing::warn!(%error, "cannot start scheduled work");
        }
    }
}

async fn run_policy(daemon: &Daemon, records: &Records, policy: &Stored<Policy>) -> Result<()> {
    let (name, now) = (&policy.name, daemon.now_ms());
    let status: PolicyStatus = records.value(name).unwrap_or_default();
    let is_due = |time: Option<u64>| time.is_some_and(|time| time <= now);
    let (commit, works) = if is_due(policy.value.next_run_ms(&status)) {
        records::policy_run(records, policy, &volumes::list(daemon).await?, now)
    } else if is_due(policy.value.next_drill_ms(&status)) {
        let works = drills(records, policy, &status.volumes);
        // Drills wait for the backups that started at the same time, which may be a volume's first.
        let is_pending = |task: &Stored<Task>| {
            let is_ours =
                matches!(&task.value.work, Work::Backup(work) if work.policy.as_ref() == Some(name));
            is_ours && !task.value.state.has_ended()
        };
        if works.len() < status.volumes.len() && records.all::<Task>().iter().any(is_pending) {
            return Ok(());
        }
        let commit = Commit::new()
            .expect::<Policy>(name, policy.version)
            .expect::<PolicyStatus>(name, records.version::<PolicyStatus>(name))
            .put(name, &PolicyStatus { drill_ms: now, ..status });
        (commit, without_pending(records, works))
    } else {
        return Ok(());
    };
    Ok(records::submit_with(&daemon.control, commit, works).await.map(drop)?)
}

/// Returns the drills for those of `volumes` that have a backup.
fn drills(records: &Records, policy: &Stored<Policy>, volumes: &[String]) -> Vec<Work> {
    let Policy { repository, drills: Some(drills), bwlimit, .. } = &policy.value else { return Vec::new() };
    let has_backup = |volume: &&String| {
        let status = records.value::<VolumeStatus>(&volume_record_name(repository, volume));
        status.is_some_and(|status| status.last.is_some())
    };
    let drill = |volume: &String| {
        Work::Drill(DrillWork {
            repository: repository.clone(),
            backup: volume.clone(),
            command: drills.command.clone(),
            timeout_ms: drills.timeout_ms,
            bwlimit: *bwlimit,
        })
    };
    volumes.iter().filter(has_backup).map(drill).collect()
}

/// Removes the work for which a task already exists and has not ended.
fn without_pending(records: &Records, mut works: Vec<Work>) -> Vec<Work> {
    let tasks = records.all::<Task>();
    works.retain(|work| tasks.iter().all(|task| task.value.state.has_ended() || task.value.work != *work));
    works
}

/// Once a day, backs up the metadata, and removes the data that deleted backups have left.
async fn start_upkeep(daemon: &Daemon, records: &Records, config: &Stored<RepositoryConfig>) -> Result<()> {
    let (name, now) = (&config.name, daemon.now_ms());
    let status: RepositoryStatus = records.value(name).unwrap_or_default();
    if !config.value.connected || now < status.upkeep_ms.max(config.value.added_ms) + DAY {
        return Ok(());
    }
    let commit = Commit::new()
        .expect::<RepositoryConfig>(name, config.version)
        .expect::<RepositoryStatus>(name, records.version::<RepositoryStatus>(name))
        .put(name, &RepositoryStatus { upkeep_ms: now, ..status });
    let works = vec![
        Work::Metadata { repository: name.clone(), only_new_keys: false },
        Work::Prune(PruneWork { repository: name.clone(), ..PruneWork::default() }),
    ];
    Ok(records::submit_with(&daemon.control, commit, without_pending(records, works)).await.map(drop)?)
}

/// Returns the names of the task records that are no longer retained.
fn expired_tasks(mut tasks: Vec<Stored<Task>>, now_ms: u64) -> Vec<String> {
    tasks.retain(|task| task.value.state.has_ended());
    tasks.sort_by_key(|task| std::cmp::Reverse(task.value.ended_ms));
    let is_expired = |(newer, task): &(usize, Stored<Task>)| {
        let limit = if *newer < TASKS_RETAINED { TASK_AGE_MAX_MS } else { TASK_AGE_MIN_MS };
        now_ms.saturating_sub(task.value.ended_ms) > limit
    };
    tasks.into_iter().enumerate().filter(is_expired).map(|(_, task)| task.name).collect()
}

async fn remove_old_tasks(daemon: &Daemon, records: &Records) -> Result<()> {
    for names in expired_tasks(records.all(), platform::wall_ms()).chunks(1000) {
        names
            .iter()
            .fold(Commit::new(), |commit, name| commit.delete::<Task>(name))
            .send(&daemon.control)
            .await?;
    }
    Ok(())
}

/// Removes the results of volumes and the announcements of nodes that no longer exist, so that they raise no alerts.
async fn remove_orphans(daemon: &Daemon, records: &Records) -> Result<()> {
    let volumes: BTreeSet<String> =
        volumes::list(daemon).await?.into_iter().map(|volume| volume.name).collect();
    let nodes = daemon.control.call(api::v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
    let has_repository = |name: &str| records.version::<RepositoryConfig>(name) != 0;
    let mut commits = Vec::new();
    for Stored { name, value, version } in records.all::<VolumeStatus>() {
        if !volumes.contains(&value.volume) || !has_repository(&value.repository) {
            commits.push(Commit::new().expect::<VolumeStatus>(&name, version).delete::<VolumeStatus>(&name));
        }
    }
    for Stored { name, value, version } in records.all::<DrillResult>() {
        // A drill may have been of another cluster's volume, so its result stays for a while.
        let is_outdated = !volumes.contains(&value.volume) && value.finished_ms + DAY < daemon.now_ms();
        if is_outdated || !has_repository(&value.repository) {
            commits.push(Commit::new().expect::<DrillResult>(&name, version).delete::<DrillResult>(&name));
        }
    }
    for Stored { name, mut value, version } in records.all::<PolicyStatus>() {
        if value.volumes.extract_if(.., |volume| !volumes.contains(volume)).count() > 0 {
            commits.push(Commit::new().expect::<PolicyStatus>(&name, version).put(&name, &value));
        }
    }
    for Stored { name, version, .. } in records.all::<DaemonStatus>() {
        if nodes.iter().all(|node| node.name != name) && name != daemon.node {
            commits.push(Commit::new().expect::<DaemonStatus>(&name, version).delete::<DaemonStatus>(&name));
        }
    }
    for commit in commits {
        commit.try_send(&daemon.control).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use backup::{TaskId, TaskState};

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
        assert_eq!(expired_tasks(few.clone(), now), ["2"]);
        let recent = (10..300).map(|id| task(id, TaskState::Done, MINUTE));
        assert_eq!(expired_tasks(few.into_iter().chain(recent).collect(), now), ["3", "2"]);
    }
}
