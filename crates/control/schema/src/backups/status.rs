//! The results of backups, drills and verifications.

use crate::rows::Verification;

/// Returns the name of a row that concerns one volume in one repository.
#[must_use]
pub fn volume_record_name(repository: &str, volume: &str) -> String {
    format!("{repository}/{volume}")
}

impl Verification {
    /// Returns whether nothing is damaged.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.damaged_count == 0 && self.problems.is_empty()
    }
}
