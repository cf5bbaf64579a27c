//! Carries out what the lifecycle rules ask for. `client::tiers` evaluates them.

use super::{TICK, log_failure, pending};
use crate::{Daemon, Job, Outcome, Result};
use api::v1;
use backup::tiers::{Action, AgeReset, LifecycleStatus, Rule, Tier, TierConfig, TierWork};
use backup::{Records, TaskId, Work};
use client::control::{Rpc, request_id};
use client::records::{self, Commit};
use client::tiers::{self, Step};
use schedule::calendar::HOUR;
use serde_json::json;

/// The most steps that a task's result lists. It must fit into a record.
const LISTED_MAX: usize = 500;

/// Evaluates the rules every hour, and starts a run if they have something to do.
pub async fn schedule(daemon: &Daemon) {
    let mut evaluated_ms = 0;
    loop {
        tokio::time::sleep(TICK).await;
        let (records, now) = (daemon.records(), daemon.now_ms());
        let rules = records.all::<Rule>();
        // A changed rule waits for an hour, in which its author can try it with a dry run.
        let Some(changed_ms) =
            rules.iter().filter(|rule| rule.value.enabled).map(|rule| rule.value.changed_ms).max()
        else {
            continue;
        };
        let run_ms = records.value::<LifecycleStatus>("").unwrap_or_default().run_ms;
        if [changed_ms, run_ms, evaluated_ms].iter().all(|time| now.abs_diff(*time) >= HOUR) {
            evaluated_ms = now;
            log_failure(start_run(daemon, &records, now).await, "evaluate the lifecycle rules");
        }
    }
}

async fn start_run(daemon: &Daemon, records: &Records, now_ms: u64) -> Result<()> {
    if tiers::plan(&daemon.control, None, now_ms).await?.iter().all(|step| step.obstacle.is_some()) {
        return Ok(());
    }
    let commit = Commit::new()
        .expect::<LifecycleStatus>("", records.version::<LifecycleStatus>(""))
        .put("", &LifecycleStatus { run_ms: now_ms });
    Ok(records::submit_with(&daemon.control, commit, vec![Work::Tier(TierWork::Lifecycle)])
        .await
        .map(drop)?)
}

pub async fn run(job: &Job) -> Result<Outcome> {
    let daemon = &*job.daemon;
    job.step("applying the rules");
    let (mut lines, mut jobs, mut failed) = (Vec::new(), Vec::new(), 0);
    for step in tiers::plan(&daemon.control, None, daemon.now_ms()).await? {
        let what = match step.action {
            Action::Move(tier) => format!("move {} to the {tier} tier by rule {}", step.object(), step.rule),
            Action::Delete => format!("delete {} by rule {}", step.object(), step.rule),
        };
        if let Some(obstacle) = &step.obstacle {
            lines.push(format!("Cannot {what}: {obstacle}"));
            continue;
        }
        let result = match step.action {
            Action::Move(Tier::Cold) => {
                archive(daemon, &step).await.map(|id| jobs.extend(id.map(|id| id.to_string())))
            }
            _ => take(job, &step).await.map(|line| lines.push(line)),
        };
        match result {
            Err(error) if !error.is_temporary() && !error.is_lost() => {
                let line = format!("Failed to {what}: {error}");
                job.commit(Commit::new().warning("LifecycleFailed", &line)).await?;
                lines.push(line);
                failed += 1;
            }
            result => result?,
        }
    }
    lines.truncate(LISTED_MAX);
    let message = if lines.is_empty() && jobs.is_empty() {
        "The rules have nothing to do"
    } else {
        "Applied the rules"
    };
    Ok(Outcome::new(message, json!({"steps": lines, "failed": failed, "jobs": jobs})))
}

/// Queues the move of an object to the cold tier, unless it is queued already.
async fn archive(daemon: &Daemon, step: &Step) -> Result<Option<TaskId>> {
    let (volume, rule) = (step.volume.clone(), step.rule.clone());
    let work = match step.snapshot.clone() {
        Some(snapshot) => TierWork::ArchiveSnapshot { volume, snapshot, rule },
        None => TierWork::Archive { volume, rule: Some(rule) },
    };
    if pending(&daemon.records()).contains(&work) {
        return Ok(None);
    }
    Ok(Some(records::submit(&daemon.control, Work::Tier(work)).await?))
}

/// Takes a step that needs only a request to metad, and returns its description.
async fn take(job: &Job, step: &Step) -> Result<String> {
    let (control, name, rule) = (&job.daemon.control, step.volume.clone(), &step.rule);
    let (commit, kind, text) = match (step.action, step.snapshot.clone()) {
        (Action::Move(tier), _) => {
            let pool =
                records::get::<TierConfig>(control, tier.as_str()).await?.map(|config| config.value.location);
            let pool = pool.unwrap_or_default();
            let text = format!("Moving volume {name} to the {tier} tier (pool {pool}) by rule {rule}");
            let request =
                v1::MoveVolumeRequest { name, pool, request_id: request_id(), ..Default::default() };
            control.call(request, Rpc::move_volume).await?;
            (Commit::new(), "LifecycleMoved", text)
        }
        (Action::Delete, Some(snapshot)) => {
            let name = Some(v1::SnapshotName { volume: name, snapshot });
            control
                .call(v1::DeleteSnapshotRequest { name, request_id: request_id() }, Rpc::delete_snapshot)
                .await?;
            (Commit::new(), "LifecycleDeleted", format!("Deleted snapshot {} by rule {rule}", step.object()))
        }
        (Action::Delete, None) => {
            let text = format!("Moved volume {name} to the trash by rule {rule}");
            let request = v1::DeleteVolumeRequest {
                name,
                with_snapshots: true,
                request_id: request_id(),
                ..Default::default()
            };
            control.call(request, Rpc::delete_volume).await?;
            // Otherwise the rule would delete the volume again as soon as it is restored.
            (
                Commit::new().put(&step.volume_id.to_string(), &AgeReset(job.daemon.now_ms())),
                "LifecycleDeleted",
                text,
            )
        }
    };
    job.commit(commit.event(kind, &text)).await.map(|()| text)
}
