//! Tests of generations and views: resync, retention lists, garbage collection, zero markers and repair.
//!
//! This file has the property test for resync, and the random histories that other modules share.
//!
//! The tests use [`Bench`](bench::Bench), a store with one replica on a simulated drive whose I/O completes
//! immediately.

mod bad_blocks;
pub mod bench;
mod bulk;
mod checksums;
mod descriptions;
mod device;
mod marked_lost;
mod markers;
mod merges;
mod read_back;
mod retention;
mod rules;
mod scans;

use bench::{BLOCKS, BRANCH, Bench, CHUNK, EXTENTS, g, list, resync_steps};
use proptest::prelude::*;
use proto::message::{Request, Usage, View, ViewUsage};
use proto::{Generations, RetentionList, Span};
use std::collections::BTreeSet;
use store::differences;

#[derive(Clone, Debug)]
enum Op {
    Write {
        first: u32,
        values: Vec<u64>,
    },
    Zero {
        first: u32,
        count: u32,
    },
    /// Starts the next generation. The flag says whether the sealed one is retained as a snapshot.
    Seal(bool),
    /// Deletes a snapshot. Bit 0 of the mask delivers the new list to the source, and bit 1 to the target.
    Withdraw(usize, u8),
}

fn op() -> impl Strategy<Value = Op> {
    let few = prop::collection::vec(1u64..40, 1..4);
    let full_extent =
        (0..EXTENTS, prop::collection::vec(1u64..40, 16)).prop_map(|(e, values)| (e * 16, values));
    let write = prop_oneof![4 => (0..BLOCKS, few), 1 => full_extent].prop_map(|(first, mut values)| {
        values.truncate((16 - first % 16) as usize);
        Op::Write { first, values }
    });
    let zero =
        (0..BLOCKS, 1u32..20).prop_map(|(first, count)| Op::Zero { first, count: count.min(BLOCKS - first) });
    let withdraw = (0usize..4, 1u8..4).prop_map(|(i, recipients)| Op::Withdraw(i, recipients));
    prop_oneof![12 => write, 4 => zero, 4 => any::<bool>().prop_map(Op::Seal), 1 => withdraw]
}

/// The state of a session that writes up to five generations.
struct History {
    generation: u32,
    seq: u64,
    kept: Vec<u32>,
    index: u64,
}
impl History {
    fn new() -> History {
        History { generation: 1, seq: 0, kept: Vec::new(), index: 0 }
    }
    fn list(&mut self) -> RetentionList {
        self.index += 1;
        list(self.index, self.generation, self.generation, &self.kept)
    }
    fn apply(&mut self, op: &Op, stores: &mut [&mut Bench]) {
        match op {
            Op::Withdraw(..) if self.kept.is_empty() => {}
            Op::Withdraw(i, recipients) => {
                self.kept.remove(i % self.kept.len());
                let list = self.list();
                for (replica, bit) in stores.iter_mut().zip([1, 2]) {
                    if recipients & bit != 0 {
                        replica.apply_list(list.clone());
                        replica.advance(Span::millis(30));
                    }
                }
            }
            Op::Seal(_) if self.generation == 5 => {}
            Op::Seal(kept) => {
                if *kept {
                    self.kept.push(self.generation);
                }
                self.generation += 1;
            }
            Op::Write { first, values } => {
                self.seq += 1;
                for replica in stores {
                    let done = replica.write(self.generation, self.seq, *first, values);
                    assert!(done.is_empty(), "{done:?}");
                }
            }
            Op::Zero { first, count } => {
                self.seq += 1;
                for replica in stores {
                    let done = replica.zero(self.generation, self.seq, *first, *count);
                    assert!(done.is_empty(), "{done:?}");
                }
            }
        }
    }
}

/// Resyncs the views above `held`, interleaved with the operations in `concurrent`. Returns false if the attempt
/// was aborted, because a view was withdrawn or `stop` extents had been fetched.
fn resync(
    source: &mut Bench,
    target: &mut Bench,
    history: &mut History,
    (number, stop): (u64, usize),
    held: u32,
    concurrent: &mut Vec<Op>,
) -> bool {
    let views: Generations = history.kept.iter().map(|n| g(*n)).collect();
    target.begin_attempt(number, history.generation, &views);
    let base = views.before(g(held + 1)).unwrap_or(g(0));
    let steps = resync_steps(&views, history.generation);
    let mut interleave = |source: &mut Bench, target: &mut Bench| {
        if let Some(op) = concurrent.pop().filter(|op| !matches!(op, Op::Seal(_))) {
            history.apply(&op, &mut [source, target]);
        }
    };
    interleave(source, target);
    let Some(on_target) = target.manifest(base.0, &views) else { return false };
    interleave(source, target);
    let Some(on_source) = source.manifest(base.0, &views) else { return false };
    assert!(differences::have_same_base(&on_source, &on_target, base), "{on_source:?} {on_target:?}");
    for (done, fetch) in
        differences::fetches(&on_source, &on_target, base).into_values().flatten().enumerate()
    {
        interleave(source, target);
        let step = *steps.iter().find(|step| step.0 == fetch.view).unwrap();
        if done == stop || !target.fetch_blocks(source, number, step, fetch) {
            return false;
        }
    }
    true
}

/// Returns the content of each retained view and of the head.
fn all_views(bench: &Bench, history: &History, parent: bool) -> Vec<Vec<Option<proto::record::Checksum>>> {
    let views = history.kept.iter().map(|n| View::At(g(*n))).chain([View::Head]);
    views.map(|v| bench.content(v, parent)).collect()
}

/// Computes the expected space usage by examining every block of every view.
fn expected_usage(bench: &Bench, kept: &[u32]) -> Usage {
    let store = &bench.store;
    let views = Vec::from_iter(kept.iter().map(|n| (*n, View::At(g(*n)))).chain([(0, View::Head)]));
    // For each page, the views that need it. An unused page of a home is needed by the views that separate it
    // from an older home, and otherwise while any of its blocks is.
    let mut pages: Vec<BTreeSet<u32>> = Vec::new();
    for (extent, generation) in store.extents(BRANCH, CHUNK) {
        let sees = |block, view| store.generation(BRANCH, CHUNK, block, view) == Some(generation);
        let has_home = store.has_home(BRANCH, CHUNK, extent, generation);
        let whole = extent * 16..extent * 16 + 16;
        let older_home =
            (1..generation.0).rfind(|older| has_home && store.has_home(BRANCH, CHUNK, extent, g(*older)));
        for block in whole.clone() {
            let is_present = sees(block, View::At(generation));
            if let Some(older) = older_home.filter(|_| !is_present) {
                pages
                    .push(kept.iter().copied().filter(|view| (older..generation.0).contains(view)).collect());
            } else if has_home
                || is_present && store.location(BRANCH, CHUNK, block, View::At(generation)).is_some()
            {
                let blocks = if is_present { block..block + 1 } else { whole.clone() };
                let readers = views.iter().filter(|(_, view)| blocks.clone().any(|block| sees(block, *view)));
                pages.push(readers.map(|(number, _)| *number).collect());
            }
        }
    }
    let count =
        |counts: &dyn Fn(&BTreeSet<u32>) -> bool| pages.iter().filter(|views| counts(views)).count() as u64;
    let of = |number: &u32| ViewUsage {
        generation: g(*number),
        referenced: count(&|views| views.contains(number)),
        exclusive: count(&|views| views.len() == 1 && views.contains(number)),
    };
    Usage {
        total: count(&|_| true),
        unreferenced: count(&BTreeSet::is_empty),
        saved: 0,
        head: of(&0),
        views: kept.iter().map(of).collect(),
    }
}

/// Asks the store for the usage of these views, regardless of its own list, in steps of `slice` extents.
fn counted_usage(bench: &Bench, kept: &[u32], slice: usize) -> Usage {
    let kept: Generations = kept.iter().map(|n| g(*n)).collect();
    let mut tally = store::UsageCounter::new(&kept, true);
    let mut from = Some(0);
    while let Some(extent) = from {
        let replica = (BRANCH, CHUNK, bench::INCARNATION);
        from = bench.store.count_usage(replica, extent, &mut slice.clone(), &mut tally).unwrap();
        assert!(from.is_none_or(|next| next > extent), "the count makes no progress");
    }
    tally.usage()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    /// A stale replica with unacknowledged writes becomes equal to its source in every retained view, despite
    /// concurrent writes and restarted attempts. A further attempt then finds nothing to fetch. Finally, a
    /// retention list frees exactly the unreferenced extents, the views survive a restart, and space is
    /// counted correctly.
    #[test]
    fn resync_makes_all_views_equal_and_retention_frees_unreferenced_extents(
        before in prop::collection::vec(op(), 0..14),
        unacknowledged in prop::collection::vec(op(), 0..4),
        missed in prop::collection::vec(op(), 0..14),
        concurrent in prop::collection::vec(op(), 0..8),
        stop in 0usize..6,
        uses_base: bool,
        (parent, crash, power, drop_last, deliver_list) in any::<(bool, bool, bool, bool, bool)>(),
    ) {
        let mut source = Bench::new(parent);
        let mut target = Bench::new(parent);
        let mut history = History::new();
        for op in &before {
            history.apply(op, &mut [&mut source, &mut target]);
        }
        let held = if uses_base { history.generation - 1 } else { 0 };
        let mut target_only = History { kept: Vec::new(), generation: history.generation, seq: history.seq, index: 0 };
        for op in unacknowledged.iter().filter(|op| !matches!(op, Op::Seal(_) | Op::Withdraw(..))) {
            target_only.apply(op, &mut [&mut target]);
        }
        history.seq = target_only.seq.max(history.seq) + 1;
        for op in &missed {
            history.apply(op, &mut [&mut source]);
        }
        // The target may receive a list with snapshots that it does not hold.
        if deliver_list {
            target.apply_list(history.list());
            target.advance(Span::millis(30));
        }
        let mut concurrent = concurrent;
        if !resync(&mut source, &mut target, &mut history, (1, stop), held, &mut concurrent) {
            if crash {
                target.restart(power);
            }
            // Each withdrawn view can abort one more attempt.
            let mut again = (11..19).map(|n| resync(&mut source, &mut target, &mut history, (n, usize::MAX), held, &mut concurrent));
            prop_assert!(again.any(|finished| finished));
        }
        prop_assert_eq!(all_views(&source, &history, parent), all_views(&target, &history, parent));
        // One more attempt covers the concurrent writes. After it, nothing differs.
        prop_assert!(resync(&mut source, &mut target, &mut history, (3, usize::MAX), 0, &mut Vec::new()));
        let views: Generations = history.kept.iter().map(|n| g(*n)).collect();
        prop_assert_eq!(source.digest(&views), target.digest(&views));
        prop_assert!(resync(&mut source, &mut target, &mut history, (4, 0), 0, &mut Vec::new()));
        target.request(Request::ResyncEnd { number: 4 });

        if drop_last {
            history.kept.pop();
        }
        for replica in [&mut source, &mut target] {
            replica.make_durable(history.seq);
            let before = all_views(replica, &history, parent);
            // Usage must be correct even before the store receives the list.
            prop_assert_eq!(counted_usage(replica, &history.kept, 1), expected_usage(replica, &history.kept));
            replica.apply_list(history.list());
            replica.advance(Span::secs(40));
            prop_assert!(replica.store.is_idle());
            prop_assert_eq!(all_views(replica, &history, parent), before.clone());
            let usage = counted_usage(replica, &history.kept, usize::MAX);
            let sealed = replica.store.extents(BRANCH, CHUNK);
            prop_assert_eq!(usage.unreferenced, 0, "{:?} of {:?}", usage, sealed);
            prop_assert_eq!(&counted_usage(replica, &history.kept, 2), &usage);
            prop_assert_eq!(usage, expected_usage(replica, &history.kept));
            replica.restart(power);
            prop_assert_eq!(all_views(replica, &history, parent), before);
            replica.advance(Span::secs(40));
        }
    }
}
