//! Live migration of guests.
//!
//! The operator permits the migration and a standby export opens on a second node. The guest then moves
//! there, possibly back again, or the migration is abandoned. The standby export only reads. Like a
//! hypervisor, the guest waits for all its requests before it moves. It does not flush, because the session
//! handover must do that. The checker treats both exports as one client.

use crate::cluster::host::Input;
use crate::cluster::net::HostIndex;
use crate::counts::{Fault, Operator};
use crate::workload::guest::{Client, ClientState};
use crate::world::{Phase, Scheduled, World};
use node::Event;
use proto::{ExportId, Span};
use schema::{rpc, v1};

impl World {
    /// Advances a volume's migration by one step, or starts a new one.
    pub fn migration_step(&mut self, volume: usize) {
        let standby = self.volumes[volume].clients.iter().position(|c| c.alive() && c.standby);
        let at_rest = self.phase != Phase::Faults || !self.volumes[volume].is_live();
        let after = match standby {
            _ if at_rest => {
                self.end_migration(volume);
                return;
            }
            Some(standby) => {
                self.continue_migration(volume, standby);
                Span::micros(self.rng.within(100, 300_000))
            }
            None => {
                self.volumes[volume].frozen = false;
                self.begin_migration(volume);
                let mean = self.scenario.duration.0 / self.scenario.operator.migrations.max(1);
                Span(self.rng.around(mean) + 1)
            }
        };
        self.schedule(after, Scheduled::Migration { volume });
    }

    fn begin_migration(&mut self, volume: usize) {
        let v = &self.volumes[volume];
        let Some(from) = v.current_client().filter(|c| c.state == ClientState::Open && !v.keep_detached)
        else {
            return;
        };
        let host = self.other_host(from.host);
        if self.open_standby(volume, host) {
            self.schedule(Span::millis(1), Scheduled::Migration { volume });
        }
    }

    /// Permits a migration to `host` and opens the standby export there. Returns false if its process is down.
    pub fn open_standby(&mut self, volume: usize, host: HostIndex) -> bool {
        if !self.hosts[host].runs() {
            return false;
        }
        let name = self.volumes[volume].name.clone();
        self.counts.operator(Operator::Migrate);
        let to = format!("n{}", host + 1);
        let request = v1::MigrateVolumeRequest { name: name.clone(), to, ..Default::default() };
        self.call(rpc::MigrateVolume, request);
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        let v = &mut self.volumes[volume];
        v.add_client(host, run_id, export, self.now);
        if let Some(c) = v.client(host, run_id, export) {
            c.displaced = true;
            c.standby = true;
        }
        self.trace.note(self.now, || format!("{name} opens a standby export on n{}", host + 1));
        self.input(host, run_id, Input::Event(Event::OpenExport { export, volume: name }));
        true
    }

    /// Resumes the latest client on `host`, if it has lost its export.
    pub fn reconnect(&mut self, volume: usize, host: HostIndex) {
        let v = &mut self.volumes[volume];
        let lost = v.clients.iter().rfind(|c| c.host == host).filter(|c| !c.alive());
        let Some(&Client { point: Some(from), displaced, standby, .. }) = lost else { return };
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        v.add_client(host, run_id, export, self.now);
        let client = v.clients.last_mut().expect("a client was just added");
        client.point = Some(from);
        client.displaced = displaced;
        client.standby = standby;
        let event = Event::ResumeExport { export, volume: v.name.clone(), from };
        self.input(host, run_id, Input::Event(event));
    }

    /// Ends a migration whose clients reconnect. Both must have the volume open.
    pub fn end_reconnecting(&mut self, volume: usize) {
        let v = &mut self.volumes[volume];
        v.reconnects = false;
        if v.clients.iter().filter(|c| c.state == ClientState::Open).count() < 2 {
            self.require_loss(volume, "an end of its migration could not reconnect");
        }
        self.end_migration(volume);
    }

    /// Resumes a frozen guest. It continues on the standby export if that is open and no request is in flight.
    pub fn move_to_standby(&mut self, volume: usize) {
        let v = &mut self.volumes[volume];
        v.frozen = false;
        let open = |c: &Client| c.state == ClientState::Open;
        let source = v.clients.iter().rposition(|c| open(c) && !c.displaced && c.pending_count() == 0);
        let target = v.clients.iter().position(|c| open(c) && c.standby);
        let Some((source, target)) = source.zip(target) else { return };
        for c in [source, target] {
            let c = &mut v.clients[c];
            c.displaced = !c.displaced;
            c.standby = !c.standby;
        }
        self.counts.operator(Operator::Migrated);
        self.trace.note(self.now, || {
            format!("the guest of {} migrated to n{}", v.name, v.clients[target].host + 1)
        });
    }

    fn continue_migration(&mut self, volume: usize, standby: usize) {
        let v = &self.volumes[volume];
        let current_client = v.clients.iter().rposition(|c| c.alive() && !c.displaced);
        let Some(current_client) =
            current_client.filter(|p| v.clients[*p].state == ClientState::Open && !v.keep_detached)
        else {
            return self.end_migration(volume);
        };
        if v.clients[standby].state != ClientState::Open {
            return;
        }
        if v.frozen && v.clients[current_client].pending_count() == 0 {
            let from = v.clients[current_client].host;
            self.move_to_standby(volume);
            if self.rng.permille(150) {
                self.take_over_on_source(volume, standby, from);
            }
            return;
        }
        match self.rng.below(10) {
            0 | 1 => self.end_migration(volume),
            2..7 => self.volumes[volume].frozen = true,
            _ => self.volumes[volume].frozen = false,
        }
    }

    /// Forces a new guest to start on the source node while the migrated guest is still running. The old
    /// guest's reads through that node must not be served by the new guest's session.
    fn take_over_on_source(&mut self, volume: usize, moved: usize, from: HostIndex) {
        let c = &mut self.volumes[volume].clients[moved];
        c.displaced = true;
        let number = c.number;
        let soon = Span::millis(self.rng.below(100));
        self.schedule(soon, Scheduled::Attach { volume, host: Some(from), force: true });
        let after = Span::millis(self.rng.within(1000, 5000));
        self.schedule(after, Scheduled::CloseDisplaced { volume, client: number });
        self.record_fault(Fault::Takeover, from);
    }

    /// Ends a migration by closing the standby export.
    pub fn end_migration(&mut self, volume: usize) {
        self.volumes[volume].frozen = false;
        let standby = |c: &Client| c.alive() && c.standby;
        while let Some(i) = self.volumes[volume].clients.iter().position(standby) {
            let c = &self.volumes[volume].clients[i];
            let host = c.host;
            let run_id = c.run_id;
            let export = c.export;
            self.end_client(volume, i);
            self.input(host, run_id, Input::Event(Event::CloseExport { export }));
        }
    }
}
