//! Locks everything that a backup needs, so that the repository's own credentials cannot destroy it.

use std::collections::HashSet;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::split_damage;
use crate::format::config;
use crate::format::index::{Counted, Ref, page_at};
use crate::format::lists::Condemned;
use crate::format::patch::PageEntry;
use crate::{CONCURRENCY, Control, Error, Repository, Result};

/// When the lock of a backup that ends at `now_ms` expires.
///
/// The date is rounded up to a multiple of a quarter of the duration. Successive backups thus mostly have the same
/// date, and need not extend the locks of the objects that they share.
pub(crate) fn expiry_ms(now_ms: u64, duration_ms: u64) -> u64 {
    (now_ms + duration_ms).next_multiple_of((duration_ms / 4000).max(1) * 1000)
}

/// The index of a backup that is about to be committed.
pub(crate) struct NewIndex<'a> {
    pub root: Ref,
    pub pages: &'a [Counted],
    /// The pages of an earlier backup that is locked for long enough.
    pub locked: Option<&'a [Counted]>,
    pub condemned: &'a Condemned,
}

impl Repository {
    /// Locks the configuration and its copy. One of them may be missing.
    pub(crate) async fn lock_config(&self, until_ms: u64) -> Result<()> {
        let first = split_damage(self.storage.lock(config::NAME, until_ms).await)?;
        let second = split_damage(self.storage.lock(&config::copy_name(&self.id), until_ms).await)?;
        first.or(second).map_err(Error::Damaged)
    }

    /// Locks the configuration and the data objects of a backup until `until_ms`.
    pub(crate) async fn lock_data(&self, index: NewIndex<'_>, until_ms: u64) -> Result<()> {
        let control = Control::default();
        if index.locked.is_none() {
            self.lock_config(until_ms).await?;
        }
        let mut objects = HashSet::from([index.root]);
        let mut packs = None;
        for (number, page) in (0..).zip(index.pages) {
            let old = page_at(index.locked.unwrap_or_default(), number).object;
            if page.object == old || page.object.is_zero() {
                continue;
            }
            objects.insert(page.object);
            let old = split_damage(self.load_page(old, &control).await)?.unwrap_or_default();
            let locked: HashSet<Ref> = old.iter().flat_map(PageEntry::objects).collect();
            let entries = self.load_page(page.object, &control).await?;
            let mut chunks = Vec::from_iter(entries.iter().flat_map(PageEntry::objects));
            chunks.retain(|chunk| !locked.contains(chunk));
            for chunk in chunks {
                if !chunk.is_packed() {
                    objects.insert(chunk);
                    continue;
                }
                let packs = match &packs {
                    Some(packs) => packs,
                    None => packs.insert(self.list_packs().await?),
                };
                let mut places = packs.places(chunk);
                places.retain(|place| index.condemned.spares(place));
                if places.is_empty() {
                    return Err(Error::missing(&chunk.name()));
                }
                objects.extend(places.iter().map(|place| place.pack));
            }
        }
        let lock = |object: Ref| async move { self.storage.lock(&object.name(), until_ms).await };
        stream::iter(objects).map(lock).buffer_unordered(CONCURRENCY).try_collect().await
    }
}
