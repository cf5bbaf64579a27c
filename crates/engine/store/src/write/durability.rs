//! Tracks which journal batches are durable although no flush has covered them.
//!
//! A *batch* is one write to the journal with its data. It is *sealed* when it is submitted, and *applied*
//! when it and all earlier ones have completed. A *session* is the process that writes a volume, and asks for
//! a flush when its guest does.
//!
//! There are two such cases. On a *write-through* drive, every completed write is durable. On other drives, a
//! batch that a session is waiting to have flushed can be written with FUA (force unit access), which saves
//! the flush. Recovery stops at the first missing batch, so FUA helps only if all earlier batches are durable
//! too.
//!
//! This knowledge only shortens the responses to sessions. Cleaning, checkpoints and the reuse of space still
//! wait for real flushes. A drive that was wrongly declared as protected can therefore lose its newest
//! writes, but its metadata stays consistent. See `docs/design/write-path.md#flushes`.

use crate::event::DeviceSettings;
use crate::journal::Journal;
use proto::{Span, Time};

/// FUA is used only while a flush or FUA write takes at most this long. On a slower drive the saving is
/// negligible, whereas later batches would wait for the slow one, and sessions would take the drive for
/// faulty.
const FUA_LATENCY_MAX: Span = Span::millis(2);

/// The drive's cache mode, and the batches that were written with FUA.
#[derive(Default)]
pub(crate) struct Durability {
    /// True while the kernel reports that the drive has no volatile cache.
    uncached: bool,
    settings: DeviceSettings,
    /// The newest batch that was submitted with FUA. Each earlier batch is flushed or also has FUA.
    last_fua: u64,
    fua_submitted_at: Time,
    /// The duration of the latest flush or FUA write.
    latency: Span,
}

impl Durability {
    pub fn set_volatile_cache(&mut self, volatile: bool) {
        self.uncached = !volatile;
    }

    pub fn has_volatile_cache(&self) -> bool {
        !self.uncached
    }

    pub fn configure(&mut self, settings: DeviceSettings) {
        self.settings = settings;
    }

    pub fn is_declared_protected(&self) -> bool {
        self.settings.power_loss_protected
    }

    /// Returns true if every completed write is durable.
    pub fn is_write_through(&self) -> bool {
        self.uncached || self.settings.power_loss_protected
    }

    /// Returns the newest applied batch that would survive a power loss.
    pub fn durable(&self, journal: &Journal) -> u64 {
        if self.is_write_through() { journal.applied() } else { self.synced(journal) }
    }

    /// Returns true if all applied batches are durable without a flush.
    pub fn covers_applied(&self, journal: &Journal) -> bool {
        self.is_write_through() || journal.applied() <= self.last_fua
    }

    /// Returns the newest batch up to which flushes and FUA have made the journal durable.
    pub fn synced(&self, journal: &Journal) -> u64 {
        // `last_fua` is set at submission, so that batch counts only once it has been applied.
        journal.flushed().max(journal.applied().min(self.last_fua))
    }

    /// Returns true if the drive needs FUA and performs it quickly.
    pub fn benefits_from_fua(&self) -> bool {
        self.settings.fua && !self.is_write_through() && self.latency <= FUA_LATENCY_MAX
    }

    /// Returns true if every sealed batch is durable, or will be when its write completes.
    pub fn covers_sealed(&self, journal: &Journal) -> bool {
        journal.flushed().max(self.last_fua) + 1 == journal.next_seq()
    }

    pub fn on_fua_submitted(&mut self, now: Time, seq: u64) {
        assert!(seq > self.last_fua, "batches that were reported as durable would no longer count as such");
        self.last_fua = seq;
        self.fua_submitted_at = now;
    }

    pub fn on_batch_written(&mut self, now: Time, seq: u64) {
        if seq == self.last_fua {
            self.latency = now.since(self.fua_submitted_at);
        }
    }

    pub fn on_flushed(&mut self, latency: Span) {
        self.latency = latency;
    }
}
