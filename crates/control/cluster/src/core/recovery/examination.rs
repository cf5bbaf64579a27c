//! Has the replicas examined that were left behind after a power failure, and keeps those that prove a loss
//! (`docs/internals/consistency.md#examining-the-absent-replica`).
//!
//! Suppose a chunk goes on with B alone, because C stays off. B's drive may have lost flushed writes without noticing
//! it, and then only C has them. The session that drops C therefore sends a *baseline*, which says what B had. Raft
//! stores it for each stale replica of the chunk. Such a replica is *unexamined*, and is neither refilled nor erased.
//!
//! When its drive serves again, the leader orders the examination. Usually the replica has no flushed write that the
//! baseline lacks, and its record is removed. Otherwise it *proves a loss*. It then leaves its chunk, and is kept until
//! an administrator gives it up.
//!
//! Invariant: each change of a chunk's unexamined replicas raises the number of its configuration, by which sessions
//! order metad's responses.

use crate::core::branches::chunks::Cursor;
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::leader::Core;
use crate::core::tables::changelog::Change;
use crate::core::tables::page_of;
use crate::state::MetaState;
use crate::stored::{Examined, LostRange, ProvenLoss, ReplicaId, UnexaminedPage, UnexaminedReplica};
use errors::health_codes;
use proto::bugs::Bug;
use proto::compat::FeatureLevel;
use proto::control::examination::{ChunkBaseline, ExaminationOrder, ExaminationResult};
use proto::control::{MetaResponse, StoredReplica, WatchUpdate};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::text::{abbreviate, count, format_size};
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Span, Time};
use schema::rows::NewEvent;
use schema::v1::{self, Health, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The shortest interval between two passes over the drives with unexamined replicas.
const PASS_INTERVAL: Span = Span::millis(100);
/// The most replicas in one batch of orders, and so in one Raft command.
const ORDERS_MAX: usize = 256;
/// The interval at which a batch without a result is repeated.
const RESEND_INTERVAL: Span = Span::secs(2);
/// The most ranges that the record of a loss lists.
const RANGES_MAX: usize = 64;
const EXTENT_BYTES: u64 = BLOCKS_PER_EXTENT as u64 * BLOCK as u64;

/// The leader's timers for the examinations.
#[derive(Debug, Default)]
pub(crate) struct Examinations {
    /// For each drive that has been sent a batch, the first order of that batch and the time for its repetition.
    sent: BTreeMap<DriveId, (StoredReplica, Time)>,
    next_pass: Time,
}

impl Examinations {
    /// Returns the time of the next pass if one is needed soon. Otherwise the heartbeats cause the passes.
    pub(crate) fn next_wake(&self) -> Time {
        if self.sent.is_empty() { Time::NEVER } else { self.next_pass }
    }
}

impl Core {
    /// Sends a batch of orders to each drive that serves and has unexamined replicas.
    pub(crate) fn maintain_examinations(&mut self, state: &MetaState) {
        if self.now < self.examinations.next_pass {
            return;
        }
        let mut earlier = std::mem::take(&mut self.examinations.sent);
        if state.unexamined_replicas.is_empty() {
            return;
        }
        self.examinations.next_pass = self.now + PASS_INTERVAL;

        let serving = Vec::from_iter(self.serving_drives(state).map(|status| status.drive));
        for drive in serving {
            let orders = Vec::from_iter(state.due_examinations(drive).take(ORDERS_MAX));
            let (Some(first), Some(row)) = (orders.first(), state.drives().get(&drive)) else { continue };

            // The batch that was sent last is in progress as long as its first replica is unexamined.
            let waiting =
                earlier.remove(&drive).filter(|&(sent, until)| sent == first.replica && self.now < until);
            self.examinations
                .sent
                .insert(drive, waiting.unwrap_or((first.replica, self.now + RESEND_INTERVAL)));
            if waiting.is_none() {
                self.notify(row.node, WatchUpdate::Examine { drive, orders });
            }
        }
    }
}

/// Returns the keys of all rows about the drive's unexamined replicas.
fn pages_on(drive: DriveId) -> RangeInclusive<(DriveId, BranchId, u32)> {
    (drive, BranchId(0), 0)..=(drive, BranchId(u64::MAX), u32::MAX)
}

impl UnexaminedReplica {
    fn stored(&self, branch: BranchId) -> StoredReplica {
        StoredReplica { branch, chunk: self.survivors.chunk, incarnation: self.incarnation }
    }
}

impl MetaState {
    /// Records the stale replicas of a chunk as unexamined. `old` and `new` are its configurations before and after the
    /// change that came with the baseline.
    pub(crate) fn leave_behind(
        &mut self,
        branch: BranchId,
        survivors: &ChunkBaseline,
        old: &Configuration,
        new: &Configuration,
    ) {
        let chunk = survivors.chunk;
        for member in new.members.iter().filter(|member| !member.in_sync()) {
            let location = member.location;
            let was_in_sync = old.in_sync().any(|member| member.location == location);

            // A replica that was never in-sync has no flushed writes of its own. After a metadata restore, a replica
            // that became stale at an unknown time may be newer than the others without any drive's fault.
            let has_history =
                self.staleness_of(branch, chunk, member).is_some_and(|stale| stale.since_ms.is_some());
            if !was_in_sync && !has_history {
                continue;
            }

            // An earlier baseline stays. The writes since then would hide what its survivors have lost.
            let replica = StoredReplica { branch, chunk, incarnation: location.incarnation };
            if !was_in_sync && self.is_unexamined(location.drive, &replica) {
                continue;
            }
            let page = self.unexamined_replicas.entry((location.drive, branch, page_of(chunk))).or_default();
            page.replicas.retain(|other| other.stored(branch) != replica);
            let incarnation = location.incarnation;
            page.replicas.push(UnexaminedReplica { incarnation, survivors: survivors.clone(), was_in_sync });
        }
    }

    /// Returns whether the replica was left behind after a power failure, and has not been examined yet.
    pub fn is_unexamined(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        let page = self.unexamined_replicas.get(&(drive, replica.branch, page_of(replica.chunk)));
        page.is_some_and(|page| page.replicas.iter().any(|other| other.stored(replica.branch) == *replica))
    }

    /// Returns whether the replica has flushed writes that its chunk has lost, and has not been given up.
    pub fn proves_loss(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        let loss = self.proven_losses.get(&(drive, replica.branch));
        loss.is_some_and(|loss| loss.replicas.binary_search(&ReplicaId::from(replica)).is_ok())
    }

    /// Returns whether the replica must not be erased, because it has or may have the only copy of a flushed write.
    pub(crate) fn may_prove_loss(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        (self.is_unexamined(drive, replica) || self.proves_loss(drive, replica))
            && !Bug::RefillUnexamined.fires()
    }

    /// Returns the drive's replicas that prove a loss.
    pub(crate) fn proving_replicas(&self, drive: DriveId) -> impl Iterator<Item = StoredReplica> {
        let losses = self.proven_losses.range((drive, BranchId(0))..=(drive, BranchId(u64::MAX)));
        losses.flat_map(|(&(_, branch), loss)| {
            loss.replicas.iter().map(move |id| StoredReplica {
                branch,
                chunk: id.chunk,
                incarnation: id.incarnation,
            })
        })
    }

    /// Returns the drives that have unexamined replicas of any branch.
    fn drives_with_unexamined(&self) -> impl Iterator<Item = DriveId> {
        let next = |from: DriveId| {
            self.unexamined_replicas.range((from, BranchId(0), 0)..).next().map(|(key, _)| key.0)
        };
        std::iter::successors(next(DriveId(0)), move |drive| next(DriveId(drive.0.checked_add(1)?)))
    }

    /// Lists the unexamined replicas of a branch for its session, in the pages `pages`. Returns `None` below the feature
    /// level of examinations.
    pub(crate) fn unexamined_for_session(
        &self,
        branch: BranchId,
        pages: &[RangeInclusive<u32>],
    ) -> Option<Vec<(ChunkIndex, DriveId)>> {
        if self.level() < FeatureLevel::V0_4 {
            return None;
        }

        let mut listed = Vec::new();
        for drive in self.drives_with_unexamined() {
            for range in pages {
                let keys = (drive, branch, *range.start())..=(drive, branch, *range.end());
                let replicas = self.unexamined_replicas.range(keys).flat_map(|(_, page)| &page.replicas);
                listed.extend(replicas.map(|replica| (replica.survivors.chunk, drive)));
            }
        }
        Some(listed)
    }

    /// Returns the orders for the drive's unexamined replicas.
    fn due_examinations(&self, drive: DriveId) -> impl Iterator<Item = ExaminationOrder> {
        // After a metadata restore, the configurations of a frozen branch may be outdated.
        let pages = self.unexamined_replicas.range(pages_on(drive)).filter(|(key, _)| !self.is_frozen(key.1));
        let mut cursor = Cursor::default();
        let replicas = pages.flat_map(|(key, page)| page.replicas.iter().map(|replica| (key.1, replica)));
        replicas
            .filter(move |(branch, replica)| {
                let config = cursor.get(self, *branch, replica.survivors.chunk);
                config.is_some_and(|config| self.may_conclude(&config))
            })
            .map(|(branch, replica)| ExaminationOrder {
                replica: replica.stored(branch),
                baseline: replica.survivors.baseline.clone(),
                was_in_sync: replica.was_in_sync,
            })
    }

    /// Returns whether an examination may take a replica out of this configuration. While all in-sync replicas are down,
    /// `recovery accept-stale` may need it.
    fn may_conclude(&self, config: &Configuration) -> bool {
        config.in_sync().any(|member| !self.drive_down(member.location.drive))
    }

    /// Removes and returns the record that a result belongs to. A result may be a duplicate, or concern an earlier
    /// power failure.
    fn take_unexamined(&mut self, drive: DriveId, result: &ExaminationResult) -> Option<UnexaminedReplica> {
        let StoredReplica { branch, chunk, .. } = result.replica;
        let key = (drive, branch, page_of(chunk));
        let is_subject = |replica: &UnexaminedReplica| {
            replica.stored(branch) == result.replica && replica.survivors.baseline.epoch == result.epoch
        };
        let position = self.unexamined_replicas.get(&key)?.replicas.iter().position(is_subject)?;

        let UnexaminedPage { replicas } = self.unexamined_replicas.get_mut(&key)?;
        let record = replicas.remove(position);
        if replicas.is_empty() {
            self.unexamined_replicas.remove(&key);
        }
        Some(record)
    }

    /// Applies the results for the replicas of one branch.
    fn conclude_examinations(
        &mut self,
        at: u64,
        drive: DriveId,
        branch: BranchId,
        results: &[ExaminationResult],
    ) {
        let mut cursor = Cursor::default();
        let mut changes = BTreeMap::new();
        let mut blamed = BTreeSet::new();
        let mut ranges = Vec::new();
        for result in results {
            let chunk = result.replica.chunk;
            let Some(mut config) = cursor.get(self, branch, chunk) else { continue };
            if !self.may_conclude(&config) || changes.contains_key(&chunk) {
                continue;
            }
            let Some(record) = self.take_unexamined(drive, result) else { continue };

            // An administrator may have accepted the replica meanwhile, so that its writes are not lost.
            let is_examined = |member: &proto::Member| member.location.incarnation == record.incarnation;
            let is_in_sync = config.in_sync().any(is_examined);
            if result.lost.count > 0 && !is_in_sync {
                // A stale member would be refilled. As a removed replica, it can be kept.
                config.members.retain(|member| !is_examined(member));
                blamed.extend(record.survivors.baseline.drives);
                ranges.extend(self.record_proof(at, drive, result));
            }
            config.number = config.number.next();
            changes.insert(chunk, config);
        }

        self.set_chunks(at, branch, &changes);
        // A removed replica that has proved nothing may be erased now.
        self.record_change(Change::Garbage(drive));

        if !ranges.is_empty() {
            let name = self.branch_name(branch);
            let text = format!(
                "Volume {name}: flushed writes were lost in a power failure, at {}; the copy on drive {} has them",
                describe_ranges(&ranges),
                self.whole_drive(drive),
            );
            self.log_event(at, NewEvent::warning(v1::EventKind::BlocksLost, &text).about(&name));
        }
        for survivor in blamed {
            self.record_lost_flushes(at, survivor);
        }
    }

    /// Adds a result to the record of its loss, and returns its ranges.
    fn record_proof(&mut self, at: u64, drive: DriveId, result: &ExaminationResult) -> Vec<LostRange> {
        let StoredReplica { branch, chunk, .. } = result.replica;
        let start = u64::from(chunk.0) * self.branches[&branch].geometry.chunk_bytes();
        let ranges = Vec::from_iter(result.lost.ranges.iter().map(|extents| LostRange {
            offset: start + u64::from(extents.start) * EXTENT_BYTES,
            length: u64::from(extents.end.saturating_sub(extents.start)) * EXTENT_BYTES,
        }));

        let new = || ProvenLoss { since_ms: at, ..ProvenLoss::default() };
        let loss = self.proven_losses.entry((drive, branch)).or_insert_with(new);
        let id = ReplicaId::from(&result.replica);
        if let Err(position) = loss.replicas.binary_search(&id) {
            loss.replicas.insert(position, id);
        }
        loss.bytes += u64::from(result.lost.count) * EXTENT_BYTES;
        loss.ranges.extend(ranges.iter().copied());
        loss.ranges.sort_by_key(|range| range.offset);

        // The last range encloses those that do not fit, so that the list never omits a lost write.
        if loss.ranges.len() > RANGES_MAX {
            let end = loss.ranges.iter().map(|range| range.offset + range.length).max().unwrap_or(0);
            loss.ranges.truncate(RANGES_MAX);
            let last = &mut loss.ranges[RANGES_MAX - 1];
            last.length = end - last.offset;
        }
        ranges
    }

    /// Stops keeping these replicas for the writes that they alone have, because an administrator has given them up.
    pub(crate) fn release_proofs(&mut self, drive: DriveId, replicas: &[StoredReplica]) {
        for replica in replicas {
            let key = (drive, replica.branch);
            let Some(loss) = self.proven_losses.get_mut(&key) else { continue };
            if let Ok(position) = loss.replicas.binary_search(&ReplicaId::from(replica)) {
                loss.replicas.remove(position);
            }
            if loss.replicas.is_empty() {
                self.proven_losses.remove(&key);
            }
        }
    }

    /// Removes the records of a drive that leaves the cluster, or of a branch that is erased.
    ///
    /// A session may go on listing a removed drive's replicas, which is harmless because the drive never serves again.
    pub(crate) fn forget_examinations(&mut self, is_gone: impl Fn(DriveId, BranchId) -> bool) {
        let pages = self.unexamined_replicas.keys().filter(|key| is_gone(key.0, key.1));
        for key in Vec::from_iter(pages.copied()) {
            self.unexamined_replicas.remove(&key);
        }
        let losses = self.proven_losses.keys().filter(|key| is_gone(key.0, key.1));
        for key in Vec::from_iter(losses.copied()) {
            self.proven_losses.remove(&key);
        }
    }

    /// Adds an error for each branch and drive with a proven loss.
    pub(crate) fn proven_loss_checks(&self, checks: &mut Vec<HealthCheck>) {
        for (&(slice, branch), loss) in self.proven_losses.iter().filter(|(_, loss)| !loss.ranges.is_empty())
        {
            let drive = self.whole_drive(slice);
            let host = self.node_name(self.drives()[&slice].node);
            let name = self.branch_name(branch);
            let text = format!(
                "Volume {name} has lost flushed writes to {} in a power failure, at {}",
                format_size(loss.bytes),
                describe_ranges(&loss.ranges),
            );
            let action = format!(
                "drive {drive} on host {host} keeps {} with them, from which they can be salvaged; check \
                 the volume, or restore it from a time well before the power failure; when that is done for all \
                 volumes with this error, run: blockctl recovery give-up {drive} --reason REASON",
                count(loss.replicas.len(), "old copy"),
            );
            let check = HealthCheck::warning(health_codes::FLUSHED_WRITES_LOST, text, action);
            checks.push(HealthCheck {
                health: Health::Err.into(),
                details: Vec::from_iter(loss.ranges.iter().map(describe_range)).join(", "),
                ..check.about(ProblemSubject::of_volume(&name))
            });
        }
    }
}

fn describe_range(range: &LostRange) -> String {
    format!("{}+{}", range.offset, range.length)
}

/// Lists the first ranges, each as its offset and its length in bytes.
fn describe_ranges(ranges: &[LostRange]) -> String {
    format!("bytes {}", abbreviate(&Vec::from_iter(ranges.iter().map(describe_range))))
}

impl Apply for Examined {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        for results in self.results.chunk_by(|left, right| left.replica.branch == right.replica.branch) {
            let branch = results[0].replica.branch;
            if state.is_installed(branch) {
                state.conclude_examinations(at, self.drive, branch, results);
            }
        }
        MetaResponse::Ok
    }
}
