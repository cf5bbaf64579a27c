//! Descriptions that take many steps, and their costs.
//!
//! The tests use [`Bench`](super::bench::Bench), a store with one replica on a simulated drive whose I/O
//! completes immediately.

use super::bench::{BRANCH, Bench, CHUNK, INCARNATION, SESSION, g, list, refused, scope};
use crate::common::manifest;
use proto::message::{BlockState, Reply, Request, RequestFrame, View};
use proto::work::Work;
use proto::{BlockRange, Generations, Refusal, RetentionList, Span};
use store::{Effect, Event};

const EXTENTS: u32 = 256;
const WHOLE: BlockRange = BlockRange { first: 0, count: EXTENTS * 16 };

/// Returns a replica with a home for each extent, and `history` later generations that each zero its first block.
fn aged(history: u32) -> (Bench, Generations) {
    let mut bench = Bench::sized(256 << 20, false);
    bench.checks = false;
    (0..EXTENTS).for_each(|extent| assert_eq!(bench.write_filler(1, 1, extent), []));
    for generation in 2..history + 2 {
        (0..EXTENTS)
            .for_each(|extent| assert_eq!(bench.zero(generation, generation.into(), extent * 16, 1), []));
        bench.advance(Span::millis(100));
        bench.effects();
    }
    (bench, (1..=history).map(g).collect())
}

fn fingerprint(views: &Generations) -> Request {
    Request::Fingerprint { views: views.clone(), include_head: true, first_unsealed: g(1), unflushed: vec![] }
}

/// Returns the reply to a request, and the work of each event with the I/O that follows it.
fn describe(bench: &mut Bench, request: Request) -> (Reply, Vec<u64>) {
    bench.advance(Span::secs(40));
    bench.effects();
    let mut event =
        Event::Request { source: SESSION, frame: RequestFrame { token: 1, scope: scope(), request }.into() };
    let mut steps = Vec::new();
    loop {
        steps.push(Work::measure(|| bench.event(event)).1.total());
        for effect in bench.effects() {
            if let Effect::Reply { frame, .. } = effect {
                return (frame.reply, steps);
            }
        }
        bench.now = bench.store.next_wake();
        event = Event::Wake;
    }
}

#[test]
fn a_fingerprint_takes_bounded_steps_and_repeats_only_those_that_lack_checksums() {
    for history in [8, 32, 96] {
        let (mut bench, views) = aged(history);
        let (expected, cached) = describe(&mut bench, fingerprint(&views));
        assert!(matches!(expected, Reply::Fingerprint(found) if found.extents == u64::from(2 * EXTENTS)));
        bench.empty_cache();
        let (found, uncached) = describe(&mut bench, fingerprint(&views));
        assert!(
            matches!((found, expected), (Reply::Fingerprint(a), Reply::Fingerprint(b)) if a.hash == b.hash)
        );
        assert!(cached.iter().chain(&uncached).all(|work| *work < 10_000), "{cached:?} {uncached:?}");
        // The homes have four checksum pages.
        assert!(uncached.len() <= cached.len() + 4, "{cached:?} {uncached:?}");
        assert!(cached.iter().sum::<u64>() < u64::from(3 * history * EXTENTS), "{cached:?}");
    }
}

#[test]
fn the_steps_of_a_description_join_without_gaps() {
    let (mut bench, views) = aged(40);
    let (Reply::Manifest { entries, end }, steps) = describe(&mut bench, manifest(0, &views)) else {
        panic!()
    };
    assert!(steps.len() > 1 && end < EXTENTS);
    assert!(entries.iter().map(|entry| entry.extent).eq((0..end).flat_map(|extent| [extent; 41])));

    let map = Request::Map { view: View::At(g(9)), range: WHOLE };
    let changes = Request::Changes { view: View::Head, after: g(9), range: WHOLE };
    for (request, rest) in [(map, BlockState::Data), (changes, BlockState::Absent)] {
        let (Reply::Map { runs }, steps) = describe(&mut bench, request) else { panic!() };
        assert!(steps.len() > 1);
        let expected = (0..EXTENTS).flat_map(|_| [(BlockState::Zero, 1), (rest, 15)]);
        assert!(runs.iter().map(|run| (run.state, run.count)).eq(expected));
    }
}

#[test]
fn an_absent_block_is_found_in_the_last_step() {
    let mut bench = Bench::new(true);
    for generation in 1..=2 {
        bench.zero(generation, generation.into(), 0, WHOLE.count - 1);
    }
    for (count, any) in [(WHOLE.count - 1, false), (WHOLE.count, true)] {
        let ranges = vec![BlockRange::new(0, count)];
        let (reply, steps) = describe(
            &mut bench,
            Request::FindAbsent { views: Generations::new(), include_head: true, ranges },
        );
        assert!(steps.len() > 1);
        assert_eq!(reply, Reply::Absence { any });
    }
}

#[test]
fn a_slow_description_reports_that_it_is_queued_and_ends_when_a_view_is_withdrawn() {
    let (mut bench, views) = aged(20);
    assert_eq!(bench.request(fingerprint(&views)), []);
    bench.now = bench.now + Span::secs(1);
    bench.event(Event::Wake);
    assert_eq!(bench.replies(), [Reply::Queued]);
    bench.apply_list(list(1, 21, 21, &[20]));
    bench.advance(Span::millis(10));
    assert_eq!(bench.replies()[1..], refused(Refusal::UnknownView));
}

#[test]
fn the_cost_of_one_missed_block_does_not_follow_the_history() {
    let costs = [2, 360, 1440].map(|history: u32| {
        let kept = Vec::from_iter(1..=history);
        let views: Generations = (1..=history).map(g).collect();
        let [mut source, mut target] = [(); 2].map(|()| {
            let (mut bench, _) = aged(0);
            for generation in 2..=history {
                bench.write(generation, generation.into(), 0, &[generation.into()]);
                bench.effects();
            }
            bench.apply_list(list(1, history + 1, history + 1, &kept));
            bench.advance(Span::secs(40));
            bench
        });
        source.write(history + 1, 9000, 0, &[9000]);
        let ((), work) = Work::measure(|| {
            target.begin_attempt(1, history + 1, &views);
            let (_, base) = target.store.resync_start(BRANCH, CHUNK).unwrap();
            for fetch in target.plan(&mut source, base.0, &views) {
                assert!(target.fetch_blocks(&mut source, 1, (View::Head, history, history + 1), fetch));
            }
            target.request(Request::ResyncEnd { number: 1 });
            target.advance(Span::secs(1));
        });
        assert_eq!(target.head(false), source.head(false));
        work.total()
    });
    println!("{costs:?}");
    assert!(costs.iter().all(|cost| *cost < 3 * costs[0]), "{costs:?}");
}

#[test]
fn a_stale_replica_claims_its_old_views_until_an_unclean_mount() {
    let mut bench = Bench::new(false);
    let claimed = |bench: &Bench| bench.store.resync_start(BRANCH, CHUNK).unwrap().1;
    bench.apply_list(list(1, 3, 3, &[1, 2]));
    bench.apply_list(RetentionList { incomplete: vec![(CHUNK, INCARNATION)], ..list(2, 4, 4, &[1, 2, 3]) });
    bench.empty_cache();
    assert_eq!(claimed(&bench), g(2));
    bench.restart(false);
    assert_eq!(claimed(&bench), g(0));
}

#[test]
fn a_fingerprint_omits_only_the_unsealed_views_of_unflushed_extents() {
    // Each extent changes in generations 1 and 2.
    let (mut bench, views) = aged(2);
    for (first_unsealed, omitted) in [(g(1), 6), (g(2), 3), (g(3), 0)] {
        let unflushed = vec![0..1, 3..5];
        let request =
            Request::Fingerprint { views: views.clone(), include_head: true, first_unsealed, unflushed };
        let (reply, _) = describe(&mut bench, request);
        assert!(
            matches!(reply, Reply::Fingerprint(found) if found.extents == u64::from(2 * EXTENTS - omitted))
        );
    }
}

#[test]
fn a_sealed_write_from_between_two_crashes_is_no_evidence_in_a_comparison() {
    let claimed = |bench: &mut Bench| {
        let request = Request::Fingerprint {
            views: Generations::default(),
            include_head: true,
            first_unsealed: g(2),
            unflushed: vec![],
        };
        match describe(bench, request).0 {
            Reply::Fingerprint(fingerprint) => fingerprint.flushed.seq,
            other => panic!("{other:?}"),
        }
    };

    // No watermark covers the first write, but its snapshot has flushed it on all replicas.
    let mut bench = Bench::new(false);
    assert_eq!(bench.write_filler(1, 5, 0), []);
    bench.request(Request::Flush);
    bench.restart(true);
    assert_eq!(claimed(&mut bench), 5);

    // Reconciliation writes before the comparison, and so also to a replica that has lost flushed writes.
    assert_eq!(bench.write_filler(1, 9, 1), []);
    bench.request(Request::Flush);
    bench.restart(true);
    assert!(claimed(&mut bench) < 9);
}
