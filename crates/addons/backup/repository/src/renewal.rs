//! Renews the locks of the backups that are kept for longer than the lock's duration.
//!
//! All locks that are set within a quarter of the duration have the same date. A *receipt* names the backups and pins
//! that were renewed until one date, so that each is renewed only once for it. Losing a receipt only costs requests.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::split_damage;
use crate::format::index::Ref;
use crate::format::pack::Packs;
use crate::format::patch::PageEntry;
use crate::format::{COMMITS, LOCKS, MANIFESTS, PINS, path};
use crate::object_lock::expiry_ms;
use crate::{CONCURRENCY, Control, Damage, Error, Manifest, Problem, Repository, Result};

/// Locks are renewed once a day, so a shorter lock could expire between two renewals.
const DURATION_MIN_MS: u64 = 2 * 24 * 3600 * 1000;

impl Repository {
    /// Makes sure that the backups `ids`, or all backups, stay locked for [`Location::lock_ms`](crate::Location::lock_ms)
    /// and for at least two days, with their data and their pins. Without that setting, it does nothing.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`], or [`Error::DamagedBackup`] after all other backups were locked, among others.
    pub async fn renew_locks(&self, ids: Option<&[String]>) -> Result<()> {
        let Some(duration_ms) = self.storage.lock_ms() else { return Ok(()) };
        let clock = path(LOCKS, "clock");
        self.put_from_reserve(&clock, bytes::Bytes::new()).await?;
        let written = self.storage.head(&clock).await?.ok_or_else(|| Error::missing(&clock))?;
        let now_ms = written.modified_ms.max(0).cast_unsigned();
        let until_ms = expiry_ms(now_ms, duration_ms.max(DURATION_MIN_MS));
        match Box::pin(self.renew_until(ids, until_ms)).await {
            // A prune may have moved a chunk since the packs were listed.
            Err(Error::DamagedBackup { .. }) => Box::pin(self.renew_until(ids, until_ms)).await?,
            result => result?,
        }
        for id in ids.unwrap_or_default() {
            self.manifest(id).await?;
        }
        let mut expired = self.storage.names(LOCKS, "").await?;
        expired.retain(|name| name.parse::<u64>().is_ok_and(|date_ms| date_ms < now_ms));
        self.delete_each(LOCKS, expired).await
    }

    async fn renew_until(&self, ids: Option<&[String]>, until_ms: u64) -> Result<()> {
        let name = path(LOCKS, &until_ms.to_string());
        let stored = split_damage(self.get_json::<BTreeSet<String>>(&name).await)?;
        let receipt = stored.ok().flatten().unwrap_or_default();
        let before = receipt.len();
        if before == 0 {
            self.lock_config(until_ms).await?;
        }
        let mut renewal =
            Renewal { repository: self, until_ms, receipt, locked: HashSet::new(), packs: None };
        let result = renewal.run(ids).await;
        if renewal.receipt.len() > before
            && let Err(error) = self.put_json(&name, &renewal.receipt).await
        {
            tracing::warn!(%error, "cannot record which locks were renewed");
        }
        result
    }
}

struct Renewal<'a> {
    repository: &'a Repository,
    until_ms: u64,
    /// The IDs of the backups and the names of the pins that are locked.
    receipt: BTreeSet<String>,
    /// The data objects that this renewal has locked. A page counts only once all its chunks are locked.
    locked: HashSet<Ref>,
    /// Listed after the backups, and only if a chunk must be looked up.
    packs: Option<Arc<Packs>>,
}

impl Renewal<'_> {
    async fn run(&mut self, ids: Option<&[String]>) -> Result<()> {
        let repository = self.repository;
        let mut result = Ok(());
        for (backup, found) in repository.committed_manifests("").await? {
            if !self.is_due(ids, &backup) {
                continue;
            }
            let outcome = match found {
                Ok(manifest) => split_damage(self.backup(&manifest).await)?,
                Err(damage) => Err(damage),
            };
            if let Err(damage) = outcome {
                if repository.is_committed(&backup).await? {
                    result = Err(Error::DamagedBackup { backup, damage });
                }
            } else {
                self.receipt.insert(backup);
            }
        }
        for pin in repository.storage.names(PINS, "").await? {
            // A pin may have been removed since the listing.
            if self.is_due(ids, &pin)
                && split_damage(repository.storage.lock(&path(PINS, &pin), self.until_ms).await)?.is_ok()
            {
                self.receipt.insert(pin);
            }
        }
        result
    }

    /// `name` is the ID of a backup, or the name of a pin, which begins with one.
    fn is_due(&self, ids: Option<&[String]>, name: &str) -> bool {
        !self.receipt.contains(name)
            && ids.is_none_or(|ids| ids.iter().any(|id| name.starts_with(id.as_str())))
    }

    /// The intact parts of a damaged backup are locked too, because it may be a volume's only copy.
    async fn backup(&mut self, manifest: &Manifest) -> Result<()> {
        let repository = self.repository;
        // The run may have died before it locked its marker.
        repository.storage.lock(&path(COMMITS, &manifest.id), self.until_ms).await?;
        if manifest.locked_until_ms >= Some(self.until_ms) {
            return Ok(());
        }
        repository.storage.lock(&path(MANIFESTS, &manifest.id), self.until_ms).await?;
        self.lock(HashSet::from([manifest.root_ref()?])).await?;
        let mut outcome = Ok(());
        for page in repository.load_root(manifest, &Control::default()).await? {
            if !page.object.is_zero() && !self.locked.contains(&page.object) {
                outcome = outcome.and(split_damage(self.page(page.object).await)?);
            }
        }
        outcome.map_err(Error::Damaged)
    }

    async fn page(&mut self, page: Ref) -> Result<()> {
        let repository = self.repository;
        repository.storage.lock(&page.name(), self.until_ms).await?;
        let mut objects = HashSet::new();
        let mut outcome = Ok(());
        let entries = repository.load_page(page, &Control::default()).await?;
        let chunks = Vec::from_iter(entries.iter().flat_map(PageEntry::objects));
        for chunk in chunks {
            if chunk.is_packed() {
                if self.packs.is_none() {
                    self.packs = Some(repository.list_packs().await?);
                }
                let places = self.packs.as_ref().map(|packs| packs.places(chunk)).unwrap_or_default();
                if places.is_empty() {
                    outcome = Err(Damage { object: chunk.name(), problem: Problem::Missing });
                }
                objects.extend(places.iter().map(|place| place.pack));
            } else {
                objects.insert(chunk);
            }
        }
        self.lock(objects).await?;
        outcome.map_err(Error::Damaged)?;
        self.locked.insert(page);
        Ok(())
    }

    async fn lock(&mut self, mut objects: HashSet<Ref>) -> Result<()> {
        objects.retain(|object| !self.locked.contains(object));
        let repository = self.repository;
        let until_ms = self.until_ms;
        let lock = |object: Ref| async move {
            split_damage(repository.storage.lock(&object.name(), until_ms).await.map(|()| object))
        };
        let outcomes: Vec<Result<Ref, Damage>> =
            stream::iter(objects).map(lock).buffer_unordered(CONCURRENCY).try_collect().await?;
        self.locked.extend(outcomes.iter().flatten().copied());
        outcomes.into_iter().find_map(Result::err).map_or(Ok(()), |damage| Err(Error::Damaged(damage)))
    }
}
