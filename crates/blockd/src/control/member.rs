//! The node's membership in the cluster: registration with metad, the watch stream, and the shards' requests.
//!
//! Requests wait until metad has accepted a registration. For those that introduce drives, it must list every drive
//! added so far. metad therefore never receives a message about a drive that it does not know.

use super::change_bases::{lookup_of, resolve_bases};
use super::metad_client::{CallError, MetadClient};
use super::mount::Mounts;
use super::nbd_port::NbdPort;
use crate::state_dir::{StateDir, StateError};
use errors::ErrorCode;
use event_loop::clients::SharedClients;
use event_loop::group::Group;
use event_loop::mailbox::Sender;
use event_loop::placement::Placement;
use event_loop::status;
use event_loop::to_control::{Reply, ToControl};
use event_loop::to_shard::ToShard;
use grpc::v1::{DeviceHealth, RegisterDrive, RegisterRequest, RegistrationAttempt, WatchRequest};
use node::{Combined, Combiner};
use os::locked;
use os::state_dir::CLONE_FILE;
use proto::control::clients::ClientReport;
use proto::control::health::{FileSystemSpace, Stall};
use proto::control::{
    DriveStatus, MetaRefusal, MetaRequest, MetaResponse, NodeSummary, SessionStatus, WatchUpdate,
};
use proto::{ClusterId, DriveId, NodeId, ProcessNumber};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How long a lookup for an NBD client waits for metad to have a leader, and the interval between its tries.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_RETRY: Duration = Duration::from_millis(100);

/// Delay before registering again after a refusal, which usually needs an operator to resolve.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying after metad was unreachable.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A shutdown is reported only if metad has responded within this time.
const METAD_ALIVE_WITHIN: Duration = Duration::from_secs(2);

/// The number of checks after which an unchanged report of the clients is repeated. metad may have been restored from
/// a backup, or have given up this node's clients while it was unreachable.
const CHECKS_PER_REPORT: u64 = 4;
/// How long a query waits for the shard.
pub const SHARD_TIMEOUT: Duration = Duration::from_secs(2);

/// A copy of the latest heartbeat and node list, cached for the admin API.
#[derive(Clone, Default)]
pub struct ClusterSnapshot {
    /// The drives in the latest heartbeat.
    pub drives: Vec<DriveStatus>,
    /// The sessions in the latest heartbeat.
    pub sessions: Vec<SessionStatus>,
    /// The stalled volumes in the latest heartbeat.
    pub stalls: Vec<Stall>,
    /// The peers that the latest heartbeat reported as reachable.
    pub reaches: Vec<NodeId>,
    /// All nodes of the cluster, from the watch stream.
    pub nodes: Vec<NodeSummary>,
    /// The devices' own health data, for the drives that have any.
    pub health: BTreeMap<DriveId, DeviceHealth>,
    /// Why metad refused the latest registration, if it did.
    pub refused: Option<String>,
    /// The number of shards that the node would run after a restart, or 0 if that is not known yet.
    pub shards_after_restart: u8,
}

impl ClusterSnapshot {
    /// Returns [`Self::drives`] with one entry per whole drive. Only the state, the space and the scrub progress
    /// cover all slices.
    #[must_use]
    pub fn whole_drives(&self) -> Vec<DriveStatus> {
        event_loop::device::slices::fold(
            self.drives.clone(),
            |status| status.drive,
            |whole, slice| {
                whole.capacity += slice.capacity;
                whole.used += slice.used;
                whole.saved += slice.saved;
                whole.expanding += slice.expanding;
                whole.serving = whole.serving && slice.serving;
                whole.failed = whole.failed || slice.failed;
                whole.scrub_percent = whole.scrub_percent.min(slice.scrub_percent);
            },
        )
    }
}

/// State that the control thread's tasks and the mount threads share.
pub struct Member {
    /// The client for requests to metad.
    pub metad: MetadClient,
    /// This node's id.
    pub node: NodeId,
    /// Id of the cluster to which the node belongs.
    pub cluster: ClusterId,
    /// Number of this process, which increases with every start.
    pub process: ProcessNumber,
    /// Template of the registration request. The drives are filled in for each attempt.
    pub registration: RegisterRequest,
    /// The drives that this process has claimed or failed to mount.
    pub mounts: Mounts,
    /// The node's state directory.
    pub state: Arc<StateDir>,
    /// The latest measurement of its file system. Heartbeats must not wait for that disk.
    pub(super) state_dir_space: Mutex<Option<FileSystemSpace>>,
    /// The error of the latest test write to that file system.
    pub(super) state_dir_error: Mutex<Option<String>>,
    /// The starts of the updates of the state directory, oldest first. Each update owns its entry until it ends.
    state_dir_updates: Mutex<Vec<Weak<Instant>>>,
    /// The nodes of the cluster and the ids of their keys. It is empty until metad has sent them.
    pub(super) members: watch::Sender<BTreeMap<NodeId, u128>>,
    shards: Group,
    placement: Mutex<Placement>,
    combiner: Mutex<Combiner>,
    /// The drives to register, by id, and a counter that increases with every addition.
    drives: Mutex<(BTreeMap<u64, RegisterDrive>, u64)>,
    /// Wakes the registration task.
    registration_needed: Notify,
    /// Wakes the task that reports the clients.
    check_clients: Notify,
    /// The value of the addition counter at the last successful registration, or `None` if a registration is
    /// needed.
    registered: watch::Sender<Option<u64>>,
    /// How metad has answered the registrations of this process.
    attempt: Mutex<RegistrationAttempt>,
    snapshot: Mutex<ClusterSnapshot>,
}

impl Member {
    /// Creates the membership of a node that has joined a cluster.
    ///
    /// # Panics
    /// Panics if `request` has no 16-byte cluster id.
    #[must_use]
    pub fn new(
        metad: MetadClient,
        request: RegisterRequest,
        state: Arc<StateDir>,
        shards: impl Into<Group>,
    ) -> Member {
        let shards = shards.into();
        let cluster =
            <[u8; 16]>::try_from(request.cluster.as_slice()).expect("the cluster id is known after joining");
        Member {
            metad,
            node: NodeId(request.node),
            cluster: ClusterId(u128::from_be_bytes(cluster)),
            process: ProcessNumber(request.process),
            registration: request,
            mounts: Mounts::default(),
            state,
            state_dir_space: Mutex::default(),
            state_dir_error: Mutex::default(),
            state_dir_updates: Mutex::default(),
            placement: Mutex::default(),
            combiner: Mutex::new(Combiner::new(shards.count())),
            shards,
            members: watch::Sender::default(),
            drives: Mutex::default(),
            registration_needed: Notify::new(),
            check_clients: Notify::new(),
            registered: watch::Sender::new(None),
            attempt: Mutex::new(RegistrationAttempt::First),
            snapshot: Mutex::default(),
        }
    }

    /// Returns a copy of the cached cluster information.
    #[must_use]
    pub fn snapshot(&self) -> ClusterSnapshot {
        locked(&self.snapshot).clone()
    }

    /// Returns the node's current name, or its last known one until metad has listed the nodes.
    #[must_use]
    pub fn name(&self) -> String {
        let snapshot = locked(&self.snapshot);
        let listed = snapshot.nodes.iter().find(|listed| listed.node == self.node);
        listed.map_or(&self.registration.name, |listed| &listed.name).clone()
    }

    /// Replaces the health data in the snapshot.
    pub fn set_drive_health(&self, health: BTreeMap<DriveId, DeviceHealth>) {
        locked(&self.snapshot).health = health;
    }

    /// Sets [`ClusterSnapshot::shards_after_restart`], and returns the previous value.
    pub(super) fn replace_shards_after_restart(&self, count: u8) -> u8 {
        std::mem::replace(&mut locked(&self.snapshot).shards_after_restart, count)
    }

    /// Waits until metad has accepted a registration.
    pub async fn wait_until_registered(&self) {
        let _ = self.registered.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns whether metad has never accepted this process.
    #[must_use]
    pub fn awaits_admission(&self) -> bool {
        *locked(&self.attempt) != RegistrationAttempt::Unspecified
    }

    /// Queues a drive for registration. Heartbeats and its confirmation wait until it is registered.
    pub fn add_drive(&self, drive: RegisterDrive) {
        let mut drives = locked(&self.drives);
        drives.0.insert(drive.drive, drive);
        drives.1 += 1;
        self.registration_needed.notify_one();
    }

    /// Returns the entry with which a drive is registered.
    pub(super) fn registered_drive(&self, drive: u64) -> Option<RegisterDrive> {
        locked(&self.drives).0.get(&drive).cloned()
    }

    fn is_registered(&self) -> bool {
        *self.registered.borrow() == Some(locked(&self.drives).1)
    }

    /// Registers the node, retrying until metad accepts, and registers again whenever a drive is added. Never
    /// returns.
    pub async fn registration_loop(self: Arc<Self>) {
        loop {
            if self.is_registered() {
                self.registration_needed.notified().await;
            } else {
                let wait = self.register().await;
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Makes one registration attempt and returns the delay before the next one.
    async fn register(&self) -> Duration {
        let (drives, added): (Vec<RegisterDrive>, u64) = {
            let drives = locked(&self.drives);
            (drives.0.values().cloned().collect(), drives.1)
        };
        let count = drives.len();
        let attempt = *locked(&self.attempt);
        let has_peers = !locked(&self.snapshot).reaches.is_empty();
        let request = RegisterRequest {
            drives,
            name: self.name(),
            attempt: attempt.into(),
            has_peers,
            ..self.registration.clone()
        };
        match self.metad.register(&request).await {
            Ok(response) => {
                self.shards.broadcast(|| ToShard::NodeName(response.name.clone()));
                tracing::info!(node = response.name, drives = count, "registered with the cluster");
                locked(&self.snapshot).refused = None;
                *locked(&self.attempt) = RegistrationAttempt::Unspecified;
                self.registered.send_replace(Some(added));
                Duration::ZERO
            }
            Err(CallError::Unavailable) => RETRY_INTERVAL,
            Err(error @ CallError::Refused { code: ErrorCode::NODE_RUNNING, .. }) => {
                if attempt == RegistrationAttempt::First {
                    tracing::warn!(%error, "waiting until the host's previous process is silent");
                }
                *locked(&self.attempt) = RegistrationAttempt::Deferred;
                locked(&self.snapshot).refused = Some(error.to_string());
                RETRY_INTERVAL
            }
            Err(CallError::Refused { code: ErrorCode::HOST_IS_CLONE, message, .. }) => {
                tracing::error!(error = message, "exiting, so that no host can use the copies of the drives");
                if let Err(error) = self.state.dir.write(CLONE_FILE, &message) {
                    tracing::error!(%error, "cannot mark state_dir as a clone");
                }
                event_loop::sys::exit_now(1)
            }
            Err(ref error @ CallError::Refused { ref message, ref cause, ref fix, .. }) => {
                tracing::error!(error = message, cause, fix, "the cluster refused to register this host");
                locked(&self.snapshot).refused = Some(error.to_string());
                REFUSED_RETRY_INTERVAL
            }
        }
    }

    /// Sends one request to metad. Returns `Unavailable` if a pending registration takes more than a second.
    pub async fn call(&self, request: &MetaRequest) -> MetaResponse {
        if let MetaRequest::Heartbeat { drives, sessions, reachable, stalls, .. } = request {
            let mut snapshot = locked(&self.snapshot);
            snapshot.stalls.clone_from(stalls);
            snapshot.drives = drives.clone();
            snapshot.sessions = sessions.clone();
            snapshot.reaches = reachable.clone();
        }
        let names_drives =
            matches!(request, MetaRequest::Heartbeat { .. } | MetaRequest::DriveMounted { .. });
        if !self.is_registered() {
            let mut registered = self.registered.subscribe();
            let done =
                registered.wait_for(|added| added.is_some() && (!names_drives || self.is_registered()));
            if !matches!(tokio::time::timeout(Duration::from_secs(1), done).await, Ok(Ok(_))) {
                return MetaResponse::Unavailable;
            }
        }
        let response = self.metad.call(request).await;
        let unknown =
            matches!(response, MetaResponse::Refused(MetaRefusal::UnknownNode | MetaRefusal::UnknownDrive));
        if unknown && matches!(request, MetaRequest::Heartbeat { .. }) {
            // metad was restored from a backup that predates this node or one of its drives, or another host
            // has taken this node's place.
            self.registered.send_replace(None);
            self.registration_needed.notify_one();
        }
        response
    }

    /// Like [`call`](Self::call), for a lookup in an NBD handshake. It outlasts an election, because a client
    /// does not repeat a failed option but continues without the feature.
    pub(super) async fn look_up(&self, request: &MetaRequest) -> MetaResponse {
        let deadline = tokio::time::Instant::now() + LOOKUP_TIMEOUT;
        loop {
            let response = self.call(request).await;
            if !matches!(response, MetaResponse::Unavailable) || tokio::time::Instant::now() >= deadline {
                return response;
            }
            tokio::time::sleep(LOOKUP_RETRY).await;
        }
    }

    /// Keeps metad informed of the volumes and snapshots that the node's clients have open. Never returns.
    pub async fn report_clients(self: Arc<Self>, clients: SharedClients) {
        self.wait_until_registered().await;
        let mut accepted = None;
        for number in 0..u64::MAX {
            self.check_clients.notified().await;
            let views = clients.open_views();
            let is_due = accepted.as_ref() != Some(&views) || number.is_multiple_of(CHECKS_PER_REPORT);
            if is_due {
                let report = ClientReport { sequence: (self.process, number), views: views.clone() };
                let response = self.call(&MetaRequest::Clients { node: self.node, report }).await;
                accepted = (response == MetaResponse::Ok).then_some(views);
            }
        }
    }

    /// Reports a clean shutdown to metad and waits for the response, but not for a metad that was already
    /// unreachable. `runtime` is that of the control thread. Call this from another thread.
    pub fn report_stopped(self: Arc<Self>, runtime: &tokio::runtime::Handle) {
        // A process that was not admitted would report the end of the one that runs as the node.
        if self.awaits_admission()
            || self.metad.last_response().is_none_or(|(_, ago)| ago > METAD_ALIVE_WITHIN)
        {
            return;
        }
        let request = MetaRequest::Stopped { node: self.node, process: self.process };
        let timeout = Duration::from_nanos(request.timeout().0);
        let (done, wait) = std::sync::mpsc::channel();
        runtime.spawn(async move { done.send(self.metad.call(&request).await).is_ok() });
        if wait.recv_timeout(timeout) != Ok(MetaResponse::Ok) {
            tracing::info!(
                "cannot report the shutdown to the cluster, which will see only that heartbeats have ended"
            );
        }
    }

    /// Forwards the leader's watch stream to the shards, reconnecting whenever it ends. Never returns. The leader
    /// learns the address of `nbd_port` from the request.
    pub async fn watch_loop(self: Arc<Self>, nbd_port: Arc<NbdPort>) {
        // Registration checks the feature level. Before that, the updates might not be decodable.
        self.wait_until_registered().await;
        loop {
            let request =
                WatchRequest { node: self.node.0, process: self.process.0, nbd_address: nbd_port.address() };
            match self.metad.watch(&request).await {
                Ok(mut stream) => loop {
                    match stream.message().await {
                        Ok(Some(event)) => self.forward_update(&event.update),
                        Ok(None) => break,
                        Err(status) => {
                            tracing::debug!(
                                status = status.message(),
                                "the metadata server watch stream failed"
                            );
                            break;
                        }
                    }
                },
                Err(error) => tracing::debug!(%error, "cannot open the metadata server watch stream"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn forward_update(&self, bytes: &[u8]) {
        match proto::compat::decode::<WatchUpdate>(bytes) {
            Ok(update) => {
                match &update {
                    WatchUpdate::Nodes(nodes) => {
                        let names = nodes.iter().map(|n| (n.node.to_string(), n.name.clone()));
                        os::logging::set_node_names(names);
                        locked(&self.snapshot).nodes.clone_from(nodes);
                        self.shards.broadcast(|| ToShard::NodeName(self.name()));
                    }
                    WatchUpdate::DriveCleared(drive) => {
                        self.mounts.retries.update(|machine, _| machine.on_cleared(*drive))
                    }
                    WatchUpdate::Access(list) => drop(self.members.send_replace(list.nodes.clone())),
                    _ => {}
                }
                self.shards.broadcast(|| ToShard::Watch(update.clone()));
                if let WatchUpdate::Rescue { id, .. } = update {
                    self.mounts.retries.update(|machine, now| machine.on_rescue(now, id));
                }
            }
            Err(error) => {
                tracing::error!(%error, "cannot decode an update from the cluster; check that the versions match")
            }
        }
    }

    /// Waits up to about two seconds for metad's verdict on a newly mounted drive. Returns false only if the
    /// drive turns out to have been removed from the cluster.
    pub async fn is_accepted(&self, drive: DriveId) -> bool {
        for _ in 0..40 {
            // A shard that is too busy to respond is no evidence against the drive.
            let Some(status) = self.shard_status().await else { return true };
            match status.drives.iter().find(|d| d.drive == drive.0) {
                None => return false,
                // The drive may start serving before metad has responded, so keep waiting.
                Some(d) if !d.settled => {}
                Some(_) => return true,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        true
    }

    /// Sends a shard's request to metad, together with those of the other shards if metad expects one for the node.
    async fn call_for_shard(&self, from: u8, token: u64, request: MetaRequest) {
        let combined = locked(&self.combiner).submit(from, token, request);
        match combined {
            Combined::Wait { prompts } => {
                for (shard, after) in prompts {
                    self.shards.get(shard).send(ToShard::HeartbeatWanted { after });
                }
            }
            Combined::Send { mut request, waiters } => {
                if let MetaRequest::Heartbeat { drives, state_dir, .. } = &mut request {
                    drives.iter_mut().for_each(|status| status.grown_by = self.mounts.grown_by(status.drive));
                    *state_dir = *locked(&self.state_dir_space);
                    // No event tells that a disconnected client has exited. Checking now needs no timer of its own.
                    self.check_clients.notify_one();
                }
                let response = self.call(&request).await;
                for (shard, token) in waiters {
                    self.shards.get(shard).send(ToShard::Meta { token, response: response.clone() });
                }
            }
        }
    }

    /// Handles one message from the shard with the index `from`. Any response is sent to that shard's mailbox.
    pub async fn handle(self: Arc<Self>, from: u8, message: ToControl) {
        let shard = self.shards.get(from);
        match message {
            ToControl::Meta { token, request } => self.call_for_shard(from, token, request).await,
            ToControl::Volumes { query, name } => {
                let request = name.as_deref().map_or(MetaRequest::Volumes { name: None }, lookup_of);
                let response = self.look_up(&request).await;
                shard.send(ToShard::Volumes { query, response });
            }
            ToControl::ChangeBases { connection, export, snapshots } => {
                let response =
                    resolve_bases(&export, &snapshots, async |request| self.look_up(&request).await).await;
                shard.send(ToShard::ChangeBases { connection, export, response });
            }
            ToControl::Audit(record) => self.metad.report_access(&record).await,
            ToControl::SaveClients { text } => {
                self.check_clients.notify_one();
                let save = move |state: &StateDir| state.dir.write(event_loop::clients::FILE, &text);
                let result = self.update_state_dir(save).await.map_err(|error| error.to_string());
                if let Err(error) = &result {
                    tracing::error!(%error, "cannot record the clients in state_dir; new clients are refused");
                }
                shard.send(ToShard::ClientsSaved(result));
            }
            ToControl::Failed { drive } => {
                if let Err(error) =
                    self.update_state_dir(move |state| state.set_failed(&drive.to_string())).await
                {
                    tracing::error!(%drive, %error, "cannot record the drive failure in state_dir; replace the drive before restarting \
                         blockd");
                }
            }
            ToControl::Mounted { drive } => {
                let clear = move |state: &StateDir| state.clear_failed(&drive.to_string());
                if let Err(error) = self.update_state_dir(clear).await {
                    tracing::warn!(%drive, %error, "cannot clear the drive's failure record; its next mount will resync more than \
                         necessary");
                }
            }
            ToControl::Removed { drive } => {
                self.mounts.retries.update(|machine, _| machine.on_removed(drive));
                locked(&self.placement).release(drive);
                locked(&self.drives).0.remove(&drive.0);
                if let Err(error) = self.update_state_dir(move |state| state.remove_drive(drive)).await {
                    tracing::error!(%drive, %error, "cannot record the drive's removal in state_dir");
                }
            }
        }
    }

    /// Updates the state directory on a blocking thread, because the update waits for fsync.
    pub(super) async fn update_state_dir(
        &self,
        change: impl FnOnce(&StateDir) -> Result<(), StateError> + Send + 'static,
    ) -> Result<(), StateError> {
        let state = self.state.clone();
        let started = Arc::new(Instant::now());
        locked(&self.state_dir_updates).push(Arc::downgrade(&started));
        tokio::task::spawn_blocking(move || change(&state))
            .await
            .expect("state directory updates do not panic")
    }

    /// Returns the age of the oldest update of the state directory that has not ended.
    pub(super) fn state_dir_delay(&self) -> Option<Duration> {
        let mut updates = locked(&self.state_dir_updates);
        updates.retain(|started| started.strong_count() > 0);
        Some(updates.first()?.upgrade()?.elapsed())
    }

    /// Requests a status snapshot of all shards. Returns `None` unless all respond within two seconds.
    pub async fn shard_status(&self) -> Option<status::Status> {
        let asked =
            Vec::from_iter((0..self.shards.count()).map(|shard| self.ask_shard(shard, ToShard::Status)));
        let mut all = Vec::new();
        for response in asked {
            all.push(response.await?);
        }
        all.into_iter().reduce(status::Status::merge)
    }

    /// Sends a shard the message that `query` builds. The result is `None` if it does not respond within two seconds.
    pub fn ask_shard<T: Send + 'static>(
        &self,
        shard: u8,
        query: impl FnOnce(Reply<T>) -> ToShard,
    ) -> impl Future<Output = Option<T>> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        // Sending fails only if the caller has stopped waiting.
        self.shards.get(shard).send(query(Box::new(move |response| drop(tx.send(response)))));
        let response = tokio::time::timeout(SHARD_TIMEOUT, rx);
        async { response.await.ok()?.ok() }
    }

    /// Returns the senders for messages to the shards.
    pub fn shards(&self) -> &Group {
        &self.shards
    }

    /// Returns the sender for the shard that must mount a drive, which has the position `slice` among the slices of its device.
    pub fn shard_for_drive(&self, drive: DriveId, slice: proto::ShardId) -> &Sender<ToShard> {
        self.shards.get(locked(&self.placement).assign(drive, slice, self.shards.count()))
    }

    /// Returns the index of the shard to which a drive was given.
    pub fn shard_of_drive(&self, drive: DriveId) -> Option<u8> {
        locked(&self.placement).shard_of(drive)
    }
}
