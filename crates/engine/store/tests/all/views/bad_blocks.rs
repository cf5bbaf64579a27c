//! Tests of the detection, reporting and repair of corrupt blocks.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BRANCH, Bench, CHUNK, INCARNATION, g, list, page, read, record, refused, set};
use proto::control::damage::{BadRun, DamageQuery};
use proto::message::{BadBlock, BlockState, Reply, Request, View};
use proto::{BlockRange, Epoch, JobId, Payload, RecordKind, Refusal, RetentionList, Span, Version};
use store::{Effect, Event};

const SCRUB_PERIOD: Span = Span::secs(60);

/// Returns a store with the values 1 to 16 in its first extent, settled in a home.
fn written() -> Bench {
    let mut bench = Bench::new(false);
    let values: Vec<u64> = (1..=16).collect();
    bench.write(1, 1, 0, &values[..8]);
    bench.write(1, 2, 8, &values[8..]);
    bench.make_durable(2);
    bench.advance(Span::secs(40));
    assert!(bench.store.is_idle() && bench.store.data_offset(BRANCH, CHUNK, 0).is_some());
    bench.effects();
    bench
}
fn data_offset(bench: &Bench, block: u32) -> u64 {
    bench.store.data_offset(BRANCH, CHUNK, block).unwrap()
}
/// Flips a bit of `block` in the data zone and returns the block's offset.
fn corrupt_block(bench: &mut Bench, block: u32) -> u64 {
    let at = data_offset(bench, block);
    bench.medium.flip_bit(at, 9);
    at
}
/// Asks whether a lost block is still bad, as metad does after each mount.
fn ask_about_loss(bench: &mut Bench, block: u32) {
    let run = BadRun { chunk: CHUNK, blocks: BlockRange::new(block, 1), from: g(1), until: BadRun::CURRENT };
    bench.event(Event::Damage(DamageQuery { branch: BRANCH, runs: vec![run] }));
    bench.advance(Span::secs(1));
}
/// Returns the bad blocks reported to sessions since the last call.
fn reported(bench: &mut Bench) -> Vec<BadBlock> {
    let of = |e: Effect| match e {
        Effect::Broadcast { frame } if frame.branch == BRANCH => match frame.reply {
            Reply::BadBlocks { chunk, incarnation, blocks } => {
                assert_eq!((chunk, incarnation), (CHUNK, INCARNATION));
                blocks
            }
            _ => vec![],
        },
        _ => vec![],
    };
    bench.effects().into_iter().flat_map(of).collect()
}
fn scrub(bench: &mut Bench) {
    bench.event(Event::Scrub { period: SCRUB_PERIOD });
    bench.advance(Span::secs(61));
    bench.event(Event::Scrub { period: Span(0) });
}
fn repair(bench: &mut Bench, bad: &BadBlock, value: u64) -> Vec<Reply> {
    let payload = Payload::copy_of(&page(value));
    let record = record(RecordKind::Write, bad.generation.0, 77, BlockRange::new(bad.block, 1), &payload);
    bench.request(Request::Repair { record, payload, expected_version: bad.version })
}
fn states(bench: &mut Bench, view: View) -> Vec<(u32, BlockState)> {
    let replies = bench.request(read(view, 0, 16));
    let Reply::ReadDone { runs, .. } = &replies[0] else { panic!("the read was refused") };
    runs.iter().map(|r| (r.count, r.state)).collect()
}
const GOOD: [(u32, BlockState); 1] = [(16, BlockState::Data)];

#[test]
fn the_scrub_finds_exactly_the_flipped_lost_and_misdirected_blocks() {
    let mut bench = written();
    scrub(&mut bench);
    assert_eq!(reported(&mut bench), []);
    assert_eq!(bench.store.usage().scrubbed_bytes, 16 * 4096, "each block is read once per pass");
    // Inject a flipped bit, a lost write, and a misdirected write that damages two blocks.
    let corrupt = data_offset(&bench, 2);
    let lost = data_offset(&bench, 4);
    let hit = data_offset(&bench, 7);
    let missed = data_offset(&bench, 9);
    bench.medium.flip_bit(corrupt, 9);
    bench.medium.put(lost, &Payload::copy_of(&page(555)));
    bench.medium.put(hit, &Payload::copy_of(&page(10)));
    bench.medium.put(missed, &Payload::copy_of(&page(0)));
    scrub(&mut bench);
    let v = Version::new(Epoch(1), 2);
    let bad = |block| BadBlock { block, view: View::Head, generation: g(1), version: v };
    let found = reported(&mut bench);
    assert_eq!(found[..4], [2, 4, 7, 9].map(bad));
    assert_eq!((bench.store.usage().bad_blocks, bench.store.usage().bad_blocks_found), (4, 4));
    bench.store.check();
}

#[test]
fn a_long_list_of_bad_blocks_is_reported_in_steps() {
    const EXTENTS: u32 = 20;
    let mut bench = Bench::new(false);
    for extent in 0..EXTENTS {
        bench.write_filler(1, u64::from(extent) + 1, extent);
    }
    bench.make_durable(u64::from(EXTENTS));
    bench.advance(Span::secs(40));
    for block in 0..EXTENTS * 16 {
        corrupt_block(&mut bench, block);
    }
    for extent in 0..EXTENTS {
        bench.request(read(View::Head, extent * 16, 16));
    }
    reported(&mut bench);

    // The reminder is due at the end of this time.
    bench.advance(Span::secs(10));
    let mut blocks = reported(&mut bench);
    assert_eq!(blocks.len(), 256);
    bench.advance(Span::millis(1));
    blocks.extend(reported(&mut bench));
    blocks.sort_by_key(|bad| bad.block);
    assert!(blocks.iter().map(|bad| bad.block).eq(0..EXTENTS * 16));
}

#[test]
fn a_bad_block_is_repaired_once_with_its_original_data_and_version() {
    let mut bench = written();
    let at = corrupt_block(&mut bench, 5);
    assert_eq!(states(&mut bench, View::Head), [(5, GOOD[0].1), (1, BlockState::Bad), (10, GOOD[0].1)]);
    let bad = reported(&mut bench)[0];
    assert_eq!(
        repair(&mut bench, &bad, 66),
        refused(Refusal::BlockChanged),
        "the data does not match the stored checksum"
    );
    assert_eq!(repair(&mut bench, &bad, 6), [Reply::Done]);
    assert_eq!(repair(&mut bench, &bad, 6), refused(Refusal::BlockChanged), "the block is already repaired");
    assert_eq!(states(&mut bench, View::Head), GOOD);
    let version = bench.store.block(BRANCH, CHUNK, 5, View::Head, &bench.medium).unwrap().1;
    assert_eq!(version, Version::new(Epoch(1), 2), "a repair keeps the version");
    bench.advance(Span::secs(60));
    scrub(&mut bench);
    let u = bench.store.usage();
    assert_eq!((u.bad_blocks, u.bad_blocks_found, u.blocks_repaired), (0, 1, 1));
    assert_ne!(data_offset(&bench, 5), at, "the repaired block is loose");
    bench.event(Event::MapLimit { bytes: 16 });
    bench.advance(Span::secs(40));
    assert_eq!((data_offset(&bench, 5), states(&mut bench, View::Head)), (at, GOOD.to_vec()));
}

#[test]
fn a_corrupt_block_counts_once_and_an_unreadable_one_counts_as_a_read_error() {
    let mut bench = written();
    corrupt_block(&mut bench, 5);
    states(&mut bench, View::Head);
    states(&mut bench, View::Head);
    assert_eq!((bench.store.counts().read_errors, bench.store.counts().checksum_errors), (0, 1));
    let offset = data_offset(&bench, 7);
    bench.medium.make_unreadable(offset);
    bench.request(read(View::Head, 7, 1));
    let counts = bench.store.counts();
    assert_eq!((counts.read_errors, counts.write_errors, counts.checksum_errors), (1, 0, 1));
}

#[test]
fn a_lost_block_does_not_count_again_after_a_mount() {
    let mut bench = written();
    corrupt_block(&mut bench, 5);
    bench.restart(false);
    ask_about_loss(&mut bench, 5);
    states(&mut bench, View::Head);
    assert_eq!((bench.store.usage().bad_blocks, bench.store.counts().checksum_errors), (1, 0));
}

#[test]
fn a_requested_scrub_starts_from_the_first_block_and_runs_once() {
    let mut bench = written();
    bench.event(Event::Scrub { period: SCRUB_PERIOD });
    bench.advance(Span::secs(30));
    bench.event(Event::Scrub { period: Span(0) });
    corrupt_block(&mut bench, 0);
    for _ in 0..2 {
        bench.event(Event::ScrubJob(Some(JobId(7))));
        bench.advance(Span::secs(5));
        let requested = bench.store.requested_scrub().unwrap();
        assert_eq!((requested.has_ended, requested.bad_blocks), (true, 1));
        assert_eq!(bench.store.counts().scrub_passes, 1);
    }
    bench.event(Event::ScrubJob(Some(JobId(8))));
    bench.event(Event::ScrubJob(None));
    bench.advance(Span::secs(5));
    assert_eq!(bench.store.counts().scrub_passes, 1, "a cancelled pass stops");
}

#[test]
fn a_repair_is_refused_after_a_write_to_its_extent() {
    let mut bench = written();
    corrupt_block(&mut bench, 5);
    states(&mut bench, View::Head);
    let bad = reported(&mut bench)[0];
    bench.write(1, 3, 5, &[1000]);
    assert_eq!(repair(&mut bench, &bad, 6), refused(Refusal::BlockChanged));
    assert_eq!(bench.store.usage().bad_blocks, 0, "overwritten");
    // After a write to a neighbor, the block is reported again with the extent's new version.
    corrupt_block(&mut bench, 6);
    states(&mut bench, View::Head);
    let bad = reported(&mut bench)[0];
    bench.write(1, 4, 7, &[1001]);
    assert_eq!(repair(&mut bench, &bad, 7), refused(Refusal::BlockChanged));
    bench.advance(Span::millis(60));
    let again = reported(&mut bench)[0];
    assert_eq!(again, BadBlock { version: Version::new(Epoch(1), 4), ..bad });
    assert_eq!(repair(&mut bench, &again, 7), [Reply::Done]);
    assert_eq!(states(&mut bench, View::Head), GOOD);
}

/// After a rollback, the replicas may have different heads until each has freed its own.
#[test]
fn bad_blocks_are_not_reported_under_the_head_of_an_unnamed_branch() {
    let mut bench = written();
    bench.apply_list(RetentionList { has_volume: false, ..list(1, 2, 2, &[1]) });
    corrupt_block(&mut bench, 5);
    states(&mut bench, View::At(g(1)));
    assert_eq!(reported(&mut bench)[0].view, View::At(g(1)), "only the snapshot is the same on all replicas");
}

#[test]
fn a_sealed_block_is_repaired_under_a_view_that_references_it() {
    let mut bench = written();
    bench.write(2, 3, 0, &[21, 22]);
    bench.apply_list(list(1, 2, 2, &[1]));
    bench.make_durable(3);
    bench.advance(Span::secs(40));
    let sealed =
        |bench: &Bench, block| bench.store.data_offset_in(BRANCH, CHUNK, block, View::At(g(1))).unwrap();
    // The head reads block 3 from the snapshot's generation, but has its own block 1.
    for block in [1, 3] {
        let at = sealed(&bench, block);
        bench.medium.flip_bit(at, 9);
    }
    scrub(&mut bench);
    let mut found = reported(&mut bench);
    found.truncate(2);
    assert_eq!(
        found.iter().map(|x| (x.block, x.view)).collect::<Vec<_>>(),
        [(1, View::At(g(1))), (3, View::Head)]
    );
    assert!(found.iter().all(|x| x.generation == g(1)));
    for (bad, value) in found.iter().zip([2, 4]) {
        assert_eq!(repair(&mut bench, bad, value), [Reply::Done]);
    }
    assert_eq!(
        (states(&mut bench, View::At(g(1))), states(&mut bench, View::Head)[0].1),
        (GOOD.to_vec(), GOOD[0].1)
    );
    assert_eq!(bench.store.usage().bad_blocks, 0);
}

#[test]
fn reports_repeat_with_backoff_and_request_a_session_until_one_fences() {
    let mut bench = written();
    corrupt_block(&mut bench, 5);
    states(&mut bench, View::Head);
    assert_eq!(reported(&mut bench).len(), 1);
    let wanted = |bench: &Bench| {
        bench.store.damage().iter().map(|d| (d.branch, d.blocks, d.needs_session)).collect::<Vec<_>>()
    };
    assert_eq!(wanted(&bench), [(BRANCH, 1, true)]);
    bench.request(Request::Fence { number: 1, holder: proto::NodeId(2), size: 64 << 20 });
    assert_eq!((reported(&mut bench).len(), wanted(&bench)), (1, vec![(BRANCH, 1, false)]));
    let mut times = 0;
    for _ in 0..24 {
        bench.advance(Span::secs(3600));
        times += reported(&mut bench).len();
    }
    assert!((28..=34).contains(&times), "{times} times in a day");
    assert_eq!(wanted(&bench), [(BRANCH, 1, true)]);
    // An overwrite ends the reports.
    bench.write(1, 9, 5, &[5]);
    bench.advance(Span::secs(4000));
    assert_eq!((reported(&mut bench), wanted(&bench)), (vec![], vec![]));
}

#[test]
fn the_scrub_resumes_at_its_position_after_a_restart() {
    let mut bench = written();
    (4..132).for_each(|extent| assert_eq!(bench.write_filler(1, 9, extent), []));
    bench.event(Event::Scrub { period: SCRUB_PERIOD });
    bench.advance(Span::secs(30));
    bench.event(Event::Close);
    bench.advance(Span::secs(1));
    let half = bench.store.usage().scrub_percent;
    assert!((33..67).contains(&half), "{half} %");
    bench.restart(false);
    assert_eq!(bench.store.usage().scrub_percent, half);
}

/// The target receives the other blocks and the checksum of the missing one. The chunk regains its
/// redundancy, and only that block returns an I/O error.
#[test]
fn a_resync_continues_past_a_block_that_is_corrupt_on_the_source() {
    let lost = [(5, GOOD[0].1), (1, BlockState::Bad), (10, GOOD[0].1)];
    for own in [false, true] {
        let mut source = written();
        corrupt_block(&mut source, 5);
        let mut bench = Bench::new(false);
        if own {
            // The target is a stale replica that still has an intact copy of the block.
            bench.write(1, 1, 5, &[6]);
        }
        bench.begin_attempt(1, 1, &set(&[]));
        assert!(bench.fetch(&mut source, 1, (View::Head, 0, 1), 0));
        let want: &[_] = if own { &GOOD } else { &lost };
        assert_eq!(states(&mut bench, View::Head), want);
        bench.make_durable(2);
        bench.advance(Span::secs(40));
        assert_eq!(states(&mut bench, View::Head), want, "after a checkpoint");
        assert_eq!(bench.store.usage().bad_blocks, 0, "the block is not counted against the target's drive");
        for power in [false, true] {
            bench.restart(power);
            ask_about_loss(&mut bench, 5);
            assert_eq!(states(&mut bench, View::Head), want);
            assert_eq!(bench.store.counts().checksum_errors, 0, "the target's drive is sound");
        }
        bench.store.check();
    }
}

/// The other replicas may have merged their extents and freed the block, so it could never be repaired.
#[test]
fn an_unreferenced_bad_block_does_not_prevent_a_merge() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[1, 2, 3, 4]);
    bench.make_durable(1);
    bench.advance(Span::secs(40));
    let corrupt = data_offset(&bench, 1);
    bench.apply_list(list(1, 2, 2, &[1]));
    bench.write(2, 2, 5, &[20]);
    bench.apply_list(list(2, 3, 3, &[1, 2]));
    bench.write(3, 3, 1, &[31]);
    bench.make_durable(3);
    bench.advance(Span::secs(40));
    assert_eq!(bench.store.extents(BRANCH, CHUNK).len(), 3);
    bench.medium.flip_bit(corrupt, 9);
    bench.apply_list(list(3, 3, 3, &[]));
    bench.advance(Span::secs(40));
    assert_eq!(bench.store.extents(BRANCH, CHUNK), [(0, g(3))]);
    let sums = [1, 31, 3, 4].map(|v| Some(proto::record::Checksum::of(crate::common::CLUSTER, &page(v))));
    assert_eq!(bench.head(false)[..4], sums);
}

#[test]
fn the_scrub_finds_bad_loose_blocks_and_ignores_the_pages_that_they_shadow() {
    let mut bench = written();
    corrupt_block(&mut bench, 2);
    bench.write(1, 3, 2, &[30, 40]);
    bench.write(1, 4, 16, &[50, 60]);
    bench.make_durable(4);
    bench.advance(Span::secs(40));
    corrupt_block(&mut bench, 3);
    corrupt_block(&mut bench, 17);
    scrub(&mut bench);
    scrub(&mut bench);
    let found = std::collections::BTreeSet::from_iter(reported(&mut bench).iter().map(|bad| bad.block));
    assert_eq!(found, [3, 17].into());
}

#[test]
fn a_bad_block_stays_known_and_repairable_when_its_layer_is_merged() {
    for older in [4, 16] {
        let mut bench = Bench::new(false);
        bench.write(1, 1, 0, &vec![1; older]);
        bench.write(2, 2, 4, &[2; 12]);
        bench.advance(Span::secs(40));
        corrupt_block(&mut bench, 1);
        corrupt_block(&mut bench, 5);
        states(&mut bench, View::Head);
        bench.apply_list(list(1, 2, 2, &[]));
        bench.effects();
        bench.advance(Span::secs(11));
        assert_eq!(bench.store.extents(BRANCH, CHUNK), [(0, g(2))]);
        for (bad, value) in reported(&mut bench).iter().zip([1, 2]) {
            assert_eq!(repair(&mut bench, bad, value), [Reply::Done]);
        }
        assert_eq!(states(&mut bench, View::Head), GOOD);
    }
}
