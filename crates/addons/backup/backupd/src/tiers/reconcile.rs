//! Makes the rows, the holds and the pins agree.
//!
//! It removes the pins that nothing needs any more, and the rows of volumes that are gone. After a loss of metadata,
//! it puts the volumes whose data is in a repository on hold again.

use super::cold_copy::{self, ColdPins};
use super::{archive, follow, standby};
use crate::format::{ColdCopy, FAILBACK_PIN_PREFIX, standby_pin_prefix};
use crate::repositories::{self, Repo};
use crate::tiers::pending::{TICK, is_busy, log_failure, pending};
use crate::{Daemon, Error, Result, volumes};
use client::backup_rows::{self, Commit};
use client::control::Rpc;
use grpc::v1::{self, EventKind, HoldKind};
use protection_rules::backups::state::{BackupState, Stored};
use repository::Pin;
use schedule::calendar::DAY;
use schema::rows::{AgeReset, ColdState, ColdVolume, RepositoryConfig, Standby};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How often the pins are read if nothing has changed.
const INTERVAL: Duration = Duration::from_secs(3600);
/// How soon they are read again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How often metad is asked for its volumes, if any row or pin depends on them.
const VOLUMES_INTERVAL: Duration = Duration::from_secs(20);
/// How often it is asked while a cold volume lacks its hold.
const UNHELD_INTERVAL: Duration = Duration::from_secs(3);
/// For how long the way back after a failover stays incremental.
const FAILBACK_MS: u64 = 90 * DAY;
/// For how long the pins of a cold copy stay that has no seal, no row and no volume.
const UNSEALED_MS: u64 = 30 * DAY;

/// Returns the rows on which pins depend. The pins are read again when one of them disappears or changes.
fn anchors(state: &BackupState) -> BTreeSet<String> {
    let cold = state.all::<ColdVolume>().into_iter().filter(|cold| cold.value.state() != ColdState::Recalled);
    let cold = cold.map(|cold| format!("cold {} {}", cold.name, cold.value.since_ms));
    let standbys = state.all::<Standby>().into_iter();
    cold.chain(standbys.map(|found| format!("standby {} {}", found.name, found.value.point.is_some())))
        .collect()
}

fn connected(state: &BackupState) -> Vec<String> {
    let connected = state.named::<RepositoryConfig>().filter(|(_, config)| config.connected);
    connected.map(|(name, _)| name.to_owned()).collect()
}

pub async fn schedule(daemon: &Daemon) {
    let mut known = BTreeSet::new();
    let mut repositories = Vec::new();
    let mut due = Instant::now();
    let mut listed = Instant::now();
    // The branches that have a cold copy but no hold.
    let mut unheld = BTreeSet::new();
    loop {
        tokio::time::sleep(TICK).await;
        let state = daemon.state();
        let old = std::mem::replace(&mut known, anchors(&state));
        let old_repositories = std::mem::replace(&mut repositories, connected(&state));
        let mut is_due = Instant::now() >= due || !old.is_subset(&known) || old_repositories != repositories;
        let has_dependents = !known.is_empty() || !unheld.is_empty() || !state.all::<AgeReset>().is_empty();
        let interval = if unheld.is_empty() { VOLUMES_INTERVAL } else { UNHELD_INTERVAL };
        if has_dependents && listed.elapsed() >= interval {
            listed = Instant::now();
            let checked = check_volumes(daemon, &state, &unheld).await;
            log_failure(
                checked.map(|needs_pins| is_due |= needs_pins),
                "check the volumes of standbys and tiers",
            );
        }
        if is_due {
            due = Instant::now() + INTERVAL;
            unheld.clear();
            for name in &repositories {
                let result = check_pins(daemon, name, &mut unheld).await;
                if result.is_err() {
                    due = Instant::now() + RETRY_INTERVAL;
                }
                log_failure(result, "check the pins of standbys and cold volumes");
            }
        }
    }
}

/// Returns the IDs of all volumes, including those in the trash.
async fn existing(daemon: &Daemon) -> Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    // A volume that leaves the trash between the two requests is found in the second round.
    for _ in 0..2 {
        ids.extend(volumes::list(daemon).await?.iter().map(|volume| volume.id.to_string()));
        let trash = daemon.control.call(v1::ListTrashRequest {}, Rpc::list_trash).await?.volumes;
        ids.extend(trash.iter().map(|volume| volume.id.to_string()));
    }
    Ok(ids)
}

/// Updates the rows of the volumes that are gone. Returns whether one of the branches `unheld` can now be held.
async fn check_volumes(daemon: &Daemon, state: &BackupState, unheld: &BTreeSet<u64>) -> Result<bool> {
    let live = volumes::list(daemon).await?;
    let is_live = |id: &str| live.iter().any(|volume| volume.id.to_string() == id);
    for Stored { name, value, version } in state.all::<Standby>() {
        if value.volume_id != 0 && !is_live(&value.volume_id.to_string()) {
            let commit = Commit::new().expect::<Standby>(&name, version);
            let commit = commit.event(
                EventKind::StandbyRemoved,
                &format!("Removed standby {name}, because its volume was deleted"),
            );
            standby::forget(daemon, commit, &value.repository, &[&name])
                .await?
                .try_send(&daemon.control)
                .await?;
        }
    }
    let mut cold = state.all::<ColdVolume>();
    let mut resets = state.all::<AgeReset>();
    cold.retain(|cold| !is_live(&cold.name) && cold.value.state() != ColdState::Recalled);
    resets.retain(|reset| !is_live(&reset.name));
    if !cold.is_empty() || !resets.is_empty() {
        let existing = existing(daemon).await?;
        for Stored { name, value, version } in cold.into_iter().filter(|cold| !existing.contains(&cold.name))
        {
            let text =
                format!("Releasing the cold copy of the erased volume {}; its backups remain", value.volume);
            let released = ColdVolume { state: ColdState::Recalled.into(), ..value };
            let commit = Commit::new().replace(&name, version, &released);
            commit.event(EventKind::LifecycleReleased, &text).try_send(&daemon.control).await?;
        }
        for reset in resets.iter().filter(|reset| !existing.contains(&reset.name)) {
            Commit::new().delete::<AgeReset>(&reset.name).send(&daemon.control).await?;
        }
    }
    Ok(live.iter().any(|volume| unheld.contains(&volume.branch) && volume.hold.is_none() && !volume.in_use))
}

async fn check_pins(daemon: &Daemon, name: &str, unheld: &mut BTreeSet<u64>) -> Result<()> {
    let repo = repositories::open(daemon, name).await?;
    // A task writes its row before its pins, and may run while they are listed.
    let before = backup_rows::read(&daemon.control).await?;
    let pins = repo.pins().await?;
    let after = backup_rows::read(&daemon.control).await?;
    let cold_pins = ColdPins::select(&repo.cluster, &pins);
    let earlier = before.all::<ColdVolume>();
    let mut cold = after.all::<ColdVolume>();
    cold.retain(|cold| cold.value.repository == name);
    let mut changed = BTreeSet::new();
    for id in cold_pins.ids() {
        let is_its = |cold: &&Stored<ColdVolume>| cold_copy::id_of(&cold.value) == id;
        let row = cold.iter().find(is_its);
        match (row.map(|row| row.value.state()), cold_pins.sealed(id)) {
            _ if earlier.iter().find(is_its) != row => unheld.extend([id.0]),
            (None | Some(ColdState::Conflict), Some(copy)) => {
                unheld.insert(id.0);
                log_failure(hold_again(daemon, &repo, &after, &copy).await, "put a cold volume on hold");
            }
            // The seal may be missing for only a moment, and the metadata may have forgotten the copy.
            (None, None)
                if cold_pins.of(id).all(|pin| daemon.has_expired(pin, UNSEALED_MS))
                    && volumes::list(daemon).await?.iter().all(|volume| volume.branch != id.0) =>
            {
                cold_pins.release(&repo, id).await?
            }
            (Some(ColdState::Recalled), _) => cold_pins.release(&repo, id).await?,
            _ => {}
        }
    }
    for row in cold.iter().filter(|cold| cold.value.state() == ColdState::Recalled && earlier.contains(cold))
    {
        let commit = Commit::new().remove(row);
        changed.extend(commit.try_send(&daemon.control).await?.map(|_| row.value.volume.clone()));
    }
    for (pin, volume) in
        pins.iter().filter_map(|pin| Some((pin, unneeded_by_standby(daemon, &repo, &after, pin)?)))
    {
        repo.unpin(&pin.backup, &pin.name).await?;
        changed.insert(volume.into());
    }
    for volume in changed {
        repo.refresh_catalog(daemon, Some(&volume)).await?;
    }
    Ok(())
}

/// Returns the name of the volume if `pin` was set for a standby and has served its purpose.
fn unneeded_by_standby<'a>(
    daemon: &Daemon,
    repo: &Repo,
    state: &BackupState,
    pin: &'a Pin,
) -> Option<&'a str> {
    let standby =
        |volume: &str| state.value::<Standby>(volume).filter(|standby| standby.repository == repo.name);
    if let Some(volume) = pin.name.strip_prefix(&standby_pin_prefix(&repo.cluster)) {
        let is_needed =
            |standby: Standby| standby.update.is_some() || follow::current(&standby) == Some(&pin.backup);
        return (!state.is_paused
            && !standby(volume).is_some_and(is_needed)
            && !is_busy(&pending(state), volume))
        .then_some(volume);
    }
    let (cluster, volume) = pin.name.strip_prefix(FAILBACK_PIN_PREFIX)?.split_once(' ')?;
    let is_back = cluster == repo.cluster && standby(volume).is_some_and(|standby| standby.point.is_some());
    (is_back || daemon.has_expired(pin, FAILBACK_MS)).then_some(volume)
}

/// Holds the volume of a sealed copy that the metadata has forgotten. That destroys nothing, because a recall keeps any
/// local contents in a snapshot.
async fn hold_again(daemon: &Daemon, repo: &Repo, state: &BackupState, copy: &ColdCopy) -> Result<()> {
    let volume = volumes::list(daemon).await?.into_iter().find(|volume| volume.branch == copy.record.branch);
    let Some(volume) = volume.filter(|volume| volume.hold.is_none()) else { return Ok(()) };
    let key = volume.id.to_string();
    let name = &volume.name;
    let row = ColdVolume { repository: repo.name.clone(), ..copy.row() };
    let cold_state = state.value::<ColdVolume>(&key).map(|old| old.state());
    let commit = if !volume.in_use {
        let ticket = os::random_u64().map_err(|error| Error::io("the random source", &error))?;
        let text = format!("Volume {name} has its data in {}, and is on hold again", repo.name);
        let commit = archive::with_state(volume.id, &row, ColdState::Cold);
        commit
            .hold(volume.id, HoldKind::Cold, &cold_copy::hold_reason(name), ticket)
            .warning(EventKind::LifecycleHeld, &text)
    } else if cold_state != Some(ColdState::Conflict) {
        let text = format!(
            "Volume {name} is in use, but its data is in {}. Detach it, and run: blockctl volume move --recall {name}",
            repo.name
        );
        archive::with_state(volume.id, &row, ColdState::Conflict).warning(EventKind::LifecycleConflict, &text)
    } else {
        return Ok(());
    };
    commit.expect::<ColdVolume>(&key, state.version::<ColdVolume>(&key)).send(&daemon.control).await?;
    Ok(())
}
