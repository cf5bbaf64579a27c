//! The state of drives and replicas according to the latest heartbeats, which can be ahead of the replicated state.
//!
//! These queries run on the leader, for status output and for decisions that must not wait until a failure
//! has been committed. A drive *serves* if its node has it mounted and answers requests for it. A node is
//! marked down only after the setting `node_dead` has passed without a heartbeat, but its *watch stream*, on
//! which metad pushes updates, closes as soon as its process dies. *History memory* is the memory in which a
//! drive indexes small writes after snapshots.

use crate::core::commands::total;
use crate::core::leader::Core;
use crate::core::membership::liveness::LastHeartbeat;
use crate::state::MetaState;
use proto::VolumeId;
use proto::control::HistoryMemory;
use proto::{BranchId, DriveId, Member, MemberState, NodeId};
use schema::v1::{self, DriveState};
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The current usability of a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    /// Its node has no recent heartbeat, or its drive is not serving.
    Unreachable,
    /// It is stale but its drive is serving, so a session can resync it.
    Resyncing,
    /// It may have lost writes that were acknowledged but not flushed.
    InDoubt,
    /// It has every acknowledged write.
    Complete,
}

impl Core {
    /// Returns the node's heartbeat if it is recent and its sender is still connected. The watch stream of a
    /// process that has died closes at once, long before `node_dead` has passed.
    pub(crate) fn current_report(&self, state: &MetaState, node: NodeId) -> Option<&LastHeartbeat> {
        let heartbeat = self.liveness.current(self.now, state.settings().node_dead(), node)?;
        (self.watch.watcher(node) == Some(heartbeat.process)).then_some(heartbeat)
    }

    /// Returns whether the drive's node is reporting, but not that the drive works.
    pub(crate) fn is_unserved(&self, state: &MetaState, id: DriveId) -> bool {
        let Some(report) = self.current_report(state, state.drives()[&id].node) else { return false };
        !report.drives.iter().any(|status| status.drive == id && status.serving && !status.failed)
    }

    /// Returns whether the drive counts as up although no running process of its node reports that it serves.
    pub(crate) fn is_unverified(&self, state: &MetaState, id: DriveId) -> bool {
        if state.drive_down(id) {
            return false;
        }
        let node = state.drives()[&id].node;
        self.current_report(state, node).is_none()
            || state.nodes()[&node].is_stopped()
            || self.is_unserved(state, id)
    }

    /// Returns whether the drive's volumes are shown as degraded before it is marked down. A new leader first gives
    /// the nodes time to find it, because every election would otherwise degrade all volumes.
    pub(crate) fn is_suspect(&self, state: &MetaState, id: DriveId) -> bool {
        self.is_unverified(state, id) && (self.has_listened_full_period(state) || self.is_unserved(state, id))
    }

    /// Returns the branches that have a replica on a suspect drive.
    pub(crate) fn suspect_branches(&self, state: &MetaState) -> BTreeSet<BranchId> {
        let suspect = state.index().uses.iter().filter(|(drive, _)| self.is_suspect(state, **drive));
        suspect.flat_map(|(_, branches)| branches.keys().copied()).collect()
    }

    /// Returns how usable one replica of the branch is now.
    pub(crate) fn availability(&self, state: &MetaState, branch: BranchId, member: &Member) -> Availability {
        let location = member.location;
        let Some(heartbeat) = self.liveness.current(self.now, state.settings().node_dead(), location.node)
        else {
            return Availability::Unreachable;
        };
        let Some(status) = heartbeat.drives.iter().find(|status| status.drive == location.drive) else {
            return Availability::Unreachable;
        };

        if !status.serving || status.failed || state.drive_down(location.drive) {
            Availability::Unreachable
        } else if member.state == MemberState::Stale {
            Availability::Resyncing
        } else if status.in_doubt.binary_search(&branch).is_ok() {
            Availability::InDoubt
        } else {
            Availability::Complete
        }
    }

    /// Returns the capacity and used bytes of a drive. Usage is 0 until its node has reported.
    pub(crate) fn space(&self, state: &MetaState, id: DriveId) -> (u64, u64) {
        let drive = &state.drives()[&id];
        self.liveness.space(drive.node, id).unwrap_or((drive.capacity, 0))
    }

    /// Returns the bytes that were added to a drive's device and that it does not use yet, as last reported.
    pub(crate) fn grown_by(&self, state: &MetaState, id: DriveId) -> u64 {
        self.liveness.drive(state.drives()[&id].node, id).map_or(0, |status| status.grown_by)
    }

    /// Returns the latest report on a drive's history memory, if the drive is serving.
    pub(crate) fn history_memory(&self, state: &MetaState, id: DriveId) -> Option<&HistoryMemory> {
        let status = self.liveness.drive(state.drives().get(&id)?.node, id)?;
        (status.serving && status.history.limit > 0 && !state.drive_down(id)).then_some(&status.history)
    }

    /// Returns the number to which a drive's part of its host's history memory is proportional.
    ///
    /// That is its capacity. But a volume stays on one slice, so the slices of a drive divide their sum by demand. The
    /// result is `None` while one of them has yet to report.
    pub(crate) fn history_weight(&self, state: &MetaState, id: DriveId) -> Option<u64> {
        /// The demands are rounded to this many steps, so that the weights rarely change.
        const STEPS: u64 = 32;
        /// The steps that a slice has without any demand. They last until the next heartbeat has reported one.
        const STEPS_MIN: u64 = 2;

        let slices = Vec::from_iter(state.slices_of(id));
        let capacity = total(slices.iter().map(|slice| state.drives()[slice].capacity));
        if slices.len() == 1 {
            return Some(capacity);
        }

        let node = state.drives()[&id].node;
        let demand_of = |slice: DriveId| match self.liveness.drive(node, slice) {
            Some(status) if status.serving => Some(status.history.bytes),
            _ if state.drive_down(slice) => Some(0),
            _ => None,
        };
        let demands: Vec<u64> = slices.iter().copied().map(demand_of).collect::<Option<_>>()?;
        let step = total(demands.iter().copied()).div_ceil(STEPS).max(1);
        let steps = |demand: u64| STEPS_MIN + demand.div_ceil(step);
        Some(capacity / total(demands.into_iter().map(steps)) * steps(demand_of(id)?))
    }

    /// Describes the history memory of these slices together.
    pub(crate) fn history_memory_view(
        &self,
        state: &MetaState,
        slices: &[DriveId],
    ) -> Option<v1::HistoryMemory> {
        let reports: Vec<_> =
            slices.iter().map(|id| self.history_memory(state, *id)).collect::<Option<_>>()?;
        let largest = history_users(state, reports.iter().copied()).first().copied();
        let volume = largest.and_then(|(volume, _)| state.any_volume(volume));
        Some(v1::HistoryMemory {
            used: total(reports.iter().map(|report| report.bytes)),
            limit: total(reports.iter().map(|report| report.limit)),
            volume: volume.map(|row| row.name.clone()).unwrap_or_default(),
            volume_bytes: largest.map_or(0, |(_, bytes)| bytes),
            days_until_short: None,
        })
    }

    /// Describes one drive or slice for clients.
    pub(crate) fn drive_view(&self, state: &MetaState, id: DriveId) -> v1::Drive {
        let drive = &state.drives()[&id];
        let node = state.nodes().get(&drive.node);
        let down_since_ms = drive.down.or(node.and_then(|n| n.down).map(|down| down.since_ms));
        let label = if drive.rolled_back {
            DriveState::RolledBack
        } else if drive.mounts.is_empty() && drive.down.is_none() {
            DriveState::Unconfirmed
        } else if down_since_ms.is_some() {
            DriveState::Down
        } else if drive.retired || node.is_some_and(|n| n.drain) {
            DriveState::Draining
        } else {
            DriveState::Up
        };

        let (capacity, used) = self.space(state, id);
        let status = self.liveness.drive(drive.node, id);
        v1::Drive {
            id: id.0,
            node: drive.node.0,
            node_name: state.node_name(drive.node),
            path: drive.path.clone(),
            state: label.into(),
            down_since_ms,
            capacity,
            used,
            saved: status.map_or(0, |status| status.saved),
            expanding: status.map_or(0, |status| status.expanding),
            grown_by: self.grown_by(state, id),
            replicas: state.replicas_on(id),
            volumes: state.index().uses.get(&id).map_or(0, |u| u32::try_from(u.len()).unwrap_or(u32::MAX)),
            bad_blocks: self.bad_blocks_on(state, id).iter().map(|d| u64::from(d.blocks)).sum(),
            scrub_percent: status.filter(|status| status.serving).map(|status| status.scrub_percent.into()),
            errors: state.drive_errors(id),
            last_scrub: state.last_scrub(id),
            pool: state.pool_of(id).to_owned(),
            media: state.media_of(id).unwrap_or_default().into(),
            slices: Vec::new(),
            hardware: state.hardware(id),
            flush_micros: self.flush_latency(state, id).and_then(|span| u32::try_from(span.0 / 1000).ok()),
            slow_flushes: state.is_slow(id),
            history_memory: self.history_memory_view(state, &[id]),
        }
    }
}

/// Returns the volumes that use the most history memory according to these reports, with their bytes, largest first.
pub(crate) fn history_users<'a>(
    state: &MetaState,
    reports: impl IntoIterator<Item = &'a HistoryMemory>,
) -> Vec<(VolumeId, u64)> {
    let mut users: BTreeMap<VolumeId, u64> = BTreeMap::new();
    for (branch, bytes) in reports.into_iter().flat_map(|report| &report.shares) {
        if let Some(row) = state.branches().get(branch) {
            let sum = users.entry(row.volume).or_default();
            *sum = sum.saturating_add(*bytes);
        }
    }
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    users
}
