//! The logic that runs on the Raft leader.
//!
//! [`Service`] performs no I/O. It only reads the replicated state, and changes it by proposing commands. Its own
//! state (heartbeats, timers, queued requests) is volatile, and a new leader rebuilds it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `service`, `requests` | the event loop, and translating requests into commands |
//! | `scope` | confining callers to their project or their volumes |
//! | `liveness`, `corruption`, `damage` | conclusions drawn from heartbeats |
//! | `presence` | whether a host of a container orchestrator is still running |
//! | `clocks` | the uptime, and checking the wall clock |
//! | `watch`, `limits` | pushing changes to nodes |
//! | `planner` | placement, healing, draining, balancing and following guests |
//! | `pacing` | the share of the time that resyncs get |
//! | `snapshot`, `clone`, `space` | requests that take several steps |
//! | `freeze` | freezing mounted file systems for snapshots |
//! | `reservations`, `pools` | the space that jobs may take, and checking that a move fits |
//! | `rewind` | recording and expiring a state of every minute |
//! | `eviction` | erasing rewind history and the trash when a guest's write needs their space |
//! | `verify` | comparisons of replicas |
//! | `consolidate` | freeing the hidden layers that rollbacks leave behind |
//! | `closing` | requests that wait for a guest or node that has just stopped |
//! | `policy`, `trash` | actions triggered by the passing of time |
//! | `backups` | backups, standbys, tiers and lifecycle rules |
//! | `recovery` | requesting drive inventories after a metadata restore |
//! | `rollback` | detecting metadata that is older than the drives |
//! | `stale` | checking that replicas are lost, before a stale one is accepted |
//! | `status` | read-only views and health checks |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod admin;
pub mod backups;
mod catalog;
mod clocks;
mod clone;
mod closing;
mod consolidate;
mod corruption;
mod damage;
mod drive_move;
mod dry_run;
mod eviction;
mod freeze;
mod ids;
mod limits;
mod liveness;
mod lookup;
mod mounts;
mod pacing;
mod planner;
mod policy;
mod pools;
mod presence;
mod recovery;
mod requests;
mod reservations;
mod retries;
mod rewind;
mod rollback;
mod scope;
pub mod service;
mod snapshot;
mod space;
mod stale;
mod status;
mod trash;
mod verify;
mod watch;

pub use crate::ids::{Caller, Proposal, Token};
pub use admin::AdminRequest;
pub use planner::placement;
pub use service::{Service, ServiceEffect, ServiceEvent};
pub use status::reports::state_dir_check;
