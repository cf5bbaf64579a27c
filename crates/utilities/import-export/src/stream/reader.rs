//! The incremental decoder. It accepts untrusted input in pieces of any size, never panics, and buffers at
//! most one frame.

use super::frame::{
    Begin, Codec, End, FORMAT, HEADER, Kind, MAGIC, PAYLOAD_MAX, RawHeader, SECTOR, TEXT_MAX, ZERO_MAX,
};
use serde::de::DeserializeOwned;
use zerocopy::FromBytes;

/// The content of one verified frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Item {
    /// The stream's description. It is always the first item.
    Begin(Box<Begin>),
    /// A range of the volume with its data.
    Data {
        /// The offset in the volume, in bytes.
        offset: u64,
        /// The uncompressed data.
        bytes: Vec<u8>,
    },
    /// A range of the volume that reads as zeroes.
    Zero {
        /// The offset in the volume, in bytes.
        offset: u64,
        /// The length in bytes.
        length: u64,
    },
    /// The stream is complete. This is always the last item.
    End(End),
}

/// The reason why a stream is rejected. A `u64` field is the index of the affected frame.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StreamError {
    /// The input does not start with [`MAGIC`].
    #[error("the input is not a snapshot stream: it does not start with BLKDSTRM")]
    Magic,
    /// The input ends before the end frame is complete.
    #[error("the stream is truncated in frame {0}")]
    Truncated(u64),
    /// The frame's header is corrupt, or does not follow the previous frame.
    #[error("frame {0} has a corrupt header or is out of sequence")]
    Chain(u64),
    /// The frame's payload is corrupt.
    #[error("frame {0} is corrupt: its payload does not match its checksum")]
    Checksum(u64),
    /// The frame's checksums are correct, but its content is invalid for the given reason.
    #[error("frame {0} is malformed: {1}")]
    Malformed(u64, &'static str),
    /// The stream has this unsupported format version.
    #[error("the stream has format version {0}, but this program supports only version {FORMAT}")]
    Format(u32),
    /// The stream requires this unsupported feature.
    #[error("the stream requires the feature {0:?}, which this program does not support")]
    Requires(String),
    /// There is input after the end frame.
    #[error("there is trailing data after the end of the stream")]
    Trailing,
    /// The totals in the end frame (first field) differ from those counted by the reader (second field).
    #[error("the stream's end frame declares {0:?}, but the stream contains {1:?}")]
    Counts(End, End),
}

/// The end of the verified prefix of a stream, from which [`Writer::resume`](super::Writer::resume) can
/// continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResumePoint {
    /// The length of the stream in bytes, up to the end of the last complete frame.
    pub bytes: u64,
    pub(crate) chain: u32,
    pub(crate) index: u64,
    /// The volume offset at which the last range ended.
    pub(crate) position: u64,
    pub(crate) totals: End,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Magic,
    Header,
    Payload(RawHeader, Kind),
    Finished,
    Failed(StreamError),
}

/// Decodes and verifies one stream.
#[derive(Debug, Default)]
pub struct Reader {
    state: State,
    /// The bytes received so far of the current magic, header or payload.
    buffer: Vec<u8>,
    /// The volume's size in bytes, once the begin frame has been read.
    volume_size: Option<u64>,
    verified: ResumePoint,
}

impl Reader {
    /// Returns a reader that expects the start of a stream.
    #[must_use]
    pub fn new() -> Reader {
        Reader::default()
    }
    /// Returns the end of the prefix that has been verified so far.
    #[must_use]
    pub fn resume_point(&self) -> ResumePoint {
        self.verified
    }

    /// Consumes bytes from the front of `input` and returns the next item, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a stream, is corrupt, or has an unsupported format. Every later call returns
    /// the same error.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Item>, StreamError> {
        self.advance(input).inspect_err(|error| self.state = State::Failed(error.clone()))
    }
    /// Checks that the stream is complete. Call it at the end of the input.
    ///
    /// # Errors
    ///
    /// Fails if the end frame has not been read, or if decoding failed earlier.
    pub fn finish(&self) -> Result<(), StreamError> {
        match &self.state {
            State::Finished => Ok(()),
            State::Failed(e) => Err(e.clone()),
            State::Magic if self.buffer.is_empty() => Err(StreamError::Magic),
            _ => Err(StreamError::Truncated(self.verified.index)),
        }
    }

    fn advance(&mut self, input: &mut &[u8]) -> Result<Option<Item>, StreamError> {
        loop {
            let want = match &self.state {
                State::Magic => MAGIC.len(),
                State::Header => HEADER,
                State::Payload(h, _) => h.stored.get() as usize,
                State::Finished if input.is_empty() => return Ok(None),
                State::Finished => return Err(StreamError::Trailing),
                State::Failed(e) => return Err(e.clone()),
            };
            let (piece, rest) = input.split_at((want - self.buffer.len()).min(input.len()));
            self.buffer.extend_from_slice(piece);
            *input = rest;
            if self.buffer.len() < want {
                return Ok(None);
            }
            let bytes = std::mem::take(&mut self.buffer);
            match &self.state {
                State::Magic => {
                    if bytes != MAGIC {
                        return Err(StreamError::Magic);
                    }
                    self.verified.bytes = MAGIC.len() as u64;
                    self.state = State::Header;
                }
                State::Header => {
                    let (raw, kind) = self.header(&bytes)?;
                    self.state = State::Payload(raw, kind);
                }
                State::Payload(raw, kind) => {
                    let raw = *raw;
                    let kind = *kind;
                    return self.frame(&raw, kind, bytes).map(Some);
                }
                State::Finished | State::Failed(_) => unreachable!("these states return above"),
            }
        }
    }

    /// Validates a header. The chain is checked first, so that no field of a corrupt header is used.
    fn header(&self, bytes: &[u8]) -> Result<(RawHeader, Kind), StreamError> {
        let index = self.verified.index;
        let raw = RawHeader::read_from_bytes(bytes).map_err(|_| StreamError::Chain(index))?;
        if raw.chained(self.verified.chain) != raw.chain.get() || raw.index.get() != index {
            return Err(StreamError::Chain(index));
        }
        let malformed = |why| Err(StreamError::Malformed(index, why));
        let Some(kind) = Kind::from_code(raw.kind.get()) else { return malformed("unknown frame kind") };
        if (kind == Kind::Begin) != (index == 0) {
            return malformed("the first frame, and no other, must be a begin frame");
        }
        let length = raw.length.get();
        let stored = raw.stored.get();
        let valid_length = match kind {
            Kind::Begin | Kind::End => stored <= TEXT_MAX && length == u64::from(stored),
            Kind::Data => {
                let compressed = raw.codec.get() == Codec::Lz4 as u16;
                let raw_length = length == u64::from(stored);
                length <= u64::from(PAYLOAD_MAX) && u64::from(stored) <= length && (compressed || raw_length)
            }
            Kind::Zero => length <= ZERO_MAX && stored == 0,
        };
        let valid_codec = raw.codec.get() == Codec::Raw as u16
            || (kind == Kind::Data && raw.codec.get() == Codec::Lz4 as u16);
        if !valid_length || !valid_codec {
            return malformed("invalid length or codec");
        }
        if matches!(kind, Kind::Data | Kind::Zero) {
            let offset = raw.offset.get();
            let size = self.volume_size.unwrap_or(0);
            let aligned = length > 0 && offset.is_multiple_of(SECTOR) && length.is_multiple_of(SECTOR);
            let within = offset.checked_add(length).is_some_and(|end| end <= size);
            if !aligned || !within || offset < self.verified.position {
                return malformed("range is unaligned, outside the volume, or out of order");
            }
        }
        Ok((raw, kind))
    }

    fn frame(&mut self, raw: &RawHeader, kind: Kind, stored: Vec<u8>) -> Result<Item, StreamError> {
        let index = self.verified.index;
        if crc32c::crc32c(&stored) != raw.checksum.get() {
            return Err(StreamError::Checksum(index));
        }
        let offset = raw.offset.get();
        let length = raw.length.get();
        let mut totals = self.verified.totals;
        let item = match kind {
            Kind::Begin => {
                let begin = parse_begin(index, &stored)?;
                self.volume_size = Some(begin.size);
                Item::Begin(Box::new(begin))
            }
            Kind::Data => {
                totals.data += length;
                Item::Data { offset, bytes: decompress(index, raw, stored)? }
            }
            Kind::Zero => {
                totals.zeroes += length;
                Item::Zero { offset, length }
            }
            Kind::End => {
                let declared: End = parse_json(index, &stored)?;
                let counted = End { frames: index, ..totals };
                if declared != counted {
                    return Err(StreamError::Counts(declared, counted));
                }
                Item::End(declared)
            }
        };
        self.state = if kind == Kind::End { State::Finished } else { State::Header };
        let position =
            if matches!(kind, Kind::Data | Kind::Zero) { offset + length } else { self.verified.position };
        self.verified = ResumePoint {
            bytes: self.verified.bytes + (HEADER + raw.stored.get() as usize) as u64,
            chain: raw.chain.get(),
            index: index + 1,
            position,
            totals,
        };
        Ok(item)
    }
}

fn decompress(index: u64, raw: &RawHeader, stored: Vec<u8>) -> Result<Vec<u8>, StreamError> {
    if raw.codec.get() == Codec::Raw as u16 {
        return Ok(stored);
    }
    let malformed = StreamError::Malformed(index, "invalid LZ4 data");
    let length = usize::try_from(raw.length.get()).map_err(|_| malformed.clone())?;
    let bytes = lz4_flex::block::decompress(&stored, length).map_err(|_| malformed.clone())?;
    if bytes.len() == length { Ok(bytes) } else { Err(malformed) }
}

fn parse_begin(index: u64, stored: &[u8]) -> Result<Begin, StreamError> {
    /// The one field that every format version has.
    #[derive(serde::Deserialize)]
    struct Version {
        format: u32,
    }
    let version: Version = parse_json(index, stored)?;
    if version.format != FORMAT {
        return Err(StreamError::Format(version.format));
    }
    let begin: Begin = parse_json(index, stored)?;
    if let Some(word) = begin.requires.first() {
        return Err(StreamError::Requires(word.clone()));
    }
    if begin.size == 0 || !begin.size.is_multiple_of(SECTOR) {
        return Err(StreamError::Malformed(index, "volume size is not a positive multiple of 512"));
    }
    Ok(begin)
}

fn parse_json<T: DeserializeOwned>(index: u64, stored: &[u8]) -> Result<T, StreamError> {
    serde_json::from_slice(stored).map_err(|_| StreamError::Malformed(index, "invalid JSON"))
}
