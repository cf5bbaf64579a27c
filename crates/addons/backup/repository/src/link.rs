//! Sizes the uploads to S3 by what the link has proven, and repeats the ones that fail in smaller parts.
//!
//! An interrupted upload stores nothing. If the link drops its connections every 30 s and a pack takes 60 s, no backup
//! ever advances. A pack therefore holds only a fraction of the bytes that have been stored since the last failure, which
//! bounds the share that is sent twice. A stable link soon gets full packs, however slow it is.
//!
//! A pack holds at least one chunk. If even those fail because many hosts share the link, the hosts take turns.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::format::pack::{NewPack, PackTag};
use crate::{Control, Error, Repository, Result, lock};

/// A pack is this many times smaller than the bytes that have been stored since the last failure.
const PROOF_FACTOR: u64 = 8;
/// The size of the first packs on a link that has never failed. The later ones have twice the bytes that were stored.
const FIRST_PACK_BYTES: u64 = 4 << 20;
/// An upload that fails sooner has wasted too little to be a reason for taking turns.
const WASTEFUL: Duration = Duration::from_secs(2);
/// The bytes after which a link that has not failed again needs no more turns.
const TURNS_END_BYTES: u64 = 32 << 20;
/// The pauses between the attempts at one transfer. They add up to 20 s, which covers the restart of a server.
pub(crate) const RETRY_PAUSES_MS: [u64; 8] = [100, 300, 600, 1000, 2000, 4000, 6000, 6000];

/// The record of one host's uploads to one repository. Clones share it.
#[derive(Clone, Default)]
pub struct Link(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    /// The bytes that have been stored since the last failure.
    proven_bytes: u64,
    has_failed: bool,
    has_wasted: bool,
    /// Half the size of the smallest request that a proxy has refused as too large.
    request_bytes_max: Option<u64>,
}

impl Link {
    fn note_success(&self, bytes: u64) {
        let mut record = lock(&self.0);
        record.proven_bytes += bytes;
        record.has_wasted &= record.proven_bytes < TURNS_END_BYTES;
    }

    pub(crate) fn note_failure(&self, error: &Error, bytes: u64, elapsed: Duration) {
        let mut record = lock(&self.0);
        record.proven_bytes = 0;
        record.has_failed = true;
        if error.is_too_large() {
            record.request_bytes_max = Some(record.request_bytes_max.unwrap_or(u64::MAX).min(bytes / 2));
        } else {
            record.has_wasted |= elapsed >= WASTEFUL;
        }
    }

    fn needs_turns(&self) -> bool {
        lock(&self.0).has_wasted
    }
}

impl Repository {
    /// The size in bytes at which the next pack is closed.
    pub(crate) fn pack_size(&self) -> u64 {
        let full = self.geometry.pack_size();
        if !self.storage.is_s3() {
            return full;
        }
        let record = lock(&self.link.0);
        let size = if record.has_failed {
            record.proven_bytes / PROOF_FACTOR
        } else {
            FIRST_PACK_BYTES.max(2 * record.proven_bytes)
        };
        size.min(record.request_bytes_max.unwrap_or(full)).clamp(self.geometry.chunk_size, full)
    }

    /// Whether an upload has failed, and the link has not proven since that it carries a full pack.
    pub(crate) fn is_link_weak(&self) -> bool {
        let has_failed = lock(&self.link.0).has_failed;
        has_failed && self.pack_size() < self.geometry.pack_size()
    }

    /// Stores the chunks of a pack, in several packs if the link fails, and returns the size of those. With
    /// `uses_reserve`, full storage gives up parts of its reserve.
    pub(crate) async fn put_pack(
        &self,
        pack: NewPack,
        tag: Option<PackTag>,
        uses_reserve: bool,
        control: &Control,
    ) -> Result<u64> {
        let mut queue = VecDeque::from([pack]);
        let mut pauses = RETRY_PAUSES_MS.iter();
        let mut stored = 0;
        while let Some(pack) = queue.pop_front() {
            if self.link.needs_turns() {
                control.wait_for_turn().await;
            }
            let rows = pack.rows();
            let (object, bytes) = self.seal_pack(pack, tag).await?;
            let size = bytes.len() as u64;

            let start = Instant::now();
            let Err(error) = self.put_pack_once(&object.name(), bytes.clone(), uses_reserve).await else {
                self.link.note_success(size);
                control.count_transfer(size);
                pauses = RETRY_PAUSES_MS.iter();
                stored += size;
                continue;
            };

            if !(self.storage.is_s3() && (error.is_outage() || error.is_too_large())) {
                return Err(error);
            }
            self.link.note_failure(&error, size, start.elapsed());
            // The failed request may still take effect, which only leaves a second copy for a prune to remove.
            let parts = NewPack::divide(&rows, &bytes, self.pack_size());
            let can_succeed = parts.len() > 1 || !error.is_too_large();
            match pauses.next() {
                Some(pause_ms) if can_succeed => sleep(Duration::from_millis(*pause_ms)).await,
                _ => return Err(error),
            }
            queue = parts.into_iter().chain(queue).collect();
        }
        Ok(stored)
    }

    async fn put_pack_once(&self, name: &str, bytes: Bytes, uses_reserve: bool) -> Result<()> {
        if uses_reserve && !self.storage.is_s3() {
            return self.put_from_reserve(name, bytes).await;
        }
        match self.storage.put_once(name, bytes.clone()).await {
            Err(error) if uses_reserve && error.is_full() => self.put_from_reserve(name, bytes).await,
            result => result,
        }
    }
}
