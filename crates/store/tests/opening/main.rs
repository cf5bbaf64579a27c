//! What opening refuses, what closing leaves, and what damage does: exact effects, one rule each.
#![allow(clippy::unwrap_used, reason = "a test")]

mod bench;
mod journal;
mod large;

use bench::{BRANCH, Bench, SIZE, medium, params, refusal, scope};
use proto::message::{BlockState, HeldBy, Probe, Reply, Request, RequestFrame, Run, Scope};
use proto::*;
use store::event::{Failure, Pull};
use store::medium::Medium;
use store::{Effect, Event, OpenParams, Source, Store, inspect};

#[test]
fn a_file_system_is_no_blockd_drive() {
    let mut m = Medium::new(SIZE, true);
    m.put(0, &Payload::copy_of(&[0x53; 8192]));
    let b = Bench::open(m, params(1, 1));
    assert_eq!(b.failure(), Some(&Failure::NoSuperblock));
    let small = OpenParams { size: 4096, ..params(1, 1) };
    let mut store = Store::new(small);
    assert!(matches!(store.poll(), Some(Effect::Failed(Failure::NoSuperblock))));
}

#[test]
fn another_nodes_or_clusters_drive_is_refused_by_name() {
    let held = HeldBy { cluster: ClusterId(1), node: NodeId(2) };
    for p in
        [OpenParams { node: NodeId(9), ..params(1, 1) }, OpenParams { cluster: ClusterId(9), ..params(1, 1) }]
    {
        assert_eq!(Bench::open(medium(), p).failure(), Some(&Failure::Foreign(held)));
    }
}

#[test]
fn a_drive_that_shrank_is_refused() {
    let now = SIZE - 65536;
    let b = Bench::open(medium(), OpenParams { size: now, ..params(1, 1) });
    assert_eq!(b.failure(), Some(&Failure::Shrunk { then: SIZE, now }));
}

#[test]
fn unknown_features_are_refused_and_nothing_is_written() {
    let mut m = medium();
    let mut bytes = PageBuf::copy_of(m.get(0, 1).bytes());
    bytes.bytes_mut()[32] = 4; // an incompatible bit
    bytes.bytes_mut()[8..12].fill(0);
    let crc = crc32c::crc32c(bytes.bytes());
    bytes.bytes_mut()[8..12].copy_from_slice(&crc.to_le_bytes());
    m.put(0, &bytes.freeze());
    let before = m.get(0, 32);
    let b = Bench::open(m, params(1, 1));
    assert_eq!(b.failure(), Some(&Failure::Features(4)));
    assert_eq!(b.medium.get(0, 32), before);
}

#[test]
fn nobody_is_served_before_metad_has_confirmed() {
    let mut b = Bench::open(medium(), params(1, 10));
    assert_eq!(b.opened().openings, [OpenId(10)]);
    assert!(!b.opened().same_boot);
    let replies = b.request(1, scope(), Request::Flush);
    assert_eq!(refusal(&replies), Some(Refusal::DriveNotConfirmed));
    b.event(Event::Confirmed);
    b.pass(Span::secs(3));
    // A restart within the same boot needs no new confirmation; another boot does.
    let again = Bench::open(b.medium, params(1, 11));
    assert!(again.opened().same_boot && again.store.is_serving());
    let rebooted = Bench::open(again.medium, params(2, 12));
    assert!(!rebooted.opened().same_boot && !rebooted.store.is_serving());
    assert_eq!(rebooted.opened().openings, [OpenId(10), OpenId(11), OpenId(12)]);
}

#[test]
fn an_unconfirmed_opening_does_not_serve_after_a_restart_in_the_same_boot() {
    let b = Bench::open(medium(), params(1, 10));
    let again = Bench::open(b.medium, params(1, 11));
    assert!(!again.opened().same_boot && !again.store.is_serving());
}

#[test]
fn a_write_is_acknowledged_read_and_survives() {
    let mut b = Bench::with_replica();
    let replies = b.write(1, 3, 0xaa, 2);
    let [Reply::Acks(acks)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!((acks[0].version, acks[0].extents), (Version::new(Epoch(1), 1), 1));
    let (runs, payload) = b.read(2, 4);
    assert_eq!(runs, [(1, BlockState::Absent), (2, BlockState::Data), (1, BlockState::Absent)]);
    assert_eq!(payload.bytes(), [0xaa; 8192]);
    let mut again = Bench::open(b.medium, params(1, 11));
    assert_eq!(again.read(3, 2).1.bytes(), [0xaa; 8192]);
}

#[test]
fn wrong_sums_ranges_and_incarnations_are_refused() {
    let mut b = Bench::with_replica();
    let payload = Payload::copy_of(&[1; 4096]);
    let good = Record {
        kind: RecordKind::Write,
        branch: BRANCH,
        chunk: ChunkIndex(0),
        range: BlockRange::new(0, 1),
        version: Version::new(Epoch(1), 1),
        generation: Generation(1),
        incarnation: Incarnation(7),
        key: KeyId(0),
        sums: Record::sums_of(&payload),
    };
    let mut ask = |change: fn(&mut Record, &mut Scope)| {
        let (mut record, mut s) = (good.clone(), scope());
        change(&mut record, &mut s);
        let request = Request::Write { record, payload: payload.clone(), fresh: true };
        refusal(&b.request(0, s, request))
    };
    assert_eq!(ask(|r, _| r.sums[0].0 ^= 1), Some(Refusal::BadChecksum));
    assert_eq!(ask(|r, _| r.range.first = 4096), Some(Refusal::Invalid));
    assert_eq!(ask(|r, _| r.range.first = u32::MAX), Some(Refusal::Invalid));
    assert_eq!(ask(|_, s| s.incarnation = Incarnation(8)), Some(Refusal::UnknownReplica));
    assert_eq!(ask(|_, s| s.branch = BranchId(6)), Some(Refusal::UnknownReplica));
    assert_eq!(ask(|_, s| s.epoch = Epoch(0)), Some(Refusal::OldEpoch));
    assert_eq!(ask(|_, s| s.epoch = Epoch(2)), Some(Refusal::NotFenced));
    assert_eq!(ask(|_, _| ()), None);
}

#[test]
fn a_rotten_block_at_home_is_bad_and_its_neighbours_are_not() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 0x11, 16);
    b.pass(Span::secs(20));
    let offset = b.store.home_offset(BRANCH, ChunkIndex(0), 5).unwrap();
    b.medium.rot(offset, 77);
    let (runs, payload) = b.read(0, 16);
    assert_eq!(runs, [(5, BlockState::Data), (1, BlockState::Bad), (10, BlockState::Data)]);
    assert_eq!(payload.blocks(), 15);
    b.medium.make_unreadable(offset + 4096);
    assert_eq!(b.read(4, 4).0, [(1, BlockState::Data), (2, BlockState::Bad), (1, BlockState::Data)]);
}

/// No batch came after the flush, so nothing on the drive says that the write was flushed. Others may know.
#[test]
fn a_large_write_that_rotted_before_a_power_loss_is_dropped_and_reported_until_the_doubt_ends() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 0x11, 1);
    b.write(2, 0, 0x22, 16);
    b.request(3, scope(), Request::Flush);
    let offset = b.store.home_offset(BRANCH, ChunkIndex(0), 5).unwrap();
    b.medium.rot(offset, 77);
    let mut medium = b.medium;
    let lost = |medium: Medium, epoch: u32| {
        let mut b = Bench::open(medium, params(epoch.to_le_bytes()[0], 10 + u64::from(epoch)));
        b.event(Event::Confirmed);
        let fence = Request::Fence { number: 1, holder: NodeId(2), size: 64 << 20 };
        let replies = b.request(4, Scope { epoch: Epoch(epoch), ..scope() }, fence);
        let report = replies.iter().find_map(|r| if let Reply::Report(r) = r { Some(r) } else { None });
        let report = report.unwrap().clone();
        (report.in_doubt, report.lost.first().map(|l| l.1), b)
    };
    for epoch in 2..4 {
        medium.power_loss(&mut |_| 0);
        let (in_doubt, version, mut b) = lost(medium, epoch);
        assert_eq!((in_doubt, version), (true, Some(Version::new(Epoch(1), 2))));
        // The journal is let go of, and with it the entry.
        b.pass(Span::secs(60));
        medium = b.medium;
    }
    let (.., mut b) = lost(medium, 4);
    assert_eq!(b.request(5, Scope { epoch: Epoch(4), ..scope() }, Request::EndDoubt), [Reply::Done]);
    let (in_doubt, version, _) = lost(b.medium, 5);
    assert_eq!((in_doubt, version), (true, None), "another boot, another doubt");
}

#[test]
fn a_repair_is_done_only_if_the_extent_is_still_what_failed() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 0x11, 16);
    b.pass(Span::secs(20));
    let offset = b.store.home_offset(BRANCH, ChunkIndex(0), 5).unwrap();
    b.medium.rot(offset, 77);
    assert_eq!(b.read(5, 1).0, [(1, BlockState::Bad)]);
    let payload = Payload::copy_of(&[0x11; 4096]);
    let record = Record {
        kind: RecordKind::Write,
        branch: BRANCH,
        chunk: ChunkIndex(0),
        range: BlockRange::new(5, 1),
        version: Version::new(Epoch(1), 1),
        generation: Generation(1),
        incarnation: Incarnation(7),
        key: KeyId(0),
        sums: Record::sums_of(&payload),
    };
    let repair = |failed| Request::Repair { record: record.clone(), payload: payload.clone(), failed };
    let late = b.request(4, scope(), repair(Version::new(Epoch(1), 9)));
    assert_eq!(refusal(&late), Some(Refusal::Changed));
    assert_eq!(b.request(4, scope(), repair(Version::new(Epoch(1), 1))), [Reply::Done]);
    assert_eq!(b.read(5, 1).0, [(1, BlockState::Data)]);
    b.pass(Span::secs(20));
    assert!(b.store.is_at_rest());
    assert_eq!(b.read(0, 16).0, [(16, BlockState::Data)]);
}

#[test]
fn a_page_whose_newest_copy_has_rotted_is_not_taken_for_what_it_was_before() {
    let mut b = Bench::with_replica();
    for i in 0..3_u8 {
        b.write(1 + u64::from(i), u32::from(i), 0x11 + i, 1);
        b.pass(Span::secs(60));
    }
    b.event(Event::Close);
    let (_, s) = inspect::superblock(&mut |at, n| Ok::<_, ()>(b.medium.get(at, n))).unwrap();
    assert!(s.clean && s.page_writes > 3, "{s:?}");
    let both = b.medium.get(s.layout.table_page(0, 0), 2);
    let zone = store::disk::page::Zone::Table;
    let newest = store::disk::page::newest_slot(both.bytes(), zone, s.drive, 0).unwrap().0;
    for (slot, lost) in [(1 - newest, None), (newest, Some(&Failure::PageLost))] {
        let mut medium = b.medium.clone();
        medium.rot(s.layout.table_page(0, slot), 99);
        assert_eq!(Bench::open(medium, params(1, 11)).failure(), lost);
    }
}

/// Found at an opening it would refuse the drive: so it is looked for while the drive serves.
#[test]
fn a_page_that_has_rotted_is_found_by_the_scrub_and_written_again() {
    let mut b = Bench::with_replica();
    for i in 0..3_u8 {
        b.write(1 + u64::from(i), u32::from(i), 0x11 + i, 1);
        b.pass(Span::secs(60));
    }
    let (_, s) = inspect::superblock(&mut |at, n| Ok::<_, ()>(b.medium.get(at, n))).unwrap();
    let pages = [
        (store::disk::page::Zone::Table, s.layout.table_page(0, 0)),
        (store::disk::page::Zone::Records, s.layout.record_page(0, 0)),
    ];
    let newest = |m: &Medium, (zone, at): (store::disk::page::Zone, u64)| {
        let both = m.get(at, 2);
        store::disk::page::newest_slot(both.bytes(), zone, s.drive, 0)
            .map(|(slot, head, _)| (slot, head.sequence))
            .unwrap()
    };
    for page in pages {
        let (slot, sequence) = newest(&b.medium, page);
        b.medium.rot(page.1 + u64::from(slot) * 4096, 99);
        b.seen.clear();
        b.event(Event::Scrub { period: Span::secs(10) });
        b.pass(Span::secs(60));
        let said = |e: &&Effect| matches!(e, Effect::Notice(store::event::Notice::BadPage { .. }));
        assert_eq!(b.seen.iter().filter(said).count(), 1, "once");
        assert!(newest(&b.medium, page).1 > sequence);
    }
    let mut again = Bench::open(b.medium, params(2, 11));
    assert_eq!(again.failure(), None);
    again.event(Event::Confirmed);
    assert_eq!(again.read(0, 3).0, [(3, BlockState::Data)]);
}

/// The superblock that would name them did not get there: the journal does.
#[test]
fn pages_that_were_written_since_the_superblock_are_found() {
    let mut b = Bench::with_replica();
    let before = b.medium.get(0, 32);
    let mut seq = 0;
    let mut write = |b: &mut Bench, extents: std::ops::Range<u32>, fill| {
        for extent in extents {
            seq += 1;
            b.write(seq, extent * 16, fill, 1);
        }
    };
    // The last of these stand in the second page of the table, which is written again and again.
    write(&mut b, 0..40, 1);
    for fill in 2..7 {
        b.pass(Span::secs(60));
        write(&mut b, 36..40, fill);
    }
    b.pass(Span::secs(60));
    let (_, s) = inspect::superblock(&mut |at, n| Ok::<_, ()>(b.medium.get(at, n))).unwrap();
    let written = |b: &Bench| {
        let both = b.medium.get(s.layout.table_page(1, 0), 2);
        let zone = store::disk::page::Zone::Table;
        store::disk::page::newest_slot(both.bytes(), zone, s.drive, 1).unwrap().1.sequence
    };
    let often = written(&b);
    b.medium.put(0, &before);
    let mut b = Bench::open(b.medium, params(1, 11));
    b.event(Event::Confirmed);
    write(&mut b, 36..40, 7);
    b.pass(Span::secs(60));
    assert!(often > 3 && written(&b) > often, "counted on, or an older copy would look newer: {often}");
    let mut b = Bench::open(b.medium, params(1, 12));
    b.event(Event::Confirmed);
    for (extent, fill) in [(0, 1), (35, 1), (36, 7), (39, 7)] {
        let (runs, payload) = b.read(extent * 16, 1);
        assert_eq!((runs, payload.bytes()), (vec![(1, BlockState::Data)], &[fill; 4096][..]), "{extent}");
    }
}

#[test]
fn an_error_on_the_journal_stops_the_drive() {
    let mut b = Bench::with_replica();
    b.medium.break_down();
    let replies = b.write(1, 0, 1, 1);
    assert!(replies.iter().all(|r| !matches!(r, Reply::Acks(_))));
    assert!(b.store.has_failed());
    assert_eq!(refusal(&b.write(2, 0, 1, 1)), Some(Refusal::DriveFailed));
}

#[test]
fn a_failed_io_is_reported_with_its_place_and_a_failed_flush_as_a_flush() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 1, 1);
    b.medium.break_down();
    b.seen.clear();
    b.event(Event::Close);
    assert!(matches!(b.failure(), Some(Failure::Flush { errno: 5 })), "{:?}", b.failure());
    let mut broken = medium();
    broken.break_down();
    let at_start = Bench::open(broken, params(1, 10));
    assert_eq!(at_start.failure(), Some(&Failure::Io { errno: 5, offset: 0 }));
    // A batch goes to the journal, which does not begin at the drive's start.
    let mut b = Bench::with_replica();
    b.medium.break_down();
    let scope =
        Scope { marks: Marks { committed: Version::new(Epoch(1), 1), ..Marks::default() }, ..scope() };
    b.seen.clear();
    b.event(Event::Request {
        source: Source(1),
        frame: RequestFrame { token: 1, scope, request: Request::Marks },
    });
    b.event(Event::TurnEnd);
    b.pass(Span::secs(2));
    assert!(matches!(b.failure(), Some(Failure::Io { errno: 5, offset: 1.. })), "{:?}", b.failure());
}

#[test]
fn a_clean_close_leaves_no_doubt_and_a_power_loss_does() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 1, 1);
    b.event(Event::Close);
    assert!(b.seen.iter().any(|e| matches!(e, Effect::Closed)));
    b.medium.power_loss(&mut |_| 0);
    let mut b = Bench::open(b.medium, params(2, 11));
    assert!(b.opened().in_doubt.is_empty());
    b.event(Event::Confirmed);
    b.medium.power_loss(&mut |_| 0);
    // Doubt lasts through a second restart, and ends by order.
    let b = Bench::open(b.medium, params(3, 12));
    assert_eq!(b.opened().in_doubt, [BRANCH]);
    let mut b = Bench::open(b.medium, params(3, 13));
    assert_eq!(b.opened().in_doubt, [BRANCH]);
    b.event(Event::Confirmed);
    assert_eq!(b.request(5, scope(), Request::EndDoubt), [Reply::Done]);
    let b = Bench::open(b.medium, params(3, 14));
    assert!(b.opened().in_doubt.is_empty());
}

/// A battery has died since, or an operator has switched the cache off.
#[test]
fn a_cache_that_was_there_when_the_power_went_is_not_forgotten() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 1, 1);
    b.medium.power_loss(&mut |_| 0);
    let through = |boot, opening| OpenParams { volatile_cache: false, ..params(boot, opening) };
    let mut b = Bench::open(b.medium, through(2, 11));
    assert_eq!(b.opened().in_doubt, [BRANCH]);
    b.event(Event::Confirmed);
    assert_eq!(b.request(5, scope(), Request::EndDoubt), [Reply::Done]);
    let b = Bench::open(b.medium, through(3, 12));
    assert!(b.opened().in_doubt.is_empty(), "from then on what completes is durable");
    let b = Bench::open(b.medium, params(4, 13));
    assert_eq!(b.opened().in_doubt, [BRANCH], "it has one again");
}

#[test]
fn at_rest_everything_is_home_and_nothing_wakes() {
    let mut b = Bench::with_replica();
    for i in 0..40 {
        b.write(i + 1, u32::try_from(i * 7).unwrap(), 3, 1);
    }
    b.pass(Span::secs(30));
    b.store.check();
    assert!(b.store.is_at_rest(), "{:?}", b.store.usage());
    assert_eq!(b.store.next_wake(), Time::FAR);
    assert_eq!(b.store.usage().journal_used, 0);
}

#[test]
fn a_stock_of_credits_leaves_half_to_others_and_ends_with_its_session() {
    let mut b = Bench::with_replica();
    let stock = |b: &mut Bench, epoch, want| {
        let scope = Scope { epoch: Epoch(epoch), ..scope() };
        let replies = b.request(2, scope, Request::Credit { want, probe: None });
        let [Reply::Credit { granted, .. }] = replies[..] else { panic!("{replies:?}") };
        granted
    };
    let quarter = b.store.usage().free_extents / 4;
    let mut granted = 0;
    while let more @ 1.. = stock(&mut b, 1, u32::MAX) {
        granted += more;
    }
    assert_eq!(granted, quarter, "not one by one until nothing is left");
    let fence = Scope { epoch: Epoch(2), ..scope() };
    b.request(3, fence, Request::Fence { number: 1, holder: NodeId(1), size: 64 << 20 });
    assert!(stock(&mut b, 2, u32::MAX) > 1, "the session before it is over");
}

/// Asks for a write of this block, or for stock. What was granted, and whether the block has an extent.
fn credit(b: &mut Bench, want: u32, block: Option<u32>) -> (u32, bool) {
    let probe =
        block.map(|at| Probe { generation: Generation(1), range: BlockRange::new(at, 1), zero: false });
    let replies = b.request(2, scope(), Request::Credit { want, probe });
    let [Reply::Credit { granted, allocated }] = replies[..] else { panic!("{replies:?}") };
    (granted, allocated)
}

#[test]
fn overwrites_do_not_take_the_credits_that_a_new_extent_needs() {
    let mut b = Bench::with_replica();
    b.write(1, 0, 1, 1);
    let free = b.store.usage().free_extents;
    let overwrites: u32 = (0..free).map(|_| credit(&mut b, 1, Some(0)).0).sum();
    assert_eq!(overwrites, free / 2, "more than all stocks, so that a session without one gets some");
    assert_eq!(credit(&mut b, 1, Some(0)), (0, true));
    assert_eq!(credit(&mut b, 1, Some(16)), (1, false));
}

#[test]
fn credits_are_bounded_by_space_and_void_on_a_new_connection() {
    let mut b = Bench::with_replica();
    let ask = |b: &mut Bench, want, probe: bool| credit(b, want, probe.then_some(0));
    // One in twenty is kept for resyncs and repairs.
    let kept = (b.store.usage().extents / 20).max(2);
    let free = b.store.usage().free_extents;
    // a quarter of what is left at a time, so that others get some too
    assert_eq!(ask(&mut b, u32::MAX, false), ((free - kept).div_ceil(4), false));
    while ask(&mut b, u32::MAX, false).0 > 0 {}
    // What others hold refuses no write that is there already, until there is nothing left but what repairs need.
    let mut singles = 0;
    while let (one @ 1.., _) = ask(&mut b, 1, true) {
        assert_eq!(one, 1);
        singles += 1;
    }
    assert_eq!(singles, free - free / 4 - 2);
    assert_eq!(ask(&mut b, 1, true), (0, false));
    b.write(1, 0, 1, 1);
    assert_eq!(ask(&mut b, 1, true), (0, true));
    b.event(Event::SourceClosed { source: Source(1) });
    assert_eq!(ask(&mut b, u32::MAX, false), ((free - kept - 1).div_ceil(4), false));
    // metad knows of another limit: here at once, and only for what is new.
    b.event(Event::SourceClosed { source: Source(1) });
    b.event(Event::Full { percent: 0 });
    assert_eq!(ask(&mut b, 1, true), (0, true));
    assert_eq!(ask(&mut b, u32::MAX, false), (0, false));
    b.event(Event::Full { percent: 100 });
    assert_eq!(ask(&mut b, u32::MAX, false), ((free - 3).div_ceil(4), false), "two are for repairs always");
}

#[test]
fn deleting_names_an_incarnation_and_frees_its_extents() {
    let mut b = Bench::with_replica();
    let free = b.store.usage().free_extents;
    b.write(1, 0, 1, 16);
    b.write(2, 40, 1, 1);
    let held =
        |i| proto::control::HeldReplica { branch: BRANCH, chunk: ChunkIndex(0), incarnation: Incarnation(i) };
    b.event(Event::Delete { replicas: vec![held(6)], index: LogIndex(4) });
    b.event(Event::TurnEnd);
    assert_eq!(b.store.replicas(), [held(7)]);
    b.event(Event::Delete { replicas: vec![held(7)], index: LogIndex(5) });
    b.event(Event::TurnEnd);
    assert!(b.store.replicas().is_empty());
    assert!(b.seen.iter().any(|e| matches!(e, Effect::Deleted { replicas } if *replicas == [held(7)])));
    assert_eq!(b.store.usage().free_extents, free);
    assert_eq!(refusal(&b.write(3, 0, 1, 1)), Some(Refusal::UnknownReplica));
    // Asked for before metad's order, and late: it is nobody's.
    for incarnation in [6, 7] {
        assert_eq!(refusal(&b.create(5, incarnation)), Some(Refusal::UnknownReplica));
    }
    assert!(b.store.replicas().is_empty());
    let b = Bench::open(b.medium, params(1, 11));
    assert!(b.opened().replicas.is_empty());
    assert_eq!(b.store.usage().free_extents, free);
}

#[test]
fn equal_content_of_equal_version_gives_equal_digests_however_it_is_stored() {
    let digest = |b: &mut Bench| {
        b.request(
            3,
            scope(),
            Request::Digest { views: proto::Generations::new(), head: true, source_process: None },
        )
    };
    let mut a = Bench::with_replica();
    a.write(16, 0, 7, 16);
    a.write(19, 20, 8, 1);
    let mut b = Bench::with_replica();
    for block in 0..16 {
        b.write(u64::from(block) + 1, block, 7, 1);
    }
    b.write(17, 20, 9, 2);
    assert_ne!(digest(&mut a), digest(&mut b));
    b.write(18, 20, 8, 1);
    let zero = Record {
        kind: RecordKind::Zero,
        branch: BRANCH,
        chunk: ChunkIndex(0),
        range: BlockRange::new(21, 300),
        version: Version::new(Epoch(1), 19),
        generation: Generation(1),
        incarnation: Incarnation(7),
        key: KeyId(0),
        sums: Default::default(),
    };
    b.request(0, scope(), Request::Write { record: zero, payload: Payload::empty(), fresh: false });
    b.pass(Span::secs(30));
    assert_eq!(digest(&mut a), digest(&mut b));
}

#[test]
fn inspection_shows_what_was_written() {
    let mut b = Bench::with_replica();
    b.write(1, 3, 0xaa, 2);
    let medium = b.medium;
    let mut read = |offset: u64, blocks: u32| Ok::<_, ()>(medium.get(offset, blocks));
    let (_, s) = inspect::superblock(&mut read).unwrap();
    assert_eq!((s.drive, s.node, s.open), (DriveId(3), NodeId(2), 1));
    let j = inspect::journal(&s, &mut read).unwrap();
    let last = j.batches.last().unwrap().entries.last().unwrap();
    assert!(matches!(last, store::disk::entry::Entry::Write { first: 3, count: 2, .. }), "{last:?}");
    assert!(!j.lost && j.batches.len() >= 2);
    assert!(inspect::records(&s, &mut read, |_, head| assert!(head.is_some())).unwrap().is_empty());
}

/// A large write whose data is on its way, and a small one that waits behind it; then `request`; then all I/O ends.
/// Returns what was acknowledged.
fn behind_a_large_write(b: &mut Bench, request: Request) -> Vec<u64> {
    let mut now = |frame: RequestFrame| {
        b.store.handle(b.now, Event::Request { source: Source(1), frame });
        while let Some(e) = b.store.poll() {
            match e {
                Effect::Io { io, op } => b.medium.submit(io, op),
                other => b.seen.push(other),
            }
        }
    };
    for (seq, blocks) in [(1, 16), (2, 1)] {
        let payload = Payload::copy_of(&vec![9; blocks as usize * 4096]);
        let record = Record {
            kind: RecordKind::Write,
            branch: BRANCH,
            chunk: ChunkIndex(0),
            range: BlockRange::new(0, blocks),
            version: Version::new(Epoch(1), seq),
            generation: Generation(1),
            incarnation: Incarnation(7),
            key: KeyId(0),
            sums: Record::sums_of(&payload),
        };
        now(RequestFrame {
            token: 0,
            scope: scope(),
            request: Request::Write { record, payload, fresh: true },
        });
    }
    now(RequestFrame { token: 5, scope: scope(), request });
    b.event(Event::TurnEnd);
    b.pass(Span::secs(3));
    let acks = b.replies().into_iter().flat_map(|r| if let Reply::Acks(v) = r { v } else { vec![] });
    acks.map(|a| a.version.seq).collect()
}

fn attempt(number: u64, epoch: Epoch) -> proto::message::Attempt {
    let (node, drive) = (NodeId(2), DriveId(3));
    proto::message::Attempt {
        number,
        epoch,
        chunk: ChunkIndex(0),
        configuration: ConfigNumber(1),
        generation: Generation(1),
        views: proto::Generations::new(),
        head: true,
        source: Place { node: NodeId(1), drive: DriveId(1), incarnation: Incarnation(1) },
        source_process: ProcessNumber(1),
        target: Place { node, drive, incarnation: Incarnation(7) },
        target_process: ProcessNumber(1),
        lossy: false,
        size: 64 << 20,
    }
}

#[test]
fn what_waits_behind_a_large_write_does_not_join_a_newer_attempt() {
    let mut b = Bench::with_replica();
    let attempt = attempt(2, Epoch(1));
    assert_eq!(behind_a_large_write(&mut b, Request::AttemptBegin { attempt }), []);
    assert_eq!(b.read(0, 1).0, [(1, BlockState::Absent)]);
    b.store.check();
}

/// The next session counts its attempts from one again, on the same connection.
#[test]
fn a_pull_that_waits_does_not_join_the_next_sessions_attempt_of_the_same_number() {
    let mut b = Bench::with_replica();
    b.request(1, scope(), Request::AttemptBegin { attempt: attempt(1, Epoch(1)) });
    let payload = Payload::copy_of(&[9; 16 * 4096]);
    let record = Record {
        kind: RecordKind::Write,
        branch: BRANCH,
        chunk: ChunkIndex(0),
        range: BlockRange::new(0, 16),
        version: Version::new(Epoch(1), 1),
        generation: Generation(1),
        incarnation: Incarnation(7),
        key: KeyId(0),
        sums: Record::sums_of(&payload),
    };
    let block = Payload::copy_of(&[8; 4096]);
    let run =
        |count, state| Run { count, state, version: Version::new(Epoch(1), 1), generation: Generation(1) };
    let pull = Pull {
        token: 9,
        attempt: 1,
        epoch: Epoch(1),
        source: Source(1),
        branch: BRANCH,
        chunk: ChunkIndex(0),
        extent: 0,
        after: Generation(0),
        generation: Generation(1),
        version: Version::new(Epoch(1), 1),
        runs: vec![run(1, BlockState::Data), run(15, BlockState::Absent)],
        sums: Record::sums_of(&block)[..1].to_vec(),
        payload: block,
    };
    let request = |scope, request| Event::Request {
        source: Source(1),
        frame: RequestFrame { token: 0, scope, request },
    };
    let next = Scope { epoch: Epoch(2), ..scope() };
    // Its data is on its way when the pull comes, and has not arrived when the next session begins.
    for event in [
        request(scope(), Request::Write { record, payload, fresh: true }),
        Event::Pull(pull.clone()),
        request(next, Request::AttemptBegin { attempt: attempt(1, Epoch(2)) }),
        Event::Pull(Pull { token: 10, ..pull }),
    ] {
        b.store.handle(b.now, event);
        while let Some(e) = b.store.poll() {
            match e {
                Effect::Io { io, op } => b.medium.submit(io, op),
                other => b.seen.push(other),
            }
        }
    }
    b.event(Event::TurnEnd);
    b.pass(Span::secs(3));
    let pulled =
        |e: &Effect| if let Effect::Pulled { token, result } = e { Some((*token, *result)) } else { None };
    let pulled: Vec<_> = b.seen.iter().filter_map(pulled).collect();
    assert_eq!(pulled, [(9, Err(Refusal::OldAttempt)), (10, Err(Refusal::OldAttempt))]);
    b.store.check();
}

#[test]
fn what_waits_behind_a_large_write_does_not_follow_a_second_fence_of_its_own_epoch() {
    let mut b = Bench::with_replica();
    let fence = Request::Fence { number: 2, holder: NodeId(1), size: 64 << 20 };
    assert_eq!(behind_a_large_write(&mut b, fence), []);
    assert_eq!(b.read(0, 1).0, [(1, BlockState::Absent)]);
    b.store.check();
}

#[test]
fn a_drive_of_an_older_format_is_refused_as_such() {
    for old in [1, 2, 3, 4, 5] {
        let mut m = medium();
        let mut page = m.get(0, 1).bytes().to_vec();
        page[12] = old;
        let crc =
            crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&page[..8]), &[0; 4]), &page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        m.put(0, &Payload::copy_of(&page));
        assert_eq!(Bench::open(m, params(1, 11)).failure(), Some(&Failure::Version(u16::from(old))));
    }
}
