//! The latency of a guest's writes while other volumes are created.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

/// Creates volumes together on drives whose every operation takes `latency`. Returns the longest write of a guest, in
/// units of that latency.
fn longest_write(volumes: u32, chunks: u64, latency: Span) -> u64 {
    let mut cluster = Cluster::with_drive_size(3, 2 << 30);
    cluster.run(Span::millis(300));
    let guest = cluster.metad.create("guest", 1 << 24, &[1, 2, 3]);
    wait_created(&mut cluster, guest, 1);
    cluster.open(1, 1, "guest");
    cluster.write(1, 1, 0, &[1; 4096]);
    (1..=3).for_each(|node| cluster.host(node).extra_drive_latency = latency);
    let branches = Vec::from_iter(
        (0..volumes).map(|i| cluster.metad.create(&format!("v{i}"), chunks << 24, &[1, 2, 3])),
    );
    let began = cluster.now;
    let mut longest = Span(0);
    while !branches.iter().all(|branch| cluster.metad.is_ready(*branch)) {
        assert!(cluster.now.since(began) < Span(4000 * latency.0), "{}", cluster.diagnostics());
        let sent_at = cluster.now;
        cluster.write(1, 1, 0, &[2; 4096]);
        longest = longest.max(cluster.now.since(sent_at));
    }
    for (_, request, _) in &cluster.metad.log {
        match request {
            MetaRequest::Created { failed, .. } => assert!(failed.is_empty(), "{request:?}"),
            MetaRequest::Propose { .. } => panic!("a replica was dropped: {request:?}"),
            _ => {}
        }
    }
    println!("{volumes} x {chunks} chunks: {:?}, longest write {longest:?}", cluster.now.since(began));
    longest.0 / latency.0
}

#[test]
fn a_write_does_not_wait_for_the_records_of_new_volumes() {
    for (volumes, chunks) in [(1, 6144), (6, 1100), (48, 128)] {
        assert!(longest_write(volumes, chunks, Span::millis(2)) <= 4);
    }
}

#[test]
fn a_drive_that_takes_long_for_a_window_has_not_failed() {
    assert!(longest_write(8, 1024, Span::millis(300)) <= 4);
}
