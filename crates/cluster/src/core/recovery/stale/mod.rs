//! Remembers since when each stale replica has been stale, so that an operator can accept the most recent one after
//! all in-sync replicas are lost (`accept.rs`).
//!
//! Invariant: a replica has a record only while it is stale, and only if it has been in-sync before. A replica that
//! is still being filled for the first time has none, and is never accepted.

mod accept;
mod calls;

use crate::core::tables::page_of;
use crate::state::MetaState;
use crate::stored::{ReplicaId, Staleness};
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, Member};

impl MetaState {
    /// Updates the records of a chunk whose configuration changes from `old` to `new` at `at_ms`.
    pub(crate) fn note_staleness(
        &mut self,
        at_ms: Option<u64>,
        (branch, chunk): (BranchId, ChunkIndex),
        old: &Configuration,
        new: &Configuration,
    ) {
        if old.number == ConfigNumber(0) {
            return;
        }
        let row = &self.branches[&branch];
        let key = (branch, page_of(chunk));
        let unsealed = row.unsealed;
        let parent_linked = row.parent_linked;
        let record = Staleness { configuration: old.number, since_ms: at_ms, unsealed, parent_linked };
        for member in &old.members {
            let stale = new.members.iter().any(|now| now.location == member.location && !now.in_sync());
            let replica = ReplicaId { chunk, incarnation: member.location.incarnation };
            if member.in_sync() && stale {
                self.staleness.entry(key).or_default().replicas.insert(replica, record);
            } else if !stale && let Some(page) = self.staleness.get_mut(&key) {
                page.replicas.remove(&replica);
                if page.replicas.is_empty() {
                    self.staleness.remove(&key);
                }
            }
        }
    }

    fn staleness_of(&self, branch: BranchId, chunk: ChunkIndex, member: &Member) -> Option<Staleness> {
        let page = self.staleness.get(&(branch, page_of(chunk)))?;
        page.replicas.get(&ReplicaId { chunk, incarnation: member.location.incarnation }).copied()
    }

    /// Asserts that every record belongs to a stale member.
    pub(crate) fn check_staleness(&self) {
        for ((branch, _), page) in &self.staleness {
            let chunks = self.chunks.get(branch).or(self.unswept_chunks.get(branch));
            for &ReplicaId { chunk, incarnation } in page.replicas.keys() {
                let members = chunks.and_then(|chunks| chunks.get(chunk)).unwrap_or_default().members;
                let stale = members.iter().any(|m| m.location.incarnation == incarnation && !m.in_sync());
                assert!(stale, "{branch} {chunk}: staleness record without a stale member");
            }
        }
    }
}
