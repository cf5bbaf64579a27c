//! Counts a project's old data: its snapshots, its trash and its rewind histories.
//!
//! The quota covers the sizes of the volumes, and as much again of old data. Beyond that, the trash and the histories
//! are the first to give way (`features/protection/space/eviction`), and the data that cannot give way makes requests fail.

use super::resolve::{project, volumes_of_project};
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::commands::total;
use crate::state::MetaState;
use crate::stored::{Surplus, SurplusSet};
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::names::project_of;
use proto::text::format_size;
use schema::properties::Property;
use schema::refusal::AdminRefusal;

impl Apply for SurplusSet {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let SurplusSet { volume, bytes } = *self;
        if state.any_volume(volume).is_none() || surplus(state, volume) == bytes {
            return false;
        }
        if bytes == 0 {
            state.features.projects.surpluses.remove(&volume);
        } else {
            state.features.projects.surpluses.insert(volume, Surplus { bytes });
        }
        true
    }
}

/// Returns the bytes by which a volume and its snapshots exceeded the volume's size at the last measurement.
pub(crate) fn surplus(state: &MetaState, volume: VolumeId) -> u64 {
    state.features.projects.surpluses.get(&volume).map_or(0, |row| row.bytes)
}

/// Returns the project of a volume, which may be in the trash.
pub(crate) fn project_of_volume(state: &MetaState, volume: VolumeId) -> Option<&str> {
    project_of(&state.any_volume(volume)?.name)
}

/// Returns the names of the projects that have a quota.
pub(crate) fn with_quota(state: &MetaState) -> impl Iterator<Item = &str> {
    state
        .features
        .projects
        .projects
        .keys()
        .map(String::as_str)
        .filter(move |name| quota(state, name).is_some())
}

/// Returns the quota of a project in bytes.
pub(crate) fn quota(state: &MetaState, name: &str) -> Option<u64> {
    project(state, name)?.properties.get(&Property::Quota)?.number()
}

/// Adds up the surpluses of a project, and those of its volumes in the trash for which `counts` holds.
fn old_bytes(state: &MetaState, name: &str, counts: impl Fn(VolumeId) -> bool) -> u64 {
    let trashed =
        state.trash().iter().filter(|(id, row)| project_of(&row.volume.name) == Some(name) && counts(**id));
    let trashed = trashed.map(|(id, _)| state.size_of(*id).saturating_add(surplus(state, *id)));
    total(volumes_of_project(state, name).map(|id| surplus(state, id)).chain(trashed))
}

/// Returns whether a project's snapshots, its trash and `history` bytes of rewind points exceed its quota.
pub(crate) fn keeps_too_much(state: &MetaState, name: &str, history: u64) -> bool {
    quota(state, name).is_some_and(|quota| old_bytes(state, name, |_| true).saturating_add(history) > quota)
}

/// Fails if the old data of a project that cannot give way exceeds its quota.
pub(crate) fn check_old_data(state: &MetaState, name: Option<&str>) -> Result<(), AdminRefusal> {
    let Some((name, quota)) = name.and_then(|name| Some((name, quota(state, name)?))) else { return Ok(()) };
    let stays = |id: VolumeId| {
        !state.settings().trash_gives_way
            || !state.clones_of_volume(id).is_empty()
            // With the last date, only the uptime decides.
            || state.longest_protection(u64::MAX, id).is_some()
    };
    let bytes = old_bytes(state, name, stays);
    if bytes <= quota {
        return Ok(());
    }
    let cause = format!(
        "its snapshots and deleted volumes hold {}, and its quota is {}",
        format_size(bytes),
        format_size(quota)
    );
    Err(Failure::new(ErrorCode::PROJECT_QUOTA, format!("Project {name} keeps too much old data"))
        .cause(cause)
        .fix("delete snapshots and wait for the next measurement, purge the trash, or raise the quota")
        .into())
}
