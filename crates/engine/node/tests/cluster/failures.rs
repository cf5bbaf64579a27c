//! Crashes, power loss, hung nodes and network faults: no acknowledged write may be lost.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

#[test]
fn returning_replica_resyncs_only_the_changed_extents() {
    let (mut cluster, branch) = with_guest(3, 2);
    let mut load = Load::start(&mut cluster, 1, 1, 4000, Span::millis(1500));
    load.drain(&mut cluster);
    cluster.kill(3);
    // The 320 blocks written while the replica is down lie in 20 extents.
    let mut load = Load::start(&mut cluster, 1, 1, 320, Span::secs(2));
    assert!(load.longest_pause < Span::secs(1), "longest pause {} ms", load.longest_pause.as_millis());
    let stale = cluster.metad.chunks(branch).iter().all(|c| c.in_sync_count() == 2);
    assert!(stale, "the dead replica is marked stale");
    cluster.start(3);
    load.run(&mut cluster, Span::secs(2));
    load.drain(&mut cluster);
    wait_healthy(&mut cluster, branch);
    cluster.run(Span::secs(2));
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
    load.check(&mut cluster, 1, 1);
    let moved = |notice: &Notice| match notice {
        Notice::Volume { notice: replication::Notice::Promoted { bytes_moved, .. }, .. } => *bytes_moved,
        _ => 0,
    };
    let moved: u64 = cluster.seen.notices.iter().map(|(.., notice)| moved(notice)).sum();
    assert!((1..=20 << 16).contains(&moved), "{moved} bytes were moved");
    assert!(load.writes > 500, "{} writes", load.writes);
}

#[test]
fn another_node_opens_within_six_seconds_of_the_holders_crash() {
    let (mut cluster, branch) = with_guest(3, 2);
    let mut load = Load::start(&mut cluster, 1, 1, 2000, Span::millis(1200));
    cluster.kill(1);
    let killed = cluster.now;
    cluster.open(2, 2, "v");
    cluster.read(2, 2, 0, 4096);
    assert!(cluster.now.since(killed) < Span::secs(6), "{} ms", cluster.now.since(killed).as_millis());
    load.check(&mut cluster, 2, 2);
    cluster.start(1);
    wait_healthy(&mut cluster, branch);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn restarted_holder_reattaches_without_waiting() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(1200));
    cluster.kill(1);
    cluster.run(Span::millis(50));
    cluster.start(1);
    let started = cluster.now;
    cluster.open(1, 2, "v");
    assert!(cluster.now.since(started) < Span::secs(1), "{} ms", cluster.now.since(started).as_millis());
    load.check(&mut cluster, 1, 2);
    wait_healthy(&mut cluster, branch);
}

#[test]
fn simultaneous_crash_of_all_nodes_loses_no_acknowledged_write() {
    let (mut cluster, branch) = with_volume(2);
    let mut export = 0;
    for round in 0..3u32 {
        export += 1;
        cluster.open(1, export, "v");
        let mut load = Load::start(&mut cluster, 1, export, 300, Span::millis(700 + u64::from(round) * 130));
        (1..=3).for_each(|node| cluster.kill(node));
        (1..=3).for_each(|node| cluster.start(node));
        export += 1;
        cluster.open(2, export, "v");
        load.check(&mut cluster, 2, export);
        wait_healthy(&mut cluster, branch);
        assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
        cluster.close(2, export);
        cluster.wait_for(Span::secs(8), |cluster| cluster.node(2).session(branch).is_none());
    }
}

#[test]
fn power_loss_on_all_nodes_loses_no_flushed_write() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 200, Span::millis(800));
    load.drain(&mut cluster);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    (1..=3).for_each(|node| cluster.power_off(node));
    cluster.run(Span::millis(100));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.open(2, 2, "v");
    load.check(&mut cluster, 2, 2);
    wait_healthy(&mut cluster, branch);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn connection_resets_cause_only_a_short_pause() {
    let (mut cluster, branch) = with_guest(3, 2);
    let mut load = Load::new(&cluster, 1, 1, 1000);
    for i in 0..12u32 {
        load.run(&mut cluster, Span::millis(97));
        cluster.reset_connections_of(2 + i % 2);
    }
    load.run(&mut cluster, Span::millis(500));
    load.drain(&mut cluster);
    assert!(load.longest_pause < Span::millis(300), "{} ms", load.longest_pause.as_millis());
    assert!(cluster.metad.is_healthy(branch), "a quick reconnect marks no replica stale");
    load.check(&mut cluster, 1, 1);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn hung_replica_is_marked_stale_and_resyncs_when_it_resumes() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(500));
    cluster.host(2).paused = true;
    load.run(&mut cluster, Span::secs(6));
    assert!(load.longest_pause < Span::millis(3500), "{} ms", load.longest_pause.as_millis());
    assert!(!cluster.metad.is_healthy(branch));
    cluster.host(2).paused = false;
    load.run(&mut cluster, Span::secs(1));
    load.drain(&mut cluster);
    wait_healthy(&mut cluster, branch);
    cluster.run(Span::secs(2));
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
    load.check(&mut cluster, 1, 1);
}

/// A discard leaves no trace on the resync source. The returning replica must therefore receive the discard
/// itself. Otherwise a later session could not tell whether it or the partitioned replica is correct.
#[test]
fn pending_discard_reaches_a_resyncing_replica() {
    for late in [false, true] {
        let (mut cluster, branch) = with_guest(4, 1);
        cluster.kill(3);
        for block in 0..32 {
            cluster.write(1, 1, block * 4096, &[1; 4096]);
        }
        let in_sync = |cluster: &Cluster| cluster.metad.chunks(branch)[0].in_sync_count();
        assert_eq!(in_sync(&cluster), 2);
        cluster.partitions.extend([(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))]);
        let discard = GuestOp::Discard { offset: 0, len: 20 * 4096, fua: false };
        if !late {
            cluster.submit(1, 1, discard.clone());
        }
        cluster.start(3);
        if late {
            let begun = |notice: &Notice| {
                matches!(notice, Notice::Volume { notice: replication::Notice::ResyncStarted { .. }, .. })
            };
            cluster.wait_for(Span::secs(5), |cluster| cluster.count_notices(begun) > 0);
            cluster.submit(1, 1, discard);
        }
        cluster.wait_for(Span::secs(10), |cluster| in_sync(cluster) == 3);
        // Crash the holder before it marks the partitioned replica stale.
        cluster.kill(1);
        cluster.end_partitions();
        cluster.take_over(4, 2, "v");
        assert_eq!(cluster.read(4, 2, 0, 20 * 4096), [0; 20 * 4096]);
        cluster.run(Span::secs(1));
        assert_replicas_equal(&cluster, branch, &[2, 3]);
    }
}

#[test]
fn invalid_input_closes_only_its_own_connection() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::new(&cluster, 1, 1, 200);
    let hello = |cluster_id: u128, to: u32| {
        let me = proto::handshake::Identity {
            cluster: proto::ClusterId(cluster_id),
            node: NodeId(9),
            process: proto::ProcessNumber(1),
            shard: proto::ShardId::ONLY,
        };
        let mut bytes = vec![];
        proto::frame::encode_hello(&mut bytes, &me.initiate(NodeId(to), proto::ConnectionNumber(1)));
        bytes
    };
    let mut ping = vec![];
    let frame = proto::message::RequestFrame {
        token: 1,
        scope: proto::message::Scope::default(),
        request: proto::message::Request::Ping,
    };
    proto::frame::encode_request(&mut ping, &frame);
    let mut hello_then_garbage = hello(CLUSTER.0, 2);
    hello_then_garbage.extend_from_slice(&[7; 300]);
    let inputs = [vec![0; 128], pattern(3, 5000), hello(1, 2), hello(CLUSTER.0, 3), ping, hello_then_garbage];
    for (i, bytes) in inputs.into_iter().enumerate() {
        load.run(&mut cluster, Span::millis(30));
        let link = node::LinkId(1 << 63 | 1 << 40 | i as u64);
        cluster.inject(2, Event::Accepted { link, peer: NodeId(9) });
        cluster.inject_bytes(2, link, bytes);
        cluster.run(Span::millis(1));
        assert!(
            cluster.seen.closed_links.contains(&(NodeId(2), link)),
            "input {i} must close the connection"
        );
    }
    load.run(&mut cluster, Span::millis(100));
    load.drain(&mut cluster);
    assert!(load.longest_pause < Span::millis(50) && cluster.metad.is_healthy(branch));
    let refused = |reason| move |notice: &Notice| matches!(notice, Notice::HandshakeRefused { refusal, .. } if *refusal == reason);
    assert_eq!(cluster.count_notices(refused(proto::Refusal::WrongCluster)), 1);
    assert_eq!(cluster.count_notices(refused(proto::Refusal::WrongNode)), 1);
    assert_eq!(cluster.count_notices(|notice| matches!(notice, Notice::BadFrame { .. })), 4);
}

#[test]
fn paused_holder_does_not_resume_after_another_guest_has_written() {
    let (mut cluster, branch) = with_written_block();
    cluster.host(1).paused = true;
    let pending = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.take_over(2, 2, "v");
    cluster.write(2, 2, 0, &[3; 4096]);
    cluster.close(2, 2);
    cluster.wait_for(Span::secs(12), |cluster| cluster.metad.holder(branch).is_none());
    cluster.host(1).paused = false;
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_broken(1));
    assert!(matches!(cluster.wait(1, pending, Span::secs(1)), Err(GuestError::Io)));
    // Later requests fail too.
    for op in [GuestOp::Flush, GuestOp::Read { offset: 0, len: 4096 }] {
        assert!(matches!(cluster.execute(1, 1, op, Span::secs(1)), Err(GuestError::Io)));
    }
    assert!(!cluster.seen.closed.contains(&ExportId(1)), "a broken export stays connected");
    // A new export on the same node works, and sees the other guest's write.
    cluster.open(1, 3, "v");
    assert_eq!(cluster.read(1, 3, 0, 4096), [3; 4096]);
}

/// Injects `steps` random faults, one at a time, while a guest writes. The guest moves if its node dies.
/// Finally checks that the replicas agree and that no write is missing.
fn run_random_faults(seed: u64, steps: u32) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    // Node 4 holds no replica, but can run the session.
    let (mut cluster, branch) = with_nodes_and_volume(4, 2);
    let mut holder = 1;
    let mut export = 1;
    cluster.open(holder, export, "v");
    let mut load = Load::new(&cluster, holder, export, 6000);
    for _ in 0..steps {
        load.run(&mut cluster, Span::millis(rng.random_range(50..450)));
        let node = rng.random_range(1..=4);
        let fault = rng.random_range(0..7);
        let pause = Span::millis(rng.random_range(20..2520));
        match fault {
            0 | 1 => {
                if fault == 1 {
                    cluster.power_off(node)
                } else {
                    cluster.kill(node)
                };
                if node == holder {
                    holder = 1 + node % 4;
                    export += 1;
                    cluster.take_over(holder, export, "v");
                    load.move_to(holder, export);
                }
                load.run(&mut cluster, pause);
                cluster.start(node);
            }
            2 => cluster.reset_connections_of(node),
            3 if node != holder => {
                cluster.host(node).paused = true;
                load.run(&mut cluster, pause);
                cluster.host(node).paused = false;
            }
            4 => {
                cluster.metad.set_leader(false);
                load.run(&mut cluster, pause);
                cluster.metad.set_leader(true);
            }
            5 => {
                let other = NodeId(1 + (node + rng.random_range(0..3)) % 4);
                cluster.partitions.insert((NodeId(node), other));
                load.run(&mut cluster, pause);
                cluster.end_partitions();
            }
            _ => {
                holder = 1 + holder % 4;
                export += 1;
                cluster.take_over(holder, export, "v");
                load.move_to(holder, export);
            }
        }
        wait_healthy(&mut cluster, branch);
    }
    load.drain(&mut cluster);
    cluster.run(Span::secs(2));
    wait_healthy(&mut cluster, branch);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
    load.check(&mut cluster, holder, export);
}

#[test]
fn random_sequence_of_faults_loses_no_write() {
    // To try other seeds, build the test with `SEEDS=3..100` in the environment.
    let seeds = std::option_env!("SEEDS").map_or(0..3, |range| {
        let (start, end) = range.split_once("..").unwrap();
        start.parse().unwrap()..end.parse().unwrap()
    });
    for seed in seeds {
        println!("seed {seed}");
        run_random_faults(seed, 6);
    }
}
