//! Blocks that are known to be bad: their bytes are not what the table says that was written there.
//!
//! Whoever reads a block compares it with the sum in the table: so a bit that flipped, a write that the drive lost and one that
//! it put elsewhere are found alike. What was found is listed here, and the branch's session is told, for it mends the block
//! from another replica (5.8): at once, and again, ever more rarely, until the block is good, overwritten or gone. A repair
//! changes no content: it is admitted only for a block in this list, if its bytes are those that the table speaks of.

use crate::event::{Effect, Notice};
use crate::format::page::Presence;
use crate::journal::overlay::What;
use crate::read::{Bytes, Seen};
use crate::space::table::{Px, is_bit};
use crate::store::{Disk, Phase, Store};
use proto::control::Damage;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BadBlock, BlockState, Reply, ReplyFrame, View};
use proto::{BranchId, Span, Time, Version};
use std::collections::{BTreeMap, BTreeSet};

/// Blocks remembered. Of more the next read, or the next round of the scrub, finds what is left.
const KNOWN_MAX: usize = 16_384;
/// Blocks that one frame names.
const TOLD_AT_ONCE: usize = 256;
/// Between the first two tries of a branch; doubled each time, up to the other one.
const AGAIN: Span = Span::secs(10);
const AGAIN_MAX: Span = Span::secs(3600);
/// After a repair that met something on its way to the extent.
const SOON: Span = Span::millis(50);

/// Whoever changes what a block is says so here: what is written over is not bad any more.
#[derive(Default)]
pub(crate) struct Rot {
    blocks: BTreeSet<(Px, u8)>,
}
impl Rot {
    pub fn len(&self) -> usize {
        self.blocks.len()
    }
    pub fn contains(&self, px: Px, block: u32) -> bool {
        self.blocks.contains(&(px, low(block)))
    }
    /// Something else is there now.
    pub fn over(&mut self, px: Px, block: u8) {
        if !self.blocks.is_empty() {
            self.blocks.remove(&(px, block));
        }
    }
    /// The extent is free.
    pub fn freed(&mut self, px: Px) {
        if !self.blocks.is_empty() {
            self.blocks.retain(|b| b.0 != px);
        }
    }
}

/// When a branch's session is told (again).
#[derive(Clone, Copy)]
struct Turn {
    at: Time,
    pause: Span,
    /// A session has come since it was told last.
    heard: bool,
}

#[derive(Default)]
pub(crate) struct Teller {
    turns: BTreeMap<BranchId, Turn>,
    /// To be told by themselves, not before.
    fresh: Vec<(Px, u8)>,
    fresh_at: Time,
    /// Since the drive was opened.
    pub found: u64,
    pub mended: u64,
}
impl Teller {
    fn soon(&mut self, block: (Px, u8), at: Time) {
        self.fresh_at = if self.fresh.is_empty() { at } else { self.fresh_at.min(at) };
        self.fresh.push(block);
    }
    fn deadline(&self) -> Time {
        let fresh = if self.fresh.is_empty() { Time::FAR } else { self.fresh_at };
        self.turns.values().map(|t| t.at).min().unwrap_or(Time::FAR).min(fresh)
    }
}

fn low(block: u32) -> u8 {
    u8::try_from(block).expect("16 blocks")
}

impl Disk {
    /// A view that sees this block: the head if it does. The head of a branch that has lost its volume is none: what is there
    /// differs from replica to replica.
    pub(crate) fn view_of(&self, px: Px, at: u32) -> Option<View> {
        let e = self.table.get(px);
        let block = u32::from(e.extent) * BLOCKS_PER_EXTENT + at;
        let b = self.records.branch_of(e.replica);
        let kept = b.kept.at_or_above(e.generation);
        let head = (b.record.list.named || b.record.list.index.0 == 0).then_some(View::Head);
        let mut views = head.into_iter().chain(kept.map(View::At));
        views.find(|view| self.look(e.replica, block, *view).px == px)
    }
    /// The bytes that were found to be bad are those that are to be there.
    fn is_still(&self, at: u32, seen: &Seen) -> bool {
        let Some(now) = self.look_at(seen.px, at) else { return false };
        let place = |b: &Bytes| if let Bytes::Drive { offset, .. } = b { Some(*offset) } else { None };
        now.sum == seen.sum && (now.state == BlockState::Bad || place(&now.bytes) == place(&seen.bytes))
    }
    /// What the table says that a block is has this sum.
    fn has_sum(&self, px: Px, at: u32, sum: proto::record::Sum) -> bool {
        self.look_at(px, at)
            .is_some_and(|b| b.sum == sum && matches!(b.state, BlockState::Data | BlockState::Bad))
    }
}

impl Store {
    /// A read has met a bad block of an extent.
    pub(crate) fn read_bad(&mut self, at: u32, seen: &Seen) {
        if !is_bit(seen.px) && self.disk().is_still(at, seen) {
            self.found_bad(seen.px, at);
        }
    }
    /// It is bad. Said once, as long as it is.
    pub(crate) fn found_bad(&mut self, px: Px, at: u32) {
        let now = self.now;
        let disk = self.disk.as_mut().expect("opened");
        let e = disk.table.get(px);
        let live = disk.records.is_live(e.replica);
        if !live || disk.rot.len() >= KNOWN_MAX || !disk.rot.blocks.insert((px, low(at))) {
            return;
        }
        let r = &disk.records.replica(e.replica).record;
        let (branch, chunk, block) = (r.branch, r.chunk, u32::from(e.extent) * BLOCKS_PER_EXTENT + at);
        self.teller.found += 1;
        self.teller.soon((px, low(at)), now);
        self.teller.turns.insert(branch, Turn { at: now + AGAIN, pause: AGAIN, heard: false });
        self.notice(Notice::BadBlock { branch, chunk, block });
    }
    /// What the journal's replay found to be bad.
    pub(crate) fn list_replayed(&mut self) {
        let disk = self.disk();
        let bad = |px: Px| disk.overlay.of(px).filter(|b| b.what == What::Bad).map(move |b| (px, b.block));
        let found: Vec<(Px, u8)> = disk.overlay.iter().flat_map(|(px, _)| bad(px)).collect();
        found.into_iter().for_each(|(px, block)| self.found_bad(px, u32::from(block)));
    }
    /// 5.8: is it still the block that failed? Nothing is on its way to its extent, and the bytes are those that are missing.
    pub(crate) fn may_mend(
        &mut self,
        px: Px,
        at: u32,
        sum: proto::record::Sum,
        failed: Version,
        quiet: bool,
    ) -> bool {
        let disk = self.disk();
        if !disk.rot.contains(px, at) {
            return false;
        }
        let ready = quiet && disk.version(px) == failed;
        let mends = ready && disk.has_sum(px, at, sum);
        if !ready {
            let soon = self.now + SOON;
            self.teller.soon((px, low(at)), soon);
        }
        mends
    }

    /// A session of the branch is here: it hears what is bad.
    pub(crate) fn session_came(&mut self, branch: BranchId) {
        if let Some(turn) = self.teller.turns.get_mut(&branch) {
            turn.heard = true;
            self.tell_all_bad(branch);
        }
    }

    pub(crate) fn rot_deadline(&self) -> Time {
        if matches!(self.phase, Phase::Open) { self.teller.deadline() } else { Time::FAR }
    }
    /// Tells sessions what it is time to tell.
    pub(crate) fn push_rot(&mut self) {
        if !matches!(self.phase, Phase::Open) || self.now < self.teller.deadline() {
            return;
        }
        if self.teller.fresh_at <= self.now {
            let mut fresh = std::mem::take(&mut self.teller.fresh);
            fresh.retain(|b| self.disk().rot.blocks.contains(b));
            self.tell_bad(&fresh);
        }
        let due: Vec<BranchId> =
            self.teller.turns.iter().filter(|(_, t)| t.at <= self.now).map(|(b, _)| *b).collect();
        for branch in due {
            let now = self.now;
            let turn = self.teller.turns.get_mut(&branch).expect("just listed");
            turn.pause = Span((turn.pause.0 * 2).min(AGAIN_MAX.0));
            (turn.at, turn.heard) = (now + turn.pause, false);
            self.tell_all_bad(branch);
        }
    }
    fn bad_of(&self, branch: BranchId) -> Vec<(Px, u8)> {
        let Disk { rot, table, records, .. } = self.disk();
        let is_its = |px: Px| {
            let n = table.get(px).replica;
            records.is_live(n) && records.replica(n).record.branch == branch
        };
        rot.blocks.iter().copied().filter(|b| is_its(b.0)).collect()
    }
    fn tell_all_bad(&mut self, branch: BranchId) {
        let blocks = self.bad_of(branch);
        if blocks.is_empty() {
            self.teller.turns.remove(&branch);
        }
        self.tell_bad(&blocks);
    }

    /// Each replica's in frames of their own, to every connection: whoever holds the branch's session knows it.
    fn tell_bad(&mut self, blocks: &[(Px, u8)]) {
        let mut replicas: BTreeMap<u32, Vec<BadBlock>> = BTreeMap::new();
        for &(px, at) in blocks {
            let disk = self.disk.as_mut().expect("opened");
            let (replica, generation) = (disk.table.get(px).replica, disk.table.get(px).generation);
            if !disk.records.is_live(replica) {
                continue;
            }
            let block = u32::from(disk.table.get(px).extent) * BLOCKS_PER_EXTENT + u32::from(at);
            match disk.view_of(px, u32::from(at)) {
                Some(view) => {
                    let version = disk.version(px);
                    replicas.entry(replica).or_default().push(BadBlock { block, view, generation, version });
                }
                // Nobody will ever read it.
                None if generation < disk.records.branch_of(replica).record.list.open => {
                    disk.rot.over(px, at)
                }
                None => {}
            }
        }
        let drive = self.drive();
        for (replica, blocks) in replicas {
            let r = &self.disk().records.replica(replica).record;
            let (branch, chunk, incarnation) = (r.branch, r.chunk, r.incarnation);
            for blocks in blocks.chunks(TOLD_AT_ONCE) {
                let reply = Reply::Bad { chunk, incarnation, blocks: blocks.to_vec() };
                self.effect(Effect::Broadcast { frame: ReplyFrame { token: 0, branch, drive, reply } });
            }
        }
    }

    /// What is bad here now, by branch.
    #[must_use]
    pub fn damage(&self) -> Vec<Damage> {
        let Some(disk) = self.disk.as_ref().filter(|d| d.rot.len() > 0) else { return Vec::new() };
        let mut counts: BTreeMap<BranchId, u32> = BTreeMap::new();
        for (px, _) in &disk.rot.blocks {
            let replica = disk.table.get(*px).replica;
            if disk.records.is_live(replica) {
                *counts.entry(disk.records.replica(replica).record.branch).or_default() += 1;
            }
        }
        let wanted = |branch| self.teller.turns.get(&branch).is_some_and(|t| !t.heard);
        let damage = |(branch, blocks)| Damage { branch, blocks, wanted: wanted(branch) };
        counts.into_iter().map(damage).collect()
    }

    /// Invariant: what is listed is there, in an extent that somebody owns. For tests.
    pub(crate) fn check_rot(&self) {
        let d = self.disk();
        for (px, at) in &d.rot.blocks {
            let there = d.overlay.get(*px, u32::from(*at)).map_or_else(
                || d.table.get(*px).states.get(u32::from(*at)) == Presence::Data,
                |b| matches!(b.what, What::Data | What::Bad),
            );
            assert!(there, "block {at} of extent {px} is listed as bad, and holds no bytes");
        }
    }
}
