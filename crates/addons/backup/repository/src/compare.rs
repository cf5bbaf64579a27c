//! Comparing an image with a backup. Only the index is downloaded, because its hashes determine the content.

use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::backup::is_zero;
use crate::error::split_damage;
use crate::format::index::{Ref, page_at};
use crate::format::patch::PageEntry;
use crate::format::seal::Domain;
use crate::{CONCURRENCY, Control, Error, Manifest, Repository, Result, Source, blocking, to_usize};

impl Repository {
    /// Returns the offset of the first chunk in which `image` differs from a backup, or `None` if they are equal. The
    /// image must be at least as large. The chunks that the backup shares with `base` are not compared.
    ///
    /// # Errors
    ///
    /// [`Error::DamagedBackup`] and [`Error::Source`], among others.
    pub async fn compare(
        &self,
        backup: &Manifest,
        base: Option<&Manifest>,
        image: &dyn Source,
        control: &Control,
    ) -> Result<Option<u64>> {
        let work = Box::pin(async {
            control.start(backup.size);
            let root = self.load_root(backup, control).await?;
            let base = match base {
                Some(base) => split_damage(self.load_root(base, control).await)?.ok(),
                None => None,
            };
            for number in 0..self.geometry.pages(backup.size) {
                let start = number * self.geometry.page_span();
                let range = start..backup.size.min(start + self.geometry.page_span());
                let old = base.as_ref().map(|base| page_at(base, number).object);
                if let Some(offset) =
                    self.compare_page(range, page_at(&root, number).object, old, image, control).await?
                {
                    return Ok(Some(offset));
                }
            }
            Ok(None)
        });
        self.attribute(&backup.id, control.run(work).await).await
    }

    async fn compare_page(
        &self,
        range: Range<u64>,
        page: Ref,
        old: Option<Ref>,
        image: &dyn Source,
        control: &Control,
    ) -> Result<Option<u64>> {
        let old = match old {
            Some(old) if old.id == page.id => return Ok(None),
            Some(old) => split_damage(self.load_page(old, control).await)?.ok(),
            None => None,
        };
        let size = self.geometry.chunk_size;
        let unreadable = |offset, error: std::io::Error| Error::Source {
            offset,
            kind: error.kind(),
            reason: error.to_string(),
        };
        let chunks = self.load_page(page, control).await?;
        let mut has_data = Vec::from_iter(chunks.iter().map(|chunk| !chunk.is_zero()));
        for part in image.allocated(range.clone()).await.map_err(|error| unreadable(range.start, error))? {
            let [start, end] =
                [part.start, part.end].map(|offset| offset.clamp(range.start, range.end) - range.start);
            has_data[to_usize(start / size)..to_usize(end.div_ceil(size))].fill(true);
        }
        let is_suspect = |slot: &usize| {
            has_data[*slot]
                && old.as_ref().is_none_or(|old| old[*slot].identity().id != chunks[*slot].identity().id)
        };
        let slots = (0..to_usize((range.end - range.start).div_ceil(size))).filter(is_suspect);
        let suspects =
            Vec::from_iter(slots.map(|slot| (range.start + slot as u64 * size, chunks[slot].clone())));
        let check = |(offset, chunk): (u64, PageEntry)| async move {
            let data = image.read(offset, to_usize(size.min(range.end - offset))).await;
            let mut data = Vec::from(data.map_err(|error| unreadable(offset, error))?);
            data.extend_from_slice(&vec![0; to_usize(size).saturating_sub(data.len())]);
            let keys = self.keys.clone();
            let is_equal = move || {
                Ok(if chunk.is_zero() {
                    is_zero(&data)
                } else {
                    chunk.describes(&keys, keys.hash(Domain::Chunk, &data), &data)
                })
            };
            blocking(is_equal).await.map(|is_equal| (offset, is_equal))
        };
        let mut results = stream::iter(suspects).map(check).buffered(CONCURRENCY);
        while let Some((offset, is_equal)) = results.try_next().await? {
            if !is_equal {
                return Ok(Some(offset));
            }
            control.update(|progress| progress.done = offset);
        }
        Ok(None)
    }
}
