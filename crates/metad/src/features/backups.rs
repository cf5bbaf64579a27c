//! Lets the backup daemons read their rows and tasks, and wait for a change of them.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::MetaState;
use cluster::exports::backups;
use protection_rules::backups::state::Audience;
use schema::request::malformed;
use schema::rows::TaskWork;
use schema::{rpc, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The longest wait for a change. It is below the clients' timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ReadBackupState, read_state);
    routes.unary(rpc::ListBackupRows, list_rows);
}

async fn read_state(
    metad: ClusterRpc,
    request: v1::ReadBackupStateRequest,
) -> Result<v1::BackupState, Status> {
    metad.leadership.confirm().await?;
    let deadline = Instant::now() + WAIT_MAX;
    let mut changes = metad.driver.backup_changes();
    let known = request.changed_since;
    loop {
        changes.mark_unchanged();
        let response =
            metad.driver.read_with_time(move |state, now_ms| describe(state, now_ms, known)).await?;
        if known != Some(response.revision)
            || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {
            return Ok(response);
        }
    }
}

/// Returns the state that the daemons follow, without its contents if they have the `known` revision.
fn describe(state: &MetaState, wall_ms: u64, known: Option<u64>) -> v1::BackupState {
    let revision = revision(state);
    if known == Some(revision) {
        return v1::BackupState { revision, wall_ms, ..v1::BackupState::default() };
    }
    v1::BackupState { revision, wall_ms, ..backups::backup_state(state).to_api(Audience::Daemons) }
}

/// Hashes the state that the daemons follow. Idle daemons ask every few seconds, so no row is encoded or decoded for it.
fn revision(state: &MetaState) -> u64 {
    // A write introduces a new version, and a deletion removes one.
    let mut numbers = state.backups().versions(Audience::Daemons);
    numbers.extend(state.jobs().values().filter(|row| row.work.is::<TaskWork>()).map(|row| row.version));
    // The settings of a schedule change only together with one of those rows.
    numbers.extend(backups::shared_schedules(state).iter().map(|schedule| schedule.last_slot_ms));
    let timeline = state.timeline();
    numbers.extend(timeline.past.iter().flat_map(|period| [period.start_ms, period.end_ms]));
    numbers.push(timeline.start_ms);
    numbers.push(state.is_paused().into());
    numbers.push(state.level().0.into());
    numbers.iter().fold(0, |hash, number| proto::checksum::xxh3(hash, &number.to_le_bytes()))
}

async fn list_rows(metad: ClusterRpc, request: v1::ListBackupRowsRequest) -> Result<v1::BackupRows, Status> {
    metad.leadership.confirm().await?;
    let rows = metad.driver.read(move |state| {
        let v1::ListBackupRowsRequest { table, prefix } = request;
        let tables = state.backups();
        // An empty list would let the daemon conclude that the rows do not exist.
        if tables.version_of(&v1::BackupRowId { table: table.clone(), name: String::new() }).is_none() {
            return Err(malformed(&format!("there is no table of backups named {table:.100}")));
        }
        Ok(tables.list(|name, _| name == table, &prefix))
    });
    Ok(v1::BackupRows { rows: rows.await?.map_err(grpc::error::refusal)? })
}
