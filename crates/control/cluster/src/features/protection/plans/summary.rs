//! The summary of protection that the cluster's status shows beside its health.

use super::assignments::Targets;
use super::identity::member;
use super::status::{Coverage, coverage};
use crate::core::calls::call::Call;
use crate::registry::View;
use crate::state::MetaState;
use proto::text::{abbreviate, count};
use schema::v1;
use std::collections::BTreeSet;

/// Returns the plans that apply to no guest, although the cluster has some.
fn idle_plans(state: &MetaState) -> Vec<String> {
    let targets = Targets::of(super::all(state).values());
    let guests = super::members::labelled(state).keys();
    let used = BTreeSet::from_iter(guests.filter_map(|guest| Some(&targets.resolve(state, guest)?.1.name)));
    super::all(state).keys().filter(|plan| !used.contains(plan)).cloned().collect()
}

/// Summarizes the guests that the caller sees. `has_alerts` says whether an alert would reach anyone.
pub(crate) fn protection_summary(view: &View, call: &Call, has_alerts: bool) -> v1::ProtectionSummary {
    let state = view.state;
    let mut summary = v1::ProtectionSummary::default();
    for (name, coverage) in coverage(view, call) {
        match coverage {
            Coverage::BackedUp => summary.backed_up += 1,
            Coverage::NotBackedUp => summary.not_backed_up.push(name),
            Coverage::NotNeeded => summary.exempt += 1,
        }
    }
    for (name, &volume) in &state.index().volume_names {
        if call.contains(name)
            && member(state, volume).is_some_and(|row| row.is_unconfirmed && !row.is_former)
        {
            summary.unconfirmed_volumes.push(name.clone());
        }
    }

    let total = summary.backed_up as usize + summary.not_backed_up.len();
    if call.project().is_none() {
        summary.lacks_alerts = !has_alerts;
        if total > 0 || summary.exempt > 0 {
            summary.idle_plans = idle_plans(state);
        }
    }
    summary.text = headline(&summary, total);
    summary.details = details(&summary);
    summary
}

fn headline(summary: &v1::ProtectionSummary, total: usize) -> String {
    let mut parts = vec![match total {
        0 => "no guest needs a backup".to_owned(),
        _ => format!("{} of {} backed up", summary.backed_up, count(total, "guest")),
    }];
    if summary.lacks_alerts {
        parts.push("alerts are not set up".into());
    }
    parts.join("; ")
}

fn details(summary: &v1::ProtectionSummary) -> Vec<String> {
    let lists = [
        ("Not backed up", &summary.not_backed_up),
        ("Plans that cover no guest", &summary.idle_plans),
        ("Volumes that wait for a confirmation to join a guest", &summary.unconfirmed_volumes),
    ];
    let filled = lists.into_iter().filter(|(_, names)| !names.is_empty());
    filled.map(|(title, names)| format!("{title}: {}", abbreviate(names))).collect()
}
