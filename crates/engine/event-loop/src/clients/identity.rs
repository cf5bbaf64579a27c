//! The identity by which a client is recognized when it connects again.
//!
//! blockd keeps a record of the state in which each client has last seen its volume. A guest that returns to a volume
//! that has changed behind it then gets errors, instead of corrupting the volume with its outdated caches.
//!
//! Each kind of export adds a variant to [`ClientId`] and a function that derives it from a new connection. An
//! identity must survive a restart of blockd, and should change when the guest loses its caches. Sharing one identity
//! among several guests is safe, but gives a new guest the errors that were meant for an old one.

use crate::sys;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;

/// Identifies the guest behind a connection. `boot` is the kernel's boot id in hexadecimal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum ClientId {
    /// A process on this host. `start` is its start time in clock ticks since boot, which distinguishes it from a later
    /// process with the same id.
    Process { boot: String, pid: u32, start: u64 },
    /// A process on this host that blockd cannot see, because of a pid namespace or `hidepid`. `inode` is that of
    /// its pidfd, which is unique within a boot since Linux 6.9. Older kernels leave only the user id.
    HiddenProcess { boot: String, uid: u32, inode: u64 },
    /// A user that connects over TCP. `name` is from its certificate, whose key may be replaced under a running
    /// guest. `address` tells apart hosts that share a certificate, such as the old and the new host of a guest.
    User { name: String, address: IpAddr },
    /// A kernel block device on this host. `id` is a random number that lasts as long as the device, even if the
    /// process that manages it is restarted.
    Mapping { boot: String, id: u64 },
}

/// Whether a client that is not connected still exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Presence {
    Running,
    Gone,
    Unknown,
}

impl ClientId {
    /// Identifies the kernel device or the process that connected a Unix socket.
    ///
    /// # Errors
    /// Fails if the kernel does not provide the peer's credentials or status.
    pub fn of_unix_peer(socket: &UnixStream, boot: &str) -> io::Result<ClientId> {
        let boot = boot.to_owned();
        if let Some(id) = socket.peer_addr()?.as_abstract_name().and_then(mapping_id) {
            return Ok(ClientId::Mapping { boot, id });
        }
        let (pid, uid) = sys::peer_credentials(socket)?;
        Ok(match start_time(pid)? {
            Some(start) => ClientId::Process { boot, pid, start },
            None => ClientId::HiddenProcess { boot, uid, inode: sys::peer_pidfd_inode(socket).unwrap_or(0) },
        })
    }

    /// Returns whether the client connects over the network.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        matches!(self, ClientId::User { .. })
    }

    /// Returns whether several programs can have this identity.
    pub(super) fn is_shared(&self) -> bool {
        // Before Linux 6.9, every process has the same inode as blockd itself.
        static OWN_INODE: LazyLock<u64> =
            LazyLock::new(|| UnixStream::pair().and_then(|pair| sys::peer_pidfd_inode(&pair.0)).unwrap_or(0));
        match self {
            ClientId::User { .. } => true,
            ClientId::HiddenProcess { inode, .. } => [0, *OWN_INODE].contains(inode),
            ClientId::Process { .. } | ClientId::Mapping { .. } => false,
        }
    }

    /// Returns whether a client that has lost its connection may still want its disk.
    pub(super) fn may_return(&self, current_boot: &str) -> bool {
        // A process that has exited keeps its entry in `/proc` until its parent has waited for it.
        let is_zombie = self.status().is_some_and(|status| status.contains("\nState:\tZ"));
        self.presence(current_boot) != Presence::Gone && !is_zombie
    }

    /// Returns the `proc_pid_status(5)` of a visible process.
    fn status(&self) -> Option<String> {
        let ClientId::Process { pid, .. } = self else { return None };
        std::fs::read_to_string(format!("/proc/{pid}/status")).ok()
    }

    /// Returns whether the client still exists. Only `Gone` is a proof that it cannot return with its caches.
    pub(super) fn presence(&self, current_boot: &str) -> Presence {
        match self {
            ClientId::Process { boot, .. }
            | ClientId::HiddenProcess { boot, .. }
            | ClientId::Mapping { boot, .. }
                if boot != current_boot =>
            {
                Presence::Gone
            }
            ClientId::Process { pid, start, .. } => match start_time(*pid) {
                Ok(found) if found == Some(*start) => Presence::Running,
                // With `hidepid`, a process that blockd has seen as root is invisible to it as another user.
                Ok(None) if exists(*pid) => Presence::Unknown,
                // The process has exited, and another one may have its id.
                Ok(_) => Presence::Gone,
                Err(_) => Presence::Unknown,
            },
            // A device can wait for any length of time, and its record is removed when it is unmapped.
            ClientId::Mapping { .. } => Presence::Running,
            ClientId::HiddenProcess { .. } | ClientId::User { .. } => Presence::Unknown,
        }
    }
}

/// Extracts the id from the address `blockd-mapping-ID-SUFFIX`; see `OpenMapping` in `devices.proto`.
fn mapping_id(address: &[u8]) -> Option<u64> {
    let digits = address.strip_prefix(b"blockd-mapping-")?.get(..16)?;
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// Returns the start time of a process, or `None` if it does not exist or is not visible. The kernel reports a peer
/// outside blockd's pid namespace as process 0, which never exists.
fn start_time(pid: u32) -> io::Result<Option<u64>> {
    let stat = match std::fs::read(format!("/proc/{pid}/stat")) {
        Ok(stat) => stat,
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENOENT | libc::ESRCH | libc::EPERM | libc::EACCES)
            ) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    parse_start_time(&stat)
        .map(Some)
        .ok_or_else(|| io::Error::other(format!("cannot parse /proc/{pid}/stat")))
}

/// Returns whether a process has this id, even if `/proc` hides it.
fn exists(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}

/// Extracts field 22 of `proc_pid_stat(5)`. Field 2 is the process's name in parentheses, and may hold any bytes.
fn parse_start_time(stat: &[u8]) -> Option<u64> {
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    std::str::from_utf8(after_name).ok()?.split_whitespace().nth(22 - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_process_id_or_another_boot_is_a_different_client() {
        let socket = UnixStream::pair().unwrap().0;
        let own = ClientId::of_unix_peer(&socket, "a").unwrap();
        let ClientId::Process { boot, pid, start } = own.clone() else { panic!("{own:?}") };
        assert_eq!(pid, std::process::id());
        assert_eq!((own.presence("a"), own.presence("b")), (Presence::Running, Presence::Gone));
        assert_eq!(ClientId::Process { boot, pid, start: start + 1 }.presence("a"), Presence::Gone);
    }

    #[test]
    fn process_name_cannot_forge_the_start_time() {
        let stat = b"7 (a) \xff 1) S 1 7 7 0 -1 4194304 90 0 0 0 0 0 0 0 20 0 1 0 4711 5000 200";
        assert_eq!(parse_start_time(stat), Some(4711));
    }
}
