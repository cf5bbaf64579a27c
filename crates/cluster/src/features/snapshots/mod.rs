//! Named snapshots, their policies and their quotas. `core/branches/seal/` seals their generations.

pub(crate) mod commands;
pub(crate) mod freeze;
pub mod policy;
#[cfg(test)]
mod tests;
