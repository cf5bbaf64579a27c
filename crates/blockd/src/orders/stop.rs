//! Reboots or shuts down the host, and crashes blockd for a fire drill.
//!
//! blockd's sandbox hides systemd, so `blockd-power.socket` passes a single word to `systemctl`. The return from a
//! crash never depends on the leader: systemd restarts blockd, or else blockd replaces itself with a new process image.

use super::reconnection;
use crate::config::Config;
use event_loop::clients::SharedClients;
use event_loop::sys;
use grpc::v1::{HostAction, HostOrder, HostState};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use upgrade_client::is_recent;

/// `blockd.service` sets this variable to promise that it restarts blockd.
const SUPERVISED: &str = "BLOCKD_SUPERVISED";
/// The time for the other hosts to receive their orders, and for the administrator to see the job's progress.
const POWER_DELAY: Duration = Duration::from_secs(3);
/// The time for the reply to reach the leader.
const CRASH_DELAY: Duration = Duration::from_millis(100);

/// Carries out one order to stop at a time.
pub struct Stopper {
    process: u64,
    power_socket: PathBuf,
    config_path: PathBuf,
    clients: SharedClients,
    /// False if the socket is inherited. A new process image could not take it over.
    owns_nbd_socket: bool,
    is_stopping: AtomicBool,
}

impl Stopper {
    pub fn new(
        process: u64,
        power_socket: PathBuf,
        config_path: PathBuf,
        clients: SharedClients,
        owns_nbd_socket: bool,
    ) -> Stopper {
        Stopper {
            process,
            power_socket,
            config_path,
            clients,
            owns_nbd_socket,
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Returns the state without the drives and the load. This blocks.
    pub fn state(&self) -> HostState {
        HostState {
            process: self.process,
            crash_obstacle: self.crash_obstacle(),
            restart_obstacle: self.restart_obstacle(),
            fragile_client: reconnection::fragile_client(&self.clients.connected()),
            reboot_obstacle: reboot_obstacle(),
            has_power_control: self.power_socket.exists(),
            is_stopping: self.is_stopping.load(Ordering::SeqCst),
            clock_ms: sys::now().0 / 1_000_000,
            ..HostState::default()
        }
    }

    fn restart_obstacle(&self) -> Option<String> {
        let is_supervised = std::env::var_os(SUPERVISED).is_some();
        if Config::load(&self.config_path).is_err() {
            Some(format!("blockd could not start with {} as it is now", self.config_path.display()))
        } else if is_supervised && reconnection::is_backup_open() {
            Some("a client is reading a backup through it".into())
        } else {
            None
        }
    }

    fn crash_obstacle(&self) -> Option<String> {
        let is_supervised = std::env::var_os(SUPERVISED).is_some();
        if let Some(obstacle) = self.restart_obstacle() {
            Some(obstacle)
        } else if !std::env::current_exe().is_ok_and(|program| program.exists()) {
            Some("its blockd has not been restarted since the program was replaced".into())
        } else if !is_supervised && !self.owns_nbd_socket {
            Some(format!("its unit does not promise a restart by setting {SUPERVISED}"))
        } else {
            reconnection::fragile_client(&self.clients.connected())
        }
    }

    /// Checks an order, and carries it out in the background.
    pub fn accept(self: &Arc<Self>, order: &HostOrder) -> Result<(), String> {
        let now = self.state();
        if !order.basis.as_ref().is_some_and(|basis| is_recent(basis, &now)) {
            return Err("the order to stop has arrived too late".into());
        }
        if self.is_stopping.swap(true, Ordering::SeqCst) {
            return Err("the host is already stopping".into());
        }
        let action = order.action();
        tracing::warn!(%action, "stopping on the order of the cluster leader; see blockctl job list");
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            let result = match action {
                HostAction::Reboot => this.ask_systemd("reboot\n"),
                HostAction::PowerOff => this.ask_systemd("poweroff\n"),
                _ => Err(this.crash()),
            };
            if let Err(error) = result {
                tracing::error!(%action, %error, "cannot carry out the order to stop");
                this.is_stopping.store(false, Ordering::SeqCst);
            }
        });
        Ok(())
    }

    fn ask_systemd(&self, line: &str) -> io::Result<()> {
        std::thread::sleep(POWER_DELAY);
        let mut socket = UnixStream::connect(&self.power_socket)?;
        socket.write_all(line.as_bytes())?;
        // The service responds only to report a failure, because the shutdown may end it first.
        let response = io::read_to_string(socket)?;
        if response.is_empty() { Ok(()) } else { Err(io::Error::other(response)) }
    }

    /// Ends this process without flushing or closing anything. Returns only if there is an obstacle.
    fn crash(&self) -> io::Error {
        std::thread::sleep(CRASH_DELAY);
        // A client may have connected since the probe.
        if let Some(obstacle) = self.crash_obstacle() {
            return io::Error::other(obstacle);
        }
        if std::env::var_os(SUPERVISED).is_some() {
            sys::exit_now(1);
        }
        match std::env::current_exe() {
            // The new program keeps the process ID, and would take other descriptors for the sockets from systemd.
            Ok(program) => {
                Command::new(program).args(std::env::args_os().skip(1)).env_remove("LISTEN_FDS").exec()
            }
            Err(error) => error,
        }
    }
}

/// When Proxmox VE loses its quorum, it resets every host that runs a guest under high availability.
fn reboot_obstacle() -> Option<String> {
    let corosync = Path::new("/etc/corosync/corosync.conf");
    if !Path::new("/etc/pve").exists() || corosync.try_exists().is_ok_and(|exists| !exists) {
        return None;
    }
    // A file that cannot be read shows no spare vote.
    let files = [Path::new("/etc/pve/.members"), corosync].map(os::helper::read_file);
    let is_safe = matches!(files, [Ok(members), Ok(corosync)] if has_spare_vote(&members, &corosync));
    (!is_safe).then(|| "Proxmox VE could lose its quorum without this host; see pvecm status".into())
}

/// Returns whether corosync's quorum survives the loss of any one online node. `members` does not show votes, so an
/// absent node counts with the most votes of any node, and a quorum device counts only while every node is online.
fn has_spare_vote(members: &str, corosync: &str) -> bool {
    let members: serde_json::Value = serde_json::from_str(members).unwrap_or_default();
    let Some(nodes) = members["nodelist"].as_object() else { return false };
    let absent = 1 + nodes.values().filter(|node| node["online"] != 1).count();
    let lines = corosync.lines().map(str::trim);
    let votes =
        lines.clone().filter_map(|line| line.strip_prefix("quorum_votes:")?.trim().parse::<usize>().ok());
    let has_device = absent == 1 && lines.clone().any(|line| line == "device {");
    let total = votes.clone().sum::<usize>().max(nodes.len()) + usize::from(has_device);
    2 * absent * votes.max().unwrap_or(1) < total
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::limits::STOP_ORDER_LIFETIME_MS;

    #[test]
    fn a_reboot_must_leave_proxmox_a_majority() {
        let check = |online: &[u8], corosync: &str| {
            let node = |(id, online): (usize, &u8)| format!(r#""pve{id}": {{"online": {online}}}"#);
            let nodes = Vec::from_iter(online.iter().enumerate().map(node)).join(",");
            has_spare_vote(&format!(r#"{{"nodelist": {{{nodes}}}}}"#), corosync)
        };
        assert!(check(&[1, 1, 1], ""));
        assert!(check(&[1, 1, 1, 1, 0], ""));
        assert!(check(&[1, 1], "quorum {\n  device {\n"));
        assert!(!check(&[1, 1], ""));
        assert!(!check(&[1, 1, 1, 0], ""));
        assert!(!check(&[1, 1, 1], "quorum_votes: 2\nquorum_votes: 1\nquorum_votes: 1"));
        assert!(!has_spare_vote("", ""));
    }

    #[test]
    fn an_order_expires_with_time_and_with_its_process() {
        let at = |process, clock_ms| HostState { process, clock_ms, ..HostState::default() };
        assert!(is_recent(&at(1, 5), &at(1, 900)));
        assert!(!is_recent(&at(1, 5), &at(2, 900)));
        assert!(!is_recent(&at(1, 5), &at(1, 6 + STOP_ORDER_LIFETIME_MS)));
    }
}
