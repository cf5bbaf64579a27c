//! Plays Kubernetes and its mapping services, so that guests open their volumes by ticket.
//!
//! A Kubernetes host has one device at a time. A *local* device keeps its ticket and its node, and resumes its export
//! there. A *relay* claims a new ticket for each connection, through any node. Every second volume is ReadWriteMany.
//!
//! The hosts' commands suffer metad's faults, and some arrive seconds after their sender has given up. The hosts' reads
//! look at the committed state.

use crate::cluster::host::Input;
use crate::cluster::metad::HostCall;
use crate::cluster::net::HostIndex;
use crate::counts::Operator;
use crate::workload::guest::{Client, ClientState};
use crate::world::{Phase, Scheduled, World};
use cluster::Request;
use cluster::stored::Publication;
use node::{Event, ResumePoint};
use proto::{ExportId, Span, Time};
use schema::{rpc, v1};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Guest,
    /// The target of a live migration. It only reads.
    Target,
    /// The guest runs elsewhere, but the device keeps reconnecting and issuing requests.
    Abandoned {
        writes: bool,
        until: Time,
    },
    Removed,
}

/// A block device. Its index in `World::devices` is its mapping ID, so a successor has a higher one.
#[derive(Clone, Copy, Debug)]
pub struct Device {
    volume: usize,
    pub(super) role: Role,
    /// The first device of the same Kubernetes host.
    host: usize,
    /// The node of a local device.
    local: Option<HostIndex>,
    /// Counts the device's tickets.
    attempt: u64,
    /// The latest export that was opened with the current ticket.
    pub(super) export: Option<ExportId>,
    /// Set once the device has been open, and may have cached data.
    pub(super) point: Option<ResumePoint>,
    /// The checker's newest client while the device still had its claim.
    number: u32,
    /// When Kubernetes begins to take the volume from the host.
    unpublish_at: Time,
    /// Whether that is left to `FenceHost`.
    awaits_fence: bool,
}

/// The position of the mapping ID in a ticket. Later tickets of a volume are therefore higher.
const MAPPING_SHIFT: u32 = 32;

/// Returns the device that has a ticket.
pub fn device_of(ticket: u64) -> usize {
    (ticket >> MAPPING_SHIFT) as usize
}

impl World {
    fn host_name(&self, device: usize) -> String {
        match self.shares.servers.get(device) {
            Some(server) => server.order.published_to.clone(),
            None => format!("k{}", self.devices[device].host),
        }
    }

    fn is_latest_of_its_host(&self, device: usize) -> bool {
        self.devices[device + 1..].iter().all(|later| later.host != self.devices[device].host)
    }

    /// Returns a host that has had the volume, and from which Kubernetes has taken it completely.
    fn former_host(&self, volume: usize) -> Option<usize> {
        let published = self.publication_of(volume).map(|own| own.hosts.0).unwrap_or_default();
        let (_, device) = self.devices.iter().enumerate().rfind(|(index, device)| {
            (device.volume, device.role) == (volume, Role::Removed)
                && !device.awaits_fence
                && self.is_latest_of_its_host(*index)
                && !published.contains(&self.host_name(*index))
        })?;
        Some(device.host)
    }

    fn revision_of(&self, volume: usize) -> Option<u64> {
        self.publication_of(volume).map(|own| own.revision.0)
    }

    /// Sometimes keeps a copy of a request that names a revision, in order to deliver it late.
    fn maybe_repeat_late(&mut self, request: &Request) {
        if self.rng.permille(300) {
            let due = self.now + Span::millis(self.rng.within(100, 15_000));
            self.late_requests.push((due, request.clone()));
        }
    }

    pub(super) fn deliver_late_requests(&mut self) {
        for (_, request) in Vec::from_iter(self.late_requests.extract_if(.., |(due, _)| *due <= self.now)) {
            self.submit_admin(request);
        }
    }

    /// Lets Kubernetes and all its hosts act once.
    pub fn publication_step(&mut self) {
        self.deliver_late_requests();
        for device in 0..self.devices.len() {
            self.update_role(device);
            self.update_publication(device);
            self.connect_device(device);
        }
        for volume in self.live_volumes() {
            match self.device_in(volume, Role::Guest) {
                Some(guest) => {
                    self.freeze_step(volume, guest as u64);
                    self.migrate_pod(volume, guest);
                }
                None if self.volumes[volume].keep_detached => {}
                None => self.add_device(volume, Role::Guest),
            }
        }
        let after = Span::millis(self.rng.within(1, 150));
        self.schedule(after, Scheduled::Publications);
    }

    fn publication_of(&self, volume: usize) -> Option<Publication> {
        self.metad.state.publication(self.metad.state.volume_named(&self.volumes[volume].name)?.0)
    }

    fn is_migratable(&self, volume: usize) -> bool {
        !self.scenario.shares && (self.scenario.seed ^ volume as u64).is_multiple_of(2)
    }

    /// Returns whether metad would accept the ticket.
    pub fn is_current_ticket(&self, volume: usize, ticket: u64) -> bool {
        self.publication_of(volume).is_some_and(|own| own.claims().any(|claim| claim.ticket == ticket))
    }

    fn ticket_of(&self, device: usize) -> u64 {
        (device as u64) << MAPPING_SHIFT | self.devices[device].attempt
    }

    fn device_in(&self, volume: usize, role: Role) -> Option<usize> {
        self.devices.iter().position(|device| (device.volume, device.role) == (volume, role))
    }

    pub(super) fn client_of(&mut self, device: usize) -> Option<&mut Client> {
        let Device { volume, export, .. } = self.devices[device];
        self.volumes[volume].clients.iter_mut().find(|client| client.alive() && Some(client.export) == export)
    }

    fn add_device(&mut self, volume: usize, role: Role) {
        let host = self.former_host(volume).filter(|_| self.rng.permille(700)).unwrap_or(self.devices.len());
        let local = self.rng.permille(500).then(|| self.rng.index(self.hosts.len()));
        self.push_device(volume, role, host, local);
    }

    pub(super) fn push_device(&mut self, volume: usize, role: Role, host: usize, local: Option<HostIndex>) {
        self.devices.push(Device {
            host,
            volume,
            role,
            local,
            attempt: 1,
            export: None,
            point: None,
            number: 0,
            unpublish_at: Time::NEVER,
            awaits_fence: false,
        });
    }

    fn set_role(&mut self, device: usize, role: Role) {
        self.devices[device].role = role;
        self.trace.note(self.now, || format!("device {device} is {:?}", self.devices[device]));
        if let Some(client) = self.client_of(device) {
            client.displaced = role != Role::Guest;
            client.standby = matches!(role, Role::Target | Role::Abandoned { writes: false, .. });
        }
    }

    pub(super) fn abandon_device(&mut self, device: usize, writes: bool) {
        let until = self.now + Span::millis(self.rng.pick(&[1, 500, 4000, 11_000]));
        self.devices[device].unpublish_at = self.now + Span::millis(self.rng.pick(&[0, 0, 300, 2000]));
        // The guest may have to wait 30 seconds for a fence, which is most of a run.
        self.devices[device].awaits_fence = self.rng.permille(50);
        self.set_role(device, Role::Abandoned { writes, until });
    }

    pub(super) fn remove_device(&mut self, device: usize) {
        let Device { volume, unpublish_at, .. } = self.devices[device];
        self.devices[device].unpublish_at = unpublish_at.min(self.now);
        self.set_role(device, Role::Removed);
        self.disconnect_device(device);
        if self.is_migratable(volume) && self.rng.permille(500) {
            let request = v1::ClaimVolumeRequest {
                name: self.volumes[volume].name.clone(),
                mapping: device as u64,
                release: true,
                ..Default::default()
            };
            self.call(rpc::ClaimVolume, request);
        }
    }

    fn disconnect_device(&mut self, device: usize) {
        let volume = self.devices[device].volume;
        let is_own = |client: &Client| {
            client.alive() && client.ticket.is_some_and(|ticket| ticket >> MAPPING_SHIFT == device as u64)
        };
        while let Some(index) = self.volumes[volume].clients.iter().position(is_own) {
            let Client { host, run_id, export, .. } = self.volumes[volume].clients[index];
            self.end_client(volume, index);
            self.schedule_event(Span(1), host, run_id, Event::CloseExport { export });
        }
    }

    /// Returns whether the device has its claim. If so, it is the checker's newest client.
    pub(super) fn observe_claim(&mut self, device: usize) -> bool {
        let volume = self.devices[device].volume;
        let has_claim = self
            .publication_of(volume)
            .is_some_and(|own| own.claims().any(|claim| claim.mapping == device as u64));
        if has_claim {
            self.devices[device].number = self.volumes[volume].newest_client();
        }
        has_claim
    }

    /// Reacts to a lost claim, and to the faults that displace a guest.
    fn update_role(&mut self, device: usize) {
        let Device { volume, role, local, point, .. } = self.devices[device];
        let has_claim = self.observe_claim(device);
        let is_displaced = self.client_of(device).map(|client| client.displaced);
        let has_faults = self.phase == Phase::Faults && !self.in_surge();
        match role {
            Role::Abandoned { until, .. } if until <= self.now => self.remove_device(device),
            Role::Abandoned { .. } | Role::Removed => {}
            _ if self.volumes[volume].keep_detached || !self.volumes[volume].is_live() => {
                self.remove_device(device)
            }
            Role::Target if !has_faults || self.device_in(volume, Role::Guest).is_none() => {
                self.remove_device(device)
            }
            _ if point.is_none() => {}
            _ if !has_claim => {
                self.check_lost_claim(volume, device);
                self.abandon_device(device, role == Role::Guest);
            }
            _ if point == Some(ResumePoint::Fenced) => self.remove_device(device),
            Role::Target => {}
            Role::Guest => match is_displaced {
                // The relay fails over, while requests still arrive on its old connection.
                Some(true) if local.is_none() && self.rng.permille(500) => self.renew_ticket(device),
                Some(true) => self.abandon_device(device, true),
                None if has_faults && self.rng.permille(30) => self.abandon_device(device, true),
                _ => {}
            },
        }
    }

    /// Repeats the controller's request for a host until it has taken effect.
    fn update_publication(&mut self, device: usize) {
        let Device { volume, unpublish_at, awaits_fence, .. } = self.devices[device];
        let name = self.volumes[volume].name.clone();
        let host = self.host_name(device);
        let is_published = self.publication_of(volume).is_some_and(|own| own.hosts.contains(&host));
        let is_wanted = unpublish_at == Time::NEVER;
        if is_wanted {
            self.call(rpc::ReportHost, v1::ReportHostRequest { host: host.clone() });
        }
        let request = match (is_wanted, is_published) {
            _ if self.rng.permille(500) || !self.is_latest_of_its_host(device) => return,
            (true, false) => {
                let migratable = self.is_migratable(volume);
                let message = v1::PublishVolumeRequest { name, host, migratable, ..Default::default() };
                Request::new(rpc::PublishVolume, message)
            }
            // Only the kubelet is silent, so the leader must refuse.
            (true, true) if self.rng.permille(50) => {
                Request::new(rpc::FenceHost, v1::FenceHostRequest { name, host, ..Default::default() })
            }
            (false, true) if awaits_fence => {
                Request::new(rpc::FenceHost, v1::FenceHostRequest { name, host, ..Default::default() })
            }
            (false, true) if unpublish_at <= self.now => {
                let revision = self.revision_of(volume);
                let message = v1::UnpublishVolumeRequest { name, host, revision, ..Default::default() };
                let request = Request::new(rpc::UnpublishVolume, message);
                self.maybe_repeat_late(&request);
                request
            }
            (false, false) if awaits_fence => {
                self.devices[device].awaits_fence = false;
                return self.counts.operator(Operator::HostFenced);
            }
            _ => return,
        };
        self.submit_admin(request);
    }

    fn renew_ticket(&mut self, device: usize) {
        self.devices[device].attempt += 1;
        self.devices[device].export = None;
    }

    /// Takes the next step toward an open export: claiming a ticket, or presenting it to a node.
    pub(super) fn connect_device(&mut self, device: usize) {
        let Device { volume, role, local, point, export, .. } = self.devices[device];
        if role == Role::Removed || point == Some(ResumePoint::Fenced) || self.client_of(device).is_some() {
            return;
        }
        let resumes = local.and(point);
        if resumes.is_none() && export.is_some() {
            self.renew_ticket(device);
        }
        let ticket = self.ticket_of(device);
        if resumes.is_none() && !self.is_current_ticket(volume, ticket) {
            return self.claim_ticket(device, ticket);
        }
        let host = local.unwrap_or_else(|| self.rng.index(self.hosts.len()));
        if !self.hosts[host].runs() {
            return;
        }
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        self.volumes[volume].add_client(host, run_id, export, self.now);
        self.devices[device].export = Some(export);
        self.client_of(device).expect("the client was just added").ticket = Some(ticket);
        self.set_role(device, role);
        let volume = format!("{}:{ticket:016x}", self.volumes[volume].name);
        let event = match resumes {
            Some(from) => Event::ResumeExport { export, volume, from },
            None => Event::OpenExport { export, volume },
        };
        self.input(host, run_id, Input::Event(event));
    }

    fn claim_ticket(&mut self, device: usize, ticket: u64) {
        let Device { volume, point, .. } = self.devices[device];
        let host = self.host_name(device);
        let resume = point.is_some();
        let is_published = self.publication_of(volume).is_some_and(|own| own.hosts.contains(&host));
        if resume || is_published {
            let message = v1::ClaimVolumeRequest {
                name: self.volumes[volume].name.clone(),
                host,
                mapping: device as u64,
                ticket,
                resume,
                revision: if resume { None } else { self.revision_of(volume) },
                ..Default::default()
            };
            let request = Request::new(rpc::ClaimVolume, message);
            // A late claim with `resume` only replaces the ticket, and the checker orders connections by ticket.
            if !resume {
                self.maybe_repeat_late(&request);
            }
            self.call_from_host(HostCall::Claim { ticket }, request);
        }
    }

    /// Handles metad's response to a claim. Repeating the request would not bring back a ticket that has ended since.
    pub fn claim_answered(&mut self, ticket: u64) {
        let device = device_of(ticket);
        let Device { volume, export, .. } = self.devices[device];
        if export.is_none() && ticket == self.ticket_of(device) && !self.is_current_ticket(volume, ticket) {
            self.renew_ticket(device);
        }
    }

    /// Sometimes begins, cancels or completes a live migration.
    fn migrate_pod(&mut self, volume: usize, guest: usize) {
        if !self.is_migratable(volume) || self.phase != Phase::Faults || self.in_surge() {
            return;
        }
        let Some(target) = self.device_in(volume, Role::Target) else {
            if self.devices[guest].point.is_some() && self.rng.permille(40) {
                self.counts.operator(Operator::Migrate);
                self.add_device(volume, Role::Target);
            }
            return;
        };
        let is_open = self.devices[target].point.is_some();
        let is_idle = self.client_of(guest).is_some_and(|client| client.pending_count() == 0);
        let outcome = match self.rng.below(60) {
            0 => {
                self.counts.operator(Operator::MigrationCancelled);
                return self.abandon_target(target);
            }
            1 if is_open => Operator::TwoWriters,
            2..5 if is_open && is_idle => Operator::Migrated,
            _ => return,
        };
        self.counts.operator(outcome);
        self.abandon_device(guest, outcome == Operator::TwoWriters);
        self.set_role(target, Role::Guest);
    }

    fn abandon_target(&mut self, target: usize) {
        match self.devices[target].point {
            Some(_) => self.abandon_device(target, false),
            None => self.remove_device(target),
        }
    }

    /// Records the point from which a device that has been open would resume this export.
    pub fn export_continued(&mut self, export: ExportId, point: ResumePoint) {
        if let Some(device) = self.devices.iter_mut().find(|device| device.export == Some(export)) {
            device.point = device.point.and(Some(point));
            self.share_client(point);
        }
    }

    /// Marks a local device whose export is broken, because its node would never let it resume.
    pub fn device_broken(&mut self, export: ExportId) {
        let is_fenced = |device: &Device| device.export == Some(export) && device.local.is_some();
        if let Some(device) = self.devices.iter().position(is_fenced) {
            self.devices[device].point = Some(ResumePoint::Fenced);
        }
    }

    /// Handles an export that has opened. Returns false if it is not a device's.
    pub fn device_opened(&mut self, host: HostIndex, export: ExportId, point: ResumePoint) -> bool {
        let Some(device) = self.devices.iter().position(|device| device.export == Some(export)) else {
            return false;
        };
        let Device { volume, local, point: previous, .. } = self.devices[device];
        let ticket = self.ticket_of(device);
        let is_current = self.is_current_ticket(volume, ticket);
        // A device confirms its claim after opening, unless it has resumed.
        if !is_current && local.and(previous).is_none() {
            self.disconnect_device(device);
            return true;
        }
        // A device that reconnects is a new client to the checker, but its guest has kept running.
        if is_current && previous.is_some() {
            self.withdraw_loss_exemptions(host, point);
        }
        // The checker treats both ends of a migration as one client.
        let is_alone = self.publication_of(volume).is_some_and(|own| own.target().is_none());
        let has_session = matches!(point, ResumePoint::Volume { branch, epoch } if self.session_epoch(host, branch) == Some(epoch));
        if is_current && is_alone && has_session {
            let entry = self.volumes[volume].begin_client();
            self.first_service(volume, host);
            self.record(entry);
        }
        if is_current {
            self.devices[device].number = self.volumes[volume].newest_client();
        }
        self.devices[device].point = Some(point);
        self.client_of(device).expect("the caller has found the client").state = ClientState::Open;
        self.share_client(point);
        true
    }

    /// Makes all devices of one session the same client for the checker. A target may join a session that is still
    /// recovering, and reads through it even after losing its claim.
    fn share_client(&mut self, point: ResumePoint) {
        let sharing = Vec::from_iter(
            (0..self.devices.len()).filter(|device| self.devices[*device].point == Some(point)),
        );
        let number = sharing.iter().map(|device| self.devices[*device].number).max().unwrap_or_default();
        for device in sharing {
            if let Some(client) = self.client_of(device) {
                client.number = number;
            }
        }
    }
}
