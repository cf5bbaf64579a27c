//! The crate's integration tests, in one binary so that the shared code is compiled and linked once.

mod common;
mod daemon;
mod drives;
mod shard;
mod tls;
