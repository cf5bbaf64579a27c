//! Chooses the drives among which the chunks of a new, cloned, rolled-back or grown volume are placed.
//!
//! Drives that are up are used wherever possible. If fewer nodes are up than the volume has copies, the
//! remaining replicas go on nodes that are down. The session cannot create those, so they start as stale. From
//! then on they are like any replica that has missed writes: resynced when their node returns, or replaced.

use crate::api::command::Plan;
use crate::api::refusal::AdminRefusal;
use crate::leader::planner::placement::{Candidate, Placer, TooFewNodes};
use crate::leader::service::Service;
use crate::state::MetaState;
use crate::state::model::Class;
use proto::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeSet;

impl Service {
    /// Runs `place` on the drives that are eligible for `chunks` new chunks of this class.
    pub(crate) fn place_new(
        &self,
        state: &MetaState,
        class: Class,
        chunks: u32,
        place: impl FnOnce(&mut Placer) -> Result<Plan, TooFewNodes>,
    ) -> Result<Plan, AdminRefusal> {
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let replicas = replicas_per_drive(state, chunks, class.copies);
        let mut candidates = self.candidates(state, replicas);
        let drives_up = state.drives().keys().filter(|d| !state.drive_down(**d)).count();
        let full = count(drives_up.saturating_sub(candidates.len()));
        let up: BTreeSet<NodeId> = candidates.iter().map(|c| c.node).collect();
        let missing = usize::from(class.copies).saturating_sub(up.len());
        candidates.extend(self.absent_drives(state, replicas, &up, missing));
        let plan = place(&mut Placer::new(candidates)).map_err(|TooFewNodes { have }| {
            AdminRefusal::TooFewDomains { need: class.copies, have, nodes: count(state.nodes().len()), full }
        })?;
        if up.len() < usize::from(class.min_in_sync) {
            return Err(AdminRefusal::TooFewUp { need: class.min_in_sync, have: count(up.len()) });
        }
        Ok(plan)
    }

    /// Returns drives that are down, on at most `nodes` nodes outside `up`. Nodes that went down last are the
    /// most likely to return, and are preferred to those whose drive has failed.
    fn absent_drives(
        &self,
        state: &MetaState,
        replicas: u32,
        up: &BTreeSet<NodeId>,
        nodes: usize,
    ) -> Vec<Candidate> {
        let mut absent = self.drives_with_space(state, replicas, true);
        absent.retain(|c| !up.contains(&c.node));
        let has_failed = |c: &Candidate| state.drives()[&c.drive].down.is_some();
        let intact: BTreeSet<NodeId> = absent.iter().filter(|c| !has_failed(c)).map(|c| c.node).collect();
        absent.retain(|c| !has_failed(c) || !intact.contains(&c.node));
        let down_since = |node: NodeId| state.nodes()[&node].down.map(|(since, _)| since);
        let ranked: BTreeSet<_> =
            absent.iter().map(|c| (has_failed(c), Reverse(down_since(c.node)), c.node)).collect();
        let chosen: Vec<NodeId> = ranked.into_iter().take(nodes).map(|(.., node)| node).collect();
        absent.retain(|c| chosen.contains(&c.node));
        absent
    }
}

/// Returns how many replicas of a new branch each drive gets if they are spread evenly. A drive that gets
/// more than it can hold refuses them, and they are then relocated.
fn replicas_per_drive(state: &MetaState, chunks: u32, copies: u8) -> u32 {
    let drives = state.drives().len().max(1) as u64;
    u32::try_from((u64::from(chunks) * u64::from(copies)).div_ceil(drives)).unwrap_or(u32::MAX)
}
