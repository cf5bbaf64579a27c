//! Chooses the drives among which the chunks of a new, cloned, rolled-back or grown volume are placed. The
//! leader does this before it proposes the command.
//!
//! A volume's *placement* names its pool of drives and its zones. Each copy needs its own *failure domain*,
//! which is a node or a zone. The volume's *class* has its number of copies, and the number that must be
//! in-sync for a write.
//!
//! Drives that are up are used wherever possible. If fewer nodes are up than the volume has copies, the
//! remaining replicas go on nodes that are down. The volume's session cannot create those, so they start as
//! *stale*. From then on they are like any replica that has missed writes: resynced when their node returns,
//! or replaced.

use crate::core::leader::Core;
use crate::core::placement::candidates::Presence;
use crate::core::placement::new_chunks::Plan;
use crate::core::placement::planner::placement::{Candidate, Placer, TooFewNodes};
use crate::core::placement::planner::relocate::placer_in;
use crate::core::placement::pools::speed::Destination;
use crate::state::MetaState;
use crate::stored::Class;
use errors::{ErrorCode, Failure};
use proto::{BranchId, NodeId};
use schema::refusal::AdminRefusal;
use schema::rows::Placement;
use std::cmp::Reverse;
use std::collections::BTreeSet;

impl Core {
    /// Runs `place` on the drives that are eligible for `chunks` new chunks of this branch, class and destination.
    pub(crate) fn place_new(
        &self,
        state: &MetaState,
        branch: BranchId,
        class: Class,
        chunks: u32,
        Destination { placement, avoided, admits_full }: &Destination,
        place: impl FnOnce(&mut Placer) -> Result<Plan, TooFewNodes>,
    ) -> Result<Plan, AdminRefusal> {
        if !placement.is_default() {
            state.check_placement(placement, class.copies())?;
        }
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let allowed = || state.drives().keys().filter(|d| state.allows(placement, **d));
        let replicas = replicas_per_drive(allowed().count(), chunks, class.copies());
        let mut candidates =
            self.running_candidates(state, placement, replicas, class.copies(), *admits_full);
        let drives_up = allowed().filter(|d| !state.drive_down(**d)).count();
        let full = count(drives_up.saturating_sub(candidates.len()));

        // Each failure domain that is lacking is made up for by a node that is down.
        let domain = |candidate: &Candidate| state.domain_of(placement, candidate.drive);
        let up: BTreeSet<_> = candidates.iter().map(domain).collect();
        let mut absent = self.drives_with_space(state, replicas, Presence::Down);
        absent.retain(|c| state.allows(placement, c.drive) && !up.contains(&domain(c)));
        let missing = usize::from(class.copies()).saturating_sub(up.len());
        candidates.extend(likeliest_to_return(state, placement, absent, missing));

        let mut placer = placer_in(state, placement, candidates).without(avoided, class.copies());
        placer.set_branch(branch, BTreeSet::new());
        let plan = place(&mut placer)
            .map_err(|TooFewNodes { have }| state.too_few_domains(placement, class.copies(), have, full))?;
        if up.len() < usize::from(class.min_in_sync()) {
            let need = class.min_in_sync();
            let have = count(up.len());
            let message =
                format!("New copies need {need} running hosts with a usable drive; available: {have}");
            let failure = Failure::new(ErrorCode::TOO_FEW_NODES, message)
                .cause("the volume could not be written with fewer in-sync copies")
                .fix("start or reconnect the hosts that are down; see blockctl host list");
            return Err(failure.into());
        }
        Ok(plan)
    }

    /// Returns the drives that are up, that the placement allows, and that can take `replicas` more replicas.
    fn running_candidates(
        &self,
        state: &MetaState,
        placement: &Placement,
        replicas: u32,
        copies: u8,
        admits_full: bool,
    ) -> Vec<Candidate> {
        let mut candidates = self.candidates(state, replicas);
        candidates.retain(|candidate| state.allows(placement, candidate.drive));
        let domains = BTreeSet::from_iter(
            candidates.iter().map(|candidate| state.domain_of(placement, candidate.drive)),
        );
        if domains.len() >= usize::from(copies) {
            return candidates;
        }

        // Full drives count too if volumes in the trash take their space. The trash is purged only for a
        // write that needs the space, and there can be no write until the volume exists.
        let can_free = |drive| admits_full || !state.evictable_trash(self.stamp_ms(), drive).is_empty();
        let mut candidates = self.drives_with_space_or(state, replicas, Presence::Up, can_free);
        candidates.retain(|candidate| state.allows(placement, candidate.drive));
        candidates
    }
}

/// Selects among drives that are down those of one node in each of at most `domains` failure domains. Nodes that went
/// down last are the most likely to return, and are preferred to those whose drive has failed.
fn likeliest_to_return(
    state: &MetaState,
    placement: &Placement,
    mut absent: Vec<Candidate>,
    domains: usize,
) -> Vec<Candidate> {
    // A failed drive is used only if its node has no other.
    let has_failed = |c: &Candidate| state.drives()[&c.drive].down.is_some();
    let intact: BTreeSet<NodeId> = absent.iter().filter(|c| !has_failed(c)).map(|c| c.node).collect();
    absent.retain(|c| !has_failed(c) || !intact.contains(&c.node));

    let down_since = |node: NodeId| state.nodes()[&node].down.map(|down| down.since_ms);
    let rank = |candidate: &Candidate| {
        let Candidate { node, drive, .. } = *candidate;
        (has_failed(candidate), Reverse(down_since(node)), node, state.domain_of(placement, drive))
    };
    let ranked: BTreeSet<_> = absent.iter().map(rank).collect();

    let mut used_domains = BTreeSet::new();
    let mut chosen = Vec::new();
    for (_, _, node, domain) in ranked {
        if chosen.len() < domains && !used_domains.contains(&domain) {
            used_domains.insert(domain);
            chosen.push(node);
        }
    }
    absent.retain(|c| chosen.contains(&c.node));
    absent
}

/// Returns how many replicas of a new branch each drive gets if they are spread evenly. A drive that gets
/// more than it can hold refuses them, and they are then relocated.
fn replicas_per_drive(drives: usize, chunks: u32, copies: u8) -> u32 {
    let drives = drives.max(1) as u64;
    u32::try_from((u64::from(chunks) * u64::from(copies)).div_ceil(drives)).unwrap_or(u32::MAX)
}
