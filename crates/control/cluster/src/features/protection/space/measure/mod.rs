//! Measures the space used by a volume and its snapshots, for `blockctl volume show --space`.
//!
//! The nodes count the pages of their replicas, and the leader adds up the results. All branches of the
//! volume are included, also those that a rollback replaced. Each branch is processed in batches of chunks,
//! using the configurations that are current when the batch starts. Every replica on a drive that is up
//! contributes to the raw totals. One in-sync replica per chunk also breaks its usage down by view (the head
//! or a retained generation).
//!
//! Measurements exist only in the leader's memory. A new leader starts over when the client polls again.
//!
//! # Invariants
//!
//! - All figures refer to one set of views. If a snapshot is created or deleted, the measurement restarts.
//! - Chunks and replicas that could not be counted are reported as missing, never silently omitted.
//! - A measurement finishes even if nodes do not respond.

pub(super) mod gain;
pub(super) mod holdings;
pub(super) mod surplus;

use crate::features::projects::project_of_volume;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::Branch;
use proto::control::WatchUpdate;
use proto::limits::BLOCK;
use proto::message::Usage;
use proto::space::{MeasureId, MeasureRequest, MeasureResult, MeasuredReplica, Savings, Survivors};
use proto::{
    BranchId, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, Generations, Member, NodeId,
    RequestId, Span, Time, VolumeId,
};
use schema::v1;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A measurement that the client has not polled for this long is dropped, finished or not.
const IDLE_TIMEOUT: Span = Span::secs(10);
/// The delay before an unanswered request to a node is repeated.
const RETRY_INTERVAL: Span = Span::secs(2);
/// How long to wait for a node that does not respond but is not marked down.
const NODE_TIMEOUT: Span = Span::secs(60);
/// The number of bytes of a volume that one batch covers.
const BATCH_BYTES: u64 = 16 << 30;
/// The same for a branch that has been nearly empty so far, where the round trips take longer than the counting.
const SPARSE_BATCH_BYTES: u64 = 256 << 30;
/// The most chunks in one batch.
const BATCH_CHUNKS_MAX: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct SpaceMeasurements {
    all: BTreeMap<RequestId, Measurement>,
    holdings: BTreeMap<VolumeId, holdings::Holdings>,
}

#[derive(Debug)]
struct Measurement {
    request: RequestId,
    volume: VolumeId,
    /// If set, only the replicas on this drive are counted, each also by view.
    only: Option<DriveId>,
    /// If false, the leader measures for itself, and the views stay as they were at the start.
    has_client: bool,
    /// A rewind point of the newest branch that is counted as a view, to learn how much the volume has grown since.
    baseline: Option<Generation>,
    /// When the client last polled.
    polled_at: Time,
    /// The client has been sent the final result.
    result_delivered: bool,
    /// The version of the state when counting started. It distinguishes responses from before a restart.
    begun: CommitIndex,
    /// The number of restarts caused by snapshot changes.
    restarts: u32,
    /// The volume's branches, oldest first.
    branches: Vec<BranchUsage>,
    /// The index in `branches` of the current batch.
    branch: usize,
    /// The first chunk of the current batch.
    chunk: u32,
    /// The number of chunks in the current batch.
    len: u32,
    /// The sequence number of the current batch.
    part: u32,
    /// The requests of the current batch that nodes have not answered.
    pending: BTreeMap<NodeId, PendingRequest>,
}

/// The usage of one branch as counted so far, in pages.
#[derive(Clone, PartialEq, Eq, Debug)]
struct BranchUsage {
    branch: BranchId,
    /// The views that are counted. The rewind points are left out, so that the nodes report their space as
    /// unreferenced, and a measurement does not restart every minute.
    kept: Generations,
    /// This branch holds the volume's head.
    named: bool,
    /// The usage of one copy, by view.
    views: Usage,
    /// The space in one copy that removing views would free.
    savings: Savings,
    /// The pages used by all counted replicas.
    taken: u64,
    /// The part of `taken` that no view references.
    unseen: u64,
    replicas: u64,
    /// Chunks for which no replica supplied the usage by view.
    chunks_missing: u32,
    /// Replicas that were not counted at all.
    replicas_missing: u64,
}

#[derive(Debug)]
struct PendingRequest {
    request: MeasureRequest,
    /// The number of chunks that this node breaks down by view.
    chunks: u32,
    send_at: Time,
    until: Time,
}

impl BranchUsage {
    fn new(state: &MetaState, branch: BranchId) -> BranchUsage {
        BranchUsage {
            branch,
            kept: state.retained_without_history(branch),
            named: state.has_volume(branch),
            views: Usage::default(),
            savings: Savings::default(),
            taken: 0,
            unseen: 0,
            replicas: 0,
            chunks_missing: 0,
            replicas_missing: 0,
        }
    }
    fn add_missing(&mut self, chunks: u32, replicas: u64) {
        self.chunks_missing += chunks;
        self.replicas_missing += replicas;
    }
}

impl Measurement {
    fn new(state: &MetaState, request: RequestId, volume: VolumeId, polled_at: Time) -> Measurement {
        Measurement {
            request,
            volume,
            polled_at,
            only: None,
            has_client: true,
            baseline: None,
            result_delivered: false,
            begun: state.list_index(),
            restarts: 0,
            branches: state.branches_of(volume).map(|b| BranchUsage::new(state, b)).collect(),
            branch: 0,
            chunk: 0,
            len: 0,
            part: 0,
            pending: BTreeMap::new(),
        }
    }
    fn is_done(&self) -> bool {
        self.branch == self.branches.len()
    }
    /// Returns whether the volume still has the branches and views that this measurement counts.
    fn matches_views(&self, state: &MetaState) -> bool {
        let same = |c: &BranchUsage, b| {
            c.branch == b && c.named == state.has_volume(b) && c.kept == state.retained_without_history(b)
        };
        let mut now = state.branches_of(self.volume);
        self.branches.iter().all(|c| now.next().is_some_and(|b| same(c, b))) && now.next().is_none()
    }
    fn next_wake(&self) -> Time {
        let next_send = self.pending.values().map(|o| o.send_at.min(o.until)).min();
        let due = if self.is_done() { Time::NEVER } else { next_send.unwrap_or(Time::ZERO) };
        due.min(self.polled_at + IDLE_TIMEOUT)
    }

    /// Expires unanswered requests, and starts at most one new batch. Requests to send are appended to `out`.
    fn step(&mut self, state: &MetaState, now: Time, out: &mut Vec<(NodeId, WatchUpdate)>) {
        if self.is_done() {
            return;
        }
        let lost: Vec<NodeId> = self
            .pending
            .iter()
            .filter(|(n, o)| o.until <= now || state.node_down(**n))
            .map(|(n, _)| *n)
            .collect();
        for node in lost {
            let lost = self.pending.remove(&node).expect("listed above");
            self.branches[self.branch].add_missing(lost.chunks, lost.request.replicas.len() as u64);
        }
        if self.pending.is_empty() {
            self.chunk += self.len;
            self.len = 0;
            if !self.has_client || self.matches_views(state) {
                self.start_batch(state, now);
            } else {
                let restarts = self.restarts + 1;
                *self = Measurement {
                    restarts,
                    ..Measurement::new(state, self.request, self.volume, self.polled_at)
                };
            }
        }
        for (node, o) in self.pending.iter_mut().filter(|(_, o)| o.send_at <= now) {
            o.send_at = now + RETRY_INTERVAL;
            out.push((*node, WatchUpdate::Measure(o.request.clone())));
        }
    }
    fn start_batch(&mut self, state: &MetaState, now: Time) {
        let counted = &mut self.branches[self.branch];
        let row = &state.branches()[&counted.branch];
        let chunks = state.chunks(counted.branch);
        let left = chunks.map_or(0, |c| c.count().saturating_sub(self.chunk));
        let (Some(chunks), 1..) = (chunks, left) else {
            self.branch += 1;
            self.chunk = 0;
            return;
        };
        self.len = left.min(batch_chunks(row, self.chunk, counted.taken));
        self.part += 1;
        let id = MeasureId { request: self.request, started_at: self.begun, part: self.part };
        let survivors = if self.has_client {
            survivors(state, counted.branch, &counted.kept)
        } else {
            Survivors::default()
        };
        for (chunk, c) in chunks.range(self.chunk..self.chunk + self.len) {
            // A chunk whose records do not exist yet uses no space.
            if c.number.0 == 0 {
                continue;
            }
            let representative = representative(state, chunk, &c);
            counted.add_missing(u32::from(representative.is_none()), 0);
            for m in c.members.iter().filter(|m| self.only.is_none_or(|drive| drive == m.location.drive)) {
                if state.drive_down(m.location.drive) {
                    counted.add_missing(0, 1);
                    continue;
                }
                let new_request = || MeasureRequest {
                    id,
                    branch: counted.branch,
                    retained: counted.kept.clone(),
                    has_volume: counted.named,
                    replicas: Vec::new(),
                    survivors: survivors.clone(),
                };
                let fresh = || PendingRequest {
                    request: new_request(),
                    chunks: 0,
                    send_at: now,
                    until: now + NODE_TIMEOUT,
                };
                let pending = self.pending.entry(m.location.node).or_insert_with(fresh);
                let count_views = self.only.is_some() || representative == Some(*m);
                pending.chunks += u32::from(count_views);
                let drive = m.location.drive;
                let incarnation = m.location.incarnation;
                pending.request.replicas.push(MeasuredReplica { drive, chunk, incarnation, count_views });
            }
        }
    }
    /// Adds a node's response, unless it is a duplicate or belongs to an earlier batch.
    fn take(&mut self, node: NodeId, measured: &MeasureResult) {
        if self.pending.get(&node).is_none_or(|o| o.request.id != measured.id) {
            return;
        }
        let o = self.pending.remove(&node).expect("just found");
        let counted = &mut self.branches[self.branch];
        let sums = &measured.totals;
        let requested = o.request.replicas.len() as u64;
        let counted_there = u64::from(sums.replicas);
        counted.add_missing(o.chunks.saturating_sub(sums.chunks), requested.saturating_sub(counted_there));
        counted.views.add(&sums.views);
        counted.savings.add(&sums.savings);
        counted.taken += sums.allocated;
        counted.unseen += sums.unreferenced;
        counted.replicas += counted_there;
    }
}

/// Returns the views of a branch that remain when its snapshots are deleted. `kept` are those besides the points.
fn survivors(state: &MetaState, branch: BranchId, kept: &Generations) -> Survivors {
    let is_required = |generation: &Generation| {
        let key = (branch, *generation);
        state.index().forks.contains_key(&key)
            || state.snapshots().get(&key).is_none_or(|row| row.is_hidden())
    };
    Survivors {
        required: kept.iter().filter(is_required).collect(),
        points: state.points_of(branch).map(|((_, generation), _)| generation).collect(),
    }
}

/// Returns the number of chunks in the next full batch, after `pages` have been found in `chunks_done` chunks.
fn batch_chunks(row: &Branch, chunks_done: u32, pages: u64) -> u32 {
    let covered = u64::from(chunks_done) << row.geometry.chunk_shift;
    let is_sparse = bytes(pages) < covered / (SPARSE_BATCH_BYTES / BATCH_BYTES);
    let batch = if is_sparse { SPARSE_BATCH_BYTES } else { BATCH_BYTES };
    u32::try_from((batch >> row.geometry.chunk_shift).min(BATCH_CHUNKS_MAX)).expect("the maximum is small")
}

/// Chooses the replica that counts a chunk by view: an in-sync one on a drive that is up. The choice rotates
/// with the chunk index to spread the work.
fn representative(state: &MetaState, chunk: ChunkIndex, c: &Configuration) -> Option<Member> {
    let present: Vec<&Member> = c.in_sync().filter(|m| !state.drive_down(m.location.drive)).collect();
    present.get(chunk.0 as usize % present.len().max(1)).map(|m| **m)
}

/// The maximum number of concurrent measurements for clients in each project. Further requests wait.
const CONCURRENT_MAX: usize = 8;
/// The most measurements that start a batch in one step. The others stay due.
const BATCHES_PER_STEP: usize = 8;

impl SpaceMeasurements {
    pub fn next_wake(&self) -> Time {
        self.all.values().map(Measurement::next_wake).min().unwrap_or(Time::NEVER)
    }

    /// Starts the measurement with this request ID, or returns its progress.
    pub fn poll(&mut self, cx: &Context, volume: VolumeId, request: RequestId) -> v1::VolumeSpace {
        let state = cx.state;
        let all = &mut self.all;
        if all.get(&request).is_none_or(|m| m.volume != volume || !m.has_client) {
            let project = project_of_volume(state, volume);
            let competes = |m: &Measurement| m.has_client && project_of_volume(state, m.volume) == project;
            // Evict a measurement whose result was delivered. If that response was lost, the volume is
            // measured again.
            let over = all
                .values()
                .filter(|m| m.result_delivered && competes(m))
                .min_by_key(|m| m.polled_at)
                .map(|m| m.request);
            let requested =
                |all: &BTreeMap<RequestId, Measurement>| all.values().filter(|m| competes(m)).count();
            if let (CONCURRENT_MAX.., Some(over)) = (requested(all), over) {
                all.remove(&over);
            }
            if requested(all) < CONCURRENT_MAX {
                all.insert(request, Measurement::new(state, request, volume, cx.core.now));
            }
        }
        let space = view(state, volume, all.get(&request));
        if let Some(measurement) = all.get_mut(&request) {
            measurement.polled_at = cx.core.now;
            if !std::mem::replace(&mut measurement.result_delivered, space.finished) && space.finished {
                self.remember(cx, volume, &space);
            }
        }
        space
    }

    /// Adds the counts that a node has sent.
    pub fn add_result(&mut self, node: NodeId, measured: &MeasureResult) {
        if let Some(measurement) = self.all.get_mut(&measured.id.request) {
            measurement.take(node, measured);
        }
    }

    /// Drops the abandoned measurements, and sends the requests that are due.
    pub fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        let now = cx.core.now;
        let live = |m: &Measurement| {
            let exists = if m.has_client {
                state.volumes().contains_key(&m.volume)
            } else {
                m.branches.iter().all(|usage| state.branches().contains_key(&usage.branch))
            };
            exists && m.polled_at + IDLE_TIMEOUT > now
        };
        self.all.retain(|_, m| live(m));
        let mut out = Vec::new();
        let mut batches = 0;
        for m in self.all.values_mut() {
            if m.pending.is_empty() && !m.is_done() {
                batches += 1;
                if batches > BATCHES_PER_STEP {
                    continue;
                }
            }
            m.step(state, now, &mut out);
        }
        for (node, update) in out {
            cx.core.notify(node, update);
        }
    }
}

/// Returns the figures so far. Without a measurement, the view says that the request is waiting.
fn view(state: &MetaState, volume: VolumeId, measurement: Option<&Measurement>) -> v1::VolumeSpace {
    let row = &state.volumes()[&volume];
    let head = &state.branches()[&row.branch];
    let count = |b: BranchId| state.chunks(b).map_or(0, |usage| u64::from(usage.count()));
    let mut view = v1::VolumeSpace {
        name: row.name.clone(),
        size: head.geometry.size,
        finished: measurement.is_some_and(Measurement::is_done),
        waiting: measurement.is_none(),
        parent: head.parent_link().map(|link| state.parent_view(link)),
        ..v1::VolumeSpace::default()
    };
    let Some(measurement) = measurement else { return view };
    view.restarts = measurement.restarts;
    for (at, usage) in measurement.branches.iter().enumerate() {
        view.chunks += count(usage.branch);
        view.chunks_done += match at.cmp(&measurement.branch) {
            Ordering::Less => count(usage.branch),
            Ordering::Equal => u64::from(measurement.chunk),
            Ordering::Greater => 0,
        };
        view.chunks_missing += u64::from(usage.chunks_missing);
        view.replicas += usage.replicas;
        view.replicas_missing += usage.replicas_missing;
        view.referenced += bytes(usage.views.head.referenced);
        view.exclusive += bytes(usage.views.head.exclusive);
        view.allocated += bytes(usage.views.total);
        view.saved += bytes(usage.views.saved);
        view.allocated_all += bytes(usage.taken);
        view.snapshots_total += bytes(usage.savings.snapshots);
        view.snapshots_freed +=
            bytes(usage.savings.snapshots.saturating_sub(usage.savings.snapshots_in_history));
        if state.points_of(usage.branch).next().is_some() {
            view.history += bytes(usage.views.unreferenced);
            view.history_all += bytes(usage.unseen);
        } else {
            view.reclaimable += bytes(usage.views.unreferenced);
            view.reclaimable_all += bytes(usage.unseen);
        }
        if view.finished {
            let one = |generation| view_space(state, volume, usage, generation);
            view.snapshots.extend(usage.kept.iter().map(one));
        }
    }
    view
}

fn view_space(
    state: &MetaState,
    volume: VolumeId,
    counted: &BranchUsage,
    generation: Generation,
) -> v1::SnapshotSpace {
    let key = (counted.branch, generation);
    let usage = counted.views.view(generation);
    let named = state.snapshots().get(&key).filter(|s| !s.is_hidden());
    let clones = state.clones_of(key);
    let of_volume = |b: &BranchId| state.branches().get(b).is_some_and(|b| b.volume == volume);
    let rollback_base = state.index().forks.get(&key).is_some_and(|forks| forks.iter().any(of_volume));
    let exclusive = bytes(usage.exclusive);
    let in_history = bytes(counted.savings.exclusive_in_history.get(&generation).copied().unwrap_or(0));
    let is_freed = named.is_some() && clones.is_empty() && !rollback_base;
    v1::SnapshotSpace {
        name: named.map(|s| s.name.clone()).unwrap_or_default(),
        branch: key.0.0,
        generation: key.1.0,
        referenced: bytes(usage.referenced),
        exclusive,
        freed_by_delete: if is_freed { exclusive.saturating_sub(in_history) } else { 0 },
        clones,
        rollback_base,
    }
}

fn bytes(pages: u64) -> u64 {
    pages.saturating_mul(BLOCK as u64)
}
