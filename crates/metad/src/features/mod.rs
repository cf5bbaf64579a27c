//! The parts of the features that perform I/O. Their replicated state is in the crate `cluster`.

pub mod access;
pub mod alerts;
pub mod health;
pub mod hosts;
pub mod keys;
pub mod volumes;
