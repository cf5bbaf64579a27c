//! Property tests over random histories.
//!
//! One test applies random commands, including duplicate and delayed ones, and checks invariants between each
//! state and the next. Another injects random failures into a [`Fleet`] and checks that the cluster heals.

use crate::core::placement::new_chunks::Plan;
use crate::stored::branch_job::BranchWork;
use crate::stored::{
    AckedList, Assign, Attach, Branch, BranchJob, Class, Created, Detach, DetachParent, DriveMounted,
    DriveRetire, Flatten, ForkPoint, ForkPointDrop, HandOver, JobCancel, Migrate, NodeDown, NodeUp, Phase,
    Place, PlaceItem, PolicyRun, Propose, Prune, PruneItem, Quota, QuotaSet, Release, Replacement,
    ReplicasDeleted, RetentionListsAcked, Rollback, SealAbort, Sealed, Shrunk, SnapshotCreate,
    SnapshotDelete, SnapshotItem, SnapshotRename, SnapshotState, ViewId, VolumeCreate, VolumeDelete,
    VolumePurge, VolumeResize, VolumeRestore, VolumeShrink, VolumeTrash,
};
use crate::testing::fleet::Fleet;
use crate::testing::plans::daily_plan_op;
use crate::testing::{World, copies_op, drive_of};
use crate::{MetaState, Op, Response};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proto::control::{ChangeCause, ChunkChange, MetaResponse, SessionKind, StoredReplica, VolumeRef};
use proto::{
    BranchId, ChunkIndex, CommitIndex, ConfigNumber, DriveId, Epoch, Generation, Geometry, Incarnation,
    JobId, Member, MemberState, MountId, NodeId, ProcessNumber, ScheduleId, SnapshotId, Span, VolumeId,
};
use schema::rows::DownCause;
use schema::v1::WaitFor;
use std::collections::{BTreeMap, BTreeSet};

const NODES: u32 = 5;

/// One step of a history. Its numbers are reduced modulo whatever exists when the step runs.
#[derive(Clone, Debug)]
enum Step {
    /// A new command of the given `kind`, with fields derived from `n`. Its epoch and configuration numbers
    /// lag by `late`. `request` gives it a request id.
    New { kind: u8, n: [u32; 5], late: u8, request: bool },
    /// A duplicate of the command `back` steps ago, with the same request id.
    Duplicate { back: u8 },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..54u8, prop::array::uniform5(0..1000u32), prop_oneof![4 => Just(0u8), 1 => 1..3u8], any::<bool>())
            .prop_map(|(kind, n, late, request)| Step::New { kind, n, late, request }),
        1 => (1..40u8).prop_map(|back| Step::Duplicate { back }),
    ]
}

/// Builds a command from the random numbers of a [`Step::New`]. Most commands are valid in `state`.
struct CommandBuilder<'a> {
    state: &'a MetaState,
    n: [u32; 5],
    late: u8,
}

impl CommandBuilder<'_> {
    fn node(&self, i: usize) -> NodeId {
        NodeId(self.n[i] % NODES + 1)
    }
    fn branch(&self) -> BranchId {
        let all: Vec<BranchId> = self.state.branches().keys().copied().collect();
        all.get(self.n[0] as usize % all.len().max(1)).copied().unwrap_or(BranchId(1))
    }
    /// Returns a branch with replicas still to be created, or else any branch.
    fn pending_branch(&self) -> BranchId {
        let pending = self.state.branches().iter().find(|(_, b)| b.pending_placement().is_some());
        pending.map_or_else(|| self.branch(), |(id, _)| *id)
    }
    fn volume(&self) -> VolumeId {
        self.state.branches().get(&self.branch()).map_or(VolumeId(1), |b| b.volume)
    }
    fn epoch(&self) -> Epoch {
        let now = self.state.branches().get(&self.branch()).map_or(0, |b| b.epoch.0);
        Epoch(now.saturating_sub(u32::from(self.late)))
    }
    fn group(&self, from: usize) -> Vec<DriveId> {
        (0..3).map(|k| drive_of((self.n[from] + k) % NODES + 1)).collect()
    }
    fn plan(&self, chunks: u32) -> Plan {
        Plan {
            groups: vec![self.group(1), self.group(2)],
            chunks: (0..chunks).map(|c| u16::from(c % 2 == 1)).collect(),
        }
    }
    fn chunk(&self, i: usize) -> Option<(ChunkIndex, proto::Configuration)> {
        let chunks = self.state.chunks(self.branch())?;
        let chunk = ChunkIndex(self.n[i] % chunks.count());
        let mut c = chunks.get(chunk)?;
        c.number = ConfigNumber(c.number.0.saturating_sub(u64::from(self.late)));
        Some((chunk, c))
    }
    fn change(&self, i: usize) -> Option<ChunkChange> {
        let (chunk, c) = self.chunk(i)?;
        let member_index = self.n[i + 1] as usize % c.members.len().max(1);
        let action = self.n[i + 2] % 6;
        let mut members: Vec<Member> = c.members.to_vec();
        let cause = match action {
            0 | 5 => ChangeCause::Promoted(1),
            1 => ChangeCause::Removed,
            _ => ChangeCause::Disconnected,
        };
        match action {
            0 => members.get_mut(member_index)?.state = MemberState::InSync,
            5 => members.iter_mut().find(|m| m.state == MemberState::Stale)?.state = MemberState::InSync,
            1 => drop(members.remove(member_index)),
            2 => members.iter_mut().for_each(|m| m.state = MemberState::Stale),
            _ => members.get_mut(member_index)?.state = MemberState::Stale,
        }
        let only_if_down =
            if action == 4 { vec![c.members.get(member_index)?.location.drive] } else { vec![] };
        Some(ChunkChange { chunk, from: c.number, members, cause, only_if_down })
    }

    fn op(&self, kind: u8) -> Option<Op> {
        Some(match kind {
            0..=3 => self.lifecycle(kind)?,
            4..=7 => self.attach(kind),
            8..=19 => self.session(kind)?,
            20..=25 => self.planned(kind)?,
            32..=39 => self.snapshot(kind)?,
            40..=45 => self.fork(kind)?,
            // Few rollbacks are accepted, so they also get the steps that find no job.
            46..=48 => self.job().or_else(|| self.fork(45))?,
            49 => self.trash_op()?,
            50 => self.policy(),
            51..=53 => self.shrink()?,
            _ => self.hardware(kind),
        })
    }

    fn lifecycle(&self, kind: u8) -> Option<Op> {
        let size = u64::from(self.n[4] % 70 + 1) << 20;
        let geometry = Geometry { size, chunk_shift: 24 };
        Some(match kind {
            0 | 1 => VolumeCreate {
                name: format!("v{}", self.n[3] % 3),
                geometry,
                class: Class::default(),
                plan: self.plan(geometry.chunks()),
                ..Default::default()
            }
            .into(),
            2 => {
                let row = self.state.branches().get(&self.branch())?;
                let grown = Geometry { size: row.geometry.size + size, ..row.geometry };
                let placed = self.state.chunks(self.branch())?.count();
                let added = grown.chunks().saturating_sub(placed);
                let volume = row.volume;
                let from = row.geometry.size;
                let to = grown.size;
                if to > 400 << 20 {
                    return None;
                }
                VolumeResize { volume, from, to, plan: self.plan(added) }.into()
            }
            _ if self.n[1].is_multiple_of(3) => VolumeDelete {
                volume: self.volume(),
                force: (self.n[2].is_multiple_of(2)).then(|| "test".into()),
                with_snapshots: self.n[3].is_multiple_of(2),
            }
            .into(),
            _ => copies_op(self.volume(), self.n[2] % 3 + 2, None),
        })
    }

    /// Builds a policy or quota command. The only policy retains one snapshot, and its runs may be outdated.
    fn policy(&self) -> Op {
        // Until the policy is created, this is a schedule of another feature, which the commands must refuse.
        let policy = ScheduleId(self.state.header().last_schedule);
        let keep = schedule::Retention { last: 1, ..Default::default() };
        let volume = self.volume();
        match self.n[1] % 8 {
            0 | 1 => daily_plan_op(self.state, "cluster", keep).into(),
            2 => daily_plan_op(self.state, "", keep).into(),
            3 => QuotaSet { volume, quota: Some(Quota { max: self.n[2] % 4, manual_only: self.late > 0 }) }
                .into(),
            _ => {
                let branch = self.state.volumes().get(&volume).map_or(self.branch(), |v| v.branch);
                let name = format!("p{}", self.n[3]);
                let item = SnapshotItem { volume, branch, name, id: SnapshotId(self.n[4].into()) };
                PolicyRun {
                    policy,
                    items: vec![item],
                    slot_ms: 2_000_000 + u64::from(self.n[2]) * 1000,
                    local_ms: None,
                }
                .into()
            }
        }
    }

    /// Builds a command that trashes, restores or purges a volume.
    fn trash_op(&self) -> Option<Op> {
        let trashed: Vec<VolumeId> = self.state.trash().keys().copied().collect();
        let trashed = trashed.get(self.n[0] as usize % trashed.len().max(1)).copied();
        Some(match self.n[2] % 3 {
            0 => VolumeTrash {
                volume: self.volume(),
                force: self.n[3].is_multiple_of(2).then(|| "test".into()),
                with_snapshots: !self.n[3].is_multiple_of(3),
                allow_clones: self.n[3] % 5 > 1,
            }
            .into(),
            1 => VolumeRestore { volume: trashed?, name: format!("v{}", self.n[3] % 3) }.into(),
            _ => VolumePurge { volume: trashed?, early: !self.n[3].is_multiple_of(4) }.into(),
        })
    }

    fn attach(&self, kind: u8) -> Op {
        let branch = if kind == 4 { self.pending_branch() } else { self.branch() };
        let assigned = self.state.branches().get(&branch).and_then(|b| b.assigned);
        let maintenance = kind < 6;
        let node = assigned.filter(|_| maintenance).unwrap_or(self.node(1));
        if maintenance && assigned.is_none() {
            let epoch = self.state.branches().get(&branch).map_or(Epoch(0), |b| b.epoch);
            return Assign { branch, epoch, node: Some(node) }.into();
        }
        let known = self.state.nodes().get(&node).map_or(1, |n| n.process.0);
        Attach {
            volume: VolumeRef::Branch(branch),
            node,
            process: ProcessNumber(
                known.saturating_sub(u64::from(self.late)) + u64::from(self.n[2].is_multiple_of(9)),
            ),
            kind: if maintenance { SessionKind::Maintenance } else { SessionKind::Guest },
            force: self.n[3].is_multiple_of(5),
            holder_unreachable: self.n[4].is_multiple_of(2),
            after: self.n[5 % self.n.len()].is_multiple_of(3).then(|| self.epoch()),
        }
        .into()
    }

    fn session(&self, kind: u8) -> Option<Op> {
        let branch = self.branch();
        let epoch = self.epoch();
        Some(match kind {
            8 | 9 => {
                let branch = self.pending_branch();
                let row = self.state.branches().get(&branch)?;
                let epoch = Epoch(row.epoch.0.saturating_sub(u32::from(self.late)));
                let failed = if self.n[1].is_multiple_of(2) {
                    vec![drive_of((self.n[3] + 3) % NODES + 1)]
                } else {
                    vec![]
                };
                let replacements = (0..row.geometry.chunks())
                    .map(|c| Replacement { chunk: ChunkIndex(c), drives: self.group(3) })
                    .filter(|r| r.chunk.0 % 2 == 0)
                    .collect();
                Created {
                    branch,
                    epoch,
                    placement: row.placement,
                    first_chunk: 0,
                    end_chunk: u32::MAX,
                    failed,
                    replacements,
                }
                .into()
            }
            10 if self.n[2].is_multiple_of(4) => Migrate {
                volume: self.volume(),
                to: Some(self.node(3)),
                force: self.n[4].is_multiple_of(3).then(|| "test".into()),
            }
            .into(),
            10 if self.n[2].is_multiple_of(3) => HandOver { branch, epoch, to: self.node(3) }.into(),
            10 => Detach { branch, epoch, clean: self.n[1].is_multiple_of(2) }.into(),
            11 if self.n[1].is_multiple_of(3) => Release { branch, epoch }.into(),
            _ => {
                let changes = [self.change(1), self.change(2)].into_iter().flatten().collect();
                Propose { branch, epoch, changes, baselines: vec![] }.into()
            }
        })
    }

    fn planned(&self, kind: u8) -> Option<Op> {
        let branch = self.branch();
        let epoch = self.epoch();
        let (chunk, c) = self.chunk(1)?;
        let member =
            |i: usize| c.members.get(self.n[i] as usize % c.members.len().max(1)).map(|m| m.location.drive);
        Some(match kind {
            20..=23 => {
                let drive = drive_of(self.n[2] % NODES + 1);
                let items = vec![PlaceItem { chunk, from: c.number, drive, replaces: member(3) }];
                Place { branch, epoch, items }.into()
            }
            _ => Prune { branch, epoch, items: vec![PruneItem { chunk, from: c.number, drive: member(2)? }] }
                .into(),
        })
    }

    /// Picks a volume and its current branch for a snapshot.
    fn item(&self, i: usize) -> Option<SnapshotItem> {
        let all: Vec<(VolumeId, BranchId)> =
            self.state.volumes().iter().map(|(v, r)| (*v, r.branch)).collect();
        let (volume, branch) = *all.get(self.n[i] as usize % all.len().max(1))?;
        let name = format!("s{}", self.n[i] % 7);
        Some(SnapshotItem { volume, branch, name, id: SnapshotId(self.n[i].into()) })
    }

    fn snapshot(&self, kind: u8) -> Option<Op> {
        let branch = self.branch();
        let row = self.state.branches().get(&branch)?;
        let all: Vec<_> = self.state.snapshots().iter().collect();
        let chosen = all.get(self.n[1] as usize % all.len().max(1));
        Some(match kind {
            32 | 33 => {
                let mut items = vec![self.item(1)?];
                if kind == 33 {
                    items.extend(self.item(2));
                }
                SnapshotCreate { items, ..Default::default() }.into()
            }
            34 | 35 => {
                // Prefer a branch that is waiting for its session to seal.
                let sealing =
                    self.state.branches().iter().find(|(_, b)| b.sealing.is_some() && b.session.is_some());
                let (branch, row) = sealing.map_or((branch, row), |(b, r)| (*b, r));
                let generation = Generation(row.generation.0.saturating_sub(1 + u32::from(self.late)));
                Sealed { branch, epoch: Epoch(row.epoch.0.saturating_sub(self.n[3] / 900)), generation }
                    .into()
            }
            36 => {
                let generation = Generation(row.generation.0.saturating_sub(1 + u32::from(self.late)));
                SealAbort { branch, generation }.into()
            }
            37 => {
                let (key, s) = chosen?;
                let (branch, generation) = **key;
                if self.n[2].is_multiple_of(3) {
                    let from = s.name.clone();
                    let to = format!("s{}", self.n[3] % 7);
                    return Some(SnapshotRename { branch, generation, from, to }.into());
                }
                SnapshotDelete { branch, generation, name: s.name.clone() }.into()
            }
            _ => {
                let all: Vec<_> = self.state.pending_retention_lists().collect();
                let (drive, branch, index) = *all.get(self.n[1] as usize % all.len().max(1))?;
                let index = CommitIndex(index.0 - u64::from(self.late.min(1)));
                RetentionListsAcked { lists: vec![AckedList { drive, branch, index }] }.into()
            }
        })
    }

    fn fork(&self, kind: u8) -> Option<Op> {
        let all: Vec<_> = self.state.snapshots().iter().collect();
        let chosen = all.get(self.n[1] as usize % all.len().max(1));
        Some(match kind {
            40 => {
                let SnapshotItem { volume, branch, .. } = self.item(1)?;
                let generation = self.state.branches().get(&branch)?.generation;
                let name = self.n[3].is_multiple_of(3).then(|| format!("s{}", self.n[3] % 5));
                ForkPoint { volume, branch, generation, id: SnapshotId(self.n[2].into()), name }.into()
            }
            41 if self.n[2].is_multiple_of(3) => {
                let (branch, generation) = *chosen?.0;
                ForkPointDrop { branch, generation }.into()
            }
            41..=43 => {
                let ((branch, generation), s) = *chosen?;
                let parent = Some(ViewId { branch: *branch, generation: *generation });
                let geometry = Geometry { size: s.size, chunk_shift: 24 };
                let plan = self.plan(geometry.chunks());
                let class = Class::default();
                let name = format!("v{}", self.n[3] % 5);
                VolumeCreate { name, geometry, class, plan, parent, ..Default::default() }.into()
            }
            _ => {
                let ((branch, generation), s) = *chosen?;
                let current_branch = self.state.volumes().get(&s.volume)?.branch;
                let copies = self.state.branches()[&current_branch].class.copies;
                if copies != 3 {
                    return None;
                }
                let geometry = Geometry { size: s.size, chunk_shift: 24 };
                let plan = self.plan(geometry.chunks());
                Rollback {
                    volume: s.volume,
                    current_branch,
                    branch: *branch,
                    generation: *generation,
                    plan,
                    safety: None,
                }
                .into()
            }
        })
    }

    /// Starts a shrink job, or builds a likely next command for a running one.
    fn shrink(&self) -> Option<Op> {
        let running = self.state.pending_jobs().find_map(|row| {
            let work: BranchJob = row.work.get()?;
            matches!(work.branch_work, Some(BranchWork::Shrink(_))).then_some((row.id, work.branch))
        });
        let Some((job, branch)) = running else {
            let can_shrink = |b: &Branch| {
                let detached = !b.parent_linked && b.guest().is_none() && b.phase() == Phase::Ready;
                detached && b.geometry.size > 1 << 20
            };
            let all: Vec<(BranchId, &Branch)> =
                self.state.branches().iter().filter(|(_, b)| can_shrink(b)).map(|(id, b)| (*id, b)).collect();
            let (branch, row) = *all.get(self.n[1] as usize % all.len().max(1))?;
            let volume = row.volume;
            let from = row.geometry.size;
            let to = (from / 1000 * u64::from(self.n[2]) / (1 << 20)).max(1) << 20;
            return Some(
                VolumeShrink { volume, branch, from, to, discard: self.n[3].is_multiple_of(2) }.into(),
            );
        };
        let row = self.state.branches().get(&branch)?;
        let epoch = Epoch(row.epoch.0.saturating_sub(u32::from(self.late)));
        Some(match row.assigned {
            _ if self.n[2].is_multiple_of(9) => JobCancel { job }.into(),
            _ if row.session.is_some() => {
                let written = self.n[3].is_multiple_of(4).then_some(7);
                Shrunk { branch, epoch, job, written }.into()
            }
            None => Assign { branch, epoch: row.epoch, node: Some(self.node(1)) }.into(),
            Some(node) => self.maintenance_attach(branch, node),
        })
    }

    /// Builds the attach with which `node` opens its assigned maintenance session.
    fn maintenance_attach(&self, branch: BranchId, node: NodeId) -> Op {
        let process = self.state.nodes().get(&node).map_or(ProcessNumber(1), |n| n.process);
        let volume = VolumeRef::Branch(branch);
        let kind = SessionKind::Maintenance;
        Attach { volume, node, process, kind, force: false, holder_unreachable: true, after: None }.into()
    }

    /// Starts a flatten job on a clone, or builds a likely next command for a running one.
    fn job(&self) -> Option<Op> {
        let clones: Vec<(BranchId, &Branch)> =
            self.state.branches().iter().filter(|(_, b)| b.parent_linked).map(|(id, b)| (*id, b)).collect();
        let (branch, row) = *clones.get(self.n[1] as usize % clones.len().max(1))?;
        let job = self.state.running_job(branch);
        let epoch = Epoch(row.epoch.0.saturating_sub(u32::from(self.late)));
        Some(match job {
            _ if self.n[2].is_multiple_of(9) => JobCancel { job: JobId(self.state.header().last_job) }.into(),
            None if self.n[2].is_multiple_of(9) => {
                DetachParent { branch, epoch, job: JobId(self.state.header().last_job) }.into()
            }
            None => Flatten { volume: row.volume, branch }.into(),
            Some(job) if row.session.is_some() => DetachParent { branch, epoch, job }.into(),
            Some(_) => match row.assigned {
                None => Assign { branch, epoch: row.epoch, node: Some(self.node(1)) }.into(),
                Some(node) => self.maintenance_attach(branch, node),
            },
        })
    }

    fn hardware(&self, kind: u8) -> Op {
        let node = self.node(0);
        let drive = drive_of(node.0);
        let expected_changes =
            self.state.nodes().get(&node).map_or(0, |n| n.changes).saturating_sub(self.late.into());
        let process = self.state.nodes().get(&node).map_or(ProcessNumber(1), |n| n.process);
        let row = self.state.drives().get(&drive);
        match kind {
            26 => NodeDown { node, expected_changes, cause: DownCause::NoHeartbeat.into() }.into(),
            27 | 28 => NodeUp {
                node,
                expected_changes,
                process: ProcessNumber(process.0 + u64::from(self.n[1] % 2)),
            }
            .into(),
            29 => {
                let mut mounts = row.map(|d| d.mounts.clone()).unwrap_or_default();
                mounts.truncate(mounts.len() - mounts.len().min(self.late.into()));
                mounts.push(MountId(u64::from(self.n[1]) * 1000 + u64::from(self.n[2])));
                let orphans = (0..8)
                    .map(|i| StoredReplica {
                        branch: self.branch(),
                        chunk: ChunkIndex(i % 3),
                        incarnation: Incarnation(u64::from(self.n[3] % 50 + i)),
                    })
                    .collect();
                DriveMounted {
                    node,
                    drive,
                    mounts,
                    capacity: 100 << 30,
                    path: "p".into(),
                    orphans,
                    unknown: self.n[3] % 3,
                }
                .into()
            }
            30 => DriveRetire { drive, retire: self.n[1].is_multiple_of(4) }.into(),
            _ => {
                ReplicasDeleted { drive, replicas: self.state.garbage(drive, self.n[1] as usize % 9) }.into()
            }
        }
    }
}

/// The configuration number and the in-sync replicas of each chunk.
type Memberships = BTreeMap<(BranchId, ChunkIndex), (ConfigNumber, BTreeSet<Incarnation>)>;

fn memberships(state: &MetaState) -> Memberships {
    let mut seen = Memberships::new();
    for branch in state.branches().keys() {
        for (chunk, c) in state.chunks(*branch).expect("every branch has chunks").iter() {
            let in_sync = c.in_sync().map(|m| m.location.incarnation).collect();
            seen.insert((*branch, chunk), (c.number, in_sync));
        }
    }
    seen
}

/// Checks the invariants that relate the states before and after `op`.
fn check_step(op: &Op, before: &MetaState, after: &MetaState) {
    let old = memberships(before);
    let new = memberships(after);
    for (key, (number, in_sync)) in &new {
        let Some((old_number, old_in_sync)) = old.get(key) else { continue };
        assert!(number >= old_number, "{key:?}: numbers only rise");
        let changed = before.configuration(key.0, key.1) != after.configuration(key.0, key.1);
        assert!(
            !changed || number > old_number || *old_number == ConfigNumber(0),
            "{key:?}: a change must raise the number"
        );
        let added = !in_sync.is_subset(old_in_sync);
        if op.is::<Created>() {
            assert!(
                !added || *old_number == ConfigNumber(0),
                "{key:?}: only an uncreated chunk may gain in-sync members"
            );
        } else if let Some(Propose { branch, epoch, .. }) = op.get() {
            let row = before.branches().get(branch);
            let current = row.is_some_and(|r| r.epoch == *epoch && r.session.is_some());
            assert!(
                !changed || (current && key.0 == *branch),
                "{key:?}: only the current session may change it"
            );
        } else {
            assert!(!added, "{key:?}: {op:?} must not add in-sync members");
        }
    }
    for (branch, row) in after.branches() {
        if let Some(old) = before.branches().get(branch) {
            assert!(row.epoch >= old.epoch, "{branch}: epochs only rise");
            assert!(row.generation >= old.generation, "{branch}: the head generation only rises");
            assert!(row.unsealed >= old.unsealed, "{branch}: sealed generations stay sealed");
            check_sealing(op, *branch, old, row);
            let session = |epoch: Epoch| old.epoch == epoch && old.session.is_some();
            let by = op.get::<DetachParent>().is_some_and(|op| op.branch == *branch && session(op.epoch));
            assert!(
                row.parent_linked == old.parent_linked || by,
                "{branch}: only its session may detach it from the parent"
            );
            assert_eq!(row.parent, old.parent, "{branch}: the parent never changes");
            let by = op.get::<Shrunk>().is_some_and(|op| op.branch == *branch && session(op.epoch));
            assert!(row.geometry.size >= old.geometry.size || by, "{branch}: only its session may shrink it");
            assert!(!by || row.guest().is_none(), "{branch}: shrunk while a guest is attached");
        }
    }
    check_snapshots(op, before, after);
}

/// Checks that snapshots are created and deleted only by the operations that may do so.
fn check_snapshots(op: &Op, before: &MetaState, after: &MetaState) {
    for (key, s) in after.snapshots().iter() {
        let old = before.snapshots().get(key);
        assert!(old.is_none_or(|o| o.id == s.id), "{key:?}: a generation is used once");
        assert!(
            old.is_some() || op.is::<SnapshotCreate>() || op.is::<ForkPoint>() || op.is::<PolicyRun>(),
            "{key:?}: {op:?} must not create a snapshot"
        );
        let was_sealed = old.is_some_and(|o| o.state() == SnapshotState::Sealed);
        assert!(!was_sealed || s.state() == SnapshotState::Sealed, "{key:?}: a sealed snapshot stays sealed");
    }
    // Sealing a newer snapshot of the policy applies its retention rules.
    let applies_retention =
        op.is::<Sealed>() || op.is::<Detach>() || op.is::<HandOver>() || op.is::<PolicyRun>();
    let cloned = op.get::<VolumeCreate>().and_then(|op| op.parent).map(ViewId::key);
    let used_fork_point = op.get::<ForkPointDrop>().map(|op| (op.branch, op.generation)).or(cloned);
    for (key, s) in before.snapshots().iter().filter(|(k, _)| !after.snapshots().contains_key(k)) {
        let expires = s.policy.is_some() && s.state() == SnapshotState::Sealed && s.protect_until_ms == 0;
        let ordered = op.get::<SnapshotDelete>().is_some_and(|op| *key == (op.branch, op.generation))
            || op.get::<VolumeDelete>().is_some_and(|op| op.volume == s.volume)
            || op.get::<VolumePurge>().is_some_and(|op| op.volume == s.volume)
            || (op.is::<SealAbort>() && s.state() == SnapshotState::Sealing)
            || (expires && applies_retention)
            || (s.is_hidden() && used_fork_point == Some(*key));
        assert!(ordered, "{key:?}: unexpectedly deleted by {op:?}");
    }
}

/// Checks that a generation is sealed only when no session can still write to it.
fn check_sealing(op: &Op, branch: BranchId, old: &Branch, new: &Branch) {
    if new.unsealed == old.unsealed {
        return;
    }
    let current = |epoch: Epoch| old.epoch == epoch && old.session.is_some();
    let starts_seal =
        op.is::<SnapshotCreate>() || op.is::<ForkPoint>() || op.is::<Rollback>() || op.is::<PolicyRun>();
    let drained = op.get::<Detach>().is_some_and(|op| op.clean && current(op.epoch))
        || op.get::<HandOver>().is_some_and(|op| current(op.epoch))
        || op.get::<Sealed>().is_some_and(|op| current(op.epoch) && old.sealing.is_some())
        || (starts_seal && old.clean && old.session.is_none());
    // A member of a snapshot group may have drained in an earlier command.
    let before = old.sealing.is_some_and(|s| s.drained);
    assert!(drained || before, "{branch}: sealed by {op:?}");
}

/// Returns whether `second` is a valid response to a duplicate request. It must equal `first`, except that an
/// attach response may be refreshed or may have become a refusal.
fn is_same_response(first: &Response, second: &Response) -> bool {
    match (first, second) {
        (Response::Node(MetaResponse::Attached(a)), Response::Node(MetaResponse::Attached(b))) => {
            (a.epoch, a.clean, a.branch, a.kind) == (b.epoch, b.clean, b.branch, b.kind)
        }
        (Response::Node(MetaResponse::Attached(_)), Response::Node(MetaResponse::Refused(_))) => true,
        // The cache keeps the code and the texts of a refusal, but not its variant.
        (Response::Admin(Err(a)), Response::Admin(Err(b))) => a.failure() == b.failure(),
        (a, b) => a == b,
    }
}

/// Applies a history, checking after every step.
fn run_history(steps: Vec<Step>) -> World {
    let mut world = World::with_nodes(NODES);
    let (_, branch) = world.volume("v0", 40 << 20, &[1, 2, 3]);
    world.guest(branch, 1);
    let mut history: Vec<(Option<u128>, Op, Response)> = Vec::new();
    for step in steps {
        let (request, op, first) = match step {
            Step::New { kind, n, late, request } => {
                let Some(op) = (CommandBuilder { state: &world.state, n, late }).op(kind) else { continue };
                (request.then_some(history.len() as u128 + 1), op, None)
            }
            Step::Duplicate { back } => {
                let Some(i) = history.len().checked_sub(usize::from(back)) else { continue };
                let (request, op, answer) = history[i].clone();
                (request, op, Some(answer))
            }
        };
        let before = world.state.clone();
        // `World::apply` checks the persisted rows and the invariants of a single state.
        let answer = world.apply(request, op.clone());
        check_step(&op, &before, &world.state);
        if let (Some(first), true) = (&first, request.is_some()) {
            assert!(is_same_response(first, &answer), "{first:?} / {answer:?}");
        }
        history.push((request, op, first.unwrap_or(answer)));
    }
    world
}

#[test]
#[ignore = "slow: takes two minutes"]
fn random_histories_cover_the_important_events() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..300 {
        let steps = prop::collection::vec(step(), 60..80).new_tree(&mut runner).expect("a history").current();
        for e in run_history(steps).state.events().values() {
            *counts.entry(e.kind().to_string()).or_default() += 1;
        }
    }
    let wanted = [
        "VolumeReady",
        "VolumeDeleted",
        "VolumeTrashed",
        "VolumeRestored",
        "VolumeResized",
        "VolumeClassChanged",
        "Attached",
        "Detached",
        "MigrationAllowed",
        "HandedOver",
        "Released",
        "Stale",
        "InSync",
        "Replacing",
        "PlacementRetried",
        "NodeDown",
        "NodeUp",
        "DriveRolledBack",
        "DriveRetired",
        "SnapshotSealed",
        "SealAborted",
        "SnapshotDeleted",
        "SnapshotRenamed",
        "VolumeCloned",
        "RolledBack",
        "Flattened",
        "Shrinking",
    ];
    for kind in wanted {
        assert!(counts.get(kind).is_some_and(|n| *n > 3), "{kind} occurs too rarely: {counts:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]
    #[test]
    fn any_history_of_commands_keeps_the_invariants(steps in prop::collection::vec(step(), 1..80)) {
        run_history(steps);
    }

    #[test]
    fn after_any_failures_the_cluster_becomes_healthy_and_idle(
        faults in prop::collection::vec((1..=6u32, 0..6u8, 1..40u64), 0..12),
        guests in prop::array::uniform2(1..=6u32),
    ) {
        let mut fleet = Fleet::new(6);
        fleet.set("down_out", "10s");
        let branches = [fleet.ready("a", 200), fleet.ready("b", 100), fleet.ready("c", 50)];
        for (branch, node) in branches.iter().zip(guests) {
            fleet.guest(node, *branch);
        }
        for (node, action, secs) in faults {
            match action {
                0..=2 => fleet.kill(node),
                3 => fleet.start(node),
                4 => fleet.no_quorum = !fleet.no_quorum,
                _ => {
                    fleet.change_leader();
                }
            }
            fleet.run(Span::secs(secs));
            fleet.state.check();
        }
        fleet.no_quorum = false;
        for n in 1..=6 {
            fleet.start(n);
        }
        fleet.until("healthy", 120, |fleet| ["a", "b", "c"].iter().all(|v| fleet.has_reached(v, WaitFor::Healthy)));
        fleet.until("surplus copies pruned", 60, |fleet| {
            branches.iter().all(|b| fleet.state.chunks(*b).unwrap().iter().all(|(_, c)| c.members.len() == 3))
        });
        fleet.settle(60);
        fleet.until("erased", 60, |fleet| fleet.state.drives().keys().all(|d| fleet.state.garbage(*d, 1).is_empty()));
        fleet.run(Span::secs(20));
        let before = fleet.log.len();
        fleet.run(Span::secs(20));
        prop_assert_eq!(&fleet.log[before..], &[][..], "an idle cluster proposes nothing");
        fleet.state.check();
    }
}
