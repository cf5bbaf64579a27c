//! Branches that the state does not know: taken up, as volumes, or given up.

use super::settle::{Settled, Wait};
use crate::admin::AdminAnswer;
use crate::chunks::Chunks;
use crate::event::EventKind;
use crate::model::{Branch, Class, Phase, Volume};
use crate::name::check_name;
use crate::refusal::{AdminRefusal, Noun};
use crate::rows::Key;
use crate::state::MetaState;
use crate::touch::Touch;
use proto::limits::COPIES_MAX;
use proto::{BranchId, Epoch, Generation, Level, Place, VolumeId};

type Decision = Result<AdminAnswer, AdminRefusal>;

/// What is taken up together: a branch, and below it those that its volume has left behind.
struct Line {
    /// The newest first.
    new: Vec<(BranchId, Settled)>,
    /// A volume that the state knows went back, and this is what it is now. Its branch of then.
    past: Option<(BranchId, Settled)>,
}

impl MetaState {
    pub(super) fn apply_adopt(&mut self, at: u64, branch: BranchId, name: Option<&String>) -> Decision {
        let line = self.line(branch)?;
        let recorded = &line.new[0].1.name;
        let name = name.unwrap_or(recorded).clone();
        check_name(&name)?;
        let past = line.past.as_ref().map(|(b, _)| self.branches[b].volume);
        let volume = past.filter(|v| self.volumes.get(v).is_some_and(|v| v.name == name));
        if volume.is_none() && self.index.names.contains_key(&name) {
            return Err(AdminRefusal::Exists { noun: Noun::Volume, name });
        }
        if volume.is_none() && line.past.is_some() {
            // Its parent stays frozen as long as a volume points there.
            let waits = "its volume went back to a snapshot, and this is what it is now".to_owned();
            return Err(AdminRefusal::Frozen { name, waits });
        }
        let volume = volume.unwrap_or_else(|| {
            self.head.last_volume += 1;
            VolumeId(self.head.last_volume)
        });
        self.volumes.insert(volume, Volume { name: name.clone(), branch, created_ms: at });
        self.index.names.insert(name.clone(), volume);
        self.mark(Key::Volume(volume));
        if let Some((old, settled)) = line.past {
            self.take_up(at, old, settled);
        }
        for (b, settled) in line.new.into_iter().rev() {
            self.insert_found(at, b, volume, settled);
        }
        self.log(at, EventKind::Adopted { name, branch });
        Ok(AdminAnswer::VolumeCreated { volume })
    }

    /// Everything that must be there for the branch, if it can be.
    fn line(&self, branch: BranchId) -> Result<Line, AdminRefusal> {
        let unknown = |b: BranchId| !self.branches.contains_key(&b) && self.found_of(b).next().is_some();
        if !unknown(branch) {
            return Err(AdminRefusal::NotFound { noun: Noun::Found, name: branch.to_string() });
        }
        let settled = |b: BranchId| {
            let refuse = |w: Wait| AdminRefusal::Frozen { name: b.to_string(), waits: self.in_words(&w) };
            self.settle(b).map_err(refuse)
        };
        if self.has_lost_its_name(branch) {
            let waits = self.in_words(&Wait::Past);
            return Err(AdminRefusal::Frozen { name: branch.to_string(), waits });
        }
        let mut new = vec![(branch, settled(branch)?)];
        loop {
            let parent = new.last().and_then(|(b, s)| s.parent.filter(|(p, _)| p < b));
            let Some((parent, _)) = parent else { return Ok(Line { new, past: None }) };
            if unknown(parent) {
                let s = settled(parent)?;
                if !self.has_lost_its_name(parent) {
                    return Err(AdminRefusal::AdoptFirst { name: s.name, branch: parent });
                }
                new.push((parent, s));
            } else if !self.branches.contains_key(&parent) {
                let untold = self.untold();
                if untold.is_empty() {
                    // It was deleted: nothing of it was read any more.
                    return Ok(Line { new, past: None });
                }
                let waits = self.in_words(&Wait::Drives(untold));
                return Err(AdminRefusal::Frozen { name: branch.to_string(), waits });
            } else if self.is_frozen(parent) && self.is_named(parent) && self.has_lost_its_name(parent) {
                return Ok(Line { new, past: Some((parent, settled(parent)?)) });
            } else {
                return self.not_while_frozen(parent).map(|()| Line { new, past: None });
            }
        }
    }

    fn insert_found(&mut self, at: u64, branch: BranchId, volume: VolumeId, s: Settled) {
        let copies = u8::try_from(s.copies).unwrap_or(COPIES_MAX);
        let class = Class::of_copies(copies.clamp(1, COPIES_MAX));
        let parent = s.parent.filter(|(p, _)| *p < branch);
        let (level, tied) = match parent {
            Some((p, g)) => self.tie_to(p, g, s.geometry.size),
            None => (None, false),
        };
        let row = Branch {
            volume,
            geometry: s.geometry,
            generation: Generation::FIRST,
            unsealed: Generation::FIRST,
            sealing: None,
            parent: level,
            tied,
            class,
            phase: Phase::Ready,
            placement: 1,
            placement_first: 0,
            epoch: Epoch(0),
            session: None,
            guests: [None; 2],
            handed_since: Epoch::default(),
            clean: false,
            loss_accepted: false,
            appointed: None,
            unwell_since: None,
            migrates: None,
            promised: None,
        };
        self.branches.insert(branch, row);
        self.chunks.insert(branch, Chunks::new(class.copies));
        self.index.branches.insert((volume, branch));
        if let Some(level) = level.filter(|_| tied) {
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
            self.owe(level.branch);
            self.changed_views(level.branch);
        }
        self.take_up(at, branch, s);
    }

    /// What it reads from. Whether the tie was cut is not known: then nothing is read there, and the tie does no harm.
    fn tie_to(&mut self, parent: BranchId, generation: Generation, size: u64) -> (Option<Level>, bool) {
        let Some(row) = self.branches.get_mut(&parent) else {
            return (Some(Level { branch: parent, generation, size }), false);
        };
        if row.generation <= generation {
            row.generation = Generation(generation.0 + 1);
        }
        // Only the backup knows a view's size: the parent may have been made smaller since. What it never had reads as zeroes.
        let most = size.min(u64::from(self.chunks[&parent].count()) * row.geometry.chunk_bytes());
        let restored = self.recovery.as_ref().map_or(0, |r| r.restored_ms);
        let known = self.snapshots.get(&(parent, generation)).filter(|s| s.created_ms < restored);
        let size = known.map_or(most, |s| s.size);
        self.mark(Key::Branch(parent));
        (Some(Level { branch: parent, generation, size }), true)
    }

    /// What it was made of, or its past was, and no drive has told of. It was deleted, or its nodes have yet to come: only an
    /// operator knows.
    pub(super) fn unseen_parent(&self, branch: BranchId) -> Option<BranchId> {
        let parent =
            |b: &BranchId| self.found_of(*b).find_map(|(_, f)| f.parent).map(|p| p.0).filter(|p| p < b);
        let line = std::iter::successors(parent(&branch), parent);
        line.take_while(|p| !self.branches.contains_key(p)).find(|p| self.found_of(*p).next().is_none())
    }

    /// Where nothing but the drives is left, whatever is whole is taken up, under its own name if that is free.
    pub(super) fn adopt_by_itself(&mut self, at: u64, branch: BranchId) {
        if !self.recovery.as_ref().is_some_and(|r| r.from_drives) {
            return;
        }
        let mut next = vec![branch];
        while let Some(b) = next.pop() {
            if self.unseen_parent(b).is_some() {
                continue;
            }
            let adopted = match self.apply_adopt(at, b, None) {
                Err(AdminRefusal::Exists { name, .. }) => {
                    self.apply_adopt(at, b, Some(&format!("{name}-{b}"))).is_ok()
                }
                other => other.is_ok(),
            };
            if adopted {
                next.extend(self.found_forks(b, None));
            }
        }
    }

    /// Replicas that are wanted no more: of a branch that is not known, or left over of one that is.
    pub(super) fn apply_discard(&mut self, at: u64, branch: BranchId) -> Decision {
        self.not_while_frozen(branch)?;
        let clones = self.found_clones(branch, None);
        if !clones.is_empty() {
            return Err(AdminRefusal::HasClones { name: branch.to_string(), clones });
        }
        let name = self.found_of(branch).next().map(|(_, f)| f.name.clone());
        let Some(name) = name else {
            return Err(AdminRefusal::NotFound { noun: Noun::Found, name: branch.to_string() });
        };
        self.discard_found(branch);
        self.log(at, EventKind::Discarded { name, branch });
        Ok(AdminAnswer::Done)
    }

    /// What drives have of it, and no configuration names, is erased.
    pub(crate) fn discard_found(&mut self, branch: BranchId) {
        let rows: Vec<_> = self.found_of(branch).map(|(d, f)| (d, f.clone())).collect();
        for (drive, f) in rows {
            let Some(node) = self.drives.get(&drive).map(|d| d.node) else { continue };
            for r in f.replicas {
                self.discard(branch, r.chunk, Place { node, drive, incarnation: r.incarnation });
            }
            self.found.remove(&(branch, drive));
            self.mark(Key::Found(branch, drive));
            self.touch(Touch::Garbage(drive));
        }
    }
}
