//! The data path: from a guest's request to the replicas and back.
//!
//! A write passes through these modules in order (`docs/internals/consistency.md#writes`):
//!
//! 1. [`requests`] accepts it and has [`split`] divide it into [operations](op).
//! 2. [`range_lock`] makes each operation wait for earlier ones that overlap it.
//! 3. [`backlog`] holds it until the links to its replicas have room, with a lane for each [`write_class`].
//!    From there, [`relay`] may send its data ahead.
//! 4. [`credits`] makes sure that every drive has space for it.
//! 5. [`window`] replicates it: it gives the write a version, sends it to all replicas and collects their
//!    acknowledgements.
//! 6. [`flush`] makes it durable, if the guest requests that or [`flush_pattern`] expects it to.
//!
//! [`reads`] fetches blocks from one replica, which [`read_load`] helps to choose. [`verify`] compares all
//! replicas. [`partial_blocks`] spares an unaligned write the read of a block that was just written.
//! [`zeroes`] finds the zero writes that would change nothing. `shortage` asks metad for space when a drive
//! is full.

pub(crate) mod backlog;
pub(crate) mod credits;
pub(crate) mod flush;
pub(crate) mod flush_pattern;
pub(crate) mod op;
pub(crate) mod partial_blocks;
pub(crate) mod parts;
pub(crate) mod range_lock;
pub(crate) mod read_load;
pub(crate) mod reads;
pub(crate) mod relay;
pub(crate) mod requests;
mod shortage;
pub(crate) mod split;
pub(crate) mod verify;
pub(crate) mod window;
pub(crate) mod write_class;
pub(crate) mod zeroes;
