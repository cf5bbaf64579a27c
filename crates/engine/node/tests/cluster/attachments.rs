//! Attaching: late responses from metad, renamed and deleted volumes, and writes of disconnected clients.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use cluster::core::placement::new_chunks::Plan;

/// Longer than the node's resend interval, and shorter than the I/O layer's timeout.
const SLOW_RESPONSE: Span = Span::millis(2500);

/// Waits until node 1 has ended its session, which metad has superseded.
#[track_caller]
fn wait_fenced(cluster: &mut Cluster, branch: BranchId) {
    cluster.wait_for(Span::secs(1), |cluster| cluster.node(1).session(branch).is_none());
}

/// Asks a node for the inventory of its drive, as a restored metad does.
fn request_inventory(cluster: &mut Cluster, node: u32) {
    let update = WatchUpdate::ReportInventory { drives: vec![drive_of(node)], min_epoch: Epoch(1 << 26) };
    cluster.inject(node, Event::Watch(update));
}

#[test]
fn late_attach_response_does_not_release_the_session() {
    let (mut cluster, branch) = with_volume(1);
    cluster.metad_delay = SLOW_RESPONSE;
    cluster.open(1, 1, "v");
    cluster.metad_delay = Span::millis(2);
    cluster.run(Span::secs(6));
    let metadata = cluster.metad.branch(branch);
    assert_eq!(metadata.epoch, Epoch(2), "one epoch for creation and one for the guest");
    assert!(metadata.session.is_some(), "metad still records the running session; {}", cluster.diagnostics());
    assert!(cluster.node(1).session(branch).is_some_and(|s| s.epoch() == metadata.epoch && s.is_serving()));
    cluster.write(1, 1, 0, &[1; 4096]);
}

#[test]
fn initial_session_of_a_branch_is_started_only_once() {
    let mut cluster = Cluster::new(3);
    cluster.run(Span::secs(2));
    let branch = cluster.metad.create("v", 32 << 20, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    assert!(cluster.metad.is_healthy(branch) && cluster.metad.holder(branch).is_none());
    assert_eq!(cluster.metad.epoch(branch), Epoch(1), "the node requested no other session");
    let update =
        cluster.seen.updates.iter().find(|update| matches!(update, WatchUpdate::SessionCreated(_))).unwrap();
    cluster.inject(1, Event::Watch(update.clone()));
    let restarted = cluster.run_until(Span::secs(1), |cluster| cluster.node(1).session(branch).is_some());
    assert!(!restarted, "a duplicate from another leader is ignored");
}

#[test]
fn epoch_granted_after_the_export_closed_is_released() {
    let (mut cluster, branch) = with_volume(1);
    cluster.metad_delay = SLOW_RESPONSE;
    cluster.request_open(1, 1, "v");
    cluster.run(Span::secs(2));
    cluster.close(1, 1);
    cluster.metad_delay = Span::millis(2);
    cluster.run(Span::secs(8));
    assert!(cluster.metad.holder(branch).is_none(), "{}", cluster.diagnostics());
    assert!(!cluster.is_open(1));
}

#[test]
fn drive_is_confirmed_by_a_late_response() {
    let mut cluster = Cluster::new(1);
    cluster.metad_delay = SLOW_RESPONSE;
    cluster.run(Span::secs(4));
    assert!(cluster.node(1).drives()[0].serving, "{}", cluster.diagnostics());
}

#[test]
fn node_without_mounted_drives_neither_grants_nor_refuses_leases() {
    let (mut cluster, branch) = with_written_block();
    cluster.run(Span::secs(2));
    assert!(cluster.node(1).lease_until(drive_of(3), branch) > cluster.now);
    cluster.kill(3);
    cluster.drive_delay = Span::secs(5);
    cluster.start(3);
    let linked =
        |cluster: &Cluster| cluster.node(1).links().iter().any(|l| l.node.0 == 3 && l.process.0 == 2);
    cluster.wait_for(Span::secs(2), linked);
    let has_lease = |cluster: &Cluster| cluster.node(1).lease_until(drive_of(3), branch) > cluster.now;
    let granted = |cluster: &Cluster| !cluster.node(3).leases_granted(cluster.now).is_empty();
    assert!(
        !cluster.run_until(Span::secs(2), |cluster| has_lease(cluster) || granted(cluster)),
        "a lease was granted; {}",
        cluster.diagnostics()
    );
    assert_eq!(cluster.metad.epoch(branch), Epoch(2), "the session continues");
    cluster.run(Span::secs(3));
    wait_healthy(&mut cluster, branch);
    cluster.wait_for(Span::secs(3), has_lease);
    assert_eq!(cluster.read(1, 1, 0, 4096), [1; 4096]);
}

#[test]
fn open_export_follows_a_renamed_volume() {
    let (mut cluster, branch) = with_written_block();
    cluster.metad.release_session(branch);
    cluster.metad.rename(branch, "v", "renamed");
    wait_fenced(&mut cluster, branch);
    cluster.write(1, 1, 4096, &[2; 4096]);
    assert_eq!(cluster.read(1, 1, 0, 4096), [1; 4096]);
    assert_eq!(cluster.node(1).session(branch).map(|s| s.epoch()), Some(Epoch(4)));
    cluster.request_open(1, 2, "v");
    // No volume has the old name.
    cluster.wait_for(Span::secs(7), |cluster| cluster.is_refused(2));
    cluster.open(1, 3, "renamed");
    assert_eq!(cluster.metad.epoch(branch), Epoch(4), "they share the session");
}

#[test]
fn opening_the_new_name_only_pauses_the_existing_export() {
    let (mut cluster, branch) = with_written_block();
    cluster.metad.release_session(branch);
    cluster.metad.rename(branch, "v", "renamed");
    cluster.host(3).paused = true;
    let write = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.run(Span::millis(20));
    assert!(cluster.result(1, write).is_none(), "the write waits for node 3");
    cluster.request_open(1, 2, "renamed");
    cluster.run(Span::millis(500));
    cluster.host(3).paused = false;
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_open(2));
    assert!(cluster.metad.epoch(branch) > Epoch(3), "a new session has started");
    assert!(cluster.wait(1, write, Span::secs(5)).is_ok());
    assert_eq!([cluster.read(1, 1, 0, 4096), cluster.read(1, 2, 0, 4096)], [[2; 4096], [2; 4096]]);
}

#[test]
fn open_export_never_gets_a_new_volume_of_the_same_name() {
    let (mut cluster, branch) = with_written_block();
    cluster.metad.delete(branch);
    let other = cluster.metad.create("v", 16 << 20, &[1, 2, 3]);
    wait_fenced(&mut cluster, branch);
    let queued = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_broken(1));
    assert!(matches!(cluster.result(1, queued), Some(Err(GuestError::Io))));
    assert!(matches!(cluster.execute(1, 1, GuestOp::Flush, Span::secs(1)), Err(GuestError::Io)));
    // A new export gets the new volume.
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_ready(other));
    cluster.open(1, 2, "v");
    assert_eq!(cluster.seen.opened[&ExportId(2)].branch, other);
    assert_eq!(cluster.read(1, 2, 0, 4096), [0; 4096]);
    cluster.close(1, 1);
    cluster.run(Span::millis(10));
    assert!(
        matches!(cluster.execute(1, 1, GuestOp::Flush, Span::secs(1)), Err(GuestError::SessionClosed)),
        "the export was closed"
    );
}

#[test]
fn open_export_learns_that_its_volume_grew_between_sessions() {
    let mut cluster = Cluster::new(3);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", 24 << 20, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    cluster.open(1, 1, "v");
    cluster.write(1, 1, 0, &[1; 4096]);
    assert_eq!(cluster.seen.opened[&ExportId(1)].geometry.size, 24 << 20);
    cluster.metad.release_session(branch);
    let volume = cluster.metad.volume(branch);
    cluster.metad.apply(stored::VolumeResize { volume, from: 24 << 20, to: 32 << 20, plan: Plan::default() });
    wait_fenced(&mut cluster, branch);
    cluster.wait_for(Span::secs(5), |cluster| cluster.seen.opened[&ExportId(1)].geometry.size == 32 << 20);
    cluster.write(1, 1, 30 << 20, &[2; 4096]);
}

#[test]
fn epoch_that_ends_before_its_response_arrives_does_not_break_the_export() {
    let (mut cluster, branch) = with_written_block();
    cluster.metad.attach_responses_to_lose = 1;
    cluster.metad.release_session(branch);
    // The node attaches again, and the response is lost.
    cluster.wait_for(Span::secs(3), |cluster| cluster.metad.attach_responses_to_lose == 0);
    cluster.metad.release_session(branch);
    cluster.write(1, 1, 4096, &[2; 4096]);
    assert_eq!(cluster.read(1, 1, 0, 4096), [1; 4096]);
    assert!(!cluster.is_broken(1) && !cluster.seen.closed.contains(&ExportId(1)));
}

#[test]
fn new_export_waits_for_the_writes_of_a_disconnected_client() {
    let (mut cluster, _) = with_written_block();
    cluster.host(3).paused = true;
    let write = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.run(Span::millis(20));
    cluster.close(1, 1);
    cluster.request_open(1, 2, "v");
    let opened = |cluster: &Cluster| cluster.is_open(2);
    assert!(!cluster.run_until(Span::millis(500), opened), "the abandoned write may still reach node 3");
    cluster.wait_for(Span::secs(5), opened);
    assert!(matches!(cluster.result(1, write), Some(Ok(_))), "{:?}", cluster.result(1, write));
    assert_eq!(cluster.read(1, 2, 0, 4096), [2; 4096]);
}

#[test]
fn blocked_writes_of_a_disconnected_client_are_resolved_by_a_new_session() {
    let (mut cluster, branch) = with_written_block();
    let epoch = cluster.metad.epoch(branch);
    cluster.kill(2);
    cluster.kill(3);
    let write = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.run(Span::secs(3));
    cluster.close(1, 1);
    cluster.request_open(1, 2, "v");
    cluster.wait_for(Span::secs(7), |cluster| cluster.is_refused(2));
    let message = cluster.seen.refused[&ExportId(2)].to_string();
    assert!(message.contains("1 write of a disconnected client is still in flight"), "{message}");
    assert!(cluster.result(1, write).is_none());
    cluster.request_open(1, 3, "v");
    cluster.run(Span::secs(5));
    assert!(
        matches!(cluster.result(1, write), Some(Err(GuestError::SessionClosed))),
        "the write's session was abandoned"
    );
    cluster.start(2);
    cluster.start(3);
    cluster.wait_for(Span::secs(8), |cluster| cluster.is_open(3));
    assert!(cluster.metad.epoch(branch) > epoch);
    let read = cluster.read(1, 3, 0, 4096);
    assert!(read == [1; 4096] || read == [2; 4096]);
    cluster.run(Span::secs(5));
    assert_eq!(cluster.read(1, 3, 0, 4096), read, "the outcome of the write is final");
}

#[test]
fn update_that_overtakes_the_attach_response_is_not_lost() {
    let (mut cluster, branch) = with_volume(1);
    cluster.metad_delay = Span::millis(500);
    cluster.request_open(1, 1, "v");
    cluster.wait_for(Span::secs(8), |cluster| cluster.metad.holder(branch).is_some());
    cluster.metad.mark_stale(branch, 3);
    cluster.run(Span::millis(100));
    assert!(!cluster.is_open(1), "the attach response is still delayed");
    cluster.metad_delay = Span::millis(1);
    cluster.wait_for(Span::secs(20), |cluster| cluster.metad.is_healthy(branch));
}

#[test]
fn decisions_of_a_lost_metad_are_refused_after_the_inventory_report() {
    // The running guest continues, but no new session can fence the drives.
    let (mut cluster, branch) = with_guest(3, 1);
    (2..=3).for_each(|node| request_inventory(&mut cluster, node));
    cluster.write(1, 1, 0, &[1; 4096]);
    cluster.metad.migrate("v", 2, true);
    cluster.request_open(2, 2, "v");
    cluster.wait_for(Span::secs(1), |cluster| cluster.metad.epoch(branch) == Epoch(3));
    cluster.metad.set_leader(false);
    cluster.run(Span::secs(3));
    assert!(!cluster.is_open(2), "{}", cluster.diagnostics());
    for node in 2..=3 {
        let stored = cluster.node(node).stores().find_map(|(_, store)| store.branch(branch));
        assert_eq!(stored.map(|b| b.epoch), Some(Epoch(2)));
    }
    // A smaller in-sync set does not take effect either.
    let (mut cluster, branch) = with_guest(3, 1);
    (2..=3).for_each(|node| request_inventory(&mut cluster, node));
    cluster.metad.mark_stale(branch, 3);
    cluster.run(Span::millis(20));
    cluster.metad.set_leader(false);
    let late = cluster.submit_write(1, 1, 0, &[2; 4096]);
    cluster.wait_for(Span::secs(2), |cluster| cluster.node(1).session(branch).is_none());
    assert!(cluster.result(1, late).is_none(), "the write waits for a session from the restored metad");
}

#[test]
fn watermarks_of_older_sessions_are_ignored_after_the_inventory_report() {
    let (mut cluster, branch) = with_guest(3, 1);
    let watermarks = |cluster: &Cluster, node: u32| {
        let stored = cluster.node(node).stores().find_map(|(_, store)| store.branch(branch));
        stored.expect("the node has a replica").watermarks
    };
    cluster.write(1, 1, 0, &[1; 4096]);
    request_inventory(&mut cluster, 3);
    let before = watermarks(&cluster, 3);
    for i in 0..5 {
        cluster.write(1, 1, 4096 * i, &[2; 4096]);
    }
    assert_eq!(watermarks(&cluster, 3), before);
    assert!(
        watermarks(&cluster, 2).committed > before.committed,
        "a drive that has not reported keeps tracking watermarks: {:?}",
        watermarks(&cluster, 2)
    );
}

#[test]
fn a_long_inventory_is_sent_in_parts_and_its_repetition_has_a_higher_number() {
    let chunks = u32::try_from(proto::inventory::REPLICAS_MAX).unwrap() + 1;
    let mut cluster = Cluster::with_drive_size(3, 2 << 30);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", u64::from(chunks) << 24, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    for expected_scan in [1, 2] {
        cluster.metad.log.clear();
        request_inventory(&mut cluster, 3);
        // A request during the scan must not start another one.
        request_inventory(&mut cluster, 3);
        cluster.wait_for(Span::secs(1), |cluster| {
            cluster
                .metad
                .log
                .iter()
                .any(|(_, request, _)| matches!(request, MetaRequest::Inventory { part: 1, .. }))
        });

        let mut headers = Vec::new();
        let mut listed = Vec::new();
        for (_, request, _) in &cluster.metad.log {
            if let MetaRequest::Inventory { scan, part, parts, branches, .. } = request {
                headers.push((*scan, *part, *parts));
                listed.extend(branches[0].replicas.iter().map(|replica| replica.chunk.0));
            }
        }
        assert_eq!(headers, [(expected_scan, 0, 2), (expected_scan, 1, 2)]);
        assert_eq!(listed, Vec::from_iter(0..chunks));
    }
}

#[test]
fn one_open_outlasts_a_takeover_that_needs_an_election() {
    let (mut cluster, _) = with_written_block();
    cluster.execute(1, 1, GuestOp::Flush, Span::secs(8)).unwrap();
    cluster.kill(1);
    cluster.metad.set_leader(false);
    cluster.request_open(2, 2, "v");
    cluster.run(Span::secs(4));
    cluster.metad.set_leader(true);
    cluster.run(Span::millis(2100));
    assert!(!cluster.is_open(2) && !cluster.is_refused(2), "{}", cluster.diagnostics());
    cluster.wait_for(Span::secs(10), |cluster| cluster.is_open(2));
    assert_eq!(cluster.read(2, 2, 0, 4096), [1; 4096]);
}
