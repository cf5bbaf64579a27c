//! The leader's side of clone and rollback requests. The replicated side is `features/volumes/clone/commands.rs`.
//!
//! Cloning a volume's current contents, or rolling back with a safety snapshot, takes two steps: a snapshot,
//! and then the actual command. This module sequences them and chooses drives for the new branch.
//!
//! Nothing here needs to survive a leader change. The snapshot's name is derived from the request, so a retry
//! with the next leader finds it. A hidden snapshot that no retry claims is removed after a timeout.

pub mod commands;

use crate::core::branches::rows::{Class, SnapshotState};
use crate::core::calls::admin::AdminRequest;
use crate::core::calls::ids::{ProposalKey, Token};
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::core::commands::answer::Response;
use crate::core::commands::command::{Command, Op, Plan, RewindItem, SnapshotItem};
use crate::core::commands::validate::{check_copies, check_size};
use crate::core::placement::pools::speed::Destination;
use crate::features::projects::{self, Contents};
use crate::features::rewind::{find_points, find_source};
use crate::features::volumes::clone::commands::hidden_name;
use crate::service::Service;
use crate::state::MetaState;
use proto::{BranchId, DriveId, Generation, Geometry, LogIndex, NodeId, RequestId, Span, Time, VolumeId};
use schema::refusal::{AdminRefusal, ObjectKind};
use std::collections::{BTreeMap, VecDeque};

/// How long a request waits for its snapshot. This covers an earlier seal plus its own.
const SNAPSHOT_TIMEOUT: Span = Span::secs(12);

type Point = (BranchId, Generation);

#[derive(Debug)]
struct QueuedRequest {
    token: Token,
    id: Option<RequestId>,
    request: AdminRequest,
    since: Time,
    /// The request's snapshot has been proposed.
    snapshot_proposed: bool,
    /// For a rewind, the number of volumes whose safety snapshot is sealed.
    saved: usize,
}

#[derive(Debug, Default)]
pub(crate) struct CloneTracker {
    seen: LogIndex,
    queue: VecDeque<QueuedRequest>,
    /// The hidden snapshots, and when to remove each.
    unused: BTreeMap<Point, Time>,
}

impl CloneTracker {
    pub(crate) fn next_wake(&self) -> Time {
        let queue = self.queue.iter().map(|o| o.since + SNAPSHOT_TIMEOUT);
        self.unused.values().copied().chain(queue).min().unwrap_or(Time::NEVER)
    }
}

/// How long an unused hidden snapshot is kept for a retry of its request.
const UNUSED_FORK_POINT_TTL: Span = Span::secs(60);

/// The delay before a removal that had no effect is proposed again.
const DROP_RETRY: Span = Span::secs(1);

/// The first thing to do for a request.
enum Step {
    Propose(Op),
    /// Snapshot the volume's head first. Without a name, the snapshot is hidden.
    SnapshotFirst {
        volume: VolumeId,
        id: u128,
        name: Option<String>,
    },
}

enum Progress {
    Ready(Point),
    Wait,
}

fn safety_name(id: u128) -> String {
    format!("{}{:08x}", schema::marks::BEFORE_ROLLBACK, id >> 96)
}

impl Service {
    pub(crate) fn fork_request(
        &mut self,
        state: &MetaState,
        token: Token,
        id: Option<RequestId>,
        request: AdminRequest,
    ) {
        let queued =
            QueuedRequest { token, id, request, since: self.now, snapshot_proposed: false, saved: 0 };
        self.fork_step(state, queued);
    }

    /// Proposes the request's command, refuses the request, or queues it.
    fn fork_step(&mut self, state: &MetaState, mut queued: QueuedRequest) {
        // A duplicate of the request may have been applied in the meantime.
        if let Some(Response::Admin(response)) = queued.id.and_then(|id| state.cached_response(id)) {
            return self.on_admin_result(state, queued.token, response);
        }
        let command = match queued.request {
            AdminRequest::VolumeRewind { .. } => self.rewind_command(state, &mut queued),
            _ => self.fork_command(state, &mut queued),
        };
        match command {
            Ok(Some(op)) => drop(self.propose_for_admin(queued.token, queued.id, op)),
            Ok(None) if queued.snapshot_proposed && self.dry_runs.contains(queued.token) => {
                let (with_snapshot, _) = self.dry_runs.evaluate(queued.token, state);
                self.fork_step(&with_snapshot, queued);
            }
            Ok(None) => self.clones.queue.push_back(queued),
            Err(refusal) => self.respond_to_admin(queued.token, Err(refusal)),
        }
    }

    /// Returns the clone or rollback command, or `None` while the request waits for its snapshot.
    fn fork_command(
        &mut self,
        state: &MetaState,
        queued: &mut QueuedRequest,
    ) -> Result<Option<Op>, AdminRefusal> {
        let step = match &queued.request {
            AdminRequest::VolumeClone { source, snapshot, name, class, id, config, .. } => {
                if state.volume_named(name).is_some() {
                    return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: name.clone() });
                }
                state.check_new_name(name)?;
                // Refuse an invalid request before a snapshot is taken for it.
                state.resolve_new(
                    name,
                    config,
                    *class,
                    state.volume_named(source).map(|(volume, _)| volume),
                )?;
                match snapshot {
                    Some(s) => {
                        let point = find_source(state, source, s)?;
                        Step::Propose(self.clone_op(state, point, &queued.request)?)
                    }
                    None => Step::SnapshotFirst { volume: find_volume(state, source)?, id: *id, name: None },
                }
            }
            AdminRequest::VolumeRollback { name, safety } => {
                let (point, _) = find_snapshot(state, name)?;
                let volume = find_volume(state, &name.volume)?;
                match safety {
                    None => Step::Propose(self.rollback_op(state, volume, point, None)?),
                    Some(id) => Step::SnapshotFirst { volume, id: *id, name: Some(safety_name(*id)) },
                }
            }
            _ => unreachable!("the caller matched the variant"),
        };
        let (volume, id, name) = match step {
            Step::Propose(op) => return Ok(Some(op)),
            Step::SnapshotFirst { volume, id, name } => (volume, id, name),
        };
        if let AdminRequest::VolumeRollback { name: to, .. } = &queued.request
            && !queued.snapshot_proposed
        {
            // Refuse an impossible rollback before taking the safety snapshot. A seal in progress only causes
            // a wait.
            let (point, _) = find_snapshot(state, to)?;
            match state.check_rollback(volume, state.volumes()[&volume].branch, point) {
                Ok(()) | Err(AdminRefusal::SealBusy { .. }) => {}
                Err(refusal) => return Err(refusal),
            }
            if name.as_ref().is_some_and(|n| state.snapshot_named(volume, n).is_none()) {
                state.check_quota(volume)?;
            }
        }
        let Progress::Ready(point) = self.ensure_snapshot(state, queued, volume, id, name)? else {
            return Ok(None);
        };
        let op = match &queued.request {
            request @ AdminRequest::VolumeClone { .. } => self.clone_op(state, point, request)?,
            AdminRequest::VolumeRollback { name, .. } => {
                let (to, _) = find_snapshot(state, name)?;
                self.rollback_op(state, volume, to, Some(point.1))?
            }
            _ => unreachable!("the caller matched the variant"),
        };
        Ok(Some(op))
    }

    /// Returns the rewind command, or `None` while the request waits for a safety snapshot. No guest is writing, so these
    /// snapshots are consistent although they are taken in turn.
    fn rewind_command(
        &mut self,
        state: &MetaState,
        queued: &mut QueuedRequest,
    ) -> Result<Option<Op>, AdminRefusal> {
        let AdminRequest::VolumeRewind { ref names, minute_ms, id } = queued.request else {
            unreachable!("the caller matched the variant")
        };
        let points = find_points(state, names, minute_ms)?;
        let name = safety_name(id);
        let mut is_busy = false;
        // Refuse an impossible rewind before taking any snapshot.
        for &(volume, point) in &points {
            let branch = state.volumes()[&volume].branch;
            state.check_not_held(volume)?;
            match state.check_rollback(volume, branch, point) {
                Ok(()) => is_busy |= self.is_recording(state, branch),
                Err(AdminRefusal::SealBusy { .. }) => is_busy = true,
                Err(refusal) => return Err(refusal),
            }
            if state.snapshot_named(volume, &name).is_none() {
                state.check_quota(volume)?;
            }
        }
        // A dry run continues on a copy of the state, in which no seal would end.
        let may_wait = self.now < queued.since + SNAPSHOT_TIMEOUT && !queued.snapshot_proposed;
        if is_busy && may_wait {
            return Ok(None);
        }
        let mut safeties = Vec::new();
        for &(volume, _) in &points {
            let progress =
                self.ensure_snapshot(state, queued, volume, id ^ u128::from(volume.0), Some(name.clone()))?;
            let Progress::Ready(safety) = progress else { return Ok(None) };
            safeties.push(safety);
            if safeties.len() > queued.saved {
                queued.saved = safeties.len();
                queued.snapshot_proposed = false;
            }
        }
        if is_busy && !self.dry_runs.contains(queued.token) && self.now < queued.since + SNAPSHOT_TIMEOUT {
            return Ok(None);
        }
        let mut items = Vec::new();
        for ((volume, point), safety) in points.into_iter().zip(safeties) {
            items.push(RewindItem { volume, safety, point, plan: self.plan_rollback(state, volume, point)? });
        }
        Ok(Some(Op::Rewind { items }))
    }

    /// Proposes the snapshot that the request needs, if that has not been done, and returns its progress.
    fn ensure_snapshot(
        &mut self,
        state: &MetaState,
        queued: &mut QueuedRequest,
        volume: VolumeId,
        id: u128,
        name: Option<String>,
    ) -> Result<Progress, AdminRefusal> {
        let row = &state.volumes()[&volume];
        let branch = row.branch;
        let shown = name.clone().unwrap_or_else(|| hidden_name(id));
        let item = SnapshotItem { volume, branch, name: shown, id };
        let late = self.now >= queued.since + SNAPSHOT_TIMEOUT;
        let aborted = || AdminRefusal::SealAborted { names: vec![row.name.clone()] };
        if let Some((point, s)) = state.snapshot_named(volume, &item.name).filter(|(_, s)| s.id == id) {
            return match s.state {
                SnapshotState::Sealed => Ok(Progress::Ready(point)),
                SnapshotState::Sealing if late => Err(aborted()),
                SnapshotState::Sealing => Ok(Progress::Wait),
            };
        }
        if self.is_in_flight(ProposalKey::ForkPoint(queued.token)) {
            return if late { Err(AdminRefusal::OutcomeUnknown) } else { Ok(Progress::Wait) };
        }
        if queued.snapshot_proposed {
            return Err(aborted());
        }
        state.check_not_held(volume)?;
        if self.is_recording(state, branch) && !late && !self.dry_runs.contains(queued.token) {
            return Ok(Progress::Wait);
        }
        match state.check_item(&item) {
            Err(AdminRefusal::SealBusy { .. }) if !late => return Ok(Progress::Wait),
            checked => checked?,
        }
        let generation = state.branches()[&branch].generation;
        let op = Op::ForkPoint { volume, branch, generation, id, name };
        if self.dry_runs.contains(queued.token) {
            let command = Command {
                at_ms: self.stamp_ms(),
                uptime_ms: self.uptime_ms(),
                request: None,
                caller: None,
                op,
            };
            self.dry_runs.record(queued.token, command, None);
        } else if self.awaits_freeze(state, volume) {
            // A freeze has its own timeouts.
            queued.since = self.now;
            return Ok(Progress::Wait);
        } else if self.propose_internal(ProposalKey::ForkPoint(queued.token), op) {
            self.use_freeze(state, volume, id);
        }
        queued.snapshot_proposed = true;
        Ok(Progress::Wait)
    }

    fn clone_op(
        &self,
        state: &MetaState,
        (branch, generation): Point,
        request: &AdminRequest,
    ) -> Result<Op, AdminRefusal> {
        let AdminRequest::VolumeClone { name, size, class, prefer, config, .. } = request else {
            unreachable!("the caller matched the variant")
        };
        let row = &state.branches()[&branch];
        let source_size = state.snapshots()[&(branch, generation)].size;
        let size = size.unwrap_or(source_size);
        let resolved = state.resolve_new(name, config, *class, Some(row.volume))?;
        check_size(size)?;
        check_copies(resolved.class.copies, resolved.class.min_in_sync)?;
        let geometry = Geometry { size, chunk_shift: row.geometry.chunk_shift };
        let destination = state.new_destination(name, &resolved);
        let plan = self.plan_like(state, branch, resolved.class, geometry, *prefer, &destination)?;
        Ok(projects::calls::creation(
            state,
            name.clone(),
            size,
            Contents::Clone { branch, generation },
            plan,
            resolved,
        ))
    }

    fn rollback_op(
        &self,
        state: &MetaState,
        volume: VolumeId,
        (branch, generation): Point,
        safety: Option<Generation>,
    ) -> Result<Op, AdminRefusal> {
        let current_branch = state.volumes()[&volume].branch;
        let plan = self.plan_rollback(state, volume, (branch, generation))?;
        Ok(Op::Rollback { volume, current_branch, branch, generation, plan, safety })
    }

    fn plan_rollback(&self, state: &MetaState, volume: VolumeId, point: Point) -> Result<Plan, AdminRefusal> {
        let row = &state.branches()[&state.volumes()[&volume].branch];
        let geometry =
            Geometry { size: state.snapshots()[&point].size, chunk_shift: row.geometry.chunk_shift };
        self.plan_like(state, point.0, row.class, geometry, None, &state.destination(volume))
    }

    /// Plans the new branch so that each chunk is on the same drives as the parent's replicas, where those drives
    /// accept more. Stale replicas are followed only if the in-sync ones are too few.
    pub(crate) fn plan_like(
        &self,
        state: &MetaState,
        parent: BranchId,
        class: Class,
        geometry: Geometry,
        prefer: Option<NodeId>,
        destination: &Destination,
    ) -> Result<Plan, AdminRefusal> {
        let drives = |c: proto::Configuration| -> Vec<DriveId> {
            let missing = usize::from(class.copies).saturating_sub(c.in_sync_count());
            let stale = c.members.iter().filter(|m| !m.in_sync()).take(missing);
            c.in_sync().chain(stale).map(|m| m.location.drive).collect()
        };
        let runs = state.chunks(parent).into_iter().flat_map(|chunks| chunks.runs());
        let like = Vec::from_iter(runs.map(|run| (drives(run.first), run.chunks)));
        self.place_new(state, class, geometry.chunks(), destination, |placer| {
            placer.plan_like(class.copies, geometry.chunks(), 1 << geometry.chunk_shift, prefer, &like)
        })
    }

    pub(crate) fn maintain_clones(&mut self, state: &MetaState) {
        for queued in std::mem::take(&mut self.clones.queue) {
            self.fork_step(state, queued);
        }
        let now = self.now;
        if self.clones.seen != state.applied() {
            self.clones.seen = state.applied();
            let hidden = &state.index().hidden;
            self.clones.unused.retain(|point, _| hidden.contains(point));
            for point in hidden {
                self.clones.unused.entry(*point).or_insert(now + UNUSED_FORK_POINT_TTL);
            }
        }
        let late: Vec<Point> =
            self.clones.unused.iter().filter(|(_, due)| **due <= now).map(|(point, _)| *point).collect();
        for (branch, generation) in late {
            self.clones.unused.insert((branch, generation), now + DROP_RETRY);
            self.propose_internal(
                ProposalKey::UnusedForkPoint(branch, generation),
                Op::ForkPointDrop { branch, generation },
            );
        }
    }

    /// Redirects all waiting requests after leadership was lost.
    pub(crate) fn abandon_clones(&mut self) {
        for queued in std::mem::take(&mut self.clones).queue {
            // A retry is safe: the snapshot may exist, but the clone or rollback was not proposed.
            self.respond_not_leader(queued.token);
        }
    }
}
