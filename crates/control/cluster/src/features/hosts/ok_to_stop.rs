//! Answers `host ok-to-stop` from the replicas that are usable right now.
//!
//! A replica is usable if it is in-sync, its node has sent a recent heartbeat, its drive is serving, and it
//! is not in doubt after a power failure. `ok-to-stop` errs on the side of "no": without a current report, a
//! replica on another node counts as lost, and one on the node to be stopped counts as needed.

use crate::core::leader::Core;
use crate::core::membership::reports::Availability;
use crate::state::MetaState;
use proto::control::clients::OpenView;
use proto::{BranchId, Configuration, DriveId, Member, NodeId};
use schema::v1::{self, ImpactKind};
use std::collections::{BTreeMap, BTreeSet};

/// Reports how stopping the node would affect volumes.
pub(super) fn stop_view(core: &Core, state: &MetaState, id: NodeId) -> v1::StopCheck {
    let node = &state.nodes()[&id];
    let drives = state.drives().iter().filter(|(_, d)| d.node == id).map(|(d, _)| *d);
    let drives: BTreeSet<DriveId> = drives.collect();
    let affected: BTreeSet<BranchId> =
        drives.iter().filter_map(|d| state.index().uses.get(d)).flat_map(|u| u.keys().copied()).collect();
    let mut losses: Vec<_> =
        affected.iter().flat_map(|b| branch_losses(core, state, *b, id, &drives)).collect();
    losses.extend(migrations(state, id));
    let single_copy = affected.into_iter().filter(|b| would_run_on_one_copy(core, state, *b, id));
    let guests = state.sessions_on(id).into_iter().filter(|b| state.branches()[b].guest().is_some());
    v1::StopCheck {
        node: id.0,
        name: node.name.clone(),
        up: node.down.is_none(),
        ok: losses.is_empty(),
        losses,
        single_copy: single_copy.map(|b| state.branch_name(b)).collect(),
        guests: guests.map(|b| state.branch_name(b)).collect(),
        metads: Vec::new(),
    }
}

/// Lists the live migrations from or to node `id`. They survive a restart, but their guest may stay paused during it.
fn migrations(state: &MetaState, id: NodeId) -> Vec<v1::StopLoss> {
    let views = state.client_report(id).into_iter().flat_map(|report| &report.views);
    let branches = BTreeSet::from_iter(views.filter_map(|view| match *view {
        OpenView::Volume(branch, _) if state.is_migrating_on(branch, id) => Some(branch),
        _ => None,
    }));
    let loss = |branch| v1::StopLoss {
        volume: state.branch_name(branch),
        impact: describe(ImpactKind::Migrating).into(),
        kind: ImpactKind::Migrating.into(),
        chunks: state.chunks(branch).map_or(0, |chunks| chunks.count()),
    };
    branches.into_iter().map(loss).collect()
}

/// Returns whether a chunk with a replica on node `id` would be written on a single other replica.
fn would_run_on_one_copy(core: &Core, state: &MetaState, branch: BranchId, id: NodeId) -> bool {
    let leaves_one = |config: Configuration| {
        config.members.iter().any(|m| m.location.node == id)
            && other_nodes_with(core, state, branch, &config, id, Availability::Complete) == 1
    };
    state.branches()[&branch].min_in_force() == 1
        && state.chunks(branch).is_some_and(|all| all.iter().any(|(_, config)| leaves_one(config)))
}

/// Counts the nodes other than `id` that have a replica of the chunk with this availability.
fn other_nodes_with(
    core: &Core,
    state: &MetaState,
    branch: BranchId,
    config: &Configuration,
    id: NodeId,
    availability: Availability,
) -> usize {
    let matching =
        config.members.iter().filter(|m| availability_for_stop(core, state, branch, m, id) == availability);
    matching.map(|m| m.location.node).filter(|node| *node != id).collect::<BTreeSet<_>>().len()
}

/// Counts the affected chunks of one branch by kind of impact, most severe first.
fn branch_losses(
    core: &Core,
    state: &MetaState,
    branch: BranchId,
    id: NodeId,
    drives: &BTreeSet<DriveId>,
) -> Vec<v1::StopLoss> {
    let Some(chunks) = state.chunks(branch) else { return Vec::new() };
    let min = state.branches()[&branch].min_in_force();
    let mut found: BTreeMap<ImpactKind, u32> = BTreeMap::new();
    let pages = (0..chunks.pages()).filter(|p| drives.iter().any(|d| chunks.page_has_drive(*p, *d)));
    for (_, mut config) in pages.flat_map(|p| chunks.page(p)).filter(|(_, config)| config.number.0 > 0) {
        // The page may still name the previous node of a drive that has just moved.
        state.readdress(&mut config);
        if let Some(loss) = chunk_loss(core, state, branch, &config, id, min) {
            *found.entry(loss).or_default() += 1;
        }
    }
    let loss = |(kind, chunks)| v1::StopLoss {
        volume: state.branch_name(branch),
        impact: describe(kind).into(),
        kind: kind.into(),
        chunks,
    };
    found.into_iter().map(loss).collect()
}

/// Returns the impact on one chunk of stopping node `id`. `min` is the volume's `min_in_sync`.
fn chunk_loss(
    core: &Core,
    state: &MetaState,
    branch: BranchId,
    config: &Configuration,
    id: NodeId,
    min: u8,
) -> Option<ImpactKind> {
    let here = |m: &&Member| m.location.node == id;
    let count = |availability| other_nodes_with(core, state, branch, config, id, availability);
    let is = |availability: Availability| {
        config
            .members
            .iter()
            .filter(here)
            .any(|m| availability_for_stop(core, state, branch, m, id) == availability)
    };
    let complete = count(Availability::Complete);
    let in_doubt = count(Availability::InDoubt);
    let short = complete < usize::from(min);
    if is(Availability::Complete) {
        return match (complete, in_doubt) {
            (0, 0) => Some(ImpactKind::Unavailable),
            (0, _) => Some(ImpactKind::InDoubt),
            _ if short => Some(ImpactKind::BelowMin),
            // A move adds a stale replica too, but the chunk then has all its copies.
            _ if complete + 1 < usize::from(state.branches()[&branch].class.copies()) => {
                (count(Availability::Resyncing) > 0).then_some(ImpactKind::ResyncPending)
            }
            _ => None,
        };
    }
    // If all replicas lost power, session recovery needs a response from every one of them.
    if is(Availability::InDoubt) && complete == 0 {
        return Some(ImpactKind::InDoubt);
    }
    (short && (is(Availability::Resyncing) || is(Availability::InDoubt)))
        .then_some(ImpactKind::ResyncInterrupted)
}

/// Returns what to assume about a replica when node `id` is about to be stopped.
fn availability_for_stop(
    core: &Core,
    state: &MetaState,
    branch: BranchId,
    m: &Member,
    id: NodeId,
) -> Availability {
    let node = m.location.node;
    let availability = core.availability(state, branch, m);
    if node != id {
        // A node that has just exited still has a recent heartbeat.
        let stays = core.current_report(state, node).is_some()
            && state.nodes().get(&node).is_some_and(|row| !row.is_stopped() && row.maintenance_ms.is_none());
        return if stays { availability } else { Availability::Unreachable };
    }
    // A new leader has no heartbeats yet.
    let may_serve = m.in_sync() && !state.drive_down(m.location.drive);
    if availability == Availability::Unreachable && may_serve { Availability::Complete } else { availability }
}

/// Describes the effect for an administrator.
fn describe(kind: ImpactKind) -> &'static str {
    match kind {
        ImpactKind::Unspecified => "",
        ImpactKind::Unavailable => "no other in-sync copy is reachable: reads and writes would block",
        ImpactKind::InDoubt => {
            "the other copies may have lost unflushed writes: reads and writes would block"
        }
        ImpactKind::BelowMin => "fewer than min_in_sync copies would remain: writes would block",
        ImpactKind::Migrating => {
            "its guest is migrating: wait, or close the volume on the target of a failed migration"
        }
        ImpactKind::ResyncPending => "a copy on another host is still being resynced",
        ImpactKind::ResyncInterrupted => "writes are already blocked until a copy on this host has resynced",
    }
}
