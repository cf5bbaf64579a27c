//! Keeps a site that returns after a failover from starting the guests that another site has promoted.
//!
//! The repository records which cluster owns each volume's backups. A volume that this cluster has backed up, and that
//! another one now owns, is put on hold. This is no fence: a guest that is running is never stopped, and an unreadable
//! repository holds nothing.

use super::pending::log_failure;
use crate::{Daemon, Result, repositories, volumes};
use client::backup_rows::{self, Commit};
use grpc::v1::{self, EventKind, HoldKind};
use protection_rules::backups::state::Stored;
use proto::compat::FeatureLevel;
use proto::text::format_date;
use schema::rows::{Incident, VolumeStatus};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The file beside the daemon's socket from which the plugin for Proxmox VE learns whether guests may start. It contains
/// [`PENDING`], or else a warning, which is empty if all repositories were read.
const VERDICT_FILE: &str = "owners";
const PENDING: &str = "pending";
/// For how long after the cluster has come up the guests wait for a repository. A NAS boots within that time.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The owners are read again after this time, because a site can also return by its network.
const INTERVAL: Duration = Duration::from_secs(600);

/// Makes guests wait for the first check since the host has booted.
pub fn announce_pending(socket: &std::path::Path) {
    let file = socket.with_file_name(VERDICT_FILE);
    if !file.exists() {
        write_verdict(socket, PENDING);
    }
}

fn write_verdict(socket: &std::path::Path, text: &str) {
    if let Err(error) = std::fs::write(socket.with_file_name(VERDICT_FILE), text) {
        tracing::warn!(%error, "cannot tell Proxmox VE whether its guests were promoted elsewhere");
    }
}

pub async fn schedule(daemon: &Daemon) {
    // Without a leader no guest can start, so the timeout begins with its first answer.
    while volumes::list(daemon).await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let warning = loop {
        let warning = match tokio::time::timeout(STARTUP_TIMEOUT, check(daemon)).await {
            Ok(Ok(true)) => break String::new(),
            // The sessions from before a power failure take a moment to end.
            Ok(Ok(false)) => "a volume that another site has promoted is in use here".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "a repository does not respond".to_owned(),
        };
        if Instant::now() >= deadline {
            break warning;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    if !warning.is_empty() {
        tracing::warn!(warning, "guests may start although another site has promoted them");
    }
    write_verdict(&daemon.options.socket, &warning);

    loop {
        tokio::time::sleep(INTERVAL).await;
        let checked = check(daemon).await;
        if matches!(checked, Ok(true)) {
            write_verdict(&daemon.options.socket, "");
        }
        log_failure(checked.map(drop), "check whether volumes were promoted elsewhere");
    }
}

/// Holds the volumes that another cluster has promoted. Returns whether all of them are on hold.
async fn check(daemon: &Daemon) -> Result<bool> {
    if backup_rows::read(&daemon.control).await?.level < FeatureLevel::V0_4 {
        return Ok(true);
    }
    let live = volumes::list(daemon).await?;
    let mut by_repository = BTreeMap::<String, Vec<_>>::new();
    for status in backup_rows::list::<VolumeStatus>(&daemon.control).await? {
        // A volume loses this row when it becomes a standby, so one that was promoted here offline is left alone.
        let is_backed_up = |volume: &&v1::VolumeSummary| {
            status.value.last.as_ref().is_some_and(|last| last.volume_id == volume.id)
        };
        if let Some(volume) = live.iter().find(is_backed_up).filter(|volume| volume.hold.is_none()) {
            by_repository.entry(status.value.repository.clone()).or_default().push((volume, status));
        }
    }

    // One unreachable repository must not keep the others from being read.
    let mut outcome = Ok(true);
    for (name, candidates) in by_repository {
        let held = check_repository(daemon, &name, candidates).await;
        outcome = outcome.and_then(|earlier| Ok(held? && earlier));
    }
    outcome
}

async fn check_repository(
    daemon: &Daemon,
    repository: &str,
    candidates: Vec<(&v1::VolumeSummary, Stored<VolumeStatus>)>,
) -> Result<bool> {
    let repo = repositories::open(daemon, repository).await?;
    let mut are_held = true;
    for (volume, status) in candidates {
        let Some(owner) = repo.owner(&status.value.volume).await? else { continue };
        if owner.cluster == repo.cluster {
            continue;
        }
        let promoted =
            format!("promoted at another site since {}", format_date(owner.time.saturating_mul(1000)));
        if hold(daemon, volume, &promoted).await.is_err() {
            are_held = false;
        }

        // This raises an alert now, instead of at the next backup, which the repository will refuse.
        let message = format!("it is {promoted}, so its guest must not run here");
        if status.value.failure.as_ref().is_none_or(|failure| failure.message != message) {
            let failure = Some(Incident { time_ms: daemon.now_ms(), message });
            let failed = VolumeStatus { failure, ..status.value };
            Commit::new().replace(&status.name, status.version, &failed).try_send(&daemon.control).await?;
        }
    }
    Ok(are_held)
}

/// Fails if the volume is in use, which the leader checks together with placing the hold.
async fn hold(daemon: &Daemon, volume: &v1::VolumeSummary, promoted: &str) -> Result<()> {
    let v1::VolumeSummary { id, name, guest, .. } = volume;
    let reason = format!(
        "{promoted}; to fail back, run `blockctl standby add {guest}`; to keep this site's data instead, run `blockctl \
         recovery resume --release {name}` and `blockctl backup create --take-over {name}`"
    );
    let ticket = os::random_u64().map_err(|error| crate::Error::io("the random source", &error))?;
    let text = format!("Volume {name} is on hold, because it is {promoted}");
    let commit = Commit::new().hold(*id, HoldKind::Promoted, &reason, ticket);
    commit.warning(EventKind::StandbyPromoted, &text).send(&daemon.control).await?;
    Ok(())
}
