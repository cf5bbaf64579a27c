//! Executes the steps of a script.

use crate::cluster::bad_sectors::Mirrored;
use crate::cluster::net::HostIndex;
use crate::counts::Fault;
use crate::directed::script::{Step, Trigger, Who};
use crate::faults::FaultStep;
use crate::faults::lying::LiarModel;
use crate::workload::driver::RequestKind;
use crate::workload::guest::ClientState;
use crate::world::{Scheduled, World};
use proto::Span;
use proto::limits::BLOCKS_PER_EXTENT;

/// How long a script waits for a trigger, or for the guest at the start of a round.
const PATIENCE: Span = Span::secs(6);

/// The interval at which a round checks whether the guest is attached.
const GUEST_POLL: Span = Span::millis(50);

impl World {
    pub fn start_script(&mut self, after: Span) {
        if self.script.is_directed() {
            self.script.is_running = true;
            self.resume_script_after(after);
        }
    }

    /// Notices whether the last event has reached the switch.
    pub fn observe_switch(&mut self) {
        if self.script.poll_switch() {
            self.trace.note(self.now, || "the switch of the seeded bug was reached".into());
            self.on_trigger(Trigger::SwitchReached);
        }
    }

    /// Continues the script if it waits for `trigger`.
    pub fn on_trigger(&mut self, trigger: Trigger) {
        if self.script.awaited.take_if(|awaited| *awaited == trigger).is_some() {
            self.resume_script_after(Span(0));
        }
    }

    fn resume_script_after(&mut self, after: Span) {
        self.schedule(after, Scheduled::Script { position: self.script.position });
    }

    /// Performs steps until one has to wait.
    pub fn continue_script(&mut self, position: usize) {
        // The timeout of an `Until` stays in the queue after its trigger has occurred.
        if position != self.script.position {
            return;
        }
        self.script.awaited = None;
        while let Some(&step) = self.script.steps.get(self.script.position) {
            if step.is_none() && !self.begin_round() {
                return self.resume_script_after(GUEST_POLL);
            }
            self.script.position += 1;
            let Some(step) = step else { continue };
            self.trace.step(self.now, 9, self.script.position as u64, || format!("SCRIPT {step:?}"));
            match step {
                Step::Wait(least, most) => {
                    let after = Span::micros(self.rng.within(least * 1000, most * 1000));
                    return self.resume_script_after(after);
                }
                Step::Until(trigger) => {
                    self.script.awaited = Some(trigger);
                    return self.resume_script_after(PATIENCE);
                }
                step => self.perform_step(step),
            }
        }
        self.script.is_running = false;
    }

    /// Assigns the roles. Returns false if the round must still wait for the guest.
    fn begin_round(&mut self) -> bool {
        let deadline = *self.script.round_deadline.get_or_insert(self.now + PATIENCE);
        let guest = match self.volumes[0].current_client() {
            Some(client) if client.state == ClientState::Open => client.host,
            _ if self.now < deadline => return false,
            _ => self.script.roles[0],
        };
        let holders = self.replica_hosts(0);
        let mut others = Vec::from_iter((0..self.hosts.len()).filter(|host| *host != guest));
        others.sort_by_cached_key(|host| (!holders.contains(host), self.rng.next()));
        self.script.roles = [guest, others[0], others[1]];
        self.script.round_deadline = None;
        true
    }

    fn hosts_in(&self, who: Who) -> Vec<HostIndex> {
        let [guest, peer, other_peer] = self.script.roles;
        match who {
            Who::Guest => vec![guest],
            Who::Peer => vec![peer],
            Who::OtherPeer => vec![other_peer],
            Who::Others => (0..self.hosts.len()).filter(|host| *host != guest).collect(),
            Who::All => (0..self.hosts.len()).collect(),
        }
    }

    fn perform_step(&mut self, step: Step) {
        let [guest, peer, _] = self.script.roles;
        match step {
            Step::Wait(..) | Step::Until(_) => unreachable!("the caller waits"),
            Step::Inject(kind) => _ = self.try_inject(kind),
            Step::Kill(who, _)
            | Step::PowerLoss(who, _)
            | Step::CutOffMetad(who, _)
            | Step::SlowDrive(who, _)
            | Step::StallFlushes(who, _)
            | Step::StallLargeWrites(who, _)
            | Step::FailDrive(who)
            | Step::FailDriveBriefly(who)
            | Step::Corrupt(who)
            | Step::FailReads(who, _)
            | Step::Drain(who)
            | Step::Reconnect(who)
            | Step::DamageSuperblock(who)
            | Step::ReadSnapshot(who) => {
                self.hosts_in(who).into_iter().for_each(|host| self.perform_on_host(step, host));
            }
            Step::Partition(who, time) => {
                self.mute(who, Who::All, time);
                self.mute(Who::All, who, time);
            }
            Step::Mute(from, to, time) => self.mute(from, to, time),
            Step::IgnoreFlushes(time) => {
                self.make_liar(guest, 0, LiarModel { delay: Span::millis(time), reorders: 0 })
            }
            Step::Blackout => self.begin_blackout(peer, None),
            Step::Takeover(who, linger) => self.replace_guest(self.hosts_in(who)[0], Span::millis(linger)),
            Step::RenewSession => self.force_migration(0, guest),
            Step::OpenStandby => _ = self.open_standby(0, peer),
            Step::KeepClients => self.volumes[0].reconnects = true,
            Step::EndMigration => self.end_reconnecting(0),
            Step::StartWriting => self.volumes[0].mix.writers = 4,
            Step::StopWriting => self.volumes[0].mix.writers = 0,
            Step::PauseGuest => self.volumes[0].frozen = true,
            Step::MoveToStandby => self.move_to_standby(0),
            Step::BreakLinksUnnoticed => self.break_links_unnoticed(guest),
            Step::Snapshot => self.request_snapshot(&self.live_volumes()),
            Step::DeleteSnapshots => self.visible_rows().iter().for_each(|row| self.delete_snapshot(row)),
            Step::History(is_on) => self.switch_history(is_on),
            Step::Changes { write, discard } => {
                self.volumes[0].mix.write = write;
                self.volumes[0].mix.discard = discard;
            }
            Step::WriteContents(contents) => self.volumes[0].mix.contents = contents,
            Step::Fill { first, count } => self.fill(first..first + count, BLOCKS_PER_EXTENT),
            Step::FillPartly { count } => self.fill(0..count, BLOCKS_PER_EXTENT / 4 * 3),
            Step::Compress => self.set_compression(self.volumes[0].name.clone(), true),
            Step::CloneVolume => self.request_clone(None),
            Step::Flatten => self.flatten(),
            Step::Grow => self.run_fault_step(FaultStep::Grow { volume: 0 }),
            Step::BackUpMetadata => self.metad.backup = Some(Box::new(self.metad.state.clone())),
            Step::RestoreMetadata => _ = self.lose_metadata(),
        }
    }

    fn perform_on_host(&mut self, step: Step, host: HostIndex) {
        let now = self.now;
        let disks = self.hosts[host].disks.iter_mut();
        match step {
            Step::Kill(_, time) => self.crash_for(host, Span::millis(time)),
            Step::PowerLoss(_, time) => self.power_loss(host, Span::millis(time)),
            Step::CutOffMetad(_, time) => self.partition_control(host, Span::millis(time)),
            Step::SlowDrive(_, time) => {
                disks.for_each(|disk| disk.slow = Some((now + Span::millis(time), Span::millis(200))))
            }
            Step::StallFlushes(_, time) => {
                disks.for_each(|disk| disk.flushes_from = now + Span::millis(time))
            }
            Step::StallLargeWrites(_, time) => {
                disks.for_each(|disk| disk.large_writes_stall_until = now + Span::millis(time))
            }
            Step::FailDrive(_) => _ = self.fail_drive(Fault::DiskError, host),
            Step::FailDriveBriefly(_) => _ = self.fail_drive(Fault::PassingDiskError, host),
            Step::Reconnect(_) => self.reconnect(0, host),
            Step::Corrupt(_) => _ = self.inject_corruption(Fault::BitFlip, host),
            Step::FailReads(_, time) => _ = self.fail_reads(host, 0, Span::millis(time)),
            Step::Drain(_) => self.set_draining(self.hosts[host].disks[0].id, true),
            Step::DamageSuperblock(_) => _ = self.damage_metadata(host, Mirrored::Superblock),
            Step::ReadSnapshot(_) => {
                if let Some(row) = self.visible_rows().iter().rfind(|row| row.sealed) {
                    self.open_reader(row, host);
                }
            }
            _ => unreachable!("{step:?} does not name hosts"),
        }
    }

    fn fill(&mut self, extents: std::ops::Range<u64>, blocks: u32) {
        let clients = &self.volumes[0].clients;
        if let Some(client) = clients.iter().rposition(|client| client.state == ClientState::Open) {
            for extent in extents {
                let first = extent * u64::from(BLOCKS_PER_EXTENT);
                self.issue_request(0, client, RequestKind::Write { first, count: blocks.into() });
            }
        }
    }

    fn mute(&mut self, from: Who, to: Who, time: u64) {
        let receivers = self.hosts_in(to);
        let pairs =
            self.hosts_in(from).into_iter().flat_map(|from| receivers.iter().map(move |to| (from, *to)));
        self.partition_for(pairs.filter(|(from, to)| from != to).collect(), time, time);
    }

    fn break_links_unnoticed(&mut self, host: HostIndex) {
        for conn in self.net.live() {
            if self.net.hosts_of(conn)[0] == host {
                self.net.stall(conn, 1);
                self.schedule(
                    Span::millis(200),
                    Scheduled::Break { conn, detect_after: [Span::millis(1), Span::secs(1)] },
                );
            }
        }
        self.record_fault(Fault::LinkHalfBreak, host);
    }

    fn replace_guest(&mut self, host: HostIndex, linger: Span) {
        let mut clients = self.volumes[0].clients.iter_mut();
        let Some(old) = clients.rfind(|client| client.state == ClientState::Open && !client.displaced) else {
            return;
        };
        old.displaced = true;
        let client = old.number;
        let old_host = old.host;
        self.schedule(linger, Scheduled::CloseDisplaced { volume: 0, client });
        self.schedule(Span(1), Scheduled::Attach { volume: 0, host: Some(host), force: true });
        self.record_fault(Fault::Takeover, old_host);
    }
}
