//! Formatting: the sequence of writes that initializes an empty drive.

use crate::format::layout::{Layout, LayoutError};
use crate::format::superblock::Superblock;
use arrayvec::ArrayVec;
use proto::limits::BLOCK;
use proto::{ClusterId, DriveId, MountId, NodeId, Payload};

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
    /// Size of the journal in bytes. `None` selects a sixteenth of the drive, between 64 MiB and 2 GiB. Tests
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
/// All metadata zones are zeroed and flushed before the superblock is written, so an interrupted format never
/// leaves a valid superblock in front of stale metadata.
///
/// # Errors
///
/// Fails if the drive is too small or too large.
pub fn format(params: &FormatParams) -> Result<Vec<FormatStep>, LayoutError> {
    let layout = Layout::plan(params.size, params.journal)?;
    let superblock = Superblock {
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
        tail_chunk: 0,
        chain_end: 1,
        flushed: 0,
        doubt_at: 0,
        unclean_at: 0,
        confirmed: MountId(0),
        page_writes: 0,
        record_end: 0,
        table_end: 0,
        scrub_position: 0,
        layout,
        mounts: ArrayVec::new(),
        dropped: Vec::new(),
    };
    Ok(vec![
        FormatStep::Zero { offset: 0, length: layout.data_start * BLOCK as u64 },
        FormatStep::Flush,
        FormatStep::Write { offset: Layout::superblock(0), bytes: superblock.encode() },
        FormatStep::Flush,
    ])
}

impl crate::medium::Medium {
    /// Formats this medium, which must contain only zeroes.
    ///
    /// # Errors
    ///
    /// Fails if the medium is too small or too large.
    pub fn format(&mut self, params: &FormatParams) -> Result<(), LayoutError> {
        for step in format(params)? {
            if let FormatStep::Write { offset, bytes } = step {
                self.put(offset, &bytes);
            }
        }
        Ok(())
    }
}
