//! Which cluster may add backups under a volume's name.
//!
//! Ownership records are never overwritten. The record with the highest term counts, so a write that was delayed
//! cannot undo a later promotion.

use serde::{Deserialize, Serialize};

use crate::error::split_damage;
use crate::format::seal::Domain;
use crate::format::{OWNERS, is_hex, path, unique};
use crate::{Error, Repository, Result, lock};

/// The term of a record that only announces a first claim.
const ANNOUNCED: u64 = 0;
/// The term of the cluster that wrote the first backup.
const CLAIMED: u64 = 1;

/// The cluster that owns a volume's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The name of the volume.
    pub volume: String,
    /// The cluster that may back it up.
    pub cluster: String,
    /// 1 for the cluster that wrote the first backup. Each promotion increases it.
    pub term: u64,
    /// When the cluster became the owner, in seconds since 1970.
    pub time: u64,
}

impl Owner {
    fn refusal(self) -> Error {
        Error::NotOwner { volume: self.volume, owner: self.cluster }
    }
}

impl Repository {
    /// The owner of a volume's name, if it was ever backed up or promoted.
    pub async fn owner(&self, volume: &str) -> Result<Option<Owner>> {
        match self.owner_records(volume).await?.pop() {
            Some((term, name)) if term > ANNOUNCED => match split_damage(self.load_owner(&name).await)? {
                Ok(owner) => owner.ok_or_else(|| Error::missing(&name)).map(Some),
                Err(damage) => self.infer_owner(volume, term).await?.ok_or(Error::Damaged(damage)).map(Some),
            },
            _ => Ok(None),
        }
    }

    /// Finds out whom the corrupt record of `term` has named. A backup states its term, and only the owner can commit one.
    async fn infer_owner(&self, volume: &str, term: u64) -> Result<Option<Owner>> {
        // If two promotions have raced for this term, the backup may be the loser's.
        if self.owner_records(volume).await?.iter().filter(|(other, _)| *other == term).count() > 1 {
            return Ok(None);
        }
        let backups = self.list(Some(volume)).await?.backups;
        let Some(backup) = backups.into_iter().find(|backup| backup.term == term) else { return Ok(None) };
        Ok(Some(Owner {
            volume: backup.volume,
            cluster: backup.cluster,
            term,
            time: backup.started_ms / 1000,
        }))
    }

    /// Makes `cluster` the owner of a volume's name. Once this returns, no other cluster adds a backup of the
    /// volume, not even one that is already running. Call [`Repository::latest`] afterwards for the final backup
    /// of the previous owner. The call may be repeated, and must be if it fails.
    ///
    /// # Errors
    ///
    /// [`Error::NotOwner`] if another cluster promoted the volume at the same time and won.
    pub async fn promote(&self, volume: &str, cluster: &str) -> Result<Owner> {
        // A corrupt record is superseded like any other.
        let current = split_damage(self.owner(volume).await)?.ok().flatten();
        if current.is_none_or(|owner| owner.cluster != cluster) {
            let last = self.owner_records(volume).await?.pop().map_or(CLAIMED, |(term, _)| term.max(CLAIMED));
            self.put_owner(volume, cluster, last.saturating_add(1)).await?;
        }
        let owner = self.require_owner(volume, cluster).await?;
        self.fence_other_clusters(volume, cluster).await?;
        self.erase_uncommitted(&self.id_prefix(volume)).await?;
        Ok(owner)
    }

    /// Fails unless `cluster` owns the name.
    pub(crate) async fn require_owner(&self, volume: &str, cluster: &str) -> Result<Owner> {
        let owner = self.owner(volume).await?.ok_or_else(|| Error::missing(&self.owner_folder(volume)))?;
        if owner.cluster == cluster { Ok(owner) } else { Err(owner.refusal()) }
    }

    /// Claims the name if it has no owner, and fails if another cluster owns it.
    pub(crate) async fn claim(&self, volume: &str, cluster: &str) -> Result<Owner> {
        if let Some(owner) = self.owner(volume).await? {
            return if owner.cluster == cluster { Ok(owner) } else { Err(owner.refusal()) };
        }
        // Of two clusters that announce a claim, at least one sees the other's announcement and withdraws.
        let announcement = self.put_owner(volume, cluster, ANNOUNCED).await?;
        for (_, name) in self.owner_records(volume).await? {
            if let Some(rival) = self.load_owner(&name).await?.filter(|other| other.cluster != cluster) {
                self.storage.delete(&announcement).await?;
                return Err(rival.refusal());
            }
        }
        self.put_owner(volume, cluster, CLAIMED).await?;
        self.require_owner(volume, cluster).await
    }

    /// The clusters that own a name or have owned it, as far as their records are readable.
    pub(crate) async fn past_owners(&self, volume: &str) -> Result<Vec<String>> {
        let mut clusters = Vec::new();
        for (term, name) in self.owner_records(volume).await? {
            if term > ANNOUNCED
                && let Ok(Some(owner)) = split_damage(self.load_owner(&name).await)?
            {
                clusters.push(owner.cluster);
            }
        }
        Ok(clusters)
    }

    fn owner_folder(&self, volume: &str) -> String {
        path(OWNERS, &hex::encode(self.keys.hash(Domain::Volume, volume.as_bytes())))
    }

    /// The terms and object names of a volume's records, in ascending order.
    async fn owner_records(&self, volume: &str) -> Result<Vec<(u64, String)>> {
        let folder = self.owner_folder(volume);
        let parse = |name: String| {
            let (term, _) =
                name.split_once('-').filter(|(term, rest)| is_hex(term, 16) && is_hex(rest, 32))?;
            Some((u64::from_str_radix(term, 16).ok()?, path(&folder, &name)))
        };
        let names = self.storage.names(&folder, "").await?;
        Ok(names.into_iter().filter_map(parse).collect())
    }

    async fn put_owner(&self, volume: &str, cluster: &str, term: u64) -> Result<String> {
        let name = path(&self.owner_folder(volume), &format!("{term:016x}-{}", unique()));
        let owner =
            Owner { volume: volume.into(), cluster: cluster.into(), term, time: self.now_ms() / 1000 };
        self.put_json(&name, &owner).await?;
        lock(&self.seen).owners.insert(name.clone(), owner);
        Ok(name)
    }

    /// Reads a record that a listing has just shown.
    async fn load_owner(&self, name: &str) -> Result<Option<Owner>> {
        if let Some(owner) = lock(&self.seen).owners.get(name) {
            return Ok(Some(owner.clone()));
        }
        let owner: Option<Owner> = self.get_json(name).await?;
        lock(&self.seen).owners.extend(owner.clone().map(|owner| (name.to_owned(), owner)));
        Ok(owner)
    }
}
