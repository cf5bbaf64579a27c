//! Plays the share daemons and an administrator, so that the leader chooses the server of each volume.
//!
//! Every volume is a share. Each host's daemon reports once a second, over its node's connection to metad. For each
//! order it maps a local [device](super::publications), on which the volume's guest stands in for the file system. A
//! device outlives its order for up to 11 s, like one whose unmount hangs, and the gate's probes read it throughout.

use crate::cluster::host::Input;
use crate::cluster::metad::HostCall;
use crate::cluster::net::{HostIndex, index_of, node_of};
use crate::counts::{Fault, Guest, Operator};
use crate::workload::driver::RequestKind;
use crate::workload::guest::ClientState;
use crate::workload::publications::Role;
use crate::world::{Phase, Scheduled, World};
use cluster::Request;
use cluster::exports::shares;
use node::{Event, ResumePoint};
use proto::{ExportId, Span, Time, VolumeId};
use schema::{rpc, v1};
use std::collections::{BTreeMap, BTreeSet};

const REPORT_INTERVAL: Span = Span::secs(1);
/// How long a daemon waits for the response to a report.
const REPORT_TIMEOUT: Span = Span::secs(2);
/// A device with this many pending requests gets no further probe.
const PENDING_MAX: usize = 40;
/// How long no share may move before a run ends. It exceeds the time for which the leader tolerates a silent daemon.
const QUIET_PERIOD: Span = Span::secs(25);

/// A scheduled event of this workload.
#[derive(Debug)]
pub enum ShareEvent {
    /// The administrator and all daemons act once.
    Step,
    /// A report reaches metad. `call` counts the reports of the host.
    Report { host: HostIndex, call: u64, report: Box<v1::ReportSharesRequest> },
    /// The response reaches the daemon.
    Orders { host: HostIndex, call: u64, orders: Vec<v1::ShareOrder> },
    /// Every server of the volume reads its device.
    Probe { volume: usize },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Condition {
    #[default]
    Healthy,
    Dead,
    /// The daemon neither reports nor follows its orders, but its devices keep working.
    Frozen,
    /// The daemon announces a shutdown, and is dead afterwards.
    Leaving,
    /// The daemon keeps its servers, but cannot start one.
    Problem,
    /// Every server fails because of its host.
    HostFailure,
    /// Every server fails because of its file system.
    BadFileSystem,
}

#[derive(Clone, Debug, Default)]
struct Daemon {
    condition: Condition,
    /// When the condition ends.
    until: Time,
    /// The boot ID of its host.
    boot: [u8; 16],
    /// The number of its latest report. It ignores the responses to earlier ones.
    call: u64,
    next_report: Time,
    /// Its orders, by volume.
    orders: BTreeMap<usize, v1::ShareOrder>,
}

/// One mapping of a share's volume. It has the same index as its device.
#[derive(Debug)]
pub struct Server {
    pub volume: usize,
    host: HostIndex,
    pub order: v1::ShareOrder,
    /// When the device first opened the volume.
    pub opened_at: Option<Time>,
}

/// The state of this workload.
#[derive(Debug, Default)]
pub struct Shares {
    daemons: Vec<Daemon>,
    /// Every server that there has been.
    pub servers: Vec<Server>,
    /// The exports that other guests have tried to open.
    pub intruders: BTreeSet<ExportId>,
    /// The shares that a daemon has reported as serving.
    pub served: BTreeSet<VolumeId>,
    /// The shares for which Raft has recorded that.
    pub formatted: BTreeSet<VolumeId>,
    /// When a share last got another server or none.
    moved_at: Time,
    /// The administrator is about to confirm a rescue, and starts no share until then.
    pub is_stopped_for_rescue: bool,
}

impl World {
    pub fn start_shares(&mut self) {
        self.shares.daemons =
            self.hosts.iter().map(|host| Daemon { boot: host.boot, ..Daemon::default() }).collect();
        self.schedule(Span(1), Scheduled::Shares(ShareEvent::Step));
    }

    pub fn handle_share_event(&mut self, event: ShareEvent) {
        match event {
            ShareEvent::Step => self.share_step(),
            ShareEvent::Report { host, call, report } => {
                let serving = report.shares.iter().filter(|share| share.serving);
                self.shares.served.extend(serving.map(|share| VolumeId(share.id)));
                let request = Request::new(rpc::ReportShares, *report);
                self.call_from_host(HostCall::ReportShares { host, call }, request);
            }
            ShareEvent::Orders { host, call, orders } => {
                // A rescue can replace a volume by a later one of the same name.
                let index = |order: &v1::ShareOrder| self.volumes.iter().rposition(|v| v.name == order.name);
                let orders = orders.into_iter().filter_map(|order| Some((index(&order)?, order))).collect();
                let daemon = &mut self.shares.daemons[host];
                if daemon.call == call {
                    daemon.orders = orders;
                    daemon.next_report = self.now + REPORT_INTERVAL;
                }
            }
            ShareEvent::Probe { volume } => self.probe(volume),
        }
    }

    fn share_step(&mut self) {
        let has_faults = self.phase == Phase::Faults && !self.in_surge();
        self.deliver_late_requests();
        for volume in self.live_volumes() {
            self.administer_share(volume, has_faults);
            self.check_share_session(volume);
            if self.rng.permille(150) {
                self.probe(volume);
            }
            if has_faults && self.rng.permille(15) {
                self.intrude(volume);
            }
        }
        if has_faults && self.rng.permille(25) {
            self.disturb_daemon();
        }
        self.administer_maintenance(has_faults);
        for host in 0..self.hosts.len() {
            self.daemon_step(host);
        }
        for server in 0..self.shares.servers.len() {
            self.server_step(server);
        }
        let after = Span::millis(self.rng.within(1, 150));
        self.schedule(after, Scheduled::Shares(ShareEvent::Step));
    }

    /// Returns the ID of a live volume, once it is a share.
    pub fn share_id(&self, volume: usize) -> Option<VolumeId> {
        let (id, _) = self.metad.state.volume_named(&self.volumes[volume].name)?;
        shares::share(&self.metad.state, id).map(|_| id)
    }

    /// Returns the host that the leader has chosen for a share.
    pub fn chosen_host(&self, volume: usize) -> Option<HostIndex> {
        shares::server(&self.metad.state, self.share_id(volume)?).map(|server| index_of(server.node))
    }

    /// Returns a random host, which is usually the share's server.
    fn host_near(&mut self, volume: usize) -> HostIndex {
        let any = self.rng.index(self.hosts.len());
        self.chosen_host(volume).filter(|_| self.rng.permille(700)).unwrap_or(any)
    }

    // The administrator.

    /// Creates the share, sometimes stops it or takes it from its clients, and undoes that after a while.
    fn administer_share(&mut self, volume: usize, has_faults: bool) {
        let name = self.volumes[volume].name.clone();
        let hosts = |all| Some(v1::ShareHosts { all, names: vec![] });
        let Some(id) = self.share_id(volume) else {
            if self.rng.permille(300) {
                let hosts = hosts(self.rng.permille(800));
                self.call(rpc::CreateShare, v1::CreateShareRequest { name, hosts, ..Default::default() });
            }
            return;
        };
        let mut request = v1::SetShareRequest { name, ..Default::default() };
        let is_needed = shares::needs_server(&self.metad.state, id);
        match self.rng.below(1000) {
            0..40 if !is_needed && !self.shares.is_stopped_for_rescue => {
                request.stopped = Some(false);
                request.hosts = hosts(true);
            }
            40..44 if has_faults => {
                request.stopped = Some(true);
                request.force = self.rng.permille(500);
            }
            44..46 if has_faults => request.hosts = hosts(false),
            _ => return,
        }
        self.call(rpc::SetShare, request);
    }

    /// Stops all shares. Returns whether none of them has a server any more.
    pub fn stop_shares_for_rescue(&mut self) -> bool {
        self.shares.is_stopped_for_rescue = true;
        let mut are_stopped = true;
        for volume in self.live_volumes() {
            let Some(id) = self.share_id(volume) else { continue };
            if shares::needs_server(&self.metad.state, id) || self.chosen_host(volume).is_some() {
                are_stopped = false;
                let name = self.volumes[volume].name.clone();
                let request =
                    v1::SetShareRequest { name, stopped: Some(true), force: true, ..Default::default() };
                self.call(rpc::SetShare, request);
            }
        }
        are_stopped
    }

    fn administer_maintenance(&mut self, has_faults: bool) {
        let volume = self.random_volume();
        let host = self.host_near(volume);
        let on = !self.metad.state.in_maintenance(node_of(host));
        let permille = match on {
            true if has_faults => 6,
            true => 0,
            false => 200,
        };
        // A host that keeps its shares would otherwise leave its maintenance before the leader has reacted.
        let is_due = on || !has_faults || self.chosen_host(volume) != Some(host);
        if is_due && self.rng.permille(permille) {
            let node = format!("n{}", host + 1);
            self.call(rpc::SetMaintenance, v1::SetMaintenanceRequest { node, on, ..Default::default() });
        }
    }

    /// Lets an ordinary guest try to open a share's volume, sometimes by force.
    fn intrude(&mut self, volume: usize) {
        let host = self.host_near(volume);
        if self.share_id(volume).is_none() || !self.hosts[host].runs() {
            return;
        }
        if self.metad.has_leader() && self.rng.permille(300) {
            self.force_migration(volume, host);
        }
        let run_id = self.hosts[host].run_id;
        let export = ExportId(self.rng.next() >> 1);
        self.shares.intruders.insert(export);
        self.counts.guest(Guest::Intruder);
        let volume = self.volumes[volume].name.clone();
        self.input(host, run_id, Input::Event(Event::OpenExport { export, volume }));
        self.schedule_event(Span::secs(3), host, run_id, Event::CloseExport { export });
    }

    // The daemons.

    fn disturb_daemon(&mut self) {
        let volume = self.random_volume();
        let host = self.host_near(volume);
        let condition = self.rng.pick(&[
            Condition::Dead,
            Condition::Frozen,
            Condition::Leaving,
            Condition::Problem,
            Condition::HostFailure,
            Condition::BadFileSystem,
        ]);
        let millis = self.rng.pick(&[300, 2000, 2000, 7000, 25_000]);
        if self.shares.daemons[host].condition == Condition::Healthy {
            self.counts.fault(Fault::ShareDaemon);
            self.set_condition(host, condition, self.now + Span::millis(millis));
        }
    }

    fn set_condition(&mut self, host: HostIndex, condition: Condition, until: Time) {
        let daemon = &mut self.shares.daemons[host];
        if daemon.condition != condition {
            self.trace.note(self.now, || format!("the share daemon of n{} is {condition:?}", host + 1));
        }
        daemon.condition = condition;
        daemon.until = until;
        if condition == Condition::Dead {
            daemon.orders.clear();
            daemon.call += 1;
        }
    }

    /// Ends the daemons' faults. One server's daemon may stay silent, so that only a move lets the run end.
    pub fn end_share_faults(&mut self) {
        if !self.scenario.shares {
            return;
        }
        self.shares.daemons.iter_mut().for_each(|daemon| daemon.until = self.now);
        self.shares.moved_at = self.now;
        if let Some(host) = self.chosen_host(0).filter(|_| self.rng.permille(500)) {
            let condition = self.rng.pick(&[Condition::Dead, Condition::Frozen]);
            self.set_condition(host, condition, Time::NEVER);
        }
    }

    /// Returns the host's server of a volume. A host maps each volume only once at a time.
    fn server_on(&self, host: HostIndex, volume: usize) -> Option<usize> {
        let servers = &self.shares.servers;
        let latest = servers.iter().rposition(|server| (server.host, server.volume) == (host, volume))?;
        (self.devices[latest].role != Role::Removed).then_some(latest)
    }

    fn daemon_step(&mut self, host: HostIndex) {
        let Daemon { condition, until, boot, .. } = self.shares.daemons[host];
        let soon = self.now + Span::secs(1);
        if !self.hosts[host].powered || self.hosts[host].boot != boot {
            self.shares.daemons[host].boot = self.hosts[host].boot;
            for volume in 0..self.volumes.len() {
                if let Some(server) = self.server_on(host, volume) {
                    self.remove_device(server);
                }
            }
            return self.set_condition(host, Condition::Dead, until.max(soon));
        }
        match condition {
            Condition::Leaving if until <= self.now => self.set_condition(host, Condition::Dead, soon),
            _ if until <= self.now => self.set_condition(host, Condition::Healthy, until),
            Condition::Frozen => return,
            _ => {}
        }
        for volume in 0..self.volumes.len() {
            self.follow_order(host, volume);
        }
        let daemon = &self.shares.daemons[host];
        if daemon.condition != Condition::Dead && daemon.next_report <= self.now {
            self.send_report(host);
        }
    }

    /// Starts or stops the host's server of a volume. A server that has ended starts again, even in the same round.
    fn follow_order(&mut self, host: HostIndex, volume: usize) {
        let daemon = &self.shares.daemons[host];
        let fails = matches!(daemon.condition, Condition::HostFailure | Condition::BadFileSystem);
        let order = daemon.orders.get(&volume).filter(|_| !fails && self.volumes[volume].is_live());
        match (self.server_on(host, volume), order) {
            (None, Some(order)) if daemon.condition == Condition::Healthy => {
                self.shares.servers.push(Server { volume, host, order: order.clone(), opened_at: None });
                self.push_device(volume, Role::Guest, self.devices.len(), Some(host));
            }
            (Some(server), Some(order)) if self.shares.servers[server].order.round == order.round => {}
            (Some(server), _) => self.stop_server(server),
            (None, _) => {}
        }
    }

    fn send_report(&mut self, host: HostIndex) {
        let condition = self.shares.daemons[host].condition;
        let report = v1::ReportSharesRequest {
            node: node_of(host).0,
            address: format!("n{}:2", host + 1),
            problem: text_if(condition == Condition::Problem),
            leaving: condition == Condition::Leaving,
            shares: (0..self.volumes.len()).filter_map(|volume| self.share_report(host, volume)).collect(),
        };
        let daemon = &mut self.shares.daemons[host];
        daemon.call += 1;
        daemon.next_report = self.now + REPORT_TIMEOUT;
        let event = ShareEvent::Report { host, call: daemon.call, report: Box::new(report) };
        if let Some(after) = self.metad.request_delay(host) {
            self.schedule(after, Scheduled::Shares(event));
        }
    }

    fn share_report(&self, host: HostIndex, volume: usize) -> Option<v1::ShareReport> {
        let daemon = &self.shares.daemons[host];
        let fails = matches!(daemon.condition, Condition::HostFailure | Condition::BadFileSystem);
        if let Some(order) = daemon.orders.get(&volume).filter(|_| fails) {
            return Some(v1::ShareReport {
                id: order.id,
                round: order.round,
                host_failure: text_if(daemon.condition == Condition::HostFailure),
                file_system_failure: text_if(daemon.condition == Condition::BadFileSystem),
                ..Default::default()
            });
        }
        let server = self.server_on(host, volume)?;
        let Server { order, opened_at, .. } = &self.shares.servers[server];
        let serving = opened_at.is_some() && self.devices[server].role == Role::Guest;
        Some(v1::ShareReport { id: order.id, round: order.round, serving, ..Default::default() })
    }

    /// Sends the leader's response to a report back to its daemon.
    pub fn report_answered(&mut self, host: HostIndex, call: u64, orders: Vec<v1::ShareOrder>) {
        for order in &orders {
            self.check_order(order);
        }
        if let Some(after) = self.metad.response_delay(host) {
            self.schedule(after, Scheduled::Shares(ShareEvent::Orders { host, call, orders }));
        }
    }

    // The servers.

    fn stop_server(&mut self, server: usize) {
        let device = self.devices[server];
        match (device.role, device.point) {
            (Role::Guest, Some(_)) => self.abandon_device(server, true),
            (Role::Guest, None) => self.remove_device(server),
            _ => {}
        }
    }

    /// Keeps a server's device connected until it is removed or fenced.
    fn server_step(&mut self, server: usize) {
        let Server { volume, host, ref order, .. } = self.shares.servers[server];
        let device = self.devices[server];
        let chosen = shares::server(&self.metad.state, VolumeId(order.id));
        let is_chosen = chosen.is_some_and(|chosen| chosen.published_to == order.published_to);
        let has_ended = match device.role {
            Role::Removed => return,
            Role::Abandoned { until, .. } => until <= self.now,
            Role::Guest | Role::Target => false,
        };
        if has_ended || device.point == Some(ResumePoint::Fenced) || !self.volumes[volume].is_live() {
            return self.remove_device(server);
        }
        let reaches_metad = self.metad.is_reached_by(host);
        if !self.observe_claim(server) && device.point.is_some() && device.role == Role::Guest {
            if is_chosen {
                self.check_lost_claim(volume, server);
            }
            if is_chosen || reaches_metad {
                self.stop_server(server);
            }
        }
        if device.point.is_some() || reaches_metad {
            self.connect_device(server);
        }
        // The faults that move an ordinary guest also set this flag, but only the leader moves a share.
        let is_displaced = !is_chosen || self.devices[server].role != Role::Guest;
        if let Some(client) = self.client_of(server) {
            client.displaced = is_displaced;
        }
    }

    /// Notes a change of a share's server. A previous server that is still connected is often cut off at this instant,
    /// so that it holds valid leases and does not learn of the move.
    pub fn share_moved(&mut self, id: VolumeId) {
        self.shares.moved_at = self.now;
        self.counts.operator(Operator::ShareAssigned);
        for server in 0..self.shares.servers.len() {
            let Server { host, ref order, .. } = self.shares.servers[server];
            if order.id == id.0 && self.client_of(server).is_some() && self.rng.permille(600) {
                self.schedule(Span(1), Scheduled::Isolate { host });
            }
        }
    }

    /// Notes that a server has opened its volume, and lets its predecessors probe at once.
    pub fn server_opened(&mut self, export: ExportId) {
        let has_it = |index: &usize| {
            self.devices[*index].export == Some(export) && self.devices[*index].point.is_some()
        };
        let Some(index) = (0..self.shares.servers.len()).find(has_it) else { return };
        let server = &mut self.shares.servers[index];
        server.opened_at.get_or_insert(self.now);
        let volume = server.volume;
        self.schedule(Span(1), Scheduled::Shares(ShareEvent::Probe { volume }));
    }

    /// Reads one block on each open device of the volume, as the gate does to renew its lease.
    fn probe(&mut self, volume: usize) {
        if !matches!(self.phase, Phase::Faults | Phase::Recovery { .. }) {
            return;
        }
        for index in 0..self.volumes[volume].clients.len() {
            let client = &self.volumes[volume].clients[index];
            if client.state != ClientState::Open || client.pending_count() >= PENDING_MAX {
                continue;
            }
            if client.ticket.is_some_and(|ticket| self.successor_before(ticket, self.now).is_some()) {
                self.counts.guest(Guest::ReplacedProbe);
            }
            self.issue_request(volume, index, RequestKind::Read { first: 0, count: 1 });
        }
    }

    /// Describes a share that is not served yet, or has moved recently.
    pub fn pending_share(&self) -> Option<String> {
        if !self.scenario.shares {
            return None;
        }
        for volume in self.live_volumes() {
            let name = &self.volumes[volume].name;
            let Some(host) = self.chosen_host(volume) else {
                return Some(format!("share {name} has no server"));
            };
            let is_serving = self.shares.daemons[host].condition == Condition::Healthy
                && self.share_report(host, volume).is_some_and(|report| report.serving);
            if !is_serving {
                return Some(format!("share {name} stays on n{}, which does not serve it", host + 1));
            }
            if self.share_id(volume).is_none_or(|id| !self.shares.formatted.contains(&id)) {
                return Some(format!("share {name} is served, but still counts as new"));
            }
        }
        (self.now.since(self.shares.moved_at) < QUIET_PERIOD).then(|| "the shares keep moving".into())
    }
}

/// Returns the text of a report's field that describes a fault.
fn text_if(is_faulty: bool) -> String {
    if is_faulty { "a simulated fault".into() } else { String::new() }
}
