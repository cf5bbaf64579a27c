//! The shard's table of drives, through which every read, write, flush and discard of a store reaches its device.
//!
//! A shard is one event loop thread. Its state machine decides what to do with each drive, and refers to the drive by a
//! *handle* that this table assigns for one mount. A device can be divided into *slices*, each with a store of its own.
//! Every slice is a drive here, and this table adds the slice's offset to the store's offsets.
//!
//! A *claim* keeps this process from mounting a device twice. When a drive fails, its descriptor and claim are released
//! so that it can be added again without a restart. Its entry remains until then, for status reports.
//!
//! The claim outlasts the drive's last write in the kernel, which could otherwise land on top of the next mount. The
//! descriptor's lock does not suffice for that, because the device can return under another name.

use super::discard::DiscardThread;
use super::mailbox::Sender;
use crate::counters::{IoCounters, Kind};
use crate::device::Drive;
use crate::device::cache::{self, CacheWatch};
use crate::device::claims::Claim;
use crate::device::growth::{self, Addition, Slice};
use crate::device::slices::FailureRelay;
use crate::ring::tag::Tag;
use crate::ring::{Fd, Ring};
use crate::status::{DriveCounts, DriveStatus};
use crate::to_control::{GrowCallback, MountCallback, ToControl};
use crate::to_shard::ToShard;
use node::event::DriveParams;
use node::{DriveState, DriveView, Event};
use proto::{DriveId, MountId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use store::event::{DeviceSettings, Failure};
use store::layout::LayoutError;
use store::{IoId, IoOp, IoResult};

struct Entry {
    /// The descriptor, or `None` after the drive has failed.
    device: Option<Fd>,
    /// Shared by the slices of a device. It is `None` once the drive has failed and `changes_in_flight` is 0.
    claim: Option<Arc<Claim>>,
    /// The number of writes, flushes and discards that have not completed.
    changes_in_flight: usize,
    /// The byte offset of the slice on the device.
    offset: u64,
    /// Reports this drive's failure to the other slices of its device, and to the retries of the mount.
    failure_relay: Option<Arc<FailureRelay>>,
    /// The number of slices on the device.
    slices: u8,
    /// `None` if the drive gets no discards.
    discards: Option<DiscardThread>,
    /// Present while the store relies on the kernel's report that the drive has no volatile cache.
    cache_watch: Option<CacheWatch>,
    path: PathBuf,
    /// Drive id from the superblock.
    id: DriveId,
    /// Drive id as reported to operators, which is 0 until the mount has succeeded.
    drive: u64,
    size: u64,
    /// Receives the result of the mount.
    on_mounted: Option<MountCallback>,
    /// Receives the result of the growth that is in progress.
    on_grown: Option<GrowCallback>,
    counts: DriveCounts,
    completed: IoCounters,
    added: Time,
}

impl Entry {
    /// Releases the claim of a failed drive, unless the kernel may still change the device.
    fn release_if_drained(&mut self) {
        if self.device.is_none() && self.changes_in_flight == 0 {
            self.claim = None;
        }
    }

    /// Closes a failed drive. The operations that are in flight still complete.
    fn close(&mut self, ring: &mut Ring<Tag>) {
        self.discards = None;
        self.cache_watch = None;
        self.on_grown = None;
        if let Some(fd) = self.device.take() {
            ring.close(fd);
        }
        self.release_if_drained();
    }

    /// Returns whether a mount has succeeded, even if the drive has failed since.
    fn was_mounted(&self) -> bool {
        self.drive != 0
    }
}

/// The drives of a shard, by handle.
#[derive(Default)]
pub struct Drives {
    all: BTreeMap<u32, Entry>,
    next: u32,
    /// Drives that have failed and have not been mounted since.
    failed: BTreeSet<DriveId>,
    settings: DeviceSettings,
    /// The paths of the devices that the operator has declared as protected against power loss.
    protected: Vec<PathBuf>,
}

impl Drives {
    /// Sets the I/O timeout and the discard policy of the drives that are added from now on.
    pub fn configure(&mut self, settings: DeviceSettings) {
        self.settings = settings;
    }

    /// Sets the devices whose caches survive a power loss, for the drives that are added from now on.
    pub fn declare_protected(&mut self, paths: Vec<PathBuf>) {
        self.protected = paths;
    }

    /// Adds an open device and returns its description for the state machine. It replaces the entry of a failed
    /// drive with the same id, or of a failed mount at the same path.
    /// `shard` receives the results of the drive's discards.
    pub fn add(
        &mut self,
        ring: &mut Ring<Tag>,
        now: Time,
        shard: Sender<ToShard>,
        drive: Drive,
        mount_id: MountId,
        on_mounted: MountCallback,
    ) -> DriveParams {
        self.remove_replaced_by(&drive);
        let handle = self.next;
        self.next += 1;

        // A device that fails one slice's write may have lost the cached writes of all slices, so they stop together.
        if let Some(failure_relay) = &drive.failure_relay {
            let shard = shard.clone();
            failure_relay.subscribe(move |failure| shard.send(ToShard::SliceFailed { handle, failure }));
        }

        // Holes in a preallocated file would give up the guarantee that its writes find space.
        let discard = if drive.preallocated { None } else { self.settings.discard };
        let discards = if discard.is_some() { start_discards(&drive, handle, shard) } else { None };

        // The store may rely on the absence of a volatile cache only while a watch would notice that one is enabled.
        let cache_watch = if drive.volatile_cache { None } else { start_cache_watch(&drive) };
        let power_loss_protected = cache::is_listed(&drive, &self.protected);
        if power_loss_protected {
            tracing::info!(path = %drive.path.display(), "drive is declared as protected against power loss");
        }

        // With direct I/O, FUSE leaves it to each file system whether a synchronous write is durable.
        let fua = !drive.submission_blocks;
        let params = DriveParams {
            handle,
            size: drive.reach,
            volatile_cache: cache_watch.is_none(),
            path: drive.path.display().to_string(),
            mount_id,
            // The state directory may not have the record of a very recent failure yet.
            previously_failed: drive.failed || self.failed.contains(&drive.id),
            disk_sequence: drive.disk,
            slices: drive.slices,
            settings: DeviceSettings { discard, fua, power_loss_protected, ..self.settings },
        };

        let fd = ring.add(drive.fd);
        if drive.submission_blocks {
            ring.offload(fd);
        }

        let entry = Entry {
            device: Some(fd),
            claim: drive.claim,
            changes_in_flight: 0,
            offset: drive.offset,
            failure_relay: drive.failure_relay,
            slices: drive.slices,
            discards,
            cache_watch,
            path: drive.path,
            id: drive.id,
            drive: 0,
            size: drive.size,
            on_mounted: Some(on_mounted),
            on_grown: None,
            counts: DriveCounts::default(),
            completed: IoCounters::default(),
            added: now,
        };
        self.all.insert(handle, entry);
        params
    }

    /// Removes the entries of earlier mounts of `drive` that have failed.
    fn remove_replaced_by(&mut self, drive: &Drive) {
        self.all.retain(|_, entry| {
            // An entry that still has its claim must stay, or the device could be mounted under its last writes.
            let is_in_use = entry.device.is_some() || entry.claim.is_some();
            let is_replaced = entry.id == drive.id || (!entry.was_mounted() && entry.path == drive.path);
            is_in_use || !is_replaced
        });
    }

    /// Submits an operation. If the drive is closed, returns the failure event for the state machine instead.
    /// It also returns an event when it finds that the drive's cache has been enabled.
    pub fn io(&mut self, ring: &mut Ring<Tag>, now: Time, handle: u32, io: IoId, op: IoOp) -> Option<Event> {
        let tag = |kind, bytes| Tag::Drive { handle, io, kind, bytes, since: now };
        let fail = |errno| Some(Event::Io { handle, io, result: IoResult::Failed(errno) });
        let Some(entry) = self.all.get_mut(&handle) else { return fail(libc::EBADF) };
        let Some(fd) = entry.device else { return fail(libc::EBADF) };
        let is_change = !matches!(op, IoOp::Read { .. });

        let counts = &mut entry.counts;
        match op {
            IoOp::Read { offset, blocks } => {
                counts.reads += 1;
                let bytes = u64::from(blocks) * proto::limits::BLOCK as u64;
                counts.bytes_read += bytes;
                ring.read(fd, entry.offset + offset, blocks as usize, tag(Kind::Read, bytes));
            }
            IoOp::Write { offset, pieces, fua } => {
                counts.writes += 1;
                let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
                counts.bytes_written += bytes;
                let device_offset = entry.offset + offset;
                if fua {
                    ring.write_durably(fd, device_offset, pieces, tag(Kind::Write, bytes));
                } else {
                    ring.write(fd, device_offset, pieces, tag(Kind::Write, bytes));
                }
            }
            IoOp::Discard { offset, blocks } => match &entry.discards {
                // The thread adds the slice's offset itself.
                Some(thread) => thread.submit(io, offset, blocks),
                None => return fail(libc::EOPNOTSUPP),
            },
            IoOp::Flush => {
                counts.flushes += 1;
                ring.flush(fd, tag(Kind::Flush, 0));
            }
        }
        if is_change {
            entry.changes_in_flight += 1;
        }

        // From now on, a completed write may sit in the drive's cache. The store must learn that once.
        if entry.cache_watch.as_ref().is_some_and(CacheWatch::is_enabled) {
            entry.cache_watch = None;
            tracing::warn!(path = %entry.path.display(), "the drive's volatile write cache has been enabled");
            return Some(Event::CacheEnabled { handle });
        }
        None
    }

    /// Counts a completed operation. `bytes` is `None` if it has failed.
    pub fn record(&mut self, handle: u32, kind: Kind, latency: Span, bytes: Option<u64>) {
        if let Some(entry) = self.all.get_mut(&handle) {
            entry.completed.record(kind, latency, bytes);
        }
        if kind != Kind::Read {
            self.change_ended(handle);
        }
    }

    /// Notes that a write, a flush or a discard has completed or failed.
    pub fn change_ended(&mut self, handle: u32) {
        if let Some(entry) = self.all.get_mut(&handle) {
            entry.changes_in_flight -= 1;
            entry.release_if_drained();
        }
    }

    /// Handles a successful mount. Returns the message that updates the state directory.
    pub fn mounted(&mut self, handle: u32, drive: DriveId) -> Option<ToControl> {
        let entry = self.all.get_mut(&handle)?;
        entry.drive = drive.0;
        self.failed.remove(&drive);
        tracing::info!(%drive, path = %entry.path.display(), size_bytes = entry.size, "drive mounted");
        if let Some(callback) = entry.on_mounted.take() {
            callback(Ok(drive));
        }
        Some(ToControl::Mounted { drive })
    }

    /// Returns the event that adds `addition` to a drive. Drops `on_grown` instead if the drive has failed or is growing.
    pub fn grow(&mut self, handle: u32, addition: Addition, on_grown: GrowCallback) -> Option<Event> {
        let entry = self.all.get_mut(&handle)?;
        if entry.device.is_none() || entry.on_grown.is_some() {
            return None;
        }

        entry.on_grown = Some(on_grown);
        Some(Event::GrowDrive { handle, offset: addition.offset, length: addition.length })
    }

    /// Passes on the result of a growth.
    pub fn grown(&mut self, handle: u32, result: Result<u64, LayoutError>) {
        if let Some(callback) = self.all.get_mut(&handle).and_then(|entry| entry.on_grown.take()) {
            callback(result);
        }
    }

    /// Handles a drive failure by closing the drive. Returns the message that updates the state directory, if
    /// any.
    ///
    /// An I/O error is recorded even during the mount, because the device may have lost unflushed writes of
    /// an earlier process along with its cache.
    pub fn failed(&mut self, ring: &mut Ring<Tag>, handle: u32, failure: Failure) -> Option<ToControl> {
        let entry = self.all.get_mut(&handle)?;
        let path = entry.path.clone();
        let drive = entry.id;
        let removed = failure == Failure::Removed;
        let io_error = failure.is_device_fault();

        if removed {
            tracing::warn!(%drive, path = %path.display(), "drive was removed from the cluster; releasing it");
        } else {
            tracing::error!(path = %path.display(), error = %failure, "drive failed");
        }

        // The report precedes the release of the claim, so that it cannot arrive during the device's next mount.
        if let Some(failure_relay) = &entry.failure_relay {
            failure_relay.report(&failure);
        }
        entry.close(ring);
        if let Some(callback) = entry.on_mounted.take() {
            callback(Err(failure));
        }

        if removed {
            self.all.remove(&handle);
            self.failed.remove(&drive);
            return Some(ToControl::Removed { drive });
        }

        // A mount that failed without a fault of the device gives no reason to assume that its cache was lost.
        if !entry.was_mounted() && !io_error {
            return None;
        }
        self.failed.insert(drive);
        Some(ToControl::Failed { drive })
    }

    /// Drops the entry of a drive that failed to mount and was then removed from the cluster.
    pub fn forget(&mut self, drive: DriveId) {
        self.all.retain(|_, entry| entry.device.is_some() || !entry.id.belongs_to(drive));
        self.failed.retain(|id| !id.belongs_to(drive));
    }

    /// Returns the failed drives, so that shutdown can record those that the control thread has not recorded
    /// yet.
    pub fn all_failed(&self) -> impl Iterator<Item = DriveId> + '_ {
        self.failed.iter().copied()
    }

    /// Combines the table with `views`, the state machine's descriptions of the drives.
    #[must_use]
    pub fn status(&self, views: Vec<DriveView>) -> Vec<DriveStatus> {
        let mut views: BTreeMap<u32, DriveView> = views.into_iter().map(|v| (v.handle, v)).collect();
        let describe = |(handle, entry): (&u32, &Entry)| {
            let view = views.remove(handle);
            let layout = view.as_ref().and_then(|v| v.layout.clone());
            DriveStatus {
                drive: entry.drive,
                superblock_id: entry.id,
                path: entry.path.display().to_string(),
                capacity: layout.as_ref().map_or(entry.size, growth::occupied),
                slice: layout.map(|layout| Slice {
                    id: entry.id,
                    handle: *handle,
                    count: entry.slices,
                    offset: entry.offset,
                    layout,
                }),
                since: view.as_ref().map(|v| v.since),
                settled: view.as_ref().is_some_and(|v| v.mount_resolved),
                journal: view.as_ref().map(|v| v.journal).unwrap_or_default(),
                corruption: view.as_ref().map(|v| v.corruption).unwrap_or_default(),
                map: view.as_ref().map(|v| v.map).unwrap_or_default(),
                state: view.map_or(DriveState::Mounting, |v| v.state),
                counts: entry.counts,
                completed: entry.completed,
                added: entry.added,
            }
        };
        self.all.iter().map(describe).collect()
    }
}

fn start_discards(drive: &Drive, handle: u32, shard: Sender<ToShard>) -> Option<DiscardThread> {
    DiscardThread::start(drive, handle, shard)
        .inspect_err(|error| tracing::warn!(%error, "cannot start a thread for discards"))
        .ok()
}

fn start_cache_watch(drive: &Drive) -> Option<CacheWatch> {
    CacheWatch::start(drive)
        .inspect_err(|error| tracing::warn!(%error, "cannot watch the drive's cache mode"))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::claims::Claims;
    use crate::device::{self, Access};
    use crate::mailbox::Mailbox;

    #[test]
    fn failed_drive_stays_claimed_while_the_kernel_can_change_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        device::create_file(&path, 1 << 20, false).unwrap();
        let claims = Claims::default();
        let mut drive = device::open(&path, Access::ReadWrite, device::LOCK_WAIT).unwrap();
        drive.claim = Some(Arc::new(claims.claim(&path).unwrap()));
        let (mailbox, _wake) = Mailbox::new().unwrap();
        let mut ring = Ring::new().unwrap();
        let mut drives = Drives::default();
        let handle =
            drives.add(&mut ring, Time::ZERO, mailbox.sender(), drive, MountId(1), Box::new(|_| {})).handle;

        drives.io(&mut ring, Time::ZERO, handle, IoId(1), IoOp::Flush);
        drives.failed(&mut ring, handle, Failure::Hung { seconds: 60 });
        assert!(claims.claim(&path).is_err());
        drives.record(handle, Kind::Flush, Span(0), None);
        assert!(claims.claim(&path).is_ok());
    }
}
