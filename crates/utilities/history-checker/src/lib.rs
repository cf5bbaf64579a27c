//! A consistency checker for histories of guest I/O.
//!
//! A history lists the invocations and completions of operations in the order in which they happened. The
//! checker verifies the guarantees in `docs/internals/consistency.md`:
//!
//! - Each *register* is linearizable. A register is a block, or a sector if the guest writes sectors.
//! - A power loss discards only writes that were not flushed.
//! - A snapshot shows its volumes at a single point in time.
//! - I/O errors occur only while there are more faults than the system promises to tolerate.
//!
//! A write that never completes has an unknown outcome. It may take effect at any time until its client is
//! replaced, or never.
//!
//! The crate performs no I/O and knows nothing about clusters, so it checks both simulated runs and the logs
//! of real ones. Start with [`Entry`] for the input and [`Checker`] for the checker. The [`register`] module
//! explains the algorithm.
//!
//! # Example
//!
//! A read that misses an acknowledged write is a violation:
//!
//! ```
//! use history_checker::history::Span;
//! use history_checker::{Entry, History, Checker, OpId, OpKind, Outcome, Rule, VolumeNumber, ZERO};
//!
//! let (volume, client, span) = (VolumeNumber(1), 1, Span { first: 0, count: 1 });
//! let history = History(vec![
//!     Entry::Invoke { op: OpId(1), volume, client, kind: OpKind::Write { span, value: 7, fua: false } },
//!     Entry::Complete { op: OpId(1), outcome: Outcome::Done },
//!     Entry::Invoke { op: OpId(2), volume, client, kind: OpKind::Read { span } },
//!     Entry::Complete { op: OpId(2), outcome: Outcome::Read(vec![ZERO]) },
//! ]);
//! assert_eq!(Checker::check_history(&history).unwrap_err().rule, Rule::Linearizable);
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod checker;
mod exact;
pub mod history;
pub mod register;
mod snapshot;
pub mod violation;

pub use checker::{Checker, Counts};
pub use history::{Entry, History, OpId, OpKind, Outcome, SnapshotNumber, VolumeNumber};
pub use register::{Register, Stamp, Value, ZERO};
pub use violation::{Rule, Violation};
