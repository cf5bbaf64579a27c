//! The pins that describe a cold volume.
//!
//! Each backup of a cold copy has the pin `cold CLUSTER BRANCH TIME`. When all have been verified, the last one also
//! gets the *seal*, a pin with the suffix ` complete` whose note is a [`ColdCopy`] in JSON.
//!
//! # Invariants
//!
//! - Local data is freed only while the seal exists.
//! - The seal is removed only after a recall, on an administrator's request, or when the volume has been erased.

use crate::Result;
use crate::format::{ColdCopy, SEAL_SUFFIX, cold_pin_prefix};
use crate::repositories::Repo;
use repository::Pin;
use schema::rows::ColdVolume;
use std::collections::BTreeMap;

/// Identifies a cold copy within a cluster: the volume's branch, and [`ColdVolume::since_ms`].
pub type CopyId = (u64, u64);

pub fn id_of(row: &ColdVolume) -> CopyId {
    (row.branch, row.since_ms)
}

fn pin_name(repo: &Repo, (branch, since_ms): CopyId) -> String {
    format!("{}{branch} {since_ms}", cold_pin_prefix(&repo.cluster))
}

/// Returns the reason of the hold of a cold volume.
pub fn hold_reason(volume: &str) -> String {
    format!("in the cold tier; to use it, run: blockctl volume move --recall {volume}")
}

/// Pins a backup that will belong to the copy.
pub async fn pin(repo: &Repo, row: &ColdVolume, backup: &str) -> Result<()> {
    let note = format!("cold volume {} of cluster {}", row.volume, repo.cluster_name);
    Ok(repo.pin(backup, &pin_name(repo, id_of(row)), &note).await?)
}

/// Declares the copy complete and verified.
pub async fn seal(repo: &Repo, copy: &ColdCopy) -> Result<()> {
    let name = pin_name(repo, id_of(&copy.row())) + SEAL_SUFFIX;
    Ok(repo.pin(&copy.contents, &name, &serde_json::json!(copy).to_string()).await?)
}

/// The pins of this cluster's cold copies in one repository.
pub struct ColdPins(BTreeMap<CopyId, Vec<Pin>>);

impl ColdPins {
    pub async fn fetch(repo: &Repo) -> Result<ColdPins> {
        Ok(ColdPins::select(&repo.cluster, &repo.pins().await?))
    }

    pub fn select(cluster: &str, pins: &[Pin]) -> ColdPins {
        let prefix = cold_pin_prefix(cluster);
        let parse = |pin: &Pin| {
            let mut words = pin.name.strip_prefix(&prefix)?.split(' ');
            Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
        };
        let mut copies = BTreeMap::<CopyId, Vec<Pin>>::new();
        for (id, pin) in pins.iter().filter_map(|pin| Some((parse(pin)?, pin))) {
            copies.entry(id).or_default().push(pin.clone());
        }
        ColdPins(copies)
    }

    /// Returns the copies that have any pin, by branch and from old to new.
    pub fn ids(&self) -> impl DoubleEndedIterator<Item = CopyId> {
        self.0.keys().copied()
    }

    /// Returns the pins of a copy.
    pub fn of(&self, id: CopyId) -> impl Iterator<Item = &Pin> {
        self.0.get(&id).into_iter().flatten()
    }

    /// Returns the description of a copy, if it is sealed.
    pub fn sealed(&self, id: CopyId) -> Option<ColdCopy> {
        let seal = self.0.get(&id)?.iter().find(|pin| pin.name.ends_with(SEAL_SUFFIX))?;
        serde_json::from_str(&seal.note).ok()
    }

    /// Returns the sealed copy of a volume whose branch is now `branch`. If the row is outdated, that may be a
    /// later copy than the row's.
    pub fn find(&self, row: &ColdVolume, branch: u64) -> Option<ColdCopy> {
        let later = || {
            self.ids().rev().filter(|id| [row.branch, branch].contains(&id.0)).find_map(|id| self.sealed(id))
        };
        let mut copy = self.sealed(id_of(row)).or_else(later)?;
        // After a loss of metadata, the repository may have been added under another name.
        copy.record.repository.clone_from(&row.repository);
        Some(copy)
    }

    /// Removes the pins of a copy. The seal goes first, so that no incomplete copy is sealed.
    pub async fn release(&self, repo: &Repo, id: CopyId) -> Result<()> {
        let mut pins = Vec::from_iter(self.of(id));
        pins.sort_by_key(|pin| !pin.name.ends_with(SEAL_SUFFIX));
        for pin in pins {
            repo.unpin(&pin.backup, &pin.name).await?;
        }
        Ok(())
    }
}
