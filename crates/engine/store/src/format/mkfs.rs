//! Formatting: the sequence of writes that turns a device into an empty drive. This destroys whatever it
//! held, so the caller must have checked that. The functions only return the steps, and the caller performs
//! them.
//!
//! Only the superblocks and the journal are initialized. The store reads no other page that a checkpoint or a
//! journal entry does not refer to. A device can be divided into *slices*, each of which is a complete store.

use crate::format::layout::{Layout, LayoutError};
use crate::format::log::LogPoint;
use crate::format::superblock::{Slice, Superblock};
use arrayvec::ArrayVec;
use proto::limits::{BLOCK, SLICES_MAX};
use proto::{ClusterId, DriveId, MountId, NodeId, Payload};

/// The length of a slice is a multiple of this, so that its extents are aligned like those of a whole device.
const SLICE_ALIGNMENT: u64 = 1 << 20;

/// The parameters for formatting a drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FormatParams {
    /// Size of the drive in bytes. A remainder of less than 4 KiB stays unused.
    pub size: u64,
    /// The cluster that will own the drive.
    pub cluster: ClusterId,
    /// The node that will own the drive.
    pub node: NodeId,
    /// The drive's id, chosen at random by the caller.
    pub drive: DriveId,
    /// Size of the journal in bytes. `None` selects 1/64 of the drive, between 4 and 128 MiB. Tests
    /// set a smaller size, which also permits drives below `DRIVE_MIN`.
    pub journal: Option<u64>,
}

/// One step of formatting. The caller performs the steps in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FormatStep {
    /// Make a range read as zeroes.
    Zero {
        /// Byte offset of the range.
        offset: u64,
        /// Length of the range in bytes.
        length: u64,
    },
    /// Write bytes.
    Write {
        /// Byte offset on the drive.
        offset: u64,
        /// The bytes to write.
        bytes: Payload,
    },
    /// Make all previous steps durable.
    Flush,
}

/// Returns the steps that format a drive.
///
/// The superblocks and the journal are zeroed and flushed before the superblock is written, so an interrupted
/// format never leaves a valid superblock in front of stale metadata.
///
/// # Errors
///
/// Fails if the drive is too small or too large.
pub fn format(params: &FormatParams) -> Result<Vec<FormatStep>, LayoutError> {
    let layout = Layout::for_size(params.size, params.journal)?;
    Ok(vec![
        FormatStep::Zero { offset: 0, length: layout.regions[0].start * BLOCK as u64 },
        FormatStep::Flush,
        FormatStep::Write {
            offset: Layout::superblock(0),
            bytes: first_superblock(params, &layout).encode(),
        },
        FormatStep::Flush,
    ])
}

/// Returns the length in bytes of each of `count` slices on a device of `size` bytes.
pub fn slice_bytes(size: u64, count: u8) -> u64 {
    size / u64::from(count) / SLICE_ALIGNMENT * SLICE_ALIGNMENT
}

/// Computes the zones of each of `count` slices on a device of `size` bytes.
///
/// # Errors
///
/// Fails if a slice would be too small or too large for a drive.
pub fn slice_layout(size: u64, count: u8) -> Result<Layout, LayoutError> {
    Layout::for_size(slice_bytes(size, count), None)
}

/// Returns the steps that format a device as `count` slices. `params.drive` must come from
/// [`DriveId::for_sliced`], and `params.journal` is ignored.
///
/// A device is recognized by the superblock of its first slice. That one is erased first and written last, so
/// an interrupted format leaves a device that is not a drive, and that can simply be formatted again.
///
/// # Errors
///
/// Fails if a slice would be too small or too large for a drive.
///
/// # Panics
///
/// Panics unless `count` is between 2 and [`SLICES_MAX`], and the id is that of a sliced drive.
pub fn format_sliced(params: &FormatParams, count: u8) -> Result<Vec<FormatStep>, LayoutError> {
    assert!((2..=SLICES_MAX).contains(&count), "a device cannot have {count} slices");
    assert_eq!(params.drive, DriveId::for_sliced(params.drive.0), "the id has no room for a slice's index");

    let layout = slice_layout(params.size, count)?;
    let start = |index: u8| u64::from(index) * layout.pages * BLOCK as u64;
    let zero =
        |index| FormatStep::Zero { offset: start(index), length: layout.regions[0].start * BLOCK as u64 };
    let write = |index| {
        let drive = params.drive.slice(index);
        let slice = Some(Slice { index, count });
        let superblock = Superblock { drive, slice, ..first_superblock(params, &layout) };
        FormatStep::Write { offset: start(index) + Layout::superblock(0), bytes: superblock.encode() }
    };

    // Erase the first slice, so that the device is no longer a drive, and then the others.
    let mut steps = vec![zero(0), FormatStep::Flush];
    steps.extend((1..count).map(zero));
    steps.push(FormatStep::Flush);

    // Write the superblocks of the others, and finally the one that makes the device a drive again.
    steps.extend((1..count).map(write));
    steps.push(FormatStep::Flush);
    steps.extend([write(0), FormatStep::Flush]);
    Ok(steps)
}

/// Returns the superblock of an empty drive, which looks as if it had been shut down cleanly.
fn first_superblock(params: &FormatParams, layout: &Layout) -> Superblock {
    Superblock {
        slice: None,
        compatible: 0,
        sequence: 1,
        cluster: params.cluster,
        node: params.node,
        drive: params.drive,
        clean: true,
        trusted: false,
        write_through: false,
        boot_id: [0; 16],
        mount_count: 0,
        tail: 0,
        tail_seq: 1,
        tail_prev: 0,
        log_tail: LogPoint::default(),
        log_end: LogPoint::default(),
        rows_from: 0,
        doubt_at: 0,
        unclean_at: 0,
        confirmed: MountId(0),
        high_water: 0,
        scrub_position: 0,
        layout: layout.clone(),
        mounts: ArrayVec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::limits::{DRIVE_MIN, JOURNAL_MAX};

    fn params(size: u64) -> FormatParams {
        let drive = DriveId::for_sliced(0xabcd_1234);
        FormatParams { size, cluster: ClusterId(1), node: NodeId(2), drive, journal: None }
    }

    #[test]
    fn first_superblock_of_a_sliced_drive_is_written_after_everything_else_is_flushed() {
        let steps = format_sliced(&params((3 << 30) + 8192), 3).unwrap();
        assert!(matches!(steps[..2], [FormatStep::Zero { offset: 0, .. }, FormatStep::Flush]));
        let [.., FormatStep::Flush, FormatStep::Write { offset: 0, bytes }, FormatStep::Flush] = &steps[..]
        else {
            panic!("the first superblock is not last");
        };
        let first = Superblock::decode(bytes.bytes()).unwrap().unwrap();
        assert_eq!((first.drive, first.device_bytes()), (DriveId(0xabcd_0000), 3 << 30));
        let mut indexes = Vec::new();
        for step in &steps {
            let FormatStep::Write { offset, bytes } = step else { continue };
            assert_eq!(bytes.bytes()[32], 1, "an older release must refuse every slice");
            let found = Superblock::decode(bytes.bytes()).unwrap().unwrap();
            let index = u8::try_from(offset >> 30).unwrap();
            assert!(found.is_slice_of(&first, index) && !found.is_slice_of(&first, (index + 1) % 3));
            indexes.push(index);
        }
        assert_eq!(indexes, [1, 2, 0]);
    }

    #[test]
    fn slices_have_their_own_journals_and_a_minimum_size() {
        let journals = |count| slice_layout(4 << 40, count).unwrap().journal_pages * 4096 * u64::from(count);
        assert_eq!([2, 4, 8].map(journals), [2, 4, 8].map(|count| count * JOURNAL_MAX));
        assert!(format_sliced(&params(2 * DRIVE_MIN), 2).is_ok());
        assert_eq!(format_sliced(&params(2 * DRIVE_MIN - 4096), 2), Err(LayoutError::TooSmall));
    }
}
