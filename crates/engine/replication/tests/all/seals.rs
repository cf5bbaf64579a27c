//! Tests of seals: when writes are paused, what is flushed, which generation a write goes to, and how a new
//! session finishes a seal. See `docs/internals/consistency.md#snapshots`.
//!
//! The file also covers credits, and writes and session recovery on full drives.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::control::{MetaRequest, SessionKind};
use proto::message::{Request, View};
use proto::*;
use world::guest::{read_op, serving_world, write_op};
use world::history::Kind;
use world::*;

fn write(world: &mut World, host: usize, block: u64, value: u64) -> Ticket {
    world.submit(host, Kind::Write(vec![value]), block, 1, write_op(block, value))
}

/// Returns a serving world in which block 1 holds the value 11.
fn world_with_block_1() -> World {
    let mut world = serving_world();
    write(&mut world, 0, 1, 11);
    world.run_rounds(10);
    world
}

/// Returns a world whose session was killed during a write. Block 1 holds 11, and only node 3 has received
/// the write of 12.
fn killed_during_write() -> World {
    let mut world = world_with_block_1();
    write(&mut world, 0, 1, 12);
    while world.deliver_to_replica(0, NodeId(3)) {}
    world.kill_session(0);
    world
}

fn read(world: &mut World, host: usize, block: u64) -> Ticket {
    world.submit(host, Kind::Read, block, 1, read_op(block, 1))
}

fn values_of(world: &World, ticket: Ticket) -> Option<Vec<u64>> {
    world.history.ops[&ticket].result.clone().map(|r| r.unwrap())
}

/// Returns the (block, generation) of each write in transit to a node.
fn sent(world: &World, host: usize, n: u32) -> Vec<(u32, Generation)> {
    let of = |f: &message::RequestFrame| match &f.request {
        Request::Write { record, .. } => Some((record.range.first, record.generation)),
        _ => None,
    };
    world.hosts[host].links[&NodeId(n)].to_replica.iter().filter_map(of).collect()
}

/// Lets `nodes` handle the first session's requests, complete one flush, and reply.
fn deliver(world: &mut World, nodes: &[u32]) {
    for &n in nodes {
        while world.deliver_to_replica(0, NodeId(n)) {}
        for _ in 0..2 {
            world.drive_steps(NodeId(n));
        }
        while world.deliver_to_session(0, NodeId(n)) {}
    }
}

/// Runs for one second without node 3.
fn run_without_node_3(world: &mut World) {
    for _ in 0..100 {
        world.now = world.now + Span::millis(10);
        deliver(world, &[1, 2]);
        world.metad_step(false);
        world.wake();
    }
}

/// Requests a snapshot and notifies the first session.
fn request_snapshot(world: &mut World, group: bool) {
    assert!(world.snapshot(group));
    world.push_views(0);
    world.metad_step(false);
}

const G1: Generation = Generation(1);
const G2: Generation = Generation(2);

/// Returns a world in which a seal has paused writes and waits for node 3 to receive the write of block 2.
/// The ticket belongs to a paused write of block 3.
fn paused() -> (World, Ticket) {
    let mut world = world_with_block_1();
    request_snapshot(&mut world, false);
    assert_eq!(world.hosts[0].session.writes_paused(), None, "I/O continues during the preliminary flush");
    // Delay this write until the preliminary flush has completed.
    write(&mut world, 0, 2, 12);
    let late: Vec<_> =
        (1..=3).map(|n| world.hosts[0].links.get_mut(&NodeId(n)).unwrap().to_replica.pop_back()).collect();
    deliver(&mut world, &[1, 2, 3]);
    for (n, f) in (1..).zip(late) {
        world.hosts[0].links.get_mut(&NodeId(n)).unwrap().to_replica.push_back(f.unwrap());
    }
    assert_eq!(world.hosts[0].session.writes_paused(), Some(false));
    deliver(&mut world, &[1, 2]);
    let held = write(&mut world, 0, 3, 13);
    (world, held)
}

#[test]
fn a_seal_pauses_writes_until_all_replicas_have_flushed() {
    let (mut world, held) = paused();
    assert!(sent(&world, 0, 1).is_empty(), "the write is paused");
    let r = read(&mut world, 0, 1);
    world.grant(0, NodeId(3));
    deliver(&mut world, &[1, 2]);
    assert_eq!(values_of(&world, r), Some(vec![11]), "reads continue");
    world.exchange(&[3]);
    assert!(sent(&world, 0, 1).is_empty(), "drained, but not yet flushed");
    assert_eq!(world.hosts[0].session.generation(), G1);
    deliver(&mut world, &[1, 2]);
    assert!(sent(&world, 0, 1).is_empty(), "not flushed everywhere");
    deliver(&mut world, &[3]);
    assert_eq!(world.hosts[0].session.generation(), G2);
    assert_eq!(sent(&world, 0, 1), [(3, G2)]);
    let sealed = |q: &(usize, u64, MetaRequest)| matches!(q.2, MetaRequest::Sealed { generation: G1, .. });
    assert!(world.meta_requests.iter().any(sealed), "the session reports the seal");
    world.run_rounds(20);
    assert_eq!(values_of(&world, held), Some(vec![]));
    assert_eq!(world.images[&G1], [((0, 1), 11), ((0, 2), 12), ((0, 3), 0)].into());
    world.check_frozen().unwrap();
}

#[test]
fn a_bad_block_of_a_snapshot_is_repaired_in_its_own_generation() {
    let mut world = world_with_block_1();
    request_snapshot(&mut world, false);
    world.run_rounds(100);
    assert_eq!(world.hosts[0].session.generation(), G2);
    write(&mut world, 0, 1, 12);
    world.run_rounds(10);
    let d = world.drive(DriveId(10));
    let version = {
        let b = d.older.get_mut(&(0, 1, G1)).unwrap();
        b.bad = true;
        b.payload = None;
        b.version
    };
    let incarnation = d.records.iter().next().unwrap().1;
    let blocks = vec![message::BadBlock { block: 1, view: View::At(G1), generation: G1, version }];
    let reply = message::Reply::BadBlocks { chunk: ChunkIndex(0), incarnation, blocks };
    let frame = message::ReplyFrame { token: 0, branch: world::BRANCH, drive: DriveId(10), reply };
    world.event(0, Event::Reply { node: NodeId(1), frame });
    world.run_rounds(20);
    let d = world.drive(DriveId(10));
    assert_eq!((d.value_at(0, 1, View::At(G1)), d.value_at(0, 1, View::Head)), (11, 12));
    assert!(!d.older[&(0, 1, G1)].bad);
}

#[test]
fn a_drain_that_times_out_resumes_writes_in_the_old_generation_and_is_retried() {
    let (mut world, held) = paused();
    for _ in 0..26 {
        assert_eq!(world.hosts[0].session.writes_paused(), Some(false));
        assert!(world.hosts[0].session.next_wake() <= world.now + Span::millis(250));
        world.advance(Span::millis(10));
        if world.hosts[0].session.writes_paused().is_none() {
            break;
        }
    }
    assert_eq!(world.hosts[0].session.writes_paused(), None, "the pause ends after 250 ms");
    assert_eq!(sent(&world, 0, 1), [(3, G1)]);
    world.run_rounds(200);
    assert_eq!(values_of(&world, held), Some(vec![]));
    assert_eq!(world.hosts[0].session.generation(), G2);
    assert_eq!(world.images[&G1], [((0, 1), 11), ((0, 2), 12), ((0, 3), 13)].into());
}

#[test]
fn a_disconnected_member_ends_the_pause() {
    let (mut world, held) = paused();
    world.disconnect(0, NodeId(3));
    assert_eq!(world.hosts[0].session.writes_paused(), None);
    assert_eq!(sent(&world, 0, 1), [(3, G1)]);
    world.run_rounds(400);
    assert_eq!(values_of(&world, held), Some(vec![]));
    assert_eq!((world.hosts[0].session.generation(), world.images.len()), (G2, 1));
}

#[test]
fn a_group_seal_pauses_writes_until_metad_commits_or_aborts_it() {
    for sealed in [true, false] {
        let mut world = world_with_block_1();
        request_snapshot(&mut world, true);
        let early = write(&mut world, 0, 2, 12);
        world.run_rounds(100);
        assert_eq!(values_of(&world, early), Some(vec![]), "the write preceded the pause");
        assert_eq!(world.hosts[0].session.writes_paused(), Some(true));
        let held = write(&mut world, 0, 2, 22);
        let r = read(&mut world, 0, 1);
        world.run_rounds(200);
        assert_eq!((values_of(&world, held), values_of(&world, r)), (None, Some(vec![11])), "reads continue");
        assert!(world.hosts[0].session.wait_reasons().any(|r| r == WaitReason::Sealing));
        assert!(world.metad.drained);
        if sealed {
            world.metad.commit_seal()
        } else {
            world.metad.abort_seal()
        }
        world.record_snapshots();
        world.push_views(0);
        world.run_rounds(20);
        assert_eq!(values_of(&world, held), Some(vec![]));
        assert_eq!(world.hosts[0].session.generation(), G2);
        assert_eq!(world.images.len(), usize::from(sealed));
        world.check_frozen().unwrap();
        world.check_replicas_equal().unwrap();
    }
}

#[test]
fn writes_after_an_aborted_seal_go_to_the_next_generation() {
    let (mut world, held) = paused();
    world.metad.abort_seal();
    world.push_views(0);
    world.metad_step(false);
    assert_eq!(world.hosts[0].session.writes_paused(), None);
    assert_eq!(sent(&world, 0, 1), [(3, G2)]);
    assert!(world.snapshot(false));
    world.push_views(0);
    world.run_rounds(40);
    assert_eq!(values_of(&world, held), Some(vec![]));
    assert_eq!(world.hosts[0].session.generation(), Generation(3));
    assert_eq!(world.images[&G2], [((0, 1), 11), ((0, 2), 12), ((0, 3), 13)].into());
}

/// Drives cannot free or merge an unsealed generation, so each aborted seal would otherwise leak space.
#[test]
fn the_generation_of_an_aborted_seal_is_drained_and_reported() {
    let (mut world, _) = paused();
    world.metad.abort_seal();
    world.push_views(0);
    world.metad_step(false);
    assert_eq!(world.hosts[0].session.generation(), G2);
    deliver(&mut world, &[1, 2]);
    world.metad_step(false);
    assert_eq!(world.metad.views().unsealed, G1, "node 3 still lacks a write");
    world.run_rounds(40);
    assert_eq!(world.metad.views().unsealed, G2);
    let is_seal_report = |q: &&(usize, u64, MetaRequest)| matches!(q.2, MetaRequest::Sealed { .. });
    assert_eq!(world.meta_requests.iter().filter(is_seal_report).count(), 0, "the report is not repeated");
}

#[test]
fn a_new_session_completes_a_pending_seal() {
    let mut world = killed_during_write();
    assert!(world.snapshot(false));
    let host = world.attach(NodeId(2), SessionKind::Maintenance);
    world.run_rounds(60);
    assert_eq!(
        world.images[&G1],
        [((0, 1), 12)].into(),
        "the write is reconciled in its own generation and flushed"
    );
    assert_eq!(world.hosts[host].session.generation(), G2);
    world.run_rounds(400);
    assert_eq!(world.hosts[host].closed, Some(CloseReason::Clean));
}

/// Otherwise the replicas would differ permanently, and a read's result would depend on the replica.
#[test]
fn reconciliation_waits_while_all_drives_are_full() {
    let mut world = killed_during_write();

    world.refuse_writes(&[1, 2, 3], Some(proto::Refusal::NoSpace));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(100);
    assert!(!world.hosts[host].session.is_serving(), "the session must not serve while replicas differ");
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    world.refuse_writes(&[1, 2, 3], None);
    world.run_rounds(100);
    assert!(world.hosts[host].session.is_serving());
    for n in world.nodes.values() {
        assert_eq!(n.drives[0].value_at(0, 1, View::Head), 12);
    }
}

/// The source replica needs no space, because it overwrites its own copy. The full replicas hold every
/// acknowledged write, so they must not be dropped for the sake of an unacknowledged one.
#[test]
fn reconciliation_does_not_drop_full_replicas_below_min_in_sync() {
    let mut world = killed_during_write();
    world.refuse_writes(&[1, 2], Some(proto::Refusal::NoSpace));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(200);
    assert!(!world.hosts[host].session.is_serving());
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3, "dropping one of the two would not help");
    world.refuse_writes(&[1, 2], None);
    world.run_rounds(400);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
}

#[test]
fn a_new_session_continues_in_the_generation_that_its_predecessor_started() {
    let mut world = world_with_block_1();
    request_snapshot(&mut world, false);
    deliver(&mut world, &[1, 2, 3]);
    deliver(&mut world, &[1, 2, 3]);
    assert_eq!(world.hosts[0].session.generation(), G2);
    // The session's report of the seal never reaches metad.
    let ticket = write(&mut world, 0, 1, 12);
    deliver(&mut world, &[1, 2, 3]);
    assert_eq!(values_of(&world, ticket), Some(vec![]));
    write(&mut world, 0, 1, 13);
    while world.deliver_to_replica(0, NodeId(2)) {}
    world.meta_requests.clear();
    world.kill_session(0);
    let host = world.attach(NodeId(3), SessionKind::Guest);
    world.run_rounds(60);
    let r = read(&mut world, host, 1);
    let ticket = write(&mut world, host, 1, 14);
    world.run_rounds(20);
    assert_eq!((values_of(&world, r), values_of(&world, ticket)), (Some(vec![13]), Some(vec![])));
    assert_eq!(world.images[&G1], [((0, 1), 11)].into());
    for n in world.nodes.values() {
        assert_eq!(n.drives[0].value_at(0, 1, View::Head), 14);
    }
    world.check_frozen().unwrap();
}

#[test]
fn a_new_session_starts_with_writes_paused_during_a_group_seal() {
    let mut world = world_with_block_1();
    world.kill_session(0);
    assert!(world.snapshot(true));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    let held = write(&mut world, host, 1, 12);
    world.run_rounds(100);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!((values_of(&world, held), world.metad.drained), (None, true));
    world.metad.commit_seal();
    world.push_views(host);
    world.run_rounds(20);
    assert_eq!(values_of(&world, held), Some(vec![]));
    assert_eq!(world.images[&G1], [((0, 1), 11)].into());
}

#[test]
fn a_seal_aborted_during_session_recovery_moves_to_the_next_generation() {
    let mut world = killed_during_write();
    assert!(world.snapshot(false));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    // The drives learn of the abort before the session does.
    world.metad.abort_seal();
    let views = world.metad.views().clone();
    world.nodes.values_mut().for_each(|n| n.drives[0].apply_retention(&views));
    world.run_rounds(100);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert_eq!((world.metad.chunks[0].number, world.hosts[host].session.generation()), (ConfigNumber(1), G2));
    world.check_replicas_equal().unwrap();
    let r = read(&mut world, host, 1);
    world.run_rounds(10);
    assert_eq!(values_of(&world, r), Some(vec![12]));
    assert_eq!(world.metad.views().unsealed, G2, "the generation was drained, flushed and reported");
}

/// When metad aborts a group seal, it forgets which sessions had drained.
#[test]
fn a_new_session_reports_its_drain_again_after_a_group_seal_is_aborted() {
    let mut world = world_with_block_1();
    world.kill_session(0);
    assert!(world.snapshot(true));
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(100);
    assert!(world.metad.drained && world.hosts[host].session.is_serving());
    world.metad.abort_seal();
    world.push_views(host);
    world.run_rounds(100);
    assert_eq!((world.metad.views().unsealed, world.hosts[host].session.generation()), (G2, G2));
}

#[test]
fn a_superseded_session_ignores_a_later_seal() {
    let mut world = world_with_block_1();
    world.attach(NodeId(2), SessionKind::Guest);
    assert!(world.snapshot(false));
    world.push_views(0);
    deliver(&mut world, &[1, 2, 3]);
    assert_eq!(world.hosts[0].session.generation(), G1);
    world.metad_step(false);
    assert_eq!(world.hosts[0].closed, Some(CloseReason::Fenced));
    world.push_views(1);
    world.run_rounds(100);
    assert_eq!((world.hosts[1].session.generation(), world.images.len()), (G2, 1));
}

#[test]
fn a_clean_close_completes_a_pending_seal() {
    let mut world = serving_world();
    request_snapshot(&mut world, false);
    let ticket = write(&mut world, 0, 1, 11);
    world.event(0, Event::Close);
    world.run_rounds(40);
    assert_eq!((world.hosts[0].closed, values_of(&world, ticket)), (Some(CloseReason::Clean), Some(vec![])));
    assert_eq!(world.images[&G1], [((0, 1), 11)].into());
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(20);
    assert_eq!(world.hosts[host].session.generation(), G2);
}

#[test]
fn a_seal_restarts_resync_and_the_new_attempt_fetches_the_sealed_generation() {
    let mut world = world_with_block_1();
    world.crash(NodeId(3), false);
    run_without_node_3(&mut world);
    write(&mut world, 0, 2, 12);
    deliver(&mut world, &[1, 2]);
    world.start_node(3);
    world.connect(0, NodeId(3));
    let attempts = |world: &World| -> Vec<(u64, Generation, Vec<Generation>)> {
        let of = |f: &message::RequestFrame| match &f.request {
            Request::ResyncBegin { attempt: a } => Some((a.number, a.generation, a.views.iter().collect())),
            _ => None,
        };
        world.hosts[0].links[&NodeId(3)].to_replica.iter().filter_map(of).collect()
    };
    for _ in 0..40 {
        world.advance(Span::millis(10));
    }
    assert_eq!(attempts(&world), [(1, G1, vec![])]);
    request_snapshot(&mut world, false);
    let ended = |f: &message::RequestFrame| matches!(f.request, Request::ResyncEnd { number: 1 });
    assert!(world.hosts[0].links[&NodeId(3)].to_replica.iter().any(ended));
    world.hosts[0].links.get_mut(&NodeId(3)).unwrap().to_replica.clear();
    for _ in 0..60 {
        world.now = world.now + Span::millis(10);
        deliver(&mut world, &[1, 2]);
        world.metad_step(false);
        world.wake();
    }
    assert_eq!(attempts(&world).last(), Some(&(2, G2, vec![G1])));
    write(&mut world, 0, 1, 21);
    world.run_rounds(100);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert_eq!(world.images[&G1], [((0, 1), 11), ((0, 2), 12)].into());
    world.check_frozen().unwrap();
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_resync_source_without_a_view_makes_the_session_refresh_its_views() {
    let mut world = world_with_block_1();
    request_snapshot(&mut world, false);
    world.run_rounds(40);
    write(&mut world, 0, 1, 12);
    world.run_rounds(10);
    assert_eq!(world.images.len(), 1);
    // The session is not notified that the snapshot was deleted.
    world.metad.delete(G1);
    let views = world.metad.views().clone();
    world.nodes.values_mut().for_each(|n| n.drives[0].apply_retention(&views));
    world.crash(NodeId(3), false);
    run_without_node_3(&mut world);
    world.run_rounds(600);
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    assert!(world.metad.chunks[0].number > ConfigNumber(2));
    world.check_replicas_equal().unwrap();
}

#[test]
fn credit_requests_grow_under_sustained_writes() {
    let mut world = serving_world();
    let mut largest = 0;
    for round in 0..60u64 {
        for i in 0..64 {
            write(&mut world, 0, (round * 64 + i) % 4096, 1 + round * 64 + i);
        }
        let wants = world.hosts[0].links[&NodeId(2)].to_replica.iter().filter_map(|f| match f.request {
            Request::Credit { wanted, probe: None } => Some(wanted),
            _ => None,
        });
        largest = largest.max(wants.max().unwrap_or(0));
        world.run_rounds(1);
    }
    assert!(largest >= 512, "{largest}");
    world.run_rounds(1000);
    let ticket = write(&mut world, 0, 1, 7);
    world.run_rounds(10);
    assert_eq!(values_of(&world, ticket), Some(vec![]));
}

/// Zeroing a block that a snapshot references may need space. The session probes first, so that no replica
/// refuses a write that others have applied.
#[test]
fn zeroing_over_a_snapshot_probes_for_space_and_a_discard_without_space_is_skipped() {
    let mut world = world_with_block_1();
    let zero = |world: &mut World, op: GuestOp| {
        let ticket = world.submit(0, Kind::Write(vec![0]), 1, 1, op);
        // The local replica first reports the block status.
        while world.deliver_to_replica(0, NodeId(1)) {}
        while world.deliver_to_session(0, NodeId(1)) {}
        let probed = world.hosts[0].links[&NodeId(2)].to_replica.iter().any(|f| {
            matches!(f.request, Request::Credit { probe: Some(message::SpaceProbe { zero: true, .. }), .. })
        });
        world.run_rounds(60);
        (world.history.ops[&ticket].result.clone(), probed)
    };
    let discard = || GuestOp::Discard { offset: 4096, len: 4096, fua: false };
    let zeroes = || GuestOp::WriteZeroes { offset: 4096, len: 4096, fua: true, no_hole: false };
    assert_eq!(zero(&mut world, discard()), (Some(Ok(vec![])), false), "there is no snapshot");
    write(&mut world, 0, 1, 12);
    request_snapshot(&mut world, false);
    world.run_rounds(40);
    assert_eq!(world.hosts[0].session.generation(), G2);
    let holds = |world: &World, value: u64| world.nodes.values().all(|n| n.drives[0].value(0, 1) == value);
    world.drive_of(2).full = true;
    assert_eq!(zero(&mut world, discard()), (Some(Ok(vec![])), true));
    assert!(holds(&world, 12), "no replica was changed");
    assert_eq!(zero(&mut world, zeroes()), (Some(Err(GuestError::NoSpace)), true));
    assert!(holds(&world, 12));
    world.drive_of(2).full = false;
    assert_eq!(zero(&mut world, zeroes()), (Some(Ok(vec![])), true));
    assert!(holds(&world, 0) && world.metad.chunks[0].in_sync_count() == 3);
}

#[test]
fn a_write_retries_for_a_limited_time_while_space_is_freed_unless_another_drive_is_full() {
    let refused = Err(GuestError::NoSpace);
    // Before a write fails, it probes once more after metad has said that no space can be freed.
    for (freeing, other_full, result, probes_left, value) in
        [(19, false, Ok(vec![]), 0, 11), (25, false, refused.clone(), 4, 0), (25, true, refused, 23, 0)]
    {
        let mut world = serving_world();
        world.drive(DriveId(20)).freeing = freeing;
        world.drive(DriveId(30)).full = other_full;
        let ticket = write(&mut world, 0, 1, 11);
        world.run_rounds(200);
        assert_eq!(world.history.ops[&ticket].result, Some(result));
        assert_eq!(world.drive(DriveId(20)).freeing, probes_left);
        assert!(world.nodes.values().all(|n| n.drives[0].value(0, 1) == value));
        assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    }
}

/// Members in doubt are not witnesses, so the full member cannot be dropped. If the session stopped retrying
/// it, recovery would never finish.
#[test]
fn recovery_after_a_total_power_loss_resumes_when_a_full_member_has_space() {
    let mut world = killed_during_write();
    world.drive(DriveId(30)).self_flush = true;
    world.drive_steps(NodeId(3));
    world.power_off(&[1, 2, 3]);
    world.drive(DriveId(20)).refuse_writes = Some(Refusal::NoSpace);
    let host = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(400);
    assert!(!world.hosts[host].session.is_serving());
    assert_eq!(world.hosts[host].session.wait_reasons().collect::<Vec<_>>(), [WaitReason::Space]);
    world.drive(DriveId(20)).refuse_writes = None;
    world.run_rounds(400);
    assert!(world.hosts[host].session.is_serving());
    assert_eq!(world.metad.chunks[0].in_sync_count(), 3);
    world.check_replicas_equal().unwrap();
}

#[test]
fn the_wait_for_space_is_shared_by_writes_and_ends_on_cancel_or_close() {
    for (end, probes) in [("none", 22), ("client", 2), ("session", 2)] {
        let mut world = serving_world();
        world.drive(DriveId(20)).freeing = 100;
        let tickets = [write(&mut world, 0, 1, 11), write(&mut world, 0, 1, 12)];
        match end {
            "client" => world.event(0, Event::Cancel { tickets: tickets.into() }),
            "session" => world.event(0, Event::Close),
            _ => {}
        }
        world.run_rounds(200);
        assert!(
            tickets.iter().all(|ticket| world.history.ops[ticket].result == Some(Err(GuestError::NoSpace))),
            "{end}"
        );
        assert_eq!(world.drive(DriveId(20)).freeing, 100 - probes, "{end}");
        assert_eq!(world.hosts[0].closed, (end == "session").then_some(CloseReason::Clean));
    }
}

/// Returns a world whose first generation is sealed, and which is at rest.
fn sealed() -> World {
    let mut world = world_with_block_1();
    request_snapshot(&mut world, false);
    world.run_rounds(50);
    world
}

/// Returns whether a session reports that the volume still equals its first generation.
fn reports_idle(world: &mut World, host: usize) -> bool {
    world.event(host, Event::IdleQuery { minute_ms: 0, point: G1 });
    let answer = world.meta_requests.iter().rev().find_map(|(_, _, request)| match request {
        MetaRequest::IdleReport { is_unchanged, .. } => Some(*is_unchanged),
        _ => None,
    });
    answer.expect("the session answers at once")
}

#[test]
fn an_idle_session_confirms_a_point_without_any_drive_despite_reads_and_snapshots() {
    let mut world = sealed();
    read(&mut world, 0, 1);
    request_snapshot(&mut world, false);
    world.run_rounds(50);
    world.advance(Span::secs(60));
    // The watermarks of the earlier write are still on their way.
    world.exchange(&[1, 2, 3]);
    assert!(reports_idle(&mut world, 0));
    world.metad_step(false);
    assert!(world.hosts[0].links.values().all(|link| link.to_replica.is_empty()));
}

#[test]
fn a_write_in_flight_is_a_change_also_for_the_next_session() {
    let mut world = sealed();
    write(&mut world, 0, 1, 12);
    assert!(!reports_idle(&mut world, 0));
    world.run_rounds(50);
    world.kill_session(0);
    let next = world.attach(NodeId(2), SessionKind::Guest);
    world.run_rounds(500);
    assert!(world.hosts[next].session.is_serving());
    assert!(!reports_idle(&mut world, next));
}
