//! Receives drive inventories, and unfreezes each branch once it can be reconstructed.
//!
//! An inventory arrives in parts, and counts only when all parts from one scan have been applied. This
//! module also handles the commands that declare a drive lost and that re-add a node. `examine.rs` reacts to
//! each drive that has reported or is lost.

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
};
use proto::control::{MetaRefusal, MetaResponse, StoredReplica};
use proto::inventory::BranchInventory;
use proto::limits::{COPIES_MAX, LINEAGE_BITS};
use proto::work::Unit;
use proto::{BranchId, Configuration, DriveId, Epoch, MemberState, NodeId, Relink, SortedSet};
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
        let Inventory { node, drive, from, ref mounts, scan, part, parts, ref branches } = *self;
        if from < state.first_epoch() {
            // The drive was fenced with an older lineage, so it may since have accepted sessions from
            // the lost metad group. The leader will request its inventory again.
            return MetaResponse::Ok;
        }
        let known = state.drives.get(&drive).is_some_and(|d| d.node == node);
        let Some(latest_mount) = mounts.last().copied().filter(|_| known) else {
            return MetaResponse::Refused(MetaRefusal::UnknownDrive);
        };
        let row = &state.drives[&drive];
        if !row.rolled_back && row.mounts.last().is_some_and(|last| !mounts.contains(last)) {
            // This is a delayed message from an earlier mount.
            return MetaResponse::Ok;
        }
        let Some(r) = state.recovery_mut().filter(|r| !r.reported.contains(&drive)) else {
            return MetaResponse::Ok;
        };
        let nothing_yet = InventoryParts { mount: latest_mount, scan, received: SortedSet::new() };
        let InventoryParts { mount, scan: newest_scan, received } =
            r.parts.entry(drive.0).or_insert(nothing_yet);
        if *mount == latest_mount && scan < *newest_scan {
            return MetaResponse::Ok;
        }
        let restarted = *mount != latest_mount || scan > *newest_scan;
        if restarted {
            // A deletion between two scans shifts the later replicas, so a mixture of their parts could omit one.
            *mount = latest_mount;
            *newest_scan = scan;
            *received = SortedSet::new();
        }
        if part >= parts || !received.insert(part) {
            return MetaResponse::Ok;
        }
        let all = received.len() == parts as usize;
        if all {
            r.parts.remove(&drive.0);
            r.reported.insert(drive);
            r.lost_drives.remove(&drive);
        }
        if restarted {
            state.forget_found(drive);
        }
        for reported in branches {
            if state.note_found(drive, reported) && state.advance_past(reported) {
                state.reset_inventories();
                return MetaResponse::Ok;
            }
        }
        if all {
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
        // Replicas that are going to be erased do not count as found.
        let mut cursor = Cursor::default();
        replicas.retain(|r| {
            let replica = StoredReplica { branch, chunk: r.chunk, incarnation: r.incarnation };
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

    /// Advances the ID counters and the lineage past everything that a drive reported. Returns whether the
    /// lineage changed.
    ///
    /// The lineage may be used up if the same backup was restored before. The counters may be too low if
    /// clocks were wrong.
    fn advance_past(&mut self, reported: &BranchInventory) -> bool {
        let placed = reported.replicas.iter().map(|r| r.incarnation.0).max().unwrap_or(0);
        let head = &mut *self.header;
        if let Some(lost) = self.recovery.get_mut(&()).and_then(|r| r.lost_ids.last_mut())
            && (reported.branch.0 > head.last_branch || placed > head.last_incarnation)
        {
            head.last_branch = head.last_branch.max(reported.branch.0);
            head.last_incarnation = head.last_incarnation.max(placed);
            lost.branches.last = lost.branches.last.max(reported.branch.0);
            lost.incarnations.last = lost.incarnations.last.max(placed);
        }
        if !self.is_withheld(reported.branch) {
            return false;
        }
        let list = u32::try_from(reported.retention.index.0 >> (64 - LINEAGE_BITS)).expect("a few bits");
        let found = lineage(reported.epoch).max(list);
        let before = self.header.lineage;
        if found >= before {
            self.header.lineage = (found + 1).min(LINEAGE_MAX);
        }
        self.header.lineage != before
    }

    pub(super) fn try_unfreeze(&mut self, at: u64, branch: BranchId) {
        if self.has_volume(branch) && self.was_replaced_by_rollback(branch) {
            return;
        }
        if let Ok(reconstructed) = self.reconstruct(branch) {
            let label = reconstructed.label.clone();
            self.install(at, branch, reconstructed);
            self.recover_label(at, branch, &label);
            let name = self.branch_name(branch);
            self.log_event(at, EventKind::Unfrozen { name });
            self.erase_if_unreferenced(branch);
        }
    }

    /// Replaces the state of an existing branch with its reconstruction, and unfreezes it.
    pub(super) fn install(&mut self, at: u64, branch: BranchId, found: Reconstructed) {
        let Draft { mut chunks, layouts, .. } =
            self.take_draft(branch).expect("the branch was reconstructed");
        let copies = self.branches[&branch].class.copies();
        chunks.set_copies(copies);
        let uncreated = chunks.uncreated() > 0;
        self.changed_pages.extend((0..chunks.pages()).map(|page| (branch, page)));
        let layouts = LayoutRuns::with_copies(layouts.iter().map(|(layout, count)| (layout, *count)), copies);
        self.index.remove_chunks(branch);
        self.index.add_chunks(branch, layouts);
        self.chunks.insert(branch, chunks);
        self.keep_added_copies(branch);
        self.recover_pool(at, branch);
        let epoch = self.epoch_above(found.epoch.max(self.branches[&branch].epoch));
        let row = self.branches.get_mut(&branch).expect("the caller created or looked up the branch");
        if found.epoch > row.epoch {
            // The guests between the backup and the last epoch are unknown, so only the holder of the last
            // epoch may resume.
            row.set_guests([Some((found.holder, found.epoch)), Some((NodeId(0), found.epoch))]);
        }
        let phase = if uncreated { row.phase() } else { Phase::Ready };
        row.epoch = epoch;
        row.geometry = found.geometry;
        row.set_phase(phase);
        row.clean = false;
        row.generation = row.generation.max(found.generation);
        row.unsealed = row.unsealed.max(found.list.first_unsealed);
        let volume = row.volume;
        self.restart_age(volume);
        self.frozen.remove(&branch);
        self.install_snapshots(at, branch, &found);
        found.relink.into_iter().for_each(|relink| self.install_relink(branch, relink));
        self.unexamined.insert(branch, PageCursor::default());
        self.update_branch_health(at, branch);
        self.note_unclosed(branch);
        if found.list.index.0 > 0 || !self.retained(branch).is_empty() {
            self.queue_retention_lists(branch);
        }
        self.views_changed(branch);
    }

    /// Raises the number of copies to what the drives hold. It may have been raised after the backup, and the
    /// planner would otherwise erase the added replicas as surplus.
    fn keep_added_copies(&mut self, branch: BranchId) {
        let staying = |c: Configuration| c.members.iter().filter(|m| m.state == MemberState::InSync).count();
        let found = self.index.layouts.examples(branch).map(staying).max().and_then(|n| u8::try_from(n).ok());
        let class = self.branches[&branch].class;
        if let Some(copies) = found.map(|n| n.min(COPIES_MAX)).filter(|n| *n > class.copies()) {
            self.set_class(branch, class.adjusted_to(copies));
        }
    }

    /// Repeats a flatten or consolidation that completed after the backup.
    fn install_relink(&mut self, branch: BranchId, relink: Relink) {
        let levels = self.levels_below(branch);
        let newer = levels.first().is_some_and(|link| relink.point() < Some((link.branch, link.generation)));
        let known = relink.parent.is_none_or(|onto| levels.iter().any(|level| level.branch == onto.branch));
        if !newer || !known || !relink.covers(&self.retained(branch)) {
            return;
        }
        self.relink(branch, relink.parent);
        // The drives have erased the layers that the job freed, so those would stay frozen forever.
        for layer in levels.into_iter().map(|level| level.branch) {
            let unused = !self.has_volume(layer) && self.retained(layer).is_empty();
            if unused && self.found_of(layer).next().is_none() && self.frozen.remove(&layer).is_some() {
                self.take_draft(layer);
                self.unexamined.insert(layer, PageCursor::default());
                self.erase_if_unreferenced(layer);
            }
        }
    }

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
        let Some(r) = state.recovery_mut() else {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() });
        };
        // This is allowed even if the drive has reported: a rolled-back drive reports without the expected
        // replicas.
        if slices.iter().all(|slice| r.lost_drives.contains(slice)) {
            return Ok(AdminResponse::Done);
        }
        r.lost_drives.extend(slices);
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
