//! Starts the systems that a row needs, and takes their samples.
//!
//! A cluster runs for as long as consecutive rows use it, because the disk cannot hold all clusters of a scenario.

mod ceph;
mod floor;
mod guest;
mod meter;
mod pgbench;
mod probes;
mod profile;
mod qemu_bench;
mod store;
mod subject;

pub use ceph::Ceph;
pub use subject::FILL;

use super::results::Sample;
use super::scenario::{Job, Probe, Row, Scenario, System};
use anyhow::{Context, Result};
use e2e::{Host, Run, binaries, prerequisites};
use floor::Floor;
use guest::Guest;
use meter::Meter;
use probes::Turn;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use subject::Subject;

/// The name of a cluster's layout, and whether it runs the previous build.
type Key = (String, bool);

fn key(row: &Row, system: &System) -> Option<Key> {
    Some((system.cluster.clone().or(row.cluster.clone())?, system.previous))
}

pub struct Lab<'a> {
    /// The file for a profile of the next turn.
    pub profile: Option<PathBuf>,
    scenario: &'a Scenario,
    /// `None` if the scenario has no clusters, so that the daemons need not be built.
    host: Option<Host>,
    previous: Option<PathBuf>,
    /// The factor by which drives and volumes are smaller than their layouts say.
    divisor: u64,
    subjects: BTreeMap<Key, Subject>,
    ceph: Option<Ceph>,
    guest: Option<Guest<'a>>,
    machine: &'a OnceCell<guests::Machine>,
}

impl<'a> Lab<'a> {
    pub fn new(
        scenario: &'a Scenario,
        machine: &'a OnceCell<guests::Machine>,
        previous: Option<&Path>,
        divisor: u64,
    ) -> Result<Lab<'a>> {
        // Each attached volume needs a socket.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
        let previous =
            previous.map(Path::canonicalize).transpose().context("cannot find the earlier build")?;
        let mut host = None;
        if !scenario.clusters.is_empty() {
            prerequisites::require(&["fio", "qemu-io", "qemu-img"])?;
            host = Some(Host::optimized()?);
        }
        Ok(Lab {
            profile: None,
            scenario,
            host,
            previous,
            divisor,
            subjects: BTreeMap::new(),
            ceph: None,
            guest: None,
            machine,
        })
    }

    /// Stops the clusters that these systems do not use, and starts those that are missing.
    pub fn prepare(&mut self, row: &Row, systems: &[&str]) -> Result<()> {
        let systems = Vec::from_iter(systems.iter().map(|name| &self.scenario.systems[*name]));
        let keys = Vec::from_iter(systems.iter().filter_map(|system| key(row, system)));
        let uses = |probe| systems.iter().any(|system| system.probe.unwrap_or(row.probe) == probe);
        self.ceph.take_if(|_| !uses(Probe::Ceph));
        for (key, subject) in std::mem::take(&mut self.subjects) {
            if keys.contains(&key) && !row.fresh {
                self.subjects.insert(key, subject);
            } else {
                subject.cluster.destroy()?;
            }
        }
        if !row.fresh {
            keys.iter().try_for_each(|key| self.start(key))?;
        }
        if uses(Probe::Floor) {
            let subject = keys.first().and_then(|key| self.subjects.get(key));
            Floor::install(subject.context("the floor needs a row that has a cluster and is not `fresh`")?)?;
        }
        if uses(Probe::Ceph) && self.ceph.is_none() {
            let ceph = self.ceph.insert(Ceph::start(self.subjects[&keys[0]].volume_mib)?);
            ceph.fio(FILL)?;
            ceph.apply(&self.scenario.clusters[&keys[0].0].setup)?;
        }
        if uses(Probe::Guest) && self.guest.is_none() {
            self.guest = Some(Guest::start(self.machine)?);
        }
        Ok(())
    }

    /// Starts a cluster unless it is running.
    fn start(&mut self, key: &Key) -> Result<()> {
        let (name, is_previous) = key;
        if !self.subjects.contains_key(key) {
            let layout = self.scenario.clusters.get(name).zip(self.host.as_ref());
            let (layout, host) = layout.with_context(|| format!("there is no cluster {name}"))?;
            let previous = self.previous.as_deref().filter(|_| *is_previous);
            self.subjects.insert(key.clone(), Subject::start(host, previous, layout, self.divisor)?);
        }
        Ok(())
    }

    /// Runs a job on a system that has been prepared.
    pub fn take_turn(&mut self, row: &Row, system: &System, job: &Job) -> Result<Sample> {
        let job = Job { depth: job.depth * system.depth_factor.unwrap_or(1), ..job.clone() };
        let apply = |lab: &mut Lab, steps| {
            let subject = key(row, system).and_then(|key| lab.subjects.get_mut(&key));
            subject.map_or(Ok(()), |subject| subject.apply(steps))
        };
        let fresh = key(row, system).filter(|_| row.fresh);
        if let Some(key) = &fresh {
            self.start(key)?;
        }
        match &mut self.ceph {
            Some(ceph) if system.probe == Some(Probe::Ceph) => ceph.apply(&row.before)?,
            _ if !row.before.is_empty() => apply(self, &row.before)?,
            _ => {}
        }
        apply(self, &system.before)?;
        let sample = self.probe(row, system, &job)?;
        match fresh.and_then(|key| self.subjects.remove(&key)) {
            Some(subject) => subject.cluster.destroy()?,
            None => apply(self, &system.after)?,
        }
        Ok(sample)
    }

    fn probe(&mut self, row: &Row, system: &System, job: &Job) -> Result<Sample> {
        let volume = system.volume.as_deref().unwrap_or("v");
        let mut related = self.ceph.as_ref().map(Ceph::pids).unwrap_or_default();
        for subject in self.subjects.values() {
            related.extend(subject.cluster.pids(None)?);
        }
        let turn = || {
            let subject = &self.subjects[&key(row, system).context("the row names no cluster")?];
            let meter = Meter {
                daemons: subject.cluster.pids(Some("blockd"))?,
                related: related.clone(),
                profile: self.profile.clone(),
            };
            anyhow::Ok(Turn { subject, cluster: &subject.cluster, meter, volume, job })
        };
        match system.probe.unwrap_or(row.probe) {
            Probe::Fio => turn()?.fio(row.warm_up),
            Probe::RawFile => turn()?.raw_file(),
            Probe::Floor => turn()?.floor(row.probe == Probe::Steady),
            Probe::Counts => turn()?.counts(),
            Probe::Pgbench => pgbench::on_volume(turn()?.cluster, volume, job),
            Probe::LocalPgbench => pgbench::on_local_files(turn()?.cluster, job),
            Probe::Qemu => turn()?.qemu(),
            Probe::VhostUser => turn()?.vhost_user(),
            Probe::Steady => turn()?.steady(),
            Probe::Shards => turn()?.shards(),
            Probe::BesideStream => turn()?.beside_stream(),
            Probe::LimitChange => turn()?.limit_change(),
            Probe::Rebuild => turn()?.rebuild(),
            Probe::Idle => turn()?.idle(),
            Probe::WriteCost => store::write_cost(turn()?.subject, job),
            Probe::Footprint => store::footprint(turn()?.subject),
            Probe::RestartPause => store::restart_pause(turn()?.subject, job),
            Probe::Churn => store::churn(turn()?.subject, job),
            Probe::Ceph => {
                let ceph = self.ceph.as_ref().expect("`prepare` has started Ceph");
                Meter { daemons: ceph.osd_pids(), related, profile: self.profile.clone() }
                    .run(|| ceph.fio(&job.fio_options()))
            }
            Probe::Guest => self.guest.as_mut().expect("`prepare` has started the guest").run(volume, job),
            Probe::Simulation => simulation(&row.name),
        }
    }

    /// Removes all systems after a failure, so that the next row starts afresh. The clusters keep their logs.
    pub fn abandon(&mut self) {
        self.subjects.clear();
        self.ceph = None;
        self.guest = None;
    }

    pub fn destroy(self) -> Result<()> {
        self.guest.map_or(Ok(()), Guest::quit)?;
        self.subjects.into_values().try_for_each(|subject| subject.cluster.destroy())
    }
}

/// Runs the example `scale` of the crate `cluster`. Each size gets its own process, so that its memory can be measured.
fn simulation(argument: &str) -> Result<Sample> {
    let output =
        binaries::cargo("run --quiet --release -p cluster --example scale --").arg(argument).run()?;
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    let figures: Option<Sample> = output.split_whitespace().skip(1).map(parse).collect();
    figures.with_context(|| format!("the example `scale` printed something unexpected: {output}"))
}
