//! Virtual machines, and the QEMU processes that run them.

use crate::image::Image;
use anyhow::{Context, Result, ensure};
use e2e::qemu::Monitor;
use e2e::{Process, Run, prerequisites, wait_until};
use serde_json::{Value, json};
use std::fmt;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// The options for an emulated guest's kernel. The timer check fails at random on a busy host. The others only save time.
pub const KERNEL_OPTIONS: &str =
    "no_timer_check mitigations=off cryptomgr.notests norandmaps init_on_alloc=0";

const QEMU: &str = "qemu-system-x86_64";
/// Older versions lose memory pages when they migrate an emulated guest, and lack `reconnect-ms`.
const MIN_QEMU_VERSION: u32 = 10;
/// The limit for a boot, a command or a migration, in seconds. Emulation on a busy machine is very slow.
const TIMEOUT_SECS: u64 = 600;
/// The size of the disk through which files are uploaded, and so of the largest file.
const UPLOAD_DISK_BYTES: u64 = 1 << 30;
const CONSOLE_TAIL_LINES: usize = 40;

/// The program that a guest runs as process 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Init {
    /// Only the shell that runs the test's commands. It boots quickly, but has no udev and cannot reboot.
    Shell,
    /// A complete system.
    Systemd,
}

/// The hardware and the disks of a guest. During a live migration, two QEMU processes share them.
pub struct Machine {
    image: Image,
    dir: TempDir,
    init: Init,
    memory_mib: u32,
    cpus: u32,
    /// The serial numbers of the scratch disks.
    disks: Vec<String>,
}

impl Machine {
    /// Creates a machine with two CPUs, 256 MiB of memory (1 GiB with systemd) and a new root disk.
    pub fn new(init: Init) -> Result<Machine> {
        require_qemu()?;
        Machine::from_image(Image::cached()?, init)
    }

    /// Like [`Machine::new`] with systemd, but from an image that also has OpenZFS.
    pub fn with_zfs() -> Result<Machine> {
        require_qemu()?;
        Machine::from_image(Image::cached_with_zfs()?, Init::Systemd)
    }

    fn from_image(image: Image, init: Init) -> Result<Machine> {
        let dir = tempfile::Builder::new().prefix("blockd-guest-").tempdir()?;
        image.write_initrd(dir.path())?;
        let mut overlay = Command::new("qemu-img");
        overlay.words("create -q -f qcow2 -F raw -b").arg(image.root()).arg(dir.path().join("root")).run()?;
        let memory_mib = if init == Init::Systemd { 1024 } else { 256 };
        Machine { image, dir, init, memory_mib, cpus: 2, disks: Vec::new() }
            .scratch_disk("upload", UPLOAD_DISK_BYTES)
    }

    /// Sets the size of the memory.
    #[must_use]
    pub fn memory_mib(self, memory_mib: u32) -> Machine {
        Machine { memory_mib, ..self }
    }

    /// Sets the number of CPUs, which is 2 by default.
    #[must_use]
    pub fn cpus(self, cpus: u32) -> Machine {
        Machine { cpus, ..self }
    }

    /// Adds an empty virtio disk, which [`Vm::disk`] finds by its `serial` of at most 20 characters.
    pub fn scratch_disk(mut self, serial: &str, bytes: u64) -> Result<Machine> {
        File::create(self.dir.path().join(format!("{serial}.raw")))?.set_len(bytes)?;
        self.disks.push(serial.into());
        Ok(self)
    }

    /// Boots the guest, with further `arguments` for QEMU, and waits until it accepts commands.
    pub fn boot(&self, arguments: &[String]) -> Result<Vm<'_>> {
        let mut vm = self.start(arguments)?;
        vm.monitor.execute("cont", &json!({}))?;
        vm.wait_for_boot()?;
        Ok(vm)
    }

    /// Starts a QEMU, with further `arguments`, that can be the target of [`Vm::migrate`].
    pub fn await_migration(&self, arguments: &[String]) -> Result<Vm<'_>> {
        let mut vm = self.start(&[arguments, &["-incoming".into(), "defer".into()]].concat())?;
        vm.monitor.execute("migrate-incoming", &json!({"uri": vm.migration_uri()}))?;
        Ok(vm)
    }

    /// Starts QEMU with its CPUs stopped, so that no output on the serial port is missed.
    fn start(&self, arguments: &[String]) -> Result<Vm<'_>> {
        let dir = tempfile::tempdir_in(self.dir.path())?.keep();
        let next = if self.init == Init::Systemd { "/lib/systemd/systemd" } else { "/run/agent/agent" };
        // `Process` does not read the output of a running program, and QEMU must never block on it.
        let mut qemu = Command::new("sh");
        qemu.current_dir(&dir).stdin(Stdio::null()).args(["-c", r#"exec "$0" "$@" 2> stderr"#, QEMU]);
        qemu.words("-S -nodefaults -display none -accel tcg,thread=multi");
        // On later models, Linux copies memory with `rep movsb`, which QEMU emulates about ten times more slowly.
        qemu.words(&format!("-cpu Westmere,+rdrand -smp {}", self.cpus));
        // A vhost-user server needs shared memory.
        qemu.words(&format!("-object memory-backend-memfd,id=mem,size={}M,share=on", self.memory_mib));
        qemu.words("-machine q35,memory-backend=mem -initrd ../initrd -kernel").arg(self.image.kernel());
        qemu.arg("-append").arg(format!("console=ttyS0 quiet {KERNEL_OPTIONS} next={next}"));
        qemu.words("-serial file:console -serial unix:agent,server=on,wait=off");
        qemu.words("-qmp unix:qmp,server=on,wait=off");
        let scratch = self.disks.iter().map(|serial| (serial.as_str(), format!("{serial}.raw,format=raw")));
        for (serial, file) in [("root", "root,format=qcow2".into())].into_iter().chain(scratch) {
            qemu.words(&format!("-drive if=none,id={serial},file=../{file},cache=unsafe,discard=unmap"));
            qemu.words(&format!("-device virtio-blk-pci,drive={serial},serial={serial}"));
        }
        let mut process = qemu.args(arguments).start()?;
        let monitor = Monitor::connect(&dir.join("qmp"), &mut process).with_context(|| logs(&dir))?;
        let agent = UnixStream::connect(dir.join("agent"))?;
        agent.set_read_timeout(Some(Duration::from_secs(TIMEOUT_SECS)))?;
        Ok(Vm { machine: self, process, monitor, agent: BufReader::new(agent), dir })
    }
}

/// Installs QEMU if it is missing, and fails if it is too old.
fn require_qemu() -> Result<()> {
    const REMEDY: &str = "On Debian 12, add the source \"deb http://deb.debian.org/debian bookworm-backports \
        main\", and run `apt-get update && apt-get install -t bookworm-backports qemu-system-x86 qemu-utils`";
    let programs = [QEMU, "qemu-img", "cpio"];
    if let Some(packages) = prerequisites::missing_packages(&programs) {
        if is_debian_12() {
            // Debian 12's own QEMU must not be installed, because it would replace a newer qemu-utils.
            let installed = install_from_backports(&packages);
            installed.with_context(|| format!("cannot install QEMU {MIN_QEMU_VERSION}. {REMEDY}"))?;
        }
        prerequisites::require(&programs)?;
    }
    let banner = Command::new(QEMU).arg("--version").run()?;
    let version = banner.split_whitespace().nth(3).unwrap_or_default();
    let major = version.split('.').next().and_then(|major| major.parse().ok());
    ensure!(major >= Some(MIN_QEMU_VERSION), "QEMU {version} is older than {MIN_QEMU_VERSION}. {REMEDY}");
    Ok(())
}

/// Installs the program `rbd` and QEMU's driver for Ceph, unless they are present.
pub fn require_ceph_clients() -> Result<()> {
    require_qemu()?;
    let driver = format!("/usr/lib/{}-linux-gnu/qemu/block-rbd.so", std::env::consts::ARCH);
    if Path::new(&driver).exists() && prerequisites::missing_packages(&["rbd"]).is_none() {
        return Ok(());
    }

    // The driver must have the same version as QEMU.
    let packages = "ceph-common qemu-block-extra";
    if is_debian_12() { install_from_backports(packages) } else { prerequisites::apt_install(packages) }
}

fn is_debian_12() -> bool {
    fs::read_to_string("/etc/debian_version").is_ok_and(|release| release.starts_with("12."))
}

/// Installs `packages` from Debian 12's backports, and adds that source first if the machine lacks it.
fn install_from_backports(packages: &str) -> Result<()> {
    const SOURCE_FILE: &str = "/etc/apt/sources.list.d/bookworm-backports.list";
    if hosts::mirror("Debian Backports")?.is_none() {
        let mirror = hosts::mirror("Debian")?.context("apt knows no mirror of Debian")?;
        eprintln!("Adding bookworm-backports to {SOURCE_FILE}");
        fs::write(SOURCE_FILE, format!("deb {mirror} bookworm-backports main\n"))?;
    }
    prerequisites::apt_install(&format!("-t bookworm-backports {packages}"))
}

/// Returns QEMU's messages and the end of the guest's console.
fn logs(dir: &Path) -> String {
    let tail = |name: &str| e2e::files::tail(&dir.join(name), CONSOLE_TAIL_LINES);
    format!("--- QEMU ---\n{}\n--- end of the console ---\n{}\n---", tail("stderr"), tail("console"))
}

/// The result of a script in the guest. The outputs lack their final newlines.
pub struct Reply {
    /// The exit status.
    pub status: u8,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exit status {}\n{}\n{}", self.status, self.stdout, self.stderr)
    }
}

/// One QEMU process. It is killed when dropped.
pub struct Vm<'machine> {
    machine: &'machine Machine,
    process: Process,
    /// QEMU's monitor.
    pub monitor: Monitor,
    /// The serial port on which `scripts/agent.sh` listens.
    agent: BufReader<UnixStream>,
    /// The directory of this process's sockets and logs.
    dir: PathBuf,
}

impl Vm<'_> {
    /// Runs a script as root with `bash -e -o pipefail`, and returns its result, successful or not. Processes that
    /// the script starts in the background keep running.
    pub fn run(&mut self, script: &str) -> Result<Reply> {
        self.send(script)?;
        let mut field = || self.receive().with_context(|| format!("no reply to `{script}`"));
        Ok(Reply { status: field()?.parse()?, stdout: field()?, stderr: field()? })
    }

    /// Like [`Vm::run`], but returns the standard output, and fails unless the script succeeds.
    pub fn sh(&mut self, script: &str) -> Result<String> {
        let reply = self.run(script)?;
        ensure!(reply.status == 0, "`{script}` ended in the guest with {reply}\n{}", self.logs());
        Ok(reply.stdout)
    }

    /// Returns the path in the guest of the virtio disk with this serial number, such as `/dev/vdc`.
    pub fn disk(&mut self, serial: &str) -> Result<String> {
        let found = self.sh(&format!("cd /sys/block; grep -Flx '{serial}' vd*/serial"))?;
        Ok(format!("/dev/{}", found.trim_end_matches("/serial")))
    }

    /// Copies a file of at most 1 GiB, with its permissions, to the guest's `/root`. Returns its path there.
    pub fn upload(&mut self, file: &Path) -> Result<String> {
        let name = file.file_name().with_context(|| format!("{} is not a file", file.display()))?;
        let mut source = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
        let mode = std::os::unix::fs::MetadataExt::mode(&source.metadata()?) & 0o777;
        let mut disk = File::options().write(true).open(self.machine.dir.path().join("upload.raw"))?;
        let bytes = std::io::copy(&mut source, &mut disk)?;
        ensure!(bytes <= UPLOAD_DISK_BYTES, "{} is too large to upload", file.display());
        let device = self.disk("upload")?;
        let path = format!("/root/{}", name.display());
        // Direct I/O bypasses what the guest has cached of an earlier upload.
        let read = format!("dd if={device} of='{path}' iflag=direct bs=1M count={}", bytes.div_ceil(1 << 20));
        self.sh(&format!("{read}; truncate -s {bytes} '{path}'; chmod {mode:o} '{path}'"))?;
        Ok(path)
    }

    /// Reboots a guest with [`Init::Systemd`] cleanly, and waits until it accepts commands again.
    pub fn reboot(&mut self) -> Result<()> {
        ensure!(self.machine.init == Init::Systemd, "only a guest with systemd can reboot");
        self.send("systemctl reboot")?;
        self.wait_for_boot()
    }

    /// Returns QEMU's messages and the end of the guest's console.
    pub fn logs(&self) -> String {
        logs(&self.dir)
    }

    /// Migrates the guest to `target`, and lets it continue there. Returns the downtime in milliseconds.
    pub fn migrate(&mut self, target: &mut Vm) -> Result<u64> {
        self.start_migration(target, 1 << 30)?;
        let sent = self.wait_for_migration("completed").with_context(|| target.logs())?;
        target.wait_for_migration("completed")?;
        target.monitor.execute("cont", &json!({}))?;
        sent["downtime"].as_u64().context("QEMU reports no downtime")
    }

    /// Starts a slow migration to `target`, and cancels it after a part of the memory has been transferred.
    pub fn migrate_and_cancel(&mut self, target: &Vm) -> Result<()> {
        self.start_migration(target, 2 << 20)?;
        wait_until("the migration to transfer memory", TIMEOUT_SECS, || {
            let migration = self.monitor.execute("query-migrate", &json!({}))?;
            ensure!(migration["status"] != "failed", "{migration}\n{}", self.logs());
            Ok(migration["ram"]["transferred"].as_u64() > Some(2 << 20))
        })?;
        self.monitor.execute("migrate_cancel", &json!({}))?;
        self.wait_for_migration("cancelled").map(drop)
    }

    /// Ends QEMU in an orderly way, without shutting down the guest.
    pub fn quit(mut self) -> Result<()> {
        self.process.signal(rustix::process::Signal::TERM)?;
        wait_until("QEMU to exit", TIMEOUT_SECS, || Ok(!self.process.is_running()?))
    }

    fn migration_uri(&self) -> String {
        format!("unix:{}", self.dir.join("incoming").display())
    }

    fn start_migration(&mut self, target: &Vm, bytes_per_second: u64) -> Result<()> {
        self.monitor.execute("migrate-set-parameters", &json!({"max-bandwidth": bytes_per_second}))?;
        self.monitor.execute("migrate", &json!({"uri": target.migration_uri()})).map(drop)
    }

    fn wait_for_migration(&mut self, expected: &str) -> Result<Value> {
        let mut migration = Value::Null;
        let ended = wait_until("the migration to end", TIMEOUT_SECS, || {
            migration = self.monitor.execute("query-migrate", &json!({}))?;
            Ok(matches!(migration["status"].as_str(), Some("completed" | "cancelled" | "failed")))
        });
        ended.with_context(|| self.logs())?;
        ensure!(migration["status"] == expected, "expected {expected}: {migration}\n{}", self.logs());
        Ok(migration)
    }

    fn wait_for_boot(&mut self) -> Result<()> {
        // Before a reboot, the agent may have sent all or a part of a reply.
        while !self.receive().context("the guest did not boot")?.ends_with("booted") {}
        Ok(())
    }

    fn send(&mut self, script: &str) -> Result<()> {
        self.agent.get_mut().write_all(format!("{script}\0").as_bytes()).with_context(|| self.logs())
    }

    fn receive(&mut self) -> Result<String> {
        let mut field = Vec::new();
        self.agent.read_until(0, &mut field).with_context(|| self.logs())?;
        ensure!(field.pop() == Some(0), "QEMU has exited\n{}", self.logs());
        Ok(String::from_utf8_lossy(&field).into_owned())
    }
}
