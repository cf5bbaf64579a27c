//! The task that owns and drives `cluster`'s two state machines.
//!
//! `MetaState` is the replicated state, and `cluster::Service` is the leader's logic. One task owns both, so
//! they need no locks. It applies committed entries to the state, passes requests to the service, and
//! executes the service's effects. Other tasks reach it through a [`Driver`] handle.
//!
//! The task upholds the service's contract: every proposal ends in exactly one `Applied` or `ProposalFailed`
//! event, and `Applied` is delivered only after the state contains the command.

use crate::access::gate;
use crate::access::roster::Roster;
use crate::audit::recorder::Recorder;
use crate::raft::network::ClusterCell;
use crate::raft::state_machine::{Committed, MachineCall, to_index};
use crate::raft::types::{EncodedCommand, Raft, Reply};
use crate::rollback::Verdict;
use cluster::exports::backups::affects_shared_schedules;
use cluster::{
    AdminRefusal, AdminResponse, Command, KeyChange, MetaState, Proposal, Response, Service, ServiceEffect,
    ServiceEvent, Token,
};
use grpc::allowances::Allowances;
use os::clock::{raw_monotonic, thread_time};
use proto::control::{MetaRequest, MetaResponse, SessionKind, WatchUpdate};
use proto::{LogIndex, NodeId, ProcessNumber, RequestId, Time};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::Status;

/// Maximum number of queued updates per node. If a node falls further behind, its stream is closed and it has
/// to open a new one.
const WATCH_QUEUE: usize = 1024;

/// The result of an admin request, or `None` if this metad is not the leader.
pub type AdminResult = Option<Result<AdminResponse, AdminRefusal>>;

/// Work for the driver task, which executes it in the order of arrival.
type Call = Box<dyn FnOnce(&mut Task) + Send>;

/// Queues work. The task also applies the Raft log, so a project is charged for the time that its work takes.
fn send(calls: &mpsc::UnboundedSender<Call>, call: impl FnOnce(&mut Task) + Send + 'static) {
    let call: Call = match gate::allowance() {
        None => Box::new(call),
        Some(allowance) => Box::new(move |task: &mut Task| {
            let before = thread_time();
            call(task);
            allowance.charge(thread_time().saturating_sub(before));
        }),
    };
    // If the task has ended, the caller notices through its closed response channel.
    let _ = calls.send(call);
}

fn concerns_backups(table: &str) -> bool {
    match table {
        "core.jobs" | "core.timeline" | "core.recovery" => true,
        // Every attach changes this table, which the daemons do not follow.
        "backups.activities" => false,
        _ => table.starts_with("backups."),
    }
}

fn concerns_roster(table: &str) -> bool {
    table == "core.nodes" || table.starts_with("access.")
}

/// A cloneable handle to the driver task.
#[derive(Clone)]
pub struct Driver {
    calls: mpsc::UnboundedSender<Call>,
    roster: watch::Receiver<Arc<Roster>>,
    backup_changes: watch::Receiver<()>,
    /// Takes the audit entries that belong to no command.
    pub recorder: Arc<Recorder>,
    pub allowances: Arc<Allowances>,
}

/// A node's last two contacts with this leader. The opening of its current watch stream counts, and each heartbeat since.
pub struct NodeContacts {
    pub name: String,
    pub is_up: bool,
    pub latest: Option<Instant>,
    pub previous: Option<Instant>,
}

/// The driver task has ended, which happens only during shutdown.
#[derive(Debug, thiserror::Error)]
#[error("the metadata server is shutting down")]
pub struct ShuttingDown;

impl Driver {
    /// Spawns the task. `raft` must be set before this metad can become the leader.
    pub fn start(
        state: MetaState,
        machine: mpsc::Receiver<MachineCall>,
        raft: Arc<OnceLock<Raft>>,
        cluster: ClusterCell,
        verdict: Arc<Verdict>,
    ) -> Driver {
        let (calls, queue) = mpsc::unbounded_channel();
        let (publisher, roster) = watch::channel(Arc::new(Roster::of(&state)));
        let (backups_changed, backup_changes) = watch::channel(());
        let task = Task {
            service: Service::restarted(&state),
            verdict,
            backups_changed,
            roster: publisher,
            state,
            raft,
            cluster,
            started: raw_monotonic(),
            calls: calls.clone(),
            next: 0,
            nodes: BTreeMap::new(),
            admins: BTreeMap::new(),
            watches: BTreeMap::new(),
        };
        tokio::spawn(task.run(machine, queue));
        Driver { calls, roster, backup_changes, recorder: Arc::default(), allowances: Arc::default() }
    }

    /// Returns who has access, according to the local state.
    pub fn roster(&self) -> Arc<Roster> {
        self.roster.borrow().clone()
    }

    /// Returns a receiver that is notified whenever a command may have changed the state that the backup daemons follow.
    pub fn backup_changes(&self) -> watch::Receiver<()> {
        self.backup_changes.clone()
    }

    /// Handles a request from a storage node.
    pub async fn handle_node_request(
        &self,
        from: NodeId,
        request: MetaRequest,
    ) -> Result<MetaResponse, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        // Only this request belongs into the audit log.
        let caller = matches!(request, MetaRequest::Attach { kind: SessionKind::Guest, .. })
            .then(gate::caller)
            .flatten();
        send(&self.calls, move |task| {
            let token = task.token();
            if let (Some(mut caller), MetaRequest::Attach { volume, force, .. }) = (caller, &request) {
                caller.entry.action = schema::audit::ATTACH.into();
                caller.entry.object = task.state.name_of(volume).unwrap_or_default();
                // The target of a migration also sets `force` after a clean handover.
                let holder = task.state.resolve(volume).and_then(|branch| task.state.guest_node(branch));
                let displaces = *force && holder.is_some_and(|node| node != from);
                caller.entry.detail = if displaces { "force".into() } else { String::new() };
                task.service.set_caller(token, caller);
            }
            if let MetaRequest::Heartbeat { process, .. } = &request
                && let Some(watch) = task.watches.get_mut(&from)
                && watch.process == *process
            {
                watch.previous_contact = Some(watch.latest_contact);
                watch.latest_contact = Instant::now();
            }
            task.nodes.insert(token, done);
            task.event(ServiceEvent::Node { from, token, request });
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Decides whether a blockd process may register.
    pub async fn admit_process(
        &self,
        request: grpc::v1::RegisterRequest,
        metad_boot_id: Option<[u8; 16]>,
    ) -> Result<AdminResult, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        send(&self.calls, move |task| {
            // The service learns the time only from events.
            task.event(ServiceEvent::Wake);
            let verdict = task
                .service
                .admit_process(&task.state, &request, metad_boot_id)
                .map(|()| AdminResponse::Done);
            let _ = done.send(task.service.is_leader().then_some(verdict));
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Returns the contacts of every node in the cluster.
    pub async fn node_contacts(&self) -> Result<Vec<NodeContacts>, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        send(&self.calls, move |task| {
            let nodes = task.state.nodes().iter().map(|(id, node)| NodeContacts {
                name: node.name.clone(),
                is_up: node.down.is_none(),
                latest: task.watches.get(id).map(|watch| watch.latest_contact),
                previous: task.watches.get(id).and_then(|watch| watch.previous_contact),
            });
            let _ = done.send(Vec::from_iter(nodes));
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Reports the wall-clock time that a node sent with its heartbeat.
    pub fn report_clock(&self, node: NodeId, wall_ms: u64) {
        send(&self.calls, move |task| task.event(ServiceEvent::Clock { node, wall_ms }));
    }

    /// Delivers a `Call` or a `Submit` event for the current caller, and waits for the response. `object` is for the
    /// audit record of a denial.
    pub async fn dispatch(
        &self,
        object: String,
        event: impl FnOnce(Token) -> ServiceEvent + Send + 'static,
    ) -> Result<AdminResult, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        gate::note_object(object);
        let caller = gate::caller();
        send(&self.calls, move |task| {
            let token = task.token();
            if let Some(caller) = caller {
                task.service.set_caller(token, caller);
            }
            task.admins.insert(token, done);
            task.event(event(token));
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Proposes a command, as part of `dry_run` if that is set. `id` deduplicates retries.
    pub async fn submit(
        &self,
        dry_run: Option<RequestId>,
        id: Option<RequestId>,
        op: cluster::Op,
    ) -> Result<AdminResult, ShuttingDown> {
        self.dispatch(op.audit_text().0, move |token| ServiceEvent::Submit { token, id, dry_run, op }).await
    }

    /// Like [`Driver::read`], but also shows the leader's volatile state.
    pub async fn view<T: Send + 'static>(
        &self,
        read: impl FnOnce(&cluster::View) -> T + Send + 'static,
    ) -> Result<T, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        send(&self.calls, move |task| {
            let _ = done.send(read(&task.service.view(&task.state)));
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Runs `read` on the local state. For a linearizable result, confirm leadership first.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&MetaState) -> T + Send + 'static,
    ) -> Result<T, ShuttingDown> {
        self.read_with_time(|state, _| read(state)).await
    }

    /// Like [`Driver::read`], but also passes the cluster's clock in Unix milliseconds.
    pub async fn read_with_time<T: Send + 'static>(
        &self,
        read: impl FnOnce(&MetaState, u64) -> T + Send + 'static,
    ) -> Result<T, ShuttingDown> {
        let (done, wait) = oneshot::channel();
        send(&self.calls, move |task| {
            let _ = done.send(read(&task.state, task.service.cluster_time(os::wall_ms())));
        });
        wait.await.map_err(|_| ShuttingDown)
    }

    /// Opens the update stream for one process of a node. The stream ends when this metad loses leadership.
    pub fn watch(&self, node: NodeId, process: ProcessNumber) -> mpsc::Receiver<WatchUpdate> {
        let (updates, stream) = mpsc::channel(WATCH_QUEUE);
        send(&self.calls, move |task| task.open_watch(node, process, updates));
        stream
    }

    /// Reports that this metad's disk and links worked at `at`.
    pub fn note_working(&self, at: std::time::Instant) {
        send(&self.calls, move |task| {
            let age = u64::try_from(at.elapsed().as_nanos()).unwrap_or(u64::MAX);
            let at = Time(task.now().0.saturating_sub(age));
            task.service.note_working(at);
        });
    }

    /// Ends the requests that still wait for their commands, so that the callers retry at the next leader. Raft reports
    /// no outcome while its disk hangs or it has no quorum.
    pub fn release_callers(&self) {
        send(&self.calls, |task| {
            for done in std::mem::take(&mut task.nodes).into_values() {
                let _ = done.send(MetaResponse::Unavailable);
            }
            for done in std::mem::take(&mut task.admins).into_values() {
                let _ = done.send(Some(Err(AdminRefusal::OutcomeUnknown)));
            }
        });
    }

    /// Reports that this metad has gained or lost leadership.
    pub fn set_leader(&self, is_leader: bool) {
        send(&self.calls, move |task| {
            if is_leader && !task.verdict.is_outdated() {
                return task.event(ServiceEvent::BecameLeader);
            }
            task.event(ServiceEvent::LostLeader);
            for node in std::mem::take(&mut task.watches).into_keys() {
                task.event(ServiceEvent::WatchClosed { node });
            }
        });
    }
}

struct WatchStream {
    /// Distinguishes this stream from a later one for the same node.
    number: u64,
    process: ProcessNumber,
    /// See [`NodeContacts`].
    latest_contact: Instant,
    previous_contact: Option<Instant>,
    updates: mpsc::Sender<WatchUpdate>,
    /// The task that waits for the reader to disconnect. It holds a sender, so it must be aborted for the
    /// stream to end.
    close_watcher: tokio::task::AbortHandle,
}
impl Drop for WatchStream {
    fn drop(&mut self) {
        self.close_watcher.abort();
    }
}

struct Task {
    state: MetaState,
    service: Service,
    verdict: Arc<Verdict>,
    roster: watch::Sender<Arc<Roster>>,
    backups_changed: watch::Sender<()>,
    raft: Arc<OnceLock<Raft>>,
    cluster: ClusterCell,
    /// The origin of the service's time. That time also counts the cluster's uptime, which must never run fast.
    started: Duration,
    calls: mpsc::UnboundedSender<Call>,
    /// The last number assigned to a request or a stream.
    next: u64,
    /// Response channels of the node requests in flight.
    nodes: BTreeMap<Token, oneshot::Sender<MetaResponse>>,
    /// Response channels of the admin requests in flight.
    admins: BTreeMap<Token, oneshot::Sender<AdminResult>>,
    watches: BTreeMap<NodeId, WatchStream>,
}

impl Task {
    async fn run(
        mut self,
        mut machine: mpsc::Receiver<MachineCall>,
        mut calls: mpsc::UnboundedReceiver<Call>,
    ) {
        self.publish_cluster_id();
        loop {
            let wake = self.service.next_wake();
            tokio::select! {
                // Apply committed entries first, so that responses reflect the newest state.
                biased;
                call = machine.recv() => match call {
                    Some(call) => self.machine(call),
                    None => return,
                },
                Some(call) = calls.recv() => call(&mut self),
                () = tokio::time::sleep_until(self.instant(wake)), if wake != Time::NEVER => {
                    self.event(ServiceEvent::Wake);
                }
            }
        }
    }

    fn now(&self) -> Time {
        let elapsed = raw_monotonic().saturating_sub(self.started);
        Time(u64::try_from(elapsed.as_nanos()).expect("a process lives less than 500 years"))
    }

    fn instant(&self, time: Time) -> Instant {
        Instant::now() + Duration::from_nanos(time.0.saturating_sub(self.now().0))
    }

    fn event(&mut self, event: ServiceEvent) {
        let now = self.now();
        self.service.handle(now, os::wall_ms(), &self.state, event);
        if let Some(evidence) = self.service.rollback_evidence()
            && !self.verdict.is_outdated()
        {
            self.verdict.record(evidence.to_owned());
        }
        while let Some(effect) = self.service.poll() {
            self.effect(effect);
        }
    }

    fn machine(&mut self, call: MachineCall) {
        match call {
            MachineCall::Apply { entries, done } => {
                let outcomes: Result<Vec<_>, _> = entries.into_iter().map(|e| self.apply(e)).collect();
                if let Err(e) = &outcomes {
                    tracing::error!(error = %e, "cannot decode a committed command, so Raft will stop; upgrade this metadata server");
                }
                let mut changes = outcomes.iter().flatten().flat_map(|(_, changes)| changes);
                if changes
                    .clone()
                    .any(|change| concerns_backups(change.table) || affects_shared_schedules(change))
                {
                    self.backups_changed.send_replace(());
                }
                if changes.any(|change| concerns_roster(change.table)) {
                    self.publish_roster();
                }
                let _ = done.send(outcomes);
            }
            MachineCall::Install { state, done } => {
                self.state = *state;
                self.publish_roster();
                let _ = done.send(());
            }
        }
        self.publish_cluster_id();
        self.event(ServiceEvent::StateChanged);
    }

    fn apply(&mut self, entry: Committed) -> Result<(Reply, Vec<KeyChange>), cluster::DecodeError> {
        let Some(command) = entry.command else {
            return Ok((Reply { response: None }, self.state.skip_entry(entry.index)));
        };
        let command = Command::decode(&command.0)?;
        let outcome = self.state.apply(entry.index, &command);
        Ok((Reply { response: Some(outcome.response) }, outcome.changes))
    }

    /// Publishes who has access, and ends the watch streams of nodes that have lost it.
    fn publish_roster(&mut self) {
        let old = self.roster.send_replace(Arc::new(Roster::of(&self.state)));
        for (&node, &WatchStream { number, .. }) in &self.watches {
            let key = self.state.nodes().get(&node).map(|row| row.identity.0);
            if old.nodes.get(&node).is_some_and(|(_, before)| key != Some(*before)) {
                send(&self.calls, move |task| task.close_watch(node, number));
            }
        }
    }

    /// Publishes the cluster id to the Raft transport once the state has one.
    fn publish_cluster_id(&self) {
        if let Some(cluster) = &self.state.header().cluster
            && self.cluster.set(cluster.id).is_ok()
        {
            tracing::info!(
                cluster = format!("{:032x}", cluster.id.0),
                name = cluster.name,
                "cluster identity loaded"
            );
        }
    }

    fn token(&mut self) -> Token {
        self.next += 1;
        Token(self.next)
    }

    /// Ends the watch stream with this number, whose reader has disconnected, fallen too far behind or lost access.
    fn close_watch(&mut self, node: NodeId, number: u64) {
        if self.watches.get(&node).is_some_and(|w| w.number == number) {
            self.watches.remove(&node);
            self.event(ServiceEvent::WatchClosed { node });
        }
    }

    fn open_watch(&mut self, node: NodeId, process: ProcessNumber, updates: mpsc::Sender<WatchUpdate>) {
        // A superseded process must not displace the stream of the node's current one.
        let superseded = self.state.nodes().get(&node).is_some_and(|row| process < row.process);
        if !self.service.is_leader() || superseded {
            // Dropping the sender ends the stream.
            return;
        }
        let Token(number) = self.token();
        let calls = self.calls.clone();
        let sender = updates.clone();
        let close_watcher = tokio::spawn(async move {
            sender.closed().await;
            send(&calls, move |task| task.close_watch(node, number));
        })
        .abort_handle();
        let stream = WatchStream {
            number,
            process,
            latest_contact: Instant::now(),
            previous_contact: None,
            updates,
            close_watcher,
        };
        self.watches.insert(node, stream);
        self.event(ServiceEvent::WatchOpened { node, process });
    }

    fn effect(&mut self, effect: ServiceEffect) {
        match effect {
            ServiceEffect::Propose { proposal, command } => self.propose(proposal, &command),
            ServiceEffect::RespondToNode { token, response } => {
                if let Some(done) = self.nodes.remove(&token) {
                    let _ = done.send(response);
                }
            }
            ServiceEffect::RespondToAdmin { token, response } => {
                if let Some(done) = self.admins.remove(&token) {
                    let _ = done.send(response);
                }
            }
            ServiceEffect::Push { node, update } => self.push(node, update),
        }
    }

    /// Queues an update for a node. If the queue is full, the stream is closed. The node then opens a new one
    /// and receives the full state.
    fn push(&mut self, node: NodeId, update: WatchUpdate) {
        let Some(watch) = self.watches.get(&node) else { return };
        if let Err(mpsc::error::TrySendError::Full(_)) = watch.updates.try_send(update) {
            let name = self.state.node_name(node);
            tracing::warn!(node = name, "closing the watch stream of a host that is not reading it");
            let number = watch.number;
            send(&self.calls, move |task| task.close_watch(node, number));
        }
    }

    fn propose(&mut self, proposal: Proposal, command: &Command) {
        let command = EncodedCommand(command.encode());
        let raft = self.raft.get().cloned();
        let calls = self.calls.clone();
        tokio::spawn(async move {
            let result = match raft {
                Some(raft) => propose(&raft, command).await,
                None => None,
            };
            let event = match result {
                Some((index, response)) => ServiceEvent::Applied { proposal, index, response },
                None => ServiceEvent::ProposalFailed { proposal },
            };
            send(&calls, move |task| task.event(event));
        });
    }
}

/// Replicates a command and returns its index and result. Returns `None` if it was rejected or its outcome is
/// unknown.
async fn propose(raft: &Raft, command: EncodedCommand) -> Option<(LogIndex, Response)> {
    match raft.client_write(command).await {
        Ok(written) => {
            let response = written.data.response.expect("an entry with a command has a result");
            Some((to_index(written.log_id), response))
        }
        Err(e) => {
            tracing::info!(error = %e, "Raft did not accept a command");
            None
        }
    }
}

pub fn shutting_down(_: ShuttingDown) -> Status {
    Status::unavailable("the metadata server is shutting down")
}

impl From<ShuttingDown> for Status {
    fn from(error: ShuttingDown) -> Status {
        shutting_down(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A misspelt or renamed table would match nothing, and a revocation would then not reach the gate.
    #[test]
    fn the_followed_tables_exist() {
        let tables = |prefix: &str, is_wanted: fn(&str) -> bool| {
            let all = MetaState::table_names().iter().copied();
            Vec::from_iter(all.filter(|table| table.starts_with(prefix) && is_wanted(table)))
        };
        assert_eq!(tables("core.", concerns_roster), ["core.nodes"]);
        assert!(tables("access.", concerns_roster).contains(&"access.users"));
        assert_eq!(tables("core.", concerns_backups), ["core.timeline", "core.jobs", "core.recovery"]);
        assert_eq!(tables("backups.", |table| !concerns_backups(table)), ["backups.activities"]);
    }

    #[tokio::test]
    async fn watch_ends_when_leadership_is_lost_or_it_is_replaced() {
        let (_machine, calls) = mpsc::channel(1);
        let driver =
            Driver::start(MetaState::default(), calls, Arc::default(), Arc::default(), Arc::default());
        let ends = async |mut stream: mpsc::Receiver<WatchUpdate>| {
            let all = async { while stream.recv().await.is_some() {} };
            tokio::time::timeout(Duration::from_secs(5), all).await.is_ok()
        };
        assert!(
            ends(driver.watch(NodeId(1), ProcessNumber(1))).await,
            "a follower ends the stream immediately"
        );
        driver.set_leader(true);
        let older = driver.watch(NodeId(1), ProcessNumber(1));
        let newer = driver.watch(NodeId(1), ProcessNumber(2));
        assert!(ends(older).await, "a newer stream replaces the older one");
        driver.set_leader(false);
        assert!(ends(newer).await, "losing leadership ends the stream");
    }
}
