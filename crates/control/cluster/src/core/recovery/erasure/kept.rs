//! The removed replicas that are kept, because they may have the only intact version of a block.
//!
//! A *removed* replica has left its chunk after a move or a rebuild, and waits in its drive's *garbage*
//! queue. The leader erases it after a *round* in which the replicas that stay have read back all their
//! blocks (`mod.rs`). If a block stays unreadable and the removed replica may have it, that replica is
//! *kept*.
//!
//! This file answers the questions of drains, drive removals and status output about such replicas, and
//! implements `blockctl recovery give-up`. A kept replica keeps its drive's drain from ending, and the drive
//! from being removed. It is erased once the block has been repaired, overwritten or deleted, or once an
//! administrator has given it up.
//!
//! A large drive is divided into *slices*, each with a drive ID of its own. Messages name the whole drive.

use crate::core::branches::chunks::Cursor;
use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::leader::Core;
use crate::core::tables::changelog::Change;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{DriveReplicas, KeptGiveUp};
use errors::{ErrorCode, Failure, health_codes};
use proto::compat::FeatureLevel;
use proto::control::StoredReplica;
use proto::text::{abbreviate, count, format_size};
use proto::{BranchId, DriveId};
use schema::v1::{self, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

/// The most replicas that one command gives up. Each takes 10 to 20 bytes.
const GIVE_UP_MAX: usize = 16_384;

impl Core {
    /// Returns the kept replicas of a drive or slice, each with its estimated size in bytes.
    pub(crate) fn kept_replicas(&self, state: &MetaState, drive: DriveId) -> BTreeMap<StoredReplica, u64> {
        let mut kept = self.erasure.kept.get(&drive).cloned().unwrap_or_default();
        // A new leader has had no round yet, but must not let the drive go meanwhile.
        if !self.is_serving(state, drive) {
            for replica in state.garbage_of_damaged_chunks(drive) {
                kept.entry(replica).or_default();
            }
        }
        for replica in state.proving_replicas(drive) {
            kept.entry(replica).or_default();
        }
        // A replica may have been given up, or its volume erased, since the last round.
        kept.retain(|replica, _| state.is_protected(drive, replica));

        // The size of the replica that was read back is only an estimate, so the drive's own figure is preferred.
        let status = state.drives().get(&drive).and_then(|row| self.liveness.drive(row.node, drive));
        for size in status.into_iter().flat_map(|status| &status.largest) {
            for (_, bytes) in kept.range_mut(super::of_chunk(size.branch, size.chunk)) {
                *bytes = size.bytes;
            }
        }
        kept
    }

    /// Returns whether the drive has removed replicas that will soon be erased, unlike the kept ones.
    pub(crate) fn is_erasing(&self, state: &MetaState, drive: DriveId) -> bool {
        let kept = self.erasure.kept.get(&drive).into_iter().flat_map(BTreeMap::keys).copied();
        let kept = BTreeSet::from_iter(kept.chain(state.proving_replicas(drive)));
        state.garbage_count(drive) > kept.len() as u64
    }

    /// Returns whether the drive has removed replicas that a chunk needs or may need.
    ///
    /// A drive that serves is needed until it has erased them. A drive that is down is needed until the replicas that stay
    /// have been read back, because they may have a bad sector that nothing has read yet.
    pub(crate) fn has_needed_replicas(&self, state: &MetaState, drive: DriveId) -> bool {
        let removed = state.garbage_of_existing_branches(drive, None);
        let mut protected = removed.filter(|replica| !state.is_given_up(drive, replica));

        if self.is_serving(state, drive) {
            return protected.next().is_some();
        }
        if !self.kept_replicas(state, drive).is_empty() {
            return true;
        }

        // A branch that is frozen after a metadata restore gets no rounds, and may stay frozen until the
        // administrator has removed this very drive.
        let awaits_round = |replica: StoredReplica| {
            !state.is_frozen(replica.branch) && !self.erasure.is_dispensable(drive, &replica)
        };
        protected.any(awaits_round)
    }

    /// Returns the drives that keep a replica of one of these branches.
    pub(crate) fn drives_keeping(&self, state: &MetaState, branches: &BTreeSet<BranchId>) -> Vec<DriveId> {
        let keeps = |drive: &DriveId| {
            self.kept_replicas(state, *drive).keys().any(|replica| branches.contains(&replica.branch))
        };
        state.garbage_drives().into_iter().filter(keeps).collect()
    }

    /// Returns whether a drive that serves still has a removed replica of one of these branches.
    pub(crate) fn awaits_erasure(&self, state: &MetaState, branches: &BTreeSet<BranchId>) -> bool {
        let mut drives = state.garbage_drives().into_iter().filter(|drive| self.is_serving(state, *drive));
        drives.any(|drive| branches.iter().any(|branch| state.has_garbage_of(drive, *branch)))
    }

    fn is_serving(&self, state: &MetaState, drive: DriveId) -> bool {
        // A new leader has no heartbeats yet, so only a drive that is marked down counts as absent.
        state.drives().get(&drive).is_some_and(|row| !row.rolled_back) && !state.drive_down(drive)
    }

    /// Says which volumes need the kept replicas on the slices of a drive, and how to release them. Returns `None` if
    /// there are none.
    pub(crate) fn describe_kept(&self, state: &MetaState, drive: DriveId) -> Option<(String, String)> {
        let drive = state.whole_drive(drive);
        let kept = Vec::from_iter(state.slices_of(drive).flat_map(|slice| self.kept_replicas(state, slice)));
        if kept.is_empty() {
            return None;
        }

        let branches = BTreeSet::from_iter(kept.iter().map(|(replica, _)| replica.branch));
        let volumes = Vec::from_iter(branches.into_iter().map(|branch| state.branch_name(branch)));
        let text = format!(
            "keeps {} ({}) that may have the only intact version of some blocks of {}",
            count(kept.len(), "old copy"),
            format_size(kept.iter().map(|(_, bytes)| bytes).sum()),
            abbreviate(&volumes),
        );
        // The earlier level can neither repair from a kept replica nor give it up.
        if state.level() < FeatureLevel::V0_4 {
            let action = "finish the upgrade, and blockd repairs the blocks from the drive while it is up";
            return Some((text, action.to_owned()));
        }

        let remedy = if self.keeps_only_proofs(state, drive) {
            "they have flushed writes that were lost in a power failure, and can be salvaged"
        } else if !self.is_serving(state, drive) {
            "bring the drive back, and blockd repairs the blocks from it"
        } else if self.prevents_rebuild(state, drive, &kept) {
            "blockd keeps trying to read them, and meanwhile cannot rebuild their missing copies on this drive; \
             start any hosts that are down, or add a drive"
        } else {
            "blockd keeps trying to read them; start any hosts that are down"
        };
        let action =
            format!("{remedy}; to lose them instead, run: blockctl recovery give-up {drive} --reason REASON");
        Some((text, action))
    }

    /// Returns whether all kept replicas on the slices of a drive are kept because they prove a loss.
    fn keeps_only_proofs(&self, state: &MetaState, drive: DriveId) -> bool {
        state.slices_of(drive).all(|slice| {
            self.kept_replicas(state, slice).keys().all(|replica| state.proves_loss(slice, replica))
        })
    }

    /// Returns whether one of the kept replicas occupies a drive that could give its chunk a missing copy.
    fn prevents_rebuild(&self, state: &MetaState, drive: DriveId, kept: &[(StoredReplica, u64)]) -> bool {
        let row = &state.drives()[&drive];
        if row.retired || state.nodes()[&row.node].drain {
            return false;
        }
        let mut cursor = Cursor::default();
        kept.iter().any(|(replica, _)| {
            let Some(config) = cursor.get(state, replica.branch, replica.chunk) else { return false };
            let usable = config.members.iter().filter(|member| !state.drive_down(member.location.drive));
            usable.count() < usize::from(state.branches()[&replica.branch].class.copies())
        })
    }

    /// Adds a warning for each drive with kept replicas.
    pub(crate) fn kept_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        let drives = state.garbage_drives().into_iter().map(|drive| state.whole_drive(drive));
        for drive in BTreeSet::from_iter(drives) {
            // A proven loss has a check of its own.
            if self.keeps_only_proofs(state, drive) {
                continue;
            }
            let Some((text, action)) = self.describe_kept(state, drive) else { continue };
            let text =
                format!("Drive {drive} on host {} {text}", state.node_name(state.drives()[&drive].node));
            let check = HealthCheck::warning(health_codes::COPY_KEPT, text, action);
            checks.push(check.about(ProblemSubject::of_drive(drive)));
        }
    }

    /// Refuses the removal of drives with replicas that a chunk may need. A removed drive is never accepted again.
    pub(crate) fn check_unneeded(&self, state: &MetaState, drives: &[DriveId]) -> Result<()> {
        // A drive with members gets the command's own refusal, which explains the drain.
        if drives.iter().any(|drive| state.replicas_on(*drive) > 0) {
            return Ok(());
        }
        let Some(&slice) = drives.iter().find(|drive| self.has_needed_replicas(state, **drive)) else {
            return Ok(());
        };
        let (text, action) = self.describe_kept(state, slice).unwrap_or_else(|| {
            let text = "keeps its old copies until the new ones have been read back".to_owned();
            (text, format!("wait for that, and try again: blockctl drive drain {}", state.whole_drive(slice)))
        });
        let message = format!("Cannot remove drive {}: it {text}", state.whole_drive(slice));
        Err(Failure::new(ErrorCode::HOLDS_REPLICAS, message).fix(action).into())
    }
}

/// Handles the call `GiveUpKept`.
///
/// The command lists the replicas that are kept now. It therefore cannot give up a replica that is kept only
/// later, for a block of which the administrator knew nothing.
pub(in crate::core::recovery) fn give_up(
    _: &mut (),
    cx: &mut Context,
    _: &Call,
    request: v1::GiveUpKeptRequest,
) -> Result<Reply<v1::Done>> {
    if request.reason.trim().is_empty() {
        return Err(invalid("a reason is required"));
    }

    let drive = DriveId(request.drive);
    let mut slices = Vec::new();
    let mut room = GIVE_UP_MAX;
    for slice in cx.state.known_slices(drive)? {
        let replicas = Vec::from_iter(cx.core.kept_replicas(cx.state, slice).into_keys().take(room));
        room -= replicas.len();
        slices.push(DriveReplicas { drive: slice, replicas });
    }
    if room == GIVE_UP_MAX {
        let failure = Failure::new(ErrorCode::NOT_FOUND, format!("Drive {drive} keeps no old copies"));
        return Err(failure.fix("blockctl drive list --orphans").into());
    }

    Ok(Reply::propose(KeptGiveUp { drive: cx.state.whole_drive(drive), slices, reason: request.reason }))
}

impl Apply for KeptGiveUp {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    /// Lets the listed replicas be erased. Those that have been kept only since the request stay.
    ///
    /// A replica that a power failure has left behind is kept for the writes that it alone has, and the administrator gives
    /// up only those. It may also be the last intact copy of older data, so a read-back decides about it next.
    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        for DriveReplicas { drive, replicas } in &self.slices {
            let (proofs, others): (Vec<_>, Vec<_>) =
                replicas.iter().partition(|replica| state.proves_loss(*drive, replica));
            state.release_proofs(*drive, &proofs);
            state.give_up(*drive, &others);
            state.record_change(Change::Garbage(*drive));
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        let replicas: usize = self.slices.iter().map(|slice| slice.replicas.len()).sum();
        Some(format!(
            "the erasure of {} on drive {} ({})",
            count(replicas, "kept copy"),
            self.drive,
            self.reason
        ))
    }

    fn audit_text(&self) -> (String, String) {
        (self.drive.to_string(), format!("reason={}", self.reason))
    }
}
