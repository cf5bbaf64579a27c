//! Recognizes the network mounts that hide the changes of other hosts.
//!
//! A backup and a prune each announce themselves, and then list the other's announcements. With a cached listing, the
//! prune could delete data that the backup reuses. Reading needs no such care, because all data is authenticated.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use crate::error::{CACHING_MOUNT, FUSE_MOUNT};

/// With this file, the administrator accepts the risk of the host's FUSE mounts.
const FUSE_CONSENT: &str = "/etc/blockd/allow-fuse-repositories";

/// Returns the reason why writing to the directory's mount is unsafe, if it is.
pub(crate) fn objection(directory: &Path) -> io::Result<Option<String>> {
    // Unlike a comparison of paths, an open file accounts for symbolic links, automounts and stacked mounts.
    let file = File::open(directory)?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim);
    let table = fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let Some(line) = table.lines().find(|line| line.split(' ').next() == id) else { return Ok(None) };
    if is_writable_fuse(line) && !Path::new(FUSE_CONSENT).exists() {
        return Ok(Some(format!("{FUSE_MOUNT}, and {FUSE_CONSENT} does not exist")));
    }
    Ok(missing_in(line).map(|options| format!("{CACHING_MOUNT} {options}")))
}

/// The options of a FUSE mount do not show whether its server caches. The type `fuseblk` is a local disk.
fn is_writable_fuse(line: &str) -> bool {
    line.split_once(" - ").is_some_and(|(mount, file_system)| {
        matches!(file_system.split([' ', '.']).next(), Some("fuse" | "virtiofs"))
            && mount.split(' ').nth(5).is_some_and(|options| options.starts_with("rw"))
    })
}

/// `line` has the format of `proc_pid_mountinfo(5)`.
fn missing_in(line: &str) -> Option<&'static str> {
    let (mount, file_system) = line.split_once(" - ")?;
    let needed = match file_system.split(' ').next()? {
        "nfs" | "nfs4" => "noac,lookupcache=none",
        "cifs" | "smb3" => "actimeo=0",
        _ => return None,
    };
    let has = |options: &str, wanted: &str| options.split(',').any(|option| option == wanted);
    let options = file_system.splitn(3, ' ').nth(2)?;
    let is_read_only = has(mount.split(' ').nth(5)?, "ro");
    let is_safe = is_read_only || needed.split(',').all(|wanted| has(options, wanted));
    (!is_safe).then_some(needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_fuse_mount_needs_consent_unless_it_is_a_local_disk() {
        let needs_consent = |mode: &str, kind: &str| {
            is_writable_fuse(&format!("36 25 0:52 / /mnt/b {mode},nosuid - {kind} b {mode},user_id=0"))
        };
        assert!(["fuse", "fuse.sshfs", "virtiofs"].into_iter().all(|kind| needs_consent("rw", kind)));
        assert!(!needs_consent("ro", "fuse.sshfs"));
        assert!(!needs_consent("rw", "fuseblk"));
    }

    #[test]
    fn a_writable_network_mount_must_not_cache() {
        let nfs = Some("noac,lookupcache=none");
        for (mode, file_system, expected) in [
            ("rw", "nfs4 nas:/b rw,vers=4.2,hard", nfs),
            ("rw", "nfs nas:/b rw,vers=3,noacl,lookupcache=none", nfs),
            ("rw", "nfs4 nas:/b rw,sync,noac,lookupcache=pos", nfs),
            ("rw", "nfs4 nas:/b rw,sync,noac,proto=tcp,lookupcache=none", None),
            ("ro", "nfs4 nas:/b ro,vers=4.2,hard", None),
            ("rw", "cifs //nas/b rw,cache=strict,actimeo=1", Some("actimeo=0")),
            ("rw", "cifs //nas/b rw,cache=strict,actimeo=0", None),
            ("rw", "ext4 /dev/sda1 rw", None),
        ] {
            let line = format!("36 25 0:52 / /mnt/b {mode},relatime shared:7 - {file_system}");
            assert_eq!(missing_in(&line), expected, "{line}");
        }
    }
}
