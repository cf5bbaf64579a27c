//! A QEMU virtual machine that keeps writing and verifying files on an ext4 file system on the volume `v`.
//!
//! The guest consists of Debian's cloud kernel and busybox. It runs under emulation and so needs no KVM.

use anyhow::{Context, Result, bail};
use e2e::qemu::Monitor;
use e2e::{Cluster, Json, Process, Run, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The kernel modules for a virtio disk, in load order.
const MODULES: &[&str] =
    &["virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci", "virtio_blk"];

/// Deliberately not a multiple of 256 KiB. QEMU 7.2 under emulation can miss pages that change during a
/// migration. Even without a disk, memory differed after 3 of 60 migrations with 256 MiB, and after none of
/// 60 with this size.
const MEMORY: &str = "262152K";

/// The guest's only program. Each round rewrites one of 16 files of 1 MiB, drops the page cache and verifies
/// all files. A line of input on the console shuts the guest down.
const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
for m in MODULES; do insmod /modules/$m.ko || echo FAILED: $m; done
mount -t ext4 /dev/vda /disk || echo FAILED: mount
(read line < /dev/ttyS0; touch /end) &
n=0
while [ ! -e /end ]; do
    n=$((n + 1))
    f=/disk/$((n % 16))
    dd if=/dev/urandom of=$f bs=64k count=16 conv=fsync 2> /error || echo FAILED: write $(cat /error)
    md5sum $f > /checksums/$((n % 16)) || echo FAILED: read
    echo 3 > /proc/sys/vm/drop_caches
    cat /checksums/* | md5sum -c > /error 2>&1 || echo FAILED: $(grep -v OK /error)
    echo round $n
done
umount /disk || echo FAILED: umount
poweroff -f
"#;

/// The guest's kernel and initial RAM disk.
pub struct BootImage {
    kernel: PathBuf,
    initrd: PathBuf,
}

impl BootImage {
    /// Downloads Debian's packages and builds the image in the work directory, without installing them.
    pub fn build(cluster: &Cluster) -> Result<BootImage> {
        let (packages, root, initrd) =
            (cluster.path("packages"), cluster.path("initrd"), cluster.path("initrd.cpio"));
        fs::create_dir(&packages)?;
        let depends = Command::new("apt-cache").words("depends linux-image-cloud-amd64").run()?;
        let kernel_package = depends.lines().find_map(|line| line.trim().strip_prefix("Depends: "));
        let kernel_package =
            kernel_package.context("apt knows no kernel; this test needs Debian on x86-64")?;
        let download = format!("-qq -o APT::Sandbox::User=root download {kernel_package} busybox-static");
        Command::new("apt-get").current_dir(&packages).words(&download).run()?;
        let extract = "set -e; for package in *.deb; do dpkg-deb -x $package .; done";
        Command::new("sh").current_dir(&packages).args(["-c", extract]).run()?;

        for dir in ["bin", "modules", "disk", "dev", "proc", "checksums"] {
            fs::create_dir_all(root.join(dir))?;
        }
        fs::copy(find_file(&packages.join("bin"), "busybox")?, root.join("bin/busybox"))?;
        for module in MODULES {
            let file = format!("{module}.ko");
            fs::copy(find_file(&packages.join("lib"), &file)?, root.join("modules").join(&file))?;
        }
        fs::write(root.join("init"), INIT.replace("MODULES", &MODULES.join(" ")))?;
        fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;
        let pack = r#"find . | cpio --quiet -o -H newc > "$0""#;
        Command::new("sh").current_dir(&root).args(["-c", pack]).arg(&initrd).run()?;
        Ok(BootImage { kernel: find_file(&packages.join("boot"), "vmlinuz*")?, initrd })
    }
}

fn find_file(dir: &Path, pattern: &str) -> Result<PathBuf> {
    let found = Command::new("find").arg(dir).args(["-name", pattern]).run()?;
    found.lines().next().map(PathBuf::from).with_context(|| format!("Debian's packages contain no {pattern}"))
}

/// One QEMU process. It is killed when dropped.
pub struct VirtualMachine {
    process: Process,
    monitor: Monitor,
    /// The common part of the paths of this process's sockets and console log.
    file_stem: PathBuf,
}

impl VirtualMachine {
    /// Boots the guest with its disk attached on `node`.
    pub fn boot(cluster: &Cluster, image: &BootImage, node: &str) -> Result<Self> {
        Self::start(cluster, image, "first", node, "")
    }

    /// Starts a QEMU with the disk open on `node` that waits for an incoming migration. `name` must be
    /// unique.
    pub fn await_migration(cluster: &Cluster, image: &BootImage, name: &str, node: &str) -> Result<Self> {
        Self::start(cluster, image, name, node, &format!("-incoming unix:{name}.incoming"))
    }

    fn start(cluster: &Cluster, image: &BootImage, name: &str, node: &str, options: &str) -> Result<Self> {
        let socket = cluster.nbd_socket(node);
        let mut process = cluster
            .program("qemu-system-x86_64")
            .words(&format!("-machine q35,accel=tcg -m {MEMORY} -nodefaults -display none"))
            .args([Path::new("-kernel"), &image.kernel, Path::new("-initrd"), &image.initrd])
            .args(["-append", "console=ttyS0 quiet loglevel=4 panic=-1"])
            .words(&format!(
                "-chardev socket,id=tty,path={name}.tty,server=on,wait=off,logfile={name}.console"
            ))
            .words(&format!("-serial chardev:tty -qmp unix:{name}.qmp,server=on,wait=off -blockdev"))
            .arg(format!(
                "driver=nbd,node-name=disk,server.type=unix,server.path={},export=v",
                socket.display()
            ))
            .words("-device virtio-blk-pci,drive=disk")
            .words(options)
            .start()?;
        let file_stem = cluster.path(name);
        let monitor = Monitor::connect(&file_stem.with_extension("qmp"), &mut process)?;
        Ok(VirtualMachine { process, monitor, file_stem })
    }

    /// Counts the rounds on this process's console. Fails if the guest or its kernel has reported an error.
    fn rounds(&self) -> Result<usize> {
        let console = fs::read(self.file_stem.with_extension("console")).unwrap_or_default();
        let console = String::from_utf8_lossy(&console);
        if let Some(line) = console.lines().find(|line| line.contains("FAILED") || line.contains("rror")) {
            bail!("the guest reports: {line}");
        }
        Ok(console.lines().filter(|line| line.starts_with("round ")).count())
    }

    /// Waits until the guest has completed `count` more rounds.
    pub fn wait_for_rounds(&self, count: usize) -> Result<()> {
        let target = self.rounds()? + count;
        wait_until("the virtual machine to make progress", 120, || Ok(self.rounds()? >= target))
    }

    /// Migrates the guest to `target` and returns the downtime in milliseconds.
    pub fn migrate(&mut self, target: &VirtualMachine) -> Result<u64> {
        self.start_migration(target, 1 << 30)?;
        let migration = self.wait_for_migration_status("completed")?;
        // This is the last chance to notice errors on the source's console.
        self.rounds()?;
        migration.uint("downtime")
    }

    /// Starts a slow migration to `target` and cancels it after a part of the memory has been transferred.
    pub fn migrate_and_cancel(&mut self, target: &VirtualMachine) -> Result<()> {
        self.start_migration(target, 4 << 20)?;
        wait_until("the migration to transfer memory", 120, || {
            Ok(self.monitor.execute("query-migrate", &json!({}))?["ram"]["transferred"].as_u64()
                > Some(4 << 20))
        })?;
        self.monitor.execute("migrate_cancel", &json!({}))?;
        self.wait_for_migration_status("cancelled").map(drop)
    }

    fn start_migration(&mut self, target: &VirtualMachine, bytes_per_second: u64) -> Result<()> {
        self.monitor.execute("migrate-set-parameters", &json!({"max-bandwidth": bytes_per_second}))?;
        let uri = format!("unix:{}", target.file_stem.with_extension("incoming").display());
        self.monitor.execute("migrate", &json!({"uri": uri})).map(drop)
    }

    fn wait_for_migration_status(&mut self, expected: &str) -> Result<Value> {
        let mut migration = Value::Null;
        wait_until("the migration to end", 120, || {
            migration = self.monitor.execute("query-migrate", &json!({}))?;
            Ok(matches!(migration["status"].as_str(), Some("completed" | "cancelled" | "failed")))
        })?;
        assert_eq!(migration["status"], expected, "{migration}");
        Ok(migration)
    }

    /// Makes the guest unmount its disk and power off.
    pub fn shut_down(mut self) -> Result<()> {
        UnixStream::connect(self.file_stem.with_extension("tty"))?.write_all(b"end\n")?;
        wait_until("the virtual machine to power off", 60, || Ok(!self.process.is_running()?))?;
        self.rounds().map(drop)
    }
}
