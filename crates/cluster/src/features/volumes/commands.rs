//! Commands that create, delete, rename and grow volumes.
//!
//! This module also has the helpers that all handlers use to modify a branch (`set_chunks`, `set_session`,
//! `set_assigned`). They keep the branch's row, its chunk pages, the index and the change log consistent.

use crate::core::branches::chunks::{Chunks, PAGE_CHUNKS};
use crate::core::branches::layouts::LayoutRuns;
use crate::core::branches::rows::{Branch, Class, Phase, Session, Volume};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Plan;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size};
use crate::core::jobs::rows::JobState;
use crate::core::sessions::in_use::Part;
use crate::core::tables::changelog::Change;
use crate::core::tables::{Key, index, page_of};
use crate::state::MetaState;
use arrayvec::ArrayVec;
use proto::control::{ChangeCause, SessionKind};
use proto::limits::MEMBERS_MAX;
use proto::pages::ChunkRun;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Geometry, Incarnation, Level, Member,
    MemberState, NodeId, ProcessNumber, ReplicaLocation, VolumeId,
};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of maintenance sessions assigned to one node.
pub const ASSIGNED_MAX: usize = 16;
/// The higher limit for a session that an administrator is waiting for. Without it, a new volume would wait
/// behind the resyncs of all others after a node has returned.
pub const ASSIGNED_MAX_AWAITED: usize = 2 * ASSIGNED_MAX;

impl MetaState {
    /// Accepts the loss of unflushed writes. The acceptance lasts until the next session has opened, whether
    /// or not that session needed it.
    pub(crate) fn apply_loss_accept(
        &mut self,
        at: u64,
        id: VolumeId,
        reason: &str,
        branches: &[BranchId],
    ) -> Decision {
        let volume = self.any_volume(id).ok_or_else(|| no_volume(id))?;
        let name = volume.name.clone();
        for branch in branches {
            self.check_not_frozen(*branch)?;
        }
        for branch in branches {
            self.set_loss_accepted(*branch, true);
        }
        self.log_event(at, EventKind::LossAccepted { name, reason: reason.to_owned() });
        Ok(AdminResponse::Done)
    }

    pub(crate) fn set_loss_accepted(&mut self, branch: BranchId, accepted: bool) {
        if let Some(row) = self.branches.get_mut(&branch)
            && std::mem::replace(&mut row.loss_accepted, accepted) != accepted
        {
            self.mark_dirty(Key::Branch(branch));
        }
    }

    pub(crate) fn apply_volume_create(
        &mut self,
        at: u64,
        name: &str,
        geometry: Geometry,
        class: Class,
        plan: &Plan,
    ) -> Decision {
        if self.header.cluster.is_none() {
            return Err(AdminRefusal::NoCluster);
        }
        self.check_volume_name(name)?;
        check_size(geometry.size)?;
        check_chunk_shift(geometry.chunk_shift)?;
        check_copies(class.copies, class.min_in_sync)?;
        if self.index.volume_names.contains_key(name) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: name.to_owned() });
        }
        self.check_plan(plan, geometry.chunks(), class.copies)?;
        let (volume, branch) = self.add_volume(at, name, geometry, class, None, plan);
        self.log_event(at, EventKind::VolumeCreated { name: name.to_owned(), size: geometry.size });
        self.assign_creator(at, branch, plan);
        Ok(AdminResponse::VolumeCreated { volume })
    }

    pub(crate) fn add_volume(
        &mut self,
        at: u64,
        name: &str,
        geometry: Geometry,
        class: Class,
        parent: Option<Level>,
        plan: &Plan,
    ) -> (VolumeId, BranchId) {
        self.header.last_volume += 1;
        let volume = VolumeId(self.header.last_volume);
        let branch = self.add_branch(at, volume, geometry, class, parent, plan);
        self.volumes.insert(volume, Volume { name: name.to_owned(), branch, created_ms: at });
        self.index.volume_names.insert(name.to_owned(), volume);
        self.mark_dirty(Key::Volume(volume));
        (volume, branch)
    }

    /// Adds a branch with placed chunks. A session has yet to create their replica records.
    pub(crate) fn add_branch(
        &mut self,
        at: u64,
        volume: VolumeId,
        geometry: Geometry,
        class: Class,
        parent: Option<Level>,
        plan: &Plan,
    ) -> BranchId {
        self.header.last_branch += 1;
        let branch = BranchId(self.header.last_branch);
        let new = Branch::new(volume, geometry, class, self.first_epoch());
        let row = Branch { parent, parent_linked: parent.is_some(), ..new };
        self.branches.insert(branch, row);
        self.chunks.insert(branch, Chunks::new(class.copies));
        self.append_chunks(at, branch, plan);
        self.index.branches.insert((volume, branch));
        if let Some(level) = parent {
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
        }
        self.mark_dirty(Key::Branch(branch));
        branch
    }

    /// Assigns the least loaded node among those that store the first chunk to create the replica records.
    ///
    /// The session is opened in this same command and delivered through the watch stream, which saves two
    /// Raft round trips. If no node qualifies, the planner assigns one later.
    pub(crate) fn assign_creator(&mut self, at: u64, branch: BranchId, plan: &Plan) {
        let load = |n: &NodeId| self.index.assigned.get(n).map_or(0, BTreeSet::len);
        let drives = plan.chunks.first().into_iter().flat_map(|g| &plan.groups[usize::from(*g)]);
        let nodes = drives.filter(|d| !self.drive_down(**d)).map(|d| self.drives[d].node);
        let creator = nodes.filter(|n| load(n) < ASSIGNED_MAX_AWAITED).min_by_key(load);
        self.set_assigned(branch, creator);
        let Some(node) = creator else { return };
        let process = self.nodes[&node].process;
        // A node that has never run has no process number. It is only assigned, and attaches by itself.
        if process > ProcessNumber(0)
            && let Some(epoch) = self.next_epoch(branch)
        {
            let session = Session { node, process, kind: SessionKind::Maintenance, since_ms: at };
            self.open_session(at, branch, epoch, session, false);
            self.record_change(Change::Opened(branch, epoch));
        }
    }

    /// Checks that the plan covers `chunks` chunks, and that each group has `copies` usable drives on
    /// distinct nodes.
    pub(crate) fn check_plan(&self, plan: &Plan, chunks: u32, copies: u8) -> Result<(), AdminRefusal> {
        let valid = |group: &Vec<DriveId>| {
            let nodes: BTreeSet<NodeId> =
                group.iter().filter_map(|d| self.drives.get(d)).map(|d| d.node).collect();
            let usable = |d: &DriveId| self.drives.get(d).is_some_and(|r| !r.retired && !r.rolled_back);
            group.len() == usize::from(copies) && nodes.len() == group.len() && group.iter().all(usable)
        };
        let complete = plan.chunks.len() == chunks as usize
            && plan.chunks.iter().all(|g| usize::from(*g) < plan.groups.len());
        if complete && plan.groups.iter().all(valid) { Ok(()) } else { Err(AdminRefusal::PlacementOutdated) }
    }

    /// Appends the plan's chunks with configuration number 0, which means that their records do not exist
    /// yet.
    fn append_chunks(&mut self, at: u64, branch: BranchId, plan: &Plan) {
        let copies = self.chunks[&branch].copies();
        let mut layouts = LayoutRuns::default();
        let mut runs = Vec::new();
        for adjacent in plan.chunks.chunk_by(|a, b| a == b) {
            let drives = &plan.groups[usize::from(adjacent[0])];
            let chunks = u32::try_from(adjacent.len()).expect("the plan was checked");
            let first = uncreated(drives.iter().map(|drive| self.new_location(*drive)));
            // The other chunks of the run get the following incarnations.
            self.header.last_incarnation += u64::from(chunks - 1) * drives.len() as u64;
            layouts.push_many(&first, copies, chunks);
            runs.push(ChunkRun { first, chunks });
        }
        self.index.add_chunks(branch, layouts);
        let chunks = self.chunks.get_mut(&branch).expect("the caller created the branch");
        for page in chunks.append_runs(runs) {
            self.mark_dirty(Key::Chunks(branch, page));
        }
        self.update_branch_health(at, branch);
    }

    pub(crate) fn apply_volume_delete(
        &mut self,
        at: u64,
        id: VolumeId,
        force: Option<&String>,
        with_snapshots: bool,
    ) -> Decision {
        let branch = self.check_delete(at, id, force, with_snapshots, false)?;
        self.check_inventory_complete(id)?;
        let name = self.volumes.remove(&id).expect("checked above").name;
        self.index.volume_names.remove(&name);
        self.mark_dirty(Key::Volume(id));
        self.end_job(at, branch, JobState::Aborted);
        self.erase_volume(at, id, branch, &name);
        self.log_event(at, EventKind::VolumeDeleted { name, forced: force.cloned() });
        Ok(AdminResponse::Done)
    }

    /// Checks that the volume can be deleted now, and returns its branch.
    pub fn check_delete(
        &self,
        at: u64,
        id: VolumeId,
        force: Option<&String>,
        with_snapshots: bool,
        allow_clones: bool,
    ) -> Result<BranchId, AdminRefusal> {
        let volume = self.live_volume(id)?;
        if force.is_none() {
            // The refusal of a deletion also mentions `--force`.
            self.check_unused(id, Part::Whole).map_err(|refusal| match refusal {
                AdminRefusal::InUse { name, node, node_name, epoch } => {
                    AdminRefusal::Attached { name, node, node_name, epoch }
                }
                other => other,
            })?;
        }
        self.check_snapshots_allow_delete(at, id, with_snapshots, allow_clones)?;
        Ok(volume.branch)
    }

    pub(crate) fn apply_volume_rename(&mut self, at: u64, id: VolumeId, from: &str, to: &str) -> Decision {
        self.check_volume_name(to)?;
        let volume = self.live_volume(id)?;
        if volume.name != from {
            return Err(AdminRefusal::Changed { name: volume.name.clone() });
        }
        if self.index.volume_names.contains_key(to) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: to.to_owned() });
        }
        let name = from.to_owned();
        let branch = volume.branch;
        self.check_not_frozen(branch)?;
        let row = &self.branches[&branch];
        // NBD clients reconnect by name, so a guest would lose its disk or get the name's next owner.
        self.check_unused(id, Part::Contents)?;
        // A holder knows the volume by its name.
        self.check_not_held(id)?;
        // Drives without replica records would not store the new label.
        if row.phase == Phase::Creating {
            return Err(AdminRefusal::NotReady { name });
        }
        self.index.volume_names.remove(from);
        self.index.volume_names.insert(to.to_owned(), id);
        to.clone_into(&mut self.volumes.get_mut(&id).expect("looked up above").name);
        self.mark_dirty(Key::Volume(id));
        self.label_changed(id, branch);
        self.catalog_renamed(from, to);
        self.restart_age(id);
        self.log_event(at, EventKind::VolumeRenamed { from: from.to_owned(), to: to.to_owned() });
        Ok(AdminResponse::Done)
    }

    /// Grows a volume. The current session creates the records of the new chunks. If there is none, the
    /// planner assigns one.
    pub(crate) fn apply_volume_resize(
        &mut self,
        at: u64,
        id: VolumeId,
        from: u64,
        to: u64,
        plan: &Plan,
    ) -> Decision {
        check_size(to)?;
        let volume = self.live_volume(id)?;
        let name = volume.name.clone();
        let branch = volume.branch;
        let row = &self.branches[&branch];
        if row.geometry.size != from {
            return Err(AdminRefusal::Changed { name });
        }
        if row.phase != Phase::Ready {
            return Err(AdminRefusal::NotReady { name });
        }
        if to < from {
            return Err(AdminRefusal::Shrink { name, size: from, to });
        }
        self.check_not_shrinking(branch)?;
        self.check_not_frozen(branch)?;
        if to == from {
            return Ok(AdminResponse::Done);
        }
        // Chunks that remain from before a shrink are reused.
        let old_chunks = self.chunks[&branch].count();
        let geometry = Geometry { size: to, ..row.geometry };
        let added = geometry.chunks().saturating_sub(old_chunks);
        self.check_plan(plan, added, row.class.copies)?;
        self.check_plan_in(plan, &self.placement(id))?;
        let row = self.branches.get_mut(&branch).expect("looked up above");
        row.geometry = geometry;
        if added > 0 {
            row.phase = Phase::Growing;
            row.placement += 1;
            self.append_chunks(at, branch, plan);
        } else {
            // A session stores the size too, but only the index of a list reveals a rollback of the metadata.
            self.queue_retention_lists(branch);
        }
        self.mark_dirty(Key::Branch(branch));
        self.record_change(Change::Resized(branch));
        self.log_event(at, EventKind::VolumeResized { name, from, to });
        Ok(AdminResponse::Done)
    }

    // Helpers.

    /// Returns the volume, or a refusal if it does not exist or is in the trash.
    pub(crate) fn live_volume(&self, id: VolumeId) -> Result<&Volume, AdminRefusal> {
        self.volumes.get(&id).ok_or_else(|| no_volume(id))
    }

    /// Allocates a replica location on the drive, with a new, unique incarnation.
    pub(crate) fn new_location(&mut self, drive: DriveId) -> ReplicaLocation {
        self.header.last_incarnation += 1;
        let node = self.drives[&drive].node;
        ReplicaLocation { node, drive, incarnation: Incarnation(self.header.last_incarnation) }
    }

    /// Replaces the configurations of existing chunks. Also updates the replica counts, queues removed
    /// replicas for deletion, and queues retention lists for the affected drives.
    pub(crate) fn set_chunks(
        &mut self,
        at: u64,
        branch: BranchId,
        changes: &BTreeMap<ChunkIndex, Configuration>,
    ) {
        if changes.is_empty() {
            return;
        }
        let mut page: Vec<(ChunkIndex, Configuration)> = Vec::new();
        let mut moved: BTreeSet<DriveId> = BTreeSet::new();
        let mut vacated: BTreeSet<DriveId> = BTreeSet::new();
        let copies = self.chunks[&branch].copies();
        let mut replaced = LayoutRuns::default();
        for (chunk, new) in changes {
            if page.first().is_none_or(|(first, _)| page_of(*first) != page_of(*chunk)) {
                page = self.chunks[&branch].page(page_of(*chunk));
            }
            let (_, old) = &page[(chunk.0 % PAGE_CHUNKS) as usize];
            assert!(new.number >= old.number, "configuration numbers never decrease");
            let drives = |c: &Configuration| {
                c.members.iter().map(|m| m.location.drive).collect::<ArrayVec<DriveId, MEMBERS_MAX>>()
            };
            if drives(old) != drives(new) {
                self.index.remove_replicas(branch, old);
                self.index.add_replicas(branch, new);
            }
            replaced.push(old, copies);
            self.note_staleness(Some(at), (branch, *chunk), old, new);
            moved.extend(drives_with_changed_membership(old, new));
            for m in &old.members {
                if !new.members.iter().any(|n| n.location == m.location) {
                    self.discard(branch, *chunk, m.location);
                    vacated.insert(m.location.drive);
                }
            }
        }
        // An entry for each replica would overflow the change log, and every node would be sent the full state.
        for drive in vacated {
            self.record_change(Change::Garbage(drive));
        }
        self.index.layouts.remove(branch, replaced);
        self.index.layouts.add(branch, LayoutRuns::of(changes.values(), copies));
        let chunks = self.chunks.get_mut(&branch).expect("every branch has chunks");
        for page in chunks.set(changes) {
            self.mark_dirty(Key::Chunks(branch, page));
        }
        self.queue_lists_for_changed(branch, &moved);
        self.update_branch_health(at, branch);
    }

    /// Records whether the branch has unhealthy chunks, and since when, after its chunks or class changed.
    pub(crate) fn update_branch_health(&mut self, at: u64, branch: BranchId) {
        self.enforce_minimum_if_met(branch);
        let unhealthy = self.chunks[&branch].unhealthy() > 0;
        let row = self.branches.get_mut(&branch).expect("every set of chunks has a branch");
        if unhealthy {
            self.index.unhealthy.insert(branch);
        } else {
            self.index.unhealthy.remove(&branch);
        }
        if row.unhealthy_since.is_some() != unhealthy {
            row.unhealthy_since = unhealthy.then_some(at);
            self.mark_dirty(Key::Branch(branch));
        }
        self.record_change(Change::Branch(branch));
    }

    pub(crate) fn set_session(&mut self, branch: BranchId, session: Option<Session>) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let old = std::mem::replace(&mut row.session, session);
        let volume = row.volume;
        let is_guest =
            |session: Option<Session>| session.is_some_and(|session| session.kind == SessionKind::Guest);
        if is_guest(old) || is_guest(session) {
            self.note_activity(volume, is_guest(session));
        }
        if let Some(old) = old {
            index::remove(&mut self.index.sessions, old.node, branch);
        }
        if let Some(new) = session {
            index::put(&mut self.index.sessions, new.node, branch);
        }
        self.mark_dirty(Key::Branch(branch));
        self.record_change(Change::Branch(branch));
    }

    pub(crate) fn set_assigned(&mut self, branch: BranchId, node: Option<NodeId>) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let old = std::mem::replace(&mut row.assigned, node);
        if old == node {
            return;
        }
        if let Some(old) = old {
            index::remove(&mut self.index.assigned, old, branch);
            self.record_change(Change::Assigned(old));
        }
        if let Some(new) = node {
            index::put(&mut self.index.assigned, new, branch);
            self.record_change(Change::Assigned(new));
        }
        self.mark_dirty(Key::Branch(branch));
        self.record_change(Change::Branch(branch));
    }

    /// Ends the current session, if any, by advancing to an epoch that no session holds.
    pub(crate) fn end_session(&mut self, branch: BranchId) {
        let Some(next) = self.next_epoch(branch) else { return };
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let Some(session) = row.session else { return };
        row.epoch = next;
        row.clean = false;
        self.set_session(branch, None);
        self.record_change(Change::Fenced(session.node, branch, next));
    }

    /// Returns a name for the branch in messages: its volume's name, qualified if it is not the live branch.
    pub fn branch_name(&self, branch: BranchId) -> String {
        let Some(v) = self.branches.get(&branch).and_then(|b| self.any_volume(b.volume)) else {
            return branch.to_string();
        };
        match (v.branch == branch, self.is_live(branch)) {
            (true, true) => v.name.clone(),
            (true, false) => format!("{} (in the trash)", v.name),
            (false, _) => format!("{} ({branch}, before a rollback)", v.name),
        }
    }

    pub(crate) fn log_stale(
        &mut self,
        at: u64,
        branch: BranchId,
        drive: DriveId,
        chunks: u32,
        cause: ChangeCause,
    ) {
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::Stale { branch, name, drive, chunks, cause });
    }
}

/// Returns the configuration of a chunk that is placed but whose records do not exist yet.
pub(crate) fn uncreated(places: impl IntoIterator<Item = ReplicaLocation>) -> Configuration {
    let members =
        places.into_iter().map(|location| Member { location, state: MemberState::InSync }).collect();
    Configuration { number: ConfigNumber(0), members }
}

/// Returns the drives whose replica was added, created or removed, or entered or left the in-sync set.
fn drives_with_changed_membership(
    old: &Configuration,
    new: &Configuration,
) -> ArrayVec<DriveId, { 2 * MEMBERS_MAX }> {
    let created = (old.number == ConfigNumber(0)) != (new.number == ConfigNumber(0));
    let state = |c: &Configuration, p: &ReplicaLocation| {
        c.members.iter().find(|m| m.location == *p).map(Member::in_sync)
    };
    let places = old.members.iter().chain(&new.members).map(|m| m.location);
    places.filter(|p| created || state(old, p) != state(new, p)).map(|p| p.drive).collect()
}

fn no_volume(id: VolumeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Volume, name: id.to_string() }
}
