//! The parts of the features that perform I/O. Their replicated state is in the crate `cluster`.

pub mod access;
pub mod alerts;
pub mod backups;
pub mod files;
pub mod health;
pub mod hosts;
pub mod keys;
pub mod publications;
pub mod snapshots;
pub mod tiers;
pub mod volumes;

use crate::rpc::routes::Routes;

/// Registers the calls that need I/O.
pub fn register(routes: &mut Routes) {
    access::register(routes);
    alerts::register(routes);
    backups::register(routes);
    files::register(routes);
    health::register(routes);
    hosts::register(routes);
    keys::register(routes);
    publications::register(routes);
    snapshots::register(routes);
    tiers::register(routes);
    volumes::register(routes);
}
