//! Collects the new chunks of one backup in packs, and uploads these.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::time::Instant;

use crate::format::index::Ref;
use crate::format::pack::NewPack;
use crate::{Control, Error, Repository, Result, to_usize};

/// The number of packs that are uploaded while the next one is filled. It bounds the memory of a backup.
const UPLOADS: usize = 2;
/// A pack is sent at the speed of the network. To keep the flow even under a bandwidth limit, a pack is therefore
/// closed when its chunks have waited this long for the limit.
const BURST: Duration = Duration::from_secs(1);

/// The pack that is being filled.
#[derive(Default)]
pub(crate) struct Filling {
    pack: NewPack,
    waited: Duration,
    /// The short names of the chunks in this pack and the earlier ones.
    added: HashSet<u128>,
}

pub(crate) struct Packer<'a> {
    repository: &'a Repository,
    control: &'a Control,
    filling: Mutex<Filling>,
    uploads: Semaphore,
    uploaded: AtomicUsize,
}

impl<'a> Packer<'a> {
    pub fn new(repository: &'a Repository, control: &'a Control) -> Self {
        let uploads = Semaphore::new(UPLOADS);
        Self { repository, control, filling: Mutex::default(), uploads, uploaded: AtomicUsize::new(0) }
    }

    /// Waits for the right to add a chunk. Callers get it in the order in which they asked.
    pub async fn turn(&self) -> MutexGuard<'_, Filling> {
        self.filling.lock().await
    }

    /// Adds the sealed objects of one entry of a page, unless they were added before. They are durable only after
    /// [`Packer::finish`].
    pub async fn add(&self, mut turn: MutexGuard<'_, Filling>, objects: Vec<(Ref, Bytes)>) -> Result<()> {
        let geometry = self.repository.geometry;
        for (object, sealed) in objects {
            if turn.added.insert(object.short_name()) {
                let start = Instant::now();
                self.control.transfer(sealed.len()).await;
                turn.waited += start.elapsed();
                turn.pack.reserve(geometry.pack_capacity());
                turn.pack.push(object, &sealed);
            }
        }
        if turn.pack.size() >= geometry.pack_size() || turn.waited >= BURST {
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
        let _upload = self.uploads.acquire().await.map_err(|_| Error::Cancelled)?;
        let pack = std::mem::take(&mut turn.pack);
        turn.waited = Duration::ZERO;
        drop(turn);
        let counted = to_usize(pack.size());
        let (object, bytes) = self.repository.seal_pack(pack).await?;
        let table = bytes.len() - counted;
        self.repository.storage.put(&object.name(), bytes).await?;
        self.control.transfer(table).await;
        self.uploaded.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
