//! Flatten jobs: preconditions, detaching from the parent, the job history, and delivery of the job to a
//! session.

use crate::core::jobs::{ENDED_AGE_MIN_MS, ENDED_JOBS_KEPT};
use crate::stored::{Balance, DetachParent, Flatten, JobCancel, JobStarted};
use crate::testing::fleet::Fleet;
use crate::testing::requests::{cancel_request, clone_request, flatten_request, snapshot_request};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, Op};
use errors::ErrorCode;
use proto::control::{JobAssignment, JobBlocker, JobWork, MetaResponse};
use proto::{BranchId, Generation, JobId, Level, Span, VolumeId};
use schema::refusal::ObjectKind;
use schema::rpc;
use schema::v1::{JobState, WaitFor};

const SIZE: u64 = 40 * MIB;

/// Creates a volume `v` and a ready clone `c` of `v@a`. Returns the volume id and branch of each.
fn volume_with_clone(world: &mut World) -> (VolumeId, BranchId, VolumeId, BranchId) {
    let (v, b) = world.volume("v", SIZE, &[1, 2, 3]);
    world.snapshot(v, "a").expect("sealed at once");
    world.admin(clone_op(b, 1, "c", SIZE)).expect("cloned");
    let (c, fork) = world.lookup("c");
    let a = world.maintenance(fork, 1);
    let epoch = a.epoch;
    let placement = a.placement.expect("a placement is pending");
    world.node(created_op(fork, epoch, placement));
    world.detach(fork, epoch);
    (v, b, c, fork)
}
fn flatten(volume: VolumeId, branch: BranchId) -> Op {
    Flatten { volume, branch }.into()
}
fn state(world: &World, job: u64) -> JobState {
    world.state.jobs()[&JobId(job)].state()
}

#[test]
fn only_a_clone_can_be_flattened_and_by_one_job_at_a_time() {
    let mut world = World::with_nodes(3);
    let (volume, branch, clone_id, fork) = volume_with_clone(&mut world);
    assert_refusal(world.admin(Flatten { volume, branch }), ErrorCode::NOT_A_CLONE, "Volume v ");
    assert_eq!(world.admin(Flatten { volume: clone_id, branch }), err_changed("c"));
    let started = Ok(AdminResponse::of(&JobStarted { job: JobId(1) }));
    assert_eq!(world.admin(flatten(clone_id, fork)), started);
    assert_eq!(world.admin(flatten(clone_id, fork)), started, "a retry returns the same job");
    assert_eq!(world.state.running_job(fork), Some(JobId(1)));
    assert_eq!(world.admin(JobCancel { job: JobId(1) }), Ok(AdminResponse::Done));
    assert_refusal(
        world.admin(JobCancel { job: JobId(1) }),
        ErrorCode::JOB_ENDED,
        "j1 has already ended (cancelled)",
    );
    assert_eq!(world.admin(JobCancel { job: JobId(9) }), err_not_found(ObjectKind::Job, "j9"));
    assert_eq!(world.state.running_job(fork), None);
    let again = Ok(AdminResponse::of(&JobStarted { job: JobId(2) }));
    assert_eq!(world.admin(flatten(clone_id, fork)), again);
}

#[test]
fn detaching_from_the_parent_needs_the_current_epoch_and_job() {
    let mut world = World::with_nodes(3);
    let (volume, branch, clone_id, fork) = volume_with_clone(&mut world);
    world.admin(flatten(clone_id, fork)).expect("a clone can be flattened");
    let attachment = world.guest(fork, 2);
    let epoch = attachment.epoch;
    let job = JobId(1);
    let level = Level { branch, generation: Generation(1), size: SIZE };
    let order = JobAssignment { job, work: JobWork::Flatten };
    assert_eq!(
        (attachment.job, attachment.views.parents, attachment.origin),
        (Some(order), vec![level], Some((branch, Generation(1))))
    );
    let linked = |world: &World| world.state.branches()[&fork].parent_linked;
    for (epoch, job) in [(proto::Epoch(epoch.0 - 1), job), (epoch, JobId(2))] {
        world.node(DetachParent { branch: fork, epoch, job });
        assert!(linked(&world), "{epoch} {job}");
    }
    // The clone blocks deletion of its parent until it is detached.
    let delete = delete_op(volume);
    assert!(matches!(world.admin(delete.clone()), Err(AdminRefusal::HasClones { .. })));
    let MetaResponse::Views { views, .. } = world.node(DetachParent { branch: fork, epoch, job }) else {
        panic!("no views")
    };
    assert!(views.parents.is_empty() && !linked(&world));
    assert_eq!((state(&world, 1), world.state.running_job(fork)), (JobState::Done, None));
    let before = world.state.clone();
    world.node(DetachParent { branch: fork, epoch, job });
    assert_eq!((before.branches(), before.jobs()), (world.state.branches(), world.state.jobs()), "duplicate");
    world.admin(delete).expect("no clone reads from the volume any more");
    assert!(!world.state.branches().contains_key(&branch));
    // The origin is still reported, because the drives record it permanently.
    let attachment = world.guest(fork, 2);
    assert_eq!(
        (attachment.job, attachment.views.parents, attachment.origin),
        (None, vec![], Some((branch, Generation(1))))
    );
    assert_refusal(world.admin(flatten(clone_id, fork)), ErrorCode::NOT_A_CLONE, "Volume c ");
}

#[test]
fn a_job_ends_with_its_volume() {
    let mut world = World::with_nodes(3);
    let (_, _, clone_id, fork) = volume_with_clone(&mut world);
    world.snapshot(clone_id, "x").expect("sealed at once");
    world.admin(flatten(clone_id, fork)).expect("a clone can be flattened");
    world.admin(rollback_op(clone_id, fork, fork, 1)).expect("detached");
    assert_eq!(state(&world, 1), JobState::Aborted);
    let branch = world.state.volumes()[&clone_id].branch;
    // A job on a branch that is still being created is aborted too.
    world.admin(Flatten { volume: clone_id, branch }).expect("a clone can be flattened");
    world.admin(delete_op(clone_id)).expect("detached");
    assert_eq!((state(&world, 2), world.state.running_job(branch)), (JobState::Aborted, None));
}

#[test]
fn the_job_history_is_bounded() {
    let mut world = World::with_nodes(3);
    let (_, _, clone_id, fork) = volume_with_clone(&mut world);
    let other_kind = world.start_job(Balance {});
    world.admin(JobCancel { job: other_kind }).expect("the job is running");
    let start_and_cancel = |world: &mut World| {
        let job = world.start_job(flatten(clone_id, fork));
        world.admin(JobCancel { job }).expect("the job is running");
        job
    };
    let mut ended = Vec::from_iter((0..ENDED_JOBS_KEPT + 2).map(|_| start_and_cancel(&mut world)));
    assert_eq!(world.state.jobs().len(), 1 + ended.len(), "a client may still be waiting for a result");

    world.at_ms += ENDED_AGE_MIN_MS;
    ended.push(start_and_cancel(&mut world));
    let kept = Vec::from_iter(world.state.jobs().keys().copied());
    assert_eq!(kept[0], other_kind);
    assert_eq!(kept[1..], ended[3..]);
}

#[test]
fn a_flatten_job_reaches_a_new_or_an_existing_session() {
    let (mut fleet, _) = Fleet::with_volume(3, 40);
    let token = fleet.begin(900, clone_request(None, "c"));
    fleet.run(Span::secs(2));
    assert!(matches!(fleet.admin_responses[&token], Some(Ok(_))));
    fleet.until("ready", 10, |fleet| fleet.has_reached("c", WaitFor::Ready));
    let branch = fleet.state.volume_named("c").expect("creation succeeds").1.branch;
    fleet.run(Span::secs(5));
    assert!(fleet.state.branches()[&branch].session.is_none(), "the clone has no session");
    fleet.begin(901, snapshot_request("c", "x"));
    fleet.run(Span::secs(1));
    fleet.job_blocker = Some(JobBlocker::Snapshot { generation: Generation(1) });
    let flatten = flatten_request("c");
    assert_eq!(message_of(rpc::FlattenVolume, fleet.admin(flatten.clone())).id, 1);
    assert_eq!(fleet.job_states(), [("running".to_owned(), "waiting for a session".to_owned())]);
    fleet.until("session opened", 10, |fleet| fleet.state.branches()[&branch].session.is_some());
    fleet.run(Span::secs(2));
    let (job_state, reason) = fleet.job_states().remove(0);
    assert_eq!(job_state, "running");
    assert!(reason.contains("c@x") && reason.contains("delete"), "{reason}");
    // A guest attaches. The job update is lost, and is sent again because heartbeats do not mention the job.
    fleet.admin(cancel_request(JobId(1))).expect("the job is running");
    fleet.guest(1, branch);
    fleet.updates_lost = true;
    fleet.job_blocker = None;
    assert_eq!(message_of(rpc::FlattenVolume, fleet.admin(flatten)).id, 2);
    fleet.run(Span::secs(3));
    assert!(fleet.state.branches()[&branch].parent_linked);
    fleet.updates_lost = false;
    fleet.until("detached from the parent", 5, |fleet| !fleet.state.branches()[&branch].parent_linked);
    fleet.run(Span::secs(2));
    assert_eq!(fleet.state.branches().len(), 2);
    assert_eq!(fleet.job_states().pop(), Some(("done".to_owned(), String::new())));
    fleet.state.check();
}
