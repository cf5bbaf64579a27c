//! Executes a drive's discards on a thread of their own.
//!
//! A drive's store discards ranges that it has freed, and the shard's table of drives passes each request here. This
//! module checks nothing: it erases the range that it is given, and posts the result to the shard's mailbox.
//!
//! io_uring supports discards on block devices only since Linux 6.12, and the system calls block. The thread's
//! descriptor shares the drive's lock, so no other mount can start while a discard is still running.

use super::mailbox::Sender;
use crate::device::Drive;
use crate::sys;
use crate::to_shard::ToShard;
use proto::limits::BLOCK;
use std::fs::File;
use std::io;
use std::sync::mpsc;
use store::{IoId, IoResult};

/// The handle of a drive's discard thread. After it is dropped, the thread finishes its queue and exits.
pub struct DiscardThread(mpsc::Sender<Request>);

/// A range to discard.
struct Request {
    io: IoId,
    /// In bytes from the start of the slice, which is the part of the device that the store uses.
    offset: u64,
    blocks: u32,
}

impl DiscardThread {
    /// Starts the thread for the drive with this `handle`. It sends each result to `shard`.
    pub fn start(drive: &Drive, handle: u32, shard: Sender<ToShard>) -> io::Result<DiscardThread> {
        let file = File::from(drive.fd.try_clone()?);
        let slice_start = drive.offset;
        let discard = if drive.is_device { sys::discard } else { sys::punch_hole };

        let (requests, queue) = mpsc::channel();
        std::thread::Builder::new().name("discard".into()).spawn(move || {
            for Request { io, offset, blocks } in queue {
                // Without `slice_start`, the discard would erase data of the device's first slice.
                let device_offset = slice_start + offset;
                let result = match discard(&file, device_offset, u64::from(blocks) * BLOCK as u64) {
                    Ok(()) => IoResult::Discarded,
                    Err(error) => IoResult::Failed(error.raw_os_error().unwrap_or(libc::EIO)),
                };
                shard.send(ToShard::Discarded { handle, io, result });
            }
        })?;
        Ok(DiscardThread(requests))
    }

    /// Queues a discard of `blocks` blocks at byte `offset` of the slice.
    pub fn submit(&self, io: IoId, offset: u64, blocks: u32) {
        self.0.send(Request { io, offset, blocks }).expect("the thread runs until this sender is dropped");
    }
}
