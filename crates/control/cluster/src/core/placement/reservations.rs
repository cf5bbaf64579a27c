//! The one account of the space that jobs may take (`docs/design/placement.md#guests-come-first`).
//!
//! Background jobs such as a flatten, a restore or a rise in the number of copies write data that no guest is
//! waiting for. They must not fill a drive, because the guests' writes would then fail. Jobs may therefore
//! fill a drive only up to its *ceiling*, which lies [`GUEST_MARGIN_PERCENT`] below the setting
//! `full_percent`. A job, the *holder*, reserves what it has yet to write, and keeps renewing that *grant*.
//! Guests are not bound by reservations. If they take the space, the next renewal is refused and the job
//! stops.
//!
//! Reservations exist only in the leader's memory. A new leader learns them from the renewals.
//!
//! # Invariants
//!
//! - When a reservation is granted, it fits on each drive beside the reported usage and all other reservations.
//! - A refused holder has no space reserved, so of two jobs that no longer fit together, one can continue.

use crate::core::calls::ids::Token;
use crate::core::commands::total;
use crate::core::leader::Core;
use crate::core::placement::sizes::portion;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use errors::{ErrorCode, Failure};
use proto::control::{MetaRefusal, MetaResponse};
use proto::text::format_size;
use proto::{BranchId, DriveId, JobId, Span, Time, VolumeId};
use schema::refusal::AdminRefusal;
use schema::rows::Placement;
use std::collections::BTreeMap;

/// The part of a drive below `full_percent` that jobs leave to guests.
pub(super) const GUEST_MARGIN_PERCENT: u64 = 5;

/// Bytes on each drive.
type Amounts = BTreeMap<DriveId, u64>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Holder {
    /// A flatten or a consolidation, in which a volume's session copies the data that a branch inherits.
    Session(BranchId, JobId),
    /// A client that fills the volume, such as a restore or an import.
    Writer(VolumeId),
    /// The resyncs that give the volume more copies.
    Copies(VolumeId),
}

#[derive(Debug)]
struct Grant {
    bytes: Amounts,
    until: Time,
    /// The job has ended. The grant remains until the heartbeats show what the job has written.
    is_released: bool,
}

/// The reason why a reservation cannot be granted.
enum Shortage {
    /// A new leader does not know the drive's usage until its node's next heartbeat.
    Unreported { drive: DriveId },
    /// The drive has only `available` bytes for the holder.
    Full { drive: DriveId, available: u64 },
}

impl Shortage {
    fn describe(&self, wanted: &Amounts) -> String {
        match *self {
            Shortage::Unreported { drive } => format!("drive {drive} has not reported its usage"),
            Shortage::Full { drive, available } => {
                let needed = format_size(wanted[&drive]);
                let available = format_size(available);
                format!("it needs {needed} more on drive {drive}, which has {available} left for jobs")
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reservations {
    grants: BTreeMap<Holder, Grant>,
}

/// How long a reservation lasts without a renewal.
const LEASE: Span = Span::secs(30);
/// How long a released reservation still counts. It covers several heartbeats.
const LINGER: Span = Span::secs(2);

fn no_space(state: &MetaState, branch: BranchId, cause: String) -> AdminRefusal {
    let message = format!("There is not enough space for the data of volume {}", state.branch_name(branch));
    Failure::new(ErrorCode::NO_SPACE_FOR_JOB, message)
        .cause(cause)
        .fix("free space, purge the trash, add drives, or wait for other jobs; see blockctl df")
        .into()
}

/// Returns the drives that can receive replicas under the placement.
fn targets(state: &MetaState, placement: &Placement) -> Vec<DriveId> {
    let usable =
        state.drives().iter().filter(|(id, row)| state.is_in_service(row) && state.allows(placement, **id));
    usable.map(|(id, _)| *id).collect()
}

/// Returns the numbers of the volume's unhealthy chunks and of all its chunks.
fn chunk_counts(state: &MetaState, volume: VolumeId) -> (u64, u64) {
    let chunks = state.any_volume(volume).and_then(|row| state.chunks(row.branch));
    chunks.map_or((0, 0), |chunks| (chunks.unhealthy().into(), chunks.count().into()))
}

impl Core {
    /// Returns the bytes between the drive's usage and its ceiling.
    pub(crate) fn below_ceiling(&self, state: &MetaState, drive: DriveId) -> u64 {
        let (capacity, used) = self.space(state, drive);
        portion(capacity, state.settings().full_percent.saturating_sub(GUEST_MARGIN_PERCENT), 100)
            .saturating_sub(used)
    }

    /// Returns whether a grant still counts. One for new copies is never renewed, and lasts until they are
    /// in-sync.
    fn is_in_force(&self, state: &MetaState, holder: Holder, grant: &Grant) -> bool {
        let is_current = self.now < grant.until;
        match holder {
            Holder::Session(branch, job) => {
                is_current
                    && state.running_job(branch) == Some(job)
                    && self.consolidations.parked(job).is_none()
            }
            Holder::Writer(volume) => is_current && state.volumes().contains_key(&volume),
            Holder::Copies(volume) => is_current || chunk_counts(state, volume).0 > 0,
        }
    }

    /// Returns the volumes that jobs are filling, and that have a replica on the drive.
    pub(crate) fn volumes_being_filled(&self, state: &MetaState, drive: DriveId) -> Vec<VolumeId> {
        let active = self.reservations.grants.iter().filter(|(holder, grant)| {
            !grant.is_released && grant.bytes.contains_key(&drive) && self.is_in_force(state, **holder, grant)
        });
        active
            .filter_map(|(holder, _)| if let Holder::Writer(volume) = holder { Some(*volume) } else { None })
            .collect()
    }

    /// Returns the bytes that are reserved on the drive, without those of the holder `except`.
    fn granted_except(&self, state: &MetaState, drive: DriveId, except: Option<Holder>) -> u64 {
        total(self.reservations.grants.iter().filter_map(|(&holder, grant)| {
            let bytes = *grant.bytes.get(&drive)?;
            match holder {
                _ if Some(holder) == except || !self.is_in_force(state, holder, grant) => None,
                Holder::Copies(volume) => {
                    // The copies that are complete already show in the drive's usage.
                    let (unhealthy, all) = chunk_counts(state, volume);
                    Some(portion(bytes, unhealthy, all))
                }
                Holder::Session(..) | Holder::Writer(_) => Some(bytes),
            }
        }))
    }

    /// Returns the bytes that jobs other than moves have reserved on the drive.
    pub(crate) fn granted(&self, state: &MetaState, drive: DriveId) -> u64 {
        self.granted_except(state, drive, None)
    }

    /// Returns the bytes below the drive's ceiling that no job other than a move has reserved.
    pub(crate) fn ungranted(&self, state: &MetaState, drive: DriveId) -> u64 {
        self.below_ceiling(state, drive).saturating_sub(self.granted(state, drive))
    }

    /// Returns what the jobs other than `holder` have reserved. A move needs no grant, because the state shows what it
    /// has yet to copy. Its drives are not chosen yet, so each counts in proportion to its free space.
    fn reserved_by_others(&self, state: &MetaState, holder: Holder) -> Amounts {
        let mut all: Amounts = state
            .drives()
            .keys()
            .map(|&drive| (drive, self.granted_except(state, drive, Some(holder))))
            .collect();
        for kind in state.index().moves.values().copied() {
            let MoveKind::MoveVolume(volume) = kind else { continue };
            let drives = targets(state, &state.placement(volume));
            let free = total(drives.iter().map(|drive| self.below_ceiling(state, *drive)));
            let bytes = self.bytes_to_relocate(state, kind);
            for drive in drives {
                let sum = all.entry(drive).or_default();
                *sum = sum.saturating_add(portion(bytes, self.below_ceiling(state, drive), free));
            }
        }
        all
    }

    /// Finds a drive on which `wanted` does not fit. Drives that are down are ignored.
    fn find_shortage(&self, state: &MetaState, holder: Holder, wanted: &Amounts) -> Option<Shortage> {
        let others = self.reserved_by_others(state, holder);
        for (&drive, &bytes) in wanted {
            if bytes == 0 || state.drive_down(drive) {
                continue;
            }
            let reported = state.drives().get(&drive).and_then(|row| self.liveness.space(row.node, drive));
            let Some((capacity, used)) = reported else { return Some(Shortage::Unreported { drive }) };
            let room = match holder {
                // A consolidation runs unasked, and frees space when it ends. So it takes less of an empty drive than
                // other jobs, but can also work above the ceiling.
                Holder::Session(branch, _) if state.is_consolidating(branch) => {
                    portion(capacity, state.settings().full_percent, 100).saturating_sub(used) / 2
                }
                _ => self.below_ceiling(state, drive),
            };
            let available = room.saturating_sub(others[&drive]);
            if bytes > available {
                return Some(Shortage::Full { drive, available });
            }
        }
        None
    }

    /// Records a grant, and forgets those that are no longer in force.
    fn grant_space(&mut self, state: &MetaState, holder: Holder, bytes: Amounts) {
        let mut grants = std::mem::take(&mut self.reservations.grants);
        grants.retain(|holder, grant| self.is_in_force(state, *holder, grant));
        grants.insert(holder, Grant { bytes, until: self.now + LEASE, is_released: false });
        self.reservations.grants = grants;
    }

    /// Decides whether a flatten or a consolidation may allocate these bytes on each drive.
    pub(crate) fn reserve_space(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        job: JobId,
        bytes: Vec<(DriveId, u64)>,
    ) -> MetaResponse {
        let holder = Holder::Session(branch, job);
        let wanted = Amounts::from_iter(bytes);

        // The earlier grant ends in any case, so that a refused job leaves its space to the others.
        self.reservations.grants.remove(&holder);
        match self.find_shortage(state, holder, &wanted) {
            Some(Shortage::Unreported { .. }) => MetaResponse::Unavailable,
            None if state.running_job(branch) == Some(job) => {
                self.grant_space(state, holder, wanted);
                self.consolidations.unpark(job);
                MetaResponse::Ok
            }
            _ => MetaResponse::Refused(MetaRefusal::NoSpace),
        }
    }

    /// Decides whether a client may write `bytes` more to the volume. They are assumed to spread evenly over
    /// its chunks. A request for 0 bytes releases the reservation.
    pub(crate) fn reserve_for_writer(
        &mut self,
        state: &MetaState,
        token: Token,
        volume: VolumeId,
        bytes: u64,
    ) -> Result<(), AdminRefusal> {
        let holder = Holder::Writer(volume);
        let branch = state.volumes()[&volume].branch;
        // A project must not be able to reserve more than its quota lets it write.
        let per_chunk = bytes.min(state.size_of(volume)).div_ceil(chunk_counts(state, volume).1.max(1));
        let wanted: Amounts = state
            .drives_of(branch)
            .into_iter()
            .map(|(drive, replicas)| (drive, per_chunk.saturating_mul(replicas.into())))
            .collect();
        let is_dry_run = self.dry_runs.contains(token);

        if let Some(shortage) = self.find_shortage(state, holder, &wanted) {
            // An emptied grant stays, because it shows that the job is about to clean up on these drives.
            if !is_dry_run && let Some(grant) = self.reservations.grants.get_mut(&holder) {
                for reserved in grant.bytes.values_mut() {
                    *reserved = 0;
                }
            }
            return Err(no_space(state, branch, shortage.describe(&wanted)));
        }
        if is_dry_run {
            return Ok(());
        }

        if bytes > 0 {
            self.grant_space(state, holder, wanted);
        } else if let Some(grant) = self.reservations.grants.get_mut(&holder) {
            grant.until = grant.until.min(self.now + LINGER);
            grant.is_released = true;
        }
        Ok(())
    }

    /// Reserves the space of the new replicas, if the live volume has fewer than `copies` now.
    pub(crate) fn reserve_for_copies(
        &mut self,
        state: &MetaState,
        token: Token,
        volume: VolumeId,
        copies: u64,
    ) -> Result<(), AdminRefusal> {
        let branch = state.volumes()[&volume].branch;
        let added = copies.saturating_sub(state.branches()[&branch].class.copies().into());
        if added == 0 {
            return Ok(());
        }
        let one_copy = self.estimate_copy(state, volume);
        let drives = targets(state, &state.placement(volume));
        let node_of = |drive: DriveId| state.drives()[&drive].node;

        // A node can take only the part of one copy that it does not have yet.
        let mut lacking = BTreeMap::from_iter(drives.iter().map(|drive| (node_of(*drive), one_copy)));
        for (drive, replicas) in state.drives_of(branch) {
            let stored = portion(one_copy, replicas.into(), chunk_counts(state, volume).1);
            lacking.entry(node_of(drive)).and_modify(|bytes| *bytes = bytes.saturating_sub(stored));
        }
        // With too few nodes, the command itself gives the better refusal.
        let needed = one_copy.saturating_mul(added).min(total(lacking.values().copied()));

        let others = self.reserved_by_others(state, Holder::Copies(volume));
        let mut room = Amounts::new();
        for drive in drives {
            let lacking = lacking.entry(node_of(drive)).or_default();
            let bytes = self.below_ceiling(state, drive).saturating_sub(others[&drive]).min(*lacking);
            *lacking -= bytes;
            room.insert(drive, bytes);
        }

        let available = total(room.values().copied());
        if needed > available {
            let [needed, available] = [needed, available].map(format_size);
            return Err(no_space(
                state,
                branch,
                format!("its new copies need {needed}, and {available} are left for them"),
            ));
        }

        if !self.dry_runs.contains(token) {
            // The drives of the new replicas are not chosen yet, so each reserves in proportion to its room.
            for bytes in room.values_mut() {
                *bytes = portion(needed, *bytes, available);
            }
            self.grant_space(state, Holder::Copies(volume), room);
        }
        Ok(())
    }
}
