//! Describes a cluster as a configuration file.
//!
//! A volume's entry has only the values that a new volume would not get from its class, its project or the defaults
//! as they are now. Those may have changed since the volume was created.

use super::file::{File, Pool, Properties, SCHEMA, Text, Volume, size_text};
use super::protection::PlanEntry;
use super::shares::ShareEntry;
use super::state::{DEFAULT_POOL, State, Values, VolumeState, location_of, pool_of};
use super::volumes::is_encrypting;
use grpc::v1;
use proto::limits::{CHUNK_SHIFT_DEFAULT, min_in_sync_default};
use proto::names::project_of;
use proto::text::{drive_id, parse_date};

const DAY_MS: u64 = 86_400_000;

/// Returns the file. `now_ms` is the time from which the lifetimes of expiring volumes count.
pub fn export(state: &State, now_ms: u64) -> File {
    let pools = state.pools.iter().filter(|pool| *pool != DEFAULT_POOL);
    let classes = state.classes.iter().filter(|(name, _)| !state.presets.contains(*name));
    let volumes = state.volumes.iter().map(|(name, old)| (Text::new(name), volume(state, old, now_ms)));
    File {
        schema: Some(Text::new(SCHEMA)),
        pools: pools.map(|name| (Text::new(name), pool(state, name))).collect(),
        plans: state.plans.iter().map(|(name, old)| (Text::new(name), PlanEntry::of(old.clone()))).collect(),
        classes: classes.map(definition).collect(),
        projects: state.projects.iter().map(definition).collect(),
        volumes: volumes.collect(),
        ..super::sections::export(state)
    }
}

fn pool(state: &State, name: &str) -> Pool {
    let reference = |drive| {
        // A failed drive that has not been removed can have the same path as its replacement.
        let location = location_of(drive);
        let is_unique = state.drives.iter().filter(|other| location_of(other) == location).count() == 1;
        Text::new(if is_unique { location } else { drive_id(drive.id) })
    };
    let mut drives =
        Vec::from_iter(state.drives.iter().filter(|drive| pool_of(drive) == name).map(reference));
    drives.sort();
    Pool { drives }
}

fn definition((name, values): (&String, &Values)) -> (Text, Properties) {
    let pairs = values.iter().map(|(key, value)| (Text::new(key), Text::new(value)));
    (Text::new(name), Properties(pairs.collect()))
}

/// Returns the value that a new volume with the same class and project would get, unless that is `none`.
fn inherited<'a>(state: &'a State, volume: &v1::Volume, key: &str) -> Option<&'a str> {
    let project = project_of(&volume.name).and_then(|project| state.projects.get(project));
    let mut layers = state.classes.get(&volume.class).into_iter().chain(project);
    layers.find_map(|values| values.get(key)).map(String::as_str).filter(|value| *value != "none")
}

fn volume(state: &State, old: &VolumeState, now_ms: u64) -> Volume {
    let info = &old.info;
    let class = match info.class.as_str() {
        "" => inherited(state, info, "class").map(|_| "none"),
        class => Some(class),
    };
    let flag = |key, is_on: bool| (is_on || old.own(key).is_some()).then_some(is_on);
    Volume {
        size: Text::new(size_text(info.size)),
        class: class.map(Text::new),
        properties: Some(properties(state, old, now_ms)).filter(|properties| !properties.0.is_empty()),
        labels: (!info.labels.is_empty()).then(|| info.labels.clone().into_iter().collect()),
        chunk_size: (info.chunk_bytes != 1 << CHUNK_SHIFT_DEFAULT || old.own("chunk_size").is_some())
            .then(|| Text::new(size_text(info.chunk_bytes))),
        write_through: flag("write_through", info.write_through),
        fail_when_degraded: flag("fail_when_degraded", !info.wait_when_degraded),
        share: info.share.as_ref().map(ShareEntry::of),
    }
}

fn properties(state: &State, old: &VolumeState, now_ms: u64) -> Properties {
    let info = &old.info;
    let mut properties = Properties::default();
    let inherited = |key| inherited(state, info, key);
    for (key, default) in [("pool", DEFAULT_POOL), ("failure_domain", "host"), ("zones", "none")] {
        // The pool that a media type selects depends on the drives.
        let is_open = key == "pool" && inherited("media").is_some() && state.pools.len() != 1;
        if inherited(key).map_or(is_open || old.value(key) != default, |value| old.value(key) != value) {
            properties.set(key, old.value(key));
        }
    }
    let is_encrypted = !info.key.is_empty();
    if inherited("encryption").and_then(is_encrypting).unwrap_or(false) != is_encrypted {
        properties.set("encryption", if is_encrypted { "on" } else { "off" });
    }
    let has_minimum = old.own("min_in_sync").is_some()
        || u8::try_from(info.copies).is_ok_and(|n| info.min_in_sync != u32::from(min_in_sync_default(n)));
    let is_automatic = old.properties.iter().any(|p| p.key == "copies" && p.source == "default");
    if has_minimum || inherited("copies").map_or(!is_automatic, |copies| copies != old.value("copies")) {
        properties.set("copies", info.copies.to_string());
    }
    if has_minimum {
        properties.set("min_in_sync", info.min_in_sync.to_string());
    }
    match (parse_date(old.value("expires")), inherited("expires_after")) {
        (Err(_), Some(_)) => properties.set("expires_after", "none"),
        (Ok(date_ms), lifetime) if lifetime.is_none() || old.own("expires").is_some() => {
            // Whole days keep consecutive exports equal.
            properties
                .set("expires_after", format!("{}d", date_ms.saturating_sub(now_ms).div_ceil(DAY_MS).max(1)))
        }
        _ => {}
    }
    for key in super::state::inherited() {
        old.own(key).into_iter().for_each(|value| properties.set(key, value));
    }
    properties
}
