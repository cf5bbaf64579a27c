//! The tasks of the backup daemons: starting a backup or a restore, following it, and cancelling it.

use super::enum_number;
use crate::app::App;
use crate::auth::Caller;
use crate::error::{Error, Result};
use api::v1;
use axum::http::StatusCode;
use backup::{BackupWork, Record, RestoreWork, Stored, TaskCounter, TaskId, Work};
use client::control::Rpc;
use client::records::{self, Commit};
use proto::error::{ErrorCode, Failure};
use std::collections::BTreeSet;

/// How often a commit is tried while other clients and the daemons change the same record.
const ATTEMPTS: usize = 20;

fn describe(task: &backup::Task) -> v1::Task {
    v1::Task {
        id: task.id.0,
        kind: enum_number::<v1::JobKind>(task.work.kind()),
        target: task.work.target(),
        state: enum_number::<v1::JobState>(task.state.as_str()),
        cancel_requested: task.cancel,
        node: task.node.clone(),
        started_ms: task.created_ms,
        ended_ms: task.ended_ms,
        done_bytes: task.done_bytes,
        total_bytes: task.total_bytes,
        message: task.message.clone(),
        reason: task.failure.as_ref().map(Failure::summary).unwrap_or_default(),
        error: task.failure.as_ref().map(|failure| failure.code.to_string()),
    }
}

pub async fn list_tasks(app: &App) -> Result<v1::Tasks> {
    Ok(v1::Tasks { tasks: app.backups().await?.tasks.values().map(describe).collect() })
}

async fn fetch<T: Record>(app: &App, caller: &Caller, name: &str) -> Result<Option<Stored<T>>> {
    let request = v1::ListRecordsRequest { prefix: T::key(name), changed_since: None };
    Ok(records::from_api(app.call_as(caller, request, Rpc::list_records).await?.records).get(name))
}

async fn fetch_task(app: &App, caller: &Caller, id: TaskId) -> Result<Stored<backup::Task>> {
    fetch(app, caller, &id.record_name()).await?.ok_or_else(|| {
        Error::new(StatusCode::NOT_FOUND, ErrorCode::UNKNOWN_TASK, format!("task {id} does not exist"))
            .cause("a task is forgotten some time after its end")
            .remedy("GET /api/v1/tasks lists the tasks")
    })
}

pub async fn show_task(app: &App, caller: &Caller, request: v1::TaskRequest) -> Result<v1::Task> {
    Ok(describe(&fetch_task(app, caller, TaskId(request.task)).await?.value))
}

/// Sends the commit that `prepare` returns for the caller, and starts over if a record has changed meanwhile.
async fn commit<T, F: Future<Output = Result<(Commit, T)>>>(
    app: &App,
    caller: &Caller,
    prepare: impl Fn() -> F,
) -> Result<T> {
    let mut attempts = 0;
    loop {
        let (commit, prepared) = prepare().await?;
        attempts += 1;
        match app.call_as(caller, commit.request(), Rpc::commit_records).await {
            Err(error) if error.has_code(ErrorCode::RECORD_CHANGED) && attempts < ATTEMPTS => {}
            result => return result.map(|_| prepared),
        }
    }
}

pub async fn cancel_task(app: &App, caller: &Caller, request: v1::TaskRequest) -> Result<v1::Done> {
    let id = TaskId(request.task);
    let prepare = || async {
        let task = fetch_task(app, caller, id).await?;
        if task.value.state.has_ended() {
            let cause = format!("its state is {}", task.value.state.as_str());
            return Err(Error::new(
                StatusCode::CONFLICT,
                ErrorCode::UNKNOWN_TASK,
                format!("task {id} has already ended"),
            )
            .cause(cause));
        }
        Ok((records::cancellation(&task), v1::Done {}))
    };
    commit(app, caller, prepare).await
}

async fn submit(app: &App, caller: &Caller, work: Work) -> Result<v1::Task> {
    let request = v1::ListRecordsRequest { prefix: backup::WATCHED.into(), changed_since: None };
    let known = records::from_api(app.call_as(caller, request, Rpc::list_records).await?.records);
    records::check_runnable(&known, &work)?;
    let prepare = || async {
        let counter = fetch::<TaskCounter>(app, caller, "").await?;
        let (last, version) = counter.map_or((0, 0), |counter| (counter.value.0, counter.version));
        let task = backup::Task::new(TaskId(last + 1), work.clone(), platform::wall_ms());
        let commit = Commit::new().expect::<TaskCounter>("", version).put("", &TaskCounter(last + 1));
        Ok((commit.put(&task.id.record_name(), &task), describe(&task)))
    };
    commit(app, caller, prepare).await
}

pub async fn start_backup(app: &App, caller: &Caller, body: v1::StartBackupRequest) -> Result<v1::Task> {
    if body.volumes.is_empty() {
        return Err(Error::malformed("the list of volumes is empty"));
    }
    for name in &body.volumes {
        let request = v1::ShowVolumeRequest { name: name.clone(), ..Default::default() };
        app.call_as(caller, request, Rpc::show_volume).await?;
    }
    let volumes = BTreeSet::from_iter(body.volumes).into_iter().collect();
    let work = BackupWork { repository: body.repository, volumes, ..BackupWork::default() };
    submit(app, caller, Work::Backup(work)).await
}

pub async fn start_restore(app: &App, caller: &Caller, body: v1::StartRestoreRequest) -> Result<v1::Task> {
    let v1::StartRestoreRequest { repository, backup, name: volume, size, properties } = body;
    let request = v1::ShowVolumeRequest { name: volume.clone(), ..Default::default() };
    match app.call_as(caller, request, Rpc::show_volume).await {
        Ok(_) => Err(Error::new(
            StatusCode::CONFLICT,
            ErrorCode::UNUSABLE_RESTORE_TARGET,
            format!("volume {volume} already exists"),
        )
        .cause("a restore never overwrites a volume")
        .remedy("restore under another name, and then rename the volumes")),
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            let work = RestoreWork { repository, backup, volume, size, properties, bwlimit: None };
            submit(app, caller, Work::Restore(work)).await
        }
        Err(error) => Err(error),
    }
}
