//! Verifies backups, on request or as the scheduled scrub, and repairs the damage that it finds where possible.

use crate::donors::Elsewhere;
use crate::repositories::{self, Repo};
use crate::transfer::with_progress;
use crate::{Job, Outcome, Result};
use client::backup_rows::Commit;
use grpc::v1::EventKind;
use protection_rules::backups::scrub::ScrubPlan;
use proto::compat::FeatureLevel;
use proto::text::{abbreviate, count, text_if};
use repository::cluster::{DAMAGED_MAX, lineage};
use repository::{Depth, Manifest, ScrubOptions, VerifyReport};
use schema::rows::{CatalogEntry, Damaged, LatestScrub, RepositoryStatus, Verification, VerifyWork};
use std::collections::BTreeMap;

/// The task is done even if it finds damage. Its result is a [`Verification`].
pub async fn run(job: &Job, work: &VerifyWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let repo = repositories::open(daemon, &work.repository).await?;
    // The repository cannot tell which backups it has lost.
    repo.refresh_catalog(daemon, None).await?;
    let mut missing = repo.missing(daemon, None).await?;
    missing.retain(|entry| work.backup.as_ref().is_none_or(|name| entry.is_named(name)));

    job.step("verifying");
    let mut report = if work.is_scrub() {
        scrub(job, &repo).await?
    } else {
        let control = repo.control(work.bwlimit);
        let verify = repository::cluster::verify(&repo, work.backup.as_deref(), work.quick, &control);
        match with_progress(job, &control, verify).await {
            Err(repository::Error::NoSuchBackup { .. }) if !missing.is_empty() => VerifyReport::default(),
            result => result?,
        }
    };
    report.damaged.retain(|damaged| missing.iter().all(|entry| entry.id != damaged.backup));
    let damaged = Vec::from_iter(report.damaged.iter().map(|damaged| damaged.backup.clone()));
    repo.note_damage(daemon, &damaged, &report.intact).await?;
    repo.note_verified(daemon, &report.read_since_ms).await?;

    let repaired = repair(job, &repo, &damaged, work.bwlimit).await?;
    repo.note_damage(daemon, &[], &repaired).await?;
    report.damaged.retain(|damaged| !repaired.contains(&damaged.backup));
    report.intact.extend_from_slice(&repaired);

    // Another cluster may have deleted a damaged backup that no catalog lists.
    let listed = repo.backup_ids().await?;
    let missing_now = repo.missing(daemon, None).await?;
    let now = daemon.now_ms();
    let update = |status: &mut RepositoryStatus| {
        status.verified_ms = now;
        status
            .damaged
            .retain(|id| listed.binary_search(id).is_ok() || missing_now.iter().any(|entry| entry.id == *id));
    };
    repo.update_status(daemon, update).await?;
    Ok(outcome(&repo, &report, &missing, &repaired))
}

async fn scrub(job: &Job, repo: &Repo) -> Result<VerifyReport> {
    let daemon = &*job.daemon;
    let plan = ScrubPlan::of(&repo.config);
    let control = repo.control(Some(plan.rate(repo.usage().await?.bytes)));
    let options = ScrubOptions { due_after_ms: plan.due_after_ms(), parts: plan.parts() };
    let report = with_progress(job, &control, repo.scrub(options, &control)).await?;

    let latest = LatestScrub {
        ended_ms: daemon.now_ms(),
        stored_bytes: report.stored_bytes,
        index_bytes: report.index_bytes,
    };
    repo.update_status(daemon, |status| status.scrub = Some(latest)).await?;
    Ok(report.backups)
}

/// Stores the lost data of the `damaged` backups again, and returns those that are then found intact.
async fn repair(job: &Job, repo: &Repo, damaged: &[String], bwlimit: Option<u64>) -> Result<Vec<String>> {
    if damaged.is_empty() || repo.config.is_read_only() {
        return Ok(Vec::new());
    }
    job.step("repairing");
    let mut lineages = BTreeMap::<_, Vec<Manifest>>::new();
    for id in damaged {
        if let Some(backup) = repo.usable_manifest(id).await? {
            lineages.entry((backup.cluster.clone(), lineage(&backup))).or_default().push(backup);
        }
    }

    let control = repo.control(bwlimit);
    let mut healed = 0;
    for mut backups in lineages.into_values() {
        backups.sort_by_key(Manifest::order);
        let donors = Elsewhere::new(job, repo, backups.clone());
        let result = repo.heal(&backups, &donors, &control).await;
        donors.close().await;
        match result {
            Ok(objects) => healed += objects,
            // The storage may be full or read-only, which must not hide the result of the verification.
            Err(error) if !error.is_outage() => tracing::warn!(%error, "cannot repair the backups"),
            Err(error) => return Err(error.into()),
        }
    }
    if healed == 0 {
        return Ok(Vec::new());
    }

    // The damaged objects are still marked, so this reads their new copies.
    let mut intact =
        with_progress(job, &control, repo.verify(None, Depth::Existence, &control)).await?.intact;
    intact.retain(|id| damaged.contains(id));
    Ok(intact)
}

fn outcome(repo: &Repo, report: &VerifyReport, missing: &[CatalogEntry], repaired: &[String]) -> Outcome {
    let mut found: Verification = repository::cluster::verification(report);
    found.damaged_count += missing.len() as u64;
    found.damaged.extend(missing.iter().map(|entry| Damaged {
        backup: entry.id.clone(),
        volume: entry.volume.clone(),
        problem: "it has vanished from the repository".into(),
    }));
    found.damaged.truncate(DAMAGED_MAX);
    if !repaired.is_empty() && repo.level() >= FeatureLevel::V0_4 {
        found.repaired = Some(repaired.len() as u64);
    }

    let total = count(found.intact + found.damaged_count, "backup");
    if found.is_ok() && repaired.is_empty() {
        return Outcome::new(format!("Verified {total} in {}: no damage", repo.name), &found);
    }
    let repairs = text_if(!repaired.is_empty(), format!(", {} repaired", repaired.len()));
    let message = format!("Verified {total} in {}: {} damaged{repairs}", repo.name, found.damaged_count);
    let names = found.damaged.iter().map(|damaged| &damaged.backup).chain(repaired).chain(&found.problems);
    let event = format!("{message}: {}", abbreviate(&Vec::from_iter(names.cloned())));
    Outcome::new(message, &found).with(Commit::new().warning(EventKind::BackupDamaged, &event))
}
