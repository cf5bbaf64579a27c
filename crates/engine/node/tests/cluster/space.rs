//! Usage scans: their results must match a count made block by block.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::message::{Usage, ViewUsage};
use proto::space::{
    MeasureId, MeasureRequest, MeasureResult, MeasuredReplica, Savings, Survivors, UsageTotals,
};
use proto::{CommitIndex, Generations, RequestId};
use std::ops::Range;

/// Returns the scan results that metad has received, with their senders.
fn results(cluster: &Cluster) -> Vec<(NodeId, &MeasureResult)> {
    let log = cluster.metad.log.iter();
    log.filter_map(|(from, request, _)| match request {
        MetaRequest::Measured { measured, .. } => Some((*from, measured)),
        _ => None,
    })
    .collect()
}

/// Builds a request to scan all replicas of `branch` on `node`. `views` selects the chunks that are also
/// counted per view.
fn scan_request(
    cluster: &Cluster,
    branch: BranchId,
    node: u32,
    part: u32,
    views: impl Fn(u32) -> bool,
) -> MeasureRequest {
    let of_chunk = |(chunk, configuration): (u32, &proto::Configuration)| {
        let location =
            configuration.members.iter().find(|member| member.location.node == NodeId(node))?.location;
        Some(MeasuredReplica {
            drive: location.drive,
            chunk: ChunkIndex(chunk),
            incarnation: location.incarnation,
            count_views: views(chunk),
        })
    };
    MeasureRequest {
        id: MeasureId { request: RequestId(1), started_at: CommitIndex(9), part },
        branch,
        retained: cluster.metad.state.retained(branch),
        has_volume: true,
        survivors: Default::default(),
        replicas: (0..).zip(&cluster.metad.chunks(branch)).filter_map(of_chunk).collect(),
    }
}

/// A page of a layer, as the blocks whose readers need it. For an unused page of a home, those are all 16.
type Allocation = (Range<u32>, Generation);

/// Computes the expected result of a scan by looking at every block.
fn count_by_block(cluster: &Cluster, node: u32, request: &MeasureRequest) -> UsageTotals {
    let mut totals = UsageTotals::default();
    for replica in &request.replicas {
        let store = cluster.store(node);
        let branch = request.branch;
        let chunk = replica.chunk;
        let views: Vec<View> = request.retained.iter().map(View::At).chain([View::Head]).collect();
        let sees = |view: View, (blocks, generation): &Allocation| {
            blocks.clone().any(|block| store.generation(branch, chunk, block, view) == Some(*generation))
        };
        let mut allocations: Vec<Allocation> = Vec::new();
        for (extent, generation) in store.extents(branch, chunk) {
            let blocks = extent * 16..(extent + 1) * 16;
            if store.has_home(branch, chunk, extent, generation) {
                let pages = blocks.clone().map(|block| (block..block + 1, generation));
                allocations.extend(
                    pages.map(
                        |x| if sees(View::At(generation), &x) { x } else { (blocks.clone(), generation) },
                    ),
                );
            } else {
                let own = View::At(generation);
                let data = blocks.filter(|block| store.location(branch, chunk, *block, own).is_some());
                allocations.extend(data.map(|block| (block..block + 1, generation)).filter(|x| sees(own, x)));
            }
        }
        let pages =
            |counts: &dyn Fn(&Allocation) -> bool| allocations.iter().filter(|x| counts(x)).count() as u64;
        let references = |x: &Allocation| views.iter().filter(|view| sees(**view, x)).count();
        let mut usage = Usage {
            total: pages(&|_| true),
            unreferenced: pages(&|x| references(x) == 0),
            ..Usage::default()
        };
        for view in &views {
            let generation = if let View::At(g) = view { *g } else { Generation(0) };
            let exclusive = pages(&|x| sees(*view, x) && references(x) == 1);
            let view_usage = ViewUsage { generation, referenced: pages(&|x| sees(*view, x)), exclusive };
            if *view == View::Head { usage.head = view_usage } else { usage.views.push(view_usage) }
        }
        if replica.count_views {
            let Survivors { required, points } = &request.survivors;
            let any_sees = |views: &Generations, x: &Allocation| views.iter().any(|g| sees(View::At(g), x));
            let is_freed =
                |x: &Allocation| references(x) > 0 && !sees(View::Head, x) && !any_sees(required, x);
            let in_history = |x: &Allocation| is_freed(x) && any_sees(points, x);
            let exclusive = |g| (g, pages(&|x| in_history(x) && references(x) == 1 && sees(View::At(g), x)));
            totals.savings.add(&Savings {
                snapshots: pages(&is_freed),
                snapshots_in_history: pages(&in_history),
                exclusive_in_history: request
                    .retained
                    .iter()
                    .map(exclusive)
                    .filter(|(_, n)| *n > 0)
                    .collect(),
                memory: 0,
            });
        }
        totals.add_replica(&usage, replica.count_views);
    }
    totals
}

/// Sends a scan request to a node and waits for the result.
fn measure(cluster: &mut Cluster, node: u32, request: &MeasureRequest) -> UsageTotals {
    cluster.metad.log.clear();
    cluster.inject(node, Event::Watch(WatchUpdate::Measure(request.clone())));
    cluster.wait_for(Span::secs(5), |cluster| !results(cluster).is_empty());
    let [(from, MeasureResult { id, totals })] = results(cluster)[..] else {
        panic!("expected exactly one result")
    };
    assert_eq!((from, *id), (NodeId(node), request.id));
    totals.clone()
}

/// Like [`measure`], but omits the memory, which a count of blocks does not show.
fn measure_space(cluster: &mut Cluster, node: u32, request: &MeasureRequest) -> UsageTotals {
    let mut totals = measure(cluster, node, request);
    totals.savings.memory = 0;
    totals
}

#[test]
fn scan_matches_a_block_by_block_count() {
    let (mut cluster, branch) = with_guest(4, 2);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(5);
    for round in 0..5u32 {
        for _ in 0..30 {
            let len = 4096 * rng.random_range(1..=24u64);
            let offset = (16 << 20) - (1 << 20) + 4096 * rng.random_range(0..(2u64 << 20) / 4096 - 24);
            let op = match rng.random_range(0..5) {
                0 => GuestOp::Discard { offset, len, fua: false },
                _ => {
                    let bytes = pattern(round.try_into().unwrap(), len.try_into().unwrap());
                    cluster.write(1, 1, offset, &bytes);
                    continue;
                }
            };
            cluster.execute(1, 1, op, Span::secs(2)).unwrap();
        }
        take_snapshot(&mut cluster, branch, &format!("s{round}"));
        if round == 3 {
            cluster.metad.delete_snapshot(branch, "s1");
        }
        for node in 1..=3 {
            // Scan immediately, and again after garbage collection has freed unreferenced extents.
            for (part, delay) in [(1, Span(0)), (2, Span::secs(20))] {
                cluster.run(delay);
                let request = scan_request(&cluster, branch, node, part, |chunk| chunk % 3 == node - 1);
                let totals = measure_space(&mut cluster, node, &request);
                // So few extents fit in one slice, so none were merged or freed during the scan.
                let expected = count_by_block(&cluster, node, &request);
                let non_empty_views: Vec<ViewUsage> =
                    expected.views.views.iter().filter(|v| v.referenced > 0).copied().collect();
                assert_eq!(totals.views.views, non_empty_views);
                assert_eq!(UsageTotals { views: expected.views.clone(), ..totals.clone() }, expected);
                assert_eq!(totals.views.head, expected.views.head);
                assert_eq!((totals.replicas, totals.chunks), (2, u32::from(node < 3)));
                assert!(round == 0 || totals.allocated > 0);
                assert!(part == 1 || totals.unreferenced == 0, "unreferenced extents have been freed");
            }
        }
    }
    // The scan uses the views in the request, not the drive's own retention list.
    let request =
        MeasureRequest { retained: Generations::new(), ..scan_request(&cluster, branch, 1, 3, |_| true) };
    let totals = measure_space(&mut cluster, 1, &request);
    assert_eq!(totals, count_by_block(&cluster, 1, &request));
    assert!(totals.unreferenced > 0 && totals.views.views.is_empty());

    // The oldest snapshot counts as the parent of a clone, and the third as a rewind point.
    let mut request = scan_request(&cluster, branch, 1, 4, |_| true);
    let all = Vec::from_iter(request.retained.iter());
    request.retained.remove(all[2]);
    request.survivors.required.insert(all[0]);
    request.survivors.points.insert(all[2]);
    let savings = measure_space(&mut cluster, 1, &request).savings;
    assert_eq!(savings, count_by_block(&cluster, 1, &request).savings);
    assert!(savings.snapshots > savings.snapshots_in_history && !savings.exclusive_in_history.is_empty());
}

#[test]
fn scan_runs_in_slices_and_skips_missing_replicas() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(1, 1 << 20));
    let local = scan_request(&cluster, branch, 1, 1, |_| true);
    let once = measure(&mut cluster, 1, &local);
    assert_eq!((once.replicas, once.allocated, once.views.head.exclusive), (1, 256, 256));
    // List enough replicas to need many slices, including replaced ones and some on an unknown drive.
    let replica = local.replicas[0];
    let replaced = MeasuredReplica { incarnation: proto::Incarnation(99), ..replica };
    let unknown_drive = MeasuredReplica { drive: proto::DriveId(77), ..replica };
    let replicas = [replica, replaced, unknown_drive, replica].repeat(100);
    let many = MeasureRequest { id: MeasureId { part: 2, ..local.id }, replicas, ..local.clone() };
    let started = cluster.now;
    let iterations = cluster.seen.iterations;
    cluster.metad.log.clear();
    for _ in 0..3 {
        cluster.inject(1, Event::Watch(WatchUpdate::Measure(many.clone())));
    }
    // Guest I/O continues during the scan.
    cluster.write(1, 1, 0, &pattern(2, 4096));
    assert!(results(&cluster).is_empty());
    let done = cluster.run_until(Span::secs(5), |cluster| !results(cluster).is_empty());
    assert!(done && cluster.now.since(started) > Span::millis(5), "{}", cluster.diagnostics());
    let iterations = cluster.seen.iterations - iterations;
    assert!(iterations < 200, "{iterations} iterations");
    let totals = results(&cluster)[0].1.totals.clone();
    assert_eq!((totals.replicas, totals.chunks, totals.allocated), (200, 200, 51_200));
    cluster.run(Span::millis(50));
    assert_eq!(results(&cluster).len(), 1, "duplicates of a queued request are ignored");
    // A restarted measurement replaces the earlier one, and a completed request can be repeated.
    cluster.metad.log.clear();
    let later = MeasureRequest { id: MeasureId { started_at: CommitIndex(10), ..local.id }, ..local.clone() };
    cluster.inject(1, Event::Watch(WatchUpdate::Measure(many.clone())));
    cluster.inject(1, Event::Watch(WatchUpdate::Measure(later.clone())));
    cluster.run(Span::millis(100));
    assert_eq!(results(&cluster).iter().map(|result| result.1.id).collect::<Vec<_>>(), [later.id]);
    assert_eq!(measure(&mut cluster, 1, &later), once);
    // A failed drive counts as empty.
    cluster.break_drive(1);
    cluster.write(1, 1, 0, &pattern(3, 4096));
    cluster.run(Span::secs(3));
    let totals = measure(&mut cluster, 1, &local);
    assert_eq!(totals, UsageTotals::default());
}
