//! The tests that span the whole crate. All others are in the folder of their subject.
//!
//! [`crate::testing`] has the two fixtures; read it first. [`properties`] checks invariants over random histories.

mod commands;
mod encodings;
mod isolation;
mod jobs;
mod properties;
mod released;
mod scale;
mod service;
