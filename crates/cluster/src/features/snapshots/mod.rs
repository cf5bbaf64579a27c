//! Named snapshots, their policies and their quotas. `core/branches/seal/` seals their generations.

pub(crate) mod commands;
pub(crate) mod freeze;
pub mod policy;
pub mod rows;
pub(crate) mod status;
#[cfg(test)]
mod tests;
