//! The features that administrators use, with one folder each.

pub mod access;
pub mod alerts;
pub(crate) mod health;
pub mod hosts;
pub mod keys;
pub mod projects;
pub mod protection;
pub mod publications;
pub mod shares;
pub mod volumes;

use crate::registry::{Feature, Registered, Registry};
use protection::{backups, clones, guests, plans, restore, rewind, snapshots, space, tiers};

schema::tables! {
    /// The replicated state of every feature. The tables within each are private to its folder.
    pub(crate) struct Tables in "features" {
        pub restore: restore::Tables,
        pub projects: projects::Tables,
        pub plans: plans::Tables,
        pub snapshots: snapshots::Tables,
        pub guests: guests::Tables,
        pub backups: backups::Tables,
        pub shares: shares::Tables,
        pub publications: publications::Tables,
        pub access: access::Tables,
        pub keys: keys::Tables,
        pub alerts: alerts::Tables,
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

// Background work and hooks run in this order.
features! {
    clones: clones::Leader,
    volumes: volumes::Leader,
    restore: restore::Leader,
    space: space::Leader,
    expiry: volumes::ExpiryTimer,
    projects: projects::Leader,
    plans: plans::Leader,
    snapshots: snapshots::Leader,
    rewind: rewind::Leader,
    guests: guests::Leader,
    backups: backups::Leader,
    tiers: tiers::Leader,
    protection: protection::Leader,
    shares: shares::Leader,
    publications: publications::Leader,
    hosts: hosts::Leader,
    health: health::Leader,
    access: access::Leader,
    keys: keys::Leader,
    alerts: alerts::Leader,
}
