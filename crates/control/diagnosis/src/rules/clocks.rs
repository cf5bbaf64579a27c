//! Compares the clocks of all hosts. The majority is taken to be right, even if the leader is not part of it.

use crate::evidence::Evidence;
use crate::report::{Area, Finding, Rank, Report, Scope};
use errors::health_codes;
use proto::text::{approximate_duration, count, list, text_if};
use std::collections::BTreeMap;

/// The largest tolerated difference. NTP achieves milliseconds, but the measurement includes the delay of a message.
const TOLERANCE_MS: u64 = 5000;

#[derive(Clone, Copy)]
struct Clock {
    /// How far the clock is ahead of this host's.
    offset_ms: i64,
    uncertainty_ms: u64,
}

impl Clock {
    fn agrees_with(self, other: Clock) -> bool {
        self.offset_ms.abs_diff(other.offset_ms) <= TOLERANCE_MS + self.uncertainty_ms + other.uncertainty_ms
    }
}

/// Returns the clocks by host name. A metad has the name of its host's node, so each host has one vote.
fn clocks(evidence: &Evidence) -> BTreeMap<String, Clock> {
    let of_metad = |id: u64| {
        let metad = evidence.metads.get(&id)?;
        Some(Clock { offset_ms: metad.clock_offset_ms, uncertainty_ms: metad.round_trip_ms / 2 })
    };
    let mut clocks = BTreeMap::new();
    if let Some(leader) = evidence.leader().and_then(|leader| of_metad(leader.id)) {
        // A date can be so wrong that the host's node cannot connect. Its voter still uses older connections.
        for sample in &evidence.sample.metads {
            if let (Some(metad), Some(offset_ms)) = (&sample.metad, sample.clock_offset_ms) {
                let clock = Clock { offset_ms: leader.offset_ms.saturating_add(offset_ms), ..leader };
                clocks.insert(metad.name.clone(), clock);
            }
        }
        for sample in evidence.sample.nodes.iter().filter(|sample| sample.reporting) {
            let clock =
                Clock { offset_ms: leader.offset_ms.saturating_add(sample.clock_offset_ms), ..leader };
            clocks.extend(sample.node.as_ref().map(|node| (node.name.clone(), clock)));
        }
    }
    clocks.extend(evidence.metads.keys().filter_map(|id| Some((evidence.metad_name(*id), of_metad(*id)?))));
    clocks
}

/// Returns the metad of a host whose date is past the end of the leader's certificate, so that it cannot connect.
fn locked_out_metad(evidence: &Evidence, host: &str, clock: Clock) -> Option<u64> {
    let expires_ms = evidence.leader()?.certificate_expires_ms;
    let metad = evidence.sample.status.as_ref()?.metads.iter().find(|metad| metad.name == host)?;
    (evidence.now_ms.saturating_add_signed(clock.offset_ms) > expires_ms).then_some(metad.id)
}

/// Describes an offset as `10m ahead of` or `10m behind`.
fn describe(offset_ms: i64) -> String {
    let seconds = offset_ms.unsigned_abs().saturating_add(500) / 1000;
    format!("{} {}", approximate_duration(seconds), if offset_ms > 0 { "ahead of" } else { "behind" })
}

pub fn check(evidence: &Evidence, report: &mut Report) {
    let clocks = clocks(evidence);
    let votes = |clock: &Clock| clocks.values().filter(|other| clock.agrees_with(**other)).count();
    let mut sorted: Vec<Clock> = clocks.values().copied().collect();
    sorted.sort_by_key(|clock| clock.offset_ms);
    // If a majority agrees, the median belongs to it.
    let [first, .., last] = sorted[..] else {
        let is_alone = evidence.has_leader() && evidence.nodes().count() <= 1;
        return report.areas.extend(is_alone.then(|| (Area::Clocks, "there is only one host".into())));
    };
    let reference = sorted[sorted.len() / 2];
    let spread_ms = last.offset_ms.abs_diff(first.offset_ms);
    let spread =
        if spread_ms < 1000 { format!("{spread_ms} ms") } else { approximate_duration(spread_ms / 1000) };
    report.areas.insert(Area::Clocks, format!("{} within {spread}", count(clocks.len(), "host")));
    if votes(&reference) == clocks.len() {
        return;
    }

    let plan = "plans and lifecycle rules pause if the leader's clock is off by more than a minute";
    let finding = |summary| Finding::new(Area::Clocks, health_codes::CLOCK_SKEW, summary).plan(plan);
    if votes(&reference) * 2 <= clocks.len() {
        let each =
            clocks.iter().map(|(name, clock)| format!("{name} is {} this host", describe(clock.offset_ms)));
        let finding = finding(format!("The hosts' clocks differ by {spread}, and no majority agrees"))
            .cause(list(&Vec::from_iter(each)))
            .remedy("synchronize all clocks with NTP");
        return report.findings.push(finding.next_on("each host", "timedatectl set-ntp true"));
    }
    let leader = evidence.leader().map(|leader| evidence.metad_name(leader.id));
    for (name, clock) in clocks.iter().filter(|(_, clock)| !clock.agrees_with(reference)) {
        let offset = describe(clock.offset_ms.saturating_sub(reference.offset_ms));
        let role = text_if(leader.as_ref() == Some(name), " (the cluster leader)");
        let finding = finding(format!("The clock of {name}{role} is {offset} the other hosts' clocks"))
            .cause(format!(
                "{} of {} hosts agree, so {name} is not synchronized",
                votes(&reference),
                clocks.len()
            ))
            .remedy("synchronize it with NTP; data is safe, but schedules and certificates need the time");
        let finding = match locked_out_metad(evidence, name, *clock) {
            Some(id) => finding.about(Rank::Impairment, Scope::Metad(id)),
            None => finding,
        };
        report.findings.push(finding.object(name).next_on(name, "timedatectl set-ntp true"));
    }
}
