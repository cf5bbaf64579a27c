//! Guests that are faster than the network: they are slowed down fairly, and only real faults cost a replica.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::control::ChangeCause;
use proto::{DriveId, Payload, Ticket, Time};
use replication::GuestData;

const MIB: u32 = 1 << 20;
/// 100 Mbit/s, in bytes per second.
const BANDWIDTH: u64 = 12_500_000;

/// A guest that keeps `depth` requests in flight.
struct Guest {
    node: u32,
    export: u64,
    /// The data of each write, or `None` if the guest reads the first `len` bytes again and again.
    data: Option<Payload>,
    len: u32,
    depth: u32,
    /// The ticket and start of the request in each slot. A slot writes its own range.
    in_flight: Vec<Option<(Ticket, Time)>>,
    bytes: u64,
    longest: Span,
}

impl Guest {
    fn reader(node: u32, export: u64, len: u32, depth: u32) -> Guest {
        let in_flight = vec![None; depth as usize];
        Guest { node, export, data: None, len, depth, in_flight, bytes: 0, longest: Span(0) }
    }

    /// Returns a guest on node 1.
    fn writer(export: u64, len: u32, depth: u32) -> Guest {
        let data = Some(Payload::copy_of(&vec![7; len as usize]));
        Guest { data, ..Guest::reader(1, export, len, depth) }
    }

    /// Collects the completed requests, and replaces them if `refill` is set.
    fn step(&mut self, cluster: &mut Cluster, refill: bool) {
        let len = self.len;
        for (number, slot) in (0..self.depth).zip(&mut self.in_flight) {
            if let Some((ticket, started)) = *slot
                && let Some((at, result)) = cluster.seen.completions.remove(&(ExportId(self.export), ticket))
            {
                assert!(result.is_ok(), "{result:?}; {}", cluster.diagnostics());
                *slot = None;
                self.longest = self.longest.max(at.since(started));
                self.bytes += u64::from(len);
            }
            if slot.is_none() && refill {
                let op =
                    self.data.clone().map_or(GuestOp::Read { offset: 0, len }, |payload| GuestOp::Write {
                        offset: (number * len).into(),
                        len,
                        data: GuestData { payload },
                        fua: false,
                    });
                *slot = Some((cluster.submit(self.node, self.export, op), cluster.now));
            }
        }
    }
}

/// Runs the guests until `done` holds or `limit` has passed. Returns whether it holds.
fn run_until(
    cluster: &mut Cluster,
    guests: &mut [Guest],
    limit: Span,
    done: impl Fn(&Cluster) -> bool,
) -> bool {
    let end = cluster.now + limit;
    while cluster.now < end && !done(cluster) {
        guests.iter_mut().for_each(|guest| guest.step(cluster, true));
        cluster.run(Span::millis(5));
    }
    done(cluster)
}

fn run(cluster: &mut Cluster, guests: &mut [Guest], duration: Span) {
    run_until(cluster, guests, duration, |_| false);
}

/// Waits until all requests of the guests have completed.
fn drain(cluster: &mut Cluster, guests: &mut [Guest]) {
    let end = cluster.now + Span::secs(20);
    while guests.iter().flat_map(|guest| &guest.in_flight).any(Option::is_some) {
        assert!(cluster.now < end, "requests do not complete; {}", cluster.diagnostics());
        cluster.run(Span::millis(5));
        guests.iter_mut().for_each(|guest| guest.step(cluster, false));
    }
}

/// Creates the volume `v<i>` on each of the `placements`, and opens it as export `i` on node 1.
fn with_volumes(nodes: u32, placements: &[[u32; 3]]) -> (Cluster, Vec<BranchId>) {
    let mut cluster = Cluster::new(nodes);
    cluster.run(Span::millis(300));
    let create = |(export, placement): (u64, &[u32; 3])| {
        let branch = cluster.metad.create(&format!("v{export}"), 16 << 20, placement);
        wait_created(&mut cluster, branch, placement[0]);
        cluster.open(1, export, &format!("v{export}"));
        branch
    };
    let branches = (0..).zip(placements).map(create).collect();
    cluster.bandwidth = Some(BANDWIDTH);
    cluster.seen.notices.clear();
    (cluster, branches)
}

/// Returns `count` guests with 4 MiB of writes in flight each.
fn writers(count: u64) -> Vec<Guest> {
    (0..count).map(|export| Guest::writer(export, MIB / 4, 16)).collect()
}

/// Returns the drive and the cause of each drop that a session has proposed.
fn drops(cluster: &Cluster) -> Vec<(DriveId, ChangeCause)> {
    let drop = |(.., notice): &(_, _, Notice)| match notice {
        Notice::Volume { notice: replication::Notice::Dropping { drive, cause, .. }, .. } => {
            Some((*drive, *cause))
        }
        _ => None,
    };
    cluster.seen.notices.iter().filter_map(drop).collect()
}

#[track_caller]
fn assert_unharmed(cluster: &Cluster) {
    assert_eq!(drops(cluster), []);
    assert_eq!(cluster.count_notices(|notice| matches!(notice, Notice::LinkDown { .. })), 0);
    // Heartbeats to metad and lease requests wait behind this much at most.
    let queued = cluster.seen.longest_send_queue;
    assert!(queued < 8 << 20, "{queued} bytes were queued at a network interface");
}

#[track_caller]
fn assert_fair(guests: &[Guest]) {
    let bytes: Vec<u64> = guests.iter().map(|guest| guest.bytes).collect();
    assert!(bytes.iter().min().unwrap() * 3 >= bytes.iter().max().unwrap() * 2, "{bytes:?}");
}

/// Runs six writers that differ in their depth and peers, asserts that they fill the link, and returns them.
fn compete_for_link(is_relaying: bool) -> Vec<Guest> {
    let (mut cluster, branches) = with_volumes(5, &[[1, 2, 3], [1, 4, 5]].repeat(3));
    if !is_relaying {
        cluster.turn_relaying_off();
    }
    let mut guests = writers(4);
    guests.extend([Guest::writer(4, MIB / 4, 48), Guest::writer(5, 16 << 10, 64)]);
    // The first guest has the empty link to itself, which is no measure of fairness.
    run(&mut cluster, &mut guests, Span::secs(1));
    guests.iter_mut().for_each(|guest| guest.bytes = 0);
    let seconds = 5;
    let leased = |cluster: &Cluster| cluster.node(1).lease_until(drive_of(2), branches[0]) > cluster.now;
    assert!(!run_until(&mut cluster, &mut guests, Span::secs(seconds), |c| !leased(c)), "a lease has lapsed");
    assert_unharmed(&cluster);
    let sent = 2 * guests.iter().map(|guest| guest.bytes).sum::<u64>();
    assert!(sent * 10 >= BANDWIDTH * seconds * 9, "only {sent} bytes were sent");
    guests
}

#[test]
fn writers_fill_the_link_and_share_it_whatever_their_depth_and_peers() {
    assert_fair(&compete_for_link(false));
}

/// A writer whose data is relayed gets twice as much from the same part of the link, so the speeds need not be equal.
#[test]
fn no_writer_pays_for_the_relaying_of_others() {
    for (direct, mixed) in compete_for_link(false).iter().zip(compete_for_link(true)) {
        assert!(mixed.bytes * 10 >= direct.bytes * 8, "{} bytes instead of {}", mixed.bytes, direct.bytes);
    }
}

#[test]
fn one_writer_keeps_its_remote_replicas() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]]);
    run(&mut cluster, &mut writers(1), Span::secs(6));
    assert_unharmed(&cluster);
}

#[test]
fn quiet_guest_and_snapshot_do_not_wait_for_the_backlog() {
    let (mut cluster, branches) = with_volumes(3, &[[1, 2, 3]; 5]);
    let mut guests = writers(4);
    run(&mut cluster, &mut guests, Span::secs(1));
    guests.push(Guest::writer(4, 4096, 1));
    cluster.metad.snapshot(branches[0], "s");
    let sealed = |cluster: &Cluster| cluster.metad.is_sealed(branches[0], "s");
    assert!(run_until(&mut cluster, &mut guests, Span::secs(2), sealed), "{}", cluster.diagnostics());
    run(&mut cluster, &mut guests, Span::secs(1));
    let Guest { bytes, longest, .. } = guests[4];
    assert!(bytes > 0 && longest < Span::millis(600), "{bytes} bytes, {longest:?}");
    assert_unharmed(&cluster);
}

#[test]
fn remote_reads_wait_for_the_link_without_timing_out() {
    let (mut cluster, branches) = with_volumes(4, &[[2, 3, 4]; 3]);
    for export in 0..3 {
        cluster.write(1, export, 0, &pattern(1, MIB as usize));
    }
    take_snapshot(&mut cluster, branches[2], "s");
    cluster.open(1, 3, "v2@s");
    let before = cluster.seen.bytes_sent;
    // The sessions spread their reads over three nodes, and the snapshot's reader uses one.
    let mut guests = [0, 1, 3].map(|export| Guest::reader(1, export, MIB, if export == 3 { 16 } else { 64 }));
    guests.iter_mut().for_each(|guest| guest.step(&mut cluster, true));
    cluster.run(Span::secs(1));
    let ticket = cluster.submit_write(1, 2, 0, &[1; 4096]);
    cluster.wait(2, ticket, Span::millis(600)).unwrap();
    drain(&mut cluster, &mut guests);
    assert!(guests.iter().all(|guest| guest.longest > Span::secs(3)), "the reads must outlast their timeout");
    assert_unharmed(&cluster);
    let read = guests.iter().map(|guest| guest.bytes).sum::<u64>();
    let sent = cluster.seen.bytes_sent - before;
    assert!(sent < read + u64::from(MIB), "{sent} bytes were sent for {read} bytes, so a read was repeated");
}

#[test]
fn slow_drive_is_dropped_on_a_busy_network() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]; 2]);
    let mut guests = writers(2);
    run(&mut cluster, &mut guests, Span::millis(500));
    cluster.host(3).extra_drive_latency = Span::millis(30);
    run_until(&mut cluster, &mut guests, Span::secs(5), |cluster| drops(cluster).len() == 2);
    assert_eq!(drops(&cluster), [(drive_of(3), ChangeCause::TooSlow); 2]);
}

#[test]
fn drive_with_bulk_work_is_slow_only_if_none_of_its_writes_is_quick() {
    for (has_bulk_work, has_quick_writes) in [(true, true), (true, false), (false, true)] {
        // Smaller drives would run out of slots for the new volumes' records.
        let mut cluster = Cluster::with_drive_size(3, 512 << 20);
        cluster.run(Span::millis(300));
        let branch = cluster.metad.create("v", 16 << 20, &[1, 2, 3]);
        wait_created(&mut cluster, branch, 1);
        cluster.open(1, 0, "v");
        let mut guests = [Guest::writer(0, 4096, 1)];
        for round in 0..9 {
            cluster.host(3).extra_drive_latency = Span::millis(80);
            if has_bulk_work {
                cluster.metad.create(&format!("new{round}"), 400 << 24, &[1, 2, 3]);
            }
            run(&mut cluster, &mut guests, Span::millis(800));
            drain(&mut cluster, &mut guests);
            if has_quick_writes {
                cluster.host(3).extra_drive_latency = Span(0);
                cluster.write(1, 0, 0, &[1; 4096]);
            }
        }
        let is_only_busy = has_bulk_work && has_quick_writes;
        let expected = if is_only_busy { vec![] } else { vec![(drive_of(3), ChangeCause::TooSlow)] };
        assert_eq!(drops(&cluster), expected, "bulk work: {has_bulk_work}, quick writes: {has_quick_writes}");
    }
}

#[test]
fn drive_is_not_dropped_for_the_time_that_its_host_waits_for_a_cpu() {
    for (wait_ms, expected) in [(30, vec![]), (2, vec![(drive_of(3), ChangeCause::TooSlow)])] {
        let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]]);
        let mut guests = [Guest::writer(0, 4096, 1)];
        cluster.inject(3, node::Event::CpuWait(Span::millis(wait_ms)));
        cluster.host(3).extra_drive_latency = Span::millis(80);
        run(&mut cluster, &mut guests, Span::secs(7));
        assert_eq!(drops(&cluster), expected, "waits of {wait_ms} ms");
    }
}

#[test]
fn hung_drive_and_silent_peer_are_dropped_on_a_busy_network() {
    for silent in [false, true] {
        let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]; 4]);
        let mut guests = writers(4);
        run(&mut cluster, &mut guests, Span::secs(1));
        cluster.host(3).paused = silent;
        cluster.host(3).extra_drive_latency = Span::secs(20);
        run_until(&mut cluster, &mut guests, Span::millis(2500), |cluster| drops(cluster).len() == 4);
        let dropped: Vec<DriveId> = drops(&cluster).iter().map(|(drive, _)| *drive).collect();
        assert_eq!(dropped, [drive_of(3); 4], "silent: {silent}");
        drain(&mut cluster, &mut guests);
    }
}

#[test]
fn time_in_the_send_queue_does_not_count_against_retransmitted_writes() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]; 4]);
    // Node 3 receives 16 MiB, but its connections break before it has acknowledged any of them.
    cluster.bandwidth = None;
    cluster.host(3).extra_drive_latency = Span::millis(200);
    let mut guests = writers(4);
    run(&mut cluster, &mut guests, Span::millis(100));
    cluster.host(3).extra_drive_latency = Span(0);
    cluster.bandwidth = Some(BANDWIDTH / 3);
    cluster.reset_connections_of(3);
    drain(&mut cluster, &mut guests);
    assert!(
        guests.iter().any(|guest| guest.longest > Span::secs(3)),
        "the writes must outlast their timeout"
    );
    assert_eq!(drops(&cluster), []);
}

#[test]
fn replica_is_resynced_over_a_busy_network() {
    let (mut cluster, branches) = with_volumes(3, &[[1, 2, 3]; 4]);
    cluster.write(1, 0, 8 << 20, &pattern(1, 4096));
    cluster.kill(3);
    let mut guests: Vec<Guest> = (0..4).map(|export| Guest::writer(export, MIB / 4, 4)).collect();
    run(&mut cluster, &mut guests, Span::secs(1));
    cluster.start(3);
    cluster.seen.notices.clear();
    let healthy = |cluster: &Cluster| branches.iter().all(|&branch| cluster.metad.is_healthy(branch));
    assert!(!healthy(&cluster));
    assert!(run_until(&mut cluster, &mut guests, Span::secs(15), healthy), "{}", cluster.diagnostics());
    drain(&mut cluster, &mut guests);
    assert_eq!(drops(&cluster), []);
    branches.iter().for_each(|&branch| assert_replicas_equal(&cluster, branch, &[1, 2, 3]));
}

#[test]
fn unsent_writes_of_a_disconnected_client_are_dropped() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]]);
    run(&mut cluster, &mut [Guest::writer(0, MIB, 16)], Span::millis(100));
    cluster.close(1, 0);
    cluster.open(1, 1, "v0");
    assert_eq!(cluster.read(1, 1, 15 << 20, 4096), [0; 4096]);
}

/// Waits for the request `last`, and returns how many of the `earlier` ones have completed before it.
fn completed_before(cluster: &mut Cluster, earlier: &[Ticket], last: Ticket) -> usize {
    cluster.wait(0, last, Span::secs(8)).unwrap();
    earlier.iter().filter(|&&ticket| cluster.result(0, ticket).is_some()).count()
}

/// Sends writes of 1 MiB of ones to all but the last MiB of `v0`.
fn submit_bulk_writes(cluster: &mut Cluster) -> Vec<Ticket> {
    let data = vec![1; MIB as usize];
    (0..15).map(|mib| cluster.submit_write(1, 0, mib << 20, &data)).collect()
}

#[test]
fn commit_overtakes_the_bulk_writes_of_its_volume_and_survives_a_power_loss() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]]);
    let bulk = submit_bulk_writes(&mut cluster);
    cluster.run(Span::millis(200));
    let write = cluster.submit_write(1, 0, 15 << 20, &[2; 8192]);
    let acknowledged = completed_before(&mut cluster, &bulk, write);
    let flush = cluster.submit(1, 0, GuestOp::Flush);
    let ahead = completed_before(&mut cluster, &bulk, flush);
    assert!(acknowledged > 0 && ahead <= 6, "{acknowledged} MiB before the write, {ahead} before the flush");

    (1..=3).for_each(|node| cluster.power_off(node));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.bandwidth = None;
    cluster.run(Span::secs(4));
    cluster.open(1, 1, "v0");
    assert_eq!(cluster.read(1, 1, 15 << 20, 8192), [2; 8192]);
    for mib in 0..acknowledged as u64 {
        assert!(
            cluster.read(1, 1, mib << 20, MIB).iter().all(|&byte| byte == 1),
            "MiB {mib} was not flushed"
        );
    }
}

#[test]
fn small_write_does_not_overtake_a_bulk_write_that_it_overlaps() {
    let (mut cluster, branches) = with_volumes(3, &[[1, 2, 3]]);
    let bulk = submit_bulk_writes(&mut cluster);
    let write = cluster.submit_write(1, 0, 14 << 20, &[2; 8192]);
    assert_eq!(completed_before(&mut cluster, &bulk, write), 15);
    assert_eq!(cluster.read(1, 0, 14 << 20, 8192), [2; 8192]);
    assert_replicas_equal(&cluster, branches[0], &[1, 2, 3]);
}

#[test]
fn flood_of_small_writes_leaves_the_bulk_writes_of_its_volume_the_part_of_their_lane() {
    let (mut cluster, _) = with_volumes(3, &[[1, 2, 3]]);
    let mut guests = [Guest::writer(0, 16 << 10, 256)];
    run(&mut cluster, &mut guests, Span::secs(1));
    guests[0].bytes = 0;
    let data = vec![1; 4 * MIB as usize];
    let bulk = cluster.submit_write(1, 0, 8 << 20, &data);
    assert!(run_until(&mut cluster, &mut guests, Span::secs(3), |cluster| cluster.result(0, bulk).is_some()));
    // Some of the small writes are sequential and some are not, so they fill up to two lanes.
    assert!((3..9).contains(&(guests[0].bytes >> 20)), "{} bytes beside 4 MiB", guests[0].bytes);
}

#[test]
fn small_remote_read_overtakes_the_bulk_reads_of_its_volume() {
    let (mut cluster, _) = with_volumes(4, &[[2, 3, 4]]);
    cluster.write(1, 0, 0, &pattern(1, MIB as usize));
    let read = |cluster: &mut Cluster, len| cluster.submit(1, 0, GuestOp::Read { offset: 0, len });
    let bulk: Vec<Ticket> = (0..15).map(|_| read(&mut cluster, MIB)).collect();
    cluster.run(Span::millis(5));
    let small = read(&mut cluster, 8192);
    let ahead = completed_before(&mut cluster, &bulk, small);
    // Two reads are already on each of the three links.
    assert!(ahead <= 6, "{ahead} MiB came first");
}

/// Returns a cluster with a network of 1 Gbit/s, and a guest on node 1 that streams to the nodes 2 to 4.
/// The volume `v1` is stored on `others`, and open as export 2 on `node`.
fn with_stream(window: usize, node: u32, others: [u32; 3]) -> (Cluster, Vec<Guest>) {
    let (mut cluster, _) = with_volumes(7, &[[2, 3, 4], others]);
    cluster.close(1, 1);
    cluster.run(Span::millis(300));
    cluster.open(node, 2, "v1");
    cluster.bandwidth = Some(10 * BANDWIDTH);
    cluster.set_stream_window(window);
    (cluster, vec![Guest::writer(0, MIB, 8)])
}

#[test]
fn fair_sharing_shortens_the_wait_of_small_writes_beside_a_stream() {
    let longest = |window| {
        let (mut cluster, mut guests) = with_stream(window, 1, [5, 6, 7]);
        guests.push(Guest::writer(2, 4096, 1));
        run(&mut cluster, &mut guests, Span::millis(100));
        guests[1].longest = Span(0);
        run(&mut cluster, &mut guests, Span::millis(300));
        assert!(guests.iter().all(|guest| guest.bytes > 0));
        assert_unharmed(&cluster);
        guests[1].longest
    };
    let without = longest(0);
    let with = longest(64 << 10);
    // The smallest window of staged data takes 4.2 ms, and it grows until the data waits for 2 ms more.
    assert!(without < Span::millis(9), "{without:?} without fair sharing");
    assert!(
        with < Span::micros(4500) && with.0 * 3 < without.0 * 2,
        "{with:?} with fair sharing, {without:?} without"
    );
}

#[test]
fn stream_is_restricted_only_while_small_requests_reach_one_of_its_nodes() {
    // The window of staged data alone lets more than this be in flight.
    const LIMIT: usize = 512 << 10;
    for (others, shares_a_node) in [([4, 5, 6], true), ([5, 6, 7], false)] {
        let (mut cluster, mut guests) = with_stream(64 << 10, 7, others);
        let branch = cluster.seen.opened[&ExportId(0)].branch;
        let mut is_restricted = |guests: &mut [Guest]| {
            run(&mut cluster, guests, Span::millis(250));
            let exceeds = |c: &Cluster| c.node(1).session(branch).unwrap().unfinished_write_bytes() > LIMIT;
            !run_until(&mut cluster, guests, Span::millis(200), exceeds)
        };
        assert!(!is_restricted(&mut guests));
        guests.push(Guest { node: 7, ..Guest::writer(2, 4096, 1) });
        assert_eq!(is_restricted(&mut guests), shares_a_node);
        assert!(!is_restricted(&mut guests[..1]));
        guests[1] = Guest::reader(1, 0, 4096, 1);
        assert!(is_restricted(&mut guests), "the stream's own small requests count too");
    }
}

/// Returns a cluster on which a stream has been running for a second, with its branch and its guest.
fn relayed_stream(replicas: [u32; 3]) -> (Cluster, BranchId, [Guest; 1]) {
    let (mut cluster, branches) = with_volumes(4, &[replicas]);
    let mut guests = [Guest::writer(0, MIB, 8)];
    run(&mut cluster, &mut guests, Span::secs(1));
    guests[0].bytes = 0;
    (cluster, branches[0], guests)
}

/// Asserts that the stream ends without a dropped replica, and that every replica has its data.
#[track_caller]
fn assert_stream_is_stored(mut cluster: Cluster, branch: BranchId, mut guests: [Guest; 1]) {
    drain(&mut cluster, &mut guests);
    assert_eq!(drops(&cluster), []);
    let expected = store::view::BlockView::Data(proto::checksum::Checksum::of(CLUSTER, &[7; 4096]));
    for member in &cluster.metad.chunks(branch)[0].members {
        for block in (0..8 * 256).step_by(16) {
            assert_eq!(cluster.block(member.location.node.0, branch, proto::ChunkIndex(0), block), expected);
        }
    }
}

#[test]
fn a_stream_gets_the_whole_link_with_and_without_a_local_copy() {
    for replicas in [[1, 2, 3], [2, 3, 4]] {
        let (mut cluster, branch, mut guests) = relayed_stream(replicas);
        run(&mut cluster, &mut guests, Span::secs(3));
        assert!(guests[0].bytes > 3 * BANDWIDTH * 8 / 10, "{replicas:?}: {} bytes", guests[0].bytes);
        assert_stream_is_stored(cluster, branch, guests);
    }
}

#[test]
fn a_relayed_stream_is_stored_in_its_order() {
    let (mut cluster, branches) = with_volumes(3, &[[1, 2, 3]]);
    let data = vec![7; MIB as usize];
    let tickets = Vec::from_iter((0..12).map(|index| cluster.submit_write(1, 0, index << 20, &data)));
    for ticket in tickets {
        cluster.wait(0, ticket, Span::secs(8)).unwrap();
    }

    // The first request is not yet known to be part of a stream, and takes turns with the second.
    let offset = |block| {
        cluster
            .store(2)
            .location(branches[0], proto::ChunkIndex(0), block, proto::message::View::Head)
            .unwrap()
    };
    let offsets = Vec::from_iter((3 * 256..12 * 256).step_by(16).map(offset));
    assert!(offsets.is_sorted(), "{offsets:?}");
}

#[test]
fn a_stream_goes_on_directly_while_its_replicas_cannot_reach_each_other() {
    let (mut cluster, branch, mut guests) = relayed_stream([1, 2, 3]);
    cluster.partitions.extend([(NodeId(2), NodeId(3)), (NodeId(3), NodeId(2))]);
    run(&mut cluster, &mut guests, Span::secs(7));
    assert!(guests[0].bytes > 7 * BANDWIDTH * 4 / 10, "{} bytes", guests[0].bytes);

    cluster.end_partitions();
    run(&mut cluster, &mut guests, Span::secs(6));
    guests[0].bytes = 0;
    run(&mut cluster, &mut guests, Span::secs(2));
    assert!(guests[0].bytes > 2 * BANDWIDTH * 8 / 10, "relaying has not resumed");
    assert_stream_is_stored(cluster, branch, guests);
}

#[test]
fn a_record_without_its_staged_data_causes_a_resend_and_blames_no_drive() {
    use proto::message::{Request, RequestFrame, Scope};

    let (mut cluster, branch, mut guests) = relayed_stream([1, 2, 3]);
    let epoch = cluster.metad.epoch(branch);
    let record = proto::Record {
        kind: proto::RecordKind::Write,
        branch,
        chunk: proto::ChunkIndex(0),
        range: proto::BlockRange::new(0, 16),
        version: proto::Version::new(epoch, 1 << 20),
        generation: proto::Generation::FIRST,
        incarnation: proto::Incarnation(1),
        key: proto::KeyId(0),
        checksums: Default::default(),
    };
    let scope = Scope { drive: drive_of(2), branch, epoch, ..Scope::default() };
    let frame = RequestFrame { token: 1, scope, request: Request::StagedWrite { record, has_credit: true } };
    let mut bytes = Vec::new();
    proto::frame::encode_request(&mut bytes, &frame);

    let link = cluster.incoming_link(1, 2);
    cluster.inject_bytes(2, link, bytes);
    run(&mut cluster, &mut guests, Span::secs(2));
    assert!(cluster.seen.closed_links.contains(&(NodeId(2), link)));
    assert_stream_is_stored(cluster, branch, guests);
}
