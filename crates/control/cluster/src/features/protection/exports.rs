//! The parts of protection that metad and the simulator use. `features/exports.rs` publishes them.

/// Repositories, backups and the recovery kit.
pub mod backups {
    #[cfg(test)]
    pub(crate) use crate::features::protection::backups::activity;
    pub use crate::features::protection::backups::{
        affects_shared_schedules, backup_state, kit, shared_schedules,
    };
}

/// Protection plans, and the guests to which they apply.
pub mod plans {
    pub use crate::features::protection::plans::{all, guest_of, history_lifetime_ms, plans_hash};
}

/// The rewind history.
pub mod rewind {
    pub use crate::features::protection::rewind::{last_minute, rewind_window_ms};
}
