//! Tells a shared directory from a copy, which has the same ID.
//!
//! A cluster counts up a number in the directory and remembers it. A host that reads a lower number does not see what
//! the others write.

use crate::error::split_damage;
use crate::format::path;
use crate::{Repository, Result};

const WITNESSES: &str = "witnesses";

impl Repository {
    /// Reads the counter of `cluster`. It is 0 if it is missing or corrupt.
    pub async fn witness(&self, cluster: &str) -> Result<u64> {
        let stored = split_damage(self.get_json::<u64>(&path(WITNESSES, cluster)).await)?;
        Ok(stored.ok().flatten().unwrap_or(0))
    }

    /// Raises the counter of `cluster` above its value and above `known`, and returns it. Returns `None` for S3, where an
    /// address means the same on every host, and if the directory cannot be written, because it must stay restorable.
    pub async fn advance_witness(&self, cluster: &str, known: u64) -> Option<u64> {
        if self.url().starts_with("s3://") {
            return None;
        }
        let next = self.witness(cluster).await.ok()?.max(known).saturating_add(1);
        self.put_json(&path(WITNESSES, cluster), &next).await.ok().map(|()| next)
    }
}
