//! Starts a restore. Its steps have no caller, so all privileges are checked here.

use super::points::{Disk, Point, Source};
use super::steps::Restore;
use super::subject::{Member, Standing, Subject, label, vmid_in};
use super::{CONFIGURE, Leader, pending_restores, swap, timeline};
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::jobs;
use crate::features::protection::backups::jobs::plan_restore;
use crate::features::protection::backups::quota::check_leftovers;
use crate::features::protection::backups::transaction::Transaction;
use crate::features::protection::plans;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{
    DiskRoute, GuardedVolume, JobStarted, RecoverDisk, RecoverJob, RecoverProgress, RecoverStart, ViewId,
};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{JobId, SnapshotId};
use schema::guests::{LABEL, key_of};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::privileges::COPY_OUT;
use schema::rows::task_work::Work;
use schema::rows::{CatalogEntry, GuestWork, RecordedDisk, RestoreWork};
use schema::selector::{PVE_DISK, PVE_GUEST, PVE_OWNER};
use schema::v1::{self, JobKind};
use std::collections::BTreeSet;

pub(super) fn restore(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RestoreGuestRequest,
) -> Result<Reply<v1::Job>> {
    let state = cx.state;
    if !request.new_name.is_empty() && changes_readers(&request.name, &request.new_name) {
        call.require(COPY_OUT)?;
    }
    let copy = request.copy || !request.new_name.is_empty();
    // The point is looked up after the wait, because the requested minute may still be being recorded.
    if !copy {
        let volumes = match plans::find_guest(state, &request.name)? {
            Some(key) => plans::disks_of(state, &key),
            None => Vec::from_iter(state.volume_named(&request.name).map(|(id, _)| id)),
        };
        if let Some(until) = cx.core.wait_for_guests(state, call, &volumes, Part::Contents) {
            return Ok(Reply::Wait(until));
        }
        if call.project().is_some() {
            volumes.iter().try_for_each(|volume| projects::check_rollback_chunks(state, *volume))?;
        }
    }

    let backups = BackupContext::new(cx.core, state, Some(call));
    let subject = Subject::find(&backups, &request.name)?;
    let point = timeline::select(&backups, &subject, &request)?;
    let is_configured = point.shown.has_configuration && !request.disks_only;
    if is_configured {
        call.require(CONFIGURE)?;
    } else if !request.storage.is_empty() {
        let message = "a storage can be chosen only if a configuration is restored";
        return Err(Failure::usage(message, "omit --storage").into());
    }
    if request.configuration_only && (copy || !is_configured) {
        let message = format!("point {} has no configuration to restore in place", point.shown.id);
        return Err(Failure::usage(message, "omit --configuration-only").into());
    }
    if point.disks.len() > GROUP_MAX {
        return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
    }
    let work = RecoverJob {
        name: subject.name.clone(),
        source: subject.name.clone(),
        point: point.shown.id.clone(),
        copy,
        disks: point.disks.iter().map(|disk| new_disk(state, disk, request.skip_damaged)).collect(),
        safety_id: SnapshotId(call.implicit_snapshot_id()),
        ..RecoverJob::default()
    };
    let mut draft = Draft { state, subject: &subject, point: &point, work, notes: Vec::new() };
    let expects_configuration = subject.key.owner.is_some() && !subject.is_disk && !request.disks_only;
    if expects_configuration && !is_configured {
        draft.notes.push("Only the disks were restored, because the point has no configuration".into());
    }
    if copy {
        draft.aim_at_copy(&request.new_name, is_configured)?;
    } else {
        draft.aim_in_place()?;
        if request.configuration_only {
            draft.keep_contents()?;
        }
        for disk in &mut draft.work.disks {
            draft.notes.extend(disk.prefer_overwrite(&backups));
        }
    }
    draft.involve_proxmox(&backups, request, is_configured)?;
    let Draft { mut work, notes, .. } = draft;
    check_alone(state, &work)?;
    work.check_level(state)?;
    if copy && backups.is_confined() {
        check_leftovers(&backups, &work.name)?;
    }
    if !is_configured {
        work.check_names(state)?;
        authorize_backups(&backups, &mut work)?;
    }

    let cloned = work.disks.iter_mut().filter(|disk| disk.route() == DiskRoute::Clone);
    for (disk, key) in cloned.zip(&call.inputs.new_keys) {
        disk.key = Some(key.clone());
    }
    // Only a call can get new keys, so the clones are planned even if their names are still open.
    let mut clones = swap::plan_clones(cx, &work.disks)?;
    if is_configured {
        clones.clear();
    }
    Ok(Reply::propose(RecoverStart { work, clones, notes }))
}

fn new_disk(state: &MetaState, disk: &Disk, skips_damaged: bool) -> RecoverDisk {
    let found = disk.backup();
    let volume = disk.member.filter(|_| found.is_none()).map(|member| member.volume);
    RecoverDisk {
        name: disk.name.into(),
        slot: disk.slot.into(),
        size: disk.size,
        route: DiskRoute::Move.into(),
        volume,
        source: volume.and_then(|id| state.any_volume(id)).map(|row| row.name.clone()).unwrap_or_default(),
        view: disk.view().map(ViewId::from),
        backup: found.map(|found| found.backup.clone()),
        restore: found.map(|found| RestoreWork {
            repository: found.repository.into(),
            backup: found.backup.id.clone(),
            skips_damaged: skips_damaged.then_some(true),
            ..RestoreWork::default()
        }),
        ..RecoverDisk::default()
    }
}

/// A job that is being put together.
struct Draft<'a> {
    state: &'a MetaState,
    subject: &'a Subject<'a>,
    point: &'a Point<'a>,
    work: RecoverJob,
    notes: Vec<String>,
}

impl Draft<'_> {
    fn aim_at_copy(&mut self, new_name: &str, is_configured: bool) -> Result<()> {
        let state = self.state;
        let name = non_empty(new_name.into()).unwrap_or_else(|| format!("{}-copy", self.subject.key.name));
        // The copy would become part of that guest.
        if !is_configured && plans::find_guest(state, &name)?.is_some() {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name });
        }
        let is_kept = |disk: &&Disk| {
            matches!(disk.source, Source::Volume) && disk.member.is_some_and(Member::has_its_name)
        };
        if let Some(disk) = self.point.disks.iter().find(is_kept) {
            let cause = format!("the point shares disk {} with the present guest", disk.name);
            return Err(self.work.refusal(cause, "restore it in place, or name one disk"));
        }
        for (index, disk) in self.work.disks.iter_mut().enumerate() {
            if is_configured && disk.slot.is_empty() {
                self.notes
                    .push(format!("Disk {} was left out, because the configuration lacks it", disk.name));
            } else if let Some(volume) = disk.volume {
                disk.set_route(DiskRoute::Clone);
                if state.trash().contains_key(&volume) {
                    self.notes.push(format!(
                        "Volume {} stays in the trash until its copy is deleted or flattened",
                        disk.source
                    ));
                }
            }
            disk.name = match self.point.disks.len() {
                _ if is_configured => String::new(),
                1 => name.clone(),
                _ => format!("{name}-disk-{index}"),
            };
        }
        if is_configured {
            self.work.disks.retain(|disk| !disk.slot.is_empty());
        } else {
            self.work.name = name;
        }
        Ok(())
    }

    fn aim_in_place(&mut self) -> Result<()> {
        let Draft { state, subject, point, .. } = *self;
        let name = &subject.name;
        if point.shown.other_guest {
            let id = &point.shown.id;
            let message = format!("point {id} belongs to an earlier guest with the name {name}");
            let fix = format!("restore it as a new guest: blockctl restore {name} {id} --copy");
            return Err(Failure::new(ErrorCode::GUEST_ID_REUSED, message).fix(fix).into());
        }
        subject.present().try_for_each(|member| check_may_change(state, member))?;
        let mut guarded = BTreeSet::from_iter(subject.present().map(|member| member.volume));
        for (disk, occupant) in self.work.disks.iter_mut().zip(occupants(subject, point)) {
            if let Some(occupant) = occupant {
                guarded.insert(occupant.volume);
                disk.name.clone_from(&occupant.name);
                disk.occupant = Some(occupant.volume);
                if disk.occupant == disk.volume {
                    disk.set_route(DiskRoute::Stay);
                }
            }
            let model = occupant.or(subject.present().next());
            // A volume that has merely joined a group by its name or its label must not choose the disk's owner.
            let is_group = !subject.is_disk && subject.key.owner.is_none();
            let owned = model.filter(|member| !is_group || disk.is_past_of(state, member.volume));
            disk.keeps_labels = owned.is_none();
            for (key, from) in [(LABEL, model), (PVE_OWNER, owned), (PVE_GUEST, owned), (PVE_DISK, occupant)]
            {
                let value = from.and_then(|member| label(state, member.volume, key));
                disk.labels.extend(value.map(|value| (key.to_owned(), value.clone())));
            }
            let guest = &subject.key.name;
            if !subject.is_disk && point.owner.is_empty() && key_of(&disk.name, &disk.labels).name != *guest {
                disk.labels.insert(LABEL.into(), guest.rsplit('/').next().unwrap_or_default().into());
            }
        }
        for member in subject.present() {
            let own = self.work.disks.iter().find(|disk| disk.occupant == Some(member.volume));
            if own.is_none_or(|disk| disk.route() == DiskRoute::Stay && disk.view.is_none()) {
                self.notes.push(format!(
                    "Disk {} keeps its contents, because the point has no earlier state of it",
                    member.name
                ));
            }
        }
        self.work.guarded = guarded.into_iter().map(|volume| GuardedVolume::of(state, volume)).collect();
        self.work.check_returning_grants(state)?;
        Ok(())
    }

    /// Leaves the disks as they are. A promoted standby has the point's contents, and a rollback would only add a layer.
    fn keep_contents(&mut self) -> Result<()> {
        if let Some(disk) = self.work.disks.iter().find(|disk| disk.route() != DiskRoute::Stay) {
            let cause = format!("disk {} of the point is not one of the guest's present disks", disk.name);
            return Err(self
                .work
                .refusal(cause, "choose a minute or a snapshot, or omit --configuration-only"));
        }
        for disk in &mut self.work.disks {
            disk.view = None;
        }
        Ok(())
    }

    /// Adds the steps of Proxmox VE, if a configuration is restored or if a guest must be kept from starting.
    fn involve_proxmox(
        &mut self,
        cx: &BackupContext,
        request: v1::RestoreGuestRequest,
        is_configured: bool,
    ) -> Result<()> {
        let Draft { state, subject, point, .. } = *self;
        let copy = self.work.copy;
        if !is_configured && (copy || subject.present_record(state).is_none()) {
            return Ok(());
        }
        let name = if copy { &request.new_name } else { &subject.key.name };
        let vmid = vmid_in(name);
        if vmid.is_none() && !name.is_empty() {
            let fix = "give an id, as in --as 123, or restore only the disks with --disks-only";
            return Err(
                Failure::usage(format!("{name:.200} is not the id of a guest of Proxmox VE"), fix).into()
            );
        }
        let has_owner = state
            .volumes()
            .keys()
            .any(|id| label(state, *id, PVE_OWNER).is_some_and(|own| own == point.owner));
        let existing = subject.key.owner.clone().filter(|_| subject.exists());
        let mut owner = existing.or(has_owner.then(|| point.owner.into()));
        let is_standby = point.is_standby && is_configured && state.level() >= FeatureLevel::V0_4;
        // The labels of a standby name the other site's cluster of Proxmox VE, which has no host here.
        if is_standby && owner.as_deref() == Some(point.owner) {
            owner = None;
        }
        let disks = point.disks.iter().filter(|disk| !disk.slot.is_empty()).map(|disk| RecordedDisk {
            slot: disk.slot.into(),
            volume: disk.name.into(),
            volume_id: disk.member.map_or(0, |member| member.volume.0),
        });
        let found = point.disks[0].backup().filter(|_| is_configured);
        let guest = GuestWork {
            record: point.record.filter(|_| is_configured),
            repository: found.map(|found| found.repository.into()),
            backup: found.map(|found| found.backup.id.clone()),
            copy,
            vmid,
            owner,
            is_standby: is_standby.then_some(true),
            storage: non_empty(request.storage),
            disks: disks.collect(),
            current: if subject.exists() { self.current_disks() } else { Vec::new() },
            allow: request.allow,
            omit: request.omit,
            ..GuestWork::default()
        };
        // The transaction only checks that a daemon could run the task. The job queues it together with its checkpoint.
        match Transaction::new(cx).start([Work::Guest(guest.clone())]).into_change() {
            Ok(_) => self.work.guest = Some(guest),
            Err(refusal) if !is_configured && refusal.code() == ErrorCode::NO_BACKUP_DAEMON => {}
            Err(refusal) => return Err(refusal),
        }
        Ok(())
    }

    /// Lists the guarded disks. Proxmox VE pairs them with those of the point by slot, so each has its partner's.
    fn current_disks(&self) -> Vec<RecordedDisk> {
        let disks = &self.work.disks;
        let is_guarded =
            |member: &&Member| self.work.guarded.iter().any(|guarded| guarded.volume == member.volume);
        let describe = |member: &Member| {
            let slot = match disks.iter().find(|disk| disk.occupant == Some(member.volume)) {
                Some(partner) => partner.slot.clone(),
                None if disks.iter().any(|disk| disk.slot == member.slot) => String::new(),
                None => member.slot.clone(),
            };
            RecordedDisk { slot, volume: member.name.clone(), volume_id: member.volume.0 }
        };
        self.subject.members.iter().filter(is_guarded).map(describe).collect()
    }
}

/// Refuses the disk of a template or of a hibernated guest. A restore of only the disks may never reach a host's checks.
fn check_may_change(state: &MetaState, member: &Member) -> Result<()> {
    let (condition, fix) = match label(state, member.volume, swap::PVE_STATE).map(String::as_str) {
        Some("hibernated") => (
            "hibernated, and its saved memory would not match the disk",
            "resume it and shut it down, or restore a copy with --copy",
        ),
        Some("template") => ("a template, whose disks never change", "restore a copy with --copy"),
        _ => return Ok(()),
    };
    let message = format!("the guest of disk {} is {condition}", member.name);
    Err(Failure::new(ErrorCode::NOT_RECOVERED, message).fix(fix).into())
}

/// Returns for each disk of the point the volume whose place it takes.
fn occupants<'a>(subject: &'a Subject, point: &Point) -> Vec<Option<&'a Member>> {
    let rules: [fn(&Disk, &Member) -> bool; 4] = [
        |disk, member| disk.member.is_some_and(|own| own.volume == member.volume),
        |disk, member| disk.is_continued_by(member),
        |disk, member| {
            member.standing == Standing::Present && !disk.slot.is_empty() && disk.slot == member.slot
        },
        |disk, member| member.standing == Standing::Present && disk.name == member.name,
    ];
    let mut free = Vec::from_iter(subject.members.iter().filter(|member| member.has_its_name()));
    let mut found: Vec<Option<&Member>> = vec![None; point.disks.len()];
    for rule in rules {
        for (disk, occupant) in point.disks.iter().zip(&mut found) {
            if occupant.is_none() {
                *occupant = free.iter().position(|member| rule(disk, member)).map(|index| free.remove(index));
            }
        }
    }
    found
}

/// Subjects the reading of each backup to the caller's rights and limits.
fn authorize_backups(cx: &BackupContext, work: &mut RecoverJob) -> Result<()> {
    // The job may get a later ID, and then corrects the names.
    let job = JobId(cx.state.header().last_job + 1);
    let mut works = Vec::new();
    for (index, disk) in work.disks.iter_mut().enumerate() {
        let Some(RestoreWork { repository, backup, skips_damaged, .. }) = disk.restore.take() else {
            continue;
        };
        let in_place = disk.overwrite.and(disk.volume);
        let name = match in_place {
            Some(_) => disk.name.clone(),
            None => swap::side_name(&disk.name, index, "restored", job)?,
        };
        let request = v1::StartRestoreRequest {
            repository: Some(repository),
            backup,
            name,
            skip_damaged: skips_damaged.is_some(),
            ..Default::default()
        };
        let restore = plan_restore(cx, request, Some(job), in_place)?;
        works.push(Work::Restore(restore.clone()));
        disk.restore = Some(restore);
    }
    if !works.is_empty() {
        jobs::start(cx, works)?.into_change()?;
    }
    Ok(())
}

fn check_alone(state: &MetaState, work: &RecoverJob) -> Result<()> {
    let volumes = BTreeSet::from_iter(work.volumes());
    let names = BTreeSet::from_iter(work.disks.iter().map(|disk| &disk.name).filter(|name| !name.is_empty()));
    for (job, other) in pending_restores(state) {
        if other.volumes().any(|id| volumes.contains(&id))
            || other.disks.iter().any(|disk| names.contains(&disk.name))
        {
            let kind = JobKind::Recover.to_string();
            return Err(AdminRefusal::JobInProgress { name: work.name.clone(), job: job.to_string(), kind });
        }
    }
    Ok(())
}

impl Apply for RecoverStart {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `check_replaceable` refuses a held volume, and names the alternative.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        check_alone(state, &self.work)?;
        self.work.check(state)?;
        let job = JobId(state.header().last_job + 1);
        let progress = RecoverProgress { notes: self.notes.clone(), ..RecoverProgress::default() };
        Restore { job, at, work: self.work.clone(), progress }.begin(state, &self.clones)?;
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn level(&self) -> FeatureLevel {
        let mut restores = self.work.disks.iter().filter_map(|disk| disk.restore.as_ref());
        if self.work.overwrites()
            || self.work.guest.as_ref().is_some_and(|guest| guest.is_standby.is_some())
            || restores.any(|work| work.in_place.is_some() || work.skips_damaged.is_some())
        {
            return FeatureLevel::V0_4;
        }
        let backups = self.work.disks.iter().filter_map(|disk| disk.backup.as_ref()).map(CatalogEntry::level);
        self.clones.iter().map(Apply::level).chain(backups).max().unwrap_or(FeatureLevel::FIRST)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("restore of point {} of {}", self.work.point, self.work.source))
    }
}
