//! Submits tasks to the backup daemons and follows them. `blockctl job` shows tasks beside metad's own jobs.

use crate::change::Change;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, ago, list, text_if};
use crate::progress::Progress;
use backup::{DaemonStatus, Task, TaskId, TaskState, Work};
use client::control::{Control, ControlError, Rpc};
use client::records::{self, Commit};
use proto::text::{format_duration, format_size};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The option of every command that starts tasks.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Waiting {
    /// Return at once, and leave the work to a job.
    #[arg(long)]
    pub no_wait: bool,
}

/// Sends a commit, or in a dry run, checks it.
pub async fn commit(change: &Change, commit: &Commit) -> Result<()> {
    change.send(commit.request(), Rpc::commit_records).await.map(drop)
}

/// Queues tasks together with `with`. Returns `None` if this is a dry run.
pub async fn submit(
    context: &Context,
    change: &Change,
    with: Commit,
    works: Vec<Work>,
) -> Result<Option<Vec<TaskId>>> {
    if records::list::<DaemonStatus>(change.control()).await?.iter().all(|daemon| daemon.value.stopped) {
        let fix = match &context.dir {
            Some(dir) => format!("blockctl --dir {} dev up --backup", dir.display()),
            None => "on each node: systemctl start blockd-backup".into(),
        };
        return Err(Failure::new(ErrorCode::NO_BACKUP_DAEMON, "no node runs the backup daemon").fix(fix));
    }
    if context.dry_run {
        return commit(change, &with).await.map(|()| None);
    }
    Ok(Some(records::submit_with(change.control(), with, works).await?))
}

/// Runs one task, and returns its result as the output.
pub async fn run(
    context: &Context,
    change: &Change,
    schema: &str,
    work: Work,
    waiting: Waiting,
) -> Result<Output> {
    let Some(ids) = submit(context, change, Commit::new(), vec![work]).await? else {
        return Ok(change.preview());
    };
    if waiting.no_wait {
        return Ok(started(&ids));
    }
    let task = succeed(change.control(), ids[0]).await?;
    let mut json = if task.result.is_object() { task.result } else { json!({}) };
    json["job"] = task.id.to_string().into();
    Ok(Output::new(schema, json, task.message))
}

/// Returns the output of a command that does not wait for its tasks.
pub fn started(ids: &[TaskId]) -> Output {
    let names = Vec::from_iter(ids.iter().map(TaskId::to_string));
    let text = match &names[..] {
        [name] => format!("Started job {name}\nTo follow it, run: blockctl job wait {name}"),
        _ => format!("Started the jobs {}\nTo follow them, run: blockctl job list --watch", list(&names)),
    };
    Output::new("job.started/1", json!({"jobs": names}), text)
}

/// Says that a task continues if the wait for it is interrupted.
struct Reminder(Option<TaskId>);

impl Drop for Reminder {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            eprintln!("Job {id} continues. To stop it, run: blockctl job cancel {id}");
        }
    }
}

/// Follows a task until it ends or `timeout` has passed, and reports its progress meanwhile.
async fn follow(control: &Control, id: TaskId, timeout: Duration) -> Result<Task> {
    let (start, mut progress) = (Instant::now(), Progress::new());
    let report = |task: &Task| {
        progress.report(task.done_bytes, task.total_bytes, || summary(task));
        start.elapsed() < timeout
    };
    records::follow(control, id, report).await?.ok_or_else(|| unknown(id))
}

/// Waits for a task, and returns it if it succeeds. Otherwise returns its error.
pub async fn succeed(control: &Control, id: TaskId) -> Result<Task> {
    let mut reminder = Reminder(Some(id));
    let task = follow(control, id, Duration::MAX).await;
    reminder.0 = None;
    let task = task.map_err(|error| error.cause(format!("job {id} may still be running")))?;
    match (task.state, &task.failure) {
        (TaskState::Done, _) => Ok(task),
        (_, Some(failure)) => Err(failure.clone()),
        (_, None) => Err(Failure::new(ErrorCode::TASK_INTERRUPTED, format!("job {id} was cancelled"))
            .fix("blockctl events")),
    }
}

fn unknown(id: TaskId) -> Failure {
    Failure::new(ErrorCode::UNKNOWN_TASK, format!("job {id} does not exist"))
        .cause("jobs are forgotten some time after they have ended")
        .fix("blockctl job list")
}

fn progress_text(task: &Task) -> String {
    text_if(
        task.total_bytes > 0,
        format!("{} of {}", format_size(task.done_bytes), format_size(task.total_bytes)),
    )
}

/// Returns why the task has failed or is not advancing.
fn reason(task: &Task) -> String {
    match &task.failure {
        _ if task.cancel && !task.state.has_ended() => "it is being cancelled".into(),
        Some(failure) if task.state.has_ended() => failure.summary(),
        Some(failure) => format!("an earlier attempt failed: {}", failure.summary()),
        None => String::new(),
    }
}

fn summary(task: &Task) -> String {
    let node =
        text_if(!task.node.is_empty() && task.state != TaskState::Queued, format!(" on {}", task.node));
    let head = format!(
        "Job {} ({} {}): {}{node}",
        task.id,
        task.work.kind(),
        task.work.target(),
        task.state.as_str()
    );
    let mut parts = match task.state {
        TaskState::Running => vec![head, task.message.clone(), progress_text(task), reason(task)],
        TaskState::Done => vec![head, task.message.clone()],
        _ => vec![head, reason(task)],
    };
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

/// The keys include all those of metad's jobs.
fn to_json(task: &Task) -> Value {
    json!({
        "job": task.id.to_string(), "kind": task.work.kind(), "target": task.work.target(),
        "state": task.state.as_str(), "started_ms": task.created_ms, "ended_ms": task.ended_ms,
        "done_bytes": task.done_bytes, "total_bytes": task.total_bytes, "reason": reason(task),
        "left_bytes": task.total_bytes.saturating_sub(task.done_bytes), "left_seconds": null, "left_replicas": 0,
        "node": task.node, "attempts": task.claims, "message": task.message, "result": task.result,
        "error": task.failure.as_ref().map(|failure| failure.code.to_string()),
    })
}

/// Returns each task as JSON and as a row of `job list`.
pub async fn rows(control: &Control) -> Result<Vec<(Value, [String; 7])>> {
    let tasks = match records::list::<Task>(control).await {
        // The caller is confined to a project, or metad is too old to have tasks.
        Err(ControlError::Refused(_)) => Vec::new(),
        tasks => tasks?,
    };
    let row = |task: &Task| {
        let (kind, state) = (task.work.kind().into(), task.state.as_str().into());
        [
            task.id.to_string(),
            kind,
            task.work.target(),
            state,
            progress_text(task),
            ago(task.created_ms),
            reason(task),
        ]
    };
    Ok(tasks.iter().map(|task| (to_json(&task.value), row(&task.value))).collect())
}

/// Runs `job show`.
pub async fn show(control: &Control, id: TaskId) -> Result<Output> {
    let task = records::task(control, id).await?.ok_or_else(|| unknown(id))?;
    Ok(Output::new("job.show/2", to_json(&task), summary(&task)))
}

/// Runs `job wait`.
pub async fn wait(control: &Control, id: TaskId, timeout: Duration) -> Result<Output> {
    let task = follow(control, id, timeout).await?;
    if !task.state.has_ended() {
        let message = format!("job {id} is still running after {}", format_duration(timeout));
        return Err(Failure::new(ErrorCode::JOB_TIMEOUT, message)
            .cause(summary(&task))
            .fix(format!("blockctl job wait {id}")));
    }
    // A verification is done even if it has found damage.
    let is_damaged = matches!(task.work, Work::Verify(_))
        && serde_json::from_value(task.result.clone())
            .is_ok_and(|found: repository::cluster::Verification| !found.is_ok());
    let output = Output::new("job.wait/2", to_json(&task), summary(&task));
    Ok(output.fail_unless(task.state == TaskState::Done && !is_damaged))
}

/// Runs `job cancel`.
pub async fn cancel(context: &Context, id: TaskId) -> Result<Output> {
    let change = context.change(&format!("cancel job {id}"))?;
    let task = records::task(change.control(), id).await?.ok_or_else(|| unknown(id))?;
    commit(&change, &Commit::new()).await?;
    if task.state.has_ended() || !(context.dry_run || records::cancel(change.control(), id).await?) {
        return Err(Failure::new(ErrorCode::UNKNOWN_TASK, format!("job {id} has already ended"))
            .with_exit(exit::STATE)
            .fix(format!("blockctl job show {id}")));
    }
    Ok(change.report(Output::message("job.cancel/1", format!("Cancelled job {id}"))))
}
