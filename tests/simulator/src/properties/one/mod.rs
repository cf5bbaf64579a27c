//! ONE: only one session serves a volume. After epoch e+1 has completed its first I/O, no in-sync replica
//! acknowledges a write and no lease check succeeds under epoch e.
//!
//! This is checked from four sides:
//!
//! - Guests: a request that an older client issues after a newer client's first result never succeeds.
//! - Drives: every in-sync replica has stored the serving epoch. The `invariant` module checks this.
//! - Leases: every older session lacks a lease that it needs, including sessions from before a rollback.
//! - Shards: only the shard that owns a branch has a session for it. The other checks look only at that shard.

mod check;

use proto::Time;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct One {
    /// For each volume, the newest client that has received a result, and the time of its first result.
    first: BTreeMap<usize, (u32, Time)>,
}
