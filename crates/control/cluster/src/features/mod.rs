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
use protection::{backups, guests, plans, rewind, snapshots, tiers};

macro_rules! features {
    ($($name:ident),+) => {
        schema::tables! {
            /// The replicated state of every feature. The tables within each are private to its folder.
            pub(crate) struct Tables in "features" {
                $(pub $name: $name::Tables,)+
            }
        }

        /// The volatile state of every feature.
        #[derive(Debug, Default)]
        pub(crate) struct Features {
            /// Takes the place of a feature for the core's own calls.
            pub none: (),
            $($name: $name::Leader,)+
        }

        impl Features {
            pub fn register(all: &mut Registered) {
                $($name::Leader::register(&mut Registry::new(all, |features| &mut features.$name));)+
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
features!(
    volumes,
    projects,
    plans,
    snapshots,
    rewind,
    guests,
    backups,
    tiers,
    shares,
    publications,
    hosts,
    health,
    access,
    keys,
    alerts
);
