//! Which volumes their backups protect, and which deleted volumes can be restored.

use super::context::BackupContext;
use super::erased::{self, Expiring};
use super::order::Found;
use crate::core::calls::call::Result;
use crate::features::protection::plans;
use protection_rules::backups::plan_of_policy;
use proto::VolumeId;
use schema::rows::{Catalog, RepositoryConfig};
use schema::v1::{self, CoverageState};
use std::collections::{BTreeMap, BTreeSet};

fn row(cx: &BackupContext, volume: &str, state: CoverageState, newest: Option<Found>) -> v1::VolumeCoverage {
    v1::VolumeCoverage {
        volume: volume.into(),
        state: state.into(),
        policies: Vec::new(),
        repository: newest.map(|found| found.repository.into()),
        remaining: Vec::new(),
        backup: newest.map(|found| cx.describe(found.repository, found.backup)),
    }
}

/// Describes a volume of which only `backups` are left. These are ordered by repository, and then from old to new.
fn absent_row(
    cx: &BackupContext,
    name: &str,
    backups: &[Found],
    expiring: &BTreeMap<&str, Expiring>,
) -> v1::VolumeCoverage {
    let intact =
        backups.iter().copied().filter(|found| !found.backup.is_damaged(cx.damaged(found.repository)));
    let newest = intact.reduce(|newest, found| if found.seems_newer_than(&newest) { found } else { newest });

    let mut remaining = Vec::new();
    for group in backups.chunk_by(|a, b| a.repository == b.repository) {
        let repository = group[0].repository;
        let entries = Vec::from_iter(group.iter().map(|found| found.backup));
        remaining
            .extend(expiring.get(repository).map(|rule| erased::describe(cx, repository, rule, &entries)));
    }
    v1::VolumeCoverage { remaining, ..row(cx, name, CoverageState::Absent, newest) }
}

pub fn show_coverage(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::Coverage> {
    let mut owned = BTreeMap::new();
    let mut absent = BTreeMap::<_, Vec<Found>>::new();
    for catalog in cx.tables.values::<Catalog>().filter(|catalog| !catalog.is_metadata()) {
        let damaged = cx.damaged(&catalog.repository);
        for backup in catalog.backups.iter().filter(|backup| cx.sees(backup)) {
            let found = Found { repository: &catalog.repository, backup };
            match cx.owner(backup) {
                None => {
                    absent.entry((backup.volume.as_str(), backup.lineage.as_str())).or_default().push(found)
                }
                Some(_) if backup.is_damaged(damaged) => {}
                Some(volume) => {
                    let newest = owned.entry(volume).or_insert(found);
                    if found.seems_newer_than(newest) {
                        *newest = found;
                    }
                }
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
    let repositories = cx.tables.named::<RepositoryConfig>();
    let expiring = BTreeMap::from_iter(repositories.map(|(name, _)| (name, Expiring::find(cx, name))));
    let absent = absent.into_iter().map(|((name, _), backups)| absent_row(cx, name, &backups, &expiring));
    Ok(v1::Coverage { volumes: rows.chain(absent).collect() })
}
