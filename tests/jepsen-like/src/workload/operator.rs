//! An operator who does things at random: volumes, snapshots, clones, draining of nodes, cancelling that.
//! While faults go on a command may be refused or not answered; afterwards each must do what it says.
//! Snapshots of the registers are read, and judged as one moment.

use crate::chance::Chance;
use crate::cluster::Access;
use crate::guest::{Pattern, marks};
use crate::history::History;
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use nbd::Errno;
use oracle::{Entry, Outcome, SnapshotNumber, VolumeNumber};
use proto::limits::BLOCK;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const VOLUMES: usize = 4;
/// After the last fault a drained node is taken back by then.
const UNDO: Duration = Duration::from_secs(30);
/// Of what a daemon must never say.
const BUGS: [&str; 3] = ["panicked", "internal error", "assertion"];
const READ: Settings = Settings {
    handshake: Duration::from_secs(5),
    request: Duration::from_secs(5),
    mode: nbd::Mode::Extended,
};

pub struct Operator<'a> {
    pub access: &'a Access,
    pub history: &'a History,
    pub chance: Chance,
    /// Of the registers' marks.
    pub run: u64,
    pub stop: &'a AtomicBool,
    pub made: u64,
    /// What was made and not deleted.
    pub volumes: Vec<String>,
    pub drained: Option<String>,
}

impl Operator<'_> {
    pub fn run(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(self.chance.within(200, 2_000)));
            match self.chance.below(10) {
                0..=1 if self.volumes.len() < VOLUMES => self.create(),
                2..=3 if self.volumes.len() < VOLUMES => self.clone_one(),
                4..=5 => self.delete(),
                6 => self.drain(),
                _ => self.snapshot(),
            }
        }
        let until = Instant::now() + UNDO;
        while let Some(node) = self.drained.take() {
            if !self.ctl(&["node", "drain", &node, "--undo"]) {
                self.drained = Some(node.clone());
            }
            if self.drained.is_some() && Instant::now() > until {
                return self.history.found(format!("{node} cannot be taken back into use"));
            }
        }
    }

    /// True if it was done.
    fn ctl(&self, args: &[&str]) -> bool {
        self.history.did("commands", 1);
        match self.access.ctl(args) {
            Ok(_) => true,
            Err(e) => {
                let said = format!("{e:#}");
                if BUGS.iter().any(|b| said.contains(b)) {
                    self.history.found(format!("operator: {}: {said}", args.join(" ")));
                }
                self.history.did("commands refused", 1);
                false
            }
        }
    }

    fn name(&mut self, letter: char) -> String {
        self.made += 1;
        format!("{letter}{}", self.made)
    }

    fn create(&mut self) {
        let name = self.name('v');
        // Also if nobody answered it may have been made.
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
                if self.chance.below(2) == 0 {
                    self.cancel();
                }
                // Also after a cancel: the job may have been over, and then the node is still out of use.
                if !self.ctl(&["node", "drain", &node, "--undo"]) {
                    self.drained = Some(node);
                }
            }
            None => {
                let node = format!("n{}", self.chance.within(1, self.access.nodes.into()));
                self.ctl(&["node", "drain", &node]);
                self.drained = Some(node);
            }
        }
    }

    /// Calls off the drains that are under way.
    fn cancel(&self) {
        let Ok(all) = self.access.ctl(&["job", "list"]) else { return };
        let jobs = all["jobs"].as_array().into_iter().flatten();
        let running = jobs.filter(|j| j["kind"] == "drain" && j["state"] == "running");
        for job in running.filter_map(|j| j["job"].as_str()) {
            if self.ctl(&["job", "cancel", job]) {
                self.history.did("jobs cancelled", 1);
            }
        }
    }

    fn snapshot(&mut self) {
        let name = format!("registers@{}", self.name('s'));
        let snapshot = SnapshotNumber(self.made);
        self.history.entry(Entry::SnapshotAsked { snapshot });
        if !self.ctl(&["snapshot", "create", &name]) {
            return;
        }
        // What is asked from here on is not in it; what it holds turns out later.
        let place = self.history.place(Entry::SnapshotMade { snapshot, volumes: Vec::new() });
        let node = u32::try_from(self.chance.within(1, self.access.nodes.into())).expect("a node's number");
        if let Some(values) = self.read(&name, node) {
            let volumes = vec![(VolumeNumber(0), values)];
            self.history.fill(place, Entry::SnapshotMade { snapshot, volumes });
            self.history.did("snapshots judged", 1);
        }
        self.ctl(&["snapshot", "delete", &name]);
    }

    /// All registers as the snapshot has them; nothing if the node cannot be asked now, or reaches nobody who has it.
    fn read(&self, name: &str, node: u32) -> Option<Vec<(u64, u64)>> {
        let mut client = Client::connect(&Uri::unix(self.access.socket(node), name), READ).ok()?;
        let refused = |e: Error| match e {
            Error::Broken(_) => self.history.found(format!("{name}, read on n{node}: {e}")),
            Error::Request(errno) if !matches!(errno, Errno::Io | Errno::Shutdown) => {
                self.history.found(format!("{name}, read on n{node}: {e}"));
            }
            _ => {}
        };
        let mut all = Vec::new();
        for span in Pattern::Registers.spans() {
            let data = client.read(span.first * BLOCK as u64, span.each().count() * BLOCK);
            let data = data.map_err(refused).ok()?;
            match marks(self.run, span, &data) {
                Outcome::Read(values) => all.extend(span.each().zip(values)),
                _ => self.history.found(format!("{name} has a block in pieces, or that nobody wrote")),
            }
        }
        Some(all)
    }
}

/// All faults are over: every command must do what it says.
pub fn works(access: &Access) -> Vec<String> {
    let commands: [&[&str]; 5] = [
        &["volume", "create", "after", "--size", "16MiB"],
        &["volume", "wait", "after", "--timeout", "30"],
        &["snapshot", "create", "after@one", "registers@after"],
        &["volume", "clone", "registers@after", "copy"],
        &["volume", "delete", "copy", "--now"],
    ];
    let fails =
        |c: &&[&str]| access.ctl(c).err().map(|e| format!("after the last fault: {}: {e:#}", c.join(" ")));
    commands.iter().filter_map(fails).collect()
}
