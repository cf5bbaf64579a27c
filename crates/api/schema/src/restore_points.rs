//! Selects a restore point. The leader and `blockctl` share this, so that a confirmation names the point that is restored.

use crate::v1::{RestorePoint, RestorePoints};
use errors::{ErrorCode, Failure};
use proto::text::format_date;
use std::collections::BTreeSet;

impl RestorePoint {
    /// Returns `snapshot` or `backup`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.repository.is_some() { "backup" } else { "snapshot" }
    }

    /// Returns a text such as `snapshot db@monday of 2026-12-21T03:00:00Z`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} {} of {}", self.kind(), self.name, format_date(self.taken_ms))
    }
}

impl RestorePoints {
    /// Returns the index of the point that `from` denotes: its name, `latest-snapshot` or `latest-backup`. With a
    /// `repository`, the point must be a backup there.
    ///
    /// # Errors
    ///
    /// Fails if there is no such point. If no backup is known to be the latest, the error names the candidates.
    pub fn select(&self, from: &str, repository: Option<&str>) -> Result<usize, Failure> {
        let is_selected = |point: &RestorePoint| {
            let is_latest = point.latest && from.strip_prefix("latest-") == Some(point.kind());
            (point.name == from || is_latest)
                && (repository.is_none() || point.repository.as_deref() == repository)
        };
        if let Some(index) = self.points.iter().position(is_selected) {
            return Ok(index);
        }

        let name = &self.volume;
        let failure = Failure::new(ErrorCode::NOT_RECOVERED, format!("volume {name} was not recovered"));
        let mut repositories = BTreeSet::new();
        let candidates = Vec::from_iter(self.points.iter().filter_map(|point| {
            let place = point.repository.as_deref()?;
            repositories.insert(place).then(|| format!("{} in {place}", point.describe()))
        }));
        if from == "latest-backup" && repository.is_none() && !candidates.is_empty() {
            return Err(failure
                .cause("no backup is known to have its latest state, and dates can be wrong")
                .cause(format!("the candidates are {}", candidates.join(", ")))
                .fix(format!("choose one: blockctl volume recover {name} --from ID")));
        }
        Err(failure.cause(format!("it has no usable point {from:.300}")).fix(format!(
            "give {name}@SNAPSHOT or the ID of a backup, as listed by: blockctl volume recover {name}"
        )))
    }
}
