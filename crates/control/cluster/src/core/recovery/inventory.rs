//! Receives the drives' inventories after a metadata restore, and unfreezes each branch once it can be
//! reconstructed.
//!
//! A *branch* is one line of a volume's history. Restored metadata is older than the drives, so every branch
//! is *frozen*, and cannot be used, until the drives have listed their replicas in *inventories*. An
//! inventory arrives in parts, each in a Raft command, and counts only when all parts of one scan have been
//! applied. The reported replicas are stored as *found*. `examine.rs` then derives a *draft* of each branch's
//! chunks from them, and calls back here to *install* it.
//!
//! An *epoch* numbers the sessions (writers) of a branch. Its high bits are the *lineage*, which rises with
//! each restore, so that drives can refuse the sessions of the lost metadata.
//!
//! This module also handles the commands that declare a drive lost and that re-add a node.

use super::reconstruct::{Draft, Reconstructed, lineage};
use super::restore::LINEAGE_MAX;
use crate::core::branches::chunks::Cursor;
use crate::core::branches::layouts::LayoutRuns;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::membership::drives::confirm_mounts;
use crate::core::tables::changelog::Change;
use crate::core::tables::page_of;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{
    Down, DriveLost, FoundPage, Inventory, InventoryParts, Node, NodeAdded, NodeRejoin, PageCursor, Phase,
    Recovery,
};
use proto::control::{MetaRefusal, MetaResponse, StoredReplica};
use proto::inventory::BranchInventory;
use proto::limits::{COPIES_MAX, LINEAGE_BITS};
use proto::work::Unit;
use proto::{BranchId, Configuration, DriveId, Epoch, MemberState, MountId, NodeId, Relink, SortedSet};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::DownCause;
use std::collections::BTreeSet;

impl Apply for Inventory {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> MetaResponse {
        let Inventory { node, drive, from, ref mounts, ref branches, .. } = *self;
        if from < state.first_epoch() {
            // The drive was fenced with an older lineage, so it may since have accepted sessions from the
            // lost metad group. The leader will request its inventory again.
            return MetaResponse::Ok;
        }
        let (Some(row), Some(&latest_mount)) = (state.drives.get(&drive), mounts.last()) else {
            return MetaResponse::Refused(MetaRefusal::UnknownDrive);
        };
        if row.node != node {
            return MetaResponse::Refused(MetaRefusal::UnknownDrive);
        }
        if !row.rolled_back && row.mounts.last().is_some_and(|last| !mounts.contains(last)) {
            // This is a delayed message from an earlier mount.
            return MetaResponse::Ok;
        }

        let Some(recovery) = state.recovery_mut() else { return MetaResponse::Ok };
        let Some(part) = recovery.count_part(self, latest_mount) else { return MetaResponse::Ok };
        if part.replaces_earlier_scan {
            state.forget_found(drive);
        }

        for reported in branches {
            let is_found = state.note_found(drive, reported);
            if !is_found {
                continue;
            }
            state.raise_ids_past(reported);
            let has_new_lineage = state.raise_lineage_past(reported);
            if has_new_lineage {
                state.reset_inventories();
                return MetaResponse::Ok;
            }
        }

        if part.completes_inventory {
            let row = state.drives.get_mut(&drive).expect("looked up above");
            if row.mounts.is_empty() {
                // The drive was mounted before the restore, so it will not ask for confirmation separately.
                confirm_mounts(row, mounts);
            }
            state.record_change(Change::Nodes);
        }
        MetaResponse::Ok
    }
}

/// What a new part means for its drive's inventory.
struct NewPart {
    /// The replicas that the drive has reported so far belong to another scan, and must be forgotten.
    replaces_earlier_scan: bool,
    completes_inventory: bool,
}

impl Recovery {
    /// Counts a part of an inventory as received. Returns `None` if it is outdated, repeated or malformed.
    fn count_part(&mut self, inventory: &Inventory, mount: MountId) -> Option<NewPart> {
        let Inventory { drive, scan, part, parts, .. } = *inventory;
        if self.reported.contains(&drive) {
            return None;
        }

        let nothing_yet = || InventoryParts { mount, scan, received: SortedSet::new() };
        let progress = self.parts.entry(drive.0).or_insert_with(nothing_yet);
        if progress.mount == mount && scan < progress.scan {
            return None;
        }

        // A deletion between two scans shifts the later replicas, so a mixture of their parts could omit one.
        let replaces_earlier_scan = progress.mount != mount || scan > progress.scan;
        if replaces_earlier_scan {
            *progress = nothing_yet();
        }

        if part >= parts {
            return None;
        }
        let is_new = progress.received.insert(part);
        if !is_new {
            return None;
        }

        let completes_inventory = progress.received.len() == parts as usize;
        if completes_inventory {
            self.parts.remove(&drive.0);
            self.reported.insert(drive);
            self.lost_drives.remove(&drive);
        }
        Some(NewPart { replaces_earlier_scan, completes_inventory })
    }
}

impl MetaState {
    /// Stores the reported replicas of one branch. Returns false if all of them are already queued for
    /// deletion.
    fn note_found(&mut self, drive: DriveId, reported: &BranchInventory) -> bool {
        let branch = reported.branch;
        Unit::Chunk.count(reported.replicas.len());
        let mut record = reported.clone();
        let mut replicas = std::mem::take(&mut record.replicas);
        for adjacent in replicas.chunk_by(|a, b| page_of(a.chunk) == page_of(b.chunk)) {
            self.renew_found_page(branch, drive, page_of(adjacent[0].chunk));
        }

        // Replicas that are going to be erased do not count as found. If their branch were adopted, the
        // pending deletion would erase the data of a live volume.
        let mut cursor = Cursor::default();
        replicas.retain(|found| {
            let replica = StoredReplica { branch, chunk: found.chunk, incarnation: found.incarnation };
            !self.is_in_garbage(drive, &replica) && !self.awaits_sweep(&mut cursor, drive, &replica)
        });
        if replicas.is_empty() && self.has_garbage_of(drive, branch) {
            return false;
        }

        self.found.entry((branch, drive)).or_insert(record);
        for adjacent in replicas.chunk_by(|a, b| page_of(a.chunk) == page_of(b.chunk)) {
            // Another part of the inventory may have begun the page.
            let page = self.found_pages.entry((branch, drive, page_of(adjacent[0].chunk))).or_default();
            page.replicas.extend_from_slice(adjacent);
            page.replicas.sort_by_key(|r| r.chunk);
            page.replicas.dedup_by_key(|r| r.chunk);
        }
        true
    }

    /// Advances the ID counters past the branch and the replicas that a drive has reported.
    ///
    /// The restore has advanced them by the date, which is too little if clocks were wrong. The skipped IDs
    /// count as lost, so that their replicas are not collected as orphans.
    fn raise_ids_past(&mut self, reported: &BranchInventory) {
        let branch = reported.branch.0;
        let incarnation = reported.replicas.iter().map(|replica| replica.incarnation.0).max().unwrap_or(0);
        let header = &mut *self.header;
        let Some(recovery) = self.recovery.get_mut(&()) else { return };
        let Some(lost) = recovery.lost_ids.last_mut() else { return };

        if branch > header.last_branch || incarnation > header.last_incarnation {
            header.last_branch = header.last_branch.max(branch);
            header.last_incarnation = header.last_incarnation.max(incarnation);
            lost.branches.last = lost.branches.last.max(branch);
            lost.incarnations.last = lost.incarnations.last.max(incarnation);
        }
    }

    /// Advances the lineage past the one that a drive has reported. Returns whether it has changed.
    ///
    /// A drive already has our lineage if the same backup was restored before. New sessions would then get
    /// the same epochs as the sessions after that restore.
    fn raise_lineage_past(&mut self, reported: &BranchInventory) -> bool {
        // A branch that is in use again has the current lineage by right.
        if !self.is_withheld(reported.branch) {
            return false;
        }

        let of_retention_list =
            u32::try_from(reported.retention.index.0 >> (64 - LINEAGE_BITS)).expect("a few bits");
        let found = lineage(reported.epoch).max(of_retention_list);
        let before = self.header.lineage;
        if found >= before {
            self.header.lineage = (found + 1).min(LINEAGE_MAX);
        }
        self.header.lineage != before
    }

    /// Unfreezes a branch whose draft is finished, unless something still blocks it.
    pub(super) fn try_unfreeze(&mut self, at: u64, branch: BranchId) {
        // The volume was rolled back after the backup. The drives have freed the blocks of this branch's
        // head, so it must not be served as the volume.
        if self.has_volume(branch) && self.was_replaced_by_rollback(branch) {
            return;
        }
        let Ok(reconstructed) = self.reconstruct(branch) else { return };

        let label = reconstructed.label.clone();
        self.install(at, branch, reconstructed);
        self.recover_label(at, branch, &label);
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::Unfrozen { name });

        // The branch may have been kept only for snapshots that have turned out to be deleted.
        self.erase_if_unreferenced(branch);
    }

    /// Replaces the state of an existing branch with its reconstruction, and unfreezes it.
    pub(super) fn install(&mut self, at: u64, branch: BranchId, found: Reconstructed) {
        let draft = self.take_draft(branch).expect("the branch was reconstructed");
        let has_uncreated_chunks = draft.chunks.uncreated() > 0;
        self.install_chunks(branch, draft);
        self.keep_added_copies(branch);
        self.recover_pool(at, branch);

        self.install_row(branch, &found, has_uncreated_chunks);
        self.restart_age(self.branches[&branch].volume);
        self.frozen.remove(&branch);

        self.install_snapshots(at, branch, &found);
        if let Some(relink) = found.relink {
            self.install_relink(branch, relink);
        }

        // A further pass removes the members from the found replicas, so that only the leftovers remain.
        self.unexamined.insert(branch, PageCursor::default());
        self.update_branch_health(at, branch);
        self.note_unclosed(branch);

        // A retention list makes the drives free every snapshot that it omits, so the snapshots had to come
        // first.
        if found.list.index.0 > 0 || !self.retained(branch).is_empty() {
            self.queue_retention_lists(branch);
        }
        self.views_changed(branch);
    }

    /// Replaces the configurations of all chunks. Unlike `set_chunks`, this queues no replica for deletion.
    fn install_chunks(&mut self, branch: BranchId, draft: Draft) {
        let Draft { mut chunks, layouts, .. } = draft;
        let copies = self.branches[&branch].class.copies();
        chunks.set_copies(copies);
        self.changed_pages.extend((0..chunks.pages()).map(|page| (branch, page)));
        let layouts = LayoutRuns::with_copies(layouts.iter().map(|(layout, count)| (layout, *count)), copies);
        self.index.remove_chunks(branch);
        self.index.add_chunks(branch, layouts);
        self.chunks.insert(branch, chunks);
    }

    /// Brings the epoch, the size and the generations in the branch's row up to those on the drives.
    fn install_row(&mut self, branch: BranchId, found: &Reconstructed, has_uncreated_chunks: bool) {
        let epoch = self.epoch_above(found.epoch.max(self.branches[&branch].epoch));
        let row = self.branches.get_mut(&branch).expect("the caller created or looked up the branch");
        if found.epoch > row.epoch {
            // The guests between the backup and the last epoch are unknown, so only the holder of the last
            // epoch may resume. An earlier guest would continue on a disk that another one may have changed.
            row.set_guests([Some((found.holder, found.epoch)), Some((NodeId(0), found.epoch))]);
        }

        let phase = if has_uncreated_chunks { row.phase() } else { Phase::Ready };
        row.epoch = epoch;
        row.geometry = found.geometry;
        row.set_phase(phase);
        row.clean = false;
        row.generation = row.generation.max(found.generation);
        row.unsealed = row.unsealed.max(found.list.first_unsealed);
    }

    /// Raises the number of copies to what the drives hold. It may have been raised after the backup, and the
    /// planner would otherwise erase the added replicas as surplus.
    fn keep_added_copies(&mut self, branch: BranchId) {
        let count_staying = |config: Configuration| {
            config.members.iter().filter(|member| member.state == MemberState::InSync).count()
        };
        let Some(most) = self.index.layouts.examples(branch).map(count_staying).max() else { return };
        let Ok(most) = u8::try_from(most) else { return };

        let copies = most.min(COPIES_MAX);
        let class = self.branches[&branch].class;
        if copies > class.copies() {
            self.set_class(branch, class.adjusted_to(copies));
        }
    }

    /// Repeats a flatten or consolidation that completed after the backup. Such a job copies inherited data
    /// into the branch, and then *relinks* it to an older ancestor or to none.
    fn install_relink(&mut self, branch: BranchId, relink: Relink) {
        let levels = self.levels_below(branch);

        // A link only ever moves to an older ancestor. If this one does not, the backup already has it.
        let Some(parent) = levels.first() else { return };
        if relink.point() >= Some((parent.branch, parent.generation)) {
            return;
        }
        if let Some(onto) = relink.parent
            && !levels.iter().any(|level| level.branch == onto.branch)
        {
            return;
        }
        // A snapshot that the job has not covered still reads through the old link.
        if !relink.covers(&self.retained(branch)) {
            return;
        }
        self.relink(branch, relink.parent);

        // The drives have erased the ancestors that the job freed, so those would stay frozen forever.
        for ancestor in levels.into_iter().map(|level| level.branch) {
            let is_unused = !self.has_volume(ancestor) && self.retained(ancestor).is_empty();
            if is_unused && self.found_of(ancestor).next().is_none() && self.is_frozen(ancestor) {
                self.frozen.remove(&ancestor);
                self.take_draft(ancestor);
                self.unexamined.insert(ancestor, PageCursor::default());
                self.erase_if_unreferenced(ancestor);
            }
        }
    }

    /// Notes whether a branch without a volume still has generations to seal. The planner opens a session for
    /// that.
    pub(super) fn note_unclosed(&mut self, branch: BranchId) {
        let row = &self.branches[&branch];
        if !self.has_volume(branch) && row.unsealed < row.generation {
            self.index.unclosed.insert(branch);
        } else {
            self.index.unclosed.remove(&branch);
        }
    }

    /// Returns an epoch that fences every session up to and including `found`.
    fn epoch_above(&self, found: Epoch) -> Epoch {
        let fresh = self.first_epoch();
        // If the lineages are exhausted, leave a large gap instead.
        if fresh > found { fresh } else { Epoch(found.0.saturating_add(1 << 16)) }
    }
}

impl Apply for DriveLost {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Declares a drive permanently lost, so that no branch waits for it any longer.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let drive = self.drive;
        let slices = BTreeSet::from_iter(state.slices_of(drive).chain([drive]));
        let Some(recovery) = state.recovery_mut() else {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() });
        };
        // This is allowed even if the drive has reported: a rolled-back drive reports without the expected
        // replicas.
        if slices.iter().all(|slice| recovery.lost_drives.contains(slice)) {
            return Ok(AdminResponse::Done);
        }
        recovery.lost_drives.extend(slices);
        state.log_event(at, EventKind::DriveLost { drive });
        Ok(AdminResponse::Done)
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        view.state.check_drive_is_named(self.drive)
    }
}

impl MetaState {
    /// Refuses a drive that neither the metadata nor a reported configuration names.
    ///
    /// This may visit all found replicas, so only the leader runs it. It only catches a mistyped ID: the loss of a drive
    /// that no configuration names decides nothing.
    pub(super) fn check_drive_is_named(&self, drive: DriveId) -> Result<(), AdminRefusal> {
        let named = |page: &FoundPage| {
            Unit::Chunk.count(page.replicas.len());
            page.replicas.iter().any(|r| r.configuration.member(drive).is_some())
        };
        if self.drives.contains_key(&drive) || self.found_pages.values().any(named) {
            return Ok(());
        }
        Err(AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() })
    }
}

impl Apply for NodeRejoin {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Re-adds a node that joined after the backup, under the ID that its drives record.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let NodeRejoin { node: id, ref name, ref zone, ref address, identity, process } = *self;
        let cluster = state.header.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?.id;
        check_name(name)?;
        if state.nodes.contains_key(&id) || !state.is_lost_node_id(id) {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Node, name: id.to_string() });
        }

        // The restored metadata may have given the name to another node.
        let taken = state.index.node_names.contains_key(name);
        let name = if taken { format!("{name}-{id}") } else { name.to_owned() };
        check_name(&name)?;

        let node = Node {
            name: name.clone(),
            zone: zone.to_owned(),
            address: address.to_owned(),
            identity,
            process,
            down: Some(Down::since(at, DownCause::NoHeartbeat)),
            down_uptime_ms: state.uptime_ms(),
            stopped: None,
            changes: 0,
            drain: false,
            added_ms: at,
            up_uptime_ms: state.uptime_ms(),
            flap_count: 0,
            maintenance_ms: None,
            build: None,
        };
        state.nodes.insert(id, node);
        state.index.node_names.insert(name.clone(), id);
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeAdded { name });
        Ok(AdminResponse::of(&NodeAdded { node: id, cluster }))
    }

    fn audit_text(&self) -> (String, String) {
        (self.name.clone(), format!("zone={} address={}", self.zone, self.address))
    }
}
