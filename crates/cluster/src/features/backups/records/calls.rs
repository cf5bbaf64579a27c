//! The call with which the backup daemons write records and holds.

use super::{Commit, Hold, RecordEvent};
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Op;
use crate::features::backups::Leader;
use crate::registry::{Context, View};
use proto::VolumeId;
use schema::refusal::AdminRefusal;
use schema::v1;

pub fn commit_records(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::CommitRecordsRequest,
) -> Result<Reply<v1::RecordsCommitted>> {
    let hold = |change: v1::HoldChange| {
        let hold = Hold { kind: change.kind().to_string(), reason: change.reason, ticket: change.ticket };
        (VolumeId(change.volume), Some(hold).filter(|hold| !hold.reason.is_empty()))
    };
    let deletes = request.delete.into_iter().map(|key| (key, None));
    let puts = request.put.into_iter();
    let event = RecordEvent {
        kind: v1::EventKind::try_from(request.event_kind).unwrap_or_default().to_string(),
        text: request.event,
        is_warning: request.event_is_warning,
    };
    let commit = Commit {
        expected: request.expected.into_iter().collect(),
        writes: deletes.chain(puts.map(|(key, value)| (key, Some(value)))).collect(),
        holds: request.holds.into_iter().map(hold).collect(),
        event: Some(event).filter(|event| !event.text.is_empty()),
    };
    commit.check()?;
    // This is not a plan: the daemon has chosen the expected versions, so only the daemon can resolve a conflict.
    Ok(Reply::Propose(Op::Records(commit)))
}

pub fn committed(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::RecordsCommitted>> {
    let AdminResponse::Committed { version } = output else { return Err(AdminRefusal::OutcomeUnknown) };
    Ok(Some(v1::RecordsCommitted { version: *version }))
}
