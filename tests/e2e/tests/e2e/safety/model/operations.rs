//! The operations of guests and administrators. Each does nothing if no volume suits it.

use super::faults::Fault;
use super::world::{Backup, KEEP_LAST, World};
use crate::BLOCK_SIZE;
use crate::safety::site;
use anyhow::{Context, Result};
use e2e::Json;
use rand::Rng;
use serde_json::Value;

/// A new volume ends in the middle of a chunk of the repository.
const SIZE: usize = 1536 << 10;

impl World {
    pub fn create(&mut self, name: &str) -> Result<()> {
        self.order(&format!("volume create {name} --size {SIZE}"))?;
        if self.below(2) == 0 {
            self.order(&format!("volume set {name} compression=on"))?;
        }
        self.add(name, vec![0; SIZE]);
        self.change(name)
    }

    /// Discards one random range of a volume, and writes another.
    pub fn change(&mut self, name: &str) -> Result<()> {
        let blocks = self.volumes[name].data.len() / BLOCK_SIZE;
        let [hole, range] = [(); 2].map(|()| {
            let first = self.below(blocks);
            first * BLOCK_SIZE..blocks.min(first + 1 + self.below(100)) * BLOCK_SIZE
        });
        let mut data = vec![0; range.len()];
        self.rng.fill_bytes(&mut data);
        // Half of the writes can be compressed.
        let mask = [0x0f, 0xff][self.below(2)];
        data.iter_mut().for_each(|byte| *byte &= mask);
        let mut client = site::open(&self.first, name)?;
        client.call(nbd::client::Command::Trim {
            offset: hole.start as u64,
            len: hole.len() as u64,
            fua: false,
        })?;
        client.write(range.start as u64, &data).with_context(|| format!("a write to {name} failed"))?;
        client.flush()?;
        client.disconnect();
        self.volume(name).data[hole].fill(0);
        self.volume(name).data[range].copy_from_slice(&data);
        self.first.wait(name, "detached")
    }

    pub fn write(&mut self) -> Result<()> {
        let name = self.any();
        self.change(&name)
    }

    pub fn switch_compression(&mut self) -> Result<()> {
        let name = self.any();
        let value = ["on", "on", "off"][self.below(3)];
        self.order(&format!("volume set {name} compression={value}"))?;
        self.change(&name)
    }

    pub fn snapshot(&mut self) -> Result<()> {
        let name = self.any();
        let snapshot = format!("s{}", self.unique());
        self.order(&format!("snapshot create {name}@{snapshot}"))?;
        let volume = self.volume(&name);
        volume.snapshots.insert(snapshot, volume.data.clone());
        self.change(&name)
    }

    /// Returns a volume, one of its snapshots, and the contents of that.
    fn pick_snapshot(&mut self) -> Option<(String, String, Vec<u8>)> {
        let name = self.pick(|volume| !volume.snapshots.is_empty())?;
        let index = self.below(self.volumes[&name].snapshots.len());
        let (snapshot, data) = self.volumes[&name].snapshots.iter().nth(index)?;
        Some((name.clone(), snapshot.clone(), data.clone()))
    }

    pub fn roll_back(&mut self) -> Result<()> {
        let Some((name, snapshot, data)) = self.pick_snapshot() else { return Ok(()) };
        if self.volumes[&name].serial.is_multiple_of(2) {
            self.order(&format!("restore {name} @{snapshot}"))?;
        } else {
            self.order(&format!("volume rollback {name}@{snapshot}"))?;
        }
        self.volume(&name).data = data;
        Ok(())
    }

    pub fn clone_snapshot(&mut self) -> Result<()> {
        let Some((name, snapshot, data)) = self.pick_snapshot() else { return Ok(()) };
        let clone = format!("vm-{}", self.unique());
        self.order(&format!("volume clone {name}@{snapshot} {clone}"))?;
        self.volume(&name).is_parent = true;
        self.add(&clone, data);
        self.change(&clone)
    }

    fn enlarge(&mut self, name: &str) -> Result<()> {
        let size = self.volumes[name].data.len() + (1 + self.below(100)) * BLOCK_SIZE;
        self.volume(name).data.resize(size, 0);
        self.order(&format!("volume resize {name} --size {size}")).map(drop)
    }

    pub fn grow(&mut self) -> Result<()> {
        let name = self.any();
        self.enlarge(&name)
    }

    fn rename_to(&mut self, old: &str, new: &str) -> Result<()> {
        self.order(&format!("volume rename {old} {new}"))?;
        let volume = self.volumes.remove(old).context("no such volume")?;
        self.volumes.insert(new.into(), volume);
        Ok(())
    }

    /// Renames a volume, and often gives its name to another.
    pub fn rename(&mut self) -> Result<()> {
        let [one, other] = [(); 2].map(|()| self.any());
        let new = format!("vm-{}", self.unique());
        self.rename_to(&one, &new)?;
        if one == other { Ok(()) } else { self.rename_to(&other, &one) }
    }

    pub fn reuse_name(&mut self) -> Result<()> {
        let Some(name) = self.pick(|volume| !volume.is_parent) else { return Ok(()) };
        self.order(&format!("volume delete {name} --with-snapshots"))?;
        self.create(&name)
    }

    fn note_backups(&mut self, jobs: &[Value], by_plan: bool) -> Result<()> {
        for job in jobs {
            for entry in job.list("result/backups")? {
                // The others are backups of the metadata.
                let Some(volume) = self.volumes.get(entry.string("volume")?) else { continue };
                let serial = volume.serial;
                self.backups.push(Backup {
                    id: entry.string("id")?.into(),
                    serial,
                    data: volume.data.clone(),
                    by_plan,
                });
                let own = self
                    .backups
                    .iter()
                    .enumerate()
                    .filter(|(_, backup)| backup.by_plan && backup.serial == serial);
                if let Some((expired, _)) = own.rev().nth(KEEP_LAST) {
                    self.backups.remove(expired);
                }
            }
        }
        Ok(())
    }

    pub fn run_plan(&mut self) -> Result<()> {
        self.write()?;
        let jobs = self.complete("backup create --plan p")?;
        self.note_backups(&jobs, true)
    }

    pub fn back_up(&mut self) -> Result<()> {
        let name = self.any();
        let jobs = self.complete(&format!("backup create {name}"))?;
        self.note_backups(&jobs, false)
    }

    /// Restores any backup by its ID, or the newest one of a volume by the volume's name.
    pub fn restore(&mut self) -> Result<()> {
        let name = self.any();
        let index = self.below(2 * self.backups.len());
        let (source, data) = match (self.backups.get(index), self.newest(self.volumes[&name].serial)) {
            (Some(backup), _) => (backup.id.clone(), backup.data.clone()),
            (None, Some(backup)) => (name, backup.data.clone()),
            (None, None) => return Ok(()),
        };
        let new = format!("restored-{}", self.unique());
        self.attempt_and_complete(&format!("backup restore {source} --as {new}"), &[])?;
        self.add(&new, data);
        self.check(&new)
    }

    pub fn archive_and_recall(&mut self) -> Result<()> {
        let Some(name) = self.pick(|volume| !volume.is_parent) else { return Ok(()) };
        let before = site::data_objects(&self.first)?;
        let archived = self.complete(&format!("volume move {name} --tier cold"))?;
        let id = archived[0].string("result/backup")?.into();
        let volume = &self.volumes[&name];
        self.backups.push(Backup { id, serial: volume.serial, data: volume.data.clone(), by_plan: false });
        if self.below(2) == 0 {
            self.enlarge(&name)?;
        }
        self.order("backup prune")?;
        let added = Vec::from_iter(site::data_objects(&self.first)?.difference(&before).cloned());
        self.attempt_and_complete(&format!("volume move --recall {name}"), &added)?;
        self.check(&name)
    }

    /// Adds a standby, or updates or promotes the one that exists.
    pub fn advance_standby(&mut self) -> Result<()> {
        let is_promotion = self.below(3) == 0;
        match (&self.standby, &self.second) {
            (Some(_), _) if is_promotion => self.promote(),
            (Some((name, _)), Some(second)) => second.ctl(&format!("standby sync {name}")).map(drop),
            _ => {
                let name = self.any();
                let jobs = self.run_jobs(&format!("backup create {name}"), &Fault::None)?;
                self.note_backups(&jobs, false)?;
                let second = self.second.take().map_or_else(|| site::start_second(&self.first), Ok)?;
                eprintln!("  standby add {name}");
                self.second.insert(second).ctl(&format!("standby add {name} --interval 2s"))?;
                self.standby = Some((name.clone(), self.volumes[&name].serial));
                Ok(())
            }
        }
    }

    pub fn promote(&mut self) -> Result<()> {
        let Some(((name, serial), second)) = self.standby.take().zip(self.second.as_ref()) else {
            return Ok(());
        };
        eprintln!("  standby promote {name}");
        second.ctl(&format!("standby promote {name} --yes"))?;
        let data = self.newest(serial).context("the standby has no backup")?.data.clone();
        site::check(second, &name, &data)?;
        self.promoted.insert(name, data);
        // The promotion has taken over the names of the volume, so the first cluster continues with others.
        for old in Vec::from_iter(self.volumes.keys().cloned()) {
            let new = format!("vm-{}", self.unique());
            self.rename_to(&old, &new)?;
        }
        Ok(())
    }

    /// Runs the rules, and leaves a snapshot that their next run may delete.
    pub fn apply_rules(&mut self) -> Result<()> {
        let command = format!("snapshot create {}@tmp{}", self.any(), self.unique());
        self.order(&command)?;
        self.complete("lifecycle run").map(drop)
    }

    pub fn prune(&mut self) -> Result<()> {
        self.complete("backup prune").map(drop)
    }
}
