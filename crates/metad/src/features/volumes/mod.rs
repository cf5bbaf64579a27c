//! Estimates the space of volumes and pools from the nodes' reports, and enlarges volumes that fill up.

mod calls;
pub mod growth;
pub mod space;

pub use calls::register;
