//! An exhaustive model of one chunk: its writes, flushes, membership changes and recovery under a few faults
//! (`docs/internals/recovery-model.md`).
//!
//! [`check`] visits every state that the [`Bounds`] allow, breadth first. Whatever decides about data is the engine's own
//! code, from [`replication::rules`] and [`proto`]. The model supplies the drives, the order of events and the properties.
//!
//! | module | models |
//! | --- | --- |
//! | `drive` | a replica, the journal prefixes that a power loss can leave, and the mount |
//! | `serving` | writes, flushes, watermarks, comparison and resync |
//! | `recovery` | fencing, going on without a host, reconciliation and the end of doubt |
//! | `membership` | drops, Raft's decisions, moves, examination and erasure |
//! | `faults` | the faults, and the return of hosts |
//! | `properties` | the guest's expectations, the violations and the known limits |
//! | `reduction` | the states that count as equal |

mod bounds;
mod drive;
mod faults;
mod membership;
mod properties;
mod recovery;
mod reduction;
mod search;
mod serving;
mod values;
mod world;

pub use bounds::{Bounds, Fault};
pub use properties::{Finding, Limit, Violation};
pub use search::{Counterexample, Outcome, check, find_limit};
