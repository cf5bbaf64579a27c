//! Queries on the replicated state: which drives a placement allows, and which replicas violate theirs.
//! Commands, the leader's planner and status output all use them.
//!
//! A *pool* is a named set of drives. A volume's *placement* names its pool, the zones that it may use, and
//! its *failure domain*: whether each copy needs its own node or its own zone. It applies to all *branches*
//! of the volume, which are the lines of its history. A replica that violates it is *misplaced*. After a
//! drive has changed pools, a job *clears* it of the replicas of its old pool. A *layout* stands for all
//! chunks with the same drives and replica states.

use crate::core::branches::layouts::Layout;
use crate::core::commands::total;
use crate::core::commands::validate::check_name;
use crate::core::placement::new_chunks::Plan;
use crate::state::MetaState;
use crate::stored::VolumePlacement;
use crate::stored::move_job::MoveKind;
use errors::{ErrorCode, Failure};
use proto::limits::COPIES_DEFAULT;
use proto::text::{abbreviate, count as counted};
use proto::{BranchId, Configuration, DriveId, JobId, Map, NodeId, VolumeId};
use schema::placement::DEFAULT_POOL;
use schema::refusal::{AdminRefusal, PoolRefusal};
use schema::rows::Placement;
use schema::v1::{self, FailureDomain, Media};
use std::collections::{BTreeMap, BTreeSet};

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// The placements of all branches, numbered. Work that depends only on the placement can be done once per number.
pub struct Placements {
    /// The distinct placements. The default one is the first.
    all: Vec<Placement>,
    numbers: Map<BranchId, usize>,
}

impl Placements {
    /// Collects the placements of all branches.
    pub fn of(state: &MetaState) -> Placements {
        let default = Placement::default();
        let mut known = BTreeMap::from([(&default, 0)]);
        let mut all = vec![default.clone()];
        let mut numbers = Map::with_capacity_and_hasher(state.volume_placements.len(), Default::default());
        // Both collections are in the order of the volumes.
        let mut branches = state.index.branches.iter().peekable();
        for (volume, row) in &state.volume_placements {
            let number = *known.entry(&row.placement).or_insert_with(|| {
                all.push(row.placement.clone());
                all.len() - 1
            });
            while let Some((owner, branch)) = branches.next_if(|(owner, _)| owner <= volume) {
                if owner == volume {
                    numbers.insert(*branch, number);
                }
            }
        }
        Placements { all, numbers }
    }

    /// Returns the position of the branch's placement among the distinct ones.
    pub fn number(&self, branch: BranchId) -> usize {
        self.numbers.get(&branch).copied().unwrap_or(0)
    }
}

impl MetaState {
    /// Returns whether there is any pool besides the default one.
    pub fn has_pools(&self) -> bool {
        !self.pools.is_empty()
    }

    /// Returns whether any volume is restricted to a part of the drives.
    pub fn has_placements(&self) -> bool {
        self.has_pools() || !self.volume_placements.is_empty()
    }

    /// Returns whether the pool exists. The default pool always does.
    pub fn pool_exists(&self, pool: &str) -> bool {
        pool == DEFAULT_POOL || self.pools.contains_key(pool)
    }

    /// Returns the name of the drive's pool.
    pub fn pool_of(&self, drive: DriveId) -> &str {
        self.drive_placements.get(&drive).and_then(|row| row.pool.as_deref()).unwrap_or(DEFAULT_POOL)
    }

    /// Returns the drive's media type, if it is known.
    pub fn media_of(&self, drive: DriveId) -> Option<Media> {
        let row = self.drive_placements.get(&drive)?;
        Media::try_from(row.chosen.or(row.detected)?).ok()
    }

    /// Returns the largest pool whose drives in service are all of this media type.
    pub fn pool_with_media(&self, media: Media) -> Option<String> {
        let capacity = |pool: &str| {
            let drives = || self.drives_in(pool).filter(|drive| self.is_in_service(&self.drives[drive]));
            let capacity = total(drives().map(|drive| self.drives[&drive].capacity));
            (capacity > 0 && drives().all(|drive| self.media_of(drive) == Some(media))).then_some(capacity)
        };
        let ranked = self.pool_names().filter_map(|pool| Some((std::cmp::Reverse(capacity(pool)?), pool)));
        ranked.min().map(|(_, pool)| pool.to_owned())
    }

    fn pool_names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(DEFAULT_POOL).chain(self.pools.keys().map(String::as_str))
    }

    pub(super) fn drives_in(&self, pool: &str) -> impl Iterator<Item = DriveId> {
        self.drives.keys().copied().filter(move |drive| self.pool_of(*drive) == pool)
    }

    /// Returns where the volume's replicas belong. During a move, that is the destination.
    pub fn placement(&self, volume: VolumeId) -> Placement {
        self.volume_placements.get(&volume).map(|row| row.placement.clone()).unwrap_or_default()
    }

    /// Returns the placement of the branch's volume.
    pub fn branch_placement(&self, branch: BranchId) -> Placement {
        self.branches.get(&branch).map(|row| self.placement(row.volume)).unwrap_or_default()
    }

    /// Returns the zone of the drive's node. It is empty if there is none.
    pub fn zone_of(&self, drive: DriveId) -> &str {
        self.drives.get(&drive).and_then(|row| self.nodes.get(&row.node)).map_or("", |node| &node.zone)
    }

    /// Returns whether the drive is in the placement's pool, and in a zone that the placement can use.
    pub fn allows(&self, placement: &Placement, drive: DriveId) -> bool {
        let zone = || self.zone_of(drive);
        self.pool_of(drive) == placement.pool
            && (placement.zones.is_empty() || placement.zones.contains(zone()))
            && (!placement.has_copy_per_zone() || !zone().is_empty())
    }

    /// Returns a value that two drives share if they are in the same failure domain.
    pub fn domain_of(&self, placement: &Placement, drive: DriveId) -> (&str, NodeId) {
        if placement.has_copy_per_zone() {
            (self.zone_of(drive), NodeId(0))
        } else {
            ("", self.drives[&drive].node)
        }
    }

    /// Counts the failure domains that can hold a replica without the drives `excluded`. Those that are down count.
    pub(super) fn count_domains(&self, placement: &Placement, excluded: &BTreeSet<DriveId>) -> usize {
        let usable = self.drives.iter().filter(|(drive, row)| {
            self.is_in_service(row) && !excluded.contains(drive) && self.allows(placement, **drive)
        });
        BTreeSet::from_iter(usable.map(|(drive, _)| self.domain_of(placement, *drive))).len()
    }

    /// Returns the number of copies that a volume with this placement gets unless the administrator chooses one.
    pub fn automatic_copies_in(&self, placement: &Placement) -> u8 {
        let domains = self.count_domains(placement, &BTreeSet::new());
        u8::try_from(domains).unwrap_or(u8::MAX).clamp(1, COPIES_DEFAULT)
    }

    /// Checks that a volume with this many copies can have the placement.
    ///
    /// # Errors
    ///
    /// Refuses an unknown pool, kind of domain or zone, and a placement with fewer failure domains than copies.
    pub fn check_placement(&self, placement: &Placement, copies: u8) -> Result<(), AdminRefusal> {
        self.check_pool_exists(&placement.pool)?;
        if placement.domain() == FailureDomain::Unspecified {
            return Err(PoolRefusal::BadDomain { word: "unknown".into() }.into());
        }
        for zone in &placement.zones {
            check_name(zone)?;
            if !self.nodes.values().any(|node| node.zone == *zone) {
                let failure = Failure::new(ErrorCode::NOT_FOUND, format!("No such zone: {zone}"))
                    .cause("no host is configured with this zone")
                    .fix("blockctl host list");
                return Err(failure.into());
            }
        }
        match self.count_domains(placement, &BTreeSet::new()) {
            have if have < usize::from(copies) => {
                Err(self.too_few_domains(placement, copies, count(have), 0))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_pool_exists(&self, pool: &str) -> Result<(), AdminRefusal> {
        check_name(pool)?;
        if self.pool_exists(pool) {
            Ok(())
        } else {
            let failure = Failure::new(ErrorCode::NOT_FOUND, format!("No such pool: {pool}"))
                .cause("the name is misspelled, or the pool was deleted")
                .fix("blockctl pool list");
            Err(failure.into())
        }
    }

    /// Returns the refusal for a placement with only `have` usable domains, and `full` drives that accept no replicas.
    /// It mentions pools only if the administrator uses them.
    pub fn too_few_domains(&self, placement: &Placement, need: u8, have: u32, full: u32) -> AdminRefusal {
        if placement.is_default() && !self.has_pools() {
            AdminRefusal::TooFewDomains { need, have, nodes: count(self.nodes.len()), full }
        } else if placement.pool == DEFAULT_POOL
            && self.has_pools()
            && self.drives_in(DEFAULT_POOL).count() == 0
        {
            let pools = Vec::from_iter(self.pools.keys().cloned());
            Failure::new(ErrorCode::POOL_REQUIRED, "The volume needs a pool")
                .cause(format!("the default pool has no drives; all are in {}", abbreviate(&pools)))
                .fix("choose one with --set pool=NAME, or through the volume's class or project")
                .into()
        } else {
            let message = format!(
                "The volume needs {} with a usable drive in {placement}; available: {have}",
                counted(need, placement.domain().noun())
            );
            let cause = format!(
                "each copy needs its own {}{}; drives that are full or accept no more copies: {full}",
                placement.domain().noun(),
                if placement.domain() == FailureDomain::Zone {
                    ", and hosts without a zone do not count"
                } else {
                    ""
                }
            );
            Failure::new(ErrorCode::TOO_FEW_DOMAINS, message)
                .cause(cause)
                .fix(format!(
                    "ask for fewer copies, or: blockctl drive set --pool {} DRIVE...",
                    placement.pool
                ))
                .into()
        }
    }

    /// Refuses the drives of new chunks if they were chosen before one of them changed pools, or before the
    /// placement changed.
    pub(crate) fn check_plan_in(&self, plan: &Plan, placement: &Placement) -> Result<(), AdminRefusal> {
        let is_valid = |group: &Vec<DriveId>| {
            group.iter().all(|drive| self.drives.contains_key(drive) && self.allows(placement, *drive))
                && BTreeSet::from_iter(group.iter().map(|d| self.domain_of(placement, *d))).len()
                    == group.len()
        };
        if plan.groups.iter().all(is_valid) { Ok(()) } else { Err(AdminRefusal::PlacementOutdated) }
    }

    /// Returns the drives of the chunk's misplaced members. Of several members in one zone, the first is in its place.
    pub fn misplaced_members(&self, placement: &Placement, config: &Configuration) -> Vec<DriveId> {
        let mut taken_zones = Vec::new();
        let mut misplaced = Vec::new();
        for member in &config.members {
            let drive = member.location.drive;
            let zone = self.zone_of(drive);
            if !self.allows(placement, drive)
                || (placement.has_copy_per_zone() && taken_zones.contains(&zone))
            {
                misplaced.push(drive);
            } else {
                taken_zones.push(zone);
            }
        }
        misplaced
    }

    /// Counts the replicas in all branches of the volume that would be misplaced under `placement`.
    pub fn misplaced_replicas(&self, volume: VolumeId, placement: &Placement) -> u64 {
        let in_branch = |branch: BranchId| -> u64 {
            let (allowed, others): (Vec<_>, Vec<_>) =
                self.drives_of(branch).into_iter().partition(|(drive, _)| self.allows(placement, *drive));
            let zones = BTreeSet::from_iter(allowed.iter().map(|(drive, _)| self.zone_of(*drive)));
            // Unless two allowed drives could compete for one zone, the counts per drive are enough.
            if !placement.has_copy_per_zone() || zones.len() == allowed.len() {
                return others.iter().map(|(_, replicas)| u64::from(*replicas)).sum();
            }
            let misplaced = |config| self.misplaced_members(placement, &config).len() as u64;
            self.index
                .layouts
                .of(branch)
                .map(|(layout, chunks)| misplaced(layout.example()) * u64::from(chunks))
                .sum()
        };
        self.branches_of(volume).map(in_branch).sum()
    }

    /// Returns the volumes with misplaced replicas that no job is moving.
    pub fn misplaced_volumes(&self, placements: &Placements) -> BTreeSet<VolumeId> {
        if !self.has_placements() {
            return BTreeSet::new();
        }
        let mut volumes = BTreeSet::new();
        for (layout, branches) in self.index.layouts.iter() {
            // The branches with this layout need one verdict for each placement.
            let mut verdicts = vec![None; placements.all.len()];
            for (branch, _) in branches {
                let number = placements.number(*branch);
                if *verdicts[number].get_or_insert_with(|| self.violates(layout, &placements.all[number])) {
                    volumes.insert(self.branches[branch].volume);
                }
            }
        }
        volumes.retain(|volume| self.volume_move(*volume).is_none() && !self.has_frozen(*volume));
        volumes
    }

    /// Returns whether chunks with this layout are misplaced, other than on drives that are being cleared.
    fn violates(&self, layout: &Layout, placement: &Placement) -> bool {
        // A chunk that is being repaired may have a replica and its replacement in one zone.
        let shares_zone = || {
            let members = layout.drives().count();
            let zones = layout.drives().map(|drive| self.zone_of(drive));
            BTreeSet::from_iter(zones).len() < members && members <= usize::from(layout.copies)
        };
        layout.drives().any(|drive| !self.is_clearing(drive) && !self.allows(placement, drive))
            || (placement.has_copy_per_zone() && shares_zone())
    }

    /// Returns the highest number of copies among the volume's branches.
    pub(crate) fn copies_of(&self, volume: VolumeId) -> u8 {
        self.branches_of(volume).map(|branch| self.branches[&branch].class.copies()).max().unwrap_or(1)
    }

    /// Returns the branches whose placement does not allow the drive, each with its number of replicas there.
    pub fn foreign_branches(&self, drive: DriveId) -> impl Iterator<Item = (BranchId, u32)> {
        let uses =
            self.branches_on(drive).into_iter().flatten().map(|(branch, replicas)| (*branch, *replicas));
        uses.filter(move |(branch, _)| !self.allows(&self.branch_placement(*branch), drive))
    }

    /// Returns whether replicas of another pool are being moved off the drive.
    pub fn is_clearing(&self, drive: DriveId) -> bool {
        self.drive_placements.get(&drive).is_some_and(|row| row.clearing)
    }

    /// Returns the drives that have changed pools and are being cleared of foreign replicas.
    pub fn clearing_drives(&self) -> impl Iterator<Item = DriveId> {
        self.drive_placements.iter().filter(|(_, row)| row.clearing).map(|(drive, _)| *drive)
    }

    /// Returns the volume's running move.
    pub fn volume_move(&self, volume: VolumeId) -> Option<JobId> {
        self.running_move(MoveKind::MoveVolume(volume))
    }

    /// Returns the branches whose replicas a job of this kind has to move. Drains and balancing have none.
    pub fn relocating_branches(&self, kind: MoveKind) -> BTreeSet<BranchId> {
        match kind {
            MoveKind::MoveVolume(volume) => self.branches_of(volume).collect(),
            MoveKind::PoolChange(()) => {
                self.clearing_drives().flat_map(|d| self.foreign_branches(d)).map(|(b, _)| b).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// Returns the number of replicas that a job of this kind has yet to move. Drains and balancing have none.
    pub(crate) fn replicas_to_relocate(&self, kind: MoveKind) -> u64 {
        match kind {
            MoveKind::MoveVolume(volume) => self.misplaced_replicas(volume, &self.placement(volume)),
            MoveKind::PoolChange(()) => {
                self.clearing_drives().flat_map(|d| self.foreign_branches(d)).map(|(_, n)| u64::from(n)).sum()
            }
            _ => 0,
        }
    }

    /// Describes all pools, the default one first.
    pub fn pool_views(&self) -> Vec<v1::Pool> {
        let view = |pool: &str| {
            let volumes = self.volumes.iter().filter(|(volume, _)| self.placement(**volume).pool == pool);
            let sizes = Vec::from_iter(volumes.map(|(_, row)| self.branches[&row.branch].geometry.size));
            let media = BTreeSet::from_iter(self.drives_in(pool).filter_map(|drive| self.media_of(drive)));
            v1::Pool {
                name: pool.to_owned(),
                drives: self
                    .drives_in(pool)
                    .filter(|drive| self.is_whole_drive(*drive))
                    .map(|drive| drive.0)
                    .collect(),
                media: media.into_iter().map(i32::from).collect(),
                volumes: count(sizes.len()),
                // metad adds the other amounts from the nodes' reports.
                capacity: Some(v1::CapacitySummary {
                    provisioned: total(sizes.into_iter()),
                    ..Default::default()
                }),
            }
        };
        self.pool_names().map(view).collect()
    }

    /// Describes the placement of a volume, and how far its replicas follow it.
    pub fn placement_view(&self, volume: VolumeId) -> v1::Placement {
        let placement = self.placement(volume);
        let parents = self.levels_below(self.volumes[&volume].branch).into_iter();
        let pools = parents.map(|level| self.branch_placement(level.branch).pool);
        v1::Placement {
            misplaced_replicas: self.misplaced_replicas(volume, &placement),
            job: self.volume_move(volume).map(|job| job.0),
            inherited_pools: BTreeSet::from_iter(pools)
                .into_iter()
                .filter(|pool| *pool != placement.pool)
                .collect(),
            failure_domain: placement.domain,
            zones: placement.zones.into_iter().collect(),
            pool: placement.pool,
        }
    }

    /// Returns whether the rows refer only to pools, drives and volumes that exist.
    pub(crate) fn pools_are_consistent(&self) -> bool {
        let has_pools = |row: &VolumePlacement| {
            row.previous.iter().chain([&row.placement]).all(|placement| self.pool_exists(&placement.pool))
        };
        self.drive_placements
            .keys()
            .all(|d| self.drives.contains_key(d) && self.pool_exists(self.pool_of(*d)))
            && self.volume_placements.iter().all(|(v, row)| self.any_volume(*v).is_some() && has_pools(row))
    }
}
