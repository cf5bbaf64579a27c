//! Integration tests of the `meta` crate, in one binary so that the shared fixtures are compiled once.
//!
//! [`common`] has the two fixtures; read it first. The tests in [`state`] mainly apply commands directly to
//! the replicated state. The tests in [`leader`] mainly drive the leader service with fake nodes.
//! [`properties`] checks invariants over random histories, and [`scale`] holds benchmarks that do not run by
//! default.

mod common;
mod leader;
mod properties;
mod released;
mod scale;
mod state;
