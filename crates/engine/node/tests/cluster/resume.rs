//! Clients that reconnect after their node has restarted. They continue only if the volume has not changed.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use cluster::core::placement::new_chunks::Plan;

/// Reconnects the client of export `previous` to node 1 as export `export`. Returns whether it may continue.
#[track_caller]
fn resume(cluster: &mut Cluster, previous: u64, export: u64) -> bool {
    request_resume(cluster, 1, previous, export);
    await_verdict(cluster, export)
}

pub(super) fn request_resume(cluster: &mut Cluster, node: u32, previous: u64, export: u64) {
    let info = cluster.seen.opened[&ExportId(previous)].clone();
    cluster
        .inject(node, Event::ResumeExport { export: ExportId(export), volume: info.name, from: info.point });
}

#[track_caller]
fn await_verdict(cluster: &mut Cluster, export: u64) -> bool {
    cluster.wait_for(Span::secs(6), |cluster| cluster.is_open(export) || cluster.is_broken(export));
    !cluster.is_broken(export)
}

/// Stops node 1 cleanly, which detaches its volumes.
fn stop(cluster: &mut Cluster) {
    cluster.inject(1, Event::Shutdown);
    cluster.wait_for(Span::secs(9), |cluster| cluster.seen.stopped.contains(&NodeId(1)));
    cluster.kill(1);
}

fn restart(cluster: &mut Cluster) {
    cluster.kill(1);
    cluster.start(1);
}

#[test]
fn clients_that_were_not_overtaken_share_one_new_session() {
    let (mut cluster, branch) = with_written_block();
    let epoch = cluster.metad.epoch(branch);
    restart(&mut cluster);
    request_resume(&mut cluster, 1, 1, 2);
    assert!(resume(&mut cluster, 1, 3) && cluster.is_open(2));
    assert_eq!(Some(cluster.metad.epoch(branch)), epoch.next());
    assert_eq!(cluster.read(1, 2, 0, 4096), [1; 4096]);
    // A client that returns later only pauses the others.
    assert!(resume(&mut cluster, 1, 4));
    cluster.write(1, 2, 0, &[2; 4096]);
    assert_eq!(cluster.read(1, 4, 0, 4096), [2; 4096]);
    assert_eq!(cluster.seen.opened[&ExportId(2)].point, cluster.seen.opened[&ExportId(4)].point);
}

#[test]
fn overtaken_client_gets_errors_even_beside_a_new_guest() {
    let (mut cluster, _) = with_written_block();
    stop(&mut cluster);
    cluster.open(2, 2, "v");
    cluster.write(2, 2, 0, &[2; 4096]);
    cluster.start(1);
    assert!(!resume(&mut cluster, 1, 3), "the other guest is still attached");
    cluster.close(2, 2);
    cluster.open(1, 4, "v");
    assert!(!resume(&mut cluster, 1, 5), "the session of the new guest is not shared");
    assert!(matches!(cluster.execute(1, 5, GuestOp::Flush, Span::secs(1)), Err(GuestError::Io)));
    assert_eq!(cluster.read(1, 4, 0, 4096), [2; 4096]);
}

#[test]
fn new_guest_that_waits_beside_an_overtaken_client_is_served() {
    let (mut cluster, branch) = with_written_block();
    stop(&mut cluster);
    cluster.open(2, 2, "v");
    cluster.close(2, 2);
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.branch(branch).guest().is_none());
    cluster.start(1);
    request_resume(&mut cluster, 1, 1, 3);
    cluster.open(1, 4, "v");
    assert!(cluster.is_broken(3) && !cluster.is_open(3));
}

#[test]
fn client_does_not_resume_after_a_rollback_a_shrink_or_a_new_volume_of_the_same_name() {
    let changes: [fn(&mut Cluster, BranchId); 3] = [
        |cluster, branch| {
            let volume = cluster.metad.volume(branch);
            let plan = Plan { groups: vec![[2, 3, 1].map(drive_of).to_vec()], chunks: vec![0] };
            let current_branch = branch;
            let generation = Generation(1);
            cluster.metad.apply(stored::Rollback {
                volume,
                current_branch,
                branch,
                generation,
                plan,
                safety: None,
            });
        },
        |cluster, branch| {
            let volume = cluster.metad.volume(branch);
            let from = 16 << 20;
            let to = 8 << 20;
            cluster.metad.apply(stored::VolumeShrink { volume, branch, from, to, discard: false });
            cluster.wait_for(Span::secs(20), |cluster| cluster.metad.branch(branch).geometry.size == to);
        },
        |cluster, branch| {
            cluster.metad.delete(branch);
            cluster.metad.create("v", 16 << 20, &[2, 3, 1]);
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (mut cluster, branch) = with_written_block();
        take_snapshot(&mut cluster, branch, "s");
        stop(&mut cluster);
        cluster.start(1);
        change(&mut cluster, branch);
        assert!(!resume(&mut cluster, 1, 2), "change {number}");
    }
}

#[test]
fn client_does_not_resume_after_its_unflushed_writes_were_lost() {
    for new_guest_first in [false, true] {
        let (mut cluster, _) = with_guest(4, 1);
        cluster.close(1, 1);
        cluster.open(4, 2, "v");
        cluster.write(4, 2, 0, &[1; 4096]);
        cluster.kill(4);
        (1..=3).for_each(|node| cluster.power_off(node));
        (1..=4).for_each(|node| cluster.start(node));
        if new_guest_first {
            cluster.open(4, 3, "v");
        }
        request_resume(&mut cluster, 4, 2, 4);
        assert!(!await_verdict(&mut cluster, 4), "new guest first: {new_guest_first}");
    }
}

#[test]
fn client_follows_a_volume_that_was_renamed_meanwhile() {
    let (mut cluster, branch) = with_written_block();
    stop(&mut cluster);
    cluster.start(1);
    cluster.metad.rename(branch, "v", "w");
    cluster.metad.create("v", 16 << 20, &[2, 3, 1]);
    assert!(resume(&mut cluster, 1, 2));
    assert_eq!(cluster.read(1, 2, 0, 4096), [1; 4096]);
}

#[test]
fn reader_resumes_only_on_the_same_snapshot() {
    let (mut cluster, branch) = with_written_block();
    take_snapshot(&mut cluster, branch, "s");
    cluster.open(1, 2, "v@s");
    cluster.close(1, 2);
    assert!(resume(&mut cluster, 2, 3));
    cluster.metad.delete_snapshot(branch, "s");
    take_snapshot(&mut cluster, branch, "s");
    assert!(!resume(&mut cluster, 2, 4));
}

#[test]
fn reader_follows_a_snapshot_that_was_renamed_meanwhile() {
    let (mut cluster, branch) = with_written_block();
    take_snapshot(&mut cluster, branch, "s");
    cluster.open(1, 2, "v@s");
    cluster.metad.apply(stored::SnapshotRename {
        branch,
        generation: Generation(1),
        from: "s".into(),
        to: "t".into(),
    });
    restart(&mut cluster);
    assert!(resume(&mut cluster, 2, 3));
    assert_eq!(cluster.read(1, 3, 0, 4096), [1; 4096]);
}
