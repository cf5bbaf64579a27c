//! The certificate authority: tokens, enrollment, renewal, users and rotation. It runs on the leader.

use super::staleness;
use crate::access::gate;
use crate::access::roster::{Roster, stored};
use crate::access::upstream::normalize;
use crate::driver::Driver;
use crate::raft::fitness::DATE_TOLERANCE_MS;
use crate::rpc::convert::{parse_id, refused, request_id, unexpected};
use crate::rpc::execute::outcome;
use crate::rpc::leadership::{Leadership, members_in};
use crate::rpc::{RpcResult, dry_run, internal};
use cluster::exports::access::NO_KEY;
use cluster::stored::applicant::Daemon;
use cluster::stored::authority_rotate::RotationStep;
use cluster::stored::enrollment::Enrolled;
use cluster::stored::{
    Applicant, AuthorityRotate, Enroll, Enrollment, JoinTokenCreate, MetadApplicant, MetadMove,
    NodeApplicant, User, UserCreate,
};
use cluster::{AdminRefusal, AdminResponse, Op};
use dashboard::login::passwords::Verifier;
use errors::ErrorCode;
use grpc::pki::{Authority, Certificate, Secret, Subject, Token};
use grpc::v1::enrollment_service_server::EnrollmentService;
use grpc::v1::{self, Certificates};
use os::{locked, wall_ms};
use proto::{ClusterId, NodeId, ProcessNumber, PublicKeyId};
use schema::rows::Password;
use schema::rows::credential::Method;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tonic::{Request, Response, Status};

const TOKEN_TTL_DEFAULT_MS: u64 = 60 * 60_000;
/// The longest validity of a token or of a user's certificate: 100 years.
const TTL_MAX_MS: u64 = 36_500 * 24 * 60 * 60_000;

/// A metad counts as down if it has not called `Renew` for this long.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
/// A metad's new address is recorded only when no `Renew` call has come from the old one for this long.
const MOVE_DELAY: Duration = Duration::from_secs(5);

/// The contents of a daemon's latest `Renew` call.
struct Report {
    at: Instant,
    /// The advertised address of a metad.
    address: String,
    authorities: Vec<Vec<u8>>,
    expires_ms: u64,
    dashboard: String,
    web_certificate_expires_ms: Option<u64>,
}

type Reports = BTreeMap<Subject, Report>;

/// Issues certificates and changes who has access. Clones share their state.
#[derive(Clone)]
pub struct Issuer {
    driver: Driver,
    leadership: Leadership,
    /// The validity of a daemon's certificate.
    pub lifetime: Duration,
    pub verifier: Verifier,
    reports: Arc<Mutex<Reports>>,
}

impl Issuer {
    pub fn new(driver: Driver, leadership: Leadership, lifetime: Duration) -> Issuer {
        Issuer { driver, leadership, lifetime, verifier: Verifier::default(), reports: Arc::default() }
    }

    /// Confirms leadership and returns the current roster.
    pub async fn roster(&self) -> Result<Arc<Roster>, Status> {
        self.leadership.confirm().await?;
        Ok(self.driver.roster())
    }

    /// Commits a change. `id` is the request id and may be empty. A dry run ends here.
    pub async fn apply(&self, id: &[u8], op: impl Into<Op>) -> Result<AdminResponse, Status> {
        self.leadership.confirm().await?;
        let id = request_id(id)?;
        outcome(&self.leadership, self.driver.submit(dry_run::current(), id, op.into()).await?)
    }

    /// Fails unless the validity of a certificate may be counted from `now`, a reading of this host's clock.
    async fn check_date(&self, now: SystemTime) -> Result<(), Status> {
        let cluster_ms = self.driver.read_with_time(|_, cluster_ms| cluster_ms).await?;
        check_date(now, cluster_ms, self.leadership.is_date_ahead())
    }

    fn voters(&self) -> Vec<v1::MetadMember> {
        let voters = members_in(&self.leadership.metrics()).into_iter().filter(|member| member.voter);
        voters.map(|voter| v1::MetadMember { matched: None, ..voter }).collect()
    }

    pub async fn list_metads(&self) -> Result<v1::Metads, Status> {
        Ok(v1::Metads { metads: self.enrolled(&*self.roster().await?) })
    }

    /// Returns the voters and the standbys.
    pub fn enrolled(&self, roster: &Roster) -> Vec<v1::EnrolledMetad> {
        let voters = self.voters();
        let metads = roster.access.metads().iter().map(|(&id, metad)| {
            let voter = voters.iter().any(|voter| voter.id == id);
            v1::EnrolledMetad {
                id,
                name: metad.name.clone(),
                address: metad.address.clone(),
                voter,
                leaving: metad.departure.is_some(),
            }
        });
        metads.collect()
    }

    /// Adds the contents of a metad's latest `Renew` call.
    pub fn sample_of(&self, metad: v1::EnrolledMetad) -> v1::MetadSample {
        let clock_offset_ms = self.leadership.clock_offset_ms(metad.id);
        let reports = locked(&self.reports);
        let report = reports.get(&Subject::Metad(metad.id));
        v1::MetadSample {
            metad: Some(metad),
            up: report.is_some_and(|report| report.at.elapsed() < CONTACT_TIMEOUT),
            dashboard: report.map(|report| report.dashboard.clone()).unwrap_or_default(),
            certificate_expires_ms: report.map_or(0, |report| report.expires_ms),
            clock_offset_ms: clock_offset_ms.filter(|ms| ms.unsigned_abs() > DATE_TOLERANCE_MS),
        }
    }

    /// Returns the warnings about files that are going stale, and that the cluster cannot renew.
    pub fn health(&self, roster: &Roster) -> Vec<v1::HealthCheck> {
        let metads = self.enrolled(roster);
        let users = roster.access.users().iter();
        let mut checks =
            Vec::from_iter(users.filter_map(|(name, user)| staleness::of_addresses(name, user, &metads)));
        let reports = locked(&self.reports);
        checks.extend(metads.iter().filter_map(|metad| {
            let expires_ms = reports.get(&Subject::Metad(metad.id))?.web_certificate_expires_ms?;
            staleness::of_web_certificate(metad, expires_ms, wall_ms())
        }));
        checks
    }

    pub async fn create_token(&self, request: v1::TokenRequest) -> Result<v1::TokenResponse, Status> {
        let ttl_ms = if request.ttl_ms == 0 { TOKEN_TTL_DEFAULT_MS } else { request.ttl_ms.min(TTL_MAX_MS) };
        let secret = Secret::generate();
        let node_only = request.node_only;
        let expires_ms = wall_ms() + ttl_ms;
        self.apply(&[], JoinTokenCreate { hash: secret.hash().0.to_vec(), ttl_ms, node_only }).await?;
        let authority = self.driver.roster().signing()?.certificate.fingerprint();
        let metads = self.voters().into_iter().map(|voter| voter.address).collect();
        Ok(v1::TokenResponse {
            token: Token { metads, authority, secret, node_only }.to_string(),
            expires_ms,
        })
    }

    pub async fn create_user(&self, request: v1::CreateUserRequest) -> Result<Certificates, Status> {
        let v1::CreateUserRequest { name, role, public_key, ttl_ms, replace, request_id } = request;
        cluster::core::commands::validate::check_name(&name).map_err(|refusal| refused(&refusal))?;
        let role = role.parse::<schema::roles::Rights>().map_err(Status::invalid_argument)?;
        let now_ms = wall_ms();
        let expires_ms = now_ms + ttl_ms.min(TTL_MAX_MS);
        let expires = SystemTime::UNIX_EPOCH + Duration::from_millis(expires_ms);
        let roster = self.roster().await?;
        self.check_date(SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms)).await?;
        let certificates = roster.issue(Subject::User(name.clone()), &public_key, &[], expires)?;
        let issuer = PublicKeyId(roster.newest()?.certificate.key_id());
        let voters = self.enrolled(&roster).into_iter().filter(|metad| metad.voter);
        let endpoints = voters.map(|metad| metad.address).collect();
        let user =
            User { role, key: PublicKeyId(grpc::pki::key_id(&public_key)), issuer, expires_ms, endpoints };
        self.apply(&request_id, UserCreate { name, user, replace }).await?;
        Ok(certificates)
    }

    pub async fn list_users(&self) -> Result<v1::Users, Status> {
        let roster = self.roster().await?;
        Self::users_in(&roster)
    }

    pub fn users_in(roster: &Roster) -> Result<v1::Users, Status> {
        let newest = PublicKeyId(roster.newest()?.certificate.key_id());
        let users = roster.access.users().iter().map(|(name, user)| v1::User {
            name: name.clone(),
            role: user.role.to_string(),
            base_role: user.role.role.as_str().into(),
            project: user.role.project.clone(),
            expires_ms: user.expires_ms,
            outdated: user.key != NO_KEY && user.issuer != newest,
            login: i32::from(match roster.access.login_method(name) {
                None => v1::LoginMethod::Unspecified,
                Some(Method::Invitation(_)) => v1::LoginMethod::Invited,
                Some(Method::Password(Password { totp: None, .. })) => v1::LoginMethod::Password,
                Some(Method::Password(_)) => v1::LoginMethod::PasswordAndTotp,
                Some(Method::Subject(_)) => v1::LoginMethod::Oidc,
            }),
            tokens: roster.tokens_of(name),
        });
        Ok(v1::Users { users: users.collect() })
    }

    /// Takes a step of a rotation. Without `skip_down`, refuses one that would lock a daemon out.
    pub async fn rotate(
        &self,
        step: v1::RotationStep,
        skip_down: bool,
    ) -> Result<v1::RotateCaResponse, Status> {
        let roster = self.roster().await?;
        let cluster = roster.cluster.ok_or_else(|| refused(&AdminRefusal::NoCluster))?;
        if !skip_down {
            self.check_rotation(&roster, step)?;
        }
        let rotation_step = match step {
            v1::RotationStep::Unspecified => None,
            v1::RotationStep::Trust => {
                Some(RotationStep::Trust(stored(&Authority::create(cluster).map_err(internal)?)))
            }
            v1::RotationStep::Sign => Some(RotationStep::Sign(())),
            v1::RotationStep::Retire => Some(RotationStep::Retire(())),
        };
        if rotation_step.is_some() {
            self.apply(&[], AuthorityRotate { rotation_step }).await?;
        }
        let roster = self.driver.roster();
        let fingerprint = roster.newest()?.certificate.fingerprint().to_string();
        Ok(v1::RotateCaResponse { behind: self.daemons_behind(&roster)?, fingerprint })
    }

    /// Fails if `step` continues a rotation whose previous step some daemons have not followed.
    fn check_rotation(&self, roster: &Roster, step: v1::RotationStep) -> Result<(), Status> {
        let [old, _] = roster.access.authorities() else { return Ok(()) };
        let has_switched = roster.access.signing_authority() != Some(old);
        let next = if has_switched { v1::RotationStep::Retire } else { v1::RotationStep::Sign };
        let behind = self.daemons_behind(roster)?;
        // Any other step has no effect, as with a retry.
        if step != next || behind.is_empty() {
            return Ok(());
        }
        let message = "the rotation is waiting for some daemons";
        let cause = format!("no confirmation from {}", behind.join(", "));
        let fix = "start or remove them and try again, or add --skip-down";
        Err(crate::access::refuse(ErrorCode::ROTATION_WAITING, [message, &cause, fix]))
    }

    /// Names the daemons that are not known to use the current authorities.
    fn daemons_behind(&self, roster: &Roster) -> Result<Vec<String>, Status> {
        // A daemon receives its certificate together with the list, which starts with the issuer.
        let expected = roster.trusted(roster.signing()?);
        let metads = roster
            .access
            .metads()
            .iter()
            .map(|(id, m)| (Subject::Metad(*id), format!("metadata server {id} on {}", m.name)));
        let nodes = roster.nodes.iter().filter(|(_, (_, key))| *key != 0);
        let daemons = metads.chain(nodes.map(|(id, (name, _))| (Subject::Node(*id), format!("host {name}"))));
        let reports = locked(&self.reports);
        let behind = daemons
            .filter(|(daemon, _)| reports.get(daemon).is_none_or(|report| report.authorities != expected))
            .map(|(_, name)| name);
        Ok(behind.collect())
    }
}

/// Returns whether a certificate should be replaced because of its age: after a third of its lifetime, or if a
/// wrong clock has made it last far too long. While the clock is not `steady`, its age is unknown.
fn is_due(expires: SystemTime, now: SystemTime, lifetime: Duration, steady: bool) -> bool {
    let remaining = expires.duration_since(now).unwrap_or_default();
    steady && !(lifetime * 2 / 3..=lifetime * 2).contains(&remaining)
}

/// Fails if the voters or the nodes, whose date is `cluster_ms`, contradict the leader's date `now`.
fn check_date(now: SystemTime, cluster_ms: u64, is_ahead_of_voters: bool) -> Result<(), Status> {
    let latest = SystemTime::UNIX_EPOCH + Duration::from_millis(cluster_ms.saturating_add(DATE_TOLERANCE_MS));
    if now <= latest && !is_ahead_of_voters {
        return Ok(());
    }
    let message = "the cluster leader cannot issue a certificate";
    let cause = "its date is more than an hour ahead of the other hosts' dates";
    let fix = "correct the clock that `blockctl doctor` names, and try again";
    Err(crate::access::refuse(ErrorCode::LEADER_DATE_AHEAD, [message, cause, fix]))
}

fn applicant(request: &v1::EnrollRequest) -> Result<Applicant, Status> {
    let v1::EnrollRequest { name, address, zone, .. } = request.clone();
    if !os::config::is_endpoint(&address) {
        return Err(Status::invalid_argument(format!("the address \"{address}\" is not host:port")));
    }
    let id = Some(request.id).filter(|id| *id != 0);
    if request.metad {
        let metad = MetadApplicant { id, name, address, returning: !request.cluster.is_empty() };
        return Ok(Applicant { daemon: Some(Daemon::Metad(metad)) });
    }
    let id = id.map(u32::try_from).transpose().map_err(|_| Status::invalid_argument("invalid host id"))?;
    let node =
        NodeApplicant { id: id.map(NodeId), name, zone, address, process: ProcessNumber(request.process) };
    Ok(Applicant { daemon: Some(Daemon::Node(node)) })
}

#[tonic::async_trait]
impl EnrollmentService for Issuer {
    async fn enroll(&self, request: Request<v1::EnrollRequest>) -> RpcResult<v1::EnrollResponse> {
        let request = request.into_inner();
        self.leadership.check()?;
        let token = Secret(parse_id("secret", &request.secret)?).hash().0;
        let key = grpc::pki::key_id(&request.public_key);
        let roster = self.driver.roster();
        // Anyone can get this far, and must not be able to cause Raft traffic. The command checks again.
        if roster.access.token(&token, key, wall_ms(), 0).is_none() {
            return Err(refused(&AdminRefusal::BadToken));
        }
        if !request.cluster.is_empty() {
            let theirs = ClusterId(u128::from_be_bytes(parse_id("cluster", &request.cluster)?));
            if let Some(ours) = roster.cluster.filter(|ours| *ours != theirs) {
                let message = format!("this host belongs to cluster {:032x}", theirs.0);
                let cause = format!("the join token is for cluster {:032x}", ours.0);
                let fix = "check the token, or the ID that was given to `recovery rebuild-metadata`";
                return Err(crate::access::refuse(ErrorCode::WRONG_CLUSTER, [&message, &cause, fix]));
            }
        }
        let hosts = Vec::from_iter(normalize(&request.hosts));
        let now = SystemTime::now();
        self.check_date(now).await?;
        let expires = now + self.lifetime;
        // A key that cannot be certified must not use the token up.
        roster.issue(Subject::Metad(0), &request.public_key, &hosts, expires)?;
        let op = Enroll { token: token.to_vec(), key: PublicKeyId(key), applicant: applicant(&request)? };
        let output = self.apply(&[], op).await?;
        let subject = match output.get::<Enrollment>().ok().and_then(|enrollment| enrollment.enrolled) {
            Some(Enrolled::Node(id)) => Subject::Node(id),
            Some(Enrolled::Metad(id)) => Subject::Metad(id),
            None => return Err(unexpected(&output)),
        };
        let certificates = self.driver.roster().issue(subject, &request.public_key, &hosts, expires)?;
        Ok(Response::new(v1::EnrollResponse { certificates: Some(certificates), members: self.voters() }))
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> RpcResult<v1::RenewResponse> {
        let request = request.into_inner();
        let peer = gate::peer()?;
        self.leadership.check()?;
        let roster = self.driver.roster();
        let hosts = normalize(&request.hosts);
        if let Subject::Metad(id) = peer.subject {
            let moved = roster.access.metads().get(&id).is_some_and(|row| row.address != request.address);
            // A metad and its clone would otherwise take the address from each other with every call.
            let has_rival = locked(&self.reports)
                .get(&peer.subject)
                .is_some_and(|report| report.address != request.address && report.at.elapsed() < MOVE_DELAY);
            if moved && has_rival {
                return Ok(Response::new(v1::RenewResponse { certificates: None, members: self.voters() }));
            }
            if moved && os::config::is_endpoint(&request.address) {
                self.apply(&[], MetadMove { id, address: request.address.clone() }).await?;
            }
        }
        let current = request.current.unwrap_or_default();
        let old = Certificate::from_der(&current.certificate)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        let authorities = current.authorities.clone();
        let dashboard = request.dashboard;
        let report = Report {
            at: Instant::now(),
            address: request.address,
            authorities,
            expires_ms: old.expires_ms(),
            web_certificate_expires_ms: request.web_certificate_expires_ms,
            dashboard,
        };
        locked(&self.reports).insert(peer.subject.clone(), report);
        let steady = self.driver.read(|state| state.is_clock_steady(wall_ms())).await?;
        let now = SystemTime::now();
        let signing = roster.signing()?;
        let outdated = !old.names_issuer(&signing.certificate) || *old.hosts() != hosts;
        let next = if outdated || is_due(old.expires(), now, self.lifetime, steady) {
            self.check_date(now).await?;
            // A clock that was set back must not shorten the validity.
            let earliest = if steady { now } else { peer.certificate.expires() };
            let expires = earliest.max(now + self.lifetime);
            roster.issue(
                peer.subject.clone(),
                peer.certificate.public_key(),
                &Vec::from_iter(hosts),
                expires,
            )?
        } else {
            Certificates { authorities: roster.trusted(signing), ..current.clone() }
        };
        let certificates = (next != current).then_some(next);
        Ok(Response::new(v1::RenewResponse { certificates, members: self.voters() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_causes_a_renewal_only_while_the_clock_is_steady() {
        let day = Duration::from_secs(86_400);
        let now = SystemTime::now();
        let due = |expires, steady| is_due(expires, now, 30 * day, steady);
        assert!(!due(now + 30 * day, true) && !due(now + 21 * day, true));
        for expires in [now + 19 * day, now - day, now + 400 * day] {
            assert!(due(expires, true) && !due(expires, false));
        }
    }

    #[test]
    fn a_date_ahead_of_the_voters_or_the_nodes_is_refused() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(10 * DATE_TOLERANCE_MS);
        assert!(check_date(now, 9 * DATE_TOLERANCE_MS, false).is_ok());
        assert!(check_date(now, 8 * DATE_TOLERANCE_MS, false).is_err());
        assert!(check_date(now, 10 * DATE_TOLERANCE_MS, true).is_err());
    }
}
