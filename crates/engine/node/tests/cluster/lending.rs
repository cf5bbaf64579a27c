//! A session moves from the shard that owns its branch to a sibling and back.

use super::*;

const SPARE: u8 = 0;
const OWNER: u8 = 1;

/// Returns a cluster whose node 1 has a spare shard, and the volume open as export 1.
fn with_spare_shard() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_volume(1);
    assert_eq!(proto::ShardId::index_of(branch, 2), OWNER);
    cluster.inject(1, Event::Shutdown);
    cluster.wait_for(Span::secs(9), |cluster| cluster.seen.stopped.contains(&NodeId(1)));
    cluster.kill(1);
    cluster.host(1).has_spare_shard = true;
    cluster.start(1);
    // Wait out the period after startup in which fences wait for leases of earlier processes.
    cluster.run(Span::secs(4));
    cluster.open(1, 1, "v");
    cluster.write(1, 1, 0, &[1; 4096]);
    (cluster, branch)
}

fn arrivals(cluster: &Cluster, at: u8) -> usize {
    cluster.count_notices(|notice| matches!(notice, Notice::SessionMoved { shard, .. } if *shard == at))
}

fn with_lent_session() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_spare_shard();
    cluster.inject(1, Event::MoveSession { branch, to: SPARE });
    cluster.wait_for(Span::secs(1), |cluster| arrivals(cluster, SPARE) == 1);
    (cluster, branch)
}

#[test]
fn a_busy_session_moves_and_returns_without_metad() {
    let (mut cluster, branch) = with_spare_shard();
    let epoch = cluster.metad.epoch(branch);
    cluster.metad.set_leader(false);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(50));
    for to in [SPARE, OWNER, SPARE] {
        cluster.inject(1, Event::MoveSession { branch, to });
        load.run(&mut cluster, Span::millis(100));
        assert_eq!(cluster.node(1).borrower(branch).unwrap_or(OWNER), to);
    }
    load.drain(&mut cluster);
    assert!(load.longest_pause < Span::millis(50), "{:?}", load.longest_pause);
    cluster.metad.set_leader(true);
    // The leases from the time of the move expire meanwhile.
    cluster.run(Span::secs(10));
    load.check(&mut cluster, 1, 1);
    assert_eq!(cluster.metad.epoch(branch), epoch);
    assert!(cluster.metad.is_healthy(branch));
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn a_move_is_abandoned_if_the_flush_is_slow() {
    let (mut cluster, branch) = with_spare_shard();
    cluster.host(2).extra_drive_latency = Span::millis(300);
    cluster.inject(1, Event::MoveSession { branch, to: SPARE });
    cluster.write(1, 1, 0, &[2; 4096]);
    assert_eq!(arrivals(&cluster, SPARE), 0);
}

#[test]
fn a_lent_session_seals_drops_and_resyncs_but_does_not_move_while_degraded() {
    let (mut cluster, branch) = with_lent_session();
    take_snapshot(&mut cluster, branch, "s");
    cluster.kill(3);
    cluster.write(1, 1, 0, &[2; 4096]);
    cluster.inject(1, Event::MoveSession { branch, to: OWNER });
    cluster.run(Span::secs(1));
    cluster.start(3);
    wait_healthy(&mut cluster, branch);
    assert_eq!(cluster.node(1).borrower(branch), Some(SPARE));
    assert_eq!(cluster.read(1, 1, 0, 4096), [2; 4096]);
    assert_replicas_equal(&cluster, branch, &[1, 2, 3]);
}

#[test]
fn a_lent_session_is_handed_over_in_a_live_migration() {
    let (mut cluster, _) = with_lent_session();
    cluster.metad.migrate("v", 2, false);
    cluster.open(2, 2, "v");
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    cluster.write(2, 2, 0, &[2; 4096]);
    assert_eq!(cluster.read(1, 1, 0, 4096), [2; 4096]);
}

#[test]
fn a_borrower_that_has_missed_a_takeover_serves_no_stale_read() {
    let (mut cluster, _) = with_lent_session();
    cluster.mail_delay = Span::millis(400);
    let read = cluster.submit(1, 1, GuestOp::Read { offset: 0, len: 4096 });
    // The borrower completes the read, but the result is still on its way when the owner returns the leases.
    cluster.run(Span::millis(410));
    cluster.take_over(2, 2, "v");
    cluster.write(2, 2, 0, &[2; 4096]);
    assert!(cluster.wait(1, read, Span::secs(8)).is_err());
    assert!(cluster.is_broken(1));
}

#[test]
fn a_shutdown_closes_a_lent_session_cleanly() {
    let (mut cluster, _) = with_lent_session();
    let before = cluster.metad.clean_detaches();
    cluster.write(1, 1, 0, &[2; 4096]);
    cluster.inject(1, Event::Shutdown);
    cluster.wait_for(Span::secs(2), |cluster| cluster.seen.stopped.contains(&NodeId(1)));
    assert_eq!(cluster.metad.clean_detaches(), before + 1);
}
