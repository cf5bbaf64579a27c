//! Decodes a virtio-blk request into an operation on the volume, and copies the result of a read to the guest.
//!
//! A queue calls [`Request::decode`] for each request that it takes from the guest. A request consists of a header, its
//! data and a status byte (virtio 1.2, section 5.2.6). All of it is untrusted, so an invalid request gets an error
//! status. The ublk front end also uses [`write_data`] and [`read_slices`].

use crate::virtio::chain::Buffers;
use crate::virtio::disk::ZERO_SECTORS_MAX;
use crate::virtio::fault::Fault;
use crate::virtio::{Disk, Memory, SERIAL_MAX};
use proto::PageBuf;
use proto::limits::{BLOCK, EXTENT, REQUEST_MAX, SECTOR};
use replication::{GuestData, GuestOp, ReadPiece};
use std::ops::Range;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};

/// The values of the status byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Status {
    Ok = 0,
    IoError = 1,
    Unsupported = 2,
}

impl From<Fault> for Status {
    fn from(_: Fault) -> Status {
        Status::IoError
    }
}

/// The result of decoding a valid request.
pub(crate) enum Decoded {
    /// The volume must execute this operation.
    Submit(GuestOp),
    /// The request has succeeded without any I/O.
    Done,
}

/// Returns the bytes of the volume that a request concerns, without validating it. The range is empty if the request
/// has none, or if it cannot be read.
pub(crate) fn peek_range(memory: &Memory, input: &mut Buffers, output: &Buffers) -> Range<u64> {
    let mut peek = || -> Result<(u64, u64), Fault> {
        let (kind, sector) = read_header(memory, input)?;
        Ok(match kind {
            VIRTIO_BLK_T_IN => (sector, output.len() as u64),
            VIRTIO_BLK_T_OUT => (sector, input.len() as u64),
            VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES => {
                let sector = u64::from_le_bytes(read(memory, input)?);
                let sectors = u32::from_le_bytes(read(memory, input)?);
                (sector, u64::from(sectors) * SECTOR as u64)
            }
            _ => (0, 0),
        })
    };
    let (sector, len) = peek().unwrap_or_default();
    let offset = sector.saturating_mul(SECTOR as u64);
    offset..offset.saturating_add(len)
}

/// Reads the type and the first sector of a request.
fn read_header(memory: &Memory, input: &mut Buffers) -> Result<(u32, u64), Fault> {
    let kind = u32::from_le_bytes(read(memory, input)?);
    let _priority: [u8; 4] = read(memory, input)?;
    Ok((kind, u64::from_le_bytes(read(memory, input)?)))
}

/// A request that was taken from a queue. It must be passed to [`Queue::complete`](crate::virtio::Queue::complete).
#[derive(Debug)]
pub struct Request {
    /// The index of the first descriptor.
    pub(crate) head: u16,
    /// The writable buffers, without the status byte.
    pub(crate) output: Buffers,
    pub(crate) status_address: u64,
    /// The position in the used ring at which a queue without inflight tracking publishes the request.
    pub(crate) position: u16,
}

impl Request {
    /// Decodes the request from its readable buffers.
    ///
    /// # Errors
    /// Returns the status with which an invalid or unsupported request must fail.
    pub(crate) fn decode(
        &mut self,
        memory: &Memory,
        disk: &Disk,
        input: &mut Buffers,
    ) -> Result<Decoded, Status> {
        let (kind, sector) = read_header(memory, input)?;
        match kind {
            VIRTIO_BLK_T_IN => decode_read(disk, sector, self.output.len()),
            // A read-only socket can serve a writable volume, so nothing later would refuse these.
            VIRTIO_BLK_T_OUT | VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES if disk.read_only => {
                Err(Status::IoError)
            }
            VIRTIO_BLK_T_OUT => decode_write(memory, disk, sector, input),
            VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES => decode_zeroing(memory, disk, kind, input),
            // A read-only disk has nothing to flush.
            VIRTIO_BLK_T_FLUSH if disk.read_only => Ok(Decoded::Done),
            VIRTIO_BLK_T_FLUSH => Ok(Decoded::Submit(GuestOp::Flush)),
            VIRTIO_BLK_T_GET_ID => {
                self.deliver_serial(memory, disk)?;
                Ok(Decoded::Done)
            }
            _ => Err(Status::Unsupported),
        }
    }

    /// Copies the disk's serial number to the guest, padded with zeroes.
    fn deliver_serial(&mut self, memory: &Memory, disk: &Disk) -> Result<(), Fault> {
        let serial = disk.serial.as_bytes();
        let len = serial.len().min(SERIAL_MAX);
        let mut id = [0; SERIAL_MAX];
        id[..len].copy_from_slice(&serial[..len]);
        self.output.write(memory, &id[..SERIAL_MAX.min(self.output.len())])
    }

    /// Copies the result of a read to the guest.
    pub(crate) fn deliver(&mut self, memory: &Memory, pieces: &[ReadPiece]) -> Result<(), Fault> {
        for bytes in read_slices(pieces) {
            self.output.write(memory, bytes)?;
        }
        Ok(())
    }
}

/// Returns the data of a write of `len` bytes at byte `offset`. `fill` must overwrite the whole slice that it is given.
///
/// # Errors
/// Returns the error of `fill`.
pub fn write_data<E>(
    offset: u64,
    len: u32,
    fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
) -> Result<GuestData, E> {
    // The buffer consists of whole blocks, and the data has the same position within them as on the volume.
    let start = usize::try_from(offset % BLOCK as u64).expect("less than a block");
    let end = start + len as usize;
    let mut buffer = PageBuf::for_overwrite(end.div_ceil(BLOCK));
    let bytes = buffer.bytes_mut();

    // A pooled buffer holds the data of other guests.
    bytes[..start].fill(0);
    bytes[end..].fill(0);
    fill(&mut bytes[start..end])?;
    Ok(GuestData { payload: buffer.freeze() })
}

/// Returns the result of a read as consecutive slices.
pub fn read_slices(pieces: &[ReadPiece]) -> impl Iterator<Item = &[u8]> {
    static ZEROES: [u8; EXTENT] = [0; EXTENT];
    pieces.iter().flat_map(|piece| {
        let (source, len): (&[u8], usize) = match piece {
            ReadPiece::Zero { bytes } => (&ZEROES, *bytes as usize),
            ReadPiece::Data { payload, skip, len } => (&payload.bytes()[*skip as usize..], *len as usize),
        };
        // Data takes one step, and zeroes repeat their source.
        (0..len).step_by(source.len().max(1)).map(move |done| &source[..source.len().min(len - done)])
    })
}

fn read<const N: usize>(memory: &Memory, input: &mut Buffers) -> Result<[u8; N], Fault> {
    let mut bytes = [0; N];
    input.read(memory, &mut bytes).map(|()| bytes)
}

/// Returns the byte offset of `sector`, if `len` bytes from there are whole sectors within the disk.
fn offset_of(disk: &Disk, sector: u64, len: u64) -> Result<u64, Status> {
    // An overflow must not wrap around, or the request would hit other sectors than it names.
    let offset = sector.checked_mul(SECTOR as u64).ok_or(Status::IoError)?;
    let end = offset.checked_add(len).ok_or(Status::IoError)?;
    if !len.is_multiple_of(SECTOR as u64) || end > disk.size {
        return Err(Status::IoError);
    }
    Ok(offset)
}

/// Returns the byte offset and the length of a valid read or write.
fn data_range(disk: &Disk, sector: u64, len: usize) -> Result<(u64, u32), Status> {
    let len = u32::try_from(len).ok().filter(|len| *len <= REQUEST_MAX).ok_or(Status::IoError)?;
    Ok((offset_of(disk, sector, len.into())?, len))
}

fn decode_read(disk: &Disk, sector: u64, len: usize) -> Result<Decoded, Status> {
    let (offset, len) = data_range(disk, sector, len)?;
    if len == 0 {
        return Ok(Decoded::Done);
    }
    Ok(Decoded::Submit(GuestOp::Read { offset, len }))
}

fn decode_write(memory: &Memory, disk: &Disk, sector: u64, input: &mut Buffers) -> Result<Decoded, Status> {
    let (offset, len) = data_range(disk, sector, input.len())?;
    if len == 0 {
        return Ok(Decoded::Done);
    }

    // The guest can change its buffers at any time. Without this copy, the replicas could store different bytes.
    let data = write_data(offset, len, |bytes| input.read(memory, bytes))?;
    Ok(Decoded::Submit(GuestOp::Write { offset, len, data, fua: disk.is_write_through() }))
}

/// Decodes the one `struct virtio_blk_discard_write_zeroes` that the device accepts per request.
fn decode_zeroing(memory: &Memory, disk: &Disk, kind: u32, input: &mut Buffers) -> Result<Decoded, Status> {
    let sector = u64::from_le_bytes(read(memory, input)?);
    let sectors = u32::from_le_bytes(read(memory, input)?);
    let flags = u32::from_le_bytes(read(memory, input)?);

    // Remaining input would be further ranges. Ignoring them would report success for sectors that were not zeroed.
    let known_flags = if kind == VIRTIO_BLK_T_DISCARD { 0 } else { VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
    if input.len() > 0 || flags & !known_flags != 0 {
        return Err(Status::Unsupported);
    }
    if sectors > ZERO_SECTORS_MAX {
        return Err(Status::IoError);
    }

    let len = u64::from(sectors) * SECTOR as u64;
    let offset = offset_of(disk, sector, len)?;
    if len == 0 {
        return Ok(Decoded::Done);
    }

    let fua = disk.is_write_through();
    let may_unmap = flags & VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP != 0;
    Ok(Decoded::Submit(match kind {
        VIRTIO_BLK_T_DISCARD => GuestOp::Discard { offset, len, fua },
        _ => GuestOp::WriteZeroes { offset, len, fua, no_hole: !may_unmap },
    }))
}
