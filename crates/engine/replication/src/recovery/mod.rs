//! Everything that makes replicas identical again.
//!
//! Replicas can differ because a session ended with writes in flight, a drive lost power, a node was away, or
//! a block went bad. A replica is *in doubt* if it may have lost unflushed writes, and *stale* if it has left
//! the in-sync set.
//!
//! - [`fence`] and [`reconcile`] run once, before a new session serves. They lock out the previous session
//!   and resolve the writes that it left unfinished.
//! - [`survivors`] lets them go on without a replica that stays absent after a power failure.
//! - [`baselines`] describes the remaining replicas, so that the absent one can be examined when it returns.
//! - [`flushed`] lets a guest continue on replicas in doubt if it had no unflushed write.
//! - [`compare`] finds replicas whose drive has lost flushed writes, after an unclean mount.
//! - [`resync`] brings a stale or new replica up to date while the session serves.
//! - [`survey`] finds the empty chunks, which need neither a comparison nor any copying.
//! - [`repair`] replaces single corrupt blocks.

pub(crate) mod baselines;
pub(crate) mod compare;
pub(crate) mod fence;
pub(crate) mod flushed;
pub(crate) mod reconcile;
pub(crate) mod repair;
pub(crate) mod resync;
pub(crate) mod survey;
pub(crate) mod survivors;
