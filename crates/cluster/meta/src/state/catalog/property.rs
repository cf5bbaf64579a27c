//! The properties of volumes, classes and projects: their names, their syntax and where each applies.

use super::encryption::{OFF, ON, REQUIRED};
use super::{CatalogRefusal, Owner};
use crate::api::validate::check_name;
use crate::state::pools::{FailureDomain, Media};
use proto::limits::COPIES_MAX;
use proto::text::{format_duration, parse_duration, parse_size};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The lowest limits. Below them, a full queue of requests would outlast the timeouts of guests.
const IOPS_MIN: u64 = 100;
const THROUGHPUT_MIN: u64 = 5_000_000;
/// The highest rate, which keeps the arithmetic of the token buckets far from overflowing.
const RATE_MAX: u64 = 1 << 40;
const BURST_MAX_MS: u64 = 3_600_000;
const EXPIRY_MAX_MS: u64 = 36_500 * 86_400_000;
const ZONES_MAX: usize = 64;

/// A property. Variants are stored by position, so new ones go at the end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Property {
    /// The class of a volume, or a project's default class.
    Class,
    /// The pool that holds the replicas.
    Pool,
    /// Without a pool, one with drives of this kind is preferred.
    Media,
    /// The number of replicas.
    Copies,
    /// Whether the replicas must be on different nodes, or also in different zones.
    FailureDomain,
    /// The zones that may hold replicas.
    Zones,
    /// Whether a new volume is encrypted.
    Encryption,
    /// The snapshot policy that is attached to a new volume.
    SnapshotPolicy,
    /// The milliseconds after which the volume moves to the trash.
    ExpiresAfter,
    /// The limit on reads and writes per second.
    Iops,
    /// The limit on bytes per second.
    Throughput,
    /// The milliseconds for which unused I/O may be saved up.
    Burst,
    /// The size in bytes up to which the volume grows by itself when it fills up.
    GrowUpTo,
    /// The limit on the size of each volume, in bytes.
    MaxVolumeSize,
    /// The limit on the snapshots of each volume.
    MaxSnapshots,
    /// The limit on the sum of the sizes of a project's volumes, in bytes.
    Quota,
    /// A project cannot add to a pool that would then be provisioned beyond this percentage of its capacity.
    Overcommit,
}

/// The value of a property.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Value {
    /// No limit, no policy and so on. It overrides an inherited value.
    None,
    /// An amount in the unit of its property.
    Number(u64),
    /// The name of an object, or a keyword.
    Name(String),
    /// At least one name.
    Names(BTreeSet<String>),
}

impl Value {
    /// Returns the amount, if this is one.
    pub fn number(&self) -> Option<u64> {
        if let Value::Number(number) = self { Some(*number) } else { None }
    }

    /// Returns the name, if this is one.
    pub fn name(&self) -> Option<&str> {
        if let Value::Name(name) = self { Some(name) } else { None }
    }
}

/// The properties that an object sets.
pub type Properties = BTreeMap<Property, Value>;
/// Changes of [`Properties`]. `None` removes a property, so that it is inherited again.
pub type Edits = BTreeMap<Property, Option<Value>>;

impl Property {
    /// Every property, in the order of display.
    pub const ALL: [Property; 17] = [
        Property::Class,
        Property::Pool,
        Property::Media,
        Property::Copies,
        Property::FailureDomain,
        Property::Zones,
        Property::Encryption,
        Property::SnapshotPolicy,
        Property::ExpiresAfter,
        Property::Iops,
        Property::Throughput,
        Property::Burst,
        Property::GrowUpTo,
        Property::MaxVolumeSize,
        Property::MaxSnapshots,
        Property::Quota,
        Property::Overcommit,
    ];

    /// Returns the name by which users know the property.
    pub fn key(self) -> &'static str {
        match self {
            Property::Class => "class",
            Property::Pool => "pool",
            Property::Media => "media",
            Property::Copies => "copies",
            Property::FailureDomain => "failure_domain",
            Property::Zones => "zones",
            Property::Encryption => "encryption",
            Property::SnapshotPolicy => "snapshot_policy",
            Property::ExpiresAfter => "expires_after",
            Property::Iops => "iops",
            Property::Throughput => "throughput",
            Property::Burst => "burst",
            Property::GrowUpTo => "grow_up_to",
            Property::MaxVolumeSize => "max_volume_size",
            Property::MaxSnapshots => "max_snapshots",
            Property::Quota => "quota",
            Property::Overcommit => "overcommit",
        }
    }

    /// Returns whether an object of this kind can set the property.
    pub fn applies_to(self, owner: Owner) -> bool {
        match self {
            Property::Class => owner != Owner::Class,
            Property::MaxVolumeSize | Property::MaxSnapshots => owner != Owner::Volume,
            Property::Quota | Property::Overcommit => owner == Owner::Project,
            _ => true,
        }
    }

    /// Returns whether the property restricts a project, so that the project's own users must not change it. If
    /// a volume's class and its project both set such a property, the lower value applies.
    pub fn is_limit(self) -> bool {
        self >= Property::Iops && self != Property::GrowUpTo
    }

    /// Returns whether a volume takes the value only when it is created. Following a later change of its class or
    /// project would move, expose or delete its data.
    pub fn is_initial(self) -> bool {
        self <= Property::ExpiresAfter
    }

    /// Describes the values of the property.
    fn syntax(self) -> &'static str {
        match self {
            Property::Class | Property::SnapshotPolicy => "a name, or none",
            Property::Pool => "the name of a pool",
            Property::Media => "nvme, ssd, hdd or none",
            Property::Copies => "a number from 1 to 5",
            Property::FailureDomain => "node or zone",
            Property::Encryption => "on, off or required",
            Property::Zones => "names of zones with commas between them, or none",
            Property::ExpiresAfter => "a duration of at least a second, such as 7d, or none",
            Property::Iops => "a number of at least 100, or none",
            Property::Throughput => "a rate of at least 5MB/s, such as 125MB/s or 1GiB/s, or none",
            Property::Burst => "a duration of at most an hour, such as 10s, or none",
            Property::GrowUpTo | Property::MaxVolumeSize | Property::Quota => {
                "a size such as 100GiB, or none"
            }
            Property::MaxSnapshots => "a number, or none",
            Property::Overcommit => "a percentage such as 150%, or none",
        }
    }

    fn parse_value(self, text: &str) -> Option<Value> {
        let within = |number: u64, range: RangeInclusive<u64>| {
            range.contains(&number).then_some(Value::Number(number))
        };
        let millis = || u64::try_from(parse_duration(text).ok()?.as_millis()).ok();
        let name = |text: &str| check_name(text).ok().map(|()| text.to_owned());
        match self {
            Property::Pool => name(text).map(Value::Name),
            Property::Copies => within(text.parse().ok()?, 1..=COPIES_MAX.into()),
            Property::FailureDomain => matches!(text, "node" | "zone").then(|| Value::Name(text.into())),
            Property::Encryption => [ON, OFF, REQUIRED].contains(&text).then(|| Value::Name(text.into())),
            _ if text == "none" => Some(Value::None),
            Property::Class | Property::SnapshotPolicy => name(text).map(Value::Name),
            Property::Media => Some(Value::Name(text.parse::<Media>().ok()?.to_string())),
            Property::Zones => {
                let zones: BTreeSet<String> =
                    text.split(',').map(|zone| name(zone.trim())).collect::<Option<_>>()?;
                (zones.len() <= ZONES_MAX).then_some(Value::Names(zones))
            }
            Property::ExpiresAfter => within(millis()?, 1000..=EXPIRY_MAX_MS),
            Property::Burst => within(millis()?, 0..=BURST_MAX_MS),
            Property::Iops => within(text.parse().ok()?, IOPS_MIN..=RATE_MAX),
            Property::Throughput => {
                within(parse_size(text.strip_suffix("/s").unwrap_or(text)).ok()?, THROUGHPUT_MIN..=RATE_MAX)
            }
            Property::GrowUpTo | Property::MaxVolumeSize | Property::Quota => {
                parse_size(text).ok().map(Value::Number)
            }
            Property::MaxSnapshots => within(text.parse().ok()?, 0..=u32::MAX.into()),
            Property::Overcommit => within(text.strip_suffix('%')?.parse().ok()?, 1..=1_000_000),
        }
    }

    /// Formats a value exactly, in the syntax that [`parse`] accepts.
    pub fn format(self, value: &Value) -> String {
        match (self, value) {
            (_, Value::None) => "none".into(),
            (_, Value::Name(name)) => name.clone(),
            (_, Value::Names(names)) => Vec::from_iter(names.iter().map(String::as_str)).join(","),
            (Property::ExpiresAfter | Property::Burst, Value::Number(ms)) => {
                format_duration(Duration::from_millis(*ms)).replace(' ', "")
            }
            (Property::Throughput, Value::Number(bytes)) => format!("{}/s", exact_size(*bytes)),
            (Property::GrowUpTo | Property::MaxVolumeSize | Property::Quota, Value::Number(bytes)) => {
                exact_size(*bytes)
            }
            (Property::Overcommit, Value::Number(percent)) => format!("{percent}%"),
            (_, Value::Number(number)) => number.to_string(),
        }
    }
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key())
    }
}

/// Formats a size in the largest binary or decimal unit that divides it.
pub(super) fn exact_size(bytes: u64) -> String {
    let units = ["K", "M", "G", "T", "P"].into_iter().zip(1..).flat_map(|(prefix, power)| {
        [(1000_u64.pow(power), format!("{prefix}B")), (1024_u64.pow(power), format!("{prefix}iB"))]
    });
    let unit = units.filter(|(factor, _)| bytes > 0 && bytes.is_multiple_of(*factor)).max();
    unit.map_or_else(|| format!("{bytes}B"), |(factor, name)| format!("{}{name}", bytes / factor))
}

pub(super) fn domain_value(domain: FailureDomain) -> Value {
    Value::Name(if domain == FailureDomain::Zone { "zone" } else { "node" }.into())
}

/// Parses the keys and values of a request. The value `inherit` removes a property, and `-` may stand for `_` in a key.
///
/// # Errors
///
/// Refuses an unknown key, one that an `owner` cannot have, and an invalid value.
pub fn parse<'a>(
    owner: Owner,
    pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Edits, CatalogRefusal> {
    let excerpt = |text: &str| text.chars().take(80).collect::<String>();
    let parse_pair = |(key, text): (&str, &str)| {
        let mut known = Property::ALL.into_iter().filter(|property| property.applies_to(owner));
        let property = known.find(|property| property.key() == key.replace('-', "_"));
        let property =
            property.ok_or_else(|| CatalogRefusal::UnknownProperty { owner, key: excerpt(key) })?;
        if text == "inherit" {
            return Ok((property, None));
        }
        let invalid = || CatalogRefusal::BadValue {
            property,
            value: excerpt(text),
            expected: property.syntax().into(),
        };
        Ok((property, Some(property.parse_value(text).ok_or_else(invalid)?)))
    };
    pairs.into_iter().map(parse_pair).collect()
}

/// Formats changes as `key=value` words.
pub fn describe(edits: &Edits) -> Vec<String> {
    let value = |property: &Property, value: &Option<Value>| {
        value.as_ref().map_or("inherit".into(), |v| property.format(v))
    };
    edits.iter().map(|(property, edit)| format!("{property}={}", value(property, edit))).collect()
}

/// Returns the names of the classes that every cluster has.
pub(super) const PRESETS: [&str; 4] = ["capacity", "high-performance", "scratch", "standard"];

/// Returns the properties of a preset class. They are part of the effect of commands, so they must never change.
pub(super) fn preset(name: &str) -> Option<Properties> {
    let media = |media: Media| (Property::Media, Value::Name(media.to_string()));
    let number = |property, number| (property, Value::Number(number));
    let burst = number(Property::Burst, 10_000);
    Some(match name {
        "high-performance" => [media(Media::Nvme)].into(),
        "standard" => [number(Property::Iops, 5000), number(Property::Throughput, 100_000_000), burst].into(),
        "capacity" => [media(Media::Hdd), number(Property::Iops, 1000), burst].into(),
        "scratch" => [number(Property::Copies, 1), number(Property::ExpiresAfter, 7 * 86_400_000)].into(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(owner: Owner, pair: &str) -> Option<String> {
        parse(owner, pair.split_once('=')).ok().map(|edits| describe(&edits).join(" "))
    }

    #[test]
    fn values_are_formatted_as_they_are_parsed() {
        let pairs = "class=fast pool=p media=hdd copies=2 failure_domain=zone zones=a,b encryption=on snapshot_policy=none \
                     expires_after=7d12h iops=3000 throughput=125MB/s burst=500ms grow_up_to=1TiB \
                     max_volume_size=4097B max_snapshots=0 quota=1500GB overcommit=150% iops=inherit";
        for pair in pairs.split(' ') {
            assert_eq!(canonical(Owner::Project, pair).as_deref(), Some(pair));
        }
        assert_eq!(canonical(Owner::Class, "max-volume-size=10G").unwrap(), "max_volume_size=10GiB");
    }

    #[test]
    fn invalid_values_and_misplaced_keys_are_refused() {
        for pair in
            "iops=0 iops=-1 throughput=125 throughput=1Mb/s copies=none copies=6 zones=a,,b media=tape \
                     expires_after=0 burst=2h quota=1G max_snapshots=1 colour=red"
                .split(' ')
        {
            assert_eq!(canonical(Owner::Volume, pair), None, "{pair}");
        }
        assert_eq!(canonical(Owner::Class, "class=other"), None);
        assert_eq!(canonical(Owner::Project, "overcommit=2"), None);
    }

    #[test]
    fn every_property_and_preset_is_in_the_guide() {
        let guide = include_str!("../../../../../../docs/guides/projects.md");
        for name in Property::ALL.map(Property::key).into_iter().chain(PRESETS) {
            assert!(guide.contains(&format!("\n| `{name}` |")), "{name} is not documented");
        }
    }
}
