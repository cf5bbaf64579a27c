//! A load generator that verifies its writes: `blockctl load` and `blockctl load check`.
//!
//! [`run()`] writes blocks that identify themselves ([`Stamp`]) and records every request and reply in a log.
//! [`check()`] later reads the volume and reports any acknowledged or flushed write that is missing or torn.
//!
//! A request is logged before it is sent, and a reply after it has arrived. If the generator is killed, the
//! log may therefore lack an acknowledgement, but it never contains one that the server did not send.
//!
//! [`bench`](mod@bench) is a simpler generator that only measures performance.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod bench;
mod check;
mod histogram;
mod log;
mod run;
mod stamp;
pub mod suite;
#[cfg(test)]
mod tests;

pub use check::{CheckError, CheckOptions, CheckReport, Finding, check};
pub use log::LogError;
pub use run::{LoadError, Options, Report, run, run_while};
pub use stamp::{BlockContent, Stamp};
