//! The calls about standbys.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::lookup::find_volume;
use crate::core::sessions::in_use::Part;
use crate::features::protection::backups::check_may_hold;
use crate::features::protection::backups::context::{BackupContext, invalid};
use crate::features::protection::backups::transaction::Transaction;
use crate::registry::Context;
use errors::{ErrorCode, Failure};
use protection_rules::backups::matches_pattern;
use protection_rules::backups::state::{BackupTables, Stored, Task};
use protection_rules::tiers::{StandbyLag, StandbySelection, is_pattern};
use proto::protobuf::Sorted;
use schema::rows::task_work::Work;
use schema::rows::{PromoteWork, RemoveStandbysWork, RepositoryConfig, Standby, StandbySource, SyncWork};
use schema::v1::{self, EventKind};
use std::collections::{BTreeMap, BTreeSet};

pub fn list_standbys(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Standbys> {
    let standbys = cx.tables.named::<Standby>().map(|(volume, standby)| {
        let point = standby.point.as_ref();
        v1::Standby {
            volume: volume.into(),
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
            "give names of volumes, optionally with * and ?",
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
    if let Some(until) = cx.core.wait_for_clients(cx.state, call, &replaced, Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    let cx = &BackupContext::new(cx.core, cx.state, Some(call));
    plan_standbys(cx, request)?.into_reply()
}

fn plan_standbys<'a>(cx: &'a BackupContext, request: v1::AddStandbysRequest) -> Result<Transaction<'a>> {
    check_names(&request.names)?;
    for pattern in &request.names {
        protection_rules::backups::check_pattern(pattern, false)
            .map_err(|problem| invalid(problem, "correct the pattern"))?;
    }
    let repository = cx.repository(request.repository.as_deref())?;
    let (patterns, mut names): (BTreeSet<_>, BTreeSet<_>) =
        request.names.iter().cloned().partition(|name| is_pattern(name));
    let added = StandbySource { patterns: Sorted(patterns), ..StandbySource::default() };
    // A volume that was renamed also has a catalog under its old name.
    let mut newest = Vec::from_iter(cx.catalogs(&repository).filter_map(|catalog| catalog.backups.last()));
    newest.retain(|backup| !backup.is_metadata);
    newest.sort_by_key(|backup| (&backup.lineage, std::cmp::Reverse(backup.sequence)));
    newest.dedup_by(|a, b| a.lineage == b.lineage);
    names.extend(newest.iter().map(|backup| backup.volume.clone()).filter(|name| added.selects(name)));

    let mut source: StandbySource = cx.tables.value(&repository).unwrap_or_default();
    source.excluded.retain(|name| !request.names.iter().any(|pattern| matches_pattern(pattern, name)));
    source.interval_ms = request.interval_ms.unwrap_or(source.interval_ms);
    source.max_lag_ms =
        request.max_lag_ms.filter(|_| !added.patterns.is_empty()).unwrap_or(source.max_lag_ms);
    source.patterns.extend(added.patterns);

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

/// Returns the standbys that match `names`. Each name must match one.
fn select(tables: &BackupTables, names: &[String]) -> Result<Vec<Stored<Standby>>> {
    check_names(names)?;
    let mut standbys = tables.all::<Standby>();
    if let Some(name) =
        names.iter().find(|name| !standbys.iter().any(|standby| matches_pattern(name, &standby.name)))
    {
        return Err(Failure::new(ErrorCode::NOT_A_STANDBY, format!("no standby matches {name}"))
            .fix("blockctl standby list")
            .into());
    }
    standbys.retain(|standby| names.iter().any(|name| matches_pattern(name, &standby.name)));
    Ok(standbys)
}

fn by_repository(standbys: &[Stored<Standby>]) -> BTreeMap<String, Vec<String>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for standby in standbys {
        names.entry(standby.value.repository.clone()).or_default().push(standby.name.clone());
    }
    names
}

pub fn sync_standbys<'a>(cx: &'a BackupContext, request: v1::StandbysRequest) -> Result<Transaction<'a>> {
    let selected = select(cx.tables, &request.names)?;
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
    let v1::PromoteStandbysRequest { names, offline, latest, .. } = request;
    if offline && latest {
        return Err(invalid("an offline promotion cannot fetch the latest backups", "choose one of the two"));
    }
    let standbys = select(cx.tables, &names)?;
    let promote = |(repository, volumes)| Work::Promote(PromoteWork { repository, volumes, offline, latest });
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
        excluded.retain(|name| patterns.iter().any(|pattern| matches_pattern(pattern, name)));
    }
    for name in &request.names {
        match select(cx.tables, std::slice::from_ref(name)) {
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
