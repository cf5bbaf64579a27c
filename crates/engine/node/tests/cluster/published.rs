//! Live migration of a published volume, which moves only from its writer to the target.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use schema::{rpc, v1};

fn claim(host: &str, mapping: u64, ticket: u64) -> v1::ClaimVolumeRequest {
    v1::ClaimVolumeRequest { name: "v".into(), host: host.into(), mapping, ticket, ..Default::default() }
}

fn unpublish(cluster: &mut Cluster, host: &str) {
    let request = v1::UnpublishVolumeRequest { name: "v".into(), host: host.into(), ..Default::default() };
    cluster.metad.call(rpc::UnpublishVolume, request);
}

/// Claims the volume for a new device, whose number is also its ticket and its export, and begins to open it.
fn map(cluster: &mut Cluster, host: &str, node: u32, device: u64) {
    let request = v1::PublishVolumeRequest {
        name: "v".into(),
        host: host.into(),
        migratable: true,
        ..Default::default()
    };
    cluster.metad.call(rpc::PublishVolume, request);
    cluster.metad.call(rpc::ClaimVolume, claim(host, device, device));
    cluster.request_open(node, device, &format!("v:{device:x}"));
}

fn await_open(cluster: &mut Cluster, export: u64) {
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_open(export));
}

/// Returns a cluster where device 1 of host `a` has written on node 1, and device 2 of host `b` is open on node 2.
fn migrating() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_volume(1);
    cluster.run(Span::secs(4));
    map(&mut cluster, "a", 1, 1);
    await_open(&mut cluster, 1);
    cluster.write(1, 1, 0, &[1; 4096]);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    map(&mut cluster, "b", 2, 2);
    await_open(&mut cluster, 2);
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
    (cluster, branch)
}

/// Reconnects a device as the export `export`.
fn resume(cluster: &mut Cluster, node: u32, device: u64, export: u64) {
    let from = cluster.seen.opened[&ExportId(device)].point;
    cluster.inject(
        node,
        Event::ResumeExport { export: ExportId(export), volume: format!("v:{device:x}"), from },
    );
}

#[track_caller]
fn assert_fenced(cluster: &mut Cluster, node: u32, export: u64) {
    let write = cluster.submit_write(node, export, 0, &[99; 4096]);
    assert!(matches!(cluster.wait(export, write, Span::secs(20)), Err(GuestError::Io)));
}

#[test]
fn first_write_of_the_target_is_a_clean_handover_and_fences_the_source() {
    let (mut cluster, branch) = migrating();
    let before = cluster.now;
    cluster.write(2, 2, 0, &[2; 4096]);
    assert!(cluster.now.since(before) < Span::millis(200));
    let epoch = cluster.metad.epoch(branch);
    // QEMU flushes when it exits.
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(1)).unwrap();
    assert_fenced(&mut cluster, 1, 1);
    unpublish(&mut cluster, "a");
    assert_eq!(cluster.read(2, 2, 0, 4096), [2; 4096]);
    assert_eq!(cluster.metad.epoch(branch), epoch, "the source has disturbed the target's session");
}

#[test]
fn migration_back_does_not_revive_the_first_device() {
    let (mut cluster, _) = migrating();
    cluster.write(2, 2, 0, &[2; 4096]);
    map(&mut cluster, "a", 1, 3);
    await_open(&mut cluster, 3);
    cluster.write(1, 3, 0, &[3; 4096]);
    assert_fenced(&mut cluster, 1, 1);
    assert_fenced(&mut cluster, 2, 2);
    assert_eq!(cluster.read(1, 3, 0, 4096), [3; 4096]);
}

#[test]
fn reading_target_never_takes_the_volume_from_an_absent_source() {
    for crashes in [false, true] {
        let (mut cluster, _) = migrating();
        if crashes {
            cluster.kill(1)
        } else {
            cluster.close(1, 1)
        }
        cluster.run(Span::secs(40));
        if crashes {
            cluster.start(1);
            cluster.run(Span::secs(5));
        }
        resume(&mut cluster, 1, 1, 3);
        await_open(&mut cluster, 3);
        cluster.write(1, 3, 0, &[3; 4096]);
        assert_eq!(cluster.read(2, 2, 0, 4096), [3; 4096]);
        cluster.write(2, 2, 0, &[4; 4096]);
        assert_fenced(&mut cluster, 1, 3);
    }
}

#[test]
fn target_survives_a_restart_of_its_node() {
    let (mut cluster, branch) = migrating();
    cluster.kill(2);
    cluster.start(2);
    cluster.run(Span::secs(5));
    resume(&mut cluster, 2, 2, 3);
    await_open(&mut cluster, 3);
    assert_eq!(cluster.metad.holder(branch), Some(NodeId(1)));
    cluster.write(2, 3, 0, &[2; 4096]);
    assert_fenced(&mut cluster, 1, 1);
}

#[test]
fn target_continues_when_the_source_is_removed() {
    for releases_claim in [true, false] {
        let (mut cluster, branch) = migrating();
        cluster.close(1, 1);
        if releases_claim {
            cluster
                .metad
                .call(rpc::ClaimVolume, v1::ClaimVolumeRequest { release: true, ..claim("a", 1, 1) });
        } else {
            unpublish(&mut cluster, "a");
        }
        cluster.wait_for(Span::secs(8), |cluster| cluster.metad.holder(branch) == Some(NodeId(2)));
        assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    }
}

#[test]
fn unpublished_target_cannot_write_and_the_source_continues() {
    let (mut cluster, _) = migrating();
    unpublish(&mut cluster, "b");
    assert_fenced(&mut cluster, 2, 2);
    assert_eq!(cluster.read(1, 1, 0, 4096), [1; 4096]);
    cluster.write(1, 1, 0, &[2; 4096]);
}

#[test]
fn device_that_has_lost_its_claim_stops_reading_within_a_second() {
    for (node, is_target) in [(2, true), (1, false)] {
        let (mut cluster, _) = migrating();
        if is_target {
            unpublish(&mut cluster, "b");
        } else {
            cluster.write(2, 2, 0, &[2; 4096]);
        }
        cluster.run(Span::secs(1));
        let read = cluster.execute(node, node.into(), GuestOp::Read { offset: 0, len: 4096 }, Span::secs(8));
        assert!(matches!(read, Err(GuestError::Io)), "node {node}");
    }
}

#[test]
fn target_keeps_reading_without_disturbing_the_source() {
    let (mut cluster, branch) = migrating();
    let epoch = cluster.metad.epoch(branch);
    for byte in 2..8 {
        cluster.run(Span::millis(700));
        cluster.write(1, 1, 0, &[byte; 4096]);
        assert_eq!(cluster.read(2, 2, 0, 4096), [byte; 4096]);
    }
    assert_eq!(cluster.metad.epoch(branch), epoch);
}

#[test]
fn two_devices_on_one_node_do_not_share_a_session() {
    let (mut cluster, _) = migrating();
    // The source fails over to the target's node.
    cluster.metad.call(rpc::ClaimVolume, v1::ClaimVolumeRequest { resume: true, ..claim("a", 1, 3) });
    cluster.open(2, 3, "v:3");
    cluster.write(2, 3, 0, &[3; 4096]);
    let write = cluster.submit_write(2, 2, 0, &[2; 4096]);
    cluster.wait(2, write, Span::secs(20)).unwrap();
    assert_fenced(&mut cluster, 2, 3);
    assert_eq!(cluster.read(2, 2, 0, 4096), [2; 4096]);
}
