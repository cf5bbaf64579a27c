//! Serves the requests of one ublk device. The constants are from `linux/ublk_cmd.h`.
//!
//! ublk is the kernel's interface for block devices that a process implements. The device's *mapping* keeps the volume
//! open as an *export*. The event loop calls `start_request` when a command completes, and `complete` with the volume's
//! result.
//!
//! The device has one queue with a fixed number of *tags*. For each tag, a command waits in the ring until the kernel
//! has a request. The next command commits the result and waits again. Data is copied by reading and writing the
//! character device (`UBLK_F_USER_COPY`), so the kernel never holds a pointer into this process.
//!
//! A request that is not committed when blockd exits is issued again to the next process.

use crate::export::front_end::Context;
use crate::export::requester::Requester;
use crate::ring::tag::Tag;
use crate::ring::{Errno, Fd, Ring, UblkCommand};
use proto::ExportId;
use proto::limits::{REQUEST_MAX, SECTOR};
use replication::{GuestError, GuestOp, GuestReply, ReadPiece};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory};

/// The size of `struct ublksrv_io_desc`: 32 bits of operation and flags, a 32-bit sector count, a 64-bit start sector,
/// and an address that is not used here.
const DESCRIPTOR_BYTES: usize = 24;
const OP_READ: u32 = 0;
const OP_WRITE: u32 = 1;
const OP_FLUSH: u32 = 2;
const OP_DISCARD: u32 = 3;
const OP_WRITE_ZEROES: u32 = 5;
const OP_MASK: u32 = 0xff;
const FLAG_FUA: u32 = 1 << 13;
const FLAG_NO_UNMAP: u32 = 1 << 15;
/// The result of a command when the device stops (`UBLK_IO_RES_ABORT`).
const ABORTED: Errno = libc::ENODEV;

/// Returns the position in the character device at which a request's data is copied.
fn data_position(tag: u16) -> u64 {
    const BUFFER_OFFSET: u64 = 0x8000_0000;
    const TAG_SHIFT: u32 = 25;
    BUFFER_OFFSET + (u64::from(tag) << TAG_SHIFT)
}

pub(super) struct Ublk {
    mapping: u64,
    index: u32,
    /// `None` once the mapping is closed.
    export: Option<ExportId>,
    device: File,
    /// The ring's duplicate of `device`.
    fd: Fd,
    /// The kernel's read-only array of request descriptors, by tag.
    descriptors: MmapRegion,
    /// For each tag whose request is in the state machine, the result that reports success.
    in_flight: Vec<Option<i32>>,
    /// The number of tags that the kernel has not aborted.
    live_tags: u16,
}

impl Ublk {
    /// Opens `/dev/ublkcINDEX` and queues a fetch for each of the `depth` tags.
    pub fn open(
        ring: &mut Ring<Tag>,
        mapping: u64,
        export: ExportId,
        index: u32,
        depth: u16,
    ) -> io::Result<Ublk> {
        let device = File::options().read(true).write(true).open(format!("/dev/ublkc{index}"))?;
        let file = FileOffset::new(device.try_clone()?, 0);
        let len = usize::from(depth) * DESCRIPTOR_BYTES;
        let descriptors =
            MmapRegion::build(Some(file), len, libc::PROT_READ, libc::MAP_SHARED | libc::MAP_POPULATE);
        let descriptors = descriptors.map_err(io::Error::other)?;

        let fd = ring.add(device.try_clone()?.into());
        for tag in 0..depth {
            ring.ublk(fd, UblkCommand { tag, commit: None }, Tag::Ublk { mapping, tag });
        }
        let in_flight = vec![None; depth.into()];
        Ok(Ublk {
            mapping,
            index,
            export: Some(export),
            device,
            fd,
            descriptors,
            in_flight,
            live_tags: depth,
        })
    }

    pub fn serves(&self, export: ExportId, index: u32) -> bool {
        self.export == Some(export) && self.index == index
    }

    /// Submits the request that the kernel has placed in the descriptor of `tag`.
    pub fn start_request(&mut self, cx: &mut Context, tag: u16) {
        let Some(export) = self.export else { return self.commit(cx.ring, tag, -libc::EIO) };
        // During a shutdown, the request stays uncommitted, so that the kernel issues it to the next process.
        if cx.hub.draining {
            return;
        }

        match self.decode(tag) {
            Ok(op) => {
                let transferred =
                    if let GuestOp::Read { len, .. } | GuestOp::Write { len, .. } = op { len } else { 0 };
                self.in_flight[usize::from(tag)] = Some(transferred.cast_signed());
                cx.hub.submit(export, Requester::Ublk { mapping: self.mapping, tag }, op);
            }
            Err(errno) => self.commit(cx.ring, tag, -errno),
        }
    }

    /// Reads the descriptor of `tag`, and the data if it is a write.
    fn decode(&self, tag: u16) -> Result<GuestOp, Errno> {
        let all = self.descriptors.as_volatile_slice();
        let at = usize::from(tag) * DESCRIPTOR_BYTES;
        let [flags, sectors]: [u32; 2] = all.read_obj(at).map_err(|_| libc::EIO)?;
        let start: u64 = all.read_obj(at + 8).map_err(|_| libc::EIO)?;

        let offset = start.wrapping_mul(SECTOR as u64);
        let len = u64::from(sectors) * SECTOR as u64;
        let data_len = u32::try_from(len).ok().filter(|len| *len <= REQUEST_MAX);
        let fua = flags & FLAG_FUA != 0;
        Ok(match (flags & OP_MASK, data_len) {
            (OP_READ, Some(len)) => GuestOp::Read { offset, len },
            (OP_WRITE, Some(len)) => {
                let copy = |bytes: &mut [u8]| self.device.read_exact_at(bytes, data_position(tag));
                GuestOp::Write {
                    offset,
                    len,
                    data: crate::virtio::write_data(offset, len, copy).map_err(|_| libc::EIO)?,
                    fua,
                }
            }
            (OP_FLUSH, _) => GuestOp::Flush,
            (OP_DISCARD, _) => GuestOp::Discard { offset, len, fua },
            (OP_WRITE_ZEROES, _) => {
                GuestOp::WriteZeroes { offset, len, fua, no_hole: flags & FLAG_NO_UNMAP != 0 }
            }
            _ => return Err(libc::EOPNOTSUPP),
        })
    }

    /// Copies the data of a read to the kernel, and commits the result.
    pub fn complete(
        &mut self,
        ring: &mut Ring<Tag>,
        export: ExportId,
        tag: u16,
        result: Result<GuestReply, GuestError>,
    ) {
        // The requests of a closed mapping have been failed already.
        if self.export != Some(export) {
            return;
        }

        let success = self.in_flight[usize::from(tag)].take().expect("the tag has a request in flight");
        let result = match result {
            Ok(GuestReply::Read(pieces)) => match self.copy_to_kernel(tag, &pieces) {
                Ok(()) => success,
                Err(_) => -libc::EIO,
            },
            Ok(_) => success,
            Err(GuestError::NoSpace) => -libc::ENOSPC,
            Err(_) => -libc::EIO,
        };
        self.commit(ring, tag, result);
    }

    fn copy_to_kernel(&self, tag: u16, pieces: &[ReadPiece]) -> io::Result<()> {
        let mut position = data_position(tag);
        for bytes in crate::virtio::read_slices(pieces) {
            self.device.write_all_at(bytes, position)?;
            position += bytes.len() as u64;
        }
        Ok(())
    }

    /// Completes the request of `tag` with a number of bytes or a negated `errno`, and waits for the next one.
    fn commit(&self, ring: &mut Ring<Tag>, tag: u16, result: i32) {
        ring.ublk(
            self.fd,
            UblkCommand { tag, commit: Some(result) },
            Tag::Ublk { mapping: self.mapping, tag },
        );
    }

    /// Fails the requests in flight and all later ones, because the kernel cannot stop a device that has requests.
    pub fn revoke(&mut self, ring: &mut Ring<Tag>) {
        self.export = None;
        for tag in (0..).take(self.in_flight.len()) {
            if self.in_flight[usize::from(tag)].take().is_some() {
                self.commit(ring, tag, -libc::EIO);
            }
        }
    }

    /// Handles a command that has failed. Returns true if it was the last one, so that the device must be dropped.
    pub fn retire(&mut self, ring: &mut Ring<Tag>, tag: u16, errno: Errno) -> bool {
        self.live_tags -= 1;
        if self.live_tags > 0 {
            return false;
        }

        if errno != ABORTED {
            let error = io::Error::from_raw_os_error(errno);
            tracing::error!(device = self.index, tag, %error, "the kernel has refused the commands of a ublk device");
        }
        ring.close(self.fd);
        true
    }
}
