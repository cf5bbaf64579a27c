//! Carries out what the lifecycle rules ask for. The metad leader evaluates them.

use crate::tiers::pending::pending;
use crate::{Daemon, Job, Outcome, Result, volumes};
use client::backup_rows::{self, Commit};
use client::control::{Rpc, request_id};
use grpc::v1::{self, EventKind};
use protection_rules::tiers::evaluation::Step;
use protection_rules::tiers::{Action, Tier};
use proto::JobId;
use schema::rows::task_work::Work;
use schema::rows::{ArchiveSnapshotWork, ArchiveWork, LifecycleResult, TierConfig};

/// The most steps that a task's result lists. It must fit into a row.
const LISTED_MAX: usize = 500;

/// Returns what the enabled rules ask for now, or what only `rule` does.
pub async fn plan(daemon: &Daemon, rule: Option<&str>) -> Result<Vec<Step>> {
    let request = v1::PlanLifecycleRequest { rule: rule.map(String::from), later_ms: 0 };
    let steps = daemon.control.call(request, Rpc::plan_lifecycle).await?.steps;
    Ok(steps.into_iter().filter_map(Step::from_api).collect())
}

pub async fn run(job: &Job) -> Result<Outcome> {
    let daemon = &*job.daemon;
    job.step("applying the rules");
    let mut lines = Vec::new();
    let mut jobs = Vec::new();
    let mut failed = 0;
    for step in plan(daemon, None).await? {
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
                job.commit(Commit::new().warning(EventKind::LifecycleFailed, &line)).await?;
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
    Ok(Outcome::new(message, &LifecycleResult { steps: lines, failed, jobs }))
}

/// Queues the move of an object to the cold tier, unless it is queued already.
async fn archive(daemon: &Daemon, step: &Step) -> Result<Option<JobId>> {
    let volume = step.volume.clone();
    let rule = step.rule.clone();
    let work = match step.snapshot.clone() {
        Some(snapshot) => Work::ArchiveSnapshot(ArchiveSnapshotWork { volume, snapshot, rule }),
        None => Work::Archive(ArchiveWork { volume, rule: Some(rule) }),
    };
    if pending(&daemon.state()).contains(&work) {
        return Ok(None);
    }
    Ok(Commit::new().submit(&daemon.control, &work).await?.pop().map(JobId))
}

/// Takes a step that needs only a request to metad, and returns its description.
async fn take(job: &Job, step: &Step) -> Result<String> {
    let control = &job.daemon.control;
    let name = step.volume.clone();
    let rule = &step.rule;

    let (kind, text) = match (step.action, step.snapshot.clone()) {
        (Action::Move(tier), _) => {
            let pool = backup_rows::get::<TierConfig>(control, tier.as_str())
                .await?
                .map(|config| config.value.location);
            let pool = pool.unwrap_or_default();
            let text = format!("Moving volume {name} to the {tier} tier (pool {pool}) by rule {rule}");
            volumes::start_move(&job.daemon, name, pool).await?;
            (EventKind::LifecycleMoved, text)
        }
        (Action::Delete, snapshot) => {
            let request = v1::DeleteByRuleRequest {
                rule: rule.clone(),
                object: step.object(),
                request_id: request_id(),
            };
            control.call(request, Rpc::delete_by_rule).await?;
            let text = match snapshot {
                Some(_) => format!("Deleted snapshot {} by rule {rule}", step.object()),
                None => format!("Moved volume {name} to the trash by rule {rule}"),
            };
            (EventKind::LifecycleDeleted, text)
        }
    };
    job.commit(Commit::new().event(kind, &text)).await.map(|()| text)
}
