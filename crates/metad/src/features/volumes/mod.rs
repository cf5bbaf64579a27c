//! Estimates the space of volumes and pools from the nodes' reports, and enlarges volumes that fill up.

pub mod growth;
pub mod space;
