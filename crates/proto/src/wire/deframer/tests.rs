//! Round trips of every message with arbitrary fragmentation, and rejection of invalid input.

use super::*;
use crate::configuration::{Configuration, Member, MemberState, ReplicaLocation};
use crate::frame::{MAGIC, PROTOCOL_VERSION, encode_hello, encode_refuse, encode_reply, encode_request};
use crate::generations::Generations;
use crate::ids::*;
use crate::limits::{BLOCK, FRAME_HEADER};
use crate::message::*;
use crate::record::RecordKind;
use crate::units::{BlockRange, Geometry};
use crate::watermarks::{Version, Watermarks};
use proptest::prelude::*;

const CLUSTER: ClusterId = ClusterId(1);

fn version() -> impl Strategy<Value = Version> {
    (0..9u32, any::<u64>()).prop_map(|(e, s)| Version::new(Epoch(e), s))
}
fn range() -> impl Strategy<Value = BlockRange> {
    (0..1000u32, 1..64u32).prop_map(|(f, c)| BlockRange::new(f, c))
}
fn location() -> impl Strategy<Value = ReplicaLocation> {
    (1..9u32, any::<u64>(), any::<u64>()).prop_map(|(n, d, i)| ReplicaLocation {
        node: NodeId(n),
        drive: DriveId(d),
        incarnation: Incarnation(i),
    })
}
fn configuration() -> impl Strategy<Value = Configuration> {
    let state = prop::sample::select(&[MemberState::InSync, MemberState::Stale, MemberState::Leaving][..]);
    let member = (location(), state).prop_map(|(location, state)| Member { location, state });
    (any::<u64>(), prop::collection::vec(member, 0..8)).prop_map(|(number, members)| Configuration {
        number: ConfigNumber(number),
        members: members.into_iter().collect(),
    })
}
fn scope() -> impl Strategy<Value = Scope> {
    (any::<[u64; 4]>(), any::<[u32; 2]>(), version(), version()).prop_map(|(a, b, committed, durable)| {
        Scope {
            drive: DriveId(a[0]),
            branch: BranchId(a[1]),
            chunk: ChunkIndex(b[0]),
            epoch: Epoch(b[1]),
            incarnation: Incarnation(a[2]),
            configuration: ConfigNumber(a[3]),
            watermarks: Watermarks { committed, durable },
            accept_uncompared: b[0] % 2 == 1,
        }
    })
}
fn payload() -> impl Strategy<Value = Payload> {
    (1..=16usize, any::<u8>()).prop_map(|(blocks, seed)| {
        let bytes: Vec<u8> =
            (0..blocks * BLOCK).map(|i| seed.wrapping_add(u8::try_from(i % 251).unwrap())).collect();
        Payload::copy_of(&bytes)
    })
}
fn write_record() -> impl Strategy<Value = (Record, Payload)> {
    (payload(), any::<u64>(), 0..99u32, version(), 0..50u32, any::<bool>()).prop_map(
        |(p, branch, chunk, version, extent, zero)| {
            let (kind, payload) =
                if zero { (RecordKind::Zero, Payload::empty()) } else { (RecordKind::Write, p.clone()) };
            let record = Record {
                kind,
                branch: BranchId(branch),
                chunk: ChunkIndex(chunk),
                range: BlockRange::new(extent * 16, u32::try_from(p.blocks()).unwrap()),
                version,
                generation: Generation(1),
                incarnation: Incarnation(4),
                key: KeyId(0),
                checksums: Record::checksums_of(CLUSTER, &payload),
            };
            (record, payload)
        },
    )
}
fn view() -> impl Strategy<Value = View> {
    prop_oneof![Just(View::Head), any::<u32>().prop_map(|g| View::At(Generation(g)))]
}
/// Generates a view and an older generation.
fn view_after() -> impl Strategy<Value = (View, Generation)> {
    prop_oneof![
        any::<u32>().prop_map(|g| (View::Head, Generation(g))),
        (1..u32::MAX).prop_map(|g| (View::At(Generation(g)), Generation(g / 2))),
    ]
}
fn generations() -> impl Strategy<Value = Generations> {
    prop::collection::vec(1..99u32, 0..9).prop_map(|v| v.into_iter().map(Generation).collect())
}
fn process() -> impl Strategy<Value = Option<ProcessNumber>> {
    prop::option::of(any::<u64>().prop_map(ProcessNumber))
}
fn info() -> impl Strategy<Value = BranchInfo> {
    (any::<u64>(), "[a-z]{1,20}", prop::option::of((any::<u64>(), any::<u32>()))).prop_map(
        |(branch, name, parent)| BranchInfo {
            branch: BranchId(branch),
            label: crate::VolumeLabel {
                name,
                condition: if branch % 2 == 0 {
                    crate::VolumeCondition::InTrash
                } else {
                    crate::VolumeCondition::Restoring
                },
                as_of: crate::CommitIndex(branch),
                key: (branch % 3 == 1).then_some(crate::keys::DataKeyId(branch)),
                compression: branch % 3 == 2,
            },
            geometry: Geometry { size: 1 << 30, chunk_shift: 28 },
            parent: parent.map(|(b, g)| (BranchId(b), Generation(g))),
            relink: parent.map(|(_, g)| crate::Relink { from: Generation(g), parent: None }),
            generation: Generation(3),
        },
    )
}
fn manifest_query() -> impl Strategy<Value = ManifestQuery> {
    (generations(), 0..65536u32, any::<(bool, Option<u64>)>(), process()).prop_map(
        |(views, first, (include_head, known), source_process)| {
            let base = Generation(views.iter().next().map_or(0, |oldest| oldest.0 - 1));
            ManifestQuery { base, views, include_head, extents: first..65536, known, source_process }
        },
    )
}
fn view_entry() -> impl Strategy<Value = ViewEntry> {
    (0..65536u32, view_after(), any::<(u16, u64)>(), version()).prop_map(
        |(extent, (view, _), (blocks, hash), version)| ViewEntry { extent, view, blocks, hash, version },
    )
}
fn attempt() -> impl Strategy<Value = ResyncAttempt> {
    (any::<u64>(), generations(), location(), location()).prop_map(|(n, views, source, target)| {
        ResyncAttempt {
            number: n,
            epoch: Epoch(3),
            chunk: ChunkIndex(4),
            configuration: ConfigNumber(n ^ 1),
            generation: Generation(99),
            views,
            include_head: n % 5 != 0,
            source,
            source_process: ProcessNumber(n),
            target,
            target_process: ProcessNumber(n ^ 7),
            accept_bad_blocks: false,
            compare_all: n % 3 == 0,
            size: n >> 20,
        }
    })
}

fn create() -> impl Strategy<Value = Request> {
    let chunk = (any::<u32>(), any::<u64>(), configuration()).prop_map(|(c, i, configuration)| ChunkRecord {
        chunk: ChunkIndex(c),
        incarnation: Incarnation(i),
        configuration,
    });
    (info(), prop::collection::vec(chunk, 0..5)).prop_map(|(info, chunks)| Request::Create { info, chunks })
}

/// Generates every kind of request. `the_generators_cover_every_frame_kind` fails if one is missing.
fn request_of() -> impl Strategy<Value = Request> {
    let n = any::<u64>();
    let probe = (1..9u32, range(), any::<bool>()).prop_map(|(g, range, zero)| SpaceProbe {
        generation: Generation(g),
        range,
        zero,
        optional: zero && g % 2 == 0,
    });
    prop_oneof![
        (write_record(), any::<bool>()).prop_map(|((record, payload), has_credit)| Request::Write {
            record,
            payload,
            has_credit
        }),
        (write_record(), any::<bool>())
            .prop_map(|((record, _), has_credit)| Request::StagedWrite { record, has_credit }),
        (write_record().prop_filter("only data is staged", |(_, payload)| !payload.is_empty()), 0..3usize)
            .prop_map(|((record, payload), hops)| {
                let next = vec![(NodeId(3), crate::DriveId(4)); hops];
                Request::Stage(Stage { origin: NodeId(2), next, checksums: record.checksums, payload })
            }),
        Just(Request::Flush),
        Just(Request::Watermarks),
        configuration()
            .prop_map(|configuration| Request::Configure { configuration: Box::new(configuration) }),
        any::<u32>().prop_map(|number| Request::Fence {
            number,
            holder: NodeId(number ^ 5),
            size: u64::from(number)
        }),
        create(),
        attempt().prop_map(|attempt| Request::ResyncBegin { attempt }),
        n.prop_map(|number| Request::ResyncFetch { number }),
        n.prop_map(|number| Request::ResyncEnd { number }),
        Just(Request::ClearDoubt),
        Just(Request::MarkCompared),
        any::<(u32, u32, u64)>().prop_map(|(size, chunk, incarnation)| Request::Survey {
            size: size.into(),
            replicas: vec![(ChunkIndex(chunk), Incarnation(incarnation))],
        }),
        (generations(), any::<bool>(), any::<u32>()).prop_map(|(views, include_head, first)| {
            Request::Fingerprint {
                views,
                include_head,
                first_unsealed: Generation(first),
                unflushed: vec![0..1, 2..first],
            }
        }),
        (view(), range(), any::<bool>(), process()).prop_map(
            |(view, range, bypass_cache, source_process)| {
                Request::Read { view, range, bypass_cache, source_process }
            }
        ),
        manifest_query().prop_map(|query| Request::Manifest(query.into())),
        (view_after(), range()).prop_map(|((view, after), range)| Request::Changes { view, after, range }),
        (generations(), any::<bool>(), range()).prop_map(|(views, include_head, range)| {
            Request::FindAbsent { views, include_head, ranges: vec![range] }
        }),
        (write_record(), version()).prop_map(|((record, payload), expected_version)| Request::Repair {
            record,
            payload,
            expected_version
        }),
        (any::<u32>(), prop::option::of(probe)).prop_map(|(wanted, probe)| Request::Credit { wanted, probe }),
        (view(), range()).prop_map(|(view, range)| Request::Map { view, range }),
        (view(), 0..9999u32)
            .prop_map(|(view, e)| Request::Salvage { view, range: BlockRange::new(e * 16 + 3, 7) }),
        (version(), version(), any::<bool>()).prop_map(|(floor, recent, was_in_sync)| {
            let holdings = crate::holdings::Holdings::new(floor, [(3..7, recent)]);
            let baseline = Box::new(crate::holdings::Baseline { holdings, ..Default::default() });
            Request::Examine { baseline, was_in_sync }
        }),
        (view(), 0..9999u32).prop_map(|(view, e)| Request::Verify { view, first_extent: e, extents: 7 }),
        epochs().prop_map(|epochs| Request::Lease { epochs }),
        branches().prop_map(|branches| Request::LeaseReturn { branches }),
        Just(Request::Ping),
        (0..(1u64 << 32) - 256, 1..257u32)
            .prop_map(|(block, n)| Request::GuestRead { offset: block << 12, len: n << 12 }),
        Just(Request::HandOver),
        Just(Request::HandOverWhenIdle),
    ]
}

fn runs() -> impl Strategy<Value = Vec<Run>> {
    let states = vec![BlockState::Data, BlockState::Zero, BlockState::Absent, BlockState::Bad];
    let run = (1..9u32, prop::sample::select(states), version(), any::<u32>().prop_map(Generation))
        .prop_map(|(count, state, version, generation)| Run { count, state, version, generation });
    prop::collection::vec(run, 0..6)
}
fn branches() -> impl Strategy<Value = Vec<BranchId>> {
    prop::collection::vec(any::<u64>().prop_map(BranchId), 0..9)
}
fn epochs() -> impl Strategy<Value = Vec<(BranchId, Epoch)>> {
    prop::collection::vec((any::<u64>().prop_map(BranchId), any::<u32>().prop_map(Epoch)), 0..9)
}
fn read_done() -> impl Strategy<Value = Reply> {
    (runs(), any::<u8>(), any::<bool>()).prop_map(|(runs, fill, resync)| {
        let count_blocks = |state| runs.iter().filter(|r| r.state == state).map(|r| r.count).sum::<u32>();
        let data = count_blocks(BlockState::Data);
        let bad = if resync { count_blocks(BlockState::Bad) } else { 0 };
        let payload = Payload::copy_of(&vec![fill; data as usize * BLOCK]);
        let sums = (0..payload.blocks()).map(|i| Checksum::of(CLUSTER, payload.block(i)));
        let checksums = sums.chain((0..bad).map(Checksum)).collect();
        Reply::ReadDone { runs, checksums, payload }
    })
}
fn refusal_of() -> impl Strategy<Value = Refusal> {
    (0..Refusal::ALL.len()).prop_map(|i| Refusal::ALL[i])
}
fn report() -> impl Strategy<Value = FenceReport> {
    (any::<u32>(), any::<bool>(), version(), prop::collection::vec((0..65535u32, version()), 0..9)).prop_map(
        |(fence, in_doubt, v, es)| FenceReport {
            fence,
            in_doubt,
            uncompared: !in_doubt,
            watermarks: Watermarks { committed: v, durable: v },
            more: fence % 2 == 1,
            runs: es
                .into_iter()
                .map(|(first, version)| ReportedRun {
                    chunk: ChunkIndex(1),
                    first,
                    count: 1 + fence % (65536 - first),
                    generation: Generation(1),
                    version,
                })
                .collect(),
            chunks: vec![(ChunkIndex(fence), Incarnation(8))],
            unpromoted: Vec::from_iter(in_doubt.then_some(ChunkIndex(fence))),
            free_extents: u64::from(fence),
        },
    )
}
fn reply_of() -> impl Strategy<Value = Reply> {
    let n = any::<u64>();
    let d = any::<u64>().prop_map(DriveId);
    let bad_block = (0..65_536_u32, view(), version()).prop_map(|(block, view, version)| BadBlock {
        block,
        view,
        generation: Generation(2),
        version,
    });
    prop_oneof![
        prop::collection::vec((any::<u64>(), version(), any::<[u32; 3]>()), 0..20).prop_map(|acks| {
            let durable = acks.len() % 2 == 1;
            let ack = |(b, version, [chunk, new_extents, service_micros]): (u64, Version, [u32; 3])| Ack {
                branch: BranchId(b),
                drive: DriveId(6),
                version,
                chunk: ChunkIndex(chunk),
                new_extents,
                service_micros,
                durable,
            };
            Reply::Acks(acks.into_iter().map(ack).collect())
        }),
        (refusal_of(), version()).prop_map(|(refusal, version)| Reply::Refused { refusal, version }),
        (d, n).prop_map(|(drive, flush)| Reply::FlushBegun { drive, flush }),
        n.prop_map(|flush| Reply::FlushDone { drive: DriveId(2), flush }),
        Just(Reply::Flushed),
        Just(Reply::Busy),
        Just(Reply::Queued),
        report().prop_map(Reply::FenceReport),
        Just(Reply::Done),
        any::<[u64; 4]>().prop_map(|[number, bytes_done, bytes_left, bytes_moved]| Reply::ResyncProgress {
            number,
            bytes_done,
            bytes_left,
            bytes_moved
        }),
        any::<[u64; 2]>().prop_map(|[number, bytes_moved]| Reply::ResyncFetched { number, bytes_moved }),
        (any::<u64>(), refusal_of()).prop_map(|(number, refusal)| Reply::ResyncFailed { number, refusal }),
        read_done(),
        (prop::collection::vec(view_entry(), 0..9), any::<u32>())
            .prop_map(|(entries, end)| Reply::Manifest { entries, end }),
        (any::<[u64; 2]>(), version(), version()).prop_map(|([hash, extents], flushed, newest)| {
            Reply::Fingerprint(crate::message::Fingerprint { hash, extents, flushed, newest })
        }),
        (any::<u32>(), any::<bool>()).prop_map(|(granted, allocated)| Reply::Credit { granted, allocated }),
        Just(Reply::Surveyed(vec![crate::message::Occupancy::Missing, crate::message::Occupancy::Occupied])),
        Just(Reply::Examined(crate::holdings::LostExtents { count: 3, ranges: vec![1..2, 5..7] })),
        any::<bool>().prop_map(|is_held| Reply::Staged { is_held }),
        runs().prop_map(|runs| Reply::Map { runs }),
        any::<bool>().prop_map(|any| Reply::Absence { any }),
        (
            prop::collection::vec(
                (0..1u32 << 16, version(), any::<u64>()).prop_map(|(extent, version, hash)| ManifestEntry {
                    extent,
                    version,
                    hash
                }),
                0..5
            ),
            prop::collection::vec(0..1u32 << 20, 0..5),
            prop::option::of(0..1u32 << 16)
        )
            .prop_map(|(extents, bad, next_stored)| Reply::Verified { extents, bad, next_stored }),
        (branches(), branches()).prop_map(|(refused, unknown)| Reply::Leased { refused, unknown }),
        epochs().prop_map(|branches| Reply::Revoke { branches }),
        (any::<bool>(), branches()).prop_map(|(failed, in_doubt)| Reply::DriveState {
            drive: DriveId(2),
            failed,
            in_doubt
        }),
        prop::collection::vec(bad_block, 0..4).prop_map(|blocks| Reply::BadBlocks {
            chunk: ChunkIndex(3),
            incarnation: Incarnation(4),
            blocks
        }),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        (any::<u64>(), scope(), request_of()).prop_map(|(token, scope, request)| Message::Request(
            RequestFrame { token, scope, request }.into()
        )),
        (any::<u64>(), any::<u64>(), reply_of()).prop_map(|(token, branch, reply)| Message::Reply(
            ReplyFrame { token, branch: BranchId(branch), drive: DriveId(6), reply }
        )),
        refusal_of().prop_map(Message::Refuse),
        prop_oneof![Just(Message::Mark), Just(Message::Receipt)],
    ]
}

fn encode(out: &mut Vec<u8>, m: &Message) {
    match m {
        Message::Hello(h) => encode_hello(out, h),
        Message::Refuse(r) => encode_refuse(out, *r),
        Message::Mark => crate::frame::encode_mark(out),
        Message::Receipt => crate::frame::encode_receipt(out),
        Message::Request(f) => encode_request(out, f),
        Message::Reply(f) => encode_reply(out, f),
    }
}
fn negotiated() -> Deframer {
    let mut d = Deframer::new();
    d.end_handshake(PROTOCOL_VERSION, CLUSTER);
    d
}
/// Feeds `bytes` in pieces, cycling through the given sizes. Returns the messages up to the first error, and
/// that error.
fn feed(d: &mut Deframer, mut bytes: &[u8], pieces: &[usize]) -> (Vec<Message>, Option<FrameError>) {
    let mut got = Vec::new();
    let mut i = 0;
    while !bytes.is_empty() {
        let mut piece = take(&mut bytes, pieces[i % pieces.len()].max(1));
        i += 1;
        loop {
            match d.next(&mut piece) {
                Ok(Some(m)) => got.push(m),
                Ok(None) => break,
                Err(e) => return (got, Some(e)),
            }
        }
    }
    (got, None)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_message_round_trips_with_any_fragmentation(
        messages in prop::collection::vec(message(), 1..6),
        pieces in prop::collection::vec(1..9000usize, 1..5),
    ) {
        let mut bytes = Vec::new();
        messages.iter().for_each(|m| encode(&mut bytes, m));
        let (got, error) = feed(&mut negotiated(), &bytes, &pieces);
        prop_assert_eq!(error, None);
        prop_assert_eq!(got, messages);
    }

    #[test]
    fn a_corrupt_byte_is_detected_and_stops_decoding(
        before in message(), hit in message(), at in any::<prop::sample::Index>(), with in 1..=255u8,
    ) {
        let mut bytes = Vec::new();
        encode(&mut bytes, &before);
        let start = bytes.len();
        encode(&mut bytes, &hit);
        let at = start + at.index(bytes.len() - start);
        bytes[at] ^= with;
        encode(&mut bytes, &before);
        let mut d = negotiated();
        let (got, error) = feed(&mut d, &bytes, &[usize::MAX]);
        prop_assert_eq!(got, vec![before]);
        prop_assert!(error.is_some());
        let mut more: &[u8] = &bytes;
        prop_assert_eq!(d.next(&mut more).err(), error);
    }

    #[test]
    fn random_input_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        feed(&mut negotiated(), &bytes, &[7]);
        feed(&mut Deframer::new(), &bytes, &[usize::MAX]);
    }

    /// The header and CRCs are valid, so the random body reaches the body decoders.
    #[test]
    fn a_malicious_body_never_panics(
        kind in 0..crate::frame::Kind::ALL.len(),
        body in prop::collection::vec(any::<u8>(), 0..400),
        blocks in 0..3usize, scope in scope(),
    ) {
        let kind = crate::frame::Kind::ALL[kind];
        let mut bytes = Vec::new();
        encode_request(&mut bytes, &RequestFrame { token: 1, scope, request: Request::Ping });
        rewrite_frame(&mut bytes, kind.code(), &body, blocks * BLOCK);
        feed(&mut negotiated(), &bytes, &[usize::MAX]);
        feed(&mut Deframer::new(), &bytes, &[usize::MAX]);
    }
}

/// Rewrites the frame in `bytes` with this kind, this body, a payload of zeroes and valid CRCs.
fn rewrite_frame(bytes: &mut Vec<u8>, kind: u16, body: &[u8], payload: usize) {
    bytes.truncate(FRAME_HEADER);
    bytes[8..10].copy_from_slice(&kind.to_le_bytes());
    bytes[12..16].copy_from_slice(&u32::try_from(body.len()).unwrap().to_le_bytes());
    bytes[16..20].copy_from_slice(&u32::try_from(payload).unwrap().to_le_bytes());
    bytes[20..24].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    let sum = crc32c::crc32c(&bytes[8..FRAME_HEADER]);
    bytes[4..8].copy_from_slice(&sum.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes.resize(bytes.len() + payload, 0);
}
fn encoded(request: Request) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_request(&mut bytes, &RequestFrame { token: 3, scope: Scope::default(), request });
    bytes
}
fn ping() -> Vec<u8> {
    encoded(Request::Ping)
}
fn error_of(d: &mut Deframer, bytes: &[u8]) -> FrameError {
    feed(d, bytes, &[usize::MAX]).1.expect("an error")
}

#[test]
fn each_invalid_header_field_is_reported() {
    let mut bytes = ping();
    assert_eq!(&bytes[..4], &MAGIC);
    bytes[0] = b'X';
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::Magic);
    let mut bytes = ping();
    bytes[40] ^= 1;
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::HeaderChecksum);
    let mut bytes = ping();
    rewrite_frame(&mut bytes, 999, &[], 0);
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::Kind(999));
    let mut bytes = ping();
    rewrite_frame(&mut bytes, Kind::Ping.code(), &[1], 0);
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::BodyLength(1));
    for (kind, length) in
        [(Kind::Ping, BLOCK), (Kind::Write, 100), (Kind::ReadDone, FRAME_PAYLOAD_MAX + BLOCK)]
    {
        let mut bytes = ping();
        rewrite_frame(&mut bytes, kind.code(), &[], length);
        let want = FrameError::PayloadLength(u32::try_from(length).unwrap());
        assert_eq!(error_of(&mut negotiated(), &bytes), want);
    }
}

#[test]
fn a_frame_is_accepted_from_the_version_of_its_kind_on() {
    let with_version = |version| {
        let mut deframer = Deframer::new();
        deframer.end_handshake(version, CLUSTER);
        deframer
    };
    let first = Kind::Ping.level().0;
    assert!(matches!(with_version(first + 1).next(&mut &ping()[..]), Ok(Some(Message::Request(_)))));
    assert_eq!(error_of(&mut with_version(first - 1), &ping()), FrameError::Version(first));
}

#[test]
fn only_handshake_frames_are_accepted_at_first() {
    assert_eq!(error_of(&mut Deframer::new(), &ping()), FrameError::Unexpected(Kind::Ping.code()));
    let shard = crate::ShardId { index: 1, count: 3 };
    let hello = crate::handshake::Identity {
        cluster: ClusterId(1),
        node: NodeId(1),
        process: ProcessNumber(1),
        shard,
    }
    .initiate(NodeId(2), ConnectionNumber(1));
    let mut bytes = Vec::new();
    encode_hello(&mut bytes, &hello);
    let (got, error) = feed(&mut Deframer::new(), &bytes, &[11]);
    assert_eq!((got, error), (vec![Message::Hello(Box::new(hello))], None));
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::Unexpected(Kind::Hello.code()));
}

#[test]
fn an_announced_body_length_allocates_no_memory() {
    let mut bytes = ping();
    rewrite_frame(&mut bytes, Kind::FenceReport.code(), &[], 0);
    let length = u32::try_from(crate::limits::FRAME_BODY_MAX).unwrap();
    bytes[12..16].copy_from_slice(&length.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[8..FRAME_HEADER]);
    bytes[4..8].copy_from_slice(&sum.to_le_bytes());
    let mut d = negotiated();
    assert_eq!(feed(&mut d, &bytes, &[usize::MAX]), (vec![], None));
    assert!(d.body.capacity() < 4096);
}

#[test]
fn a_write_with_a_corrupt_payload_is_rejected() {
    let payload = Payload::copy_of(&[7; BLOCK]);
    let record = Record {
        kind: RecordKind::Write,
        branch: BranchId(1),
        chunk: ChunkIndex(0),
        range: BlockRange::new(3, 1),
        version: Version::new(Epoch(1), 1),
        generation: Generation(1),
        incarnation: Incarnation(1),
        key: KeyId(0),
        checksums: Record::checksums_of(CLUSTER, &payload),
    };
    let mut bytes = encoded(Request::Write { record, payload, has_credit: false });
    assert_eq!(bytes.len(), FRAME_HEADER + RECORD_BYTES + BLOCK);
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::PayloadChecksum);
}

/// Offsets and lengths that could overflow must be rejected before any other code computes with them.
#[test]
fn invalid_ranges_and_geometries_are_rejected() {
    let overflowing = BlockRange::new(u32::MAX, 2);
    let read =
        Request::Read { view: View::Head, range: overflowing, bypass_cache: false, source_process: None };
    let info = BranchInfo {
        branch: BranchId(1),
        label: crate::VolumeLabel::default(),
        geometry: Geometry { size: 1 << 30, chunk_shift: 99 },
        parent: None,
        relink: None,
        generation: Generation(1),
    };
    let manifest = |base, extents| {
        let views = Generations::from_iter([Generation(3)]);
        Request::Manifest(ManifestQuery { base, views, extents, ..ManifestQuery::default() }.into())
    };
    let changes = |view, range| Request::Changes { view, after: Generation(5), range };
    let probe =
        Some(SpaceProbe { generation: Generation(1), range: overflowing, zero: false, optional: false });
    let requests = [
        (read, Kind::Read),
        (Request::Map { view: View::Head, range: BlockRange::new(1, 0) }, Kind::Map),
        (Request::Credit { wanted: 1, probe }, Kind::Credit),
        (Request::Verify { view: View::Head, first_extent: u32::MAX, extents: 1 }, Kind::Verify),
        (manifest(Generation(0), 0..u32::MAX), Kind::Manifest),
        (manifest(Generation(3), 0..1), Kind::Manifest),
        (changes(View::At(Generation(2)), BlockRange::new(0, 1)), Kind::Changes),
        (changes(View::Head, overflowing), Kind::Changes),
        (Request::Create { info, chunks: vec![] }, Kind::Create),
        (Request::GuestRead { offset: 512, len: 4096 }, Kind::GuestRead),
        (Request::GuestRead { offset: u64::MAX << 12, len: 4096 }, Kind::GuestRead),
        (Request::GuestRead { offset: 0, len: (1 << 20) + 4096 }, Kind::GuestRead),
        (Request::GuestRead { offset: 0, len: 0 }, Kind::GuestRead),
    ];
    for (request, kind) in requests {
        assert_eq!(error_of(&mut negotiated(), &encoded(request)), FrameError::Body(kind.code()));
    }
    let run =
        |count| Run { count, state: BlockState::Absent, version: Version::ZERO, generation: Generation(0) };
    let reply = Reply::Map { runs: vec![run(u32::MAX), run(u32::MAX)] };
    let mut bytes = Vec::new();
    encode_reply(&mut bytes, &ReplyFrame { token: 0, branch: BranchId(0), drive: DriveId(0), reply });
    assert_eq!(error_of(&mut negotiated(), &bytes), FrameError::Body(Kind::MapDone.code()));
}

/// The header offsets are part of the protocol and must never change.
#[test]
fn header_offsets_match_the_specification() {
    let frame = RequestFrame {
        token: 0x0102,
        scope: Scope {
            drive: DriveId(0x11),
            branch: BranchId(0x22),
            chunk: ChunkIndex(0x33),
            epoch: Epoch(0x44),
            incarnation: Incarnation(0x55),
            configuration: ConfigNumber(0x66),
            accept_uncompared: false,
            watermarks: Watermarks {
                committed: Version::new(Epoch(0x77), 0x88),
                durable: Version::new(Epoch(0x99), 0xaa),
            },
        },
        request: Request::Flush,
    };
    let mut b = Vec::new();
    encode_request(&mut b, &frame);
    let offsets: Vec<(usize, u8)> =
        b.iter().copied().enumerate().skip(8).filter(|(_, byte)| *byte != 0).collect();
    assert_eq!(
        offsets,
        [
            (8, 17),
            (10, Kind::Flush.level().0.to_le_bytes()[0]),
            (24, 2),
            (25, 1),
            (32, 0x11),
            (40, 0x22),
            (48, 0x55),
            (56, 0x66),
            (64, 0x33),
            (68, 0x44),
            (72, 0x77),
            (80, 0x88),
            (88, 0x99),
            (96, 0xaa)
        ]
    );
}

fn frame_of(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes, message);
    bytes
}

/// Returns a message of each kind, by its code. It is the longest generated one with at most one block.
fn one_of_each_kind() -> std::collections::BTreeMap<u16, Message> {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let hello = Message::Hello(fixtures::samples().remove(0));
    let mut all: Vec<Message> =
        (0..5000).map(|_| message().new_tree(&mut runner).unwrap().current()).collect();
    all.push(hello);
    all.sort_by_cached_key(|message| {
        let len = frame_of(message).len();
        if len < 2 * BLOCK { (1, len) } else { (0, usize::MAX - len) }
    });
    all.into_iter()
        .map(|message| (u16::from_le_bytes([8, 9].map(|at| frame_of(&message)[at])), message))
        .collect()
}

#[test]
fn the_generators_cover_every_frame_kind() {
    assert_eq!(one_of_each_kind().len(), Kind::ALL.len());
}

#[test]
fn released_frames_are_unchanged() {
    let decode = |bytes: &[u8]| {
        [negotiated(), Deframer::new()]
            .into_iter()
            .find_map(|mut deframer| deframer.next(&mut &*bytes).ok()?)
    };
    let format = fixtures::Format { name: "frames", level: PROTOCOL_VERSION, encode: frame_of, decode };
    for (level, text) in format.check(&Vec::from_iter(one_of_each_kind().into_values())) {
        let kinds = Kind::ALL.iter().filter(|kind| kind.level().0 <= level).count();
        assert_eq!(kinds, text.lines().count() - 1, "a new kind needs a feature level above {level}");
    }
}
