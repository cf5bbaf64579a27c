//! Estimates the sizes of replicas from the drives' reports, and checks that the replicas of a move would fit.
//!
//! The leader uses this before it moves a volume or gives drives to another pool, and for the progress of
//! those jobs. Volumes are thin, so the metadata does not know how much they hold. Heartbeats have only each
//! drive's usage and its largest replicas.
//!
//! A volume's *placement* names its pool and zones, and a replica outside it is *misplaced*. Each copy needs
//! its own *failure domain*, which is a node or a zone. A *branch* is one line of a volume's history.

use crate::core::commands::total;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::VolumeMove;
use crate::stored::move_job::MoveKind;
use errors::{ErrorCode, Failure};
use proto::protobuf::Sorted;
use proto::text::format_size;
use proto::{BranchId, DriveId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::rows::Placement;
use schema::v1::FailureDomain;
use std::collections::{BTreeMap, BTreeSet};

/// The space that a move needs, in bytes.
struct Demand {
    need: u64,
    /// The most that one failure domain can take of it.
    per_domain: u64,
    /// The free space that other moves are going to take.
    promised: u64,
}

/// Returns `bytes * part / whole`.
pub(crate) fn portion(bytes: u64, part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))).unwrap_or(u64::MAX)
}

impl Core {
    /// Builds the command that moves a volume, if the volume fits there. `None` keeps that part of its placement.
    /// `used` is the size of one copy of its data in bytes, if the I/O layer knows it.
    pub(crate) fn plan_move(
        &self,
        state: &MetaState,
        volume: VolumeId,
        pool: Option<String>,
        domain: Option<FailureDomain>,
        zones: Option<BTreeSet<String>>,
        used: Option<u64>,
    ) -> Result<VolumeMove, AdminRefusal> {
        let old = state.placement(volume);
        let to = Placement {
            pool: pool.unwrap_or(old.pool),
            domain: domain.map_or(old.domain, i32::from),
            zones: zones.map_or(old.zones, Sorted),
        };
        // An unknown pool or zone must not be reported as a lack of space.
        state.check_move(volume, &to)?;
        self.check_move_capacity(state, volume, &to, used)?;
        Ok(VolumeMove { volume, to })
    }

    /// Checks that the volume fits into the placement, beside the volumes that are already moving to its pool. `used`
    /// is the size of one copy of its data. Without it, the size is estimated from the drives' usage.
    pub(crate) fn check_move_capacity(
        &self,
        state: &MetaState,
        volume: VolumeId,
        to: &Placement,
        used: Option<u64>,
    ) -> Result<(), AdminRefusal> {
        if state.volume_move(volume).is_some() {
            return Ok(());
        }
        let expanded = used.map(|used| used.saturating_add(self.expansion(state, volume)));
        let one_copy = expanded.unwrap_or_else(|| self.estimate_copy(state, volume));
        let need = bytes_misplaced(state, volume, to, one_copy);

        let kinds = state.index().moves.values().copied();
        let arriving = kinds.filter(
            |kind| matches!(kind, MoveKind::MoveVolume(volume) if state.placement(*volume).pool == to.pool),
        );
        let promised = total(arriving.map(|kind| self.bytes_to_relocate(state, kind)));
        self.check_fits(state, to, &BTreeSet::new(), Demand { need, per_domain: one_copy, promised })
    }

    /// Returns whether `one_copy` more bytes fit beside the volume, with as many copies as it has.
    pub(crate) fn has_room_beside(&self, state: &MetaState, volume: VolumeId, one_copy: u64) -> bool {
        let copies = state.chunks(state.volumes()[&volume].branch).map_or(1, |chunks| chunks.copies());
        let demand =
            Demand { need: one_copy.saturating_mul(copies.into()), per_domain: one_copy, promised: 0 };
        self.check_fits(state, &state.placement(volume), &BTreeSet::new(), demand).is_ok()
    }

    /// Checks that the replicas on drives that are to join `pool` fit on the remaining drives of their own pools.
    pub(crate) fn check_displaced(
        &self,
        state: &MetaState,
        pool: &str,
        drives: &BTreeSet<DriveId>,
    ) -> Result<(), AdminRefusal> {
        let mut needs: BTreeMap<Placement, u64> = BTreeMap::new();
        for drive in drives {
            for branch in state.branches_on(*drive).into_iter().flat_map(BTreeMap::keys) {
                *needs.entry(state.branch_placement(*branch)).or_default() +=
                    self.estimate_on(state, *drive, *branch);
            }
        }
        needs.retain(|placement, _| placement.pool != pool);
        for (placement, need) in &needs {
            let others =
                needs.iter().filter(|(other, _)| other.pool == placement.pool && *other != placement);
            let promised = total(others.map(|(_, need)| *need));
            self.check_fits(state, placement, drives, Demand { need: *need, per_domain: *need, promised })?;
        }
        Ok(())
    }

    /// Checks that a demand fits on the drives of the placement, without those that are `excluded`.
    fn check_fits(
        &self,
        state: &MetaState,
        placement: &Placement,
        excluded: &BTreeSet<DriveId>,
        Demand { need, per_domain, promised }: Demand,
    ) -> Result<(), AdminRefusal> {
        let mut domains: BTreeMap<_, u64> = BTreeMap::new();
        for (drive, row) in state.drives() {
            if state.is_in_service(row) && state.allows(placement, *drive) && !excluded.contains(drive) {
                let free = self.ungranted(state, *drive);
                let sum = domains.entry(state.domain_of(placement, *drive)).or_default();
                *sum = sum.saturating_add(free);
            }
        }

        let unpromised = total(domains.values().copied()).saturating_sub(promised);
        let free = total(domains.values().map(|free| per_domain.min(*free))).min(unpromised);
        if need <= free {
            return Ok(());
        }
        let message = format!("There is not enough space in {placement}");
        let cause =
            format!("about {} would have to move there, and {} fits", format_size(need), format_size(free));
        let failure = Failure::new(ErrorCode::POOL_FULL, message)
            .cause(cause)
            .fix(format!("free space there, or: blockctl drive set --pool {} DRIVE...", placement.pool));
        Err(failure.into())
    }

    /// Returns the most bytes by which a branch's replicas on a drive can grow when they are copied, because their
    /// compression has been turned off. A drive reports one sum for all such branches.
    fn expansion_on(&self, state: &MetaState, drive: DriveId, branch: BranchId) -> u64 {
        let Some(status) = self.liveness.drive(state.drives()[&drive].node, drive) else { return 0 };
        if state.branches()[&branch].may_expand() { status.expanding } else { 0 }
    }

    /// Returns the same for one copy of a volume.
    fn expansion(&self, state: &MetaState, volume: VolumeId) -> u64 {
        per_copy(state, volume, |drive, branch| self.expansion_on(state, drive, branch))
    }

    /// Estimates the bytes that a copy of a branch's replicas on a drive needs. Drives report only their largest replicas,
    /// so the others are assumed to be of equal size.
    fn estimate_on(&self, state: &MetaState, drive: DriveId, branch: BranchId) -> u64 {
        let Some(status) = self.liveness.drive(state.drives()[&drive].node, drive) else { return 0 };
        let own = || status.largest.iter().filter(|size| size.branch == branch);
        let replicas =
            state.branches_on(drive).and_then(|uses| uses.get(&branch)).map_or(0, |n| u64::from(*n));

        // The bytes outside the listed replicas are divided evenly among the unlisted ones.
        let all_unlisted = state.replicas_on(drive).saturating_sub(status.largest.len() as u64);
        let unlisted = replicas.saturating_sub(own().count() as u64).min(all_unlisted);
        let rest = status.used.saturating_sub(total(status.largest.iter().map(|size| size.bytes)));
        let listed = total(own().map(|size| size.bytes));
        total(
            [listed, portion(rest, unlisted, all_unlisted), self.expansion_on(state, drive, branch)]
                .into_iter(),
        )
    }

    /// Estimates the size of one copy of all branches of a volume.
    pub(crate) fn estimate_copy(&self, state: &MetaState, volume: VolumeId) -> u64 {
        per_copy(state, volume, |drive, branch| self.estimate_on(state, drive, branch))
    }

    /// Estimates the bytes that a volume's move or a pool change has yet to copy. Other jobs have none.
    pub(crate) fn bytes_to_relocate(&self, state: &MetaState, kind: MoveKind) -> u64 {
        match kind {
            MoveKind::MoveVolume(volume) => {
                bytes_misplaced(state, volume, &state.placement(volume), self.estimate_copy(state, volume))
            }
            MoveKind::PoolChange(()) => total(state.clearing_drives().flat_map(|drive| {
                state.foreign_branches(drive).map(move |(branch, _)| self.estimate_on(state, drive, branch))
            })),
            _ => 0,
        }
    }
}

/// Sums an amount over the drives of all branches of a volume, and returns the part of one copy.
fn per_copy(state: &MetaState, volume: VolumeId, amount: impl Fn(DriveId, BranchId) -> u64) -> u64 {
    let of_branch = |branch| {
        let raw = total(state.drives_of(branch).into_iter().map(|(drive, _)| amount(drive, branch)));
        raw / u64::from(state.branches()[&branch].class.copies())
    };
    total(state.branches_of(volume).map(of_branch))
}

/// Estimates the bytes in the replicas that are misplaced under `placement`, from the size of one copy.
fn bytes_misplaced(state: &MetaState, volume: VolumeId, placement: &Placement, one_copy: u64) -> u64 {
    let mut chunks = 0;
    let mut wanted_replicas = 0;
    for table in state.branches_of(volume).filter_map(|branch| state.chunks(branch)) {
        chunks += u64::from(table.count());
        wanted_replicas += u64::from(table.count()) * u64::from(table.copies());
    }

    // A chunk has an additional replica while one is being replaced, and only one of the two will move.
    let misplaced = state.misplaced_replicas(volume, placement).min(wanted_replicas);
    portion(one_copy, misplaced, chunks)
}
