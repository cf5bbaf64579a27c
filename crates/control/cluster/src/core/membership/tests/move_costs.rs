//! The move of a drive whose configurations take several commands to rewrite.
//!
//! Some tests use a `Fleet`: one leader and fake nodes, on simulated time. The others apply commands to a
//! `World`: the replicated state, checked against its stored rows.

use crate::stored::{DriveMove, SliceMounts};
use crate::testing::fleet::{Fleet, drive};
use crate::testing::requests::create_request;
use crate::testing::{World, delete_op, drive_move_op, drive_of, is_attached};
use proto::NodeId;
use proto::control::{MetaRefusal, MetaResponse};
use schema::v1::WaitFor;

#[test]
fn no_session_opens_until_bounded_steps_have_followed_the_last_move() {
    for chunks in [3072, 6144, 12_288] {
        let (mut world, _, branch) = World::with_fragmented_volume(chunks);
        let epoch = world.guest(branch, 1).epoch;
        world.down(3);
        world.longest_step = 0;
        world.admin(drive_move_op(3, 4, 3)).unwrap();
        assert!(world.epoch(branch) > epoch, "the first command fences the session");
        assert!(!world.place(branch, u32::from(chunks) - 1, 5, None));
        world.restart();
        world.admin(drive_move_op(3, 5, 3)).unwrap();
        assert!(world.state.next_backlog_step().is_some());
        while world.state.next_backlog_step().is_some() {
            assert_eq!(world.resume(branch, 1, epoch.0), MetaResponse::Refused(MetaRefusal::NotReady));
            world.step_backlog();
        }
        assert!(is_attached(&world.resume(branch, 1, epoch.0)));
        assert!(world.longest_step < 8000, "{chunks} chunks: {}", world.longest_step);

        for (_, config) in world.state.chunks(branch).unwrap().iter() {
            assert_eq!(config.member(drive_of(3)).unwrap().location.node, NodeId(5));
            assert_eq!(config.in_sync_count(), 3);
        }
        assert_eq!(world.state.garbage_count(drive_of(3)), 0);
        world.compare();
    }
}

#[test]
fn a_volume_can_be_erased_during_a_move() {
    let (mut world, volume, branch) = World::with_fragmented_volume(3072);
    world.drop_all_members(branch, 3);
    world.down(3);
    world.admin(drive_move_op(3, 5, 3)).unwrap();
    assert!(world.state.next_backlog_step().is_some());
    world.admin(delete_op(volume)).unwrap();
    assert!(!world.step_backlog());
    assert_eq!(world.state.garbage_count(drive_of(3)), 3072);
    world.compare();
}

#[test]
fn a_new_leader_finishes_a_move() {
    let mut fleet = Fleet::new(3);
    fleet.admin_delayed(create_request("v", 5 << 40, None, 3)).unwrap();
    fleet.until("ready", 30, |fleet| fleet.has_reached("v", WaitFor::Ready));
    fleet.settle(20);
    fleet.kill(3);
    fleet.until("down", 60, |fleet| fleet.state.is_out_of_use(drive(3)));
    let mounts = fleet.state.drives()[&drive(3)].mounts.clone();
    fleet.apply(DriveMove {
        drive: drive(3),
        to: NodeId(2),
        mounts: vec![SliceMounts { slice: drive(3), mounts }],
    });
    assert!(fleet.state.next_backlog_step().is_some());
    fleet.restart_metads();
    fleet.until("moved", 5, |fleet| fleet.state.next_backlog_step().is_none());
}
