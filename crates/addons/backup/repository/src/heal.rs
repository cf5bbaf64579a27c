//! Finds the content of a damaged chunk elsewhere, for a restore or to repair the repository.
//!
//! A candidate is accepted only if the bytes that were just read from it have the keyed hash in the backup's index. Its
//! name, its lineage and its age only decide whether it is worth reading.

use std::collections::HashSet;
use std::ops::Range;

use bytes::Bytes;

use crate::error::split_damage;
use crate::format::DAMAGED;
use crate::format::index::Ref;
use crate::format::patch::PageEntry;
use crate::format::seal::Domain;
use crate::packer::Packer;
use crate::{BoxFuture, Control, Manifest, Repository, Result, blocking, to_usize};

/// Other images of the same disk, such as its snapshots and its backups in other repositories.
pub trait Donors: Send + Sync {
    /// Reads a range of at most one chunk from the image with this index. Returns `None` after the last image. The
    /// result is short or empty if the image ends earlier or cannot be read.
    fn read(&self, index: usize, range: Range<u64>) -> BoxFuture<'_, Option<Bytes>>;
}

impl Repository {
    /// Pads the bytes of a chunk, and returns them with their keyed hash.
    pub(crate) async fn identify_chunk(&self, data: Bytes) -> Result<([u8; 32], Bytes)> {
        let keys = self.keys.clone();
        let size = to_usize(self.geometry.chunk_size);
        blocking(move || {
            let data = if data.len() == size {
                data
            } else {
                let mut padded = Vec::from(data);
                padded.resize(size, 0);
                padded.into()
            };
            Ok((keys.hash(Domain::Chunk, &data), data))
        })
        .await
    }

    /// Returns the content of an entry for `range` of an image, although one of its objects is damaged.
    pub(crate) async fn find_identical(
        &self,
        entry: &PageEntry,
        range: Range<u64>,
        donors: Option<&dyn Donors>,
        control: &Control,
    ) -> Result<Option<Bytes>> {
        let patch = match &entry.patch {
            Some(patch) => {
                split_damage(self.load_chunk(patch.object, control).await)?.ok().map(|found| found.data)
            }
            None => None,
        };

        let mut index = 0;
        while let Some(donors) = donors
            && let Some(data) = donors.read(index, range.clone()).await
        {
            let (id, data) = self.identify_chunk(data).await?;
            if entry.describes(&self.keys, id, &data) {
                return Ok(Some(data));
            }
            // The image may differ from the entry only in blocks that the patch replaces.
            if let Some(patch) = &patch
                && let Ok(data) = split_damage(self.assemble(entry.clone(), vec![data, patch.clone()]).await)?
            {
                return Ok(Some(data));
            }
            index += 1;
        }

        // A later backup may have stored the same content whole, or in the other format. A patch begins with its hash.
        let id = if entry.patch.is_some() {
            patch.and_then(|patch| patch.first_chunk().copied())
        } else {
            Some(entry.chunk.id)
        };
        let others = id.into_iter().flat_map(|id| [Ref::packed(id), Ref { id, generation: 0 }]);
        for other in Vec::from_iter(others.filter(|other| *other != entry.chunk)) {
            if let Ok(found) = split_damage(self.load_chunk(other, control).await)? {
                return Ok(Some(found.data));
            }
        }
        Ok(None)
    }

    /// Stores again those chunks and patches of `backups` that are marked as damaged and that one of the `donors` has.
    /// That repairs every backup which shares them. Returns their number.
    ///
    /// The marks stay until a [verification](Repository::verify) has read the new copies.
    pub async fn heal(&self, backups: &[Manifest], donors: &dyn Donors, control: &Control) -> Result<u64> {
        let marked = self.storage.names(DAMAGED, "").await?;
        let mut healing = Healing {
            repository: self,
            donors,
            control,
            packer: Packer::new(self, control, None),
            damaged: marked.iter().filter_map(|name| Ref::parse(name)).collect(),
            visited: HashSet::new(),
            healed: 0,
        };
        let work = async {
            for backup in backups {
                healing.backup(backup).await?;
            }
            healing.packer.finish().await
        };
        control.run(Box::pin(work)).await?;
        Ok(healing.healed)
    }
}

struct Healing<'a> {
    repository: &'a Repository,
    donors: &'a dyn Donors,
    control: &'a Control,
    packer: Packer<'a>,
    /// The marked objects that have no new copy yet.
    damaged: HashSet<Ref>,
    /// The pages with their numbers, and the objects with their offsets, for which the donors have been asked.
    visited: HashSet<(Ref, u64)>,
    healed: u64,
}

impl Healing<'_> {
    async fn backup(&mut self, backup: &Manifest) -> Result<()> {
        let repository = self.repository;
        let geometry = repository.geometry;
        // Without its index, nothing shows which data is the right one.
        let Ok(root) = split_damage(repository.load_root(backup, self.control).await)? else { return Ok(()) };

        for (number, page) in (0..).zip(root) {
            if page.object.is_zero() || self.damaged.is_empty() || !self.visited.insert((page.object, number))
            {
                continue;
            }
            let Ok(entries) = split_damage(repository.load_page(page.object, self.control).await)? else {
                continue;
            };
            for (slot, entry) in (0..).zip(entries) {
                let offset = number * geometry.page_span() + slot * geometry.chunk_size;
                let range = offset..backup.size.min(offset + geometry.chunk_size);
                if !range.is_empty()
                    && self.is_damaged(&entry)
                    && self.visited.insert((entry.identity(), offset))
                {
                    self.entry(&entry, range).await?;
                }
            }
        }
        Ok(())
    }

    fn is_damaged(&self, entry: &PageEntry) -> bool {
        entry.objects().any(|object| self.damaged.contains(&object))
    }

    /// The chunk and the patch of an entry show different times, and so may come from different donors.
    async fn entry(&mut self, entry: &PageEntry, range: Range<u64>) -> Result<()> {
        let mut index = 0;
        while self.is_damaged(entry)
            && let Some(data) = self.donors.read(index, range.clone()).await
        {
            let (id, data) = self.repository.identify_chunk(data).await?;
            if let Some(patch) = &entry.patch
                && let Some(content) = patch.recreate(&self.repository.keys, id, &data)
            {
                self.store(patch.object, content).await?;
            }
            if id == entry.chunk.id {
                self.store(entry.chunk, data).await?;
            }
            index += 1;
        }
        Ok(())
    }

    async fn store(&mut self, object: Ref, content: Bytes) -> Result<()> {
        if !self.damaged.remove(&object) {
            return Ok(());
        }
        self.healed += 1;
        let sealed = self.repository.seal(&object.name(), content).await?;
        if object.is_packed() {
            return self.packer.add(self.packer.turn().await, vec![(object, sealed)], 0).await;
        }
        self.control.transfer(sealed.len()).await;
        self.repository.storage.put(&object.name(), sealed).await
    }
}
