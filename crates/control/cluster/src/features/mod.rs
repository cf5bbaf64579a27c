//! The features that administrators use, with one folder each.
//!
//! A feature uses the core, and the features to its left:
//!
//! ```text
//! keys < projects < access < volumes < hosts, publications < shares < protection < health
//! ```
//!
//! `alerts` uses no other feature. To reach a higher feature, code announces a fact (`core/hooks.rs`) or calls a
//! forwarding method (`forwarding.rs`).
//!
//! The modules below are private, so the core cannot name them. The parts of `protection` are private in turn.

mod access;
mod alerts;
pub mod exports;
mod forwarding;
mod health;
mod hosts;
mod keys;
mod projects;
mod protection;
mod publications;
mod shares;
mod volumes;

use crate::registry::{Feature, Registered, Registry};

schema::tables! {
    /// The replicated state of every feature. The tables within each are private to its folder.
    pub(crate) struct Tables in "features" {
        restore: protection::RestoreTables,
        projects: projects::Tables,
        plans: protection::PlansTables,
        snapshots: protection::SnapshotsTables,
        guests: protection::GuestsTables,
        backups: protection::BackupsTables,
        shares: shares::Tables,
        publications: publications::Tables,
        access: access::Tables,
        keys: keys::Tables,
        alerts: alerts::Tables,
    }
}

macro_rules! features {
    ($($name:ident: $part:ty,)+) => {
        /// The volatile state of every feature.
        #[derive(Debug, Default)]
        pub(crate) struct Features {
            /// Takes the place of a feature for the core's own calls.
            pub none: (),
            $($name: $part,)+
        }

        impl Features {
            pub fn register(all: &mut Registered) {
                $(<$part>::register(&mut Registry::new(all, |features| &mut features.$name));)+
            }

            pub fn all(&self) -> impl Iterator<Item = &(dyn Feature + 'static)> {
                [$(&self.$name as &dyn Feature),+].into_iter()
            }

            pub fn all_mut(&mut self) -> impl Iterator<Item = &mut (dyn Feature + 'static)> {
                [$(&mut self.$name as &mut dyn Feature),+].into_iter()
            }
        }
    };
}

// The parts of the leader. Background work, hooks and health checks run in this order, which is independent of the
// layers.
features! {
    clones: protection::ClonesLeader,
    volumes: volumes::Leader,
    restore: protection::RestoreLeader,
    rescue: protection::RescueLeader,
    space: protection::SpaceLeader,
    expiry: volumes::ExpiryTimer,
    projects: projects::Leader,
    plans: protection::PlansLeader,
    snapshots: protection::SnapshotsLeader,
    rewind: protection::RewindLeader,
    guests: protection::GuestsLeader,
    backups: protection::BackupsLeader,
    tiers: protection::TiersLeader,
    protection: protection::Leader,
    shares: shares::Leader,
    publications: publications::Leader,
    hosts: hosts::Leader,
    health: health::Leader,
    access: access::Leader,
    keys: keys::Leader,
    alerts: alerts::Leader,
}
