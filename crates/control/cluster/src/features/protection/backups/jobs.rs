//! The calls that start backups, restores, drills and the upkeep of repositories.

use super::context::{BackupContext, check_name, invalid};
use super::quota::{check_leftovers, check_share};
use super::transaction::Transaction;
use crate::core::calls::call::Result;
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::core::calls::scope::changes_readers;
use crate::features::projects;
use errors::{ErrorCode, Failure, exit};
use protection_rules::backups::Retention;
use proto::names::project_of;
use proto::{JobId, VolumeId};
use schedule::calendar::HOUR;
use schema::properties::Property;
use schema::roles::Callers;
use schema::roles::privileges::{COPY_OUT, Privilege};
use schema::rows::task_work::Work;
use schema::rows::{
    BackupWork, CatalogEntry, DeleteWork, DrillWork, MetadataWork, Owner, PruneWork, RestoreWork, VerifyWork,
};
use schema::v1::{self, SnapshotName};
use std::collections::BTreeSet;

/// Backing up the metadata, taking over another cluster's backups, or overriding a bandwidth limit or the properties
/// in a backup. The backup daemons act as root, so they would not check these.
const DIRECT_BACKUPS: Privilege = Privilege {
    callers: Callers::CLUSTER_ADMINS,
    action: "use --metadata, --take-over, --bwlimit or --set in a backup or a restore",
};

/// The most backups and restores that the operators of one project can have queued or running.
const PENDING_MAX: usize = 256;

/// Starts the backups or the restore of a caller, unless an operator would fill the queue with them.
pub fn start<'a>(cx: &'a BackupContext, works: Vec<Work>) -> Result<Transaction<'a>> {
    fn project(work: &Work) -> Option<&str> {
        let volume = match work {
            Work::Backup(BackupWork { volumes, policy: None, extra_run_of: None, .. }) => volumes.first()?,
            Work::Restore(work) => &work.volume,
            _ => return None,
        };
        Some(project_of(volume).unwrap_or_default())
    }
    let projects = BTreeSet::from_iter(works.iter().map(project));
    let pending = cx.backups().pending_tasks().filter(|task| projects.contains(&project(&task.work))).count();
    if pending + works.len() > PENDING_MAX && cx.require(DIRECT_BACKUPS).is_err() {
        return Err(invalid(
            format!("a project can have at most {PENDING_MAX} unfinished backups and restores"),
            "wait for some, or cancel them with blockctl job cancel JOB",
        ));
    }
    Ok(Transaction::new(cx).start(works))
}

pub fn start_backup<'a>(cx: &'a BackupContext, request: v1::StartBackupRequest) -> Result<Transaction<'a>> {
    let v1::StartBackupRequest { full, metadata, take_over, bwlimit, .. } = request;
    if metadata || take_over || bwlimit.is_some() {
        cx.require(DIRECT_BACKUPS)?;
    }
    let repository = cx.repository(request.repository.as_deref())?;
    let names = BTreeSet::from_iter(request.volumes);
    if cx.is_confined()
        && let Some(project) = names.first().and_then(|name| project_of(name))
    {
        check_share(cx, &repository, project)?;
    }
    let backup = |volumes, snapshot| {
        Work::Backup(BackupWork {
            repository: repository.clone(),
            volumes,
            snapshot,
            full,
            take_over,
            bwlimit,
            ..BackupWork::default()
        })
    };
    let mut works = Vec::new();
    let mut volumes = Vec::new();
    for name in &names {
        if let Some((volume, snapshot)) = name.split_once('@') {
            find_volume(cx.state, volume)?;
            find_snapshot(cx.state, &SnapshotName { volume: volume.into(), snapshot: snapshot.into() })?;
            works.push(backup(vec![volume.into()], Some(snapshot.to_owned())));
        } else {
            find_volume(cx.state, name)?;
            volumes.push(name.clone());
        }
    }
    works.extend(cx.by_guest(&volumes).into_iter().map(|members| backup(members, None)));
    if request.group && names.len() > 1 {
        if names.iter().any(|name| name.contains('@')) {
            return Err(invalid(
                "a backup of a group takes new snapshots",
                "give only volumes, or do not ask for a group",
            ));
        }
        works = vec![backup(Vec::from_iter(names), None)];
    }
    works.extend(metadata.then_some(Work::Metadata(MetadataWork { repository, only_new_keys: false })));
    if works.is_empty() {
        return Err(invalid("there is nothing to back up", "name at least one volume"));
    }
    start(cx, works)
}

/// Returns the newest backup with this name among those that the caller sees.
fn find_backup<'a>(cx: &'a BackupContext, repository: &str, name: &str) -> Result<&'a CatalogEntry> {
    let all = || cx.catalogs(repository).flat_map(|catalog| &catalog.backups);
    let missing =
        Failure::new(ErrorCode::BACKUP_NOT_FOUND, format!("repository {repository} lists no backup {name}"));
    let fix = "see blockctl backup list; an administrator can also restore backups that it does not show";
    let own =
        all().filter(|entry| cx.is_of(entry, name) && cx.sees(entry)).max_by_key(|entry| entry.sequence);
    let found = own
        .or_else(|| all().filter(|entry| entry.is_named(name) && cx.sees(entry)).last())
        .ok_or(missing.fix(fix))?;
    // The first part of an ID is a hash of the volume's name. The catalog lacks the backups that cannot be read.
    let may_be_newer = |id: &&String| {
        id.split('-').next() == found.id.split('-').next() && all().all(|entry| entry.id != **id)
    };
    if let Some(id) = cx.damaged(repository).iter().find(may_be_newer).filter(|_| found.id != name) {
        let failure = Failure::new(
            ErrorCode::BACKUP_DAMAGED,
            format!("backup {id} is damaged, and may be the newest of {name}"),
        );
        return Err(failure.fix("restore another backup by its ID").into());
    }
    Ok(found)
}

pub fn start_restore<'a>(cx: &'a BackupContext, request: v1::StartRestoreRequest) -> Result<Transaction<'a>> {
    start(cx, vec![Work::Restore(plan_restore(cx, request, None, None)?)])
}

/// Checks and authorizes a restore, which may be a step of the job `recovery`. That job may overwrite the volume
/// `in_place`, which takes neither a name nor any quota.
pub fn plan_restore(
    cx: &BackupContext,
    request: v1::StartRestoreRequest,
    recovery: Option<JobId>,
    in_place: Option<VolumeId>,
) -> Result<RestoreWork> {
    let v1::StartRestoreRequest {
        repository,
        mut backup,
        name: volume,
        size,
        mut properties,
        bwlimit,
        skip_damaged,
        ..
    } = request;
    if !properties.is_empty() || bwlimit.is_some() {
        cx.require(DIRECT_BACKUPS)?;
    }
    let repository = cx.repository(repository.as_deref())?;
    // The daemon would resolve a name later and with the rights of root, so other callers get a backup by its ID.
    if let Err(denial) = cx.require(COPY_OUT) {
        // With a fresh login, this caller could restore any backup with any properties.
        let lacks_only_login = denial.code() == ErrorCode::FRESH_LOGIN_REQUIRED;
        let found = match find_backup(cx, &repository, &backup) {
            Err(_) if lacks_only_login => return Err(denial),
            found => found?,
        };
        // A volume that this cluster does not have is in none of its projects, whatever its name was.
        let origin = cx.origin_or_successor(found);
        let origin_name = origin.map_or("", |(_, name)| name);
        if changes_readers(origin_name, &volume) || changes_readers(&found.volume, &volume) {
            return Err(denial);
        }
        backup = found.id.clone();
        // The backup may be from before an administrator lowered the volume's limits or changed its class.
        if project_of(&volume).is_some() && !lacks_only_login {
            // A recovery, like a clone, also keeps the volume's own limits. After an earlier recovery, that volume is
            // no longer the backup's origin.
            let recovered = recovery.and_then(|_| cx.state.volume_named(cx.owner(found)?)).map(|(id, _)| id);
            let model = recovered.or(origin.map(|(id, _)| id));
            let class = model.and_then(|id| projects::class_of(cx.state, id));
            properties.insert(Property::Class.key().into(), class.unwrap_or("inherit").into());
            let own = recovery.and(model).and_then(|id| projects::catalog_entry(cx.state, id));
            for limit in Property::of(Owner::Volume).filter(|property| property.is_limit()) {
                let value = own.and_then(|entry| entry.local.get(&limit));
                let text = value.map_or_else(|| "inherit".to_owned(), |value| limit.format(value));
                properties.insert(limit.key().into(), text);
            }
        }
    }
    if in_place.is_none() {
        check_new_volume(
            cx,
            &volume,
            size.or_else(|| Some(find_backup(cx, &repository, &backup).ok()?.size)),
        )?;
    }
    let in_place = in_place.map(|volume| volume.0);
    let skips_damaged = skip_damaged.then_some(true);
    Ok(RestoreWork {
        repository,
        backup,
        volume,
        recovery,
        size,
        properties,
        bwlimit,
        in_place,
        skips_damaged,
    })
}

fn check_new_volume(cx: &BackupContext, volume: &str, size: Option<u64>) -> Result<()> {
    if cx.state.volume_named(volume).is_some() {
        let failure =
            Failure::new(ErrorCode::UNUSABLE_RESTORE_TARGET, format!("volume {volume} already exists"))
                .with_exit(exit::CONFLICT);
        return Err(failure
            .cause("a restore never overwrites a volume")
            .fix("restore under another name, or replace its contents with blockctl restore GUEST POINT")
            .into());
    }
    projects::check_new_name(cx.state, volume)?;
    if cx.is_confined() {
        check_leftovers(cx, volume)?;
    }
    // Creating the volume checks the quotas too, but a dry run never gets there.
    size.map_or(Ok(()), |size| projects::check_new_size(cx.state, volume, size))
}

pub fn start_drill<'a>(cx: &'a BackupContext, request: v1::StartDrillRequest) -> Result<Transaction<'a>> {
    let v1::StartDrillRequest { repository, backup, command, timeout_ms, bwlimit, .. } = request;
    command.as_deref().map(check_name).transpose()?;
    let repository = cx.repository(repository.as_deref())?;
    let timeout_ms = timeout_ms.unwrap_or(HOUR);
    Ok(Transaction::new(cx).start([Work::Drill(DrillWork {
        repository,
        backup,
        command,
        timeout_ms,
        bwlimit,
    })]))
}

pub fn verify_backups<'a>(
    cx: &'a BackupContext,
    request: v1::VerifyBackupsRequest,
) -> Result<Transaction<'a>> {
    let v1::VerifyBackupsRequest { repository, backup, quick, bwlimit, .. } = request;
    let repository = cx.repository(repository.as_deref())?;
    Ok(Transaction::new(cx).start([Work::Verify(VerifyWork {
        repository,
        backup,
        quick,
        bwlimit,
        is_scrub: None,
    })]))
}

pub fn prune_backups<'a>(cx: &'a BackupContext, request: v1::PruneBackupsRequest) -> Result<Transaction<'a>> {
    let volume = request.volume;
    let keep = Retention::from(request.keep.unwrap_or_default());
    if volume.is_some() == keep.keeps_all() {
        return Err(invalid(
            "a volume and the --keep-* options belong together",
            "give both, or neither to only free space",
        ));
    }
    let repository = cx.repository(request.repository.as_deref())?;
    let upgrade_format = request.upgrade_format;
    Ok(Transaction::new(cx).start([Work::Prune(PruneWork { repository, volume, keep, upgrade_format })]))
}

pub fn delete_backups<'a>(
    cx: &'a BackupContext,
    request: v1::DeleteBackupsRequest,
) -> Result<Transaction<'a>> {
    let repository = cx.repository(request.repository.as_deref())?;
    request.backups.iter().try_for_each(|id| check_name(id))?;
    Ok(Transaction::new(cx).start([Work::Delete(DeleteWork {
        repository,
        backups: request.backups,
        is_expiry: None,
    })]))
}
