//! Process 1 of the mapping service's container. It does what systemd does for the package.
//!
//! The mappers end with the container. The kernel holds the requests of their NBD devices meanwhile, and their records
//! are in a directory of the host, so the next container continues them.
//! See `docs/design/kubernetes.md#the-mapping-pod`.
//!
//! # Invariants
//!
//! - Several containers may run at once, also beside the packaged service. A container starts a service only while
//!   nothing listens on the socket, and a mapper only for a device that has none.
//! - Only one container of a pod is active. A killed container cannot exit while one of its processes waits for a
//!   device, so the kubelet does not restart it. The idle one has no such process, and continues the devices.
//! - This process never opens a device, and no error ends it once it has started a child.

use super::relays::recorded_greetings;
use super::server::Server;
use anyhow::{Context, Result};
use kernel_devices::commands::{self, Mapping};
use kernel_devices::program::wait_until;
use rustix::process::{Pid, WaitOptions, wait};
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The interval between checks. It adds to the pause of a device whose mapper has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the runtime gets to deliver a signal that has already arrived.
const SIGNAL_DELAY: Duration = Duration::from_millis(10);
/// How long a new service may take to listen before it is replaced.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Each active container holds a shared lock on this file in the state directory, until it is asked to stop.
const PRESENCE_FILE: &str = "containers";

/// Keeps the mappers of `server` running, and runs `service` whenever nothing listens on `socket`.
///
/// It first waits for the lock on the file `pod_lock`. After SIGTERM, it returns as soon as another pod is running or no
/// device or relay is left.
///
/// # Errors
/// Fails if the state directory, udev's directory or `pod_lock` is inaccessible.
pub fn supervise(
    server: &Server,
    socket: &Path,
    pod_lock: Option<&Path>,
    service: &mut Command,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    let mut await_sigterm = |timeout: Duration| {
        runtime.block_on(async { tokio::time::timeout(timeout, terminate.recv()).await }).is_ok()
    };
    tracing::info!("idle while another container of this pod is active");
    let _active = pod_lock.map(|path| lock(path, File::lock)).transpose()?;
    // Without the rules, the host would activate the LVM volumes and RAID arrays of a guest's disk.
    crate::links::install_rules()?;
    let path = server.state_dir.join(PRESENCE_FILE);
    // A container that was asked to stop while it was idle must not pass for another pod's successor.
    let mut presence = if await_sigterm(SIGNAL_DELAY) { None } else { Some(lock(&path, File::lock_shared)?) };
    tracing::info!(standby = UnixStream::connect(socket).is_ok(), "the container has started");
    let mut child: Option<Child> = None;
    while presence.is_some() || !has_successor(&path) {
        if UnixStream::connect(socket).is_err() {
            start_service(service, socket, &mut child);
        }
        let has_devices = revive_mappers(&server.admin_socket);
        if presence.is_none() && !has_devices && recorded_greetings(&server.state_dir).is_empty() {
            break;
        }
        // Process 1 inherits the mappers of a service that has crashed.
        while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
            child = child.filter(|child| Pid::from_child(child) != pid);
        }
        if await_sigterm(CHECK_INTERVAL) {
            tracing::info!("stopping once another pod is running or no device is left");
            presence = None;
        }
    }
    Ok(())
}

fn lock(path: &Path, acquire: fn(&File) -> std::io::Result<()>) -> Result<File> {
    let open = || -> std::io::Result<File> {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        // Any user who could open the file could also lock it, and keep containers from starting.
        let file = File::options().create(true).append(true).mode(0o600).open(path)?;
        // SIGTERM does not end the wait, because tokio's handler has `SA_RESTART`.
        acquire(&file)?;
        Ok(file)
    };
    open().with_context(|| format!("cannot lock {}", path.display()))
}

fn has_successor(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Replaces `child`. It may still be running if its socket was deleted, as the removal of the package does.
fn start_service(service: &mut Command, socket: &Path, child: &mut Option<Child>) {
    if let Some(mut previous) = child.take() {
        let _ = previous.kill();
    }
    match service.spawn() {
        Ok(started) => {
            let started = child.insert(started);
            wait_until(START_TIMEOUT, || {
                UnixStream::connect(socket).is_ok() || !matches!(started.try_wait(), Ok(None))
            });
        }
        Err(error) => tracing::error!(%error, "cannot start the mapping service; retrying"),
    }
}

/// Starts the missing mappers. Returns whether any device may depend on a container.
fn revive_mappers(admin_socket: &Path) -> bool {
    let revive = |mapping: &Mapping| -> Result<bool, commands::Error> {
        let is_ours = mapping.status()?.is_some_and(|status| status.record.options.is_in_container());
        if is_ours {
            mapping.revive()?;
        }
        Ok(is_ours)
    };
    let in_doubt = |error: commands::Error| {
        tracing::error!(%error, "cannot continue a mapping; retrying");
        true
    };
    commands::all(admin_socket).map_or_else(in_doubt, |mappings| {
        let mut has_devices = false;
        for mapping in &mappings {
            has_devices |= revive(mapping).unwrap_or_else(in_doubt);
        }
        has_devices
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kernel_devices::directory::Directory;
    use kernel_devices::record::{Phase, Record};
    use serde_json::json;

    /// The CSI driver removes a failed device without a flush.
    #[test]
    fn a_device_between_two_containers_has_not_failed() {
        let run = tempfile::tempdir().unwrap();
        let directory = Directory::new(&run.path().join("admin.sock"), "v").unwrap();
        fs::create_dir_all(&directory.path).unwrap();
        let without_mapper = |method: Option<&str>, phase: Phase| {
            let published = json!({"host": "a", "credential": "/", "remote": true});
            let options = json!({"method": method, "read_only": false, "no_scan": true, "link_dir": "/", "published": published});
            let record = Record::new(serde_json::from_value(options).unwrap(), false).unwrap();
            directory.save(&Record { phase, ..record }).unwrap();
            commands::list(&directory.admin_socket).unwrap()[0].record.phase
        };
        assert_eq!(without_mapper(Some("nbd"), Phase::Connected), Phase::Reconnecting);
        assert_eq!(without_mapper(Some("nbd"), Phase::Failed), Phase::Failed);
        assert_eq!(without_mapper(None, Phase::Connected), Phase::Failed);
    }
}
