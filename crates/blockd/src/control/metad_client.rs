//! The gRPC client for metad, which finds the leader among the known addresses.
//!
//! A call follows leader redirects and otherwise tries the addresses in turn until its deadline. A timeout
//! does not tell whether the request took effect. That is safe because all requests are idempotent and the
//! node retries them.

use errors::ErrorCode;
use event_loop::sys::{TcpInfo, tcp_info};
use grpc::error::root_cause;
use grpc::pki::{Fingerprint, Tls};
use grpc::tls::{Security, SocketObserver};
use grpc::v1::enrollment_service_client::EnrollmentServiceClient;
use grpc::v1::node_service_client::NodeServiceClient;
use grpc::v1::{self, RenewRequest, RenewResponse};
use grpc::v1::{
    DriveIds, ErrorDetail, NodeRequest, RegisterRequest, RegisterResponse, WatchEvent, WatchRequest,
};
use os::locked;
use proto::control::{MetaRequest, MetaResponse};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

/// Idle time before an HTTP/2 ping is sent, and also the timeout of that ping.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// Delay before trying the next address after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The time limit of a call that has none of its own.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for adopting a drive, which outlasts an election.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of a call for monitoring.
const MONITORING_TIMEOUT: Duration = Duration::from_secs(4);

/// The known metad addresses and their connections.
#[derive(Default)]
struct Directory {
    /// The addresses from the configuration.
    configured: Vec<String>,
    /// The addresses of the group's members, as last reported by a leader.
    members: Vec<String>,
    /// The addresses to try: the above, and those from the address file and from redirects.
    addresses: Vec<String>,
    channels: HashMap<String, (Channel, SocketObserver)>,
    /// Index into `addresses` of the presumed leader.
    current: usize,
    /// Address and time of the latest successful response.
    last_success: Option<(String, Instant)>,
    /// The latest error for each address.
    failed: HashMap<String, String>,
}

impl Directory {
    fn add(&mut self, addresses: impl IntoIterator<Item = String>) {
        for address in addresses {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }

    /// Drops outdated addresses, each of which would delay the search for a leader.
    fn rebuild(&mut self) {
        let current = self.addresses.get(self.current).cloned();
        self.addresses = Vec::new();
        self.current = 0;
        self.add([current.as_slice(), &self.configured[..], &self.members[..]].concat());
        self.channels.retain(|address, _| self.addresses.contains(address));
    }
}

/// A client for the metad group. Concurrent calls share its connections and its knowledge of the leader.
pub struct MetadClient {
    directory: Mutex<Directory>,
    file: Option<PathBuf>,
    tls: Tls,
}

/// The reason why a call to metad failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No leader responded before the deadline. The call can be retried.
    #[error("no metadata server is reachable, or no leader is elected")]
    Unavailable,
    /// The leader rejected the request with this explanation.
    #[error("the cluster refused the request: {message}. Cause: {cause}. Fix: {fix}")]
    #[expect(missing_docs, reason = "the error message explains the fields")]
    Refused { code: ErrorCode, message: String, cause: String, fix: String },
}

/// Returns whether another leader would refuse the request too.
fn is_final(detail: &ErrorDetail) -> bool {
    ![ErrorCode::NOT_LEADER, ErrorCode::LEADER_CHANGED].contains(&detail.error_code())
        && detail.leader.is_none()
}

fn node_service(channel: Channel) -> NodeServiceClient<Channel> {
    NodeServiceClient::new(channel)
        .max_decoding_message_size(grpc::MESSAGE_MAX)
        .max_encoding_message_size(grpc::MESSAGE_MAX)
}

impl MetadClient {
    /// Creates a client. `file` optionally lists further addresses, one per line, and may change later.
    #[must_use]
    pub fn new(addresses: Vec<String>, file: Option<PathBuf>, tls: Tls) -> MetadClient {
        let directory = Directory { configured: addresses.clone(), addresses, ..Directory::default() };
        let metad = MetadClient { directory: Mutex::new(directory), file, tls };
        metad.reload();
        metad
    }

    /// Returns the node's credential.
    #[must_use]
    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Replaces the addresses from the configuration, and reads the address file again.
    pub fn set_configured(&self, addresses: Vec<String>) {
        let mut directory = locked(&self.directory);
        directory.configured = addresses;
        directory.rebuild();
        drop(directory);
        self.reload();
    }

    /// Replaces the addresses of the group's members. An empty list is ignored.
    pub fn set_members(&self, addresses: Vec<String>) {
        let mut directory = locked(&self.directory);
        if !addresses.is_empty() && addresses != directory.members {
            directory.members = addresses;
            directory.rebuild();
        }
    }

    /// Returns the addresses of the group's members as far as they are known, beginning with the last leader.
    #[must_use]
    pub fn members(&self) -> Vec<String> {
        let directory = locked(&self.directory);
        let leader = directory.last_success.as_ref().map(|(address, _)| address);
        let mut members = directory.members.clone();
        members.sort_by_key(|address| Some(address) != leader);
        members
    }

    /// Takes over the [`members`](Self::members) of an earlier process, and tries its leader first. Guests would
    /// otherwise wait for a redirect, or for the timeout of a host that is down.
    pub fn restore_members(&self, addresses: Vec<String>) {
        let leader = addresses.first().cloned();
        self.set_members(addresses);
        let mut directory = locked(&self.directory);
        if let Some(index) = directory.addresses.iter().position(|address| Some(address) == leader.as_ref()) {
            directory.current = index;
        }
    }

    /// Adds the addresses that the address file currently lists.
    fn reload(&self) {
        let Some(text) = self.file.as_ref().and_then(|f| os::helper::read_file(f).ok()) else { return };
        let lines = text.split_whitespace().filter(|l| os::config::is_endpoint(l)).map(String::from);
        locked(&self.directory).add(lines);
    }

    /// Returns the address of the metad that responded last, and the time since that response.
    #[must_use]
    pub fn last_response(&self) -> Option<(String, Duration)> {
        locked(&self.directory).last_success.as_ref().map(|(address, at)| (address.clone(), at.elapsed()))
    }

    /// Returns the leader's address and the statistics of the connection to it, unless it has stopped responding.
    #[must_use]
    pub fn leader_connection(&self) -> Option<(String, TcpInfo)> {
        let (address, _) = self.last_response().filter(|(_, ago)| *ago < MONITORING_TIMEOUT)?;
        let socket = locked(&self.directory).channels.get(&address)?.1.socket()?;
        Some((address, tcp_info(&socket).ok()?))
    }

    /// Lists every address with its latest error, for log messages.
    #[must_use]
    pub fn describe_attempts(&self) -> String {
        let directory = locked(&self.directory);
        let reason = |a: &String| directory.failed.get(a).map_or("not tried yet", String::as_str).to_string();
        let all: Vec<String> = directory.addresses.iter().map(|a| format!("{a} ({})", reason(a))).collect();
        if all.is_empty() { "no metadata server address is known".into() } else { all.join(", ") }
    }

    fn note_failure(&self, address: &str, reason: String) {
        locked(&self.directory).failed.insert(address.into(), reason);
    }

    /// Returns the address of the presumed leader and a channel to it.
    fn current_channel(&self) -> Option<(String, Channel)> {
        let mut directory = locked(&self.directory);
        let address = directory.addresses.get(directory.current)?.clone();
        if !directory.channels.contains_key(&address) {
            let security = Security::AnyMetad(self.tls.clone());
            let observer = SocketObserver::default();
            let channel =
                grpc::tls::observed_channel(&address, security, KEEPALIVE, Some(observer.clone())).ok()?;
            directory.channels.insert(address.clone(), (channel, observer));
        }
        Some((address.clone(), directory.channels[&address].0.clone()))
    }

    /// Moves on after a failure at `address`: to `leader` if a redirect named one, and otherwise to the next
    /// address.
    fn advance(&self, address: &str, leader: Option<String>) {
        let mut directory = locked(&self.directory);
        if directory.addresses.get(directory.current).is_some_and(|a| a != address) {
            return; // A concurrent call has already moved on.
        }
        if let Some(leader) = leader.filter(|l| !l.is_empty() && l != address) {
            directory.current = directory.addresses.iter().position(|a| *a == leader).unwrap_or_else(|| {
                directory.addresses.push(leader);
                directory.addresses.len() - 1
            });
            return;
        }
        directory.current = (directory.current + 1) % directory.addresses.len().max(1);
    }

    /// Handles a failed attempt and waits before the next one. Returns an error if retrying is pointless.
    async fn handle_failure(&self, address: &str, status: &Status) -> Result<(), CallError> {
        let detail = grpc::error::detail(status);
        let leader = detail.as_ref().and_then(|d| d.leader.clone());
        if let Some(ErrorDetail { code, message, cause, fix, .. }) = detail.filter(is_final) {
            return Err(CallError::Refused { code: ErrorCode::received(code), message, cause, fix });
        }
        if !matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal
        ) {
            let message = status.message().into();
            let cause = status.code().to_string();
            let code = ErrorCode::MALFORMED_REQUEST;
            return Err(CallError::Refused {
                code,
                message,
                cause,
                fix: "check blockd's configuration".into(),
            });
        }
        tracing::debug!(metad = address, status = %status.message(), "a call to the cluster failed; trying the next address");
        self.note_failure(address, root_cause(status));
        let redirected = leader.as_ref().is_some_and(|l| !l.is_empty());
        self.advance(address, leader);
        if !redirected {
            self.reload();
        }
        // Wait briefly even after a redirect, so that two metads that name each other do not cause a busy
        // loop.
        tokio::time::sleep(if redirected { RETRY_DELAY / 10 } else { RETRY_DELAY }).await;
        Ok(())
    }

    /// Moves on from a metad that may be suspended or partitioned, unless it has answered other calls in the second half
    /// of the wait. It is then a busy leader, and the heartbeats must keep reaching it.
    fn handle_timeout(&self, address: &str, sent_at: Instant) {
        self.note_failure(address, "timed out".into());
        let is_busy =
            self.last_response().is_some_and(|(from, ago)| from == address && ago < sent_at.elapsed() / 2);
        if !is_busy {
            self.advance(address, None);
        }
    }

    /// Retries `call` until the leader responds, a metad refuses it, or `limit` has passed.
    async fn with_leader<A, F>(&self, limit: Duration, call: impl Fn(Channel) -> F) -> Result<A, CallError>
    where
        F: Future<Output = Result<tonic::Response<A>, Status>>,
    {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            let Some((address, client)) = self.current_channel() else { return Err(CallError::Unavailable) };
            let sent_at = Instant::now();
            match tokio::time::timeout_at(deadline, call(client)).await {
                Ok(Ok(response)) => {
                    locked(&self.directory).last_success = Some((address, Instant::now()));
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => self.handle_failure(&address, &status).await?,
                Err(_) => {
                    self.handle_timeout(&address, sent_at);
                    return Err(CallError::Unavailable);
                }
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(CallError::Unavailable);
            }
        }
    }

    /// Sends one request and returns the response, or `Unavailable` on any failure.
    pub async fn call(&self, request: &MetaRequest) -> MetaResponse {
        let bytes = postcard::to_vec(request).expect("encoding to a vector cannot fail");
        let call = |c| {
            let request = NodeRequest { request: bytes.clone(), wall_ms: os::wall_ms() };
            async move { node_service(c).call(request).await }
        };
        match self.with_leader(Duration::from_nanos(request.timeout().0), call).await {
            Ok(a) => {
                self.set_members(a.metad);
                proto::compat::decode(&a.response).unwrap_or_else(|error| {
                    tracing::error!(%error, "cannot decode a response from the cluster; check that the versions match");
                    MetaResponse::Unavailable
                })
            }
            // The node then registers again, and reports the reason for that refusal.
            Err(CallError::Refused { .. }) if matches!(request, MetaRequest::Heartbeat { .. }) => {
                MetaResponse::Refused(proto::control::MetaRefusal::UnknownNode)
            }
            Err(error) => {
                tracing::debug!(%error, "request to the cluster failed");
                MetaResponse::Unavailable
            }
        }
    }

    /// Registers the node and learns the addresses of all metads from the response.
    ///
    /// # Errors
    /// Fails if metad refuses the node or if no leader responds within two seconds.
    pub async fn register(&self, request: &RegisterRequest) -> Result<RegisterResponse, CallError> {
        let call = |channel| async move { node_service(channel).register(request.clone()).await };
        self.with_leader(CALL_TIMEOUT, call)
            .await
            .inspect(|response| self.set_members(response.metad.clone()))
    }

    /// Asks whether the node needs new certificates.
    ///
    /// # Errors
    /// Fails if metad refuses the node or if no leader responds within two seconds.
    pub async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, CallError> {
        let call =
            |channel| async move { EnrollmentServiceClient::new(channel).renew(request.clone()).await };
        self.with_leader(CALL_TIMEOUT, call).await
    }

    /// Asks for the drive of another node. Returns the leader's refusal, if any, with its error code intact.
    ///
    /// # Errors
    /// Fails if no leader responds within ten seconds.
    pub async fn adopt_drive(&self, request: &v1::AdoptDriveRequest) -> Result<Option<Status>, CallError> {
        let call = |channel| async move {
            match node_service(channel).adopt_drive(request.clone()).await {
                Ok(_) => Ok(tonic::Response::new(None)),
                Err(status) if grpc::error::detail(&status).as_ref().is_some_and(is_final) => {
                    Ok(tonic::Response::new(Some(status)))
                }
                Err(status) => Err(status),
            }
        };
        self.with_leader(ADOPT_TIMEOUT, call).await
    }

    /// Returns those of `drives` that were removed from the cluster, or none if no leader responds.
    pub async fn removed_drives(&self, drives: Vec<u64>) -> Vec<u64> {
        let request = &DriveIds { drives };
        let call = |channel| async move { node_service(channel).removed_drives(request.clone()).await };
        self.with_leader(CALL_TIMEOUT, call).await.map(|removed| removed.drives).unwrap_or_default()
    }

    /// Opens the leader's stream of updates for this node.
    ///
    /// # Errors
    /// Fails if metad refuses the request or if no leader responds within two seconds.
    pub async fn watch(&self, request: &WatchRequest) -> Result<Streaming<WatchEvent>, CallError> {
        let call = |channel| async move { node_service(channel).watch(request.clone()).await };
        self.with_leader(CALL_TIMEOUT, call).await
    }
}

/// The calls for monitoring. Each returns `None` after any failure.
impl MetadClient {
    /// Makes one attempt with the presumed leader. Finding the leader is left to the heartbeats, which a slow or
    /// unsupported call here must not send elsewhere.
    async fn try_leader<A>(
        &self,
        call: impl AsyncFnOnce(NodeServiceClient<Channel>) -> Result<tonic::Response<A>, Status>,
    ) -> Option<A> {
        let (metad, channel) = self.current_channel()?;
        let response = tokio::time::timeout(MONITORING_TIMEOUT, call(node_service(channel))).await.ok()?;
        let log =
            |status: &Status| tracing::debug!(metad, status = status.message(), "a monitoring call failed");
        response.inspect_err(log).ok().map(tonic::Response::into_inner)
    }

    /// Delivers the node's measurements.
    pub async fn report(&self, report: v1::NodeReport) -> Option<v1::ReportResponse> {
        self.try_leader(async move |mut leader| leader.report(report).await).await
    }

    /// Opens the leader's stream of orders for examinations.
    pub async fn examinations(&self) -> Option<Streaming<v1::ExaminationOrder>> {
        self.try_leader(async |mut leader| leader.examinations(v1::ExaminationsRequest {}).await).await
    }

    /// Delivers the result of an examination.
    pub async fn examined(&self, result: v1::NodeExamination) -> Option<v1::Done> {
        self.try_leader(async move |mut leader| leader.examined(result).await).await
    }

    /// Looks up the API token with this digest.
    pub async fn check_api_token(&self, hash: Fingerprint) -> Option<v1::CheckApiTokenResponse> {
        let request = v1::CheckApiTokenRequest { hash: hash.0.to_vec() };
        self.try_leader(async move |mut leader| leader.check_api_token(request).await).await
    }

    /// Sends a record for the audit log. If that fails, it goes to this daemon's log instead.
    pub async fn report_access(&self, record: &v1::AuditRecord) {
        // Remote clients cause these calls, and must not be able to accumulate them.
        static IN_FLIGHT: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(64);
        let call = |channel| async move { node_service(channel).report_access(record.clone()).await };
        let permit = IN_FLIGHT.try_acquire();
        if permit.is_err() || self.with_leader(Duration::from_secs(10), call).await.is_err() {
            let v1::AuditRecord { caller, address, action, object, result, .. } = record;
            tracing::info!(
                caller,
                address,
                action,
                object,
                result,
                "cannot report an access for the audit log"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_client(addresses: Vec<String>, file: Option<PathBuf>) -> MetadClient {
        let cluster = proto::ClusterId(1);
        let key = grpc::pki::Key::generate().unwrap();
        let authority = grpc::pki::Authority::create(cluster).unwrap();
        let identity = grpc::pki::Identity { cluster, subject: grpc::pki::Subject::Node(proto::NodeId(1)) };
        let certificate =
            authority.issue(&identity, &key.public_key(), &[], std::time::SystemTime::now()).unwrap();
        let credential = grpc::pki::Credential::new(key, certificate, vec![authority.certificate]).unwrap();
        MetadClient::new(addresses, file, Tls::new(credential).unwrap())
    }

    fn client_with(n: usize) -> MetadClient {
        new_client((0..n).map(|i| format!("m{i}:1")).collect(), None)
    }
    fn current(client: &MetadClient) -> String {
        let directory = locked(&client.directory);
        directory.addresses[directory.current].clone()
    }

    #[test]
    fn follows_redirects_and_otherwise_tries_the_next_address() {
        let client = client_with(3);
        client.advance("m0:1", Some("m2:1".into()));
        assert_eq!(current(&client), "m2:1");
        client.advance("m2:1", None);
        assert_eq!(current(&client), "m0:1");
        client.advance("m0:1", Some("m9:1".into()));
        assert_eq!(current(&client), "m9:1", "a redirect adds an unknown address");
        client.advance("m0:1", None);
        assert_eq!(current(&client), "m9:1", "a late failure of another address is ignored");
    }

    #[test]
    fn the_next_process_begins_with_the_last_leader() {
        let earlier = client_with(2);
        earlier.set_members(vec!["m0:1".into(), "m1:1".into()]);
        locked(&earlier.directory).last_success = Some(("m1:1".into(), Instant::now()));
        let next = client_with(2);
        next.restore_members(earlier.members());
        assert_eq!(current(&next), "m1:1");
    }

    #[test]
    fn call_fails_promptly_when_no_metad_is_reachable() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = new_client(vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()], None);
        let started = Instant::now();
        let response = runtime.block_on(client.call(&MetaRequest::Volumes { name: None }));
        assert_eq!(response, MetaResponse::Unavailable);
        assert!(started.elapsed() < Duration::from_millis(1500), "{:?}", started.elapsed());
        let tried = client.describe_attempts();
        assert!(tried.starts_with("127.0.0.1:1 (") && tried.contains(", 127.0.0.1:2 ("), "{tried}");
        assert!(tried.contains("refused"), "{tried}");
    }

    #[test]
    fn stays_with_a_leader_that_answers_other_calls() {
        let client = client_with(2);
        let sent_at = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
        locked(&client.directory).last_success = Some(("m0:1".into(), Instant::now()));
        client.handle_timeout("m0:1", sent_at);
        assert_eq!(current(&client), "m0:1");
        locked(&client.directory).last_success = Some(("m0:1".into(), sent_at));
        client.handle_timeout("m0:1", sent_at);
        assert_eq!(current(&client), "m1:1");
    }

    #[tokio::test]
    async fn a_request_that_a_leader_has_abandoned_goes_to_the_next_metad() {
        let client = client_with(2);
        let status = grpc::error::refusal(errors::Failure::new(ErrorCode::LEADER_CHANGED, "unknown outcome"));
        client.handle_failure("m0:1", &status).await.unwrap();
        assert_eq!(current(&client), "m1:1");
    }

    #[test]
    fn moves_on_from_a_hung_metad() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = new_client(vec![address.clone(), "127.0.0.1:2".into()], None);
        let started = Instant::now();
        assert_eq!(
            runtime.block_on(client.call(&MetaRequest::Volumes { name: None })),
            MetaResponse::Unavailable
        );
        assert!(started.elapsed() < Duration::from_millis(1500), "{:?}", started.elapsed());
        assert_ne!(current(&client), address);
        assert!(
            client.describe_attempts().contains(&format!("{address} (timed out)")),
            "{}",
            client.describe_attempts()
        );
    }

    #[tokio::test]
    async fn a_failed_report_does_not_change_the_presumed_leader() {
        let client = new_client(vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()], None);
        assert_eq!(client.report(v1::NodeReport::default()).await, None);
        assert_eq!(current(&client), "127.0.0.1:1");
    }

    #[test]
    fn reported_members_replace_the_previous_ones() {
        let client = new_client(vec!["a:1".into()], None);
        client.set_members(vec!["a:1".into(), "b:1".into()]);
        client.set_members(vec!["a:1".into(), "c:1".into()]);
        assert_eq!(locked(&client.directory).addresses, ["a:1", "c:1"]);
        client.set_configured(vec!["d:1".into()]);
        assert_eq!(locked(&client.directory).addresses, ["a:1", "d:1", "c:1"]);
    }

    #[test]
    fn address_file_extends_the_list() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("metad");
        let client = new_client(vec!["a:1".into()], Some(file.clone()));
        std::fs::write(&file, "b:2\na:1\nrubbish\n").unwrap();
        client.reload();
        assert_eq!(locked(&client.directory).addresses, ["a:1", "b:2"]);
    }
}
