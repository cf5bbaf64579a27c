//! Names the guests that each health check affects, so that bad news can begin with them.

use crate::core::leader::Core;
use crate::features::protection::guest_label;
use crate::state::MetaState;
use errors::health_codes as codes;
use proto::{BranchId, DriveId, NodeId};
use schema::v1::HealthCheck;
use std::collections::BTreeSet;

/// Sets `guests` in each of the checks whose guests follow from the replicated state.
pub fn name_guests(state: &MetaState, checks: &mut [HealthCheck]) {
    for check in checks.iter_mut().filter(|check| check.guests.is_empty()) {
        check.guests = affected(state, check);
    }
}

/// Sets `guests` in the checks about a wait for an absent host. Only the leader knows which branches wait.
pub(super) fn name_waiting_guests(core: &Core, state: &MetaState, checks: &mut [HealthCheck]) {
    if checks.iter().all(|check| check.code != codes::AWAITING_ABSENT_HOST) {
        return;
    }
    let waiting = BTreeSet::from_iter(core.blocked_by_absence(state).into_iter().map(|(branch, _)| branch));
    let guests = guests_of(state, |branch| waiting.contains(&branch));
    for check in checks.iter_mut().filter(|check| check.code == codes::AWAITING_ABSENT_HOST) {
        check.guests.clone_from(&guests);
    }
}

fn affected(state: &MetaState, check: &HealthCheck) -> Vec<String> {
    let subject = check.subject.clone().unwrap_or_default();
    if let Some(name) = &subject.volume {
        let volume = state.volume_named(name);
        return volume.and_then(|(volume, _)| guest_label(state, volume)).into_iter().collect();
    }

    match (check.code.as_str(), subject.node.map(NodeId), subject.drive.map(DriveId)) {
        (codes::HOST_DOWN | codes::HOST_FLAPPING | codes::HOST_MAINTENANCE, Some(node), _)
            if state.node_down(node) =>
        {
            // A rebuild or a snapshot soon takes the sessions over, but the host's report of its clients stays.
            guests_of(state, |branch| state.guest_node(branch) == Some(node))
        }
        (codes::DRIVE_FULL, _, Some(drive)) => {
            let uses =
                Vec::from_iter(state.slices_of(drive).filter_map(|slice| state.index().uses.get(&slice)));
            guests_of(state, |branch| uses.iter().any(|branches| branches.contains_key(&branch)))
        }
        (codes::VOLUME_UNAVAILABLE, ..) => {
            guests_of(state, |branch| state.survey_with_ancestors(branch).unavailable > 0)
        }
        (codes::VOLUME_BELOW_MIN, ..) => guests_of(state, |branch| state.survey(branch).below_min > 0),
        (codes::VOLUME_FROZEN, ..) => guests_of(state, |branch| state.is_frozen(branch)),
        _ => Vec::new(),
    }
}

/// Returns the guests that have a volume whose current branch `is_affected`, in the order of their labels.
fn guests_of(state: &MetaState, is_affected: impl Fn(BranchId) -> bool) -> Vec<String> {
    let mut guests = BTreeSet::new();
    for (volume, _) in state.volumes().iter().filter(|(_, row)| is_affected(row.branch)) {
        guests.extend(guest_label(state, *volume));
        if guests.len() == HealthCheck::GUESTS_MAX {
            break;
        }
    }
    guests.into_iter().collect()
}
