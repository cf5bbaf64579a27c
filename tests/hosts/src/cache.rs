//! Downloads that outlive a test run: the root file systems and Ansible. Delete the cache to refresh them.

use anyhow::{Context, Result};
use e2e::{Run, prerequisites};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The packages of every host, besides apt and the essential ones.
const HOST_PACKAGES: &str = "systemd,systemd-sysv,dbus,iproute2,lvm2,nftables,openssh-server,perl,python3,python3-apt,qemu-utils,wget";
const ANSIBLE_PACKAGES: &str = "ansible-core ansible-lint";

/// The operating system of a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    /// The base of Proxmox VE 8.
    Debian12,
    /// The same with the packages that `blockd-share` depends on, because a host cannot reach Debian's mirrors.
    Debian12WithNfsServer,
    /// Debian 12 with the packages that `blockd-files` depends on, and a kernel for its appliance.
    Debian12WithLibguestfs,
    /// The base of Proxmox VE 9.
    Debian13,
    /// The same with libvirt and QEMU.
    Debian13WithLibvirt,
}

/// Returns the cache entry `name`, and first calls `create` unless the entry was completed with the same `recipe`.
pub fn cached(name: &str, recipe: &str, create: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let cache =
        std::env::var_os("BLOCKD_HOSTS_CACHE").map_or("/var/cache/blockd-hosts".into(), PathBuf::from);
    fs::create_dir_all(&cache).with_context(|| format!("cannot create {}", cache.display()))?;
    let lock = File::create(cache.join("lock"))?;
    lock.lock()?;
    let entry = cache.join(name);
    let stamp = cache.join(format!("{name}.recipe"));
    if !entry.exists() || !fs::read_to_string(&stamp).is_ok_and(|text| text == recipe) {
        eprintln!("Creating {}", entry.display());
        // An interrupted mmdebstrap can leave /dev and /proc mounted in the entry.
        Command::new("rm").words("-rf --one-file-system").arg(&stamp).arg(&entry).run()?;
        create(&entry)?;
        fs::write(stamp, recipe)?;
    }
    Ok(entry)
}

/// Returns a pristine root file system. The caller must not modify it.
pub(crate) fn root_file_system(release: Release) -> Result<PathBuf> {
    let (name, suite, more_packages) = match release {
        Release::Debian12 => ("bookworm", "bookworm", ""),
        Release::Debian12WithNfsServer => {
            ("bookworm-nfs", "bookworm", ",nfs-ganesha-vfs,iputils-arping,e2fsprogs")
        }
        Release::Debian12WithLibguestfs => (
            "bookworm-guestfs",
            "bookworm",
            ",bubblewrap,libguestfs-perl,libguestfs-xfs,linux-image-cloud-amd64",
        ),
        Release::Debian13 => ("trixie", "trixie", ""),
        Release::Debian13WithLibvirt => {
            ("trixie-libvirt", "trixie", ",libvirt-daemon-system,qemu-system-x86")
        }
    };
    let packages = format!("{HOST_PACKAGES}{more_packages}");
    cached(name, &packages, |dir| {
        prerequisites::require(&["mmdebstrap"])?;
        let options = format!("--quiet --variant=apt --include={packages} {suite}");
        Command::new("mmdebstrap").words(&options).arg(dir).args(mirror("Debian")?).run().map(drop)
    })
}

/// Returns the mirror that this machine's apt uses for the archive `label`, such as `Debian-Security`.
pub fn mirror(label: &str) -> Result<Option<String>> {
    let mut apt = Command::new("apt-get");
    let mirrors = apt.args(["indextargets", "--format", "$(REPO_URI)", &format!("Label: {label}")]).run()?;
    Ok(mirrors.lines().next().map(String::from))
}

/// Returns the path of one of Ansible's programs, such as `ansible-lint`, in a Python environment of its own.
pub fn ansible_program(name: &str) -> Result<PathBuf> {
    let environment = cached("venv", ANSIBLE_PACKAGES, |dir| {
        let create = || Command::new("python3").words("-m venv").arg(dir).run();
        if create().is_err() {
            prerequisites::apt_install("python3-venv")?;
            create()?;
        }
        Command::new(dir.join("bin/pip")).words("install --quiet").words(ANSIBLE_PACKAGES).run().map(drop)
    })?;
    Ok(environment.join("bin").join(name))
}
