//! Reading sealed generations: the parents of a clone, and snapshots
//! (`docs/internals/consistency.md#clones`).
//!
//! [`chain`] reads a stack of sealed views without a session. A clone's session uses it through [`parents`],
//! with [`presence`] as a cache of which view has which extent. [`snapshot_reader`] uses it to export a
//! snapshot.

pub(crate) mod chain;
pub(crate) mod parents;
pub(crate) mod presence;
pub(crate) mod snapshot_reader;
mod uncompared;
