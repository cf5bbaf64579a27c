//! The write path, from a request to its acknowledgement. Requests come from a *session*, the one process
//! that may write a volume. A *batch* is one header in the journal, which describes several operations,
//! together with their data.
//!
//! 1. [`admit`] validates the request, allocates its space and creates an [`op::Op`].
//! 2. The operation waits in the [`intake`] until the end of the event loop iteration.
//! 3. [`commit`] seals the queued operations into a batch and writes its header and its data.
//! 4. When those writes and all earlier ones have completed, [`apply`] updates memory and acknowledges.
//! 5. A later [`flush`] makes the batch durable. Sessions need
//!    not wait for it if [`durability`] knows that the batch is durable already.
//!
//! A *large write* covers a whole 64 KiB extent, and its data goes to a free extent of the drive, its new
//! *home*. Each batch takes only a few of them, and the others wait outside the queue, so that small writes
//! overtake a stream.
//!
//! Other changes take the same path. [`resync`] admits the data that is copied from another replica,
//! [`backlog`] paces the changes to many records, and [`entries`] builds the entries for all of them.
//!
//! See `docs/internals/consistency.md#the-drive` for the reasons behind the rules.

pub mod admit;
pub mod apply;
pub mod backlog;
pub mod commit;
pub mod durability;
pub mod entries;
pub mod flush;
pub mod intake;
pub mod op;
pub mod resync;
pub mod service_time;
pub mod watermarks;
