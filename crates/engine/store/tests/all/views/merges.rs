//! Tests of extent merging: snapshots deleted in any order must release every extent that they alone needed.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BLOCKS, BRANCH, Bench, CHUNK, EXTENTS, SESSION, extents, g, list, page, record, scope};
use proto::message::{Request, RequestFrame, View};
use proto::record::Checksum;
use proto::{BlockRange, Payload, RecordKind, Span};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::{BTreeMap, BTreeSet};
use store::{Effect, Event, IoOp};

/// A brute-force model of the content of each view and of the space that it needs.
#[derive(Default)]
struct Model {
    /// For each generation, the blocks written, and the extents that were discarded entirely before those
    /// writes.
    written: BTreeMap<u32, (BTreeSet<u32>, BTreeSet<u32>)>,
    kept: BTreeSet<u32>,
    head: u32,
    /// The content of the head.
    now: Vec<Option<Checksum>>,
    /// The content of each retained view.
    contents: BTreeMap<u32, Vec<Option<Checksum>>>,
    seq: u64,
}

impl Model {
    fn new() -> Model {
        Model { head: 1, now: vec![None; BLOCKS as usize], ..Model::default() }
    }
    fn write(&mut self, bench: &mut Bench, first: u32, values: &[u64]) {
        self.seq += 1;
        assert!(bench.write(self.head, self.seq, first, values).is_empty());
        let at = self.written.entry(self.head).or_default();
        for (block, value) in (first..).zip(values) {
            at.0.insert(block);
            self.now[block as usize] = Some(Checksum::of(crate::common::CLUSTER, &page(*value)));
        }
    }
    /// Discards an extent unless this generation has written to it. The model does not cover zeroes inside a
    /// layer.
    fn zero(&mut self, bench: &mut Bench, extent: u32) {
        let at = self.written.entry(self.head).or_default();
        if at.0.iter().any(|block| block / 16 == extent) {
            return;
        }
        self.seq += 1;
        at.1.insert(extent);
        assert!(bench.zero(self.head, self.seq, extent * 16, 16).is_empty());
        self.now[(extent * 16) as usize..(extent * 16 + 16) as usize].fill(None);
    }
    fn snapshot(&mut self, bench: &mut Bench) {
        drain(bench);
        self.contents.insert(self.head, self.now.clone());
        self.kept.insert(self.head);
        self.head += 1;
        self.issue_list(bench);
    }
    fn issue_list(&self, bench: &mut Bench) {
        let kept: Vec<u32> = self.kept.iter().copied().collect();
        let index = bench.index();
        bench.apply_list(list(index, self.head, self.head, &kept));
    }
    fn delete(&mut self, bench: &mut Bench, snapshot: u32) {
        self.kept.remove(&snapshot);
        self.contents.remove(&snapshot);
        self.issue_list(bench);
    }
    /// Returns the expected number of layers: one for each logical extent and interval between
    /// views in which visible data was written.
    fn extents(&self) -> usize {
        let mut ends: Vec<u32> = self.kept.iter().copied().collect();
        ends.extend([self.head - 1, self.head]);
        let mut count = 0;
        for extent in 0..EXTENTS {
            let mut from = 0;
            let mut parts = Vec::new();
            for end in &ends {
                let mut data = BTreeSet::new();
                let mut zero = false;
                let part = self.written.iter().filter(|(at, _)| **at > from && **at <= *end);
                for (_, (blocks, zeroed)) in part {
                    if zeroed.contains(&extent) {
                        data.clear();
                        zero = true;
                    }
                    data.extend(blocks.iter().copied().filter(|block| block / 16 == extent));
                }
                parts.push((data, zero));
                from = *end;
            }
            let head = parts.pop().expect("the last interval is the head");
            let rest = parts.pop().expect("the sealed generations after the last snapshot form an interval");
            // Each snapshot needs its own interval. The sealed generations after the last snapshot merge into
            // the head.
            count += parts.iter().filter(|(data, _)| !data.is_empty()).count();
            count += usize::from(!head.0.is_empty() || (!head.1 && !rest.0.is_empty()));
        }
        count
    }
    fn check(&self, bench: &mut Bench) {
        bench.make_durable(self.seq);
        bench.advance(Span::secs(40));
        assert!(bench.store.is_idle(), "{:?}", bench.store.usage());
        bench.store.check();
        assert_eq!(bench.head(false), self.now);
        for (view, image) in &self.contents {
            assert_eq!(&bench.at(*view, false), image, "view {view}");
        }
        assert_eq!(
            extents(bench).len(),
            self.extents(),
            "{:?} kept {:?} head {}",
            extents(bench),
            self.kept,
            self.head
        );
        let usage = super::counted_usage(bench, &Vec::from_iter(self.kept.iter().copied()), usize::MAX);
        assert_eq!((usage.total, usage.unreferenced), (super::expected_usage(bench, &[]).total, 0));
        assert_eq!(bench.store.usage().used_bytes, usage.total * 4096);
    }
}

/// Waits until all writes are journaled and then flushes, as a session does before a seal.
fn drain(bench: &mut Bench) {
    while bench.store.usage().waiting > 0 {
        bench.advance(Span::millis(20));
    }
    bench.request(Request::Flush);
}

fn random_writes(model: &mut Model, bench: &mut Bench, rng: &mut impl RngExt) {
    for _ in 0..rng.random_range(0..4) {
        let first = rng.random_range(0..BLOCKS);
        match rng.random_range(0..8usize) {
            0 => model.zero(bench, first / 16),
            1 => model.write(bench, first / 16 * 16, &[model.seq + 1000; 16]),
            n => {
                let count = (n - 1).min(16 - first as usize % 16);
                model.write(bench, first, &vec![model.seq + 1000; count]);
            }
        }
    }
}

#[test]
fn a_flushed_layer_keeps_its_version_until_the_doubt_has_ended() {
    let mut bench = Bench::sized(160 << 20, false);
    let mut model = Model::new();
    model.write(&mut bench, 0, &[1, 2]);
    model.snapshot(&mut bench);
    bench.make_durable(model.seq);

    // This write survives the power loss, but no watermark covers it.
    model.write(&mut bench, 1, &[3]);
    drain(&mut bench);
    bench.restart(true);
    model.delete(&mut bench, 1);
    bench.advance(Span::secs(40));
    assert_eq!(extents(&bench), [(0, g(1)), (0, g(2))]);

    bench.request(Request::ClearDoubt);
    model.check(&mut bench);
}

/// Creates snapshots and deletes them in random order, interleaved with writes and crashes.
fn create_and_delete_snapshots(snapshots: u32, seed: u64) {
    let mut bench = Bench::sized(160 << 20, false);
    bench.checks = snapshots < 100;
    let mut model = Model::new();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    for _ in 0..snapshots {
        random_writes(&mut model, &mut bench, &mut rng);
        model.snapshot(&mut bench);
    }
    model.check(&mut bench);
    let mut left: Vec<u32> = model.kept.iter().copied().collect();
    let mut rounds = 0;
    while !left.is_empty() {
        let at = rng.random_range(0..left.len());
        model.delete(&mut bench, left.swap_remove(at));
        if rng.random_ratio(1, 8) {
            random_writes(&mut model, &mut bench, &mut rng);
        }
        if rng.random_ratio(1, snapshots / 8) {
            if rng.random_bool(0.5) {
                drain(&mut bench);
                bench.restart(rng.random_bool(0.5));
                bench.request(Request::ClearDoubt);
            }
            model.check(&mut bench);
            rounds += 1;
        }
    }
    model.check(&mut bench);
    assert!(rounds > 1 || snapshots < 20);
    bench.restart(true);
    model.check(&mut bench);
}

/// An admitted discard has no layer of its own. It will write to the existing ones, so they must
/// not be merged first.
#[test]
fn a_merge_waits_for_a_pending_discard() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[11, 12, 13]);
    bench.apply_list(list(1, 2, 2, &[1]));
    bench.write(2, 2, 5, &[21]);
    let range = BlockRange::new(0, 6);
    let record = record(RecordKind::Zero, 2, 3, range, &Payload::empty());
    let request = Request::Write { record, payload: Payload::empty(), has_credit: true };
    let frame = RequestFrame { token: 1000, scope: scope(), request };
    bench.store.handle(bench.now, Event::Request { source: SESSION, frame: frame.into() });
    // Deleting the older view makes a merge possible. Reads complete from here on, but writes do not.
    bench.store.handle(bench.now, Event::Retention(list(2, 3, 3, &[2])));
    bench.store.handle(bench.now, Event::IterationEnd);
    let end = bench.now + Span::secs(5);
    while bench.now < end {
        while let Some(e) = bench.store.poll() {
            let Effect::Io { io, op } = e else { continue };
            let reads = matches!(op, IoOp::Read { .. });
            bench.medium.submit(io, op);
            if reads {
                let result = bench.medium.complete(io);
                bench.store.handle(bench.now, Event::Io { io, result });
            }
        }
        bench.now = bench.now + Span::millis(10);
        bench.store.handle(bench.now, Event::Wake);
    }
    bench.settle();
    bench.advance(Span::secs(40));
    assert_eq!(bench.at(2, false)[..6], [None; 6]);
    bench.restart(true);
    assert_eq!(bench.at(2, false)[..6], [None; 6]);
}

/// After an aborted seal the head is one generation ahead, and a write of the previous generation can still
/// be resent after a reconnect.
#[test]
fn an_unsealed_generation_is_not_merged() {
    let mut bench = Bench::new(false);
    bench.write(1, 1, 0, &[11, 12, 13, 14]);
    bench.apply_list(list(1, 1, 2, &[]));
    bench.write(2, 3, 5, &[21]);
    bench.advance(Span::secs(5));
    assert!(bench.write(1, 2, 2, &[31]).is_empty());
    assert_eq!(bench.head(false)[2], Some(Checksum::of(crate::common::CLUSTER, &page(31))));
    bench.apply_list(list(2, 2, 2, &[]));
    bench.advance(Span::secs(40));
    assert_eq!(extents(&bench), [(0, g(2))], "merged once the generation is sealed");
    assert_eq!(bench.head(false)[2], Some(Checksum::of(crate::common::CLUSTER, &page(31))));
}

#[test]
fn deleting_a_thousand_snapshots_frees_exactly_their_extents() {
    create_and_delete_snapshots(1000, 7);
}

#[test]
fn deleting_a_few_snapshots_frees_exactly_their_extents() {
    for seed in 1..12 {
        create_and_delete_snapshots(20, seed);
    }
}

#[test]
fn merging_changes_neither_views_nor_digests() {
    let mut merged = Bench::new(true);
    let mut unmerged = Bench::new(true);
    for replica in [&mut merged, &mut unmerged] {
        replica.write(1, 1, 0, &[1, 1, 1]);
        replica.write(2, 2, 1, &[2]);
        replica.zero(2, 3, 16, 16);
        replica.write(3, 4, 2, &[3]);
        replica.write(3, 5, 20, &[4]);
        replica.write(4, 6, 5, &[5]);
        replica.apply_list(list(1, 4, 4, &[1, 2, 3]));
        replica.make_durable(6);
    }
    merged.apply_list(list(2, 4, 4, &[3]));
    merged.advance(Span::secs(5));
    let mut left = extents(&merged);
    left.sort_unstable();
    assert_eq!(left, [(0, g(3)), (0, g(4)), (1, g(3))]);
    assert_eq!(merged.store.zero_extents(BRANCH, CHUNK), [(1, g(3))], "the marker moved with the blocks");
    assert_eq!((merged.head(true), merged.at(3, true)), (unmerged.head(true), unmerged.at(3, true)));
    let views = super::bench::set(&[3]);
    assert_eq!(merged.digest(&views), unmerged.digest(&views));
    merged.restart(true);
    assert_eq!((merged.head(true), merged.at(3, true)), (unmerged.head(true), unmerged.at(3, true)));
}

#[test]
fn many_generations_of_one_extent_are_freed_together() {
    let mut bench = Bench::sized(160 << 20, false);
    for n in 1..=60 {
        bench.write(n, u64::from(n), 0, &[u64::from(n) + 100; 16]);
    }
    drain(&mut bench);
    assert_eq!(extents(&bench).len(), 60);
    let index = bench.index();
    bench.apply_list(list(index, 60, 60, &[]));
    bench.advance(Span::millis(200));
    // Sequential drops with a delay between them would have taken more than a second.
    assert_eq!(extents(&bench), [(0, g(60))]);
}

/// Returns a store with blocks 0 to 11 in generation 1 and blocks 8 to 15 in generation 2. `homes` selects the
/// layers that have a home.
fn two_layers(homes: [bool; 2]) -> Bench {
    let mut bench = Bench::new(false);
    let write = |bench: &mut Bench, generation: u32| {
        let (first, count) = if generation == 1 { (0, 12) } else { (8, 8) };
        bench.write(generation, generation.into(), first, &vec![generation.into(); count]);
    };
    for has_home in [true, false] {
        (1..)
            .zip(homes)
            .filter(|(_, home)| *home == has_home)
            .for_each(|(generation, _)| write(&mut bench, generation));
        // The cleaner gives a home to every layer that the map has no room for.
        bench.event(Event::HistoryLimit { bytes: if has_home { 16 } else { 1 << 20 } });
        bench.advance(Span::secs(40));
        bench.event(Event::HistoryLimit { bytes: 1 << 20 });
    }
    assert_eq!([1, 2].map(|n| bench.store.has_home(BRANCH, CHUNK, 0, g(n))), homes);
    bench
}

#[test]
fn a_merge_copies_data_only_if_both_layers_have_a_home() {
    for homes in [[false, false], [true, false], [false, true], [true, true]] {
        let mut bench = two_layers(homes);
        let before = bench.offsets(View::Head);
        bench.apply_list(list(1, 2, 2, &[]));
        bench.advance(Span::millis(100));
        // The first restart replays the merge, and the second finds its result in the log.
        for _ in 0..3 {
            assert_eq!(
                (extents(&bench), bench.store.usage().used_bytes),
                (vec![(0, g(2))], 65536),
                "{homes:?}"
            );
            let moved =
                bench.offsets(View::Head).iter().zip(&before).filter(|(now, before)| now != before).count();
            assert_eq!(moved, if homes == [true, true] { 8 } else { 0 }, "{homes:?}");
            bench.assert_reads(View::Head, &[[1; 8], [2; 8]].concat());
            // With the old clock, guests would count as idle, and the cleaner would settle the dense layer.
            bench.now = proto::Time(1);
            bench.restart(false);
        }
    }
}

#[test]
fn a_copying_merge_waits_until_a_bad_block_is_no_longer_needed() {
    let mut bench = two_layers([true, true]);
    bench.medium.flip_bit(bench.offsets(View::Head)[0].unwrap(), 9);
    bench.apply_list(list(1, 2, 2, &[]));
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench).len(), bench.store.usage().bad_blocks), (2, 1));
    bench.write(2, 3, 0, &[1]);
    bench.advance(Span::secs(5));
    assert_eq!((extents(&bench).len(), bench.store.usage().bad_blocks), (1, 0));
    bench.assert_reads(View::Head, &[[1; 8], [2; 8]].concat());
}

#[test]
fn scattered_writes_after_a_snapshot_take_only_their_pages_until_it_is_deleted() {
    let mut bench = Bench::new(false);
    (0..32).for_each(|extent| assert_eq!(bench.write_filler(1, 1, extent), []));
    bench.apply_list(list(1, 2, 2, &[1]));
    (0..32).for_each(|extent| assert_eq!(bench.write(2, 2, extent * 16 + 3, &[2]), []));
    bench.advance(Span::secs(40));
    assert_eq!(bench.store.usage().used_bytes, 32 * 17 * 4096);
    bench.apply_list(list(2, 2, 2, &[]));
    bench.advance(Span::secs(40));
    let usage = bench.store.usage();
    assert_eq!(
        (usage.used_bytes, usage.data_bytes, usage.cleaned_bytes),
        (32 * 16 * 4096, 32 * 17 * 4096, 0)
    );
}

#[test]
fn a_resync_stores_only_the_blocks_that_each_view_has_changed() {
    let mut source = Bench::new(false);
    source.write(1, 1, 0, &[9; 16]);
    for generation in 2..6 {
        source.write(generation, generation.into(), generation, &[generation.into()]);
    }
    let views = super::bench::set(&[1, 2, 3, 4]);
    let mut target = Bench::new(false);
    target.begin_attempt(1, 5, &views);
    for step in super::bench::resync_steps(&views, 5) {
        assert!(target.fetch(&mut source, 1, step, 0));
    }
    assert_eq!(target.digest(&views), source.digest(&views));
    assert_eq!(target.store.usage().used_bytes, (16 + 4) * 4096);
}
