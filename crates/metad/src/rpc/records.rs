//! The calls for records and holds. `records.proto` documents them.

use crate::rpc::RpcResult;
use crate::rpc::convert::unexpected;
use crate::rpc::execute::ClusterRpc;
use api::v1;
use cluster::features::backups::records::{Commit, Hold, RecordEvent};
use cluster::{AdminRequest, AdminResponse, MetaState};
use proto::VolumeId;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Response;

/// The longest wait for a change. It is below the clients' timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Returns the records with this prefix, unless their revision is `unchanged`.
fn list(state: &MetaState, prefix: &str, wall_ms: u64, unchanged: Option<u64>) -> v1::Records {
    let revision = state
        .records(prefix)
        .fold(0, |hash, record| proto::checksum::xxh3(hash, &record.version.to_le_bytes()));
    let records = state.records(prefix).filter(|_| unchanged != Some(revision));
    let records = records.map(|record| v1::Record {
        key: record.key.clone(),
        value: record.value.clone(),
        version: record.version,
    });
    v1::Records { records: records.collect(), revision, wall_ms }
}

impl ClusterRpc {
    pub(super) async fn records(&self, args: v1::ListRecordsRequest) -> RpcResult<v1::Records> {
        self.leadership.confirm().await?;
        let deadline = Instant::now() + WAIT_MAX;
        let mut changes = self.driver.record_changes();
        let unchanged = args.changed_since;
        loop {
            changes.mark_unchanged();
            let prefix = args.prefix.clone();
            let records =
                self.driver.read_with_time(move |state, now_ms| list(state, &prefix, now_ms, unchanged));
            let records = records.await?;
            if unchanged != Some(records.revision)
                || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
            {
                return Ok(Response::new(records));
            }
        }
    }

    pub(super) async fn commit(&self, args: v1::CommitRecordsRequest) -> RpcResult<v1::RecordsCommitted> {
        let hold = |change: v1::HoldChange| {
            let hold = Hold { kind: change.kind().to_string(), reason: change.reason, ticket: change.ticket };
            (VolumeId(change.volume), Some(hold).filter(|hold| !hold.reason.is_empty()))
        };
        let deletes = args.delete.into_iter().map(|key| (key, None));
        let puts = args.put.into_iter();
        let event = RecordEvent {
            kind: v1::EventKind::try_from(args.event_kind).unwrap_or_default().to_string(),
            text: args.event,
            is_warning: args.event_is_warning,
        };
        let commit = Commit {
            expected: args.expected.into_iter().collect(),
            writes: deletes.chain(puts.map(|(key, value)| (key, Some(value)))).collect(),
            holds: args.holds.into_iter().map(hold).collect(),
            event: Some(event).filter(|event| !event.text.is_empty()),
        };
        match self.execute(&args.request_id, AdminRequest::Records(commit)).await? {
            AdminResponse::Committed { version } => Ok(Response::new(v1::RecordsCommitted { version })),
            other => Err(unexpected(&other)),
        }
    }
}
