//! Tells a backup that was deleted from one that the storage has lost.
//!
//! A cluster that deletes a backup leaves the announcement of that deletion as a *receipt*, whose name it signs with the
//! key. The storage can remove a receipt, which only raises a false alarm, but it cannot forge one. The receipts are in
//! the repository because a cluster whose metadata was restored has forgotten its latest deletions.

use crate::error::split_damage;
use crate::format::manifest::is_id;
use crate::format::seal::Domain;
use crate::format::{DELETIONS, path, unique};
use crate::storage::Entry;
use crate::{Error, Repository, Result};

/// For how long a prune keeps a receipt: 35 days, which covers every backup of the metadata that a cluster retains daily.
const RECEIPT_AGE_MAX_MS: u64 = 35 * 24 * 3600 * 1000;

/// The reason why a backup that a cluster knows is not listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// A cluster that was entitled to it has deleted the backup, or another cluster is responsible for it.
    Explained,
    /// The backup exists after all. If only its commit marker was lost, that has been written again.
    Present,
    /// The storage has lost the backup, or was rolled back.
    Vanished,
}

impl Repository {
    fn signature(&self, id: &str, cluster: &str) -> String {
        hex::encode(&self.keys.hash(Domain::Receipt, format!("{id}/{cluster}").as_bytes())[..16])
    }

    /// Like [`Repository::delete`], and leaves a receipt in the name of `cluster`. The backup need not exist, so this also
    /// acknowledges one that has vanished.
    ///
    /// # Errors
    ///
    /// [`Error::Pinned`], among others.
    pub async fn delete_with_receipt(&self, id: &str, cluster: &str) -> Result<()> {
        if !is_id(id) {
            return Err(Error::NoSuchBackup { backup: id.into() });
        }
        self.erase(id, Some(&self.signature(id, cluster))).await
    }

    /// Leaves a receipt for a backup that is not listed, without deleting what may be left of it.
    pub async fn acknowledge_absence(&self, id: &str, cluster: &str) -> Result<()> {
        let name = path(DELETIONS, &format!("{id}.{}.{}", unique(), self.signature(id, cluster)));
        self.put_from_reserve(&name, bytes::Bytes::new()).await
    }

    /// Finds out, on behalf of `cluster`, why a listing lacks the backup `id` of `volume` that the cluster `maker` has
    /// written.
    ///
    /// Another cluster may delete its backups without a receipt, so their absence usually needs none. The storage decides
    /// who seems to own the name, though, and a rollback can undo a promotion. A caller that has its own reason to suspect
    /// a loss therefore sets `needs_receipt`.
    pub async fn explain_absence(
        &self,
        id: &str,
        volume: &str,
        maker: &str,
        cluster: &str,
        needs_receipt: bool,
    ) -> Result<Absence> {
        // The receipts are read after the listing, and are written before the deletion, so none is missed.
        let announcements = self.storage.list_starting_with(DELETIONS, id).await?;
        let is_deleted_by = |cluster: &str| {
            let signature = self.signature(id, cluster);
            announcements.iter().any(|entry| entry.name.rsplit('.').next() == Some(&signature))
        };
        if is_deleted_by(cluster) {
            return Ok(Absence::Explained);
        }

        // After a failover, the other site expires the backups of the name. A rollback may take the owner's record too.
        let owner = split_damage(self.owner(volume).await)?.ok().flatten();
        let responsible = owner.as_ref().map_or(maker, |owner| &owner.cluster);
        if (responsible != cluster && !needs_receipt)
            || is_deleted_by(responsible)
            || self.past_owners(volume).await?.iter().any(|former| is_deleted_by(former))
        {
            return Ok(Absence::Explained);
        }

        let Ok(Some(manifest)) = split_damage(self.load_manifest(id).await)? else {
            return Ok(Absence::Vanished);
        };
        if !self.is_committed(id).await? {
            // The caller has seen the backup committed, and a prune keeps the data of every manifest.
            if !announcements.is_empty() || self.put_commit_marker(&manifest).await.is_err() {
                return Ok(Absence::Vanished);
            }
            tracing::warn!(backup = id, "the repository had lost a commit marker, which was written again");
        }
        Ok(Absence::Present)
    }

    /// Whether an object is a receipt that a cluster may still need.
    pub(crate) fn is_recent_receipt(&self, entry: &Entry) -> bool {
        let age_ms = self.now_ms().saturating_sub(entry.modified_ms.max(0).cast_unsigned());
        entry.name.split('.').count() == 3 && age_ms < RECEIPT_AGE_MAX_MS
    }
}
