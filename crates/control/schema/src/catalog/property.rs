//! Parses the properties of a request, and defines the preset classes. [`crate::properties`] has the table.

use super::CatalogRefusal;
use crate::properties::{Edits, Properties, Property, Value};
use crate::rows::Owner;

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
        let property = Property::named(key).filter(|property| property.applies_to(owner));
        let property =
            property.ok_or_else(|| CatalogRefusal::UnknownProperty { owner, key: excerpt(key) })?;
        if text == "inherit" {
            return Ok((property, None));
        }
        let invalid = || CatalogRefusal::BadValue {
            property,
            value: excerpt(text),
            expected: property.spec().values.into(),
        };
        Ok((property, Some(property.parse(text).ok_or_else(invalid)?)))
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
pub const PRESETS: [&str; 4] = ["capacity", "high-performance", "scratch", "standard"];

/// Returns the properties of a preset class. They are part of the effect of commands, so they must never change.
pub fn preset(name: &str) -> Option<Properties> {
    let media = |media: &str| (Property::Media, Value::Name(media.to_string()));
    let number = |property, number| (property, Value::Number(number));
    let burst = number(Property::Burst, 10_000);
    Some(match name {
        "high-performance" => [media("nvme")].into(),
        "standard" => [number(Property::Iops, 5000), number(Property::Throughput, 100_000_000), burst].into(),
        "capacity" => [media("hdd"), number(Property::Iops, 1000), burst].into(),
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
    fn the_failure_domain_of_an_old_backup_is_accepted() {
        assert_eq!(canonical(Owner::Volume, "failure_domain=node").as_deref(), Some("failure_domain=host"));
    }

    #[test]
    fn values_are_formatted_as_they_are_parsed() {
        let pairs = "class=fast pool=p media=hdd copies=2 failure_domain=zone zones=a,b encryption=on \
                     expires_after=7d12h iops=3000 throughput=125MB/s burst=500ms grow_up_to=1TiB \
                     max_volume_size=4097B max_snapshots=0 quota=1500GB overcommit=150% iops=inherit \
                     min_in_sync=3 write_through=on chunk_size=64MiB";
        for pair in pairs.split(' ') {
            assert_eq!(canonical(Owner::Project, pair).as_deref(), Some(pair));
        }
        assert_eq!(canonical(Owner::Class, "max-volume-size=10G").unwrap(), "max_volume_size=10GiB");
    }

    #[test]
    fn invalid_values_and_misplaced_keys_are_refused() {
        for pair in
            "iops=0 iops=-1 throughput=125 throughput=1Mb/s copies=none copies=6 zones=a,,b media=tape \
                     expires_after=0 burst=2h quota=1G max_snapshots=1 colour=red write_through=none chunk_size=48M"
                .split(' ')
        {
            assert_eq!(canonical(Owner::Volume, pair), None, "{pair}");
        }
        assert_eq!(canonical(Owner::Class, "class=other"), None);
        assert_eq!(canonical(Owner::Project, "overcommit=2"), None);
    }

    #[test]
    fn every_preset_is_in_the_guide() {
        let guide = include_str!("../../../../../docs/guides/projects.md");
        for name in PRESETS {
            assert!(guide.contains(&format!("\n| `{name}` |")), "{name} is not documented");
        }
    }
}
