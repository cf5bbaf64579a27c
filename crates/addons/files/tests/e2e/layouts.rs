//! Layouts in which files could seem not to exist.

use super::linux::Linux;
use super::site::Site;
use anyhow::{Result, ensure};

/// A system on btrfs, whose root is a subvolume. Two of its file systems are mounted in ways that libguestfs does not
/// follow, and one is on a disk that blockd does not have.
const INSTALL: &str = r#"
printf 'label: gpt\n,160M\n,16M,,\n,16M\n,16M\n' | sfdisk --quiet "$DISK0"
udevadm settle
uuid() { blkid -p -o value -s "$1" "$DISK0$2"; }
fill() { mount "$DISK0$1" /sysroot; echo "$2" > /sysroot/file; umount /sysroot; }
mkfs.vfat "${DISK0}2"; fill 2 firmware
mkfs.ext4 -q "${DISK0}3"; fill 3 data
mkfs.ext4 -q "${DISK0}4"; fill 4 unmounted

mkfs.btrfs -q "${DISK0}1"
mount "${DISK0}1" /sysroot
btrfs subvolume create /sysroot/@
cd /sysroot/@
mkdir -p bin etc efi data home mnt srv/www var/www
echo root | tee etc/app.conf mnt/file srv/www/index
ln -s ../home/db var/db
cat > etc/fstab <<END
UUID=$(uuid UUID 1) / btrfs subvol=/@ 0 1
UUID=$(uuid UUID 2) /efi vfat defaults 0 2
PARTUUID=$(uuid PART_ENTRY_UUID 3) /data ext4 defaults 0 2
UUID=$(uuid UUID 4) /mnt ext4 noauto 0 0
UUID=99999999-1111-1111-1111-111111111111 /home ext4 defaults 0 2
/srv/www /var/www none bind 0 0
END
sync
"#;

#[test]
#[ignore = "needs libguestfs"]
fn a_path_leads_to_the_file_that_the_guest_sees_or_to_an_error() -> Result<()> {
    let site = Site::start()?;
    let cluster = &site.cluster;
    cluster.create_volume("v", "256MiB --copies 1")?;
    let mut guest = Linux::start(cluster, &["v"])?;
    guest.run(INSTALL)?;
    cluster.ctl("snapshot create v@a")?;
    // The snapshot looks like a second system.
    guest.run(
        "btrfs subvolume snapshot -r /sysroot/@ /sysroot/old; echo newer > /sysroot/@/etc/new.conf; sync",
    )?;
    cluster.ctl("snapshot create v@b")?;
    drop(guest);

    for (path, contents) in [("/etc/new.conf", "newer\n"), ("/data/file", "data\n"), ("/mnt/file", "root\n")]
    {
        assert_eq!(site.get("v", "@b", path)?, contents.as_bytes(), "{path}");
    }
    for (path, cause) in [
        ("/home", "UUID=99999999"),
        ("/var/db", "UUID=99999999"),
        ("/var/www/index", "/srv/www"),
        ("/var", "/srv/www"),
    ] {
        site.try_get("v", "@b", path)?.error_code("E2872")?.mentions(&[cause])?;
    }

    let versions = site.api.versions("v", "/efi/file", "")?.versions;
    ensure!(versions.len() == 1 && versions[0].entry.is_some(), "{versions:#?}");
    site.destroy()
}
