//! Lets a node's retry wait for the copy of the request that is still in progress.
//!
//! A node repeats a request after a few seconds. If each copy became a command, a slow Raft group would get more work
//! the further it fell behind, and each response would come too late for its copy.
//!
//! The leader registers each costly request of a node here before it handles it. An identical request from the same
//! node *joins* the first, and gets the same response under its own [`Token`].

use crate::core::calls::ids::Token;
use proto::control::MetaRequest;
use proto::{DriveId, NodeId};
use std::collections::BTreeMap;

#[derive(Debug)]
struct InProgress {
    from: NodeId,
    request: MetaRequest,
    retries: Vec<Token>,
}

/// The costly requests that have no response yet, by the token of their first copy.
#[derive(Debug, Default)]
pub(crate) struct Retries(BTreeMap<Token, InProgress>);

impl Retries {
    /// Registers a request. Returns true if it has joined an identical one, and so needs no handling.
    pub fn join(&mut self, from: NodeId, token: Token, request: &MetaRequest) -> bool {
        use MetaRequest::{Attach, Created, Deleted, DriveMounted, Inventory, Propose};
        // The senders of these requests accept the response to any copy. A read must see the state after its arrival.
        if !matches!(
            request,
            Attach { .. }
                | Created { .. }
                | Deleted { .. }
                | DriveMounted { .. }
                | Inventory { .. }
                | Propose { .. }
        ) {
            return false;
        }

        if let Some(first) = self.0.values_mut().find(|first| first.from == from && first.request == *request)
        {
            first.retries.push(token);
            return true;
        }
        self.0.insert(token, InProgress { from, request: request.clone(), retries: Vec::new() });
        false
    }

    /// Ends a request, and returns the retries that get the same response.
    pub fn end(&mut self, token: Token) -> Vec<Token> {
        self.0.remove(&token).map(|first| first.retries).unwrap_or_default()
    }

    /// Forgets all requests, and returns their retries.
    pub fn abandon(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.0).into_values().flat_map(|first| first.retries).collect()
    }

    /// Returns whether a part of the drive's inventory is being committed.
    pub fn has_inventory_of(&self, wanted: DriveId) -> bool {
        self.0
            .values()
            .any(|first| matches!(first.request, MetaRequest::Inventory { drive, .. } if drive == wanted))
    }
}
