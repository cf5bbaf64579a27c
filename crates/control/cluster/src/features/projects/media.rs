//! Keeps volumes that ask for fast media off hard disks. Drives of an unknown type count as fast.

use super::resolve::{catalog_entry, layers_of};
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use schema::catalog::Source;
use schema::placement::parse_media;
use schema::properties::{Property, Value};
use schema::refusal::AdminRefusal;
use schema::v1::Media;
use std::collections::BTreeSet;

fn is_fast(media: &Value) -> bool {
    matches!(media.name(), Some("nvme" | "ssd"))
}

/// Returns the pools that have a hard disk in service.
fn slow_pools(state: &MetaState) -> BTreeSet<&str> {
    let drives = state.drives().iter().filter(|(_, row)| state.is_in_service(row)).map(|(drive, _)| *drive);
    drives
        .filter(|drive| state.media_of(*drive) == Some(Media::Hdd))
        .map(|drive| state.pool_of(drive))
        .collect()
}

/// Chooses the pool for `media`. One fast type stands in for the other if the `usual` pool has hard disks.
pub(super) fn pool_for(state: &MetaState, media: &Value, usual: &str) -> Option<String> {
    let exact = state.pool_with_media(parse_media(media.name()?).ok()?);
    if exact.is_some() || !is_fast(media) || !slow_pools(state).contains(usual) {
        return exact;
    }
    [Media::Nvme, Media::Ssd].into_iter().find_map(|media| state.pool_with_media(media))
}

/// Refuses to create the volume `name` on hard disks if it asks for fast `media`.
pub(super) fn check_media(
    state: &MetaState,
    name: &str,
    pool: &str,
    media: &(&Value, Source),
) -> Result<(), AdminRefusal> {
    let (media, source) = media;
    // A client that repeats a creation must learn that the volume exists.
    if !is_fast(media) || !slow_pools(state).contains(pool) || state.volume_named(name).is_some() {
        return Ok(());
    }
    let media = Property::Media.format(media);
    Err(Failure::new(ErrorCode::SLOW_MEDIA, format!("Volume {name} would be stored on hard disks"))
        .cause(format!("it asks for media={media} ({source}), but pool {pool} has hard disks"))
        .fix(
            "give the fast drives a pool of their own, correct their type with blockctl drive set --media ssd DRIVE, \
             or accept hard disks with --set media=none",
        )
        .into())
}

/// Returns the volumes whose class or project asks for fast media, and whose pool has hard disks. Volumes that
/// were created with a `media` of their own are left out.
pub fn volumes_on_slow_media(state: &MetaState) -> Vec<VolumeId> {
    let pools = slow_pools(state);
    if pools.is_empty() {
        return Vec::new();
    }
    let is_affected = |volume: &VolumeId| {
        let initial = catalog_entry(state, *volume).and_then(|entry| entry.initial_value(Property::Media));
        let layers = layers_of(state, *volume);
        initial.is_none_or(|initial| initial.source() != Source::Local)
            && layers.get(Property::Media).is_some_and(|(media, _)| is_fast(media))
            && pools.contains(state.placement(*volume).pool.as_str())
    };
    state.volumes().keys().copied().filter(is_affected).collect()
}
