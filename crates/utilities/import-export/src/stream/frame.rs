//! The layout of a frame, which is a 48-byte header followed by a payload, and the JSON of the first and last
//! frames.

use serde::{Deserialize, Serialize};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The first eight bytes of a stream.
pub const MAGIC: [u8; 8] = *b"BLKDSTRM";
/// The version of the format.
pub const FORMAT: u32 = 1;
/// The alignment in bytes of all offsets and lengths in the volume.
pub const SECTOR: u64 = 512;
/// The maximum number of volume bytes in one data frame.
pub const PAYLOAD_MAX: u32 = 1 << 20;
/// The maximum number of volume bytes that one zero frame covers.
pub const ZERO_MAX: u64 = 1 << 40;
/// The maximum size in bytes of the JSON in the first and last frames.
pub const TEXT_MAX: u32 = 64 << 10;
/// The size of a frame header in bytes.
pub const HEADER: usize = size_of::<RawHeader>();

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum Kind {
    Begin = 1,
    Data = 2,
    Zero = 3,
    End = 4,
}
impl Kind {
    pub fn from_code(code: u16) -> Option<Kind> {
        [Kind::Begin, Kind::Data, Kind::Zero, Kind::End].into_iter().find(|kind| *kind as u16 == code)
    }
}

/// The compression of a payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum Codec {
    Raw = 0,
    Lz4 = 1,
}

/// The binary layout of a frame header. Integers are little-endian, and there is no padding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawHeader {
    /// The CRC-32C of the previous frame's `chain` followed by the rest of this header. It makes the frame
    /// valid only at its original position.
    pub chain: U32,
    /// 1 for begin, 2 for data, 3 for zero and 4 for end.
    pub kind: U16,
    /// 0 for an uncompressed payload, and 1 for an LZ4 block.
    pub codec: U16,
    /// The frame's position in the stream, starting at 0.
    pub index: U64,
    /// The offset in the volume, in bytes.
    pub offset: U64,
    /// The number of volume bytes that the frame covers. For begin and end frames, the length of the JSON.
    pub length: U64,
    /// The size of the payload in bytes.
    pub stored: U32,
    /// The CRC-32C of the payload as stored.
    pub checksum: U32,
    /// Written as zero.
    pub reserved: U64,
}
const _: () = assert!(HEADER == 48);

/// The offset at which the part of the header that `chain` covers starts.
const CHAINED_FROM: usize = 4;

impl RawHeader {
    /// Computes this header's `chain` from that of the previous frame, which is 0 for the first frame.
    pub fn chained(&self, previous: u32) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&previous.to_le_bytes()), &self.as_bytes()[CHAINED_FROM..])
    }
}

/// Identifies the snapshot that a stream starts from or leads to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotRef {
    /// The snapshot's name.
    pub name: String,
    /// 32 hexadecimal digits, which stay the same in every cluster that imports the snapshot.
    pub id: String,
    /// The creation time in Unix milliseconds.
    pub created_ms: u64,
}

/// The content of the first frame, which describes the stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Begin {
    /// The version of the format; see [`FORMAT`].
    pub format: u32,
    /// Features that a reader must support to read the stream. None are defined yet.
    pub requires: Vec<String>,
    /// The name of the source cluster, for display.
    pub cluster: String,
    /// The name of the source volume, for display.
    pub volume: String,
    /// The volume's size in bytes at the time of the snapshot.
    pub size: u64,
    /// The base-2 logarithm of the source volume's chunk size in bytes.
    pub chunk_shift: u8,
    /// The base snapshot of an incremental stream. If it is `None`, the stream is a full copy, and ranges
    /// that no frame covers are zero.
    pub from: Option<SnapshotRef>,
    /// The exported snapshot.
    pub to: SnapshotRef,
}

/// The content of the last frame: totals that the reader verifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct End {
    /// The number of frames before this one.
    pub frames: u64,
    /// The number of volume bytes in data frames.
    pub data: u64,
    /// The number of volume bytes that zero frames cover.
    pub zeroes: u64,
}
