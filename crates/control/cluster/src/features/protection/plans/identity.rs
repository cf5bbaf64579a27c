//! Stores the guests, and decides to which of them each volume belongs.
//!
//! A volume's name and labels only *ask* for a guest, as [`key_of`] reads them. Low roles can choose both, so the stored
//! row decides. At the end of each command, [`follow_changes`] grants or defers what the changed volumes ask for, with
//! the rights of that command's caller. Below feature level 15 there are no rows, and names and labels decide alone.
//!
//! # Invariants
//!
//! - A *present* disk is a member that is neither in the trash nor kept only for its past. No two guests with present
//!   disks have the same key.
//! - A guest exists for as long as a member refers to it, and never spans projects.
//! - Only an administrator's label, or a move to another project, takes a volume's backups away.

use super::assignments::{Targets, plan_of};
use super::members::{self, asked_guest, belongs_to_job, is_kept_for_its_past, labelled, looks_temporary};
use super::spec::keeps_anything;
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::features::protection::guests::latest_record;
use crate::features::{access, projects};
use crate::state::MetaState;
use crate::stored::{Creator, FormerDisk, Guest, GuestMember, Requester};
use proto::checksum::xxh3;
use proto::compat::FeatureLevel;
use proto::limits::NAME_MAX;
use proto::names::project_of;
use proto::{JobId, VolumeId};
use schema::guests::{GuestKey, LABEL};
use schema::roles::Role;
use schema::rows::{NewEvent, Standby};
use schema::selector::PVE_OWNER;
use schema::v1::{EventKind, PlanSpec};
use std::collections::{BTreeMap, BTreeSet};

/// The most former disks that a guest's row lists. If it had more, two old entries are merged.
const FORMER_DISKS_MAX: usize = 64;

/// The change that the current command has made to a volume. A later variant overrides an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Cause {
    /// It was created, renamed, deleted or undeleted, or a setting has changed.
    Changed,
    /// A label that names its guest was set or removed.
    Labelled,
    /// A restore, which has checked its caller's rights, has made it a disk of a guest.
    Restored,
    /// A restore has put it in the place of a volume whose request for a guest is unconfirmed.
    Unconfirmed,
}

/// The caller of the current command.
#[derive(Clone, Copy)]
enum Actor<'a> {
    /// An administrator of the cluster, a daemon, or the cluster itself.
    Administrator,
    /// An operator, or the administrator of a project. It may already delete every volume that it can name.
    Operator(&'a Requester),
    Provisioner(&'a Requester),
}

impl<'a> Actor<'a> {
    fn of(caller: Option<&'a Requester>) -> Actor<'a> {
        match caller.map(|caller| (caller, caller.role.as_deref())) {
            None | Some((_, None)) => Actor::Administrator,
            Some((caller, Some(role))) if role == Role::Provisioner.as_str() => Actor::Provisioner(caller),
            Some((caller, Some(_))) => Actor::Operator(caller),
        }
    }

    fn is_administrator(self) -> bool {
        matches!(self, Actor::Administrator)
    }

    fn as_creator(self) -> Option<Creator> {
        let (Actor::Operator(caller) | Actor::Provisioner(caller)) = self else { return None };
        let name = caller.user.clone().or_else(|| caller.name.clone()).unwrap_or_default();
        Some(Creator { name, is_provisioner: matches!(self, Actor::Provisioner(_)) })
    }

    /// Returns whether the caller may add `volume` to the guest, or take it away.
    fn has_right_to(self, state: &MetaState, guest: &GuestKey, volume: VolumeId) -> bool {
        match self {
            Actor::Administrator => true,
            _ if guest.owner.is_some() => false,
            Actor::Operator(_) => true,
            Actor::Provisioner(caller) => {
                let may_write =
                    |disk| caller.user.as_deref().is_some_and(|user| state.access().may_write(user, disk));
                // A guest in the trash keeps its name, so that a provisioner cannot block its return.
                present_disks(state, guest).filter(|disk| *disk != volume).all(may_write)
                    && trashed_disks(state, guest).all(|disk| is_provisioned(state, disk))
            }
        }
    }
}

impl Guest {
    fn key(&self) -> GuestKey {
        GuestKey { name: self.name.clone(), owner: self.owner.clone() }
    }
}

/// Returns the volume's row. It has none below feature level 15, or until the command that creates it has ended.
pub(super) fn member(state: &MetaState, volume: VolumeId) -> Option<&GuestMember> {
    state.features.plans.guest_members.get(&volume)
}

/// Returns the present key of the guest with this ID.
pub(crate) fn guest_with_id(state: &MetaState, id: u64) -> Option<GuestKey> {
    state.features.plans.guests.get(&id).map(Guest::key)
}

/// Returns the ID of the guest to which the volume belongs, or belonged last.
pub(crate) fn guest_id(state: &MetaState, volume: VolumeId) -> Option<u64> {
    member(state, volume)?.guest
}

/// Returns the name of the user or token below an administrator of the cluster that has created or named the volume.
/// Proxmox VE must not use such a volume until an administrator has given it an owner.
pub(crate) fn created_by(state: &MetaState, volume: VolumeId) -> Option<&str> {
    Some(&member(state, volume)?.creator.as_ref()?.name)
}

/// Returns the disks that the volume's guest has lost, and those that its disks have left in other guests.
pub(crate) fn former_disks(state: &MetaState, volume: VolumeId) -> &[FormerDisk] {
    let guest = guest_id(state, volume).and_then(|id| state.features.plans.guests.get(&id));
    guest.map_or(&[], |guest| &guest.former_disks)
}

/// Ends the volume's time as a present disk.
fn leave(state: &mut MetaState, volume: VolumeId) {
    if !is_present(state, volume) {
        return;
    }
    let left_ms = state.header().clock.wall_ms();
    let row = row_mut(state, volume);
    row.is_former = true;
    let former = FormerDisk { volume, name: row.name.clone(), joined_ms: row.joined_ms, left_ms };

    let id = row.guest.expect("a present disk has a guest");
    add_former_disk(state, id, former);
}

fn add_former_disk(state: &mut MetaState, guest: u64, mut former: FormerDisk) {
    let disks =
        &mut state.features.plans.guests.get_mut(&guest).expect("the guest has a member").former_disks;
    // The disks of a guest that move one after the other would otherwise list each other many times.
    let overlaps = |other: &FormerDisk| {
        other.volume == former.volume
            && other.joined_ms <= former.left_ms
            && former.joined_ms <= other.left_ms
    };
    if let Some(index) = disks.iter().position(overlaps) {
        let other = disks.remove(index);
        former.joined_ms = former.joined_ms.min(other.joined_ms);
        former.left_ms = former.left_ms.max(other.left_ms);
    }

    disks.insert(disks.partition_point(|other| other.left_ms <= former.left_ms), former);
    if disks.len() > FORMER_DISKS_MAX {
        // No point has the volume 0, so the merged time marks too many points as incomplete rather than too few.
        let oldest = disks.remove(0);
        disks[0].joined_ms = disks[0].joined_ms.min(oldest.joined_ms);
        disks[0].volume = VolumeId(0);
    }
}

/// Returns the disks that have been beside the volume in its guest, each with that time.
fn companions(state: &MetaState, at: u64, volume: VolumeId) -> Vec<FormerDisk> {
    let Some(id) = guest_id(state, volume) else { return Vec::new() };
    let mut disks = former_disks(state, volume).to_vec();
    for (&disk, row) in state.features.plans.guest_members.iter() {
        if row.guest == Some(id) && !row.is_former {
            disks.push(FormerDisk {
                volume: disk,
                name: row.name.clone(),
                joined_ms: row.joined_ms,
                left_ms: at,
            });
        }
    }

    let created_ms = state.any_volume(volume).map_or(0, |row| row.created_ms);
    disks.retain(|disk| disk.volume != volume && disk.left_ms > created_ms);
    for disk in &mut disks {
        disk.joined_ms = disk.joined_ms.max(created_ms);
    }
    disks
}

fn is_present(state: &MetaState, volume: VolumeId) -> bool {
    member(state, volume).is_some_and(|row| row.guest.is_some() && !row.is_former)
}

fn present_disks<'a>(state: &'a MetaState, guest: &GuestKey) -> impl Iterator<Item = VolumeId> + use<'a> {
    labelled(state).get(guest).into_iter().flatten().copied().filter(|disk| is_present(state, *disk))
}

/// Returns the volumes in the trash whose last guest has this key.
fn trashed_disks<'a>(state: &'a MetaState, guest: &'a GuestKey) -> impl Iterator<Item = VolumeId> {
    let last_guest = |disk| guest_id(state, disk).and_then(|id| guest_with_id(state, id));
    state.trash().keys().copied().filter(move |disk| last_guest(*disk).as_ref() == Some(guest))
}

/// Returns whether the trash has disks of a guest with this key, other than the guest of `volume`.
fn has_trashed_namesake(state: &MetaState, guest: &GuestKey, volume: VolumeId) -> bool {
    trashed_disks(state, guest).any(|disk| guest_id(state, disk) != guest_id(state, volume))
}

fn is_provisioned(state: &MetaState, volume: VolumeId) -> bool {
    member(state, volume).and_then(|row| row.creator.as_ref()).is_some_and(|creator| creator.is_provisioner)
}

/// Returns the guests with present disks that have this name, whatever their owners.
fn namesakes(state: &MetaState, name: &str) -> Vec<GuestKey> {
    let following = labelled(state).range(GuestKey { name: name.into(), owner: None }..).map(|(key, _)| key);
    let named = following.take_while(|key| key.name == name);
    named.filter(|key| present_disks(state, key).next().is_some()).cloned().collect()
}

fn has_label(state: &MetaState, volume: VolumeId, key: &str) -> bool {
    projects::catalog_entry(state, volume).is_some_and(|entry| entry.labels.contains_key(key))
}

fn row_mut(state: &mut MetaState, volume: VolumeId) -> &mut GuestMember {
    state.features.plans.guest_members.get_mut(&volume).expect("the volume has got its row")
}

pub(super) fn note(state: &mut MetaState, volume: VolumeId, cause: Cause) {
    let noted = state.features.plans.touched.entry(volume).or_insert(cause);
    *noted = cause.max(*noted);
}

/// Notes that a restore in place has made `new` a disk, instead of `old` if there was one.
pub(crate) fn note_restored(state: &mut MetaState, new: VolumeId, old: Option<VolumeId>) {
    if member(state, new).is_none() {
        return;
    }
    // The name under which it was restored says nothing about its guest.
    leave(state, new);
    note(state, new, Cause::Restored);

    // The caller of a restore in place has chosen neither the disk's name nor its guest.
    row_mut(state, new).creator = None;
    let Some(model) = old.and_then(|old| member(state, old)).cloned() else { return };
    let name = state.volumes()[&new].name.clone();
    set_guest(state, new, model.guest);
    if model.is_unconfirmed {
        note(state, new, Cause::Unconfirmed);
    }
    *row_mut(state, new) =
        GuestMember { name, is_former: false, joined_ms: state.header().clock.wall_ms(), ..model };
}

/// Removes the row of an erased volume.
pub(super) fn forget(state: &mut MetaState, volume: VolumeId) {
    leave(state, volume);
    if let Some(row) = state.features.plans.guest_members.remove(&volume) {
        remove_if_unused(state, row.guest);
    }
}

fn remove_if_unused(state: &mut MetaState, guest: Option<u64>) {
    let tables = &mut state.features.plans;
    if let Some(id) = guest
        && tables.guest_members.values().all(|row| row.guest != guest)
    {
        tables.guests.remove(&id);
    }
}

fn set_guest(state: &mut MetaState, volume: VolumeId, guest: Option<u64>) {
    let previous = std::mem::replace(&mut row_mut(state, volume).guest, guest);
    remove_if_unused(state, previous);
    members::index(state, volume);
}

fn add_guest(state: &mut MetaState, at: u64, founder: VolumeId, key: &GuestKey) -> u64 {
    // Backups contain the ID. A counter would repeat it after a restore of older metadata.
    let mut id = xxh3(at, format!("{} {founder}", state.applied().0).as_bytes());
    while state.features.plans.guests.contains_key(&id) {
        id = id.wrapping_add(1);
    }
    state
        .features
        .plans
        .guests
        .insert(id, Guest { name: key.name.clone(), owner: key.owner.clone(), former_disks: Vec::new() });
    id
}

/// Makes the volume a present disk of the guest with this key, which is created if necessary.
fn join(state: &mut MetaState, at: u64, volume: VolumeId, key: &GuestKey) {
    let holder = present_disks(state, key).find_map(|disk| guest_id(state, disk));
    // A guest that returns from the trash keeps its ID.
    let own = guest_id(state, volume).filter(|id| guest_with_id(state, *id).as_ref() == Some(key));
    let id = holder.or(own).unwrap_or_else(|| add_guest(state, at, volume, key));

    // The volume brings its snapshots and minutes, which would otherwise look complete without the disks that it leaves.
    if guest_id(state, volume) != Some(id) {
        for companion in companions(state, at, volume) {
            add_former_disk(state, id, companion);
        }
    }

    leave(state, volume);
    let row = row_mut(state, volume);
    row.is_former = false;
    row.joined_ms = at;
    row.is_unconfirmed = false;
    set_guest(state, volume, Some(id));
}

/// Returns a key that no guest has, and that is as close to `name` as possible.
fn unused_key(state: &MetaState, name: &str, volume: VolumeId, reserved: &GuestKey) -> GuestKey {
    let mut candidate = name.to_owned();
    let mut suffix = format!("-{volume}");
    while candidate == reserved.name || !namesakes(state, &candidate).is_empty() {
        candidate = name.chars().take(NAME_MAX.saturating_sub(suffix.len())).chain(suffix.chars()).collect();
        suffix.push('x');
    }
    GuestKey { name: candidate, owner: None }
}

fn own_target(key: &GuestKey) -> String {
    format!("guest:{}", key.name)
}

/// Returns the name of the plan that names the guest.
fn own_plan(state: &MetaState, key: &GuestKey) -> Option<String> {
    Targets::of(super::all(state).values()).own(key).map(|(_, plan)| plan.name.clone())
}

/// Lets `plan` name the guest, instead of any other plan.
fn add_target(state: &mut MetaState, plan: &str, target: String) {
    remove_target(state, &target);
    if let Some(spec) = state.features.plans.specs.get_mut(plan) {
        spec.applies_to.push(target);
    }
}

fn remove_target(state: &mut MetaState, target: &str) {
    let names = |spec: &&PlanSpec| spec.applies_to.iter().any(|other| other == target);
    for plan in Vec::from_iter(super::all(state).values().filter(names).map(|spec| spec.name.clone())) {
        let spec = state.features.plans.specs.get_mut(&plan).expect("it was just listed");
        spec.applies_to.retain(|other| other != target);
    }
}

/// Gives a guest without an owner another name. The plan that names it then has the new name too.
fn rename_guest(state: &mut MetaState, from: &GuestKey, to: &GuestKey) {
    let disks = Vec::from_iter(labelled(state).get(from).into_iter().flatten().copied());
    let Some(id) = present_disks(state, from).find_map(|disk| guest_id(state, disk)) else { return };
    if let Some(plan) = own_plan(state, from) {
        add_target(state, &plan, own_target(to));
    }
    state.features.plans.guests.get_mut(&id).expect("the guest has a member").name.clone_from(&to.name);
    for disk in disks {
        members::index(state, disk);
    }
}

fn log(state: &mut MetaState, at: u64, volume: &str, text: &str) {
    state.log_event(at, NewEvent::warning(EventKind::GuestChanged, text).about(volume));
}

/// Says how an administrator lets the volume join the guest for which it asks.
pub(super) fn confirmation(state: &MetaState, volume: VolumeId) -> String {
    let name = &state.volumes()[&volume].name;
    let asked = asked_guest(state, volume, name);
    let label = match &asked.owner {
        Some(owner) => format!("{PVE_OWNER}={owner}"),
        None => format!("{LABEL}={}", asked.name.rsplit('/').next().unwrap_or_default()),
    };
    format!(
        "Volume {name} has not joined guest {}. To confirm that it belongs there, an administrator runs: \
         blockctl volume label {name} {label}",
        asked.name
    )
}

/// One volume that the current command has changed.
struct Request<'a> {
    at: u64,
    volume: VolumeId,
    name: String,
    actor: Actor<'a>,
    cause: Cause,
    /// The guest of which it is a present disk.
    current: Option<GuestKey>,
    asked: GuestKey,
}

impl Request<'_> {
    /// Returns whether the caller has named the guest on purpose, and may reduce its protection.
    fn is_deliberate(&self) -> bool {
        self.actor.is_administrator() && self.cause >= Cause::Labelled
    }

    fn leaves_project(&self) -> bool {
        self.current.as_ref().is_some_and(|current| project_of(&current.name) != project_of(&self.name))
    }

    /// Returns whether the volume could lose protection as a disk of the guest for which it asks.
    fn would_weaken(&self, state: &MetaState) -> bool {
        let Some(old) = plan_of(state, self.volume) else { return false };
        let disks = Vec::from_iter(present_disks(state, &self.asked).chain([self.volume]));
        let targets = Targets::of(super::all(state).values());
        let new = targets.resolve_for(state, &self.asked, disks.into_iter()).map(|(_, plan)| plan);

        // Lower roles choose among the plans by a class. A plan that names a guest is not on offer to them.
        let takes_foreign_plan = !self.actor.is_administrator()
            && targets.own(&self.asked).is_some_and(|(_, own)| own.name != old.name);
        let backs_up = |plan: &PlanSpec| !plan.backups.is_empty();
        (backs_up(old) && (takes_foreign_plan || !new.is_some_and(backs_up)))
            || (keeps_anything(old) && !new.is_some_and(keeps_anything))
    }

    /// Returns whether the whole guest asks for a free name, so that it only changes its name.
    fn renames(&self, state: &MetaState, current: &GuestKey) -> bool {
        // The ID of a VM is its identity in Proxmox VE, so a disk with another ID is in another guest.
        if current.owner.is_some() || self.asked.owner.is_some() {
            return false;
        }
        let agrees = |disk: VolumeId| asked_guest(state, disk, &state.volumes()[&disk].name) == self.asked;
        if !namesakes(state, &self.asked.name).is_empty()
            || !present_disks(state, current).all(agrees)
            || !self.actor.has_right_to(state, current, self.volume)
        {
            return false;
        }

        // A plan may name a guest that does not exist yet.
        match (own_plan(state, current), own_plan(state, &self.asked)) {
            (Some(own), Some(waiting)) => own == waiting || self.actor.is_administrator(),
            // The guest in the trash would return with this one's plan.
            (Some(_), None) => self.is_deliberate() || !has_trashed_namesake(state, &self.asked, self.volume),
            (None, _) => self.is_deliberate() || self.leaves_project() || !self.would_weaken(state),
        }
    }

    /// Returns whether a disk remains in its guest although its name no longer says so.
    fn stays(&self, state: &MetaState) -> bool {
        if self.leaves_project() {
            return false;
        }
        match self.cause {
            // A new name counts only if it is that of another guest's disk.
            Cause::Changed => present_disks(state, &self.asked).next().is_none(),
            Cause::Labelled => false,
            Cause::Restored | Cause::Unconfirmed => {
                self.asked.owner.is_none() && !has_label(state, self.volume, LABEL)
            }
        }
    }

    /// Returns why the volume cannot join the guest for which it asks without an administrator's confirmation.
    fn obstacle(&self, state: &MetaState) -> Option<&'static str> {
        let Request { volume, actor, asked, current, .. } = self;
        let is_standby =
            |disk: VolumeId| state.backups().find::<Standby>(&state.volumes()[&disk].name).is_some();

        if current.iter().chain([asked]).any(|guest| !actor.has_right_to(state, guest, *volume)) {
            Some("its caller has no right to that guest")
        } else if !actor.is_administrator()
            && namesakes(state, &asked.name).iter().any(|other| other != asked)
        {
            Some("a guest of Proxmox VE has that name")
        } else if !self.is_deliberate() && present_disks(state, asked).count() >= GROUP_MAX {
            Some("that guest would have too many disks to be captured")
        } else if is_standby(*volume) && !present_disks(state, asked).all(is_standby) {
            // The name and the labels of a standby come from a repository.
            Some("it is a standby, and that guest is not")
        } else if current.is_some()
            && !self.is_deliberate()
            && !self.leaves_project()
            && self.would_weaken(state)
        {
            Some("it would lose protection")
        } else {
            None
        }
    }

    /// Takes the name away from a guest of a provisioner that was there first. Its disks would otherwise be in the new guest.
    fn displace_provisioner(&self, state: &mut MetaState) {
        let other = GuestKey { name: self.asked.name.clone(), owner: None };
        let disks = Vec::from_iter(present_disks(state, &other));
        // A restored disk returns to its siblings, and a label on a provisioner's volume confirms that it is one of them.
        let is_chosen = self.asked.owner.is_none()
            && (self.cause >= Cause::Restored
                || (has_label(state, self.volume, LABEL) && is_provisioned(state, self.volume)));
        if is_chosen
            || matches!(self.actor, Actor::Provisioner(_))
            || disks.is_empty()
            || disks.contains(&self.volume)
            || !disks.iter().all(|disk| is_provisioned(state, *disk))
        {
            return;
        }

        let substitute = unused_key(state, &other.name, disks[0], &other);
        rename_guest(state, &other, &substitute);
        for disk in disks {
            row_mut(state, disk).is_unconfirmed = true;
        }
        let text = format!(
            "Guest {} of a provisioner is now named {}, because volume {} asks for its name",
            other.name, substitute.name, self.name
        );
        log(state, self.at, &self.name, &text);
    }

    fn decide(&self, state: &mut MetaState) {
        let Request { at, volume, ref name, ref asked, .. } = *self;
        if self.current.as_ref() == Some(asked) {
            row_mut(state, volume).is_unconfirmed = false;
            return;
        }

        if let Some(current) = &self.current {
            if self.renames(state, current) {
                rename_guest(state, current, asked);
                // The plan may have been set for an earlier guest of that name, which can still return.
                if !has_trashed_namesake(state, current, volume) {
                    remove_target(state, &own_target(current));
                    remove_target(state, &format!("guest:{}", current.full_name()));
                }
                row_mut(state, volume).is_unconfirmed = false;
                return;
            }
            if self.stays(state) {
                row_mut(state, volume).is_unconfirmed = false;
                return;
            }
        }

        self.displace_provisioner(state);
        let Some(obstacle) = self.obstacle(state) else { return join(state, at, volume, asked) };
        if self.current.is_none() || self.leaves_project() {
            let own = unused_key(state, name, volume, asked);
            join(state, at, volume, &own);
        }
        row_mut(state, volume).is_unconfirmed = true;
        log(
            state,
            at,
            name,
            &format!("Volume {name} has not joined guest {}, because {obstacle}", asked.name),
        );
    }
}

/// Returns the lower role for which the current command continues a job.
fn creator_of_changed_job(state: &MetaState) -> Option<Creator> {
    let is_changed = |job: &JobId| state.jobs().get(job).is_some_and(|row| row.version == state.applied().0);
    state
        .features
        .plans
        .job_creators
        .iter()
        .find(|(job, _)| is_changed(job))
        .map(|(_, creator)| creator.clone())
}

/// Returns the lower role whose job has created the volume, either in the leader or through a backup daemon.
fn creator_through_job(state: &MetaState, volume: VolumeId) -> Option<Creator> {
    let tag = projects::catalog_entry(state, volume).and_then(|entry| entry.created_by_job.as_deref());
    let job = tag.and_then(|tag| tag.rsplit_once("-t")?.1.parse().ok()).map(JobId);
    job.and_then(|job| state.features.plans.job_creators.get(&job).cloned())
        .or_else(|| creator_of_changed_job(state))
}

/// Notes the jobs that the current command has started for a lower role, directly or as a step of another such job.
fn note_new_jobs(state: &mut MetaState, at: u64, caller: Actor) {
    let newest = state.jobs().values().rev();
    let added = newest.take_while(|row| row.version == state.applied().0 && row.created_ms == at);
    let added = Vec::from_iter(added.map(|row| row.id));
    if added.is_empty() {
        return;
    }
    if let Some(creator) = caller.as_creator().or_else(|| creator_of_changed_job(state)) {
        for job in added {
            state.features.plans.job_creators.insert(job, creator.clone());
        }
    }
}

fn forget_ended_jobs(state: &mut MetaState) {
    let has_ended = |job: &JobId| state.jobs().get(job).is_none_or(|row| row.has_ended());
    for job in Vec::from_iter(state.features.plans.job_creators.keys().copied().filter(has_ended)) {
        state.features.plans.job_creators.remove(&job);
    }
}

/// Updates the row of a volume outside the trash. Returns its request if the change concerns its guest.
fn refresh<'a>(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    cause: Cause,
    caller: Actor<'a>,
) -> Option<Request<'a>> {
    let name = state.volumes().get(&volume)?.name.clone();
    let actor = if cause >= Cause::Restored { Actor::Administrator } else { caller };
    let old = member(state, volume).cloned();
    let mut row = old.clone().unwrap_or_else(|| GuestMember {
        name: name.clone(),
        creator: actor
            .as_creator()
            .or_else(|| creator_through_job(state, volume).filter(|_| cause < Cause::Restored)),
        is_temporary: actor.is_administrator(),
        ..GuestMember::default()
    });

    // Only its creation makes a volume temporary, so no later name or label ends its backups.
    row.is_temporary &= looks_temporary(state, volume, &name);
    let is_renamed = std::mem::replace(&mut row.name, name.clone()) != name;
    if !has_label(state, volume, PVE_OWNER) {
        if is_renamed && row.creator.is_none() {
            row.creator = actor.as_creator();
        }
    } else if cause == Cause::Labelled && actor.is_administrator() {
        row.creator = None;
    }
    let is_past = is_kept_for_its_past(state, volume);
    let has_no_guest = is_past || row.is_temporary || belongs_to_job(state, volume);
    row.is_former |= has_no_guest;

    let previous = row.guest.and_then(|id| guest_with_id(state, id));
    let current = previous.clone().filter(|_| !row.is_former);
    if old.as_ref() != Some(&row) {
        state.features.plans.guest_members.insert(volume, row);
        members::index(state, volume);
    }
    let is_settled = current.is_some() && !is_renamed && cause == Cause::Changed;
    if has_no_guest || is_settled || cause == Cause::Unconfirmed {
        return None;
    }

    let has_returned = current.is_none() && !is_renamed && cause == Cause::Changed;
    let asked = previous.filter(|_| has_returned).unwrap_or_else(|| asked_guest(state, volume, &name));
    Some(Request { at, volume, name, actor, cause, current, asked })
}

/// Decides on the guests of the volumes that the current command has changed.
pub(super) fn follow_changes(state: &mut MetaState, at: u64, caller: Option<&Requester>) {
    let touched = std::mem::take(&mut state.features.plans.touched);
    if state.level() < FeatureLevel::V0_4 {
        return;
    }

    note_new_jobs(state, at, Actor::of(caller));

    // The volumes that leave come first, because they free the names of their guests.
    for &volume in touched.keys() {
        let has_left = !state.volumes().contains_key(&volume) || is_kept_for_its_past(state, volume);
        if has_left || belongs_to_job(state, volume) {
            leave(state, volume);
        }
    }
    for (volume, cause) in touched {
        if let Some(request) = refresh(state, at, volume, cause, Actor::of(caller)) {
            request.decide(state);
        }
    }
    forget_ended_jobs(state);
}

/// Returns the provisioner that may write to the volume. Level 14 has no other trace of a volume's creator.
fn provisioner_of(state: &MetaState, volume: VolumeId) -> Option<String> {
    let users = access::grants_for(state, volume).into_iter().filter(|(_, read_only)| !read_only);
    users.map(|(user, _)| user).find(|user| access::is_provisioner(state, user))
}

/// Returns the provisioners' volumes that are in another owner's guest, as far as the rows of level 14 tell.
fn intruders(state: &MetaState) -> BTreeSet<VolumeId> {
    let mut found = BTreeSet::new();
    for (guest, disks) in labelled(state) {
        let disks = Vec::from_iter(disks.iter().copied().filter(|disk| members::takes_plan(state, *disk)));
        let has_namesake =
            labelled(state).keys().any(|other| other.name == guest.name && other.owner.is_some());
        for &disk in &disks {
            let Some(user) = provisioner_of(state, disk) else { continue };
            let is_own = !has_namesake && disks.iter().all(|other| state.access().may_write(&user, *other));
            // A disk that a VM's configuration lists holds that VM's data, even if a provisioner has created it.
            if !is_own && latest_record(state, disk).is_none() {
                found.insert(disk);
            }
        }
    }
    found
}

/// Derives the rows from the names and labels, once the feature level has risen. Every volume keeps its plan.
pub(super) fn derive_rows(state: &mut MetaState, at: u64) {
    let intruders = intruders(state);
    let volumes = Vec::from_iter(state.volumes().keys().chain(state.trash().keys()).copied());
    let mut ids = BTreeMap::new();
    for volume in volumes {
        let name = state.any_volume(volume).expect("it was just listed").name.clone();
        let is_temporary = looks_temporary(state, volume, &name);
        let is_alone = is_temporary || is_kept_for_its_past(state, volume) || belongs_to_job(state, volume);
        let asked = asked_guest(state, volume, &name);
        let guest = (!is_alone && !intruders.contains(&volume))
            .then(|| *ids.entry(asked.clone()).or_insert_with(|| add_guest(state, at, volume, &asked)));
        let creator = provisioner_of(state, volume).filter(|_| latest_record(state, volume).is_none());
        let row = GuestMember {
            guest,
            name,
            is_temporary,
            is_former: is_alone || !state.volumes().contains_key(&volume),
            creator: creator.map(|name| Creator { name, is_provisioner: true }),
            is_unconfirmed: false,
            joined_ms: state.any_volume(volume).map_or(0, |row| row.created_ms),
        };
        state.features.plans.guest_members.insert(volume, row);
    }

    let mut changed = BTreeSet::new();
    for volume in intruders {
        let name = state.volumes()[&volume].name.clone();
        let asked = asked_guest(state, volume, &name);
        let own = unused_key(state, &name, volume, &asked);
        join(state, at, volume, &own);
        row_mut(state, volume).is_unconfirmed = true;
        log(state, at, &name, &confirmation(state, volume));
        changed.extend([asked, own]);
    }

    // Each part of a divided guest may have had its plan through the other.
    for guest in changed {
        let old =
            present_disks(state, &guest).find_map(|disk| plan_of(state, disk)).map(|plan| plan.name.clone());
        let new =
            Targets::of(super::all(state).values()).resolve(state, &guest).map(|(_, plan)| plan.name.clone());
        if let Some(plan) = old.filter(|old| Some(old) != new.as_ref()) {
            add_target(state, &plan, format!("guest:{}", guest.full_name()));
        }
    }
}
