//! Integration tests of the `replication` crate. They form one binary, so that their shared code is compiled once.
//!
//! Start with `world`, the model cluster in which the sessions run. `io`, `membership`, `copies`, `lifecycle`,
//! `drives`, `seals`, `clones`, `flatten`, `growth` and `shrink` test one rule at a time. `random_walk` and
//! `exhaustive` search for violations of the invariants. `snapshot_reader` has a smaller model of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

mod clones;
mod comparison;
mod copies;
mod costs;
mod drives;
mod exhaustive;
mod flatten;
mod flushes;
mod growth;
mod io;
mod lifecycle;
mod membership;
mod partial_blocks;
mod random_walk;
mod reconciliation;
mod seals;
mod shrink;
mod snapshot_reader;
mod spreading;
mod surveys;
mod world;
