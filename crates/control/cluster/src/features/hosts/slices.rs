//! Merges the views of a drive's slices, so that administrators see one drive.

use crate::core::commands::total;
use crate::core::leader::Core;
use crate::state::MetaState;
use proto::DriveId;
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Describes the drive to which `id` belongs. It has the most serious state of any of its slices.
pub(super) fn whole_drive_view(core: &Core, state: &MetaState, id: DriveId) -> v1::Drive {
    let mut slices = Vec::from_iter(state.slices_of(id).map(|slice| core.drive_view(state, slice)));
    if slices.len() == 1 {
        return slices.remove(0);
    }
    let sum = |amount: fn(&v1::Drive) -> u64| total(slices.iter().map(amount));

    let branches =
        slices.iter().filter_map(|slice| state.branches_on(DriveId(slice.id))).flat_map(BTreeMap::keys);
    let whole = v1::Drive {
        state: slices.iter().map(|slice| slice.state).max().unwrap_or_default(),
        down_since_ms: slices.iter().filter_map(|slice| slice.down_since_ms).min(),
        capacity: sum(|slice| slice.capacity),
        used: sum(|slice| slice.used),
        saved: sum(|slice| slice.saved),
        expanding: sum(|slice| slice.expanding),
        replicas: sum(|slice| slice.replicas),
        volumes: u32::try_from(BTreeSet::from_iter(branches).len()).unwrap_or(u32::MAX),
        bad_blocks: sum(|slice| slice.bad_blocks),
        scrub_percent: slices.iter().filter_map(|slice| slice.scrub_percent).min(),
        history_memory: core.history_memory_view(state, &Vec::from_iter(state.slices_of(id))),
        ..slices[0].clone()
    };
    let slice = |v1::Drive { id, state, capacity, used, replicas, .. }| v1::DriveSlice {
        id,
        state,
        capacity,
        used,
        replicas,
    };
    v1::Drive { slices: slices.into_iter().map(slice).collect(), ..whole }
}
