//! The features that administrators use, with one folder each.

pub mod access;
pub mod backups;
pub(crate) mod health;
pub(crate) mod hosts;
pub mod keys;
pub mod projects;
pub mod publications;
pub mod rewind;
pub mod snapshots;
mod tiers;
pub mod volumes;
