//! The integration tests, in one binary so that shared helpers are compiled once.

mod common;
mod handshake;
mod roundtrip;
mod transmission;
