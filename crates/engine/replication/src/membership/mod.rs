//! Which replicas hold each chunk, and how that changes.
//!
//! Each chunk of a volume has a *configuration*, which metad stores in Raft under a number that rises with
//! every change. It lists the replicas as *in-sync* (they have every acknowledged write), *leaving* (in-sync,
//! but to be removed) or *stale*. The *required* replicas are those whose acknowledgement the session awaits
//! for each write. A *deficient* replica is still in-sync in Raft, but the session knows that it lacks data,
//! and is about to drop it.
//!
//! [`Membership`] is the only writer of the replica sets, and so upholds the central invariant
//! (`docs/internals/consistency.md#the-invariant`):
//!
//! > For every chunk, at all times, the in-sync set in Raft is a subset of [`Chunk::required`].
//!
//! The session changes a chunk's membership by proposing the change to metad. From then on the change is
//! *undecided*: metad may commit it at any moment, so the session obeys both the old and the new set. Writes
//! need their union, and reads use their intersection. A chunk has at most one proposal at a time.
//!
//! Only a higher configuration number ends this state. An error, a timeout, or a response that shows the old
//! number does not. Suppose the promotion of B times out, and the session goes back to writing without B. The
//! proposal then reaches metad after all, and a later session reads from B, which lacks those writes.
//!
//! [`peers`] tracks connections and drive states, and [`failure_detector`] decides when to drop a replica.

mod census;
pub(crate) mod chunk;
pub(crate) mod failure_detector;
pub(crate) mod peers;
pub(crate) mod unexamined;

use crate::context::TICK;
use crate::index::{DriveIx, Key, Slot, SlotSet, Table};
use crate::rpc::{Token, backoff};
use census::Census;
use chunk::{Chunk, Proposal, Replica};
use peers::Peers;
use proto::bugs::Bug;
use proto::control::{ChangeCause, ChunkChange};
use proto::work::Unit;
use proto::{ChunkIndex, Configuration, ConnectionNumber, DriveId, Member, MemberState, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;

/// The most chunks in one request to metad, and so in one Raft command. It also bounds the chunks whose
/// membership one event examines or changes.
pub(crate) const METAD_BATCH: usize = 512;
/// No further replica is dropped while this many changes are undecided.
pub(crate) const MAX_UNDECIDED: usize = 4 * METAD_BATCH;
/// The minimum interval between two configuration lookups, unless the first one left chunks in the queue.
const LOOKUP_INTERVAL: Span = Span::millis(200);

/// A membership change to propose.
#[derive(Debug)]
pub(crate) struct Change {
    pub slot: Slot,
    /// The replica's new state. `None` removes it from the configuration.
    pub state: Option<MemberState>,
    pub cause: ChangeCause,
    /// metad commits the change only if it considers these drives down.
    pub only_if_down: Vec<DriveId>,
}

/// The replicas on one drive.
#[derive(Clone, Debug, Default)]
struct DriveReplicas {
    chunks: BTreeSet<ChunkIndex>,
    /// How many of them are in their chunk's `required` set.
    required: u32,
}

/// The configurations of all chunks, with indexes that find the chunks which need work.
#[derive(Clone, Debug, Default)]
pub(crate) struct Membership {
    chunks: Vec<Chunk>,
    drives: Table<DriveIx, DriveReplicas>,
    census: Census,
    /// Chunks with a stale or leaving member.
    degraded: BTreeSet<ChunkIndex>,
    /// The same chunks, by their number of in-sync copies. No set is empty.
    degraded_by_copies: BTreeMap<u32, BTreeSet<ChunkIndex>>,
    /// Chunks with a proposal.
    undecided: BTreeSet<ChunkIndex>,
    /// Chunks that may have a deficient in-sync replica.
    deficient: BTreeSet<ChunkIndex>,
    /// Those of them in which such a replica may only have run out of space. The refused write stays in the
    /// window until the replica is dropped or accepts a retry, so this set follows the writes and not the
    /// volume's size.
    out_of_space: BTreeSet<ChunkIndex>,
    /// Chunks whose configuration is to be requested from metad, and the earliest time for that.
    to_look_up: BTreeSet<ChunkIndex>,
    pub look_up_after: Time,
    /// The first degraded chunk whose configuration a new session has yet to announce.
    announce_from: Option<ChunkIndex>,
}

impl Index<ChunkIndex> for Membership {
    type Output = Chunk;
    fn index(&self, chunk: ChunkIndex) -> &Chunk {
        Unit::Chunk.count(1);
        &self.chunks[chunk.get()]
    }
}

impl Membership {
    pub fn get(&self, chunk: ChunkIndex) -> Option<&Chunk> {
        Unit::Chunk.count(1);
        self.chunks.get(chunk.get())
    }

    /// The index after the last known chunk.
    pub fn end(&self) -> ChunkIndex {
        ChunkIndex::new(self.chunks.len())
    }

    pub fn iter(&self) -> impl Iterator<Item = (ChunkIndex, &Chunk)> {
        (0..).map(ChunkIndex).zip(&self.chunks).inspect(|_| Unit::Chunk.count(1))
    }

    /// The chunks whose invariants are checked at `now`: all chunks of a small volume, and a changing sample
    /// of a large one. Checking them all after each event would make a debug build unusable with large
    /// volumes.
    pub fn sample(&self, now: Time) -> impl Iterator<Item = (ChunkIndex, &Chunk)> {
        const SAMPLE: u32 = 16;
        let end = self.end().0;
        let step = end.div_ceil(SAMPLE).max(1);
        let first = u32::try_from(now.0 % u64::from(step)).expect("below the step");
        (first..end).step_by(step as usize).map(ChunkIndex).map(|index| (index, &self.chunks[index.get()]))
    }

    pub fn degraded(&self) -> &BTreeSet<ChunkIndex> {
        &self.degraded
    }

    pub fn degraded_by_copies(&self) -> &BTreeMap<u32, BTreeSet<ChunkIndex>> {
        &self.degraded_by_copies
    }

    pub fn census(&self) -> &Census {
        &self.census
    }

    pub fn undecided(&self) -> &BTreeSet<ChunkIndex> {
        &self.undecided
    }

    pub fn deficient(&self) -> &BTreeSet<ChunkIndex> {
        &self.deficient
    }

    /// The chunks that have a replica on the drive, in any state.
    pub fn chunks_on(&self, drive: DriveIx) -> &BTreeSet<ChunkIndex> {
        &self.drives[drive].chunks
    }

    /// The in-sync replicas on the drive.
    pub fn in_sync_on(&self, drive: DriveIx) -> impl Iterator<Item = (ChunkIndex, &Replica)> {
        self.chunks_on(drive).iter().filter_map(move |&chunk| Some((chunk, self[chunk].in_sync_on(drive)?)))
    }

    /// Whether any chunk requires its replica on the drive.
    pub fn is_required(&self, drive: DriveIx) -> bool {
        self.drives[drive].required > 0
    }

    pub fn required_drives(&self) -> impl Iterator<Item = DriveIx> {
        self.drives.keys().filter(|&drive| self.is_required(drive))
    }

    /// Whether a degraded chunk has a leaving replica to remove, or a replica to resync on an `available`
    /// drive.
    pub fn can_heal(&self, copies: u8, available: impl Fn(DriveIx) -> bool) -> bool {
        self.census.has_surplus(copies) || self.census.can_resync(copies, available)
    }

    /// Installs a configuration that metad has committed, which decides the chunk's proposal. `index` may be
    /// [`end`](Self::end), to add a chunk. The caller must call [`recompute`](Self::recompute) afterwards.
    ///
    /// Returns the slots that are now vacant or hold a new replica.
    pub fn adopt(&mut self, peers: &mut Peers, now: Time, index: ChunkIndex, new: &Configuration) -> SlotSet {
        assert!(index <= self.end(), "chunks are found by position, so they must be added without gaps");
        Unit::Chunk.count(1);
        if index == self.end() {
            self.chunks.push(Chunk::default());
        }

        // The per-drive counts and the census spare other events a scan of all chunks. The old members must
        // be subtracted while their slots still name their drives.
        let chunk = &mut self.chunks[index.get()];
        for replica in chunk.members() {
            self.drives[replica.drive].chunks.remove(&index);
            self.drives[replica.drive].required -= u32::from(chunk.required.contains(replica.slot));
        }
        self.census.remove(chunk);

        let replaced = chunk.adopt(new, peers, now);
        self.census.add(chunk);
        // The counts no longer include this chunk, so `recompute` must see every required replica as added.
        chunk.required = SlotSet::EMPTY;
        // metad refuses a proposal that is based on an older number, so no copy of it can be committed any
        // more.
        chunk.proposal = None;
        for replica in chunk.members() {
            self.drives[replica.drive].chunks.insert(index);
        }
        self.undecided.remove(&index);

        self.update_degraded(index);
        if Bug::RescanPerChunk.fires() {
            let degraded = self
                .iter()
                .filter(|(_, chunk)| chunk.has(MemberState::Stale) || chunk.has(MemberState::Leaving));
            self.degraded = degraded.map(|(index, _)| index).collect();
        }
        replaced
    }

    /// Lists the chunk as degraded, under its number of in-sync copies, if it has a stale or leaving member.
    fn update_degraded(&mut self, index: ChunkIndex) {
        self.degraded_by_copies.retain(|_, chunks| {
            chunks.remove(&index);
            !chunks.is_empty()
        });

        let chunk = &self.chunks[index.get()];
        if chunk.members().any(|replica| replica.state != MemberState::InSync) {
            self.degraded.insert(index);
            self.degraded_by_copies.entry(chunk.node_count(chunk.in_sync)).or_default().insert(index);
        } else {
            self.degraded.remove(&index);
        }
    }

    /// Derives the chunk's `required`, `intersection` and `fanout` sets from its configuration, its proposal
    /// and its resync target. The target is in `also_required` and `also_sent` once it has reached those
    /// stages.
    pub fn recompute(&mut self, chunk: ChunkIndex, also_required: SlotSet, also_sent: SlotSet) {
        assert!(
            also_sent.is_superset(also_required),
            "a target would be required before it is ready for writes"
        );

        // Raft may hold any of these sets by now. A write must reach every replica that may be in sync, and a
        // read may use only one that certainly is.
        let chunk = &mut self.chunks[chunk.get()];
        let proposed = chunk.proposal.as_ref().map_or(&[][..], |proposal| &proposal.sets);
        let union = match proposed.last() {
            Some(&latest) if Bug::ForgetStale.fires_if(|| !latest.is_superset(chunk.in_sync)) => latest,
            _ => proposed.iter().fold(chunk.in_sync, |all, &set| all | set),
        };
        let intersection = proposed.iter().fold(chunk.in_sync, |all, &set| all & set);
        if intersection != chunk.intersection {
            self.census.remove(chunk);
            chunk.intersection = intersection;
            self.census.add(chunk);
        }

        let before = std::mem::replace(&mut chunk.required, union | also_required);
        chunk.fanout = chunk.required | also_sent;
        for added in chunk.replicas(chunk.required - before) {
            self.drives[added.drive].required += 1;
        }
        for removed in chunk.replicas(before - chunk.required) {
            self.drives[removed.drive].required -= 1;
        }
    }

    /// Records a proposal for sending. The caller must call [`recompute`](Self::recompute) afterwards.
    pub fn propose(&mut self, now: Time, index: ChunkIndex, change: Change) {
        let Change { slot: subject, state, cause, only_if_down } = change;
        let chunk = &mut self.chunks[index.get()];
        assert!(chunk.proposal.is_none(), "a chunk has at most one proposal at a time");
        assert!(!chunk[subject].vacant, "a proposal about a replica that has left would change nothing");

        let mut members = vec![];
        let mut in_sync = SlotSet::EMPTY;
        for replica in chunk.members() {
            let state = if replica.slot == subject { state } else { Some(replica.state) };
            let Some(state) = state else { continue };
            members.push(Member { location: replica.location, state });
            // A leaving replica stays in sync until it is removed.
            if state != MemberState::Stale {
                in_sync.insert(replica.slot);
            }
        }

        chunk.proposal = Some(Box::new(Proposal {
            sets: vec![in_sync],
            change: ChunkChange { chunk: index, from: chunk.number, members, cause, only_if_down },
            subject,
            request: None,
            retry_after: now,
            tries: 0,
            withdrawn: false,
        }));
        self.undecided.insert(index);
    }

    /// Withdraws a proposal by proposing the current set again. Committing that raises the configuration
    /// number, so that a delayed copy of the original proposal is refused.
    pub fn withdraw(&mut self, chunk: ChunkIndex) {
        let members = self[chunk].configuration().members;
        let in_sync = self[chunk].in_sync;
        let Some(proposal) = self.proposal_mut(chunk) else { return };
        assert!(!proposal.withdrawn, "the proposal's list of sets would grow with every retry");

        proposal.withdrawn = true;
        // The original set stays listed, because its proposal may still reach metad first.
        proposal.sets.push(in_sync);
        proposal.change.members = members.to_vec();
        proposal.change.cause = ChangeCause::Withdrawn;
        proposal.change.only_if_down.clear();
    }

    /// Records that the request `token` carries the chunk's proposal.
    pub fn proposal_sent(&mut self, chunk: ChunkIndex, token: Token) {
        if let Some(proposal) = self.proposal_mut(chunk) {
            assert!(proposal.request.is_none(), "the end of the outstanding request would go unnoticed");
            proposal.request = Some(token);
            proposal.tries += 1;
        }
    }

    /// Schedules a retry if the request `token` ended without deciding the chunk's proposal. Returns true if
    /// so.
    pub fn retry_proposal(&mut self, now: Time, chunk: ChunkIndex, token: Token) -> bool {
        let Some(proposal) = self.proposal_mut(chunk) else { return false };
        if proposal.request != Some(token) {
            return false;
        }

        proposal.request = None;
        proposal.retry_after = now + backoff(proposal.tries);
        true
    }

    /// Forgets an undecided proposal. This breaks the invariant, and exists only for a seeded bug.
    pub fn forget_proposal(&mut self, chunk: ChunkIndex) {
        self.chunks[chunk.get()].proposal = None;
        self.undecided.remove(&chunk);
    }

    fn proposal_mut(&mut self, chunk: ChunkIndex) -> Option<&mut Proposal> {
        self.chunks[chunk.get()].proposal.as_deref_mut()
    }

    /// Queues chunks for a configuration lookup at metad.
    pub fn queue_lookup(&mut self, chunks: impl IntoIterator<Item = ChunkIndex>) {
        self.to_look_up.extend(chunks);
    }

    pub fn has_queued_lookups(&self) -> bool {
        !self.to_look_up.is_empty()
    }

    /// Takes the next batch of chunks to look up, if one is due.
    pub fn take_lookups(&mut self, now: Time) -> Option<Vec<ChunkIndex>> {
        if self.to_look_up.is_empty() || now < self.look_up_after {
            return None;
        }
        let interval = if self.to_look_up.len() > METAD_BATCH { TICK } else { LOOKUP_INTERVAL };
        self.look_up_after = now + interval;
        Some(std::iter::from_fn(|| self.to_look_up.pop_first()).take(METAD_BATCH).collect())
    }

    /// Queues the degraded chunks for [`take_announcements`](Self::take_announcements).
    pub fn announce_degraded(&mut self) {
        self.announce_from = self.degraded.first().copied();
    }

    pub fn has_announcements(&self) -> bool {
        self.announce_from.is_some()
    }

    /// Takes the next batch of chunks whose configurations their replicas may not know.
    pub fn take_announcements(&mut self) -> Vec<ChunkIndex> {
        let Some(from) = self.announce_from else { return Vec::new() };
        let mut chunks = self.degraded.range(from..).copied();
        let batch = chunks.by_ref().take(METAD_BATCH).collect();
        self.announce_from = chunks.next();
        batch
    }

    /// Returns the chunk's configuration if the replica has not been sent it on this connection, and records
    /// it as sent.
    pub fn take_unsent(
        &mut self,
        chunk: ChunkIndex,
        slot: Slot,
        on: ConnectionNumber,
    ) -> Option<Configuration> {
        let chunk = &mut self.chunks[chunk.get()];
        let current = (chunk.number, on);
        if chunk[slot].announced == current {
            return None;
        }

        chunk[slot].announced = current;
        Some(chunk.configuration())
    }

    /// Records that a replica lacks data, so that it is no longer read and the failure detector drops it.
    pub fn mark_deficient(&mut self, chunk: ChunkIndex, slot: Slot) {
        let replica = &mut self.chunks[chunk.get()][slot];
        replica.deficient = true;
        replica.only_out_of_space = false;
        self.deficient.insert(chunk);
    }

    /// Marks a replica as deficient because it refused a write for lack of space.
    pub fn mark_out_of_space(&mut self, chunk: ChunkIndex, slot: Slot) {
        let replica = &mut self.chunks[chunk.get()][slot];
        // A replica that was already missing other data must not be forgiven when recovery restarts.
        replica.only_out_of_space |= !replica.deficient;
        replica.deficient = true;
        self.out_of_space.insert(chunk);
        self.deficient.insert(chunk);
    }

    /// Marks a replica as deficient because its contents differ, for which its drive need not be to blame. Returns true
    /// if that was not known.
    pub fn mark_differing(&mut self, chunk: ChunkIndex, slot: Slot) -> bool {
        let replica = &mut self.chunks[chunk.get()][slot];
        if replica.differs {
            return false;
        }

        replica.differs = true;
        self.mark_deficient(chunk, slot);
        true
    }

    /// Like [`mark_differing`](Self::mark_differing), for a replica whose drive has certainly lost flushed writes.
    pub fn mark_lost_durable(&mut self, chunk: ChunkIndex, slot: Slot) -> bool {
        self.chunks[chunk.get()][slot].lost_durable = true;
        self.mark_differing(chunk, slot)
    }

    /// Clears the marks of replicas that only ran out of space, when recovery restarts. No write completed
    /// without them, and the refused writes will be sent again. The other replicas may be in doubt by now,
    /// and could then no longer justify the drop.
    pub fn forgive_out_of_space(&mut self) {
        Unit::Chunk.count(self.out_of_space.len());
        self.out_of_space.retain(|index| {
            let chunk = &mut self.chunks[index.get()];
            // A replica whose drop has been proposed is outside the intersection, and keeps its mark.
            for slot in chunk.intersection.iter() {
                if chunk[slot].only_out_of_space {
                    chunk[slot].deficient = false;
                }
            }
            chunk.replicas(chunk.in_sync).any(|replica| replica.deficient && replica.only_out_of_space)
        });
    }

    /// Clears a replica's marks after its promotion. `episode` is the episode of doubt in which its resync
    /// began.
    pub fn mark_resynced(&mut self, chunk: ChunkIndex, slot: Slot, episode: u64) {
        self.census.remove(&self.chunks[chunk.get()]);
        let replica = &mut self.chunks[chunk.get()][slot];
        assert!(replica.state != MemberState::Stale, "a replica would lose its marks without a promotion");
        replica.deficient = false;
        replica.differs = false;
        replica.lost_durable = false;
        replica.resynced_episode = episode;
        self.census.add(&self.chunks[chunk.get()]);
    }

    /// Records that a comparison found the replica to be current.
    pub fn mark_compared(&mut self, peers: &Peers, chunk: ChunkIndex, slot: Slot) {
        self.census.remove(&self.chunks[chunk.get()]);
        let replica = &mut self.chunks[chunk.get()][slot];
        replica.compared_episode = peers[replica.drive].uncompared_episode;
        self.census.add(&self.chunks[chunk.get()]);
    }

    pub fn defer_resync(&mut self, chunk: ChunkIndex, slot: Slot, until: Time) {
        self.chunks[chunk.get()][slot].resync_after = until;
    }

    /// Returns the drives of the chunk's deficient in-sync replicas, and keeps the chunk listed if there are
    /// any.
    pub fn deficient_drives(&mut self, index: ChunkIndex) -> Vec<DriveIx> {
        let chunk = &self[index];
        let drives: Vec<_> = chunk.replicas(chunk.in_sync).filter(|r| r.deficient).map(|r| r.drive).collect();
        if drives.is_empty() {
            self.deficient.remove(&index);
            self.out_of_space.remove(&index);
        }
        drives
    }

    /// Asserts the relations between the sets of each chunk in the [sample](Self::sample).
    pub fn check(&self, now: Time) {
        // Debug builds check after every event, so the recount is limited to small volumes.
        if self.sample(now).count() == self.chunks.len() {
            self.census.check(&self.chunks);
        }
        let seeded = Bug::ForgetStale.is_enabled() || Bug::TakeErrorAsUnchanged.is_enabled();
        for (index, Chunk { in_sync, required, intersection, fanout, .. }) in self.sample(now) {
            assert!(seeded || required.is_superset(*in_sync), "{index}: an in-sync replica is not required");
            assert!(in_sync.is_superset(*intersection), "{index}: the intersection exceeds the in-sync set");
            assert!(fanout.is_superset(*required), "{index}: a required replica is not sent writes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::work::Work;
    use proto::{ConfigNumber, Incarnation, NodeId, ReplicaLocation};

    #[test]
    fn a_restart_of_recovery_visits_only_the_chunks_with_refused_writes() {
        let location = ReplicaLocation { node: NodeId(1), drive: DriveId(1), incarnation: Incarnation(1) };
        let member = Member { location, state: MemberState::InSync };
        let configuration =
            Configuration { number: ConfigNumber(1), members: [member].into_iter().collect() };
        let mut members = Membership::default();
        let mut peers = Peers::default();
        for chunk in (0..6144).map(ChunkIndex) {
            members.adopt(&mut peers, Time::ZERO, chunk, &configuration);
            let slot = members[chunk].in_sync.iter().next().unwrap();
            // The session derives this set after it has adopted a configuration.
            members.chunks[chunk.get()].intersection = SlotSet::of(slot);
            if chunk.0 > 0 {
                members.mark_deficient(chunk, slot);
            }
            if chunk.0 < 2 {
                members.mark_out_of_space(chunk, slot);
            }
        }
        for expected in [2, 0] {
            let ((), work) = Work::measure(|| members.forgive_out_of_space());
            assert_eq!(work.total(), expected);
        }
        assert!(members.deficient_drives(ChunkIndex(0)).is_empty());
        assert_eq!(members.deficient_drives(ChunkIndex(1)).len(), 1, "this replica lacks other data too");
    }
}
