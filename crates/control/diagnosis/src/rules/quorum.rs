//! The metads' quorum, and the daemons' versions.

use crate::evidence::{Evidence, host_of, is_refused};
use crate::report::{Area, Finding, Rank, Report, Scope};
use errors::{Failure, health_codes};
use grpc::v1::{BlockdStatus, MetadMember};
use proto::text::{count, list};
use std::collections::BTreeMap;

/// A blockd that has had a response from metad within this time still has a leader.
const SERVED_WITHIN_MS: u64 = 1000;

pub fn check(evidence: &Evidence, report: &mut Report) {
    // Without a leader, the metad with the longest log knows the most recent membership.
    let newest = evidence.metads.values().map(|metad| &metad.info).max_by_key(|info| info.last_log);
    let voters = evidence.leader().or(newest).into_iter().flat_map(|info| &info.members).filter(|m| m.voter);
    let (up, down): (Vec<_>, Vec<_>) = voters.partition(|voter| evidence.metads.contains_key(&voter.id));
    let mut summary = match up.len() + down.len() {
        0 => "no metadata server responds".into(),
        all => format!("{} of {} reachable", up.len(), count(all, "metadata server")),
    };
    if let Some(leader) = evidence.leader() {
        summary += &format!("; {} is the leader", evidence.metad_name(leader.id));
    }
    report.areas.insert(Area::Quorum, summary);

    if let Some(error) = &evidence.leader_error {
        let mut finding = without_leader(evidence, error, up.len(), &down);
        let is_served =
            |local: &&BlockdStatus| !local.metad.is_empty() && local.metad_ago_ms < SERVED_WITHIN_MS;
        if let Some(BlockdStatus { name, metad, .. }) = evidence.local_nodes.iter().find(is_served) {
            finding.cause += &format!(
                "; host {name} still reaches the metadata server at {metad}, so run this command there too"
            );
        }
        let finding =
            finding.plan("nothing can be attached or changed, and a volume that loses a copy waits");
        report.findings.push(finding.error().about(Rank::Quorum, Scope::AllVolumes));
        report
            .gaps
            .push("Everything that only the leader knows, such as the other hosts' links and drives".into());
    } else {
        for voter in down {
            let name = evidence.metad_name(voter.id);
            let reason = reason(evidence, voter);
            report.gaps.push(format!("The clock and certificate of the metadata server on {name}: {reason}"));
            report.refine(&[health_codes::METADATA_SERVER_DOWN], |finding| {
                if finding.scope == Scope::Metad(voter.id) {
                    start(evidence, finding.cause(reason), &[voter])
                } else {
                    finding
                }
            });
        }
    }
    check_versions(evidence, report);
}

fn reason<'a>(evidence: &'a Evidence, metad: &MetadMember) -> &'a str {
    evidence
        .silent_metads
        .get(&metad.address)
        .map_or("another metadata server responds there", String::as_str)
}

/// Sets the command that brings back metads which do not respond.
fn start(evidence: &Evidence, finding: Finding, down: &[&MetadMember]) -> Finding {
    if evidence.is_dev {
        let names: Vec<String> = down.iter().map(|metad| format!("m{}", metad.id)).collect();
        return finding.next(format!("blockctl dev start {}", names.join(" ")));
    }
    let is_host_up = |metad: &MetadMember| {
        is_refused(reason(evidence, metad)) || evidence.node_beside(metad.id).is_some_and(|node| node.up)
    };
    match (down.iter().find(|metad| is_host_up(metad)), down.first()) {
        (Some(stopped), _) => finding.next_on(host_of(&stopped.address), "systemctl start metad"),
        (None, Some(silent)) => finding.next(format!("ping -c 3 {}", host_of(&silent.address))),
        (None, None) => finding,
    }
}

fn without_leader(evidence: &Evidence, error: &Failure, up: usize, down: &[&MetadMember]) -> Finding {
    let all = up + down.len();
    if all == 0 {
        let finding = Finding::new(
            Area::Quorum,
            health_codes::METADATA_UNREACHABLE,
            "No metadata server of a cluster responds".into(),
        );
        let finding = finding.cause(format!("{}: {}", error.message, error.cause)).remedy(&error.fix);
        return finding.next(if evidence.is_dev { "blockctl dev up" } else { "systemctl status metad" });
    }
    if up > down.len() {
        let summary = format!(
            "The metadata servers have no leader that responds, although {up} of {all} are reachable"
        );
        let states = evidence.metads.values().map(|metad| match metad.info.disk_delay_ms {
            0 => format!("{} is {}", metad.info.label(), metad.info.role()),
            _ => format!("the system disk of {} is slow or hangs", metad.info.label()),
        });
        return Finding::new(Area::Quorum, health_codes::METADATA_NO_QUORUM, summary)
            .cause(list(&Vec::from_iter(states)))
            .remedy(
                "check the network and firewalls between the metadata servers, and their state directories",
            )
            .next("journalctl --unit metad --lines 50");
    }
    let summary = format!(
        "The metadata servers have lost their quorum: {up} of {all} reachable, {} needed",
        all / 2 + 1
    );
    let state = |metad: &&MetadMember| match reason(evidence, metad) {
        reason if is_refused(reason) => format!("{} is not running", metad.label()),
        reason => format!("{} is unreachable ({reason})", metad.label()),
    };
    let finding = Finding::new(Area::Quorum, health_codes::METADATA_NO_QUORUM, summary)
        .cause(down.iter().map(state).collect::<Vec<_>>().join("; "))
        .remedy(
            "start these metadata servers, or repair the network to them; if they are lost for good, see \
             docs/guides/metadata-recovery.md",
        );
    start(evidence, finding, down)
}

/// Only summarizes, because mixed releases are normal during an upgrade. The leader warns of them after an hour.
fn check_versions(evidence: &Evidence, report: &mut Report) {
    let mut releases: BTreeMap<&str, usize> = BTreeMap::new();
    let listed = evidence.versions.iter().flat_map(|all| &all.daemons).map(|daemon| &daemon.version);
    let metads = evidence.metads.values().map(|metad| &metad.info.version);
    let reached = metads.chain(evidence.local_nodes.iter().map(|local| &local.version));
    for version in listed.chain(reached.filter(|_| evidence.versions.is_none())).filter(|v| !v.is_empty()) {
        *releases.entry(version).or_default() += 1;
    }
    let parts =
        Vec::from_iter(releases.iter().map(|(version, n)| format!("{version} on {}", count(n, "daemon"))));
    let level = evidence.versions.as_ref().map(|all| format!("; feature level {}", all.level));
    if !parts.is_empty() {
        report.areas.insert(Area::Versions, list(&parts) + &level.unwrap_or_default());
    }
    report.refine(&[health_codes::CLUSTER_VERSIONS_MIXED], |finding| {
        finding.next("blockctl host list --versions")
    });
}
