//! Tests of reconciliation with a replica whose responses are invalid, or that cannot read its blocks.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::World;
use crate::world::guest::{run, state, submit, write, written_world};
use ::replication::{GuestOp, Notice};
use proto::control::{ChangeCause, SessionKind};
use proto::message::{BlockState, Reply};
use proto::{DriveId, MemberState, NodeId, Payload, Span};

fn omit_runs(reply: &mut Reply) {
    if let Reply::ReadDone { runs, .. } = reply {
        *runs = Default::default();
    }
}

fn damage_payload(reply: &mut Reply) {
    if let Reply::ReadDone { payload, .. } = reply {
        *payload = Payload::copy_of(&vec![0xee; payload.bytes().len()]);
    }
}

fn fail_reads(reply: &mut Reply) {
    if let Reply::ReadDone { runs, checksums, payload } = reply {
        for run in runs.iter_mut().filter(|run| run.state == BlockState::Data) {
            run.state = BlockState::Bad;
        }
        checksums.clear();
        *payload = Payload::copy_of(&[]);
    }
}

fn complaints(world: &World, host: usize) -> usize {
    let notices = world.hosts[host].notices.iter();
    notices.filter(|notice| matches!(notice, Notice::InvalidResponses { drive: DriveId(30), .. })).count()
}

#[test]
fn an_invalid_response_does_not_let_an_older_replica_undo_an_acknowledged_write() {
    let distortions: [fn(&mut Reply); 2] = [omit_runs, damage_payload];
    for distort in distortions {
        let mut world = written_world(5, 1);
        submit(&mut world, 0, GuestOp::Flush);
        world.run_rounds(10);
        write(&mut world, 0, 5, 2);
        world.run_rounds(10);
        // Only node 3 keeps the second write.
        for node in [1, 2] {
            let drive = world.drive_of(node);
            drive.current = drive.stable.clone();
            assert_eq!(drive.value(0, 5), 1);
        }
        world.power_off(&[1, 2]);
        world.drive_of(3).distort_reads = Some(distort);

        let host = world.attach(NodeId(1), SessionKind::Guest);
        world.run_rounds(200);
        assert!(!world.session().is_serving());
        assert_eq!(complaints(&world, host), 1);

        world.drive_of(3).distort_reads = None;
        world.run_rounds(200);
        assert!(world.session().is_serving());
        assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2; 3]);
    }
}

#[test]
fn a_replica_with_invalid_responses_is_dropped_if_the_others_are_sound() {
    let mut world = written_world(5, 1);
    // An unacknowledged write makes node 3 the first source.
    write(&mut world, 0, 5, 2);
    world.exchange(&[3]);
    assert_eq!(world.drive_of(3).value(0, 5), 2);
    world.kill_session(0);
    world.drive_of(3).distort_reads = Some(omit_runs);

    let host = world.attach(NodeId(1), SessionKind::Guest);
    let is_dropped = (0..200).any(|_| {
        run(&mut world, host, &[1, 2, 3], 1);
        state(&world, 0, 3) == Some(MemberState::Stale)
    });
    assert!(is_dropped);
    world.run_rounds(200);
    assert!(world.session().is_serving());
    world.check_replicas_equal().unwrap();
}

#[test]
fn a_replica_in_doubt_does_not_replace_an_acknowledged_write_that_cannot_be_read() {
    // The replicas in doubt have either an older version of block 5, or none.
    for flushed_block in [5, 40] {
        let mut world = written_world(flushed_block, 1);
        submit(&mut world, 0, GuestOp::Flush);
        world.run_rounds(10);
        write(&mut world, 0, 5, 2);
        world.run_rounds(10);
        // Only node 3 keeps the second write.
        for node in [1, 2] {
            let drive = world.drive_of(node);
            drive.current = drive.stable.clone();
        }
        world.power_off(&[1, 2]);
        world.drive_of(3).distort_reads = Some(fail_reads);

        let host = world.attach(NodeId(1), SessionKind::Guest);
        world.run_rounds(200);
        assert!(world.session().is_serving());
        assert_eq!(world.drive_of(3).value(0, 5), 2);
        world.check_replicas_equal().unwrap();

        // The drives that lost power are not blamed for it.
        let causes = world.hosts[host].notices.iter().filter_map(|notice| match notice {
            Notice::Dropping { cause, .. } => Some(*cause),
            _ => None,
        });
        assert_eq!(Vec::from_iter(causes), [ChangeCause::InDoubt; 2]);

        world.drive_of(3).distort_reads = None;
        world.run_rounds(200);
        assert_eq!([1, 2, 3].map(|node| state(&world, 0, node)), [Some(MemberState::InSync); 3]);
        assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2; 3]);
    }
}

/// Returns a world in which only node 3 has the second write to block 5, and no drive can read.
fn diverged_and_unreadable(in_doubt: bool) -> World {
    let mut world = written_world(5, 1);
    write(&mut world, 0, 5, 2);
    world.exchange(&[3]);
    world.kill_session(0);
    assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [1, 1, 2]);
    for node in [1, 2, 3] {
        let drive = world.drive_of(node);
        drive.distort_reads = Some(fail_reads);
        drive.in_doubt = in_doubt;
    }

    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(200);
    world
}

#[test]
fn replicas_do_not_keep_different_versions_of_a_block_that_none_can_read() {
    let mut world = diverged_and_unreadable(false);
    assert!(world.session().is_serving());
    world.check_replicas_equal().unwrap();
    assert_eq!(world.drive_of(1).value(0, 5), 1);
}

#[test]
fn replicas_that_are_all_in_doubt_are_reconciled_once_their_read_errors_pass() {
    let mut world = diverged_and_unreadable(true);
    assert!(!world.session().is_serving());

    world.drive_of(3).distort_reads = None;
    world.run_rounds(200);
    assert!(world.session().is_serving());
    assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2; 3]);
}

#[test]
fn a_block_that_stays_unreadable_does_not_keep_the_volume_closed() {
    let mut world = diverged_and_unreadable(true);
    let deadline = world.now + Span::secs(70);
    while !world.session().is_serving() {
        assert!(world.now < deadline);
        world.run_round();
    }
    world.check_replicas_equal().unwrap();
}

/// Returns a world in which all replicas are in doubt. Only node 3 has the second write to block 5, and cannot read it.
fn only_copy_unreadable() -> World {
    let mut world = written_world(5, 1);
    write(&mut world, 0, 5, 2);
    world.exchange(&[3]);
    world.kill_session(0);
    for node in [1, 2, 3] {
        world.drive_of(node).in_doubt = true;
    }
    world.drive_of(3).distort_reads = Some(fail_reads);

    world.attach(NodeId(1), SessionKind::Guest);
    world.run_rounds(200);
    world
}

#[test]
fn replicas_in_doubt_do_not_undo_a_write_during_a_short_read_error() {
    let mut world = only_copy_unreadable();
    world.drive_of(3).distort_reads = None;
    world.run_rounds(200);
    assert!(world.session().is_serving());
    assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [2; 3]);
}

#[test]
fn an_unflushed_write_that_stays_unreadable_is_undone() {
    let mut world = only_copy_unreadable();
    world.run_rounds(600);
    assert!(world.session().is_serving());
    assert_eq!([1, 2, 3].map(|node| world.drive_of(node).value(0, 5)), [1; 3]);
}
