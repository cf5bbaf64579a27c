//! Drives the guests: attaches their volumes, issues their requests and handles the results.
//!
//! A guest that loses its export attaches again after a random delay, possibly on another node. Every request
//! and result is passed to the checker and the properties.

use crate::cluster::host::Input;
use crate::cluster::net::HostIndex;
use crate::workload::guest::{Client, ClientState};
use crate::workload::layout::{blocks_of, whole_blocks_of};
use crate::world::{Phase, Scheduled, World};
use history_checker::OpId;
use node::{Event, ExportError, ExportInfo, ResumePoint};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::{ExportId, Generation, Geometry, Span, Ticket};
use replication::{GuestError, GuestOp, GuestReply};

/// The request that a guest should issue. Block numbers are relative to the guest's region.
#[derive(Clone, Copy, Debug)]
pub enum RequestKind {
    Random,
    Read { first: u64, count: u64 },
    Write { first: u64, count: u64 },
}

impl World {
    /// Returns the mean time between a guest's bursts, in nanoseconds.
    fn think_time(&self, depth: usize) -> u64 {
        let share = self.scenario.operations / self.live_volumes().len().max(1) as u64;
        self.scenario.duration.0 / share.max(1) * (depth as u64 / 2 + 1)
    }

    /// Returns whether the guests have issued as many requests as the scenario requires.
    pub fn all_issued(&self) -> bool {
        self.operations - self.ageing.writes >= self.scenario.operations
    }

    /// Issues a burst of requests on each open client of a volume, and schedules the next burst.
    pub fn guest_step(&mut self, volume: usize) {
        if !self.volumes[volume].is_live() {
            return;
        }
        if self.in_surge() {
            return self.surge_step(volume);
        }
        let depth = self.volumes[volume].mix.depth;
        let recovering = matches!(self.phase, Phase::Recovery { .. });
        if !matches!(self.phase, Phase::Faults | Phase::Recovery { .. }) || (recovering && self.all_issued())
        {
            return;
        }
        self.volumes[volume].is_idle =
            self.is_idle_burst(self.think_time(depth)) || self.now < self.volumes[volume].idle_until;
        for i in 0..self.volumes[volume].clients.len() {
            let burst = self.rng.within(1, depth as u64);
            for _ in 0..burst {
                let c = &self.volumes[volume].clients[i];
                let frozen = self.volumes[volume].frozen && !c.displaced;
                if c.state != ClientState::Open || c.pending_count() >= depth || frozen {
                    break;
                }
                self.issue_request(volume, i, RequestKind::Random);
            }
        }
        let mean = self.think_time(depth) / if recovering { 10 } else { 1 };
        let after = Span(self.rng.around(mean) + 1);
        self.schedule(after, Scheduled::Guest { volume });
    }

    /// Keeps a guest's queue filled with writes of whole extents.
    fn surge_step(&mut self, volume: usize) {
        const DEPTH: usize = 6;
        let count = u64::from(BLOCKS_PER_EXTENT);
        let v = &self.volumes[volume];
        let has_room = |c: &Client| c.state == ClientState::Open && c.pending_count() < DEPTH;
        if let Some(i) = v.clients.iter().position(has_room) {
            let blocks = v.layout.blocks.min(v.clients[i].size - v.layout.first);
            let first = self.rng.below(blocks / count) * count;
            self.issue_request(volume, i, RequestKind::Write { first, count });
        }
        self.schedule(Span::millis(5), Scheduled::Guest { volume });
    }

    /// Issues one request on the client with the given index.
    pub fn issue_request(&mut self, volume: usize, client: usize, kind: RequestKind) {
        self.operations += 1;
        let op = OpId(self.operations);
        let since = self.random_base_view(volume);
        let v = &mut self.volumes[volume];
        let (request, entry) = match kind {
            RequestKind::Random => v.issue_request(client, op, since, &mut self.rng, &mut self.counts),
            RequestKind::Read { first, count } => v.issue_read(client, op, first, count),
            RequestKind::Write { first, count } => v.issue_write(client, op, first, count),
        };
        let c = &v.clients[client];
        let host = c.host;
        let run_id = c.run_id;
        let export = c.export;
        let client = c.number;
        let ticket = c.ticket;
        let key = self.key_named(&self.volumes[volume].name);
        self.note_overwrite(volume, request.ticket, &request.op);
        self.note_mark(volume, &request.op);
        self.properties.record_request(self.now, (volume, key), (client, ticket), &request);
        if let GuestOp::Write { offset, fua: true, .. } = request.op
            && self.rng.permille(500)
        {
            let block = offset / BLOCK as u64 - self.volumes[volume].layout.first;
            let after = Span::micros(self.rng.within(100, 30_000));
            self.schedule(after, Scheduled::Revisit { volume, client, block, writes: false });
        }
        self.record(entry);
        self.input(host, run_id, Input::Event(Event::Guest { export, request }));
    }

    /// Reads a block that the guest wrote with FUA and then overwrites it, possibly before the FUA write
    /// completes.
    pub fn revisit_block(&mut self, volume: usize, client: u32, block: u64, writes: bool) {
        if self.phase != Phase::Faults {
            return;
        }
        let v = &self.volumes[volume];
        let is = |c: &crate::workload::guest::Client| {
            c.number == client && c.state == ClientState::Open && !c.standby
        };
        let Some(i) = v.clients.iter().position(is).filter(|_| !v.frozen) else { return };
        if writes {
            return self.issue_request(volume, i, RequestKind::Write { first: block, count: 1 });
        }
        self.issue_request(volume, i, RequestKind::Read { first: block, count: 1 });
        let after = Span::micros(self.rng.within(100, 30_000));
        self.schedule(after, Scheduled::Revisit { volume, client, block, writes: true });
    }

    /// Optionally picks a snapshot generation of the volume's branch as the base of a changed-blocks query.
    fn random_base_view(&mut self, volume: usize) -> Option<Generation> {
        let branch = self.branch_of(volume).filter(|_| self.volumes[volume].mix.map > 0)?;
        let views = (branch, Generation(0))..=(branch, Generation(u32::MAX));
        let views: Vec<Generation> = self.properties.cuts.images.range(views).map(|((_, g), _)| *g).collect();
        (!views.is_empty() && self.rng.permille(500)).then(|| self.rng.pick(&views))
    }

    /// Handles the completion of a guest's or snapshot reader's request.
    pub fn completed(
        &mut self,
        host: HostIndex,
        run_id: u64,
        export: ExportId,
        ticket: Ticket,
        result: &Result<GuestReply, GuestError>,
    ) {
        if self.complete_reader_request((host, run_id, export), ticket, result) {
            return;
        }
        let Some(v) = self.volume_of(host, run_id, export) else { return };
        let epoch_here = self.branch_of(v).and_then(|b| self.session_epoch(host, b));
        if let (Some(epoch), Ok(_)) = (epoch_here, result) {
            self.volumes[v].served_by((host, run_id, export), epoch);
        }
        // A flush on a node without the session guarantees nothing about writes made through another node.
        let flush_without_session =
            epoch_here.is_none() && self.volumes[v].is_flush((host, run_id, export), ticket);
        let result = if flush_without_session { &Err(GuestError::SessionClosed) } else { result };
        // This excuses the one request, whereas a permission would cover all later ones too.
        let is_excused = matches!(result, Err(GuestError::Io)) && self.has_met_unreadable_block(v, ticket);
        let result = if is_excused { &Err(GuestError::SessionClosed) } else { result };
        self.check_completion(v, host, ticket, result);
        if matches!(result, Err(GuestError::Io)) && self.lacks_usable_replica(v) {
            let volume = self.volumes[v].number;
            self.record(history_checker::Entry::ErrorsPermitted { volume, permitted: true });
        }
        let at = (host, run_id, export);
        let since = self.volumes[v].since(at, ticket);
        let view = self.branch_of(v).zip(since);
        let image = view.and_then(|key| self.properties.cuts.images.get(&key));
        let entry = self.volumes[v].complete_request(at, ticket, result, image, &mut self.counts);
        if let Some(entry) = entry {
            self.record(entry);
        }
        self.leave_if_idle(v);
    }

    /// Returns whether a request in flight may have needed a block that no in-sync replica could read.
    fn has_met_unreadable_block(&mut self, v: usize, ticket: Ticket) -> bool {
        let (Some(branch), Some(request)) = (self.branch_of(v), self.properties.request(v, ticket)) else {
            return false;
        };
        // Only a read, and a change of part of a block, need the old data.
        let is_read = matches!(request.op, GuestOp::Read { .. });
        let is_partial =
            request.op.writes() && blocks_of(&request.op).count() > whole_blocks_of(&request.op).count();
        let chunks = blocks_of(&request.op).map(|(chunk, _)| chunk).collect();
        (is_read || is_partial)
            && (self.may_have_met_mark(v, request) || self.may_be_unreadable(branch, &chunks, request.at))
    }

    fn volume_of(&mut self, host: HostIndex, run_id: u64, export: ExportId) -> Option<usize> {
        (0..self.volumes.len()).find(|&v| self.volumes[v].client(host, run_id, export).is_some())
    }

    /// Closes a departing client's export once its requests have completed, and attaches the guest elsewhere.
    pub fn leave_if_idle(&mut self, v: usize) {
        let leaving = self.volumes[v]
            .clients
            .iter()
            .position(|c| c.state == ClientState::Leaving && c.pending_count() == 0);
        let Some(i) = leaving else { return };
        let c = &self.volumes[v].clients[i];
        let host = c.host;
        let run_id = c.run_id;
        let export = c.export;
        let displaced = c.displaced;
        self.end_client(v, i);
        self.schedule_event(Span(1), host, run_id, Event::CloseExport { export });
        if !displaced {
            let elsewhere = self.other_host(host);
            self.schedule(
                Span::millis(1),
                Scheduled::Attach { volume: v, host: Some(elsewhere), force: false },
            );
        }
    }

    /// Ends client `i` and tells the checker that its pending requests have unknown outcomes.
    pub fn end_client(&mut self, v: usize, i: usize) {
        for e in self.volumes[v].end_client(i, &mut self.counts) {
            self.record(e);
        }
    }

    /// Attaches a volume's guest on `host`, or on a random host, unless it is attached or opens the volume by ticket.
    pub fn guest_attach(&mut self, volume: usize, host: Option<HostIndex>, force: bool) {
        let v = &self.volumes[volume];
        let is_running = v.current_client().is_some() || v.reconnects;
        let needs_ticket = self.scenario.publications || self.scenario.shares;
        if is_running || !v.is_live() || v.keep_detached || needs_ticket {
            return;
        }
        // A migration in progress ends together with its source attachment.
        self.end_migration(volume);
        let host = host.unwrap_or_else(|| self.rng.index(self.hosts.len()));
        if !self.hosts[host].runs() {
            let other = if self.rng.permille(500) { Some(host) } else { None };
            let after = Span::millis(self.rng.within(100, 800));
            return self.schedule(after, Scheduled::Attach { volume, host: other, force });
        }
        if force && self.metad.has_leader() {
            return self.force_migration(volume, host);
        }
        if force {
            return self.schedule(Span::millis(300), Scheduled::Attach { volume, host: Some(host), force });
        }
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        let v = &mut self.volumes[volume];
        v.add_client(host, run_id, export, self.now);
        let name = v.name.clone();
        self.trace.note(self.now, || format!("the guest of {name} opens its export on n{}", host + 1));
        self.input(host, run_id, Input::Event(Event::OpenExport { export, volume: name }));
    }

    /// Updates the volume size that a client knows.
    pub fn export_sized(&mut self, at: (HostIndex, u64, ExportId), geometry: Geometry) {
        let Some(v) = self.volume_of(at.0, at.1, at.2) else { return };
        if let Some(c) = self.volumes[v].client(at.0, at.1, at.2) {
            c.size = geometry.size / BLOCK as u64;
        }
    }

    /// Records the point from which a client would resume, and returns the previous one.
    pub fn replace_point(
        &mut self,
        at: (HostIndex, u64, ExportId),
        point: ResumePoint,
    ) -> Option<ResumePoint> {
        let v = self.volume_of(at.0, at.1, at.2)?;
        self.volumes[v].client(at.0, at.1, at.2)?.point.replace(point)
    }

    pub fn export_opened(&mut self, host: HostIndex, run_id: u64, export: ExportId, info: &ExportInfo) {
        self.check_no_intruder(export);
        if self.reader_opened((host, run_id, export), info.point) {
            return;
        }
        let Some(v) = self.volume_of(host, run_id, export) else { return };
        let v = self.resolve_client_volume(v, host, run_id, export);
        self.check_owning_shard(v, host);
        self.export_sized((host, run_id, export), info.geometry);
        if self.device_opened(host, export, info.point) {
            return self.server_opened(export);
        }
        if self.replace_point((host, run_id, export), info.point).is_some() {
            // A client that resumes is the same guest to the checker.
            return self.volumes[v].opened_standby((host, run_id, export), self.now);
        }
        let epoch = self.branch_of(v).and_then(|b| self.session_epoch(host, b));
        let standby = self.volumes[v].client(host, run_id, export).is_some_and(|c| c.standby);
        // A target that starts a session of its own after a loss is a new guest to blockd, which is a known limit.
        // The guest does not migrate to it.
        if standby && epoch.is_some() && self.branch_of(v).is_some_and(|b| self.damage.any_loss_permitted(b))
        {
            return;
        }
        let Some(epoch) = epoch.filter(|_| !standby) else {
            return self.volumes[v].opened_standby((host, run_id, export), self.now);
        };
        let entry = self.volumes[v].opened((host, run_id, export), epoch, self.now);
        if let Some(entry) = entry {
            self.first_service(v, host);
            self.record(entry);
        }
    }

    pub fn export_refused(&mut self, host: HostIndex, run_id: u64, export: ExportId, error: &ExportError) {
        if self.end_reader((host, run_id, export)) {
            return;
        }
        let Some(v) = self.volume_of(host, run_id, export) else { return };
        self.trace.note(self.now, || format!("export refused: {error}"));
        self.end_export(v, host, run_id, export);
    }

    pub fn export_closed(&mut self, host: HostIndex, run_id: u64, export: ExportId) {
        if self.end_reader((host, run_id, export)) {
            return;
        }
        let Some(v) = self.volume_of(host, run_id, export) else { return };
        self.end_export(v, host, run_id, export);
    }

    /// Closes an export on which every further request would fail.
    pub fn export_broken(&mut self, host: HostIndex, run_id: u64, export: ExportId) {
        if let Some(v) = self.volume_of(host, run_id, export)
            && let Some(ticket) = self.volumes[v].client(host, run_id, export).and_then(|c| c.ticket)
        {
            self.check_broken_ticket(v, ticket);
            self.device_broken(export);
        }
        if let Some(v) = self.volume_of(host, run_id, export)
            && self.volumes[v].reconnects
        {
            self.require_loss(v, &format!("the export of a migrating guest on n{} is broken", host + 1));
        }
        let after = Span::micros(self.rng.within(1, 5000));
        self.schedule_event(after, host, run_id, Event::CloseExport { export });
        self.export_closed(host, run_id, export);
    }

    fn end_export(&mut self, v: usize, host: HostIndex, run_id: u64, export: ExportId) {
        let found = |c: &crate::workload::guest::Client| {
            c.alive() && c.host == host && c.run_id == run_id && c.export == export
        };
        let Some(i) = self.volumes[v].clients.iter().position(found) else { return };
        let displaced = self.volumes[v].clients[i].displaced;
        self.end_client(v, i);
        if !displaced {
            let same = if self.rng.permille(600) { Some(host) } else { None };
            let force = self.rng.permille(if self.phase == Phase::Faults { 400 } else { 1000 });
            let after = Span::millis(self.rng.within(50, 1200));
            self.schedule(after, Scheduled::Attach { volume: v, host: same, force });
        }
    }

    /// Ends all clients on a host whose process has exited, and schedules their guests to attach again.
    pub fn end_clients_on(&mut self, host: HostIndex) {
        self.end_readers_on(host);
        for v in 0..self.volumes.len() {
            for i in 0..self.volumes[v].clients.len() {
                let c = &self.volumes[v].clients[i];
                if !c.alive() || c.host != host {
                    continue;
                }
                let displaced = c.displaced;
                self.end_client(v, i);
                if !displaced {
                    let same = if self.rng.permille(500) { Some(host) } else { None };
                    let force = self.rng.permille(500);
                    let after = Span::millis(self.rng.within(20, 3000));
                    self.schedule(after, Scheduled::Attach { volume: v, host: same, force });
                }
            }
        }
    }

    /// Closes a client that a forced attach displaced earlier.
    pub fn close_displaced_client(&mut self, volume: usize, client: u32) {
        let found = |c: &crate::workload::guest::Client| c.alive() && c.displaced && c.number == client;
        let Some(i) = self.volumes[volume].clients.iter().position(found) else { return };
        let c = &self.volumes[volume].clients[i];
        let host = c.host;
        let run_id = c.run_id;
        let export = c.export;
        self.end_client(volume, i);
        self.input(host, run_id, Input::Event(Event::CloseExport { export }));
    }

    /// Picks a random host other than `host`.
    pub fn other_host(&mut self, host: HostIndex) -> HostIndex {
        let n = self.hosts.len();
        (host + 1 + self.rng.index(n - 1)) % n
    }
}
