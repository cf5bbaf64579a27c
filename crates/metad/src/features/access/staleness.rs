//! Warnings about files outside the cluster's control: the addresses of a provisioner, and a metad's web certificate.

use cluster::stored::User;
use errors::health_codes;
use grpc::v1::{EnrolledMetad, Health, HealthCheck, ProblemSubject};
use proto::text::format_date;
use schema::roles::Role;

/// How long before its expiry a web certificate causes a warning. ACME clients renew one when 30 days are left.
const WEB_LEAD_MS: u64 = 10 * 86_400_000;

/// Warns if a provisioner depends on one metad although the cluster does not, or has none left. Its files are a
/// read-only Secret, whereas other clients record new addresses by themselves.
pub(super) fn of_addresses(name: &str, user: &User, metads: &[EnrolledMetad]) -> Option<HealthCheck> {
    if user.role.role != Role::Provisioner || user.endpoints.is_empty() {
        return None;
    }
    // A standby is enough, because it redirects to the leader.
    let known = Vec::from_iter(metads.iter().filter(|metad| user.endpoints.contains(&metad.address)));
    let voters = metads.iter().filter(|metad| metad.voter).count();
    let text = match known.as_slice() {
        [] => format!("The files of user {name} name no current metadata server"),
        [last] if voters > 1 => {
            format!("The files of user {name} name only one current metadata server, on {}", last.name)
        }
        _ => return None,
    };
    Some(HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::CLIENT_ADDRESSES_STALE.into(),
        instance: Some(format!("user {name}")),
        text,
        action: "give the driver new files; see docs/guides/kubernetes.md#replace-the-credential".into(),
        ..Default::default()
    })
}

pub(super) fn of_web_certificate(metad: &EnrolledMetad, expires_ms: u64, now_ms: u64) -> Option<HealthCheck> {
    let host = &metad.name;
    (expires_ms <= now_ms.saturating_add(WEB_LEAD_MS)).then(|| HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::CERTIFICATE_EXPIRING.into(),
        subject: Some(ProblemSubject::of_metad(metad.id)),
        instance: Some(format!("web_certificate of {host}")),
        text: format!(
            "The dashboard's certificate on {host} is valid only until {}",
            format_date(expires_ms)
        ),
        action: format!("replace the files that web_certificate and web_key name in metad.toml on {host}"),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::exports::access::NO_KEY;
    use schema::roles::Rights;

    fn voter(name: &str) -> EnrolledMetad {
        EnrolledMetad { name: name.into(), address: format!("{name}:1"), voter: true, ..Default::default() }
    }

    #[test]
    fn a_provisioner_is_named_before_its_last_address_is_gone() {
        let warns = |role: Role, hosts: &str| {
            let endpoints = vec!["a:1".into(), "b:1".into(), "c:1".into()];
            let user =
                User { role: Rights::cluster(role), key: NO_KEY, issuer: NO_KEY, expires_ms: 0, endpoints };
            of_addresses("k8s", &user, &Vec::from_iter(hosts.split(' ').map(voter))).is_some()
        };
        assert!(!warns(Role::Provisioner, "b c d"));
        assert!(warns(Role::Provisioner, "c d e"));
        assert!(warns(Role::Provisioner, "d"));
        assert!(!warns(Role::Provisioner, "a"), "new files would be no better");
        assert!(!warns(Role::Admin, "d e f"));
    }

    #[test]
    fn a_web_certificate_is_named_once_its_renewal_is_overdue() {
        let day = 86_400_000;
        let warns = |today: u64| of_web_certificate(&voter("a"), 90 * day, today * day).is_some();
        assert_eq!([61, 81, 91].map(warns), [false, true, true]);
    }
}
