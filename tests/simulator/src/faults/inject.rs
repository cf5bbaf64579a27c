//! Chooses faults at random, and injects them.

use crate::cluster::bad_sectors::Mirrored;
use crate::cluster::host::Interruption;
use crate::cluster::net::{ConnId, HostIndex};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::scenario::GIGABIT;
use crate::workload::guest::ClientState;
use crate::world::{Phase, Scheduled, World};
use proto::limits::FULL_PERCENT_DEFAULT;
use proto::{Span, Time};
use schema::{rpc, v1};

impl World {
    /// Injects one fault, drawing again if the chosen kind is not possible right now.
    pub fn inject_fault(&mut self) {
        if self.phase != Phase::Faults {
            return;
        }
        self.faults_left = self.faults_left.saturating_sub(1);
        for _ in 0..20 {
            let kind = self.draw_fault();
            if self.try_inject(kind) {
                return;
            }
        }
    }

    /// Injects a fault shortly after a session has started serving, while its recovered state is most
    /// fragile.
    pub fn follow_up_fault(&mut self, host: HostIndex) {
        if self.phase != Phase::Faults {
            return;
        }
        let kind = self.rng.pick(&[
            Fault::PowerLossAll,
            Fault::PowerLossAll,
            Fault::PowerLoss,
            Fault::ProcessCrash,
            Fault::Takeover,
        ]);
        match kind {
            Fault::PowerLossAll => self.power_loss_of_all(),
            Fault::Takeover => self.take_over(),
            kind => self.fault_of_host(kind, host),
        };
    }

    fn draw_fault(&mut self) -> Fault {
        let total: u64 = self.scenario.faults.iter().map(|f| f.1).sum();
        let mut k = self.rng.below(total);
        for (f, weight) in &self.scenario.faults {
            if k < *weight {
                return *f;
            }
            k -= weight;
        }
        unreachable!("the draw is below the sum of the weights")
    }

    /// Returns the number of hosts whose process is down or stopped.
    fn away(&self) -> usize {
        self.hosts.iter().filter(|h| !h.runs() || h.stopped).count()
    }

    /// Tries to inject a fault. Returns false if it is not possible right now.
    pub fn try_inject(&mut self, kind: Fault) -> bool {
        let mut host = self.rng.index(self.hosts.len());
        // Favor hosts with a guest, because faults there have the most consequences.
        if self.rng.permille(300) {
            let v = self.random_volume();
            host = self.volumes[v].current_client().map_or(host, |c| c.host);
        }
        match kind {
            Fault::ProcessCrash
            | Fault::CrashBetweenEffects
            | Fault::PowerLoss
            | Fault::Stop
            | Fault::StopBetweenEffects
            | Fault::DiskError
            | Fault::PassingDiskError => self.fault_of_host(kind, host),
            Fault::PowerLossAll => self.power_loss_of_all(),
            Fault::DoubtAfterPause => self.pause_before_doubt(),
            Fault::MetadRestored => self.lose_metadata(),
            Fault::LinkBreak | Fault::LinkHalfBreak => self.break_link(kind),
            Fault::DataOneWay | Fault::DataTwoWay => self.partition_data(kind, host),
            Fault::MtuBlackHole => self.inject_mtu_black_hole(host),
            Fault::ForcedAttach | Fault::CleanMove => self.move_guest(kind),
            Fault::Takeover => self.take_over(),
            Fault::DiskSlow => {
                let until = self.now + Span::millis(self.rng.within(500, 8000));
                let by = Span::millis(self.rng.pick(&[5, 50, 400, 1500]));
                let d = self.rng.index(self.hosts[host].disks.len());
                self.hosts[host].disks[d].slow = Some((until, by));
                self.break_links_of_slow_host(host);
                self.record_fault(kind, host)
            }
            Fault::NetSlow => {
                let by = Span::millis(self.rng.pick(&[2, 20, 150, 600]));
                self.net.slow_down(host, by);
                let after = Span::millis(self.rng.within(500, 6000));
                self.schedule_step(after, FaultStep::NetFast { host });
                self.record_fault(kind, host)
            }
            Fault::Isolate => self.stall_flushes_then_partition(),
            Fault::BitFlip | Fault::LostWrite | Fault::Misdirected => self.inject_corruption(kind, host),
            Fault::PassingReadErrors => self.inject_read_errors(host),
            Fault::CorruptionStranded => self.strand_corruption(host),
            Fault::BadMetadataSector => {
                let page = self.rng.pick(&[Mirrored::Superblock, Mirrored::LogPage, Mirrored::ChecksumPage]);
                let done = self.damage_metadata(host, page);
                // A running store replaces most pages before it needs them.
                if done && self.rng.permille(500) {
                    self.fault_of_host(Fault::ProcessCrash, host);
                }
                done
            }
            Fault::DriveLost | Fault::RolledBack => self.lose_drive(kind, host),
            Fault::FullThresholdLowered if self.metad.has_leader() => {
                let percent = self.rng.pick(&[50, 60, 75]);
                self.set_full_threshold(percent);
                let after = Span::millis(self.rng.within(500, 8000));
                self.schedule_step(after, FaultStep::ResetFullThreshold);
                self.record_fault(kind, host)
            }
            _ => self.fault_of_metad(kind, host),
        }
    }

    /// Counts and traces an injected fault. Always returns true, so that injectors can end with this call.
    pub fn record_fault(&mut self, kind: Fault, host: HostIndex) -> bool {
        self.counts.fault(kind);
        self.hosts[host].last_fault = self.now;
        self.trace.step(self.now, 3, kind as u64, || format!("FAULT {} (n{})", kind.name(), host + 1));
        true
    }

    fn fault_of_host(&mut self, kind: Fault, host: HostIndex) -> bool {
        if !self.hosts[host].runs() || self.hosts[host].stopped {
            return false;
        }
        // Usually keep a majority of the hosts running, so that the workload makes progress.
        if self.away() * 2 >= self.hosts.len() - 1 && !self.rng.permille(250) {
            return false;
        }
        match kind {
            Fault::ProcessCrash => self.crash(host, false),
            Fault::CrashBetweenEffects | Fault::StopBetweenEffects => {
                let end =
                    if kind == Fault::CrashBetweenEffects { Interruption::Crash } else { Interruption::Stop };
                let after = self.rng.within(1, 200);
                self.hosts[host].pending_failure = Some((after, end));
            }
            // Cut the power while the node is busy, to hit the gap between a write and its flush.
            Fault::PowerLoss if self.rng.permille(300) => {
                let after = self.rng.within(1, 300);
                self.hosts[host].pending_failure = Some((after, Interruption::Power));
            }
            Fault::PowerLoss => {
                // Sometimes the network fails first, so that the local drive receives writes that the other
                // replicas miss.
                let first = self.rng.permille(400);
                if first {
                    let others = (0..self.hosts.len()).filter(|h| *h != host);
                    let cuts = others.map(|o| (host, o)).collect();
                    self.partition_for(cuts, 30, 30);
                }
                let after = if first { self.rng.within(500, 30_000) } else { 0 };
                self.schedule(Span::micros(after), Scheduled::PowerLoss { host });
            }
            Fault::Stop => self.stop(host, false),
            _ => return self.fail_drive(kind, host),
        }
        true
    }

    /// Makes all I/O of one of the host's drives fail until its process restarts or, if the fault is a passing one, until
    /// a retry. Returns whether it did.
    pub fn fail_drive(&mut self, kind: Fault, host: HostIndex) -> bool {
        let d = self.rng.index(self.hosts[host].disks.len());
        let disk = &mut self.hosts[host].disks[d];
        if disk.failing {
            return false;
        }
        let passes = kind == Fault::PassingDiskError && !disk.is_unusable;
        disk.has_failed = true;
        disk.failing = true;
        disk.fault_passes = passes;
        self.mark_host_damaged(host);
        self.assess_second_failure(host);
        if !passes {
            let run_id = self.hosts[host].run_id;
            self.schedule_step(Span::secs(9), FaultStep::RepairDrive { host, run_id });
        }
        self.record_fault(kind, host)
    }

    pub fn inject_power_loss(&mut self, host: HostIndex) {
        if self.phase != Phase::Faults || !self.hosts[host].powered {
            return;
        }
        self.counts.fault(Fault::PowerLoss);
        let downtime = Span::millis(self.rng.pick(&[100, 1000, 3000, 8000, 15_000]));
        self.power_loss(host, downtime);
    }

    /// Stops a process, like `SIGSTOP`, and schedules it to resume.
    pub fn stop(&mut self, host: HostIndex, between: bool) {
        let h = &mut self.hosts[host];
        if !h.runs() || h.stopped {
            return;
        }
        h.stopped = true;
        let run_id = h.run_id;
        let mut after = Span::millis(self.rng.pick(&[20, 200, 800, 2500, 3500, 7000]));
        let kind = match between {
            true => Fault::StopBetweenEffects,
            false if self.scenario.long_stops => {
                after = Span::secs(60);
                Fault::LongStop
            }
            false => Fault::Stop,
        };
        self.record_fault(kind, host);
        self.schedule_step(after, FaultStep::Continue { host, run_id });
    }

    fn power_loss_of_all(&mut self) -> bool {
        self.cut_all_power(None);
        true
    }

    /// Pauses a guest's writes for about as long as the drives need to store its durable watermark. The doubt follows
    /// at the end of the pause, or among the first new writes.
    fn pause_before_doubt(&mut self) -> bool {
        let volume = self.random_volume();
        if self.volumes[volume].current_client().is_none_or(|client| client.state != ClientState::Open) {
            return false;
        }
        let pause_ms = self.rng.within(2500, 6000);
        self.volumes[volume].idle_until = self.now + Span::millis(pause_ms);
        let after = Span::millis(pause_ms + self.rng.pick(&[0, 0, 20, 300]));
        self.schedule_step(after, FaultStep::DoubtAroundGuest { volume });
        true
    }

    /// Cuts the power of all hosts but the guest's, where only a drive fails.
    fn doubt_around_guest(&mut self, volume: usize) {
        let Some(guest) = self.volumes[volume].current_client().map(|client| client.host) else { return };
        if self.phase != Phase::Faults || self.hosts[guest].stopped {
            return;
        }
        self.record_fault(Fault::DoubtAfterPause, guest);
        self.fail_drive(Fault::PassingDiskError, guest);
        for host in (0..self.hosts.len()).filter(|host| *host != guest) {
            let downtime = Span::millis(self.rng.within(100, 2000));
            self.power_loss(host, downtime);
        }
    }

    /// Breaks some connections of a host whose drive has just become slow. Requests are then retransmitted,
    /// and overtaken by newer ones, while the originals are still in progress.
    fn break_links_of_slow_host(&mut self, host: HostIndex) {
        let touches_host = |c: &ConnId| self.net.hosts_of(*c).contains(&host);
        let conns: Vec<ConnId> = self.net.live().into_iter().filter(touches_host).collect();
        for conn in conns {
            if self.rng.permille(400) {
                let detect_after = [1, 1].map(|least| Span::micros(self.rng.within(least, 300)));
                let after = Span::millis(self.rng.within(1, 200));
                self.counts.fault(Fault::LinkBreak);
                self.schedule(after, Scheduled::Break { conn, detect_after });
            }
        }
    }

    fn break_link(&mut self, kind: Fault) -> bool {
        let live = self.net.live();
        if live.is_empty() {
            return false;
        }
        // Prefer a connection to a host with a slow drive, for the reason given at `break_links_of_slow_host`.
        let now = self.now;
        let is_slow =
            |h: &HostIndex| self.hosts[*h].disks.iter().any(|d| d.slow.is_some_and(|(until, _)| until > now));
        let slow: Vec<ConnId> =
            live.iter().copied().filter(|c| self.net.hosts_of(*c).iter().any(is_slow)).collect();
        let conn = if slow.is_empty() { self.rng.pick(&live) } else { self.rng.pick(&slow) };
        for h in self.net.hosts_of(conn) {
            self.hosts[h].last_fault = self.now;
        }
        let soon = |r: &mut crate::rng::Rng| Span::micros(r.within(1, 300));
        let mut detect_after = [soon(&mut self.rng), soon(&mut self.rng)];
        let mut after = 0;
        if kind == Fault::LinkHalfBreak {
            // Delay the last bytes sent to one end, so that they arrive after the other end has reconnected.
            let end = self.rng.index(2);
            detect_after[end] = Span::millis(self.rng.within(1, 3000));
            self.net.stall(conn, end);
            after = self.rng.pick(&[1, 500, 5000, 40_000]);
        }
        self.counts.fault(kind);
        self.trace.step(self.now, 3, kind as u64, || format!("FAULT {} ({conn:?})", kind.name()));
        self.schedule(Span::micros(after), Scheduled::Break { conn, detect_after });
        true
    }

    pub fn connection_breaks(&mut self, conn: ConnId, detect_after: [Span; 2]) {
        let transits = self.net.break_conn(self.now, conn, detect_after, &mut self.rng);
        self.schedule_transits(transits);
    }

    /// Simulates an MTU black hole. Handshakes succeed but long packets are lost, so each connection times
    /// out and is reestablished at once.
    fn inject_mtu_black_hole(&mut self, host: HostIndex) -> bool {
        let others = (0..self.hosts.len()).filter(|h| *h != host);
        let out = self.rng.permille(500);
        let mut cuts: Vec<_> = others.map(|o| if out { (host, o) } else { (o, host) }).collect();
        if self.rng.permille(500) {
            let one = self.rng.index(cuts.len());
            cuts = vec![cuts[one]];
        }
        cuts.iter().for_each(|(a, b)| self.net.limit_mtu(*a, *b));
        let after = Span::millis(self.rng.pick(&[1000, 3000, 7000, 12_000]));
        self.schedule_step(after, FaultStep::Data { cuts });
        self.record_fault(Fault::MtuBlackHole, host)
    }

    fn partition_data(&mut self, kind: Fault, host: HostIndex) -> bool {
        let n = self.hosts.len();
        // Partition the host from one peer or from all of them.
        let others: Vec<HostIndex> = if self.rng.permille(500) {
            vec![self.other_host(host)]
        } else {
            (0..n).filter(|h| *h != host).collect()
        };
        let out = self.rng.permille(500);
        let mut cuts = vec![];
        for o in others {
            if kind == Fault::DataTwoWay || out {
                cuts.push((host, o));
            }
            if kind == Fault::DataTwoWay || !out {
                cuts.push((o, host));
            }
        }
        for (a, b) in &cuts {
            self.net.cut(*a, *b);
        }
        let after = Span::millis(self.rng.pick(&[50, 300, 1000, 3000, 7000]));
        self.schedule_step(after, FaultStep::Data { cuts });
        self.record_fault(kind, host)
    }

    fn move_guest(&mut self, kind: Fault) -> bool {
        let volume = self.random_volume();
        let v = &mut self.volumes[volume];
        let Some(i) = v.clients.iter().rposition(|c| c.alive() && !c.displaced) else { return false };
        if v.clients[i].state != ClientState::Open {
            return false;
        }
        let host = v.clients[i].host;
        let number = v.clients[i].number;
        if kind == Fault::CleanMove {
            v.clients[i].state = ClientState::Leaving;
            self.schedule(Span(1), Scheduled::Guest { volume });
            self.leave_if_idle(volume);
        } else {
            v.clients[i].displaced = true;
            let linger = Span::millis(self.rng.pick(&[1, 500, 2000, 6000]));
            self.schedule(linger, Scheduled::CloseDisplaced { volume, client: number });
            let elsewhere = self.other_host(host);
            self.schedule(Span(1), Scheduled::Attach { volume, host: Some(elsewhere), force: true });
        }
        self.record_fault(kind, host)
    }

    /// Partitions or stops a guest's node, and attaches the guest elsewhere by force. The displaced client
    /// keeps issuing requests.
    fn take_over(&mut self) -> bool {
        let volume = self.random_volume();
        let v = &mut self.volumes[volume];
        let Some(i) = v.clients.iter().rposition(|c| c.alive() && !c.displaced) else { return false };
        if v.clients[i].state != ClientState::Open || self.hosts[v.clients[i].host].stopped {
            return false;
        }
        v.clients[i].displaced = true;
        let host = v.clients[i].host;
        let number = v.clients[i].number;
        let elsewhere = self.other_host(host);
        let n = self.hosts.len();
        let style = self.rng.below(5);
        match style {
            0 => {
                let after = self.rng.within(1, 60);
                self.hosts[host].pending_failure = Some((after, Interruption::Stop));
            }
            1 | 2 => {
                let others: Vec<HostIndex> = (0..n).filter(|h| *h != host).collect();
                let cuts = others.iter().flat_map(|&o| [(host, o), (o, host)]).collect();
                self.partition_for(cuts, 5000, 9000);
                // Usually cut it off from metad too, so that it cannot learn of the takeover.
                if self.rng.permille(700) {
                    self.partition_control(host, Span::secs(9));
                }
                // Also restart the other nodes, which makes them forget the leases that they granted.
                let restarts = style == 2;
                for o in others.into_iter().filter(|_| restarts) {
                    if self.rng.permille(700) {
                        let downtime = Span::millis(self.rng.pick(&[5, 50, 200, 500]));
                        self.crash_for(o, downtime);
                    }
                }
            }
            _ => {
                // Delay its writes to one replica until a newer session exists.
                let to = self.other_host(host);
                self.partition_for(vec![(host, to)], 2300, 3600);
            }
        }
        let soon = Span::millis(self.rng.below(if style == 1 { 2500 } else { 900 }));
        self.schedule(soon, Scheduled::Attach { volume, host: Some(elsewhere), force: true });
        let linger = Span::millis(self.rng.within(4000, 11_000));
        self.schedule(linger, Scheduled::CloseDisplaced { volume, client: number });
        self.record_fault(Fault::Takeover, host)
    }

    /// Stalls flushes on all hosts but the guest's, and then partitions the guest's host until its session
    /// ends.
    ///
    /// FUA writes reach every replica and wait for the flush, while newer writes to the same blocks complete.
    /// The next session must then retry the incomplete writes.
    fn stall_flushes_then_partition(&mut self) -> bool {
        let volume = self.random_volume();
        let open = self.volumes[volume].current_client().filter(|c| c.state == ClientState::Open);
        let Some(host) = open.map(|c| c.host) else {
            return false;
        };
        let until = self.now + Span::secs(2);
        for (_, h) in self.hosts.iter_mut().enumerate().filter(|(h, _)| *h != host) {
            h.disks.iter_mut().for_each(|d| d.flushes_from = until);
        }
        let after = Span::millis(self.rng.within(50, 1500));
        self.schedule(after, Scheduled::Isolate { host });
        true
    }
    pub fn isolate_host(&mut self, host: HostIndex) {
        if self.phase == Phase::Faults {
            let others = (0..self.hosts.len()).filter(|h| *h != host);
            let cuts = others.flat_map(|o| [(host, o), (o, host)]).collect();
            self.partition_for(cuts, 7000, 10_000);
            // Without metad the node loses the volume to a maintenance session on another node.
            self.partition_control(host, Span::secs(8));
            self.record_fault(Fault::Isolate, host);
        }
    }

    /// Partitions the given directions for a random time between `least` and `most` milliseconds.
    pub fn partition_for(&mut self, cuts: Vec<(HostIndex, HostIndex)>, least: u64, most: u64) {
        for (a, b) in &cuts {
            self.net.cut(*a, *b);
            self.hosts[*a].last_fault = self.now;
            self.hosts[*b].last_fault = self.now;
        }
        let after = Span::millis(self.rng.within(least, most));
        self.schedule_step(after, FaultStep::Data { cuts });
    }

    pub fn run_fault_step(&mut self, step: FaultStep) {
        self.trace.step(self.now, 4, 0, || format!("END {step:?}"));
        match step {
            FaultStep::Continue { host, run_id } => {
                if self.hosts[host].run_id == run_id {
                    self.resume(host);
                }
            }
            FaultStep::Data { cuts } => {
                for (a, b) in cuts {
                    self.hosts[a].last_fault = self.now;
                    self.hosts[b].last_fault = self.now;
                    let transits = self.net.heal(self.now, a, b, &mut self.rng);
                    self.schedule_transits(transits);
                }
            }
            FaultStep::NetFast { host } => self.net.speed_up(host),
            FaultStep::RetryDrives { host, run_id } => self.retry_drives(host, run_id),
            FaultStep::RepairDrive { host, run_id } => {
                if self.hosts[host].run_id == run_id {
                    self.crash(host, false);
                }
            }
            FaultStep::Control { host } => self.heal_control_partition(host),
            FaultStep::Leader => self.elect(),
            FaultStep::ResetFullThreshold if self.metad.has_leader() => {
                self.set_full_threshold(u64::from(FULL_PERCENT_DEFAULT))
            }
            FaultStep::ResetFullThreshold => self.schedule_step(Span::millis(500), step),
            FaultStep::CutPower { host, downtime } => {
                if self.phase == Phase::Faults {
                    self.power_loss(host, downtime);
                }
            }
            FaultStep::DoubtAroundGuest { volume } => self.doubt_around_guest(volume),
            FaultStep::Blackout(step) => self.blackout_step(step),
            FaultStep::ReplaceDrive { drive } => {
                if let Some((host, _)) = self.find_disk(drive) {
                    self.replace_drive(host, self.disk_of(drive));
                }
            }
            FaultStep::RescuePlanned(plan) => self.rescue_planned(&plan),
            FaultStep::AttendToLosses => self.attend_to_losses(),
            FaultStep::MetadFast => self.end_metad_slowdown(),
            FaultStep::DiscardLeftovers => self.discard_leftovers(),
            FaultStep::ChangeCopies => self.change_copies(),
            FaultStep::ChangeCompression => self.change_compression(),
            FaultStep::GrowDrive => self.grow_drive(),
            FaultStep::Pools => self.pool_step(),
            FaultStep::Grow { volume } => self.grow_to_region(volume),
            FaultStep::Undrain { drive } if self.metad.has_leader() => {
                self.set_draining(drive, false);
            }
            FaultStep::Undrain { .. } => self.schedule_step(Span::millis(500), step),
        }
    }

    /// Sets the drive usage, in percent, above which guests cannot allocate space.
    pub fn set_full_threshold(&mut self, percent: u64) {
        let key = "full_percent".into();
        let value = percent.to_string();
        self.call(rpc::SetConfig, v1::SetConfigRequest { key, value, ..Default::default() });
    }

    /// Returns a drained drive to service. A delayed drain command may have been applied after its
    /// cancellation.
    pub fn use_all_drives(&mut self) {
        let installed = |drive| self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.id == drive);
        let emptied = self.metad.state.drives().iter().find(|(id, d)| d.retired && installed(**id));
        let emptied = emptied.map(|(id, _)| *id);
        if let Some(drive) = emptied.filter(|_| self.metad.has_leader()) {
            self.set_draining(drive, false);
        }
    }

    /// Ends all lasting faults, including a slow network, and enters the recovery phase.
    pub fn end_all_faults(&mut self) {
        self.trace.step(self.now, 5, 0, || "fault injection ends".into());
        self.net.bandwidth = self.net.bandwidth.map(|rate| rate.max(GIGABIT));
        let cuts = self.net.cuts();
        self.run_fault_step(FaultStep::Data { cuts });
        for host in 0..self.hosts.len() {
            self.net.speed_up(host);
            self.heal_control_partition(host);
            self.hosts[host].pending_failure = None;
            for d in &mut self.hosts[host].disks {
                d.slow = None;
                d.reads_fail_until = d.reads_fail_until.min(self.now);
            }
            self.resume(host);
            if !self.hosts[host].runs() {
                self.schedule(Span::millis(1), Scheduled::Start { host });
            } else if self.hosts[host].disks.iter().any(|d| d.failing && !(d.fault_passes && d.failed)) {
                // The operator repairs the drive and restarts the process.
                self.crash(host, false);
            }
        }
        self.elect();
        self.end_metad_slowdown();
        let until = Time(self.now.0 + Span::secs(120).0);
        self.phase = Phase::Recovery { until };
        if self.scenario.small_drives {
            self.schedule(Span::secs(1), Scheduled::Operator);
        }
        self.abandon_offline_ops();
        self.end_share_faults();
        for volume in self.live_volumes() {
            self.schedule(Span(1), Scheduled::Guest { volume });
            self.schedule(Span(2), Scheduled::Attach { volume, host: None, force: true });
        }
    }
}
