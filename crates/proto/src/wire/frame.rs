//! The frame format of the data plane, and its encoder. `docs/internals/protocol.md` is the specification.
//!
//! A frame consists of a 128-byte header with its own CRC, a body, and a payload of whole blocks. The
//! `encode_*` functions append frames to a buffer that the caller reuses, and the
//! [`deframer`](crate::deframer) decodes them. `Write`, `Acks` and `ReadDone` are on the hot path and have
//! fixed layouts, as do `Repair` and `Refuse`. The remaining bodies are empty or use postcard.
//!
//! The deframer of the same version accepts the encoding of every valid message. All lengths are in the
//! header, so the receiver validates them before it reads the body.

use crate::compat::{FeatureLevel, SUPPORTED};
use crate::ids::{BranchId, ChunkIndex, ConfigNumber, DriveId, Epoch, Generation, Incarnation};
use crate::limits::{BLOCK, FRAME_BODY_MAX, FRAME_HEADER, FRAME_PAYLOAD_MAX};
use crate::message::{Ack, BlockState, Hello, Reply, ReplyFrame, Request, RequestFrame, Run, Scope};
use crate::payload::Payload;
use crate::record::RECORD_BYTES;
use crate::refusal::Refusal;
use crate::watermarks::{Version, Watermarks};
use serde::Serialize;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The first four bytes of every frame.
pub const MAGIC: [u8; 4] = *b"blkD";
/// The newest protocol version that this build supports. Protocol versions are feature levels.
///
/// A frame carries the version that introduced its kind, so its bytes are the same in all releases. The receiver
/// accepts it if that version does not exceed the negotiated one.
pub const PROTOCOL_VERSION: u16 = SUPPORTED.max.0;
/// The oldest protocol version that this build supports.
pub const PROTOCOL_VERSION_MIN: u16 = SUPPORTED.min.0;

/// The reason why a received frame is invalid. The receiver closes that connection, and other connections are
/// unaffected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The header does not start with [`MAGIC`].
    #[error("frame does not start with the magic bytes")]
    Magic,
    /// The header's CRC is wrong.
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    /// The frame has this protocol version, which exceeds the negotiated one or is not that of its kind.
    #[error("frame has protocol version {0}, which was not negotiated")]
    Version(u16),
    /// No frame kind has this code.
    #[error("unknown frame kind {0}")]
    Kind(u16),
    /// This frame kind is not allowed in the connection's current state.
    #[error("unexpected frame of kind {0}")]
    Unexpected(u16),
    /// This body length exceeds the limit for the frame's kind.
    #[error("invalid frame body length: {0} bytes")]
    BodyLength(u32),
    /// This payload length is too large, is not a multiple of the block size, or is not allowed for the
    /// frame's kind.
    #[error("invalid frame payload length: {0} bytes")]
    PayloadLength(u32),
    /// The body's CRC is wrong.
    #[error("frame body checksum mismatch")]
    BodyChecksum,
    /// The body of a frame of this kind cannot be decoded or contains out-of-range values.
    #[error("malformed body in frame of kind {0}")]
    Body(u16),
    /// The payload does not match the block checksums in the body.
    #[error("frame payload checksum mismatch")]
    PayloadChecksum,
}

macro_rules! kinds {
    ($($(#[$cfg:meta])? $name:ident = $code:literal;)*) => {
        /// The type of a frame. Apart from the handshake and flow control kinds, each corresponds to a variant of
        /// [`Request`] or [`Reply`].
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u16)]
        pub enum Kind { $($(#[$cfg])? #[doc = concat!("Wire code ", $code, ".")] $name = $code),* }
        impl Kind {
            /// Every kind.
            pub const ALL: &[Kind] = &[$($(#[$cfg])? Kind::$name),*];
            /// Returns the wire code.
            pub const fn code(self) -> u16 { self as u16 }
            /// Returns the kind with this wire code, or `None` if the code is unknown.
            pub const fn from_code(code: u16) -> Option<Kind> {
                match code { $($(#[$cfg])? $code => Some(Kind::$name),)* _ => None }
            }
        }
    };
}
kinds! {
    // Handshake. `Refuse` rejects or ends the whole connection, whereas `Refused` rejects one request.
    Hello = 1; Refuse = 2;
    // Flow control, in both directions.
    Mark = 3; Receipt = 4;
    // Requests, mostly from a session (the only writer of a volume) to a replica. See `Request`.
    Write = 16; Flush = 17; Watermarks = 18; Configure = 19; Fence = 20; Create = 21;
    ResyncBegin = 22; ResyncFetch = 23; ResyncEnd = 24; ClearDoubt = 25; Read = 26; Manifest = 27;
    Repair = 29; Credit = 30; Map = 31; Verify = 32; Lease = 33; LeaseReturn = 34; Ping = 35;
    Changes = 36; FindAbsent = 37; GuestRead = 39; HandOver = 40; HandOverWhenIdle = 41;
    Fingerprint = 44; MarkCompared = 45; Survey = 46; Salvage = 47; Examine = 48;
    Stage = 49; StagedWrite = 50;
    // Replies. See `Reply`. `FlushBegun` and `FlushDone` announce each flush of a drive, whatever caused it,
    // whereas `Flushed` completes one `Flush` request.
    Acks = 64; Refused = 65; FlushBegun = 66; FlushDone = 67; Flushed = 68; FenceReport = 69; Done = 70;
    ResyncProgress = 71; ResyncFetched = 72; ResyncFailed = 73; ReadDone = 74; ManifestPage = 75;
    CreditGranted = 77; MapDone = 78; Verified = 79; Leased = 80; Revoke = 81; DriveState = 82;
    AbsenceDone = 83; BadBlocks = 85; Busy = 86; Queued = 87; FingerprintDone = 89; Surveyed = 90;
    Examined = 91; Staged = 92;
}
impl Kind {
    /// Returns the feature level that introduced the kind.
    pub const fn level(self) -> FeatureLevel {
        match self {
            Kind::Salvage
            | Kind::Examine
            | Kind::Examined
            | Kind::Stage
            | Kind::StagedWrite
            | Kind::Staged => FeatureLevel::V0_4,
            _ => FeatureLevel::FIRST,
        }
    }
    /// Returns whether the frame belongs to the handshake, which all protocol versions understand.
    pub const fn is_handshake(self) -> bool {
        matches!(self, Kind::Hello | Kind::Refuse)
    }
    /// Returns whether the frame is a [`Reply`].
    pub const fn is_reply(self) -> bool {
        self.code() >= Kind::Acks.code()
    }
    /// Returns whether the frame may carry a payload.
    pub const fn has_payload(self) -> bool {
        matches!(self, Kind::Write | Kind::Repair | Kind::Stage | Kind::ReadDone)
    }
    /// Returns the maximum body length in bytes.
    pub const fn body_max(self) -> usize {
        match self {
            Kind::Write | Kind::StagedWrite => RECORD_BYTES,
            // Lists the sender's drives, but arrives before the peer has been validated, so its limit is
            // lower than the general one.
            Kind::Hello => 4 << 20,
            // Later versions may append fields.
            Kind::Refuse => 1024,
            Kind::Repair => RECORD_BYTES + size_of::<RawVersion>(),
            Kind::Mark
            | Kind::Receipt
            | Kind::Flush
            | Kind::Watermarks
            | Kind::ClearDoubt
            | Kind::MarkCompared
            | Kind::Ping
            | Kind::HandOver
            | Kind::HandOverWhenIdle
            | Kind::Flushed
            | Kind::Busy
            | Kind::Queued
            | Kind::Done => 0,
            _ => FRAME_BODY_MAX,
        }
    }
}

/// The binary layout of a frame header. Integers are little-endian, and there is no padding or alignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawHeader {
    /// Always [`MAGIC`].
    pub magic: [u8; 4],
    /// The CRC-32C of the 120 bytes that follow this field.
    pub checksum: U32,
    /// The code of the frame's [`Kind`].
    pub kind: U16,
    /// The protocol version that introduced the kind.
    pub protocol: U16,
    /// The length of the body in bytes.
    pub body_len: U32,
    /// The length of the payload in bytes.
    pub payload_len: U32,
    /// The CRC-32C of the body.
    pub body_checksum: U32,
    /// Matches a reply to its request. It is 0 if the sender needs no matching reply, and in unsolicited
    /// replies such as `Revoke`, `DriveState` and `BadBlocks`. `Acks` also has 0, because each
    /// acknowledgement identifies its write by version.
    pub token: U64,
    /// See [`Scope::drive`].
    pub drive: U64,
    /// See [`Scope::branch`].
    pub branch: U64,
    /// Identifies one placement of a replica on the drive, so that requests for an earlier placement are
    /// refused. See [`Scope::incarnation`].
    pub incarnation: U64,
    /// See [`Scope::configuration`].
    pub configuration: U64,
    /// See [`Scope::chunk`].
    pub chunk: U32,
    /// See [`Scope::epoch`].
    pub epoch: U32,
    /// The session's committed watermark: all in-sync replicas have acknowledged the writes up to this
    /// version.
    pub committed: RawVersion,
    /// The session's durable watermark: all in-sync replicas have flushed the writes up to this version.
    pub durable: RawVersion,
    /// [`FLAG_HAS_CREDIT`], [`FLAG_ACCEPT_UNCOMPARED`] and [`FLAG_DURABLE`].
    pub flags: U32,
    /// Sent as zeroes and ignored on receipt.
    pub reserved: [u8; 20],
}
const _: () = assert!(size_of::<RawHeader>() == FRAME_HEADER);

/// The 16-byte binary layout of a [`Version`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawVersion {
    /// See [`Version::epoch`].
    pub epoch: U32,
    /// Sent as zero and ignored on receipt.
    pub reserved: U32,
    /// See [`Version::seq`].
    pub seq: U64,
}
impl RawVersion {
    /// Converts a version to its binary layout.
    pub fn of(v: Version) -> RawVersion {
        RawVersion { epoch: v.epoch.0.into(), reserved: U32::ZERO, seq: v.seq.into() }
    }
    /// Returns the decoded version.
    pub fn get(self) -> Version {
        Version::new(Epoch(self.epoch.get()), self.seq.get())
    }
}

/// The header flag of a write that spends a *credit*: one free extent that the drive has reserved for the
/// session, so that the write cannot fail for lack of space.
pub const FLAG_HAS_CREDIT: u32 = 1;
/// The header flag that carries [`Scope::accept_uncompared`].
pub const FLAG_ACCEPT_UNCOMPARED: u32 = 2;
/// The header flag of an `Acks` frame in which every acknowledgement is [`Ack::durable`].
pub const FLAG_DURABLE: u32 = 4;

/// The 32-byte binary layout of an [`Ack`]. The frame header supplies the drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawAck {
    branch: U64,
    seq: U64,
    epoch: U32,
    chunk: U32,
    extents: U32,
    service_micros: U32,
}
const _: () = assert!(size_of::<RawAck>() == 32);
impl RawAck {
    fn of(a: &Ack) -> RawAck {
        RawAck {
            branch: a.branch.0.into(),
            seq: a.version.seq.into(),
            epoch: a.version.epoch.0.into(),
            chunk: a.chunk.0.into(),
            extents: a.new_extents.into(),
            service_micros: a.service_micros.into(),
        }
    }
    pub(crate) fn get(self, drive: DriveId, durable: bool) -> Ack {
        Ack {
            branch: BranchId(self.branch.get()),
            drive,
            version: Version::new(Epoch(self.epoch.get()), self.seq.get()),
            chunk: ChunkIndex(self.chunk.get()),
            new_extents: self.extents.get(),
            service_micros: self.service_micros.get(),
            durable,
        }
    }
}

/// The 24-byte binary layout of a [`Run`] in a read reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct RawRun {
    count: U32,
    state: U32,
    seq: U64,
    epoch: U32,
    generation: U32,
}
const _: () = assert!(size_of::<RawRun>() == 24);
impl RawRun {
    fn of(r: &Run) -> RawRun {
        RawRun {
            count: r.count.into(),
            state: match r.state {
                BlockState::Data => 0,
                BlockState::Zero => 1,
                BlockState::Absent => 2,
                BlockState::Bad => 3,
            }
            .into(),
            seq: r.version.seq.into(),
            epoch: r.version.epoch.0.into(),
            generation: r.generation.0.into(),
        }
    }
    pub(crate) fn get(self) -> Option<Run> {
        let state = match self.state.get() {
            0 => BlockState::Data,
            1 => BlockState::Zero,
            2 => BlockState::Absent,
            3 => BlockState::Bad,
            _ => return None,
        };
        Some(Run {
            count: self.count.get(),
            state,
            version: Version::new(Epoch(self.epoch.get()), self.seq.get()),
            generation: Generation(self.generation.get()),
        })
    }
}

/// A validated frame header: its magic number and CRC are correct, its kind is known, and its lengths are
/// within their limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The type of the frame.
    pub kind: Kind,
    /// The protocol version that introduced the kind.
    pub protocol: u16,
    /// The length of the body in bytes.
    pub body_len: usize,
    /// The length of the payload in bytes.
    pub payload_len: usize,
    /// The expected CRC-32C of the body.
    pub body_checksum: u32,
    /// Matches a reply to its request. See [`RawHeader::token`].
    pub token: u64,
    /// The frame's address and the session's state.
    pub scope: Scope,
    /// The flags that are not part of the scope: [`FLAG_HAS_CREDIT`] and [`FLAG_DURABLE`].
    pub flags: u32,
}

/// The offset at which the part of the header that its CRC covers starts.
const CHECKSUMMED_FROM: usize = 8;

impl Header {
    fn write(&self, to: &mut [u8]) {
        let mut raw = RawHeader {
            magic: MAGIC,
            checksum: U32::ZERO,
            kind: self.kind.code().into(),
            protocol: self.protocol.into(),
            body_len: u32::try_from(self.body_len).expect("bounded by FRAME_BODY_MAX").into(),
            payload_len: u32::try_from(self.payload_len).expect("bounded by FRAME_PAYLOAD_MAX").into(),
            body_checksum: self.body_checksum.into(),
            token: self.token.into(),
            drive: self.scope.drive.0.into(),
            branch: self.scope.branch.0.into(),
            incarnation: self.scope.incarnation.0.into(),
            configuration: self.scope.configuration.0.into(),
            chunk: self.scope.chunk.0.into(),
            epoch: self.scope.epoch.0.into(),
            committed: RawVersion::of(self.scope.watermarks.committed),
            durable: RawVersion::of(self.scope.watermarks.durable),
            flags: (self.flags | if self.scope.accept_uncompared { FLAG_ACCEPT_UNCOMPARED } else { 0 })
                .into(),
            reserved: [0; 20],
        };
        raw.checksum = crc32c::crc32c(&raw.as_bytes()[CHECKSUMMED_FROM..]).into();
        to.copy_from_slice(raw.as_bytes());
    }
    /// Decodes and validates a header. `negotiated` is the negotiated protocol version, or `None` during the
    /// handshake.
    ///
    /// # Errors
    ///
    /// Fails if the magic number, CRC, kind, version or a length is invalid, or if the kind is not allowed in
    /// this phase of the connection.
    pub fn read(bytes: &[u8; FRAME_HEADER], negotiated: Option<u16>) -> Result<Header, FrameError> {
        let raw: RawHeader = zerocopy::transmute!(*bytes);
        if raw.magic != MAGIC {
            return Err(FrameError::Magic);
        }
        if raw.checksum.get() != crc32c::crc32c(&bytes[CHECKSUMMED_FROM..]) {
            return Err(FrameError::HeaderChecksum);
        }
        let code = raw.kind.get();
        let kind = Kind::from_code(code).ok_or(FrameError::Kind(code))?;
        match negotiated {
            None if !kind.is_handshake() => return Err(FrameError::Unexpected(code)),
            Some(_) if kind == Kind::Hello => return Err(FrameError::Unexpected(code)),
            Some(v)
                if !kind.is_handshake()
                    && (raw.protocol.get() > v || raw.protocol.get() != kind.level().0) =>
            {
                return Err(FrameError::Version(raw.protocol.get()));
            }
            _ => {}
        }
        let body = raw.body_len.get();
        let payload = raw.payload_len.get();
        if body as usize > kind.body_max() {
            return Err(FrameError::BodyLength(body));
        }
        let fits = payload as usize <= FRAME_PAYLOAD_MAX && (payload as usize).is_multiple_of(BLOCK);
        if !fits || (payload != 0 && !kind.has_payload()) {
            return Err(FrameError::PayloadLength(payload));
        }
        Ok(Header {
            kind,
            protocol: raw.protocol.get(),
            body_len: body as usize,
            payload_len: payload as usize,
            body_checksum: raw.body_checksum.get(),
            token: raw.token.get(),
            scope: Scope {
                drive: DriveId(raw.drive.get()),
                branch: BranchId(raw.branch.get()),
                chunk: ChunkIndex(raw.chunk.get()),
                epoch: Epoch(raw.epoch.get()),
                incarnation: Incarnation(raw.incarnation.get()),
                configuration: ConfigNumber(raw.configuration.get()),
                watermarks: Watermarks { committed: raw.committed.get(), durable: raw.durable.get() },
                accept_uncompared: raw.flags.get() & FLAG_ACCEPT_UNCOMPARED != 0,
            },
            flags: raw.flags.get() & !FLAG_ACCEPT_UNCOMPARED,
        })
    }
}

/// A frame under construction at the end of `out`. The header is filled in last, when the lengths are known.
struct FrameBuilder<'a> {
    out: &'a mut Vec<u8>,
    start: usize,
    token: u64,
    scope: Scope,
    flags: u32,
}

impl FrameBuilder<'_> {
    fn new(out: &mut Vec<u8>, token: u64, scope: Scope) -> FrameBuilder<'_> {
        let start = out.len();
        out.resize(start + FRAME_HEADER, 0);
        FrameBuilder { out, start, token, scope, flags: 0 }
    }
    fn append(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }
    /// Completes a frame whose body is the postcard encoding of `body`.
    fn postcard(self, kind: Kind, body: impl Serialize) {
        postcard::to_extend(&body, self.out).expect("writing to a Vec cannot fail");
        self.end(kind);
    }
    /// Completes the frame by writing its header. The caller must append `payload`.
    fn end_with(self, kind: Kind, payload: &Payload) {
        let body_at = self.start + FRAME_HEADER;
        let body_len = self.out.len() - body_at;
        assert!(body_len <= kind.body_max(), "body of {body_len} bytes is too long for {kind:?}");
        assert!(payload.len() <= FRAME_PAYLOAD_MAX, "payload of {} bytes is too long", payload.len());
        assert!(payload.is_empty() || kind.has_payload(), "{kind:?} cannot carry a payload");
        let header = Header {
            kind,
            protocol: kind.level().0,
            body_len,
            payload_len: payload.len(),
            body_checksum: crc32c::crc32c(&self.out[body_at..]),
            token: self.token,
            scope: self.scope,
            flags: self.flags,
        };
        header.write(&mut self.out[self.start..body_at]);
    }
    fn end(self, kind: Kind) {
        self.end_with(kind, &Payload::empty());
    }
}

/// Appends a [`Hello`] frame to `out`.
pub fn encode_hello(out: &mut Vec<u8>, hello: &Hello) {
    let builder = FrameBuilder::new(out, 0, Scope::default());
    match hello.shard {
        crate::ShardId::ONLY => builder.postcard(Kind::Hello, hello),
        shard => builder.postcard(Kind::Hello, (hello, shard)),
    }
}

/// Appends a frame that refuses a handshake or ends a connection.
pub fn encode_refuse(out: &mut Vec<u8>, refusal: Refusal) {
    let mut builder = FrameBuilder::new(out, 0, Scope::default());
    builder.append(&refusal.code().to_le_bytes());
    builder.end(Kind::Refuse);
}

/// Appends a frame that asks the peer for a receipt.
pub fn encode_mark(out: &mut Vec<u8>) {
    FrameBuilder::new(out, 0, Scope::default()).end(Kind::Mark);
}

/// Appends the response to a mark.
pub fn encode_receipt(out: &mut Vec<u8>) {
    FrameBuilder::new(out, 0, Scope::default()).end(Kind::Receipt);
}

/// Appends a request frame to `out`.
///
/// # Panics
///
/// Panics if the body or payload exceeds its limit.
pub fn encode_request(out: &mut Vec<u8>, frame: &RequestFrame) {
    encode_request_head(out, frame);
    out.extend_from_slice(request_payload(frame).map_or(&[], Payload::bytes));
}

pub(super) fn request_payload(frame: &RequestFrame) -> Option<&Payload> {
    match &frame.request {
        Request::Write { payload, .. } | Request::Repair { payload, .. } => Some(payload),
        Request::Stage(stage) => Some(&stage.payload),
        _ => None,
    }
}

/// Appends the header and the body of a request frame.
pub(super) fn encode_request_head(out: &mut Vec<u8>, frame: &RequestFrame) {
    let mut builder = FrameBuilder::new(out, frame.token, frame.scope);
    match &frame.request {
        Request::Write { record, payload, has_credit } => {
            builder.flags = if *has_credit { FLAG_HAS_CREDIT } else { 0 };
            builder.append(&record.encode());
            builder.end_with(Kind::Write, payload);
        }
        Request::Repair { record, payload, expected_version } => {
            builder.append(&record.encode());
            builder.append(RawVersion::of(*expected_version).as_bytes());
            builder.end_with(Kind::Repair, payload);
        }
        Request::Stage(stage) => {
            let body = (stage.origin, &stage.next, stage.checksums.map(|checksum| checksum.0));
            postcard::to_extend(&body, builder.out).expect("writing to a Vec cannot fail");
            builder.end_with(Kind::Stage, &stage.payload);
        }
        Request::StagedWrite { record, has_credit } => {
            builder.flags = if *has_credit { FLAG_HAS_CREDIT } else { 0 };
            builder.append(&record.encode());
            builder.end(Kind::StagedWrite);
        }
        Request::Flush => builder.end(Kind::Flush),
        Request::Watermarks => builder.end(Kind::Watermarks),
        Request::Configure { configuration } => builder.postcard(Kind::Configure, configuration),
        // `number` identifies this fence request, and the `FenceReport` repeats it.
        Request::Fence { number, holder, size } => builder.postcard(Kind::Fence, (number, holder, size)),
        Request::Create { info, chunks } => builder.postcard(Kind::Create, (info, chunks)),
        // In the resync requests and their replies, `number` identifies the resync attempt.
        Request::Survey { size, replicas } => builder.postcard(Kind::Survey, (size, replicas)),
        Request::ResyncBegin { attempt } => builder.postcard(Kind::ResyncBegin, attempt),
        Request::ResyncFetch { number } => builder.postcard(Kind::ResyncFetch, number),
        Request::ResyncEnd { number } => builder.postcard(Kind::ResyncEnd, number),
        Request::ClearDoubt => builder.end(Kind::ClearDoubt),
        Request::Fingerprint { views, include_head, first_unsealed, unflushed } => {
            builder.postcard(Kind::Fingerprint, (views, include_head, first_unsealed, unflushed))
        }
        Request::MarkCompared => builder.end(Kind::MarkCompared),
        Request::Read { view, range, bypass_cache, source_process } => {
            builder.postcard(Kind::Read, (view, range, bypass_cache, source_process))
        }
        Request::Manifest(query) => builder.postcard(Kind::Manifest, query),
        Request::Changes { view, after, range } => builder.postcard(Kind::Changes, (view, after, range)),
        Request::FindAbsent { views, include_head, ranges } => {
            builder.postcard(Kind::FindAbsent, (views, include_head, ranges))
        }
        Request::Credit { wanted, probe } => builder.postcard(Kind::Credit, (wanted, probe)),
        Request::Map { view, range } => builder.postcard(Kind::Map, (view, range)),
        Request::Salvage { view, range } => builder.postcard(Kind::Salvage, (view, range)),
        Request::Examine { baseline, was_in_sync } => {
            builder.postcard(Kind::Examine, (baseline, was_in_sync))
        }
        Request::Verify { view, first_extent, extents } => {
            builder.postcard(Kind::Verify, (view, first_extent, extents))
        }
        Request::Lease { epochs } => builder.postcard(Kind::Lease, epochs),
        Request::LeaseReturn { branches } => builder.postcard(Kind::LeaseReturn, branches),
        Request::Ping => builder.end(Kind::Ping),
        Request::GuestRead { offset, len } => builder.postcard(Kind::GuestRead, (offset, len)),
        Request::HandOver => builder.end(Kind::HandOver),
        Request::HandOverWhenIdle => builder.end(Kind::HandOverWhenIdle),
    }
}

/// Appends a reply frame to `out`.
///
/// # Panics
///
/// Panics if the body or payload exceeds its limit, an acknowledgement is for a drive other than the frame's,
/// or a read reply has fewer checksums than blocks.
pub fn encode_reply(out: &mut Vec<u8>, frame: &ReplyFrame) {
    encode_reply_head(out, frame);
    out.extend_from_slice(reply_payload(frame).map_or(&[], Payload::bytes));
}

pub(super) fn reply_payload(frame: &ReplyFrame) -> Option<&Payload> {
    if let Reply::ReadDone { payload, .. } = &frame.reply { Some(payload) } else { None }
}

/// Appends the header and the body of a reply frame.
pub(super) fn encode_reply_head(out: &mut Vec<u8>, frame: &ReplyFrame) {
    let scope = Scope { drive: frame.drive, branch: frame.branch, ..Scope::default() };
    let mut builder = FrameBuilder::new(out, frame.token, scope);
    match &frame.reply {
        Reply::Acks(acks) => {
            for ack in acks {
                assert_eq!(ack.drive, frame.drive, "all acks in a frame must be for its drive");
                builder.append(RawAck::of(ack).as_bytes());
            }
            if !acks.is_empty() && acks.iter().all(|ack| ack.durable) {
                builder.flags = FLAG_DURABLE;
            }
            builder.end(Kind::Acks);
        }
        Reply::ReadDone { runs, checksums, payload } => {
            // A reply to a resync target has more checksums than blocks: the expected checksums of bad blocks
            // follow, although their data is not sent.
            assert!(checksums.len() >= payload.blocks(), "every block needs a checksum");
            let count = u32::try_from(runs.len()).expect("a run is at least one block");
            builder.append(&count.to_le_bytes());
            runs.iter().for_each(|run| builder.append(RawRun::of(run).as_bytes()));
            checksums.iter().for_each(|checksum| builder.append(&checksum.0.to_le_bytes()));
            builder.end_with(Kind::ReadDone, payload);
        }
        Reply::Refused { refusal, version } => builder.postcard(Kind::Refused, (refusal.code(), version)),
        Reply::FlushBegun { drive, flush } => builder.postcard(Kind::FlushBegun, (drive, flush)),
        Reply::FlushDone { drive, flush } => builder.postcard(Kind::FlushDone, (drive, flush)),
        Reply::Busy => builder.end(Kind::Busy),
        Reply::Queued => builder.end(Kind::Queued),
        Reply::Flushed => builder.end(Kind::Flushed),
        Reply::FenceReport(report) => builder.postcard(Kind::FenceReport, report),
        Reply::Done => builder.end(Kind::Done),
        Reply::ResyncProgress { number, bytes_done, bytes_left, bytes_moved } => {
            builder.postcard(Kind::ResyncProgress, (number, bytes_done, bytes_left, bytes_moved))
        }
        Reply::ResyncFetched { number, bytes_moved } => {
            builder.postcard(Kind::ResyncFetched, (number, bytes_moved))
        }
        Reply::ResyncFailed { number, refusal } => {
            builder.postcard(Kind::ResyncFailed, (number, refusal.code()))
        }
        Reply::Manifest { entries, end } => builder.postcard(Kind::ManifestPage, (entries, end)),
        Reply::Fingerprint(fingerprint) => builder.postcard(Kind::FingerprintDone, fingerprint),
        Reply::Examined(lost) => builder.postcard(Kind::Examined, lost),
        Reply::Staged { is_held } => builder.postcard(Kind::Staged, is_held),
        Reply::Surveyed(findings) => builder.postcard(Kind::Surveyed, findings),
        Reply::Credit { granted, allocated } => builder.postcard(Kind::CreditGranted, (granted, allocated)),
        Reply::Absence { any } => builder.postcard(Kind::AbsenceDone, any),
        Reply::Map { runs } => builder.postcard(Kind::MapDone, runs),
        Reply::Verified { extents, bad, next_stored } => {
            builder.postcard(Kind::Verified, (extents, bad, next_stored))
        }
        Reply::Leased { refused, unknown } => builder.postcard(Kind::Leased, (refused, unknown)),
        Reply::Revoke { branches } => builder.postcard(Kind::Revoke, branches),
        Reply::DriveState { drive, failed, in_doubt } => {
            builder.postcard(Kind::DriveState, (drive, failed, in_doubt))
        }
        Reply::BadBlocks { chunk, incarnation, blocks } => {
            builder.postcard(Kind::BadBlocks, (chunk, incarnation, blocks))
        }
    }
}
