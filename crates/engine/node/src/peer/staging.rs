//! The data of other nodes' bulk writes, between its arrival and that of its record.
//!
//! A *session*, the writer of a *branch* (a volume's data), can *stage* a write's data: it sends the data to one replica's
//! node, which passes it to the next (`docs/design/write-path.md#relaying-bulk-data`). The session then sends each node a
//! record that names the data. The node joins the two into an ordinary write, so its stores know nothing of staging.
//!
//! Invariant: data leaves only for a record of the session that has staged it, and only if that record has its checksums.

use proto::limits::{BLOCKS_PER_EXTENT, STAGING_LIFETIME};
use proto::message::{Scope, Stage};
use proto::record::Checksum;
use proto::{BranchId, Epoch, NodeId, Payload, Record, RecordKind, Time};
use std::collections::BTreeMap;

/// The most bytes that one shard holds. That covers the largest windows of eight sessions.
const BYTES_MAX: usize = 32 << 20;

/// The session's node, its branch, its epoch, and its token for the data.
type Name = (NodeId, BranchId, Epoch, u64);

struct Held {
    payload: Payload,
    /// They were verified when the data arrived.
    checksums: [Checksum; BLOCKS_PER_EXTENT as usize],
    since: Time,
}

#[derive(Default)]
pub(crate) struct Staging {
    held: BTreeMap<Name, Held>,
    bytes: usize,
}

impl Staging {
    /// Holds the data, unless there is no room. Nothing is evicted for it, because a session relies on each confirmation.
    #[must_use]
    pub fn hold(&mut self, now: Time, scope: &Scope, token: u64, stage: &Stage) -> bool {
        let name = (stage.origin, scope.branch, scope.epoch, token);
        if self.bytes + stage.payload.len() > BYTES_MAX || self.held.contains_key(&name) {
            return false;
        }
        self.bytes += stage.payload.len();
        self.held
            .insert(name, Held { payload: stage.payload.clone(), checksums: stage.checksums, since: now });
        true
    }

    /// Takes the data for a record from `node`. Returns `None` if it is missing, or is not what the record describes.
    pub fn take(&mut self, node: NodeId, scope: &Scope, token: u64, record: &Record) -> Option<Payload> {
        let Held { payload, checksums, .. } = self.held.remove(&(node, scope.branch, scope.epoch, token))?;
        self.bytes -= payload.len();
        let is_described = record.kind == RecordKind::Write
            && record.range.count as usize == payload.blocks()
            && record.checksums == checksums;
        is_described.then_some(payload)
    }

    /// Drops the data whose record will not come, because its write was cancelled or its session has ended.
    pub fn expire(&mut self, now: Time) {
        for (_, held) in self.held.extract_if(.., |_, held| now.since(held.since) >= STAGING_LIFETIME) {
            self.bytes -= held.payload.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::limits::EXTENT;
    use proto::{BlockRange, ChunkIndex, ClusterId, Generation, Incarnation, KeyId, Version};

    const ORIGIN: NodeId = NodeId(1);

    fn scope(epoch: u32) -> Scope {
        Scope { branch: BranchId(1), epoch: Epoch(epoch), ..Scope::default() }
    }

    fn stage(fill: u8) -> Stage {
        let payload = Payload::copy_of(&vec![fill; EXTENT]);
        Stage {
            origin: ORIGIN,
            next: Vec::new(),
            checksums: Record::checksums_of(ClusterId(1), &payload),
            payload,
        }
    }

    fn record(fill: u8) -> Record {
        Record {
            kind: RecordKind::Write,
            branch: BranchId(1),
            chunk: ChunkIndex(0),
            range: BlockRange::new(0, BLOCKS_PER_EXTENT),
            version: Version::new(Epoch(1), 1),
            generation: Generation::FIRST,
            incarnation: Incarnation(1),
            key: KeyId(0),
            checksums: stage(fill).checksums,
        }
    }

    #[test]
    fn data_leaves_once_and_only_for_its_own_session_and_checksums() {
        let mut staging = Staging::default();
        for token in [1, 2] {
            assert!(staging.hold(Time::ZERO, &scope(1), token, &stage(7)));
        }
        assert_eq!(staging.take(ORIGIN, &scope(2), 1, &record(7)), None);
        assert_eq!(staging.take(NodeId(2), &scope(1), 1, &record(7)), None);
        assert_eq!(staging.take(ORIGIN, &scope(1), 2, &record(8)), None);

        assert_eq!(staging.take(ORIGIN, &scope(1), 1, &record(7)), Some(stage(7).payload));
        assert_eq!(staging.take(ORIGIN, &scope(1), 1, &record(7)), None);
        assert_eq!(staging.bytes, 0);
    }

    #[test]
    fn a_full_buffer_refuses_until_abandoned_data_has_expired() {
        let mut staging = Staging::default();
        let stage = stage(7);
        let held = (0..).take_while(|token| staging.hold(Time::ZERO, &scope(1), *token, &stage)).count();
        assert_eq!(held, BYTES_MAX / EXTENT);

        let later = Time::ZERO + STAGING_LIFETIME;
        staging.expire(later);
        assert!(staging.hold(later, &scope(2), 0, &stage));
    }
}
