//! `blockctl job`, and the parts that the commands that start a job share.
//!
//! Jobs run in the cluster. Interrupting `blockctl`, or letting it time out, does not stop them. metad's own jobs
//! have IDs like `j3`, and the tasks of the backup daemons have IDs like `t3`.

use super::backup::tasks;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Output, ago, approximate_duration, table, text_if};
use crate::progress::Progress;
use crate::{values, watch};
use api::v1;
use backup::TaskId;
use client::control::{Control, Rpc, RpcResult, request_id};
use client::follow::Follower;
use proto::text::{format_duration, format_size};
use schema::json;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum Command {
    /// List running and recently finished jobs.
    #[command(visible_alias = "ls", after_help = examples!("job list", "job list --watch"))]
    List {
        /// Keep running, and show each change. In JSON, each change is one line.
        #[arg(long)]
        watch: bool,
    },
    /// Show a job's progress, and anything that blocks it.
    #[command(after_help = examples!("job show j3"))]
    Show {
        /// ID of the job.
        job: String,
    },
    /// Wait for a job to end.
    ///
    /// Exits with 0 if the job succeeded, and with 1 if it failed or was cancelled.
    #[command(after_help = examples!("job wait j3 --timeout 12h"))]
    Wait {
        /// ID of the job.
        job: String,
        /// Maximum time to wait. The job continues after a timeout.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
        timeout: Duration,
    },
    /// Cancel a running job.
    ///
    /// Work that the job has already done is not undone, except that a restore deletes its incomplete volume.
    #[command(after_help = examples!("job cancel j3"))]
    Cancel {
        /// ID of the job.
        job: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List { watch } => {
                watch::follow(context, watch, Rpc::watch_jobs, Rpc::list_jobs, v1::ListJobsRequest {}, list)
                    .await
            }
            Command::Show { job } if let Some(id) = TaskId::parse(&job) => {
                tasks::show(&context.control()?, id).await
            }
            Command::Wait { job, timeout } if let Some(id) = TaskId::parse(&job) => {
                tasks::wait(&context.control()?, id, timeout).await
            }
            Command::Cancel { job } if let Some(id) = TaskId::parse(&job) => tasks::cancel(context, id).await,
            Command::Show { job } => {
                let job = context
                    .control()?
                    .call(v1::ShowJobRequest { id: parse_id(&job)? }, Rpc::show_job)
                    .await?;
                Ok(Output::new("job.show/2", json::of(&job), summary(&job)))
            }
            Command::Wait { job, timeout } => wait(&context.control()?, parse_id(&job)?, timeout).await,
            Command::Cancel { job } => {
                let id = parse_id(&job)?;
                let change = context.change(&format!("cancel job j{id}"))?;
                let request = v1::CancelJobRequest { id, request_id: request_id() };
                change.send(request, Rpc::cancel_job).await?;
                Ok(change.report(Output::message("job.cancel/1", format!("Cancelled job j{id}"))))
            }
        }
    }
}

/// The options of `node drain` and `drive drain`.
#[derive(clap::Args, Debug)]
pub struct DrainOptions {
    /// Stop draining and accept new replicas again.
    #[arg(long)]
    pub undo: bool,
    /// Wait for the job to end, for at most this long [default if no value is given: 1d]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1d")]
    #[arg(value_parser = values::duration, conflicts_with = "undo")]
    wait: Option<Duration>,
}

impl DrainOptions {
    /// Sends a drain request for `target` (such as `node n3`) with `method`, and waits for the job if
    /// requested.
    pub async fn run<R: Clone>(
        &self,
        context: &Context,
        schema: &str,
        target: &str,
        request: R,
        method: impl AsyncFn(&mut Rpc, tonic::Request<R>) -> RpcResult<v1::DrainResponse>,
    ) -> Result<Output> {
        let action =
            if self.undo { format!("return {target} to service") } else { format!("drain {target}") };
        let change = context.change(&action)?;
        let Some(drained) = change.send(request, method).await? else { return Ok(change.preview()) };
        match (drained.job, self.wait) {
            (Some(job), Some(timeout)) => wait(change.control(), job.id, timeout).await,
            (Some(job), None) => Ok(started(schema, &job)),
            (None, _) => Ok(Output::message(schema, format!("Returned {target} to service"))),
        }
    }
}

/// Returns the output of a command that started `job` and does not wait for it.
pub fn started(schema: &str, job: &v1::Job) -> Output {
    let text = format!("{}\nTo follow it, run: blockctl job wait j{}", summary(job), job.id);
    Output::new(schema, json::of(job), text)
}

/// Follows job `id` until it ends, and reports its progress meanwhile.
pub async fn wait(control: &Control, id: u64, timeout: Duration) -> Result<Output> {
    let start = Instant::now();
    let mut progress = Progress::new();
    let mut follower = Follower::default();
    loop {
        let job = follower.next(control, v1::ShowJobRequest { id }, Rpc::watch_job, Rpc::show_job).await?;
        if job.has_ended() {
            return Ok(Output::new("job.wait/2", json::of(&job), summary(&job))
                .fail_unless(job.state() == v1::JobState::Done));
        }
        progress.report(job.done, job.total, || summary(&job));
        if start.elapsed() >= timeout {
            let message = format!("job j{id} is still running after {}", format_duration(timeout));
            return Err(Failure::new(ErrorCode::JOB_TIMEOUT, message)
                .cause(if job.problem.is_empty() { progress_text(&job) } else { job.problem })
                .fix(format!("blockctl job wait j{id}")));
        }
    }
}

/// Parses `j3` or `3`.
fn parse_id(text: &str) -> Result<u64> {
    text.strip_prefix('j').unwrap_or(text).parse().map_err(|_| {
        let message = format!("\"{text}\" is not a job ID");
        Failure::new(ErrorCode::INVALID_JOB_ID, message)
            .cause("job IDs look like j3 or t3")
            .fix("blockctl job list")
    })
}

/// Returns an empty string if the amount of work is not known.
fn progress_text(job: &v1::Job) -> String {
    let eta = job.seconds_left.map(|seconds| format!(", {} left", approximate_duration(seconds)));
    let text = format!("{} of {}{}", format_size(job.done), format_size(job.total), eta.unwrap_or_default());
    text_if(job.total > 0, text)
}

fn summary(job: &v1::Job) -> String {
    let progress = text_if(job.total > 0, format!(", {}", progress_text(job)));
    let reason = text_if(!job.problem.is_empty(), format!("; {}", job.problem));
    format!("Job j{} ({} {}): {}{progress}{reason}", job.id, job.kind(), job.target, job.state())
}

async fn list(control: &Control, v1::Jobs { jobs }: v1::Jobs) -> Result<Output> {
    let (task_json, task_rows): (Vec<_>, Vec<_>) = tasks::rows(control).await?.into_iter().unzip();
    let json = json!({"jobs": Value::from_iter(jobs.iter().map(json::of).chain(task_json))});
    let rows = jobs.into_iter().map(|job| {
        let progress = progress_text(&job);
        [
            format!("j{}", job.id),
            job.kind().to_string(),
            job.target.clone(),
            job.state().to_string(),
            progress,
            ago(job.started_ms),
            job.problem,
        ]
    });
    let text =
        table(&["JOB", "KIND", "TARGET", "STATE", "PROGRESS", "STARTED", "REASON"], rows.chain(task_rows));
    Ok(Output::new("job.list/2", json, text))
}
