//! The files that all guests boot from: a root file system, a kernel and an initial RAM disk.

use anyhow::{Context, Result, ensure};
use e2e::{Run, prerequisites};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The packages in the image, besides the essential ones.
const PACKAGES: &str = "systemd,systemd-sysv,dbus,udev,kmod,fio,e2fsprogs,iproute2,procps,busybox-static,swtpm,\
    lvm2,mdadm,perl,thin-provisioning-tools,nfs-kernel-server,ksmbd-tools,cifs-utils,\
    nfs-ganesha-vfs,iputils-arping,rsync,sqlite3,\
    qemu-utils/bookworm-backports";
const ADD_KERNEL: &str = include_str!("../scripts/add-kernel.sh");
/// Debian 12's own ZFS is too old for Linux 6.12, and apt would still choose its versions of two libraries.
const ZFS_PACKAGES: &str = "linux-headers-6.12-cloud-amd64,zfs-dkms/bookworm-backports,\
    zfsutils-linux/bookworm-backports,libnvpair3linux/bookworm-backports,libuutil3linux/bookworm-backports";
const ADD_ZFS: &str = include_str!("../scripts/add-zfs.sh");
/// The files that are added to the initial RAM disk for each machine.
const PROGRAMS: [(&str, &str); 2] =
    [("init", include_str!("../scripts/init.sh")), ("agent", include_str!("../scripts/agent.sh"))];

/// The directory of the image in the cache. Its files are never modified.
pub(crate) struct Image(PathBuf);

impl Image {
    /// Returns the image, and first builds it if it is not in the cache.
    pub(crate) fn cached() -> Result<Image> {
        Image::named("guest", "main", PACKAGES, ADD_KERNEL)
    }

    /// Returns a second image that also has ZFS. Compiling its modules takes longer than most tests do.
    pub(crate) fn cached_with_zfs() -> Result<Image> {
        let packages = format!("{PACKAGES},{ZFS_PACKAGES}");
        Image::named("guest-zfs", "main contrib", &packages, &format!("{ADD_KERNEL}{ADD_ZFS}"))
    }

    fn named(name: &str, components: &str, packages: &str, script: &str) -> Result<Image> {
        hosts::cached(name, &format!("{packages}\n{script}"), |dir| build(dir, components, packages, script))
            .map(Image)
    }

    pub(crate) fn kernel(&self) -> PathBuf {
        self.0.join("vmlinuz")
    }

    /// Returns the raw image of the root file system.
    pub(crate) fn root(&self) -> PathBuf {
        self.0.join("root.raw")
    }

    /// Writes the initial RAM disk to the file `initrd` in `dir`.
    pub(crate) fn write_initrd(&self, dir: &Path) -> Result<()> {
        self.write_initrd_with(dir, &PROGRAMS)
    }

    fn write_initrd_with(&self, dir: &Path, programs: &[(&str, &str)]) -> Result<()> {
        let tree = dir.join("initrd.d");
        Command::new("cp").arg("-r").arg(self.0.join("initrd")).arg(&tree).run()?;
        for (name, script) in programs {
            fs::write(tree.join(name), script)?;
            fs::set_permissions(tree.join(name), fs::Permissions::from_mode(0o755))?;
        }
        let pack = "find . | cpio --quiet -o -H newc > ../initrd";
        Command::new("sh").current_dir(&tree).args(["-c", pack]).run().map(drop)
    }
}

/// Writes the files `vmlinuz` and `initrd` to `dir`, for a guest without a root disk that another program starts.
///
/// The guest runs the script `init` as process 1. It has only `/busybox`, and the drivers for virtio disks in `/modules`.
pub fn write_busybox_guest(dir: &Path, init: &str) -> Result<()> {
    prerequisites::require(&["cpio"])?;
    let image = Image::cached()?;
    fs::copy(image.kernel(), dir.join("vmlinuz"))?;
    image.write_initrd_with(dir, &[("init", init)])
}

fn build(dir: &Path, components: &str, packages: &str, script: &str) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "building the guests' image needs root");
    prerequisites::require(&["mmdebstrap", "mke2fs", "xz"])?;
    fs::create_dir(dir)?;
    let tree = dir.join("root");
    let hook = dir.join("add-kernel.sh");
    fs::write(&hook, script)?;
    let mut mmdebstrap = Command::new("mmdebstrap");
    mmdebstrap.words(&format!("--variant=essential --architectures=amd64 --include={packages}"));
    mmdebstrap.args(["--dpkgopt=force-unsafe-io", "--dpkgopt=path-exclude=/usr/share/locale/*"]);
    mmdebstrap.arg(format!("--customize-hook=sh '{}' \"$1\"", hook.display())).arg("bookworm").arg(&tree);
    // Debian 12 has Linux 6.12 only in its security archive, and a recent QEMU only in its backports.
    let suites =
        [("Debian", "bookworm"), ("Debian", "bookworm-backports"), ("Debian-Security", "bookworm-security")];
    for (label, suite) in suites {
        let mirror = hosts::mirror(label)?.with_context(|| format!("apt has no source labelled {label}"))?;
        mmdebstrap.arg(format!("deb {mirror} {suite} {components}"));
    }
    mmdebstrap.run()?;
    Command::new("mke2fs").current_dir(dir).words("-q -t ext4 -d root root.raw 3G").run()?;
    Command::new("rm").words("-rf --one-file-system").arg(tree).run().map(drop)
}
