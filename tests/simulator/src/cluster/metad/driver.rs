//! Delivers requests to the simulated metad, and carries out its effects.

use crate::cluster::host::Input;
use crate::cluster::metad::{HostCall, MetadEvent, Requester, Stream, inputs_for};
use crate::cluster::net::{HostIndex, index_of, node_of};
use crate::counts::{Beyond, Fault, Operator};
use crate::faults::FaultStep;
use crate::world::describe::Headline;
use crate::world::{Scheduled, World};
use cluster::core::recovery::CONFIG_NUMBER_GAP;
use cluster::service::{Service, ServiceEffect, ServiceEvent};
use cluster::{Command, Inputs, MetaState, Op, Proposal, Request, Response, Token, stored};
use node::Event;
use proto::control::{MetaRequest, MetaResponse, WatchUpdate};
use proto::work::Work;
use proto::{DriveId, LogIndex, NodeId, ProcessNumber, RequestId, Span, Time};
use schema::{rpc, v1};
use std::collections::BTreeSet;

const DRIVES: &str = "core.drives";
const VOLUMES: &str = "core.volumes";
const BRANCHES: &str = "core.branches";
const CHUNKS: &str = "core.chunks";
const SNAPSHOTS: &str = "core.snapshots";
const TRASH: &str = "core.trash";
/// A repeated command violates ABA if it changes one of these tables.
const ABA_SENSITIVE: [&str; 6] = [DRIVES, VOLUMES, BRANCHES, CHUNKS, SNAPSHOTS, TRASH];

impl World {
    pub fn handle_metad_event(&mut self, event: MetadEvent) {
        match event {
            MetadEvent::Request { host, run_id, token, request } => {
                self.handle_node_request(host, run_id, token, request)
            }
            MetadEvent::Answer { host, run_id, token, response } => {
                self.deliver_metad_response(host, run_id, token, response)
            }
            MetadEvent::Timeout { host, run_id, token } => {
                self.deliver_metad_response(host, run_id, token, MetaResponse::Unavailable);
            }
            MetadEvent::Commit { term, proposal, command, proposal_id, duplicate } => {
                self.commit((term, proposal_id), proposal, &command, duplicate);
            }
            MetadEvent::Wake { at } => {
                if self.metad.wake == at {
                    self.metad.wake = Time::NEVER;
                    self.serve(ServiceEvent::Wake);
                }
            }
            MetadEvent::Watch { host, run_id } => self.open_watch_stream(host, run_id),
            // A node reads one stream at a time, so a list from before a restore cannot follow the restored
            // metad's request for an inventory. That inventory would no longer be true.
            MetadEvent::LateList { term, .. } if term < self.metad.first_term => {}
            MetadEvent::LateList { host, run_id, update, .. } => {
                self.input(host, run_id, Input::Event(Event::Watch(update)));
            }
            MetadEvent::Push { host, run_id, stream, update } => {
                let s = self.metad.streams[host];
                if s.open && s.number == stream && s.run_id == run_id {
                    let rescue = if let WatchUpdate::Rescue { id, .. } = update { Some(id) } else { None };
                    self.input(host, run_id, Input::Event(Event::Watch(update)));
                    if let Some(id) = rescue {
                        self.hosts[host].retries.on_rescue(self.now, id);
                        self.schedule_retries(host);
                    }
                }
            }
        }
    }

    /// Sends a node's request to metad and schedules its timeout.
    pub fn send_to_metad(&mut self, host: HostIndex, run_id: u64, token: u64, request: MetaRequest) {
        let metad = &mut self.metad;
        metad.waiting.insert((host, run_id, token));
        let timeout = request.timeout();
        let after = metad.delay();
        let passes = !metad.faults.drop_requests.contains(&host);
        let heartbeat = matches!(request, MetaRequest::Heartbeat { .. });
        if passes && !heartbeat && metad.faults.duplicate_commands > 0 {
            metad.faults.duplicate_commands -= 1;
            let later = Span(metad.rng.pick(&[1_000_000, 100_000_000, 3_000_000_000, 12_000_000_000]));
            let duplicate = MetadEvent::Request { host, run_id, token, request: request.clone() };
            self.counts.fault(Fault::CommandDuplicated);
            self.schedule_metad(later, duplicate);
        }
        if passes {
            self.schedule_metad(after, MetadEvent::Request { host, run_id, token, request });
        }
        self.schedule_metad(timeout, MetadEvent::Timeout { host, run_id, token });
    }

    fn handle_node_request(&mut self, host: HostIndex, run_id: u64, token: u64, request: MetaRequest) {
        if !self.metad.leader {
            return;
        }
        let t = self.metad.new_token();
        self.metad.tokens.insert(t, Requester { host, run_id, token });
        let from = self.hosts[host].id;
        if matches!(request, MetaRequest::Heartbeat { .. }) {
            self.serve(ServiceEvent::Clock { node: from, wall_ms: self.wall_clock_ms() });
        }
        if let MetaRequest::Unlock { keys } = &request {
            let response = self.unlock(keys);
            return self.metad_effect(ServiceEffect::RespondToNode { token: t, response });
        }
        let is_inventory = matches!(request, MetaRequest::Inventory { .. });
        self.serve(ServiceEvent::Node { from, token: t, request });
        if is_inventory && self.has_leader_restarted() {
            self.check_alarm(self.metad.service.rollback_evidence().map(str::to_owned));
        }
    }

    /// The first leader of a new or restored cluster has loaded no state from its disk.
    fn has_leader_restarted(&self) -> bool {
        self.scenario.metad_restarts && self.metad.term > self.metad.first_term
    }

    fn deliver_metad_response(&mut self, host: HostIndex, run_id: u64, token: u64, response: MetaResponse) {
        if self.metad.waiting.remove(&(host, run_id, token)) {
            self.input(host, run_id, Input::Event(Event::Meta { token, response }));
        }
    }

    /// Passes an event to the leader's state machine and performs the resulting effects.
    pub fn serve(&mut self, event: ServiceEvent) {
        let now = self.now;
        let quiet =
            matches!(&event, ServiceEvent::Wake | ServiceEvent::StateChanged | ServiceEvent::Clock { .. })
                || matches!(&event, ServiceEvent::Node { request: MetaRequest::Heartbeat { .. }, .. });
        if !quiet {
            self.trace.step(now, 7, self.metad.index.0, || format!("metad <- {event:?}"));
        }
        self.observe_minute();
        let wall_ms = self.wall_clock_ms();
        let metad = &mut self.metad;
        let headline = Headline::of(&event);
        let ((), work) = Work::measure(|| metad.service.handle(now, wall_ms, &metad.state, event));
        self.check_budget(work, || format!("the leader <- {headline}"));
        while let Some(effect) = self.metad.service.poll() {
            self.metad_effect(effect);
        }
        let at = self.metad.service.next_wake().max(now);
        if at < self.metad.wake {
            self.metad.wake = at;
            self.queue.push(at, Scheduled::Metad(MetadEvent::Wake { at }));
        }
    }

    fn metad_effect(&mut self, effect: ServiceEffect) {
        match effect {
            ServiceEffect::Propose { proposal, command } => self.propose(proposal, command),
            ServiceEffect::RespondToNode { token, response } => {
                let metad = &mut self.metad;
                let Some(a) = metad.tokens.remove(&token) else { return };
                let plain_ok = matches!(response, MetaResponse::Ok);
                if metad.faults.drop_responses.contains(&a.host) {
                    return;
                }
                if metad.faults.responses_to_lose > 0 && !plain_ok {
                    metad.faults.responses_to_lose -= 1;
                    self.counts.fault(Fault::ResponseLost);
                    return;
                }
                let after = metad.delay();
                let message = MetadEvent::Answer { host: a.host, run_id: a.run_id, token: a.token, response };
                self.schedule_metad(after, message);
            }
            ServiceEffect::RespondToAdmin { token, response } => self.handle_admin_response(token, response),
            ServiceEffect::Push { node, update } => self.push(index_of(node), update),
        }
    }

    fn propose(&mut self, proposal: Proposal, command: Command) {
        self.check_decision_needed(&command.op);
        let metad = &mut self.metad;
        metad.last_proposal_id += 1;
        let proposal_id = metad.last_proposal_id;
        let mut after = metad.delay();
        let term = metad.term;
        let command = Box::new(command);
        if metad.faults.delay_commands > 0 && metad.rng.permille(500) {
            metad.faults.delay_commands -= 1;
            after = Span(after.0 + metad.rng.pick(&[50_000_000, 800_000_000, 4_000_000_000, 9_000_000_000]));
            self.counts.fault(Fault::CommandLate);
        }
        let metad = &mut self.metad;
        if metad.faults.duplicate_commands > 0 && metad.rng.permille(500) {
            metad.faults.duplicate_commands -= 1;
            let later = Span(after.0 + metad.rng.pick(&[1, 20_000_000, 1_000_000_000, 8_000_000_000]));
            let duplicate = MetadEvent::Commit {
                term,
                proposal: None,
                command: command.clone(),
                proposal_id,
                duplicate: true,
            };
            self.counts.fault(Fault::CommandDuplicated);
            self.schedule_metad(later, duplicate);
        }
        self.schedule_metad(
            after,
            MetadEvent::Commit { term, proposal: Some(proposal), command, proposal_id, duplicate: false },
        );
    }

    fn commit(
        &mut self,
        (term, proposal_id): (u64, u64),
        proposal: Option<Proposal>,
        command: &Command,
        duplicate: bool,
    ) {
        if term < self.metad.first_term {
            return;
        }
        if !self.metad.leader {
            // Without a leader, the command is either committed by the next leader or lost.
            if self.metad.rng.permille(600) {
                let after = Span::millis(300);
                let command = Box::new(command.clone());
                self.schedule_metad(
                    after,
                    MetadEvent::Commit { term, proposal, command, proposal_id, duplicate },
                );
            }
            return;
        }
        let metad = &mut self.metad;
        metad.index = LogIndex(metad.index.0 + 1);
        let index = metad.index;
        let superseded = session_is_over(&metad.state, &command.op);
        let tied = |state: &MetaState| {
            let branch = command.op.get::<stored::DetachParent>()?.branch;
            Some((branch, state.branches().get(&branch)?.parent_link()?))
        };
        let before = tied(&metad.state);
        // A mount report that was refused because the drive was not registered yet may succeed when repeated.
        let mounted =
            command.op.get::<stored::DriveMounted>().and_then(|op| metad.state.drives().get(&op.drive));
        let first = mounted.is_some_and(|drive| drive.mounts.is_empty());
        let outcome = self.apply(command, duplicate);
        // A duplicate counts as the first application if the original was lost with its leader.
        let twice = !self.metad.applied_proposals.insert(proposal_id) && duplicate;
        // A repeated assignment is exempt, because it is only cancelled again and decides nothing.
        if (twice || superseded) && !first && !command.op.is::<stored::Assign>() {
            let changed: Vec<String> = outcome
                .changes
                .iter()
                .filter(|c| ABA_SENSITIVE.contains(&c.table))
                .map(|c| format!("{} {:02x?}", c.table, c.key))
                .collect();
            self.check_aba(&format!("{:?}", command.op), twice, &changed);
        }
        if let Some((branch, _)) = before.filter(|_| tied(&self.metad.state) != before) {
            self.check_flatten(branch);
        }
        self.note_outcome(&command.op, &outcome);
        let changed = |tables: &[&'static str]| outcome.changes.iter().any(|c| tables.contains(&c.table));
        if changed(&[SNAPSHOTS, BRANCHES]) {
            self.snapshots_changed();
        }
        if changed(&[VOLUMES, TRASH]) {
            self.volumes_changed();
        }
        if changed(&[CHUNKS, VOLUMES]) {
            self.configurations_changed();
            self.assess_promise();
            self.check_dropped_copies();
        }
        if term == self.metad.term
            && let Some(proposal) = proposal
        {
            self.serve(ServiceEvent::Applied { proposal, index, response: outcome.response });
        }
        self.serve(ServiceEvent::StateChanged);
    }

    /// Applies the command with the newest log index.
    fn apply(&mut self, command: &Command, duplicate: bool) -> cluster::Outcome {
        let index = self.metad.index;
        let (outcome, work) = Work::measure(|| self.metad.state.apply(index, command));
        self.trace.step(self.now, 8, index.0, || {
            let suffix = if duplicate { " again" } else { "" };
            format!("metad {index}: applies{suffix} {:?} => {:?}", command.op, outcome.response)
        });
        self.check_budget(work, || format!("the command {}", Headline::of(&command.op)));
        outcome
    }

    /// Counts the operator's commands that took effect, and checks a finished move.
    fn note_outcome(&mut self, op: &Op, outcome: &cluster::Outcome) {
        let has_effect = outcome.response == Response::Internal(true);
        if has_effect {
            self.share_command_applied(op);
        }
        if op.is::<stored::TrashEvict>() && has_effect {
            self.counts.operator(Operator::Evicted);
        }
        if let Some(record) = op.get::<stored::HistoryRecord>()
            && has_effect
        {
            self.points_begun(&record.heads);
        }
        if let Some(place) = op.get::<stored::Place>()
            && has_effect
        {
            self.replicas_placed(place.branch, &place.items);
        }
        if let Some(finished) = op.get::<stored::MoveFinished>()
            && has_effect
        {
            self.check_placed(finished.job);
        }
        if op.is::<stored::Balance>() && !self.metad.state.slowed_branches().is_empty() {
            self.counts.operator(Operator::LowLatency);
        }
        if let Some(step) = op.get::<stored::RecoverStep>()
            && has_effect
            && self.metad.state.jobs().get(&step.job).is_some_and(|job| job.result.is_some())
        {
            self.counts.operator(Operator::Recovered);
        }
        self.note_loss(op, outcome);
        if let Some(examined) = op.get::<stored::Examined>() {
            self.check_reported_losses(examined);
        }
        if op.is::<stored::VolumeResize>() {
            self.counts.operator(Operator::Grown);
        }
        if op.get::<stored::VolumeSet>().is_some_and(|set| set.change.copies.is_some())
            && outcome.changes.iter().any(|change| change.table == BRANCHES)
        {
            self.counts.operator(Operator::CopiesChanged);
        }
        if op.get::<stored::Shrunk>().is_some_and(|shrunk| shrunk.written.is_none()) {
            self.counts.operator(Operator::Shrunk);
        }
    }

    /// Notes the commands that record a loss, or with which the operator accepts one.
    fn note_loss(&mut self, op: &Op, outcome: &cluster::Outcome) {
        if let Some(lost) = op.get::<stored::UnflushedLost>()
            && self.metad.session_of(lost.branch).is_some_and(|(current, _)| current == lost.epoch)
        {
            self.loss_recorded(lost.branch);
        }
        if !matches!(outcome.response, Response::Admin(Ok(_))) {
            return;
        }
        if let Some(accept) = op.get::<stored::StaleAccept>() {
            self.counts.beyond(Beyond::StaleAccepted, 1);
            accept.incomplete.iter().for_each(|view| self.loss_recorded(view.branch));
        }
        if op.is::<stored::LossAccept>() || op.is::<stored::LossAcceptAll>() {
            self.counts.beyond(Beyond::LossAccepted, 1);
        }
        if let Some(start) = op.get::<stored::RescueStart>() {
            self.rescue_started(start);
        }
        if let Some(given_up) = op.get::<stored::KeptGiveUp>() {
            self.counts.beyond(Beyond::GivenUp, 1);
            self.properties.kept.forget_drive(given_up.drive);
        }
    }

    /// Reports newly committed chunk configurations to the damage tracker.
    fn configurations_changed(&mut self) {
        for v in 0..self.volumes.len() {
            let Some(branch) = self.branch_of(v) else { continue };
            for (chunk, c) in self.metad.take_changed_pages(branch) {
                let old = self.metad.seen.get(&(branch, chunk)).cloned();
                let old = old.as_ref();
                if old.is_some_and(|o| o.number == c.number) {
                    continue;
                }
                // Adopting a volume after a restore promotes no replica, and must not drop the last undamaged
                // one. Configuration 0 is exempt because its replicas do not exist yet.
                let adopted = old.filter(|o| c.number.0 >= o.number.0 + CONFIG_NUMBER_GAP);
                if let Some(old) = adopted {
                    self.mark_overtaken_members(v, branch, chunk, old);
                }
                if let Some(old) = adopted.filter(|o| o.number.0 > 0)
                    && !self.damage.all_damaged((branch, chunk), old)
                    && self.damage.all_damaged((branch, chunk), &c)
                {
                    let text =
                        format!("{branch} {chunk}: the restored metad adopted {c:?} instead of {old:?}");
                    return self.fail("EVIDENCE", text);
                }
                let was = |d| old.is_some_and(|o| o.member(d).is_some_and(proto::Member::in_sync));
                let promoted = old.is_some() && adopted.is_none();
                let promoted: Vec<_> =
                    c.in_sync().map(|m| m.location.drive).filter(|d| promoted && !was(*d)).collect();
                for d in promoted {
                    if self.damage.promoted(branch, chunk, d) {
                        self.promise.resynced(d, (branch, chunk));
                    }
                }
                let nodes: BTreeSet<NodeId> = c.in_sync().map(|m| m.location.node).collect();
                if nodes.len() < c.in_sync_count() {
                    self.counts.fault(Fault::OneNode);
                }
                if c.number.0 == 1 && c.in_sync_count() < c.members.len() {
                    self.counts.operator(Operator::Degraded);
                    self.check_created(branch, &c);
                }
                self.permit_loss_if_all_damaged(v, branch, chunk, &c);
                self.note_if_unreadable((branch, chunk));
                self.metad.seen.insert((branch, chunk), c);
            }
        }
    }

    // Watch streams.

    /// Schedules a newly started process to open its watch stream.
    pub fn metad_connected(&mut self, host: HostIndex, run_id: u64) {
        self.metad.streams[host] =
            Stream { run_id, number: self.metad.streams[host].number, ..Stream::default() };
        let after = self.metad.delay();
        self.schedule_metad(after, MetadEvent::Watch { host, run_id });
    }

    fn open_watch_stream(&mut self, host: HostIndex, run_id: u64) {
        let s = self.metad.streams[host];
        if s.run_id != run_id || s.open || !self.hosts[host].runs() {
            return;
        }
        let metad = &mut self.metad;
        if !metad.leader
            || metad.faults.drop_requests.contains(&host)
            || metad.faults.drop_responses.contains(&host)
        {
            let after = Span::millis(metad.rng.within(100, 500));
            return self.schedule_metad(after, MetadEvent::Watch { host, run_id });
        }
        let s = &mut metad.streams[host];
        s.open = true;
        s.number += 1;
        let node = self.hosts[host].id;
        let process = ProcessNumber(self.hosts[host].processes);
        self.serve(ServiceEvent::WatchOpened { node, process });
    }

    fn break_watch_stream(&mut self, host: HostIndex) {
        let s = &mut self.metad.streams[host];
        if !s.open {
            return;
        }
        s.open = false;
        let run_id = s.run_id;
        let node = self.hosts[host].id;
        if self.metad.leader {
            self.serve(ServiceEvent::WatchClosed { node });
        }
        let after = Span::millis(self.metad.rng.within(50, 500));
        self.schedule_metad(after, MetadEvent::Watch { host, run_id });
    }

    fn push(&mut self, host: HostIndex, mut update: WatchUpdate) {
        self.vary_packing(host, &mut update);
        // Only blockd's I/O layer uses the limits, and it is not simulated.
        if matches!(update, WatchUpdate::Limits(_)) {
            return;
        }
        let after = self.metad.delay();
        let now = self.now;
        let s = &mut self.metad.streams[host];
        if !s.open {
            return;
        }
        let at = (now + after).max(s.last);
        s.last = at;
        let run_id = s.run_id;
        let stream = s.number;
        if let WatchUpdate::Retention { .. } = &update
            && self.disturb_retention_list(host, run_id, at, &update)
        {
            return;
        }
        self.queue.push(at, Scheduled::Metad(MetadEvent::Push { host, run_id, stream, update }));
    }

    /// Randomly loses, delays or duplicates a retention list, even beyond the end of its stream. Nodes must
    /// order these lists by commit index alone. Returns true if the normal delivery must be skipped.
    fn disturb_retention_list(
        &mut self,
        host: HostIndex,
        run_id: u64,
        at: Time,
        update: &WatchUpdate,
    ) -> bool {
        if self.phase != crate::world::Phase::Faults {
            return false;
        }
        let roll = self.metad.rng.below(1000);
        if roll < 100 {
            self.counts.fault(Fault::RetentionListLost);
            return true;
        }
        if roll >= 350 {
            return false;
        }
        let fault = if roll < 250 { Fault::RetentionListLate } else { Fault::RetentionListDuplicated };
        self.counts.fault(fault);
        let later = self.metad.rng.pick(&[20_000_000, 400_000_000, 3_000_000_000, 12_000_000_000]);
        let event = MetadEvent::LateList { host, run_id, term: self.metad.term, update: update.clone() };
        self.queue.push(at + Span(later), Scheduled::Metad(event));
        fault == Fault::RetentionListLate
    }

    // Control plane faults and admin requests.

    /// Tries to inject a control plane fault. Returns false if it is not possible right now.
    pub fn fault_of_metad(&mut self, kind: Fault, host: HostIndex) -> bool {
        let metad = &mut self.metad;
        let duration = Span::millis(metad.rng.pick(&[100, 600, 2000, 5000]));
        match kind {
            Fault::ControlOneWay | Fault::ControlTwoWay => {
                metad.faults.drop_responses.insert(host);
                if kind == Fault::ControlTwoWay {
                    metad.faults.drop_requests.insert(host);
                }
                self.schedule_step(duration, FaultStep::Control { host });
                self.break_watch_stream(host);
            }
            Fault::Leaderless => {
                if !metad.leader {
                    return false;
                }
                // Occasionally outlast the nodes' request timeout.
                let duration = if metad.rng.permille(80) { Span::secs(12) } else { duration };
                self.lose_leader();
                self.schedule_step(duration, FaultStep::Leader);
            }
            Fault::MetadSlow => {
                metad.faults.slow = Span::millis(metad.rng.pick(&[20, 200, 900]));
                self.schedule_step(duration, FaultStep::MetadFast);
            }
            Fault::DriveDrained => {
                let drives = metad.drives_of(node_of(host));
                let Some(&drive) = drives.get(metad.rng.index(drives.len().max(1))) else { return false };
                self.set_draining(drive, true);
                self.schedule_step(Span(duration.0 * 2), FaultStep::Undrain { drive });
            }
            // These faults are counted when they take effect.
            Fault::ResponseLost => {
                metad.faults.responses_to_lose += 2;
                return true;
            }
            Fault::CommandDuplicated => {
                metad.faults.duplicate_commands += 4;
                return true;
            }
            Fault::CommandLate => {
                metad.faults.delay_commands += 2;
                return true;
            }
            _ => return false,
        }
        self.counts.fault(kind);
        self.trace.step(self.now, 3, kind as u64, || format!("FAULT {} (n{})", kind.name(), host + 1));
        true
    }

    pub fn lose_leader(&mut self) {
        self.serve(ServiceEvent::LostLeader);
        let metad = &mut self.metad;
        metad.leader = false;
        metad.term += 1;
        metad.tokens.clear();
        for host in 0..self.hosts.len() {
            self.break_watch_stream(host);
        }
    }

    pub fn elect(&mut self) {
        if self.metad.leader {
            return;
        }
        self.metad.leader = true;
        self.metad.service =
            if self.has_leader_restarted() { Service::restarted(&self.metad.state) } else { Service::new() };
        self.metad.wake = Time::NEVER;
        self.serve(ServiceEvent::BecameLeader);
    }

    pub fn end_metad_slowdown(&mut self) {
        self.metad.faults.slow = Span(0);
    }

    /// Partitions a node from metad in both directions for the given duration.
    pub fn partition_control(&mut self, host: HostIndex, duration: Span) {
        self.metad.faults.drop_responses.insert(host);
        self.metad.faults.drop_requests.insert(host);
        self.schedule_step(duration, FaultStep::Control { host });
        self.break_watch_stream(host);
    }

    pub fn heal_control_partition(&mut self, host: HostIndex) {
        self.metad.faults.drop_requests.remove(&host);
        self.metad.faults.drop_responses.remove(&host);
    }

    /// Delivers an admin request, even without a leader. It gets a fresh request ID unless it has one.
    pub fn admin(&mut self, request: Request) {
        let token = self.metad.new_token();
        let fresh = self.metad.rng.request_id();
        let id = request.id().unwrap_or(fresh);
        self.deliver_call(token, request.with_id(Some(id)));
    }

    fn deliver_call(&mut self, token: Token, request: Request) {
        let new_key = self.new_key_for(&request);
        let inputs = Inputs { new_keys: Vec::from_iter(new_key.clone()), new_key, ..inputs_for(token) };
        self.serve(ServiceEvent::Call { token, request: Box::new(request), dry_run: None, inputs });
    }

    /// Lets the leader, if there is one, propose a command that no call can express.
    pub fn submit_op(&mut self, op: Op) {
        if self.metad.leader {
            let token = self.metad.new_token();
            let id = Some(self.metad.rng.request_id());
            self.serve(ServiceEvent::Submit { token, id, dry_run: None, op });
        }
    }

    /// Starts draining a drive, or returns it to service.
    pub fn set_draining(&mut self, drive: DriveId, drain: bool) {
        let request = v1::DrainDriveRequest { drive: drive.0, drain, ..Default::default() };
        self.admin(Request::new(rpc::DrainDrive, request));
    }

    /// Submits a request of a host, if there is a leader. Repetitions of a claim have the same request ID.
    pub fn call_from_host(&mut self, call: HostCall, request: Request) {
        if !self.metad.leader {
            return;
        }
        let token = self.metad.new_token();
        self.metad.host_calls.insert(token, call);
        let id = if let HostCall::Claim { ticket } = call { Some(RequestId(ticket.into())) } else { None };
        self.deliver_call(token, request.with_id(id));
    }

    /// Forces a volume's migration to `host`. The guest attaches there once the request succeeds.
    pub fn force_migration(&mut self, volume: usize, host: HostIndex) {
        let request = v1::MigrateVolumeRequest {
            name: self.volumes[volume].name.clone(),
            to: format!("n{}", host + 1),
            force: "its guest starts there".into(),
            ..Default::default()
        };
        // Register the token first, because the response may be immediate.
        self.metad.forced_starts.insert(Token(self.metad.next_token + 1), (volume, host));
        self.admin(Request::new(rpc::MigrateVolume, request));
    }

    fn handle_admin_response(
        &mut self,
        token: Token,
        response: Option<Result<cluster::AdminResponse, cluster::AdminRefusal>>,
    ) {
        self.trace.note(self.now, || format!("operator <- {response:?}"));
        match (self.metad.host_calls.remove(&token), &response) {
            (Some(HostCall::Claim { ticket }), Some(_)) => self.claim_answered(ticket),
            (Some(HostCall::AwaitFreeze { volume }), Some(Ok(answer))) => {
                let order = answer.message(rpc::AwaitFreeze).expect("the leader sends an order");
                self.volumes[volume].freezer.order = order.round;
            }
            (Some(HostCall::ReportShares { host, call }), Some(Ok(answer))) => {
                let response = answer.message(rpc::ReportShares).expect("the leader sends the orders");
                self.report_answered(host, call, response.orders);
            }
            (Some(HostCall::PlanRescue), Some(Ok(answer))) => {
                let plan = answer.message(rpc::PlanRescue).expect("the leader sends a plan");
                self.schedule_step(Span(1), FaultStep::RescuePlanned(Box::new(plan)));
            }
            _ => {}
        }
        if let Some((volume, host)) = self.metad.forced_starts.remove(&token) {
            let done = matches!(response, Some(Ok(_)));
            let after = if done { Span(1) } else { Span::millis(300) };
            self.schedule(after, Scheduled::Attach { volume, host: Some(host), force: !done });
        }
    }
}

/// Returns whether `op` belongs to a session that a newer one has superseded.
fn session_is_over(state: &MetaState, op: &Op) -> bool {
    let sessions = [
        op.get::<stored::Detach>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::HandOver>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::Release>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::Propose>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::Created>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::UnflushedLost>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::LossAcceptanceExpired>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::AbortedSealFlushed>().map(|op| (op.branch, op.epoch)),
        op.get::<stored::Sealed>().map(|op| (op.branch, op.epoch)),
    ];
    let Some((branch, epoch)) = sessions.into_iter().flatten().next() else { return false };
    state.branches().get(&branch).is_some_and(|row| row.epoch > epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A wrong name would match no change, and so would silently disable the checks that depend on it.
    #[test]
    fn the_watched_tables_exist() {
        for table in ABA_SENSITIVE {
            assert!(MetaState::table_names().contains(&table), "the metadata has no table {table}");
        }
    }
}
