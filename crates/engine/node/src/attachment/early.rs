//! Buffers metad's updates for sessions that have not started yet.
//!
//! A *session* is the writer of a *branch* (a volume's data). It starts from the state in the response of metad, the
//! metadata service, to an attach request, and learns later changes from a stream of updates. The two travel
//! separately, so an update can overtake the response. If that update were dropped, a replica that it adds would never
//! be filled.
//!
//! While any volume on this node is waiting for a session, updates are therefore kept here and replayed to new
//! sessions. Sessions tolerate updates that they already know.

use proto::BranchId;
use replication::Event;

/// The latest update of each kind for each branch. A branch of `None` means that the update applies to all.
#[derive(Default)]
pub(super) struct EarlyUpdates(Vec<(Option<BranchId>, Event)>);

impl EarlyUpdates {
    /// Records an update. It replaces the previous one of its kind, except that lists of changed chunks are merged.
    pub fn record(&mut self, branch: Option<BranchId>, event: &Event) {
        let kind = std::mem::discriminant(event);
        let previous = self
            .0
            .iter_mut()
            .find(|(known_branch, known)| *known_branch == branch && std::mem::discriminant(known) == kind);
        match (previous.map(|(_, known)| known), event) {
            (Some(Event::ChunksChanged { chunks }), Event::ChunksChanged { chunks: more }) => {
                chunks.extend(more);
                chunks.sort_unstable();
                chunks.dedup();
            }
            (Some(known), _) => *known = event.clone(),
            (None, _) => self.0.push((branch, event.clone())),
        }
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the updates that a new session of `branch` may have missed.
    pub fn for_branch(&self, branch: BranchId) -> impl Iterator<Item = Event> {
        let relevant =
            self.0.iter().filter(move |(concerns, _)| concerns.is_none() || *concerns == Some(branch));
        relevant.map(|(_, event)| event.clone())
    }
}
