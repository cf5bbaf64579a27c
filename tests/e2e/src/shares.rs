//! The share daemon and the relays of a node, which a development cluster does not start because they need root.

use crate::{Cluster, Json, Process, Run, send_signal, wait_until};
use anyhow::{Context, Result};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::Signal;
use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A running `blockd-share`. Dropping it stops the daemon, and removes its devices.
pub struct ShareDaemon(Option<Process>);

impl ShareDaemon {
    /// Starts the daemon of `node`, and waits until the leader has its report. Its log is `share-NODE.log` in the
    /// cluster's work directory.
    pub fn start(cluster: &Cluster, node: &str) -> Result<ShareDaemon> {
        ShareDaemon::start_with(
            cluster.host().command("blockd-share"),
            cluster,
            node,
            &metad_sockets(cluster),
        )
    }

    /// Like [`ShareDaemon::start`], with a command that runs `blockd-share`, for example in a network namespace, and
    /// with the sockets through which it reaches the metads.
    pub fn start_with(
        mut command: Command,
        cluster: &Cluster,
        node: &str,
        metads: &[PathBuf],
    ) -> Result<ShareDaemon> {
        command.words("--port 0 --blockd-socket").arg(cluster.admin_socket(node));
        command.args(metads.iter().flat_map(|socket| [Path::new("--metad-socket"), socket]));
        let daemon = ShareDaemon(Some(start_as_host(&mut command, cluster, node, "share")?));
        wait_until("the share daemon to report", 60, || {
            let listed = cluster.json("share list")?;
            Ok(listed.list("servers")?.iter().any(|server| server["name"] == node))
        })?;
        Ok(daemon)
    }

    /// Returns the ID of the daemon's process.
    pub fn id(&self) -> u32 {
        self.0.as_ref().map_or(0, Process::id)
    }

    /// Sends a signal to the daemon and to its gate, as if it concerned the whole host.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        send_signal(self.id(), signal)?;
        find_child(self.id(), "blockd-gate").map_or(Ok(()), |gate| send_signal(gate, signal))
    }

    /// Returns the ID of the process of nfs-ganesha, if the daemon runs one.
    pub fn ganesha(&self) -> Option<u32> {
        find_child(self.id(), "ganesha.nfsd\0-F")
    }

    /// Returns a path to the exported directory of the daemon's only share, for tests without an NFS client.
    pub fn files(&self) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root/run/volume/files", self.ganesha().context("nfs-ganesha is not running")?)
            .into())
    }

    /// Kills the daemon. Its devices stay until the node's next daemon starts.
    pub fn kill(mut self) {
        self.0 = None;
    }
}

impl Drop for ShareDaemon {
    fn drop(&mut self) {
        if let Some(process) = self.0.take() {
            let _ = send_signal(process.id(), Signal::TERM);
            // A test may have frozen it.
            let _ = send_signal(process.id(), Signal::CONT);
            let _ = process.wait();
        }
    }
}

/// Returns the ID of a child of `parent` whose command line begins with `start`. A NUL byte follows each argument.
pub fn find_child(parent: u32, start: &str) -> Option<u32> {
    let is_child = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{parent}\n")) && line.starts_with(start.as_bytes())
    };
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(is_child)
}

/// Returns the local sockets of the cluster's metads.
pub fn metad_sockets(cluster: &Cluster) -> [PathBuf; 3] {
    ["m1", "m2", "m3"].map(|metad| cluster.dir().join(metad).join("admin.sock"))
}

/// Starts a program with the credential of `node`. Its log is `LOG-NODE.log` in the cluster's work directory.
fn start_as_host(command: &mut Command, cluster: &Cluster, node: &str, log: &str) -> Result<Process> {
    command.arg("--credential").arg(cluster.dir().join(node).join("state/credential.pem"));
    let log = File::options().create(true).append(true).open(cluster.path(&format!("{log}-{node}.log")))?;
    command.stdout(log.try_clone()?).stderr(log).start_uncaptured()
}

/// Starts the mapping service of `node`, which has its relays. Returns the process and its socket.
pub fn start_relays(cluster: &Cluster, node: &str) -> Result<(Process, PathBuf)> {
    let dir = cluster.path(&format!("relays-{node}"));
    let socket = dir.join("service.sock");
    let mut command = cluster.host().command("blockd-map");
    command.arg("serve").arg("--state-dir").arg(&dir).arg("--socket").arg(&socket);
    for metad in metad_sockets(cluster) {
        command.arg("--metad-socket").arg(metad);
    }
    let process = start_as_host(&mut command, cluster, node, "relays")?;
    wait_until("the mapping service to listen", 60, || Ok(UnixStream::connect(&socket).is_ok()))?;
    Ok((process, socket))
}

/// Connects from a port below 1024 of the address `from`, as the kernel's NFS client does.
pub fn connect_privileged(from: IpAddr, to: SocketAddr) -> Result<TcpStream> {
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    let is_free = |port: &u16| rustix::net::bind(&socket, &SocketAddr::new(from, *port)).is_ok();
    (665..1024).find(is_free).context("all privileged ports are in use")?;
    rustix::net::connect(&socket, &to).with_context(|| format!("cannot connect to {to}"))?;
    Ok(socket.into())
}
