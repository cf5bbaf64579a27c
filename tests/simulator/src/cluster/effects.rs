//! The simulated I/O layer. It performs a node's effects in place of the kernel, the network and the metad
//! client, and implements process crashes and power loss.

use crate::cluster::disk::disk_index;
use crate::cluster::host::Input;
use crate::cluster::net::{Endpoint, HostIndex, index_of, node_of};
use crate::cluster::shards;
use crate::counts::{Fault, Guest, Property};
use crate::directed::Trigger;
use crate::world::{Scheduled, World, describe};
use node::{Effect, Event, LinkId};
use proto::Span;
use proto::control::MetaRequest;
use replication::Notice::{ComparisonUndecided, GuestsSpared, Outdated, Reconciled, ResyncStarted};
use store::event::Notice::{BadPage, Repaired};

impl World {
    pub fn perform(&mut self, host: HostIndex, effect: Effect) {
        self.trace.step(self.now, 200 + host as u64, describe::effect_code(&effect), || {
            format!("n{} -> {}", host + 1, describe::effect(&effect))
        });
        if let Effect::Io { handle, io, op } = &effect {
            self.select_write_fault(host, disk_index(*handle), *io, op);
        }
        self.check_load(host, &effect);
        self.count_effect(&effect);
        let now = self.now;
        let machine = &mut self.hosts[host];
        let run_id = machine.run_id;
        match effect {
            Effect::Io { handle, io, op } => {
                let disk = disk_index(handle);
                if matches!(op, store::IoOp::Write { .. }) {
                    self.note_flushed_rewrites(host, self.hosts[host].disks[disk].id);
                }
                let fails = self.meets_read_error(host, disk, &op);
                let machine = &mut self.hosts[host];
                // An earlier process may have used the same id.
                machine.disks[disk].failing_reads.remove(&io);
                machine.disks[disk].failing_reads.extend(fails.then_some(io));
                let at = machine.disks[disk].submit(now, io, op, &mut machine.rng);
                self.queue.push(at, Scheduled::Io { host, run_id, disk, io });
            }
            Effect::Dial { link, to, shard, .. } => self.dial(host, run_id, link, (index_of(to), shard)),
            Effect::Send { link, bytes } => {
                let transit = self.net.send(now, (host, run_id, link), bytes.into_vec(), &mut machine.rng);
                self.schedule_transits(transit);
            }
            Effect::CloseLink { link } => {
                let transit = self.net.close(now, (host, run_id, link), &mut machine.rng);
                self.schedule_transits(transit);
            }
            Effect::Meta { token, request } => {
                let request = *request;
                if let MetaRequest::Propose { branch, epoch, changes, .. } = &request {
                    self.check_evidence(host, *branch, *epoch, changes);
                }
                self.send_to_metad(host, run_id, token, request);
            }
            Effect::SharedCacheGet { token, names } => self.shared_cache_get(host, run_id, token, &names),
            Effect::SharedCachePut { entries } => self.shared_cache_put(entries),
            Effect::ExportOpened { export, info } => self.export_opened(host, run_id, export, &info),
            Effect::ExportRefused { export, error } => self.export_refused(host, run_id, export, &error),
            Effect::ExportClosed { export } => self.export_closed(host, run_id, export),
            Effect::ExportBroken { export } => self.export_broken(host, run_id, export),
            Effect::ExportResized { export, geometry } => self.export_sized((host, run_id, export), geometry),
            Effect::ExportContinued { export, point } => {
                self.withdraw_loss_exemptions(host, point);
                self.export_continued(export, point);
                self.replace_point((host, run_id, export), point);
            }
            Effect::ExportReconnect { .. } => {}
            Effect::Complete { export, ticket, result } => {
                self.completed(host, run_id, export, ticket, &result)
            }
            Effect::DriveMounted { handle, drive } => self.drive_opened(host, disk_index(handle), drive),
            Effect::DriveFailed { handle, failure } => self.drive_failed(host, disk_index(handle), &failure),
            Effect::DriveGrown { handle, result } => self.drive_grown(host, disk_index(handle), result),
            Effect::Stopped => self.process_exited(host),
            Effect::Notice(node::event::Notice::Volume { branch, notice: Reconciled { .. }, .. }) => {
                self.check_reconciled_flushed(branch, host);
            }
            Effect::Notice(node::event::Notice::Volume {
                branch, notice: Outdated { chunk, drive }, ..
            }) => {
                self.check_outdated(branch, chunk, drive);
            }
            Effect::Notice(node::event::Notice::Volume {
                branch,
                notice: ComparisonUndecided { chunk },
                ..
            }) => {
                self.check_undecided(host, branch, chunk);
            }
            Effect::Notice(node::event::Notice::Volume { notice: ResyncStarted { .. }, .. }) => {
                self.on_trigger(Trigger::ResyncStarted)
            }
            Effect::Notice(node::event::Notice::Volume { notice: GuestsSpared, .. }) => {
                self.counts.guest(Guest::Spared)
            }
            Effect::Notice(node::event::Notice::Store { notice, .. }) => match notice {
                BadPage { .. } => self.counts.checked(Property::BadCopy, 1),
                Repaired { .. } => self.counts.checked(Property::Repair, 1),
                store::event::Notice::BadBlock { branch, chunk, .. } => {
                    self.bad_block_seen(host, (branch, chunk))
                }
                _ => {}
            },
            Effect::Notice(_) => {}
        }
    }

    fn dial(&mut self, host: HostIndex, run_id: u64, link: LinkId, (to, shard): (HostIndex, u8)) {
        let machine = &mut self.hosts[host];
        if self.net.is_reachable(host, to) {
            let after = self.net.delay(host, to, &mut machine.rng);
            self.schedule(after, Scheduled::Dial { host, run_id, link, to, shard });
        } else {
            self.dial_fails(host, run_id, link, false);
        }
    }

    fn dial_fails(&mut self, host: HostIndex, run_id: u64, link: LinkId, at_once: bool) {
        let after = if at_once { Span::micros(100) } else { Span::millis(self.rng.within(1000, 3000)) };
        self.schedule_event(after, host, run_id, Event::LinkClosed { link });
    }

    pub fn dial_arrives(&mut self, host: HostIndex, run_id: u64, link: LinkId, (to, shard): (HostIndex, u8)) {
        if self.hosts[host].run_id != run_id || !self.hosts[host].runs() {
            return;
        }
        let peer = &self.hosts[to];
        if !peer.powered || !self.net.is_reachable(to, host) {
            return self.dial_fails(host, run_id, link, false);
        }
        if usize::from(shard) >= peer.shards().len() {
            return self.dial_fails(host, run_id, link, true);
        }
        let accepted = shards::link_of(shard, self.net.accepted_link());
        let acceptor = Endpoint { host: to, run_id: peer.run_id, link: accepted };
        let conn = self.net.connect(Endpoint { host, run_id, link }, acceptor);
        let after = self.net.delay(to, host, &mut self.rng);
        // The dialer must learn that it is connected before any data reaches it.
        self.net.not_before(conn, 0, self.now + after);
        self.schedule_event(after, host, run_id, Event::Dialled { link });
        self.input(
            to,
            acceptor.run_id,
            Input::Event(Event::Accepted { link: accepted, peer: node_of(host) }),
        );
    }

    /// Handles a process that exited after an orderly shutdown.
    fn process_exited(&mut self, host: HostIndex) {
        self.process_ends(host);
    }

    /// Kills a process and restarts it after a random delay. `between` counts it as a crash between two
    /// effects.
    pub fn crash(&mut self, host: HostIndex, between: bool) {
        if !self.hosts[host].runs() {
            return;
        }
        if between {
            self.counts.fault(Fault::CrashBetweenEffects);
        }
        let downtime = Span::millis(self.rng.pick(&[5, 50, 200, 500, 1500, 4000, 9000]));
        self.crash_for(host, downtime);
    }

    /// Kills a process and restarts it after `downtime`.
    pub fn crash_for(&mut self, host: HostIndex, downtime: Span) {
        if !self.hosts[host].runs() {
            return;
        }
        self.counts.fault(Fault::ProcessCrash);
        self.trace.step(self.now, 1, host as u64, || format!("n{}: process killed", host + 1));
        self.process_ends(host);
        self.schedule(downtime, Scheduled::Start { host });
    }

    fn process_ends(&mut self, host: HostIndex) {
        self.before_end(host, false);
        self.assess_second_failure(host);
        let now = self.now;
        self.hosts[host].last_fault = now;
        let machine = &mut self.hosts[host];
        machine.node = None;
        machine.forget_process();
        let mut rng = machine.rng.fork();
        for d in &mut machine.disks {
            d.medium.kill(&mut |n| rng.below(n));
        }
        let transits = self.net.process_gone(now, host, &mut self.rng);
        self.schedule_transits(transits);
        self.end_clients_on(host);
    }

    /// Cuts a machine's power and restores it after `downtime`.
    pub fn power_loss(&mut self, host: HostIndex, downtime: Span) {
        let now = self.now;
        if !self.hosts[host].powered {
            return;
        }
        self.trace.step(now, 2, host as u64, || format!("n{}: power lost", host + 1));
        self.before_end(host, true);
        self.record_power_loss(host);
        self.assess_second_failure(host);
        let machine = &mut self.hosts[host];
        machine.node = None;
        machine.powered = false;
        machine.last_fault = now;
        machine.forget_process();
        let mut rng = machine.rng.fork();
        for disk in 0..machine.disks.len() {
            let d = &self.hosts[host].disks[disk];
            if !d.medium.is_idle() {
                self.counts.fault(Fault::Torn);
            }
            if d.medium.unflushed() > 0 {
                self.counts.fault(Fault::SectorsLost);
            }
            self.lose_cache(host, disk, &mut rng);
        }
        let transits = self.net.machine_gone(now, host, &mut self.rng);
        self.schedule_transits(transits);
        self.end_clients_on(host);
        self.schedule(downtime, Scheduled::Start { host });
    }
}
