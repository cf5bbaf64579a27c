//! The switch, which gives all disks of a restore their names within one command, or none of them.
//!
//! A volume that has such a name moves aside within its project, which changes no quota and no reader.

use super::steps::Restore;
use super::subject::{identity, last_guest, slot_of};
use crate::core::calls::call::Result;
use crate::core::commands::op::Apply;
use crate::features::protection::backups::recovery::{hand_over, own_volume, release_restored};
use crate::features::protection::clones::plan_like;
use crate::features::protection::{plans, snapshots};
use crate::features::volumes::{Sources, sealed_point};
use crate::features::{projects, shares};
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{
    DiskIdentity, DiskRoute, GuardedVolume, QuotaSet, RecoverDisk, RecoverStage, ReplacedDisk, Trashed,
    VolumeCreate, VolumeRename, VolumeRestore, VolumeSet,
};
use errors::{ErrorCode, Failure};
use proto::limits::NAME_MAX;
use proto::names::project_of;
use proto::text::text_if;
use proto::{BranchId, Geometry, JobId, VolumeId};
use schema::catalog::Config;
use schema::guests::{GuestKey, LABEL};
use schema::refusal::{AdminRefusal, KeyRefusal, ObjectKind};
use schema::selector::{PVE_DISK, PVE_GUEST, PVE_OWNER};
use std::collections::{BTreeMap, BTreeSet};

/// With this label, a hibernated VM would resume on the volume.
const PVE_BRANCH: &str = "pve.branch";
/// Says that a guest is hibernated or a template.
pub(super) const PVE_STATE: &str = "pve.state";
/// The labels that tie a volume to its guest.
const TIES: [&str; 7] = [LABEL, PVE_GUEST, PVE_DISK, PVE_BRANCH, "pve.name", "pve.elsewhere", PVE_STATE];

/// Returns a name such as `db-before-j7` for the disk with this index.
pub(super) fn side_name(name: &str, index: usize, word: &str, job: JobId) -> Result<String> {
    let suffix = format!("-{word}-{job}");
    // The names of a guest's disks usually differ only at their ends.
    let suffix = text_if(name.len() + suffix.len() > NAME_MAX, format!("-{index}")) + &suffix;
    let stem: String = name.chars().take(NAME_MAX - suffix.len()).collect();
    if project_of(&stem) != project_of(name) || stem.ends_with('/') {
        return Err(Failure::new(ErrorCode::NOT_RECOVERED, format!("volume {name} cannot be restored"))
            .cause("the name of its project leaves no room for a temporary name")
            .fix("use `blockctl backup restore`, or restore the volume on the dashboard's page Trash")
            .into());
    }
    Ok(stem + &suffix)
}

/// Returns the commands that create the clones among the disks, with the settings of their sources.
pub(super) fn plan_clones(cx: &Context, disks: &[RecoverDisk]) -> Result<Vec<VolumeCreate>> {
    let state = cx.state;
    let disks = Vec::from_iter(disks.iter().filter(|disk| disk.route() == DiskRoute::Clone));
    let mut clones = Vec::new();
    for disk in &disks {
        let name = if disk.name.is_empty() { &disk.source } else { &disk.name };
        let config = Config { key: disk.key.clone(), ..Config::default() };
        let resolved = match projects::resolve_new(state, name, &config, None, disk.volume) {
            Err(AdminRefusal::Keys(KeyRefusal::KeyNeeded)) => {
                return Err(KeyRefusal::KeysNeeded { count: disks.len() }.into());
            }
            resolved => resolved?,
        };
        // Until its fork point exists, a disk needs only its key.
        let Some(parent) = disk.view else { continue };
        let snapshot = sealed_point(state, parent.key(), Sources::LiveOrTrashed)?;
        let geometry = Geometry { size: snapshot.size, ..state.branches()[&parent.branch].geometry };
        let destination = state.new_destination(name, &resolved.placement, &resolved.entry.local);
        let plan = plan_like(cx, parent.branch, resolved.class, geometry, None, &destination)?;
        clones.push(VolumeCreate {
            parent: Some(parent),
            ..resolved.into_command(name.clone(), geometry, plan)
        });
    }
    Ok(clones)
}

fn create_all(state: &mut MetaState, at: u64, clones: &[VolumeCreate]) -> Result<()> {
    // The clones compete only for names and quotas, so none can fail after these checks.
    let mut earlier: Vec<projects::NewVolume> = Vec::new();
    for create in clones {
        if earlier.iter().any(|other| other.create.name == create.name) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: create.name.clone() });
        }
        let new =
            projects::NewVolume { create, pool: create.check(state, Sources::LiveOrTrashed)?.placement.pool };
        projects::check_joint_demand(state, &new, &earlier)?;
        earlier.push(new);
    }
    clones.iter().try_for_each(|create| create.create(state, at, Sources::LiveOrTrashed).map(drop))
}

/// Gives a volume another name, and takes it out of the trash.
struct Move {
    volume: VolumeId,
    from: String,
    to: String,
    trashed: Option<Trashed>,
}

/// Makes all moves and creates all clones, or else leaves every volume where it was.
fn move_all(state: &mut MetaState, at: u64, moves: &[Move], clones: &[VolumeCreate]) -> Result<()> {
    // Each move changes the names and the quota that the next one finds, so they cannot be checked beforehand.
    let mut done = 0;
    let moved = moves.iter().try_for_each(|Move { volume, from, to, trashed }| -> Result<()> {
        match trashed {
            Some(_) => VolumeRestore { volume: *volume, name: to.clone() }.apply(state, at)?,
            None => VolumeRename { volume: *volume, from: from.clone(), to: to.clone() }.apply(state, at)?,
        };
        done += 1;
        Ok(())
    });
    let outcome = moved.and_then(|()| create_all(state, at, clones));
    if outcome.is_err() {
        for Move { volume, from, trashed, .. } in moves[..done].iter().rev() {
            match trashed {
                Some(row) => state.return_to_trash(*volume, row.clone()),
                None => state.rename_volume(*volume, from),
            }
        }
    }
    outcome
}

impl Restore {
    pub fn switch(&mut self, state: &mut MetaState, clones: &[VolumeCreate]) -> Result<()> {
        self.check_saved(state)?;
        let mut moves = Vec::new();
        let mut replaced = Vec::new();
        for (index, disk) in self.work.disks.iter().enumerate() {
            let Some(volume) = disk.volume.filter(|_| disk.route() == DiskRoute::Move) else { continue };
            if let Some(old) = disk.occupant {
                shares::check_replacement(state, old, volume, disk.backup.as_ref())?;
            }
            if let Some(old) = disk.occupant.filter(|old| state.volumes().contains_key(old)) {
                let row = self.replaced_row(state, old, &disk.name, index)?;
                moves.push(Move {
                    volume: old,
                    from: row.name.clone(),
                    to: row.kept_as.clone(),
                    trashed: None,
                });
                replaced.push((old, row));
            }
            if disk.backup.is_some() {
                // If the switch is refused, the job fails, so the volume is released in any case.
                release_restored(state, self.at, volume);
            }
            let trashed = state.trash().get(&volume).cloned();
            moves.push(Move { volume, from: disk.source.clone(), to: disk.name.clone(), trashed });
        }
        move_all(state, self.at, &moves, clones)?;

        for (old, row) in replaced {
            for guarded in self.work.guarded.iter_mut().filter(|guarded| guarded.volume == old) {
                guarded.name.clone_from(&row.kept_as);
            }
            state.features.restore.replaced.insert(old, row);
            self.relabel(state, old, &TIES, BTreeMap::new());
            self.progress.previous = Some(format!("before:{}", self.job));
        }
        let mut disks = std::mem::take(&mut self.work.disks);
        if self.work.guest.as_ref().is_some_and(|guest| guest.is_standby()) {
            // The disks of a promoted standby stay in place, but pass to this site's cluster of Proxmox VE.
            for disk in disks.iter().filter(|disk| disk.route() == DiskRoute::Stay) {
                let Some(volume) = disk.volume else { continue };
                self.relabel(state, volume, &[PVE_BRANCH], disk.labels.clone());
            }
        }
        for disk in disks.iter_mut().filter(|disk| disk.route() != DiskRoute::Stay) {
            self.settle(state, disk);
        }
        self.work.disks = disks;
        self.end_overwrite(state);
        self.progress.is_switched = true;
        self.progress.set_stage(if self.work.has_views() { RecoverStage::Save } else { RecoverStage::Ready });
        Ok(())
    }

    fn replaced_row(
        &self,
        state: &MetaState,
        old: VolumeId,
        name: &str,
        index: usize,
    ) -> Result<ReplacedDisk> {
        let guest = last_guest(state, old).expect("every volume has a guest");
        Ok(ReplacedDisk {
            job: self.job,
            replaced_ms: self.at,
            branches: self.branches_of(state, &guest),
            guest: guest.name,
            owner: guest.owner,
            slot: slot_of(state, old),
            name: name.into(),
            kept_as: side_name(name, index, "before", self.job)?,
        })
    }

    /// Returns the branches of the guarded volumes, and of the guest's other disks if only one is restored.
    fn branches_of(&self, state: &MetaState, guest: &GuestKey) -> Vec<BranchId> {
        let guarded = self.work.guarded.iter().map(|guarded| guarded.volume);
        let volumes = BTreeSet::from_iter(guarded.chain(plans::disks_of(state, guest)));
        volumes.iter().filter_map(|volume| Some(state.volumes().get(volume)?.branch)).collect()
    }

    /// Makes a volume that has just got its name a disk of its guest.
    fn settle(&mut self, state: &mut MetaState, disk: &mut RecoverDisk) {
        let Some((volume, _)) = state.volume_named(&disk.name) else { return };
        if disk.route() == DiskRoute::Clone {
            disk.view = None;
            disk.key = None;
        }
        disk.volume = Some(volume);
        disk.source.clone_from(&disk.name);
        disk.set_route(DiskRoute::Stay);
        if disk.view.is_some() {
            self.work.guarded.push(GuardedVolume::of(state, volume));
        }
        state.features.restore.replaced.remove(&volume);
        let stale = if disk.keeps_labels { vec![PVE_BRANCH] } else { [&TIES[..], &[PVE_OWNER]].concat() };
        self.relabel(state, volume, &stale, disk.labels.clone());

        if let Some(backup) = disk.backup.as_ref().filter(|_| !self.work.copy) {
            state
                .features
                .restore
                .identities
                .insert(volume, DiskIdentity { lineage: backup.lineage.clone() });
        }
        if let Some(old) = disk.occupant {
            if let Some(guest) = &mut self.work.guest {
                guest.swapped = true;
            }
            self.inherit(state, disk, old, volume);
        }
        if !self.work.copy {
            disk.record_predecessors(state, volume);
            plans::note_restored(state, volume, disk.occupant);
        }
        if let Some(backup) = &disk.backup
            && let Some(source) = own_volume(state, backup)
        {
            shares::note_restored(state, volume, source, backup);
        }
    }

    fn relabel(
        &mut self,
        state: &mut MetaState,
        volume: VolumeId,
        stale: &[&str],
        labels: BTreeMap<String, String>,
    ) {
        let remove_labels =
            stale.iter().map(|key| key.to_string()).filter(|key| !labels.contains_key(key)).collect();
        let set = VolumeSet { volume, labels, remove_labels, ..VolumeSet::default() }.apply(state, self.at);
        let name = &state.volumes()[&volume].name;
        self.add_notes(set.err().map(|refusal| {
            format!("Volume {name} lacks the labels of its guest: {}", refusal.failure().summary())
        }));
    }

    /// Gives `new` the identity and the snapshot quota of `old`, and if they are one disk, its backups and rights.
    fn inherit(&mut self, state: &mut MetaState, disk: &RecoverDisk, old: VolumeId, new: VolumeId) {
        let name = &disk.name;
        let notes = &mut self.progress.notes;
        if state.any_volume(old).is_none() {
            notes.push(format!(
                "The old volume {name} was erased meanwhile, so repeat its grants, and check its standbys"
            ));
            return;
        }
        let lineage = identity(state, old);
        for volume in [old, new] {
            state.features.restore.identities.insert(volume, DiskIdentity { lineage: lineage.clone() });
        }
        match &disk.backup {
            Some(backup) => hand_over(state, self.at, self.job, backup, [old, new]),
            // The positions of an older volume would put its next backups before the existing ones.
            None => notes
                .push(format!("Disk {name} begins a new series of backups, so check its standbys, if any")),
        }
        notes.extend(disk.pass_rights(state, old, new));
        if let Some(quota) = snapshots::quota(state, old) {
            let set = QuotaSet { volume: new, quota: Some(quota) }.apply(state, self.at);
            notes.extend(set.err().map(|refusal| {
                format!("Disk {name} has no snapshot quota: {}", refusal.failure().summary())
            }));
        }
        let own = |volume| {
            projects::catalog_entry(state, volume).map(|entry| entry.local.clone()).unwrap_or_default()
        };
        if own(old) != own(new) {
            notes.push(format!(
                "The properties of {name} have changed; see blockctl volume show --properties {name}"
            ));
        }
    }
}
