//! The shard's table of drives: descriptors, claims and I/O counters.
//!
//! The state machine tracks the state of each drive and refers to it by a handle that this table assigns.
//! When a drive fails, its descriptor and claim are released so that it can be added again without a restart.
//! Its entry remains until then, for status reports.

use crate::control::{DriveStatus, MountCallback, ToControl};
use crate::device::Drive;
use crate::device::claims::Claim;
use crate::ring::{Fd, Ring};
use crate::shard::Tag;
use node::{DriveState, DriveView, Event};
use proto::DriveId;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use store::event::Failure;
use store::{IoId, IoOp, IoResult};

/// I/O counters of one drive since it was mounted.
#[derive(Clone, Copy, Default, Debug)]
pub struct DriveCounts {
    /// Read operations submitted.
    pub reads: u64,
    /// Write operations submitted.
    pub writes: u64,
    /// Flushes submitted.
    pub flushes: u64,
    /// Total size of the reads.
    pub bytes_read: u64,
    /// Total size of the writes.
    pub bytes_written: u64,
}

struct Entry {
    /// The descriptor and the claim, or `None` after the drive has failed.
    device: Option<(Fd, Option<Claim>)>,
    path: PathBuf,
    /// Drive id from the superblock.
    id: DriveId,
    /// Drive id as reported to operators, which is 0 until the mount has succeeded.
    drive: u64,
    size: u64,
    /// Receives the result of the mount.
    on_mounted: Option<MountCallback>,
    counts: DriveCounts,
}

/// The drives of a shard, by handle.
#[derive(Default)]
pub struct Drives {
    all: BTreeMap<u32, Entry>,
    next: u32,
    /// Drives that have failed and have not been mounted since.
    failed: BTreeSet<DriveId>,
}

impl Drives {
    /// Adds an open device and returns its handle. It replaces the entry of a failed drive with the same
    /// path.
    pub fn add(&mut self, ring: &mut Ring<Tag>, drive: Drive, on_mounted: MountCallback) -> u32 {
        self.all.retain(|_, entry| entry.device.is_some() || entry.path != drive.path);
        let handle = self.next;
        self.next += 1;
        let entry = Entry {
            device: Some((ring.add(drive.fd), drive.claim)),
            path: drive.path,
            id: drive.id,
            drive: 0,
            size: drive.size,
            on_mounted: Some(on_mounted),
            counts: DriveCounts::default(),
        };
        self.all.insert(handle, entry);
        handle
    }

    /// Submits an operation. If the drive is closed, returns the failure event for the state machine instead.
    pub fn io(&mut self, ring: &mut Ring<Tag>, handle: u32, io: IoId, op: IoOp) -> Option<Event> {
        let tag = Tag::Drive { handle, io };
        let Some((entry, fd)) = self.all.get_mut(&handle).and_then(|entry| {
            let fd = entry.device.as_ref()?.0;
            Some((entry, fd))
        }) else {
            return Some(Event::Io { handle, io, result: IoResult::Failed(libc::EBADF) });
        };
        let counts = &mut entry.counts;
        match op {
            IoOp::Read { offset, blocks } => {
                counts.reads += 1;
                counts.bytes_read += u64::from(blocks) * proto::limits::BLOCK as u64;
                ring.read(fd, offset, blocks as usize, tag);
            }
            IoOp::Write { offset, pieces } => {
                counts.writes += 1;
                counts.bytes_written += pieces.iter().map(|p| p.len() as u64).sum::<u64>();
                ring.write(fd, offset, pieces, tag);
            }
            IoOp::Flush => {
                counts.flushes += 1;
                ring.flush(fd, tag);
            }
        }
        None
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
        Some(ToControl::Mounted { drive, path: entry.path.clone() })
    }

    /// Handles a drive failure by closing the drive. Returns the message that updates the state directory, if
    /// any.
    ///
    /// An I/O error is recorded even during the mount, because the device may have lost unflushed writes of
    /// an earlier process along with its cache.
    pub fn failed(&mut self, ring: &mut Ring<Tag>, handle: u32, failure: Failure) -> Option<ToControl> {
        let entry = self.all.get_mut(&handle)?;
        let (path, drive) = (entry.path.clone(), entry.id);
        let removed = failure == Failure::Removed;
        let io_error = matches!(failure, Failure::Io { .. } | Failure::Flush { .. });
        if removed {
            tracing::warn!(%drive, path = %path.display(), "drive was removed from the cluster; releasing it");
        } else {
            tracing::error!(path = %path.display(), error = %failure, "drive failed");
        }
        if let Some((fd, claim)) = entry.device.take() {
            ring.close(fd);
            drop(claim);
        }
        if let Some(callback) = entry.on_mounted.take() {
            callback(Err(failure));
        }
        if removed {
            self.all.remove(&handle);
            self.failed.remove(&drive);
            return Some(ToControl::Removed { drive, path });
        }
        if entry.drive == 0 && !io_error {
            return None;
        }
        self.failed.insert(drive);
        Some(ToControl::Failed { drive })
    }

    /// Returns the failed drives, so that shutdown can record those that the control thread has not recorded
    /// yet.
    pub fn all_failed(&self) -> impl Iterator<Item = DriveId> + '_ {
        self.failed.iter().copied()
    }

    /// Combines the table with the state machine's `views` of the drives.
    #[must_use]
    pub fn status(&self, views: Vec<DriveView>) -> Vec<DriveStatus> {
        let mut views: BTreeMap<u32, DriveView> = views.into_iter().map(|v| (v.handle, v)).collect();
        let describe = |(handle, entry): (&u32, &Entry)| {
            let view = views.remove(handle);
            DriveStatus {
                drive: entry.drive,
                path: entry.path.display().to_string(),
                capacity: entry.size,
                since: view.as_ref().map(|v| v.since),
                settled: view.as_ref().is_some_and(|v| v.mount_resolved),
                journal: view.as_ref().map(|v| v.journal).unwrap_or_default(),
                corruption: view.as_ref().map(|v| v.corruption).unwrap_or_default(),
                state: view.map_or(DriveState::Mounting, |v| v.state),
                counts: entry.counts,
            }
        };
        self.all.iter().map(describe).collect()
    }
}
