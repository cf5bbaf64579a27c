//! Selects volumes by their labels, with the equality-based syntax of Kubernetes.

use crate::v1::VolumeSummary;
use std::str::FromStr;

/// The label in which the Proxmox VE plugin records the Proxmox VE cluster that owns a volume.
pub const PVE_OWNER: &str = "pve.owner";
/// The label with the ID of the Proxmox VE guest that has the volume as a disk.
pub const PVE_GUEST: &str = "pve.guest";
/// The label with the slot of that disk, such as `scsi0`.
pub const PVE_DISK: &str = "pve.disk";
/// The label of a volume that Proxmox VE has allocated, and that no guest's configuration has named yet. It may be a
/// partial copy of a disk.
pub const PVE_NEW: &str = "pve.new";

/// Conditions on labels, all of which must hold.
///
/// The conditions are separated by commas. Each is `KEY=VALUE`, `KEY!=VALUE`, `KEY` (the label exists) or `!KEY`.
/// An example is `app=shop,!temporary`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selector(Vec<Condition>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Condition {
    key: String,
    /// `None` stands for any value.
    value: Option<String>,
    negated: bool,
}

/// The text is not a [`Selector`]. The error holds the offending condition.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid condition {0:?}: expected KEY=VALUE, KEY!=VALUE, KEY or !KEY")]
pub struct InvalidSelector(String);

impl FromStr for Selector {
    type Err = InvalidSelector;

    /// An empty text is refused, so that an unset shell variable cannot select every volume.
    fn from_str(text: &str) -> Result<Selector, InvalidSelector> {
        let parse = |condition: &str| {
            let (key, value, negated) = match condition.trim().split_once('=') {
                Some((key, value)) => match key.strip_suffix('!') {
                    Some(key) => (key, Some(value), true),
                    None => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
                },
                None => condition
                    .trim()
                    .strip_prefix('!')
                    .map_or((condition, None, false), |key| (key, None, true)),
            };
            let key = key.trim();
            let is_key =
                !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            let value = value.map(|value| value.trim().to_owned());
            is_key
                .then(|| Condition { key: key.into(), value, negated })
                .ok_or_else(|| InvalidSelector(condition.into()))
        };
        text.split(',').map(parse).collect::<Result<_, _>>().map(Selector)
    }
}

impl Selector {
    /// Returns whether the volume's labels meet all conditions.
    #[must_use]
    pub fn matches(&self, volume: &VolumeSummary) -> bool {
        self.0.iter().all(|Condition { key, value, negated }| {
            let label = volume.labels.get(key);
            label.is_some_and(|label| value.as_ref().is_none_or(|value| value == label)) != *negated
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_condition_selects_and_excludes() {
        let volume = VolumeSummary { labels: [("app".into(), "shop".into())].into(), ..Default::default() };
        let matches = |text: &str| text.parse::<Selector>().map(|selector| selector.matches(&volume));
        for text in ["app", "app=shop", "app == shop", "app!=blog", "tier!=db", "!tier", "app, !tier"] {
            assert_eq!(matches(text), Ok(true), "{text}");
        }
        for text in ["tier", "app=blog", "app=", "app!=shop", "!app", "app,tier"] {
            assert_eq!(matches(text), Ok(false), "{text}");
        }
        for text in ["", "app,", "=shop", "!", "!app=shop", "app in (a)"] {
            assert!(matches(text).is_err(), "{text}");
        }
    }
}
