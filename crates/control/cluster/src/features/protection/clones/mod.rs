//! The leader's side of clone and rollback requests. The replicated side is `features/protection/clones/commands.rs`.
//!
//! Cloning a volume's current contents, or rolling back with a safety snapshot, takes two steps: a snapshot,
//! and then the actual command. This module sequences them and chooses drives for the new branch.
//!
//! Nothing here needs to survive a leader change. The snapshot's name is derived from the request, so a retry
//! with the next leader finds it. A hidden snapshot that no retry claims is removed after a timeout.

mod calls;
pub(super) mod commands;
#[cfg(test)]
mod tests;

pub(super) use commands::{
    apply_rollback, check_replacement, check_rollback, check_safety, replace_by_clone, rollback_geometry,
};

use crate::core::calls::call::{Call, Result};
use crate::core::calls::finish;
use crate::core::calls::ids::{ProposalKey, Token};
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::core::commands::answer::Response;
use crate::core::commands::op::Op;
use crate::core::commands::validate::{check_copies, check_size};
use crate::core::leader::Notice;
use crate::core::placement::new_chunks::Plan;
use crate::core::placement::pools::speed::Destination;
use crate::features::projects;
use crate::features::protection::restore;
use crate::features::protection::rewind::find_source;
use crate::registry::{Context, Feature, Phase, Registry};
use crate::stored::{
    Class, ForkPoint, ForkPointDrop, Rollback, SnapshotItem, SnapshotState, ViewId, VolumeCreate,
};
use commands::hidden_name;
use proto::{
    BranchId, DriveId, Generation, Geometry, LogIndex, NodeId, RequestId, SnapshotId, Span, Time, VolumeId,
};
use schema::catalog::Config;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rpc;
use schema::v1::{SnapshotName, SnapshotPurpose};
use std::collections::{BTreeMap, VecDeque};

/// How long a request waits for its snapshot. This covers an earlier seal plus its own.
const SNAPSHOT_TIMEOUT: Span = Span::secs(12);

/// How long an unused hidden snapshot is kept for a retry of its request.
const UNUSED_FORK_POINT_TTL: Span = Span::secs(60);

/// The delay before a removal that had no effect is proposed again.
const DROP_RETRY: Span = Span::secs(1);

type Point = (BranchId, Generation);

/// A request for a new branch.
#[derive(Debug)]
enum Fork {
    Clone(Box<NewClone>),
    Rollback { to: SnapshotName, takes_safety_snapshot: bool },
}

#[derive(Debug)]
struct NewClone {
    source: String,
    /// The volume that had this name when the caller's rights were checked.
    source_id: Option<VolumeId>,
    /// A snapshot or a minute of the source. `None` stands for its current contents.
    snapshot: Option<String>,
    name: String,
    /// In bytes. `None` keeps the source's size.
    size: Option<u64>,
    /// `None` keeps the source's replication settings.
    class: Option<Class>,
    prefer: Option<NodeId>,
    config: Config,
}

/// The progress of the call that has requested a [`Fork`].
#[derive(Debug)]
struct Attempt {
    token: Token,
    id: Option<RequestId>,
    is_dry_run: bool,
    /// The ID of the snapshot that the request takes first.
    snapshot_id: u128,
    since: Time,
    /// The request's snapshot has been proposed.
    snapshot_proposed: bool,
}

enum Progress {
    Ready(Point),
    Wait,
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    clones: CloneTracker,
}

impl Leader {
    /// Postpones the removal of a hidden snapshot that is about to be read.
    pub(super) fn keep_hidden_snapshot(&mut self, point: Point, now: Time) {
        self.clones.unused.insert(point, now + UNUSED_FORK_POINT_TTL);
    }
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<ForkPoint>();
        registry.command::<ForkPointDrop>();
        registry.command::<Rollback>();
        calls::register(registry);
        // That call takes hidden snapshots too, whose lifetime this part of the leader decides.
        registry.change(rpc::FindPointDisks, restore::disks::find, finish::done).issues_numbers();
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Requests {
            self.clones.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.clones.next_wake()
    }

    fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        if let Notice::LostLeader = notice {
            self.clones.abandon(cx);
        }
    }
}

#[derive(Debug, Default)]
struct CloneTracker {
    seen: LogIndex,
    queue: VecDeque<(Fork, Attempt)>,
    /// The hidden snapshots, and when to remove each.
    unused: BTreeMap<Point, Time>,
}

impl CloneTracker {
    pub fn next_wake(&self) -> Time {
        let queue = self.queue.iter().map(|(_, attempt)| attempt.since + SNAPSHOT_TIMEOUT);
        self.unused.values().copied().chain(queue).min().unwrap_or(Time::NEVER)
    }

    /// Takes over a call whose privileges have been checked. Its handler must return `Reply::Later`.
    fn begin(&mut self, cx: &mut Context, call: &Call, fork: Fork) {
        let attempt = Attempt {
            token: call.token,
            id: call.id,
            is_dry_run: call.is_dry_run,
            snapshot_id: call.implicit_snapshot_id(),
            since: cx.core.now,
            snapshot_proposed: false,
        };
        self.step(cx, fork, attempt);
    }

    /// Proposes the request's command, refuses the request, or queues it.
    fn step(&mut self, cx: &mut Context, fork: Fork, mut attempt: Attempt) {
        // A duplicate of the request may have been applied in the meantime.
        if let Some(Response::Admin(result)) = attempt.id.and_then(|id| cx.state.cached_response(id)) {
            return cx.core.results.push_back((attempt.token, result));
        }
        match attempt.command(cx, &fork) {
            Ok(Some(op)) => {
                cx.core.propose_for_admin(attempt.token, attempt.id, op);
            }
            Ok(None) if attempt.snapshot_proposed && attempt.is_dry_run => {
                let (with_snapshot, _) = cx.core.dry_runs.evaluate(attempt.token, cx.state);
                self.step(&mut Context { state: &with_snapshot, core: cx.core }, fork, attempt);
            }
            Ok(None) => self.queue.push_back((fork, attempt)),
            Err(refusal) => cx.core.respond_to_admin(attempt.token, Err(refusal)),
        }
    }

    /// Continues the waiting requests, and removes the hidden snapshots that no request has claimed.
    pub fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        for (fork, attempt) in std::mem::take(&mut self.queue) {
            self.step(cx, fork, attempt);
        }
        let now = cx.core.now;
        if self.seen != state.applied() {
            self.seen = state.applied();
            let hidden = &state.index().hidden;
            self.unused.retain(|point, _| hidden.contains(point));
            for point in hidden {
                self.unused.entry(*point).or_insert(now + UNUSED_FORK_POINT_TTL);
            }
        }
        let late: Vec<Point> =
            self.unused.iter().filter(|(_, due)| **due <= now).map(|(point, _)| *point).collect();
        for (branch, generation) in late {
            self.unused.insert((branch, generation), now + DROP_RETRY);
            cx.core.propose_internal(
                ProposalKey::UnusedForkPoint(branch, generation),
                ForkPointDrop { branch, generation }.into(),
            );
        }
    }

    /// Redirects all waiting requests after leadership was lost.
    pub fn abandon(&mut self, cx: &mut Context) {
        for (_, attempt) in std::mem::take(self).queue {
            // A retry is safe: the snapshot may exist, but the clone or rollback was not proposed.
            cx.core.respond_not_leader(attempt.token);
        }
    }
}

impl Attempt {
    /// Returns the request's command, or `None` while the request waits for a snapshot.
    fn command(&mut self, cx: &mut Context, fork: &Fork) -> Result<Option<Op>> {
        match fork {
            Fork::Clone(clone) => self.clone_command(cx, clone),
            Fork::Rollback { to, takes_safety_snapshot } => {
                self.rollback_command(cx, to, *takes_safety_snapshot)
            }
        }
    }

    fn clone_command(&mut self, cx: &mut Context, clone: &NewClone) -> Result<Option<Op>> {
        let state = cx.state;
        let name = &clone.name;
        // Refuse an invalid request before a snapshot is taken for it.
        if state.volume_named(name).is_some() {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: name.clone() });
        }
        projects::check_new_name(state, name)?;
        let source = find_volume(state, &clone.source)?;
        // While the request waited, a restore or a rename may have given the name to data that the caller may not read.
        if Some(source) != clone.source_id {
            return Err(AdminRefusal::Changed { name: clone.source.clone() });
        }
        let resolved = projects::resolve_new(state, name, &clone.config, clone.class, Some(source))?;

        let (branch, generation) = match &clone.snapshot {
            Some(word) => find_source(state, &clone.source, word)?,
            None => match self.ensure_snapshot(cx, source, self.snapshot_id, None)? {
                Progress::Ready(point) => point,
                Progress::Wait => return Ok(None),
            },
        };
        let size = clone.size.unwrap_or(state.snapshots()[&(branch, generation)].size);
        check_size(size)?;
        check_copies(resolved.class.copies(), resolved.class.min_in_sync())?;
        let geometry = Geometry { size, chunk_shift: state.branches()[&branch].geometry.chunk_shift };
        let destination = state.new_destination(name, &resolved.placement, &resolved.entry.local);
        let plan = plan_like(cx, branch, resolved.class, geometry, clone.prefer, &destination)?;
        let parent = Some(ViewId { branch, generation });
        Ok(Some(VolumeCreate { parent, ..resolved.into_command(name.clone(), geometry, plan) }.into()))
    }

    fn rollback_command(
        &mut self,
        cx: &mut Context,
        to: &SnapshotName,
        takes_safety_snapshot: bool,
    ) -> Result<Option<Op>> {
        let state = cx.state;
        let (point, _) = find_snapshot(state, to)?;
        let volume = find_volume(state, &to.volume)?;
        let current_branch = state.volumes()[&volume].branch;
        let mut safety = None;
        if takes_safety_snapshot {
            let name = safety_name(self.snapshot_id);
            if !self.snapshot_proposed {
                // Refuse an impossible rollback before taking the safety snapshot. A seal in progress only causes
                // a wait.
                match check_rollback(state, volume, current_branch, point) {
                    Ok(()) | Err(AdminRefusal::SealBusy { .. }) => {}
                    Err(refusal) => return Err(refusal),
                }
                if state.snapshot_named(volume, &name).is_none() {
                    state.check_snapshot_with_features(volume, SnapshotPurpose::Safety)?;
                }
            }
            match self.ensure_snapshot(cx, volume, self.snapshot_id, Some(name))? {
                Progress::Ready((_, generation)) => safety = Some(generation),
                Progress::Wait => return Ok(None),
            }
        }
        let plan = plan_rollback(cx, volume, point)?;
        let (branch, generation) = point;
        Ok(Some(Rollback { volume, current_branch, branch, generation, plan, safety }.into()))
    }

    /// Proposes the snapshot that the request needs, if that has not been done, and returns its progress.
    fn ensure_snapshot(
        &mut self,
        cx: &mut Context,
        volume: VolumeId,
        id: u128,
        name: Option<String>,
    ) -> Result<Progress> {
        let state = cx.state;
        let row = &state.volumes()[&volume];
        let branch = row.branch;
        let shown = name.clone().unwrap_or_else(|| hidden_name(id));
        let item = SnapshotItem { volume, branch, name: shown, id: SnapshotId(id) };
        let late = cx.core.now >= self.since + SNAPSHOT_TIMEOUT;
        let aborted = || AdminRefusal::SealAborted { names: vec![row.name.clone()] };
        if let Some((point, s)) = state.snapshot_named(volume, &item.name).filter(|(_, s)| s.id == item.id) {
            return match s.state() {
                SnapshotState::Sealed => Ok(Progress::Ready(point)),
                SnapshotState::Sealing if late => Err(aborted()),
                SnapshotState::Sealing => Ok(Progress::Wait),
            };
        }
        if cx.core.is_in_flight(ProposalKey::ForkPoint(self.token)) {
            return if late { Err(AdminRefusal::OutcomeUnknown) } else { Ok(Progress::Wait) };
        }
        if self.snapshot_proposed {
            return Err(aborted());
        }
        state.check_not_held(volume)?;
        if cx.core.is_recording(state, branch) && !late && !self.is_dry_run {
            return Ok(Progress::Wait);
        }
        match state.check_item(&item) {
            Err(AdminRefusal::SealBusy { .. }) if !late => return Ok(Progress::Wait),
            checked => checked?,
        }
        let generation = state.branches()[&branch].generation;
        let op = Op::from(ForkPoint { volume, branch, generation, id: item.id, name });
        if self.is_dry_run {
            cx.core.assume(self.token, op);
        } else if cx.core.awaits_freeze(state, volume) {
            // A freeze has its own timeouts.
            self.since = cx.core.now;
            return Ok(Progress::Wait);
        } else if cx.core.propose_internal(ProposalKey::ForkPoint(self.token), op) {
            cx.core.use_freeze(state, volume, id);
        }
        self.snapshot_proposed = true;
        Ok(Progress::Wait)
    }
}

pub(super) fn safety_name(id: u128) -> String {
    format!("before-rollback-{:08x}", id >> 96)
}

pub(super) fn plan_rollback(cx: &Context, volume: VolumeId, point: Point) -> Result<Plan> {
    plan_return(cx, volume, point, &cx.state.destination(volume))
}

/// Plans a rollback that discards what a job has written. That data may have filled the drives.
pub(super) fn plan_undo(cx: &Context, volume: VolumeId, point: Point) -> Result<Plan> {
    plan_return(cx, volume, point, &Destination { admits_full: true, ..cx.state.destination(volume) })
}

fn plan_return(cx: &Context, volume: VolumeId, point: Point, destination: &Destination) -> Result<Plan> {
    let state = cx.state;
    let old = state.volumes()[&volume].branch;
    let geometry = rollback_geometry(state, old, point);
    plan_like(cx, point.0, state.branches()[&old].class, geometry, None, destination)
}

/// Plans the new branch so that each chunk is on the same drives as the parent's replicas, where those drives
/// accept more. Stale replicas are followed only if the in-sync ones are too few.
pub(super) fn plan_like(
    cx: &Context,
    parent: BranchId,
    class: Class,
    geometry: Geometry,
    prefer: Option<NodeId>,
    destination: &Destination,
) -> Result<Plan> {
    let state = cx.state;
    let drives = |c: proto::Configuration| -> Vec<DriveId> {
        let missing = usize::from(class.copies()).saturating_sub(c.in_sync_count());
        let stale = c.members.iter().filter(|m| !m.in_sync()).take(missing);
        c.in_sync().chain(stale).map(|m| m.location.drive).collect()
    };
    let runs = state.chunks(parent).into_iter().flat_map(|chunks| chunks.runs());
    let like = Vec::from_iter(runs.map(|run| (drives(run.first), run.chunks)));
    cx.core.place_new(state, cx.core.next_branch(state), class, geometry.chunks(), destination, |placer| {
        placer.plan_like(class.copies(), geometry.chunks(), 1 << geometry.chunk_shift, prefer, &like)
    })
}
