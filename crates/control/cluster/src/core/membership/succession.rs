//! Decides whether a new blockd process may take the place of its node's previous one. The leader calls
//! [`Core::admit_process`] for each registration, before it proposes anything.
//!
//! A clone of a host has the node's key, and can have any process number. But the lock on the state directory allows
//! only one process at a time, so two that overlap run on different hosts. A new process therefore waits while the
//! previous one shows signs of life, and is a clone if the heartbeats continue. It is also a clone if the host's
//! metad runs under another kernel, which shows that the original lives even while its blockd is stopped.
//!
//! Nothing here is replicated. A process says in each request how it was answered before, and a clone records the
//! verdict in its state directory. See `docs/design/metadata-servers.md#cloned-hosts`.

use crate::core::leader::Core;
use crate::state::MetaState;
use errors::{ErrorCode, Failure, health_codes};
use proto::text::list;
use proto::{NodeId, Span, Time};
use schema::refusal::AdminRefusal;
use schema::v1::{Health, HealthCheck, ProblemSubject, RegisterRequest, RegistrationAttempt};
use std::collections::{BTreeMap, BTreeSet};

/// A heartbeat proves that two processes overlap if it arrives this long after the second one's first request. An
/// earlier heartbeat may have been sent by a process that has exited since.
const OVERLAP: Span = Span::secs(3);
/// The time that a running process gets to send its first heartbeat to a new leader.
const FIND_LEADER: Span = Span::millis(1500);
/// A process that has not repeated its request for this long is forgotten.
const FORGET_AFTER: Span = Span::secs(10);
/// A crashed host with a new mainboard is refused like a clone, and a reset would give up its drives.
const NEW_HARDWARE: &str = "if you have only replaced the host's hardware, see docs/guides/hosts-and-drives.md#after-replacing-a-mainboard";

/// A process that this leader has not admitted.
#[derive(Clone, Copy, Debug)]
struct Contender {
    first_request: Time,
    last_request: Time,
    /// Whether an earlier leader has asked it to wait. That leader has seen a process which this one may not know yet.
    is_inherited: bool,
    is_clone: bool,
}

/// The leader's memory of recent registrations.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// By node, data address and process number.
    contenders: BTreeMap<(NodeId, String, u64), Contender>,
    /// When and at which address each node last had a process admitted.
    admitted: BTreeMap<NodeId, (Time, String)>,
}

impl Succession {
    /// Returns whether a process of the node has asked this leader for admission. It sends no heartbeat while it waits.
    pub(crate) fn has_seen(&self, node: NodeId) -> bool {
        self.admitted.contains_key(&node) || self.contenders.keys().any(|(id, ..)| *id == node)
    }
}

impl Core {
    /// Fails unless the process that has sent `request` may act as its node.
    pub(crate) fn admit_process(
        &mut self,
        state: &MetaState,
        request: &RegisterRequest,
        metad_boot_id: Option<[u8; 16]>,
    ) -> Result<(), AdminRefusal> {
        let id = NodeId(request.node);
        let attempt = request.attempt();
        let Some(node) = state.nodes().get(&id) else {
            // Restored metadata may lack the node, and must not learn it from a clone.
            return match attempt {
                RegistrationAttempt::Clone => Err(cloned(&request.name)),
                RegistrationAttempt::Unbound => Err(deferred(&request.name, &request.data_address)),
                _ => Ok(()),
            };
        };
        if attempt == RegistrationAttempt::Unspecified {
            return Ok(());
        }

        let key = (id, request.data_address.clone(), request.process);
        let contender = self.judge_contender(state, request, metad_boot_id, key.clone());
        if contender.is_clone {
            return Err(cloned(&node.name));
        }

        let has_moved = node.address != request.data_address;
        let must_wait = if has_moved || contender.is_inherited {
            !self.is_silent(state, request)
        } else {
            self.may_still_run(state, id)
        };
        // A process that has just been admitted has had no time for a heartbeat.
        let has_rival = self.succession.admitted.get(&id).is_some_and(|(at, address)| {
            *address != request.data_address && self.now.since(*at) < state.settings().node_dead()
        });
        if must_wait || has_rival || attempt == RegistrationAttempt::Unbound {
            return Err(deferred(&node.name, &node.address));
        }

        self.succession.contenders.remove(&key);
        // With an equal number, the previous process could return and act as the node too.
        if has_moved && (1..=node.process.0).contains(&request.process) {
            return Err(AdminRefusal::NodeIdentityMismatch {
                name: node.name.clone(),
                node: id,
                known: node.address.clone(),
                address: request.data_address.clone(),
                up: false,
            });
        }
        self.succession.admitted.insert(id, (self.now, request.data_address.clone()));
        Ok(())
    }

    /// Records the request of the process that has this `key`, and decides whether it is a clone.
    fn judge_contender(
        &mut self,
        state: &MetaState,
        request: &RegisterRequest,
        metad_boot_id: Option<[u8; 16]>,
        key: (NodeId, String, u64),
    ) -> Contender {
        let now = self.now;
        let attempt = request.attempt();
        let last_heartbeat = self.current_report(state, NodeId(request.node)).map(|heartbeat| heartbeat.at);

        self.succession.contenders.retain(|_, contender| now.since(contender.last_request) < FORGET_AFTER);
        let contender = self.succession.contenders.entry(key).or_insert(Contender {
            first_request: now,
            last_request: now,
            is_inherited: attempt == RegistrationAttempt::Deferred,
            is_clone: false,
        });
        contender.last_request = now;

        // Heartbeats that were queued during a stall of this leader prove nothing.
        let proof_at = contender.first_request.max(self.since) + OVERLAP;
        let overlaps = last_heartbeat.is_some_and(|at| at >= proof_at);

        // A new state directory has process number 0, and is no copy.
        let is_under_other_kernel = request.process > 0
            && !request.boot_id.is_empty()
            && metad_boot_id.is_some_and(|boot_id| boot_id[..] != request.boot_id[..]);

        contender.is_clone = attempt == RegistrationAttempt::Clone || is_under_other_kernel || overlaps;
        *contender
    }

    /// Returns whether the node's previous process is connected, or may not have found this new leader yet.
    /// After an ordinary restart it is neither, because its watch stream has closed with it.
    fn may_still_run(&self, state: &MetaState, id: NodeId) -> bool {
        let node = &state.nodes()[&id];
        let may_be_searching = self.now < self.leader_since + FIND_LEADER
            && !self.liveness.heartbeats.contains_key(&id)
            && node.process.0 > 0
            && node.down.is_none()
            && !node.is_stopped();
        self.current_report(state, id).is_some() || may_be_searching
    }

    /// Returns whether the previous process of the request's node is unreachable for this leader and all other nodes.
    fn is_silent(&self, state: &MetaState, request: &RegisterRequest) -> bool {
        let id = NodeId(request.node);
        // If the old address leads to the same host, the peers reach the new process and not the previous one.
        let is_reached = !request.has_peers && self.liveness.is_reached(self.now, state, id);
        // A node that is held down or isolated counts as down although it sends heartbeats.
        let has_heartbeat = self.liveness.current(self.now, state.settings().node_dead(), id).is_some();
        let has_ended = state.node_down(id) || state.nodes()[&id].is_stopped();
        has_ended && self.has_listened_full_period(state) && !has_heartbeat && !is_reached
    }

    /// Adds a warning for each node of which a clone is running.
    pub(crate) fn clone_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        let mut clones = BTreeMap::<NodeId, BTreeSet<&str>>::new();
        for ((node, address, _), contender) in &self.succession.contenders {
            if contender.is_clone && self.now.since(contender.last_request) < FORGET_AFTER {
                // The original's address would lead the administrator to reset the wrong host.
                let is_copied = state.nodes().get(node).is_some_and(|row| row.address == *address);
                let address = if is_copied { "an unknown address" } else { address.as_str() };
                clones.entry(*node).or_default().insert(address);
            }
        }
        for (node, addresses) in clones {
            let addresses = list(&Vec::from_iter(addresses));
            checks.push(HealthCheck {
                health: Health::Warn.into(),
                code: health_codes::HOST_CLONE_REFUSED.into(),
                subject: Some(ProblemSubject::of_node(node)),
                text: format!(
                    "A clone of host {} runs at {addresses}, and is refused",
                    state.node_name(node)
                ),
                action: format!("{NEW_HARDWARE}. Otherwise, run this on the clone: blockctl host reset"),
                ..Default::default()
            });
        }
    }
}

fn deferred(name: &str, address: &str) -> AdminRefusal {
    Failure::new(ErrorCode::NODE_RUNNING, format!("Host {name} may still be running at {address}"))
        .cause("a new process takes a host's place only when the previous one is silent")
        .fix("wait a few seconds; if this host is a clone, switch it off")
        .into()
}

fn cloned(name: &str) -> AdminRefusal {
    Failure::new(ErrorCode::HOST_IS_CLONE, format!("This machine is a clone of host {name}"))
        .cause("another host has been running with a copy of the same state directory")
        .fix(format!(
            "{NEW_HARDWARE}. Otherwise, run blockctl host reset on this host, and add it as a new one"
        ))
        .into()
}
