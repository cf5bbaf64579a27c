//! Drives that lose flushed writes: the comparison after an unclean mount, and `volume verify`.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use cluster::stored::Class;
use fake_drive::Medium;
use schema::rpc;
use schema::v1::{self, Health};

const EXTENT: u64 = 65_536;
const NODES: [u32; 3] = [1, 2, 3];
/// The offset and fill byte of each block after [`with_old_data`], and after [`write_new_data`].
const OLD: [(u64, u8); 3] = [(0, 1), (2 * EXTENT, 1), (4 * EXTENT, 0)];
const NEW: [(u64, u8); 3] = [(0, 2), (2 * EXTENT, 0), (4 * EXTENT, 2)];

fn flush(cluster: &mut Cluster) {
    cluster.execute(3, 1, GuestOp::Flush, Span::secs(8)).unwrap();
}

/// Returns a volume that is open as export 1 on node 3, with old data that all drives have checkpointed.
fn with_old_data() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_volume(2);
    cluster.open(3, 1, "v");
    cluster.write(3, 1, 0, &[1; 4096]);
    cluster.write(3, 1, 2 * EXTENT, &[1; 4096]);
    flush(&mut cluster);
    cluster.run(Span::secs(60));
    (cluster, branch)
}

fn discard_old_data(cluster: &mut Cluster) {
    let discard = GuestOp::Discard { offset: 2 * EXTENT, len: EXTENT, fua: true };
    cluster.execute(3, 1, discard, Span::secs(8)).unwrap();
}

/// Overwrites one extent, discards another and writes a third for the first time.
fn write_new_data(cluster: &mut Cluster) {
    cluster.write(3, 1, 0, &[2; 4096]);
    discard_old_data(cluster);
    cluster.write(3, 1, 4 * EXTENT, &[2; 4096]);
    flush(cluster);
}

fn detach(cluster: &mut Cluster, branch: BranchId) {
    cluster.close(3, 1);
    cluster.wait_for(Span::secs(8), |cluster| cluster.metad.holder(branch).is_none());
    assert!(cluster.metad.branch(branch).clean);
}

fn ignore_flushes(cluster: &mut Cluster, liars: &[u32]) {
    liars.iter().for_each(|&node| cluster.host(node).media[0].ignore_flushes());
}

/// Cuts the power of all nodes and restores it. The `liars` lose everything since they began to ignore flushes.
fn cycle_power(cluster: &mut Cluster, liars: &[u32]) {
    for &node in liars {
        cluster.host(node).media[0].power_loss(&mut |_| 0);
        cluster.host(node).media[0].honor_flushes();
    }
    NODES.into_iter().for_each(|node| cluster.power_off(node));
    NODES.into_iter().for_each(|node| cluster.start(node));
}

fn take_image(cluster: &mut Cluster, node: u32) -> Medium {
    let mut image = cluster.host(node).media[0].clone();
    image.kill(&mut |_| 0);
    image
}

fn restore_image(cluster: &mut Cluster, node: u32, image: Medium) {
    cluster.kill(node);
    cluster.host(node).media[0] = image;
    cluster.start(node);
}

/// Shuts a node down cleanly. Its process then has to be started again.
fn stop(cluster: &mut Cluster, node: u32) {
    cluster.inject(node, Event::Shutdown);
    cluster.wait_for(Span::secs(15), |cluster| cluster.seen.stopped.contains(&NodeId(node)));
    cluster.kill(node);
}

#[track_caller]
fn assert_reads(cluster: &mut Cluster, node: u32, export: u64, blocks: [(u64, u8); 3]) {
    for (offset, fill) in blocks {
        assert_eq!(cluster.read(node, export, offset, 4096)[0], fill, "at byte {offset}");
    }
}

/// Waits until the drives of `nodes` are mounted and have been compared.
#[track_caller]
fn wait_compared(cluster: &mut Cluster, nodes: &[u32]) {
    cluster.wait_for(Span::secs(30), |cluster| {
        nodes.iter().all(|&node| {
            cluster.node(node).stores().any(|(_, store)| store.is_serving() && store.uncompared().is_empty())
        })
    });
}

#[track_caller]
fn assert_heals(cluster: &mut Cluster, branch: BranchId) {
    wait_compared(cluster, &NODES);
    assert!(cluster.metad.is_healthy(branch));
    assert_replicas_equal(cluster, branch, &NODES);
}

/// Returns the level and message of each health check with this code.
fn checks(cluster: &mut Cluster, code: &str) -> Vec<(Health, String)> {
    let view = cluster.metad.call(rpc::Status, v1::StatusRequest {});
    view.checks
        .into_iter()
        .filter(|check| check.code == code)
        .map(|check| (check.health(), check.text))
        .collect()
}

fn count_volume_notices(cluster: &Cluster, filter: impl Fn(&replication::Notice) -> bool) -> usize {
    cluster.count_notices(|notice| matches!(notice, Notice::Volume { notice, .. } if filter(notice)))
}

#[test]
fn the_newest_flushed_data_wins_after_a_power_loss_of_all_nodes() {
    // The longer the pause, the more of the new data lies below the durable watermark.
    for (liars, pause_ms) in [&[1][..], &[1, 2]].into_iter().flat_map(|l| [0, 1500, 5000].map(|ms| (l, ms))) {
        for clean in [false, true] {
            let (mut cluster, branch) = with_old_data();
            ignore_flushes(&mut cluster, liars);
            write_new_data(&mut cluster);
            if clean {
                detach(&mut cluster, branch);
            }
            cluster.run(Span::millis(pause_ms));
            cycle_power(&mut cluster, liars);
            cluster.open(1, 2, "v");
            assert_reads(&mut cluster, 1, 2, NEW);
            assert_heals(&mut cluster, branch);
            assert_reads(&mut cluster, 1, 2, NEW);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    Created,
    /// The first block of each extent holds the byte 7, and is in a snapshot.
    Snapshotted,
    Cloned,
}

/// Returns a volume `v` with copies on the nodes 1 and 2, of which one suffices for writes.
fn with_two_copies(origin: Origin) -> (Cluster, BranchId) {
    let wait_until_free = |cluster: &mut Cluster, branch| {
        cluster.wait_for(Span::secs(5), |cluster| {
            cluster.metad.is_ready(branch) && cluster.metad.holder(branch).is_none()
        });
    };
    let mut cluster = Cluster::new(3);
    cluster.run(Span::millis(300));
    let class = Class { min_in_sync: 1, ..Class::of_copies(2) };
    let name = if origin == Origin::Cloned { "parent" } else { "v" };
    let mut branch = cluster.metad.create_with(name, 1 << 24, &[1, 2], class);
    wait_until_free(&mut cluster, branch);
    if origin == Origin::Snapshotted {
        cluster.open(3, 9, "v");
        (0..256).for_each(|extent| cluster.write(3, 9, extent * EXTENT, &[7; 4096]));
        take_snapshot(&mut cluster, branch, "s");
        cluster.close(3, 9);
        wait_until_free(&mut cluster, branch);
    }
    if origin == Origin::Cloned {
        take_snapshot(&mut cluster, branch, "s");
        branch = cluster.metad.create_clone_with(branch, "s", "v", 1 << 24, &[1, 2], class);
        wait_until_free(&mut cluster, branch);
    }
    (cluster, branch)
}

/// Returns a volume with two copies, whose `target` has just begun a resync. It has missed a write of 2 to the first
/// extent long ago. It has also missed a recent write to the second extent, whose fill byte is returned.
fn at_the_start_of_a_resync(origin: Origin, target: u32) -> (Cluster, BranchId, u8) {
    let (mut cluster, branch) = with_two_copies(origin);
    cluster.open(3, 1, "v");
    cluster.write(3, 1, 0, &[1; 4096]);
    flush(&mut cluster);
    stop(&mut cluster, target);
    cluster.write(3, 1, 0, &[2; 4096]);
    flush(&mut cluster);
    cluster.run(Span::secs(5));

    cluster.start(target);
    let has_begun = |cluster: &Cluster| {
        let mut stores = cluster.node(target).stores();
        stores.any(|(_, store)| store.is_serving() && store.attempt(branch, ChunkIndex(0)).is_some())
    };
    let fill = (3..=u8::MAX).find(|&fill| {
        cluster.write(3, 1, EXTENT, &[fill; 4096]);
        flush(&mut cluster);
        cluster.run_until(Span::millis(200), has_begun)
    });
    (cluster, branch, fill.expect("the resync begins"))
}

/// The target stores the durable watermark before the data, and the source may not have stored that watermark yet.
#[test]
fn the_target_of_a_resync_does_not_win_by_its_watermark_if_it_has_lost_the_copied_data() {
    for (target, honest_micros) in [1, 2].into_iter().flat_map(|node| [0, 500, 700, 900].map(|us| (node, us)))
    {
        let (mut cluster, branch, fill) = at_the_start_of_a_resync(Origin::Created, target);
        cluster.run(Span::micros(honest_micros));
        ignore_flushes(&mut cluster, &[target]);
        cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_healthy(branch));
        cycle_power(&mut cluster, &[target]);

        // Reconciliation decides about the second extent, and the comparison about the first.
        cluster.open(3, 2, "v");
        assert_reads(&mut cluster, 3, 2, [(EXTENT, fill), (0, 2), (2 * EXTENT, 0)]);
        wait_compared(&mut cluster, &[1, 2]);
        assert_replicas_equal(&cluster, branch, &[1, 2]);
    }
}

#[test]
fn the_target_of_a_resync_wins_as_soon_as_it_has_heard_of_its_promotion() {
    for (source, target) in [(1, 2), (2, 1)] {
        let (mut cluster, branch, fill) = at_the_start_of_a_resync(Origin::Created, target);
        ignore_flushes(&mut cluster, &[source]);
        cluster.write(3, 1, 0, &[9; 4096]);
        flush(&mut cluster);
        cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_healthy(branch));
        // This is enough for a flush, but far less than a drive waits before it flushes by itself.
        cluster.run(Span::millis(5));
        cycle_power(&mut cluster, &[source]);

        cluster.open(3, 2, "v");
        assert_reads(&mut cluster, 3, 2, [(EXTENT, fill), (0, 9), (2 * EXTENT, 0)]);
    }
}

/// The power fails between a promotion and the target's record of it. No drive loses a flushed write.
#[test]
fn an_unflushed_write_that_only_the_target_of_a_resync_has_kept_is_undone() {
    for (origin, before) in [(Origin::Created, 0), (Origin::Snapshotted, 7), (Origin::Cloned, 0)] {
        let (mut cluster, branch, fill) = at_the_start_of_a_resync(origin, 2);
        let last = (2..256).find(|extent| {
            cluster.submit_write(3, 1, extent * EXTENT, &[9; 4096]);
            cluster.run_until(Span::micros(100), |cluster| cluster.metad.is_healthy(branch))
        });
        let last = last.expect("the resync ends");
        // The source loses its cache. The target happens to have written all of its own.
        cluster.host(1).media[0].power_loss(&mut |_| 0);
        cluster.host(2).media[0].power_loss(&mut |below| if below == 100 { 50 } else { below - 1 });
        cycle_power(&mut cluster, &[]);

        cluster.open(3, 2, "v");
        assert_reads(&mut cluster, 3, 2, [(EXTENT, fill), (0, 2), (last * EXTENT, before)]);
        wait_compared(&mut cluster, &[1, 2]);
        assert_replicas_equal(&cluster, branch, &[1, 2]);
        let outdated = count_volume_notices(&cluster, |n| matches!(n, replication::Notice::Outdated { .. }));
        assert_eq!(outdated, 0, "{origin:?}");
    }
}

/// The good replica has freed the extent, so it has no version to show for it.
#[test]
fn a_discard_that_two_drives_lost_stays_in_effect() {
    let (mut cluster, branch) = with_old_data();
    ignore_flushes(&mut cluster, &[1, 2]);
    discard_old_data(&mut cluster);
    cluster.run(Span::secs(60));
    cycle_power(&mut cluster, &[1, 2]);
    assert_heals(&mut cluster, branch);
    cluster.open(1, 2, "v");
    assert_reads(&mut cluster, 1, 2, [OLD[0], NEW[1], OLD[2]]);
}

/// The lying drive reports its old extent as recent, and the others report nothing.
#[test]
fn reconciliation_does_not_spread_outdated_data() {
    let (mut cluster, branch) = with_old_data();
    cluster.write(3, 1, 0, &[7; 4096]);
    cluster.write(3, 1, 2 * EXTENT, &[7; 4096]);
    flush(&mut cluster);
    ignore_flushes(&mut cluster, &[1]);
    write_new_data(&mut cluster);
    cluster.run(Span::secs(60));
    cycle_power(&mut cluster, &[1]);
    cluster.open(2, 2, "v");
    assert_heals(&mut cluster, branch);
    assert_reads(&mut cluster, 2, 2, NEW);
}

/// The first reconciliation makes the extent look recent on the lying drive, and the second one believes that.
#[test]
fn a_repeated_reconciliation_does_not_bring_back_discarded_data() {
    let (mut cluster, branch) = with_old_data();
    ignore_flushes(&mut cluster, &[1]);
    discard_old_data(&mut cluster);
    cluster.run(Span::secs(60));
    cluster.write(3, 1, 2 * EXTENT + 4096, &[2; 4096]);
    flush(&mut cluster);
    cycle_power(&mut cluster, &[1]);
    cluster.wait_for(Span::secs(30), |cluster| {
        cluster.node(1).stores().any(|(_, store)| store.is_serving())
            && cluster.block(1, branch, ChunkIndex(0), 33) != BlockView::Absent
    });
    cycle_power(&mut cluster, &[]);
    cluster.open(2, 2, "v");
    assert_heals(&mut cluster, branch);
    assert_reads(&mut cluster, 2, 2, [OLD[0], NEW[1], (2 * EXTENT + 4096, 2)]);
}

/// Returns a volume that is open as export 1 on node 4, which has no replica. Its first block was written as 1, and flushed
/// as 2. Then all replicas lost power, and node 1 lost the second write. The drives of `uncached` claim to have no cache.
fn after_outage(uncached: &[u32], pause: Span) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_nodes_and_volume(4, 1);
    for &node in uncached {
        stop(&mut cluster, node);
        cluster.host(node).hides_cache = true;
        cluster.start(node);
    }
    cluster.run(Span::secs(30));
    cluster.open(4, 1, "v");
    cluster.write(4, 1, 0, &[1; 4096]);
    cluster.run(pause);
    cluster.host(1).media[0].persist_completed();
    ignore_flushes(&mut cluster, &[1]);
    cluster.write(4, 1, 0, &[2; 4096]);
    cluster.execute(4, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    cluster.run(pause);
    assert!(cluster.metad.is_healthy(branch));
    cluster.host(1).media[0].power_loss(&mut |_| 0);
    cluster.host(1).media[0].honor_flushes();
    NODES.into_iter().for_each(|node| cluster.power_off(node));
    (cluster, branch)
}

/// Restarts the guest of [`after_outage`], and expects the second write on all replicas.
#[track_caller]
fn assert_flushed_write_survives(cluster: &mut Cluster, branch: BranchId) {
    cluster.kill(4);
    cluster.start(4);
    cluster.run(Span::secs(20));
    cluster.open(4, 2, "v");
    assert_heals(cluster, branch);
    assert_eq!(cluster.read(4, 2, 0, 4096)[0], 2);
}

#[test]
fn a_drive_that_hides_its_cache_does_not_win_reconciliation() {
    let (mut cluster, branch) = after_outage(&[1], Span(0));
    NODES.into_iter().for_each(|node| cluster.start(node));
    assert_flushed_write_survives(&mut cluster, branch);
}

#[test]
fn a_drive_that_hides_its_cache_is_no_witness_against_replicas_in_doubt() {
    let (mut cluster, branch) = after_outage(&[1], Span::secs(5));
    NODES.into_iter().for_each(|node| cluster.start(node));
    cluster.run(Span::secs(20));
    assert_flushed_write_survives(&mut cluster, branch);
}

#[test]
fn a_drive_that_hides_its_cache_is_no_witness_against_nodes_that_boot_later() {
    let (mut cluster, branch) = after_outage(&NODES, Span::secs(5));
    cluster.start(1);
    cluster.run(Span::secs(30));
    [2, 3].into_iter().for_each(|node| cluster.start(node));
    assert_flushed_write_survives(&mut cluster, branch);
}

/// The write goes to another block of the extent, before or after node 1 has returned.
#[test]
fn a_write_does_not_make_the_first_replica_to_return_look_current() {
    for resent in [true, false] {
        let (mut cluster, branch) = after_outage(&[], Span::secs(5));
        cluster.start(1);
        if !resent {
            cluster.run(Span::millis(300));
        }
        cluster.submit_write(4, 1, 4096, &[3; 4096]);
        cluster.run(Span::secs(5));
        [2, 3].into_iter().for_each(|node| cluster.start(node));
        assert_flushed_write_survives(&mut cluster, branch);
    }
}

#[test]
fn a_guest_outlives_a_power_loss_of_all_replicas_only_on_uncached_drives_that_are_declared() {
    for declared in [true, false] {
        let (mut cluster, _) = after_outage(&NODES, Span::secs(5));
        [2, 3].into_iter().for_each(|node| cluster.host(node).power_loss_protected = declared);
        NODES.into_iter().for_each(|node| cluster.start(node));
        cluster.run(Span::secs(20));
        assert_eq!(cluster.is_broken(1), !declared);
        if declared {
            assert_eq!(cluster.read(4, 1, 0, 4096)[0], 2);
        }
    }
}

#[test]
fn a_snapshot_is_compared_even_if_the_heads_agree() {
    for pause_ms in [0, 5000] {
        let (mut cluster, branch) = with_old_data();
        ignore_flushes(&mut cluster, &[1, 2]);
        cluster.write(3, 1, 0, &[2; 4096]);
        take_snapshot(&mut cluster, branch, "s");
        cluster.write(3, 1, 0, &[1; 4096]);
        detach(&mut cluster, branch);
        cluster.run(Span::millis(pause_ms));
        cycle_power(&mut cluster, &[1, 2]);
        assert_heals(&mut cluster, branch);
        cluster.run(Span::secs(2));
        cluster.kill(3);
        cluster.open(1, 2, "v@s");
        assert_reads(&mut cluster, 1, 2, [NEW[0], OLD[1], OLD[2]]);
    }
}

#[test]
fn a_snapshot_reader_waits_for_the_comparison_and_avoids_the_losers() {
    let (mut cluster, branch) = with_old_data();
    ignore_flushes(&mut cluster, &[1, 2]);
    cluster.write(3, 1, 0, &[2; 4096]);
    take_snapshot(&mut cluster, branch, "s");
    detach(&mut cluster, branch);
    cluster.run(Span::secs(5));
    cycle_power(&mut cluster, &[1, 2]);
    cluster.open(1, 2, "v@s");
    for _ in 0..300 {
        assert_eq!(cluster.read(1, 2, 0, 4096)[0], 2);
        cluster.run(Span::millis(10));
    }
}

#[test]
fn a_lost_retention_list_is_sent_again() {
    let (mut cluster, branch) = with_old_data();
    ignore_flushes(&mut cluster, &[1]);
    take_snapshot(&mut cluster, branch, "s");
    detach(&mut cluster, branch);
    cycle_power(&mut cluster, &[1]);
    assert_heals(&mut cluster, branch);
    assert!(cluster.store(1).serves_snapshot(branch, ChunkIndex(0), Generation::FIRST));
}

#[test]
fn writes_behind_a_damaged_journal_header_are_restored_after_a_kill() {
    let (mut cluster, branch) = with_old_data();
    let earlier = journal_headers(&cluster.host(1).media[0]);
    write_new_data(&mut cluster);
    detach(&mut cluster, branch);
    cluster.kill(1);
    let medium = &mut cluster.host(1).media[0];
    // An intact later header would show that a flushed batch is missing, and the mount would be refused.
    for offset in journal_headers(medium).into_iter().filter(|offset| !earlier.contains(offset)) {
        medium.flip_bit(offset, 200);
    }
    cluster.start(1);
    cluster.open(1, 2, "v");
    assert_reads(&mut cluster, 1, 2, NEW);
    assert_heals(&mut cluster, branch);
    assert_eq!(count_volume_notices(&cluster, |n| matches!(n, replication::Notice::Outdated { .. })), 1);
}

#[test]
fn a_restored_image_is_repaired_in_a_detached_volume() {
    let (mut cluster, branch) = with_old_data();
    let image = take_image(&mut cluster, 1);
    write_new_data(&mut cluster);
    detach(&mut cluster, branch);
    restore_image(&mut cluster, 1, image);
    assert_heals(&mut cluster, branch);
    cluster.run(Span::secs(5));
    assert_eq!((checks(&mut cluster, "COPY_UNCOMPARED"), cluster.metad.holder(branch)), (vec![], None));
    cluster.open(1, 2, "v");
    assert_reads(&mut cluster, 1, 2, NEW);
}

/// The node is back before the session would drop it.
#[test]
fn a_restored_image_is_repaired_under_a_running_guest() {
    let (mut cluster, branch) = with_old_data();
    let image = take_image(&mut cluster, 1);
    write_new_data(&mut cluster);
    restore_image(&mut cluster, 1, image);
    cluster.write(3, 1, 4096, &[3; 4096]);
    assert_heals(&mut cluster, branch);
    assert_reads(&mut cluster, 3, 1, NEW);
    assert_eq!(count_volume_notices(&cluster, |n| matches!(n, replication::Notice::Outdated { .. })), 1);
}

/// Either would make the replica look current to the next session.
#[test]
fn an_outdated_replica_gets_no_write_and_no_durable_watermark_before_it_is_dropped() {
    let (mut cluster, branch) = with_old_data();
    let durable = |cluster: &Cluster| cluster.store(1).branch(branch).unwrap().watermarks.durable;
    let image = take_image(&mut cluster, 1);
    let before = durable(&cluster);
    write_new_data(&mut cluster);
    cluster.metad.set_leader(false);
    restore_image(&mut cluster, 1, image);
    cluster.run(Span::secs(3));
    assert_reads(&mut cluster, 3, 1, NEW);
    let write = cluster.submit_write(3, 1, 4096, &[3; 4096]);
    cluster.run(Span::secs(3));
    assert_eq!(cluster.block(1, branch, ChunkIndex(0), 1), BlockView::Absent);
    assert_eq!(durable(&cluster), before);
    cluster.metad.set_leader(true);
    cluster.wait(1, write, Span::secs(8)).unwrap();
    assert_heals(&mut cluster, branch);
}

#[test]
fn an_absent_peer_does_not_hold_up_the_comparison() {
    let (mut cluster, branch) = with_old_data();
    let image = take_image(&mut cluster, 1);
    write_new_data(&mut cluster);
    detach(&mut cluster, branch);
    cluster.kill(3);
    restore_image(&mut cluster, 1, image);
    wait_compared(&mut cluster, &[1, 2]);
    assert_replicas_equal(&cluster, branch, &[1, 2]);
    cluster.open(1, 2, "v");
    assert_reads(&mut cluster, 1, 2, NEW);
    cluster.write(1, 2, 0, &[3; 4096]);
}

#[test]
fn the_last_replica_is_read_uncompared_with_a_health_warning() {
    let (mut cluster, branch) = with_old_data();
    detach(&mut cluster, branch);
    NODES.into_iter().for_each(|node| cluster.kill(node));
    cluster.start(1);
    cluster.run(Span::secs(30));
    assert!(cluster.metad.is_healthy(branch), "no session may drop the peers only to compare one replica");
    cluster.open(1, 2, "v");
    assert_reads(&mut cluster, 1, 2, OLD);
    cluster.run(Span::secs(5));
    let warnings = checks(&mut cluster, "COPY_UNCOMPARED");
    assert!(matches!(&warnings[..], [(Health::Warn, message)] if message.contains("n1")), "{warnings:?}");
    [2, 3].into_iter().for_each(|node| cluster.start(node));
    assert_heals(&mut cluster, branch);
}

#[test]
fn a_snapshot_is_read_from_an_uncompared_replica_only_as_a_last_choice() {
    let (mut cluster, branch) = with_old_data();
    take_snapshot(&mut cluster, branch, "s");
    detach(&mut cluster, branch);
    // A read of this block shows up in the drive's counters.
    let offset = cluster.store(1).data_offset(branch, ChunkIndex(0), 0).unwrap();
    cluster.open(3, 2, "v@s");
    assert_reads(&mut cluster, 3, 2, OLD);
    cluster.metad.set_leader(false);
    let restart = |cluster: &mut Cluster, node| {
        cluster.kill(node);
        cluster.start(node);
        cluster.run(Span::secs(2));
    };
    restart(&mut cluster, 1);
    cluster.host(1).media[0].flip_bit(offset, 5);
    // With its own drive gone, node 3 would try node 1 next.
    cluster.break_drive(3);
    assert_reads(&mut cluster, 3, 2, OLD);
    assert_eq!(cluster.node(1).drive_views()[0].corruption.found_blocks, 0);
    restart(&mut cluster, 2);
    // The first read waits in case a comparison is coming.
    cluster.execute(3, 2, GuestOp::Read { offset: 0, len: 4096 }, Span::secs(12)).unwrap();
    assert_reads(&mut cluster, 3, 2, OLD);
    assert_eq!(cluster.node(1).drive_views()[0].corruption.found_blocks, 1);
}

#[test]
fn the_mark_survives_restarts_until_the_comparison_is_done() {
    let (mut cluster, branch) = with_old_data();
    let image = take_image(&mut cluster, 1);
    write_new_data(&mut cluster);
    detach(&mut cluster, branch);
    cluster.metad.set_leader(false);
    restore_image(&mut cluster, 1, image);
    for _ in 0..2 {
        cluster.run(Span::secs(2));
        stop(&mut cluster, 1);
        cluster.start(1);
    }
    cluster.run(Span::secs(2));
    assert_eq!(cluster.store(1).uncompared(), [branch]);
    cluster.metad.set_leader(true);
    assert_heals(&mut cluster, branch);
    cluster.run(Span::secs(5));
    cluster.metad.set_leader(false);
    stop(&mut cluster, 1);
    cluster.start(1);
    cluster.run(Span::secs(2));
    assert_eq!(cluster.store(1).uncompared(), []);
}

#[test]
fn a_guest_does_not_wait_for_other_chunks_and_nothing_is_copied() {
    const CHUNKS: u64 = 400;
    for power_loss in [false, true] {
        let (mut cluster, branch) = with_volume(CHUNKS.try_into().unwrap());
        cluster.open(3, 1, "v");
        (0..CHUNKS).step_by(3).for_each(|chunk| cluster.write(3, 1, chunk << 24, &[1; 4096]));
        flush(&mut cluster);
        cluster.run(Span::secs(5));
        if power_loss {
            cycle_power(&mut cluster, &[]);
        } else {
            cluster.kill(3);
            cluster.start(3);
        }
        cluster.open(3, 2, "v");
        assert_eq!(cluster.read(3, 2, (CHUNKS - 1) << 24, 4096), [1; 4096]);
        cluster.write(3, 2, (CHUNKS - 2) << 24, &[2; 4096]);
        assert_eq!(cluster.store(3).uncompared(), [branch], "the other chunks are still being compared");
        wait_compared(&mut cluster, &NODES);
        use replication::Notice::{Dropping, Reconciled};
        assert_eq!(count_volume_notices(&cluster, |n| matches!(n, Dropping { .. } | Reconciled { .. })), 0);
    }
}

/// Returns a detached volume whose two copies differ although they have the same watermark, after a power failure.
fn with_equally_plausible_copies() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_two_copies(Origin::Created);
    cluster.open(3, 1, "v");
    cluster.write(3, 1, 0, &[1; 4096]);
    flush(&mut cluster);

    // Nothing reveals that node 1 loses a write: its image is clean, and metad does not learn of the mount after it.
    cluster.metad.set_leader(false);
    stop(&mut cluster, 1);
    let image = take_image(&mut cluster, 1);
    cluster.start(1);
    cluster.write(3, 1, 0, &[2; 4096]);
    flush(&mut cluster);
    restore_image(&mut cluster, 1, image);
    cluster.run(Span::secs(2));
    cluster.metad.set_leader(true);

    cluster.write(3, 1, 4 * EXTENT, &[2; 4096]);
    flush(&mut cluster);
    cluster.run(Span::secs(10));
    detach(&mut cluster, branch);
    cycle_power(&mut cluster, &[]);
    (cluster, branch)
}

#[test]
fn copies_that_differ_without_evidence_are_all_kept_until_an_administrator_decides() {
    let (mut cluster, branch) = with_equally_plausible_copies();
    cluster.run(Span::secs(30));
    assert!(matches!(checks(&mut cluster, "COPIES_UNDECIDED")[..], [(Health::Err, _)]));
    assert_eq!(checks(&mut cluster, "DRIVE_IGNORES_FLUSHES"), []);

    // metad does not open one session after another for the same result.
    let epoch = cluster.metad.branch(branch).epoch;
    cluster.run(Span::secs(30));
    assert_eq!((cluster.metad.branch(branch).epoch, cluster.metad.holder(branch)), (epoch, None));

    // Neither the reboot of a host nor a new leader decides for the other copy.
    stop(&mut cluster, 2);
    cluster.metad.set_leader(false);
    cluster.metad.set_leader(true);
    cluster.request_open(3, 2, "v");
    cluster.run(Span::secs(30));
    assert!(!cluster.is_open(2));
    assert!(cluster.metad.is_healthy(branch), "both copies are still in-sync");
    assert_eq!(checks(&mut cluster, "COPIES_UNDECIDED").len(), 1);

    // A rescue has to pick one, and does not vouch for it.
    cluster.start(2);
    let request = v1::PlanRescueRequest::default();
    cluster.metad.call(rpc::PlanRescue, request);
    cluster.run(Span::secs(90));
    let plan = cluster.metad.call(rpc::PlanRescue, request);
    assert_eq!(plan.volumes[0].outcome(), v1::RescueOutcome::SurvivingBlocks);
    let request = v1::RescueRequest {
        fingerprint: plan.fingerprint,
        reason: "test".into(),
        request_id: vec![1; 16],
        ..Default::default()
    };
    cluster.metad.call(rpc::Rescue, request);
    cluster.wait_for(Span::secs(100), |cluster| cluster.metad.state.pending_jobs().next().is_none());
    assert_eq!(
        (checks(&mut cluster, "COPIES_UNDECIDED").len(), checks(&mut cluster, "COPY_SET_ASIDE").len()),
        (0, 1)
    );
}

/// Polls a verification as blockctl does.
fn verify(cluster: &mut Cluster, request: u128, repair: bool) -> v1::Verification {
    for _ in 0..200 {
        let request_id = request.to_be_bytes().to_vec();
        let message = v1::VerifyVolumeRequest { name: "v".into(), request_id, repair };
        let status = cluster.metad.call(rpc::VerifyVolume, message);
        if status.finished {
            return status;
        }
        cluster.run(Span::millis(50));
    }
    panic!("the verification did not finish; {}", cluster.diagnostics())
}

#[test]
fn verify_names_the_outdated_replicas_and_repairs_them() {
    for outdated in [&[1][..], &[1, 2]] {
        // Nothing reveals the loss: the images are clean, and metad does not learn of the mounts after them.
        let (mut cluster, branch) = with_old_data();
        cluster.metad.set_leader(false);
        let mut images = vec![];
        for &node in outdated {
            stop(&mut cluster, node);
            images.push((node, take_image(&mut cluster, node)));
            cluster.start(node);
        }
        cluster.write(3, 1, 0, &[2; 4096]);
        flush(&mut cluster);
        images.into_iter().for_each(|(node, image)| restore_image(&mut cluster, node, image));
        cluster.run(Span::secs(2));
        cluster.metad.set_leader(true);
        detach(&mut cluster, branch);

        let drives: Vec<_> = outdated.iter().copied().map(|node| drive_of(node).0).collect();
        let differing = |result: v1::Verification| {
            Vec::from_iter(
                result.faulty.iter().filter(|faulty| faulty.differing_extents > 0).map(|faulty| faulty.drive),
            )
        };
        assert_eq!(differing(verify(&mut cluster, 1, false)), drives);
        let errors = checks(&mut cluster, "COPY_DIFFERS");
        assert_eq!(errors.len(), outdated.len());
        assert!(matches!(&errors[0], (Health::Err, message) if message.contains("n1")), "{errors:?}");
        assert_eq!(differing(verify(&mut cluster, 2, true)), drives);
        wait_healthy(&mut cluster, branch);
        assert_eq!(verify(&mut cluster, 3, false).faulty, []);
        assert_eq!(checks(&mut cluster, "COPY_DIFFERS"), []);
        assert_eq!(checks(&mut cluster, "DRIVE_IGNORES_FLUSHES"), [], "the difference may have any cause");
        cluster.open(1, 2, "v");
        assert_reads(&mut cluster, 1, 2, [NEW[0], OLD[1], OLD[2]]);
    }
}
