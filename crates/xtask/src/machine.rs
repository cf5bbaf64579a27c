//! A virtual machine under QEMU: Debian's kernel and busybox, with ext4 on a volume, which it writes and verifies without end.

use crate::build::{output, run};
use crate::qemu::Monitor;
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The disk's driver, in the order in which the kernel takes its parts.
const MODULES: &[&str] =
    &["virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci", "virtio_blk"];

/// No multiple of 256 KiB. QEMU 7.2 under TCG can miss pages that change during a migration: without any disk, memory differed after
/// 3 of 60 migrations with 256 MiB, and after none of 60 with this size.
const MEMORY: &str = "262152K";

/// Sixteen files of a megabyte are written anew in turn, and all are read from the disk and compared. A line on the console
/// ends it.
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
    md5sum $f > /sums/$((n % 16)) || echo FAILED: read
    echo 3 > /proc/sys/vm/drop_caches
    cat /sums/* | md5sum -c > /error 2>&1 || echo FAILED: $(grep -v OK /error)
    echo round $n
done
umount /disk || echo FAILED: umount
echo ended
poweroff -f
"#;

/// A kernel and what it runs.
pub struct Parts {
    kernel: PathBuf,
    initrd: PathBuf,
}

fn file_below(dir: &Path, name: &str) -> Result<PathBuf> {
    let found = output(Command::new("find").arg(dir).args(["-name", name]))?;
    found.lines().next().map(PathBuf::from).with_context(|| format!("Debian's packages have no {name}"))
}

/// From Debian's packages, which are not installed.
pub fn parts(dir: &Path) -> Result<Parts> {
    let (packages, root) = (dir.join("packages"), dir.join("guest"));
    std::fs::create_dir_all(&packages)?;
    let newest = output(Command::new("apt-cache").args(["depends", "linux-image-cloud-amd64"]))?;
    let kernel = newest.lines().find_map(|l| l.trim().strip_prefix("Depends: "));
    let kernel = kernel.context("apt-cache names no kernel: this needs Debian on x86-64")?;
    run(Command::new("apt-get").current_dir(&packages).args([
        "-qq",
        "-o",
        "APT::Sandbox::User=root",
        "download",
        kernel,
        "busybox-static",
    ]))?;
    for file in std::fs::read_dir(&packages)? {
        let file = file?.path();
        if file.extension().is_some_and(|e| e == "deb") {
            run(Command::new("dpkg-deb").arg("-x").arg(&file).arg(&packages))?;
        }
    }
    for sub in ["bin", "modules", "disk", "dev", "proc", "sums"] {
        std::fs::create_dir_all(root.join(sub))?;
    }
    std::fs::copy(file_below(&packages.join("bin"), "busybox")?, root.join("bin/busybox"))?;
    for m in MODULES {
        let module = format!("{m}.ko");
        std::fs::copy(file_below(&packages.join("lib"), &module)?, root.join("modules").join(&module))?;
    }
    let init = root.join("init");
    std::fs::write(&init, INIT.replace("MODULES", &MODULES.join(" ")))?;
    run(Command::new("chmod").arg("+x").arg(&init))?;
    let initrd = dir.join("initrd");
    let pack = "find . | cpio --quiet -o -H newc > \"$0\"";
    run(Command::new("sh").current_dir(&root).args(["-c", pack]).arg(&initrd))?;
    Ok(Parts { kernel: file_below(&packages.join("boot"), "vmlinuz*")?, initrd })
}

pub struct Machine {
    child: Child,
    monitor: Monitor,
    console: PathBuf,
    keyboard: PathBuf,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Machine {
    /// `volume`: blockd's socket and the volume's name. `from`: the machine comes there, instead of starting.
    pub fn start(
        parts: &Parts,
        dir: &Path,
        name: &str,
        volume: (&Path, &str),
        from: Option<&Path>,
    ) -> Result<Machine> {
        let file = |end: &str| dir.join(format!("{name}.{end}"));
        let (monitor, console, keyboard) = (file("qmp"), file("console"), file("keyboard"));
        let mut c = Command::new("qemu-system-x86_64");
        c.args(["-machine", "q35,accel=tcg", "-m", MEMORY, "-nodefaults", "-display", "none"]);
        c.arg("-kernel").arg(&parts.kernel).arg("-initrd").arg(&parts.initrd);
        c.args(["-append", "console=ttyS0 quiet loglevel=4 panic=-1"]);
        c.arg("-chardev").arg(format!(
            "socket,id=tty,path={},server=on,wait=off,logfile={}",
            keyboard.display(),
            console.display()
        ));
        c.args(["-serial", "chardev:tty"]);
        c.arg("-qmp").arg(format!("unix:{},server=on,wait=off", monitor.display()));
        c.arg("-blockdev").arg(format!(
            "driver=nbd,node-name=disk,server.type=unix,server.path={},export={}",
            volume.0.display(),
            volume.1
        ));
        c.args(["-device", "virtio-blk-pci,drive=disk"]);
        if let Some(from) = from {
            c.arg("-incoming").arg(format!("unix:{}", from.display()));
        }
        let child = c.stdin(Stdio::null()).spawn().context("qemu-system-x86_64")?;
        Ok(Machine { child, monitor: Monitor::open(&monitor)?, console, keyboard })
    }

    /// So many rounds are done on this console; an error is one of the machine's, or of its kernel.
    pub fn rounds(&self) -> Result<usize> {
        let said = std::fs::read(&self.console).unwrap_or_default();
        let said = String::from_utf8_lossy(&said);
        if let Some(bad) = said.lines().find(|l| l.contains("FAILED") || l.contains("rror")) {
            bail!("the machine says: {bad}");
        }
        Ok(said.lines().filter(|l| l.starts_with("round ")).count())
    }

    /// It does so many more.
    pub fn goes_on(&self, rounds: usize) -> Result<()> {
        let (before, until) = (self.rounds()?, Instant::now() + Duration::from_secs(120));
        while self.rounds()? < before + rounds {
            if Instant::now() > until {
                let said = std::fs::read_to_string(&self.console).unwrap_or_default();
                bail!("the machine stands still: {said}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Bytes per second of its memory.
    pub fn send_to(&mut self, socket: &Path, speed: u64) -> Result<()> {
        self.monitor.ask("migrate-set-parameters", &json!({"max-bandwidth": speed}))?;
        self.monitor.ask("migrate", &json!({"uri": format!("unix:{}", socket.display())})).map(|_| ())
    }
    pub fn call_off(&mut self) -> Result<()> {
        self.monitor.ask("migrate_cancel", &json!({})).map(|_| ())
    }
    /// Waits for the end of a migration: its state, and for how many milliseconds the machine stood still.
    pub fn sent(&mut self) -> Result<(String, u64)> {
        let until = Instant::now() + Duration::from_secs(120);
        loop {
            let v = self.monitor.ask("query-migrate", &json!({}))?;
            let state = v["status"].as_str().unwrap_or_default();
            if matches!(state, "completed" | "cancelled" | "failed") {
                return Ok((state.to_owned(), v["downtime"].as_u64().unwrap_or(0)));
            }
            if Instant::now() > until {
                bail!("the migration does not end: {v}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// It unmounts its disk, and turns itself off.
    pub fn end(mut self) -> Result<()> {
        UnixStream::connect(&self.keyboard)?.write_all(b"end\n")?;
        let until = Instant::now() + Duration::from_secs(60);
        while self.child.try_wait()?.is_none() {
            if Instant::now() > until {
                bail!("the machine does not turn itself off");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        self.rounds().map(|_| ())
    }
}
