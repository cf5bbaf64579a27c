//! Detects metadata that is older than the drives, as after a rollback of the file system of every Raft
//! voter.
//!
//! Raft cannot notice that all its members have forgotten the same entries. After a start, the leader
//! therefore asks each drive for its *inventory*, the list of its replicas, and looks for numbers that the
//! metadata has not issued:
//!
//! - the ID of a *branch* (one line of a volume's history), or the *incarnation* of a replica (one
//!   placement);
//! - an *epoch*, which numbers the *sessions* (writers) of a branch;
//! - the number of a chunk's *configuration*, which lists its replicas;
//! - the index of a *retention list*, which tells a drive which snapshots to keep.
//!
//! If it finds one, it stops leading for good. A drive is *unchecked* until its whole inventory has passed.
//! Meanwhile the leader *holds* back work that would erase data, or that would issue those numbers again and
//! so hide the evidence. The service shows every request of a node to [`Core::check_rollback`], and calls
//! [`Core::drop_held_updates`] after each event. See `docs/internals/consistency.md#metadata-rollback`.

use crate::core::branches::chunks::Cursor;
use crate::core::leader::Core;
use crate::service::ServiceEffect;
use crate::state::MetaState;
use proto::control::{MetaRequest, MetaResponse, WatchUpdate};
use proto::inventory::BranchInventory;
use proto::{BranchId, CommitIndex, DriveId, MountId, NodeId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// For how many minutes after the first inventory work waits for the others. A drive may never return.
const HOLD_MINUTES: u64 = 10;
/// The interval between requests for the same drive.
const RETRY_INTERVAL: Span = Span::secs(2);
/// For how long beyond `node_dead` work waits for a drive that neither reports nor is marked down.
const REPORT_GRACE: Span = Span::secs(5);

/// Returns the branch whose session sent the request.
pub(crate) fn session_branch(request: &MetaRequest) -> Option<BranchId> {
    match request {
        MetaRequest::Detach { branch, .. }
        | MetaRequest::HandOver { branch, .. }
        | MetaRequest::Propose { branch, .. }
        | MetaRequest::Chunks { branch, .. }
        | MetaRequest::Created { branch, .. }
        | MetaRequest::Views { branch, .. }
        | MetaRequest::Sealed { branch, .. }
        | MetaRequest::ReserveSpace { branch, .. }
        | MetaRequest::Flattened { branch, .. }
        | MetaRequest::WritesLost { branch, .. }
        | MetaRequest::AbsentReplicas { branch, .. }
        | MetaRequest::ComparisonUndecided { branch, .. }
        | MetaRequest::Shrunk { branch, .. } => Some(*branch),
        _ => None,
    }
}

/// The comparison of the drives with the metadata that this process has loaded.
#[derive(Debug, Default)]
pub(crate) struct RollbackCheck {
    /// False if the state cannot be outdated: it is new or restored, or has followed a working leader for
    /// long.
    is_needed: bool,
    /// The minutes of this process in which another leader has committed an entry.
    followed_minutes: BTreeSet<u64>,
    /// The state's version when this metad became the leader, or `None` on a follower.
    led_from: Option<CommitIndex>,
    /// The end of the wait for drives that are up and have not reported.
    expects_until: Time,
    checked: BTreeSet<DriveId>,
    first_checked_at: Option<Time>,
    /// The inventory parts that have passed, for each mount and scan of an unchecked drive.
    parts: BTreeMap<(DriveId, Option<MountId>, u32), BTreeSet<u32>>,
    /// When each drive may be asked again.
    retry_at: BTreeMap<DriveId, Time>,
    /// The drives for which an update was dropped.
    missed_updates: BTreeSet<DriveId>,
    /// Once the schedules and expiries have been released, they are never held again.
    are_timers_released: bool,
    /// The description of the change that proves a rollback.
    evidence: Option<String>,
}

/// The outcome of a part of an inventory that shows no rollback.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Examined {
    /// The drive has now passed, and needs the updates that were dropped meanwhile.
    PassedWithMissedUpdates,
    NothingToSend,
}

impl RollbackCheck {
    /// Returns the check of the state that was `loaded` from the disk. A new or restored cluster starts without one.
    pub(crate) fn new(loaded: &MetaState) -> RollbackCheck {
        RollbackCheck { is_needed: loaded.header().cluster.is_some(), ..RollbackCheck::default() }
    }

    /// Notes a committed entry. A leader commits one every minute unless it has found a rollback, so its long-time
    /// followers need no check, which would slow down a failover.
    pub(crate) fn on_commit(&mut self, now: Time) {
        if self.is_needed && self.led_from.is_none() {
            self.followed_minutes.insert(now.0 / Span::secs(60).0);
            self.is_needed = self.followed_minutes.len() as u64 <= HOLD_MINUTES;
        }
    }

    pub(crate) fn on_became_leader(&mut self, now: Time, state: &MetaState) {
        self.led_from = Some(state.list_index());
        self.expect_reports_from(now, state);
    }

    pub(crate) fn on_lost_leader(&mut self) {
        self.led_from = None;
    }

    /// Returns whether the leader's schedules and expiries are waiting.
    pub(crate) fn is_holding(&self) -> bool {
        !self.are_timers_released
    }

    fn expect_reports_from(&mut self, now: Time, state: &MetaState) {
        self.expects_until = now + state.settings().node_dead() + REPORT_GRACE;
    }

    /// Returns the order to report the node's unchecked drives. It starts no retry interval, because a drive that is
    /// still mounting ignores the order.
    pub(crate) fn on_watch_opened(
        &mut self,
        now: Time,
        state: &MetaState,
        node: NodeId,
    ) -> Option<WatchUpdate> {
        let own = state.drives().iter().filter(|(_, row)| row.node == node).map(|(drive, _)| *drive);
        let drives: Vec<DriveId> = own.filter(|drive| self.is_unchecked(state, *drive)).collect();
        if self.led_from.is_none() || drives.is_empty() {
            return None;
        }
        self.retry_at.retain(|drive, _| !drives.contains(drive));
        self.expect_reports_from(now, state);
        Some(WatchUpdate::ReportInventory { drives, min_epoch: state.first_epoch() })
    }

    /// Returns whether the drive has yet to pass. After a restore, it is exempt until the recovery has its
    /// inventory, because it is expected to be ahead.
    fn is_unchecked(&self, state: &MetaState, drive: DriveId) -> bool {
        self.is_needed
            && !self.checked.contains(&drive)
            && state.drives().contains_key(&drive)
            && state.recovery().is_none_or(|recovery| recovery.reported.contains(&drive))
    }

    /// Returns whether work may still wait for unchecked drives. Deletions and retention lists wait without a
    /// limit.
    fn may_hold(&self, now: Time) -> bool {
        self.is_needed && self.first_checked_at.is_none_or(|at| now.since(at) < Span::secs(60 * HOLD_MINUTES))
    }

    /// Returns whether the drive will soon either report or be marked down.
    fn is_expected(&self, now: Time, state: &MetaState, drive: DriveId) -> bool {
        now < self.expects_until
            && self.is_unchecked(state, drive)
            && !state.drive_down(drive)
            && !state.drives()[&drive].mounts.is_empty()
    }

    /// Returns whether calls that allocate branch IDs, replica IDs or generations must wait.
    pub(crate) fn expects_reports(&self, now: Time, state: &MetaState) -> bool {
        self.may_hold(now) && state.drives().keys().any(|drive| self.is_expected(now, state, *drive))
    }

    /// Returns whether no drive has confirmed what the metadata says about the branch.
    fn is_in_doubt(&self, now: Time, state: &MetaState, branch: BranchId) -> bool {
        if !self.may_hold(now) {
            return false;
        }
        match state.drives_of(branch).as_slice() {
            // A branch whose ID has not been issued yet may stem from the forgotten entries.
            [] => branch.0 > state.header().last_branch,
            drives => drives.iter().all(|(drive, _)| self.is_unchecked(state, *drive)),
        }
    }

    /// Returns whether the leader's schedules and expiries must wait.
    pub(crate) fn holds_timers(&mut self, now: Time, state: &MetaState) -> bool {
        if self.are_timers_released {
            return false;
        }
        let must_wait = self.expects_reports(now, state)
            || state.branches().keys().any(|branch| self.is_in_doubt(now, state, *branch));
        self.are_timers_released = !must_wait;
        must_wait
    }

    /// Returns whether the node must repeat the request later.
    fn holds_request(&self, now: Time, state: &MetaState, request: &MetaRequest) -> bool {
        match request {
            // A confirmed mount has its orphans erased, and outdated metadata cannot tell which replicas
            // those are.
            MetaRequest::DriveMounted { node, drive, .. } => {
                self.is_unchecked(state, *drive) && !state.is_on_other_node(*drive, *node)
            }
            // An attach issues an epoch. If that catches up with the one on the drives, the evidence is gone.
            MetaRequest::Attach { volume, .. } if self.may_hold(now) => {
                let Some(branch) = state.resolve(volume) else { return false };
                self.is_in_doubt(now, state, branch)
                    || state.drives_of(branch).iter().any(|(drive, _)| self.is_expected(now, state, *drive))
            }
            // The list must stay pending for `is_unknown_list`.
            MetaRequest::RetentionStored { drive, .. } => self.is_unchecked(state, *drive),
            // Guest writes wait for this request. A session that agrees with the metadata has no evidence to hide.
            MetaRequest::Propose { branch, epoch, changes, .. } if self.is_in_doubt(now, state, *branch) => {
                let mut cursor = Cursor::default();
                let mut number = |chunk| cursor.get(state, *branch, chunk).map(|known| known.number);
                state.branches().get(branch).is_none_or(|row| row.epoch != *epoch)
                    || changes.iter().any(|change| number(change.chunk) != Some(change.from))
            }
            _ => session_branch(request).is_some_and(|branch| self.is_in_doubt(now, state, branch)),
        }
    }

    /// Decides whether an update to a node must be dropped, and notes that for its drive. The leader repeats
    /// all of these.
    fn decide_to_drop(&mut self, now: Time, state: &MetaState, update: &WatchUpdate) -> bool {
        match update {
            // Outdated metadata could delete a replica that is in use, or release a newer snapshot with an
            // old list.
            WatchUpdate::Delete { drive, .. } | WatchUpdate::Retention { drive, .. } => {
                if self.is_unchecked(state, *drive) {
                    self.missed_updates.insert(*drive);
                    return true;
                }
                // An exempt drive stays exempt, because `led_from` no longer bounds its lists.
                self.checked.insert(*drive);
                false
            }
            WatchUpdate::Fenced { branch, .. } | WatchUpdate::Resized { branch, .. } => {
                self.is_in_doubt(now, state, *branch)
            }
            _ => false,
        }
    }

    /// Returns the order to report those unchecked drives that `request` shows to be mounted.
    fn ask(
        &mut self,
        now: Time,
        state: &MetaState,
        from: NodeId,
        request: &MetaRequest,
    ) -> Option<WatchUpdate> {
        let mut drives = match request {
            MetaRequest::DriveMounted { drive, .. } => vec![*drive],
            MetaRequest::Heartbeat { drives, .. } => drives.iter().map(|status| status.drive).collect(),
            _ => return None,
        };
        drives.retain(|drive| {
            self.is_unchecked(state, *drive)
                && !state.is_on_other_node(*drive, from)
                && self.retry_at.get(drive).is_none_or(|at| *at <= now)
        });
        if drives.is_empty() {
            return None;
        }

        self.retry_at.extend(drives.iter().map(|drive| (*drive, now + RETRY_INTERVAL)));
        Some(WatchUpdate::ReportInventory { drives, min_epoch: state.first_epoch() })
    }

    /// Examines the request if it is a part of an unchecked drive's inventory.
    ///
    /// # Errors
    /// Returns the evidence if the drive is ahead of `state`, which must include everything that is committed.
    fn examine(&mut self, now: Time, state: &MetaState, request: &MetaRequest) -> Result<Examined, String> {
        let MetaRequest::Inventory { node, drive, mounts, scan, part, parts, branches, .. } = request else {
            return Ok(Examined::NothingToSend);
        };
        let Some(led_from) = self.led_from else { return Ok(Examined::NothingToSend) };
        if !self.is_unchecked(state, *drive) || state.is_on_other_node(*drive, *node) {
            return Ok(Examined::NothingToSend);
        }

        for stored in branches {
            if let Some(change) = unknown_change(state, led_from, *drive, stored) {
                return Err(format!(
                    "drive {} on {} records {change} of volume {}, which the metadata lacks",
                    state.whole_drive(*drive),
                    state.node_name(*node),
                    stored.label.name
                ));
            }
        }

        // The other parts are on their way, and another request would repeat all of them.
        self.retry_at.insert(*drive, now + RETRY_INTERVAL);
        let passed = self.parts.entry((*drive, mounts.last().copied(), *scan)).or_default();
        passed.insert(*part);
        if !(0..*parts).all(|part| passed.contains(&part)) {
            return Ok(Examined::NothingToSend);
        }

        self.parts.retain(|(other, ..), _| other != drive);
        self.checked.insert(*drive);
        self.first_checked_at.get_or_insert(now);
        let has_missed_updates = self.missed_updates.remove(drive);
        Ok(if has_missed_updates { Examined::PassedWithMissedUpdates } else { Examined::NothingToSend })
    }
}

/// Names a change that the drive has stored although `state` has not made it. Each number that is compared is committed
/// before any drive learns it, and never decreases.
fn unknown_change(
    state: &MetaState,
    led_from: CommitIndex,
    drive: DriveId,
    stored: &BranchInventory,
) -> Option<&'static str> {
    if stored.branch.0 > state.header().last_branch {
        return Some("the creation");
    }
    if stored.replicas.iter().any(|replica| replica.incarnation.0 > state.header().last_incarnation) {
        return Some("a new copy");
    }

    let row = state.branches().get(&stored.branch)?;
    // After a restore, the drives are expected to be ahead of a branch that has not been reconstructed yet.
    if state.is_frozen(stored.branch) {
        return None;
    }

    let mut cursor = Cursor::default();
    for replica in &stored.replicas {
        // Only members count. A leftover replica may stem from metadata that was lost before a restore.
        let Some(known) = cursor.get(state, stored.branch, replica.chunk) else { continue };
        let Some(member) = known.member(drive) else { continue };
        if member.location.incarnation != replica.incarnation {
            continue;
        }

        if stored.epoch > row.epoch {
            return Some("an attachment");
        }
        if is_unknown_list(state, led_from, drive, stored) {
            return Some("a change to the snapshots, name or size");
        }
        // A replica is created before its first configuration is committed.
        if replica.configuration.number.0 > known.number.0.max(1) {
            return Some("a change to the in-sync copies");
        }
    }
    None
}

/// Returns whether no leader can have derived the drive's retention list from `state`, which must have the branch.
///
/// This leader has sent the drive no list. Its predecessor, however, may apply entries beyond `led_from` and send the
/// pending lists before it notices that it was deposed.
fn is_unknown_list(
    state: &MetaState,
    led_from: CommitIndex,
    drive: DriveId,
    stored: &BranchInventory,
) -> bool {
    let list = &stored.retention;
    list.index > led_from
        && (list.index > state.list_index()
            || list.head > state.branches()[&stored.branch].generation
            || !state.pending_lists().contains_key(&(drive, stored.branch)))
}

impl Core {
    /// Describes the change that a drive has and the metadata lacks, if one was found. The service then never leads
    /// again. The I/O layer must store this, because a restart could hide the evidence.
    pub fn rollback_evidence(&self) -> Option<&str> {
        self.rollback.evidence.as_deref()
    }

    /// Shows a node's request to the check. Returns the response if the request must go no further.
    pub(crate) fn check_rollback(
        &mut self,
        state: &MetaState,
        from: NodeId,
        request: &MetaRequest,
    ) -> Option<MetaResponse> {
        if !self.leader || !self.rollback.is_needed {
            return None;
        }

        // An order can reach the node only over its watch stream.
        let watcher = self.watch.watcher(from);
        if watcher.is_some() {
            let order = self.rollback.ask(self.now, state, from, request);
            if let Some(order) = order {
                self.push(from, order);
            }
        }

        match (self.rollback.examine(self.now, state, request), watcher) {
            (Err(evidence), _) => {
                self.rollback.evidence = Some(evidence);
                self.step_down();
            }
            // This makes the dropped updates due at once.
            (Ok(Examined::PassedWithMissedUpdates), Some(process)) => self.watch.open(from, process),
            (Ok(_), _) => {}
        }

        if let MetaRequest::Inventory { drive, .. } = request {
            // Only a recovery needs inventories in the log.
            let is_recovering = state.recovery().is_some_and(|recovery| !recovery.reported.contains(drive));
            return if is_recovering { None } else { Some(MetaResponse::Ok) };
        }
        if self.rollback.holds_request(self.now, state, request) {
            return Some(MetaResponse::Unavailable);
        }
        None
    }

    /// Removes the updates that must wait for the check from the effects, before those are carried out.
    pub(crate) fn drop_held_updates(&mut self, state: &MetaState) {
        self.effects.retain(|effect| match effect {
            ServiceEffect::Push { update, .. } => !self.rollback.decide_to_drop(self.now, state, update),
            _ => true,
        });
    }
}
