//! The commands that change who has access to the cluster. [`schema::access`] has the state and its rules.

mod commands;
mod grants;
#[cfg(test)]
mod tests;

pub use schema::access::*;

/// The key ID on record for a revoked node. Finding a key with this digest is infeasible.
const REVOKED_KEY: u128 = u128::MAX;
