//! The parts of the features that metad and the simulator use.
//!
//! The features' own modules are private. Code in this crate must not use these paths, apart from tests.

pub use super::protection::exports::{backups, plans, rewind};

/// Certificate authorities, users and grants.
pub mod access {
    pub use crate::features::access::{
        Host, INVITATION_TTL_MS, NO_KEY, Tables, find_host, found, grants_for, may_rejoin,
    };
}

/// The targets of alerts.
pub mod alerts {
    pub use crate::features::alerts::{announced, targets, unknown_target};
}

/// The parts of the health checks that metad adds.
pub mod health {
    pub use crate::features::health::guests::name_guests;
    pub use crate::features::health::reports::state_dir_check;
}

/// The procedures on hosts, and the moves of drives between them.
pub mod hosts {
    pub use crate::features::hosts::{check_drive_move, procedure};
}

/// The wrapped data keys.
pub mod keys {
    pub use crate::features::keys::{key_views, needing, wrapped_keys};
}

/// Projects, classes and the properties of volumes.
pub mod projects {
    pub use crate::features::projects::{
        Resolved, catalog_entry, check_new_name, growth_ceiling, parse_edits, resolve_new, volumes_of_project,
    };
    #[cfg(test)]
    pub(crate) use crate::features::projects::{expiries, level_of};
}

/// NFS shares and their servers.
pub mod shares {
    pub use crate::features::shares::{needs_server, server, share};
}

/// The trash.
pub mod volumes {
    pub use crate::features::volumes::gives_way;
    #[cfg(test)]
    pub(crate) use crate::features::volumes::trash_views;
}
