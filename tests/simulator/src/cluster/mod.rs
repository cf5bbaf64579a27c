//! The simulated environment of the production state machines.
//!
//! Each `host` has a clock, some `disk`s and at most one `process`, which has one or more `shards`. `effects` performs a node's effects against
//! the drives, the data network (`net`) and `metad`. `cache` configures their read caches. `inspect`
//! exposes the nodes' internal state to the checks.

pub mod bad_sectors;
pub mod cache;
pub mod disk;
pub mod effects;
pub mod host;
pub mod inspect;
pub mod metad;
pub mod net;
mod process;
pub mod shards;
