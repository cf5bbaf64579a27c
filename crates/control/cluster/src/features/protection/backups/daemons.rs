//! The calls with which the backup daemons change rows, holds and tasks. metad itself serves their reads.

use super::Leader;
use super::commands::{check_versions, malformed};
use super::context::{BackupContext, invalid};
use super::transaction::Transaction;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::sessions::in_use::Part;
use crate::registry::{Context, View};
use crate::stored::BackupChange;
use proto::VolumeId;
use schema::v1;

pub fn commit_rows(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CommitBackupRowsRequest,
) -> Result<Reply<v1::Committed>> {
    let commit = request.commit.unwrap_or_default();
    let placed = commit.holds.iter().filter(|hold| !hold.reason.is_empty()).map(|hold| VolumeId(hold.volume));
    let is_unheld =
        |volume: &VolumeId| cx.state.volumes().contains_key(volume) && cx.state.hold(*volume).is_none();
    let unheld = Vec::from_iter(placed.filter(is_unheld));
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &unheld, Part::Contents) {
        return Ok(Reply::Wait(until));
    }

    // This is not a transaction: the daemon has chosen the expected versions, so only the daemon can resolve a conflict.
    Ok(Reply::propose(BackupChange { commit, ..BackupChange::default() }))
}

pub fn committed(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::Committed>> {
    output.get().map(Some)
}

pub fn submit_work<'a>(cx: &'a BackupContext, request: v1::SubmitWorkRequest) -> Result<Transaction<'a>> {
    let work = request.work.and_then(|task| task.work).ok_or_else(|| malformed("the work is unknown"))?;
    if cx.state.is_paused() && work.is_tier() {
        return Err(invalid(
            "standbys and lifecycle rules are paused, because the metadata was restored",
            "blockctl recovery review",
        ));
    }
    let commit = request.commit.unwrap_or_default();
    // No new transaction can resolve a conflict with the daemon's own conditions, so the daemon must learn of it.
    check_versions(cx.state, &commit)?;
    Ok(Transaction::with_commit(cx, commit).start([work]))
}
