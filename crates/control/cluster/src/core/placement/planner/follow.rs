//! Moves one replica of each chunk to the node of the volume's guest, so that reads do not cross the network.
//!
//! The volume property `follow_after` turns this on, and says for how long the guest must have stayed on one
//! node. The leader calls [`Core::maintain_following`] after events. This module times each guest's *stay*,
//! and starts *rounds* of moves. `loads.rs` chooses the moves, and they are carried out like those of a
//! balance job. A chunk is *remote* if it has no replica on the guest's node, and a *branch* is one line of a
//! volume's history. See `docs/design/placement.md#a-local-copy`.
//!
//! # Invariants
//!
//! - A round starts only when no other replica is moving, and all drives have reported the effect of the last round.
//! - A volume whose round has achieved nothing waits for `follow_after` again.
//! - No wait runs while a node is in maintenance, and all waits start again when a node goes down or returns.

use crate::core::leader::Core;
use crate::core::placement::planner::balance::check_interval;
use crate::core::placement::planner::loads::Loads;
use crate::state::MetaState;
use proto::text::format_ms;
use proto::{BranchId, NodeId, Span, Time, VolumeId};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The leader's state for following guests.
#[derive(Debug, Default)]
pub(crate) struct Follow {
    /// The volumes that have `follow_after`, and that this leader has seen attached.
    stays: BTreeMap<VolumeId, Stay>,
    next_check: Time,
    /// The nodes that were down at the last check.
    down: BTreeSet<NodeId>,
    /// A round has started, and the drives' reports may not show its effect yet.
    in_round: bool,
}

impl Follow {
    pub(super) fn last_node(&self, volume: VolumeId) -> Option<NodeId> {
        self.stays.get(&volume).map(|stay| stay.node)
    }

    pub(super) fn is_in_round(&self) -> bool {
        self.in_round
    }
}

/// A guest's time on one node. It outlasts a restart of blockd there.
#[derive(Debug)]
struct Stay {
    node: NodeId,
    /// When this leader first saw the guest there, or when the wait last started again.
    since: Time,
    /// The number of chunks without a replica on the node when the volume's last round started.
    remote_before_round: Option<u32>,
    /// Why the replicas are not moving although they are due.
    obstacle: Option<&'static str>,
}

const OTHER_WORK: &str = "waiting until all drives are up and other moves and resyncs have finished";
const MAINTENANCE: &str = "paused while a host is in maintenance";
const FULL_DRIVE: &str = "paused while a drive of the cluster is almost full";
const NO_TARGET: &str = "the host has no drive for this volume; each lacks free space, or is draining, slow or outside its pool and zones";

fn has_maintenance(state: &MetaState) -> bool {
    state.nodes().keys().any(|node| state.in_maintenance(*node))
}

/// Returns the volume's own branches that its guest reads. After a rollback, older branches hold most of the data.
fn branches_read(state: &MetaState, volume: VolumeId) -> Vec<BranchId> {
    let head = state.volumes().get(&volume).map(|row| row.branch);
    std::iter::successors(head, |branch| Some(state.branches().get(branch)?.parent_link()?.branch))
        .take_while(|branch| state.branches().get(branch).is_some_and(|row| row.volume == volume))
        .collect()
}

/// Counts the chunks of [`branches_read`] that have no replica on the node, not even a stale one.
fn remote_chunks(state: &MetaState, volume: VolumeId, node: NodeId) -> u32 {
    let is_local = |drive| state.drives().get(&drive).is_some_and(|row| row.node == node);
    let of_branch = |branch: BranchId| {
        let local = state.drives_of(branch).into_iter().filter(|(drive, _)| is_local(*drive));
        let replicas: u32 = local.map(|(_, replicas)| replicas).sum();
        state.chunks(branch).map_or(0, |chunks| chunks.count().saturating_sub(replicas))
    };
    branches_read(state, volume).into_iter().map(of_branch).sum()
}

impl Core {
    /// Starts a round if one is due. A guest's node sends heartbeats, so this needs no timer of its own.
    pub(crate) fn maintain_following(&mut self, state: &MetaState) {
        if self.now < self.planner.follow.next_check {
            return;
        }
        self.planner.follow.next_check = self.now + check_interval(state);

        self.restart_waits_if_displaced(state);
        let due = self.update_stays(state);
        if due.is_empty() && !self.planner.follow.in_round {
            return;
        }
        match self.round_budget(state) {
            Ok(budget) => self.start_round(state, &due, budget),
            Err(reason) => {
                for stay in self.planner.follow.stays.values_mut() {
                    stay.obstacle = Some(reason);
                }
            }
        }
    }

    /// Guests leave a node for its maintenance or outage, and usually return afterwards. The time elsewhere must not count.
    fn restart_waits_if_displaced(&mut self, state: &MetaState) {
        let follow = &mut self.planner.follow;
        let down = BTreeSet::from_iter(state.nodes().keys().copied().filter(|node| state.node_down(*node)));
        if has_maintenance(state) || down != follow.down {
            for stay in follow.stays.values_mut() {
                stay.since = self.now;
            }
        }
        follow.down = down;
    }

    /// Notes where the guests are. Returns the volumes that are due to move, each with its number of remote chunks.
    fn update_stays(&mut self, state: &MetaState) -> Vec<(VolumeId, u32)> {
        let mut known = std::mem::take(&mut self.planner.follow.stays);
        let mut due = Vec::new();
        for &volume in state.volumes().keys() {
            let earlier = known.remove(&volume);
            let Some((node, wait)) = state.followed_guest(volume) else {
                // A guest that was shut down usually returns to its node, so balancing must leave the replicas there.
                if let Some(stay) = earlier
                    && state.follow_after(volume).is_some()
                {
                    self.planner.follow.stays.insert(volume, Stay { since: self.now, ..stay });
                }
                continue;
            };

            let mut stay = match earlier {
                Some(stay) if stay.node == node => stay,
                _ => Stay { node, since: self.now, remote_before_round: None, obstacle: None },
            };
            if self.now.since(stay.since) >= wait {
                match remote_chunks(state, volume, node) {
                    // The last replicas may still fail to arrive.
                    0 if self.planner.follow.in_round => {}
                    0 => stay.remote_before_round = None,
                    remote => due.push((volume, remote)),
                }
            }
            self.planner.follow.stays.insert(volume, stay);
        }
        due
    }

    /// Returns how many moves may start now, or why none may.
    fn round_budget(&mut self, state: &MetaState) -> Result<usize, &'static str> {
        let budget = self.idle_move_budget(state).ok_or(OTHER_WORK)?;
        self.planner.follow.in_round = false;
        // Balancing needs reliable reports to relieve a drive, and continuous rounds would never let it have them.
        if state.drives().keys().any(|id| !state.drive_down(*id) && self.below_ceiling(state, *id) == 0) {
            return Err(FULL_DRIVE);
        }
        if state.settings().auto_balance && Loads::of(self, state).needs_balancing() {
            return Err(OTHER_WORK);
        }
        Ok(budget)
    }

    /// Chooses up to `budget` moves for the volumes that are `due`, each given with its number of remote
    /// chunks.
    fn start_round(&mut self, state: &MetaState, due: &[(VolumeId, u32)], budget: usize) {
        let mut stays = std::mem::take(&mut self.planner.follow.stays);
        let mut loads = Loads::of(self, state);
        for &(volume, remote) in due {
            let stay = stays.get_mut(&volume).expect("a due volume has a stay");
            // Healing puts a replica elsewhere if its resync stalls. An immediate retry would copy data without end.
            let remote_before = stay.remote_before_round.take();
            if remote_before.is_some_and(|before| remote >= before) {
                stay.since = self.now;
                continue;
            }

            let earlier = loads.chosen().len();
            let mut fits = true;
            for branch in branches_read(state, volume) {
                fits &= loads.choose_for_guest(branch, stay.node, budget);
            }
            let is_moving = loads.chosen().len() > earlier;
            stay.remote_before_round = is_moving.then_some(remote);
            stay.obstacle = if is_moving {
                None
            } else if fits {
                Some(OTHER_WORK)
            } else {
                Some(NO_TARGET)
            };
        }
        let chosen = loads.chosen().to_vec();
        self.planner.follow.stays = stays;
        self.planner.follow.in_round = !chosen.is_empty();
        self.want_moves(chosen);
    }

    /// Describes how far the volume has followed its guest. Returns `None` without a guest or without `follow_after`.
    pub(crate) fn locality_view(&self, state: &MetaState, volume: VolumeId) -> Option<v1::Locality> {
        let (node, wait) = state.followed_guest(volume)?;
        let mut view = v1::Locality::default();
        for branch in branches_read(state, volume) {
            for (layout, chunks) in state.index().layouts.of(branch) {
                view.chunks += chunks;
                if layout.example().in_sync().any(|member| member.location.node == node) {
                    view.local_chunks += chunks;
                }
            }
        }
        if view.local_chunks != view.chunks {
            view.waiting = self.describe_following(state, volume, node, wait);
        }
        Some(view)
    }

    /// Says why the remote chunks are not moving to `node`. The text is empty while they are.
    fn describe_following(&self, state: &MetaState, volume: VolumeId, node: NodeId, wait: Span) -> String {
        if has_maintenance(state) {
            return MAINTENANCE.to_owned();
        }

        let stay = self.planner.follow.stays.get(&volume).filter(|stay| stay.node == node);
        let stayed = stay.map_or(Span(0), |stay| self.now.since(stay.since));
        let left_ms = wait.as_millis().saturating_sub(stayed.as_millis());
        if left_ms > 0 {
            return format!("the others start to move in {}", format_ms(left_ms.next_multiple_of(1000)));
        }

        let Some(stay) = stay else { return String::new() };
        let is_moving = stay.remote_before_round.is_some() && self.planner.follow.in_round;
        if is_moving { String::new() } else { stay.obstacle.unwrap_or_default().to_owned() }
    }
}
