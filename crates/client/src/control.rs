//! The control-plane client: sends requests to the metad leader.
//!
//! Only the leader serves requests. [`Control`] tries the metads that it knows, follows their redirects to
//! the leader, and retries until a timeout expires. Retries are safe because a request that changes state
//! carries a [`request_id`], and metad returns the cached response when it sees an ID again.
//!
//! An endpoint is either `HOST:PORT`, which needs a client certificate, or the absolute path of a metad's local
//! socket. On its socket, a metad forwards requests to the leader instead of redirecting.
//!
//! [`ControlError`] distinguishes a request that was refused, one that reached no leader, and one whose
//! outcome is unknown. If no leader responds for two seconds, the client asks all metads for their state, and
//! stops waiting if they cannot form a quorum.

use crate::known_metads::{KnownMetads, add_missing};
use crate::survey::Survey;
use errors::ErrorCode;
use grpc::dry_run;
use grpc::error::root_cause;
use grpc::pki::Tls;
use grpc::tls::Security;
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::local_service_client::LocalServiceClient;
use grpc::v1::{ErrorDetail, MetadRequest, MetadRole};
use schema::calls::Call;
use schema::reflect::DynamicMessage;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

/// A timeout for [`Control::new`] that leaves ample time for a leader election.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection on which nothing passes fails after twice this time, so that even a patient call moves on.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// The timeout of one attempt at one metad.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The overall timeout while no metad has been reached at all. There is no election to wait for in that case.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request goes without a leader before the client checks for a quorum, and again after that.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a response is held back while the client asks for the current metads.
const LEARN_TIMEOUT: Duration = Duration::from_secs(1);

/// The ways in which a control-plane request can fail.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// metad refused the request. The codes are listed in `docs/reference/errors.md`.
    #[error("{}", .0.message)]
    Refused(Box<ErrorDetail>),
    /// No metad could be reached, or none of them is the leader.
    #[error("cannot reach a cluster leader at {endpoints}: {cause}")]
    Unreachable {
        /// The addresses that were tried, separated by commas.
        endpoints: String,
        /// The state of the metads at those addresses.
        cause: String,
    },
    /// Too few metads are reachable to elect a leader.
    #[error(
        "the metadata servers have no quorum; reachable: {}; unreachable: {}",
        reachable.join(", "),
        unreachable.join(", ")
    )]
    NoQuorum {
        /// The voters that respond, each with its ID and address.
        reachable: Vec<String>,
        /// The other voters, each with its ID, its address and the reason.
        unreachable: Vec<String>,
        /// Whether the request was sent without a response, so that it may still take effect.
        outcome_unknown: bool,
    },
    /// All metads respond, but none of them belongs to a cluster.
    #[error("no metadata server at {endpoints} belongs to a cluster")]
    NoCluster {
        /// The addresses that were tried, separated by commas.
        endpoints: String,
    },
    /// The request was sent but no response arrived, so it may or may not have taken effect.
    #[error("the request timed out and may or may not have taken effect: {cause}")]
    OutcomeUnknown {
        /// The reason why the response is missing.
        cause: String,
    },
    /// The given address does not have the form `HOST:PORT`.
    #[error("invalid address \"{0}\": expected HOST:PORT")]
    InvalidEndpoint(String),
    /// The given address can be reached only with a client certificate, and there is none.
    #[error("a client certificate is required to connect to {0}")]
    NoCredential(String),
    /// There is neither a local metad nor a configuration file.
    #[error("cannot find a cluster")]
    NotConfigured {
        /// Whether a local metad exists, but this process may not use its socket.
        denied: bool,
    },
    /// The configuration file or a credential is unreadable or invalid.
    #[error("cannot use {}: {cause}", path.display())]
    InvalidFile {
        /// The file, or the directory of the credential.
        path: PathBuf,
        /// The problem.
        cause: String,
    },
}

impl ControlError {
    /// Returns whether metad has refused the request with this code.
    #[must_use]
    pub fn is(&self, code: ErrorCode) -> bool {
        matches!(self, ControlError::Refused(detail) if detail.error_code() == code)
    }
}

/// The generated gRPC client for the calls that give a metad its cluster. Pass its methods to [`call_local`].
pub type LocalRpc = LocalServiceClient<Channel>;

/// The generated gRPC client for one metad. Pass its methods to [`Control::call`].
pub type Rpc = ClusterServiceClient<Channel>;

/// The result of a method of [`Rpc`].
pub type RpcResult<T> = Result<Response<T>, Status>;

/// A summary of the failed attempts of one request.
struct Attempts {
    start: Instant,
    /// When the metads are next asked for their state.
    survey_at: Instant,
    /// Whether any attempt reached a metad, or may have.
    reached_metad: bool,

    /// Set once an attempt got no response. A later failure cannot prove that this attempt had no effect.
    unknown_cause: Option<String>,
}

impl Attempts {
    fn new() -> Attempts {
        let start = Instant::now();
        Attempts { start, survey_at: start + SURVEY_INTERVAL, reached_metad: false, unknown_cause: None }
    }
}

/// The known metads and the connections to them.
#[derive(Clone)]
struct Directory {
    endpoints: Vec<String>,
    channels: BTreeMap<String, Channel>,
    /// The index in `endpoints` of the presumed leader.
    current: usize,
}

/// A client for a cluster's metads. It connects lazily, and concurrent requests can share it.
pub struct Control {
    directory: Mutex<Directory>,
    tls: Option<Tls>,
    known: Option<Arc<KnownMetads>>,
    timeout: Duration,
    attempt_timeout: Duration,
}

impl Control {
    /// Creates a client for the local sockets of metads that retries each request for `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint is not an absolute path.
    pub fn new(sockets: Vec<String>, timeout: Duration) -> Result<Control, ControlError> {
        Control::build(sockets, None, timeout)
    }

    /// Creates a client for the metads at `endpoints` (`HOST:PORT`) that retries each request for `timeout`.
    ///
    /// The list need not be complete, because the client learns the leader's address from any metad.
    ///
    /// # Errors
    ///
    /// Returns [`ControlError::InvalidEndpoint`] if an address is malformed.
    pub fn with_tls(endpoints: Vec<String>, tls: Tls, timeout: Duration) -> Result<Control, ControlError> {
        Control::build(endpoints, Some(tls), timeout)
    }

    /// Creates a client that sends all requests through `channel`, such as one from [`grpc::loopback`].
    #[must_use]
    pub fn over(channel: Channel) -> Control {
        let name = "this metadata server".to_owned();
        let directory =
            Directory { endpoints: vec![name.clone()], channels: [(name, channel)].into(), current: 0 };
        Control {
            directory: Mutex::new(directory),
            tls: None,
            known: None,
            timeout: DEFAULT_TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
        }
    }

    fn build(endpoints: Vec<String>, tls: Option<Tls>, timeout: Duration) -> Result<Control, ControlError> {
        for endpoint in endpoints.iter().filter(|endpoint| !is_socket(endpoint)) {
            if !is_endpoint(endpoint) {
                return Err(ControlError::InvalidEndpoint(endpoint.clone()));
            } else if tls.is_none() {
                return Err(ControlError::NoCredential(endpoint.clone()));
            }
        }
        let directory = Mutex::new(Directory { endpoints, channels: BTreeMap::new(), current: 0 });
        Ok(Control { directory, tls, known: None, timeout, attempt_timeout: ATTEMPT_TIMEOUT })
    }

    /// Makes the client keep `known` current.
    pub(crate) fn remembering(self, known: KnownMetads) -> Control {
        Control { known: Some(Arc::new(known)), ..self }
    }

    /// Asks the metad that has just responded at `address` for the current members, if that is due.
    async fn learn_metads(&self, address: &str) {
        let Some(known) = self.known.as_ref().filter(|known| known.begin_refresh()) else { return };
        let channel = self.directory().channels.get(address).cloned();
        let Some(mut metad) = channel.map(rpc) else { return };
        let Ok(info) = attempt(address, LEARN_TIMEOUT, metad.metad(MetadRequest::default())).await else {
            return;
        };
        // The list of any other metad may be arbitrarily old.
        if info.role() == MetadRole::Leader {
            let members = Vec::from_iter(info.members.into_iter().map(|member| member.address));
            add_missing(&mut self.directory().endpoints, &members);
            // The directory may be read-only. The removal of a host names the users for that case.
            let _ = known.store(address, &members);
        }
    }

    /// Makes the client try these addresses first. It has no effect on a client of local sockets.
    pub fn prefer(&self, addresses: impl IntoIterator<Item = String>) {
        let addresses = addresses.into_iter().filter(|address| self.tls.is_some() && is_endpoint(address));
        self.directory().endpoints.splice(..0, addresses);
    }

    /// Returns a client for the same metads with a different timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Control {
        Control {
            directory: Mutex::new(self.directory().clone()),
            tls: self.tls.clone(),
            known: self.known.clone(),
            timeout,
            ..*self
        }
    }

    /// Makes each attempt wait for up to `timeout` instead of five seconds, for a call that takes long by design.
    #[must_use]
    pub fn with_attempt_timeout(self, timeout: Duration) -> Control {
        Control { attempt_timeout: timeout, ..self }
    }

    /// Returns a client that spends all of `timeout` on one attempt, so that a slow call is not repeated.
    #[must_use]
    pub fn patient(&self, timeout: Duration) -> Control {
        self.with_timeout(timeout).with_attempt_timeout(timeout)
    }

    /// Returns the sockets or addresses of the metads that the client knows.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.directory().endpoints.clone()
    }

    /// Returns the client's credential. A client of local sockets has none.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Sends `request` to the leader with `method`, and retries until a response arrives or the timeout
    /// expires.
    ///
    /// ```no_run
    /// # use client::control::{Control, ControlError, Rpc};
    /// # async fn example(control: Control) -> Result<(), ControlError> {
    /// let response = control.call(client::v1::ListVolumesRequest {}, Rpc::list_volumes).await?;
    /// println!("{} volumes", response.volumes.len());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ControlError::Refused`] at once if metad refuses the request, and [`ControlError::NoQuorum`]
    /// or [`ControlError::NoCluster`] within seconds if no leader can be elected. After the timeout, returns
    /// [`ControlError::OutcomeUnknown`] if any attempt may have taken effect, and
    /// [`ControlError::Unreachable`] otherwise.
    pub async fn call<R: Clone, T>(
        &self,
        request: R,
        method: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
    ) -> Result<T, ControlError> {
        // This function is compiled once for each kind of request, so the decisions are in the two below.
        let mut attempts = Attempts::new();
        loop {
            let (address, channel, timeout) = self.prepare_attempt(&mut attempts).await?;
            match attempt(&address, timeout, method(&mut rpc(channel), request.clone())).await {
                Ok(response) => {
                    Box::pin(self.learn_metads(&address)).await;
                    return Ok(response);
                }
                Err(failure) => self.handle_failure(&mut attempts, &address, failure).await?,
            }
        }
    }

    /// Like [`Control::call`], but as a part of the [dry run](dry_run) `run` if that is given. Returns `None` if the
    /// dry run has passed.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`].
    pub async fn send<R: Clone, T>(
        &self,
        run: Option<u128>,
        request: R,
        method: impl AsyncFn(&mut Rpc, Request<R>) -> RpcResult<T>,
    ) -> Result<Option<T>, ControlError> {
        let marked = async |rpc: &mut Rpc, request: R| {
            dry_run::outcome(method(rpc, dry_run::request(request, run)).await)
        };
        self.call(request, marked).await
    }

    /// Like [`Control::send`], for a call that is chosen at run time. The stream of a unary call has one message.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`].
    pub async fn call_dynamic(
        &self,
        call: &'static Call,
        request: Request<DynamicMessage>,
    ) -> Result<Option<Streaming<DynamicMessage>>, ControlError> {
        let mut attempts = Attempts::new();
        loop {
            let (address, channel, timeout) = self.prepare_attempt(&mut attempts).await?;
            let copy = Request::from_parts(
                request.metadata().clone(),
                Default::default(),
                request.get_ref().clone(),
            );
            let response = async {
                let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(grpc::MESSAGE_MAX);
                grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
                let path = PathAndQuery::from_static(&call.path);
                dry_run::outcome(grpc.server_streaming(copy, path, grpc::codec::Codec::of(call)).await)
            };
            match attempt(&address, timeout, response).await {
                Ok(messages) => return Ok(messages),
                Err(failure) => self.handle_failure(&mut attempts, &address, failure).await?,
            }
        }
    }

    /// Returns the address, the connection and the timeout of the next attempt, or fails if the call should give up.
    async fn prepare_attempt(
        &self,
        attempts: &mut Attempts,
    ) -> Result<(String, Channel, Duration), ControlError> {
        let (address, channel) = self.presumed_leader()?;
        let limit = if attempts.reached_metad { Duration::MAX } else { UNREACHABLE_TIMEOUT };
        let remaining = self.timeout.min(limit).saturating_sub(attempts.start.elapsed());
        if remaining.is_zero() || Instant::now() >= attempts.survey_at {
            let endpoints = self.directory().endpoints.clone();
            let survey = Survey::take(endpoints.clone(), self.tls.as_ref()).await;
            attempts.survey_at = Instant::now() + SURVEY_INTERVAL;
            if let Some(error) = survey.verdict(attempts.unknown_cause.is_some()) {
                return Err(error);
            }
            if remaining.is_zero() {
                let state = survey.describe();
                return Err(match &attempts.unknown_cause {
                    Some(cause) => ControlError::OutcomeUnknown { cause: format!("{cause}; {state}") },
                    None => ControlError::Unreachable { endpoints: endpoints.join(","), cause: state },
                });
            }
        }
        // An ordinary call is cut short if another metad might respond instead. A patient call could then act twice.
        // It still skips a dead metad, because connecting has its own timeout.
        let may_move_on = self.attempt_timeout <= ATTEMPT_TIMEOUT && self.directory().endpoints.len() > 1;
        let allowed =
            if may_move_on { remaining } else { self.timeout.saturating_sub(attempts.start.elapsed()) };
        Ok((address, channel, self.attempt_timeout.min(allowed)))
    }

    /// Fails if the metad at `address` has refused the request. Otherwise waits until the next attempt is due.
    async fn handle_failure(
        &self,
        attempts: &mut Attempts,
        address: &str,
        failure: Failure,
    ) -> Result<(), ControlError> {
        let mut leader = None;
        match failure {
            Failure::Refused(detail) => return Err(ControlError::Refused(detail)),
            Failure::Unreachable(_) => {}
            Failure::NotLeader(redirect) => {
                attempts.reached_metad = true;
                leader = redirect;
            }
            Failure::OutcomeUnknown(cause) => {
                attempts.reached_metad = true;
                attempts.unknown_cause = Some(cause);
            }
        }
        self.advance(address, leader);
        tokio::time::sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the address of the metad to try next, and the connection to it.
    fn presumed_leader(&self) -> Result<(String, Channel), ControlError> {
        let mut directory = self.directory();
        let Some(address) = directory.endpoints.get(directory.current).cloned() else {
            let cause = "no address was given".into();
            return Err(ControlError::Unreachable { endpoints: "(none)".into(), cause });
        };
        if !directory.channels.contains_key(&address) {
            directory.channels.insert(address.clone(), channel(&address, self.tls.as_ref())?);
        }
        let channel = directory.channels[&address].clone();
        Ok((address, channel))
    }

    /// Moves on after an attempt at `failed`: to the `leader` that it named, or else to the next metad.
    fn advance(&self, failed: &str, leader: Option<String>) {
        let Directory { endpoints, current, .. } = &mut *self.directory();
        if let Some(leader) =
            leader.filter(|leader| self.tls.is_some() && is_endpoint(leader) && leader != failed)
        {
            *current = endpoints.iter().position(|known| *known == leader).unwrap_or_else(|| {
                endpoints.push(leader);
                endpoints.len() - 1
            });
        } else if endpoints.get(*current).is_some_and(|address| address == failed) {
            // Otherwise a concurrent request has already moved on, and advancing again would skip a metad.
            *current = (*current + 1) % endpoints.len();
        }
    }
}

/// Returns a client for the metad at `endpoint`, which need not be the leader. It connects on first use.
///
/// # Errors
///
/// Fails if the endpoint is malformed, or if it is a TCP address and there is no `tls`.
pub fn connect(endpoint: &str, tls: Option<&Tls>) -> Result<Rpc, ControlError> {
    Ok(rpc(channel(endpoint, tls)?))
}

/// Sends `request` exactly once to the metad whose local socket is at `socket`.
///
/// # Errors
///
/// Fails like [`Control::call`].
pub async fn call_local<R, T>(
    socket: &str,
    timeout: Duration,
    request: R,
    method: impl AsyncFnOnce(&mut LocalRpc, R) -> RpcResult<T>,
) -> Result<T, ControlError> {
    let unreachable = |cause| ControlError::Unreachable { endpoints: socket.to_owned(), cause };
    let mut rpc = LocalRpc::new(channel(socket, None)?);
    attempt(socket, timeout, method(&mut rpc, request)).await.map_err(|failure| match failure {
        Failure::Refused(detail) => ControlError::Refused(detail),
        Failure::NotLeader(_) => unreachable("this metadata server is not the leader".into()),
        Failure::Unreachable(cause) => unreachable(cause),
        Failure::OutcomeUnknown(cause) => ControlError::OutcomeUnknown { cause },
    })
}

/// Returns whether `endpoint` names a Unix socket.
#[must_use]
pub fn is_socket(endpoint: &str) -> bool {
    endpoint.starts_with('/')
}

/// Enables HTTP/2 keepalives on `endpoint`, so that calls without a deadline fail when the daemon hangs or
/// its machine disappears.
#[must_use]
pub fn with_keepalive(endpoint: Endpoint) -> Endpoint {
    endpoint.http2_keep_alive_interval(Duration::from_secs(10)).keep_alive_timeout(Duration::from_secs(20))
}

/// Returns whether `text` has the form `HOST:PORT`, with a port other than 0.
#[must_use]
pub fn is_endpoint(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        // The last group of an IPv6 address without brackets would be taken for the port.
        let is_host = host.starts_with('[') || !(host.is_empty() || host.contains(['/', ' ', ':']));
        is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

/// Returns 16 random bytes for the `request` field of a request that changes state.
///
/// # Panics
///
/// Panics if the operating system provides no randomness.
#[must_use]
pub fn request_id() -> Vec<u8> {
    let mut id = vec![0; 16];
    getrandom::fill(&mut id).expect("the operating system provides random bytes");
    id
}

/// Returns a random ID for a new dry run.
#[must_use]
pub fn dry_run_id() -> u128 {
    request_id().into_iter().fold(0, |id, byte| id << 8 | u128::from(byte))
}

fn channel(endpoint: &str, tls: Option<&Tls>) -> Result<Channel, ControlError> {
    let channel = if is_socket(endpoint) {
        grpc::unix::channel(endpoint.as_ref(), with_keepalive)
    } else {
        let tls = tls.ok_or_else(|| ControlError::NoCredential(endpoint.into()))?;
        grpc::tls::channel(endpoint, Security::AnyMetad(tls.clone()), KEEPALIVE)
    };
    channel.map_err(|_| ControlError::InvalidEndpoint(endpoint.into()))
}

fn rpc(channel: Channel) -> Rpc {
    Rpc::new(channel)
        .max_decoding_message_size(grpc::MESSAGE_MAX)
        .max_encoding_message_size(grpc::MESSAGE_MAX)
}

/// The reason why one attempt at one metad failed.
#[derive(Debug, PartialEq)]
enum Failure {
    Refused(Box<ErrorDetail>),
    /// Holds the leader's address, if that metad knows it.
    NotLeader(Option<String>),
    Unreachable(String),
    OutcomeUnknown(String),
}

/// Waits up to `timeout` for the response of the metad at `address`.
async fn attempt<T>(
    address: &str,
    timeout: Duration,
    response: impl Future<Output = RpcResult<T>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(timeout, response).await {
        Ok(result) => result.map(Response::into_inner).map_err(|status| classify(&status)),
        Err(_) => Err(Failure::OutcomeUnknown(format!("{address} did not respond"))),
    }
}

fn classify(status: &Status) -> Failure {
    let message = status.message().to_owned();
    match grpc::error::detail(status) {
        Some(detail) if detail.error_code() == ErrorCode::NOT_LEADER => {
            Failure::NotLeader(detail.leader.filter(|leader| !leader.is_empty()))
        }
        Some(detail) if detail.error_code() == ErrorCode::LEADER_CHANGED => {
            Failure::OutcomeUnknown(detail.message)
        }
        Some(detail) => Failure::Refused(Box::new(detail)),
        // A status without details comes from the transport or from an incompatible server.
        None => match status.code() {
            Code::Unavailable => Failure::Unreachable(root_cause(status)),
            Code::InvalidArgument => {
                let failure =
                    errors::Failure::new(ErrorCode::MALFORMED_REQUEST, "the request is malformed");
                Failure::Refused(Box::new(failure.cause(message).fix("correct the request").into()))
            }
            Code::Unimplemented => Failure::Refused(Box::new(
                errors::Failure::new(ErrorCode::UNSUPPORTED_REQUEST, message)
                    .cause("the cluster runs another release than this client, as happens during an upgrade")
                    .fix("finish the upgrade, or run the command on the cluster leader's host; see blockctl status")
                    .into(),
            )),
            Code::FailedPrecondition | Code::NotFound => Failure::Refused(Box::new(
                errors::Failure::new(ErrorCode::UNSUPPORTED_REQUEST, message)
                    .cause(format!("the cluster returned the gRPC status {:?}", status.code()))
                    .fix("use a client of the same version as the cluster")
                    .into(),
            )),
            _ => Failure::OutcomeUnknown(message),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tls() -> Tls {
        let cluster = proto::ClusterId(1);
        let key = grpc::pki::Key::generate().unwrap();
        let authority = grpc::pki::Authority::create(cluster).unwrap();
        let identity = grpc::pki::Identity { cluster, subject: grpc::pki::Subject::User("ann".into()) };
        let certificate =
            authority.issue(&identity, &key.public_key(), &[], std::time::SystemTime::now()).unwrap();
        Tls::new(grpc::pki::Credential::new(key, certificate, vec![authority.certificate]).unwrap()).unwrap()
    }

    #[test]
    fn an_unknown_call_is_explained_by_the_upgrade() {
        let Failure::Refused(detail) = classify(&Status::unimplemented("unknown call Prune")) else {
            panic!("a retry cannot help")
        };
        assert_eq!(detail.error_code(), ErrorCode::UNSUPPORTED_REQUEST);
        assert!(detail.fix.contains("finish the upgrade"), "{detail:?}");
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_as_unreachable() {
        // The listener is dropped at once, which leaves its port closed.
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let control =
            Control::with_tls(vec![address.to_string()], tls(), Duration::from_millis(300)).unwrap();
        // Spawning also proves that the future is `Send`.
        let task = tokio::spawn(async move { control.call(grpc::v1::StatusRequest {}, Rpc::status).await });
        let result = task.await.unwrap();
        assert!(matches!(result, Err(ControlError::Unreachable { .. })), "{result:?}");
    }

    #[tokio::test]
    async fn the_first_attempt_of_a_slow_call_gets_the_whole_timeout() {
        let control = Control::new(vec!["/a.sock".into(), "/b.sock".into()], DEFAULT_TIMEOUT).unwrap();
        let (_, _, timeout) = control.prepare_attempt(&mut Attempts::new()).await.unwrap();
        assert!(timeout <= ATTEMPT_TIMEOUT, "an ordinary call fails over early");
        let control = control.patient(8 * DEFAULT_TIMEOUT);
        let (_, _, timeout) = control.prepare_attempt(&mut Attempts::new()).await.unwrap();
        assert!(timeout > DEFAULT_TIMEOUT, "{timeout:?}");
    }

    #[test]
    fn grpc_statuses_are_classified() {
        let redirect = Some("a:1".to_owned());
        assert_eq!(classify(&grpc::error::not_leader(redirect.clone())), Failure::NotLeader(redirect));
        assert_eq!(classify(&grpc::error::not_leader(None)), Failure::NotLeader(None));
        assert_eq!(classify(&Status::unavailable("x")), Failure::Unreachable("x".into()));
        assert_eq!(classify(&Status::internal("x")), Failure::OutcomeUnknown("x".into()));
        assert!(matches!(classify(&Status::invalid_argument("x")), Failure::Refused(_)));
        let with_code = |code| {
            let detail = ErrorDetail { code, message: "m".into(), ..ErrorDetail::default() };
            classify(&grpc::error::status(Code::Unknown, &detail))
        };
        assert_eq!(with_code(ErrorCode::LEADER_CHANGED.number()), Failure::OutcomeUnknown("m".into()));
        assert!(
            matches!(with_code(1203), Failure::Refused(detail) if detail.error_code() == ErrorCode::VOLUME_ATTACHED)
        );
    }

    #[test]
    fn a_redirect_adds_the_leader_and_selects_it() {
        let control = Control::with_tls(vec!["a:1".into(), "b:1".into()], tls(), DEFAULT_TIMEOUT).unwrap();
        control.advance("a:1", Some("c:1".into()));
        assert_eq!(control.directory().current, 2);
        assert_eq!(control.directory().endpoints.len(), 3);
        control.advance("c:1", None);
        assert_eq!(control.directory().current, 0);
        control.advance("b:1", None);
        assert_eq!(control.directory().current, 0, "a concurrent request has already advanced");
        let invalid = Control::new(vec!["a".into()], DEFAULT_TIMEOUT);
        assert!(matches!(invalid, Err(ControlError::InvalidEndpoint(_))));
    }
}
