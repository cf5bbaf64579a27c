//! The node's state directory: its lock, process counter, identity, drive lists and client records.
//!
//! The lock ensures that only one process acts as this node at a time. Every file is replaced atomically and
//! durably: write a temporary file, fsync it, rename it, and fsync the directory.

use event_loop::clients::{self, Clients};
use event_loop::export::vhost_user;
use hex::FromHex;
use node::RetryRecord;
use os::fingerprint::Fingerprint;
pub use os::state_dir::StateError;
use os::state_dir::{CLONE_FILE, LOCK_WAIT, LockedDir};
use os::{boot_id, locked};
use proto::{ClusterId, DriveId, NodeId, ProcessNumber};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

// The packages do not read the drives, so the state format must also tell them of a new disk format.
const _: () = assert!(
    matches!((store::format::superblock::VERSION, os::state_format::STATE_FORMAT), (10, 15..)),
    "raise STATE_FORMAT with the disk format, and enter both numbers here"
);

/// The file that lists the cluster's nodes, each with the id of its key.
const MEMBERS: &str = "members";

/// File that lists the node's drives. Each line has a drive's id, a space and its last path.
pub(crate) const DRIVES: &str = "drives";
/// File that lists the configured paths at which a drive of this node has been found, one per line.
const RESOLVED_PATHS: &str = "resolved-paths";
/// File that lists the drives outside the default pool. Each line has a drive's id, a space and its pool.
const POOLS: &str = "pools";
/// File that lists the last known addresses of the metads, one per line.
const METADS: &str = "metads";
/// File that holds the last known name of this node.
const NAME: &str = "name";
/// File that lists the drives that have failed and have not been mounted since, one id per line.
const FAILED: &str = "failed";
/// File that lists the drives that have failed recently. Each line has a drive's id and the numbers of its [`RetryRecord`].
const RETRIES: &str = "retries";
/// File that describes the device of each drive's last mount. Each line has a drive's id, a space and a property.
const DEVICES: &str = "drive-devices";
/// File that lists the properties of the machine on which the last process ran, one per line.
const MACHINE: &str = "machine";
/// File that holds the number of the last process that stopped cleanly.
const STOPPED: &str = "clean-stop";

/// The identity of a node that has joined a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster to which the node belongs.
    pub cluster: ClusterId,
    /// The id that metad assigned.
    pub node: NodeId,
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    cluster: String,
    node: u32,
}

/// An open state directory, which stays locked until this value is dropped.
pub struct StateDir {
    /// The directory itself, for the files that have no method here.
    pub dir: LockedDir,
    /// Number of this process. It is greater than that of every earlier process in this directory.
    pub process: ProcessNumber,
    /// Serializes the read-modify-write updates of the list files.
    update_lock: Mutex<()>,
    /// Drives that have failed since this process last started to mount them.
    failed: Mutex<BTreeSet<String>>,
}

impl StateDir {
    /// Creates the directory if necessary, locks it, and increments the process counter.
    ///
    /// # Errors
    /// Fails if the directory stays locked for ten seconds, is inaccessible, or has a corrupt counter.
    pub fn open(path: &Path) -> Result<StateDir, StateError> {
        StateDir::open_waiting(path, LOCK_WAIT)
    }

    fn open_waiting(path: &Path, wait: Duration) -> Result<StateDir, StateError> {
        let mut state = StateDir {
            dir: LockedDir::open(path, "blockd", wait)?,
            process: ProcessNumber(0),
            update_lock: Mutex::default(),
            failed: Mutex::default(),
        };
        let last = state.number("process")?.unwrap_or(0);
        state.continue_after(ProcessNumber(last))?;
        Ok(state)
    }

    /// Raises the number of this process above `used`, the number of a process from another state directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn continue_after(&mut self, used: ProcessNumber) -> Result<(), StateError> {
        self.process = self.process.max(ProcessNumber(used.0.saturating_add(1)));
        self.dir.write("process", &format!("{}\n", self.process.0))
    }

    /// Records the machine, and marks the directory as a clone if it was taken from a running blockd on another one.
    ///
    /// A copy from after a clean stop needs no mark, because metad rejects its drives once the originals are mounted.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn check_machine(&self, mut machine: Fingerprint) -> Result<(), StateError> {
        let known = Fingerprint(self.list(MACHINE)?.into_iter().collect());
        if !known.is_other_machine(&machine) {
            // A network card may appear later in this boot, and be the first one in the next.
            machine.0.extend(known.0);
        } else if self.dir.read(STOPPED)? != Some((self.process.0 - 1).to_string())
            && !self.drives()?.is_empty()
            && self.dir.read(CLONE_FILE)?.is_none()
        {
            let reason = format!(
                "blockd last ran on another machine and did not stop cleanly, so its drives may be outdated \
                 copies. If you have replaced the hardware or moved the original drives, confirm that with: rm {}",
                self.dir.path().join(CLONE_FILE).display()
            );
            self.dir.write(CLONE_FILE, &reason)?;
        }
        // This follows the mark, so that a crash in between does not admit a clone.
        self.update_list(MACHINE, |all| *all = machine.0.into_iter().collect())
    }

    /// Records that this process has closed its drives, so that the next one may run on another machine.
    pub fn set_stopped(&self) {
        // Guests would wait for a flush, and a lost record costs at most a confirmation.
        if let Err(error) = std::fs::write(self.dir.path().join(STOPPED), self.process.0.to_string()) {
            tracing::warn!(%error, "cannot record the clean stop in state_dir");
        }
    }

    /// Returns the stored identity. `None` means that the node has to join.
    ///
    /// # Errors
    /// Fails if the stored identity is unreadable or contradicts the configured `node` or `cluster`.
    pub fn identity(
        &self,
        node: Option<NodeId>,
        cluster: Option<ClusterId>,
    ) -> Result<Option<Identity>, StateError> {
        let Some(text) = self.dir.read("node.toml")? else { return Ok(None) };
        let file: IdentityFile = toml::from_str(&text).map_err(|e| self.damaged("node.toml", e))?;
        let stored_cluster = parse_cluster(&file.cluster).map_err(|e| self.damaged("node.toml", e))?;
        let (stored, configured) = if let Some(other) = node.filter(|node| node.0 != file.node) {
            (format!("host {}", file.node), format!("node_id = {}", other.0))
        } else if let Some(other) = cluster.filter(|cluster| *cluster != stored_cluster) {
            let [stored, other] = [stored_cluster, other].map(format_cluster);
            (format!("cluster {stored}"), format!("cluster = {other}"))
        } else {
            return Ok(Some(Identity { cluster: stored_cluster, node: NodeId(file.node) }));
        };
        Err(StateError::Mismatch { path: self.dir.path().join("node.toml"), stored, configured })
    }

    /// Stores the node's identity.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), StateError> {
        let file = IdentityFile { cluster: format_cluster(identity.cluster), node: identity.node.0 };
        self.dir.write("node.toml", &toml::to_string(&file).expect("the identity is representable in TOML"))
    }

    /// Returns the records of the clients that earlier processes have served.
    ///
    /// # Errors
    /// Fails if the records or the kernel's boot id cannot be read.
    pub fn clients(&self) -> Result<Clients, StateError> {
        let path = self.dir.path().join(clients::FILE);
        let boot = boot_id().map_err(|source| StateError::Io { path: path.clone(), source })?;
        Clients::load(&self.dir.read(clients::FILE)?.unwrap_or_default(), boot)
            .map_err(|error| StateError::Damaged { path, detail: error.to_string() })
    }

    /// Returns the settings of the node's vhost-user-blk sockets.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn vhost_user_sockets(&self) -> Result<Vec<vhost_user::Options>, StateError> {
        let text = self.dir.read(SOCKETS_FILE)?.unwrap_or_default();
        let parsed: Result<_, _> = text.lines().map(serde_json::from_str).collect();
        parsed.map_err(|error| self.damaged(SOCKETS_FILE, error))
    }

    /// Records that a drive has failed and may have lost unflushed writes. `drive` is its id.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_failed(&self, drive: &str) -> Result<(), StateError> {
        let mut failed_again = locked(&self.failed);
        if !failed_again.contains(drive) {
            self.add_to_list(FAILED, drive.into())?;
            failed_again.insert(drive.into());
        }
        Ok(())
    }

    /// Returns whether a failure is recorded for the drive. Call it at the start of a mount, because it also
    /// allows [`StateDir::clear_failed`] to remove the record.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn has_failed(&self, drive: &str) -> Result<bool, StateError> {
        locked(&self.failed).remove(drive);
        Ok(self.list(FAILED)?.iter().any(|d| d == drive))
    }

    /// Removes the failure record after a successful mount, since the store now tracks which replicas are in
    /// doubt. The record stays if the drive has failed again since the mount began, because the two
    /// notifications come from different threads and can be reordered.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear_failed(&self, drive: &str) -> Result<(), StateError> {
        let failed_again = locked(&self.failed);
        match failed_again.contains(drive) {
            true => Ok(()),
            false => self.update_list(FAILED, |all| all.retain(|d| d != drive)),
        }
    }

    /// Returns the records of the drives that have failed recently.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the list is corrupt.
    pub fn retries(&self) -> Result<BTreeMap<DriveId, RetryRecord>, StateError> {
        let parse = |line: &str| {
            let (id, numbers) = line.split_once(' ')?;
            let (failures, hours) = numbers.split_once(' ')?;
            let record = RetryRecord { failures: failures.parse().ok()?, sound_hours: hours.parse().ok()? };
            Some((DriveId(u64::from_str_radix(id, 16).ok()?), record))
        };
        let damaged =
            |line: &str| self.damaged(RETRIES, format!("\"{line}\" is not a drive id and two numbers"));
        self.list(RETRIES)?.iter().map(|line| parse(line).ok_or_else(|| damaged(line))).collect()
    }

    /// Stores the records of the drives that have failed recently.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_retries(&self, records: &BTreeMap<DriveId, RetryRecord>) -> Result<(), StateError> {
        let lines = records
            .iter()
            .map(|(drive, record)| format!("{drive} {} {}", record.failures, record.sound_hours));
        self.update_list(RETRIES, |all| *all = lines.collect())
    }

    /// Returns the node's drives, each with its last path. Each slice of a drive has an entry.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the list is corrupt.
    pub fn drives(&self) -> Result<BTreeMap<DriveId, PathBuf>, StateError> {
        let damaged = |line: &str| self.damaged(DRIVES, format!("\"{line}\" is not a drive id and a path"));
        self.list(DRIVES)?.iter().map(|line| parse_drive(line).ok_or_else(|| damaged(line))).collect()
    }

    /// Adds a drive to the list that is mounted at startup, or updates its path.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_drive(&self, drive: DriveId, path: &Path) -> Result<(), StateError> {
        let prefix = format!("{drive} ");
        self.update_list(DRIVES, |all| {
            all.retain(|line| !line.starts_with(&prefix));
            all.push(format!("{prefix}{}", path.display()));
            all.sort();
        })
    }

    /// Removes a drive and its slices from the list that is mounted at startup.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_drive(&self, drive: DriveId) -> Result<(), StateError> {
        let is_part = |line: &str| parse_drive(line).is_some_and(|(id, _)| id.belongs_to(drive));
        self.update_list(DRIVES, |all| all.retain(|line| !is_part(line)))?;
        self.set_device(drive, &Fingerprint::default())
    }

    /// Returns the device on which the drive was last mounted. The result is empty if that is unknown.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn device(&self, drive: DriveId) -> Result<Fingerprint, StateError> {
        let prefix = format!("{drive} ");
        let lines = self.list(DEVICES)?;
        Ok(Fingerprint(
            lines.iter().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect(),
        ))
    }

    /// Records the device on which the drive is about to be mounted.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_device(&self, drive: DriveId, device: &Fingerprint) -> Result<(), StateError> {
        let prefix = format!("{drive} ");
        self.update_list(DEVICES, |all| {
            all.retain(|line| !line.starts_with(&prefix));
            all.extend(device.0.iter().map(|property| format!("{prefix}{property}")));
            all.sort();
        })
    }

    /// Returns the last known pool of a drive. It is empty for the default pool.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn pool(&self, drive: DriveId) -> Result<String, StateError> {
        let prefix = format!("{drive} ");
        Ok(self.list(POOLS)?.iter().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default().into())
    }

    /// Records the pool of a drive. It is empty for the default pool.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_pool(&self, drive: DriveId, pool: &str) -> Result<(), StateError> {
        if self.pool(drive)? == pool {
            return Ok(());
        }
        let prefix = format!("{drive} ");
        self.update_list(POOLS, |all| {
            all.retain(|line| !line.starts_with(&prefix));
            all.extend((!pool.is_empty()).then(|| format!("{prefix}{pool}")));
        })
    }

    /// Returns the configured paths at which a drive of this node has been found.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn resolved_paths(&self) -> Result<Vec<PathBuf>, StateError> {
        Ok(self.list(RESOLVED_PATHS)?.into_iter().map(PathBuf::from).collect())
    }

    /// Records that a drive of this node was found at a configured path.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn add_resolved_path(&self, path: &Path) -> Result<(), StateError> {
        self.add_to_list(RESOLVED_PATHS, path.display().to_string())
    }

    /// Returns the node's name as metad last reported it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn name(&self) -> Result<Option<String>, StateError> {
        Ok(self.list(NAME)?.pop())
    }

    /// Stores the node's name.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_name(&self, name: String) -> Result<(), StateError> {
        self.update_list(NAME, |all| *all = vec![name])
    }

    /// Returns the last known addresses of the metads.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn metads(&self) -> Result<Vec<String>, StateError> {
        self.list(METADS)
    }

    /// Stores the addresses of the metads.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_metads(&self, addresses: Vec<String>) -> Result<(), StateError> {
        self.update_list(METADS, |all| *all = addresses)
    }

    /// Returns the nodes of the cluster and the ids of their keys, as metad last listed them.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn members(&self) -> Result<BTreeMap<NodeId, u128>, StateError> {
        let parse = |line: &String| {
            let (node, key) = line.split_once(' ')?;
            Some((NodeId(node.parse().ok()?), u128::from_str_radix(key, 16).ok()?))
        };
        Ok(self.list(MEMBERS)?.iter().filter_map(parse).collect())
    }

    /// Stores the nodes of the cluster.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_members(&self, nodes: &BTreeMap<NodeId, u128>) -> Result<(), StateError> {
        self.update_list(MEMBERS, |all| {
            *all = nodes.iter().map(|(node, key)| format!("{} {key:032x}", node.0)).collect()
        })
    }

    fn damaged(&self, name: &str, detail: impl ToString) -> StateError {
        StateError::Damaged { path: self.dir.path().join(name), detail: detail.to_string() }
    }

    fn number<T: std::str::FromStr<Err: ToString>>(&self, name: &str) -> Result<Option<T>, StateError> {
        self.dir
            .read(name)?
            .map(|text| text.trim().parse::<T>().map_err(|e| self.damaged(name, e)))
            .transpose()
    }

    fn add_to_list(&self, name: &str, line: String) -> Result<(), StateError> {
        self.update_list(name, |all| all.extend((!all.contains(&line)).then_some(line)))
    }

    fn list(&self, name: &str) -> Result<Vec<String>, StateError> {
        Ok(self.dir.read(name)?.unwrap_or_default().lines().map(str::to_owned).collect())
    }

    /// Applies `change` to a list file, and rewrites the file only if the list changed.
    fn update_list(&self, name: &str, change: impl FnOnce(&mut Vec<String>)) -> Result<(), StateError> {
        let _guard = locked(&self.update_lock);
        let mut list = self.list(name)?;
        let before = list.clone();
        change(&mut list);
        if list == before {
            return Ok(());
        }
        self.dir.write(name, &list.iter().map(|d| format!("{d}\n")).collect::<String>())
    }
}

/// Parses a line of the file [`DRIVES`].
pub(crate) fn parse_drive(line: &str) -> Option<(DriveId, PathBuf)> {
    let (id, path) = line.split_once(' ')?;
    Some((DriveId(u64::from_str_radix(id, 16).ok()?), path.into()))
}

/// Parses a cluster id of 32 hexadecimal digits. Hyphens are ignored.
///
/// # Errors
/// Fails for any other text.
pub fn parse_cluster(text: &str) -> Result<ClusterId, &'static str> {
    let bytes = FromHex::from_hex(text.replace('-', ""));
    let bytes = bytes.map_err(|_| "a cluster id must be 32 hexadecimal digits")?;
    Ok(ClusterId(u128::from_be_bytes(bytes)))
}

/// Formats a cluster id as 32 hexadecimal digits.
#[must_use]
pub fn format_cluster(cluster: ClusterId) -> String {
    format!("{:032x}", cluster.0)
}

/// The file in the state directory that holds the `Options` of each socket, as one line of JSON each.
pub const SOCKETS_FILE: &str = "vhost-user";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_number_increases_and_the_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let first = StateDir::open(&path).unwrap();
        assert_eq!(first.process, ProcessNumber(1));
        let second = StateDir::open_waiting(&path, Duration::from_millis(30));
        assert!(matches!(second, Err(StateError::InUse(..))));
        drop(first);
        assert_eq!(StateDir::open(&path).unwrap().process, ProcessNumber(2));
        std::fs::write(path.join("process"), "many\n").unwrap();
        assert!(matches!(StateDir::open(&path), Err(StateError::Damaged { .. })));
    }

    #[test]
    fn another_machine_needs_a_confirmation_unless_the_last_process_stopped_cleanly() {
        let dir = tempfile::tempdir().unwrap();
        let start = |machine: &str| {
            let state = StateDir::open(dir.path()).unwrap();
            state
                .check_machine(Fingerprint(machine.split_terminator(',').map(str::to_owned).collect()))
                .unwrap();
            state
        };
        let confirm = || std::fs::remove_file(dir.path().join(CLONE_FILE)).is_ok();
        start("mac z");
        start("mac a,mac b").set_drive(DriveId(1), Path::new("/dev/a")).unwrap();
        assert!(!confirm(), "a host without drives has nothing outdated");
        for (machine, is_refused) in [
            ("mac a", false),
            ("mac b,mac c", false),
            ("", false),
            ("mac d", true),
            ("mac d,uuid 1", false),
            ("mac e,uuid 1", false),
            ("mac e,uuid 2", true),
        ] {
            // The verdict must outlast a restart.
            start(machine);
            start(machine);
            assert_eq!(confirm(), is_refused, "{machine}");
        }
        start("uuid 2").set_stopped();
        start("uuid 3");
        assert!(!confirm());
        start("uuid 4");
        assert!(confirm(), "the clean stop was that of an earlier process");
    }

    #[test]
    fn second_process_waits_for_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let first = StateDir::open(dir.path()).unwrap();
        let t = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(first);
        });
        assert_eq!(StateDir::open(dir.path()).unwrap().process, ProcessNumber(2));
        t.join().unwrap();
    }

    #[test]
    fn stored_identity_rejects_a_conflicting_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert_eq!(state.identity(None, None).unwrap(), None);
        let id = Identity { cluster: ClusterId(7), node: NodeId(3) };
        assert_eq!(
            state.identity(Some(NodeId(3)), Some(ClusterId(7))).unwrap(),
            None,
            "metad must agree first"
        );
        state.set_identity(&id).unwrap();
        assert_eq!(state.identity(None, None).unwrap(), Some(id));
        assert!(matches!(state.identity(Some(NodeId(4)), None), Err(StateError::Mismatch { .. })));
        assert!(matches!(state.identity(None, Some(ClusterId(8))), Err(StateError::Mismatch { .. })));
    }

    #[test]
    fn drive_failure_is_recorded_until_the_next_mount() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        state.set_failed("7").unwrap();
        drop(state);
        let state = StateDir::open(dir.path()).unwrap();
        assert!(state.has_failed("7").unwrap() && !state.has_failed("8").unwrap());
        for _ in 0..2 {
            state.clear_failed("7").unwrap();
            assert!(!state.has_failed("7").unwrap());
        }
        // The drive fails again before the notification of its mount is processed.
        state.set_failed("8").unwrap();
        state.clear_failed("8").unwrap();
        assert!(state.has_failed("8").unwrap());
    }

    #[test]
    fn each_drive_is_remembered_once_with_its_last_path() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        for (id, path) in [(1, "/dev/a"), (3, "/dev/c"), (2, "/a file"), (1, "/dev/c")] {
            state.set_drive(DriveId(id), Path::new(path)).unwrap();
        }
        state.remove_drive(DriveId(3)).unwrap();
        assert_eq!(
            state.drives().unwrap(),
            [(DriveId(1), "/dev/c".into()), (DriveId(2), "/a file".into())].into()
        );
    }
}
