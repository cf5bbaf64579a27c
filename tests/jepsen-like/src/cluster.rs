//! Sets up and controls the cluster's processes: three metads and one blockd per node, each in its node's
//! network namespace.
//!
//! [`e2e::Cluster`] cannot serve here. Its daemons share the loopback interface, so they cannot be partitioned. It also
//! waits until a restarted daemon is ready, which never happens while another fault has taken the quorum away.

use crate::faults::corruption::corrupt;
use crate::faults::network::address;
use crate::faults::schedule::{METADS, Process, TargetState, forgetful, machine};
use crate::options::{Options, skip};
use crate::rng::Rng;
use anyhow::{Result, bail};
use e2e::namespaces::command_on;
use e2e::{Json, Run, eventually, files};
use proto::limits::BLOCK;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The size of each drive, in bytes.
const DRIVE_BYTES: u64 = 512 << 20;
/// The number of replicas of each chunk.
const COPIES: usize = 3;
const DRIVE_FILE: &str = "drive0";
/// The subdirectory of a node that holds its `powercut-fs` file system.
const FORGETFUL: &str = "powercut-fs";
/// Flushes are blocked for this long before a power cut.
const FLUSH_HOLD: Duration = Duration::from_millis(500);
/// The time allowed for a new daemon to become ready.
const READY_TIMEOUT_SECS: u64 = 60;
/// The timeout of a command. It exceeds every wait that the commands themselves perform.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout of status queries on the nemesis's path, which must not delay the schedule.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The stream of random numbers that chooses the numbers of shards.
const SHARDS_STREAM: u64 = 0x5ad;
/// The number of log lines reported when a daemon exits unexpectedly.
const LOG_TAIL_LINES: usize = 6;

impl Process {
    pub fn node(self) -> u32 {
        match self {
            Process::Metad(n) | Process::Blockd(n) => n,
        }
    }
    pub fn name(self) -> String {
        match self {
            Process::Metad(n) => format!("m{n}"),
            Process::Blockd(n) => format!("n{n}"),
        }
    }
    fn program(self) -> &'static str {
        match self {
            Process::Metad(_) => "metad",
            Process::Blockd(_) => "blockd",
        }
    }
}

#[path = "../../powercut-fs/src/client.rs"]
mod disk;
use disk::{Disk, NEEDS};

/// A cloneable handle for running blockctl and locating the nodes' sockets and drives.
#[derive(Clone, Debug)]
pub struct ClusterHandle {
    binaries: PathBuf,
    dir: PathBuf,
    pub nodes: u32,
    /// The nodes whose drives support power cuts.
    forgetful: BTreeSet<u32>,
}

impl ClusterHandle {
    pub fn socket(&self, node: u32) -> PathBuf {
        self.process_dir(Process::Blockd(node)).join("nbd.sock")
    }
    fn process_dir(&self, process: Process) -> PathBuf {
        self.dir.join(process.name())
    }

    fn drive(&self, node: u32) -> PathBuf {
        let dir = self.process_dir(Process::Blockd(node));
        let forgets = dir.join(FORGETFUL);
        if self.forgetful.contains(&node) { forgets.join("d").join(DRIVE_FILE) } else { dir.join(DRIVE_FILE) }
    }

    /// Corrupts guest data on a node's drive, and returns the number of corrupted blocks.
    pub fn corrupt(&self, node: u32, rng: &mut Rng) -> Result<u64> {
        let drive = self.drive(node);
        let mut inspect = limited(self.binaries.join("blockd"), COMMAND_TIMEOUT);
        let info = inspect.words("inspect --force").arg(&drive).outcome()?.success()?.json()?;
        corrupt(&drive, info.uint("superblock/layout/regions/0/data_start")? * BLOCK as u64, rng)
    }

    /// Returns the nodes that hold a replica of a volume's first chunk.
    pub fn holders(&self, volume: &str) -> Result<Vec<u32>> {
        let info = self.ctl(&["volume", "show", volume])?;
        let replicas = info["chunks"][0]["replicas"].as_array().into_iter().flatten();
        let nodes: Vec<u32> = replicas.filter_map(|r| r["node_id"].as_u64()?.try_into().ok()).collect();
        if nodes.is_empty() { bail!("{volume} has no replicas") } else { Ok(nodes) }
    }

    /// Returns a volume's status. Fails unless the volume is healthy and no replica is being added.
    pub fn require_healthy(&self, volume: &str) -> Result<Value> {
        let info = self.ctl(&["volume", "show", volume])?;
        let settled = |chunk: &Value| chunk["replicas"].as_array().is_some_and(|r| r.len() == COPIES);
        if info["state"] != "healthy" || !info["chunks"].as_array().is_some_and(|c| c.iter().all(settled)) {
            bail!("the volume is not fully healthy: {info}");
        }
        Ok(info)
    }

    /// Reads all replicas, and fails unless they are intact and equal. This also triggers the repair of bad
    /// blocks.
    pub fn verify_replicas(&self, volume: &str) -> Result<()> {
        // Require full health before and after, because only in-sync replicas are read.
        self.require_healthy(volume)?;
        self.ctl(&["volume", "verify", volume, "--timeout", "20"])?;
        self.require_healthy(volume).map(drop)
    }

    /// Counts the bad block messages in a node's log. The log suppresses repeats, so this is a lower bound.
    pub fn bad_blocks(&self, node: u32) -> u64 {
        let log = std::fs::read(self.process_dir(Process::Blockd(node)).join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).lines().filter(|l| l.contains("bad block")).count() as u64
    }

    /// Runs blockctl and returns its JSON output. An error includes blockctl's output.
    pub fn ctl(&self, args: &[&str]) -> Result<Value> {
        self.ctl_within(args, COMMAND_TIMEOUT)
    }

    fn ctl_within(&self, args: &[&str], timeout: Duration) -> Result<Value> {
        self.command(args, timeout).outcome()?.success()?.json()
    }

    pub fn command(&self, args: &[&str], timeout: Duration) -> Command {
        // Like an administrator's machine, this process is outside the nodes' namespaces and connects over TLS.
        let mut c = limited(self.binaries.join("blockctl"), timeout);
        c.args(["--yes", "--format", "json", "--config"])
            .arg(self.dir.join("admin/blockctl.toml"))
            .args(args);
        c
    }

    /// Runs blockctl through the local socket of metad `n`, as soon as that responds.
    fn ctl_on(&self, n: u32, args: &[&str]) -> Result<Value> {
        let socket = std::path::absolute(self.process_dir(Process::Metad(n)).join("admin.sock"))?;
        let mut blockctl = limited(self.binaries.join("blockctl"), COMMAND_TIMEOUT);
        blockctl.words("--format json --endpoint").arg(&socket).args(args);
        eventually(READY_TIMEOUT_SECS, || blockctl.outcome()?.success())?.json()
    }

    fn token(&self, options: &[&str]) -> Result<String> {
        let response = self.ctl_on(1, &[&["host", "add"], options].concat())?;
        Ok(response.string("token")?.to_owned())
    }
}

/// Returns a command whose program is killed if it exceeds the timeout.
pub fn limited(program: impl AsRef<Path>, timeout: Duration) -> Command {
    let mut command = Command::new("timeout");
    command.words(&format!("--foreground --verbose --signal=KILL {}", timeout.as_secs_f64()));
    command.arg(program.as_ref()).stdin(Stdio::null());
    command
}

/// Mounts a `powercut-fs` file system for each node that supports power cuts. Returns none if FUSE is
/// unavailable.
fn disks(binaries: &Path, dir: &Path, nodes: u32) -> Result<BTreeMap<u32, (Disk, u64)>> {
    let mut disks = BTreeMap::new();
    for n in forgetful(nodes) {
        let folder = dir.join(Process::Blockd(n).name()).join(FORGETFUL);
        let Some(disk) = Disk::mount(&binaries.join("powercut-fs"), folder, n.into())? else { break };
        disks.insert(n, (disk, 1));
    }
    Ok(disks)
}

fn metad(n: u32) -> String {
    format!("{}:7400", address(n))
}

/// The running daemons, which are killed on drop.
pub struct Cluster {
    pub handle: ClusterHandle,
    running: BTreeMap<Process, e2e::Process>,
    stopped: BTreeSet<Process>,
    /// The drives that support power cuts, each with its node's boot count.
    disks: BTreeMap<u32, (Disk, u64)>,
    powered_off: BTreeSet<u32>,
    /// The highest number of shards, and the source of the number for each start of a blockd.
    shards: (u8, Rng),
}

impl Cluster {
    /// Starts the daemons, initializes the cluster and adds one drive per node.
    pub fn new(binaries: &Path, dir: &Path, options: &Options) -> Result<Cluster> {
        let nodes = options.nodes;
        let disks = disks(binaries, dir, nodes)?;
        if disks.is_empty() {
            skip(&format!("power cuts are plain kills: {NEEDS}"));
        }
        let handle = ClusterHandle {
            binaries: binaries.into(),
            dir: dir.into(),
            nodes,
            forgetful: disks.keys().copied().collect(),
        };
        let mut c = Cluster {
            handle,
            running: BTreeMap::new(),
            stopped: BTreeSet::new(),
            disks,
            powered_off: BTreeSet::new(),
            shards: (options.shards, Rng::new(options.seed, SHARDS_STREAM)),
        };
        for n in 1..=METADS {
            let text = format!(
                "id = {n}\nstate_dir = \"state\"\naddress = \"{}\"\nadmin_socket = \"admin.sock\"\n",
                metad(n)
            );
            c.configure(Process::Metad(n), &text)?;
        }
        c.init()?;
        let metads: Vec<String> = (1..=METADS).map(|n| format!("\"{}\"", metad(n))).collect();
        for n in 1..=nodes {
            let text = format!(
                "name = \"n{n}\"\nstate_dir = \"state\"\ndata_address = \"{}:7420\"\n\
                 nbd_socket = \"nbd.sock\"\nadmin_socket = \"admin.sock\"\nmetad = [{}]\n",
                address(n),
                metads.join(", ")
            );
            let state = c.handle.process_dir(Process::Blockd(n)).join("state");
            std::fs::create_dir_all(&state)?;
            std::fs::write(state.join("join-token"), c.handle.token(&["--storage-only"])?)?;
            c.configure(Process::Blockd(n), &text)?;
            // This waits until the node has joined, so node IDs match the numbers in the node names.
            c.add_drive(n)?;
        }
        Ok(c)
    }

    fn configure(&mut self, process: Process, text: &str) -> Result<()> {
        let dir = self.handle.process_dir(process);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("config.toml"), text)?;
        self.start(process)
    }

    fn start(&mut self, process: Process) -> Result<()> {
        let dir = self.handle.process_dir(process);
        if let Process::Blockd(_) = process {
            let (max, rng) = &mut self.shards;
            files::set_key(&dir.join("config.toml"), "shards", 1 + rng.below((*max).into()))?;
        }
        let log = File::options().create(true).append(true).open(dir.join("log"))?;
        let mut c = command_on(process.node());
        c.arg(self.handle.binaries.join(process.program()))
            .args(["--config", "config.toml"])
            .current_dir(&dir);
        if let Some((_, boots)) = self.disks.get(&process.node()) {
            // blockd detects a power cut by a change of the boot ID.
            c.env("BLOCKD_TEST_BOOT_ID", format!("{boots:032x}"));
        }
        c.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.running.insert(process, c.start_uncaptured()?);
        Ok(())
    }

    /// Initializes the cluster, makes all metads voters, and creates the user for further commands.
    fn init(&self) -> Result<()> {
        let handle = &self.handle;
        handle.ctl_on(1, &["cluster", "init", "--name", "jepsen-like", "--host-name", "n1"])?;
        for n in 2..=METADS {
            handle.ctl_on(n, &["cluster", "join", &handle.token(&[])?, "--host-name", &format!("n{n}")])?;
            handle.ctl_on(1, &["cluster", "promote-server", &n.to_string()])?;
        }
        handle.ctl_on(
            1,
            &["user", "create", "admin", "--output", &handle.dir.join("admin").to_string_lossy()],
        )?;
        // Disable the trash, so that deletions free space immediately.
        handle.ctl(&["config", "set", "trash=0"]).map(drop)
    }

    fn add_drive(&self, n: u32) -> Result<()> {
        let dir = self.handle.process_dir(Process::Blockd(n));
        let drive = self.handle.drive(n);
        File::create_new(&drive)?.set_len(DRIVE_BYTES)?;
        let drive = drive.display().to_string();
        let socket = dir.join("admin.sock").display().to_string();
        eventually(READY_TIMEOUT_SECS, || self.handle.ctl(&["drive", "add", &drive, "--socket", &socket]))?;
        Ok(())
    }

    /// Returns the node whose metad is the leader.
    pub fn leader(&self) -> Option<u32> {
        let status = self.handle.ctl_within(&["status"], STATUS_TIMEOUT).ok()?;
        status["metad"]["leader"].as_u64().and_then(|id| u32::try_from(id).ok()).filter(|id| *id > 0)
    }

    /// Returns whether a power cut is available and safe, which requires all of these volumes to be healthy.
    pub fn may_cut_power(&self, volumes: &[&str]) -> bool {
        let Ok(all) = self.handle.ctl_within(&["volume", "list"], STATUS_TIMEOUT) else { return false };
        let healthy = |name: &&str| {
            let listed = all["volumes"].as_array().into_iter().flatten();
            listed.into_iter().any(|v| v["name"] == **name && v["state"] == "healthy")
        };
        !self.disks.is_empty() && volumes.iter().all(healthy)
    }

    /// Cuts or restores power so that exactly the given nodes are off. Returns the losses of each cut.
    fn power(&mut self, powered_off: &BTreeSet<u32>) -> Result<Vec<[u64; 3]>> {
        let mut lost = Vec::new();
        for (n, (disk, boots)) in &mut self.disks {
            match (self.powered_off.contains(n), powered_off.contains(n)) {
                (false, true) => {
                    // Guests flush often, so hardly any data would be at risk without this pause.
                    disk.hold()?;
                    std::thread::sleep(FLUSH_HOLD);
                    // Freeze the process so that it cannot react to the cut. The caller kills it next.
                    if let Some(child) = self.running.get(&Process::Blockd(*n)) {
                        e2e::send_signal(child.id(), Signal::STOP)?;
                    }
                    lost.push(disk.off()?);
                }
                (true, false) => {
                    disk.on()?;
                    *boots += 1;
                }
                _ => {}
            }
        }
        self.powered_off.clone_from(powered_off);
        Ok(lost)
    }

    /// Kills, stops, resumes and starts processes to match the target state. Returns the unflushed, lost and
    /// torn page counts of each power cut.
    pub fn set(&mut self, target: &TargetState) -> Result<Vec<[u64; 3]>> {
        let lost = self.power(&target.powered_off)?;
        for process in (1..=self.handle.nodes).flat_map(machine) {
            if target.dead.contains(&process) {
                // Dropping the process kills it and waits for its exit.
                self.running.remove(&process);
                self.stopped.remove(&process);
                continue;
            }
            if !self.running.contains_key(&process) {
                self.start(process)?;
            }
            let stop = target.stopped.contains(&process);
            if stop != self.stopped.contains(&process) {
                e2e::send_signal(
                    self.running[&process].id(),
                    if stop { Signal::STOP } else { Signal::CONT },
                )?;
                if stop {
                    self.stopped.insert(process)
                } else {
                    self.stopped.remove(&process)
                };
            }
        }
        Ok(lost)
    }

    /// Restarts the daemons that exited unexpectedly, and returns a description of each.
    pub fn unexpected_exits(&mut self) -> Result<Vec<String>> {
        let mut exits = Vec::new();
        let all: Vec<Process> = self.running.keys().copied().collect();
        for process in all {
            let Some(child) = self.running.get_mut(&process) else { continue };
            if let Some(status) = child.status()? {
                let tail = files::tail(&self.handle.process_dir(process).join("log"), LOG_TAIL_LINES);
                exits.push(format!("{} exited unexpectedly ({status}): {tail}", process.name()));
                self.stopped.remove(&process);
                self.start(process)?;
            }
        }
        Ok(exits)
    }

    /// Copies the logs of all running daemons to a directory.
    pub fn keep_logs(&self, to: &Path) -> Result<()> {
        std::fs::create_dir_all(to)?;
        for process in self.running.keys() {
            std::fs::copy(
                self.handle.process_dir(*process).join("log"),
                to.join(format!("{}.log", process.name())),
            )?;
        }
        Ok(())
    }
}
