//! Remembers since when each stale replica has been stale, so that an administrator can accept the most
//! recent one after all in-sync replicas are lost (`accept.rs`).
//!
//! A replica is *in-sync* if it has every acknowledged write, and otherwise *stale*. A chunk's
//! *configuration* lists its replicas with these states. The commands that change a configuration call
//! [`MetaState::note_staleness`]. The records are stored by branch (one line of a volume's history) and
//! *page* of chunks, and name a replica by its *incarnation*, which is unique to each placement.
//!
//! Invariant: a replica has a record only while it is stale, and only if it has been in-sync before. A replica that
//! is still being filled for the first time has none, and is never accepted.
//!
//! The reconstruction of a branch may leave records of replicas that are not stale, until it prunes them. They are never
//! read, because a replica that becomes stale gets a new record.

mod accept;
mod calls;

use crate::core::tables::page_of;
use crate::state::MetaState;
use crate::stored::{ReplicaId, Staleness};
use proto::pages::PAGE_CHUNKS;
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, Member};

impl MetaState {
    /// Updates the records of a chunk whose configuration changes from `old` to `new` at `at_ms`.
    ///
    /// The time is `None` if it is unknown, as for a change that is discovered after a metadata restore.
    pub(crate) fn note_staleness(
        &mut self,
        at_ms: Option<u64>,
        (branch, chunk): (BranchId, ChunkIndex),
        old: &Configuration,
        new: &Configuration,
    ) {
        // The chunk is only being created. A replica that starts as stale has never had its data.
        if old.number == ConfigNumber(0) {
            return;
        }

        let row = &self.branches[&branch];
        let key = (branch, page_of(chunk));
        let unsealed = row.unsealed;
        let parent_linked = row.parent_linked;
        let record = Staleness { configuration: old.number, since_ms: at_ms, unsealed, parent_linked };

        for member in &old.members {
            let is_stale_now =
                new.members.iter().any(|now| now.location == member.location && !now.in_sync());
            let replica = ReplicaId { chunk, incarnation: member.location.incarnation };
            if member.in_sync() && is_stale_now {
                self.staleness.entry(key).or_default().replicas.insert(replica, record);
            } else if !is_stale_now && let Some(page) = self.staleness.get_mut(&key) {
                // The replica is in-sync, or has left the chunk.
                page.replicas.remove(&replica);
                if page.replicas.is_empty() {
                    self.staleness.remove(&key);
                }
            }
        }
    }

    /// Forgets since when the stale replicas of the accepted chunks in one page have been stale.
    ///
    /// As resync targets, they may have received writes that the administrator has now given up. An examination would take
    /// those for proof that the accepted replica's drive loses flushed writes, but skips a replica without a time.
    fn forget_staleness_times(
        &mut self,
        branch: BranchId,
        page: u32,
        is_accepted: impl Fn(ChunkIndex) -> bool,
    ) {
        let Some(records) = self.staleness.get_mut(&(branch, page)) else { return };
        let affected = records.replicas.iter().filter(|(replica, _)| is_accepted(replica.chunk));
        for (replica, record) in Vec::from_iter(affected.map(|(replica, record)| (*replica, *record))) {
            records.replicas.insert(replica, Staleness { since_ms: None, ..record });
        }
    }

    /// Removes the records in one page that belong to no stale member.
    pub(super) fn prune_staleness(&mut self, branch: BranchId, page: u32) {
        let Some(records) = self.staleness.get_mut(&(branch, page)) else { return };
        let configs = self.chunks[&branch].page(page);
        records.replicas.retain(|replica, _| {
            let (_, config) = &configs[(replica.chunk.0 % PAGE_CHUNKS) as usize];
            config.members.iter().any(|m| m.location.incarnation == replica.incarnation && !m.in_sync())
        });
        if records.replicas.is_empty() {
            self.staleness.remove(&(branch, page));
        }
    }

    pub(crate) fn staleness_of(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        member: &Member,
    ) -> Option<Staleness> {
        let page = self.staleness.get(&(branch, page_of(chunk)))?;
        page.replicas.get(&ReplicaId { chunk, incarnation: member.location.incarnation }).copied()
    }

    /// Asserts that every record belongs to a stale member, or has yet to be pruned or swept.
    pub(crate) fn check_staleness(&self) {
        for ((branch, _), page) in &self.staleness {
            if self.is_frozen(*branch)
                || self.unexamined.contains_key(branch)
                || self.unswept.contains_key(branch)
            {
                continue;
            }
            for &ReplicaId { chunk, incarnation } in page.replicas.keys() {
                let members = self.configuration(*branch, chunk).unwrap_or_default().members;
                let stale = members.iter().any(|m| m.location.incarnation == incarnation && !m.in_sync());
                assert!(stale, "{branch} {chunk}: staleness record without a stale member");
            }
        }
    }
}
