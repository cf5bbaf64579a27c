//! Four hosts in the sandbox, installed with `cluster init` and `cluster join`. Three of them have a voter.
//!
//! All disks are in memory, so that the machine's own disk cannot add a second fault. Nothing is ever stopped or
//! unmounted, because that could hang on a fault. The kernel removes everything when the test's process exits.

use crate::faults::power_loss::powercut_fs::{Disk, NEEDS};
use crate::site::guest::Exports;
use anyhow::{Context, Result, ensure};
use e2e::clock::Clock;
use e2e::namespaces::{self, Switch, command_on};
use e2e::{Host, Json, Run, eventually, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The hosts' numbers. Host 1 is named `n1`.
pub const HOSTS: [u32; 4] = [1, 2, 3, 4];
pub const CONTROL: Switch = Switch(0);
pub const STORAGE: Switch = Switch(1);
/// Outlasts the time for which a session avoids a drive that was slow three times.
pub const TIMEOUT_SECS: u64 = 300;

const DAEMONS: [&str; 2] = ["metad", "blockd"];
const DRIVE_BYTES: u64 = 4 << 30;
/// `WatchdogSec` and `RestartPreventExitStatus` of the daemons' units.
const WATCHDOG: Duration = Duration::from_secs(30);
const FINAL_EXIT_CODE: i32 = 78;

/// The part of a host that a test breaks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Drive,
    SystemDisk,
    /// The port for the nodes' data.
    StoragePort,
    /// The port for the metads, the commands and the alerts.
    ControlPort,
    /// The port of a host in a cluster without a storage network.
    OnlyPort,
    Clock,
    Cpu,
}

pub struct Hosts {
    machine: Host,
    /// Each host's drive or system disk, if that is the part to break.
    pub disks: BTreeMap<u32, Mutex<Disk>>,
    /// The same for its clock.
    pub clocks: BTreeMap<u32, Clock>,
}

/// Returns the path of a file in a host's root directory.
pub fn path(host: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/run/n{host}/{name}"))
}

impl Exports for Hosts {
    fn uri(&self, node: &str, volume: &str) -> String {
        format!("nbd+unix:///{volume}?socket=/run/{node}/run/blockd/nbd.sock")
    }
}

impl Hosts {
    /// Starts a cluster in which `part` can break on any host. The daemons log to the working directory.
    pub fn start(machine: &Host, part: Part) -> Result<&'static Hosts> {
        namespaces::create_nodes(HOSTS.len().try_into()?, &[CONTROL, STORAGE])?;
        let mut hosts = Hosts { machine: machine.clone(), disks: BTreeMap::new(), clocks: BTreeMap::new() };
        for host in HOSTS {
            for switch in [CONTROL, STORAGE] {
                // Otherwise the switch would see packets of 64 KiB instead of those that a cable carries.
                command_on(host)
                    .words(&format!("ip link set {} gso_max_segs 1", switch.interface()))
                    .run()?;
            }
            hosts.add_disk(host, "var", "512m", part == Part::SystemDisk)?;
            hosts.add_disk(host, "data", "8g", part == Part::Drive)?;
            let mut programs = machine.clone();
            if part == Part::Clock {
                hosts.clocks.insert(host, Clock::install(&mut programs)?);
            }
            for daemon in DAEMONS {
                let program = programs.command(daemon);
                std::thread::spawn(move || {
                    if let Err(error) = supervise(host, daemon, &program) {
                        eprintln!("{daemon} on n{host} is no longer restarted: {error:#}");
                    }
                });
            }
        }
        let hosts: &'static Hosts = Box::leak(Box::new(hosts));
        let storage = if part == Part::OnlyPort { CONTROL } else { STORAGE };
        HOSTS.into_iter().try_for_each(|host| hosts.install(host, storage))?;
        Ok(hosts)
    }

    /// Makes the directory `name` a link to a new file system, which is mounted at `NAME.disk`.
    fn add_disk(&mut self, host: u32, name: &str, size: &str, can_break: bool) -> Result<()> {
        let mut dir = path(host, &format!("{name}.disk"));
        std::fs::create_dir_all(&dir)?;
        Command::new("mount").words(&format!("-t tmpfs -o size={size},mode=755 tmpfs")).arg(&dir).run()?;
        if can_break {
            let disk = Disk::mount(&self.machine.bin_dir().join("powercut-fs"), dir, 0)?.context(NEEDS)?;
            dir = disk.at();
            self.disks.insert(host, Mutex::new(disk));
        }
        Ok(std::os::unix::fs::symlink(dir, path(host, name))?)
    }

    fn install(&self, host: u32, storage: Switch) -> Result<()> {
        let mut command = self.blockctl(host);
        if host == HOSTS[0] {
            command.words("cluster init");
        } else {
            command.words("cluster join").arg(self.json(HOSTS[0], "host add")?.string("token")?);
        }
        command.words(&format!("--no-systemd --host-name n{host} --root")).arg(path(host, ""));
        command
            .args(["--address", &CONTROL.address(host), "--storage-address", &storage.address(host)])
            .run()?;
        File::create_new(path(host, "data/drive"))?.set_len(DRIVE_BYTES)?;
        // The disks of these hosts are in memory.
        self.add_drive(host, "--force=test")
    }

    pub fn add_drive(&self, host: u32, options: &str) -> Result<()> {
        let mut command = self.command(host, "drive add --socket");
        command
            .args([path(host, "run/blockd/admin.sock"), path(host, "data/drive")])
            .words(options)
            .run()
            .map(drop)
    }

    fn blockctl(&self, host: u32) -> Command {
        let mut command = command_on(host);
        command
            .words("timeout --foreground --verbose --signal=KILL 120")
            .arg(self.machine.bin_dir().join("blockctl"));
        command.words("--format json --yes").stdin(Stdio::null());
        command
    }

    /// Returns a `blockctl` command that runs on `host`, and therefore reaches the cluster through that host's metad.
    pub fn command(&self, host: u32, args: &str) -> Command {
        let mut command = self.blockctl(host);
        command.arg("--endpoint").arg(path(host, "run/metad/admin.sock")).words(args);
        command
    }

    pub fn json(&self, host: u32, args: &str) -> Result<Value> {
        self.command(host, args).outcome()?.success()?.json()
    }

    /// Waits until the cluster is healthy, and returns its status.
    pub fn wait_until_healthy(&self) -> Result<Value> {
        eventually(TIMEOUT_SECS, || {
            let status = self.json(HOSTS[0], "status")?;
            ensure!(status["health"] == "HEALTH_OK", "the cluster is not healthy: {:#}", status["problems"]);
            Ok(status)
        })
    }
}

fn log_name(host: u32, daemon: &str) -> String {
    format!("n{host}-{daemon}.log")
}

/// Fails if a daemon has panicked, which its restart would hide.
pub fn check_logs() -> Result<()> {
    for log in HOSTS.into_iter().flat_map(|host| DAEMONS.map(|daemon| log_name(host, daemon))) {
        ensure!(!std::fs::read_to_string(&log)?.contains("panicked"), "a daemon has panicked; see {log}");
    }
    Ok(())
}

/// Runs a daemon as its systemd unit does: once it is configured, with a watchdog, and again after each exit.
fn supervise(host: u32, daemon: &str, program: &Command) -> Result<()> {
    let config = path(host, &format!("etc/blockd/{daemon}.toml"));
    let socket = path(host, &format!("{daemon}.notify"));
    let notifications = UnixDatagram::bind(&socket)?;
    notifications.set_read_timeout(Some(Duration::from_millis(200)))?;
    let log = File::create(log_name(host, daemon))?;
    let mut command = command_on(host);
    command.arg(program.get_program()).arg("--config").arg(&config);
    // A proxy from this machine's environment would receive the alerts.
    command.env_clear().envs(std::env::var_os("PATH").map(|value| ("PATH", value)));
    command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string());
    command.env("BLOCKD_SUPERVISED", "1").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    wait_until("its configuration", TIMEOUT_SECS, || Ok(config.exists()))?;
    loop {
        let mut process = command.start_uncaptured()?;
        let mut notified = None;
        while process.is_running()? {
            if notifications.recv(&mut [0; 256]).is_ok() {
                notified = Some(Instant::now());
            } else if notified.take_if(|at: &mut Instant| at.elapsed() > WATCHDOG).is_some() {
                println!("The watchdog kills {daemon} on n{host}");
                process.signal(Signal::KILL)?;
            }
        }
        let outcome = process.wait()?;
        ensure!(outcome.status.code() != Some(FINAL_EXIT_CODE), "{outcome}");
        std::thread::sleep(Duration::from_secs(1));
    }
}
