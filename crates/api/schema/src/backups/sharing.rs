//! Which tasks use a repository, and how they share its bandwidth.
//!
//! Every daemon computes the shares from its copy of the records, so the limit needs no further messages.

use crate::backups::{Records, RepositoryConfig, TaskState, Work};
use crate::tiers::{ColdVolume, Tier, TierConfig, TierWork};

impl Records {
    /// Returns the repository that `work` uses. Unlike [`Work::repository`], this covers standbys and the cold tier.
    #[must_use]
    pub fn repository_of<'a>(&'a self, work: &'a Work) -> Option<&'a str> {
        let tier = || self.find::<TierConfig>(Tier::Cold.as_str()).map(|tier| tier.location.as_str());
        match work {
            Work::Tier(
                TierWork::Sync { repository, .. } | TierWork::Promote { repository, offline: false, .. },
            ) => Some(repository.as_str()),
            Work::Tier(TierWork::Archive { volume, .. } | TierWork::Recall { volume, .. }) => {
                let cold = self.values::<ColdVolume>().find(|cold| cold.volume == *volume);
                cold.map(|cold| cold.repository.as_str()).or_else(tier)
            }
            Work::Tier(TierWork::ArchiveSnapshot { .. }) => tier(),
            _ => work.repository(),
        }
    }

    /// Returns whether a task is checking a new way to reach the repository.
    #[must_use]
    pub fn is_connecting(&self, repository: &str) -> bool {
        self.pending_tasks().any(|task| {
            matches!(task.work, Work::Connect { .. }) && task.work.repository() == Some(repository)
        })
    }

    /// Returns whether `work` must not run now. A change of address first stops all other tasks of its repository,
    /// because their results would stay behind at the old address.
    #[must_use]
    pub fn must_yield(&self, work: &Work) -> bool {
        let Some(repository) = self.repository_of(work) else { return false };
        if !matches!(work, Work::Connect { .. }) {
            return self.is_connecting(repository);
        }
        self.pending_tasks().any(|task| {
            task.state == TaskState::Running
                && !task.cancel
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
            task.state == TaskState::Running && self.repository_of(&task.work) == Some(repository)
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
    use crate::backups::{BackupWork, Record, Task, TaskId};

    #[test]
    fn the_running_tasks_of_a_repository_share_its_limit() {
        let mut records = Records::default();
        let config = RepositoryConfig { bwlimit: Some(900), ..Default::default() };
        records.insert(&RepositoryConfig::key("r"), &config.encode(), 1);
        for (id, repository, state, bwlimit, share) in [
            (1, "r", TaskState::Running, None, 900),
            (2, "r", TaskState::Queued, None, 900),
            (3, "other", TaskState::Running, None, 900),
            (4, "r", TaskState::Running, Some(0), 450),
            (5, "r", TaskState::Running, Some(100), 400),
        ] {
            let work =
                Work::Backup(BackupWork { repository: repository.into(), bwlimit, ..Default::default() });
            let task = Task { state, ..Task::new(TaskId(id), work, 0) };
            records.insert(&Task::key(&task.id.record_name()), &task.encode(), 1);
            assert_eq!(records.bandwidth_share("r"), Some(share), "with task {id}");
        }
        assert_eq!(records.bandwidth_share("other"), None);
    }

    #[test]
    fn a_change_of_address_runs_alone() {
        let scan = |name: &str| Work::Scan { repository: name.into() };
        let connect = Work::Connect { repository: "r".into(), create: false };
        for state in [TaskState::Running, TaskState::Queued] {
            let tasks = [
                Task { state, ..Task::new(TaskId(1), scan("r"), 0) },
                Task::new(TaskId(2), connect.clone(), 0),
            ];
            let records =
                Records::from_iter(tasks.map(|task| (Task::key(&task.id.record_name()), task.encode(), 1)));
            assert!(records.must_yield(&scan("r")) && !records.must_yield(&scan("other")));
            assert_eq!(records.must_yield(&connect), state == TaskState::Running);
        }
    }
}
