//! The review with which an administrator ends the pause after a restore of the metadata.

use super::context::{BackupContext, invalid};
use super::transaction::Transaction;
use crate::core::calls::call::Result;
use crate::core::calls::lookup::find_volume;
use crate::features::projects;
use crate::features::protection::{plans, rewind};
use errors::health_codes;
use protection_rules::tiers::RuleMeaning;
use proto::VolumeId;
use proto::text::{format_ms, text_if};
use schema::rows::task_work::Work;
use schema::rows::{RepositoryConfig, Rule, Standby, StandbySource};
use schema::v1::{self, EventKind, HoldKind};

fn paused_since_ms(cx: &BackupContext) -> Option<u64> {
    cx.state.recovery().filter(|recovery| recovery.is_paused).map(|recovery| recovery.restored_ms)
}

pub fn warning(cx: &BackupContext) -> Option<v1::HealthCheck> {
    let since_ms = Some(paused_since_ms(cx)?);
    let text = "The metadata was restored, so nothing expires and no standby is updated".to_owned();
    let action = "blockctl recovery review, and then blockctl recovery resume".to_owned();
    Some(v1::HealthCheck {
        since_ms,
        ..v1::HealthCheck::warning(health_codes::DELETIONS_PAUSED, text, action)
    })
}

/// Returns whether only an administrator can end the volume's hold, as after a restore or a drill that has left it behind.
fn is_left_behind(cx: &BackupContext, volume: &v1::VolumeSummary) -> bool {
    let mut works = cx.backups().pending_tasks().map(|task| &task.work);
    match volume.hold.as_ref().map(|hold| hold.kind()) {
        Some(HoldKind::Restoring) => cx.state.job_locking(&volume.name).is_none(),
        Some(HoldKind::Drill) => !works.any(|work| matches!(work, Work::Drill(_))),
        Some(HoldKind::Promoted) => true,
        _ => false,
    }
}

pub fn show_review(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Review> {
    let mut items = Vec::new();
    let mut add = |object: String, effect: &str, command: String| {
        items.push(v1::ReviewItem { object, effect: effect.into(), command });
    };
    let when = |uptime_ms: u64| match uptime_ms.saturating_sub(cx.state.uptime_ms()) / 60_000 {
        0 => "at once".into(),
        minutes => format!("in {}", format_ms(minutes * 60_000)),
    };
    for (id, trashed) in cx.state.trash() {
        let effect = format!("is erased from the trash {}", when(trashed.until_uptime_ms));
        let name = &trashed.volume.name;
        // A restore in place would displace the volume that has taken the name since.
        let copy = text_if(cx.state.volume_named(name).is_some(), " --copy");
        add(format!("volume {name}"), &effect, format!("blockctl restore {name} trash:{id}{copy}"));
    }
    for (name, deadline) in
        projects::expiries(cx.state).filter_map(|(id, at)| Some((&cx.state.volumes().get(&id)?.name, at)))
    {
        add(
            format!("volume {name}"),
            &format!("expires {}", when(deadline)),
            format!("blockctl volume set {name} expires=never"),
        );
    }
    for v1::VolumeSummary { name, hold, .. } in
        cx.volumes().iter().filter(|volume| is_left_behind(cx, volume))
    {
        let effect = match hold.as_ref().map(v1::Hold::kind) {
            Some(HoldKind::Promoted) => "stays on hold, because another site has promoted it",
            _ => "stays on hold, because it may be incomplete",
        };
        add(format!("volume {name}"), effect, format!("blockctl recovery resume --release {name}"));
    }
    for (name, &id) in &cx.state.index().volume_names {
        let effect = match plans::history_lifetime_ms(cx.state, id) {
            0 if rewind::last_minute(cx.state, id).is_none() => continue,
            0 => "is dropped".to_owned(),
            window_ms => format!("expires after {}", format_ms(window_ms)),
        };
        add(
            format!("rewind history of {name}"),
            &effect,
            match plans::plan_of(cx.state, id) {
                Some(plan) => format!("blockctl plan set {} --rewind DURATION", plan.name),
                None => format!(
                    "blockctl plan set NAME --for guest:{} --rewind DURATION",
                    plans::guest_name(cx.state, id)
                ),
            },
        );
    }
    for (name, plan) in plans::all(cx.state) {
        let effect = match (plan.snapshots.is_some(), !plan.backups.is_empty()) {
            (true, true) => "deletes old snapshots and backups",
            (true, false) => "deletes old snapshots",
            (false, true) => "deletes old backups",
            (false, false) => continue,
        };
        add(format!("plan {name}"), effect, format!("blockctl plan list {name}"));
    }
    for (name, repository) in cx.tables.named::<RepositoryConfig>() {
        if let Some(period_ms) = repository.keep_deleted_ms {
            add(
                format!("repository {name}"),
                &format!("deletes the backups of erased volumes after {}", format_ms(period_ms)),
                format!("blockctl repository set {name} --keep-deleted forever"),
            );
        }
    }
    for (name, rule) in cx.tables.named::<Rule>().filter(|(_, rule)| rule.spec.enabled) {
        add(
            format!("lifecycle rule {name}"),
            &rule.spec.describe(),
            format!("blockctl lifecycle rule disable {name}"),
        );
    }
    let standbys = cx.tables.named::<Standby>().map(|(name, _)| name);
    for name in standbys
        .chain(cx.tables.values::<StandbySource>().flat_map(|source| &source.patterns).map(String::as_str))
    {
        add(
            format!("standby {name}"),
            "is overwritten by each new backup",
            format!("blockctl standby remove '{name}'"),
        );
    }
    review_access(cx, add);
    Ok(v1::Review { paused_since_ms: paused_since_ms(cx), items })
}

/// A user, a provider or a token that was removed after the backup is valid again.
fn review_access(cx: &BackupContext, mut add: impl FnMut(String, &str, String)) {
    for name in cx.state.access().users().keys() {
        add(
            format!("user {name}"),
            "has access, even during the pause",
            format!("blockctl user delete {name}"),
        );
    }
    if let Some(provider) = &cx.state.access().site().provider {
        add(
            format!("provider {}", provider.issuer),
            "admits users, even during the pause",
            "blockctl dashboard set --no-oidc".to_owned(),
        );
    }
    for name in cx.state.access().api_tokens().keys() {
        add(
            format!("token {name}"),
            "has access, even during the pause",
            format!("blockctl token revoke {name}"),
        );
    }
}

pub fn resume_cluster<'a>(
    cx: &'a BackupContext,
    request: v1::ResumeClusterRequest,
) -> Result<Transaction<'a>> {
    let mut transaction = Transaction::new(cx).resume();
    for name in &request.release {
        let volume = cx.volume(find_volume(cx.state, name)?);
        if !is_left_behind(cx, &volume) {
            return Err(invalid(
                format!("no ended job has left volume {name} on hold"),
                "blockctl recovery review",
            ));
        }
        transaction = transaction.release(VolumeId(volume.id));
    }
    let resumed = cx.state.is_paused().then(|| "Resumed expiry, lifecycle rules and standbys".to_owned());
    let lines = Vec::from_iter(
        resumed.into_iter().chain(request.release.iter().map(|name| format!("Released volume {name}"))),
    );
    Ok(match lines.is_empty() {
        true => transaction.respond("The cluster is not paused".into()),
        false => transaction.report(EventKind::ClusterResumed, lines.join(". ")),
    })
}
