//! The Raft commands for pools and placements, and the functions through which other commands keep the rows
//! consistent.
//!
//! A *pool* is a named set of drives. A volume's *placement* names its pool, the zones that it may use, and
//! its *failure domain*: whether each copy needs its own node or its own zone. A large drive is divided into
//! *slices*, each with a row of its own.
//!
//! When drives change pools, the volumes with replicas on them are *displaced*. A job then *clears* the
//! drives by moving those replicas away. With `keep_data`, nothing moves, and a volume changes pools too if
//! all its replicas have. These commands only start such jobs; `planner/relocate.rs` chooses the moves.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{
    DriveAdd, DriveMediaSet, DrivePlacement, DriveSlowSet, JobStarted, Phase, Pool, PoolAssign, PoolDelete,
    VolumeMove, VolumePlacement,
};
use errors::{ErrorCode, Failure};
use proto::text::text_if;
use proto::text::{abbreviate, count as counted};
use proto::{BranchId, DriveId, VolumeId};
use schema::event::{EventKind, PoolEvent};
use schema::placement::DEFAULT_POOL;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::Placement;
use schema::v1::{JobState, Media};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of named pools.
const POOLS_MAX: usize = 256;

impl Apply for DriveAdd {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let drive = self.drive;
        // A known drive keeps its pool, because its node may not have received the latest change.
        let pool =
            self.pool.as_ref().filter(|pool| *pool != DEFAULT_POOL && !state.drives.contains_key(&drive));
        let missing = pool.filter(|pool| !state.pool_exists(pool));
        if let Some(pool) = missing {
            check_name(pool)?;
        }

        state.apply_drive_add(at, self.node, drive, self.capacity, &self.path)?;
        if let Some(pool) = missing {
            state.add_pool(at, pool);
        }
        state.update_drive_row(drive, |row| {
            row.pool = pool.cloned().or(row.pool.take());
            row.detected = specified(self.media()).map(i32::from).or(row.detected);
        });
        if let Some(pool) = pool
            && state.is_whole_drive(drive)
        {
            let event = PoolEvent::Assigned { pool: pool.clone(), drives: vec![drive] };
            state.log_event(at, EventKind::Pools(event));
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        let DriveAdd { node, drive, capacity, path, .. } = self;
        let pool = text_if(self.pool.is_some(), format!(" pool={}", self.pool()));
        let media = text_if(self.media.is_some(), format!(" media={}", self.media()));
        (drive.to_string(), format!("node={node} path={path} capacity={capacity}{pool}{media}"))
    }
}

impl Apply for DriveMediaSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.check_drive_exists(self.drive)?;
        let media = specified(self.media());
        for slice in Vec::from_iter(state.slices_of(self.drive)) {
            state.update_drive_row(slice, |row| row.chosen = media.map(i32::from));
        }
        state.log_event(at, EventKind::Pools(PoolEvent::MediaSet { drive: self.drive, media }));
        Ok(AdminResponse::Done)
    }
}

impl Apply for DriveSlowSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        state.check_drive_exists(self.drive)?;
        state.update_drive_row(self.drive, |row| row.slow = self.slow);
        Ok(AdminResponse::Done)
    }
}

impl Apply for PoolAssign {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.check_pool_assign(self)?;
        if self.create {
            state.add_pool(at, &self.pool);
        }
        Ok(state.assign_drives(at, &self.pool, &self.drives, self.keep_data))
    }
}

impl Apply for PoolDelete {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let pool = self.pool.as_str();
        state.check_pool_exists(pool)?;
        if pool == DEFAULT_POOL {
            let failure = Failure::new(ErrorCode::POOL_IN_USE, "The default pool cannot be deleted")
                .cause("it receives the drives that are in no other pool")
                .fix("leave it empty");
            return Err(failure.into());
        }
        let names_it =
            |row: &VolumePlacement| row.previous.iter().chain([&row.placement]).any(|p| p.pool == pool);
        let volumes = state.volume_placements.iter().filter(|(_, row)| names_it(row));
        let users: Vec<String> = volumes
            .map(|(volume, _)| format!("volume {}", state.volume_label(*volume)))
            .chain(
                state
                    .drives_in(pool)
                    .filter(|d| state.is_whole_drive(*d))
                    .map(|drive| format!("drive {drive}")),
            )
            .chain(state.pool_users(pool))
            .collect();
        if !users.is_empty() {
            let failure = Failure::new(ErrorCode::POOL_IN_USE, format!("Pool {pool} is in use"))
                .cause(format!("it is used by {}", abbreviate(&users)))
                .fix("move or purge its volumes, then: blockctl drive set --pool default DRIVE...");
            return Err(failure.into());
        }
        state.pools.remove(pool);
        state.log_event(at, EventKind::Pools(PoolEvent::Deleted { pool: pool.into() }));
        Ok(AdminResponse::Done)
    }
}

impl Apply for VolumeMove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    /// Responds with `JobStarted`, or with `Done` if no replica has to move.
    ///
    /// Refuses an invalid placement, and a volume that is frozen, not ready or moving elsewhere. Only the leader knows
    /// whether there is enough space.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeMove { volume, to } = self.clone();
        state.check_move(volume, &to)?;
        if let Some(job) = state.volume_move(volume) {
            return Ok(AdminResponse::of(&JobStarted { job }));
        }

        let name = state.volume_label(volume);
        let old = state.placement(volume);
        // The new pool may allow more automatic copies.
        state.record_change(Change::Nodes);
        if state.misplaced_replicas(volume, &to) == 0 {
            if old != to {
                state.set_initial_placement(volume, to.clone());
                state.log_event(at, EventKind::Pools(PoolEvent::Placed { name, to }));
            }
            return Ok(AdminResponse::Done);
        }

        // The previous placement is kept for the case that the job is cancelled.
        state.set_volume_row(volume, VolumePlacement { placement: to.clone(), previous: Some(old) });
        let job = state.start_move(at, format!("volume {name}"), MoveKind::MoveVolume(volume));
        state.log_event(at, EventKind::Pools(PoolEvent::Moving { name, to }));
        Ok(AdminResponse::of(&JobStarted { job }))
    }
}

impl MetaState {
    /// Checks an assignment of drives. The leader does so too, before it examines the capacity.
    pub(crate) fn check_pool_assign(&self, op: &PoolAssign) -> Result<(), AdminRefusal> {
        let PoolAssign { pool, create, from, drives, keep_data } = op;
        if self.header.cluster.is_none() {
            return Err(AdminRefusal::NoCluster);
        }
        if *create {
            self.check_new_pool(pool)?;
        } else {
            self.check_pool_exists(pool)?;
        }
        if let Some(from) = from {
            self.check_pool_exists(from)?;
        }
        for drive in drives {
            self.check_drive_exists(*drive)?;
            if let Some(from) = from.as_ref().filter(|from| *from != self.pool_of(*drive)) {
                let failure = Failure::new(
                    ErrorCode::DRIVE_IN_OTHER_POOL,
                    format!("Drive {drive} is not in pool {from}"),
                )
                .cause("it belongs to another pool")
                .fix("blockctl drive list");
                return Err(failure.into());
            }
        }
        if *keep_data { Ok(()) } else { self.check_dispensable(pool, drives) }
    }

    /// Checks that the volumes of other pools than `pool` keep enough failure domains without the drives.
    fn check_dispensable(&self, pool: &str, drives: &BTreeSet<DriveId>) -> Result<(), AdminRefusal> {
        let displaced = self.displaced_volumes(pool, drives);
        let mut domains = BTreeMap::new();
        for volume in self.volumes.keys().chain(self.trash.keys()) {
            let placement = self.placement(*volume);
            let need = self.copies_of(*volume);

            // The failure domains without the drives and with them, counted once for each placement.
            let count =
                |p: &Placement| [drives, &BTreeSet::new()].map(|without| self.count_domains(p, without));
            let [after, before] = *domains.entry(placement.clone()).or_insert_with_key(count);
            let is_affected = displaced.contains(volume) || (after < before && placement.pool != pool);
            if is_affected && after < usize::from(need) {
                let name = self.volume_label(*volume);
                let message = format!("Volume {name} cannot do without these drives");
                let cause = format!(
                    "{placement} would be left with fewer than {}",
                    counted(need, placement.domain().noun())
                );
                let failure = Failure::new(ErrorCode::DRIVES_NEEDED, message).cause(cause).fix(
                    "move the volume first, or use --keep-data if it should change pools with its drives",
                );
                return Err(failure.into());
            }
        }
        Ok(())
    }

    fn check_new_pool(&self, pool: &str) -> Result<(), AdminRefusal> {
        check_name(pool)?;
        if self.pool_exists(pool) {
            let failure = Failure::new(ErrorCode::NAME_IN_USE, format!("A pool named {pool} already exists"))
                .cause("names must be unique")
                .fix(format!("to add drives to it: blockctl drive set --pool {pool} DRIVE..."));
            return Err(failure.into());
        }
        if self.pools.len() >= POOLS_MAX {
            let message = format!("The cluster already has {POOLS_MAX} pools");
            let failure = Failure::new(ErrorCode::TOO_MANY_POOLS, message)
                .cause("the number of pools is limited")
                .fix("delete one that is not in use: blockctl pool list");
            return Err(failure.into());
        }
        Ok(())
    }

    fn check_drive_exists(&self, drive: DriveId) -> Result<(), AdminRefusal> {
        let missing = || AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() };
        if self.drives.contains_key(&drive) { Ok(()) } else { Err(missing()) }
    }

    /// Returns the name of a volume for messages. The volume may be in the trash.
    pub(crate) fn volume_label(&self, volume: VolumeId) -> String {
        self.any_volume(volume).map_or_else(|| volume.to_string(), |row| self.branch_name(row.branch))
    }

    /// Returns the volumes that have replicas on the drives and do not belong to `pool`.
    fn displaced_volumes(&self, pool: &str, drives: &BTreeSet<DriveId>) -> BTreeSet<VolumeId> {
        let branches =
            drives.iter().filter_map(|drive| self.branches_on(*drive)).flat_map(|uses| uses.keys());
        let volumes = branches.map(|branch| self.branches[branch].volume);
        volumes.filter(|volume| self.placement(*volume).pool != pool).collect()
    }

    fn add_pool(&mut self, at: u64, pool: &str) {
        self.pools.insert(pool.to_owned(), Pool {});
        self.log_event(at, EventKind::Pools(PoolEvent::Created { pool: pool.into() }));
    }

    /// Puts the drives into `pool`. Responds with the job that clears them, if any replicas have to move.
    fn assign_drives(
        &mut self,
        at: u64,
        pool: &str,
        drives: &BTreeSet<DriveId>,
        keep_data: bool,
    ) -> AdminResponse {
        let displaced = self.displaced_volumes(pool, drives);
        let changed = Vec::from_iter(drives.iter().copied().filter(|drive| self.pool_of(*drive) != pool));
        let before = self.replicas_to_relocate(MoveKind::PoolChange(()));

        for drive in drives {
            self.update_drive_row(*drive, |row| {
                row.pool = (pool != DEFAULT_POOL).then(|| pool.to_owned());
                row.clearing = !keep_data && (row.clearing || !displaced.is_empty());
            });
        }
        self.record_change(Change::Nodes);
        if !changed.is_empty() {
            let drives = changed.iter().copied().filter(|drive| self.is_whole_drive(*drive)).collect();
            self.log_event(at, EventKind::Pools(PoolEvent::Assigned { pool: pool.into(), drives }));
        }

        if keep_data {
            for volume in displaced {
                self.follow_replicas(at, volume, None);
            }
            return AdminResponse::Done;
        }

        // The new drives can take some of the data that the pool already holds.
        let is_used =
            self.drives_in(pool).any(|drive| !changed.contains(&drive) && self.replicas_on(drive) > 0);
        if is_used && !changed.is_empty() {
            self.start_balance(at);
        }

        if displaced.is_empty() {
            return AdminResponse::Done;
        }
        if let Some(job) = self.running_move(MoveKind::PoolChange(())) {
            let added = self.replicas_to_relocate(MoveKind::PoolChange(())).saturating_sub(before);
            self.extend_move(at, job, added);
        }
        let job = self.start_move(at, "drives that changed pools".into(), MoveKind::PoolChange(()));
        AdminResponse::of(&JobStarted { job })
    }

    /// Makes the volume join another pool if that holds all of its replicas, or all of those of branch `only`.
    fn follow_replicas(&mut self, at: u64, volume: VolumeId, only: Option<BranchId>) {
        let branches = self.branches_of(volume).filter(|branch| only.is_none_or(|only| only == *branch));
        let drives = branches.flat_map(|branch| self.drives_of(branch));
        let mut pools = BTreeSet::from_iter(drives.map(|(drive, _)| self.pool_of(drive).to_owned()));
        let (Some(pool), old) = (pools.pop_first(), self.placement(volume)) else { return };
        if pools.is_empty() && pool != old.pool && self.volume_move(volume).is_none() {
            let to = Placement { pool, ..old };
            self.set_initial_placement(volume, to.clone());
            self.log_event(at, EventKind::Pools(PoolEvent::Placed { name: self.volume_label(volume), to }));
        }
    }

    /// Gives a recovered volume the pool in which its replicas were found. It may have been created or moved after the
    /// backup.
    pub(crate) fn recover_pool(&mut self, at: u64, branch: BranchId) {
        if self.has_pools() && self.has_volume(branch) {
            self.follow_replicas(at, self.branches[&branch].volume, Some(branch));
        }
    }

    /// Sets the placement of a volume whose replicas were just planned for it. The pool must exist.
    pub fn set_initial_placement(&mut self, volume: VolumeId, placement: Placement) {
        self.set_volume_row(volume, VolumePlacement { placement, previous: None });
    }

    /// Checks that [`VolumeMove`] would succeed.
    pub(crate) fn check_move(&self, volume: VolumeId, to: &Placement) -> Result<(), AdminRefusal> {
        let row = self.live_volume(volume)?;
        self.branches_of(volume).try_for_each(|branch| self.check_not_frozen(branch))?;

        // Repeating the running move is no conflict.
        if let Some(job) = self.volume_move(volume)
            && *to != self.placement(volume)
        {
            let name = row.name.clone();
            let job = job.to_string();
            let kind = "move".to_owned();
            return Err(AdminRefusal::JobInProgress { name, job, kind });
        }
        // The chunks that are still being created were placed for the old pool.
        if self.branches[&row.branch].phase() != Phase::Ready {
            return Err(AdminRefusal::NotReady { name: row.name.clone() });
        }
        self.check_placement(to, self.copies_of(volume))
    }

    /// Updates the rows after a job of this kind has ended. A cancelled move restores the previous placement,
    /// unless that can no longer hold all copies.
    pub(crate) fn end_relocation(&mut self, kind: MoveKind, state: JobState) {
        match kind {
            MoveKind::MoveVolume(volume) => {
                let VolumePlacement { placement, previous } =
                    self.volume_placements.get(&volume).cloned().unwrap_or_default();
                let is_cancelled = state == JobState::Cancelled;
                let placement = match previous {
                    Some(previous)
                        if is_cancelled
                            && self.check_placement(&previous, self.copies_of(volume)).is_ok() =>
                    {
                        previous
                    }
                    _ => placement,
                };
                self.set_initial_placement(volume, placement);
            }
            MoveKind::PoolChange(()) => {
                for drive in Vec::from_iter(self.clearing_drives()) {
                    self.update_drive_row(drive, |row| row.clearing = false);
                }
            }
            _ => {}
        }
    }

    /// Removes the row of a volume that is being erased, and aborts its move.
    pub(crate) fn forget_placement(&mut self, at: u64, volume: VolumeId) {
        self.end_move(at, MoveKind::MoveVolume(volume), JobState::Aborted);
        self.set_volume_row(volume, VolumePlacement::default());
    }

    /// Removes the row of a drive that is being removed.
    pub(crate) fn forget_drive_pool(&mut self, drive: DriveId) {
        self.update_drive_row(drive, |row| *row = DrivePlacement::default());
    }

    fn set_volume_row(&mut self, volume: VolumeId, row: VolumePlacement) {
        if row == VolumePlacement::default() {
            self.volume_placements.remove(&volume);
        } else {
            self.volume_placements.insert(volume, row);
        }
    }

    /// Changes a drive's row. A row with only default values is not stored.
    fn update_drive_row(&mut self, drive: DriveId, update: impl FnOnce(&mut DrivePlacement)) {
        let mut row = self.drive_placements.remove(&drive).unwrap_or_default();
        update(&mut row);
        if row != DrivePlacement::default() {
            self.drive_placements.insert(drive, row);
        }
    }
}

/// Returns `None` for the value that stands for a missing field.
fn specified(media: Media) -> Option<Media> {
    (media != Media::Unspecified).then_some(media)
}
