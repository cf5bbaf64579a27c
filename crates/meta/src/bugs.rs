//! Seeded bugs that prove that the simulator detects violations. Each one disables a safety rule. They have
//! no effect unless the `bugs` feature is enabled.

/// The safety rules to disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bugs {
    /// Apply a membership change that was computed from an outdated chunk configuration.
    pub apply_old_configuration: bool,
    /// Apply a membership change from a session that has been fenced.
    pub apply_old_epoch: bool,
    /// Let a fenced session detach its successor.
    pub detach_old_epoch: bool,
}

impl Bugs {
    /// Returns `self` if the `bugs` feature is enabled, and no bugs otherwise.
    pub(crate) fn effective(self) -> Bugs {
        if cfg!(feature = "bugs") { self } else { Bugs::default() }
    }
}
