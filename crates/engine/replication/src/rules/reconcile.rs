//! Picks the data that survives a crash or a power failure (`docs/internals/consistency.md#session-recovery`).
//!
//! An *extent* is 64 KiB of a chunk, and a *version* numbers the writes of a volume in order. All replicas have
//! acknowledged the writes up to the *committed watermark*, and have flushed those up to the *durable watermark*. A replica
//! is *in doubt* if its drive may have lost unflushed writes, and *sound* otherwise. It is *uncompared* from an unclean mount
//! until it has been compared with its peers.
//!
//! # Choosing the data
//!
//! The replicas can differ in the extents that one of them reports above the committed watermark, or above
//! the durable one if any replica is in doubt. We read each such extent from one replica after another, and
//! write it to all of them under a new version. Every block comes from the first replica that has it. Sound
//! replicas are read before those in doubt, and within each group the highest version comes first.
//!
//! A drive that ignores flushes can come back with old data. Suppose replica A has flushed up to version 90,
//! and the uncompared replica B has an older watermark and only version 70 in some extent. B may have lost
//! the later writes, so we do not copy that extent from B. We use B only for blocks that are corrupt on the
//! others.
//!
//! We treat an *unpromoted* replica in the same way: one that lost power before it had recorded the end of
//! its resync. If only that replica has a write, we roll the write back.
//!
//! # Unreadable blocks
//!
//! Suppose a block is bad on A, which kept power, and readable on B, which is in doubt. B may have lost the
//! last write to that block, which the guest saw acknowledged, so we do not copy from B. B is dropped and
//! resynced instead.
//!
//! The same holds if A is in doubt too, but a durable watermark covers its version of the extent and B has an older
//! one. B has then lost a flushed write. Without such a watermark, A's write may be an unflushed one, and B's block
//! undoes it. The session first waits for the block for a while, because a read error may pass.
//!
//! If two replicas have different versions of a block and neither can be read, they would differ once the
//! read error has passed, so one of them is dropped too. If all are in doubt, the session first waits for
//! the block for a while.

use proto::bugs::Bug;
use proto::message::BlockState;
use proto::{Generation, Version, Watermarks};

/// Returns the version up to which the replicas have the same writes, from the `watermarks` that their drives have
/// reported. Every extent with a newer version is rewritten.
pub fn identical_up_to(watermarks: impl Iterator<Item = Watermarks> + Clone, any_in_doubt: bool) -> Version {
    let certain = certain_watermarks(watermarks);
    // A drive in doubt may have lost writes that it had acknowledged, and then only the flushed ones are certain.
    if any_in_doubt { certain.durable } else { certain.committed }
}

/// Returns the watermarks with which a new session begins. A committed watermark is a statement about all replicas, so
/// the highest one holds. But a drive that has lost flushed writes has only those up to its own durable watermark.
pub fn certain_watermarks(watermarks: impl Iterator<Item = Watermarks> + Clone) -> Watermarks {
    Watermarks {
        committed: watermarks.clone().map(|reported| reported.committed).max().unwrap_or_default(),
        durable: watermarks.map(|reported| reported.durable).min().unwrap_or_default(),
    }
}

/// One replica's part of a fence report, for one extent.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Report {
    /// The replica's position in its chunk, below 8.
    pub slot: usize,
    /// The drive may have lost unflushed writes.
    pub in_doubt: bool,
    /// The replica may have lost even flushed writes.
    pub uncompared: bool,
    /// The drive's own record says that the replica is stale.
    pub unpromoted: bool,
    /// The durable watermark that the drive has stored.
    pub durable: Version,
    /// The version of the extent if it is above that watermark, and otherwise `ZERO`.
    pub version: Version,
}

/// The reports of all required replicas of a chunk, for one extent.
#[derive(Clone, Copy, Debug)]
pub struct Reports<'a>(pub &'a [Report]);

impl Reports<'_> {
    /// Whether replicas that are all uncompared report different versions of a recent write. The extent is then rewritten
    /// even after a clean detach, because no watermark would show the comparison which of them is right.
    pub fn is_disputed(self) -> bool {
        let versions = || self.0.iter().map(|report| report.version);
        self.0.iter().all(|report| report.uncompared)
            && versions().max() > Some(self.highest_durable())
            && versions().max() != versions().min()
    }

    /// Whether the replica may have lost the data of its resync. If that is true of all, none is worse than another.
    fn is_unpromoted(self, report: &Report) -> bool {
        // A drive that is not in doubt has lost nothing, and may be the only one with an acknowledged write.
        let may_lack_copy = |report: &Report| report.unpromoted && report.in_doubt;
        may_lack_copy(report) && !self.0.iter().all(may_lack_copy) && !Bug::TrustUnpromoted.fires()
    }

    /// The highest durable watermark that covers one of the replicas. All of those report the extents above it.
    fn highest_durable(self) -> Version {
        let covered = self.0.iter().filter(|report| !self.is_unpromoted(report));
        covered.map(|report| report.durable).max().unwrap_or_default()
    }

    /// Whether the replica may have lost flushed writes to the extent, and has none that the others lack.
    fn may_be_outdated(self, report: &Report) -> bool {
        if self.is_unpromoted(report) {
            return true;
        }

        // A watermark or a write that is as new as the flushed ones of the others shows that the drive has kept up.
        let durable = self.highest_durable();
        let is_behind = report.durable < durable && report.version <= durable;
        report.uncompared && is_behind && !Bug::ReconcileFromOutdated.fires()
    }

    fn source(self, report: &Report) -> Source {
        Source {
            slot: report.slot,
            is_sound: !report.in_doubt,
            // A write that a sound replica lacks was never acknowledged. If all are in doubt, a write that one of them
            // lacks was never flushed. A replica in doubt beside sound ones proves nothing.
            proves_absence: !report.in_doubt || !self.has_sound(),
            may_be_outdated: self.may_be_outdated(report),
            is_unpromoted: self.is_unpromoted(report),
            version: report.version,
            flushed_up_to: self.highest_durable(),
        }
    }

    fn has_sound(self) -> bool {
        self.0.iter().any(|report| !report.in_doubt)
    }
}

/// The contents of a block, whose data has the type `D`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content<D> {
    /// The block reads as zeroes.
    Zero,
    /// The block holds data.
    Data(D),
}

/// One block of a replica's response.
#[derive(Clone, Debug)]
pub struct Found<D> {
    /// The state that the replica reports.
    pub state: BlockState,
    /// `None` if the block is bad, or if a clone would read it from its parent.
    pub content: Option<Content<D>>,
    /// The generation and the version of the extent that holds the block.
    pub age: (Generation, Version),
    /// The block was written in the generation that is being rewritten.
    pub in_this_generation: bool,
}

/// How an extent goes on after a replica's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Read the [next replica](Reading::next_source), or rewrite the extent if there is none.
    Continue,
    /// An unreadable block keeps the replica in this slot from being made equal to the others. The extent is read again
    /// until that replica is dropped, or the block is readable.
    Unverifiable(usize),
    /// The replica in this slot differs in a block that no write can make equal. It must be dropped.
    Differs(usize),
    /// The replicas may differ in a block that none can read. All are in doubt, so each is as good as another. The extent
    /// is read again for a while, and then the replica in this slot is dropped.
    Unreadable(usize),
}

/// An extent of `BLOCKS` blocks that is being read from one replica after another.
#[derive(Clone, Debug)]
pub struct Reading<D, const BLOCKS: usize> {
    /// One bit for each slot that has been read.
    tried: u8,
    blocks: [Block<D>; BLOCKS],
}

impl<D, const BLOCKS: usize> Default for Reading<D, BLOCKS> {
    fn default() -> Self {
        Reading { tried: 0, blocks: [Block::UNREAD; BLOCKS] }
    }
}

impl<D, const BLOCKS: usize> Reading<D, BLOCKS> {
    /// Returns the slot of the replica to read next, or `None` if the extent can be rewritten.
    pub fn next_source(&self, reports: Reports) -> Option<usize> {
        // The best replica may lack blocks that another one has, because each may have missed different writes.
        if self.blocks.iter().all(|block| block.content.is_some()) {
            return None;
        }

        let versions = || self.untried(reports).map(|report| report.version);
        if Bug::ReconcileLowest.fires_if(|| versions().min() != versions().max()) {
            return self.untried(reports).min_by_key(|report| report.version).map(|report| report.slot);
        }

        let best = self.untried(reports).max_by_key(|report| {
            let current = !reports.may_be_outdated(report);
            // A sound replica has every acknowledged write. One in doubt may have a higher version and still lack some.
            let sound = !report.in_doubt;
            // An interrupted rewrite leaves equal versions. Only the watermark then shows which drive is behind.
            (current, sound, report.version, !report.uncompared, report.durable)
        });
        best.map(|report| report.slot)
    }

    /// Adds the `blocks` with which the replica of `report` has responded.
    pub fn record(
        &mut self,
        reports: Reports,
        report: &Report,
        blocks: impl Iterator<Item = Found<D>>,
    ) -> Outcome {
        self.tried |= 1 << report.slot;

        // This replica's version of the block could undo the write, and leaving the block alone could leave the replicas
        // different.
        if report.in_doubt && self.blocks.iter().any(Block::hides_acknowledged_write) {
            return Outcome::Unverifiable(report.slot);
        }

        let source = reports.source(report);
        for (block, found) in self.blocks.iter_mut().zip(blocks) {
            block.record(source, found);
        }

        // The replicas must not differ once the session serves.
        if self.blocks.iter().any(Block::cannot_be_undone) {
            return Outcome::Differs(report.slot);
        }

        // A replica that has not been read may still supply a missing block.
        if self.untried(reports).next().is_some() {
            return Outcome::Continue;
        }
        if let Some(slot) = self.blocks.iter().find_map(Block::outdated_replica) {
            return Outcome::Differs(slot);
        }
        // Left alone, the block would read differently from the replicas as soon as it is readable again.
        match self.blocks.iter().find_map(Block::diverged_replica) {
            None => Outcome::Continue,
            Some(slot) if reports.has_sound() => Outcome::Unverifiable(slot),
            Some(slot) => Outcome::Unreadable(slot),
        }
    }

    /// Whether the rewrite would undo an unreadable write on the word of a replica that may have lost it. The extent is
    /// then read again for a while.
    pub fn may_undo_unreadable_write(&self) -> bool {
        self.blocks.iter().any(|block| block.is_replacement_doubtful)
    }

    /// Returns the contents that are written to all replicas. A block with `None` is left as it is.
    pub fn into_contents(self) -> [Option<Content<D>>; BLOCKS] {
        self.blocks.map(Block::into_content)
    }

    fn untried<'a>(&self, reports: Reports<'a>) -> impl Iterator<Item = &'a Report> {
        reports.0.iter().filter(|report| self.tried & 1 << report.slot == 0)
    }
}

/// The findings for one block, from the replicas that have been read so far.
#[derive(Clone, Debug)]
struct Block<D> {
    /// The intact content in the generation being rewritten.
    content: Option<Content<D>>,
    /// The older content on a replica that provably never received the write.
    older: Option<Content<D>>,
    /// A replica has the block in this generation, but it is corrupt there.
    bad: bool,
    /// A replica that is not in doubt has the bad block, so its write may have been acknowledged.
    bad_on_sound: bool,
    /// The first replica that has the bad block, with the generation and version of its extent.
    first_bad: Option<(usize, (Generation, Version))>,
    /// The replica to drop if nothing can be written over the bad block, because it may differ from the
    /// others.
    diverged: Option<usize>,
    /// A replica that lacks a flushed write to the bad block's extent.
    lacks_flushed: Option<usize>,
    /// The bad block is replaced with another version, from a replica that is in doubt or may be outdated.
    is_replacement_doubtful: bool,
    /// The number of replicas that do not have the block in this generation.
    absent: u8,
    /// The number of replicas that have data for it in this generation, but may be outdated.
    outdated: u8,
    /// A replica without a record of its promotion has the block in this generation.
    on_unpromoted: bool,
}

/// How far the response of one replica can be trusted.
#[derive(Clone, Copy)]
struct Source {
    slot: usize,
    /// The replica is not in doubt, so it has every acknowledged write.
    is_sound: bool,
    /// A write that this replica lacks may be undone.
    proves_absence: bool,
    /// The replica may have lost flushed writes to the extent, so it only replaces bad blocks.
    may_be_outdated: bool,
    is_unpromoted: bool,
    /// The version of the extent in the replica's report.
    version: Version,
    /// All replicas have reported the writes up to this version as flushed.
    flushed_up_to: Version,
}

impl Source {
    /// Whether the replica, whose block has the version `found`, has lost the flushed write with the version `wanted`.
    fn has_lost(self, wanted: Version, found: Version) -> bool {
        // A discard may leave its version only in the report.
        let newest = self.version.max(found);
        self.may_be_outdated
            && wanted <= self.flushed_up_to
            && newest < wanted
            && !Bug::ReplaceFlushedWithOlder.fires()
    }
}

impl<D> Block<D> {
    const UNREAD: Block<D> = Block {
        content: None,
        older: None,
        bad: false,
        bad_on_sound: false,
        first_bad: None,
        diverged: None,
        lacks_flushed: None,
        is_replacement_doubtful: false,
        absent: 0,
        outdated: 0,
        on_unpromoted: false,
    };

    /// Adds one replica's copy. Replicas are read from the best to the worst, so the first content that is
    /// found stays.
    fn record(&mut self, source: Source, found: Found<D>) {
        if !found.in_this_generation {
            self.absent += 1;
        }

        if let Some((holder, bad_age)) = self.first_bad
            && found.age != bad_age
        {
            // Its block would silently replace flushed data that may be readable again in a moment.
            if source.has_lost(bad_age.1, found.age.1) {
                self.lacks_flushed.get_or_insert(source.slot);
                return;
            }

            let is_first_replacement =
                self.content.is_none() && self.older.is_none() && found.content.is_some();
            self.is_replacement_doubtful |=
                is_first_replacement && (!source.is_sound || source.may_be_outdated);

            // A replica that kept power has all acknowledged writes, so the other one can go. So can the holder of a
            // write that was never flushed, which leaves the block readable.
            let is_unflushed = source.proves_absence && !source.may_be_outdated && !found.in_this_generation;
            self.diverged.get_or_insert(if source.is_sound || is_unflushed { holder } else { source.slot });
        }

        // Data from an outdated replica would replace flushed writes. It is counted, but not used.
        if source.may_be_outdated && !self.bad {
            self.outdated += u8::from(found.in_this_generation && found.state == BlockState::Data);
            self.on_unpromoted |=
                source.is_unpromoted && found.in_this_generation && !Bug::KeepUnpromotedWrite.fires();
            return;
        }

        // The replica has no write to the block in this generation. Its content can undo the write of another
        // replica.
        if !found.in_this_generation {
            if source.proves_absence && self.older.is_none() {
                self.older = found.content;
            }
            return;
        }

        if found.state == BlockState::Bad {
            self.bad = true;
            self.bad_on_sound |= source.is_sound;
            self.first_bad.get_or_insert((source.slot, found.age));
            // The replicas that kept power were read first, and had no such write.
            if !source.proves_absence {
                self.diverged.get_or_insert(source.slot);
            }
        }
        if self.content.is_none() {
            self.content = found.content;
        }
    }

    /// Returns what is written to all replicas, or `None` if the block is left as it is.
    fn into_content(self) -> Option<Content<D>> {
        if self.content.is_some() {
            return self.content;
        }

        // An unacknowledged write with no intact copy is undone. Otherwise the replicas would differ forever.
        // A copy on an unpromoted replica does not count, because it may be data from before the resync.
        if self.bad || self.on_unpromoted {
            return self.older;
        }

        // A flushed discard leaves no trace on the replicas that have it. The rewrite gives the whole extent
        // a new version, so the next session would take the discarded data of an outdated replica for a
        // recent write.
        let outdated_are_outnumbered = self.outdated > 0 && self.outdated <= self.absent;
        if outdated_are_outnumbered && matches!(self.older, Some(Content::Zero)) {
            return self.older;
        }
        None
    }

    /// Whether the block may hold an acknowledged write that no replica read so far could supply.
    fn hides_acknowledged_write(&self) -> bool {
        self.bad_on_sound && self.content.is_none() && self.older.is_none()
    }

    /// Returns a replica that has lost a flushed write, if there is nothing to write over the block.
    fn outdated_replica(&self) -> Option<usize> {
        if self.content.is_some() || self.older.is_some() { None } else { self.lacks_flushed }
    }

    /// Returns the replica that may differ from the others, if there is nothing to write over the block.
    fn diverged_replica(&self) -> Option<usize> {
        if self.content.is_some() || self.older.is_some() { None } else { self.diverged }
    }

    /// Whether only an unpromoted replica has the block, and no write can undo that. In a clone, for example,
    /// no write makes a block read from the parent again.
    fn cannot_be_undone(&self) -> bool {
        self.on_unpromoted && self.content.is_none() && self.older.is_none()
    }
}
