//! The parts from which the handlers of calls are built. A *call* is a request of the administrative API, which the
//! leader handles.
//!
//! `dispatcher.rs` takes each call through these steps:
//!
//! 1. `scope.rs` checks that the caller may use the objects that the request names.
//! 2. The feature's handler gets a `Call` and returns a `Reply` (`call.rs`). It resolves names with `lookup.rs`, may
//!    wait for a guest to stop (`closing/`), and may make further calls (`nested.rs`).
//! 3. `proposals.rs` sends the handler's command through Raft. `dry_run.rs` applies it to a copy of the state instead.
//! 4. `finish.rs` turns the command's result into the response.
//!
//! `ids.rs` has the identifiers of all this, and `retries.rs` merges the repeated requests of nodes.

pub(crate) mod call;
pub(crate) mod closing;
pub(crate) mod dry_run;
pub(crate) mod finish;
pub(crate) mod ids;
pub(crate) mod lookup;
pub(crate) mod nested;
pub(crate) mod proposals;
pub(crate) mod retries;
pub(crate) mod scope;
#[cfg(test)]
mod tests;
