//! How often, how much and how fast the scheduled verification of a repository reads.

use schedule::calendar::DAY;
use schema::rows::{LatestScrub, RepositoryConfig, RepositoryStatus};

/// The default period outside S3, where downloads cost nothing.
const PERIOD_DEFAULT_MS: u64 = 30 * DAY;
/// Data falls due this long before its period ends, because the runs are a day apart and take time.
const SLACK_MS: u64 = 2 * DAY;
/// A weekly sample is one part in this many, which makes 2 % in a month.
const SAMPLE_PARTS: u64 = 200;
/// The bytes per second at which a small repository is read.
const RATE_MIN: u64 = 16 << 20;
/// A large repository is read this many times faster than its period requires, so that an outage can be made up for.
const RATE_FACTOR: u64 = 4;

/// The settings of a repository's scheduled verification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubPlan {
    /// The milliseconds within which every byte is read again. `None` means that only a sample is.
    pub period_ms: Option<u64>,
}

impl ScrubPlan {
    /// Returns the plan of a repository.
    #[must_use]
    pub fn of(config: &RepositoryConfig) -> ScrubPlan {
        let default = if config.url.starts_with("s3://") { 0 } else { PERIOD_DEFAULT_MS };
        ScrubPlan { period_ms: Some(config.verify_period_ms.unwrap_or(default)).filter(|period| *period > 0) }
    }

    /// Returns the age in milliseconds at which data must be read.
    #[must_use]
    pub fn due_after_ms(self) -> Option<u64> {
        self.period_ms.map(|period| period.saturating_sub(SLACK_MS))
    }

    /// Returns the number of runs that it takes to read all data.
    #[must_use]
    pub fn parts(self) -> u64 {
        self.due_after_ms().map_or(SAMPLE_PARTS, |age| (age / DAY).max(1))
    }

    /// Returns the days between two runs. Each downloads all indexes, which on S3 can cost more than the sample.
    fn interval_days(self) -> u64 {
        if self.period_ms.is_some() { 1 } else { 7 }
    }

    /// Returns whether today's upkeep starts a run. Known damage is not left for a week, because a run repairs it.
    #[must_use]
    pub fn is_due(self, status: &RepositoryStatus, now_ms: u64) -> bool {
        let has_waited =
            |last: LatestScrub| now_ms.abs_diff(last.ended_ms) >= (self.interval_days() - 1) * DAY;
        !status.damaged.is_empty() || status.scrub.is_none_or(has_waited)
    }

    /// Returns the bytes per second at which a run reads a repository of `stored_bytes`.
    #[must_use]
    pub fn rate(self, stored_bytes: u64) -> u64 {
        let needed = self.period_ms.map_or(0, |period| stored_bytes / (period / 1000).max(1));
        needed.saturating_mul(RATE_FACTOR).max(RATE_MIN)
    }

    /// Estimates the bytes that the runs download in 30 days, in which the backups upload `new_bytes`.
    #[must_use]
    pub fn monthly_bytes(self, sizes: LatestScrub, new_bytes: u64) -> u64 {
        let run = (sizes.stored_bytes / self.parts()).saturating_add(sizes.index_bytes);
        let new_bytes = if self.period_ms.is_some() { new_bytes } else { 0 };
        (run.saturating_mul(30) / self.interval_days()).saturating_add(new_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_s3_is_sampled_by_default() {
        let plan = |url: &str, verify_period_ms| {
            ScrubPlan::of(&RepositoryConfig { url: url.into(), verify_period_ms, ..Default::default() })
        };
        let sizes = LatestScrub { ended_ms: 0, stored_bytes: 2800, index_bytes: 0 };
        assert_eq!(plan("/nas", None).monthly_bytes(sizes, 100), 3100);
        assert_eq!(plan("s3://b", None).monthly_bytes(sizes, 100), 60);
        assert_eq!(plan("s3://b", Some(30 * DAY)), plan("/nas", None));
        assert_eq!(plan("/nas", Some(0)), plan("s3://b", None));

        let mut status = RepositoryStatus { scrub: Some(sizes), ..Default::default() };
        assert!(plan("/nas", None).is_due(&status, DAY / 2));
        assert!(!plan("s3://b", None).is_due(&status, 5 * DAY));
        assert!(plan("s3://b", None).is_due(&status, 7 * DAY - 1));
        status.damaged.push("a".into());
        assert!(plan("s3://b", None).is_due(&status, DAY));
    }
}
