//! Removes a host, or locks it out, together with its metad.
//!
//! No single command can do that. The members of the Raft group are not part of this state, and a metad needs its
//! certificate until it has left the group. The command that deals with the node therefore records a [`Departure`] in
//! the metad's row. The leader, or else its successor, then changes the group and commits `MetadRemove`.

use super::NO_KEY;
use crate::core::calls::lookup::find_node;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{Departure, HostRemove, NodeRemove};
use proto::NodeId;
use schema::refusal::AdminRefusal;
use schema::v1;

/// The daemons that are enrolled under one name. At least one of them exists.
#[derive(Debug)]
pub struct Host {
    /// The name that the daemons share.
    pub name: String,
    /// The node, unless the host is a witness.
    pub node: Option<NodeId>,
    /// The ID of the metad.
    pub metad: Option<u64>,
}

/// Looks up a host by its name, or else by the ID of its node, such as `n3`.
///
/// # Errors
///
/// Fails if there is neither such a node nor such a metad.
pub fn find_host(state: &MetaState, word: &str) -> Result<Host, AdminRefusal> {
    let metad_named =
        |name: &str| state.access().metads().iter().find(|(_, row)| row.name == name).map(|(id, _)| *id);
    let name = match metad_named(word) {
        Some(_) => word.to_owned(),
        None => state.node_name(find_node(state, word)?),
    };
    Ok(Host { node: state.node_named(&name), metad: metad_named(&name), name })
}

impl Host {
    /// Records the departure of the host's metad, and returns the result of the command.
    pub(super) fn depart(self, state: &mut MetaState, departure: Departure) -> AdminResponse {
        let Host { name, node, metad } = self;
        if let Some(id) = metad
            && let Some(row) = state.features.access.metads.get_mut(&id)
        {
            // A removal must not weaken a revocation that is still in progress.
            row.departure.get_or_insert(departure).is_revocation |= departure.is_revocation;
        }
        let users = state.access().users.iter().filter(|(_, user)| user.key != NO_KEY);
        let mut clients = Vec::from_iter(users.map(|(name, _)| format!("user {name}")));
        // Only the host of a metad serves the HTTP API.
        if metad.is_some() {
            clients.extend(state.access().api_tokens.keys().map(|name| format!("token {name}")));
        }
        AdminResponse::of(&v1::RemovedHost { name, node: node.map(|node| node.0), metad, clients })
    }
}

impl Apply for HostRemove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        let drives = view.state.drives().iter().filter(|(_, drive)| Some(drive.node) == self.node);
        view.core.check_unneeded(view.state, &Vec::from_iter(drives.map(|(id, _)| *id)))
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let HostRemove { name, node, metad } = self.clone();
        if let Some(node) = node {
            NodeRemove { node }.apply(state, at)?;
        }
        Ok(Host { name, node, metad }.depart(state, Departure { is_revocation: false }))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("the removal of the metadata server on {}", self.name))
    }

    fn audit_text(&self) -> (String, String) {
        (self.name.clone(), String::new())
    }
}
