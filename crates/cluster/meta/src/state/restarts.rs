//! Protects the guests of a restarting blockd below feature level 4.
//!
//! A blockd detaches its volumes when it stops, and the next process attaches them again for the guests that still run.
//! Nothing reports those guests in between, so the leader presumes one on each volume that was used shortly before the stop.

use crate::api::command::Op;
use crate::state::MetaState;
use proto::compat::FeatureLevel;
use proto::control::{MetaRefusal, SessionKind, VolumeRef};
use proto::error::{ErrorCode, Failure};
use proto::{BranchId, NodeId, Span, Time};
use schedule::calendar::HOUR;
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// Covers the shutdown itself, and an election that delays marking the node down.
const STOP_MARGIN_MS: u64 = 60_000;
/// The time that a blockd gets after its registration to attach the volumes again.
const REATTACH_TIME: Span = Span::secs(5);

#[derive(Debug)]
struct Restart {
    used_since_ms: u64,
    until: Time,
}

/// The nodes that are stopped or have just returned. It is the leader's own knowledge, and is not replicated.
#[derive(Debug, Default)]
pub struct Restarts(BTreeMap<NodeId, Restart>);

impl Restarts {
    /// Notes the stopped nodes. As with reported guests, a node that stays down for an hour no longer counts.
    pub fn observe(&mut self, state: &MetaState, now: Time) {
        if state.level() < FeatureLevel::PROPERTIES {
            for (id, node) in state.nodes.iter().filter(|(_, node)| node.is_stopped()) {
                let down_ms = if node.down.is_some() {
                    state.uptime_ms().saturating_sub(node.down_uptime_ms)
                } else {
                    0
                };
                if down_ms < HOUR {
                    let age_ms = down_ms + state.settings().node_dead_ms + STOP_MARGIN_MS;
                    let used_since_ms = state.header.clock.wall_ms().saturating_sub(age_ms);
                    self.0.entry(*id).or_insert(Restart { used_since_ms, until: now }).until =
                        now + REATTACH_TIME;
                }
            }
        }
        self.0.retain(|_, restart| restart.until > now);
    }

    fn presumed_guest(&self, state: &MetaState, branch: BranchId) -> Option<NodeId> {
        let row = state.branches.get(&branch)?;
        let (node, _) = row.guests[0]?;
        let was_used = self.0.get(&node)?.used_since_ms <= state.activity(row.volume)?.last_used_ms;
        (was_used && state.hold(row.volume).is_none()).then_some(node)
    }

    /// Refuses to take away a volume whose guest may be waiting for its blockd.
    pub fn check_unused(&self, state: &MetaState, name: &str) -> Result<(), AdminRefusal> {
        let node = state.volume_named(name).and_then(|(_, row)| self.presumed_guest(state, row.branch));
        let Some(node) = node.map(|node| state.node_name(node)) else { return Ok(()) };
        Err(Failure::new(
            ErrorCode::VOLUME_ATTACHED,
            format!("Volume {name} may still have a guest on node {node}"),
        )
        .cause("the volume was in use shortly before blockd was stopped there")
        .fix("try again when that blockd has been running for a few seconds")
        .into())
    }

    /// Refuses a new guest that would fence a presumed one. As with a session, that ends when the node is down,
    /// so that a failover still works.
    pub fn attach_refusal(&self, state: &MetaState, op: &Op) -> Option<MetaRefusal> {
        let Op::Attach { volume, node: from, kind: SessionKind::Guest, force: false, after: None, .. } = op
        else {
            return None;
        };
        let branch = state.resolve(volume)?;
        let node = self.presumed_guest(state, branch).filter(|node| node != from)?;
        let has_ticket = matches!(volume, VolumeRef::Name(name) if name.contains(':'));
        if has_ticket || state.may_take_over(branch, *from) || state.node_down(node) {
            return None;
        }
        let epoch = state.branches[&branch].epoch;
        // Without `live`, the node keeps asking, so a volume that has no guest after all opens a little later.
        Some(MetaRefusal::AttachedElsewhere {
            node,
            name: state.node_name(node),
            epoch,
            live: false,
            in_use_ms_ago: None,
        })
    }
}
