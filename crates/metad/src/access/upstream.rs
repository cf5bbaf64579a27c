//! This metad as a client of the leader: it forwards requests from the local socket, and renews its certificate.
//!
//! A standby has no Raft state from which to learn the voters, so their addresses are kept in a file.

use super::gate::{Account, CALLER_HEADER};
use super::roster::{Roster, Standing};
use crate::driver::Driver;
use crate::raft::network::Transport;
use crate::raft::types::MetadId;
use crate::rpc::internal;
use crate::rpc::leadership::Leadership;
use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::response::Response;
use errors::ErrorCode;
use grpc::enroll::{CREDENTIAL_FILE, RENEW_INTERVAL};
use grpc::error::{detail, not_leader};
use grpc::pki::{Certificate, Credential, Key, Subject};
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::enrollment_service_client::EnrollmentServiceClient;
use grpc::v1::{MetadMember, RecordAuditRequest, RenewRequest};
use os::locked;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

/// The file that lists the voters. Each line has an id, a space and an address.
const VOTERS_FILE: &str = "voters";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Known {
    voters: BTreeMap<MetadId, String>,
    /// The address that last responded as the leader.
    leader: Option<String>,
    /// Rotates the order of the voters, so that one that hangs does not block every call.
    turn: usize,
    channels: HashMap<String, Channel>,
}

/// The names by which others know this metad.
#[derive(Clone)]
pub struct Advertised {
    /// The gRPC address, as `host:port`.
    pub address: String,
    /// The URL of the dashboard. Empty if there is none.
    pub dashboard: String,
    /// The host names and IP addresses for its certificate, which the dashboard presents to browsers.
    pub hosts: Vec<String>,
    /// The file with the certificate that the dashboard presents instead, if one is configured.
    pub web_certificate: Option<PathBuf>,
}

/// Finds and calls the leader. Clones share their state.
#[derive(Clone)]
pub struct Upstream {
    transport: Transport,
    leadership: Leadership,
    state_dir: PathBuf,
    own: Advertised,
    known: Arc<Mutex<Known>>,
    /// Held while the voters' file is replaced.
    storing: Arc<Mutex<()>>,
}

/// Records the voters in the state directory `dir`.
pub fn store_voters(dir: &Path, voters: &[MetadMember]) -> io::Result<()> {
    let text: String = voters.iter().map(|voter| format!("{} {}\n", voter.id, voter.address)).collect();
    os::reserve::retry(dir, || os::files::replace(dir, VOTERS_FILE, &text))
}

/// Issues the credential of metad `id`, whose own state holds the authority.
pub fn issue_own(
    roster: &Roster,
    id: MetadId,
    key: &Key,
    hosts: &[String],
    lifetime: Duration,
) -> Result<Credential, Status> {
    let hosts = Vec::from_iter(normalize(hosts));
    let expires = SystemTime::now() + lifetime;
    let certificates = roster.issue(Subject::Metad(id), &key.public_key(), &hosts, expires)?;
    grpc::enroll::credential(&certificates, key.clone()).map_err(internal)
}

/// Returns when the certificate in a PEM file expires. The dashboard logs a file that it cannot read.
fn expiry_of(path: &Path) -> Option<u64> {
    Some(Certificate::from_pem(&std::fs::read(path).ok()?).ok()?.expires_ms())
}

/// Returns the redirect in a response, if it is one.
pub fn redirect_in<B>(response: &axum::http::Response<B>) -> Option<Status> {
    Status::from_header_map(response.headers())
        .filter(|s| detail(s).is_some_and(|d| d.error_code() == ErrorCode::NOT_LEADER))
}

impl Upstream {
    pub fn open(
        transport: Transport,
        leadership: Leadership,
        dir: &Path,
        own: Advertised,
    ) -> io::Result<Upstream> {
        let text = os::files::read_optional(&dir.join(VOTERS_FILE))?.unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        let voters = lines.filter_map(|(id, address)| Some((id.parse().ok()?, address.into()))).collect();
        let known = Arc::new(Mutex::new(Known { voters, ..Known::default() }));
        Ok(Upstream { transport, leadership, state_dir: dir.into(), own, known, storing: Arc::default() })
    }

    /// Returns the voters as the leader last reported them.
    pub fn voters(&self) -> Vec<MetadMember> {
        let member = |(id, address)| MetadMember { id, address, voter: true, ..Default::default() };
        locked(&self.known).voters.clone().into_iter().map(member).collect()
    }

    /// Replaces the known voters. They are stored in the background, so that a hanging disk blocks no request.
    pub fn set_voters(&self, voters: &[MetadMember]) {
        let new: BTreeMap<_, _> = voters.iter().map(|voter| (voter.id, voter.address.clone())).collect();
        let mut known = locked(&self.known);
        if new.is_empty() || new == known.voters {
            return;
        }
        known.channels.retain(|address, _| new.values().any(|current| current == address));
        known.voters = new;
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            let _storing = locked(&this.storing);
            if let Err(error) = store_voters(&this.state_dir, &this.voters()) {
                tracing::warn!(%error, "cannot record the active metadata servers' addresses in state_dir");
            }
        });
    }

    /// Returns the leader according to Raft. A metad outside the group is not notified of changes.
    fn raft_leader(&self) -> Option<String> {
        let metrics = self.leadership.metrics();
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
        self.transport.address_of(metrics.current_leader.filter(|_| is_voter)?)
    }

    /// Returns the address to which a client should be redirected.
    pub fn presumed_leader(&self) -> Option<String> {
        self.raft_leader().or_else(|| locked(&self.known).leader.clone())
    }

    /// Returns the addresses to try, the most promising first.
    fn candidates(&self) -> VecDeque<String> {
        let stored = self.leadership.metrics().membership_config;
        let members = stored.voter_ids().filter_map(|id| self.transport.address_of(id));
        let raft_leader = self.raft_leader();
        let mut known = locked(&self.known);
        let mut voters: Vec<String> = known.voters.values().cloned().collect();
        known.turn = (known.turn + 1) % voters.len().max(1);
        voters.rotate_left(known.turn);
        raft_leader.into_iter().chain(known.leader.take()).chain(voters).chain(members).collect()
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut known = locked(&self.known);
        if !known.channels.contains_key(address) {
            known.channels.insert(address.into(), self.transport.channel(address, None).map_err(internal)?);
        }
        Ok(known.channels[address].clone())
    }

    /// Makes `attempt` at each candidate until one is the leader. Fails with a redirect if none is.
    async fn call<T, F>(&self, attempt: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut candidates = self.candidates();
        let mut tried = BTreeSet::new();
        while let Some(address) = candidates.pop_front() {
            if !tried.insert(address.clone()) {
                continue;
            }
            let status = match attempt(self.channel(&address)?).await {
                Ok(response) => {
                    locked(&self.known).leader = Some(address);
                    return Ok(response);
                }
                Err(status) if status.code() == Code::Unavailable => status,
                Err(status) => return Err(status),
            };
            if let Some(leader) = detail(&status).and_then(|d| d.leader).filter(|leader| !leader.is_empty()) {
                candidates.push_front(leader);
            }
        }
        Err(not_leader(None))
    }

    /// Sends a request from the local socket to the leader, in the name of `account`.
    pub async fn forward(&self, mut head: Parts, body: Bytes, account: &Account) -> Result<Response, Status> {
        head.extensions.clear();
        head.headers.insert(CALLER_HEADER, account.to_forwarded().parse().map_err(internal)?);
        self.call(|channel| {
            let body = tonic::body::Body::new(Body::from(body.clone()));
            let request = axum::http::Request::from_parts(head.clone(), body);
            async move {
                let response = channel.oneshot(request).await.map_err(|e| Status::from_error(e.into()))?;
                redirect_in(&response).map_or_else(|| Ok(response.map(Body::new)), Err)
            }
        })
        .await
    }

    /// Asks the leader once to append a record to the audit log.
    pub async fn record_audit(&self, request: &RecordAuditRequest) -> Result<(), Status> {
        let call = self.call(|channel| {
            let request = request.clone();
            async move { ClusterServiceClient::new(channel).record_audit(request).await }
        });
        tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| not_leader(None))?.map(drop)
    }

    /// Stores `credential` and uses it for new connections.
    pub async fn install(&self, credential: Credential) -> Result<(), Status> {
        let tls = self.transport.tls.clone();
        let path = self.state_dir.join(CREDENTIAL_FILE);
        let install = move || credential.save(&path).and_then(|()| tls.replace(credential));
        tokio::task::spawn_blocking(install).await.map_err(internal)?.map_err(internal)?;
        tracing::info!("installed new certificates");
        Ok(())
    }

    /// Asks the leader once for new certificates and for the current voters.
    pub async fn renew(&self) -> Result<(), Status> {
        let credential = self.transport.tls.credential();
        let current = Some(grpc::enroll::certificates_of(&credential));
        let Advertised { address, dashboard, hosts, web_certificate } = self.own.clone();
        let web_certificate_expires_ms = match web_certificate {
            Some(path) => tokio::task::spawn_blocking(move || expiry_of(&path)).await.map_err(internal)?,
            None => None,
        };
        let request = RenewRequest { current, hosts, address, dashboard, web_certificate_expires_ms };
        let call = self.call(|channel| {
            let request = request.clone();
            async move { EnrollmentServiceClient::new(channel).renew(request).await }
        });
        let response =
            tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| not_leader(None))??.into_inner();
        self.set_voters(&response.members);
        match response.certificates {
            Some(new) => {
                self.install(grpc::enroll::credential(&new, credential.key().clone()).map_err(internal)?)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Keeps the certificate current. Never returns.
    pub async fn keep_renewed(self, driver: Driver, lifetime: Duration) {
        let mut logged = String::new();
        loop {
            let problem = match self.renew().await {
                Ok(()) => String::new(),
                Err(_) if self.transport.tls.credential().certificate().expires() < SystemTime::now() => {
                    self.replace_expired(&driver.roster(), lifetime).await.err().unwrap_or_default()
                }
                Err(status) if status.code() == Code::Unavailable => logged.clone(),
                Err(status) => status.message().to_owned(),
            };
            if problem != logged && !problem.is_empty() {
                tracing::error!(problem, "cannot renew this metadata server's certificate");
            }
            logged = problem;
            tokio::time::sleep(os::until_tick(RENEW_INTERVAL)).await;
        }
    }

    /// With expired certificates the voters cannot elect the leader that would renew them. Each voter holds the
    /// authority, so it issues its own.
    async fn replace_expired(&self, roster: &Roster, lifetime: Duration) -> Result<(), String> {
        let id = self.transport.id;
        let old = self.transport.tls.credential();
        if roster.standing(&Subject::Metad(id), old.certificate().key_id()) != Standing::Good {
            return Err("it has expired. Check the clock, or run: blockctl cluster join TOKEN".into());
        }
        if self.leadership.is_date_ahead() {
            return Err("this host's date is far ahead of the other active metadata servers' dates. Correct its clock".into());
        }
        tracing::warn!("this metadata server's certificate has expired; issuing a new one");
        let credential = issue_own(roster, id, old.key(), &self.own.hosts, lifetime)
            .map_err(|s| s.message().to_owned())?;
        self.install(credential).await.map_err(|status| status.message().to_owned())
    }
}

/// The number of host names in a node's certificate.
const HOSTS_MAX: usize = 32;

/// Returns the valid host names and IP addresses among `hosts`, in the form in which a certificate yields them.
pub fn normalize(hosts: &[String]) -> BTreeSet<String> {
    let is_name = |host: &str| {
        (1..=253).contains(&host.len())
            && host.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c))
    };
    let valid = hosts.iter().filter_map(|host| match host.parse::<IpAddr>() {
        Ok(ip) => Some(ip.to_string()),
        Err(_) => is_name(host).then(|| host.to_ascii_lowercase()),
    });
    valid.take(HOSTS_MAX).collect()
}
