//! The incremental decoder for data-plane frames.
//!
//! A [`Deframer`] accepts the bytes of one connection in pieces of any size and buffers at most one frame. It
//! copies each payload once, into its own block-aligned buffer.
//!
//! The input is untrusted and never causes a panic. Besides the checksums, the decoder checks that ranges and
//! sizes fit the largest chunk or volume, so that later arithmetic on them cannot overflow. After a
//! [`FrameError`] the caller must close the connection.

use crate::frame::{FLAG_DURABLE, FLAG_HAS_CREDIT, FrameError, Header, Kind, RawAck, RawRun, RawVersion};
use crate::ids::{ClusterId, Generation};
use crate::limits::{
    BLOCK, BLOCKS_PER_EXTENT, CHUNK_BLOCKS_MAX, FRAME_HEADER, FRAME_PAYLOAD_MAX, VOLUME_SIZE_MAX,
};
use crate::message::{
    BadBlock, BlockState, BranchInfo, FenceReport, Hello, ManifestEntry, ManifestQuery, Reply, ReplyFrame,
    ReportedRun, Request, RequestFrame, ResyncAttempt, Run, SpaceProbe, Stage, View, ViewEntry,
};
use crate::payload::{PageBuf, Payload};
use crate::record::{Checksum, RECORD_BYTES, Record};
use crate::refusal::Refusal;
use crate::units::BlockRange;
use serde::de::DeserializeOwned;
use zerocopy::FromBytes;

/// A decoded frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// The peer's handshake.
    Hello(Box<Hello>),
    /// The peer refused the handshake or is ending the connection.
    Refuse(Refusal),
    /// The peer asks for a [`Message::Receipt`] (`docs/internals/protocol.md#flow-control`).
    Mark,
    /// The peer has received everything up to the oldest mark that had no receipt.
    Receipt,
    /// A request from a node that runs sessions.
    Request(Box<RequestFrame>),
    /// A reply from a node that stores replicas.
    Reply(ReplyFrame),
}

/// The part of the current frame that is being received.
enum State {
    /// The header, of which this many bytes have arrived.
    Header(usize),
    Body(Header),
    /// The payload, of which this many bytes have arrived. The body is complete.
    Payload(Header, PageBuf, usize),
    /// Decoding failed, and no more input is accepted.
    Failed(FrameError),
}

/// Decodes the frames of one connection.
///
/// ```
/// use proto::deframer::{Deframer, Message};
/// use proto::frame::{PROTOCOL_VERSION, encode_request};
/// use proto::message::{Request, RequestFrame, Scope};
///
/// let ping = RequestFrame { token: 1, scope: Scope::default(), request: Request::Ping };
/// let mut bytes = Vec::new();
/// encode_request(&mut bytes, &ping);
///
/// let mut deframer = Deframer::new();
/// deframer.end_handshake(PROTOCOL_VERSION, proto::ClusterId(7));
/// assert_eq!(deframer.next(&mut &bytes[..50]), Ok(None));
/// assert_eq!(deframer.next(&mut &bytes[50..]), Ok(Some(Message::Request(ping.into()))));
/// ```
pub struct Deframer {
    header: [u8; FRAME_HEADER],
    /// The part of the body that has arrived. The allocation is reused between frames.
    body: Vec<u8>,
    state: State,
    /// The negotiated protocol version. Until it is set, only handshake frames are accepted.
    negotiated: Option<u16>,
    /// The seed of the block checksums. Handshake frames have no payload and do not need it.
    cluster: ClusterId,
}

impl Default for Deframer {
    fn default() -> Deframer {
        Deframer::new()
    }
}

/// The number of extents in the largest chunk.
const EXTENTS_MAX: u32 = CHUNK_BLOCKS_MAX / BLOCKS_PER_EXTENT;

/// A body buffer with a larger capacity in bytes is freed instead of being reused.
const BODY_REUSE_MAX: usize = 64 << 10;

impl Deframer {
    /// Returns a deframer for a new connection, which accepts only handshake frames.
    pub fn new() -> Deframer {
        Deframer {
            header: [0; FRAME_HEADER],
            body: Vec::new(),
            state: State::Header(0),
            negotiated: None,
            cluster: ClusterId::default(),
        }
    }
    /// Ends the handshake. All later frames must have at most this protocol version, and the block checksums of
    /// this cluster.
    pub fn end_handshake(&mut self, protocol: u16, cluster: ClusterId) {
        self.negotiated = Some(protocol);
        self.cluster = cluster;
    }
    /// Consumes bytes from the front of `input` and returns the next message, or `None` if more input is
    /// needed.
    ///
    /// # Errors
    ///
    /// Fails if a frame is invalid. Every later call returns the same error.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Message>, FrameError> {
        self.advance(input).inspect_err(|error| self.state = State::Failed(*error))
    }

    fn advance(&mut self, input: &mut &[u8]) -> Result<Option<Message>, FrameError> {
        loop {
            match &mut self.state {
                State::Header(received) => {
                    let piece = take(input, FRAME_HEADER - *received);
                    self.header[*received..*received + piece.len()].copy_from_slice(piece);
                    *received += piece.len();
                    if *received < FRAME_HEADER {
                        return Ok(None);
                    }
                    let header = Header::read(&self.header, self.negotiated)?;
                    if self.body.capacity() > BODY_REUSE_MAX {
                        self.body = Vec::new();
                    }
                    self.body.clear();
                    self.state = State::Body(header);
                }
                State::Body(header) => {
                    let piece = take(input, header.body_len - self.body.len());
                    self.body.extend_from_slice(piece);
                    if self.body.len() < header.body_len {
                        return Ok(None);
                    }
                    if crc32c::crc32c(&self.body) != header.body_checksum {
                        return Err(FrameError::BodyChecksum);
                    }
                    let pages = PageBuf::for_overwrite(header.payload_len / BLOCK);
                    self.state = State::Payload(*header, pages, 0);
                }
                State::Payload(header, pages, received) => {
                    let piece = take(input, header.payload_len - *received);
                    pages.bytes_mut()[*received..*received + piece.len()].copy_from_slice(piece);
                    *received += piece.len();
                    if *received < header.payload_len {
                        return Ok(None);
                    }
                    let header = *header;
                    let payload = std::mem::take(pages).freeze();
                    self.state = State::Header(0);
                    return decode(self.cluster, &header, &self.body, payload).map(Some);
                }
                State::Failed(e) => return Err(*e),
            }
        }
    }
}

fn take<'a>(input: &mut &'a [u8], want: usize) -> &'a [u8] {
    let (piece, rest) = input.split_at(want.min(input.len()));
    *input = rest;
    piece
}

/// Later versions may append fields after the shard, so trailing bytes are ignored.
fn decode_hello(body: &[u8]) -> Result<Hello, crate::compat::PostcardError> {
    let (mut hello, rest): (Hello, _) = postcard::take_from_bytes(body)?;
    if !rest.is_empty() {
        hello.shard = postcard::take_from_bytes(rest)?.0;
    }
    Ok(hello)
}

fn decode(cluster: ClusterId, header: &Header, body: &[u8], payload: Payload) -> Result<Message, FrameError> {
    Ok(match header.kind {
        Kind::Hello => {
            Message::Hello(Box::new(decode_hello(body).map_err(|_| FrameError::Body(header.kind.code()))?))
        }
        Kind::Refuse => {
            let code: &[u8; 2] = body.first_chunk().ok_or(FrameError::Body(header.kind.code()))?;
            // A newer peer may send a code that this version does not know. It is still a refusal.
            Message::Refuse(Refusal::from_code(u16::from_le_bytes(*code)).unwrap_or(Refusal::WrongVersion))
        }
        Kind::Mark => Message::Mark,
        Kind::Receipt => Message::Receipt,
        k if k.is_reply() => Message::Reply(ReplyFrame {
            token: header.token,
            branch: header.scope.branch,
            drive: header.scope.drive,
            reply: reply(cluster, header, body, payload)?,
        }),
        _ => Message::Request(
            RequestFrame {
                token: header.token,
                scope: header.scope,
                request: request(cluster, header, body, payload)?,
            }
            .into(),
        ),
    })
}

/// Decodes a postcard body and rejects trailing bytes.
fn decode_body<T: DeserializeOwned>(header: &Header, body: &[u8]) -> Result<T, FrameError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(FrameError::Body(header.kind.code())),
    }
}

/// Rejects the body as malformed unless `fits` is true.
fn require(header: &Header, fits: bool) -> Result<(), FrameError> {
    if fits { Ok(()) } else { Err(FrameError::Body(header.kind.code())) }
}

/// Returns whether `view` is newer than the generation that it is compared with.
fn view_follows(view: View, after: Generation) -> bool {
    match view {
        View::Head => true,
        View::At(g) => after < g,
    }
}

fn blocks_of(runs: &[Run]) -> u64 {
    runs.iter().map(|r| u64::from(r.count)).sum()
}

fn refusal(header: &Header, code: u16) -> Result<Refusal, FrameError> {
    Refusal::from_code(code).ok_or(FrameError::Body(header.kind.code()))
}

/// Decodes the record at the start of a body and verifies the payload against it.
fn record(cluster: ClusterId, header: &Header, body: &[u8], payload: &Payload) -> Result<Record, FrameError> {
    let bytes = body.get(..RECORD_BYTES).ok_or(FrameError::Body(header.kind.code()))?;
    let record = Record::decode(bytes, None).map_err(|_| FrameError::Body(header.kind.code()))?;
    if record.matches(cluster, payload) { Ok(record) } else { Err(FrameError::PayloadChecksum) }
}

/// Decodes staged data, and verifies it against its checksums.
fn stage(cluster: ClusterId, header: &Header, body: &[u8], payload: Payload) -> Result<Stage, FrameError> {
    let (origin, next, checksums): (_, Vec<_>, [u32; BLOCKS_PER_EXTENT as usize]) =
        decode_body(header, body)?;
    require(header, next.len() <= Stage::NEXT_MAX && (1..=checksums.len()).contains(&payload.blocks()))?;
    let checksums = checksums.map(Checksum);
    if checksums != Record::checksums_of(cluster, &payload) {
        return Err(FrameError::PayloadChecksum);
    }
    Ok(Stage { origin, next, checksums, payload })
}

fn request(
    cluster: ClusterId,
    header: &Header,
    body: &[u8],
    payload: Payload,
) -> Result<Request, FrameError> {
    Ok(match header.kind {
        Kind::Write => Request::Write {
            record: record(cluster, header, body, &payload)?,
            payload,
            has_credit: header.flags & FLAG_HAS_CREDIT != 0,
        },
        Kind::Repair => {
            let record = record(cluster, header, body, &payload)?;
            let expected_version = RawVersion::read_from_bytes(&body[RECORD_BYTES..])
                .map_err(|_| FrameError::Body(header.kind.code()))?
                .get();
            Request::Repair { record, payload, expected_version }
        }
        Kind::Stage => Request::Stage(stage(cluster, header, body, payload)?),
        Kind::StagedWrite => Request::StagedWrite {
            record: Record::decode(body, None).map_err(|_| FrameError::Body(header.kind.code()))?,
            has_credit: header.flags & FLAG_HAS_CREDIT != 0,
        },
        Kind::Flush => Request::Flush,
        Kind::Watermarks => Request::Watermarks,
        Kind::Configure => Request::Configure { configuration: decode_body(header, body)? },
        Kind::Fence => {
            let (number, holder, size) = decode_body(header, body)?;
            require(header, size <= VOLUME_SIZE_MAX)?;
            Request::Fence { number, holder, size }
        }
        Kind::Create => {
            let (info, chunks): (BranchInfo, _) = decode_body(header, body)?;
            require(header, info.geometry.is_valid())?;
            Request::Create { info, chunks }
        }
        Kind::Survey => {
            let (size, replicas) = decode_body(header, body)?;
            require(header, size <= VOLUME_SIZE_MAX)?;
            Request::Survey { size, replicas }
        }
        Kind::ResyncBegin => {
            let attempt: ResyncAttempt = decode_body(header, body)?;
            let below = attempt.views.last().is_none_or(|g| g < attempt.generation);
            require(header, below && attempt.size <= VOLUME_SIZE_MAX)?;
            Request::ResyncBegin { attempt }
        }
        Kind::ResyncFetch => Request::ResyncFetch { number: decode_body(header, body)? },
        Kind::ResyncEnd => Request::ResyncEnd { number: decode_body(header, body)? },
        Kind::ClearDoubt => Request::ClearDoubt,
        Kind::MarkCompared => Request::MarkCompared,
        Kind::Lease => Request::Lease { epochs: decode_body(header, body)? },
        Kind::LeaseReturn => Request::LeaseReturn { branches: decode_body(header, body)? },
        Kind::Ping => Request::Ping,
        Kind::HandOver => Request::HandOver,
        Kind::HandOverWhenIdle => Request::HandOverWhenIdle,
        Kind::GuestRead => {
            let (offset, len): (u64, u32) = decode_body(header, body)?;
            let blocks = offset.is_multiple_of(BLOCK as u64) && (len as usize).is_multiple_of(BLOCK);
            require(header, blocks && (1..=FRAME_PAYLOAD_MAX).contains(&(len as usize)))?;
            require(header, offset.checked_add(u64::from(len)).is_some_and(|end| end <= VOLUME_SIZE_MAX))?;
            Request::GuestRead { offset, len }
        }
        _ => query(header, body)?,
    })
}

/// Decodes the requests that query a replica without changing its data.
fn query(header: &Header, body: &[u8]) -> Result<Request, FrameError> {
    Ok(match header.kind {
        Kind::Read => {
            let (view, range, bypass_cache, source_process): (_, BlockRange, _, _) =
                decode_body(header, body)?;
            require(header, range.is_valid())?;
            Request::Read { view, range, bypass_cache, source_process }
        }
        Kind::Manifest => {
            let query: Box<ManifestQuery> = decode_body(header, body)?;
            require(header, !query.extents.is_empty() && query.extents.end <= EXTENTS_MAX)?;
            require(header, query.views.iter().next().is_none_or(|oldest| query.base < oldest))?;
            Request::Manifest(query)
        }
        Kind::Fingerprint => {
            let (views, include_head, first_unsealed, unflushed) = decode_body(header, body)?;
            Request::Fingerprint { views, include_head, first_unsealed, unflushed }
        }
        Kind::Changes => {
            let (view, after, range): (_, _, BlockRange) = decode_body(header, body)?;
            require(header, range.is_valid() && view_follows(view, after))?;
            Request::Changes { view, after, range }
        }
        Kind::FindAbsent => {
            let (views, include_head, ranges): (_, _, Vec<BlockRange>) = decode_body(header, body)?;
            let valid = ranges.iter().all(|range| range.is_valid());
            require(header, valid && ranges.is_sorted_by(|left, right| left.end() <= right.first))?;
            Request::FindAbsent { views, include_head, ranges }
        }
        Kind::Credit => {
            let (wanted, probe): (_, Option<SpaceProbe>) = decode_body(header, body)?;
            require(header, probe.is_none_or(|p| p.generation.0 > 0 && p.range.is_valid()))?;
            Request::Credit { wanted, probe }
        }
        Kind::Map => {
            let (view, range): (_, BlockRange) = decode_body(header, body)?;
            require(header, range.is_valid())?;
            Request::Map { view, range }
        }
        Kind::Salvage => {
            let (view, range): (_, BlockRange) = decode_body(header, body)?;
            require(header, range.is_valid() && range.in_one_extent())?;
            Request::Salvage { view, range }
        }
        Kind::Examine => {
            let (baseline, was_in_sync): (Box<crate::holdings::Baseline>, _) = decode_body(header, body)?;
            require(header, baseline.holdings.is_valid())?;
            Request::Examine { baseline, was_in_sync }
        }
        Kind::Verify => {
            let (view, first_extent, extents): (_, u32, u32) = decode_body(header, body)?;
            require(header, first_extent.checked_add(extents).is_some_and(|end| end <= EXTENTS_MAX))?;
            Request::Verify { view, first_extent, extents }
        }
        other => return Err(FrameError::Unexpected(other.code())),
    })
}

fn acks(header: &Header, body: &[u8]) -> Result<Reply, FrameError> {
    let raw = <[RawAck]>::ref_from_bytes(body).map_err(|_| FrameError::Body(header.kind.code()))?;
    Ok(Reply::Acks(raw.iter().map(|a| a.get(header.scope.drive, header.flags & FLAG_DURABLE != 0)).collect()))
}

fn read_done(
    cluster: ClusterId,
    header: &Header,
    body: &[u8],
    payload: Payload,
) -> Result<Reply, FrameError> {
    let malformed = FrameError::Body(header.kind.code());
    let (count, rest) = body.split_first_chunk::<4>().ok_or(malformed)?;
    let runs_bytes =
        (u32::from_le_bytes(*count) as usize).checked_mul(size_of::<RawRun>()).ok_or(malformed)?;
    let (runs, sums) = rest.split_at_checked(runs_bytes).ok_or(malformed)?;
    let runs = <[RawRun]>::ref_from_bytes(runs).map_err(|_| malformed)?;
    let runs: Vec<_> = runs.iter().map(|r| r.get()).collect::<Option<_>>().ok_or(malformed)?;
    let sums = <[zerocopy::little_endian::U32]>::ref_from_bytes(sums).map_err(|_| malformed)?;
    let checksums: Vec<Checksum> = sums.iter().map(|s| Checksum(s.get())).collect();
    let count_blocks =
        |state| runs.iter().filter(|r| r.state == state).map(|r| u64::from(r.count)).sum::<u64>();
    let data = count_blocks(BlockState::Data);
    let bad = count_blocks(BlockState::Bad);
    let blocks = payload.blocks();
    let extra_checksums = checksums.len().checked_sub(blocks).map(|n| n as u64);
    require(
        header,
        data == blocks as u64
            && (extra_checksums == Some(0) || extra_checksums == Some(bad))
            && blocks_of(&runs) <= u64::from(CHUNK_BLOCKS_MAX),
    )?;
    if checksums.iter().take(blocks).enumerate().any(|(i, s)| *s != Checksum::of(cluster, payload.block(i))) {
        return Err(FrameError::PayloadChecksum);
    }
    Ok(Reply::ReadDone { runs, checksums, payload })
}

fn reply(cluster: ClusterId, header: &Header, body: &[u8], payload: Payload) -> Result<Reply, FrameError> {
    Ok(match header.kind {
        Kind::Acks => acks(header, body)?,
        Kind::ReadDone => read_done(cluster, header, body, payload)?,
        Kind::Refused => {
            let (code, version) = decode_body(header, body)?;
            Reply::Refused { refusal: refusal(header, code)?, version }
        }
        Kind::FlushBegun => {
            let (drive, flush) = decode_body(header, body)?;
            Reply::FlushBegun { drive, flush }
        }
        Kind::FlushDone => {
            let (drive, flush) = decode_body(header, body)?;
            Reply::FlushDone { drive, flush }
        }
        Kind::Busy => Reply::Busy,
        Kind::Queued => Reply::Queued,
        Kind::Flushed => Reply::Flushed,
        Kind::FenceReport => {
            let report: FenceReport = decode_body(header, body)?;
            let end = |r: &ReportedRun| r.first.checked_add(r.count).filter(|_| r.count > 0);
            require(header, report.runs.iter().all(|r| end(r).is_some_and(|e| e <= EXTENTS_MAX)))?;
            Reply::FenceReport(report)
        }
        Kind::Done => Reply::Done,
        Kind::ResyncProgress => {
            let (number, bytes_done, bytes_left, bytes_moved) = decode_body(header, body)?;
            Reply::ResyncProgress { number, bytes_done, bytes_left, bytes_moved }
        }
        Kind::ResyncFetched => {
            let (number, bytes_moved) = decode_body(header, body)?;
            Reply::ResyncFetched { number, bytes_moved }
        }
        Kind::ResyncFailed => {
            let (number, code) = decode_body(header, body)?;
            Reply::ResyncFailed { number, refusal: refusal(header, code)? }
        }
        Kind::ManifestPage => {
            let (entries, end): (Vec<ViewEntry>, _) = decode_body(header, body)?;
            require(header, entries.iter().all(|e| e.extent < EXTENTS_MAX))?;
            Reply::Manifest { entries, end }
        }
        Kind::FingerprintDone => Reply::Fingerprint(decode_body(header, body)?),
        Kind::Examined => Reply::Examined(decode_body(header, body)?),
        Kind::Staged => Reply::Staged { is_held: decode_body(header, body)? },
        Kind::Surveyed => Reply::Surveyed(decode_body(header, body)?),
        Kind::CreditGranted => {
            let (granted, allocated) = decode_body(header, body)?;
            Reply::Credit { granted, allocated }
        }
        Kind::MapDone => {
            let runs: Vec<Run> = decode_body(header, body)?;
            require(header, blocks_of(&runs) <= u64::from(CHUNK_BLOCKS_MAX))?;
            Reply::Map { runs }
        }
        Kind::AbsenceDone => Reply::Absence { any: decode_body(header, body)? },
        Kind::Verified => {
            let (extents, bad, next_stored): (Vec<ManifestEntry>, Vec<u32>, Option<u32>) =
                decode_body(header, body)?;
            let in_range = extents.iter().all(|e| e.extent < EXTENTS_MAX);
            require(header, in_range && bad.iter().all(|b| *b < CHUNK_BLOCKS_MAX))?;
            require(header, next_stored.is_none_or(|extent| extent < EXTENTS_MAX))?;
            Reply::Verified { extents, bad, next_stored }
        }
        _ => lease_or_unsolicited(header, body)?,
    })
}

/// Decodes lease replies and unsolicited messages.
fn lease_or_unsolicited(header: &Header, body: &[u8]) -> Result<Reply, FrameError> {
    Ok(match header.kind {
        Kind::Leased => {
            let (refused, unknown) = decode_body(header, body)?;
            Reply::Leased { refused, unknown }
        }
        Kind::Revoke => Reply::Revoke { branches: decode_body(header, body)? },
        Kind::DriveState => {
            let (drive, failed, in_doubt) = decode_body(header, body)?;
            Reply::DriveState { drive, failed, in_doubt }
        }
        Kind::BadBlocks => {
            let (chunk, incarnation, blocks): (_, _, Vec<BadBlock>) = decode_body(header, body)?;
            require(header, blocks.iter().all(|b| b.block < CHUNK_BLOCKS_MAX))?;
            Reply::BadBlocks { chunk, incarnation, blocks }
        }
        other => return Err(FrameError::Unexpected(other.code())),
    })
}

// The payload buffer is allocated as soon as the body is complete, before any payload arrives, so its size
// must stay small.
const _: () = assert!(FRAME_PAYLOAD_MAX <= 1 << 20);

#[cfg(test)]
mod tests;
