//! The expiry of the certificates of daemons and users, and of API tokens. Also the recovery kit.

use super::nodes::show_log;
use crate::evidence::Evidence;
use crate::report::{Area, Finding, Grade, Rank, Report, Scope};
use errors::health_codes;
use grpc::v1::User;
use proto::text::{approximate_duration, count, format_date, list};
use schema::roles::Role;

const DAY_MS: u64 = 86_400_000;
/// How long before its expiry a credential causes a warning.
const LEAD_MS: u64 = 30 * DAY_MS;
/// A token with at most this lifetime is meant to expire, so it affects neither the status nor the alerts.
const TEMPORARY_MS: u64 = DAY_MS;

pub fn check(evidence: &Evidence, report: &mut Report) {
    let nodes = evidence.sample.nodes.iter().map(|node| node.certificate_expires_ms);
    let metads = evidence.metads.values().map(|metad| metad.info.certificate_expires_ms);
    let daemons: Vec<u64> = nodes.chain(metads).filter(|expires_ms| *expires_ms != 0).collect();
    check_daemons(evidence, report, daemons.iter().copied().max().unwrap_or(0));
    check_locked_out(evidence, report);
    check_users(evidence, report);
    check_tokens(evidence, report);
    check_kit(evidence, report);
    check_taken_over(evidence, report);
    check_https(evidence, report);
    if evidence.is_status && is_leader_far_ahead(evidence) {
        // These were judged by a wrong date, which `CLOCK_SKEW` reports.
        report.findings.retain(|finding| finding.code != health_codes::CERTIFICATE_EXPIRING);
    }

    // The certificate of a silent host may be the reason for its silence, so the area must not count as in order.
    let unseen = evidence.sample.nodes.iter().filter(|sample| sample.certificate_expires_ms == 0);
    let silent = unseen.filter_map(|sample| sample.node.as_ref()).filter(|node| !node.up);
    let silent = Vec::from_iter(silent.map(|node| node.name.as_str()));
    if !silent.is_empty() && !evidence.is_status {
        report.gaps.push(format!("The certificates of the hosts that are down: {}", list(&silent)));
        return;
    }

    let users = evidence.users.iter().map(|user| user.expires_ms).filter(|expires_ms| *expires_ms != 0);
    let tokens = evidence.tokens.iter().filter_map(|token| token.expires_ms);
    if let Some(first) = daemons.iter().copied().chain(users).chain(tokens).min() {
        let kinds =
            [(daemons.len(), "daemon"), (evidence.users.len(), "user"), (evidence.tokens.len(), "token")];
        let kinds =
            Vec::from_iter(kinds.iter().filter(|(number, _)| *number > 0).map(|(n, noun)| count(n, noun)));
        report
            .areas
            .insert(Area::Certificates, format!("{}; the first {}", list(&kinds), when(evidence, first)));
    }
}

/// Returns whether the leader's clock is more than a day ahead of most nodes' clocks.
fn is_leader_far_ahead(evidence: &Evidence) -> bool {
    let reporting = || evidence.sample.nodes.iter().filter(|node| node.reporting);
    2 * reporting().filter(|node| node.clock_offset_ms < -86_400_000).count() > reporting().count()
}

/// Describes an expiry as `expires in 3d 2h` or `expired 5m ago`.
fn when(evidence: &Evidence, expires_ms: u64) -> String {
    let distance = approximate_duration(expires_ms.abs_diff(evidence.now_ms) / 1000);
    if expires_ms > evidence.now_ms {
        format!("expires in {distance}")
    } else {
        format!("expired {distance} ago")
    }
}

/// Returns a finding if `subject` expires within `lead_ms`.
fn expiring(evidence: &Evidence, subject: &str, expires_ms: u64, lead_ms: u64) -> Option<Finding> {
    let summary = format!("{subject} {}", when(evidence, expires_ms));
    (expires_ms != 0 && expires_ms <= evidence.now_ms.saturating_add(lead_ms))
        .then(|| Finding::new(Area::Certificates, health_codes::CERTIFICATE_EXPIRING, summary))
}

/// `latest_ms` is the latest expiry of any daemon's certificate.
fn check_daemons(evidence: &Evidence, report: &mut Report, latest_ms: u64) {
    const CAUSE: &str =
        "the daemon has been unable to renew it, often because its state_dir is full or read-only";
    const REMEDY: &str =
        "remove the obstacle that its log names, and the daemon renews the certificate within seconds";
    report.refine(&[health_codes::CERTIFICATE_EXPIRING], |finding| {
        let Scope::Node(node) = finding.scope else { return finding };
        show_log(evidence, finding.cause(CAUSE).remedy(REMEDY), &evidence.node_name(node))
    });
    // The lifetime is configurable, and only the leader knows it. A daemon that renews has two thirds of it left.
    let lead_ms = LEAD_MS.min(latest_ms.saturating_sub(evidence.now_ms) / 3);
    let asked =
        evidence.metads.iter().map(|(id, one)| (id, &one.info.address, one.info.certificate_expires_ms));
    let reported = evidence.sample.metads.iter().filter_map(|one| {
        let metad = one.metad.as_ref().filter(|metad| one.up && !evidence.metads.contains_key(&metad.id))?;
        Some((&metad.id, &metad.address, one.certificate_expires_ms))
    });
    for (id, address, expires_ms) in asked.chain(reported) {
        let name = evidence.metad_name(*id);
        let subject = match evidence.metads.get(id) {
            Some(metad) if !evidence.has_leader() => format!("The certificate of {}", metad.info.label()),
            _ => format!("The certificate of metadata server {id} on {name} at {address}"),
        };
        let severity = if expires_ms <= evidence.now_ms { Grade::Error } else { Grade::Warning };
        report.findings.extend(expiring(evidence, &subject, expires_ms, lead_ms).map(|finding| {
            finding
                .graded(severity)
                .about(Rank::Independent, Scope::Metad(*id))
                .cause(CAUSE)
                .remedy(REMEDY)
                .next_on(name, "journalctl --unit metad --lines 50")
        }));
    }
}

/// Reports the nodes that are down because the leader refuses their expired certificates.
fn check_locked_out(evidence: &Evidence, report: &mut Report) {
    for sample in &evidence.sample.nodes {
        let Some(node) = sample.node.as_ref().filter(|node| !node.up) else { continue };
        let name = &node.name;
        let subject = format!("Host {name} cannot connect, because its certificate");
        let Some(finding) = expiring(evidence, &subject, sample.certificate_expires_ms, 0) else { continue };

        let remedy = format!(
            "if today is {}, create a token, and run `blockctl cluster join TOKEN` on {name}, which keeps its \
             data; otherwise correct the clocks",
            format_date(evidence.now_ms - evidence.now_ms % DAY_MS)
        );
        let finding = finding
            .error()
            .about(Rank::Node, Scope::Node(node.id))
            .cause(
                "it was off or cut off for too long to renew the certificate, or the leader's date is wrong",
            )
            .remedy(remedy)
            .next("blockctl host add");
        report.findings.push(finding);
    }
}

fn check_users(evidence: &Evidence, report: &mut Report) {
    let renew = |finding: Finding, name: &str| {
        finding
            .object(format!("user {name}"))
            .remedy(format!("issue a new one and give it to the client, or run blockctl user delete {name}"))
            .next(format!("blockctl user create {name} --replace --output {name}"))
    };
    let not_renewed = |ms| {
        format!(
            "it was issued until {}, and users' certificates are not renewed automatically",
            format_date(ms)
        )
    };
    for user in &evidence.users {
        let subject = format!("The certificate of user {}", user.name);
        let outdated = || {
            let summary = format!("{subject} is from an authority that has been or is being replaced");
            user.outdated
                .then(|| Finding::new(Area::Certificates, health_codes::CERTIFICATE_EXPIRING, summary))
        };
        let finding = expiring(evidence, &subject, user.expires_ms, LEAD_MS);
        let finding = finding.map(|finding| finding.cause(not_renewed(user.expires_ms))).or_else(outdated);
        report.findings.extend(finding.map(|finding| protect_guests(renew(finding, &user.name), user)));
    }
    let own = evidence
        .own_certificate
        .iter()
        .filter(|(name, _)| evidence.users.iter().all(|user| user.name != *name));
    for (name, expires_ms) in own {
        let subject = format!("The certificate of user {name}, which this command uses,");
        let Some(mut finding) = expiring(evidence, &subject, *expires_ms, LEAD_MS) else { continue };
        finding = renew(finding.cause(not_renewed(*expires_ms)), name);
        if *expires_ms <= evidence.now_ms {
            finding = finding.error().about(Rank::Access, Scope::AllVolumes);
            finding.next_host = Some("a host of the cluster".into());
        }
        report.findings.push(finding);
    }
}

/// A new certificate revokes the old one at once. If guests depend on that, the next command must not issue it yet.
fn protect_guests(finding: Finding, user: &User) -> Finding {
    let name = &user.name;
    let command = if user.base_role == Role::Provisioner.as_str() {
        format!("blockctl user create {name} --replace --helm")
    } else if user.base_role == Role::Nbd.as_str() {
        format!("blockctl user create {name} --replace --output {name}")
    } else {
        return finding;
    };
    finding
        .remedy(format!("its guests are disconnected until they have the new files, so be ready to install them before you \
             run {command}"))
        .next(format!("{command} --dry-run"))
}

fn check_tokens(evidence: &Evidence, report: &mut Report) {
    for token in &evidence.tokens {
        let (name, Some(expires_ms)) = (&token.name, token.expires_ms) else { continue };
        let lifetime_ms = expires_ms.saturating_sub(token.created_ms);
        if evidence.is_status && lifetime_ms <= TEMPORARY_MS {
            continue;
        }
        // A token that was meant to last a week needs no warning from its first day on.
        let lead_ms = LEAD_MS.min(lifetime_ms / 3);
        let user = if token.user.is_empty() { String::new() } else { format!(" --user {}", token.user) };
        // The API writes a role in a project as `admin:lab`.
        let role = token.role.replace(':', " --project ");
        let hours = lifetime_ms.div_ceil(3_600_000).max(1);
        let ttl = if hours % 24 == 0 { format!("{}d", hours / 24) } else { format!("{hours}h") };
        report.findings.extend(expiring(evidence, &format!("API token {name}"), expires_ms, lead_ms).map(
            |finding| {
                finding
                    .cause(format!(
                        "it was created with a limited lifetime, until {}",
                        format_date(expires_ms)
                    ))
                    .object(format!("token {name}"))
                    .remedy(format!("replace it and update its clients, or run blockctl token revoke {name}"))
                    .next(format!("blockctl token create {name}{user} --role {role} --ttl {ttl} --replace"))
            },
        ));
    }
}

fn check_https(evidence: &Evidence, report: &mut Report) {
    // ACME clients renew a certificate only when `LEAD_MS` is left.
    let finding = expiring(
        evidence,
        "The dashboard's certificate",
        evidence.https_expires_ms.unwrap_or(0),
        LEAD_MS / 3,
    );
    report.findings.extend(finding.map(|finding| {
        finding
            .cause("an administrator has installed it, and the cluster cannot renew it")
            .remedy("install a new one")
            .next("blockctl dashboard set --certificate fullchain.pem --key privkey.pem")
    }));
}

fn check_taken_over(evidence: &Evidence, report: &mut Report) {
    for repository in evidence.repositories.repositories.iter().filter(|listed| listed.awaits_take_over) {
        let name = &repository.name;
        let summary = format!("Repository {name} is read-only, so it gets no new backups");
        let finding = Finding::new(Area::Certificates, health_codes::BACKUP_READ_ONLY, summary)
            .cause("it comes from a recovery kit, and the old site may still be using it")
            .about(Rank::Advice, Scope::Repository(name.clone()))
            .remedy("take it over if that site is gone for good")
            .next(format!("blockctl repository set {name} --take-over"));
        report.findings.push(finding);
    }
}

fn check_kit(evidence: &Evidence, report: &mut Report) {
    let Some(kit) = evidence.repositories.kit.as_ref().filter(|kit| !kit.lacking.is_empty()) else { return };
    let (code, summary) = match kit.saved_ms {
        0 => (health_codes::KIT_NOT_SAVED, "No recovery kit has been saved"),
        _ => (health_codes::KIT_OUTDATED, "The recovery kit is outdated"),
    };
    let finding = Finding::new(Area::Certificates, code, summary.into())
        .cause(format!("after the loss of this site, a recovery would lack {}", list(&kit.lacking)))
        .about(Rank::Advice, Scope::Cluster)
        .remedy("save a kit, and keep it at another site")
        .next("blockctl kit save FILE");
    report.findings.push(finding);
}
