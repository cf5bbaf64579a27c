//! The commands whose steps the metad leader takes: `host reboot`, `cluster shutdown`, `cluster upgrade`,
//! `cluster drill` and `drive replace`.

use super::job::{self, Reminder, Waiting};
use crate::prelude::*;
use crate::progress::Progress;
use client::follow::Follower;
use schema::rows::{ProcedureResult, ProcedureStage};
use std::io::Write;

/// Outlasts the election that follows the reboot of the leader's host.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Shows the effects of a procedure, asks for confirmation and runs it. `node` is empty except for a reboot.
pub async fn run(context: &Context, kind: v1::JobKind, node: String, waiting: Waiting) -> Result<Output> {
    let (schema, action, word) = match kind {
        v1::JobKind::Reboot => ("node.reboot/1", format!("reboot host {node}"), node.as_str()),
        v1::JobKind::Shutdown => ("cluster.shutdown/1", "power off all hosts".into(), "shutdown"),
        v1::JobKind::Upgrade => ("cluster.upgrade/1", "upgrade one host after another".into(), "upgrade"),
        _ => ("cluster.drill/1", "crash blockd on one host after another".into(), "drill"),
    };
    let request = v1::PlanProcedureRequest { kind: kind.into(), node: node.clone() };
    let plan = context.control()?.call(request, Rpc::plan_procedure).await?;
    if let Some(mut preview) = context.preview(&action) {
        preview.text += &format!("\n{}", plan.effects.join("\n"));
        preview.json.insert("plan".into(), json::of(&plan));
        return Ok(preview);
    }
    if context.asks() || !matches!(context.format, Format::Json) {
        eprintln!("{}\n", plan.effects.join("\n"));
    }
    let change = context.destructive_change(&action, word)?;
    let request = v1::StartProcedureRequest { kind: kind.into(), node, request_id: request_id() };
    let Some(job) = change.send(request, Rpc::start_procedure).await? else { return Ok(change.preview()) };
    follow(context, schema, job, waiting).await
}

/// Waits until a procedure ends or the cluster shuts down. Each host's result is printed when its turn ends.
pub async fn follow(context: &Context, schema: &str, mut job: v1::Job, waiting: Waiting) -> Result<Output> {
    if waiting.no_wait {
        return Ok(job::started(schema, &job));
    }
    let control = context.control()?.with_timeout(ELECTION_TIMEOUT);
    let has_rounds =
        matches!(job.kind(), v1::JobKind::FireDrill | v1::JobKind::Upgrade | v1::JobKind::Restart);
    let prints_rounds = has_rounds && !matches!(context.format, Format::Json);
    let mut reminder = Reminder(Some(job.id));
    let mut follower = Follower::default();
    let mut progress = Progress::new();
    let mut printed = 0;
    let text = loop {
        let result = job.result::<ProcedureResult>().unwrap_or_default();
        let stage = result.stage();
        let mut lines = result.report;
        // The last line of a success is the command's output.
        let verdict = if job.state() == v1::JobState::Done { lines.pop() } else { None };
        if prints_rounds && lines.len() > printed {
            // This clears the bar.
            progress = Progress::new();
            let _ = writeln!(std::io::stdout(), "{}", lines[printed..].join("\n"));
            printed = lines.len();
        }
        if job.has_ended() {
            break verdict.unwrap_or_else(|| job::summary(&job));
        }
        if job.kind() == v1::JobKind::Shutdown && stage == ProcedureStage::Away {
            break format!("The hosts were ordered to power off. Job j{} ends when they are back", job.id);
        }
        progress.report(job.done, job.total, || job::summary(&job));
        job =
            follower.next(&control, v1::ShowJobRequest { id: job.id }, Rpc::watch_job, Rpc::show_job).await?;
    };
    reminder.0 = None;
    let output = Output::new(schema, json::of(&job), text).fail_unless(!job.cancel_requested);
    job.failure.map_or(Ok(output), |failure| Err(failure.into()))
}
