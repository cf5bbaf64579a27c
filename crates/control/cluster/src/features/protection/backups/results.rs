//! Lists the backups, the results of backups and drills, and the daemons.

use super::context::BackupContext;
use crate::core::calls::call::Result;
use protection_rules::backups::health::Overdue;
use schema::rows::{BackupPolicy, CatalogEntry, DaemonStatus, DrillResult, PolicyStatus, VolumeStatus};
use schema::v1;
use std::collections::BTreeMap;

/// Returns when the work of each volume in each repository was due.
fn by_volume<'a>(overdue: &[Overdue<'a>]) -> BTreeMap<(&'a str, &'a str), u64> {
    overdue.iter().filter_map(|case| Some(((case.repository, case.volume?), case.due_ms))).collect()
}

fn selects(query: &v1::ListByVolumeRequest, volume: &str) -> bool {
    query.volume.as_deref().is_none_or(|wanted| wanted == volume)
}

pub fn list_latest_backups(
    cx: &BackupContext,
    request: v1::ListByVolumeRequest,
) -> Result<v1::LatestBackups> {
    let state = cx.backups();
    let overdue = by_volume(&state.overdue_backups(cx.now_ms));
    let mut rows = BTreeMap::new();
    for (name, policy) in state.named::<BackupPolicy>() {
        let volumes = state.find::<PolicyStatus>(name).into_iter().flat_map(|run| &run.volumes);
        rows.extend(volumes.map(|volume| ((&*policy.repository, &**volume), None)));
    }
    rows.extend(
        state.values::<VolumeStatus>().map(|status| ((&*status.repository, &*status.volume), Some(status))),
    );
    let failed: BTreeMap<_, _> = state
        .failed_backups()
        .map(|status| ((&*status.repository, &*status.volume), &status.failure))
        .collect();
    let volumes =
        rows.into_iter().filter(|((_, volume), _)| selects(&request, volume)).map(|(key, status)| {
            let last = status.and_then(|status| Some((status.last.as_ref()?, status.duration_ms)));
            v1::LatestBackup {
                repository: key.0.into(),
                volume: key.1.into(),
                backup: last.map(|(entry, _)| cx.describe(key.0, entry)),
                duration_ms: last.map(|(_, duration_ms)| duration_ms),
                failure: failed.get(&key).and_then(|failure| Some(failure.as_ref()?.message.clone())),
                overdue_since_ms: overdue.get(&key).copied(),
            }
        });
    Ok(v1::LatestBackups { volumes: volumes.collect() })
}

pub fn list_backups(cx: &BackupContext, request: v1::ListBackupsRequest) -> Result<v1::Backups> {
    let repository = cx.repository(request.repository.as_deref())?;
    let damaged = cx.damaged(&repository);
    let is_wanted = |backup: &&CatalogEntry| {
        request.name.as_ref().is_none_or(|name| {
            backup.id == *name
                || cx.is_of(backup, name)
                || (backup.is_named(name) && cx.owner(backup).is_none())
        }) && cx.sees(backup)
    };
    let mut backups = Vec::<&CatalogEntry>::new();
    let mut omitted = 0;
    for catalog in cx.catalogs(&repository) {
        let before = backups.len();
        backups.extend(catalog.backups.iter().filter(is_wanted));
        omitted += if backups.len() > before { catalog.omitted } else { 0 };
    }
    // A volume that was renamed has its backups in several catalogs.
    if request.name.is_some() && backups.windows(2).any(|pair| pair[0].volume != pair[1].volume) {
        backups.sort_by_key(|backup| backup.sequence);
    }
    let backups = Vec::from_iter(backups.iter().map(|backup| cx.describe(&repository, backup)));
    let lists_all = request.name.is_none() && !cx.is_confined();
    let unreadable = damaged
        .iter()
        .filter(|id| lists_all && backups.iter().all(|backup| backup.id != **id))
        .cloned()
        .collect();
    Ok(v1::Backups { repository, backups, omitted, unreadable })
}

pub fn list_drills(cx: &BackupContext, request: v1::ListByVolumeRequest) -> Result<v1::Drills> {
    let overdue = by_volume(&cx.backups().overdue_drills(cx.now_ms));
    let drills = cx.tables.values::<DrillResult>().filter(|drill| selects(&request, &drill.volume));
    let describe = |drill: &DrillResult| v1::Drill {
        overdue_since_ms: overdue.get(&(&*drill.repository, &*drill.volume)).copied(),
        ..drill.to_api()
    };
    Ok(v1::Drills { drills: drills.map(describe).collect() })
}

pub fn list_backup_daemons(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::BackupDaemons> {
    let running = cx.tables.named::<DaemonStatus>().filter(|(_, daemon)| !daemon.stopped);
    let daemons = running.map(|(node, daemon)| v1::BackupDaemon {
        node: node.into(),
        socket: daemon.socket.clone(),
        proxmox_storages: daemon.proxmox_storages.clone(),
        cache: (daemon.cache != v1::CacheStats::default()).then_some(daemon.cache),
    });
    Ok(v1::BackupDaemons { daemons: daemons.collect() })
}
