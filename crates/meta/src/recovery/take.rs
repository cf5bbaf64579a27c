//! Drives tell what they have, and branches thaw.

use super::restore::LINEAGE_MAX;
use super::settle::{Settled, lineage};
use crate::admin::AdminAnswer;
use crate::answer::Answer;
use crate::chunks::Chunks;
use crate::command::Op;
use crate::event::EventKind;
use crate::model::{DownCause, Node, Phase, Snapshot, SnapshotState};
use crate::name::check_name;
use crate::nodes::confirm;
use crate::refusal::{AdminRefusal, Noun};
use crate::rows::Key;
use crate::state::MetaState;
use crate::touch::Touch;
use proto::control::{MetaAnswer, MetaRefusal};
use proto::found::FoundBranch;
use proto::limits::LINEAGE_BITS;
use proto::{BranchId, ConfigNumber, DriveId, Epoch, Generation, NodeId, OpenId, ProcessNumber};
use std::collections::BTreeSet;

type Decision = Result<AdminAnswer, AdminRefusal>;

impl MetaState {
    pub(crate) fn perform_recovery(&mut self, at: u64, op: &Op) -> Answer {
        Answer::Admin(match op {
            Op::Found { node, drive, from, openings, part, parts, branches } => {
                let part = (*part, *parts);
                if *from < self.first_epoch() {
                    // It may obey metads since whose sessions have newer epochs than it was told. It is asked again.
                    return Answer::Node(MetaAnswer::Ok);
                }
                return Answer::Node(self.apply_found(at, (*node, *drive), openings, part, branches));
            }
            Op::Adopt { branch, name } => self.apply_adopt(at, *branch, name.as_ref()),
            Op::Discard { branch } => self.apply_discard(at, *branch),
            Op::DriveLost { drive } => self.apply_drive_lost(at, *drive),
            Op::NodeReturn { node, name, zone, address, identity, process } => {
                self.apply_node_return(at, *node, name, (zone, address), *identity, *process)
            }
            _ => unreachable!("perform sends only a recovery's commands here"),
        })
    }

    fn apply_found(
        &mut self,
        at: u64,
        (node, drive): (NodeId, DriveId),
        openings: &[OpenId],
        (part, parts): (u32, u32),
        branches: &[FoundBranch],
    ) -> MetaAnswer {
        let known = self.drives.get(&drive).is_some_and(|d| d.node == node);
        let Some(opening) = openings.last().copied().filter(|_| known) else {
            return MetaAnswer::Refused(MetaRefusal::UnknownDrive);
        };
        let row = &self.drives[&drive];
        if !row.stranger && row.openings.last().is_some_and(|last| !openings.contains(last)) {
            // It comes late, from a process that is gone.
            return MetaAnswer::Ok;
        }
        let Some(r) = self.recovery.as_mut().filter(|r| !r.told.contains(&drive)) else {
            return MetaAnswer::Ok;
        };
        let (of, have) = r.parts.entry(drive).or_insert_with(|| (opening, BTreeSet::new()));
        let anew = *of != opening;
        if anew {
            // Another process tells it from the start.
            (*of, *have) = (opening, BTreeSet::new());
        }
        if part >= parts || !have.insert(part) {
            return MetaAnswer::Ok;
        }
        let all = have.len() == parts as usize;
        if all {
            r.parts.remove(&drive);
            r.told.insert(drive);
            r.gone.remove(&drive);
        }
        self.mark(Key::Recovery);
        if anew {
            self.forget_found(drive);
        }
        for b in branches {
            if self.note_found(drive, b) && self.outdo(b) {
                self.all_tell_again();
                return MetaAnswer::Ok;
            }
        }
        if all {
            let row = self.drives.get_mut(&drive).expect("looked up above");
            if row.openings.is_empty() {
                // It has been open since before, and asks nobody to confirm it.
                confirm(row, openings);
            }
            self.mark(Key::Drive(drive));
            self.touch(Touch::Nodes);
            self.drive_has_told(at, drive);
        }
        MetaAnswer::Ok
    }

    /// False: nothing is left of it.
    fn note_found(&mut self, drive: DriveId, b: &FoundBranch) -> bool {
        let key = (b.branch, drive);
        // What is being erased already is not found.
        let pages = self.garbage.range((drive, b.branch, 0)..=(drive, b.branch, u32::MAX));
        let let_go: BTreeSet<_> = pages.flat_map(|(_, page)| page.iter().copied()).collect();
        let mut b = b.clone();
        b.replicas.retain(|r| !let_go.contains(&(r.chunk, r.incarnation)));
        if b.replicas.is_empty() && !let_go.is_empty() {
            return false;
        }
        match self.found.get_mut(&key) {
            None => drop(self.found.insert(key, b)),
            // The next part of it.
            Some(row) => {
                row.replicas.extend(b.replicas);
                row.replicas.sort_by_key(|r| r.chunk);
                row.replicas.dedup_by_key(|r| r.chunk);
            }
        }
        self.mark(Key::Found(key.0, drive));
        true
    }

    /// The backup may have been restored before: that lineage is used up. And clocks may have been wrong: ids that were given are
    /// never given again. True if the lineage is another one now.
    fn outdo(&mut self, b: &FoundBranch) -> bool {
        let placed = b.replicas.iter().map(|r| r.incarnation.0).max().unwrap_or(0);
        let head = &mut self.head;
        if let Some(lost) = self.recovery.as_mut().and_then(|r| r.lost.last_mut())
            && (b.branch.0 > head.last_branch || placed > head.last_incarnation)
        {
            head.last_branch = head.last_branch.max(b.branch.0);
            head.last_incarnation = head.last_incarnation.max(placed);
            lost.branches.1 = lost.branches.1.max(b.branch.0);
            lost.incarnations.1 = lost.incarnations.1.max(placed);
        }
        if !self.is_withheld(b.branch) {
            return false;
        }
        let list = u8::try_from(b.list.index.0 >> (64 - LINEAGE_BITS)).expect("a few bits");
        let found = u8::try_from(lineage(b.epoch)).expect("a few bits").max(list);
        let before = self.head.lineage;
        if found >= before {
            self.head.lineage = (found + 1).min(LINEAGE_MAX);
        }
        self.head.lineage != before
    }

    /// Everything that may have waited for it is looked at.
    fn drive_has_told(&mut self, at: u64, drive: DriveId) {
        let found = self.found.keys().filter(|(_, d)| *d == drive).map(|(b, _)| *b);
        let used = self.index.uses.get(&drive).into_iter().flat_map(|u| u.keys().copied());
        let mut branches: BTreeSet<BranchId> = found.chain(used).collect();
        if self.untold().is_empty() {
            // Some waited for whoever might have known more.
            branches.extend(self.frozen.keys().chain(self.found.keys().map(|(b, _)| b)));
        }
        for branch in branches {
            if self.is_frozen(branch) {
                self.thaw(at, branch);
            } else if self.branches.contains_key(&branch) {
                self.forget_named(branch);
            } else {
                self.adopt_by_itself(at, branch);
            }
        }
    }

    /// A drive that had not told is gone.
    pub(crate) fn look_again(&mut self, at: u64) {
        if self.untold().is_empty() {
            let frozen: Vec<BranchId> = self.frozen.keys().copied().collect();
            frozen.into_iter().for_each(|b| self.thaw(at, b));
        }
    }

    pub(super) fn thaw(&mut self, at: u64, branch: BranchId) {
        if self.is_named(branch) && self.has_lost_its_name(branch) {
            return;
        }
        if let Ok(settled) = self.settle(branch) {
            self.take_up(at, branch, settled);
            let name = self.branch_name(branch);
            self.log(at, EventKind::Thawed { name });
            self.reap(branch);
        }
    }

    /// The branch's row is there; from here on it is what it was found to be.
    pub(super) fn take_up(&mut self, at: u64, branch: BranchId, s: Settled) {
        let old = self.chunks.remove(&branch).expect("every branch has chunks");
        for (_, c) in old.iter() {
            self.index.discount(branch, &c);
        }
        self.index.count_all(branch, s.chunks.iter());
        let mut chunks = Chunks::new(self.branches[&branch].class.copies);
        for page in chunks.append(&s.chunks) {
            self.mark(Key::Chunks(branch, page));
        }
        self.chunks.insert(branch, chunks);
        let epoch = self.epoch_above(s.epoch.max(self.branches[&branch].epoch));
        let row = self.branches.get_mut(&branch).expect("the caller made it, or looked it up");
        if s.epoch > row.epoch {
            // Who had it between the backup and the end is not known: whoever held the last epoch may go on, and nobody else.
            row.guests = [Some((s.holder, s.epoch)), Some((NodeId(0), s.epoch))];
        }
        let unmade = s.chunks.iter().any(|c| c.number == ConfigNumber(0));
        let phase = if unmade { row.phase } else { Phase::Ready };
        (row.epoch, row.geometry, row.phase, row.clean) = (epoch, s.geometry, phase, false);
        row.generation = row.generation.max(s.generation);
        row.unsealed = row.unsealed.max(s.list.open);
        self.frozen.remove(&branch);
        self.mark(Key::Frozen(branch));
        self.mark(Key::Branch(branch));
        self.take_up_views(at, branch, &s);
        self.forget_named(branch);
        self.judge_branch(at, branch);
        self.note_unclosed(branch);
        if s.list.index.0 > 0 || !self.kept(branch).is_empty() {
            self.owe(branch);
        }
        self.changed_views(branch);
    }

    pub(super) fn note_unclosed(&mut self, branch: BranchId) {
        let row = &self.branches[&branch];
        if !self.is_named(branch) && row.unsealed < row.generation {
            self.index.unclosed.insert(branch);
        } else {
            self.index.unclosed.remove(&branch);
        }
    }

    fn epoch_above(&self, found: Epoch) -> Epoch {
        let fresh = self.first_epoch();
        // Lineages are used up: then it is far above at least.
        if fresh > found { fresh } else { Epoch(found.0.saturating_add(1 << 16)) }
    }

    /// Snapshots that were made, or deleted, since the backup. Of those made the names are lost.
    fn take_up_views(&mut self, at: u64, branch: BranchId, s: &Settled) {
        let known = self.recovery.as_ref().map_or(proto::ListIndex(0), |r| r.known_of(branch));
        if s.list.index <= known {
            return;
        }
        let all = (branch, Generation(0))..(branch, s.list.head);
        let deleted: Vec<Generation> =
            self.snapshots.range(all).map(|((_, g), _)| *g).filter(|g| !s.list.kept.contains(*g)).collect();
        for generation in deleted {
            self.remove_snapshot(branch, generation);
        }
        let (volume, open) = (self.branches[&branch].volume, self.branches[&branch].unsealed);
        let there = self.kept(branch);
        let made: Vec<Generation> = s.list.kept.iter().filter(|g| *g < open && !there.contains(*g)).collect();
        for generation in made {
            let key = (branch, generation);
            let name = self.free_snapshot_name(volume, key);
            let id = u128::from(at) << 80 | u128::from(branch.0) << 32 | u128::from(generation.0);
            let snapshot = Snapshot {
                volume,
                name: name.clone(),
                id,
                size: s.view_size,
                state: SnapshotState::Sealed,
                group: None,
                labels: std::collections::BTreeMap::new(),
                protect_until_ms: 0,
                created_ms: at,
                hidden: false,
                policy: None,
                sealed_in: Epoch::default(),
            };
            self.snapshots.insert(key, snapshot);
            self.index.snapshots.insert((volume, name), key);
            self.mark(Key::Snapshot(branch, generation));
        }
    }

    /// Of what was found only that stays which no configuration names.
    fn forget_named(&mut self, branch: BranchId) {
        let drives: Vec<DriveId> = self.found_of(branch).map(|(d, _)| d).collect();
        let mut changed = Vec::new();
        let chunks = &self.chunks[&branch];
        for drive in drives {
            let row = self.found.get_mut(&(branch, drive)).expect("listed above");
            let before = row.replicas.len();
            row.replicas.retain(|r| {
                let is_it =
                    |m: &proto::Member| m.place.drive == drive && m.place.incarnation == r.incarnation;
                !chunks.get(r.chunk).is_some_and(|c| c.members.iter().any(is_it))
            });
            if row.replicas.is_empty() {
                self.found.remove(&(branch, drive));
            } else if row.replicas.len() == before {
                continue;
            }
            changed.push(Key::Found(branch, drive));
        }
        changed.into_iter().for_each(|key| self.mark(key));
    }

    /// Nobody waits for it any more.
    fn apply_drive_lost(&mut self, at: u64, drive: DriveId) -> Decision {
        let named = |b: &FoundBranch| b.replicas.iter().any(|r| r.configuration.member(drive).is_some());
        let known = self.drives.contains_key(&drive) || self.found.values().any(named);
        let Some(r) = self.recovery.as_mut().filter(|_| known) else {
            return Err(AdminRefusal::NotFound { noun: Noun::Drive, name: drive.to_string() });
        };
        // It may have told already, and not what it ought to have: one that was rolled back is such.
        if !r.gone.insert(drive) {
            return Ok(AdminAnswer::Done);
        }
        self.mark(Key::Recovery);
        self.log(at, EventKind::DriveLost { drive });
        let frozen: Vec<BranchId> = self.frozen.keys().copied().collect();
        frozen.into_iter().for_each(|b| self.thaw(at, b));
        let unknown: BTreeSet<BranchId> = self.found.keys().map(|(b, _)| *b).collect();
        unknown.into_iter().for_each(|b| self.adopt_by_itself(at, b));
        Ok(AdminAnswer::Done)
    }

    /// A node that was added since the backup, under the id that its drives know.
    fn apply_node_return(
        &mut self,
        at: u64,
        id: NodeId,
        name: &str,
        (zone, address): (&str, &str),
        identity: u128,
        process: ProcessNumber,
    ) -> Decision {
        let cluster = self.head.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?.id;
        check_name(name)?;
        if self.nodes.contains_key(&id) || !self.was_node(id) {
            return Err(AdminRefusal::NotFound { noun: Noun::Node, name: id.to_string() });
        }
        let taken = self.index.node_names.contains_key(name);
        let name = if taken { format!("{name}-{id}") } else { name.to_owned() };
        check_name(&name)?;
        let node = Node {
            name: name.clone(),
            zone: zone.to_owned(),
            address: address.to_owned(),
            identity,
            process,
            down: Some((at, DownCause::Silent)),
            changes: 0,
            drain: false,
            added_ms: at,
            up_ms: at,
            falls: 0,
        };
        self.nodes.insert(id, node);
        self.index.node_names.insert(name.clone(), id);
        self.mark(Key::Node(id));
        self.touch(Touch::Nodes);
        self.log(at, EventKind::NodeAdded { node: id, name });
        Ok(AdminAnswer::NodeAdded { node: id, cluster })
    }
}
