//! Tests of mounting, shutdown, drive failures, credits and fencing. Each test checks one rule.
//!
//! The tests use [`Bench`](bench::Bench), a store on a simulated drive.

mod bench;
mod cleaning;
mod durability;
mod fallback;
mod growth;
mod journal;
mod large;
mod metadata;
mod packing;
mod tools;

use crate::common::{attempt, fetched};
use bench::{BRANCH, Bench, SIZE, medium, params, refusal, scope, write_record};
use fake_drive::Medium;
use proto::control::StoredReplica;
use proto::message::{BlockState, DriveOwner, Reply, Request, RequestFrame, Run, Scope, SpaceProbe};
use proto::*;
use store::event::{Failure, FetchedExtent};
use store::format::log::LogRecord;
use store::{Effect, Event, MountParams, Source, Store, inspect};

#[test]
fn a_drive_without_a_superblock_is_refused() {
    let mut medium = Medium::new(SIZE, true);
    medium.put(0, &Payload::copy_of(&[0x53; 8192]));
    let bench = Bench::open(medium, params(1, 1));
    assert_eq!(bench.failure(), Some(&Failure::NoSuperblock));
    let small = MountParams { size: 4096, ..params(1, 1) };
    let mut store = Store::new(small);
    assert!(matches!(store.poll(), Some(Effect::Failed(Failure::NoSuperblock))));
}

#[test]
fn a_drive_of_another_node_or_cluster_is_refused() {
    let held = DriveOwner { cluster: ClusterId(1), node: NodeId(2) };
    for p in [
        MountParams { node: NodeId(9), ..params(1, 1) },
        MountParams { cluster: ClusterId(9), ..params(1, 1) },
    ] {
        assert_eq!(Bench::open(medium(), p).failure(), Some(&Failure::Foreign(held)));
    }
}

#[test]
fn a_drive_that_shrank_is_refused() {
    let current = SIZE - 65536;
    let bench = Bench::open(medium(), MountParams { size: current, ..params(1, 1) });
    assert_eq!(bench.failure(), Some(&Failure::Shrunk { formatted: SIZE, current }));
}

#[test]
fn unknown_features_are_refused_and_nothing_is_written() {
    let mut medium = medium();
    let mut bytes = PageBuf::copy_of(medium.get(0, 1).bytes());
    bytes.bytes_mut()[32] = 4; // Set an unknown incompatible feature bit.
    bytes.bytes_mut()[8..12].fill(0);
    let crc = crc32c::crc32c(bytes.bytes());
    bytes.bytes_mut()[8..12].copy_from_slice(&crc.to_le_bytes());
    medium.put(0, &bytes.freeze());
    let before = medium.get(0, 32);
    let bench = Bench::open(medium, params(1, 1));
    assert_eq!(bench.failure(), Some(&Failure::UnknownFeatures(4)));
    assert_eq!(bench.medium.get(0, 32), before);
}

#[test]
fn requests_are_refused_until_metad_confirms_the_mount() {
    let mut bench = Bench::open(medium(), params(1, 10));
    assert_eq!(bench.opened().mounts, [MountId(10)]);
    assert!(!bench.opened().same_boot);
    let replies = bench.request(1, scope(), Request::Flush);
    assert_eq!(refusal(&replies), Some(Refusal::DriveNotConfirmed));
    bench.event(Event::Confirmed);
    bench.pass(Span::secs(3));
    // A restart within the same boot needs no new confirmation, but a reboot does.
    let remounted = Bench::open(bench.medium, params(1, 11));
    assert!(remounted.opened().same_boot && remounted.store.is_serving());
    let rebooted = Bench::open(remounted.medium, params(2, 12));
    assert!(!rebooted.opened().same_boot && !rebooted.store.is_serving());
    assert_eq!(rebooted.opened().mounts, [MountId(10), MountId(11), MountId(12)]);
}

#[test]
fn an_unconfirmed_mount_stays_untrusted_after_a_restart_in_the_same_boot() {
    let bench = Bench::open(medium(), params(1, 10));
    let remounted = Bench::open(bench.medium, params(1, 11));
    assert!(!remounted.opened().same_boot && !remounted.store.is_serving());
}

#[test]
fn a_write_is_acknowledged_readable_and_survives_a_restart() {
    let mut bench = Bench::with_replica();
    let replies = bench.write(1, 3, 0xaa, 2);
    let [Reply::Acks(acks)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!((acks[0].version, acks[0].new_extents), (Version::new(Epoch(1), 1), 1));
    let (runs, payload) = bench.read(2, 4);
    assert_eq!(runs, [(1, BlockState::Absent), (2, BlockState::Data), (1, BlockState::Absent)]);
    assert_eq!(payload.bytes(), [0xaa; 8192]);
    let mut remounted = Bench::open(bench.medium, params(1, 11));
    assert_eq!(remounted.read(3, 2).1.bytes(), [0xaa; 8192]);
}

#[test]
fn invalid_lengths_ranges_and_scopes_are_refused() {
    let mut bench = Bench::with_replica();
    let payload = Payload::copy_of(&[1; 4096]);
    let good = write_record(1, 0, &payload);
    let mut ask = |change: fn(&mut Record, &mut Scope)| {
        let mut record = good.clone();
        let mut scope = scope();
        change(&mut record, &mut scope);
        let request = Request::Write { record, payload: payload.clone(), has_credit: true };
        refusal(&bench.request(0, scope, request))
    };
    assert_eq!(ask(|r, _| r.range.count = 2), Some(Refusal::Invalid));
    assert_eq!(ask(|r, _| r.range.first = 4096), Some(Refusal::Invalid));
    assert_eq!(ask(|r, _| r.range.first = u32::MAX), Some(Refusal::Invalid));
    assert_eq!(ask(|_, scope| scope.incarnation = Incarnation(8)), Some(Refusal::UnknownReplica));
    assert_eq!(ask(|_, scope| scope.branch = BranchId(6)), Some(Refusal::UnknownReplica));
    assert_eq!(ask(|_, scope| scope.epoch = Epoch(0)), Some(Refusal::OldEpoch));
    assert_eq!(ask(|_, scope| scope.epoch = Epoch(2)), Some(Refusal::NotFenced));
    assert_eq!(ask(|_, _| ()), None);
}

#[test]
fn a_corrupt_block_does_not_affect_its_neighbors() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 0x11, 16);
    bench.pass(Span::secs(20));
    let offset = bench.store.data_offset(BRANCH, ChunkIndex(0), 5).unwrap();
    bench.medium.flip_bit(offset, 77);
    let (runs, payload) = bench.read(0, 16);
    assert_eq!(runs, [(5, BlockState::Data), (1, BlockState::Bad), (10, BlockState::Data)]);
    assert_eq!(payload.blocks(), 15);
    bench.medium.make_unreadable(offset + 4096);
    assert_eq!(bench.read(4, 4).0, [(1, BlockState::Data), (2, BlockState::Bad), (1, BlockState::Data)]);
}

#[test]
fn a_repair_requires_the_version_that_was_reported() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 0x11, 16);
    bench.pass(Span::secs(20));
    let offset = bench.store.data_offset(BRANCH, ChunkIndex(0), 5).unwrap();
    bench.medium.flip_bit(offset, 77);
    assert_eq!(bench.read(5, 1).0, [(1, BlockState::Bad)]);
    let payload = Payload::copy_of(&[0x11; 4096]);
    let record = write_record(1, 5, &payload);
    let repair = |expected_version| Request::Repair {
        record: record.clone(),
        payload: payload.clone(),
        expected_version,
    };
    let late = bench.request(4, scope(), repair(Version::new(Epoch(1), 9)));
    assert_eq!(refusal(&late), Some(Refusal::BlockChanged));
    assert_eq!(bench.request(4, scope(), repair(Version::new(Epoch(1), 1))), [Reply::Done]);
    assert_eq!(bench.read(5, 1).0, [(1, BlockState::Data)]);
    bench.pass(Span::secs(20));
    assert!(bench.store.is_idle());
    assert_eq!(bench.read(0, 16).0, [(16, BlockState::Data)]);
}

#[test]
fn a_journal_write_error_stops_the_drive() {
    let mut bench = Bench::with_replica();
    bench.medium.fail_all_io();
    let replies = bench.write(1, 0, 1, 1);
    assert!(replies.iter().all(|r| !matches!(r, Reply::Acks(_))));
    assert!(bench.store.has_failed());
    assert_eq!(refusal(&bench.write(2, 0, 1, 1)), Some(Refusal::DriveFailed));
}

#[test]
fn io_failures_report_their_offset_or_the_flush() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 1, 1);
    bench.medium.fail_all_io();
    bench.seen.clear();
    bench.pass(Span::secs(1));
    assert!(matches!(bench.failure(), Some(Failure::Flush { errno: 5 })), "{:?}", bench.failure());
    let mut broken = medium();
    broken.fail_all_io();
    let at_start = Bench::open(broken, params(1, 10));
    assert_eq!(at_start.failure(), Some(&Failure::Io { errno: 5, offset: 0 }));
    // A batch is written to the journal, so its offset is not zero.
    let mut bench = Bench::with_replica();
    bench.medium.fail_all_io();
    let scope = Scope {
        watermarks: Watermarks { committed: Version::new(Epoch(1), 1), ..Watermarks::default() },
        ..scope()
    };
    bench.seen.clear();
    bench.submit(1, scope, Request::Watermarks);
    bench.settle();
    bench.event(Event::IterationEnd);
    bench.pass(Span::secs(2));
    assert!(matches!(bench.failure(), Some(Failure::Io { errno: 5, offset: 1.. })), "{:?}", bench.failure());
}

#[test]
fn a_power_loss_causes_doubt_unless_the_drive_was_closed_cleanly() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 1, 1);
    bench.event(Event::Close);
    assert!(bench.seen.iter().any(|e| matches!(e, Effect::Closed)));
    bench.medium.power_loss(&mut |_| 0);
    let mut bench = Bench::open(bench.medium, params(2, 11));
    assert!(bench.opened().in_doubt.is_empty());
    bench.event(Event::Confirmed);
    bench.medium.power_loss(&mut |_| 0);
    // Doubt survives a second restart, and ends only on request.
    let bench = Bench::open(bench.medium, params(3, 12));
    assert_eq!(bench.opened().in_doubt, [BRANCH]);
    let mut bench = Bench::open(bench.medium, params(3, 13));
    assert_eq!(bench.opened().in_doubt, [BRANCH]);
    bench.event(Event::Confirmed);
    assert_eq!(bench.request(5, scope(), Request::ClearDoubt), [Reply::Done]);
    let bench = Bench::open(bench.medium, params(3, 14));
    assert!(bench.opened().in_doubt.is_empty());
}

#[test]
fn a_drive_failure_causes_doubt_only_once() {
    let mut bench =
        Bench::open(Bench::with_replica().medium, MountParams { has_failed: true, ..params(1, 11) });
    assert_eq!(bench.opened().in_doubt, [BRANCH]);
    bench.event(Event::Confirmed);
    assert_eq!(bench.request(5, scope(), Request::ClearDoubt), [Reply::Done]);
    let bench = Bench::open(bench.medium, params(1, 12));
    assert!(bench.opened().in_doubt.is_empty(), "only the process has crashed");
}

/// The cache's battery may have failed since, or an operator may have disabled the cache.
#[test]
fn doubt_considers_the_cache_setting_of_the_previous_mount() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 1, 1);
    bench.medium.power_loss(&mut |_| 0);
    let through = |boot, mount| MountParams { volatile_cache: false, ..params(boot, mount) };
    let mut bench = Bench::open_protected(bench.medium, through(2, 11));
    assert_eq!(bench.opened().in_doubt, [BRANCH]);
    bench.event(Event::Confirmed);
    assert_eq!(bench.request(5, scope(), Request::ClearDoubt), [Reply::Done]);
    let bench = Bench::open_protected(bench.medium, through(3, 12));
    assert!(bench.opened().in_doubt.is_empty(), "without a cache, completed writes are durable");
    let undeclared = Bench::open(bench.medium.clone(), through(4, 13));
    assert_eq!(undeclared.opened().in_doubt, [BRANCH], "the drive's own claim is not enough");
    let bench = Bench::open_protected(bench.medium, params(4, 13));
    assert_eq!(bench.opened().in_doubt, [BRANCH], "the cache is enabled again");
}

#[test]
fn an_idle_store_has_an_empty_journal_and_sleeps_for_the_settle_time() {
    let mut bench = Bench::with_replica();
    for i in 0..40 {
        bench.write(i + 1, u32::try_from(i * 7).unwrap(), 3, 1);
    }
    bench.pass(Span::secs(30));
    bench.store.check();
    assert!(bench.store.is_idle(), "{:?}", bench.store.usage());
    assert!(bench.store.next_wake() >= Time::ZERO + limits::SETTLE_TIME_DEFAULT);
    assert_eq!(bench.store.usage().journal_used, 0);
}

#[test]
fn advance_credits_are_limited_and_end_with_their_session() {
    let mut bench = Bench::with_replica();
    let request_credits = |bench: &mut Bench, epoch, wanted| {
        let scope = Scope { epoch: Epoch(epoch), ..scope() };
        let replies = bench.request(2, scope, Request::Credit { wanted, probe: None });
        let [Reply::Credit { granted, .. }] = replies[..] else { panic!("{replies:?}") };
        granted
    };
    let quarter = bench.store.usage().free_extents / 4;
    let mut granted = 0;
    while let more @ 1.. = request_credits(&mut bench, 1, u32::MAX) {
        granted += more;
    }
    assert_eq!(granted, quarter, "credits in advance are limited to a quarter of the free space");
    let fence = Scope { epoch: Epoch(2), ..scope() };
    bench.request(3, fence, Request::Fence { number: 1, holder: NodeId(1), size: 64 << 20 });
    assert!(request_credits(&mut bench, 2, u32::MAX) > 1, "the previous session's credits were revoked");
}

/// Requests credits for a write of `block`, or in advance if it is `None`. Returns the number granted, and
/// whether the block already has an extent.
fn credit(bench: &mut Bench, wanted: u32, block: Option<u32>) -> (u32, bool) {
    let probe = block.map(|at| SpaceProbe {
        generation: Generation(1),
        range: BlockRange::new(at, 1),
        zero: false,
        optional: false,
    });
    let replies = bench.request(2, scope(), Request::Credit { wanted, probe });
    let [Reply::Credit { granted, allocated }] = replies[..] else { panic!("{replies:?}") };
    (granted, allocated)
}

#[test]
fn overwrites_do_not_take_the_credits_that_a_new_extent_needs() {
    let mut bench = Bench::with_replica();
    bench.write(1, 0, 1, 1);
    let free = bench.store.usage().free_extents;
    let overwrites: u32 = (0..free).map(|_| credit(&mut bench, 1, Some(0)).0).sum();
    assert_eq!(overwrites, free / 2, "overwrites may hold half of the free space as credits");
    assert_eq!(credit(&mut bench, 1, Some(0)), (0, true));
    assert_eq!(credit(&mut bench, 1, Some(16)), (1, false));
}

#[test]
fn a_write_waits_for_the_unused_credits_of_another_volume() {
    let mut bench = Bench::with_replica();
    let other = Scope { branch: BranchId(BRANCH.0 + 1), incarnation: Incarnation(8), ..scope() };
    let mut create = crate::common::create(Geometry { size: 16 << 20, chunk_shift: 24 }, None, 1, &[8]);
    let Request::Create { info, .. } = &mut create else { unreachable!() };
    info.branch = other.branch;
    assert_eq!(bench.request(1, other, create), [Reply::Done]);
    // The first volume takes everything but the emergency reserve, and then writes nothing.
    for _ in 0..bench.store.usage().free_extents - 2 {
        assert_eq!(credit(&mut bench, 1, Some(0)), (1, false));
    }

    let probe =
        SpaceProbe { generation: Generation(1), range: BlockRange::new(0, 1), zero: false, optional: false };
    let request = Request::Credit { wanted: 1, probe: Some(probe) };
    assert_eq!(bench.request(9, other, request.clone()), []);
    bench.pass(Span::secs(11));
    let replies = bench.replies();
    assert!(matches!(replies[..], [Reply::Refused { refusal: Refusal::SpacePending, .. }]), "{replies:?}");
    assert_eq!(bench.request(10, other, request), [Reply::Credit { granted: 1, allocated: false }]);
}

#[test]
fn credits_are_limited_by_space_and_revoked_when_the_connection_closes() {
    let mut bench = Bench::with_replica();
    let ask = |bench: &mut Bench, want, probe: bool| credit(bench, want, probe.then_some(0));
    // The headroom is 5% of the drive.
    let headroom = (bench.store.usage().extents / 20).max(2);
    let free = bench.store.usage().free_extents;
    // One request gets a quarter of the available space, which leaves some for other sessions.
    assert_eq!(ask(&mut bench, u32::MAX, false), ((free - headroom).div_ceil(4), false));
    while ask(&mut bench, u32::MAX, false).0 > 0 {}
    // Credits granted in advance do not block a waiting write until only the emergency reserve remains.
    for _ in 0..free - free / 4 - 2 {
        assert_eq!(ask(&mut bench, 1, true), (1, false));
    }
    // The drive is not full, because the session may not need the credits that it holds. The request therefore waits.
    let probe =
        SpaceProbe { generation: Generation(1), range: BlockRange::new(0, 1), zero: false, optional: false };
    assert!(bench.request(9, scope(), Request::Credit { wanted: 1, probe: Some(probe) }).is_empty());
    bench.write(1, 0, 1, 1);
    assert_eq!(ask(&mut bench, 1, true), (0, true));
    bench.event(Event::SourceClosed { source: Source(1) });
    assert_eq!(ask(&mut bench, u32::MAX, false), ((free - headroom - 1).div_ceil(4), false));
    // A new fill limit applies immediately, and only to new extents.
    bench.event(Event::SourceClosed { source: Source(1) });
    bench.event(Event::FullThreshold { percent: 0 });
    assert_eq!(ask(&mut bench, 1, true), (0, true));
    assert_eq!(ask(&mut bench, u32::MAX, false), (0, false));
    bench.event(Event::FullThreshold { percent: 100 });
    assert_eq!(
        ask(&mut bench, u32::MAX, false),
        ((free - 3).div_ceil(4), false),
        "the emergency reserve of two extents always remains"
    );
}

#[test]
fn deletion_matches_the_incarnation_and_frees_its_extents() {
    let mut bench = Bench::with_replica();
    let free = bench.store.usage().free_extents;
    bench.write(1, 0, 1, 16);
    bench.write(2, 40, 1, 1);
    let held = |i| StoredReplica { branch: BRANCH, chunk: ChunkIndex(0), incarnation: Incarnation(i) };
    bench.event(Event::Delete { replicas: vec![held(6)], index: LogIndex(4) });
    bench.event(Event::IterationEnd);
    assert_eq!(bench.store.replicas(), [held(7)]);
    bench.event(Event::Delete { replicas: vec![held(7)], index: LogIndex(5) });
    bench.event(Event::IterationEnd);
    assert!(bench.store.replicas().is_empty());
    assert!(bench.seen.iter().any(|e| matches!(e, Effect::Deleted { replicas } if *replicas == [held(7)])));
    assert_eq!(bench.store.usage().free_extents, free);
    assert_eq!(refusal(&bench.write(3, 0, 1, 1)), Some(Refusal::UnknownReplica));
    // A `Create` that was sent before metad's order but arrives after it must be refused.
    for incarnation in [6, 7] {
        assert_eq!(refusal(&bench.create(5, incarnation)), Some(Refusal::UnknownReplica));
    }
    assert!(bench.store.replicas().is_empty());
    let bench = Bench::open(bench.medium, params(1, 11));
    assert!(bench.opened().replicas.is_empty());
    assert_eq!(bench.store.usage().free_extents, free);
}

#[test]
fn digests_depend_on_content_and_version_but_not_on_layout() {
    let digest =
        |bench: &mut Bench| match &bench.request(3, scope(), crate::common::manifest(0, &Generations::new()))
            [..]
        {
            [Reply::Manifest { entries, .. }] => store::differences::digest(entries),
            other => panic!("{other:?}"),
        };
    let mut reference = Bench::with_replica();
    reference.write(16, 0, 7, 16);
    reference.write(19, 20, 8, 1);
    let mut bench = Bench::with_replica();
    for block in 0..16 {
        bench.write(u64::from(block) + 1, block, 7, 1);
    }
    bench.write(17, 20, 9, 2);
    assert_ne!(digest(&mut reference), digest(&mut bench));
    bench.write(18, 20, 8, 1);
    let zero = Record {
        kind: RecordKind::Zero,
        range: BlockRange::new(21, 300),
        checksums: Default::default(),
        ..write_record(19, 21, &Payload::empty())
    };
    bench.request(0, scope(), Request::Write { record: zero, payload: Payload::empty(), has_credit: false });
    bench.pass(Span::secs(30));
    assert_eq!(digest(&mut reference), digest(&mut bench));
}

#[test]
fn inspection_decodes_the_superblock_journal_and_log() {
    let mut bench = Bench::with_replica();
    bench.write(1, 3, 0xaa, 2);
    let medium = bench.medium;
    let mut read = |offset: u64, blocks: u32| Ok::<_, ()>(medium.get(offset, blocks));
    let (_, superblock) = inspect::superblock(&mut read).unwrap();
    assert_eq!((superblock.drive, superblock.node, superblock.mount_count), (DriveId(3), NodeId(2), 1));
    let j = inspect::journal(&superblock, &mut read).unwrap();
    let last = j.batches.last().unwrap().entries.last().unwrap();
    assert_eq!(store::format::entry::range_of(&last.raw), BlockRange::new(3, 2));
    assert!(!j.lost && j.batches.len() >= 2);
    let medium = tools::remount(&medium).close();
    let mut blocks = Vec::new();
    let lost =
        inspect::log(&tools::superblock(&medium), &mut |at, n| Ok::<_, ()>(medium.get(at, n)), |record| {
            if let LogRecord::Layer(_, Some(layer)) = record {
                blocks = layer.loose.iter().map(|loose| loose.block).collect();
            }
        });
    assert_eq!((lost, blocks), (vec![], vec![3, 4]));
}

/// Starts a large write and blocks a small write behind it. Then sends `request` and completes all I/O.
/// Returns the sequence numbers of the acknowledged writes.
fn behind_a_large_write(bench: &mut Bench, request: Request) -> Vec<u64> {
    let mut send = |token, request| {
        bench.submit(token, scope(), request);
        bench.collect_effects();
    };
    for (seq, blocks) in [(1, 16), (2, 1)] {
        let payload = Payload::copy_of(&vec![9; blocks as usize * 4096]);
        let record = write_record(seq, 0, &payload);
        send(0, Request::Write { record, payload, has_credit: true });
    }
    send(5, request);
    bench.event(Event::IterationEnd);
    bench.pass(Span::secs(3));
    let acks = bench.replies().into_iter().flat_map(|r| if let Reply::Acks(v) = r { v } else { vec![] });
    acks.map(|a| a.version.seq).collect()
}

#[test]
fn a_new_resync_attempt_cancels_large_and_blocked_writes() {
    let mut bench = Bench::with_replica();
    let attempt = attempt(scope(), 2, 1, Generations::new());
    assert_eq!(behind_a_large_write(&mut bench, Request::ResyncBegin { attempt }), []);
    assert_eq!(bench.read(0, 1).0, [(1, BlockState::Absent)]);
    bench.store.check();
}

/// The next session numbers its attempts from one again, and may use the same connection.
#[test]
fn a_blocked_fetch_is_refused_by_the_next_sessions_attempt_of_the_same_number() {
    let mut bench = Bench::with_replica();
    let begin = |scope| Request::ResyncBegin { attempt: attempt(scope, 1, 1, Generations::new()) };
    bench.request(1, scope(), begin(scope()));
    let payload = Payload::copy_of(&[9; 16 * 4096]);
    let record = write_record(1, 0, &payload);
    let block = Payload::copy_of(&[8; 4096]);
    let run =
        |count, state| Run { count, state, version: Version::new(Epoch(1), 1), generation: Generation(1) };
    let fetch = fetched(9, 1, 0, vec![run(1, BlockState::Data), run(15, BlockState::Absent)], block);
    let request = |scope, request| Event::Request {
        source: Source(1),
        frame: RequestFrame { token: 0, scope, request }.into(),
    };
    let next = Scope { epoch: Epoch(2), ..scope() };
    // The large write is still in flight when the fetch arrives and when the next session begins.
    for event in [
        request(scope(), Request::Write { record, payload, has_credit: true }),
        Event::ResyncFetch(fetch.clone()),
        request(next, begin(next)),
        Event::ResyncFetch(FetchedExtent { token: 10, ..fetch }),
    ] {
        bench.store.handle(bench.now, event);
        bench.collect_effects();
    }
    bench.event(Event::IterationEnd);
    bench.pass(Span::secs(3));
    let applied = |e: &Effect| {
        if let Effect::FetchApplied { token, result } = e { Some((*token, *result)) } else { None }
    };
    let applied: Vec<_> = bench.seen.iter().filter_map(applied).collect();
    assert_eq!(applied, [(9, Err(Refusal::ResyncAborted)), (10, Err(Refusal::ResyncAborted))]);
    bench.store.check();
}

#[test]
fn a_repeated_fence_cancels_large_and_blocked_writes() {
    let mut bench = Bench::with_replica();
    let fence = Request::Fence { number: 2, holder: NodeId(1), size: 64 << 20 };
    assert_eq!(behind_a_large_write(&mut bench, fence), []);
    assert_eq!(bench.read(0, 1).0, [(1, BlockState::Absent)]);
    bench.store.check();
}

#[test]
fn an_older_format_version_is_refused() {
    for old in 1..=8 {
        let mut medium = medium();
        let mut page = medium.get(0, 1).bytes().to_vec();
        page[12] = old;
        let crc =
            crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&page[..8]), &[0; 4]), &page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        medium.put(0, &Payload::copy_of(&page));
        assert_eq!(
            Bench::open(medium, params(1, 11)).failure(),
            Some(&Failure::UnsupportedVersion(u16::from(old)))
        );
    }
}
