//! Backup policies: which volumes are backed up when, and for how long the backups are retained.

use crate::rows::{BackupPolicy, Selection};
use crate::selector::Selector;
use crate::{claim, v1};
use errors::Failure;
use schedule::Retention;

/// The longest name of a repository, a policy or a hook. It leaves room for them in labels and snapshot names.
const NAME_MAX: usize = 64;

impl BackupPolicy {
    /// Checks the names of the hooks, and the selector of the policy's schedule.
    ///
    /// # Errors
    ///
    /// Returns a clause that describes the first invalid setting.
    pub fn validate(&self, selection: &Selection) -> Result<(), String> {
        if let Some(selector) = &selection.selector {
            selector.parse::<Selector>().map_err(|error| error.to_string())?;
        }
        let hooks = self.hooks.iter().flat_map(|hooks| [&hooks.freeze, &hooks.thaw]);
        let mut hooks = hooks.chain(self.drills.iter().map(|drills| &drills.command)).flatten();
        hooks
            .find(|name| !is_valid_name(name))
            .map_or(Ok(()), |name| Err(format!("{name:?} is not the name of a hook")))
    }

    /// Returns false for the volumes that no policy backs up: those that are held, retired or still being created.
    #[must_use]
    pub fn can_select(volume: &v1::VolumeSummary) -> bool {
        volume.hold.is_none() && volume.retired_name.is_empty() && volume.created_by_job.is_none()
    }
}

impl Selection {
    /// Returns the names of the volumes that a policy selects. Held and retired volumes are never selected.
    #[must_use]
    pub fn selected_volumes(&self, volumes: &[v1::VolumeSummary]) -> Vec<String> {
        let selector = self.selector.as_deref().map(str::parse::<Selector>);
        let has_labels = |volume| {
            selector.as_ref().is_none_or(|selector| selector.as_ref().is_ok_and(|s| s.matches(volume)))
        };
        let selected = volumes.iter().filter(|volume| {
            BackupPolicy::can_select(volume) && self.matches_name(&volume.name) && has_labels(volume)
        });
        selected.map(|volume| volume.name.clone()).collect()
    }

    /// Refuses to select by the labels of claims while a Kubernetes volume lacks them.
    ///
    /// # Errors
    ///
    /// Names the volumes that the policy would miss unnoticed.
    pub fn check_claims(&self, volumes: &[v1::VolumeSummary]) -> Result<(), Failure> {
        let selector = self.selector.as_deref().unwrap_or_default();
        let keys = [claim::NAMESPACE, claim::NAME];
        let missed = volumes.iter().filter(|volume| {
            claim::is_volume_name(&volume.name)
                && BackupPolicy::can_select(volume)
                && self.matches_name(&volume.name)
                && keys.iter().any(|key| selector.contains(*key) && !volume.labels.contains_key(*key))
        });
        let selected = self.selected_volumes(volumes);
        let names =
            Vec::from_iter(missed.map(|volume| volume.name.clone()).filter(|name| !selected.contains(name)));
        let Some(first) = names.first() else { return Ok(()) };
        Err(Failure::usage(
            format!(
                "the policy would miss Kubernetes volumes that lack the labels of their claims: {}",
                proto::text::abbreviate(&names)
            ),
            format!(
                "label each as kubectl get pv shows it: blockctl volume label {first} {}=NAMESPACE {}=NAME",
                claim::NAMESPACE,
                claim::NAME
            ),
        ))
    }

    /// Warns of the first policy that fails [`Selection::check_claims`], because a volume without those labels has
    /// since appeared. Backing that volume up instead could copy one tenant's data to another's repository.
    #[must_use]
    pub fn claims_warning<'a>(
        policies: impl Iterator<Item = (&'a str, &'a Selection)>,
        volumes: impl FnOnce() -> Vec<v1::VolumeSummary>,
    ) -> Option<v1::HealthCheck> {
        let volumes = std::cell::LazyCell::new(volumes);
        let is_by_claim =
            |selector: &str| selector.contains(claim::NAMESPACE) || selector.contains(claim::NAME);
        let (name, failure) = policies
            .filter(|(_, selection)| selection.selector.as_deref().is_some_and(is_by_claim))
            .find_map(|(name, selection)| Some((name, selection.check_claims(&volumes).err()?)))?;
        let text = format!("Backup policy {name}: {}", failure.message);
        Some(v1::HealthCheck::warning(errors::health_codes::BACKUP_UNCOVERED, text, failure.fix))
    }

    /// Returns whether a volume's name matches the patterns. The selector must match as well.
    fn matches_name(&self, volume: &str) -> bool {
        self.patterns.is_empty() || self.patterns.iter().any(|pattern| matches_pattern(pattern, volume))
    }
}

/// A ready-made schedule and retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preset {
    /// Its name.
    pub name: &'static str,
    /// The text of its [`schedule::Schedule`].
    pub schedule: &'static str,
    /// The backups that it retains.
    pub keep: Retention,
}

const NONE: Retention = Retention { last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0 };

/// The presets of `backup policy create`.
pub const PRESETS: [Preset; 4] = [
    Preset { name: "vm-30d", schedule: "daily", keep: Retention { daily: 30, ..NONE } },
    Preset { name: "app-60d", schedule: "daily", keep: Retention { daily: 60, ..NONE } },
    Preset { name: "db-90d", schedule: "*/30 * * * *", keep: Retention { last: 48, daily: 90, ..NONE } },
    Preset { name: "config-1y", schedule: "weekly", keep: Retention { weekly: 53, ..NONE } },
];

/// Returns whether `name` can name a repository, a policy or a hook. Such a name is also a safe file name.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_MAX && proto::names::check(name).is_ok()
}

/// Returns whether all of `name` matches `pattern`, in which `*` stands for any text and `?` for any character.
#[must_use]
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let name = name.as_bytes();
    // `matched[i]` says whether the pattern so far matches the first `i` bytes of the name.
    let mut matched = vec![false; name.len() + 1];
    matched[0] = true;
    for symbol in pattern.bytes() {
        if symbol == b'*' {
            (1..matched.len()).for_each(|i| matched[i] = matched[i] || matched[i - 1]);
        } else {
            for i in (1..matched.len()).rev() {
                matched[i] = matched[i - 1] && (symbol == b'?' || symbol == name[i - 1]);
            }
            matched[0] = false;
        }
    }
    matched[name.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use schedule::Schedule;

    #[test]
    fn a_pattern_must_match_the_whole_name() {
        for (pattern, name) in [("*", "a/b"), ("vm-*", "vm-"), ("*-disk-?", "vm-1-disk-0"), ("a*a*a", "aaa")]
        {
            assert!(matches_pattern(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("", "a"), ("vm", "vm-1"), ("m-*", "vm-1"), ("a?", "a"), ("a*a*a", "aa")] {
            assert!(!matches_pattern(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn every_preset_has_a_valid_schedule_and_expires_backups() {
        for preset in PRESETS {
            assert!(Schedule::parse(preset.schedule).is_ok() && !preset.keep.keeps_all(), "{}", preset.name);
        }
    }

    #[test]
    fn a_name_cannot_leave_the_hooks_directory() {
        assert!(is_valid_name("pg-freeze.sh"));
        assert!(!["", "..", "../x", "/bin/sh", "a b", "-x"].into_iter().any(is_valid_name));
    }
}
