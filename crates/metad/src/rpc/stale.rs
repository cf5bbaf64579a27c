//! Converts the plan of `volume accept-stale` from `meta`'s types to protobuf.

use api::v1;
use meta::stale::{StalePlan, StaleRange};

pub fn plan(plan: StalePlan) -> v1::StalePlan {
    let StalePlan { fingerprint, ranges, snapshots, volumes, parents } = plan;
    v1::StalePlan {
        fingerprint,
        ranges: ranges.into_iter().map(range).collect(),
        snapshots,
        volumes,
        parents,
    }
}

fn range(range: StaleRange) -> v1::StaleRange {
    v1::StaleRange {
        branch: range.branch,
        first: range.first.0,
        chunks: range.chunks,
        chunk_bytes: range.chunk_bytes,
        drive: range.drive.0,
        node_name: range.node,
        stale_since_ms: range.stale_since_ms,
        first_incomplete_snapshot: range.first_incomplete_snapshot,
        missed_flatten: range.missed_flatten,
        lost_nodes: range.lost_nodes,
    }
}
