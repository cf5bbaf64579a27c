//! The removed replicas that are kept, because they may have the only intact version of a block.
//!
//! A kept replica is shown with its space. It keeps its drive's drain from ending, and the drive from being removed. It is
//! erased once the block has been repaired, overwritten or deleted, or once an administrator has given it up.

use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::leader::Core;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{DriveReplicas, KeptGiveUp};
use errors::{ErrorCode, Failure, health_codes};
use proto::DriveId;
use proto::compat::FeatureLevel;
use proto::control::StoredReplica;
use proto::text::{abbreviate, count, format_size};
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
        let kept = self.erasure.kept.get(&drive).map_or(0, BTreeMap::len);
        state.garbage_count(drive) > kept as u64
    }

    /// Returns whether the drive has removed replicas that a chunk needs or may need.
    ///
    /// A drive that does not serve gets no read-backs, and may be dead. It is needed only for blocks that are known to be
    /// lost.
    pub(crate) fn has_needed_replicas(&self, state: &MetaState, drive: DriveId) -> bool {
        if !self.is_serving(state, drive) {
            return !self.kept_replicas(state, drive).is_empty();
        }
        state.garbage_of_existing_branches(drive, None).any(|replica| !state.is_given_up(drive, &replica))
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
        let remedy = if !self.is_serving(state, drive) {
            "bring the drive back, and blockd repairs the blocks from it"
        } else if state.level() < FeatureLevel::V0_4 {
            "finish the upgrade, and blockd repairs the blocks from it"
        } else {
            "blockd keeps trying to read them; start any hosts that are down"
        };
        let action =
            format!("{remedy}; to lose them instead, run: blockctl recovery give-up {drive} --reason REASON");
        Some((text, action))
    }

    /// Adds a warning for each drive with kept replicas.
    pub(crate) fn kept_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        let drives = state.garbage_drives().into_iter().map(|drive| state.whole_drive(drive));
        for drive in BTreeSet::from_iter(drives) {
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
            (text, "try again when the drive has left this list: blockctl drive list --orphans".to_owned())
        });
        let message = format!("Cannot remove drive {}: it {text}", state.whole_drive(slice));
        Err(Failure::new(ErrorCode::HOLDS_REPLICAS, message).fix(action).into())
    }
}

/// Handles the call `GiveUpKept`.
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
    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        for DriveReplicas { drive, replicas } in &self.slices {
            state.give_up(*drive, replicas);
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
