//! The parts from which the handlers of calls are built: the caller's scope, lookups, waits, dry runs and proposals.
//!
//! `dispatcher.rs` takes each call through them.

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
