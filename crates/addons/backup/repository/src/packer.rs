//! Collects the new chunks of one backup in packs, and uploads these.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::time::Instant;

use crate::format::index::Ref;
use crate::format::pack::{NewPack, PackTag};
use crate::{Control, Error, Repository, Result};

/// The number of packs that are uploaded while the next one is filled. It bounds the memory of a backup.
const UPLOADS: u32 = 2;
/// A pack is sent at the speed of the network. To keep the flow even under a bandwidth limit, a pack is therefore
/// closed when its chunks have waited this long for the limit.
const BURST: Duration = Duration::from_secs(1);

/// The pack that is being filled.
#[derive(Default)]
pub(crate) struct Filling {
    pack: NewPack,
    waited: Duration,
    /// The bytes of the image that count as done once the pack is stored.
    image_bytes: u64,
    /// The short names of the chunks in this pack and the earlier ones.
    added: HashSet<u128>,
}

pub(crate) struct Packer<'a> {
    repository: &'a Repository,
    control: &'a Control,
    tag: Option<PackTag>,
    filling: Mutex<Filling>,
    uploads: Semaphore,
    uploaded: AtomicUsize,
}

impl<'a> Packer<'a> {
    pub fn new(repository: &'a Repository, control: &'a Control, tag: Option<PackTag>) -> Self {
        let uploads = Semaphore::new(UPLOADS as usize);
        Self { repository, control, tag, filling: Mutex::default(), uploads, uploaded: AtomicUsize::new(0) }
    }

    /// Waits for the right to add a chunk. Callers get it in the order in which they asked.
    pub async fn turn(&self) -> MutexGuard<'_, Filling> {
        self.filling.lock().await
    }

    /// Adds the sealed objects that hold `image_bytes` of the image, unless they were added before. They are durable only
    /// after [`Packer::finish`].
    pub async fn add(
        &self,
        mut turn: MutexGuard<'_, Filling>,
        objects: Vec<(Ref, Bytes)>,
        image_bytes: u64,
    ) -> Result<()> {
        let size_before = turn.pack.size();
        for (object, sealed) in objects {
            if turn.added.insert(object.short_name()) {
                let start = Instant::now();
                self.control.throttle(sealed.len()).await;
                turn.waited += start.elapsed();
                turn.pack.reserve(self.repository.geometry.pack_capacity());
                turn.pack.push(object, &sealed);
            }
        }

        if turn.pack.size() == size_before {
            self.control.update(|progress| progress.done += image_bytes);
            return Ok(());
        }
        turn.image_bytes += image_bytes;
        if turn.pack.size() >= self.repository.pack_size() || turn.waited >= BURST {
            self.upload(turn).await?;
        }
        Ok(())
    }

    /// Uploads the last pack, after all calls of [`Packer::add`] have succeeded. Returns the number of packs.
    pub async fn finish(&self) -> Result<usize> {
        let turn = self.turn().await;
        if turn.pack.size() > 0 {
            self.upload(turn).await?;
        }
        Ok(self.uploaded.load(Ordering::Relaxed))
    }

    async fn upload(&self, mut turn: MutexGuard<'_, Filling>) -> Result<()> {
        // A second upload would make each take twice as long, on a link that has not proven that it lasts.
        let is_unproven = self.repository.pack_size() < 2 * self.repository.geometry.chunk_size;
        let permits = self.uploads.acquire_many(if is_unproven { UPLOADS } else { 1 });
        let _upload = permits.await.map_err(|_| Error::Cancelled)?;
        let pack = std::mem::take(&mut turn.pack);
        let image_bytes = std::mem::take(&mut turn.image_bytes);
        turn.waited = Duration::ZERO;
        drop(turn);

        self.repository.put_pack(pack, self.tag, false, self.control).await?;
        self.control.update(|progress| progress.done += image_bytes);
        self.uploaded.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
