//! The operations through which commands look up volumes, and change the chunks, sessions and settings of their
//! branches.
//!
//! A volume points at a *branch*, which is one line of its history. A branch consists of *chunks*, and each chunk's
//! *configuration* lists its replicas with their states. Only the branch's *session* writes them. It serves a guest, or
//! is a *maintenance session* that metad has *assigned* to a node in order to create or resync replicas. Each session
//! has a higher *epoch* than its predecessor, and replicas refuse older epochs. This *fences* the earlier session.
//!
//! A branch's *class* holds its number of copies, and `min_in_sync`, the number of in-sync replicas that a write needs.
//! A [`Plan`] is the leader's choice of drives for new chunks: it has *groups* of one drive per copy, and names a group
//! for each chunk. Each placed replica gets a unique *incarnation*, so that it is never mistaken for an earlier replica
//! of the same chunk. A *retention list* tells a drive which snapshots of a branch to keep.
//!
//! The operations run while a command is applied, after that command has checked its rules. They keep a branch's row,
//! its *pages* (stored groups of consecutive chunks), the index and the change log consistent. The *index* is derived
//! data in memory. It counts chunks by *layout*, their drives and states, so that health checks need not visit each
//! chunk. The leader reads the *change log*, and informs the nodes. The parameter `at` is the command's time in
//! milliseconds.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::layouts::LayoutRuns;
use crate::core::hooks::Fact;
use crate::core::placement::new_chunks::Plan;
use crate::core::tables::changelog::Change;
use crate::core::tables::{index, page_of};
use crate::state::MetaState;
use crate::stored::{Branch, Class, Drive, Phase, Session, Trashed, Volume};
use arrayvec::ArrayVec;
use errors::{ErrorCode, Failure};
use proto::control::{ChangeCause, SessionKind};
use proto::limits::{COPIES_DEFAULT, MEMBERS_MAX};
use proto::pages::{ChunkRun, PAGE_CHUNKS};
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Geometry, Incarnation, Level, Member,
    MemberState, NodeId, ProcessNumber, ReplicaLocation, VolumeId,
};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::Relative;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of maintenance sessions assigned to one node.
pub const ASSIGNED_MAX: usize = 16;
/// The higher limit for a session that an administrator is waiting for. Without it, a new volume would wait
/// behind the resyncs of all others after a node has returned.
pub const ASSIGNED_MAX_AWAITED: usize = 2 * ASSIGNED_MAX;

/// A node ID that no node has. Recording it as the newest guest prevents all earlier guests from resuming.
pub(crate) const NO_NODE: NodeId = NodeId(0);

/// The drives that a change of chunk configurations concerns.
#[derive(Default)]
struct AffectedDrives {
    /// Their replica was added, created or removed, or has entered or left the in-sync set.
    changed: BTreeSet<DriveId>,
    /// They have a replica to erase.
    vacated: BTreeSet<DriveId>,
    /// They have taken over the only copy of a chunk.
    successors: BTreeSet<DriveId>,
}

impl MetaState {
    // Lookups.

    /// Returns the volume, or a refusal if it does not exist or is in the trash.
    pub(crate) fn live_volume(&self, id: VolumeId) -> Result<&Volume, AdminRefusal> {
        self.volumes.get(&id).ok_or_else(|| no_volume(id))
    }

    /// Looks up a volume, whether it is live or in the trash.
    pub fn any_volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id).or_else(|| self.trash.get(&id).map(|t| &t.volume))
    }

    /// Returns whether a volume that is not in the trash points at the branch.
    pub fn is_live(&self, branch: BranchId) -> bool {
        let volume = self.branches.get(&branch).and_then(|b| self.volumes.get(&b.volume));
        volume.is_some_and(|v| v.branch == branch)
    }

    /// Returns the volumes in the trash.
    pub fn trash(&self) -> &BTreeMap<VolumeId, Trashed> {
        &self.trash
    }

    /// Looks up a volume in the trash by name or by ID (`v12`). Among volumes with the same name, the most
    /// recently deleted one is chosen. `@v12` always denotes an ID.
    pub fn find_trashed(&self, word: &str) -> Result<VolumeId, AdminRefusal> {
        let of_id = |id: &str| self.trash.keys().copied().find(|v| v.to_string() == id);
        if let Some(id) = word.strip_prefix('@') {
            return of_id(id).ok_or_else(|| not_trashed(word.to_owned()));
        }
        let named = self.trash.iter().filter(|(_, t)| t.volume.name == word);
        let newest = named.max_by_key(|(_, t)| t.trashed_index).map(|(id, _)| *id);
        match (newest, of_id(word)) {
            (Some(named), Some(other)) if named != other => {
                let other = &self.trash[&other].volume.name;
                let message = format!("\"{word}\" matches two volumes in the trash");
                let failure = Failure::new(ErrorCode::AMBIGUOUS_IN_TRASH, message)
                    .cause(format!("{word} is the name of one volume and the ID of volume {other}"))
                    .fix(format!("use @{word} to select by ID; see blockctl volume list --trash"));
                Err(failure.into())
            }
            (named, other) => named.or(other).ok_or_else(|| not_trashed(word.to_owned())),
        }
    }

    /// Returns the other volumes that depend on this one: the clones of its snapshots, including those that a
    /// metadata restore has found on the drives.
    pub fn clones_of_volume(&self, id: VolumeId) -> Vec<Relative> {
        let found = self.branches_of(id).flat_map(|b| self.found_clones(b, None));
        let all: BTreeSet<Relative> =
            self.fork_points(id).flat_map(|key| self.clones_of(key)).chain(found).collect();
        all.into_iter().collect()
    }

    /// Returns the volume's size in bytes.
    pub fn size_of(&self, volume: VolumeId) -> u64 {
        self.any_volume(volume).map_or(0, |row| self.branches[&row.branch].geometry.size)
    }

    /// Returns a name for the branch in messages: its volume's name, qualified if it is not the live branch.
    pub fn branch_name(&self, branch: BranchId) -> String {
        self.relative(branch).to_string()
    }

    /// Describes the branch as a clone or a parent. A branch without a volume is named after its ID.
    pub(crate) fn relative(&self, branch: BranchId) -> Relative {
        let Some(id) = self.branches.get(&branch).map(|row| row.volume) else {
            return Relative::named(branch.to_string());
        };
        let Some(volume) = self.any_volume(id) else { return Relative::named(branch.to_string()) };
        Relative {
            in_trash: !self.volumes.contains_key(&id),
            replaced_branch: (volume.branch != branch).then_some(branch.0),
            ..Relative::named(&volume.name)
        }
    }

    // Chunks.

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
        self.chunks.insert(branch, Chunks::new(class.copies()));
        self.append_chunks(at, branch, plan);
        self.index.branches.insert((volume, branch));
        if let Some(level) = parent {
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
        }
        // Features keep their own rows about branches, and the core does not know the features.
        self.announce(Fact::BranchAdded(branch));
        branch
    }

    /// Checks that the plan covers `chunks` chunks, and that each group has `copies` usable drives on
    /// distinct nodes. A drive that is *rolled back* was restored from an image, and is never trusted again.
    pub(crate) fn check_plan(&self, plan: &Plan, chunks: u32, copies: u8) -> Result<(), AdminRefusal> {
        let is_usable =
            |drive: &DriveId| self.drives.get(drive).is_some_and(|row| !row.retired && !row.rolled_back);
        let is_valid = |group: &Vec<DriveId>| {
            let nodes: BTreeSet<NodeId> =
                group.iter().filter_map(|drive| self.drives.get(drive)).map(|row| row.node).collect();
            group.len() == usize::from(copies) && nodes.len() == group.len() && group.iter().all(is_usable)
        };
        let is_complete = plan.chunks.len() == chunks as usize
            && plan.chunks.iter().all(|group| usize::from(*group) < plan.groups.len());

        // The leader chose the drives before it proposed the command, and they may have changed since.
        if is_complete && plan.groups.iter().all(is_valid) {
            Ok(())
        } else {
            Err(AdminRefusal::PlacementOutdated)
        }
    }

    /// Appends the plan's chunks with configuration number 0, which means that their records do not exist
    /// yet.
    pub(crate) fn append_chunks(&mut self, at: u64, branch: BranchId, plan: &Plan) {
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
            self.changed_pages.insert((branch, page));
        }
        self.update_branch_health(at, branch);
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

        let copies = self.chunks[&branch].copies();
        let mut affected = AffectedDrives::default();
        let mut replaced = LayoutRuns::default();
        // The changes are in order, so each page is decoded once.
        let mut page: Vec<(ChunkIndex, Configuration)> = Vec::new();
        for (&chunk, new) in changes {
            if page.first().is_none_or(|(first, _)| page_of(*first) != page_of(chunk)) {
                page = self.chunks[&branch].page(page_of(chunk));
            }
            let (_, old) = &page[(chunk.0 % PAGE_CHUNKS) as usize];
            assert!(new.number >= old.number, "configuration numbers never decrease");

            if member_drives(old) != member_drives(new) {
                self.index.remove_replicas(branch, old);
                self.index.add_replicas(branch, new);
            }
            replaced.push(old, copies);
            self.note_staleness(Some(at), (branch, chunk), old, new);
            affected.changed.extend(drives_with_changed_membership(old, new));

            for removed in removed_members(old, new) {
                self.discard(branch, chunk, removed);
                affected.vacated.insert(removed.drive);
                if copies == 1 {
                    affected.successors.extend(new.in_sync().map(|member| member.location.drive));
                }
            }
        }

        self.index.layouts.remove(branch, replaced);
        self.index.layouts.add(branch, LayoutRuns::of(changes.values(), copies));
        let chunks = self.chunks.get_mut(&branch).expect("every branch has chunks");
        for page in chunks.set(changes) {
            self.changed_pages.insert((branch, page));
        }

        self.inform_drives(branch, affected);
        self.update_branch_health(at, branch);
    }

    /// Has the leader send deletions and retention lists to the drives whose replicas have changed.
    fn inform_drives(&mut self, branch: BranchId, affected: AffectedDrives) {
        // An entry for each replica would overflow the change log, and every node would be sent the full state.
        for drive in affected.vacated {
            self.record_change(Change::Garbage(drive));
        }

        self.queue_lists_for_changed(branch, &affected.changed);

        // The source of a moved only copy is erased only when the target has stored this list. Until then, no other
        // drive knows the snapshots if the metadata is lost. See `MetaState::awaits_successor`.
        for drive in affected.successors {
            self.queue_retention_list(drive, branch);
        }
    }

    /// Records whether the branch has unhealthy chunks, and since when, after its chunks or class changed.
    pub(crate) fn update_branch_health(&mut self, at: u64, branch: BranchId) {
        self.enforce_minimum_if_met(branch);
        let unhealthy = self.chunks[&branch].unhealthy() > 0;
        let row = self.branches.get_mut(&branch).expect("every set of chunks has a branch");
        if unhealthy {
            self.index.unhealthy.insert(branch);
        } else {
            row.raised_from = None;
            self.index.unhealthy.remove(&branch);
        }
        if row.unhealthy_since.is_some() != unhealthy {
            row.unhealthy_since = unhealthy.then_some(at);
        }
        self.record_change(Change::Branch(branch));
    }

    /// Logs that the replicas of `chunks` chunks on the drive have become stale.
    pub(crate) fn log_stale(
        &mut self,
        at: u64,
        branch: BranchId,
        drive: DriveId,
        chunks: u32,
        cause: ChangeCause,
    ) {
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::Stale { name, drive, chunks, cause });
    }

    // Sessions.

    /// Assigns the least loaded node among those that store the first chunk to create the replica records.
    ///
    /// The session is opened in this same command and delivered through the node's stream of updates, which saves
    /// two Raft round trips. If no node qualifies, the leader's periodic planner assigns one later.
    pub(crate) fn assign_creator(&mut self, at: u64, branch: BranchId, plan: &Plan) {
        let load = |node: &NodeId| self.index.assigned.get(node).map_or(0, BTreeSet::len);
        let drives = match plan.chunks.first() {
            Some(group) => plan.groups[usize::from(*group)].as_slice(),
            None => &[],
        };
        let nodes =
            drives.iter().filter(|drive| !self.drive_down(**drive)).map(|drive| self.drives[drive].node);
        let creator = nodes.filter(|node| load(node) < ASSIGNED_MAX_AWAITED).min_by_key(load);
        self.set_assigned(branch, creator);
        let Some(node) = creator else { return };

        let process = self.nodes[&node].process;
        // A session belongs to one run of a node's blockd, which the process number identifies. A node that has never
        // run has none. It is only assigned, and attaches by itself.
        if process > ProcessNumber(0)
            && let Some(epoch) = self.next_epoch(branch)
        {
            let session = Session { node, process, kind: SessionKind::Maintenance, since_ms: at };
            let forced = false;
            self.open_session(at, branch, epoch, session, forced);
            self.record_change(Change::Opened(branch, epoch));
        }
    }

    /// Records or clears the branch's session. It leaves the epoch alone, so it fences nothing.
    pub(crate) fn set_session(&mut self, branch: BranchId, session: Option<Session>) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let old = std::mem::replace(&mut row.session, session);
        let volume = row.volume;

        let is_guest =
            |session: Option<Session>| session.is_some_and(|session| session.kind == SessionKind::Guest);
        if is_guest(old) || is_guest(session) {
            self.note_activity(volume, is_guest(session));
        }
        if is_guest(session) {
            self.announce(Fact::GuestAttached(branch));
        }

        if let Some(old) = old {
            index::remove(&mut self.index.sessions, old.node, branch);
        }
        if let Some(new) = session {
            index::put(&mut self.index.sessions, new.node, branch);
        }
        self.record_change(Change::Branch(branch));
    }

    /// Chooses the node that should run a maintenance session for the branch, or withdraws that assignment.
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
        self.record_change(Change::Branch(branch));
    }

    /// Ends the current session, if any, by advancing to an epoch that no session holds.
    pub(crate) fn end_session(&mut self, branch: BranchId) {
        let Some(next) = self.next_epoch(branch) else { return };
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let Some(session) = row.session else { return };

        // metad refuses the old session's proposals from now on. It may have had writes in flight, so the next session
        // must *reconcile* the replicas: make them identical where those writes have reached only some.
        row.epoch = next;
        row.clean = false;
        self.set_session(branch, None);
        self.record_change(Change::Fenced(session.node, branch, next));
    }

    /// Sets whether the next session may open even if unflushed writes were lost.
    pub(crate) fn set_loss_accepted(&mut self, branch: BranchId, accepted: bool) {
        if let Some(row) = self.branches.get_mut(&branch) {
            row.loss_accepted = accepted;
        }
    }

    /// Prevents earlier guests from resuming. A guest that lost its session unknowingly, for example because
    /// its node was presumed dead, must not continue as if the contents were unchanged.
    pub(crate) fn invalidate_earlier_guests(&mut self, branch: BranchId) {
        self.announce(Fact::GuestsInvalidated(branch));
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.note_guest(NO_NODE, row.epoch);
    }

    // Copies.

    /// Returns the branch's new number of copies if that is automatic and can be raised now.
    ///
    /// An *automatic* number follows the number of nodes with drives, up to the default, so that a cluster that starts
    /// with one host becomes redundant as it grows. A *frozen* branch waits for the drives' reports after a metadata
    /// restore, and its chunks must not change until then.
    pub fn raised_copies(&self, branch: BranchId) -> Option<u8> {
        let row = self.branches.get(&branch)?;
        if !row.class.awaits_nodes() || row.phase() != Phase::Ready || self.is_frozen(branch) {
            return None;
        }

        // The number only rises. Otherwise the loss of a node would lower the redundancy of all volumes.
        let copies = self.automatic_copies_in(&self.placement(row.volume));
        (copies > row.class.copies()).then_some(copies)
    }

    /// Returns the most automatic copies that any placement can have.
    pub fn automatic_copies(&self) -> u8 {
        u8::try_from(self.storage_nodes().len()).unwrap_or(u8::MAX).clamp(1, COPIES_DEFAULT)
    }

    /// Returns the nodes that can hold a replica. Nodes that are down count, because they get theirs when they
    /// return.
    fn storage_nodes(&self) -> BTreeSet<NodeId> {
        self.drives.values().filter(|drive| self.is_in_service(drive)).map(|drive| drive.node).collect()
    }

    /// Returns whether the drive is meant to receive replicas, even if it is down or full at present.
    pub fn is_in_service(&self, drive: &Drive) -> bool {
        let node_in_service = self.nodes.get(&drive.node).is_some_and(|node| !node.drain);
        node_in_service && !drive.retired && !drive.rolled_back && !drive.mounts.is_empty()
    }

    /// Replaces the class of one branch. The caller must call `update_branch_health` afterwards.
    pub(crate) fn set_class(&mut self, branch: BranchId, class: Class) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        if class.copies > row.class.copies && row.unhealthy_since.is_none() {
            // The new replicas make the chunks unhealthy, although no redundancy was lost. This records the difference.
            row.raised_from = Some(row.class.copies);
        }
        row.class = class;
        // A lower minimum applies at once. A higher one would block writes until the new replicas are in-sync.
        row.min_in_force = row.min_in_force.min(class.min_in_sync);

        let chunks = self.chunks.get_mut(&branch).expect("every branch has chunks");
        let layouts = LayoutRuns::with_copies(self.index.layouts.of(branch), class.copies());
        self.index.layouts.remove_branch(branch);
        chunks.set_copies(class.copies());
        self.index.layouts.add(branch, layouts);
        self.settings_changed(branch);
    }

    /// Puts a raised `min_in_sync` into force once that blocks no write.
    fn enforce_minimum_if_met(&mut self, branch: BranchId) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let minimum = row.class.min_in_sync;
        let meets = |config: Configuration| {
            let nodes: BTreeSet<NodeId> = config.in_sync().map(|member| member.location.node).collect();
            // With configuration number 0, the replicas do not exist yet.
            config.number.0 > 0 && nodes.len() >= minimum as usize
        };
        let is_raised = row.min_in_force < minimum;
        if is_raised && self.index.layouts.of(branch).all(|(layout, _)| meets(layout.example())) {
            row.min_in_force = minimum;
            self.settings_changed(branch);
        }
    }

    /// Turns the compression of all branches of a volume on or off, and tells their sessions and drives.
    pub(crate) fn set_compression(&mut self, volume: proto::VolumeId, is_on: bool) {
        for branch in Vec::from_iter(self.branches_of(volume)) {
            // Ciphertext does not shrink.
            let is_on = is_on && self.key_of(branch).is_none();
            if self.branches[&branch].compression() != is_on {
                self.branches.get_mut(&branch).expect("just read").compression = Some(is_on);
                self.settings_changed(branch);
                self.queue_retention_lists(branch);
            }
        }
    }

    /// Numbers the branch's new settings, and has the leader notify its session.
    fn settings_changed(&mut self, branch: BranchId) {
        self.branches.get_mut(&branch).expect("the caller looked it up").settings_revision += 1;
        // There is no update for settings. The session receives them with the response to any lookup of chunks, so it
        // is made to look up the first one.
        self.record_change(Change::Chunks(branch, vec![ChunkIndex(0)]));
    }
}

/// Returns the configuration of a chunk that is placed but whose records do not exist yet.
pub(crate) fn uncreated(places: impl IntoIterator<Item = ReplicaLocation>) -> Configuration {
    let members =
        places.into_iter().map(|location| Member { location, state: MemberState::InSync }).collect();
    Configuration { number: ConfigNumber(0), members }
}

fn member_drives(config: &Configuration) -> ArrayVec<DriveId, MEMBERS_MAX> {
    config.members.iter().map(|member| member.location.drive).collect()
}

/// Returns the replicas that are members of `old` but not of `new`.
fn removed_members(old: &Configuration, new: &Configuration) -> impl Iterator<Item = ReplicaLocation> {
    let locations = old.members.iter().map(|member| member.location);
    locations.filter(|location| !new.members.iter().any(|member| member.location == *location))
}

/// Returns the drives whose replica was added, created or removed, or entered or left the in-sync set.
fn drives_with_changed_membership(
    old: &Configuration,
    new: &Configuration,
) -> ArrayVec<DriveId, { 2 * MEMBERS_MAX }> {
    let created = (old.number == ConfigNumber(0)) != (new.number == ConfigNumber(0));
    // `None` stands for a replica that is no member.
    let is_in_sync = |config: &Configuration, location: &ReplicaLocation| {
        config.members.iter().find(|member| member.location == *location).map(Member::in_sync)
    };
    let locations = old.members.iter().chain(&new.members).map(|member| member.location);
    let changed =
        locations.filter(|location| created || is_in_sync(old, location) != is_in_sync(new, location));
    changed.map(|location| location.drive).collect()
}

pub(crate) fn no_volume(id: VolumeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Volume, name: id.to_string() }
}

pub(crate) fn not_trashed(name: String) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Trashed, name }
}
