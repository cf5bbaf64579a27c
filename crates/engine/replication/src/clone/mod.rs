//! Reading snapshots, including those that are the parents of a clone
//! (`docs/internals/consistency.md#clones`).
//!
//! A clone stores only the blocks that were written to it, and reads the others from the snapshot that it was
//! created from. That snapshot may itself belong to a clone. Snapshots never change, so reading them needs no
//! session.
//!
//! [`chain`] reads such a stack of snapshots. A clone's session uses it through [`parents`], with
//! [`presence`] as a cache of which snapshot has which extent. [`snapshot_reader`] uses it to export a
//! snapshot. `uncompared` chooses the replica to read when all of them have crashed. `gaps` keeps the requests long.

pub(crate) mod chain;
mod gaps;
pub(crate) mod parents;
pub(crate) mod presence;
pub(crate) mod snapshot_reader;
mod uncompared;
