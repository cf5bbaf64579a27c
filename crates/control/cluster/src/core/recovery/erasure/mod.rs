//! Decides when a replica that has left its chunk may be erased (`docs/internals/consistency.md#erasing-replicas`).
//!
//! A *chunk* is a piece of a *branch*, which is one line of a volume's history. The chunk's *configuration*
//! lists its replicas, each either in-sync or stale. A rebuild, a drain or a move that takes a replica out of
//! the configuration only queues it as *garbage*. Such a *removed* replica may still have the only intact
//! version of a block: the replicas that stay can have a bad sector that nothing has read yet, or a block
//! that a resync has copied as bad. [`Core::erasable`] is the only source of delete orders, and it lists a
//! replica of an existing branch only after a *round* of read-backs has *cleared* it.
//!
//! In a *read-back*, an in-sync replica reads all its blocks, and repairs the bad ones from the *donors*: the
//! chunk's other replicas, including the removed ones. A removed replica that may have a block which is still
//! bad is *kept* (`kept.rs`), and the round is repeated later. Chunks with lost blocks get rounds too,
//! because a stale replica may have the block, or a read error may have passed.
//!
//! A removed replica on a drive that is down gets a round as well. It cannot be erased, but an administrator
//! may want to remove the drive, which loses the replica just the same.
//!
//! The metad leader calls [`Core::maintain_erasure`] in its maintenance after events, and
//! [`Core::read_back_reported`] when a node sends results. All state here is volatile. A new leader has
//! cleared nothing, and so reads the replicas again.

mod kept;
#[cfg(test)]
mod tests;

pub(super) use kept::give_up;

use crate::core::branches::chunks::Cursor;
use crate::core::leader::Core;
use crate::core::recovery::damage::in_chunk;
use crate::state::MetaState;
use proto::compat::FeatureLevel;
use proto::control::damage::BadRun;
use proto::control::read_back::{
    ReadBackOrder, ReadBackPurpose, ReadBackResult, is_erasable_unread, may_read_back,
};
use proto::control::{DriveStatus, StoredReplica, WatchUpdate};
use proto::{BranchId, ChunkIndex, Configuration, DriveId, LogIndex, ReplicaLocation, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The shortest interval between two passes over the removed replicas.
const PASS_INTERVAL: Span = Span::millis(200);
/// The most removed replicas, and the most chunks with lost blocks, that one pass examines.
const CHUNKS_PER_PASS: usize = 1024;
/// The most read-backs that one drive has been ordered and has not finished.
const ORDERS_PER_DRIVE: usize = 256;
/// The interval at which an order without a result is repeated.
const RESEND_INTERVAL: Span = Span::secs(5);
/// The bounds of the delay after a round that has left bad blocks.
const RETRY_MIN: Span = Span::secs(1);
const RETRY_MAX: Span = Span::secs(3600);
/// While a stale or removed replica serves, the delay is this fraction of the time for which the blocks have been
/// bad. Read errors that last for a minute then delay the repair by seconds, and a dead sector is rarely read again.
const RETRY_AGE_DIVISOR: u64 = 8;
/// A chunk without a stale or removed replica gets this many rounds, with a delay that doubles each time. Further reads
/// of a bad sector would only raise the drive's error count, so they are left to the scrub.
const ROUNDS_WITHOUT_DONOR: u32 = 10;
/// Below the level of read-backs, a round waits this long for heartbeats that show the blocks which were copied as bad.
const HEARTBEAT_WAIT: Span = Span::secs(2);
/// For this long after a read-back has found a chunk intact, its lost region is withdrawn.
const HEALED_LIFETIME: Span = Span::secs(5);

type ChunkKey = (BranchId, ChunkIndex);
/// The drives that serve, with their latest reports.
type Serving<'a> = BTreeMap<DriveId, &'a DriveStatus>;

/// The read-backs that decide about one chunk.
#[derive(Debug)]
struct Round {
    /// The log index at which the round began. Orders and results carry it, so it identifies the round.
    index: LogIndex,
    /// The in-sync replicas whose results are missing.
    readers: Vec<ReplicaLocation>,
    /// All replicas of the chunk, in the order in which they are asked for a bad block.
    donors: Vec<ReplicaLocation>,
    /// The removed replicas among them.
    removed: Vec<RemovedReplica>,
    /// Whether every result so far has found all blocks readable.
    is_intact: bool,
    /// The size of the largest replica that was read, in bytes.
    bytes: u64,
    began_at: Time,
    /// When the orders that have no result are sent next.
    send_at: Time,
    circumstances: Circumstances,
}

/// A removed replica about which a round decides.
#[derive(Debug)]
struct RemovedReplica {
    location: ReplicaLocation,
    /// Whether it may have a block that is still bad on one of the readers.
    is_needed: bool,
}

/// The facts on which the outcome of a round depends. If they change, the next round need not wait for its backoff.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Circumstances {
    /// The chunk's replicas whose drives serve.
    reachable: Vec<ReplicaLocation>,
    /// The recorded losses of the chunk.
    lost: Vec<BadRun>,
}

impl Circumstances {
    fn of(state: &MetaState, serving: &Serving, key: ChunkKey, donors: &[ReplicaLocation]) -> Circumstances {
        let (branch, chunk) = key;
        let reachable = donors.iter().copied().filter(|donor| serving.contains_key(&donor.drive)).collect();
        let lost_runs = in_chunk(state.lost_runs(branch), chunk);
        let lost_regions = in_chunk(state.lost_regions(branch), chunk);
        Circumstances { reachable, lost: [lost_runs, lost_regions].concat() }
    }

    /// Returns whether a stale or removed replica is reachable.
    fn has_donor(&self, config: &Configuration) -> bool {
        let is_in_sync = |location| config.in_sync().any(|member| member.location == location);
        self.reachable.iter().any(|location| !is_in_sync(*location))
    }
}

/// A chunk whose last round has left bad blocks.
#[derive(Debug)]
struct Retry {
    /// The end of the first round under these circumstances, and of the last one.
    first_ended_at: Time,
    ended_at: Time,
    /// The number of rounds under these circumstances.
    rounds: u32,
    circumstances: Circumstances,
}

impl Retry {
    /// Returns whether the next round may begin. `has_donor` says whether a stale or removed replica is
    /// reachable.
    fn is_due(&self, now: Time, circumstances: &Circumstances, has_donor: bool) -> bool {
        let waited = now.since(self.ended_at);
        if *circumstances != self.circumstances {
            return waited >= RETRY_MIN;
        }
        if has_donor {
            let age = self.ended_at.since(self.first_ended_at);
            return waited >= Span(age.0 / RETRY_AGE_DIVISOR).clamp(RETRY_MIN, RETRY_MAX);
        }
        self.rounds < ROUNDS_WITHOUT_DONOR && waited >= Span(RETRY_MIN.0 << (self.rounds - 1))
    }
}

/// The leader's knowledge about removed replicas.
#[derive(Debug, Default)]
pub(crate) struct Erasure {
    rounds: BTreeMap<ChunkKey, Round>,
    retries: BTreeMap<ChunkKey, Retry>,
    /// The removed replicas that may be erased. A drive loses its entry when it stops serving, so that its replicas are
    /// not erased weeks after the read-back.
    cleared: BTreeMap<DriveId, BTreeSet<StoredReplica>>,
    /// The removed replicas that a round has not needed, on drives that do not serve. Such a drive may be removed. If it
    /// returns instead, it loses its entry, and its replicas get another round before they are erased.
    dispensable: BTreeMap<DriveId, BTreeSet<StoredReplica>>,
    /// The removed replicas that a round has needed, each with its estimated size in bytes.
    kept: BTreeMap<DriveId, BTreeMap<StoredReplica, u64>>,
    /// When a read-back last found each chunk with a lost region intact.
    healed: BTreeMap<ChunkKey, Time>,
    /// The last removed replica of each drive, and the last chunk with lost blocks, that an unfinished scan has examined.
    scanned: BTreeMap<DriveId, StoredReplica>,
    scanned_damage: Option<ChunkKey>,
    next_pass: Time,
}

impl Erasure {
    /// Returns the time of the next pass if one is needed soon. Otherwise the heartbeats cause the passes.
    pub(crate) fn next_wake(&self) -> Time {
        if self.rounds.is_empty() { Time::NEVER } else { self.next_pass }
    }

    /// Returns whether a read-back has just found every block of the chunk intact.
    pub(super) fn is_healed(&self, branch: BranchId, chunk: ChunkIndex) -> bool {
        self.healed.contains_key(&(branch, chunk))
    }
}

/// The facts that all chunks of one pass share.
struct Pass<'a> {
    serving: Serving<'a>,
    garbage_drives: BTreeSet<DriveId>,
    /// The number of unfinished read-backs of each drive.
    orders: BTreeMap<DriveId, usize>,
    cursor: Cursor,
}

impl Core {
    /// Returns up to `max` replicas that the drive may erase now.
    pub(crate) fn erasable(&self, state: &MetaState, drive: DriveId, max: usize) -> Vec<StoredReplica> {
        let mut cursor = Cursor::default();
        let may_erase = |replica: &StoredReplica| {
            // A clearance outlasts the deletion until the next pass, so it may name a replica that is gone.
            if !state.is_in_garbage(drive, replica) {
                return false;
            }
            // A read-back shows that the other replicas can read their blocks, but not that they have every flushed write.
            if state.may_prove_loss(drive, replica) {
                return false;
            }
            // The source of a moved only copy stays until its successor has stored which snapshots exist. If
            // the metadata were lost before that, no drive would know the snapshots, and their blocks would
            // be freed.
            !state.awaits_successor(&mut cursor, replica)
        };
        let cleared = self.erasure.cleared.get(&drive).into_iter().flatten().copied().filter(may_erase);

        // A branch that has been erased needs none of its replicas, so those get no round.
        cleared.chain(state.garbage_of_erased_branches(drive)).take(max).collect()
    }

    /// Begins the rounds that are due, and repeats the orders that have no result.
    pub(crate) fn maintain_erasure(&mut self, state: &MetaState) {
        if self.now < self.erasure.next_pass {
            return;
        }
        let garbage_drives = state.garbage_drives();
        let mut erasure = std::mem::take(&mut self.erasure);
        if !garbage_drives.is_empty() || !state.damage().is_empty() || !erasure.rounds.is_empty() {
            erasure.next_pass = self.now + PASS_INTERVAL;
        }

        let serving = self.serving_drives(state).filter(|status| !state.drive_down(status.drive));
        let serving = Serving::from_iter(serving.map(|status| (status.drive, status)));
        let mut pass = Pass { serving, garbage_drives, orders: BTreeMap::new(), cursor: Cursor::default() };
        erasure.forget_obsolete(self.now, state, &mut pass);
        let cleared_before = erasure.cleared_counts();

        let mut chunks = erasure.scan_garbage(state, &mut pass);
        chunks.extend(erasure.scan_damage(state));
        for key in chunks {
            erasure.begin_round_if_due(self.now, state, &mut pass, key);
        }

        // Nodes know read-backs only from this feature level on.
        let orders = if state.level() >= FeatureLevel::V0_4 {
            erasure.take_due_orders(self.now)
        } else {
            erasure.conclude_from_heartbeats(self.now, state, &pass.serving);
            BTreeMap::new()
        };

        self.erasure = erasure;
        self.hasten_deletes(&cleared_before);
        for (drive, orders) in orders {
            self.notify(state.drives()[&drive].node, WatchUpdate::ReadBack { drive, orders });
        }
    }

    /// Handles a drive's results.
    pub(crate) fn read_back_reported(
        &mut self,
        state: &MetaState,
        drive: DriveId,
        results: &[ReadBackResult],
    ) {
        let cleared_before = self.erasure.cleared_counts();
        for result in results {
            if result.purpose == ReadBackPurpose::Erasure {
                self.erasure.add_result(self.now, state, drive, result);
            } else {
                self.rescue_read_back_reported(drive, result);
            }
        }
        self.hasten_deletes(&cleared_before);
    }

    /// Makes a delete order due for each drive that has more cleared replicas than it had `before`.
    fn hasten_deletes(&mut self, before: &BTreeMap<DriveId, usize>) {
        for (drive, count) in self.erasure.cleared_counts() {
            if count > before.get(&drive).copied().unwrap_or(0) {
                self.watch.hasten_delete(drive);
            }
        }
    }
}

impl Erasure {
    fn cleared_counts(&self) -> BTreeMap<DriveId, usize> {
        self.cleared.iter().map(|(drive, replicas)| (*drive, replicas.len())).collect()
    }

    fn is_cleared(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        self.cleared.get(&drive).is_some_and(|replicas| replicas.contains(replica))
    }

    fn is_dispensable(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        self.dispensable.get(&drive).is_some_and(|replicas| replicas.contains(replica))
    }

    /// Records that the chunk does not need a removed replica.
    ///
    /// Only a drive that serves may erase it. Any other drive might return weeks after the read-back, when
    /// the replicas that stay may have new bad blocks.
    fn release(&mut self, drive: DriveId, replica: StoredReplica, is_serving: bool) {
        let released = if is_serving { &mut self.cleared } else { &mut self.dispensable };
        released.entry(drive).or_default().insert(replica);
        if let Some(kept) = self.kept.get_mut(&drive) {
            kept.remove(&replica);
        }
    }

    /// Records that the chunk may need a removed replica of about `bytes` bytes.
    ///
    /// This withdraws an earlier clearance. The erasure can be delayed, for example by a lost order, and the replicas that
    /// stay may have got a bad block meanwhile.
    fn keep(&mut self, drive: DriveId, replica: StoredReplica, bytes: u64) {
        if let Some(dispensable) = self.dispensable.get_mut(&drive) {
            dispensable.remove(&replica);
        }
        if let Some(cleared) = self.cleared.get_mut(&drive) {
            cleared.remove(&replica);
        }

        let known = self.kept.entry(drive).or_default().entry(replica).or_default();
        *known = bytes.max(*known);
    }

    /// Forgets the replicas that are gone and the rounds that cannot end, and counts the orders of the other rounds.
    fn forget_obsolete(&mut self, now: Time, state: &MetaState, pass: &mut Pass) {
        self.forget_obsolete_verdicts(state, pass);
        self.scanned.retain(|drive, _| pass.garbage_drives.contains(drive));
        self.healed.retain(|_, at| now.since(*at) < HEALED_LIFETIME);

        self.abandon_obsolete_rounds(state, pass);
        for reader in self.rounds.values().flat_map(|round| &round.readers) {
            *pass.orders.entry(reader.drive).or_default() += 1;
        }

        self.forget_obsolete_retries(state, &pass.serving);
    }

    fn forget_obsolete_verdicts(&mut self, state: &MetaState, pass: &Pass) {
        let Pass { serving, garbage_drives, .. } = pass;
        self.cleared.retain(|drive, replicas| {
            // A replica that proves a loss may be given up weeks later, and then needs a new read-back.
            replicas.retain(|replica| {
                state.is_in_garbage(*drive, replica) && !state.proves_loss(*drive, replica)
            });
            serving.contains_key(drive) && !replicas.is_empty()
        });
        // A drive that does not serve erases nothing, so its entries end only with its return or its removal.
        self.dispensable.retain(|drive, _| garbage_drives.contains(drive) && !serving.contains_key(drive));
        self.kept.retain(|drive, replicas| {
            replicas.retain(|replica, _| state.is_protected(*drive, replica));
            !replicas.is_empty()
        });
    }

    /// Abandons each round that waits for a reader which is unreachable or no longer in-sync.
    fn abandon_obsolete_rounds(&mut self, state: &MetaState, pass: &mut Pass) {
        let Pass { serving, cursor, .. } = pass;
        self.rounds.retain(|&(branch, chunk), round| {
            let Some(config) = cursor.get(state, branch, chunk) else { return false };
            // A replica that has left the in-sync set says nothing about those that stay.
            round.readers.iter().all(|reader| {
                serving.contains_key(&reader.drive)
                    && config.in_sync().any(|member| member.location == *reader)
            })
        });
    }

    /// Forgets the backoff of each chunk that has neither a kept replica nor a known bad block.
    fn forget_obsolete_retries(&mut self, state: &MetaState, serving: &Serving) {
        let kept = &self.kept;
        self.retries.retain(|&(branch, chunk), _| {
            let has_kept =
                kept.values().any(|replicas| replicas.range(of_chunk(branch, chunk)).next().is_some());
            let is_reported = serving.values().any(|status| reports_damage(status, (branch, chunk)));
            state.chunks(branch).is_some() && (has_kept || is_reported || state.has_own_loss(branch, chunk))
        });
    }

    /// Examines the next removed replicas of each drive. Releases those that need no round, and returns the
    /// chunks of the others.
    fn scan_garbage(&mut self, state: &MetaState, pass: &mut Pass) -> BTreeSet<ChunkKey> {
        // Each drive gets an equal part of the pass, and continues where the previous pass has stopped.
        let drives = Vec::from_iter(pass.garbage_drives.iter().copied());
        let limit = (CHUNKS_PER_PASS / drives.len().max(1)).max(1);
        let mut chunks = BTreeSet::new();
        for drive in drives {
            let after = self.scanned.remove(&drive);
            let replicas = Vec::from_iter(state.garbage_of_existing_branches(drive, after).take(limit));
            if replicas.len() == limit {
                self.scanned.insert(drive, replicas[limit - 1]);
            }

            for replica in replicas {
                // The configurations of a frozen branch may be outdated, and name replicas that no longer exist.
                if state.is_frozen(replica.branch) {
                    continue;
                }
                if self.is_cleared(drive, &replica) || self.is_dispensable(drive, &replica) {
                    continue;
                }
                // It stays until an administrator gives it up, whatever a round finds.
                if state.proves_loss(drive, &replica) {
                    continue;
                }

                // A chunk has configuration number 0 until its replicas have been created.
                let config = pass.cursor.get(state, replica.branch, replica.chunk);
                let is_created = config.is_some_and(|config| config.number.0 != 0);
                if is_erasable_unread(is_created, state.is_given_up(drive, &replica)) {
                    self.release(drive, replica, pass.serving.contains_key(&drive));
                } else {
                    chunks.insert((replica.branch, replica.chunk));
                }
            }
        }
        chunks
    }

    /// Returns the next chunks that have lost blocks, or in which an earlier round has left bad ones.
    fn scan_damage(&mut self, state: &MetaState) -> Vec<ChunkKey> {
        let after = self.scanned_damage.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut chunks = BTreeSet::from_iter(self.retries.keys().copied());
        for (&branch, damage) in state.damage() {
            let own = damage.runs.iter().chain(&damage.regions).filter(|run| run.from != BadRun::INHERITED);
            chunks.extend(own.map(|run| (branch, run.chunk)));
        }

        let next = Vec::from_iter(chunks.range((after, Bound::Unbounded)).copied().take(CHUNKS_PER_PASS));
        if next.len() == CHUNKS_PER_PASS {
            self.scanned_damage = next.last().copied();
        }
        next
    }

    fn begin_round_if_due(&mut self, now: Time, state: &MetaState, pass: &mut Pass, key: ChunkKey) {
        let (branch, chunk) = key;
        if self.rounds.contains_key(&key) {
            return;
        }
        // After a metadata restore, a replica that the configuration calls in-sync may be outdated or gone.
        if state.is_frozen(branch) {
            return;
        }
        let Some(config) = pass.cursor.get(state, branch, chunk) else { return };

        let readers = self.choose_readers(state, pass, key, &config);
        if readers.iter().any(|reader| pass.orders.get(&reader.drive) >= Some(&ORDERS_PER_DRIVE)) {
            return;
        }

        let removed = Vec::from_iter(
            pass.garbage_drives.iter().flat_map(|drive| state.removed_replicas(*drive, branch, chunk)),
        );
        if readers.is_empty() {
            // The removed replicas may be all that is left of the chunk. A short absence is not worth a warning.
            if config.in_sync().all(|member| state.drive_down(member.location.drive)) {
                for location in removed {
                    self.keep(location.drive, stored(key, location), 0);
                }
            }
            return;
        }

        let donors = donors_in_order(&config, &removed);
        let circumstances = Circumstances::of(state, &pass.serving, key, &donors);
        if let Some(retry) = self.retries.get(&key)
            && !retry.is_due(now, &circumstances, circumstances.has_donor(&config))
        {
            return;
        }

        for reader in &readers {
            *pass.orders.entry(reader.drive).or_default() += 1;
        }
        let round = Round {
            index: state.applied(),
            readers,
            donors,
            removed: removed
                .into_iter()
                .map(|location| RemovedReplica { location, is_needed: false })
                .collect(),
            is_intact: true,
            bytes: 0,
            began_at: now,
            send_at: now,
            circumstances,
        };
        self.rounds.insert(key, round);
    }

    /// Chooses the in-sync replicas that a round reads. The result is empty if each of them is down or in doubt.
    fn choose_readers(
        &self,
        state: &MetaState,
        pass: &Pass,
        key: ChunkKey,
        config: &Configuration,
    ) -> Vec<ReplicaLocation> {
        let in_sync = config.in_sync().map(|member| member.location);
        let is_eligible =
            |status: &&DriveStatus| may_read_back(status.in_doubt.binary_search(&key.0).is_ok());
        let candidates =
            in_sync.filter(|location| pass.serving.get(&location.drive).is_some_and(is_eligible));
        let candidates = Vec::from_iter(candidates);

        // If bad blocks are known, all replicas are repaired while the donors still exist.
        let is_reported =
            candidates.iter().any(|location| reports_damage(pass.serving[&location.drive], key));
        if is_reported || state.has_own_loss(key.0, key.1) || self.retries.contains_key(&key) {
            return candidates;
        }

        // One intact replica is proof enough. A replica that has not been compared with the others since an
        // unclean mount may have lost writes without knowing it, so it comes last. Among the others, the one
        // that was placed last (with the highest incarnation) is the target of the move or rebuild, and
        // nothing has read its data yet.
        let rank = |location: &ReplicaLocation| {
            let is_compared = pass.serving[&location.drive].uncompared.binary_search(&key.0).is_err();
            (is_compared, location.incarnation)
        };
        candidates.into_iter().max_by_key(rank).into_iter().collect()
    }

    /// Returns the orders that are new, or that have been without a result for long, and notes them as sent.
    fn take_due_orders(&mut self, now: Time) -> BTreeMap<DriveId, Vec<ReadBackOrder>> {
        let mut orders: BTreeMap<DriveId, Vec<ReadBackOrder>> = BTreeMap::new();
        for (key, round) in self.rounds.iter_mut().filter(|(_, round)| round.send_at <= now) {
            round.send_at = now + RESEND_INTERVAL;
            for reader in &round.readers {
                let donors = round.donors.iter().copied().filter(|donor| donor != reader).collect();
                let order = ReadBackOrder {
                    replica: stored(*key, *reader),
                    index: round.index,
                    donors,
                    purpose: ReadBackPurpose::Erasure,
                };
                orders.entry(reader.drive).or_default().push(order);
            }
        }
        orders
    }

    /// Adds the result of one reader to its round, and ends the round if it was the last one.
    fn add_result(&mut self, now: Time, state: &MetaState, drive: DriveId, result: &ReadBackResult) {
        let StoredReplica { branch, chunk, incarnation } = result.replica;
        let key = (branch, chunk);
        let Some(round) = self.rounds.get_mut(&key) else { return };

        // The result of an earlier order describes a time when other replicas had been removed.
        if round.index != result.index {
            return;
        }
        // A repeated order can produce a second result, which finds its sender no longer among the readers.
        let is_sender = |reader: &ReplicaLocation| (reader.drive, reader.incarnation) == (drive, incarnation);
        let Some(position) = round.readers.iter().position(is_sender) else { return };

        round.readers.remove(position);
        round.is_intact &= result.is_intact;
        round.bytes = round.bytes.max(result.bytes);

        // A removed replica is unneeded only if every reader says so. A donor that did not respond, or that
        // could not read a block, is missing from `unneeded`: it may have the only intact version.
        for removed in &mut round.removed {
            if !result.unneeded.contains(&removed.location.incarnation) {
                removed.is_needed = true;
            }
        }
        if result.is_intact && !in_chunk(state.lost_regions(branch), chunk).is_empty() {
            self.healed.insert(key, now);
        }
        if round.readers.is_empty() {
            self.end_round(now, key);
        }
    }

    /// Ends the rounds without read-backs, which the nodes of feature level 14 do not know. The heartbeats show only the
    /// bad blocks that something has read, but those include all that a resync has copied as bad.
    fn conclude_from_heartbeats(&mut self, now: Time, state: &MetaState, serving: &Serving) {
        let due = self.rounds.iter().filter(|(_, round)| now.since(round.began_at) >= HEARTBEAT_WAIT);
        for key in Vec::from_iter(due.map(|(key, _)| *key)) {
            let round = self.rounds.get_mut(&key).expect("the round was just listed");
            let is_reported = round.readers.iter().any(|reader| reports_damage(serving[&reader.drive], key));
            round.is_intact = !is_reported && !state.has_own_loss(key.0, key.1);
            for removed in &mut round.removed {
                removed.is_needed = !round.is_intact;
            }
            self.end_round(now, key);
        }
    }

    /// Keeps or releases each removed replica of the round, and schedules another round if bad blocks may
    /// remain.
    fn end_round(&mut self, now: Time, key: ChunkKey) {
        let round = self.rounds.remove(&key).expect("the caller has looked it up");
        for RemovedReplica { location, is_needed } in round.removed {
            if is_needed {
                self.keep(location.drive, stored(key, location), round.bytes);
            } else {
                let is_serving = round.circumstances.reachable.contains(&location);
                self.release(location.drive, stored(key, location), is_serving);
            }
        }

        // The record of a loss outlasts the repair by a heartbeat, and would start the next round at once.
        let earlier = self.retries.remove(&key).filter(|retry| retry.circumstances == round.circumstances);
        if !round.is_intact || !round.circumstances.lost.is_empty() {
            let retry = Retry {
                first_ended_at: earlier.as_ref().map_or(now, |retry| retry.first_ended_at),
                ended_at: now,
                rounds: earlier.map_or(0, |retry| retry.rounds).saturating_add(1),
                circumstances: round.circumstances,
            };
            self.retries.insert(key, retry);
        }
    }
}

/// Lists all replicas of a chunk. The in-sync ones come first, because they most likely have a wanted block.
fn donors_in_order(config: &Configuration, removed: &[ReplicaLocation]) -> Vec<ReplicaLocation> {
    let stale = config.members.iter().filter(|member| !member.in_sync());
    let members = config.in_sync().chain(stale).map(|member| member.location);
    members.chain(removed.iter().copied()).collect()
}

/// Returns whether a drive's heartbeat lists bad blocks of its own replica of the chunk.
fn reports_damage(status: &DriveStatus, (branch, chunk): ChunkKey) -> bool {
    let Some(report) = status.damage.get(&branch) else { return false };
    let mut runs = in_chunk(&report.runs, chunk).iter().chain(in_chunk(&report.regions, chunk));
    runs.any(|run| run.from != BadRun::INHERITED)
}

fn stored((branch, chunk): ChunkKey, location: ReplicaLocation) -> StoredReplica {
    StoredReplica { branch, chunk, incarnation: location.incarnation }
}

/// Returns the range of all replicas of one chunk.
fn of_chunk(branch: BranchId, chunk: ChunkIndex) -> std::ops::RangeInclusive<StoredReplica> {
    let replica = |incarnation| StoredReplica { branch, chunk, incarnation: proto::Incarnation(incarnation) };
    replica(0)..=replica(u64::MAX)
}
