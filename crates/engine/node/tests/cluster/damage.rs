//! Blocks that are bad on every replica: when metad reports them, and when it stops.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use schema::rpc;
use schema::v1::{self, Health};

/// Corrupts a block of the head on `nodes`.
fn corrupt(cluster: &mut Cluster, branch: BranchId, block: u32, nodes: &[u32]) {
    for &node in nodes {
        // Until the store is idle, the cleaner may still move the block.
        cluster.wait_for(Span::secs(60), |cluster| cluster.store(node).is_idle());
        let offset = cluster.store(node).data_offset(branch, ChunkIndex(0), block).unwrap();
        cluster.host(node).media[0].flip_bit(offset, 5);
    }
}

fn fail_to_read(cluster: &mut Cluster, export: u64, len: u32) {
    let result = cluster.execute(1, export, GuestOp::Read { offset: 0, len }, Span::secs(8));
    assert_eq!(result.unwrap_err(), GuestError::Io);
}

#[track_caller]
fn wait_damaged(cluster: &mut Cluster, branch: BranchId, is_damaged: bool) {
    cluster.wait_for(Span::secs(60), |cluster| cluster.metad.state.is_damaged(branch) == is_damaged);
}

fn errors(cluster: &mut Cluster) -> Vec<String> {
    let status = cluster.metad.call(rpc::Status, v1::StatusRequest {});
    let errors = status.checks.iter().filter(|check| check.health() == Health::Err);
    errors.map(|check| check.code.clone()).collect()
}

#[test]
fn a_loss_outlasts_restarts_and_ends_when_its_last_block_is_overwritten() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(1, 40 * 4096));
    for block in [3, 37] {
        corrupt(&mut cluster, branch, block, &[1, 2, 3]);
    }
    fail_to_read(&mut cluster, 1, 40 * 4096);
    wait_damaged(&mut cluster, branch, true);
    cluster.close(1, 1);
    cluster.wait_for(Span::secs(60), |cluster| cluster.metad.holder(branch).is_none());
    assert!(cluster::MetaState::load(cluster.metad.state.rows()).unwrap().is_damaged(branch));

    (1..=3).for_each(|node| cluster.kill(node));
    cluster.metad.set_leader(false);
    cluster.metad.set_leader(true);
    (1..=3).for_each(|node| cluster.start(node));
    let has_ended = |cluster: &Cluster| !cluster.metad.state.is_damaged(branch);
    assert!(!cluster.run_until(Span::secs(30), has_ended));
    assert_eq!(errors(&mut cluster), ["VOLUME_DAMAGED"]);

    cluster.open(1, 2, "v");
    cluster.write(1, 2, 3 * 4096, &[2; 4096]);
    assert!(!cluster.run_until(Span::secs(10), has_ended));
    cluster.write(1, 2, 37 * 4096, &[2; 4096]);
    wait_damaged(&mut cluster, branch, false);
    cluster.wait_for(Span::secs(10), |cluster| cluster.store(1).damage_reports().is_empty());
}

fn start_scrub(cluster: &mut Cluster, node: u32) {
    cluster.metad.apply(stored::ScrubStart { drive: drive_of(node) });
}

fn wait_for_jobs(cluster: &mut Cluster) {
    cluster.wait_for(Span::secs(120), |cluster| cluster.metad.state.pending_jobs().next().is_none());
}

#[test]
fn a_scrub_job_survives_a_restart_and_blames_only_the_corrupt_drive() {
    let (mut cluster, branch) = with_written_block();
    corrupt(&mut cluster, branch, 0, &[3]);
    start_scrub(&mut cluster, 3);
    start_scrub(&mut cluster, 2);
    cluster.kill(2);
    cluster.start(2);
    wait_for_jobs(&mut cluster);
    let state = &cluster.metad.state;
    assert_eq!([2, 3].map(|node| state.last_scrub(drive_of(node)).unwrap().bad_blocks), [0, 1]);
    let errors = [1, 2, 3].map(|node| state.drive_errors(drive_of(node)).map(|errors| errors.checksum));
    assert_eq!(errors, [None, None, Some(1)]);
}

#[test]
fn a_write_error_is_recorded_although_the_drive_was_mounted_again_before_metad_returned() {
    let (mut cluster, _) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 300, Span::millis(300));
    cluster.metad.set_leader(false);
    cluster.break_drive(3);
    load.run(&mut cluster, Span::millis(300));
    cluster.wait_for(Span::secs(5), |cluster| !cluster.seen.drive_failures.is_empty());
    cluster.host(3).media[0].restore_io();
    cluster.add_drive(3, HANDLE_STRIDE);
    cluster.wait_for(Span::secs(5), |cluster| !cluster.node(3).drives()[0].failed);
    cluster.metad.set_leader(true);
    cluster.wait_for(Span::secs(10), |cluster| {
        cluster.metad.state.drive_errors(drive_of(3)).is_some_and(|errors| errors.write == 1)
    });
}

#[test]
fn the_scrub_finds_a_loss_in_a_detached_volume() {
    let (mut cluster, branch) = with_written_block();
    cluster.close(1, 1);
    corrupt(&mut cluster, branch, 0, &[1, 2, 3]);
    cluster.metad.set(Setting::Scrub(10_000));
    wait_damaged(&mut cluster, branch, true);
    cluster.metad.delete(branch);
    assert!(errors(&mut cluster).is_empty());
}

/// A store tracks 16,640 bad blocks of one branch, which is 65 MiB.
#[test]
fn a_loss_that_is_too_large_to_track_is_named_in_full_until_a_scrub_finds_it_healed() {
    const MIB: u64 = 1 << 20;
    const LOST_MIB: u32 = 70;
    let mut cluster = Cluster::with_drive_size(1, 256 * MIB);
    cluster.run(Span::millis(300));
    let class = stored::Class { copies: 1, min_in_sync: 1, ..Default::default() };
    let branch = cluster.metad.create_with("v", 80 * MIB, &[1], class);
    wait_created(&mut cluster, branch, 1);
    cluster.open(1, 1, "v");
    let data = vec![1; 1 << 20];
    (0..LOST_MIB).for_each(|mib| cluster.write(1, 1, u64::from(mib) * MIB, &data));
    cluster.wait_for(Span::secs(120), |cluster| cluster.store(1).is_idle());
    for block in 0..LOST_MIB * 256 {
        let offset = cluster.store(1).data_offset(branch, ChunkIndex(block / 4096), block % 4096).unwrap();
        cluster.host(1).media[0].flip_bit(offset, 5);
    }
    start_scrub(&mut cluster, 1);
    wait_for_jobs(&mut cluster);
    cluster.wait_for(Span::secs(30), |cluster| {
        let state = &cluster.metad.state;
        let regions = state.lost_regions(branch);
        let runs = state.lost_runs(branch).iter();
        let outside = runs.filter(|run| regions.iter().all(|region| region.chunk != run.chunk));
        outside.chain(regions).map(|run| run.blocks.count).sum::<u32>() == LOST_MIB * 256
    });

    (0..LOST_MIB - 1).for_each(|mib| cluster.write(1, 1, u64::from(mib) * MIB, &data));
    assert!(!cluster.run_until(Span::secs(30), |cluster| !cluster.metad.state.is_damaged(branch)));
    assert_eq!(errors(&mut cluster), ["VOLUME_DAMAGED"]);
    cluster.write(1, 1, u64::from(LOST_MIB - 1) * MIB, &data);
    start_scrub(&mut cluster, 1);
    wait_damaged(&mut cluster, branch, false);
}

#[test]
fn different_bad_blocks_on_all_replicas_are_no_loss() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(1, 3 * 4096));
    cluster.close(1, 1);
    for (block, nodes) in [(0, [1, 2]), (1, [2, 3]), (2, [1, 3])] {
        corrupt(&mut cluster, branch, block, &nodes);
    }
    cluster.wait_for(Span::secs(60), |cluster| cluster.metad.holder(branch).is_none());
    // Failed attaches delay the repair, so that the leader sees the reports of all three drives.
    cluster.metad.attach_responses_to_lose = 3;
    cluster.metad.set(Setting::Scrub(10_000));
    cluster
        .wait_for(Span::secs(30), |cluster| (1..=3).all(|node| cluster.store(node).usage().bad_blocks == 2));
    cluster.wait_for(Span::secs(120), |cluster| {
        assert!(cluster.metad.state.damage().is_empty());
        (1..=3).all(|node| cluster.store(node).usage().blocks_repaired == 2)
    });
}

#[test]
fn a_returning_replica_with_an_intact_copy_ends_the_loss() {
    let (mut cluster, branch) = with_written_block();
    corrupt(&mut cluster, branch, 0, &[1, 2]);
    cluster.kill(3);
    fail_to_read(&mut cluster, 1, 4096);
    wait_damaged(&mut cluster, branch, true);
    cluster.start(3);
    wait_damaged(&mut cluster, branch, false);
    assert_eq!(cluster.read(1, 1, 0, 4096), [1; 4096]);
}

#[test]
fn a_snapshot_and_its_clone_stay_damaged_when_the_volume_is_overwritten() {
    let (mut cluster, branch) = with_written_block();
    take_snapshot(&mut cluster, branch, "s");
    corrupt(&mut cluster, branch, 0, &[1, 2, 3]);
    cluster.open(1, 2, "v@s");
    fail_to_read(&mut cluster, 2, 4096);
    wait_damaged(&mut cluster, branch, true);
    cluster.write(1, 1, 0, &[2; 4096]);
    wait_damaged(&mut cluster, branch, false);
    assert_eq!(errors(&mut cluster), ["SNAPSHOT_DAMAGED"]);

    let clone = cluster.metad.create_clone(branch, "s", "c", 16 << 20, &[1, 2, 3]);
    wait_created(&mut cluster, clone, 1);
    wait_damaged(&mut cluster, clone, true);
    cluster.open(1, 3, "c");
    cluster.write(1, 3, 0, &[3; 4096]);
    wait_damaged(&mut cluster, clone, false);
    assert_eq!(errors(&mut cluster), ["SNAPSHOT_DAMAGED"]);
}
