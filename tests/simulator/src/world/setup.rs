//! Creates the cluster and its volumes, and advances the run to the fault and recovery phases.

use crate::cluster::net::{HostIndex, node_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::{Phase, START, Scheduled, World};
use cluster::stored::setting_set::Setting;
use cluster::stored::{ClusterInit, DriveAdd, LevelRaise, NodeAdd};
use proto::limits::LEASE_EXPIRY_WAIT;
use proto::{PublicKeyId, Span, Time};
use schema::{rpc, v1};
use store::FormatParams;

/// The volumes must be ready and aged by this time.
const SETUP_DEADLINE: Time = Time(START.0 + Span::secs(60).0);

impl World {
    /// Formats the drives, registers nodes and drives with metad, and schedules the processes to start.
    pub fn create_cluster(&mut self) {
        let cluster = self.metad.cluster();
        self.metad.apply_directly(ClusterInit { cluster, name: "sim".into() });
        for i in 0..self.hosts.len() {
            let name = format!("n{}", i + 1);
            let address = format!("{name}:1");
            let identity = PublicKeyId(i as u128 + 1);
            let has_zones = self.scenario.pools.is_some_and(|pools| pools.zones);
            let zone = if has_zones { format!("z{}", i % 3) } else { String::new() };
            self.metad.apply_directly(NodeAdd { name, zone, address, identity });
            self.create_drives(i);
            self.schedule(Span::millis(1), Scheduled::Start { host: i });
        }
        self.metad.apply_directly(LevelRaise { to: proto::compat::FeatureLevel::NEWEST });
        self.create_pools();
        self.choose_rebuild_pace();
        if let Some(bytes) = self.scenario.block_map {
            self.metad.set(Setting::BlockMap(bytes));
        }
        if let Some(bytes) = self.scenario.history_memory {
            self.metad.set(Setting::HistoryMemory(bytes));
        }
        if let Some(span) = self.scenario.settle_time {
            self.metad.set(Setting::SettleTime(span.as_millis()));
        }
        if let Some(d) = self.scenario.down_out {
            self.metad.set(Setting::DownOut(d.as_millis()));
        }
        if self.scenario.operator.clones > 0 {
            self.metad.set(Setting::Trash(self.scenario.operator.trash.as_millis()));
        }
        self.metad.set(Setting::Scrub(self.scenario.scrub.as_millis()));
        // A fault lowers `full_percent`, which may not fall below `warn_percent`.
        self.metad.set(Setting::WarnPercent(50));
        if let Some(percent) = self.scenario.strict_fill {
            self.metad.set(Setting::FullPercent(percent));
        }
        if self.scenario.drift.iter().any(|d| *d != 0) {
            self.counts.fault(Fault::ClockDrift);
        }
        self.elect();
        self.schedule(Span::millis(100), Scheduled::PeriodicCheck);
    }

    /// Sets each pace in a quarter of the seeds. The rest keep the default.
    fn choose_rebuild_pace(&mut self) {
        let choice = proto::checksum::xxh3(self.scenario.seed, b"rebuild_pace") % 4;
        let paces = [v1::RebuildPace::Gentle, v1::RebuildPace::Balanced, v1::RebuildPace::Urgent];
        if let Some(&pace) = paces.get(choice as usize) {
            self.metad.set(Setting::RebuildPace(pace.into()));
        }
    }

    fn create_drives(&mut self, host: usize) {
        let node = node_of(host);
        let cluster = self.metad.cluster();
        for i in 0..self.hosts[host].disks.len() {
            let d = &mut self.hosts[host].disks[i];
            let drive = d.id;
            let capacity = d.medium.size();
            let params =
                FormatParams { size: capacity, cluster, node, drive, journal: Some(self.scenario.journal) };
            d.medium.format(&params).expect("the simulated drives can be formatted");
            let path = format!("/dev/sim{i}");
            self.metad.apply_directly(DriveAdd { node, drive, capacity, path, pool: None, media: None });
            if let Some(model) = self.scenario.liar_model(host, i) {
                self.make_liar(host, i, model);
            }
        }
    }

    /// Advances the setup and fault phases once they are complete.
    pub fn next_phase(&mut self) {
        match self.phase {
            Phase::Setup => self.create_volumes(),
            Phase::Faults if self.script.is_running() || self.blackout.is_pending() => {}
            Phase::Faults if self.all_issued() && self.faults_left == 0 => self.end_all_faults(),
            Phase::Faults if self.now.0 > self.ageing.duration.0 + self.scenario.duration.0 * 3 => {
                self.end_all_faults()
            }
            _ => {}
        }
    }

    /// Returns whether the volumes may be requested. If the scenario creates them during an outage, this
    /// first kills a node, once metad knows all drives to be up.
    fn prepare_creation(&mut self) -> bool {
        let Some(lead) = self.scenario.redundancy.outage_before_creation else {
            // A script needs a healthy volume, and fences that do not wait because the processes have just started.
            let settled = !self.script.is_directed() || self.now > START + LEASE_EXPIRY_WAIT;
            return settled && self.hosts.iter().all(|h| h.runs());
        };
        let state = &self.metad.state;
        let all_up = state.drives().iter().all(|(id, d)| !d.mounts.is_empty() && !state.drive_down(*id));
        if all_up && self.hosts.iter().all(|h| h.last_fault == Time::ZERO) {
            let host = self.rng.index(self.hosts.len());
            let downtime = Span::secs(self.rng.within(4, 12));
            self.crash_for(host, downtime);
        }
        self.hosts.iter().any(|h| h.last_fault > Time::ZERO && self.now.since(h.last_fault) >= lead)
    }

    /// Returns the host on which a volume's guest must start, if the scenario cares.
    pub fn first_host(&self, volume: usize) -> Option<HostIndex> {
        let wanted = self.scenario.guest_has_replica?;
        let holders = self.replica_hosts(volume);
        (0..self.hosts.len()).find(|host| holders.contains(host) == wanted)
    }

    /// Requests the missing volumes. Once all are ready, starts the workload and schedules the faults.
    fn create_volumes(&mut self) {
        let may_create = self.prepare_creation();
        for v in 0..self.volumes.len() {
            let name = self.volumes[v].name.clone();
            if self.metad.branch(&name).is_none() && may_create {
                let request = v1::CreateVolumeRequest {
                    config: self.config_for(&name, None),
                    name,
                    size: self.scenario.initial_size(&self.volumes[v].layout),
                    chunk_bytes: 1 << proto::limits::CHUNK_SHIFT_MIN,
                    copies: self.scenario.redundancy.copies[v].into(),
                    ..Default::default()
                };
                self.call(rpc::CreateVolume, request);
            }
        }
        // A node announces a mounted drive by closing its links, and LOAD is about the effects of load alone.
        let surge = self.scenario.surge();
        let all_mounted = self.metad.state.drives().values().all(|drive| !drive.mounts.is_empty());
        let are_ready = self.volumes.iter().all(|v| self.metad.ready(&v.name));
        if (all_mounted || surge == Span(0)) && are_ready && self.age() {
            self.trace.note(self.now, || "the volumes are ready".into());
            self.phase = Phase::Faults;
            self.surge_until = self.now + surge;
            let after_surge = |delay: Span| Span(surge.0 + delay.0);
            for volume in 0..self.volumes.len() {
                let host = self.first_host(volume);
                self.schedule(Span(1), Scheduled::Attach { volume, host, force: false });
                self.schedule(Span::millis(1), Scheduled::Guest { volume });
                let layout = &self.volumes[volume].layout;
                // A directed scenario grows the volume at a step of its script.
                if self.scenario.initial_size(layout) < self.scenario.bytes_of(layout)
                    && !self.script.is_directed()
                {
                    let after = Span(self.rng.below(self.scenario.duration.0 / 2));
                    self.schedule_step(after, FaultStep::Grow { volume });
                }
                if self.scenario.operator.migrations > 0 {
                    self.schedule(after_surge(Span::secs(1)), Scheduled::Migration { volume });
                }
            }
            self.schedule_step(Span::secs(1), FaultStep::AttendToLosses);
            if self.scenario.publications {
                self.schedule(Span(1), Scheduled::Publications);
            }
            if self.scenario.shares {
                self.start_shares();
            }
            self.start_script(after_surge(Span(0)));
            if self.scenario.operator.snapshots > 0 {
                self.schedule(after_surge(Span::millis(20)), Scheduled::Operator);
            }
            if self.scenario.pools.is_some() {
                self.schedule_step(after_surge(Span::secs(1)), FaultStep::Pools);
            }
            for (count, step) in [
                (self.scenario.redundancy.changes, FaultStep::ChangeCopies),
                (self.scenario.drive_growths, FaultStep::GrowDrive),
                (self.scenario.compression_changes, FaultStep::ChangeCompression),
            ] {
                for _ in 0..count {
                    let after = Span(self.rng.below(self.scenario.duration.0));
                    self.schedule_step(after_surge(after), step.clone());
                }
            }
            if self.scenario.blackout {
                let after = Span(self.rng.below(self.scenario.duration.0 / 2));
                self.schedule_blackout(after_surge(after));
            }
            for _ in 0..self.scenario.fault_count {
                let after = Span(self.rng.below(self.scenario.duration.0));
                self.schedule(after_surge(after), Scheduled::Fault);
            }
        } else if self.now > SETUP_DEADLINE {
            self.fail("LIVE", "the volumes did not become ready".into());
        }
    }
}
