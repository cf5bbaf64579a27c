//! The operator workload: randomly creates, clones and deletes volumes, takes snapshots, and drains nodes.
//!
//! Commands may fail during faults, but must succeed afterwards. Snapshots of the register volume are read
//! back, and the checker verifies that each captures a single instant.

use crate::cluster::ClusterHandle;
use crate::history::History;
use crate::rng::Rng;
use crate::workload::guest::{Pattern, decode_stamps};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use history_checker::{Entry, Outcome, SnapshotNumber, VolumeNumber};
use nbd::Errno;
use proto::limits::BLOCK;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The maximum number of extra volumes.
const VOLUMES_MAX: usize = 4;
/// The time allowed for returning a drained node to service after the last fault.
const UNDRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Phrases in an error message that indicate a bug.
const BUG_PHRASES: [&str; 3] = ["panicked", "internal error", "assertion"];
const READ_SETTINGS: Settings = Settings {
    handshake_timeout: Duration::from_secs(5),
    request_timeout: Duration::from_secs(5),
    mode: nbd::Mode::Extended,
};

pub struct Operator<'a> {
    pub handle: &'a ClusterHandle,
    pub history: &'a History,
    pub rng: Rng,
    /// The run ID in the registers' stamps.
    pub run: u64,
    pub stop: &'a AtomicBool,
    /// The number of names generated so far.
    pub names_used: u64,
    /// The extra volumes that may exist.
    pub volumes: Vec<String>,
    pub drained: Option<String>,
}

impl Operator<'_> {
    pub fn run(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(self.rng.within(200, 2_000)));
            match self.rng.below(10) {
                0..=1 if self.volumes.len() < VOLUMES_MAX => self.create(),
                2..=3 if self.volumes.len() < VOLUMES_MAX => self.clone_one(),
                4..=5 => self.delete(),
                6 => self.drain(),
                _ => self.snapshot(),
            }
        }
        let until = Instant::now() + UNDRAIN_TIMEOUT;
        while let Some(node) = self.drained.take() {
            if !self.ctl(&["host", "drain", &node, "--undo"]) {
                self.drained = Some(node.clone());
            }
            if self.drained.is_some() && Instant::now() > until {
                return self.history.anomaly(format!("{node} could not be returned to service"));
            }
        }
    }

    /// Runs a command and returns whether it succeeded.
    fn ctl(&self, args: &[&str]) -> bool {
        self.history.count("commands", 1);
        match self.handle.ctl(args) {
            Ok(_) => true,
            Err(e) => {
                let message = format!("{e:#}");
                if BUG_PHRASES.iter().any(|b| message.contains(b)) {
                    self.history.anomaly(format!("operator: {}: {message}", args.join(" ")));
                }
                self.history.count("commands refused", 1);
                false
            }
        }
    }

    fn name(&mut self, letter: char) -> String {
        self.names_used += 1;
        format!("{letter}{}", self.names_used)
    }

    fn create(&mut self) {
        let name = self.name('v');
        // The volume may be created even if the command fails.
        self.volumes.push(name.clone());
        self.ctl(&["volume", "create", &name, "--size", "16MiB", "--no-wait"]);
    }

    fn clone_one(&mut self) {
        let name = self.name('c');
        self.volumes.push(name.clone());
        self.ctl(&["volume", "clone", "registers", &name]);
    }

    fn delete(&mut self) {
        if let Some(name) = self.volumes.pop() {
            self.ctl(&["volume", "delete", &name, "--now"]);
        }
    }

    fn drain(&mut self) {
        match self.drained.take() {
            Some(node) => {
                if self.rng.below(2) == 0 {
                    self.cancel();
                }
                // Undo even after a cancellation, because a job that had already finished leaves the node
                // drained.
                if !self.ctl(&["host", "drain", &node, "--undo"]) {
                    self.drained = Some(node);
                }
            }
            None => {
                let node = format!("n{}", self.rng.within(1, self.handle.nodes.into()));
                self.ctl(&["host", "drain", &node]);
                self.drained = Some(node);
            }
        }
    }

    /// Cancels all running drain jobs.
    fn cancel(&self) {
        let Ok(all) = self.handle.ctl(&["job", "list"]) else { return };
        let jobs = all["jobs"].as_array().into_iter().flatten();
        let running = jobs.filter(|j| j["kind"] == "drain" && j["state"] == "running");
        for job in running.filter_map(|j| j["job"].as_str()) {
            if self.ctl(&["job", "cancel", job]) {
                self.history.count("jobs cancelled", 1);
            }
        }
    }

    fn snapshot(&mut self) {
        let name = format!("registers@{}", self.name('s'));
        let snapshot = SnapshotNumber(self.names_used);
        self.history.entry(Entry::SnapshotRequested { snapshot });
        if !self.ctl(&["snapshot", "create", &name]) {
            return;
        }
        // Record the completion now, since later writes must not be in the snapshot. Its contents are filled
        // in below.
        let index = self.history.reserve(Entry::SnapshotCreated { snapshot, volumes: Vec::new() });
        let node =
            u32::try_from(self.rng.within(1, self.handle.nodes.into())).expect("the node number fits in u32");
        if let Some(values) = self.read(&name, node) {
            let volumes = vec![(VolumeNumber(0), values)];
            self.history.fill(index, Entry::SnapshotCreated { snapshot, volumes });
            self.history.count("snapshots checked", 1);
        }
        self.ctl(&["snapshot", "delete", &name]);
    }

    /// Reads all registers of a snapshot. Returns `None` if the node or the replicas are unavailable.
    fn read(&self, name: &str, node: u32) -> Option<Vec<(u64, u64)>> {
        let mut client = Client::connect(&Uri::unix(self.handle.socket(node), name), READ_SETTINGS).ok()?;
        let refused = |e: Error| match e {
            Error::Protocol(_) => self.history.anomaly(format!("{name}, read on n{node}: {e}")),
            Error::Request(errno) if !matches!(errno, Errno::Io | Errno::Shutdown) => {
                self.history.anomaly(format!("{name}, read on n{node}: {e}"));
            }
            _ => {}
        };
        let mut all = Vec::new();
        for span in Pattern::Registers.spans() {
            let data = client.read(span.first * BLOCK as u64, span.registers().count() * BLOCK);
            let data = data.map_err(refused).ok()?;
            match decode_stamps(self.run, span, &data) {
                Outcome::Read(values) => all.extend(span.registers().zip(values)),
                _ => self.history.anomaly(format!("{name} has a block that is torn or was never written")),
            }
        }
        Some(all)
    }
}

/// Runs commands that must succeed once all faults have ended, and describes those that fail.
pub fn check_commands(handle: &ClusterHandle) -> Vec<String> {
    let commands: [&[&str]; 5] = [
        &["volume", "create", "after", "--size", "16MiB"],
        &["volume", "wait", "after", "--timeout", "30"],
        &["snapshot", "create", "after@one", "registers@after"],
        &["volume", "clone", "registers@after", "copy"],
        &["volume", "delete", "copy", "--now"],
    ];
    let fails =
        |c: &&[&str]| handle.ctl(c).err().map(|e| format!("after the last fault: {}: {e:#}", c.join(" ")));
    commands.iter().filter_map(fails).collect()
}
