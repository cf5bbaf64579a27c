//! The life of a session: opening, sharing, takeover, closing and shutdown.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

#[test]
fn volume_is_created_written_and_read() {
    let (mut cluster, _) = with_guest(3, 2);
    let first = pattern(1, 4096);
    let second = pattern(2, 200_000);
    cluster.write(1, 1, 8192, &first);
    cluster.write(1, 1, (16 << 20) - 65_536, &second);
    assert_eq!(cluster.read(1, 1, 8192, 4096), first);
    assert_eq!(cluster.read(1, 1, (16 << 20) - 65_536, 200_000 / 512 * 512), second[..200_000 / 512 * 512]);
    assert_eq!(cluster.read(1, 1, 0, 8192), vec![0; 8192]);
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(2)).unwrap();
}

#[test]
fn open_elsewhere_is_refused_promptly_but_waits_for_a_session_that_is_closing() {
    let (mut cluster, _) = with_guest(4, 1);
    cluster.run(Span::secs(1));
    cluster.request_open(4, 2, "v");
    cluster.wait_for(Span::secs(1), |cluster| cluster.is_refused(2));
    // The guest is killed while a write is stuck, so its session needs seconds to close.
    cluster.host(3).paused = true;
    cluster.submit_write(1, 1, 0, &[1; 4096]);
    cluster.run(Span::millis(20));
    cluster.close(1, 1);
    cluster.request_open(4, 3, "v");
    assert!(!cluster.run_until(Span::millis(1500), |cluster| cluster.is_open(3) || cluster.is_refused(3)));
    cluster.host(3).paused = false;
    cluster.wait_for(Span::secs(4), |cluster| cluster.is_open(3));
}

#[test]
fn attached_volume_is_refused_elsewhere_unless_forced() {
    let (mut cluster, _) = with_guest(3, 1);
    // A node that has just started delays every takeover.
    cluster.run(Span::secs(3));
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(600));
    cluster.request_open(2, 2, "v");
    cluster.wait_for(Span::secs(5), |cluster| cluster.is_refused(2));
    assert!(
        matches!(&cluster.seen.refused[&ExportId(2)], ExportError::AttachedElsewhere { holder, .. } if holder == "n1")
    );
    load.collect(&cluster);
    load.run(&mut cluster, Span::millis(300));
    let before = cluster.now;
    cluster.take_over(2, 3, "v");
    assert!(cluster.now.since(before) < Span::millis(500), "a live holder yields at once");
    // The previous holder's export breaks.
    cluster.wait_for(Span::secs(1), |cluster| cluster.is_broken(1));
    load.check(&mut cluster, 2, 3);
}

#[test]
fn shutdown_closes_sessions_and_drives_cleanly() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(3, 65_536));
    let before = cluster.metad.clean_detaches();
    cluster.inject(1, Event::Shutdown);
    cluster.wait_for(Span::secs(10), |cluster| cluster.seen.stopped.contains(&NodeId(1)));
    assert_eq!(cluster.metad.clean_detaches(), before + 1);
    cluster.kill(1);
    cluster.start(1);
    cluster.open(2, 2, "v");
    assert_eq!(cluster.read(2, 2, 0, 65_536), pattern(3, 65_536));
    wait_healthy(&mut cluster, branch);
}

#[test]
fn exports_share_a_session_that_closes_soon_after_the_last_one() {
    let (mut cluster, branch) = with_guest(3, 1);
    let epoch = cluster.metad.epoch(branch);
    cluster.open(1, 2, "v");
    assert_eq!(cluster.metad.epoch(branch), epoch, "the second export shares the session");
    cluster.write(1, 1, 0, &[5; 4096]);
    assert_eq!(cluster.read(1, 2, 0, 4096), [5; 4096]);
    cluster.close(1, 1);
    cluster.run(Span::secs(3));
    assert!(cluster.node(1).session(branch).is_some());
    cluster.close(1, 2);
    cluster.run(Span(IDLE_CLOSE_DELAY.0 - 10_000));
    assert!(cluster.node(1).session(branch).is_some());
    cluster.wait_for(Span::millis(50), |cluster| cluster.node(1).session(branch).is_none());
    cluster.run(Span::millis(10));
    assert_eq!(cluster.node(2).leases_granted(cluster.now), [], "leases are returned");
    // The next session opens immediately, even on another node.
    cluster.open(2, 3, "v");
    assert_eq!(cluster.read(2, 3, 0, 4096), [5; 4096]);
}

#[test]
fn volume_opens_on_another_node_right_after_a_disconnect() {
    let (mut cluster, _) = with_guest(3, 1);
    cluster.write(1, 1, 4096, &[6; 4096]);
    cluster.close(1, 1);
    cluster.run(Span::millis(1));
    cluster.open(2, 2, "v");
    assert_eq!(cluster.read(2, 2, 4096, 4096), [6; 4096]);
}

#[test]
fn io_continues_without_metad_but_new_exports_are_refused() {
    let (mut cluster, _) = with_guest(3, 1);
    let mut load = Load::start(&mut cluster, 1, 1, 500, Span::millis(300));
    cluster.metad.set_leader(false);
    load.run(&mut cluster, Span::secs(4));
    assert!(load.longest_pause < Span::millis(100), "{} ms", load.longest_pause.as_millis());
    cluster.request_open(2, 2, "v");
    let refused = cluster.run_until(Span::secs(7), |cluster| cluster.is_refused(2));
    assert!(
        refused && cluster.seen.refused[&ExportId(2)] == ExportError::MetadUnavailable,
        "{:?}",
        cluster.seen.refused
    );
    cluster.metad.set_leader(true);
    load.drain(&mut cluster);
    load.check(&mut cluster, 1, 1);
}

#[test]
fn fenced_session_reattaches_if_no_other_guest_has_attached() {
    let (mut cluster, branch) = with_guest(3, 1);
    let mut load = Load::new(&cluster, 1, 1, 500);
    for _ in 0..3 {
        load.run(&mut cluster, Span::millis(300));
        cluster.metad.release_session(branch);
    }
    load.run(&mut cluster, Span::millis(300));
    load.drain(&mut cluster);
    assert!(load.longest_pause < Span::millis(500), "{} ms", load.longest_pause.as_millis());
    assert_eq!(cluster.count_notices(|notice| matches!(notice, Notice::SessionClosed { .. })), 4);
    load.check(&mut cluster, 1, 1);
}

#[test]
fn takeover_waits_for_the_lease_of_an_unresponsive_holder() {
    let (mut cluster, branch) = with_written_block();
    cluster.run(Span::millis(1500));
    let granted = cluster.node(2).leases_granted(cluster.now);
    assert!(granted.iter().any(|l| l.node == NodeId(1) && l.branch == branch), "{granted:?}");
    let last = granted.iter().map(|l| l.granted_at).max().unwrap();
    cluster.host(1).paused = true;
    cluster.metad.migrate("v", 2, true);
    cluster.request_open(2, 2, "v");
    cluster.wait_for(Span::secs(6), |cluster| cluster.is_open(2));
    let waited = cluster.now.since(last);
    assert!(
        waited >= proto::limits::LEASE_EXPIRY_WAIT,
        "opened {} ms after the last grant",
        waited.as_millis()
    );
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
    // When the old holder resumes, its export breaks.
    cluster.host(1).paused = false;
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_broken(1));
}

#[test]
fn idle_cluster_rarely_wakes() {
    let (mut cluster, _) = with_written_block();
    cluster.run(Span::secs(20));
    let before = cluster.seen.iterations;
    cluster.run(Span::secs(10));
    let each = (cluster.seen.iterations - before) / 30;
    // Only heartbeats, pings and lease renewals remain, together with their responses.
    assert!(each < 40, "{each} iterations per node and second");
}

#[test]
fn export_opened_during_a_close_waits_for_the_next_session() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &[4; 4096]);
    cluster.close(1, 1);
    let closing = |cluster: &Cluster| {
        let state = cluster.node(1).session(branch).map(|s| s.status().state);
        state == Some(proto::control::SessionState::Closing)
    };
    cluster.wait_for(Span::secs(3), closing);
    cluster.open(1, 2, "v");
    assert_eq!(cluster.metad.epoch(branch), Epoch(3), "one epoch each for creation and the two guests");
    assert_eq!(cluster.read(1, 2, 0, 4096), [4; 4096]);
}

#[test]
fn pending_attachment_is_listed_with_its_reason() {
    let (mut cluster, _) = with_guest(3, 1);
    cluster.request_open(2, 2, "v");
    cluster.run(Span::millis(250));
    let waiting = cluster.node(2).pending_attachments();
    let [attachment] = &waiting[..] else { panic!("{waiting:?}") };
    assert_eq!((&*attachment.volume, attachment.exports, attachment.queued_requests), ("v", 1, 0));
    assert!(attachment.reason.contains("the volume is attached on host n1"), "{}", attachment.reason);
    assert!(cluster.now.since(attachment.since) >= Span::millis(200));
    assert!(cluster.node(1).pending_attachments().is_empty());
}
