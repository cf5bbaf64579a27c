//! The tasks of the backup daemons: starting a backup or a restore, following it, and cancelling it.

use super::non_empty;
use crate::app::{App, Shared};
use crate::auth::{By, Caller};
use crate::error::{Error, Result};
use api::v1;
use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use backup::{BackupWork, Record, RestoreWork, Stored, TaskCounter, TaskId, Work};
use client::control::Rpc;
use client::records::{self, Commit};
use proto::error::{ErrorCode, Failure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// How often a commit is tried while other clients and the daemons change the same record.
const ATTEMPTS: usize = 20;

/// The tasks that have not ended, and the recent ones that have. The oldest is first.
#[derive(Serialize, ToSchema)]
pub struct Tasks {
    tasks: Vec<Task>,
}

/// A job of the backup daemons.
#[derive(Serialize, ToSchema)]
pub struct Task {
    /// Its id, such as `t7`.
    job: String,
    /// Such as `backup`, `restore`, `drill`, `verify`, `sync`, `archive` or `recall`.
    kind: String,
    /// The object that it works on, such as `volume web`.
    target: String,
    /// `queued`, `running`, `done`, `failed` or `cancelled`.
    state: String,
    /// Whether it was asked to stop. It ends when a daemon has cleaned up.
    cancel_requested: bool,
    /// The node that has claimed it most recently.
    node: Option<String>,
    /// When it was submitted.
    started_ms: u64,
    /// 0 until it has ended.
    ended_ms: u64,
    /// The progress of the current step.
    done_bytes: u64,
    /// 0 while the amount is unknown.
    total_bytes: u64,
    /// Its current step, or once it is done, its result.
    message: String,
    /// Why it has failed, or why its latest attempt has. Empty otherwise.
    reason: String,
    /// The code of that failure, such as `E2823`.
    error: Option<String>,
}

impl From<&backup::Task> for Task {
    fn from(task: &backup::Task) -> Task {
        Task {
            job: task.id.to_string(),
            kind: task.work.kind().into(),
            target: task.work.target(),
            state: task.state.as_str().into(),
            cancel_requested: task.cancel,
            node: non_empty(&task.node),
            started_ms: task.created_ms,
            ended_ms: task.ended_ms,
            done_bytes: task.done_bytes,
            total_bytes: task.total_bytes,
            message: task.message.clone(),
            reason: task.failure.as_ref().map(Failure::summary).unwrap_or_default(),
            error: task.failure.as_ref().map(|failure| failure.code.to_string()),
        }
    }
}

/// Lists the tasks of the backup daemons.
#[utoipa::path(get, path = "/api/v1/tasks", responses((status = 200, description = "The tasks", body = Tasks)))]
pub async fn list_tasks(State(app): Shared) -> Result<Json<Tasks>> {
    Ok(Json(Tasks { tasks: super::convert(app.backups().await?.tasks.values()) }))
}

async fn fetch<T: Record>(app: &App, caller: &Caller, name: &str) -> Result<Option<Stored<T>>> {
    let request = v1::ListRecordsRequest { prefix: T::key(name), changed_since: None };
    Ok(records::from_api(app.call_as(caller, request, Rpc::list_records).await?.records).get(name))
}

async fn fetch_task(app: &App, caller: &Caller, id: &str) -> Result<Stored<backup::Task>> {
    let parsed =
        TaskId::parse(id).ok_or_else(|| Error::malformed(format!("\"{id}\" is not a task id such as t7")))?;
    fetch(app, caller, &parsed.record_name()).await?.ok_or_else(|| {
        Error::new(StatusCode::NOT_FOUND, ErrorCode::UNKNOWN_TASK, format!("task {id} does not exist"))
            .cause("a task is forgotten some time after its end")
            .remedy("GET /api/v1/tasks lists the tasks")
    })
}

/// Returns a task of the backup daemons.
#[utoipa::path(
    get, path = "/api/v1/tasks/{task}", params(("task" = String, Path)),
    responses((status = 200, description = "The task", body = Task))
)]
pub async fn show_task(State(app): Shared, caller: By, Path(id): Path<String>) -> Result<Json<Task>> {
    Ok(Json(Task::from(&fetch_task(&app, &caller, &id).await?.value)))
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
        match app.change(caller, commit.request(), Rpc::commit_records).await {
            Err(error) if error.has_code(ErrorCode::RECORD_CHANGED) && attempts < ATTEMPTS => {}
            result => return result.map(|_| prepared),
        }
    }
}

/// Asks a task to stop. A restore then erases its incomplete volume.
#[utoipa::path(
    post, path = "/api/v1/tasks/{task}/cancel", params(("task" = String, Path)),
    responses((status = 204, description = "The task will stop"))
)]
pub async fn cancel_task(State(app): Shared, caller: By, Path(id): Path<String>) -> Result<StatusCode> {
    let prepare = || async {
        let task = fetch_task(&app, &caller, &id).await?;
        if task.value.state.has_ended() {
            let cause = format!("its state is {}", task.value.state.as_str());
            return Err(Error::new(
                StatusCode::CONFLICT,
                ErrorCode::UNKNOWN_TASK,
                format!("task {id} has already ended"),
            )
            .cause(cause));
        }
        Ok((records::cancellation(&task), StatusCode::NO_CONTENT))
    };
    commit(&app, &caller, prepare).await
}

async fn submit(app: &App, caller: &Caller, work: Work) -> Result<(StatusCode, Json<Task>)> {
    let request = v1::ListRecordsRequest { prefix: backup::WATCHED.into(), changed_since: None };
    let known = records::from_api(app.call_as(caller, request, Rpc::list_records).await?.records);
    records::check_runnable(&known, &work)?;
    let prepare = || async {
        let counter = fetch::<TaskCounter>(app, caller, "").await?;
        let (last, version) = counter.map_or((0, 0), |counter| (counter.value.0, counter.version));
        let task = backup::Task::new(TaskId(last + 1), work.clone(), platform::wall_ms());
        let commit = Commit::new().expect::<TaskCounter>("", version).put("", &TaskCounter(last + 1));
        Ok((commit.put(&task.id.record_name(), &task), Task::from(&task)))
    };
    Ok((StatusCode::ACCEPTED, Json(commit(app, caller, prepare).await?)))
}

/// A backup to make now.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBackup {
    repository: String,
    /// The volumes. They are snapshotted at the same instant.
    volumes: BTreeSet<String>,
}

/// Starts a backup. It does not expire, and runs no hooks.
#[utoipa::path(
    post, path = "/api/v1/backups", request_body = NewBackup,
    responses((status = 202, description = "The task is queued", body = Task))
)]
pub async fn start_backup(
    State(app): Shared,
    caller: By,
    Json(body): Json<NewBackup>,
) -> Result<(StatusCode, Json<Task>)> {
    if body.volumes.is_empty() {
        return Err(Error::malformed("the list of volumes is empty"));
    }
    for name in &body.volumes {
        let request = v1::ShowVolumeRequest { name: name.clone(), ..Default::default() };
        app.call_as(&caller, request, Rpc::show_volume).await?;
    }
    let volumes = body.volumes.into_iter().collect();
    let work = BackupWork { repository: body.repository, volumes, ..BackupWork::default() };
    submit(&app, &caller, Work::Backup(work)).await
}

/// A restore into a new volume.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRestore {
    repository: String,
    /// The id of a backup, or the name of a volume for its newest backup.
    backup: String,
    /// The name of the new volume.
    name: String,
    /// Its size. The default is that of the backup.
    size_bytes: Option<u64>,
    /// Properties that replace those in the backup.
    #[serde(default)]
    properties: BTreeMap<String, String>,
}

/// Starts to restore a backup into a new volume.
#[utoipa::path(
    post, path = "/api/v1/restores", request_body = NewRestore,
    responses((status = 202, description = "The task is queued", body = Task))
)]
pub async fn start_restore(
    State(app): Shared,
    caller: By,
    Json(body): Json<NewRestore>,
) -> Result<(StatusCode, Json<Task>)> {
    let NewRestore { repository, backup, name: volume, size_bytes: size, properties } = body;
    let request = v1::ShowVolumeRequest { name: volume.clone(), ..Default::default() };
    match app.call_as(&caller, request, Rpc::show_volume).await {
        Ok(_) => Err(Error::new(
            StatusCode::CONFLICT,
            ErrorCode::UNUSABLE_RESTORE_TARGET,
            format!("volume {volume} already exists"),
        )
        .cause("a restore never overwrites a volume")
        .remedy("restore under another name, and then rename the volumes")),
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            let work = RestoreWork { repository, backup, volume, size, properties, bwlimit: None };
            submit(&app, &caller, Work::Restore(work)).await
        }
        Err(error) => Err(error),
    }
}
