//! The work of a session that serves: writes, flushes, watermarks, comparison and resync.

use crate::bounds::Bounds;
use crate::membership::Change;
use crate::values::{BLOCKS, BLOCKS_PER_EXTENT, EXTENTS, Marks, Set, Stamp, Value, blocks_of};
use crate::world::{Step, World};
use proto::Incarnation;
use replication::rules::compare::{Candidate, Verdict, judge};
use replication::rules::membership::{self as rules, Standing};

/// A write of the guest or of reconciliation, to one extent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Write {
    pub version: Stamp,
    pub extent: usize,
    pub values: [Option<Value>; BLOCKS_PER_EXTENT],
    pub acknowledged: Set,
}

impl Write {
    pub fn blocks(&self) -> impl Iterator<Item = (usize, Value)> {
        blocks_of(self.extent).zip(self.values).filter_map(|(block, value)| Some((block, value?)))
    }
}

/// A resync.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Attempt {
    pub target: usize,
    pub source: usize,
    /// The number of extents that have been fetched.
    pub fetched: usize,
    /// The blocks that the target has received directly.
    pub written: Set,
    pub is_source_uncompared: bool,
    /// The target has been mounted again since its promotion was proposed.
    pub is_remounted: bool,
}

impl Attempt {
    pub fn is_copied(self) -> bool {
        self.fetched == EXTENTS
    }
}

impl World {
    pub fn guest_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let may_write = self.budget.writes > 0
            && !self.session.is_undecided
            && self.session.window.len() < bounds.in_flight
            && self.intersection().len() >= bounds.min_in_sync()
            && rules::is_settled(
                self.standings(),
                self.session.in_sync.iter().map(|replica| self.standing(replica)),
            );
        if may_write {
            // The last block is like its neighbour until that has been written.
            let end = if self.observer.is_untouched(BLOCKS - 2) { BLOCKS - 1 } else { BLOCKS };
            for block in (Set::below(end) - self.blocks_in_flight()).iter() {
                steps.push(Step::Write { block });
                if !self.observer.is_untouched(block) {
                    steps.push(Step::Discard { block });
                }
            }
        }

        // The rest matters only to a later recovery.
        if !self.budget.can_interrupt() {
            return;
        }
        if self.session.marks.durable < self.session.marks.committed && self.can_flush() {
            steps.push(Step::Flush);
        }
        if !self.lacking_watermark().is_empty() {
            steps.push(Step::SendWatermarks);
        }

        for replica in (self.session.in_sync & self.up()).iter() {
            let image = &self.drives[replica].now;
            for extent in 0..EXTENTS {
                let version = image.versions[extent];
                let is_flushed = version != Stamp::ZERO && version <= image.marks.durable;
                if is_flushed && !image.has_data(extent) && !bounds.is_clone {
                    steps.push(Step::ForgetDiscard { replica, extent });
                }
            }
        }
    }

    pub fn due_serving_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        let session = &self.session;
        let sound = self.sound();
        let is_comparable = self.up().includes(sound) && self.have_all_writes(sound) && !session.is_undecided;
        if rules::awaits_comparison(self.standings()) && is_comparable {
            steps.push(Step::Compare);
        }

        let unaware = (session.in_sync & self.up()).filter(|replica| self.drives[replica].now.is_stale);
        steps.extend(unaware.iter().map(Step::AnnouncePromotion));

        // Only the next session's recovery can tell whether the replicas in doubt have lost anything.
        if session.in_sync.iter().any(|replica| self.drives[replica].in_doubt)
            && (sound & self.up()).is_empty()
        {
            steps.push(Step::EndSession);
        }

        if session.proposal.is_some() {
            return;
        }
        match session.attempt {
            Some(attempt) if attempt.is_copied() && self.can_flush() => steps.push(Step::ProposePromotion),
            Some(attempt) if !attempt.is_copied() && self.drives[attempt.source].is_up() => {
                steps.push(Step::Fetch)
            }
            Some(_) => {}
            None if self.is_baseline_due() => steps.push(Step::ProposeBaseline),
            None if (session.in_sync - self.metad.leaving).len() < u32::from(bounds.copies) => {
                self.due_resyncs(steps)
            }
            None => {}
        }
    }

    fn due_resyncs(&self, steps: &mut Vec<Step>) {
        let stale = (self.metad.members - self.session.in_sync) & self.up();
        let sources = self.readable().filter(|source| self.have_all_writes(Set::of(source)));
        for target in stale.filter(|target| !self.metad.is_unexamined(target)).iter() {
            steps.extend(sources.iter().map(|source| Step::BeginResync { target, source }));
        }
    }

    pub fn due_deliveries(&self, steps: &mut Vec<Step>) {
        for (index, write) in self.session.window.iter().enumerate() {
            let may_receive = |replica: usize| {
                let is_judged = self.is_serving() && self.session.in_sync.contains(replica);
                let is_allowed = !is_judged || rules::receives_writes(self.standing(replica));

                // The link and the store keep the order of the writes to one extent.
                let mut older =
                    self.session.window[..index].iter().filter(|older| older.extent == write.extent);
                is_allowed && older.all(|older| older.acknowledged.contains(replica))
            };
            for replica in ((self.recipients() - write.acknowledged) & self.up()).filter(may_receive).iter() {
                steps.push(Step::Deliver { write: index, replica });
                // Only a fault can make it matter which drive gets a write first.
                if !self.budget.can_interrupt() {
                    return;
                }
            }
        }
    }

    /// The replicas from which the guest may read.
    pub fn readable(&self) -> Set {
        if !self.is_serving() {
            return Set::EMPTY;
        }
        self.intersection().filter(|replica| rules::is_readable(self.standing(replica), self.standings()))
    }

    pub fn blocks_in_flight(&self) -> Set {
        self.session.window.iter().flat_map(Write::blocks).map(|(block, _)| block).collect()
    }

    fn recipients(&self) -> Set {
        self.session.in_sync | self.session.attempt.iter().map(|attempt| attempt.target).collect()
    }

    fn have_all_writes(&self, replicas: Set) -> bool {
        self.session.window.iter().all(|write| write.acknowledged.includes(replicas))
    }

    pub fn write(&mut self, block: usize, value: Value, bounds: &Bounds) {
        self.budget.writes -= 1;
        self.observer.write_sent(block, value.as_read(bounds.is_clone));

        let mut values = [None; BLOCKS_PER_EXTENT];
        values[block % BLOCKS_PER_EXTENT] = Some(value);
        self.send(block / BLOCKS_PER_EXTENT, values);
    }

    pub fn send(&mut self, extent: usize, values: [Option<Value>; BLOCKS_PER_EXTENT]) {
        let version = self.session.last.version().next().into();
        self.session.last = version;
        self.session.window.push(Write { version, extent, values, acknowledged: Set::EMPTY });
    }

    pub fn deliver(&mut self, index: usize, replica: usize) {
        let marks = self.watermarks_for(replica);
        let write = &mut self.session.window[index];
        write.acknowledged.insert(replica);
        self.drives[replica].journal(|image| {
            image.marks.raise(marks);
            for (block, value) in write.blocks() {
                image.values[block] = value;
                image.corrupt.remove(block);
            }
            image.versions[write.extent] = image.versions[write.extent].max(write.version);
        });

        if let Some(attempt) = &mut self.session.attempt
            && attempt.target == replica
        {
            attempt.written = attempt.written | write.blocks().map(|(block, _)| block).collect();
        }
    }

    /// Completes the writes that all recipients have acknowledged, and raises the committed watermark.
    pub fn complete_writes(&mut self, bounds: &Bounds) {
        let recipients = self.recipients();
        if !self.is_serving() {
            self.session.window.retain(|write| !write.acknowledged.includes(recipients));
            return;
        }

        let has_minimum = self.intersection().len() >= bounds.min_in_sync();
        let World { session, observer, .. } = self;
        for write in
            session.window.extract_if(.., |write| has_minimum && write.acknowledged.includes(recipients))
        {
            for (block, value) in write.blocks() {
                observer.write_completed(block, value.as_read(bounds.is_clone));
            }
        }
        let oldest = session.window.first();
        session.marks.committed =
            oldest.map_or(session.last, |write| write.version.version().previous().into());
    }

    /// Whether a flush can complete. The flushes of an in-sync replica in doubt do not count.
    fn can_flush(&self) -> bool {
        self.up().includes(self.required())
            && self.have_all_writes(self.required())
            && self.session.in_sync.iter().all(|replica| !self.drives[replica].in_doubt)
    }

    /// Flushes all required replicas. A power loss during the flush is like one before it that loses little.
    pub fn flush(&mut self) {
        for replica in self.required().iter() {
            self.send_watermarks(replica);
            self.drives[replica].flush();
        }
        self.session.marks.durable = self.session.marks.committed;
        self.observer.flush_completed();
    }

    /// The required replicas for which the session has a newer durable watermark.
    pub fn lacking_watermark(&self) -> Set {
        let is_behind =
            |replica: usize| self.drives[replica].now.marks.durable < self.watermarks_for(replica).durable;
        (self.required() & self.up()).filter(is_behind)
    }

    pub fn send_watermarks(&mut self, replica: usize) {
        let marks = self.watermarks_for(replica);
        self.drives[replica].journal(|image| image.marks.raise(marks));
    }

    /// Returns the watermarks that accompany every request to the replica.
    fn watermarks_for(&self, replica: usize) -> Marks {
        let mut marks = self.session.marks;
        let drive = Standing {
            is_responsive: true,
            in_doubt: self.session.in_sync.contains(replica) && self.drives[replica].in_doubt,
            uncompared: self.session.withheld.contains(replica),
            ..Standing::default()
        };
        if !rules::receives_durable_watermark(drive) {
            marks.durable = Stamp::ZERO;
        }
        marks
    }

    /// Stops withholding the durable watermark once there is nothing left to compare.
    pub fn release_watermarks(&mut self) {
        let in_sync = self.session.in_sync;
        let is_compared = in_sync.iter().all(|replica| !self.drives[replica].uncompared);
        if self.is_serving() && (is_compared || in_sync.len() == 1) {
            self.session.withheld = Set::EMPTY;
        }
    }

    /// Frees an extent that has only zeroes, and with it its version.
    pub fn forget_discard(&mut self, replica: usize, extent: usize) {
        self.drives[replica].journal(|image| {
            image.values[blocks_of(extent)].fill(Value::ABSENT);
            image.versions[extent] = Stamp::ZERO;
        });
    }

    pub fn compare(&mut self, bounds: &Bounds) {
        let sound = self.sound();
        sound.iter().for_each(|replica| self.send_watermarks(replica));
        let candidates = Vec::from_iter(sound.iter().map(|replica| Candidate {
            incarnation: Incarnation(replica as u64),
            is_compared: !self.drives[replica].uncompared,
            fingerprint: self.drives[replica].fingerprint(bounds.is_clone),
        }));

        let Verdict::Winner(hash) = judge(&candidates) else {
            self.session.is_undecided = true;
            return;
        };
        for (replica, candidate) in sound.iter().zip(&candidates) {
            if candidate.fingerprint.hash == hash {
                self.drives[replica].uncompared = false;
            } else {
                self.session.differing.insert(replica);
                if candidate.is_to_blame_for_losing() {
                    self.session.blamed.insert(replica);
                }
                self.abort_attempt();
            }
        }
    }

    pub fn begin_resync(&mut self, target: usize, source: usize) {
        let marks = self.watermarks_for(target);
        self.drives[target].journal(|image| {
            image.exists = true;
            image.is_stale = true;
            image.marks.raise(marks);
        });
        self.drives[target].is_unpromoted = false;

        // The writes that wait for `min_in_sync` reach the target through the source.
        self.session.window.iter_mut().for_each(|write| write.acknowledged.insert(target));
        let is_source_uncompared = self.drives[source].uncompared;
        let written = Set::EMPTY;
        self.session.attempt =
            Some(Attempt { target, source, fetched: 0, written, is_source_uncompared, is_remounted: false });
    }

    /// Copies the next extent. A block that no in-sync replica can read becomes a placeholder.
    pub fn fetch(&mut self) {
        let attempt = self.session.attempt.as_mut().expect("the step is listed only with an attempt");
        let Attempt { target, source, fetched: extent, written, .. } = *attempt;
        attempt.fetched += 1;

        let from = self.drives[source].now;
        let can_supply = |replica: usize, block: usize| {
            self.drives[replica].now.values[block] == from.values[block]
                && self.drives[replica].can_read(block)
        };
        let blocks = Set::from_iter(blocks_of(extent));
        let sources = self.readable() | Set::of(source);
        let bad = blocks.filter(|block| !sources.iter().any(|replica| can_supply(replica, block)));

        self.drives[target].journal(|image| {
            for block in (blocks - written).iter() {
                // A placeholder never replaces a block that has its checksum.
                if !bad.contains(block) {
                    image.corrupt.remove(block);
                } else if image.values[block] != from.values[block] {
                    image.corrupt.insert(block);
                }
                image.values[block] = from.values[block];
            }
            let own = if (blocks & written).is_empty() { Stamp::ZERO } else { image.versions[extent] };
            image.versions[extent] = from.versions[extent].max(own);
        });
    }

    pub fn propose_promotion(&mut self) {
        let target = self.session.attempt.expect("the step is listed only with an attempt").target;

        // The others get no request, and so no watermark, if they have already flushed all writes.
        if self.session.marks.durable < self.session.last {
            self.flush();
        } else {
            self.send_watermarks(target);
            self.drives[target].flush();
        }
        self.propose(Change::Promote(target));
    }

    /// Sends a promoted replica its configuration, which the drive flushes at once.
    pub fn announce_promotion(&mut self, replica: usize) {
        let marks = self.watermarks_for(replica);
        self.drives[replica].journal(|image| {
            image.is_stale = false;
            image.marks.raise(marks);
        });
        self.drives[replica].flush();
    }

    /// Ends the resync, unless Raft may still commit its promotion.
    pub fn abort_attempt(&mut self) {
        if !self.is_promoting() {
            self.session.attempt = None;
        }
    }
}
