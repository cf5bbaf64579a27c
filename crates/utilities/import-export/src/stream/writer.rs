//! The encoder. Its output depends only on its input, which allows an interrupted export to resume.

use super::frame::{Begin, Codec, End, Kind, MAGIC, PAYLOAD_MAX, RawHeader, SECTOR, TEXT_MAX, ZERO_MAX};
use super::reader::ResumePoint;
use serde::Serialize;
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U32, U64};

/// Encodes one stream. Ranges must be written in increasing order of offset.
#[derive(Debug)]
pub struct Writer {
    size: u64,
    chain: u32,
    index: u64,
    /// The volume offset at which the last range ended.
    position: u64,
    totals: End,
}

impl Writer {
    /// Starts a stream by appending the magic bytes and the begin frame to `out`.
    ///
    /// # Panics
    ///
    /// Panics if the JSON of `begin` exceeds 64 KiB.
    pub fn begin(out: &mut Vec<u8>, begin: &Begin) -> Writer {
        out.extend_from_slice(&MAGIC);
        let mut writer = Writer { size: begin.size, chain: 0, index: 0, position: 0, totals: End::default() };
        writer.json(out, Kind::Begin, begin);
        writer
    }
    /// Continues a stream after the prefix that a [`Reader`](super::Reader) has verified, which must include
    /// the begin frame. The caller must first truncate the stream to that prefix.
    #[must_use]
    pub fn resume(begin: &Begin, resume_point: &ResumePoint) -> Writer {
        let ResumePoint { chain, index, position, totals, .. } = *resume_point;
        Writer { size: begin.size, chain, index, position, totals }
    }
    /// Returns the lowest volume offset at which the next range may start.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }
    /// Returns the numbers of data and zero bytes written so far. The `frames` field is always 0.
    #[must_use]
    pub fn totals(&self) -> End {
        self.totals
    }

    /// Appends a data frame, compressed if that makes it smaller.
    ///
    /// # Panics
    ///
    /// Panics if the range is empty, exceeds [`PAYLOAD_MAX`], is not aligned to 512 bytes, extends beyond the
    /// volume, or starts before [`Writer::position`].
    pub fn data(&mut self, out: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
        assert!(bytes.len() <= PAYLOAD_MAX as usize, "a frame holds at most 1 MiB");
        self.advance(offset, bytes.len() as u64);
        self.totals.data += bytes.len() as u64;
        let compressed = lz4_flex::block::compress(bytes);
        let (codec, stored) =
            if compressed.len() < bytes.len() { (Codec::Lz4, &compressed[..]) } else { (Codec::Raw, bytes) };
        self.frame(out, Kind::Data, codec, (offset, bytes.len() as u64), stored);
    }
    /// Appends frames for a range that reads as zeroes.
    ///
    /// # Panics
    ///
    /// Panics if the range is empty, is not aligned to 512 bytes, extends beyond the volume, or starts before
    /// [`Writer::position`].
    pub fn zero(&mut self, out: &mut Vec<u8>, mut offset: u64, mut length: u64) {
        self.advance(offset, length);
        self.totals.zeroes += length;
        while length > 0 {
            let piece = length.min(ZERO_MAX);
            self.frame(out, Kind::Zero, Codec::Raw, (offset, piece), &[]);
            offset += piece;
            length -= piece;
        }
    }
    /// Appends the end frame, without which readers reject the stream as truncated.
    pub fn end(mut self, out: &mut Vec<u8>) {
        let totals = End { frames: self.index, ..self.totals };
        self.json(out, Kind::End, &totals);
    }

    fn advance(&mut self, offset: u64, length: u64) {
        let aligned = length > 0 && offset.is_multiple_of(SECTOR) && length.is_multiple_of(SECTOR);
        assert!(
            aligned && offset >= self.position && offset + length <= self.size,
            "ranges must be aligned, within the volume, and in increasing order"
        );
        self.position = offset + length;
    }
    fn json(&mut self, out: &mut Vec<u8>, kind: Kind, value: &impl Serialize) {
        let json = serde_json::to_vec(value).expect("writing to a vector does not fail");
        assert!(json.len() <= TEXT_MAX as usize, "JSON exceeds 64 KiB");
        self.frame(out, kind, Codec::Raw, (0, json.len() as u64), &json);
    }
    fn frame(&mut self, out: &mut Vec<u8>, kind: Kind, codec: Codec, range: (u64, u64), stored: &[u8]) {
        let mut header = RawHeader {
            chain: U32::ZERO,
            kind: (kind as u16).into(),
            codec: (codec as u16).into(),
            index: self.index.into(),
            offset: range.0.into(),
            length: range.1.into(),
            stored: u32::try_from(stored.len()).expect("at most 1 MiB").into(),
            checksum: crc32c::crc32c(stored).into(),
            reserved: U64::ZERO,
        };
        self.chain = header.chained(self.chain);
        header.chain = self.chain.into();
        self.index += 1;
        out.extend_from_slice(header.as_bytes());
        out.extend_from_slice(stored);
    }
}
