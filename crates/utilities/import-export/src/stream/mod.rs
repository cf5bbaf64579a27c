//! The stream format for exporting and importing snapshots, specified in `docs/internals/stream-format.md`.
//!
//! A stream contains either a full snapshot or the changes between two. It is written and read sequentially,
//! so it can go through a pipe. [`Writer`] encodes a stream and [`Reader`] decodes it, and neither performs
//! I/O.
//!
//! The frames are checksummed and chained. Every item that a reader returns is therefore intact, from the
//! same stream and in its original order, and a truncated stream is never reported as complete.
//!
//! # Example
//!
//! ```
//! use import_export::stream::{Begin, FORMAT, Item, SnapshotRef, Reader, Writer};
//!
//! let begin = Begin {
//!     format: FORMAT,
//!     requires: vec![],
//!     cluster: "lab".into(),
//!     volume: "web".into(),
//!     size: 1 << 20,
//!     chunk_shift: 28,
//!     from: None,
//!     to: SnapshotRef { name: "monday".into(), id: "0".repeat(32), created_ms: 0 },
//! };
//! let mut bytes = Vec::new();
//! let mut writer = Writer::begin(&mut bytes, &begin);
//! writer.data(&mut bytes, 8192, &[7; 4096]);
//! writer.end(&mut bytes);
//!
//! let (mut reader, mut input) = (Reader::new(), &bytes[..]);
//! assert_eq!(reader.next(&mut input)?, Some(Item::Begin(Box::new(begin))));
//! assert_eq!(reader.next(&mut input)?, Some(Item::Data { offset: 8192, bytes: vec![7; 4096] }));
//! assert!(matches!(reader.next(&mut input)?, Some(Item::End(_))));
//! reader.finish()?;
//! # Ok::<(), import_export::stream::StreamError>(())
//! ```

mod frame;
mod reader;
mod writer;

pub use frame::{Begin, End, FORMAT, MAGIC, PAYLOAD_MAX, RawHeader, SnapshotRef, ZERO_MAX};
pub use reader::{Item, Reader, ResumePoint, StreamError};
pub use writer::Writer;

#[cfg(test)]
mod tests;
