//! The faults, and the jobs that run under them.

use super::world::World;
use crate::safety::site;
use crate::{MIB, random_bytes};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually, wait_until};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug)]
pub enum Fault {
    None,
    /// These daemons are killed after the delay, and started again.
    Kill(&'static str, Duration),
    /// The repository is absent until a job has noticed that.
    Outage,
    /// This object is absent until the job has ended. The job may fail.
    Missing(PathBuf),
    /// The job is cancelled during its transfer.
    Cancel,
}

impl World {
    /// Runs the jobs that a command starts, and returns their descriptions once all have ended.
    pub fn run_jobs(&mut self, command: &str, fault: &Fault) -> Result<Vec<Value>> {
        eprintln!("  fault: {fault:?}");
        let cluster = &self.first;
        let start = || -> Result<Vec<String>> {
            Ok(serde_json::from_value(self.order(&format!("{command} --no-wait"))?["jobs"].take())?)
        };
        let wait = |jobs: Vec<String>| jobs.iter().map(|job| site::ended(cluster, job)).collect();
        let reach = |jobs: &[String], has_reached: fn(&Value) -> bool| {
            wait_until("the job", 120, || {
                let shown = cluster.json(&format!("job show {}", jobs.last().context("no job")?))?;
                Ok(has_reached(&shown) || !["queued", "running"].contains(&shown.string("state")?))
            })
        };
        match fault {
            Fault::None => wait(start()?),
            Fault::Kill(daemons, delay) => {
                let jobs = start()?;
                std::thread::sleep(*delay);
                self.restart(daemons)?;
                wait(jobs)
            }
            Fault::Outage => wait(site::while_missing(cluster, &[cluster.path("repo")], || {
                let jobs = start()?;
                reach(&jobs, |job| !job["failure"].is_null()).map(|()| jobs)
            })?),
            Fault::Missing(object) => {
                site::while_missing(cluster, std::slice::from_ref(object), || wait(start()?))
            }
            Fault::Cancel => {
                cluster.ctl("repository set r --bwlimit 20KB/s")?;
                let jobs = start()?;
                reach(&jobs, |job| job.uint("total_bytes").is_ok_and(|total| total > 0))?;
                // The job may have ended meanwhile.
                cluster.command(&format!("job cancel {} --yes", jobs[0])).outcome()?;
                let ended = wait(jobs);
                cluster.ctl("repository set r --bwlimit 0").and(ended)
            }
        }
    }

    fn restart(&self, daemons: &str) -> Result<()> {
        match self.ahead_days {
            0 => self.first.kill(daemons).and_then(|()| self.first.start(daemons)),
            days => site::set_clocks(&self.first, daemons, days),
        }
    }

    /// Runs jobs under a random fault that they must outlast.
    pub fn complete(&mut self, command: &str) -> Result<Vec<Value>> {
        let delay = Duration::from_millis(self.below(600) as u64);
        let fault = match self.below(12) {
            choice @ 0..4 => Fault::Kill(["b1", "n1", "m1", "all"][choice], delay),
            4 => Fault::Outage,
            _ => Fault::None,
        };
        let jobs = self.run_jobs(command, &fault)?;
        ensure!(
            jobs.iter().all(|job| job["state"] == "done"),
            "`{command}` did not succeed: {}",
            Value::from(jobs)
        );
        Ok(jobs)
    }

    /// Like [`World::complete`], but often after an attempt that is cancelled, or that misses one of `objects`.
    pub fn attempt_and_complete(&mut self, command: &str, objects: &[PathBuf]) -> Result<()> {
        let index = self.below(objects.len().max(1));
        let fault = match (self.below(3), objects.get(index)) {
            (0, _) => Fault::Cancel,
            (1, Some(object)) => Fault::Missing(object.clone()),
            _ => return self.complete(command).map(drop),
        };
        if self.run_jobs(command, &fault)?[0]["state"] == "done" {
            Ok(())
        } else {
            self.complete(command).map(drop)
        }
    }

    /// Sets all clocks of the first cluster 100 days ahead, or right again.
    pub fn jump(&mut self) -> Result<()> {
        // A run that the jump makes due would add backups that the model does not know.
        self.order("plan delete p")?;
        self.ahead_days = 100 - self.ahead_days;
        eprintln!("  the clocks are {} days ahead", self.ahead_days);
        self.restart("all")?;
        self.set_plan()?;
        self.apply_rules()
    }

    /// Restarts blockd under a guest that does not notice, and tries to take the volume away.
    pub fn threaten_an_idle_guest(&mut self) -> Result<()> {
        let name = self.any();
        eprintln!("  an idle guest has {name}");
        let mut guest = site::open(&self.first, &name)?;
        site::compare(&mut guest, &self.volumes[&name].data)?;
        self.restart("n1")?;
        wait_until("the end of the session", 60, || {
            let listed = eventually(60, || self.first.json("volume list"))?;
            let is_detached = |volume: &Value| {
                volume["name"] == *name && volume["attached"].as_str().is_none_or(str::is_empty)
            };
            Ok(listed.list("volumes")?.iter().any(is_detached))
        })?;
        for command in
            [format!("volume delete {name} --with-snapshots"), format!("volume move {name} --tier cold")]
        {
            let outcome = self.first.command(&command).arg("--yes").outcome()?;
            ensure!(!outcome.status.success(), "`{command}` succeeded under a guest");
        }
        self.check(&name)
    }

    /// Fills the drives with a volume, and moves that to the trash. The other guests must then be able to write.
    pub fn fill_the_drives(&mut self) -> Result<()> {
        self.order("plan set exempt --for guest:hungry --for guest:filler --rewind none")?;
        self.order("volume create hungry --size 16MiB")?;
        self.order("volume create filler --size 256MiB")?;
        let mut filler = site::open(&self.first, "filler")?;
        let data = random_bytes(1 << 20);
        ensure!((0..256).any(|mib| filler.write(mib * MIB, &data).is_err()), "the drives have not filled");
        filler.disconnect();
        // This restore may be refused, but it must not leave a wrong volume.
        let backup = self.backups[0].clone();
        let name = format!("restored-{}", self.unique());
        if self.first.ctl(&format!("backup restore {} --as {name}", backup.id)).is_ok() {
            self.add(&name, backup.data);
        }
        self.order("volume delete filler")?;

        site::fill(&self.first, "hungry", &data.repeat(16)).context("the trash has not given way")?;
        self.order("volume delete hungry --now")?;
        wait_until("the free space", 120, || {
            Ok(self.first.used_bytes()? < 64 * MIB * self.first.nodes().len() as u64)
        })
    }
}
