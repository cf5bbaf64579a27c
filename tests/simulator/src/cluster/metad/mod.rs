//! The simulated metadata service.
//!
//! The replicated state machine and the leader's logic are the production code from `cluster`. Raft is replaced
//! by a single agreed log with commit delays and a leader that comes and goes. This module also injects the
//! control plane's faults: partitions, lost responses, and duplicated or delayed commands.

mod driver;

use crate::cluster::net::HostIndex;
use crate::rng::Rng;
use crate::scenario::Scenario;
use cluster::service::Service;
use cluster::stored::setting_set::Setting;
use cluster::stored::{Phase, SettingSet};
use cluster::{Command, Inputs, MetaState, Op, Proposal, Response, Token};
use proto::control::{MetaRequest, MetaResponse, WatchUpdate};
use proto::{BranchId, ChunkIndex, ClusterId, Configuration, Epoch, LogIndex, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A scheduled event at metad, or a message in transit to or from it.
#[derive(Debug)]
pub enum MetadEvent {
    Request {
        host: HostIndex,
        run_id: u64,
        token: u64,
        request: MetaRequest,
    },
    Answer {
        host: HostIndex,
        run_id: u64,
        token: u64,
        response: MetaResponse,
    },
    /// A node's request times out.
    Timeout {
        host: HostIndex,
        run_id: u64,
        token: u64,
    },
    /// A proposed command is committed and applied.
    Commit {
        term: u64,
        proposal: Option<Proposal>,
        command: Box<Command>,
        /// Identifies the proposal. A duplicate has the same value as its original.
        proposal_id: u64,
        duplicate: bool,
    },
    Wake {
        at: Time,
    },
    /// A node opens its watch stream.
    Watch {
        host: HostIndex,
        run_id: u64,
    },
    Push {
        host: HostIndex,
        run_id: u64,
        stream: u64,
        update: WatchUpdate,
    },
    /// A retention list that was sent in `term` arrives late, possibly after its stream has ended.
    LateList {
        host: HostIndex,
        run_id: u64,
        term: u64,
        update: WatchUpdate,
    },
}

/// The origin of a node's request, to which the response is routed.
#[derive(Clone, Copy, Debug)]
struct Requester {
    host: HostIndex,
    run_id: u64,
    token: u64,
}

/// The purpose of a request whose response matters to its sender: a Kubernetes host, a share daemon or the operator.
#[derive(Clone, Copy, Debug)]
pub enum HostCall {
    Claim { ticket: u64 },
    AwaitFreeze { volume: usize },
    ReportShares { host: HostIndex, call: u64 },
    PlanRescue,
}

/// The state of one node's watch stream.
#[derive(Clone, Copy, Debug, Default)]
struct Stream {
    run_id: u64,
    number: u64,
    open: bool,
    /// The arrival time of the latest update, which keeps updates in order.
    last: Time,
}

/// The state of the simulated metad cluster.
pub struct Metad {
    pub state: MetaState,
    /// The backup that a metadata loss will restore.
    pub backup: Option<Box<MetaState>>,
    /// The state at the time of the last metadata loss.
    lost: Option<Box<MetaState>>,
    /// The first term after the last restore. Commands from earlier terms are dropped.
    first_term: u64,
    pub restored: bool,
    service: Service,
    leader: bool,
    term: u64,
    index: LogIndex,
    tokens: BTreeMap<Token, Requester>,
    /// Pending forced migrations, each with the volume and the host on which its guest waits to start.
    forced_starts: BTreeMap<Token, (usize, HostIndex)>,
    /// Pending requests of Kubernetes hosts and share daemons that need their response.
    host_calls: BTreeMap<Token, HostCall>,
    next_token: u64,
    /// Requests for which a node still awaits a response, as (host, run ID, token).
    waiting: BTreeSet<(HostIndex, u64, u64)>,
    streams: Vec<Stream>,
    wake: Time,
    rng: Rng,
    delay: Span,
    faults: ControlFaults,
    /// The ID of the most recent proposal.
    last_proposal_id: u64,
    /// The IDs of the proposals that have been applied.
    applied_proposals: BTreeSet<u64>,
    /// The chunk configurations as last reported to the damage tracker.
    seen: BTreeMap<(BranchId, ChunkIndex), Configuration>,
    /// The encoded pages of those configurations.
    seen_pages: BTreeMap<(BranchId, u32), Arc<[u8]>>,
    check_calls: u32,
    checked: LogIndex,
}

/// The active control plane faults. The counters hold the number of messages still to be affected.
#[derive(Default)]
struct ControlFaults {
    slow: Span,
    drop_requests: BTreeSet<HostIndex>,
    drop_responses: BTreeSet<HostIndex>,
    responses_to_lose: u64,
    duplicate_commands: u64,
    delay_commands: u64,
}

/// The ID of every simulated cluster.
pub const CLUSTER: ClusterId = ClusterId(0x5107);
/// The wall clock at the start of a run, 2026-01-01 in Unix milliseconds. A restored metad uses the wall
/// clock to skip the IDs that may have been issued since its backup.
const START_UNIX_MS: u64 = 1_767_225_600_000;

pub fn wall_ms(now: Time) -> u64 {
    START_UNIX_MS + now.0 / 1_000_000
}

/// Returns inputs whose "random" bytes differ for each call, and are the same in each run.
pub fn inputs_for(token: Token) -> Inputs {
    let mut inputs = Inputs::default();
    inputs.random[..8].copy_from_slice(&token.0.to_le_bytes());
    inputs
}

/// Panics unless a restarted metad could load the state. A run itself never decodes a row.
pub fn assert_loadable(state: &MetaState) {
    MetaState::load(state.rows()).expect("the stored rows are readable and consistent");
}

impl Metad {
    pub fn new(scenario: &Scenario, rng: Rng) -> Metad {
        Metad {
            state: MetaState::new(),
            backup: None,
            lost: None,
            first_term: 0,
            restored: false,
            service: Service::new(),
            leader: false,
            term: 0,
            index: LogIndex(0),
            tokens: BTreeMap::new(),
            host_calls: BTreeMap::new(),
            forced_starts: BTreeMap::new(),
            next_token: 0,
            waiting: BTreeSet::new(),
            streams: vec![Stream::default(); scenario.nodes],
            wake: Time::NEVER,
            rng,
            delay: scenario.meta_delay,
            faults: ControlFaults::default(),
            last_proposal_id: 0,
            applied_proposals: BTreeSet::new(),
            seen: BTreeMap::new(),
            seen_pages: BTreeMap::new(),
            check_calls: 0,
            checked: LogIndex(0),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        CLUSTER
    }
    /// Returns the authoritative state for a branch. That is the state from before a metadata loss for as
    /// long as the restored metad keeps the branch frozen.
    pub fn state_for(&self, branch: BranchId) -> &MetaState {
        self.lost.as_deref().filter(|_| self.state.is_frozen(branch)).unwrap_or(&self.state)
    }
    /// Replaces the state with a restored backup. Uncommitted commands are lost.
    pub fn restore(&mut self, backup: MetaState, wall_ms: u64) {
        self.lost = Some(Box::new(std::mem::replace(&mut self.state, backup.restored(wall_ms))));
        self.index = self.state.applied();
        self.first_term = self.term;
    }
    pub fn branch(&self, volume: &str) -> Option<BranchId> {
        self.state.volume_named(volume).map(|(_, v)| v.branch)
    }
    pub fn configurations(&self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        self.state_for(branch).chunks(branch).map(|c| c.iter().collect()).unwrap_or_default()
    }
    /// Returns the first page of configurations, which includes all chunks that a guest uses.
    pub fn used_configurations(&self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        self.state_for(branch).chunks(branch).map(|chunks| chunks.page(0)).unwrap_or_default()
    }
    /// Returns the first page of configurations, and of a large volume another page for each periodic check.
    pub fn sampled_configurations(&self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        let Some(chunks) = self.state_for(branch).chunks(branch) else { return Vec::new() };
        let other = self.check_calls % chunks.pages().max(1);
        BTreeSet::from([0, other]).into_iter().flat_map(|page| chunks.page(page)).collect()
    }
    /// Returns the configurations in the pages that have changed since the previous call.
    fn take_changed_pages(&mut self, branch: BranchId) -> Vec<(ChunkIndex, Configuration)> {
        let Some(chunks) = self.state_for(branch).chunks(branch).cloned() else { return Vec::new() };
        let mut changed = Vec::new();
        for page in 0..chunks.pages() {
            let row = chunks.row(page).expect("the page exists");
            if self.seen_pages.insert((branch, page), row.clone()) != Some(row) {
                changed.extend(chunks.page(page));
            }
        }
        changed
    }
    pub fn configuration(&self, branch: BranchId, chunk: ChunkIndex) -> Option<Configuration> {
        self.state_for(branch).configuration(branch, chunk)
    }
    /// Returns the current epoch and `min_in_sync` of a branch that has a session.
    pub fn session_of(&self, branch: BranchId) -> Option<(Epoch, u8)> {
        let b = self.state_for(branch).branches().get(&branch)?;
        b.session.as_ref()?;
        Some((b.epoch, b.min_in_force()))
    }
    /// Returns the name and branch of every volume.
    pub fn volumes(&self) -> Vec<(String, BranchId)> {
        self.state.volumes().values().map(|v| (v.name.clone(), v.branch)).collect()
    }
    /// Returns the branches of the volumes in the trash.
    pub fn trash(&self) -> Vec<BranchId> {
        self.state.trash().values().map(|t| t.volume.branch).collect()
    }
    pub fn drives_of(&self, node: proto::NodeId) -> Vec<proto::DriveId> {
        self.state.drives().iter().filter(|d| d.1.node == node).map(|d| *d.0).collect()
    }
    /// Returns whether a volume's replicas have been created.
    pub fn ready(&self, volume: &str) -> bool {
        let row = self.branch(volume).and_then(|b| self.state.branches().get(&b));
        row.is_some_and(|row| row.phase() == Phase::Ready)
    }
    /// Checks the state's internal invariants. They are expensive, so only every eighth call does so.
    pub fn check(&mut self) {
        self.check_calls += 1;
        if self.check_calls.is_multiple_of(8) && self.checked != self.state.applied() {
            self.checked = self.state.applied();
            self.state.check();
        }
    }
    pub fn has_leader(&self) -> bool {
        self.leader
    }
    /// Describes a retention list that a drive has not acknowledged yet, if there is one.
    pub fn unacknowledged_list(&self) -> Option<String> {
        self.state.pending_retention_lists().next().map(|o| format!("{o:?}"))
    }

    /// Returns whether a call from the host would get a response.
    pub fn is_reached_by(&self, host: HostIndex) -> bool {
        self.leader
            && !self.faults.drop_requests.contains(&host)
            && !self.faults.drop_responses.contains(&host)
    }
    /// Draws the travel time of a request from the host, unless a partition drops it.
    pub fn request_delay(&mut self, host: HostIndex) -> Option<Span> {
        (!self.faults.drop_requests.contains(&host)).then(|| self.delay())
    }
    /// Draws the travel time of a response to the host, unless a partition drops it.
    pub fn response_delay(&mut self, host: HostIndex) -> Option<Span> {
        (!self.faults.drop_responses.contains(&host)).then(|| self.delay())
    }

    fn new_token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    fn delay(&mut self) -> Span {
        let slow = if self.faults.slow.0 == 0 {
            0
        } else {
            self.rng.within(self.faults.slow.0 / 4, self.faults.slow.0)
        };
        Span(self.rng.around(self.delay.0) + 1 + slow)
    }

    /// Applies a command immediately, bypassing the leader. Used to set up the cluster.
    pub fn apply_directly(&mut self, op: impl Into<Op>) -> Response {
        self.index = LogIndex(self.index.0 + 1);
        let command =
            Command { at_ms: START_UNIX_MS, uptime_ms: 0, request: None, caller: None, op: op.into() };
        self.state.apply(self.index, &command).response
    }

    /// Changes a setting with [`Metad::apply_directly`].
    pub fn set(&mut self, setting: Setting) {
        self.apply_directly(SettingSet { setting: Some(setting) });
    }
}
