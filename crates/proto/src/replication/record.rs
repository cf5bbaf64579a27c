//! The record, which describes one write or zeroing of a branch.
//!
//! The same 128 bytes are used on the wire and in the journal. `docs/internals/protocol.md` gives the layout.

pub use crate::checksum::Checksum;
use crate::ids::{BranchId, ChunkIndex, ClusterId, Epoch, Generation, Incarnation, KeyId};
use crate::limits::{BLOCK, BLOCKS_PER_EXTENT};
use crate::refusal::Refusal;
use crate::units::BlockRange;
use crate::watermarks::Version;
use serde::{Deserialize, Serialize};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The length of an encoded record in bytes.
pub const RECORD_BYTES: usize = 128;
/// The code of [`RecordKind::Write`].
pub const KIND_WRITE: u8 = 1;
/// The code of [`RecordKind::Zero`].
pub const KIND_ZERO: u8 = 2;
/// The code of [`RecordKind::Lost`]. It appears only on the wire.
pub const KIND_LOST: u8 = 3;
/// The first of the codes that the `store` crate uses for its own 128-byte journal entries. They never appear
/// on the wire.
pub const KIND_JOURNAL: u8 = 16;

/// The effect of a record on its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum RecordKind {
    /// Stores new data. The range lies within one extent, and the payload has one block for each block in it.
    Write,
    /// Makes the blocks read as zeroes, for discard and write-zeroes. The range may be anywhere in the chunk,
    /// and there is no payload.
    Zero,
    /// Marks the blocks as lost, so that they read as bad. The range lies within one extent, and there is no payload.
    /// This kind has the level [`V0_4`](crate::compat::FeatureLevel::V0_4).
    Lost,
}

/// One write by one session to one chunk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Whether the blocks are written, zeroed or marked lost.
    pub kind: RecordKind,
    /// The branch that is written.
    pub branch: BranchId,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The blocks, relative to the start of the chunk.
    pub range: BlockRange,
    /// The write's position in the history of the branch.
    pub version: Version,
    /// The generation that the write belongs to. It is never 0.
    pub generation: Generation,
    /// The incarnation of the replica that the record is addressed to.
    pub incarnation: Incarnation,
    /// The encryption key. It is always 0, which means unencrypted.
    pub key: KeyId,
    /// For a write, the checksum of each block in order. Unused entries are zero.
    pub checksums: [Checksum; BLOCKS_PER_EXTENT as usize],
}

impl Record {
    /// Returns the checksums of the blocks of `payload`, padded with zeroes, for use in a write record.
    /// Blocks beyond the length of one extent are ignored.
    pub fn checksums_of(
        cluster: ClusterId,
        payload: &crate::payload::Payload,
    ) -> [Checksum; BLOCKS_PER_EXTENT as usize] {
        let mut sums = [Checksum::default(); BLOCKS_PER_EXTENT as usize];
        for (i, s) in sums.iter_mut().enumerate().take(payload.blocks()) {
            *s = Checksum::of(cluster, payload.block(i));
        }
        sums
    }
    /// Encodes the record for the wire. The fields that only the journal uses are zero.
    pub fn encode(&self) -> [u8; RECORD_BYTES] {
        RawRecord::from_record(self).to_bytes()
    }
    /// Decodes a record from the wire and validates its structure. If `chunk_blocks` is given, the range must
    /// end within that many blocks. The payload is checked separately by [`Record::matches`].
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Invalid`] if the length is wrong, a journal-only field is set, the range exceeds
    /// the chunk, or [`RawRecord::to_record`] fails.
    pub fn decode(bytes: &[u8], chunk_blocks: Option<u32>) -> Result<Record, Refusal> {
        let raw = RawRecord::read(bytes).ok_or(Refusal::Invalid)?;
        if raw.physical_extent.get() != 0 || raw.flags != 0 {
            return Err(Refusal::Invalid);
        }
        let record = raw.to_record()?;
        match chunk_blocks {
            Some(blocks) if record.range.end() > blocks => Err(Refusal::Invalid),
            _ => Ok(record),
        }
    }
    /// Returns whether `payload` has the length and checksums that the record specifies.
    #[must_use]
    pub fn matches(&self, cluster: ClusterId, payload: &crate::payload::Payload) -> bool {
        match self.kind {
            RecordKind::Zero | RecordKind::Lost => payload.is_empty(),
            RecordKind::Write => {
                payload.blocks() == self.range.count as usize
                    && (0..payload.blocks())
                        .all(|i| Checksum::of(cluster, payload.block(i)) == self.checksums[i])
            }
        }
    }
}

/// The binary layout of a [`Record`]. Integers are little-endian, and there is no padding or alignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawRecord {
    /// [`KIND_WRITE`], [`KIND_ZERO`], [`KIND_LOST`], or a journal-only code.
    pub kind: u8,
    /// Used only in the journal, and 0 on the wire.
    pub flags: u8,
    /// Must be 0.
    pub reserved: U16,
    /// See [`Record::key`].
    pub key: U32,
    /// See [`Record::branch`].
    pub branch: U64,
    /// See [`Record::chunk`].
    pub chunk: U32,
    /// The first block of the range.
    pub first: U32,
    /// The number of blocks in the range.
    pub count: U32,
    /// See [`Record::generation`].
    pub generation: U32,
    /// The epoch of the record's version.
    pub epoch: U32,
    /// In the journal, 1 plus the index of the physical extent of a large write, or of a record slot. It
    /// is 0 on the wire.
    pub physical_extent: U32,
    /// The sequence number of the record's version.
    pub seq: U64,
    /// See [`Record::incarnation`].
    pub incarnation: U64,
    /// Must be 0.
    pub reserved2: U64,
    /// See [`Record::checksums`].
    pub checksums: [U32; BLOCKS_PER_EXTENT as usize],
}
const _: () = assert!(size_of::<RawRecord>() == RECORD_BYTES);
const _: () = assert!(std::mem::offset_of!(RawRecord, checksums) == 64);

impl RawRecord {
    /// Converts a record to its binary layout, with the journal-only fields set to 0.
    pub fn from_record(r: &Record) -> RawRecord {
        RawRecord {
            kind: match r.kind {
                RecordKind::Write => KIND_WRITE,
                RecordKind::Zero => KIND_ZERO,
                RecordKind::Lost => KIND_LOST,
            },
            flags: 0,
            reserved: U16::ZERO,
            key: r.key.0.into(),
            branch: r.branch.0.into(),
            chunk: r.chunk.0.into(),
            first: r.range.first.into(),
            count: r.range.count.into(),
            generation: r.generation.0.into(),
            epoch: r.version.epoch.0.into(),
            physical_extent: U32::ZERO,
            seq: r.version.seq.into(),
            incarnation: r.incarnation.0.into(),
            reserved2: U64::ZERO,
            checksums: r.checksums.map(|s| U32::new(s.0)),
        }
    }
    /// Returns the encoded bytes.
    pub fn to_bytes(self) -> [u8; RECORD_BYTES] {
        zerocopy::transmute!(self)
    }
    /// Reads the layout without validating it. Returns `None` unless `bytes` is exactly one record long.
    pub fn read(bytes: &[u8]) -> Option<RawRecord> {
        RawRecord::read_from_bytes(bytes).ok()
    }
    /// Validates the fields and converts them to a [`Record`]. The journal-only fields are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Invalid`] if the kind is not a [`RecordKind`], the range is invalid, the
    /// generation is 0, or a reserved field or unused checksum is not 0.
    pub fn to_record(&self) -> Result<Record, Refusal> {
        let kind = match self.kind {
            KIND_WRITE => RecordKind::Write,
            KIND_ZERO => RecordKind::Zero,
            KIND_LOST => RecordKind::Lost,
            _ => return Err(Refusal::Invalid),
        };
        let range = BlockRange::new(self.first.get(), self.count.get());
        let used = if kind == RecordKind::Write { range.count as usize } else { 0 };
        let valid_range = range.is_valid() && (kind == RecordKind::Zero || range.in_one_extent());
        let reserved = self.reserved.get() == 0 && self.reserved2.get() == 0;
        if !valid_range
            || !reserved
            || self.generation.get() == 0
            || self.checksums[used..].iter().any(|s| s.get() != 0)
        {
            return Err(Refusal::Invalid);
        }
        Ok(Record {
            kind,
            branch: BranchId(self.branch.get()),
            chunk: ChunkIndex(self.chunk.get()),
            range,
            version: Version::new(Epoch(self.epoch.get()), self.seq.get()),
            generation: Generation(self.generation.get()),
            incarnation: Incarnation(self.incarnation.get()),
            key: KeyId(self.key.get()),
            checksums: self.checksums.map(|s| Checksum(s.get())),
        })
    }
}

const _: () = assert!(BLOCK == 1 << 12);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::Payload;
    use proptest::prelude::*;

    const CLUSTER: ClusterId = ClusterId(1);

    fn write(first: u32, blocks: usize) -> (Record, Payload) {
        let payload = Payload::copy_of(&(0u8..=250).cycle().take(blocks * BLOCK).collect::<Vec<_>>());
        let record = Record {
            kind: RecordKind::Write,
            branch: BranchId(7),
            chunk: ChunkIndex(3),
            range: BlockRange::new(first, u32::try_from(blocks).unwrap()),
            version: Version::new(Epoch(5), 99),
            generation: Generation(1),
            incarnation: Incarnation(12),
            key: KeyId(0),
            checksums: Record::checksums_of(CLUSTER, &payload),
        };
        (record, payload)
    }

    #[test]
    fn field_offsets_match_the_format() {
        let (r, _) = write(33, 2);
        let b = r.encode();
        assert_eq!(b[0], KIND_WRITE);
        assert_eq!(b[8..16], 7u64.to_le_bytes());
        assert_eq!(b[16..20], 3u32.to_le_bytes());
        assert_eq!(b[20..24], 33u32.to_le_bytes());
        assert_eq!(b[24..28], 2u32.to_le_bytes());
        assert_eq!(b[28..32], 1u32.to_le_bytes());
        assert_eq!(b[32..36], 5u32.to_le_bytes());
        assert_eq!(b[40..48], 99u64.to_le_bytes());
        assert_eq!(b[48..56], 12u64.to_le_bytes());
        assert_eq!(b[64..68], r.checksums[0].0.to_le_bytes());
    }

    #[test]
    fn checksums_are_verified_against_the_payload() {
        let (r, p) = write(0, 4);
        assert!(r.matches(CLUSTER, &p));
        assert!(!r.matches(CLUSTER, &p.slice(0, 3)));
        let mut bytes = p.bytes().to_vec();
        bytes[3 * BLOCK + 5] ^= 1;
        assert!(!r.matches(CLUSTER, &Payload::copy_of(&bytes)));
    }

    #[test]
    fn invalid_records_are_rejected() {
        let (good, _) = write(16, 16);
        assert!(Record::decode(&good.encode(), Some(32)).is_ok());
        assert_eq!(Record::decode(&good.encode(), Some(31)), Err(Refusal::Invalid));
        assert_eq!(Record::decode(&good.encode()[1..], None), Err(Refusal::Invalid));
        let bad = |change: fn(&mut RawRecord)| {
            let mut raw = RawRecord::from_record(&write(16, 3).0);
            change(&mut raw);
            Record::decode(&raw.to_bytes(), None)
        };
        assert!(bad(|_| ()).is_ok());
        for change in [
            (|r| r.kind = 0) as fn(&mut RawRecord),
            |r| r.kind = KIND_JOURNAL,
            |r| r.flags = 1,
            |r| r.physical_extent = U32::new(1),
            |r| r.count = U32::ZERO,
            |r| r.count = U32::new(17),
            |r| r.first = U32::new(14),
            |r| r.first = U32::new(u32::MAX),
            |r| r.generation = U32::ZERO,
            |r| r.checksums[3] = U32::new(1),
            |r| r.reserved = U16::new(1),
            |r| r.reserved2 = U64::new(1),
        ] {
            assert_eq!(bad(change), Err(Refusal::Invalid));
        }
    }

    #[test]
    fn a_lost_record_lies_in_one_extent_and_has_no_payload() {
        let (written, payload) = write(16, 16);
        let lost = Record { kind: RecordKind::Lost, checksums: Default::default(), ..written };
        assert_eq!(lost.encode()[0], 3);
        assert_eq!(Record::decode(&lost.encode(), None), Ok(lost.clone()));
        assert!(lost.matches(CLUSTER, &Payload::empty()) && !lost.matches(CLUSTER, &payload));

        let spanning = Record { range: BlockRange::new(15, 2), ..lost };
        assert_eq!(Record::decode(&spanning.encode(), None), Err(Refusal::Invalid));
    }

    proptest! {
        #[test]
        fn decode_inverts_encode(
            zero: bool, branch: u64, chunk: u32, first in 0u32..1 << 19, count in 1u32..1 << 19, epoch: u32,
            seq: u64, generation in 1u32.., incarnation: u64, sums: [u32; 16],
        ) {
            let count = if zero { count } else { 1 + count % (16 - first % 16) };
            let r = Record {
                kind: if zero { RecordKind::Zero } else { RecordKind::Write },
                branch: BranchId(branch), chunk: ChunkIndex(chunk), range: BlockRange::new(first, count),
                version: Version::new(Epoch(epoch), seq), generation: Generation(generation),
                incarnation: Incarnation(incarnation), key: KeyId(0),
                checksums: std::array::from_fn(|i| Checksum(if !zero && i < count as usize { sums[i] } else { 0 })),
            };
            prop_assert_eq!(Record::decode(&r.encode(), None), Ok(r));
        }

        #[test]
        fn random_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
            let _ = Record::decode(&bytes, Some(65536));
        }
    }
}
