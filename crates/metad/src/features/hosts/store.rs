//! Writes the records of procedures.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use api::error::refusal;
use api::v1::{self, EventKind};
use cluster::features::backups::records::{Commit, RecordEvent, RecordRefusal};
use cluster::{AdminRefusal, MetaState, Op};
use errors::{ErrorCode, Failure};
use schema::backups::Record;
use schema::procedure::{Kind, Procedure};
use tonic::Status;

/// The number of ended procedures that `job list` keeps.
const ENDED_KEPT: usize = 20;
/// The longest text of an event, in characters. Even at four bytes each, it fits a commit.
const EVENT_MAX: usize = 250;

fn key(id: u64) -> String {
    Procedure::key(&Procedure::record_name(id))
}

/// Returns the commit that replaces `version` of the procedure's record. An `event` has a kind and a predicate, such
/// as `has started`.
pub fn commit(procedure: &Procedure, version: u64, event: Option<(EventKind, String)>) -> Commit {
    let job = procedure.job();
    let event = event.map(|(kind, predicate)| {
        let text = format!("Job j{} ({} {}) {predicate}", job.id, job.kind(), job.target);
        RecordEvent {
            kind: kind.to_string(),
            text: text.chars().filter(|character| !character.is_control()).take(EVENT_MAX).collect(),
            is_warning: procedure.failure.is_some(),
        }
    });
    Commit {
        expected: [(key(job.id), version)].into(),
        writes: [(key(job.id), Some(procedure.encode()))].into(),
        event,
        ..Commit::default()
    }
}

/// Makes a commit. Returns false if another change came first.
pub async fn write(metad: &ClusterRpc, commit: Commit) -> Result<bool, Status> {
    let conflict = AdminRefusal::from(RecordRefusal::Conflict { key: String::new() }).failure().code;
    match metad.members.submit(&[], Op::Records(commit)).await {
        Err(status) if api::error::detail(&status).is_some_and(|detail| detail.error_code() == conflict) => {
            Ok(false)
        }
        result => result.map(|_| true),
    }
}

/// Refuses a second procedure that stops nodes, and a second replacement of one drive.
pub fn check_alone(state: &MetaState, kind: Kind) -> Result<(), Status> {
    let stops_nodes = |kind: Kind| !matches!(kind, Kind::Replace(_));
    let mut running = state.backups().values::<Procedure>().filter(|other| other.is_running());
    let rival = running.find(|other| other.kind == kind || (stops_nodes(kind) && stops_nodes(other.kind)));
    let Some(job) = rival.map(Procedure::job) else { return Ok(()) };
    let message = format!("job j{} ({} {}) is still running", job.id, job.kind(), job.target);
    Err(refusal(
        Failure::new(ErrorCode::PROCEDURE_RUNNING, message).fix(format!("blockctl job wait j{}", job.id)),
    ))
}

/// Stores a new procedure under the next job number. Two concurrent calls choose the same number, so only one of them
/// commits, and the other then sees it.
pub async fn insert(metad: &ClusterRpc, new: Procedure) -> Result<v1::Job, Status> {
    let nonce = platform::random_u64().map_err(internal)?;
    loop {
        let new = new.clone();
        let prepare = metad.driver.read_with_time(move |state, started_ms| {
            check_alone(state, new.kind)?;
            let new = Procedure { id: state.header().last_job + 1, nonce, started_ms, ..new };
            let mut change = commit(&new, 0, Some((EventKind::ProcedureStarted, "has started".into())));
            let ended = Vec::from_iter(state.backups().values::<Procedure>().filter(|old| !old.is_running()));
            change.writes.extend(ended.iter().rev().skip(ENDED_KEPT).map(|old| (key(old.id), None)));
            Ok::<_, Status>((change, new.job()))
        });
        let (change, job) = prepare.await??;
        if write(metad, change).await? {
            return Ok(job);
        }
    }
}
