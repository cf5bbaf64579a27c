//! Fails over: promotes standbys, and then creates their guests in Proxmox VE.
//!
//! Each guest is created by an ordinary restore of the configuration in its newest snapshot, so the same allow-list and
//! questions apply. The checkpoint has the jobs of these restores, and a later attempt waits for them instead of starting others.

use super::standby;
use crate::{Daemon, Error, Job, Outcome, Result, volumes};
use client::control::{Rpc, request_id};
use errors::{ErrorCode, Failure};
use grpc::v1;
use schema::rows::{GuestDecisions, PromoteWork, PromotedGuest, StandbysResult};
use std::collections::BTreeSet;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most failed guests that the error describes.
const CAUSES_MAX: usize = 20;

/// A guest whose disks are promoted, but which Proxmox VE does not have.
struct Uncreated {
    guest: String,
    point: String,
    failure: Failure,
}

impl Uncreated {
    fn is_undecided(&self) -> bool {
        self.failure.code == ErrorCode::HOST_SETTINGS_UNCONFIRMED
    }

    fn describe(&self) -> String {
        format!("Proxmox VE does not have {}: {}", self.guest, self.failure.summary())
    }
}

pub async fn run(job: &Job, work: &PromoteWork) -> Result<Outcome> {
    let promoted = match work.offline {
        true => standby::promote_offline(job, &work.volumes).await,
        false => standby::promote(job, &work.repository, &work.volumes, work.latest).await,
    };
    let Some(decisions) = &work.guests else { return promoted };
    if promoted.as_ref().is_err_and(|error| error.is_lost() || error.is_cancelled()) {
        return promoted;
    }

    // The failure of one guest must not keep the others from being promoted and created.
    let mut lines = Vec::new();
    let mut uncreated = Vec::new();
    for guest in promoted_guests(job).await? {
        let Some(point) = configured_point(job, &guest).await? else { continue };
        match create(job, &guest, &point, decisions).await {
            Ok(restored) => {
                lines.push(format!("Created {guest} in Proxmox VE. It was not started"));
                lines.extend(restored.notes.iter().map(|note| note.replace(char::is_control, " ")));
            }
            Err(error) if error.is_lost() || error.is_cancelled() || error.is_temporary() => {
                return Err(error);
            }
            Err(error) => uncreated.push(Uncreated { guest, point, failure: error.failure().clone() }),
        }
    }

    let partial = promoted.as_ref().ok().and_then(|outcome| outcome.result.get::<StandbysResult>());
    let result = StandbysResult { guests: job.checkpoint().promoted_guests, ..partial.unwrap_or_default() };
    job.set_partial_result(&result);
    let failures = || uncreated.iter().take(CAUSES_MAX).map(Uncreated::describe);
    let outcome = promoted.map_err(|error| failures().fold(error, Error::cause))?;

    // A caller that can answer the questions must be able to tell from the code that nothing else has failed.
    if let Some(worst) = uncreated.iter().min_by_key(|guest| guest.is_undecided()) {
        let Uncreated { guest, point, failure } = worst;
        let error = Error::new(failure.code, "the disks are promoted, but not every guest could be created");
        let command = format!("blockctl restore {guest} {point} --configuration-only");
        return Err(failures().fold(error, Error::cause).fix(format!("for each such guest, run: {command}")));
    }
    lines.insert(0, outcome.message);
    Ok(Outcome::new(lines.join("\n"), &result).with(outcome.commit))
}

/// Returns the guests whose disks this task has released, in this attempt or an earlier one.
async fn promoted_guests(job: &Job) -> Result<BTreeSet<String>> {
    let reports = job.checkpoint().standbys;
    let mut disks = volumes::list(&job.daemon).await?;
    disks.retain(|disk| disk.hold.is_none() && reports.iter().any(|report| report.volume == disk.name));
    Ok(disks.into_iter().map(|disk| disk.guest).collect())
}

/// Returns the guest's newest snapshot if it has a configuration, or the point that an earlier attempt has chosen.
async fn configured_point(job: &Job, guest: &str) -> Result<Option<String>> {
    if let Some(begun) = begun(job, guest) {
        return Ok(Some(begun.point));
    }
    let request = v1::ShowTimelineRequest { name: guest.into() };
    let points = job.daemon.control.call(request, Rpc::show_timeline).await?.points;
    let newest = points.into_iter().find(|point| point.kind() == v1::PointKind::Snapshot);
    Ok(newest.filter(|point| point.has_configuration).map(|point| point.id))
}

fn begun(job: &Job, guest: &str) -> Option<PromotedGuest> {
    job.checkpoint().promoted_guests.into_iter().find(|begun| begun.guest == guest)
}

async fn create(
    job: &Job,
    guest: &str,
    point: &str,
    decisions: &GuestDecisions,
) -> Result<v1::GuestRestored> {
    if let Some(begun) = begun(job, guest) {
        return restored(&job.daemon, begun.job).await;
    }

    job.step(format!("creating {guest} in Proxmox VE"));
    job.check_cancelled().await?;
    let request = v1::RestoreGuestRequest {
        name: guest.into(),
        point: point.into(),
        configuration_only: true,
        allow: decisions.allow.clone(),
        omit: decisions.omit.clone(),
        request_id: request_id(),
        ..Default::default()
    };
    let started = job.daemon.control.call(request, Rpc::restore_guest).await?;
    let begun = PromotedGuest { guest: guest.into(), point: point.into(), job: started.id };
    job.remember(|saved| saved.promoted_guests.push(begun)).await?;
    restored(&job.daemon, started.id).await
}

/// Waits for the restore with this job ID, and returns its result or its failure.
async fn restored(daemon: &Daemon, id: u64) -> Result<v1::GuestRestored> {
    loop {
        let restore = daemon.control.call(v1::ShowJobRequest { id }, Rpc::show_job).await?;
        if restore.state() == v1::JobState::Done {
            return Ok(restore.result().unwrap_or_default());
        }
        if restore.has_ended() {
            let cancelled = || Failure::new(ErrorCode::NOT_RECOVERED, format!("job j{id} was cancelled"));
            return Err(restore.failure.map_or_else(cancelled, Failure::from).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
