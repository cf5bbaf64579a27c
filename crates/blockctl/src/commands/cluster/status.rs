//! `blockctl status`.

use crate::doctor::{self, render};
use crate::output::figures::usable_text;
use crate::prelude::*;
use crate::watch;
use std::collections::BTreeSet;

/// How long to wait for the usable capacity. The status is shown without it after that, or if metad is too old.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Shows the status once, or follows it with `watch`. With `details`, each problem is described in full.
pub async fn run(context: &Context, watch: bool, details: bool) -> Result<Output> {
    let describe = async |control: &Control, status: v1::ClusterStatus| {
        let capacity = tokio::time::timeout(SAMPLE_TIMEOUT, fetch_capacity(control)).await.ok().flatten();
        Ok(Output::new("cluster.status/2", json::of(&status), to_text(&status, capacity.as_ref(), details)))
    };
    match watch::follow(context, watch, Rpc::watch_status, Rpc::status, v1::StatusRequest {}, describe).await
    {
        // In JSON, scripts rely on the error.
        Err(error) if error.code == ErrorCode::NO_QUORUM && context.format == Format::Table => {
            without_quorum(context).await.ok_or(error)
        }
        result => result,
    }
}

/// Diagnoses the cluster from the daemons that respond. Returns `None` if a leader has appeared meanwhile.
async fn without_quorum(context: &Context) -> Option<Output> {
    let evidence =
        doctor::gather(context, None, false).await.ok().filter(|all| all.leader_error.is_some())?;
    let findings = diagnosis::diagnose(&evidence).findings;
    let briefing = render::briefing(Some(&v1::Impact::without_quorum()), &findings)?;

    // There are no figures to show, and the details name the hosts to start.
    let text = format!("{briefing}\n\n{}\n{}", health_name(v1::Health::Err), render::problems(&findings));
    Some(Output { exit: exit::UNREACHABLE, ..Output::message("cluster.status/2", text) })
}

/// Returns `None` for the members of a project, whose request for a sample would be a denial in the audit log.
async fn fetch_capacity(control: &Control) -> Option<v1::CapacitySummary> {
    // Only a certificate can confine the caller. metad describes its key file to exactly the roles that may have samples.
    if control.tls().is_some() {
        control.call(v1::MetadRequest::default(), Rpc::metad).await.ok()?.keys?;
    }
    control.call(v1::SampleRequest {}, Rpc::sample).await.ok()?.capacity
}

fn health_name(health: v1::Health) -> &'static str {
    if health == v1::Health::Unspecified { "HEALTH_UNKNOWN" } else { health.as_str_name() }
}

fn resync_text(status: &v1::ClusterStatus) -> String {
    let left = format_size(status.resync_left);
    let rate = format_size(status.resync_rate);
    let resync =
        v1::ResyncProgress { left_bytes: status.resync_left, rate: status.resync_rate, ..Default::default() };
    let Some(seconds) = resync.seconds_left() else { return format!("{left} remaining, {rate}/s") };
    let pace = status.rebuild_pace();
    let share = status.rebuild_share_percent;
    let pace = text_if(share > 0, format!(" (pace {pace}: copying {share} % of the time)"));
    format!("{left} remaining, {rate}/s, about {} left{pace}", approximate_duration(seconds))
}

/// Formats the lines above the figures: the health if all is well, and otherwise the bad news.
fn head(status: &v1::ClusterStatus, has_details: bool) -> String {
    let health = health_name(status.health());
    let Some(briefing) = render::briefing(status.impact.as_ref(), &status.problems) else {
        return format!("{health}\n");
    };
    if has_details {
        return format!("{briefing}\n\n{health}\n{}", render::problems(&status.problems));
    }

    let codes = BTreeSet::from_iter(status.problems.iter().map(|problem| problem.code.as_str()));
    let folded = details(&[
        ("Also", render::further_causes(&status.problems)),
        ("Health", format!("{health} ({})", list(&Vec::from_iter(codes)))),
        ("Details", "blockctl status --details".into()),
    ]);
    format!("{briefing}\n\n{folded}\n")
}

fn to_text(status: &v1::ClusterStatus, capacity: Option<&v1::CapacitySummary>, has_details: bool) -> String {
    let text = localize(&head(status, has_details));
    let leader = status.metad.as_ref().map_or(0, |metad| metad.leader);
    let hosts = |voter| {
        let name = |m: &v1::EnrolledMetad| format!("{}{}", m.name, text_if(m.id == leader, " (leader)"));
        list(&Vec::from_iter(status.metads.iter().filter(|m| m.voter == voter).map(name)))
    };
    let volumes = status.volumes;
    let unhealthy = status.volumes_unhealthy;
    let survives = if status.survives_one_node { "can" } else { "cannot" };
    let protection = status.protection.clone().unwrap_or_default();
    let details = details(&[
        ("Protection", protection.text),
        ("Cluster", format!("{} ({})", status.name, hex::encode(&status.cluster))),
        ("Redundancy", format!("{survives} survive the loss of one host")),
        ("Metadata", hosts(true)),
        ("Spares", hosts(false)),
        ("Hosts", format!("{} of {} up", status.nodes_up, status.nodes)),
        ("Drives", format!("{} of {} up", status.drives_up, status.drives)),
        ("Raw", format!("{} of {} used", format_size(status.used), format_size(status.capacity))),
        ("Usable", capacity.map(usable_text).unwrap_or_default()),
        (
            "Volumes",
            format!("{volumes} ({unhealthy} unhealthy), {} provisioned", format_size(status.provisioned)),
        ),
        ("Resync", text_if(status.resync_left > 0, resync_text(status))),
    ]);
    let mut lines = vec![text, details];
    if !protection.details.is_empty() {
        lines.push(format!(
            "\n{}\nFor each guest's state, run: blockctl timeline",
            protection.details.join("\n")
        ));
    }
    lines.join("\n")
}
