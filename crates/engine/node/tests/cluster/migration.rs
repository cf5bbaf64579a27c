//! Live migration: a volume is open on two nodes, and its session moves to the node that writes.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::resume::request_resume;
use super::*;

const MIB: u64 = 1 << 20;

/// Returns a cluster where export 1 on node 1 has the session, and export 2 on node 2 is the migration
/// target.
fn migrating(chunks: u32) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_volume(chunks);
    // Wait out the period after startup in which fences wait for leases of earlier processes.
    cluster.run(Span::secs(4));
    cluster.open(1, 1, "v");
    cluster.write(1, 1, 0, &[1; 4096]);
    cluster.metad.migrate("v", 2, false);
    cluster.open(2, 2, "v");
    assert_eq!(cluster.metad.epoch(branch), Epoch(2), "opening the target starts no new session");
    (cluster, branch)
}

#[test]
fn guest_migrates_with_a_short_pause_and_no_error() {
    let (mut cluster, branch) = migrating(2);
    let mut load = Load::start(&mut cluster, 1, 1, 2000, Span::millis(500));
    // The target reads meanwhile: an unaligned range, and a range larger than one frame.
    assert_eq!(cluster.read(2, 2, 512, 1024), [1; 1024]);
    assert_eq!(cluster.read(2, 2, 20 * MIB + 512, 5 << 19), vec![0; 5 << 19]);
    load.run(&mut cluster, Span::millis(200));
    load.drain(&mut cluster);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    // The target sees the latest writes.
    load.check(&mut cluster, 2, 2);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)), "reads do not move the session");
    // The guest continues on the target.
    let before = cluster.now;
    cluster.write(2, 2, 30 * MIB, &[7; 4096]);
    assert!(cluster.now.since(before) < Span::millis(200), "{:?}", cluster.now.since(before));
    load.run(&mut cluster, Span::millis(500));
    load.drain(&mut cluster);
    assert_eq!((cluster.metad.holder(branch), cluster.metad.epoch(branch)), (Some(NodeId(2)), Epoch(3)));
    assert_eq!(cluster.read(1, 1, 30 * MIB, 4096), [7; 4096], "the source's export reads through the target");
    cluster.close(1, 1);
    cluster.run(Span::secs(4));
    load.check(&mut cluster, 2, 2);
    assert_eq!(cluster.metad.epoch(branch), Epoch(3));
}

#[test]
fn cancelled_migration_changes_nothing() {
    let (mut cluster, branch) = migrating(1);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    cluster.execute(2, 2, GuestOp::Flush, Span::secs(1)).unwrap();
    cluster.close(2, 2);
    cluster.run(Span::secs(4));
    cluster.write(1, 1, 4096, &[2; 4096]);
    assert_eq!((cluster.metad.holder(branch), cluster.metad.epoch(branch)), (Some(NodeId(1)), Epoch(2)));
    // The permission to migrate was valid for one open only.
    cluster.request_open(2, 3, "v");
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_refused(3));
}

#[test]
fn session_returns_to_a_source_that_writes_again() {
    let (mut cluster, branch) = migrating(1);
    for i in 0..5 {
        cluster.write(2, 2, 4096, &[10 + i; 4096]);
        assert_eq!(cluster.read(1, 1, 4096, 4096), [10 + i; 4096]);
        cluster.write(1, 1, 8192, &[20 + i; 4096]);
        assert_eq!(cluster.read(2, 2, 8192, 4096), [20 + i; 4096]);
    }
    assert_eq!((cluster.metad.holder(branch), cluster.metad.epoch(branch)), (Some(NodeId(1)), Epoch(12)));
}

#[test]
fn target_takes_over_from_a_crashed_source() {
    let (mut cluster, branch) = migrating(1);
    cluster.kill(1);
    let read = cluster.submit(2, 2, GuestOp::Read { offset: 0, len: 4096 });
    let write = cluster.submit_write(2, 2, 4096, &[3; 4096]);
    cluster.wait(2, write, Span::secs(20)).unwrap();
    cluster.wait(2, read, Span::secs(1)).unwrap();
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
}

#[test]
fn target_takes_over_from_a_hung_source_whose_writes_then_fail() {
    let (mut cluster, branch) = migrating(1);
    cluster.host(1).paused = true;
    let write = cluster.submit_write(2, 2, 4096, &[3; 4096]);
    cluster.wait(2, write, Span::secs(20)).unwrap();
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
    cluster.host(1).paused = false;
    let late = cluster.submit_write(1, 1, 4096, &[4; 4096]);
    assert!(
        cluster.wait(1, late, Span::secs(20)).is_err(),
        "the session was taken by force, not handed over"
    );
    assert_eq!(cluster.read(2, 2, 4096, 4096), [3; 4096]);
}

#[test]
fn source_refuses_new_exports_after_the_handover() {
    let (mut cluster, branch) = migrating(1);
    cluster.write(2, 2, 4096, &[2; 4096]);
    cluster.request_open(1, 3, "v");
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_refused(3));
    assert_eq!(cluster.read(1, 1, 4096, 4096), [2; 4096], "the existing export keeps working");
    assert_eq!((cluster.metad.holder(branch), cluster.metad.epoch(branch)), (Some(NodeId(2)), Epoch(3)));
}

#[test]
fn target_that_has_only_read_inherits_the_session() {
    let (mut cluster, branch) = migrating(1);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    cluster.close(1, 1);
    cluster.wait_for(Span::secs(4), |cluster| cluster.metad.holder(branch) == Some(NodeId(2)));
    let before = cluster.now;
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    assert!(cluster.now.since(before) < Span::millis(200), "{:?}", cluster.now.since(before));
    cluster.write(2, 2, 4096, &[2; 4096]);
    assert_eq!(cluster.metad.epoch(branch), Epoch(3));
}

#[test]
fn new_guest_on_a_restarted_source_ends_the_migration() {
    let (mut cluster, branch) = migrating(1);
    cluster.kill(1);
    cluster.run(Span::millis(300));
    cluster.start(1);
    cluster.open(1, 3, "v");
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
    // The target's export breaks, because it belongs to the previous guest.
    assert!(cluster.execute(2, 2, GuestOp::Read { offset: 0, len: 4096 }, Span::secs(20)).is_err());
    cluster.write(1, 3, 4096, &[2; 4096]);
}

#[test]
fn export_opened_during_the_handover_does_not_become_a_second_guest() {
    let mut refused = 0;
    for after in 0..30 {
        let (mut cluster, branch) = migrating(1);
        let write = cluster.submit_write(2, 2, 4096, &[2; 4096]);
        cluster.run(Span::micros(after * 100));
        cluster.request_open(1, 3, "v");
        cluster.wait_for(Span::secs(9), |cluster| cluster.is_open(3) || cluster.is_refused(3));
        refused += u32::from(cluster.is_refused(3));
        let still_on_source = cluster.metad.holder(branch) == Some(NodeId(1));
        assert!(still_on_source || cluster.is_refused(3), "after {after}: a second guest has the disk");
        cluster.wait(2, write, Span::secs(2)).unwrap();
    }
    assert!(refused > 0);
}

#[test]
fn target_does_not_inherit_while_the_source_guest_reconnects() {
    let (mut cluster, branch) = migrating(1);
    // The source's guest disconnects and reconnects.
    cluster.close(1, 1);
    cluster.run(Span::secs(1));
    assert!(reconnect(&mut cluster, 1, 1, 3));
    cluster.write(1, 3, 4096, &[2; 4096]);
    assert_eq!((cluster.metad.holder(branch), cluster.metad.epoch(branch)), (Some(NodeId(1)), Epoch(2)));
    // The source restarts, and its guest is slow to reconnect.
    cluster.kill(1);
    cluster.start(1);
    cluster.run(Span::secs(8));
    cluster.open(1, 4, "v");
    cluster.write(1, 4, 4096, &[3; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
}

#[test]
fn new_client_on_the_source_does_not_join_a_guest_that_has_moved_without_writing() {
    // The last delays fall into the close of the idle session, which starts after 2 s.
    for after in [0, 400_000, 1_900_000].into_iter().chain((0..20).map(|step| 2_000_000 + step * 100)) {
        let (mut cluster, branch) = migrating(1);
        assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
        cluster.close(1, 1);
        cluster.run(Span::micros(after));
        cluster.request_open(1, 3, "v");
        cluster.wait_for(Span::secs(9), |cluster| cluster.is_open(3) || cluster.is_refused(3));
        assert!(cluster.is_refused(3), "after {after} µs: a second guest has the disk");
        cluster.write(2, 2, 4096, &[2; 4096]);
        assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
    }
}

#[test]
fn guest_restarts_on_the_source_after_a_cancelled_migration() {
    let (mut cluster, branch) = migrating(1);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    cluster.close(2, 2);
    cluster.run(Span::secs(1));
    cluster.close(1, 1);
    cluster.open(1, 3, "v");
    cluster.write(1, 3, 4096, &[2; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
}

#[test]
fn takeover_on_the_source_replaces_a_guest_that_has_moved_without_writing() {
    let (mut cluster, _) = migrating(1);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    cluster.close(1, 1);
    cluster.take_over(1, 3, "v");
    assert!(can_write(&mut cluster, 1, 3, 3));
    assert!(!can_write(&mut cluster, 2, 2, 2));
}

#[test]
fn target_that_has_closed_the_volume_does_not_inherit() {
    let (mut cluster, branch) = migrating(1);
    cluster.run(Span::secs(2));
    cluster.close(2, 2);
    cluster.run(Span::secs(4));
    cluster.close(1, 1);
    cluster.run(Span::secs(3));
    let before = cluster.now;
    cluster.open(1, 3, "v");
    assert!(cluster.now.since(before) < Span::secs(1), "{:?}", cluster.now.since(before));
    cluster.write(1, 3, 4096, &[2; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
}

#[test]
fn source_cannot_resume_after_the_target_wrote_and_closed() {
    let (mut cluster, branch) = migrating(1);
    cluster.write(2, 2, 4096, &[2; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
    // The target's hypervisor exits, and the source's guest is resumed.
    cluster.close(2, 2);
    cluster.run(Span::secs(4));
    let write = cluster.submit_write(1, 1, 4096, &[3; 4096]);
    assert!(
        cluster.wait(1, write, Span::secs(20)).is_err(),
        "the source's guest has missed the target's writes"
    );
    cluster.open(3, 5, "v");
    assert_eq!(cluster.read(3, 5, 4096, 4096), [2; 4096]);
}

#[test]
fn source_cannot_write_once_a_new_guest_has_the_volume() {
    let mut opened = 0;
    for after in 0..40 {
        let (mut cluster, _) = migrating(1);
        // During the handover, the target's guest exits and a new guest starts there.
        cluster.submit_write(2, 2, 4096, &[2; 4096]);
        cluster.run(Span::micros(after * 100));
        cluster.close(2, 2);
        cluster.request_open(2, 3, "v");
        cluster.wait_for(Span::secs(20), |cluster| cluster.is_open(3) || cluster.is_refused(3));
        if !cluster.is_open(3) {
            continue;
        }
        opened += 1;
        cluster.write(2, 3, 8192, &[3; 4096]);
        let late = cluster.submit_write(1, 1, 8192, &[4; 4096]);
        assert!(
            cluster.wait(1, late, Span::secs(20)).is_err(),
            "after {after}: the volume belongs to another guest"
        );
        assert_eq!(cluster.read(2, 3, 8192, 4096), [3; 4096]);
    }
    assert!(opened > 0);
}

#[test]
fn displaced_target_cannot_read_from_a_holder_that_is_unaware_of_the_takeover() {
    let (mut cluster, _) = migrating(1);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    // The guest has migrated without writing, and is restarted by force on its former node. The former hypervisor
    // still has the volume open, so the new guest joins its session without asking metad.
    cluster.metad.unreachable_from.insert(NodeId(1));
    cluster.take_over(1, 3, "v");
    cluster.write(1, 3, 0, &[3; 4096]);

    let read = cluster.submit(2, 2, GuestOp::Read { offset: 0, len: 4096 });
    cluster.run(Span::millis(500));
    cluster.metad.unreachable_from.clear();
    assert!(cluster.wait(2, read, Span::secs(20)).is_err());
    assert_eq!(cluster.read(1, 3, 0, 4096), [3; 4096]);
}

#[test]
fn target_keeps_reading_after_another_client_has_opened_the_source() {
    let (mut cluster, branch) = migrating(1);
    cluster.open(1, 3, "v");
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    // Only the first read needs metad.
    cluster.metad.set_leader(false);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    assert_eq!(cluster.metad.epoch(branch), Epoch(2));
}

#[test]
fn handover_completes_after_a_long_metad_outage() {
    for outage in [2, 9, 20] {
        let (mut cluster, branch) = migrating(1);
        cluster.metad.set_leader(false);
        let write = cluster.submit_write(2, 2, 4096, &[2; 4096]);
        cluster.run(Span::secs(outage));
        cluster.metad.set_leader(true);
        cluster
            .wait(2, write, Span::secs(10))
            .unwrap_or_else(|e| panic!("{outage} s: {e:?}\n{}", cluster.diagnostics()));
        assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)), "{outage} s");
        assert_eq!(
            cluster.read(1, 1, 4096, 4096),
            [2; 4096],
            "{outage} s: the existing export keeps working"
        );
        cluster.metad.set_leader(false);
        let back = cluster.submit_write(1, 1, 4096, &[3; 4096]);
        cluster.run(Span::secs(outage));
        cluster.metad.set_leader(true);
        cluster
            .wait(1, back, Span::secs(10))
            .unwrap_or_else(|e| panic!("{outage} s, back: {e:?}\n{}", cluster.diagnostics()));
        assert_eq!(cluster.read(2, 2, 4096, 4096), [3; 4096], "{outage} s");
    }
}

#[test]
fn target_takes_over_from_a_source_cut_off_from_metad() {
    let (mut cluster, branch) = migrating(1);
    cluster.metad.unreachable_from.insert(NodeId(1));
    let write = cluster.submit_write(2, 2, 4096, &[2; 4096]);
    cluster.wait(2, write, Span::secs(20)).unwrap_or_else(|e| panic!("{e:?}\n{}", cluster.diagnostics()));
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
}

#[test]
fn target_reads_the_partial_last_block() {
    let mut cluster = Cluster::new(3);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", 4 * MIB + 1024, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    cluster.open(1, 1, "v");
    cluster.write(1, 1, 4 * MIB, &[7; 1024]);
    cluster.metad.migrate("v", 2, false);
    cluster.open(2, 2, "v");
    assert_eq!(cluster.read(2, 2, 4 * MIB + 512, 512), [7; 512]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
}

#[test]
fn read_that_the_holder_keeps_refusing_fails() {
    let (mut cluster, branch) = migrating(1);
    let result = cluster.execute(2, 2, GuestOp::Read { offset: 16 * MIB, len: 512 }, Span::secs(8));
    assert!(matches!(result, Err(GuestError::Io)), "{result:?}");
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
}

/// The time for a request that may have to outwait the timeouts of a remote attachment.
const IO_TIMEOUT: Span = Span::secs(50);

/// Reconnects the client of export `previous` as `export`. Returns whether it may continue.
#[track_caller]
fn reconnect(cluster: &mut Cluster, node: u32, previous: u64, export: u64) -> bool {
    request_resume(cluster, node, previous, export);
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_open(export) || cluster.is_broken(export));
    !cluster.is_broken(export)
}

/// Starts a node, and lets it mount its drive and outwait the leases of its previous process.
fn start(cluster: &mut Cluster, node: u32) {
    cluster.start(node);
    cluster.run(Span::secs(5));
}

fn can_write(cluster: &mut Cluster, node: u32, export: u64, value: u8) -> bool {
    let write = cluster.submit_write(node, export, 0, &[value; 4096]);
    cluster.wait(export, write, IO_TIMEOUT).is_ok()
}

/// Like [`migrating`], but the source's blockd has been away for so long that the target reads through its own session.
fn without_source() -> (Cluster, BranchId) {
    let (mut cluster, branch) = migrating(1);
    cluster.kill(1);
    cluster.execute(2, 2, GuestOp::Read { offset: 0, len: 4096 }, IO_TIMEOUT).unwrap();
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(2)));
    (cluster, branch)
}

#[test]
fn migration_completes_after_restarts_of_either_node_in_any_order() {
    let orders: [&[u32]; 4] = [&[1], &[2], &[1, 2], &[2, 1]];
    for nodes in orders {
        let (mut cluster, branch) = migrating(1);
        nodes.iter().for_each(|node| cluster.kill(*node));
        nodes.iter().for_each(|node| start(&mut cluster, *node));
        let export = |node: u32| u64::from(if nodes.contains(&node) { node + 10 } else { node });
        for &node in nodes {
            assert!(reconnect(&mut cluster, node, node.into(), export(node)), "{nodes:?}");
        }
        cluster.write(1, export(1), 0, &[2; 4096]);
        assert_eq!(cluster.read(2, export(2), 0, 4096), [2; 4096], "{nodes:?}");
        assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)), "{nodes:?}");
        let point = |node| cluster.seen.opened[&ExportId(export(node))].point;
        assert_eq!(point(1) != point(2), nodes.contains(&1), "{nodes:?}: the target keeps its own epoch");
        cluster.write(2, export(2), 0, &[3; 4096]);
        assert_eq!(cluster.read(1, export(1), 0, 4096), [3; 4096], "{nodes:?}");
    }
}

#[test]
fn source_continues_after_a_long_outage_whether_or_not_the_target_remains() {
    for is_cancelled in [false, true] {
        let (mut cluster, _) = without_source();
        if is_cancelled {
            cluster.close(2, 2);
        }
        start(&mut cluster, 1);
        assert!(reconnect(&mut cluster, 1, 1, 3));
        cluster.write(1, 3, 0, &[2; 4096]);
        if !is_cancelled {
            assert_eq!(cluster.read(2, 2, 0, 4096), [2; 4096]);
            assert!(can_write(&mut cluster, 2, 2, 3));
        }
    }
}

#[test]
fn write_or_new_guest_on_the_target_fences_an_absent_source() {
    for is_new_guest in [false, true] {
        let (mut cluster, _) = without_source();
        if is_new_guest {
            cluster.open(2, 4, "v");
        } else {
            assert!(can_write(&mut cluster, 2, 2, 2));
        }
        start(&mut cluster, 1);
        assert!(!reconnect(&mut cluster, 1, 1, 3), "new guest: {is_new_guest}");
        assert!(can_write(&mut cluster, 2, 2, 3));
    }
}

#[test]
fn takeover_fences_both_ends_of_an_interrupted_migration() {
    let (mut cluster, _) = without_source();
    start(&mut cluster, 1);
    cluster.take_over(3, 4, "v");
    assert!(!reconnect(&mut cluster, 1, 1, 3));
    assert!(!can_write(&mut cluster, 2, 2, 2));
    assert_eq!(cluster.read(3, 4, 0, 4096), [1; 4096]);
}

#[test]
fn migrated_guest_survives_a_long_outage_of_its_node_at_any_step_of_the_handover() {
    for after in 0..8 {
        let (mut cluster, _) = migrating(1);
        cluster.submit_write(2, 2, 0, &[2; 4096]);
        cluster.run(Span::micros(after * 400));
        cluster.kill(2);
        cluster.run(Span::secs(1));
        // A read on the source times out meanwhile, and asks for the session.
        cluster.submit(1, 1, GuestOp::Read { offset: 0, len: 4096 });
        cluster.run(Span::secs(35));
        start(&mut cluster, 2);
        assert!(reconnect(&mut cluster, 2, 2, 3), "after {after}");
        assert!(can_write(&mut cluster, 2, 3, 3), "after {after}");
    }
}
