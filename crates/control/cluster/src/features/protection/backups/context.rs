//! The inputs of every decision about backups, and the checks that several calls share.

use crate::core::calls::call::{Call, Result};
use crate::core::leader::Core;
use crate::features::protection::plans;
use crate::features::protection::status::volume_line;
use crate::features::volumes;
use crate::state::MetaState;
use errors::{ErrorCode, Failure, exit};
use protection_rules::backups::retention::{Expiry, PlanRetention};
use protection_rules::backups::state::{BackupState, BackupTables};
use protection_rules::backups::{plan_of_policy, volume_record_name};
use protection_rules::tiers::evaluation::Inventory;
use proto::VolumeId;
use schema::refusal::AdminRefusal;
use schema::roles::privileges::Privilege;
use schema::rows::{
    Catalog, CatalogEntry, Lineage, RepositoryConfig, RepositoryStatus, StartBackups, VolumeStatus,
};
use schema::v1;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

/// Read-only access to the state, the clock and the caller, for the duration of one decision.
pub struct BackupContext<'a> {
    pub core: &'a Core,
    pub state: &'a MetaState,
    pub tables: &'a BackupTables,
    /// The cluster's clock in Unix milliseconds.
    pub now_ms: u64,
    /// `None` for the leader's own decisions, which are not restricted.
    call: Option<&'a Call>,
    /// The volume that continues each lineage, by its hash.
    owners: OnceCell<BTreeMap<String, VolumeId>>,
    backups: OnceCell<BackupState>,
}

/// Returns the refusal of a malformed argument.
pub fn invalid(message: impl Into<String>, fix: &str) -> AdminRefusal {
    Failure::new(ErrorCode::USAGE, message).fix(fix).into()
}

/// Checks the name of a repository, a rule or a hook.
pub fn check_name(name: &str) -> Result<()> {
    let fix = "use at most 64 letters, digits, '-', '_' or '.', and do not begin with '-' or '.'";
    if protection_rules::backups::is_valid_name(name) {
        Ok(())
    } else {
        Err(invalid(format!("{name:?} is not a valid name"), fix))
    }
}

impl<'a> BackupContext<'a> {
    pub fn new(core: &'a Core, state: &'a MetaState, call: Option<&'a Call>) -> Self {
        BackupContext {
            core,
            state,
            tables: state.backups(),
            now_ms: core.stamp_ms(),
            call,
            owners: OnceCell::new(),
            backups: OnceCell::new(),
        }
    }

    /// Returns the tables together with the tasks. Most checks for outdated rows need no task, and so decode none.
    pub fn backups(&self) -> &BackupState {
        self.backups.get_or_init(|| super::backup_state(self.state))
    }

    /// See [`Call::require`].
    pub fn require(&self, privilege: Privilege) -> Result<()> {
        self.call.map_or(Ok(()), |call| call.require(privilege))
    }

    /// Returns whether the caller is confined to a project.
    pub fn is_confined(&self) -> bool {
        self.call.and_then(Call::project).is_some()
    }

    pub fn is_provisioner(&self) -> bool {
        self.call.is_some_and(Call::is_provisioner)
    }

    /// Returns whether the caller may know of the volume with this name.
    pub fn contains(&self, name: &str) -> bool {
        self.call.is_none_or(|call| call.contains(name))
    }

    /// Returns the current name of a backup's volume, if this cluster has that volume, perhaps in the trash. The name in
    /// the backup proves nothing: another cluster or a deleted project may have had the same one.
    pub fn origin(&self, backup: &CatalogEntry) -> Option<&str> {
        Some(&self.state.any_volume(VolumeId(backup.volume_id)).filter(|_| self.is_own(backup))?.name)
    }

    /// Returns whether this cluster has made the backup.
    pub fn is_own(&self, backup: &CatalogEntry) -> bool {
        super::recovery::is_own(self.state, backup)
    }

    /// Returns the volume that continues the backup's lineage, if one is recorded.
    fn heir(&self, backup: &CatalogEntry) -> Option<VolumeId> {
        let entry =
            |(id, lineage): (&str, &Lineage)| Some((Lineage::hash(&lineage.id), VolumeId(id.parse().ok()?)));
        let owners = self.owners.get_or_init(|| self.tables.named().filter_map(entry).collect());
        owners.get(&backup.lineage).copied()
    }

    /// Returns the ID and the current name of the volume whose project may use the backup. That is its
    /// [origin](Self::origin), or once that is erased, the volume that has replaced it, as in a recovery.
    pub fn origin_or_successor(&self, backup: &CatalogEntry) -> Option<(VolumeId, &str)> {
        if let Some(name) = self.origin(backup) {
            return Some((VolumeId(backup.volume_id), name));
        }
        // A standby continues another cluster's lineage, whose projects are not those of this cluster.
        if !self.is_own(backup) {
            return None;
        }
        let heir = self.heir(backup)?;
        Some((heir, self.state.any_volume(heir)?.name.as_str()))
    }

    /// Returns whether the name in `status` no longer denotes the volume that was backed up.
    pub fn is_misplaced(&self, status: &VolumeStatus) -> bool {
        let current = self.state.volume_named(&status.volume).map(|(id, _)| id.0);
        current.is_none()
            || status.last.as_ref().is_some_and(|last| last.volume_id != 0 && Some(last.volume_id) != current)
    }

    /// Returns whether `name`, which is `VOLUME` or `VOLUME@SNAPSHOT`, denotes the backup by its volume's current name.
    pub fn is_of(&self, backup: &CatalogEntry, name: &str) -> bool {
        let (volume, snapshot) = name.split_once('@').unwrap_or((name, &backup.snapshot));
        snapshot == backup.snapshot && self.owner(backup) == Some(volume)
    }

    /// Returns the current name of the volume outside the trash to which a backup belongs.
    pub fn owner(&self, backup: &CatalogEntry) -> Option<&str> {
        let id = self.heir(backup).or(self.origin(backup).and(Some(VolumeId(backup.volume_id))))?;
        let name = &self.state.volumes().get(&id)?.name;
        self.contains(name).then_some(name)
    }

    /// Returns whether the plan that made the backup still backs its volume up to `repository`. Otherwise
    /// the backup no longer expires.
    pub fn is_retained_by(&self, backup: &CatalogEntry, repository: &str) -> bool {
        let volume = self.owner(backup).and_then(|name| self.state.volume_named(name));
        volume.and_then(|(id, _)| plans::plan_of(self.state, id)).is_some_and(|plan| {
            plan.name == plan_of_policy(&backup.policy)
                && plan.backups.iter().any(|entry| entry.repository == repository)
        })
    }

    /// Returns when the backup of an extra run expires. The result is empty for every other backup.
    pub fn expiry(&self, repository: &str, backup: &CatalogEntry) -> Expiry {
        if !backup.is_extra() || !self.is_retained_by(backup, repository) {
            return Expiry::default();
        }
        let Some((_, row)) = self.state.schedule_named::<StartBackups>(&backup.policy) else {
            return Expiry::default();
        };
        // A volume that was renamed has its newer backups in another catalog.
        let names = BTreeSet::from_iter(self.owner(backup).into_iter().chain([backup.volume.as_str()]));
        let catalogs = names
            .into_iter()
            .filter_map(|name| self.tables.find::<Catalog>(&volume_record_name(repository, name)));
        let newer = catalogs.flat_map(|catalog| &catalog.backups).filter(|other| {
            other.sequence > backup.sequence
                && other.lineage == backup.lineage
                && other.policy == backup.policy
        });
        let retention = PlanRetention {
            keep: row.keep,
            zone: row.zone(),
            timeline: self.state.timeline(),
            now_ms: self.now_ms,
        };
        retention.expiry_of_extra(backup.taken_ms, newer.count())
    }

    /// Describes a backup under the current name of its volume.
    pub fn describe(&self, repository: &str, backup: &CatalogEntry) -> v1::VolumeBackup {
        let expiry = self.expiry(repository, backup);
        let owner = self.owner(backup);
        let predecessor =
            owner.is_none() && backup.volume_id != 0 && self.state.volume_named(&backup.volume).is_some();
        v1::VolumeBackup {
            volume: owner.unwrap_or(&backup.volume).into(),
            predecessor,
            expires_ms: expiry.at_ms,
            expires_after_backups: expiry.after_backups,
            ..backup.to_api(self.damaged(repository))
        }
    }

    /// Returns whether the caller may know of a backup. For a project's member, its volume must have been in the project
    /// then, and must be there now.
    pub fn sees(&self, backup: &CatalogEntry) -> bool {
        if !self.is_confined() {
            return true;
        }
        self.contains(&backup.volume)
            && self.origin_or_successor(backup).is_some_and(|(_, name)| self.contains(name))
    }

    /// Returns the name of a repository that exists. Without a `name`, the cluster must have only one.
    pub fn repository(&self, name: Option<&str>) -> Result<String> {
        let names = Vec::from_iter(self.tables.named::<RepositoryConfig>().map(|(name, _)| name));
        let refusal = |message: &str| Failure::new(ErrorCode::UNKNOWN_REPOSITORY, message);
        let failure = match (name, &names[..]) {
            (Some(name), _) if names.contains(&name) => return Ok(name.into()),
            (None, [name]) => return Ok((*name).into()),
            (Some(name), _) => {
                refusal(&format!("repository {name} does not exist")).fix("blockctl repository list")
            }
            (None, []) => refusal("the cluster has no backup repository")
                .with_exit(exit::PRECONDITION)
                .fix("blockctl repository add NAME URL"),
            (None, _) => refusal("the cluster has several backup repositories")
                .with_exit(exit::USAGE)
                .fix(format!("add --repository with one of {}", names.join(", "))),
        };
        Err(failure.into())
    }

    pub fn catalogs(&self, repository: &str) -> impl Iterator<Item = &'a Catalog> {
        self.tables.values::<Catalog>().filter(move |catalog| catalog.repository == repository)
    }

    /// Returns the IDs of the repository's damaged backups.
    pub fn damaged(&self, repository: &str) -> &'a [String] {
        self.tables.find::<RepositoryStatus>(repository).map_or(&[], |status| &status.damaged)
    }

    pub fn volume(&self, id: VolumeId) -> v1::VolumeSummary {
        let used = self.call.and_then(|call| call.inputs.used.get(&id).copied());
        v1::VolumeSummary { used, ..volume_line(self.state, id) }
    }

    /// Returns the volumes outside the trash, by name.
    pub fn volumes(&self) -> Vec<v1::VolumeSummary> {
        let mut volumes = Vec::from_iter(self.state.volumes().keys().map(|id| self.volume(*id)));
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        volumes
    }

    /// Divides volumes by their guests. The groups are in the order of their first members.
    ///
    /// Each group needs one task, because a task takes its snapshots only when it leaves the queue.
    pub fn by_guest(&self, volumes: &[String]) -> Vec<Vec<String>> {
        let mut groups: Vec<Vec<String>> = Vec::new();
        let mut positions = BTreeMap::new();
        for name in volumes {
            let group = self.state.volume_named(name).and_then(|(id, _)| plans::guest_of(self.state, id));
            let position = *positions.entry(group.ok_or(name)).or_insert(groups.len());
            match groups.get_mut(position) {
                Some(members) => members.push(name.clone()),
                None => groups.push(vec![name.clone()]),
            }
        }
        groups
    }

    pub fn inventory(&self) -> Inventory {
        Inventory { records: super::backup_state(self.state), volumes: self.volumes() }
    }

    /// Refuses a volume that must not lose its local data. A deletion has exactly the same conditions.
    pub fn check_unneeded(&self, volume: VolumeId) -> Result<()> {
        volumes::check_delete(self.state, self.now_ms, volume, None, true, false).map(drop)
    }
}
