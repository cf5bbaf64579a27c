//! Periodic tasks of the control thread. They feed systemd's watchdog, and keep the node's knowledge of its drives
//! and of the cluster current.

use super::member::Member;
use crate::shard_count::Policy;
use event_loop::to_control::ToControl;
use event_loop::to_shard::ToShard;
use os::locked;
use os::state_dir::StateError;
use proto::DriveId;
use proto::control::health::FileSystemSpace;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);
/// A voter writes to its system disk as often.
const WRITE_TEST_INTERVAL: Duration = Duration::from_secs(60);
const WRITE_TEST_FILE: &str = "write-test";

/// Starts the tasks. They are separate because each can wait for a long time.
pub fn spawn(member: &Arc<Member>, shard_policy: Policy) {
    tokio::spawn(feed_watchdog(member.clone()));
    tokio::spawn(measure_drives(member.clone()));
    tokio::spawn(measure_state_dir(member.clone()));
    tokio::spawn(test_state_dir(member.clone()));
    tokio::spawn(forget_removed_drives(member.clone()));
    tokio::spawn(store_metad_addresses(member.clone()));
    tokio::spawn(store_members(member.clone()));
    tokio::spawn(store_name(member.clone()));
    tokio::spawn(plan_shards(member.clone(), shard_policy));
}

/// Feeds the watchdog after each round trip through the shards' event loops, so that a hang of any thread stops it.
async fn feed_watchdog(member: Arc<Member>) {
    let Some(interval) = os::watchdog_interval() else { return };
    loop {
        if member.shard_status().await.is_some() {
            os::notify_alive();
        }
        tokio::time::sleep(interval).await;
    }
}

/// Notices devices that have been enlarged, for the next heartbeat.
async fn measure_drives(member: Arc<Member>) {
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        super::growth::measure(&member).await;
    }
}

/// Measures the free space of the system disk, for the next heartbeat.
async fn measure_state_dir(member: Arc<Member>) {
    loop {
        let state = member.state.clone();
        let measured = tokio::task::spawn_blocking(move || os::files::space(state.dir.path())).await;
        let space = measured.ok().flatten().map(|(free, total)| FileSystemSpace { free, total });
        *locked(&member.state_dir_space) = space;
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
    }
}

/// Writes to the system disk, so that the node reports a hang or an error before a new client meets it.
async fn test_state_dir(member: Arc<Member>) {
    loop {
        let has_failed = locked(&member.state_dir_error).is_some();
        let interval = if has_failed { INTERVAL } else { WRITE_TEST_INTERVAL };
        tokio::time::sleep(os::until_tick(interval)).await;
        let error = match member.update_state_dir(|state| write_test(state.dir.path())).await {
            Ok(()) => None,
            // A full disk has a health check of its own.
            Err(StateError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => None,
            Err(error) => Some(error.to_string()),
        };
        if error.is_some() && !has_failed {
            tracing::warn!(error, "cannot write to state_dir");
        }
        *locked(&member.state_dir_error) = error;
    }
}

/// Unlike other updates, this never uses up the space that is reserved for a full disk.
fn write_test(dir: &Path) -> Result<(), StateError> {
    let path = dir.join(WRITE_TEST_FILE);
    let write = |mut file: File| -> io::Result<()> {
        file.write_all(b"blockd rewrites this file to test the disk.\n")?;
        file.sync_all()
    };
    File::create(&path).and_then(write).map_err(|source| StateError::Io { path, source })
}

/// Ends the search for missing and failed drives that were removed from the cluster. Heartbeats cover only the
/// drives that this process has mounted.
async fn forget_removed_drives(member: Arc<Member>) {
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        let missing = member.mounts.missing().into_iter().map(|missing| missing.drive);
        let mut absent = BTreeSet::from_iter(missing.chain(member.mounts.retries.waiting()));
        absent.remove(&DriveId(0));
        if absent.is_empty() {
            continue;
        }
        let removed = member.metad.removed_drives(absent.iter().map(|drive| drive.0).collect()).await;
        for drive in absent.into_iter().filter(|drive| removed.contains(&drive.0)) {
            tracing::info!(%drive, "the missing drive was removed from the cluster, or is on another host");
            member.mounts.forget(drive);
            member.shards().broadcast(|| ToShard::ForgetDrive(drive));
            member.clone().handle(0, ToControl::Removed { drive }).await;
        }
    }
}

/// Stores the metads' addresses, so that the next start finds them even if `blockd.toml` is outdated.
async fn store_metad_addresses(member: Arc<Member>) {
    let mut stored = Vec::new();
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        let current = member.metad.members();
        if current != stored {
            stored.clone_from(&current);
            if let Err(error) = member.update_state_dir(move |state| state.set_metads(current)).await {
                tracing::warn!(%error, "cannot record the metadata servers' addresses in state_dir");
            }
        }
    }
}

/// Stores the node's name, so that the next start reports it to local clients even before metad responds.
async fn store_name(member: Arc<Member>) {
    let mut stored = String::new();
    loop {
        let name = member.name();
        if name != stored {
            let new = name.clone();
            match member.update_state_dir(move |state| state.set_name(new)).await {
                Ok(()) => stored = name,
                Err(error) => tracing::warn!(%error, "cannot record the host's name in state_dir"),
            }
        }
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
    }
}

/// Stores the cluster's nodes and their keys, so that the next start accepts their connections even without metad.
async fn store_members(member: Arc<Member>) {
    let mut members = member.members.subscribe();
    members.mark_changed();
    while members.changed().await.is_ok() {
        let current = members.borrow_and_update().clone();
        if !current.is_empty()
            && let Err(error) = member.update_state_dir(move |state| state.set_members(&current)).await
        {
            tracing::warn!(%error, "cannot record the cluster's hosts in state_dir");
            tokio::time::sleep(INTERVAL).await;
            members.mark_changed();
        }
    }
}

/// Reports when a restart would change the number of shards.
async fn plan_shards(member: Arc<Member>, policy: Policy) {
    let mut has_failed = false;
    loop {
        let state = member.state.clone();
        let plan = move || policy.wanted(&state);
        let planned = tokio::task::spawn_blocking(plan).await.expect("state directory updates do not panic");
        let running = member.shards().count();
        match &planned {
            Ok(next) if member.replace_shards_after_restart(*next) != *next && *next != running => {
                tracing::info!(
                    running,
                    after_restart = next,
                    "a restart of blockd will change the number of shards"
                );
            }
            Err(error) if !has_failed => {
                tracing::warn!(%error, "cannot read the list of drives in state_dir")
            }
            Ok(_) | Err(_) => {}
        }
        has_failed = planned.is_err();
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
    }
}
