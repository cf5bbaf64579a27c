//! One container that boots like a machine.

use crate::power::VolatileDisk;
use crate::{Lab, Release, cache};
use anyhow::{Context, Result, ensure};
use e2e::files::LoopDevice;
use e2e::{Process, Run, eventually, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The size of a drive in bytes. Its file is sparse.
const DRIVE_SIZE: u64 = 2 << 30;
/// The size of the sparse disk for `/var/lib` in bytes.
const STATE_DISK_SIZE: u64 = 4 << 30;
const BOOT_TIMEOUT_SECS: u64 = 180;
/// For how long before a power cut the disks complete no flush. Otherwise a cut would often find nothing to lose.
const LAST_FLUSH_DELAY: Duration = Duration::from_millis(500);

/// Stands in for a network manager. Like one, it takes the link down when the host shuts down.
const NETWORK_UNIT: &str = "[Unit]
Before=network.target network-online.target
Wants=network.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add ADDRESS/24 dev host0
ExecStart=ip link set host0 up
ExecStop=ip link set host0 down

[Install]
WantedBy=multi-user.target
";

/// The disks that a power cut affects.
struct VolatileDisks {
    drive: VolatileDisk,
    /// Holds `/var/lib` on ext4, and so the state of all daemons.
    state: VolatileDisk,
}

/// A Debian host. Its files survive [`Host::kill`] and [`Host::boot`].
pub struct Host<'lab> {
    lab: &'lab Lab,
    number: u8,
    drives: Vec<LoopDevice>,
    volatile: Option<VolatileDisks>,
    boots: u32,
    /// The options of systemd-nspawn for the shared directories.
    shares: Vec<String>,
    nspawn: Option<Process>,
    /// The id of the host's systemd in the lab's process namespace.
    init: String,
}

impl<'lab> Host<'lab> {
    pub(crate) fn new(lab: &'lab Lab, number: u8, release: Release) -> Result<Host<'lab>> {
        let host = Host {
            lab,
            number,
            drives: Vec::new(),
            volatile: None,
            boots: 0,
            shares: Vec::new(),
            nspawn: None,
            init: String::new(),
        };
        fs::create_dir(host.dir())?;
        let script = r#"
            cd "$1"
            mkdir changes work root
            mount -t overlay overlay -o "lowerdir=$2,upperdir=$1/changes,workdir=$1/work" root
            echo "$3" > root/etc/hostname
            printf '127.0.0.1 localhost\n' > root/etc/hosts
            for n in $(seq 20); do printf '10.77.0.%d node%02d\n' "$n" "$n"; done >> root/etc/hosts
            : > root/etc/resolv.conf
            systemd-id128 new > root/etc/machine-id
            install -D -m 600 ../key.pub root/root/.ssh/authorized_keys
            printf %s "$4" > root/etc/systemd/system/lab-network.service
            ln -s ../lab-network.service root/etc/systemd/system/multi-user.target.wants/
            rm -f root/etc/systemd/system/timers.target.wants/*"#;
        let mut prepare = lab.command("sh");
        prepare.args(["-ec", script, "sh"]).arg(host.dir()).arg(cache::root_file_system(release)?);
        prepare.arg(host.name()).arg(NETWORK_UNIT.replace("ADDRESS", &host.address())).run()?;
        Ok(host)
    }

    /// Returns the host name, which all hosts up to `node20` can resolve.
    pub fn name(&self) -> String {
        format!("node{:02}", self.number)
    }

    /// Returns the IPv4 address.
    pub fn address(&self) -> String {
        format!("10.77.0.{}", self.number)
    }

    fn dir(&self) -> PathBuf {
        self.lab.path(self.name())
    }

    /// Creates an empty drive of 2 GiB, which the host has from its next boot on, and returns the device's path.
    /// `serial` names the backing file, which blockctl reports as the serial number of a loop device.
    pub fn add_drive(&mut self, serial: &str) -> Result<String> {
        let file = self.dir().join(serial);
        File::create_new(&file)?.set_len(DRIVE_SIZE)?;
        let drive = LoopDevice::new(&file, "")?;
        let path = drive.path.clone();
        self.drives.push(drive);
        Ok(path)
    }

    /// Like [`Host::add_drive`], but the drive can have bad sectors, and [`Host::cut_power`] loses its unflushed writes.
    /// `/var/lib` moves to a second such disk. Call this once, before the first boot. `seed` selects the lost pages.
    pub fn add_volatile_disks(&mut self, serial: &str, seed: u64) -> Result<()> {
        ensure!(self.boots == 0 && self.volatile.is_none(), "{} has booted or has such disks", self.name());
        let drive = VolatileDisk::new(&self.dir().join("drive"), serial, DRIVE_SIZE, seed)?;
        let state = VolatileDisk::new(&self.dir().join("state"), "var-lib", STATE_DISK_SIZE, !seed)?;

        let mut format = self.lab.command("mke2fs");
        format.words("-q -t ext4 -b 4096 -E lazy_journal_init -d").arg(self.dir().join("root/var/lib"));
        format.arg(&state.device.path).run()?;
        self.volatile = Some(VolatileDisks { drive, state });
        Ok(())
    }

    fn volatile_disks(&mut self) -> Result<&mut VolatileDisks> {
        self.volatile.as_mut().context("the host has no volatile disks")
    }

    /// Returns the files with the contents of the volatile drive and of the disk for `/var/lib`, or fails without those.
    pub fn volatile_files(&self) -> Result<[&Path; 2]> {
        let disks = self.volatile.as_ref().context("the host has no volatile disks")?;
        Ok([&disks.drive.file, &disks.state.file])
    }

    /// Makes the sectors at these byte offsets of the volatile drive fail reads with `EIO`, until they are rewritten.
    pub fn add_bad_sectors(&mut self, offsets: &[u64]) -> Result<()> {
        let offsets = Vec::from_iter(offsets.iter().map(u64::to_string)).join(" ");
        self.volatile_disks()?.drive.file_system.inject(&format!("bad-sectors {offsets}"))
    }

    /// Mounts a directory of this machine at `mount_point` from the next boot on, like a network file system.
    pub fn share(&mut self, dir: &Path, mount_point: &str) {
        self.shares.push(format!("--bind={}:{mount_point}", dir.display()));
    }

    /// Returns the paths of the drives.
    pub fn drives(&self) -> Vec<&str> {
        let volatile = self.volatile.iter().map(|disks| &disks.drive.device);
        volatile.chain(&self.drives).map(|drive| drive.path.as_str()).collect()
    }

    /// Boots the host and waits until systemd has finished starting its units.
    pub fn boot(&mut self) -> Result<()> {
        self.switch_on()?;
        self.wait_until_booted()
    }

    /// Begins to boot the host. It accepts commands after [`Host::wait_until_booted`].
    pub fn switch_on(&mut self) -> Result<()> {
        ensure!(self.nspawn.is_none(), "{} is already running", self.name());
        // systemd-nspawn manages the cgroup in which it is started, so each host needs its own.
        let script = r#"
            cgroup=$1 dir=$2 state_disk=$3; shift 3
            [ -z "$state_disk" ] || mount "$state_disk" "$dir/root/var/lib"
            [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -delete
            mkdir -p "$cgroup"
            echo 0 > "$cgroup/cgroup.procs"
            exec systemd-nspawn "$@" >> "$dir/console" 2>&1"#;
        // With its own mount namespace, the host takes the file system of its state with it when it stops.
        let mut nspawn = self.lab.command("unshare");
        nspawn.args(["--mount", "sh", "-ec", script, "sh", &self.cgroup()]).arg(self.dir());
        nspawn.arg(self.volatile.as_ref().map_or("", |disks| &disks.state.device.path));
        nspawn.words("--boot --register=no --keep-unit --link-journal=no --resolv-conf=off --timezone=off");
        nspawn.words("--capability=CAP_IPC_LOCK --network-bridge=lab --machine").arg(self.name());
        // nfs-ganesha resolves its file handles with this call.
        nspawn.arg("--system-call-filter=open_by_handle_at");
        nspawn.arg("--directory").arg(self.dir().join("root"));
        nspawn.args(self.drives().iter().map(|drive| format!("--bind={drive}")));
        nspawn.args(&self.shares);

        self.boots += 1;
        if self.volatile.is_some() {
            // A new boot ID tells blockd that the machine was off. On Debian 12, a service with its own /proc does not
            // see the ID that systemd-nspawn has made up.
            nspawn.arg(format!("systemd.setenv=BLOCKD_TEST_BOOT_ID={:016x}{:016x}", self.number, self.boots));
        }
        self.nspawn = Some(nspawn.start()?);
        Ok(())
    }

    /// Waits until systemd has finished starting its units.
    pub fn wait_until_booted(&mut self) -> Result<()> {
        let booted = eventually(BOOT_TIMEOUT_SECS, || {
            let procs = format!("{}/payload/init.scope/cgroup.procs", self.cgroup());
            let procs = self.lab.command("cat").arg(procs).run()?;
            self.init = procs.lines().next().context("systemd has not started")?.to_owned();
            // Some units cannot work in a container, which leaves the system degraded.
            self.sh("systemctl is-system-running --wait | grep -E 'running|degraded'")
        });
        booted.map(drop).with_context(|| format!("{} did not boot:\n{}", self.name(), self.console()))
    }

    fn cgroup(&self) -> String {
        format!("/sys/fs/cgroup/{}/{}", self.lab.cgroup(), self.name())
    }

    /// Returns what systemd has printed to the console, over all boots.
    pub fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir().join("console")).unwrap_or_default()).into_owned()
    }

    /// Kills all processes of the host at once. Unlike a power failure, this loses no cached writes.
    pub fn kill(&mut self) -> Result<()> {
        let kill = format!("echo 1 > {}/payload/cgroup.kill", self.cgroup());
        self.lab.command("sh").args(["-ec", &kill]).run()?;
        self.wait_until_off()
    }

    /// Cuts the power of a host with [volatile disks](Host::add_volatile_disks), which can then boot again. The host
    /// falls silent and closes no connection. Returns the number of pages that its drive and its state have lost or torn.
    pub fn cut_power(&mut self) -> Result<[u64; 2]> {
        let disks = self.volatile_disks()?;
        disks.drive.file_system.hold()?;
        disks.state.file_system.hold()?;
        std::thread::sleep(LAST_FLUSH_DELAY);

        // No process may see its disks fail, and no peer may see the connections close.
        let silence =
            format!("echo 1 > {}/payload/cgroup.freeze; ip link set vb-{} down", self.cgroup(), self.name());
        self.lab.command("sh").args(["-ec", &silence]).run()?;
        let disks = self.volatile_disks()?;
        let damaged_pages = [disks.drive.cut_power()?, disks.state.cut_power()?];
        self.kill()?;

        let disks = self.volatile_disks()?;
        disks.drive.restore_power()?;
        disks.state.restore_power()?;
        Ok(damaged_pages)
    }

    /// Shuts the host down in an orderly way.
    pub fn shut_down(&mut self) -> Result<()> {
        // The shutdown may end this command before it returns.
        self.shell("systemctl poweroff").outcome()?;
        self.wait_until_off()
    }

    /// Waits until the host has stopped. A host that reboots stops too, and needs [`Host::boot`].
    pub fn wait_until_off(&mut self) -> Result<()> {
        let mut nspawn = self.nspawn.take().context("the host is not running")?;
        wait_until("the host to stop", BOOT_TIMEOUT_SECS, || Ok(!nspawn.is_running()?))
    }

    /// Returns a command that runs a shell script as root on the host. The script ends at its first failure.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.lab.command("nsenter");
        command.words(&format!("--target {} --mount --uts --ipc --net --pid --root --wd", self.init));
        command.words("env -i HOME=/root PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive");
        command.args(["sh", "-ec", script]);
        command
    }

    /// Runs a shell script and returns its output without surrounding whitespace.
    pub fn sh(&self, script: &str) -> Result<String> {
        Ok(self.shell(script).run().with_context(|| format!("on {}", self.name()))?.trim().to_owned())
    }

    /// Runs `blockctl` and returns its JSON output.
    pub fn blockctl(&self, args: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.sh(&format!("blockctl --format json {args}"))?)?)
    }

    /// Copies a file of this machine to `destination`, a path on the running host.
    pub fn upload(&self, file: &Path, destination: &str) -> Result<()> {
        let file = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
        self.shell(&format!("cat > {destination}")).stdin(file).run().map(drop)
    }

    /// Installs a package with apt.
    pub fn install(&self, package: &Path) -> Result<()> {
        self.upload(package, "/tmp/package.deb")?;
        self.sh("apt-get install -y /tmp/package.deb; rm /tmp/package.deb").map(drop)
    }

    /// Fails unless the package under test is installed, and metad, blockd and the backup daemon run its files.
    pub fn check_upgraded(&self) -> Result<()> {
        self.check_runs(&crate::package()?)
    }

    /// Like [`Host::check_upgraded`], for another file of the package `blockd`.
    pub fn check_runs(&self, package: &Path) -> Result<()> {
        let version = Command::new("dpkg-deb").arg("--field").arg(package).arg("Version").run()?;
        self.sh(&format!("[ $(dpkg-query -W -f '${{Version}}' blockd) = {} ]", version.trim()))
            .with_context(|| format!("{} has another package", self.name()))?;
        // dpkg replaces a file even if its contents are the same, so a daemon that was not restarted has another inode.
        for daemon in ["metad", "blockd", "blockd-backup"] {
            let pid = format!("$(systemctl show --value --property MainPID {daemon})");
            self.sh(&format!("[ /proc/{pid}/exe -ef /usr/bin/{daemon} ]"))
                .with_context(|| format!("{daemon} on {} does not run the installed program", self.name()))?;
        }
        Ok(())
    }

    /// Creates the device nodes that a FUSE mapping needs, because a container gets none from the kernel. They last
    /// until the host stops.
    pub fn create_fuse_and_loop_nodes(&self) -> Result<()> {
        // The spare nodes are for loop devices that do not exist yet.
        let script = "[ -e /dev/fuse ] || mknod /dev/fuse c 10 229
            [ -e /dev/loop-control ] || mknod /dev/loop-control c 10 237
            last=$(ls /sys/block | sed -n 's/^loop//p' | sort -n | tail -n 1)
            minors=$(cat /sys/block/loop$last/range)
            for n in $(seq 0 $((last + 16))); do [ -e /dev/loop$n ] || mknod /dev/loop$n b 7 $((n * minors)); done";
        self.sh(script).map(drop)
    }

    /// Returns the end of the logs of blockd, metad and their helper, to explain a failure.
    pub fn logs(&self) -> String {
        let log = self.sh(
            "journalctl --no-pager --lines 40 --output short-precise -u blockd -u metad -u blockd-helper",
        );
        format!("---- {}\n{}\n", self.name(), log.unwrap_or_else(|_| "(not running)".into()))
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if self.nspawn.is_some() {
            let _ = self.kill();
        }
    }
}
