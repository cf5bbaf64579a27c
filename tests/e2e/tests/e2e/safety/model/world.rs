//! The two clusters, and the model of what they must hold.

use crate::TestRng;
use crate::safety::site;
use anyhow::{Context, Result};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, eventually};
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;

/// The number of each volume's backups that the plan retains.
pub const KEEP_LAST: usize = 2;

#[derive(Default)]
pub struct Volume {
    /// Identifies the volume through all its names.
    pub serial: usize,
    pub data: Vec<u8>,
    pub snapshots: BTreeMap<String, Vec<u8>>,
    /// Whether it has had a clone, which keeps it from being deleted or archived.
    pub is_parent: bool,
    /// The start of a minute of its rewind history in Unix milliseconds, and its contents at that time.
    pub minute: Option<(u64, Vec<u8>)>,
}

#[derive(Clone)]
pub struct Backup {
    pub id: String,
    /// The [`Volume::serial`] of its volume.
    pub serial: usize,
    pub data: Vec<u8>,
    pub by_plan: bool,
}

pub struct World {
    pub first: Cluster,
    /// The site of the standbys. It starts with the first of them.
    pub second: Option<Cluster>,
    pub rng: TestRng,
    pub volumes: BTreeMap<String, Volume>,
    /// The backups that must exist, oldest first.
    pub backups: Vec<Backup>,
    /// The name of the standby, and the serial number of the volume that it follows.
    pub standby: Option<(String, usize)>,
    /// The contents of the promoted volumes in the second cluster, which also owns these names in the repository.
    pub promoted: BTreeMap<String, Vec<u8>>,
    /// The days by which all clocks of the first cluster are ahead.
    pub ahead_days: u32,
    counter: usize,
}

impl World {
    pub fn start(seed: u64, nodes: u32) -> Result<World> {
        eprintln!("seed {seed}");
        let first = site::start(nodes)?;
        first.ctl("config set settle_time=1s")?;

        // Nothing gets this old, whatever the clocks show.
        first.ctl("lifecycle rule set unused --age 30d --delete --yes")?;
        first.ctl("lifecycle rule set old --snapshots --age 30d --delete --yes")?;
        first.ctl("lifecycle rule set tmp --snapshots --pattern *@tmp* --age 1s --delete --yes")?;
        Ok(World {
            first,
            second: None,
            rng: TestRng::seed_from_u64(seed),
            volumes: BTreeMap::new(),
            backups: Vec::new(),
            standby: None,
            promoted: BTreeMap::new(),
            ahead_days: 0,
            counter: 1,
        })
    }

    pub fn set_plan(&self) -> Result<()> {
        self.order(&format!(
            "plan set p --for cluster --rewind 1h --backups yearly --keep-backups last={KEEP_LAST}"
        ))
        .map(drop)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.rng.next_u32() as usize % limit
    }

    /// Returns a number that no earlier call has returned.
    pub fn unique(&mut self) -> usize {
        self.counter += 1;
        self.counter
    }

    /// Returns the name of a random volume among the suitable ones.
    pub fn pick(&mut self, is_suitable: impl Fn(&Volume) -> bool) -> Option<String> {
        let mut names = Vec::from_iter(
            self.volumes.iter().filter(|(_, volume)| is_suitable(volume)).map(|(name, _)| name.clone()),
        );
        (!names.is_empty()).then(|| names.swap_remove(self.below(names.len())))
    }

    pub fn any(&mut self) -> String {
        self.pick(|_| true).expect("each deleted volume is replaced")
    }

    pub fn volume(&mut self, name: &str) -> &mut Volume {
        self.volumes.get_mut(name).expect("the name was picked from the model")
    }

    pub fn add(&mut self, name: &str, data: Vec<u8>) {
        let serial = self.unique();
        self.volumes.insert(name.into(), Volume { serial, data, ..Volume::default() });
    }

    /// Runs a command in the first cluster. It may be refused for a moment after a restart or a disconnection.
    pub fn order(&self, command: &str) -> Result<serde_json::Value> {
        eprintln!("  {command}");
        eventually(60, || self.first.json(&format!("{command} --yes")))
    }

    /// Returns the newest backup of a volume.
    pub fn newest(&self, serial: usize) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| backup.serial == serial)
    }

    /// Compares a volume and its snapshots with the model.
    pub fn check(&self, name: &str) -> Result<()> {
        let volume = &self.volumes[name];
        for (snapshot, data) in &volume.snapshots {
            site::check(&self.first, &format!("{name}@{snapshot}"), data)?;
        }
        site::check(&self.first, name, &volume.data)
    }

    /// Gives everything that deletes a last chance, and reads back all that must exist.
    pub fn finish(mut self) -> Result<()> {
        self.promote()?;
        self.order("lifecycle run")?;
        self.order("backup prune")?;
        self.volumes.keys().try_for_each(|name| self.check(name))?;
        for Backup { id, data, .. } in &self.backups {
            let uri = self.first.ctl(&format!("backup show --uri {id}"))?;
            let mut client = Client::connect(&uri.trim().parse()?, Settings::default())?;
            site::compare(&mut client, data).with_context(|| format!("backup {id} is wrong"))?;
            client.disconnect();
        }
        if let Some(second) = self.second {
            self.promoted.iter().try_for_each(|(name, data)| site::check(&second, name, data))?;
            second.destroy()?;
        }
        self.first.destroy()
    }
}
