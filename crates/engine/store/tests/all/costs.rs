//! Counts the work of the store's operations at several sizes and ages. `--nocapture` shows the counts.
//!
//! The tests run a store on a simulated drive ([`Bench`]), and compare the counters of [`proto::work`]
//! instead of times.

use crate::views::bench::{BRANCH, Bench, extents, g, list, read, scope, scope_of};
use proto::message::{Reply, Request, View};
use proto::work::Work;
use proto::*;
use store::{Effect, Event};

/// The most work that any event may take.
const STEP_MAX: u64 = 40_000;
const HISTORIES: [u32; 3] = [90, 360, 1440];
const CHUNK_COUNTS: [u32; 3] = [96, 768, 6144];
/// The extents of which one block is written in every generation.
const HOT_EXTENTS: u32 = 16;

fn drive() -> Bench {
    let mut bench = Bench::sized(4 << 30, false);
    bench.checks = false;
    bench
}

fn rest(bench: &mut Bench) {
    bench.advance(Span::secs(10));
    assert!(bench.store.is_idle(), "{:?}", bench.store.usage());
    bench.effects();
}

/// Returns the total work of `operation`, and asserts that each of its steps is bounded.
#[track_caller]
fn cost(bench: &mut Bench, operation: impl FnOnce(&mut Bench)) -> u64 {
    rest(bench);
    bench.peak_work = 0;
    let ((), work) = Work::measure(|| operation(bench));
    assert!(bench.peak_work <= STEP_MAX, "one event took {} units", bench.peak_work);
    work.total()
}

/// Asserts that no cost is more than twice the first.
#[track_caller]
fn assert_flat(name: &str, costs: [u64; 3]) {
    println!("{name}: {costs:?}");
    assert!(costs[0] > 0 && costs.iter().all(|cost| *cost <= 2 * costs[0]), "{name}: {costs:?}");
}

fn write_hot_blocks(bench: &mut Bench, generation: u32) {
    for extent in 0..HOT_EXTENTS {
        bench.submit_write(scope(), generation, generation.into(), extent * 16);
    }
    bench.advance(Span::millis(1));
    bench.effects();
}

/// Retains `views`, whose end is the head.
fn retain(bench: &mut Bench, views: std::ops::Range<u32>) {
    let index = bench.index();
    let ranges = Vec::from_iter((!views.is_empty()).then(|| (g(views.start), g(views.end - 1))));
    let retained = Generations::from_ranges(ranges).unwrap();
    bench.apply_list(RetentionList {
        retained,
        last_incarnation: Incarnation(u64::MAX),
        ..list(index, views.end, views.end, &[])
    });
}

/// Returns a store with `filled` full extents and the views 1 to `points`.
fn aged(filled: u32, points: u32) -> Bench {
    let mut bench = drive();
    (0..filled).for_each(|extent| assert_eq!(bench.write_filler(1, 1, extent), []));
    (2..=points).for_each(|generation| write_hot_blocks(&mut bench, generation));
    retain(&mut bench, 1..points + 1);
    bench.make_durable(points.into());
    bench
}

/// Returns the cost of withdrawing the oldest of the views 1 to `points`.
fn expiry_cost(bench: &mut Bench, points: u32) -> u64 {
    let layers = extents(bench).len();
    let cost = cost(bench, |bench| {
        retain(bench, 2..points + 1);
        rest(bench);
    });
    assert_eq!(extents(bench).len(), layers - HOT_EXTENTS as usize);
    cost
}

#[test]
fn the_present_does_not_pay_for_the_history() {
    let mut stores = HISTORIES.map(|points| (aged(HOT_EXTENTS, points), points));
    let mut costs = |operation: fn(&mut Bench, u32)| {
        stores.each_mut().map(|(bench, points)| cost(bench, |bench| operation(bench, *points)))
    };
    assert_flat("read 1 MiB of the head", costs(|bench, _| drop(bench.request(read(View::Head, 0, 256)))));
    let old_reads = costs(|bench, points| drop(bench.request(read(View::At(g(points / 2)), 0, 256))));
    println!("read 1 MiB of an old view: {old_reads:?}");
    assert!(old_reads[2] <= 3 * old_reads[0]);
    assert_flat("write 16 blocks", costs(|bench, points| write_hot_blocks(bench, points + 1)));
    assert_flat(
        "fence",
        costs(|bench, _| {
            let replies = bench.request(Request::Fence { number: 1, holder: NodeId(2), size: 16 << 20 });
            let [Reply::FenceReport(report)] = &replies[..] else { panic!("{replies:?}") };
            assert_eq!(report.runs.iter().map(|run| run.count).sum::<u32>(), HOT_EXTENTS);
        }),
    );
    assert_flat("expire one point", stores.each_mut().map(|(bench, points)| expiry_cost(bench, *points)));
    for (bench, points) in &mut stores {
        bench.store.check();
        let mut expected = [1; 16];
        expected[0] = (*points / 2).into();
        bench.assert_reads(View::At(g(*points / 2)), &expected);
    }
}

#[test]
fn an_expiry_does_not_visit_unchanged_extents_or_chunks() {
    assert_flat("expiry by data", [16, 64, 256].map(|filled| expiry_cost(&mut aged(filled, 4), 4)));
    assert_flat(
        "expiry by chunks",
        CHUNK_COUNTS.map(|chunks| {
            let mut bench = aged(HOT_EXTENTS, 4);
            let incarnations =
                Vec::from_iter((0..chunks).map(|chunk| scope().incarnation.0 + u64::from(chunk)));
            let geometry = Geometry { size: u64::from(chunks) << 24, chunk_shift: 24 };
            bench.request(crate::common::create(geometry, None, 1, &incarnations));
            cost(&mut bench, |bench| {
                retain(bench, 1..5);
                rest(bench);
            });
            assert!(bench.store.serves_snapshot(BRANCH, ChunkIndex(chunks - 1), g(4)));
            expiry_cost(&mut bench, 4)
        }),
    );
}

#[test]
fn mounting_after_expiry_and_dropping_a_history_are_linear() {
    let costs = HISTORIES.map(|points| {
        let mut bench = aged(HOT_EXTENTS, points);
        // The new layers reuse the numbers of the expired ones, so the mount meets them first.
        retain(&mut bench, points / 2..points + 1);
        rest(&mut bench);
        let head = points + points / 2;
        (points + 1..head).for_each(|generation| write_hot_blocks(&mut bench, generation));
        retain(&mut bench, points / 2..head);
        let mount = cost(&mut bench, |bench| {
            bench.restart(false);
            rest(bench);
        });
        bench.store.check();
        let content = bench.head(false);
        let dropping = cost(&mut bench, |bench| {
            retain(bench, head..head);
            rest(bench);
        });
        assert_eq!(extents(&bench).len(), HOT_EXTENTS as usize);
        assert_eq!(bench.head(false), content);
        [mount, dropping].map(|cost| cost / u64::from(points * HOT_EXTENTS))
    });
    assert_flat("mount, per layer", costs.map(|costs| costs[0]));
    assert_flat("drop the history, per layer", costs.map(|costs| costs[1]));
}

#[test]
fn deleting_an_old_replica_is_linear() {
    assert_flat(
        "delete, per layer",
        HISTORIES.map(|points| {
            let mut bench = aged(HOT_EXTENTS, points);
            let cost = cost(&mut bench, |bench| {
                bench.delete(BRANCH);
                rest(bench);
            });
            assert_eq!(bench.store.usage().used_bytes, 0);
            cost / u64::from(points * HOT_EXTENTS)
        }),
    );
}

/// Runs the outstanding work beside a guest, and asserts that each of its writes and flushes takes at most three iterations.
fn finish_beside_a_guest(bench: &mut Bench) {
    for seq in 1..=8 {
        bench.submit_write(scope(), 1, seq, 0);
        bench.submit(seq, scope(), Request::Flush);
        // An iteration seals two batches. The first record of each new branch does not wait in the backlog.
        (0..3).for_each(|_| bench.event(Event::IterationEnd));
        let is_flushed =
            |effect: &Effect| matches!(effect, Effect::Reply { frame, .. } if frame.reply == Reply::Flushed);
        assert!(bench.effects().iter().any(is_flushed));
    }
    rest(bench);
}

#[test]
fn bulk_records_are_linear_and_yield_to_guests() {
    let costs = [(1, 384), (1, 6144), (48, 384)].map(|(volumes, chunks): (u64, u32)| {
        let mut bench = drive();
        let mut for_all = |operation: &dyn Fn(&mut Bench, u64)| {
            let cost = cost(&mut bench, |bench| {
                (10..10 + volumes).for_each(|branch| operation(bench, branch));
                finish_beside_a_guest(bench);
            });
            cost / (volumes * u64::from(chunks))
        };
        let create = for_all(&|bench, branch| bench.submit_create(100, branch, chunks));
        let configure = for_all(&|bench, branch| {
            for chunk in 0..chunks {
                let configuration = Box::new(Configuration { number: ConfigNumber(4), ..Default::default() });
                bench.submit(0, scope_of(branch, chunk), Request::Configure { configuration });
            }
        });
        let delete = for_all(&|bench, branch| {
            let scopes = (0..chunks).map(|chunk| scope_of(branch, chunk));
            let replicas = scopes.map(|scope| control::StoredReplica {
                branch: scope.branch,
                chunk: scope.chunk,
                incarnation: scope.incarnation,
            });
            bench.event(Event::Delete { replicas: replicas.collect(), index: LogIndex(1) });
        });
        assert_eq!(bench.store.replicas().len(), 1);
        [create, configure, delete]
    });
    for (index, name) in ["create", "configure", "delete"].into_iter().enumerate() {
        assert_flat(&format!("{name}, per replica"), costs.map(|costs| costs[index]));
    }
}

#[test]
fn a_repeated_creation_adds_no_records() {
    let writes = [1, 10].map(|requests| {
        let mut bench = drive();
        rest(&mut bench);
        (0..requests).for_each(|_| bench.submit_create(100, 10, 1024));
        bench.advance(Span::secs(10));
        let responses = bench.effects().into_iter().filter(|effect| matches!(effect, Effect::Reply { .. }));
        assert_eq!(responses.count(), requests);
        let writes = bench.writes;
        bench.submit_create(100, 10, 1024);
        bench.advance(Span::millis(100));
        assert!(bench.writes <= writes + 1, "only the branch's record is written again");
        writes
    });
    assert_eq!(writes[0], writes[1]);
}

#[test]
fn a_scrub_follows_the_data_and_not_the_drive() {
    assert_flat(
        "scrub",
        [64 << 20, 1 << 30, 16 << 30].map(|size| {
            let mut bench = Bench::sized(size, false);
            bench.checks = false;
            bench.write_filler(1, 1, 0);
            write_hot_blocks(&mut bench, 2);
            let cost = cost(&mut bench, |bench| {
                bench.event(Event::Scrub { period: Span::secs(10) });
                bench.advance(Span::secs(10));
            });
            assert_eq!(bench.store.usage().scrubbed_bytes, bench.store.usage().used_bytes);
            cost
        }),
    );
}
