//! The calls about standbys.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::lookup::find_volume;
use crate::core::sessions::in_use::Part;
use crate::features::protection::backups::check_may_hold;
use crate::features::protection::backups::context::{BackupContext, invalid};
use crate::features::protection::backups::transaction::Transaction;
use crate::features::protection::plans;
use crate::registry::Context;
use errors::{ErrorCode, Failure};
use protection_rules::backups::matches_pattern;
use protection_rules::backups::state::{Stored, Task};
use protection_rules::tiers::{StandbyLag, StandbySelection, guest_of, is_pattern};
use proto::compat::FeatureLevel;
use proto::protobuf::Sorted;
use schema::rows::task_work::Work;
use schema::rows::{
    CatalogEntry, GuestDecisions, PromoteWork, RemoveStandbysWork, RepositoryConfig, Standby, StandbySource,
    SyncWork,
};
use schema::v1::{self, EventKind};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the newest backup of each volume in the repository. One that was renamed also has a catalog under its old name.
fn newest_backups<'a>(cx: &BackupContext<'a>, repository: &str) -> Vec<&'a CatalogEntry> {
    let mut newest = Vec::from_iter(cx.catalogs(repository).filter_map(|catalog| catalog.backups.last()));
    newest.retain(|backup| !backup.is_metadata);
    newest.sort_by_key(|backup| (&backup.lineage, std::cmp::Reverse(backup.sequence)));
    newest.dedup_by(|a, b| a.lineage == b.lineage);
    newest
}

/// Returns the name of a standby's guest. Until its volume exists, the backups tell.
fn guest_of_standby(cx: &BackupContext, name: &str, standby: &Standby) -> String {
    let local = cx.state.volume_named(name).and_then(|(volume, _)| plans::guest_of(cx.state, volume));
    let listed = || {
        let catalog = cx.catalogs(&standby.repository).find(|catalog| catalog.volume == name)?;
        catalog.backups.last().map(guest_of)
    };
    local
        .filter(|_| standby.point.is_some())
        .map(|guest| guest.name)
        .or_else(listed)
        .unwrap_or_else(|| name.into())
}

/// Returns the disks that the guests with these names, or with disks of these names, have in their newest backups.
fn disks_to_follow(cx: &BackupContext, repository: &str, names: &[String]) -> Result<BTreeSet<String>> {
    let newest = newest_backups(cx, repository);
    let mut disks = BTreeSet::new();
    for name in names {
        let source = StandbySource { patterns: Sorted([name.clone()].into()), ..StandbySource::default() };
        let selected = newest.iter().filter(|backup| source.selects(&backup.volume, &guest_of(backup)));
        let guests = BTreeSet::from_iter(selected.map(|backup| guest_of(backup)));
        let is_standby = cx.tables.find::<Standby>(name).is_some();
        if guests.is_empty() && !is_pattern(name) && !is_standby {
            let message = format!("repository {repository} has no backup of a guest or a disk {name}");
            let fix =
                format!("see `blockctl timeline`; to wait for its first backup, give the pattern '{name}*'");
            return Err(Failure::new(ErrorCode::BACKUP_NOT_FOUND, message).fix(fix).into());
        }
        disks.extend(is_standby.then(|| name.clone()));

        for guest in guests {
            let own = Vec::from_iter(newest.iter().filter(|backup| guest_of(backup) == guest));
            let latest_ms = own.iter().map(|backup| backup.taken_ms).max();
            let current = own.iter().filter(|backup| Some(backup.taken_ms) == latest_ms);
            let described =
                current.filter_map(|backup| backup.guest.as_ref()).map(|guest| guest.disks as usize);
            // The backups of a removed disk stay in the repository, and are older than those of the present disks.
            let mut by_age = own.clone();
            by_age.sort_by_key(|backup| std::cmp::Reverse(backup.taken_ms));
            let present = by_age.into_iter().take(described.max().unwrap_or(usize::MAX));
            let named = own.iter().copied().filter(|backup| backup.volume == *name);
            disks.extend(present.chain(named).map(|backup| backup.volume.clone()));
        }
    }
    Ok(disks)
}

pub fn list_standbys(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Standbys> {
    let standbys = cx.tables.named::<Standby>().map(|(volume, standby)| {
        let point = standby.point.as_ref();
        v1::Standby {
            volume: volume.into(),
            guest: guest_of_standby(cx, volume, standby),
            detached: standby.is_detached(),
            repository: standby.repository.clone(),
            state: standby.state(cx.now_ms).into(),
            lag_ms: standby.lag_ms(cx.now_ms),
            max_lag_ms: standby.max_lag_ms,
            backup: point.map(|point| point.backup.clone()),
            cluster: point.map(|point| point.cluster.clone()),
            taken_ms: point.map(|point| point.taken_ms),
            synced_ms: point.map(|point| point.synced_ms),
            failure: standby.failure.as_ref().map(|failure| failure.message.clone()),
        }
    });
    let sources = cx.tables.named::<StandbySource>().map(|(repository, source)| v1::StandbySource {
        repository: repository.into(),
        patterns: source.patterns.iter().cloned().collect(),
        excluded: source.excluded.iter().cloned().collect(),
        interval_ms: source.interval_ms,
    });
    Ok(v1::Standbys { standbys: standbys.collect(), sources: sources.collect() })
}

fn check_names(names: &[String]) -> Result<()> {
    let is_valid = |text: &String| {
        !text.is_empty()
            && !text.starts_with(['-', '.'])
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./*?".contains(&byte))
    };
    if names.is_empty() || !names.iter().all(is_valid) {
        return Err(invalid(
            format!("{names:?} does not name standbys"),
            "give names of guests, optionally with * and ?",
        ));
    }
    Ok(())
}

pub fn add_standbys(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::AddStandbysRequest,
) -> Result<Reply<v1::Accepted>> {
    let replaced = Vec::from_iter(request.replace.iter().filter_map(|name| find_volume(cx.state, name).ok()));
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &replaced, Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    let cx = &BackupContext::new(cx.core, cx.state, Some(call));
    plan_standbys(cx, request)?.into_reply()
}

/// Refuses standbys of a read-only repository. Their updates and their promotion write to it.
///
/// The usual advice for a repository from a kit is to take it over. Here that would stop the backups of the very site
/// that the standby is meant to follow.
fn check_may_follow(cx: &BackupContext, repository: &str) -> Result<()> {
    let Some(config) = cx.tables.find::<RepositoryConfig>(repository) else { return Ok(()) };
    if !config.is_read_only() {
        return Ok(());
    }

    let cause = match config.recovered_from {
        Some(_) => "it comes from a recovery kit, which is for replacing a lost site",
        None => "it was opened as of an earlier time",
    };
    let fix = format!(
        "do not take it over. Save its key with `blockctl repository show --print-key {repository} > {repository}.key`, \
         run `blockctl repository remove {repository}`, and add it again with `blockctl repository add {repository} {} \
         --key-file {repository}.key`",
        config.url
    );
    let message = format!("standbys cannot follow repository {repository}, because it is read-only");
    Err(Failure::new(ErrorCode::CANNOT_BE_STANDBY, message).cause(cause).fix(fix).into())
}

fn plan_standbys<'a>(cx: &'a BackupContext, request: v1::AddStandbysRequest) -> Result<Transaction<'a>> {
    check_names(&request.names)?;
    for pattern in &request.names {
        protection_rules::backups::check_pattern(pattern, false)
            .map_err(|problem| invalid(problem, "correct the pattern"))?;
    }
    let repository = cx.repository(request.repository.as_deref())?;
    check_may_follow(cx, &repository)?;
    let patterns = Vec::from_iter(request.names.iter().filter(|name| is_pattern(name)).cloned());
    let names = disks_to_follow(cx, &repository, &request.names)?;

    let mut source: StandbySource = cx.tables.value(&repository).unwrap_or_default();
    source.excluded.retain(|name| {
        !names.contains(name) && !patterns.iter().any(|pattern| matches_pattern(pattern, name))
    });
    source.interval_ms = request.interval_ms.unwrap_or(source.interval_ms);
    source.max_lag_ms = request.max_lag_ms.filter(|_| !patterns.is_empty()).unwrap_or(source.max_lag_ms);
    source.patterns.extend(patterns);

    let mut transaction =
        Transaction::new(cx).depend_on::<RepositoryConfig>(&repository).put(&repository, &source);
    for name in &names {
        let refuse = |cause: &str, fix: &str| {
            Err(Failure::new(ErrorCode::CANNOT_BE_STANDBY, format!("volume {name} cannot be a standby"))
                .cause(cause)
                .fix(fix)
                .into())
        };
        let volume = find_volume(cx.state, name).ok();
        if let Some(volume) = volume {
            check_may_hold(cx.state, volume, v1::HoldKind::Standby)?;
        }
        let standby = match (cx.tables.value::<Standby>(name), volume) {
            (Some(old), _) if old.repository == repository => old,
            (Some(old), _) => {
                return refuse(
                    &format!("it follows {}", old.repository),
                    &format!("blockctl standby remove {name}"),
                );
            }
            (None, Some(id)) if cx.volume(id).in_use => {
                return refuse("it is in use", "stop its guest");
            }
            (None, Some(_)) if !request.replace.contains(name) => {
                return refuse("its contents would be replaced", "confirm that in the field `replace`");
            }
            (None, id) => Standby {
                repository: repository.clone(),
                volume_id: id.map_or(0, |id| id.0),
                added_ms: cx.now_ms,
                max_lag_ms: source.max_lag_ms,
                ..Standby::default()
            },
        };
        transaction = transaction
            .put(name, &Standby { max_lag_ms: request.max_lag_ms.unwrap_or(standby.max_lag_ms), ..standby });
    }
    let transaction = transaction.report(
        EventKind::StandbyAdded,
        format!("Keeping {} current from {repository}", request.names.join(", ")),
    );
    Ok(match names.is_empty() {
        true => transaction.respond("No backup matches yet. The standbys will appear by themselves".into()),
        false => transaction
            .respond(String::new())
            .start([Work::Sync(SyncWork { repository, volumes: Vec::from_iter(names) })]),
    })
}

/// Returns the standbys that match `names`, by their own names or by those of their guests. Each name must match one.
fn select(cx: &BackupContext, names: &[String]) -> Result<Vec<Stored<Standby>>> {
    check_names(names)?;
    let matches = |name: &String, standby: &Stored<Standby>| {
        matches_pattern(name, &standby.name)
            || matches_pattern(name, &guest_of_standby(cx, &standby.name, &standby.value))
    };
    let mut standbys = cx.tables.all::<Standby>();
    if let Some(name) = names.iter().find(|name| !standbys.iter().any(|standby| matches(name, standby))) {
        return Err(Failure::new(ErrorCode::NOT_A_STANDBY, format!("no standby matches {name}"))
            .fix("blockctl standby list")
            .into());
    }
    standbys.retain(|standby| names.iter().any(|name| matches(name, standby)));
    Ok(standbys)
}

/// Like [`select`], and adds the other disks of their guests.
fn select_guests(cx: &BackupContext, names: &[String]) -> Result<Vec<Stored<Standby>>> {
    let guest = |standby: &Stored<Standby>| guest_of_standby(cx, &standby.name, &standby.value);
    let guests = BTreeSet::from_iter(select(cx, names)?.iter().map(guest));
    let mut standbys = cx.tables.all::<Standby>();
    standbys.retain(|standby| guests.contains(&guest(standby)));
    Ok(standbys)
}

/// Refuses standbys whose latest update lacks a disk of its guest.
fn check_whole(cx: &BackupContext, standbys: &[Stored<Standby>]) -> Result<()> {
    let held = |standby: &Stored<Standby>| {
        let point = standby.value.point.as_ref().filter(|_| !standby.value.is_detached())?;
        let mut listed = cx.catalogs(&standby.value.repository).flat_map(|catalog| &catalog.backups);
        listed.find(|backup| backup.id == point.backup)
    };
    let backups = Vec::from_iter(standbys.iter().filter_map(held));
    for backup in &backups {
        let Some(guest) = &backup.guest else { continue };
        let is_sibling =
            |other: &&&CatalogEntry| other.instant == backup.instant && guest_of(other) == guest.name;
        let found = backups.iter().filter(is_sibling).count();
        if found < guest.disks as usize {
            let message =
                format!("the standby of {} has only {found} of its {} disks", guest.name, guest.disks);
            let fix = "promote it without --offline, or add --latest to do without the others";
            return Err(Failure::new(ErrorCode::STANDBY_INCOMPLETE, message).fix(fix).into());
        }
    }
    Ok(())
}

fn by_repository(standbys: &[Stored<Standby>]) -> BTreeMap<String, Vec<String>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for standby in standbys {
        names.entry(standby.value.repository.clone()).or_default().push(standby.name.clone());
    }
    names
}

pub fn sync_standbys<'a>(cx: &'a BackupContext, request: v1::StandbysRequest) -> Result<Transaction<'a>> {
    let selected = select_guests(cx, &request.names)?;
    let mut standbys = cx.tables.all::<Standby>();
    let group =
        |standby: &Stored<Standby>| standby.value.point.as_ref().and_then(|point| point.group.clone());
    let groups = BTreeSet::from_iter(selected.iter().filter_map(group));
    standbys.retain(|standby| {
        selected.contains(standby) || group(standby).is_some_and(|group| groups.contains(&group))
    });
    let sync = |(repository, volumes)| Work::Sync(SyncWork { repository, volumes });
    Ok(Transaction::new(cx).start(by_repository(&standbys).into_iter().map(sync)))
}

/// Cancels the updates of these standbys, which may be waiting for a repository that is unreachable.
fn cancel_updates<'a>(cx: &'a BackupContext, standbys: &[Stored<Standby>]) -> Transaction<'a> {
    let is_update = |task: &&Task| match &task.work {
        Work::Sync(SyncWork { volumes, .. }) | Work::Promote(PromoteWork { volumes, offline: false, .. }) => {
            standbys.iter().any(|standby| volumes.contains(&standby.name))
        }
        _ => false,
    };
    cx.backups().pending_tasks().filter(is_update).fold(Transaction::new(cx), Transaction::cancel)
}

pub fn promote_standbys<'a>(
    cx: &'a BackupContext,
    request: v1::PromoteStandbysRequest,
) -> Result<Transaction<'a>> {
    let v1::PromoteStandbysRequest { names, offline, latest, disks_only, allow, omit, .. } = request;
    let standbys = select_guests(cx, &names)?;
    if offline && !latest {
        check_whole(cx, &standbys)?;
    }

    // Below this level, a standby has no configuration.
    let creates_guests = !disks_only && cx.state.level() >= FeatureLevel::V0_4;
    let guests = creates_guests.then_some(GuestDecisions { allow, omit });
    let promote = |(repository, volumes)| {
        Work::Promote(PromoteWork { repository, volumes, offline, latest, guests: guests.clone() })
    };
    let transaction = if offline { cancel_updates(cx, &standbys) } else { Transaction::new(cx) };
    Ok(transaction.start(by_repository(&standbys).into_iter().map(promote)))
}

pub fn remove_standbys<'a>(cx: &'a BackupContext, request: v1::StandbysRequest) -> Result<Transaction<'a>> {
    check_names(&request.names)?;
    let mut sources = cx.tables.all::<StandbySource>();
    let mut removed = Vec::new();
    let mut standbys = Vec::new();
    for StandbySource { patterns, excluded, .. } in sources.iter_mut().map(|source| &mut source.value) {
        removed.extend(patterns.extract_if(.., |pattern| request.names.contains(pattern)));
        // An exclusion also keeps a disk from joining its guest's standby, so it ends only with its own pattern.
        excluded.retain(|name| !removed.iter().any(|pattern: &String| matches_pattern(pattern, name)));
    }
    for name in &request.names {
        match select(cx, std::slice::from_ref(name)) {
            Err(_) if removed.contains(name) => {}
            selected => standbys.extend(selected?),
        }
    }
    let transaction = sources.iter().fold(cancel_updates(cx, &standbys), |transaction, source| {
        transaction.put(&source.name, &source.value)
    });
    let volumes = Vec::from_iter(BTreeSet::from_iter(standbys.into_iter().map(|standby| standby.name)));
    let lines = Vec::from_iter(removed.iter().map(|pattern| format!("Removed pattern {pattern}")));
    Ok(transaction
        .respond(lines.join("\n"))
        .start((!volumes.is_empty()).then_some(Work::RemoveStandbys(RemoveStandbysWork { volumes }))))
}
