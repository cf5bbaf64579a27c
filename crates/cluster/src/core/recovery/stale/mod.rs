//! Remembers since when each stale replica has been stale, so that an operator can accept the most recent one after
//! all in-sync replicas are lost (`accept.rs`).
//!
//! Invariant: a replica has a record only while it is stale, and only if it has been in-sync before. A replica that
//! is still being filled for the first time has none, and is never accepted.

mod accept;
mod calls;

use crate::core::tables::{Key, page_of};
use crate::state::MetaState;
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, Generation, Incarnation, Member};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
            let replica = (chunk, member.location.incarnation);
            if member.in_sync() && stale {
                self.staleness.entry(key).or_default().insert(replica, record);
            } else if !stale
                && let Some(page) = self.staleness.get_mut(&key)
                && page.remove(&replica).is_some()
            {
                if page.is_empty() {
                    self.staleness.remove(&key);
                }
            } else {
                continue;
            }
            self.mark_dirty(Key::Staleness(key.0, key.1));
        }
    }

    /// Removes the records of an erased branch.
    pub(crate) fn forget_staleness(&mut self, branch: BranchId) {
        let pages: Vec<u32> =
            self.staleness.range((branch, 0)..=(branch, u32::MAX)).map(|(key, _)| key.1).collect();
        for page in pages {
            self.staleness.remove(&(branch, page));
            self.mark_dirty(Key::Staleness(branch, page));
        }
    }

    fn staleness_of(&self, branch: BranchId, chunk: ChunkIndex, member: &Member) -> Option<Staleness> {
        self.staleness.get(&(branch, page_of(chunk)))?.get(&(chunk, member.location.incarnation)).copied()
    }

    /// Asserts that every record belongs to a stale member.
    pub(crate) fn check_staleness(&self) {
        for ((branch, _), page) in &self.staleness {
            for &(chunk, incarnation) in page.keys() {
                let members = self.configuration(*branch, chunk).unwrap_or_default().members;
                let stale = members.iter().any(|m| m.location.incarnation == incarnation && !m.in_sync());
                assert!(stale, "{branch} {chunk}: staleness record without a stale member");
            }
        }
    }
}

/// The state of a branch at the moment when one of its replicas left the in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Staleness {
    /// The last configuration in which the replica is known to have been in-sync. It orders a chunk's stale replicas.
    pub(crate) configuration: ConfigNumber,
    /// The time in Unix milliseconds, if known.
    pub(crate) since_ms: Option<u64>,
    /// The replica holds all generations below this one completely.
    pub(crate) unsealed: Generation,
    /// Whether the branch still read its absent blocks from a parent.
    pub(crate) parent_linked: bool,
}

/// The records of one page of chunks.
pub(crate) type StalenessPage = BTreeMap<(ChunkIndex, Incarnation), Staleness>;
