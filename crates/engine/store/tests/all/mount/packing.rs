//! Tests of compression, of the thinning of discarded homes, and of the settling of scanned data.
//!
//! The tests use [`Bench`](super::bench::Bench), a store on a simulated drive.

use super::bench::{BRANCH, Bench, refusal, scope, write_record};
use super::tools::{Damage, is_read, remount};
use crate::common::{self, CHUNK, INCARNATION, noisy_page};
use proto::message::{BlockState, Reply, Request, Run, SpaceProbe, View};
use proto::*;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use store::{Effect, Event, IoOp, UsageCounter};

const SETTLE_TIME: Span = Span::secs(10);
/// The incompressible bytes of blocks that shrink to a quarter, to a half, to about 70 % and not at all.
const QUARTER: usize = 980;
const HALF: usize = 2000;
const MOST: usize = 2560;
const RANDOM: usize = 4096;

/// A store with one volume, and the contents that its head must have.
struct Volume {
    bench: Bench,
    head: Vec<Option<Vec<u8>>>,
    seq: u64,
    generation: u32,
    retained: Generations,
    compression: bool,
}

impl Volume {
    /// Creates a volume of 64 MiB on a drive of `drive_mib` MiB.
    fn new(drive_mib: u64, compression: bool) -> Volume {
        let medium = common::formatted(drive_mib << 20, Some(1 << 20), true);
        let mut bench = Bench::confirmed(medium, common::mount_params(drive_mib << 20, 1, 10));
        let geometry = Geometry { size: 64 << 20, chunk_shift: 26 };
        assert_eq!(
            bench.request(1, scope(), common::create(geometry, None, 1, &[INCARNATION.0])),
            [Reply::Done]
        );
        bench.event(Event::SettleTime(SETTLE_TIME));
        let head = vec![None; 16_384];
        let mut volume =
            Volume { bench, head, seq: 0, generation: 1, retained: Generations::new(), compression };
        volume.send_list();
        volume.bench.pass(Span::secs(1));
        volume
    }

    fn send_list(&mut self) {
        self.seq += 1;
        self.bench.event(Event::Retention(RetentionList {
            branch: BRANCH,
            index: CommitIndex(self.seq),
            last_incarnation: INCARNATION,
            first_unsealed: Generation(self.generation),
            head: Generation(self.generation),
            has_volume: true,
            retained: self.retained.clone(),
            incomplete: Vec::new(),
            label: common::label(self.compression, self.seq),
            size: 0,
        }));
    }

    fn snapshot(&mut self) {
        self.retained.insert(Generation(self.generation));
        self.generation += 1;
        self.send_list();
    }

    /// Returns new blocks, and expects them in the head from block `first` on.
    fn contents(&mut self, first: u32, count: u32, noise: usize) -> Payload {
        self.seq += 1;
        let blocks =
            Vec::from_iter((0..count).map(|block| noisy_page(self.seq * 16 + u64::from(block), noise)));
        for (expected, block) in self.head[first as usize..].iter_mut().zip(&blocks) {
            *expected = Some(block.clone());
        }
        Payload::copy_of(&blocks.concat())
    }

    fn send(&mut self, record: Record, payload: Payload, has_credit: bool) -> Option<Refusal> {
        let record = Record { generation: Generation(self.generation), ..record };
        let watermarks = Watermarks { committed: record.version, durable: record.version };
        let scope = message::Scope { watermarks, ..scope() };
        let refusal = refusal(&self.bench.request(0, scope, Request::Write { record, payload, has_credit }));
        while self.bench.store.usage().waiting > 0 {
            self.bench.pass(Span::millis(1));
        }
        refusal
    }

    fn write(&mut self, first: u32, count: u32, noise: usize) {
        let payload = self.contents(first, count, noise);
        assert_eq!(self.send(write_record(self.seq, first, &payload), payload, true), None);
    }

    fn fill(&mut self, extents: std::ops::Range<u32>, noise: usize) {
        extents.for_each(|extent| self.write(extent * 16, 16, noise));
    }

    fn discard(&mut self, first: u32, count: u32) {
        self.seq += 1;
        self.head[first as usize..][..count as usize].fill(None);
        let record =
            common::record(RecordKind::Zero, 1, self.seq, BlockRange::new(first, count), &Payload::empty());
        assert_eq!(self.send(record, Payload::empty(), false), None);
    }

    /// Asks for space as a session does. Returns whether the write may be sent, and if so, whether it has a credit.
    fn probe(&mut self, first: u32, count: u32) -> Option<bool> {
        let range = BlockRange::new(first, count);
        let probe =
            Some(SpaceProbe { generation: Generation(self.generation), range, zero: false, optional: false });
        loop {
            let mut replies = self.bench.request(5, scope(), Request::Credit { wanted: 1, probe });
            while replies.is_empty() {
                self.bench.pass(Span::millis(10));
                replies = self.bench.replies();
            }
            match replies[..] {
                [Reply::Credit { granted, allocated }] => {
                    return (allocated || granted > 0).then_some(granted > 0);
                }
                [Reply::Refused { refusal: Refusal::SpacePending, .. }] => {}
                _ => panic!("{replies:?}"),
            }
        }
    }

    /// Writes if a probe allows it. The store must not refuse the write then.
    fn try_write(&mut self, first: u32, count: u32, noise: usize) -> bool {
        let Some(has_credit) = self.probe(first, count) else { return false };
        let payload = self.contents(first, count, noise);
        assert_eq!(self.send(write_record(self.seq, first, &payload), payload, has_credit), None);
        true
    }

    /// Writes whole extents from `first` on until the drive is full, and returns the next one.
    fn fill_drive(&mut self, first: u32, noise: usize) -> u32 {
        (first..).find(|extent| !self.try_write(extent * 16, 16, noise)).unwrap()
    }

    fn used_pages(&self) -> u64 {
        self.bench.store.usage().used_bytes / 4096
    }

    /// Reads the first `extents` extents a MiB at a time, and returns the number of drive reads for data.
    fn scan(&mut self, extents: u32) -> usize {
        let data = self.bench.store.layout().unwrap().regions[0].data_start * 4096;
        let mut count = 0;
        for first in (0..extents * 16).step_by(256) {
            self.bench.submit(9, scope(), common::read(View::Head, first, 256));
            let is_data = |op: &IoOp| matches!(op, IoOp::Read { offset, .. } if *offset >= data);
            let reads = Vec::from_iter(std::iter::from_fn(|| self.bench.store.poll()));
            for effect in reads {
                if let Effect::Io { io, op } = effect {
                    count += usize::from(is_data(&op));
                    self.bench.medium.submit(io, op);
                }
            }
            self.bench.settle();
        }
        count
    }

    /// Checks the head, also after a crash of the process.
    #[track_caller]
    fn verify(&mut self) {
        self.bench.store.check();
        let end = self.head.iter().rposition(Option::is_some).unwrap() + 1;
        for bench in [&mut remount(&self.bench.medium), &mut self.bench] {
            for (first, expected) in (0..).step_by(8).zip(self.head[..end].chunks(8)) {
                let (runs, payload) = bench.read(first, u32::try_from(expected.len()).unwrap());
                assert!(runs.iter().all(|(_, state)| *state != BlockState::Bad), "blocks from {first}");
                let expected = expected.iter().flatten().map(Vec::as_slice);
                assert!(payload.bytes().chunks(4096).eq(expected), "blocks from {first}");
            }
        }
    }

    /// Returns the pages that deleting the first snapshot would free, according to the store.
    fn cost_of_snapshot(&self) -> u64 {
        let mut counter = UsageCounter::new(&self.retained, true);
        let mut budget = usize::MAX;
        self.bench.store.count_usage((BRANCH, CHUNK, INCARNATION), 0, &mut budget, &mut counter).unwrap();
        let usage = counter.usage();
        assert_eq!(usage.total, self.used_pages());
        usage.views[0].exclusive
    }
}

#[test]
fn settled_data_shrinks_as_far_as_it_can_and_random_data_is_never_rewritten() {
    for (noise, pages) in [(0, 1), (QUARTER, 4), (HALF, 8), (MOST, 12), (RANDOM, 16)] {
        let mut volume = Volume::new(16, true);
        volume.fill(0..20, noise);
        volume.bench.pass(Span::secs(9));
        assert_eq!(volume.used_pages(), 20 * 16, "the data may still be overwritten");
        volume.bench.rest();
        let usage = volume.bench.store.usage();
        assert!((20 * (pages - 1)..=20 * pages).contains(&volume.used_pages()), "{noise}: {usage:?}");
        assert_eq!(usage.used_bytes + usage.saved_bytes, 20 * 65_536);
        assert_eq!(usage.rewritten_bytes, if noise == RANDOM { 0 } else { usage.used_bytes });
        volume.verify();
        assert!(
            volume.bench.withhold(Span::secs(60), is_read).is_empty(),
            "unchanged data is not read again"
        );
    }
}

/// Returns the mount for a rescue of a drive with compressed data, which has ignored flushes and then lost power.
fn rescue_of_compressed_drive(seed: u64) -> Bench {
    let mut volume = Volume::new(16, true);
    volume.fill(0..20, HALF);
    volume.bench.rest();
    volume.bench.medium.ignore_flushes();
    for block in 0..30 {
        volume.write(1024 + block, 1, RANDOM);
        volume.bench.pass(Span::millis(200));
    }

    let mut medium = volume.bench.medium;
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    medium.power_loss(&mut |below| rng.random_range(0..below));
    let store = store::Store::for_rescue(common::mount_params(16 << 20, 2, 11));
    let mut bench = Bench { medium, store, now: Time(1), seen: Vec::new() };
    bench.settle();
    bench.pass(Span::secs(1));
    bench
}

#[test]
fn a_rescue_can_read_back_compressed_data_while_its_mount_is_paused() {
    let mut bench = (0..32).map(rescue_of_compressed_drive).find(|bench| bench.store.is_paused()).unwrap();
    let replica = control::StoredReplica { branch: BRANCH, chunk: CHUNK, incarnation: INCARNATION };
    bench.event(Event::ReadBack { token: 0, replica, from: Default::default() });
    bench.pass(Span::secs(1));
    assert!(bench.store.decompressed_blocks() > 16, "{:?}", bench.seen);
    assert!(bench.seen.iter().any(|effect| matches!(effect, Effect::ReadBack { result: Ok(_), .. })));
}

#[test]
fn a_read_of_one_packed_block_takes_at_most_two_pages() {
    let mut volume = Volume::new(16, true);
    volume.fill(0..2, MOST);
    volume.bench.rest();
    for block in 0..32 {
        volume.bench.submit(9, scope(), common::read(View::Head, block, 1));
        let reads = volume.bench.withhold(Span(0), is_read);
        let pages: u32 =
            reads.iter().map(|(_, op)| if let IoOp::Read { blocks, .. } = op { *blocks } else { 9 }).sum();
        assert!(pages <= 2, "block {block}: {reads:?}");
        volume.bench.release(reads);
    }
}

#[test]
fn compression_takes_effect_at_once_and_can_be_undone() {
    let mut volume = Volume::new(16, false);
    volume.fill(0..20, HALF);
    volume.bench.rest();
    for (compression, pages) in [(true, 8), (false, 16), (true, 8)] {
        assert_ne!(volume.used_pages(), 20 * pages);
        volume.compression = compression;
        volume.send_list();
        assert_eq!(volume.bench.store.usage().expanding_bytes > 0, !compression);
        volume.bench.pass(Span::secs(5));
        assert_eq!(volume.used_pages(), 20 * pages);
        volume.verify();
    }
}

#[test]
fn sparse_data_returns_to_its_own_size_when_compression_is_turned_off() {
    let mut volume = Volume::new(16, true);
    (0..100).for_each(|extent| volume.write(extent * 16, 3, 0));
    volume.bench.rest();
    assert_eq!(volume.used_pages(), 100);
    volume.bench.event(Event::SettleTime(Span::secs(3600)));
    volume.compression = false;
    volume.send_list();
    volume.bench.rest();
    assert_eq!(volume.used_pages(), 300);
    volume.verify();
}

#[test]
fn a_lowered_history_limit_does_not_fill_the_drive() {
    let mut volume = Volume::new(16, false);
    (0..400).for_each(|extent| volume.write(extent * 16, 1, RANDOM));
    volume.bench.rest();
    volume.bench.event(Event::HistoryLimit { bytes: 1024 });
    volume.bench.rest();
    let usage = volume.bench.store.usage();
    assert!(usage.padded_layers > 0 && usage.free_extents > usage.extents / 5, "{usage:?}");
    volume.verify();
}

#[test]
fn a_block_that_is_overwritten_while_it_is_packed_keeps_its_new_data() {
    let mut volume = Volume::new(16, true);
    volume.fill(0..1, HALF);
    volume.bench.pass(Span::secs(5));
    let data = volume.bench.store.layout().unwrap().regions[0].data_start * 4096;
    let is_data_write = |op: &IoOp| matches!(op, IoOp::Write { offset, .. } if *offset >= data);
    let writes = volume.bench.withhold(Span::secs(20), is_data_write);
    volume.write(3, 1, HALF);
    volume.discard(5, 1);
    volume.bench.release(writes);
    assert_eq!(volume.used_pages(), 9, "the new block lies above the packed home");
    volume.verify();
    volume.bench.rest();
    assert_eq!(volume.used_pages(), 8);
    volume.verify();
}

#[test]
fn a_read_pins_a_home_that_is_thinned_or_packed_again() {
    for compression in [false, true] {
        let mut volume = Volume::new(16, compression);
        volume.fill(0..1, HALF);
        volume.bench.rest();
        volume.bench = remount(&volume.bench.close());
        volume.bench.event(Event::Confirmed);
        volume.bench.event(Event::SettleTime(SETTLE_TIME));
        volume.bench.submit(77, scope(), common::read(View::Head, 0, 1));
        let mut reads = volume.bench.withhold(Span(0), is_read);
        assert_eq!(reads.len(), 2, "the data and its checksums are read at the same time");
        volume.bench.release(reads.split_off(1));

        // The layer is thinned or packed again, and new data looks for free pages and numbers.
        volume.discard(4, 12);
        volume.bench.pass(Span::secs(30));
        volume.fill(1..200, HALF);
        volume.bench.pass(Span::secs(30));
        volume.bench.seen.clear();
        volume.bench.release(reads);
        let [Reply::ReadDone { payload, .. }] = &volume.bench.replies()[..] else { panic!("no response") };
        assert_eq!(Some(payload.bytes()), volume.head[0].as_deref());
        volume.bench.rest();
    }
}

#[test]
fn a_bad_page_spoils_only_its_own_frames_and_they_can_be_repaired() {
    for damage in Damage::ALL {
        let mut volume = Volume::new(16, true);
        volume.fill(0..1, MOST);
        volume.bench.rest();
        let used = volume.used_pages();
        let page = volume.bench.offset(6);
        let is_in_page = |block: &u32| {
            volume.bench.store.locations(BRANCH, CHUNK, *block, View::Head).any(|at| at == page)
        };
        let in_page = Vec::from_iter((0..16).filter(is_in_page));
        damage.inflict(&mut volume.bench.medium, page);
        let bad =
            Vec::from_iter((0..16).filter(|block| volume.bench.read(*block, 1).0 == [(1, BlockState::Bad)]));
        assert!(!bad.is_empty() && bad.iter().all(|block| in_page.contains(block)), "{bad:?} of {in_page:?}");

        for block in bad {
            let payload = Payload::copy_of(volume.head[block as usize].as_ref().unwrap());
            let record = write_record(volume.seq, block, &payload);
            let request = Request::Repair { expected_version: record.version, record, payload };
            assert_eq!(volume.bench.request(4, scope(), request), [Reply::Done]);
        }
        volume.bench.rest();
        assert_eq!((volume.used_pages(), volume.bench.store.usage().bad_blocks), (used, 0));
        volume.verify();
    }
}

#[test]
fn a_layer_with_a_bad_block_is_not_packed() {
    let mut volume = Volume::new(16, true);
    volume.fill(0..1, HALF);
    let page = volume.bench.offset(6);
    Damage::Corrupt.inflict(&mut volume.bench.medium, page);
    volume.bench.rest();
    let usage = volume.bench.store.usage();
    assert_eq!((usage.rewritten_bytes, usage.bad_blocks), (0, 1));
}

#[test]
fn a_mostly_discarded_home_frees_its_unused_pages_without_moving_data() {
    let mut volume = Volume::new(16, false);
    volume.fill(0..20, RANDOM);
    (0..20).for_each(|extent| volume.discard(extent * 16 + 2, 12));
    let offset = volume.bench.offset(16);
    volume.bench.rest();
    let usage = volume.bench.store.usage();
    assert_eq!((volume.used_pages(), usage.rewritten_bytes, usage.cleaned_bytes), (20 * 4, 0, 0));
    assert_eq!(volume.bench.offset(16), offset);
    volume.verify();

    volume.fill_drive(20, RANDOM);
    assert!((0..20).all(|extent| volume.try_write(extent * 16, 2, RANDOM)), "overwrites still need no space");
    volume.verify();
}

#[test]
fn history_is_padded_only_at_its_limit_and_only_until_there_is_memory_again() {
    let mut volume = Volume::new(64, false);
    volume.bench.event(Event::MapLimit { bytes: 1024 });
    for _ in 0..4 {
        (0..100).for_each(|extent| volume.write(extent * 16, 2, RANDOM));
        volume.snapshot();
    }
    volume.bench.rest();
    assert_eq!(volume.used_pages(), 800, "the block map does not limit the history");

    let bytes = volume.bench.store.usage().history_bytes;
    assert_eq!(volume.bench.store.history_by_branch(), [(BRANCH, bytes)]);
    volume.bench.event(Event::HistoryLimit { bytes });
    volume.bench.rest();
    let usage = volume.bench.store.usage();
    assert!(usage.history_bytes <= bytes / 8 * 7 && (40..100).contains(&usage.padded_layers), "{usage:?}");

    volume.bench.event(Event::HistoryLimit { bytes: 3 * bytes });
    volume.bench.rest();
    assert_eq!(volume.used_pages(), 800);
    volume.verify();
}

/// Fills a drive with compressed data, and overwrites that with random data until a probe fails.
fn overwritten_until_full() -> (Volume, u32) {
    let mut volume = Volume::new(16, true);
    volume.bench.event(Event::FullThreshold { percent: 90 });
    let extents = volume.fill_drive(0, HALF);
    volume.bench.rest();
    let extents = volume.fill_drive(extents, HALF);
    assert!(extents * 10 > volume.bench.store.usage().extents * 17, "{extents} extents fit");
    let overwritten = (0..extents * 4).take_while(|part| volume.try_write(part * 4, 4, RANDOM)).count();
    (volume, u32::try_from(overwritten).unwrap())
}

#[test]
fn overwrites_of_packed_data_borrow_half_of_the_headroom_and_resume_after_a_discard() {
    let (mut volume, overwritten) = overwritten_until_full();
    volume.bench.rest();
    let usage = volume.bench.store.usage();
    assert!(overwritten > 40 && usage.free_extents >= usage.extents / 20 - 1, "{overwritten}: {usage:?}");
    volume.verify();

    volume.discard(0, 16 * 8);
    volume.bench.pass(Span::secs(3));
    assert!(volume.try_write(overwritten * 4, 4, RANDOM));
    volume.verify();
}

#[test]
fn a_layer_is_not_packed_while_a_cleared_write_may_be_on_its_way() {
    let mut volume = Volume::new(16, false);
    volume.fill_drive(0, HALF);
    assert_eq!(volume.probe(0, 1), Some(false));
    volume.compression = true;
    volume.send_list();
    volume.bench.pass(Span::secs(9));
    let is_packed = |volume: &Volume, extent| {
        volume.bench.store.packed_pages(BRANCH, CHUNK, extent, Generation(1)).is_some()
    };
    assert!(!is_packed(&volume, 0) && is_packed(&volume, 1));
    volume.bench.rest();
    assert!(is_packed(&volume, 0));
}

#[test]
fn the_savings_of_packing_become_free_space_only_with_a_checkpoint() {
    let mut volume = Volume::new(16, false);
    volume.fill(0..20, HALF);
    volume.bench.rest();
    let free = volume.bench.store.usage().free_extents;
    volume.compression = true;
    volume.send_list();
    let flushes = volume.bench.withhold(Span::secs(5), |op| matches!(op, IoOp::Flush));
    assert_eq!((volume.used_pages(), volume.bench.store.usage().free_extents), (20 * 8, free));
    volume.bench.release(flushes);
    volume.bench.rest();
    assert_eq!(volume.bench.store.usage().free_extents, free + 10);
}

#[test]
fn a_resync_that_fits_only_when_it_is_packed_waits_for_the_packer() {
    let mut volume = Volume::new(16, true);
    let attempt = common::attempt(scope(), 1, 1, Generations::new());
    assert_eq!(volume.bench.request(1, scope(), Request::ResyncBegin { attempt }), [Reply::Done]);
    for extent in 0..volume.bench.store.usage().extents * 7 / 4 {
        let payload = volume.contents(extent * 16, 16, HALF);
        let version = Version::new(Epoch(1), volume.seq);
        let runs = vec![Run { count: 16, state: BlockState::Data, version, generation: Generation(1) }];
        volume.bench.seen.clear();
        volume.bench.event(Event::ResyncFetch(common::fetched(2, 1, extent, runs, payload)));
        let result = |effect: &Effect| {
            if let Effect::FetchApplied { result, .. } = effect { Some(*result) } else { None }
        };
        while !volume.bench.seen.iter().any(|effect| result(effect).is_some()) {
            volume.bench.pass(Span::micros(100));
        }
        assert_eq!(volume.bench.seen.iter().find_map(result), Some(Ok(16)), "extent {extent}");
    }
    volume.verify();
}

#[test]
fn a_snapshot_of_compressed_data_costs_what_its_deletion_frees() {
    for count in [1, 2, 6, 16] {
        let mut volume = Volume::new(400, true);
        volume.fill(0..300, QUARTER);
        volume.bench.rest();
        volume.snapshot();
        (0..300).for_each(|extent| volume.write(extent * 16 + extent % (17 - count), count, QUARTER));
        volume.bench.rest();
        let before = volume.used_pages();
        let cost = volume.cost_of_snapshot();

        volume.retained = Generations::new();
        volume.send_list();
        volume.bench.rest();
        let freed = before - volume.used_pages();
        // A small packed layer also wastes the rest of its last page, which the deletion frees too.
        let slack = if count == 6 { 150 } else { 0 };
        assert!(cost.abs_diff(freed) <= freed / 10 + slack, "{count} blocks: said {cost}, freed {freed}");
        volume.verify();
    }
}

#[test]
fn the_cost_of_a_snapshot_includes_the_compression_of_the_changes_around_it() {
    let mut volume = Volume::new(48, true);
    volume.fill(0..100, QUARTER);
    // Two blocks are too few to be compressed, but four are not.
    for first in [0, 2] {
        volume.snapshot();
        (0..100).for_each(|extent| volume.write(extent * 16 + first, 2, QUARTER));
    }
    volume.bench.rest();
    let before = volume.used_pages();
    let mut counter = UsageCounter::new(&volume.retained, true);
    volume
        .bench
        .store
        .count_usage((BRANCH, CHUNK, INCARNATION), 0, &mut { usize::MAX }, &mut counter)
        .unwrap();
    let cost = counter.usage().views[1].exclusive;

    volume.retained = Generations::from_iter([Generation(1)]);
    volume.send_list();
    volume.bench.rest();
    let freed = before - volume.used_pages();
    assert!(freed > 0 && cost.abs_diff(freed) <= freed / 10, "said {cost}, freed {freed}");
}

#[test]
fn skewed_overwrites_keep_most_of_the_saving_at_a_bounded_cost() {
    const EXTENTS: u32 = 400;
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let mut volume = Volume::new(48, true);
    volume.fill(0..EXTENTS, HALF);
    volume.bench.rest();
    let before = volume.bench.store.usage();

    // Each settle time, 5 % of the data is overwritten, and 90 % of those writes go to a tenth of the extents.
    for _ in 0..20 {
        for _ in 0..EXTENTS * 8 / 20 {
            let extents = if rng.random_ratio(9, 10) { EXTENTS / 10 } else { EXTENTS };
            volume.write(rng.random_range(0..extents * 8) * 2, 2, HALF);
        }
        volume.bench.pass(SETTLE_TIME);
    }
    let after = volume.bench.store.usage();
    let data = u64::from(EXTENTS) * 65_536;
    let background = after.rewritten_bytes + after.cleaned_bytes - before.rewritten_bytes;
    let written = after.data_bytes - before.data_bytes;
    println!("{} of {data} bytes used, {background} rewritten for {written}", after.used_bytes);
    assert!(3 * after.used_bytes * 10 <= data * 21 && 3 * background <= 4 * written);
    volume.verify();
}

#[test]
fn scanned_data_becomes_sequential_again_and_other_data_is_left_alone() {
    for compression in [false, true] {
        let mut volume = Volume::new(400, compression);
        volume.fill(0..64, HALF);
        volume.bench.rest();
        volume.bench.event(Event::SettleTime(Span::secs(3600)));
        (0..64).for_each(|extent| {
            [2, 9].into_iter().for_each(|block| volume.write(extent * 16 + block, 2, HALF))
        });
        volume.bench.rest();

        let scattered = volume.scan(32);
        volume.bench.rest();
        let settled = volume.scan(32);
        assert!(settled <= 32 && settled < scattered, "{settled} reads, and {scattered} before");
        assert_eq!(volume.bench.store.usage().loose_blocks, 32 * 4);
        volume.verify();
    }
}

#[test]
fn scans_rewrite_only_a_twentieth_of_the_drive_per_day() {
    let mut volume = Volume::new(16, false);
    volume.fill(0..96, RANDOM);
    (0..96).for_each(|extent| volume.write(extent * 16 + 4, 8, RANDOM));
    volume.bench.rest();
    let allowance = volume.bench.store.layout().unwrap().capacity() / 20;
    for day in 1..=2 {
        for _ in 0..3 {
            volume.scan(96);
            volume.bench.rest();
        }
        let cleaned = volume.bench.store.usage().cleaned_bytes;
        assert!(cleaned.abs_diff(day * allowance) < allowance / 8, "{cleaned} bytes on day {day}");
        volume.bench.pass(Span::secs(86_400));
    }
}

#[test]
fn blocks_that_are_marked_lost_stay_bad_before_and_after_packing() {
    let mut volume = Volume::new(32, true);
    let mark = |volume: &mut Volume, first| {
        volume.seq += 1;
        let record =
            common::record(RecordKind::Lost, 1, volume.seq, BlockRange::new(first, 3), &Payload::empty());
        assert_eq!(volume.send(record, Payload::empty(), true), None);
    };
    volume.fill(0..2, QUARTER);
    mark(&mut volume, 2);
    volume.bench.pass(Span::secs(60));
    assert!(volume.bench.store.usage().packed_layers > 0);
    mark(&mut volume, 18);

    volume.bench.pass(Span::secs(60));
    for first in [0, 16] {
        let expected = [(2, BlockState::Data), (3, BlockState::Bad), (11, BlockState::Data)];
        assert_eq!(volume.bench.read(first, 16).0, expected);
    }
    assert_eq!(volume.bench.store.usage().bad_blocks_found, 0);
    volume.bench.store.check();
}
