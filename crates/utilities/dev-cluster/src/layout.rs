//! The files in a development cluster's directory.
//!
//! ```text
//! creating.json   Exists while `dev up` creates the cluster. If it remains, the cluster is incomplete.
//! cluster.json    The ClusterInfo. Written once all daemons are ready.
//! metad.addrs     The metads' addresses, one per line, for the nodes to read.
//! api-token       The secret of an admin token for the dashboard. Only its owner can read it.
//! keys.toml       The key file of all metads. It exists only after `key generate`.
//! m1/             metad.toml, state/, admin.sock, log, pid
//! n1/             blockd.toml, state/, drive0, nbd.sock, admin.sock, log, pid
//! b1/             The backup daemon of n1, with `dev up --backup`: state/, nbd.sock, log, pid
//! hooks/          The hooks of the backup daemons. `dev up` does not create it.
//! ```

use crate::error::{DevError, Result, SOCKET_PATH_MAX, io_error, read_optional};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};

const METAD_COUNT: u32 = 3;

/// The kind of a daemon.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// The metadata daemon.
    Metad,
    /// The storage daemon of a node.
    Blockd,
    /// The backup daemon of a node.
    Backup,
}

impl Role {
    /// Returns the name of the daemon's executable.
    #[must_use]
    pub fn program(self) -> &'static str {
        match self {
            Role::Metad => "metad",
            Role::Blockd => "blockd",
            Role::Backup => "blockd-backup",
        }
    }
}

/// One of the cluster's daemons, whether or not it is running. It is displayed as `m1`, `n1` or `b1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Daemon {
    /// The kind of daemon.
    pub role: Role,
    /// The metad ID or node ID, starting at 1.
    pub number: u32,
}

impl Daemon {
    pub(super) fn node(number: u32) -> Daemon {
        Daemon { role: Role::Blockd, number }
    }

    pub(super) fn metads() -> impl Iterator<Item = Daemon> {
        (1..=METAD_COUNT).map(|number| Daemon { role: Role::Metad, number })
    }

    pub(super) fn backups(nodes: u32) -> impl Iterator<Item = Daemon> {
        (1..=nodes).map(|number| Daemon { role: Role::Backup, number })
    }

    /// Returns the metads and then the storage daemons of a cluster with `nodes` nodes.
    pub(super) fn all(nodes: u32) -> Vec<Daemon> {
        Daemon::metads().chain((1..=nodes).map(Daemon::node)).collect()
    }
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = match self.role {
            Role::Metad => 'm',
            Role::Blockd => 'n',
            Role::Backup => 'b',
        };
        write!(f, "{letter}{}", self.number)
    }
}

/// The contents of `creating.json`: enough to clean up after an interrupted `dev up`.
#[derive(Serialize, Deserialize)]
pub(super) struct CreationMarker {
    pub nodes: u32,
    /// Whether the cluster was given up, so that only its logs remain.
    pub failed: bool,
}

/// The contents of `cluster.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The number of nodes.
    pub nodes: u32,
    /// The size of each node's drive in bytes.
    pub drive_size: u64,
    /// The cluster ID as 32 hexadecimal digits.
    pub cluster: String,
}

/// A directory that holds, or will hold, a development cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DevCluster {
    dir: PathBuf,
}

impl DevCluster {
    /// Refers to the cluster in `dir` without accessing it.
    ///
    /// # Errors
    ///
    /// Fails if `dir` is relative and the working directory no longer exists.
    pub fn new(dir: &Path) -> Result<DevCluster> {
        Ok(DevCluster { dir: std::path::absolute(dir).map_err(io_error(dir))? })
    }

    /// Returns the absolute path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the file that receives the daemon's stdout and stderr.
    #[must_use]
    pub fn log(&self, daemon: Daemon) -> PathBuf {
        self.daemon_dir(daemon).join("log")
    }

    /// Returns the path of a node's NBD socket.
    #[must_use]
    pub fn nbd_socket(&self, node: u32) -> PathBuf {
        self.daemon_dir(Daemon::node(node)).join("nbd.sock")
    }

    /// Returns the path of the socket on which a node's backup daemon serves backups.
    #[must_use]
    pub fn backup_socket(&self, node: u32) -> PathBuf {
        self.daemon_dir(Daemon { role: Role::Backup, number: node }).join("nbd.sock")
    }

    /// Returns the command-line arguments of a daemon.
    pub(super) fn arguments(&self, daemon: Daemon) -> Vec<(&'static str, PathBuf)> {
        if daemon.role != Role::Backup {
            return vec![("--config", self.config(daemon))];
        }
        let metads = Daemon::metads().map(|metad| ("--metad-socket", self.metad_socket(metad).into()));
        let others = [
            ("--blockd-socket", self.admin_socket(daemon.number)),
            ("--socket", self.backup_socket(daemon.number)),
            ("--state-dir", self.daemon_dir(daemon).join("state")),
            ("--hooks-dir", self.dir.join("hooks")),
            // A development cluster on a host of Proxmox VE must not touch the real guests.
            ("--proxmox-helper", self.dir.join("proxmox-helper")),
        ];
        metads.chain(others).collect()
    }

    /// Returns the path of a node's admin socket.
    #[must_use]
    pub fn admin_socket(&self, node: u32) -> PathBuf {
        self.daemon_dir(Daemon::node(node)).join("admin.sock")
    }

    /// Returns the path of a node's state directory.
    #[must_use]
    pub fn node_state_dir(&self, node: u32) -> PathBuf {
        self.daemon_dir(Daemon::node(node)).join("state")
    }

    /// Returns the path of the key file that all metads share.
    #[must_use]
    pub fn key_file(&self) -> PathBuf {
        self.dir.join("keys.toml")
    }

    pub(super) fn metad_socket(&self, metad: Daemon) -> String {
        self.daemon_dir(metad).join("admin.sock").display().to_string()
    }

    /// Returns the local sockets of all metads that have ever started.
    ///
    /// # Errors
    ///
    /// Fails like [`DevCluster::info`].
    pub fn sockets(&self) -> Result<Vec<String>> {
        self.info()?;
        let socket = |metad| Ok(self.metad_address(metad)?.map(|_| self.metad_socket(metad)));
        Daemon::metads().filter_map(|metad| socket(metad).transpose()).collect()
    }

    pub(super) fn daemon_dir(&self, daemon: Daemon) -> PathBuf {
        self.dir.join(daemon.to_string())
    }

    pub(super) fn config(&self, daemon: Daemon) -> PathBuf {
        self.daemon_dir(daemon).join(format!("{}.toml", daemon.role.program()))
    }

    pub(super) fn drive(&self, node: u32) -> PathBuf {
        self.daemon_dir(Daemon::node(node)).join("drive0")
    }

    pub(super) fn addresses_file(&self) -> PathBuf {
        self.dir.join("metad.addrs")
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.dir.join("api-token")
    }

    pub(super) fn info_file(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    pub(super) fn marker_file(&self) -> PathBuf {
        self.dir.join("creating.json")
    }

    /// Reads the description of the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the directory holds no cluster or an incomplete one, or if a file is damaged or unreadable.
    pub fn info(&self) -> Result<ClusterInfo> {
        match read_json(self.info_file())? {
            Some(info) => Ok(info),
            None if self.creation_marker()?.is_some() => Err(DevError::Incomplete(self.dir.clone())),
            None => Err(DevError::NoCluster(self.dir.clone())),
        }
    }

    /// Returns all daemons of the cluster, metads first.
    ///
    /// # Errors
    ///
    /// Fails like [`DevCluster::info`].
    pub fn daemons(&self) -> Result<Vec<Daemon>> {
        let nodes = self.info()?.nodes;
        let backups = Daemon::backups(nodes).filter(|daemon| self.daemon_dir(*daemon).is_dir());
        Ok(Daemon::all(nodes).into_iter().chain(backups).collect())
    }

    pub(super) fn creation_marker(&self) -> Result<Option<CreationMarker>> {
        read_json(self.marker_file())
    }

    /// Returns the number of nodes of a failed cluster of which only the logs remain, if there is one.
    pub(super) fn failed_nodes(&self) -> Result<Option<u32>> {
        Ok(self.creation_marker()?.filter(|marker| marker.failed).map(|marker| marker.nodes))
    }

    /// Returns the address of a metad, or `None` if it has never started. The kernel chooses the port, and
    /// the metad records it in its state directory.
    ///
    /// # Errors
    ///
    /// Fails if the file with the address is unreadable.
    pub fn metad_address(&self, metad: Daemon) -> Result<Option<String>> {
        Ok(read_optional(&self.daemon_dir(metad).join("state/metad.addr"))?
            .map(|text| text.trim().to_owned()))
    }

    /// Returns the addresses of all metads that have one.
    ///
    /// # Errors
    ///
    /// Fails like [`DevCluster::info`].
    pub fn endpoints(&self) -> Result<Vec<String>> {
        self.info()?;
        Daemon::metads().filter_map(|metad| self.metad_address(metad).transpose()).collect()
    }

    /// Checks that the longest socket path of a cluster with `nodes` nodes is within the kernel's limit.
    pub(super) fn check_socket_paths(&self, nodes: u32) -> Result<()> {
        let path = self.admin_socket(nodes);
        let len = path.as_os_str().len();
        if len > SOCKET_PATH_MAX { Err(DevError::SocketPathTooLong { path, len }) } else { Ok(()) }
    }

    /// Deletes the drives, the daemons' state and the token of a cluster with `nodes` nodes. The logs and the
    /// configuration files stay.
    pub(super) fn remove_data(&self, nodes: u32) -> Result<()> {
        for daemon in Daemon::all(nodes) {
            remove(&self.daemon_dir(daemon).join("state"))?;
        }
        (1..=nodes).try_for_each(|node| remove(&self.drive(node)))?;
        remove(&self.token_file())?;
        remove(&self.info_file())
    }

    /// Deletes the files that `dev up` creates for `nodes` nodes, the key file, and no others. The files that
    /// identify the cluster go last, so a deletion that fails or is interrupted can be repeated.
    pub(super) fn remove_files(&self, nodes: u32) -> Result<()> {
        let dirs = Daemon::all(nodes)
            .into_iter()
            .chain(Daemon::backups(nodes))
            .map(|daemon| self.daemon_dir(daemon));
        for path in dirs.chain([
            self.addresses_file(),
            self.token_file(),
            self.key_file(),
            self.marker_file(),
            self.info_file(),
        ]) {
            remove(&path)?;
        }
        Ok(())
    }
}

/// Deletes a file or a directory, if it exists.
fn remove(path: &Path) -> Result<()> {
    let result = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(io_error(path)),
    }
}

fn read_json<T: DeserializeOwned>(path: PathBuf) -> Result<Option<T>> {
    read_optional(&path)?
        .map(|text| serde_json::from_str(&text).map_err(|_| DevError::Damaged(path)))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_path_that_is_too_long_is_refused() {
        let check =
            |len| DevCluster::new(Path::new(&format!("/{}", "x".repeat(len)))).unwrap().check_socket_paths(9);
        assert!(check(90).is_ok());
        assert!(matches!(check(94), Err(DevError::SocketPathTooLong { len: 109, .. })), "{:?}", check(94));
    }

    #[test]
    fn a_missing_cluster_is_distinguished_from_a_damaged_one() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = DevCluster::new(dir.path()).unwrap();
        assert!(matches!(cluster.info(), Err(DevError::NoCluster(_))));
        std::fs::write(cluster.info_file(), "{").unwrap();
        assert!(matches!(cluster.info(), Err(DevError::Damaged(_))));
    }
}
