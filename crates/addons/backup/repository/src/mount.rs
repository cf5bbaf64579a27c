//! Recognizes the network mounts that hide the changes of other hosts, and the mounts of the cluster's own shares.
//!
//! A backup and a prune each announce themselves, and then list the other's announcements. With a cached listing, the
//! prune could delete data that the backup reuses. Reading needs no such care, because all data is authenticated.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use backup_helper::folder::Folder;

use crate::error::{CACHING_MOUNT, FUSE_MOUNT, OWN_SHARE};

/// With this file, the administrator accepts the risk of the host's FUSE mounts.
const FUSE_CONSENT: &str = "/etc/blockd/allow-fuse-repositories";

/// Returns the reason why writing to the directory's mount is unsafe, if it is.
pub(crate) fn objection(directory: &Folder, floating_addresses: &[IpAddr]) -> io::Result<Option<String>> {
    let Some(line) = directory.mount()? else { return Ok(None) };
    if is_own_share(&line, floating_addresses) {
        return Ok(Some(OWN_SHARE.into()));
    }
    if is_writable_fuse(&line) && !Path::new(FUSE_CONSENT).exists() {
        return Ok(Some(format!("{FUSE_MOUNT}, and {FUSE_CONSENT} does not exist")));
    }
    Ok(missing_in(&line).map(|options| format!("{CACHING_MOUNT} {options}")))
}

/// Returns whether the directory is on a share of the cluster, or would be if it were created.
pub(crate) fn is_on_own_share(directory: &Path, floating_addresses: &[IpAddr]) -> bool {
    let line = directory.ancestors().find_map(|path| Folder::open(path).ok()?.mount().ok()).flatten();
    line.is_some_and(|line| is_own_share(&line, floating_addresses))
}

/// Returns whether an NFS server at `address` is a share of the cluster. The relays of shares listen in 127.64.0.0/10.
pub(crate) fn is_own_server(address: IpAddr, floating_addresses: &[IpAddr]) -> bool {
    let address = address.to_canonical();
    let is_relay = matches!(address, IpAddr::V4(address) if matches!(address.octets(), [127, 64..=127, ..]));
    is_relay || floating_addresses.contains(&address)
}

/// The source of an NFS mount may be any name. Its option `addr` is the address that the kernel connects to.
fn is_own_share(line: &str, floating_addresses: &[IpAddr]) -> bool {
    let Some((_, file_system)) = line.split_once(" - ") else { return false };
    let mut fields = file_system.splitn(3, ' ');
    let is_nfs = matches!(fields.next(), Some("nfs" | "nfs4"));
    let mut options = fields.nth(1).unwrap_or_default().split(',');
    let server = options.find_map(|option| option.strip_prefix("addr=")?.parse().ok());
    is_nfs && server.is_some_and(|server| is_own_server(server, floating_addresses))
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
    fn a_share_of_the_cluster_is_recognized_by_its_relay_or_its_floating_address() {
        let floating = [IpAddr::from([10, 0, 0, 50])];
        for (file_system, expected) in [
            (
                "nfs4 127.64.0.7:/ rw,vers=4.1,port=7431,clientaddr=127.0.0.1,local_lock=none,addr=127.64.0.7",
                true,
            ),
            ("nfs4 127.127.255.1:/ rw,noac,lookupcache=none,addr=127.127.255.1", true),
            ("nfs4 files.lan:/ rw,clientaddr=10.0.0.1,addr=10.0.0.50", true),
            ("nfs files.lan:/ rw,addr=::ffff:10.0.0.50", true),
            ("nfs4 localhost:/ rw,addr=127.0.0.1", false),
            ("nfs4 127.128.0.1:/ rw,addr=127.128.0.1", false),
            // The server of a share may use the floating address as its own in other connections.
            ("nfs4 nas:/b rw,clientaddr=10.0.0.50,addr=10.0.0.5", false),
            ("cifs //nas/b rw,addr=10.0.0.50", false),
        ] {
            let line = format!("36 25 0:52 / /mnt/b rw,relatime shared:7 - {file_system}");
            assert_eq!(is_own_share(&line, &floating), expected, "{line}");
        }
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
