//! What heartbeats report for health and balancing: stalled guests with their causes, and the space in use.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use proto::control::health::StallCause;

/// Waits until node 1 reports a stall, and checks that it names `cause` and `peers` for the next ten seconds.
#[track_caller]
fn assert_stalled(cluster: &mut Cluster, cause: StallCause, peers: &[u32]) {
    cluster.wait_for(Span::secs(6), |cluster| !cluster.metad.stalls[&NodeId(1)].is_empty());
    for _ in 0..20 {
        let stall = &cluster.metad.stalls[&NodeId(1)][0];
        let named: Vec<u32> = stall.peers.iter().map(|peer| peer.0).collect();
        assert_eq!((stall.volume.as_str(), stall.cause, &named[..]), ("v", cause, peers), "{stall:?}");
        cluster.run(Span::millis(500));
    }
}

#[test]
fn an_mtu_mismatch_is_reported_with_the_peers() {
    let (mut cluster, _) = with_written_block();
    cluster.mtu_mismatch.insert(NodeId(1));
    let ticket = cluster.submit_write(1, 1, 0, &[2; 4096]);
    assert_stalled(&mut cluster, StallCause::LargeFramesLost, &[2, 3]);
    cluster.mtu_mismatch.clear();
    cluster.wait(1, ticket, Span::secs(10)).unwrap();
    cluster.wait_for(Span::secs(1), |cluster| cluster.metad.stalls[&NodeId(1)].is_empty());
}

#[test]
fn a_partition_is_not_taken_for_an_mtu_mismatch() {
    let (mut cluster, _) = with_written_block();
    cluster.partitions.extend([2, 3].map(|peer| (NodeId(1), NodeId(peer))));
    cluster.submit_write(1, 1, 0, &[2; 4096]);
    assert_stalled(&mut cluster, StallCause::Unreachable, &[2, 3]);
}

#[test]
fn a_write_that_waits_for_replicas_is_reported() {
    let (mut cluster, _) = with_written_block();
    cluster.kill(2);
    cluster.kill(3);
    cluster.submit_write(1, 1, 0, &[2; 4096]);
    assert_stalled(&mut cluster, StallCause::TooFewReplicas, &[2, 3]);
}

#[test]
fn a_failover_is_no_stall() {
    let (mut cluster, _) = with_written_block();
    cluster.host(3).paused = true;
    cluster.submit_write(1, 1, 0, &[2; 4096]);
    assert!(!cluster.run_until(Span::secs(10), |cluster| !cluster.metad.stalls[&NodeId(1)].is_empty()));
}

#[test]
fn only_stored_data_counts_as_used() {
    let (mut cluster, branch) = with_guest(3, 2);
    // With so little space for guests, the session gets fewer credits than it asks for.
    cluster.inject(1, Event::Watch(WatchUpdate::FullThreshold { percent: 2 }));
    let usage = |cluster: &Cluster| {
        let status = cluster.node(1).drives().remove(0);
        (
            status.used,
            status.largest.iter().map(|size| (size.branch, size.chunk.0, size.bytes)).collect::<Vec<_>>(),
        )
    };
    cluster.write(1, 1, 0, &[1; 4096]);
    assert_eq!(usage(&cluster), (4096, vec![(branch, 0, 4096)]));
    let mut written = 0;
    loop {
        let ticket = cluster.submit_write(1, 1, (16 << 20) + written, &[1; 1 << 16]);
        if cluster.wait(1, ticket, Span::secs(15)).is_err() {
            break;
        }
        written += 1 << 16;
    }
    assert_eq!(usage(&cluster), (written + 4096, vec![(branch, 1, written), (branch, 0, 4096)]));
    cluster
        .execute(1, 1, GuestOp::Discard { offset: 16 << 20, len: 16 << 20, fua: true }, Span::secs(5))
        .unwrap();
    cluster.wait_for(Span::secs(30), |cluster| usage(cluster) == (4096, vec![(branch, 0, 4096)]));
}
