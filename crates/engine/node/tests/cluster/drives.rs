//! The life of a drive: mounting, confirmation by metad, failure and removal.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use crate::restarts::with_copies;

#[test]
fn delete_command_waits_for_the_drive_to_be_mounted() {
    let (mut cluster, branch) = with_volume(1);
    cluster.run(Span::secs(1));
    let held = cluster.store(3).replicas();
    assert_eq!(held.iter().map(|r| r.branch).collect::<Vec<_>>(), [branch]);
    cluster.kill(3);
    cluster.metad.delete(branch);
    cluster.drive_delay = Span::millis(100);
    cluster.start(3);
    let report = MetaRequest::Deleted { drive: drive_of(3), replicas: held };
    cluster.wait_for(Span::secs(3), |cluster| cluster.metad.accepted().any(|request| *request == report));
    assert_eq!(cluster.store(3).replicas(), []);
}

#[test]
fn retention_list_waits_for_the_drive_to_be_mounted_and_is_reported() {
    let (mut cluster, branch) = with_volume(1);
    cluster.run(Span::secs(1));
    // These lists are newer than any that metad sends in this test.
    let list_index = |index: u64| proto::CommitIndex(1000 + index);
    let list = |index, retained: &[u32]| proto::RetentionList {
        branch,
        index: list_index(index),
        last_incarnation: proto::Incarnation(u64::MAX),
        first_unsealed: Generation(3),
        head: Generation(3),
        has_volume: true,
        retained: retained.iter().map(|g| Generation(*g)).collect(),
        incomplete: Vec::new(),
        label: proto::VolumeLabel::default(),
        size: 0,
    };
    let drive = drive_of(3);
    cluster.kill(3);
    cluster.start(3);
    // Only the newest of the deferred lists is applied.
    for (index, retained) in [(8, &[1, 2][..]), (9, &[1]), (7, &[2])] {
        cluster.inject(3, Event::Watch(WatchUpdate::Retention { drive, lists: vec![list(index, retained)] }));
    }
    let reported = |cluster: &Cluster, index| {
        cluster.metad.accepted().any(|request| {
            *request == MetaRequest::RetentionStored { drive, branch, index: list_index(index) }
        })
    };
    cluster.wait_for(Span::secs(3), |cluster| reported(cluster, 9));
    let serves = |g| cluster.store(3).serves_snapshot(branch, ChunkIndex(0), Generation(g));
    assert_eq!([serves(1), serves(2)], [true, false]);
    cluster.inject(3, Event::Watch(WatchUpdate::Retention { drive, lists: vec![list(10, &[])] }));
    cluster.wait_for(Span::secs(3), |cluster| reported(cluster, 10));
    assert!(!reported(&cluster, 8) && !reported(&cluster, 7));
}

/// Returns the state of the drive that was added under `handle`.
fn drive_state(cluster: &Cluster, node: u32, handle: u32) -> Option<DriveState> {
    cluster.node(node).drive_views().into_iter().find(|v| v.handle == handle).map(|v| v.state)
}

#[test]
fn failed_drive_added_again_waits_for_confirmation() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(300));
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::Serving));
    cluster.break_drive(3);
    load.run(&mut cluster, Span::secs(4));
    assert!(load.longest_pause < Span::secs(3), "the guest continues on two replicas");
    let [(_, failure)] = &cluster.seen.drive_failures[..] else {
        panic!("{:?}", cluster.seen.drive_failures)
    };
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::Failed(failure.clone())), "the cause is kept");
    // The boot id is unchanged, but the failure may have lost unflushed writes, so the drive waits for
    // metad.
    cluster.metad.set_leader(false);
    cluster.host(3).media[0].restore_io();
    cluster.add_drive(3, HANDLE_STRIDE);
    cluster.wait_for(Span::secs(2), |cluster| {
        drive_state(cluster, 3, HANDLE_STRIDE) != Some(DriveState::Mounting)
    });
    load.run(&mut cluster, Span::secs(2));
    assert_eq!(
        drive_state(&cluster, 3, HANDLE_STRIDE),
        Some(DriveState::AwaitingConfirmation { refusal: None })
    );
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::Closed));
    assert_eq!(cluster.node(3).drives().len(), 1, "the drive is reported once");
    cluster.metad.set_leader(true);
    cluster.wait_for(Span::secs(3), |cluster| {
        drive_state(cluster, 3, HANDLE_STRIDE) == Some(DriveState::Serving)
    });
    load.run(&mut cluster, Span::millis(500));
    load.drain(&mut cluster);
    wait_healthy(&mut cluster, branch);
    load.check(&mut cluster, 1, 1);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

/// Mounts a failed drive again, after a reset in which it has lost its whole cache.
fn retry_drive(cluster: &mut Cluster, node: u32) {
    assert!(matches!(drive_state(cluster, node, 0), Some(DriveState::Failed(_))));
    let medium = &mut cluster.host(node).media[0];
    medium.power_loss(&mut |_| 0);
    medium.restore_io();
    cluster.add_drive(node, HANDLE_STRIDE);
}

#[test]
fn guest_continues_when_two_drives_fail_together_and_are_retried() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 100, Span::millis(300));
    cluster.break_drive(2);
    cluster.break_drive(3);
    load.run(&mut cluster, Span::secs(1));
    retry_drive(&mut cluster, 2);
    retry_drive(&mut cluster, 3);
    load.drain(&mut cluster);
    wait_healthy(&mut cluster, branch);
    load.check(&mut cluster, 1, 1);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn retried_drives_do_not_fence_the_guest_while_a_sound_replica_is_absent() {
    let (mut cluster, branch) = with_guest(3, 1);
    // After a power failure, the volume would go on without node 3 after this time.
    cluster.metad.set(Setting::DownOut(10_000));
    let mut load = Load::start(&mut cluster, 1, 1, 100, Span::millis(300));
    load.drain(&mut cluster);
    cluster.kill(3);
    cluster.break_drive(1);
    cluster.break_drive(2);
    load.run(&mut cluster, Span::secs(1));
    retry_drive(&mut cluster, 1);
    retry_drive(&mut cluster, 2);
    cluster.run(Span::secs(30));
    assert!(!cluster.is_broken(1), "only node 3 certainly has the unflushed writes, so the guest waits");

    cluster.start(3);
    cluster.run(Span::secs(5));
    load.drain(&mut cluster);
    wait_healthy(&mut cluster, branch);
    load.check(&mut cluster, 1, 1);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

/// Long enough for idle drives to flush by themselves, and then to store the durable watermark.
const WATERMARK_STORED: Span = Span::secs(10);

/// Fails and retries the drive of node 1 under a write to the second block, and returns whether that write succeeds.
/// `guest` is the number of both the guest's node and its export.
fn write_outlasts_retry(cluster: &mut Cluster, guest: u32) -> bool {
    cluster.break_drive(1);
    let write = cluster.submit_write(guest, guest.into(), 4096, &[9; 4096]);
    cluster.run(Span::secs(1));
    retry_drive(cluster, 1);
    cluster.wait(guest.into(), write, Span::secs(20)).is_ok()
}

#[test]
fn retry_of_the_last_in_sync_replica_fences_only_a_guest_with_unflushed_writes() {
    for (copies, is_flushed) in [(1, true), (1, false), (2, true), (2, false)] {
        let (mut cluster, _) = with_copies(copies, 1);
        cluster.kill(2);
        cluster.run(Span::secs(20));
        // The first write drops the replica of node 2, which may take long enough for the drive to flush by itself.
        cluster.write(1, 1, 0, &[2; 4096]);
        cluster.write(1, 1, 0, &[3; 4096]);
        if is_flushed {
            cluster.run(WATERMARK_STORED);
        }
        assert_eq!(write_outlasts_retry(&mut cluster, 1), is_flushed, "{copies} copies");
        assert_eq!(cluster.is_broken(1), !is_flushed);
        if is_flushed {
            assert_eq!(cluster.read(1, 1, 0, 8192), [[3; 4096], [9; 4096]].concat());
        }
    }
}

#[test]
fn retried_drive_that_has_ignored_a_flush_fences_the_guest() {
    let (mut cluster, _) = with_copies(1, 1);
    cluster.run(Span::secs(60));
    cluster.host(1).media[0].ignore_flushes();
    cluster.write(1, 1, 0, &[2; 4096]);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    cluster.run(WATERMARK_STORED);
    assert!(!write_outlasts_retry(&mut cluster, 1));
    assert!(cluster.is_broken(1));
}

#[test]
fn guest_that_has_only_read_is_fenced_if_the_drive_loses_an_earlier_sessions_write() {
    for is_lying in [false, true] {
        let (mut cluster, _) = with_copies(1, 1);
        cluster.run(Span::secs(60));
        if is_lying {
            cluster.host(1).media[0].ignore_flushes();
        }
        cluster.write(1, 1, 0, &[2; 4096]);
        cluster.close(1, 1);
        cluster.run(WATERMARK_STORED);
        cluster.open(2, 2, "v");
        assert_eq!(cluster.read(2, 2, 0, 4096), [2; 4096]);
        cluster.run(WATERMARK_STORED);
        assert_eq!(write_outlasts_retry(&mut cluster, 2), !is_lying);
    }
}

#[test]
fn resynced_replica_spares_its_guest_only_with_a_watermark_from_after_its_promotion() {
    for has_later_write in [false, true] {
        let (mut cluster, branch) = with_copies(2, 1);
        cluster.run(WATERMARK_STORED);
        cluster.metad.mark_stale(branch, 1);
        wait_healthy(&mut cluster, branch);
        cluster.kill(2);
        cluster.wait_for(Span::secs(60), |cluster| cluster.metad.chunks(branch)[0].in_sync_count() == 1);
        if has_later_write {
            cluster.write(1, 1, 0, &[2; 4096]);
        }
        cluster.run(WATERMARK_STORED);
        assert_eq!(write_outlasts_retry(&mut cluster, 1), has_later_write);
    }
}

#[test]
fn guest_outlasts_repeated_doubt_of_all_replicas_until_it_has_an_unflushed_write() {
    let (mut cluster, _) = with_nodes_and_volume(4, 1);
    let cut_power = |cluster: &mut Cluster| {
        (1..=3).for_each(|node| cluster.power_off(node));
        (1..=3).for_each(|node| cluster.start(node));
        cluster.run(Span::secs(30));
    };
    cluster.open(4, 1, "v");
    cluster.write(4, 1, 0, &[1; 4096]);
    cluster.run(WATERMARK_STORED);
    for _ in 0..2 {
        cut_power(&mut cluster);
        assert_eq!(cluster.read(4, 1, 0, 4096), [1; 4096]);
    }
    cluster.write(4, 1, 0, &[2; 4096]);
    cut_power(&mut cluster);
    assert!(cluster.is_broken(1));
}

#[test]
fn drive_whose_io_hangs_is_failed_while_its_node_keeps_serving() {
    let (mut cluster, _) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 100, Span::millis(300));
    cluster.host(1).io_hangs = true;
    cluster.host(1).expects_drive_failure = true;
    load.run(&mut cluster, Span::secs(10));
    assert_eq!(drive_state(&cluster, 1, 0), Some(DriveState::Failed(Failure::Hung { seconds: 8 })));
    assert!(cluster.node(1).drives()[0].failed, "metad learns of the failure");
    load.drain(&mut cluster);
    load.check(&mut cluster, 1, 1);
}

#[test]
fn drive_whose_io_hangs_during_the_mount_is_failed() {
    let mut cluster = Cluster::new(3);
    cluster.kill(2);
    cluster.host(2).io_hangs = true;
    cluster.host(2).expects_drive_failure = true;
    cluster.start(2);
    cluster.run(Span::secs(10));
    assert_eq!(drive_state(&cluster, 2, 0), Some(DriveState::Failed(Failure::Hung { seconds: 8 })));
}

/// The disk was unplugged, and lost its cache, while no process was running.
#[test]
fn disk_unplugged_between_two_processes_waits_for_confirmation() {
    let (mut cluster, _) = with_volume(1);
    cluster.metad.set_leader(false);
    cluster.kill(3);
    cluster.host(3).disk_sequence = 7;
    cluster.start(3);
    cluster.run(Span::secs(2));
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::AwaitingConfirmation { refusal: None }));
    cluster.metad.set_leader(true);
    cluster.wait_for(Span::secs(3), |cluster| drive_state(cluster, 3, 0) == Some(DriveState::Serving));
}

/// The host did not reboot, but the failed drive may still have lost its cache.
#[test]
fn drive_that_failed_under_the_previous_process_waits_for_confirmation() {
    let (mut cluster, _) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(300));
    cluster.metad.set_leader(false);
    // Without a failure, an unchanged boot id lets the drive serve without metad.
    cluster.kill(3);
    cluster.start(3);
    cluster.wait_for(Span::secs(2), |cluster| drive_state(cluster, 3, 0) == Some(DriveState::Serving));
    cluster.break_drive(3);
    load.run(&mut cluster, Span::millis(300));
    let failed = |cluster: &Cluster| matches!(drive_state(cluster, 3, 0), Some(DriveState::Failed(_)));
    cluster.wait_for(Span::secs(5), failed);
    cluster.kill(3);
    cluster.host(3).media[0].restore_io();
    cluster.start(3);
    cluster.run(Span::secs(2));
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::AwaitingConfirmation { refusal: None }));
    cluster.metad.set_leader(true);
    cluster.wait_for(Span::secs(3), |cluster| drive_state(cluster, 3, 0) == Some(DriveState::Serving));
}

#[test]
fn retries_to_mount_a_drive_reuse_its_slot() {
    let mut cluster = Cluster::new(3);
    cluster.break_drive(2);
    cluster.run(Span::millis(300));
    assert!(matches!(drive_state(&cluster, 2, 0), Some(DriveState::Failed(Failure::Io { .. }))));
    for retry in 1..5 {
        cluster.add_drive(2, retry * HANDLE_STRIDE);
        cluster.run(Span::millis(50));
        assert_eq!(cluster.node(2).drive_views().len(), 1, "retries leave no entries behind");
    }
    assert_eq!(cluster.seen.drive_failures.len(), 5);
    cluster.host(2).media[0].restore_io();
    cluster.add_drive(2, 5 * HANDLE_STRIDE);
    cluster.run(Span::secs(1));
    assert_eq!(drive_state(&cluster, 2, 5 * HANDLE_STRIDE), Some(DriveState::Serving));
}

#[test]
fn copy_of_a_mounted_drive_is_refused() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 300, Span::millis(300));
    let media = &mut cluster.host(2).media;
    let copy = media[0].clone();
    media.push(copy);
    cluster.host(2).expects_drive_failure = true;
    cluster.add_drive(2, HANDLE_STRIDE + 1);
    load.run(&mut cluster, Span::secs(1));
    assert_eq!(drive_state(&cluster, 2, HANDLE_STRIDE + 1), Some(DriveState::Failed(Failure::DuplicateId)));
    assert_eq!(drive_state(&cluster, 2, 0), Some(DriveState::Serving));
    assert_eq!(cluster.node(2).drives().len(), 1, "only one of the two is reported");
    load.drain(&mut cluster);
    load.check(&mut cluster, 1, 1);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn unknown_drive_is_logged_once_and_a_rolled_back_drive_never_serves() {
    let mut cluster = Cluster::with_unregistered_drives(3);
    cluster.metad.add_drive(1);
    cluster.metad.add_drive(3);
    // metad records a mount that is missing from the history on the drive of node 3.
    cluster.metad.apply(stored::DriveMounted {
        node: NodeId(3),
        drive: drive_of(3),
        mounts: vec![proto::MountId(u64::MAX)],
        capacity: 96 << 20,
        path: String::new(),
        orphans: vec![],
        unknown: 0,
    });
    cluster.run(Span::secs(20));
    let refusal = Some(MetaRefusal::UnknownDrive);
    assert_eq!(drive_state(&cluster, 2, 0), Some(DriveState::AwaitingConfirmation { refusal }));
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::RolledBack));
    assert_eq!(cluster.count_notices(|notice| matches!(notice, Notice::DriveNotConfirmed { .. })), 1);
    assert!(!cluster.node(3).drives()[0].serving && !cluster.node(2).drives()[0].serving);
    let since = cluster.node(2).drive_views()[0].since;
    assert!(cluster.now.since(since) > Span::secs(15), "retries do not reset the time of the state change");
    cluster.metad.add_drive(2);
    cluster.run(Span::secs(6));
    assert_eq!(drive_state(&cluster, 2, 0), Some(DriveState::Serving), "the node retried the confirmation");
}

#[test]
fn node_stops_using_a_removed_drive() {
    let mut cluster = Cluster::new(3);
    cluster.host(2).expects_drive_failure = true;
    cluster.metad.remove_drive(2);
    cluster.run(Span::secs(1));
    assert_eq!(drive_state(&cluster, 2, 0), Some(DriveState::Failed(Failure::Removed)));
    assert!(cluster.node(2).drives().is_empty(), "the drive is no longer reported");
}

/// A heartbeat response names one removed drive. If the node kept reporting it, metad could never name
/// another.
#[test]
fn node_stops_reporting_a_failed_drive_once_it_is_removed() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.break_drive(3);
    Load::new(&cluster, 1, 1, 500).run(&mut cluster, Span::secs(1));
    assert!(matches!(
        drive_state(&cluster, 3, 0),
        Some(DriveState::Failed(Failure::Io { .. } | Failure::Flush { .. }))
    ));
    assert_eq!(cluster.node(3).drives().len(), 1);
    // Only a drive without replicas can be removed.
    cluster.metad.delete(branch);
    cluster.metad.remove_drive(3);
    cluster.run(Span::secs(3));
    assert_eq!(drive_state(&cluster, 3, 0), Some(DriveState::Failed(Failure::Removed)));
    assert!(cluster.node(3).drives().is_empty(), "the drive is no longer reported");
}

#[test]
fn map_limit_reaches_a_mounted_store_and_a_store_that_is_mounted_later() {
    let (mut cluster, _) = with_volume(1);
    assert!(cluster.store(3).usage().map_limit > 16 << 10);
    cluster.metad.set(Setting::BlockMap(16 << 10));
    // The map itself gets three quarters of the memory.
    let is_limited =
        |cluster: &Cluster| cluster.node(3).drive_views().iter().any(|view| view.map.limit_bytes == 12 << 10);
    cluster.wait_for(Span::secs(3), is_limited);
    cluster.kill(3);
    cluster.drive_delay = Span::millis(100);
    cluster.start(3);
    cluster.wait_for(Span::secs(10), is_limited);
}

#[test]
fn the_checksum_cache_follows_the_memory_of_the_host_until_the_block_map_is_set() {
    let (mut cluster, _) = with_volume(1);
    let has_limit = |bytes| {
        move |cluster: &Cluster| {
            cluster.node(3).drive_views().iter().any(|view| view.map.checksum_cache_limit_bytes == bytes)
        }
    };
    cluster.wait_for(Span::secs(3), has_limit(64 << 20));

    cluster.kill(3);
    cluster.host_memory = 64 << 30;
    cluster.start(3);
    cluster.wait_for(Span::secs(10), has_limit(1 << 30));

    cluster.metad.set(Setting::BlockMap(8 << 20));
    cluster.wait_for(Span::secs(3), has_limit(1 << 20));
}

#[test]
fn the_drives_of_a_host_share_its_history_memory_by_their_capacities() {
    let (mut cluster, _) = with_volume(1);
    let has_limit = |bytes| {
        move |cluster: &Cluster| {
            cluster.node(3).drive_views().iter().any(|view| view.map.history_limit_bytes == bytes)
        }
    };
    cluster.metad.set(Setting::HistoryMemory(64 << 10));
    cluster.wait_for(Span::secs(3), has_limit(64 << 10));
    cluster.kill(3);
    cluster.drive_delay = Span::millis(100);
    cluster.start(3);
    cluster.wait_for(Span::secs(10), has_limit(64 << 10));

    let capacities = vec![(cluster.store(3).drive_id().unwrap(), 1 << 30), (proto::DriveId(77), 3 << 30)];
    let update = proto::control::WatchUpdate::HistoryLimit { bytes: Some(64 << 10), capacities };
    cluster.inject(3, node::Event::Watch(update));
    cluster.wait_for(Span::secs(3), has_limit(16 << 10));
}
