//! Snapshot readers, which open `volume@snapshot` on any node without a session and read the whole region.
//!
//! A reader must receive the contents that the view had when it was sealed, or an error once the snapshot is
//! deleted. It must never receive zeroes in place of unreachable data, and must never hang.

mod actions;

use crate::cluster::net::HostIndex;
use proto::{BranchId, ExportId, Generation, Ticket, Time};
use std::collections::BTreeMap;

/// The kind of request that a reader issues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReadKind {
    Data,
    /// Block status: which blocks are zero.
    Status,
    /// Changed blocks, relative to an older view of the branch.
    Changes(Generation),
}

/// Identifies a reader's export by host, run ID and export ID.
type ExportKey = (HostIndex, u64, ExportId);

#[derive(Debug)]
struct Reader {
    name: String,
    volume: usize,
    key: (BranchId, Generation),
    /// The ID that the snapshot had when the export opened.
    id: Option<u128>,
    kind: ReadKind,
    /// The requests in flight, as (first block, block count).
    in_flight: BTreeMap<Ticket, (u64, u64)>,
    /// The next block to request, relative to the region.
    next: u64,
    since: Time,
    /// When the latest request was issued.
    asked_at: Time,
}

#[derive(Debug, Default)]
pub struct Readers {
    open: BTreeMap<ExportKey, Reader>,
    tickets: u64,
}
