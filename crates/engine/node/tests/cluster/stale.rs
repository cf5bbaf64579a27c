//! Serving a volume from a stale replica after its in-sync replicas are lost.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

#[test]
fn accepted_replica_is_served_and_copied_and_the_lost_ones_are_erased() {
    let (mut cluster, branch) = with_nodes_and_volume(5, 1);
    cluster.open(4, 1, "v");
    cluster.write(4, 1, 0, &[1; 8192]);
    take_snapshot(&mut cluster, branch, "before");
    cluster.write(4, 1, 8192, &[2; 4096]);
    cluster.kill(3);
    cluster.write(4, 1, 0, &[3; 4096]);
    take_snapshot(&mut cluster, branch, "after");
    for (export, name, value) in [(8, "v@before", 1), (9, "v@after", 3)] {
        cluster.open(4, export, name);
        assert_eq!(cluster.read(4, export, 0, 4096), [value; 4096]);
    }
    cluster.kill(1);
    cluster.kill(2);
    cluster.start(3);
    let volume = cluster.metad.volume(branch);
    cluster.wait_for(Span::secs(10), |cluster| cluster.metad.state.stale_plan(volume).is_ok());
    let blocked = cluster.submit(4, 1, GuestOp::Read { offset: 0, len: 4096 });
    cluster.run(Span::secs(5));
    assert!(cluster.result(1, blocked).is_none(), "a stale replica never serves by itself");

    let fingerprint = cluster.metad.state.stale_plan(volume).unwrap().fingerprint;
    let accept = cluster.metad.state.stale_command(volume, fingerprint, "test".into()).unwrap();
    cluster.metad.apply(accept);
    assert!(
        matches!(cluster.wait(1, blocked, Span::secs(5)), Err(GuestError::Io)),
        "the old guest is fenced"
    );
    cluster.open(5, 2, "v");
    let accepted = [[1; 4096], [1; 4096], [2; 4096]].concat();
    assert_eq!(cluster.read(5, 2, 0, 12288), accepted);
    cluster.write(5, 2, 4096, &[4; 4096]);
    cluster.wait_for(Span::secs(20), |cluster| cluster.metad.state.is_healthy(branch));
    assert_replicas_equal(&cluster, branch, &[3, 4, 5]);

    assert_eq!(cluster.read(4, 8, 0, 4096), [1; 4096], "the reader of a complete snapshot continues");
    let outdated = cluster.execute(4, 9, GuestOp::Read { offset: 0, len: 4096 }, Span::secs(8));
    assert!(matches!(outdated, Err(GuestError::Io)), "the reader of an incomplete snapshot is fenced");

    cluster.start(1);
    cluster.wait_for(Span::secs(10), |cluster| cluster.metad.state.garbage_count(drive_of(1)) == 0);
    assert!(cluster.store(1).branch(branch).is_none());
    cluster.open(1, 3, "v@before");
    assert_eq!(cluster.read(1, 3, 0, 12288), [[1; 4096], [1; 4096], [0; 4096]].concat());
    cluster.open(1, 4, "v@after.incomplete");
    assert_eq!(cluster.read(1, 4, 0, 12288), accepted);
}
