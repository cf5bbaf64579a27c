//! Which volumes their backups protect, and which deleted volumes can be restored.

use super::context::BackupContext;
use super::order::Found;
use crate::core::calls::call::Result;
use crate::features::protection::plans;
use protection_rules::backups::plan_of_policy;
use proto::VolumeId;
use schema::rows::Catalog;
use schema::v1::{self, CoverageState};
use std::collections::{BTreeMap, BTreeSet};

fn row(cx: &BackupContext, volume: &str, state: CoverageState, newest: Option<Found>) -> v1::VolumeCoverage {
    v1::VolumeCoverage {
        volume: volume.into(),
        state: state.into(),
        policies: Vec::new(),
        repository: newest.map(|found| found.repository.into()),
        backup: newest.map(|found| cx.describe(found.repository, found.backup)),
    }
}

pub fn show_coverage(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Coverage> {
    let mut owned = BTreeMap::new();
    let mut absent = BTreeMap::new();
    for catalog in cx.tables.values::<Catalog>().filter(|catalog| !catalog.is_metadata()) {
        let damaged = cx.damaged(&catalog.repository);
        for backup in catalog.backups.iter().filter(|backup| cx.sees(backup) && !damaged.contains(&backup.id))
        {
            let found = Found { repository: &catalog.repository, backup };
            let newest = match cx.owner(backup) {
                Some(volume) => owned.entry(volume).or_insert(found),
                None => absent.entry((backup.volume.as_str(), backup.lineage.as_str())).or_insert(found),
            };
            if found.seems_newer_than(newest) {
                *newest = found;
            }
        }
    }

    let mut volumes = cx.volumes();
    volumes.retain(|volume| cx.contains(&volume.name));
    let overdue = cx.backups().overdue_backups(cx.now_ms);
    let failed = cx.tables.failed_backups().map(|status| status.volume.as_str());
    let behind = BTreeSet::from_iter(overdue.iter().filter_map(|case| case.volume).chain(failed));
    let rows = volumes.iter().map(|volume| {
        let name = volume.name.as_str();
        let is_captured = plans::is_captured(cx.state, VolumeId(volume.id));
        let plan = plans::plan_of(cx.state, VolumeId(volume.id))
            .filter(|plan| is_captured && !plan.backups.is_empty());
        let policies = Vec::from_iter(plan.map(|plan| plan.name.clone()));
        let newest = owned.get(name).copied();
        let is_late = overdue.iter().any(|case| {
            case.volume.is_none() && policies.iter().any(|own| own == plan_of_policy(case.policy))
        });
        let state = match newest {
            _ if !is_captured => CoverageState::Exempt,
            _ if policies.is_empty() => CoverageState::Unprotected,
            _ if is_late || behind.contains(name) => CoverageState::Behind,
            None => CoverageState::Waiting,
            Some(_) => CoverageState::Protected,
        };
        v1::VolumeCoverage { policies, ..row(cx, name, state, newest) }
    });
    let absent =
        absent.into_iter().map(|((name, _), found)| row(cx, name, CoverageState::Absent, Some(found)));
    Ok(v1::Coverage { volumes: rows.chain(absent).collect() })
}
