//! The cluster: three metads and a blockd per node, set up as the operator's guide says, each in its node's network.

use crate::chance::Chance;
use crate::network::{address, on};
use crate::plan::{METADS, Process, World, forgetful, machine};
use crate::rot::rot;
use anyhow::{Context, Result, bail};
use proto::limits::BLOCK;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DRIVE: u64 = 512 << 20;
/// Of each chunk.
const COPIES: usize = 3;
const DRIVE_FILE: &str = "drive0";
/// Where a node's forgetful drive is, in its folder.
const FORGETFUL: &str = "forgetful";
/// So long before its power goes a drive flushes nothing.
const UNFLUSHED: Duration = Duration::from_millis(200);
/// Until all of it serves.
const READY: Duration = Duration::from_secs(60);
/// One command of an operator: longer than any of them waits for something.
const COMMAND: Duration = Duration::from_secs(90);
/// Who leads must be known at once, or nobody does.
const LEADER: Duration = Duration::from_secs(1);
/// Lines of a log that say why a daemon ended.
const TAIL: usize = 6;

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

#[path = "../../forgetful/src/client.rs"]
mod disk;
use disk::{Disk, NEEDS};

/// The operator's tool, and where guests connect.
#[derive(Clone, Debug)]
pub struct Access {
    binaries: PathBuf,
    dir: PathBuf,
    pub nodes: u32,
    /// Whose drives can lose power.
    forgetful: BTreeSet<u32>,
}

impl Access {
    pub fn socket(&self, node: u32) -> PathBuf {
        self.of(Process::Blockd(node)).join("nbd.sock")
    }
    pub fn admin_socket(&self, node: u32) -> PathBuf {
        self.of(Process::Blockd(node)).join("admin.sock")
    }
    fn of(&self, p: Process) -> PathBuf {
        self.dir.join(p.name())
    }

    fn drive(&self, node: u32) -> PathBuf {
        let dir = self.of(Process::Blockd(node));
        let forgets = dir.join(FORGETFUL);
        if self.forgetful.contains(&node) { forgets.join("d").join(DRIVE_FILE) } else { dir.join(DRIVE_FILE) }
    }

    /// Bytes of a node's drive begin to rot; how many blocks did.
    pub fn rot(&self, node: u32, chance: &mut Chance) -> Result<u64> {
        let drive = self.drive(node);
        let mut inspect = Command::new(self.binaries.join("blockd-inspect"));
        let text = output(inspect.arg("--force").arg(&drive), COMMAND)?;
        let shown: Value = serde_json::from_str(&text)?;
        // Homes alone: most of what lies in the journal is read by nobody any more.
        let start = shown["superblock"]["layout"]["data_start"].as_u64();
        let start = start.with_context(|| format!("{} shows no layout", drive.display()))?;
        rot(&drive, start * BLOCK as u64, chance)
    }

    /// Nodes with a replica of a volume's first chunk.
    pub fn holders(&self, volume: &str) -> Result<Vec<u32>> {
        let shown = self.ctl(&["volume", "show", volume])?;
        let replicas = shown["chunks"][0]["replicas"].as_array().into_iter().flatten();
        let nodes: Vec<u32> = replicas.filter_map(|r| r["node_id"].as_u64()?.try_into().ok()).collect();
        if nodes.is_empty() { bail!("{volume} has no replicas") } else { Ok(nodes) }
    }

    /// The volume as it is shown, if it has all its copies and no other is being made.
    pub fn whole(&self, volume: &str) -> Result<Value> {
        let shown = self.ctl(&["volume", "show", volume])?;
        let settled = |chunk: &Value| chunk["replicas"].as_array().is_some_and(|r| r.len() == COPIES);
        if shown["state"] != "healthy" || !shown["chunks"].as_array().is_some_and(|c| c.iter().all(settled)) {
            bail!("it is not whole: {shown}");
        }
        Ok(shown)
    }

    /// Fails unless all replicas are read, and are good and equal. Bad blocks that this meets are mended soon after.
    pub fn sound(&self, volume: &str) -> Result<()> {
        // Whole before and after: only replicas that are in-sync are read.
        let shown = self.whole(volume)?;
        // Without a session the first try has one opened.
        let node = shown["session"]["node_id"].as_u64().unwrap_or(1);
        let socket = self.admin_socket(node.try_into()?).display().to_string();
        self.ctl(&["volume", "verify", volume, "--socket", &socket, "--timeout", "20"])?;
        self.whole(volume).map(drop)
    }

    /// How often a node's blockd met a bad block (repeats are left out of a log).
    pub fn bad_blocks(&self, node: u32) -> u64 {
        let log = std::fs::read(self.of(Process::Blockd(node)).join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).lines().filter(|l| l.contains("bad block")).count() as u64
    }

    /// `blockctl`; an error holds what it said.
    pub fn ctl(&self, args: &[&str]) -> Result<Value> {
        self.ctl_within(args, COMMAND)
    }

    fn ctl_within(&self, args: &[&str], patience: Duration) -> Result<Value> {
        let text = output(&mut self.command(args), patience)?;
        serde_json::from_str(&text).with_context(|| format!("not JSON: {text}"))
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let endpoints: Vec<String> = (1..=METADS).map(metad).collect();
        let mut c = Command::new(self.binaries.join("blockctl"));
        c.args(["--yes", "--format", "json", "--endpoint", &endpoints.join(",")]).args(args);
        c
    }
}

/// Runs to the end, or is killed then; its output.
pub fn output(c: &mut Command, patience: Duration) -> Result<String> {
    c.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = c.spawn().with_context(|| format!("{c:?}"))?;
    let (said, errors) = (all_of(child.stdout.take()), all_of(child.stderr.take()));
    let until = Instant::now() + patience;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() > until {
            child.kill()?;
            child.wait()?;
            bail!("no end after {} s: {c:?}", patience.as_secs());
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let [said, errors] = [said, errors].map(|t| t.join().unwrap_or_default());
    if !status.success() {
        bail!("{} {}", errors.trim(), said.trim());
    }
    Ok(said)
}

/// Read beside it: a pipe holds little.
fn all_of(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // What came until an error is what there is.
        let _ = pipe.map(|mut p| p.read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Of the nodes that can lose power; none where no file system can be mounted.
fn disks(binaries: &Path, dir: &Path, nodes: u32) -> Result<BTreeMap<u32, (Disk, u64)>> {
    let mut disks = BTreeMap::new();
    for n in forgetful(nodes) {
        let folder = dir.join(Process::Blockd(n).name()).join(FORGETFUL);
        let Some(disk) = Disk::mount(&binaries.join("forgetful"), folder, n.into())? else { break };
        disks.insert(n, (disk, 1));
    }
    Ok(disks)
}

fn metad(n: u32) -> String {
    format!("{}:7400", address(n))
}

pub struct Cluster {
    pub access: Access,
    running: BTreeMap<Process, Child>,
    stopped: BTreeSet<Process>,
    /// Drives that can lose power, and how often each has booted.
    disks: BTreeMap<u32, (Disk, u64)>,
    dark: BTreeSet<u32>,
}

impl Cluster {
    /// From nothing to drives that serve.
    pub fn new(binaries: &Path, dir: &Path, nodes: u32) -> Result<Cluster> {
        let disks = disks(binaries, dir, nodes)?;
        if disks.is_empty() {
            eprintln!("SKIPPED: power cuts are plain kills: {NEEDS}");
        }
        let access = Access {
            binaries: binaries.into(),
            dir: dir.into(),
            nodes,
            forgetful: disks.keys().copied().collect(),
        };
        let mut c = Cluster {
            access,
            running: BTreeMap::new(),
            stopped: BTreeSet::new(),
            disks,
            dark: BTreeSet::new(),
        };
        for n in 1..=METADS {
            let text = format!(
                "id = {n}\nstate_dir = \"state\"\naddress = \"{}\"\ninsecure_network = true\n",
                metad(n)
            );
            c.configure(Process::Metad(n), &text)?;
        }
        let token = c.init()?;
        let metads: Vec<String> = (1..=METADS).map(|n| format!("\"{}\"", metad(n))).collect();
        for n in 1..=nodes {
            let text = format!(
                "name = \"n{n}\"\ntoken = \"{token}\"\nstate_dir = \"state\"\ndata_address = \"{}:7420\"\n\
                 nbd_socket = \"nbd.sock\"\nadmin_socket = \"admin.sock\"\nmetad = [{}]\ninsecure_network = true\n",
                address(n),
                metads.join(", ")
            );
            c.configure(Process::Blockd(n), &text)?;
            // It has joined then: so its number is the one in its name.
            c.add_drive(n)?;
        }
        Ok(c)
    }

    fn configure(&mut self, p: Process, text: &str) -> Result<()> {
        let dir = self.access.of(p);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join("config.toml"), text)?;
        self.start(p)
    }

    fn start(&mut self, p: Process) -> Result<()> {
        let dir = self.access.of(p);
        let log = File::options().create(true).append(true).open(dir.join("log"))?;
        let mut c = on(p.node());
        c.arg(self.access.binaries.join(p.program())).args(["--config", "config.toml"]).current_dir(&dir);
        if let Some((_, boots)) = self.disks.get(&p.node()) {
            // Another boot, and only then, is a power cut.
            c.env("BLOCKD_TEST_BOOT_ID", format!("{boots:032x}"));
        }
        c.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.running.insert(p, c.spawn().context("nsenter")?);
        Ok(())
    }

    /// The join token.
    fn init(&self) -> Result<String> {
        let others: Vec<String> = (2..=METADS).map(|n| format!("{n}={}", metad(n))).collect();
        let mut args = vec!["cluster", "init", "--name", "attacked"];
        args.extend(others.iter().flat_map(|o| ["--metad", o]));
        let made = until_ready(|| self.access.ctl(&args))?;
        // What is deleted makes room at once.
        self.access.ctl(&["cluster", "config", "set", "trash=0"])?;
        Ok(made["token"].as_str().with_context(|| format!("no token: {made}"))?.to_owned())
    }

    fn add_drive(&self, n: u32) -> Result<()> {
        let dir = self.access.of(Process::Blockd(n));
        let drive = self.access.drive(n);
        File::create_new(&drive)?.set_len(DRIVE)?;
        let (drive, socket) = (drive.display().to_string(), dir.join("admin.sock").display().to_string());
        until_ready(|| self.access.ctl(&["drive", "add", &drive, "--socket", &socket]))?;
        Ok(())
    }

    /// The node whose metad leads.
    pub fn leader(&self) -> Option<u32> {
        let status = self.access.ctl_within(&["cluster", "status"], LEADER).ok()?;
        status["metad"]["leader"].as_u64().and_then(|id| u32::try_from(id).ok()).filter(|id| *id > 0)
    }

    /// True if a drive may lose what was not flushed: each of these volumes has all its copies, as far as metad knows.
    pub fn may_forget(&self, volumes: &[&str]) -> bool {
        let Ok(all) = self.access.ctl_within(&["volume", "list"], LEADER) else { return false };
        let healthy = |name: &&str| {
            let listed = all["volumes"].as_array().into_iter().flatten();
            listed.into_iter().any(|v| v["name"] == **name && v["state"] == "healthy")
        };
        !self.disks.is_empty() && volumes.iter().all(healthy)
    }

    /// Machines whose power goes, or comes back; what each drive lost.
    fn power(&mut self, dark: &BTreeSet<u32>) -> Result<Vec<[u64; 3]>> {
        let mut lost = Vec::new();
        for (n, (disk, boots)) in &mut self.disks {
            match (self.dark.contains(n), dark.contains(n)) {
                (false, true) => {
                    // Guests flush all the time: at any one moment hardly anything is not flushed.
                    disk.hold()?;
                    std::thread::sleep(UNFLUSHED);
                    // It does nothing more from this moment on, and is killed next.
                    if let Some(child) = self.running.get(&Process::Blockd(*n)) {
                        signal(child, Signal::STOP)?;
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
        self.dark.clone_from(dark);
        Ok(lost)
    }

    /// Makes processes what they are to be: dead, stopped, or running. What drives lost whose power went.
    pub fn set(&mut self, world: &World) -> Result<Vec<[u64; 3]>> {
        let lost = self.power(&world.dark)?;
        for p in (1..=self.access.nodes).flat_map(machine) {
            if world.dead.contains(&p) {
                if let Some(mut child) = self.running.remove(&p) {
                    child.kill()?;
                    child.wait()?;
                }
                self.stopped.remove(&p);
                continue;
            }
            if !self.running.contains_key(&p) {
                self.start(p)?;
            }
            let stop = world.stopped.contains(&p);
            if stop != self.stopped.contains(&p) {
                signal(&self.running[&p], if stop { Signal::STOP } else { Signal::CONT })?;
                if stop {
                    self.stopped.insert(p)
                } else {
                    self.stopped.remove(&p)
                };
            }
        }
        Ok(lost)
    }

    /// Daemons that ended though nobody ended them; they are started again.
    pub fn fallen(&mut self) -> Result<Vec<String>> {
        let mut said = Vec::new();
        let all: Vec<Process> = self.running.keys().copied().collect();
        for p in all {
            let Some(child) = self.running.get_mut(&p) else { continue };
            if let Some(status) = child.try_wait()? {
                said.push(format!("{} ended by itself ({status}): {}", p.name(), self.tail(p)));
                self.stopped.remove(&p);
                self.start(p)?;
            }
        }
        Ok(said)
    }

    fn tail(&self, p: Process) -> String {
        let text = std::fs::read(self.access.of(p).join("log")).unwrap_or_default();
        let text = String::from_utf8_lossy(&text[text.len().saturating_sub(4096)..]).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL)..].join(" | ")
    }

    /// Logs of all daemons, to be kept.
    pub fn keep_logs(&self, to: &Path) -> Result<()> {
        std::fs::create_dir_all(to)?;
        for p in self.running.keys() {
            std::fs::copy(self.access.of(*p).join("log"), to.join(format!("{}.log", p.name())))?;
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // It may have ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn signal(child: &Child, signal: Signal) -> Result<()> {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("a process has an id")?;
    Ok(kill_process(pid, signal)?)
}

/// Daemons that were just started need a moment.
fn until_ready(mut what: impl FnMut() -> Result<Value>) -> Result<Value> {
    let until = Instant::now() + READY;
    loop {
        match what() {
            Err(e) if Instant::now() > until => return Err(e),
            Err(_) => std::thread::sleep(Duration::from_millis(200)),
            done => return done,
        }
    }
}
