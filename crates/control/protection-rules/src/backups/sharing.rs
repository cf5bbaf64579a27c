//! Which tasks use a repository, and how they share its bandwidth.
//!
//! Every daemon computes the shares from its copy of the state, so the limit needs no further messages.

use crate::backups::state::BackupState;
use crate::tiers::Tier;
use proto::JobId;
use schema::rows::task_work::Work;
use schema::rows::{ArchiveWork, ColdVolume, RecallWork, RepositoryConfig, TierConfig};
use schema::v1::JobState;

/// The number of tasks that upload at once while they take turns. The second uses the link while the first reads.
const UPLOADERS: u64 = 2;
/// The length of a turn in milliseconds. Two packs of 1 MiB take 17 s at 1 Mbit/s.
const TURN_MS: u64 = 20_000;

impl BackupState {
    /// Returns the repository that `work` uses. Unlike [`Work::repository`], this covers standbys and the cold tier.
    #[must_use]
    pub fn repository_of<'a>(&'a self, work: &'a Work) -> Option<&'a str> {
        let tier = || self.find::<TierConfig>(Tier::Cold.as_str()).map(|tier| tier.location.as_str());
        match work {
            Work::Sync(work) => Some(work.repository.as_str()),
            Work::Promote(work) if !work.offline => Some(work.repository.as_str()),
            Work::Archive(ArchiveWork { volume, .. }) | Work::Recall(RecallWork { volume, .. }) => {
                let cold = self.values::<ColdVolume>().find(|cold| cold.volume == *volume);
                cold.map(|cold| cold.repository.as_str()).or_else(tier)
            }
            Work::ArchiveSnapshot(_) => tier(),
            _ => work.repository(),
        }
    }

    /// Returns whether a task is checking a new way to reach the repository.
    #[must_use]
    pub fn is_connecting(&self, repository: &str) -> bool {
        self.pending_tasks()
            .any(|task| matches!(task.work, Work::Connect(_)) && task.work.repository() == Some(repository))
    }

    /// Returns whether `work` must not run now. A change of address first stops all other tasks of its repository,
    /// because their results would stay behind at the old address.
    #[must_use]
    pub fn must_yield(&self, work: &Work) -> bool {
        let Some(repository) = self.repository_of(work) else { return false };
        if !matches!(work, Work::Connect(_)) {
            return self.is_connecting(repository);
        }
        self.pending_tasks().any(|task| {
            task.state() == JobState::Running
                && !task.cancel_requested
                && task.work != *work
                && self.repository_of(&task.work) == Some(repository)
        })
    }

    /// Returns the bytes per second that each running task may transfer, if the repository has a limit. The tasks get
    /// equal shares, and the part that a task's own limit leaves unused goes to the others.
    #[must_use]
    pub fn bandwidth_share(&self, repository: &str) -> Option<u64> {
        let mut left = self.find::<RepositoryConfig>(repository)?.bwlimit.filter(|limit| *limit > 0)?;
        let running = self.pending_tasks().filter(|task| {
            task.state() == JobState::Running && self.repository_of(&task.work) == Some(repository)
        });
        let mut limits = Vec::from_iter(running.map(|task| own_limit(&task.work)));
        limits.sort_unstable();
        let mut tasks = limits.len().max(1) as u64;
        for limit in limits {
            if tasks > 1 && limit < left / tasks {
                left -= limit;
                tasks -= 1;
            }
        }
        Some((left / tasks).max(1))
    }

    /// Returns whether the task `job` may begin an upload over a link that keeps interrupting them. All hosts divide the
    /// cluster's clock among the running backups in the same way. Other tasks upload little, and always may.
    #[must_use]
    pub fn has_turn(&self, repository: &str, job: JobId, now_ms: u64) -> bool {
        let uploading = self.pending_tasks().filter(|task| {
            matches!(task.work, Work::Backup(_) | Work::Archive(_) | Work::ArchiveSnapshot(_))
                && task.state() == JobState::Running
                && self.repository_of(&task.work) == Some(repository)
        });
        let jobs = Vec::from_iter(uploading.map(|task| task.id));
        let Some(position) = jobs.iter().position(|other| *other == job) else { return true };
        let first = now_ms / TURN_MS * UPLOADERS;
        (first..first + UPLOADERS).any(|turn| turn % jobs.len() as u64 == position as u64)
    }
}

fn own_limit(work: &Work) -> u64 {
    let limit = match work {
        Work::Backup(work) => work.bwlimit,
        Work::Restore(work) => work.bwlimit,
        Work::Drill(work) => work.bwlimit,
        Work::Verify(work) => work.bwlimit,
        _ => None,
    };
    limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backups::state::{SharedRow, Task};
    use proto::JobId;
    use schema::rows::{BackupWork, ConnectWork, ScanWork};

    fn add_task(backups: &mut BackupState, id: u64, work: Work, state: JobState) {
        let mut task = Task::new(JobId(id), work, 0);
        task.set_state(state);
        backups.tasks.insert(task.id, task);
    }

    #[test]
    fn the_running_tasks_of_a_repository_share_its_limit() {
        let mut backups = BackupState::default();
        let config = RepositoryConfig { bwlimit: Some(900), ..Default::default() };
        backups.tables.put(&config.to_row("r")).unwrap();
        for (id, repository, state, bwlimit, share) in [
            (1, "r", JobState::Running, None, 900),
            (2, "r", JobState::Queued, None, 900),
            (3, "other", JobState::Running, None, 900),
            (4, "r", JobState::Running, Some(0), 450),
            (5, "r", JobState::Running, Some(100), 400),
        ] {
            let work =
                Work::Backup(BackupWork { repository: repository.into(), bwlimit, ..Default::default() });
            add_task(&mut backups, id, work, state);
            assert_eq!(backups.bandwidth_share("r"), Some(share), "with task {id}");
        }
        assert_eq!(backups.bandwidth_share("other"), None);
    }

    #[test]
    fn the_running_backups_get_equal_turns() {
        let mut backups = BackupState::default();
        for id in 1..=5 {
            let work = Work::Backup(BackupWork { repository: "r".into(), ..Default::default() });
            add_task(&mut backups, id, work, JobState::Running);
        }
        for id in 1..=5 {
            let turns = (0..5).filter(|turn| backups.has_turn("r", JobId(id), turn * TURN_MS));
            assert_eq!(turns.count() as u64, UPLOADERS, "of task {id}");
        }
        assert!(backups.has_turn("r", JobId(6), 0), "other tasks need no turn");
    }

    #[test]
    fn a_change_of_address_runs_alone() {
        let scan = |name: &str| Work::Scan(ScanWork { repository: name.into() });
        let connect = Work::Connect(ConnectWork { repository: "r".into(), create: false });
        for state in [JobState::Running, JobState::Queued] {
            let mut backups = BackupState::default();
            add_task(&mut backups, 1, scan("r"), state);
            add_task(&mut backups, 2, connect.clone(), JobState::Queued);
            assert!(backups.must_yield(&scan("r")) && !backups.must_yield(&scan("other")));
            assert_eq!(backups.must_yield(&connect), state == JobState::Running);
        }
    }
}
