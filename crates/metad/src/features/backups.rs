//! Lets the backup daemons wait for a change of their records.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::MetaState;
use cluster::features::backups;
use schema::{rpc, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The longest wait for a change. It is below the clients' timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListRecords, list_records);
}

async fn list_records(metad: ClusterRpc, request: v1::ListRecordsRequest) -> Result<v1::Records, Status> {
    metad.leadership.confirm().await?;
    let deadline = Instant::now() + WAIT_MAX;
    let mut changes = metad.driver.record_changes();
    let unchanged = request.changed_since;
    loop {
        changes.mark_unchanged();
        let prefix = request.prefix.clone();
        let records =
            metad.driver.read_with_time(move |state, now_ms| list(state, &prefix, now_ms, unchanged));
        let records = records.await?;
        if unchanged != Some(records.revision)
            || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {
            return Ok(records);
        }
    }
}

/// Returns the records with this prefix, unless their revision is `unchanged`.
fn list(state: &MetaState, prefix: &str, wall_ms: u64, unchanged: Option<u64>) -> v1::Records {
    let revision = backups::records(state, prefix)
        .fold(0, |hash, record| proto::checksum::xxh3(hash, &record.version.to_le_bytes()));
    let records = backups::records(state, prefix).filter(|_| unchanged != Some(revision));
    let records = records.map(|record| v1::Record {
        key: record.key.clone(),
        value: record.value.clone(),
        version: record.version,
    });
    v1::Records { records: records.collect(), revision, wall_ms }
}
