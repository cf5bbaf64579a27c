//! Implements `LocalService`, which gives this metad a credential and a cluster. `access.proto` documents the
//! calls.

use super::backup::{self, invalid_backup};
use super::convert::{parse_id, refused};
use super::{dry_run, internal};
use crate::access::roster::{Roster, stored};
use crate::access::upstream::{Advertised, issue_own, store_voters};
use crate::access::{gate, refuse};
use crate::config::Config;
use crate::rpc::RpcResult;
use crate::server::{Metad, Running};
use anyhow::{Context, bail};
use cluster::exports::access;
use cluster::stored::{ClusterInit, EnrolledMetad, Requester};
use cluster::{Command, MetaState};
use errors::ErrorCode;
use grpc::enroll::{CREDENTIAL_FILE, KEY_FILE};
use grpc::pki::{Authority, Credential, Key, Subject, Token};
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::local_service_server::LocalService;
use grpc::v1::{self, RestoreResponse};
use os::wall_ms;
use proto::{ClusterId, LogIndex, PublicKeyId};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tonic::{Request, Response, Status, Streaming};

struct Shared {
    config: Config,
    own: Advertised,
    running: OnceLock<Running>,
    started: mpsc::Sender<Metad>,
    /// Held by the one call that may change the credential.
    changing: Arc<Mutex<()>>,
}

/// Starts the [`Metad`] when it gets a credential. Clones share their state.
#[derive(Clone)]
pub struct LocalRpc(Arc<Shared>);

/// Validates a host name from a request, in which it may be empty.
fn name_or_default(name: String) -> Result<String, Status> {
    let name = if name.is_empty() { os::host_name().unwrap_or_default() } else { name };
    cluster::core::commands::validate::check_name(&name).map_err(|refusal| refused(&refusal))?;
    Ok(name)
}

impl LocalRpc {
    /// Also returns the channel that yields the `Metad` once it has started.
    pub fn new(config: &Config, own: Advertised) -> (LocalRpc, mpsc::Receiver<Metad>) {
        let (started, receiver) = mpsc::channel(1);
        let shared = Shared {
            config: config.clone(),
            own,
            running: OnceLock::new(),
            started,
            changing: Arc::default(),
        };
        (LocalRpc(Arc::new(shared)), receiver)
    }

    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// Returns the parts of the `Metad`, or `None` if there is no credential yet.
    pub fn running(&self) -> Option<&Running> {
        self.0.running.get()
    }

    /// Returns the name of this host in the cluster, as far as it is known here.
    pub fn host_name(&self) -> String {
        self.running().map(|running| running.members.host_name()).or_else(os::host_name).unwrap_or_default()
    }

    /// Starts the `Metad` with a credential that is already stored.
    pub async fn start(&self, credential: Credential) -> anyhow::Result<()> {
        let dir = self.0.config.state_dir.display();
        let Subject::Metad(id) = credential.identity().subject else {
            bail!("{dir} holds the credential of {}, not of a metadata server", credential.identity().subject)
        };
        if let Some(configured) = self.0.config.id.filter(|configured| *configured != id) {
            bail!(
                "{dir} belongs to metadata server {id}, but the configuration has id = {configured}. A state_dir cannot \
                 be reused for another id"
            );
        }
        let metad =
            Metad::start(&self.0.config, id, self.0.own.clone(), grpc::pki::Tls::new(credential)?).await?;
        self.0.running.get_or_init(|| metad.running.clone());
        self.0.started.try_send(metad).ok().context("the metadata server is shutting down")
    }

    /// Stores a new credential, and starts the `Metad` unless it is running.
    async fn adopt(&self, credential: Credential) -> Result<&Running, Status> {
        if let Some(running) = self.running() {
            return running.members.upstream.install(credential).await.map(|()| running);
        }
        let dir = &self.0.config.state_dir;
        credential.save(&dir.join(CREDENTIAL_FILE)).map_err(internal)?;
        let _ = std::fs::remove_file(dir.join(KEY_FILE));
        tracing::info!(identity = %credential.identity(), "enrolled");
        self.start(credential).await.map_err(|error| internal(format!("{error:#}")))?;
        Ok(self.running().expect("the metadata server has just started"))
    }

    /// Fails with `code` if this metad belongs to a cluster. A credential without a Raft state or known voters is
    /// what an interrupted [`LocalRpc::found`] leaves behind, and does not count.
    async fn require_no_cluster(&self, code: ErrorCode) -> Result<OwnedMutexGuard<()>, Status> {
        let guard = self.0.changing.clone().lock_owned().await;
        if let Some(Running { members, .. }) = self.running()
            && (!members.upstream.voters().is_empty()
                || members.raft.is_initialized().await.map_err(internal)?)
        {
            let cause = "the command requires a metadata server with an empty state_dir";
            let text = ["this metadata server already belongs to a cluster", cause, "blockctl status"];
            return Err(refuse(code, text));
        }
        Ok(guard)
    }

    /// Starts a Raft group from `state`, with this metad as its only member.
    async fn found(
        &self,
        guard: OwnedMutexGuard<()>,
        mut state: MetaState,
        name: String,
    ) -> Result<RestoreResponse, Status> {
        let cluster =
            state.header().cluster.clone().ok_or_else(|| invalid_backup("it contains no cluster"))?;
        let name = name_or_default(name)?;
        dry_run::stop()?;
        let (id, key) = match self.running() {
            Some(Running { members, .. }) => (members.id, members.transport.tls.credential().key().clone()),
            None => (
                self.0.config.id.unwrap_or(state.access().next_metad_id()),
                Key::generate().map_err(internal)?,
            ),
        };
        let metad = EnrolledMetad {
            name,
            address: self.0.own.address.clone(),
            key: PublicKeyId(grpc::pki::key_id(&key.public_key())),
            departure: None,
        };
        access::found(&mut state, id, metad, stored(&Authority::create(cluster.id).map_err(internal)?));
        let credential = issue_own(
            &Roster::of(&state),
            id,
            &key,
            &self.0.own.hosts,
            self.0.config.certificate_lifetime(),
        )?;
        let this = self.clone();
        let volumes = state.volumes().len() as u64;
        // A task of its own is not cancelled halfway if the client disconnects.
        let task = tokio::spawn(async move {
            let _guard = guard;
            this.adopt(credential).await?.backups.start_group(state).await
        });
        task.await.map_err(internal)??;
        Ok(RestoreResponse { cluster: cluster.id.0.to_be_bytes().to_vec(), name: cluster.name, volumes })
    }

    /// Obtains a credential with `token`, unless the present one works and is from the token's cluster.
    async fn enroll(&self, token: Token, name: String, run: Option<u128>) -> Result<&Running, Status> {
        let _guard = self.0.changing.lock().await;
        let Shared { config, own, .. } = &*self.0;
        let id = config.id.unwrap_or(0);
        let address = own.address.clone();
        let hosts = own.hosts.clone();
        let mut request = v1::EnrollRequest { metad: true, id, name, address, hosts, ..Default::default() };
        let key = match self.running() {
            Some(running @ Running { members, .. }) => {
                let old = members.transport.tls.credential();
                let is_ours = old.authorities().iter().any(|known| known.fingerprint() == token.authority);
                let is_valid = old.certificate().expires() > std::time::SystemTime::now();
                if is_ours && is_valid && members.upstream.renew().await.is_ok() {
                    return Ok(running);
                }
                request.cluster = old.identity().cluster.0.to_be_bytes().to_vec();
                old.key().clone()
            }
            None if run.is_some() => Key::generate().map_err(internal)?,
            None => Key::load_or_create(&config.state_dir.join(KEY_FILE)).map_err(internal)?,
        };
        let (credential, voters) = grpc::enroll::enroll(&token, &key, request, run).await?;
        match self.running() {
            Some(running) => running.members.upstream.set_voters(&voters),
            None => store_voters(&config.state_dir, &voters).map_err(internal)?,
        }
        self.adopt(credential).await
    }
}

#[tonic::async_trait]
impl LocalService for LocalRpc {
    async fn init(&self, request: Request<v1::InitRequest>) -> RpcResult<v1::InitResponse> {
        let v1::InitRequest { name, host_name } = request.into_inner();
        cluster::core::commands::validate::check_name(&name).map_err(|e| refused(&e))?;
        let guard = self.require_no_cluster(ErrorCode::CLUSTER_EXISTS).await?;
        let op = ClusterInit { cluster: ClusterId(os::random_u128().map_err(internal)?), name };
        let caller = gate::caller()
            .map(|caller| Requester { name: Some(caller.entry.caller), ..Requester::default() });
        let command = Command { at_ms: wall_ms(), uptime_ms: 0, request: None, caller, op: op.into() };
        let mut state = MetaState::new();
        // Index 1 belongs to the entry with which openraft itself would initialize a group.
        state.apply(LogIndex(2), &command);
        Ok(Response::new(v1::InitResponse { cluster: self.found(guard, state, host_name).await?.cluster }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> RpcResult<v1::JoinResponse> {
        let v1::JoinRequest { token, name } = request.into_inner();
        let token = token.parse::<Token>().map_err(|error| {
            let fix = "copy the whole output of: blockctl host add";
            refuse(ErrorCode::INVALID_JOIN_TOKEN, ["Invalid join token", &error.to_string(), fix])
        })?;
        let this = self.clone();
        let name = name_or_default(name)?;
        let run = dry_run::current().map(|run| run.0);
        let task = tokio::spawn(async move {
            let members = &this.enroll(token, name, run).await?.members;
            let cluster = members.transport.tls.credential().identity().cluster.0.to_be_bytes().to_vec();
            Ok::<_, Status>(v1::JoinResponse { id: members.id, cluster })
        });
        let joined = task.await.map_err(internal)??;
        dry_run::stop()?;
        Ok(Response::new(joined))
    }

    async fn restore(&self, request: Request<Streaming<v1::BackupPart>>) -> RpcResult<RestoreResponse> {
        let guard = self.require_no_cluster(ErrorCode::METAD_HAS_CLUSTER).await?;
        let state = backup::receive_state(&self.0.config.state_dir, request.into_inner()).await?;
        // The host may have been known under another name than its system host name.
        let known = state.access().metads().values().find(|metad| metad.address == self.0.own.address);
        let name = known.map(|metad| metad.name.clone()).unwrap_or_default();
        self.found(guard, state.restored(wall_ms()), name).await.map(Response::new)
    }

    async fn recover_from_drives(&self, request: Request<v1::RecoverRequest>) -> RpcResult<RestoreResponse> {
        let args = request.into_inner();
        cluster::core::commands::validate::check_name(&args.name).map_err(|e| refused(&e))?;
        let cluster = ClusterId(u128::from_be_bytes(parse_id("cluster", &args.cluster)?));
        let guard = self.require_no_cluster(ErrorCode::METAD_HAS_CLUSTER).await?;
        let state = MetaState::from_drives(cluster, &args.name, wall_ms());
        self.found(guard, state, args.host_name).await.map(Response::new)
    }

    async fn metad(&self, request: Request<v1::MetadRequest>) -> RpcResult<v1::MetadInfo> {
        let v1::MetadRequest { relay_to, with_log } = request.into_inner();
        let Some(Running { members, .. }) = self.running() else {
            let address = self.0.own.address.clone();
            let role = v1::MetadRole::Unenrolled.into();
            let version = crate::VERSION.into();
            return Ok(Response::new(v1::MetadInfo { address, role, version, ..Default::default() }));
        };
        if !relay_to.is_empty() {
            let channel = members.transport.channel(&relay_to, None).map_err(internal)?;
            let request = v1::MetadRequest { relay_to: String::new(), with_log };
            let response = ClusterServiceClient::new(channel).metad(request).await;
            return response.map_err(|status| Status::unavailable(grpc::error::root_cause(&status)));
        }
        let mut info = members.describe(with_log);
        if info.role() == v1::MetadRole::Standby {
            info.members = members.upstream.voters();
            info.last_log = 0;
        }
        Ok(Response::new(info))
    }
}
