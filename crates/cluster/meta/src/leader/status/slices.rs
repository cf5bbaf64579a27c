//! Merges the views of a drive's slices, so that administrators see one drive.

use crate::api::view::{DriveView, FaultView, OrphanView, total};
use crate::leader::service::Service;
use crate::state::MetaState;
use proto::{BranchId, DriveId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The states of a drive, from the least to the most serious.
const STATES: [&str; 5] = ["up", "draining", "down", "unconfirmed", "rolled-back"];

impl Service {
    /// Describes the drive to which `id` belongs. It has the most serious state of any of its slices.
    pub(super) fn whole_drive_view(&self, state: &MetaState, id: DriveId) -> DriveView {
        let mut slices = Vec::from_iter(state.slices_of(id).map(|slice| self.drive_view(state, slice)));
        if slices.len() == 1 {
            return slices.remove(0);
        }
        let sum = |amount: fn(&DriveView) -> u64| total(slices.iter().map(amount));
        let worst = slices.iter().max_by_key(|slice| STATES.iter().position(|name| *name == slice.state));
        let branches =
            slices.iter().filter_map(|slice| state.branches_on(slice.drive)).flat_map(BTreeMap::keys);
        let whole = DriveView {
            state: worst.map(|slice| slice.state.clone()).unwrap_or_default(),
            down_since_ms: slices.iter().filter_map(|slice| slice.down_since_ms).min(),
            capacity: sum(|slice| slice.capacity),
            used: sum(|slice| slice.used),
            replicas: sum(|slice| slice.replicas),
            volumes: u32::try_from(BTreeSet::from_iter(branches).len()).unwrap_or(u32::MAX),
            bad_blocks: sum(|slice| slice.bad_blocks),
            scrub_percent: slices.iter().filter_map(|slice| slice.scrub_percent).min(),
            ..slices[0].clone()
        };
        DriveView { slices, ..whole }
    }
}

/// Counts the chunks of a branch on each whole drive.
pub(super) fn shares(state: &MetaState, branch: BranchId) -> Vec<(NodeId, DriveId, u32)> {
    let mut shares: BTreeMap<DriveId, u32> = BTreeMap::new();
    for (slice, chunks) in state.drives_of(branch) {
        *shares.entry(state.whole_drive(slice)).or_default() += chunks;
    }
    shares.into_iter().map(|(drive, chunks)| (state.drives()[&drive].node, drive, chunks)).collect()
}

/// Merges the faults that have the same reason on the slices of one drive.
pub(super) fn merge_faults(state: &MetaState, faults: Vec<FaultView>) -> Vec<FaultView> {
    let mut merged: Vec<FaultView> = Vec::new();
    for fault in faults {
        let drive = state.whole_drive(fault.drive);
        let is_same = |known: &&mut FaultView| known.drive == drive && known.reason == fault.reason;
        match merged.iter_mut().find(is_same).filter(|_| drive != fault.drive) {
            Some(known) => known.chunks += fault.chunks,
            None => merged.push(FaultView { drive, ..fault }),
        }
    }
    merged
}

/// Sums the orphans on the slices of each drive. `orphans` must be sorted by drive.
pub(super) fn merge_orphans(state: &MetaState, orphans: impl Iterator<Item = OrphanView>) -> Vec<OrphanView> {
    let mut merged: Vec<OrphanView> = Vec::new();
    for view in orphans {
        let drive = state.whole_drive(view.drive);
        match merged.last_mut().filter(|last| last.drive == drive) {
            Some(last) => {
                last.to_erase += view.to_erase;
                last.unknown = last.unknown.saturating_add(view.unknown);
            }
            None => merged.push(OrphanView { drive, ..view }),
        }
    }
    merged
}
