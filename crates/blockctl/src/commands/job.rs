//! `blockctl job`, and the parts that the commands that start a job share.
//!
//! Jobs run in the cluster. Interrupting `blockctl`, or letting it time out, does not stop them.

use crate::prelude::*;
use crate::progress::Progress;
use crate::watch;
use client::control::RpcResult;
use client::follow::Follower;
use rustix::process::{getpgrp, getpid};
use schema::rows::Verification;
use std::io::IsTerminal;

#[derive(clap::Subcommand, Debug)]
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
        /// ID of the job [default: all jobs that are queued or running now]
        job: Option<String>,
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

            Command::Show { job } => {
                let job = context
                    .control()?
                    .call(v1::ShowJobRequest { id: parse_id(&job)? }, Rpc::show_job)
                    .await?;
                Ok(Output::new("job.show/2", json::of(&job), summary(&job)))
            }
            Command::Wait { job: None, timeout } => wait_for_all(&context.control()?, timeout).await,
            Command::Wait { job: Some(job), timeout } => {
                wait(&context.control()?, parse_id(&job)?, timeout).await
            }
            Command::Cancel { job } => {
                let id = parse_id(&job)?;
                let change = context.change(&format!("cancel job j{id}"))?;
                let request = v1::CancelJobRequest { id, request_id: request_id() };
                change.send(request, Rpc::cancel_job).await?;
                Ok(change.done("job.cancel/1", format!("Cancelled job j{id}")))
            }
        }
    }
}

/// The options of the commands whose jobs move copies in the background. They wait by default only if a person has
/// typed them.
#[derive(clap::Args, Debug)]
pub struct OptionalWait {
    /// Wait for the job even in a script, for at most this long [default if no value is given: 1d]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1d")]
    #[arg(value_parser = values::duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
    #[command(flatten)]
    pub waiting: Waiting,
}

impl OptionalWait {
    /// Waits for job `id`, or else returns the output `started`.
    pub async fn finish(&self, control: &Control, id: u64, started: Output) -> Result<Output> {
        // An interactive shell gives each command its own process group, and a script does not.
        let is_typed = std::io::stdout().is_terminal() && getpgrp() == getpid();
        let default = (is_typed && !self.waiting.no_wait).then_some(Duration::MAX);
        let Some(timeout) = self.wait.or(default) else { return Ok(started) };
        let mut reminder = Reminder(Some(id));
        let output = wait(control, id, timeout).await;
        reminder.0 = None;
        output
    }
}

/// The options of `host drain` and `drive drain`.
#[derive(clap::Args, Debug)]
pub struct DrainOptions {
    /// Stop draining and accept new copies again.
    #[arg(long, conflicts_with_all = ["wait", "no_wait"])]
    pub undo: bool,
    #[command(flatten)]
    wait: OptionalWait,
}

impl DrainOptions {
    /// Sends a drain request for `target` (such as `node n3`) with `method`.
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
        match drained.job {
            Some(job) => self.wait.finish(change.control(), job.id, started(schema, &job)).await,
            None => Ok(Output::message(schema, format!("Returned {target} to service"))),
        }
    }
}

/// Returns the output of a command that started `job` and does not wait for it.
pub fn started(schema: &str, job: &v1::Job) -> Output {
    let text = format!("{}\nTo follow it, run: blockctl job wait j{}", summary(job), job.id);
    Output::new(schema, json::of(job), text)
}

/// The option of the commands that wait for their jobs by default.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Waiting {
    /// Return at once, and leave the work to a job.
    #[arg(long)]
    pub no_wait: bool,
}

impl Waiting {
    /// Sends a request, waits for the jobs that it starts, and returns their joined results. Fails with the first error
    /// after all jobs have ended.
    pub async fn run<R: Clone>(
        self,
        change: &Change,
        schema: &str,
        request: R,
        method: impl AsyncFn(&mut Rpc, tonic::Request<R>) -> RpcResult<v1::Accepted>,
    ) -> Result<Output> {
        let Some(accepted) = change.send(request, method).await? else { return Ok(change.preview()) };
        self.finish(change, schema, &accepted).await
    }

    /// Like [`Waiting::run`], for a request that has been sent.
    pub async fn finish(self, change: &Change, schema: &str, accepted: &v1::Accepted) -> Result<Output> {
        let names = Vec::from_iter(accepted.jobs.iter().map(|id| format!("j{id}")));
        let started = |text: String| Ok(Output::new("job.started/1", json::of(accepted), text));
        match &names[..] {
            [name] if self.no_wait => {
                return started(format!("Started job {name}\nTo follow it, run: blockctl job wait {name}"));
            }
            [_, ..] if self.no_wait => {
                return started(format!(
                    "Started the jobs {}\nTo follow them, run: blockctl job list --watch",
                    names.join(", ")
                ));
            }
            _ => {}
        }
        let mut output = Output::new(schema, json::of(accepted), &accepted.message);
        let mut failed = Vec::new();
        let mut first_error = None;
        for (id, name) in accepted.jobs.iter().zip(&names) {
            match succeed(change.control(), *id).await {
                Ok(job) => add_result(&mut output, &job),
                Err(error) => {
                    failed.push(name.as_str());
                    first_error.get_or_insert(error);
                }
            }
        }
        let which =
            text_if(names.len() > 1, format!("of {} jobs, these failed: {}", names.len(), failed.join(", ")));
        first_error.map_or(Ok(output), |error| Err(error.cause(which)))
    }
}

/// Like [`Waiting::run`], for a command without `--no-wait`.
pub async fn run<R: Clone>(
    change: &Change,
    schema: &str,
    request: R,
    method: impl AsyncFn(&mut Rpc, tonic::Request<R>) -> RpcResult<v1::Accepted>,
) -> Result<Output> {
    Waiting::default().run(change, schema, request, method).await
}

/// Adds a job's message to the text and its result to the JSON. Lists with the same key are concatenated.
fn add_result(output: &mut Output, job: &v1::Job) {
    output.text += &text_if(!output.text.is_empty(), "\n");
    output.text += &if job.message.is_empty() { summary(job) } else { job.message.clone() };
    let Some(Value::Object(result)) = job.result.as_ref().map(json::of_any) else { return };
    for (key, value) in result {
        match (output.json.entry(key).or_insert(Value::Null), value) {
            (Value::Array(all), Value::Array(more)) => all.extend(more),
            (old, new) => *old = new,
        }
    }
}

/// Says that a job continues if the wait for it is interrupted.
pub struct Reminder(pub Option<u64>);

impl Drop for Reminder {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            eprintln!("Job j{id} continues. To stop it, run: blockctl job cancel j{id}");
        }
    }
}

/// Waits for a job, and returns it if it succeeds. Otherwise returns its error.
pub async fn succeed(control: &Control, id: u64) -> Result<v1::Job> {
    let mut reminder = Reminder(Some(id));
    let job = follow(control, id, Duration::MAX).await;
    reminder.0 = None;
    let job = job.map_err(|error| error.cause(format!("job j{id} may still be running")))?;
    match (job.state(), job.failure.clone()) {
        (v1::JobState::Done, _) => Ok(job),
        (_, Some(failure)) => Err(failure.into()),
        (_, None) => Err(Failure::new(ErrorCode::TASK_INTERRUPTED, summary(&job)).fix("blockctl events")),
    }
}

/// Waits for a job, and returns the output of `job wait`.
pub async fn wait(control: &Control, id: u64, timeout: Duration) -> Result<Output> {
    let job = follow(control, id, timeout).await?;
    Ok(Output::new("job.wait/2", json::of(&job), summary(&job)).fail_unless(has_succeeded(&job)))
}

fn has_succeeded(job: &v1::Job) -> bool {
    // A verification is done even if it has found damage, and a result that cannot be read proves nothing.
    let may_be_damaged =
        job.kind() == v1::JobKind::Verify && !job.result::<Verification>().is_some_and(|found| found.is_ok());
    job.state() == v1::JobState::Done && !may_be_damaged
}

async fn wait_for_all(control: &Control, timeout: Duration) -> Result<Output> {
    let start = Instant::now();
    let mut listed = control.call(v1::ListJobsRequest {}, Rpc::list_jobs).await?;
    listed.jobs.retain(|job| !job.has_ended());
    for job in &mut listed.jobs {
        *job = follow(control, job.id, timeout.saturating_sub(start.elapsed())).await?;
    }
    let have_succeeded = listed.jobs.iter().all(has_succeeded);
    Ok(list(control, listed).await?.fail_unless(have_succeeded))
}

/// Follows job `id` until it ends, and reports its progress meanwhile.
pub async fn follow(control: &Control, id: u64, timeout: Duration) -> Result<v1::Job> {
    // The job outlives an election, so the wait should too.
    let control =
        &control.with_timeout(timeout.clamp(client::control::DEFAULT_TIMEOUT, Duration::from_secs(60)));
    let start = Instant::now();
    let mut progress = Progress::new();
    let mut follower = Follower::default();
    loop {
        let job = follower.next(control, v1::ShowJobRequest { id }, Rpc::watch_job, Rpc::show_job).await?;
        if job.has_ended() {
            return Ok(job);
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
pub fn parse_id(text: &str) -> Result<u64> {
    text.strip_prefix('j').unwrap_or(text).parse().map_err(|_| {
        let message = format!("\"{text}\" is not a job ID");
        Failure::new(ErrorCode::INVALID_JOB_ID, message)
            .cause("job IDs look like j3")
            .fix("blockctl job list")
    })
}

/// Returns an empty string if the amount of work is not known.
fn progress_text(job: &v1::Job) -> String {
    let eta = job.seconds_left.map(|seconds| format!(", {} left", approximate_duration(seconds)));
    let text = format!("{} of {}{}", format_size(job.done), format_size(job.total), eta.unwrap_or_default());
    text_if(job.total > 0, text)
}

/// Describes a job in one line.
pub fn summary(job: &v1::Job) -> String {
    let progress = text_if(job.total > 0, format!(", {}", progress_text(job)));
    let reason = text_if(!job.problem.is_empty(), format!("; {}", job.problem));
    let node =
        text_if(!job.node.is_empty() && job.state() != v1::JobState::Queued, format!(" on {}", job.node));
    let is_current = matches!(job.state(), v1::JobState::Running | v1::JobState::Done);
    let step = text_if(is_current && !job.message.is_empty(), format!("; {}", job.message));
    format!("Job j{} ({} {}): {}{node}{progress}{step}{reason}", job.id, job.kind(), job.target, job.state())
}

async fn list(_: &Control, jobs: v1::Jobs) -> Result<Output> {
    let json = json::of(&jobs);
    let text = columns!(for job in jobs.jobs => {
        "JOB" => format!("j{}", job.id),
        "KIND" => job.kind(),
        "TARGET" => job.target,
        "STATE" => job.state(),
        "PROGRESS" => progress_text(&job),
        "STARTED" => ago(job.started_ms),
        "REASON" => job.problem,
    });
    Ok(Output::new("job.list/2", json, text))
}
