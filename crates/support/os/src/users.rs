//! The users of `deploy/debian/sysusers.conf`, and the way from root to one of them.

use std::io;

/// The user of the backup daemon.
pub const BACKUP: &str = "blockd-backup";
/// The user of the processes that handle the NFS traffic of shares.
pub const NFS: &str = "blockd-nfs";
/// The user and the group that own nothing. A host without the package has no better ones.
pub const NOBODY: User = User { uid: 65534, gid: 65534 };

/// The numbers of a user and of its primary group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// Looks up a user in `/etc/passwd`, where `systemd-sysusers` has put it.
///
/// # Errors
/// Fails if the user does not exist, or is another name for root.
pub fn find(name: &str) -> io::Result<User> {
    find_in(&std::fs::read_to_string("/etc/passwd")?, name).ok_or_else(|| {
        io::Error::other(format!("the user {name} does not exist. Run systemd-sysusers blockd.conf"))
    })
}

fn find_in(passwd: &str, name: &str) -> Option<User> {
    let line = passwd.lines().find(|line| line.split(':').next() == Some(name))?;
    let mut numbers = line.split(':').skip(2).map(str::parse);
    let user = User { uid: numbers.next()?.ok()?, gid: numbers.next()?.ok()? };
    (user.uid != 0).then_some(user)
}

/// Makes a process of root one of `user`, without any way back. A process of another user stays as it is.
///
/// Call this first in `main`: it closes all descriptors but the three standard ones, and an earlier thread could still run
/// a setuid program.
///
/// # Errors
/// Fails without `CAP_SETUID` and `CAP_SETGID`, or if the user namespace lacks the user.
pub fn give_up_root(user: User) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the only pointer is that of an empty list. No object owns a descriptor yet.
    #[expect(unsafe_code, reason = "std wraps none of the calls")]
    let succeeded = unsafe {
        libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) == 0
            && libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) == 0
            && libc::setgroups(0, std::ptr::null()) == 0
            && libc::setgid(user.gid) == 0
            && libc::setuid(user.uid) == 0
    };
    if succeeded { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_found_by_its_whole_name_and_is_never_root() {
        let passwd = "blockd-nfs2:x:7:7::/:\nblockd-nfs:x:998:997::/:\nblockd-backup:x:0:0::/:\n";
        assert_eq!(find_in(passwd, NFS), Some(User { uid: 998, gid: 997 }));
        assert_eq!([find_in(passwd, BACKUP), find_in(passwd, "blockd")], [None, None]);
    }
}
