//! Shrink jobs: preconditions, the operations that a running job blocks, duplicate and delayed commands, and
//! the data beyond the new end that snapshots and clones still need.
//!
//! See `docs/internals/consistency.md#resizing`.

use crate::stored::{
    Created, Detach, DetachParent, Flatten, ForkPoint, JobCancel, JobStarted, Sealed, Shrunk, VolumeResize,
    VolumeShrink,
};
use crate::testing::fleet::Fleet;
use crate::testing::requests::{resize_request, shrink_request, snapshot_request};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, Op};
use errors::ErrorCode;
use proto::control::{JobAssignment, JobBlocker, JobWork, MetaRefusal, MetaResponse, SessionKind};
use proto::{BranchId, Epoch, Generation, Geometry, JobId, NodeId, SnapshotId, Span, VolumeId};
use schema::rpc;
use schema::v1::JobState;

const SIZE: u64 = 40 * MIB;
const SMALLER: u64 = 10 * MIB;
const JOB: JobId = JobId(1);

fn shrink(volume: VolumeId, branch: BranchId, to: u64, discard: bool) -> Op {
    VolumeShrink { volume, branch, from: SIZE, to, discard }.into()
}
fn shrunk(branch: BranchId, epoch: Epoch) -> Op {
    Shrunk { branch, epoch, job: JOB, written: None }.into()
}
fn size(world: &World, branch: BranchId) -> u64 {
    world.state.branches()[&branch].geometry.size
}
/// Returns the refusal for volume `v` while shrink job `job` runs.
fn job_in_progress(job: u64) -> AdminRefusal {
    AdminRefusal::JobInProgress { name: "v".into(), job: format!("j{job}"), kind: "shrink".into() }
}

#[test]
fn a_refused_shrink_names_the_obstacle() {
    let (mut world, volume, b) = World::with_volume(3, SIZE);
    let changed = err_changed("v");
    let op = |from, to| VolumeShrink { volume, branch: b, from, to, discard: false };
    assert_eq!(world.admin(op(SIZE + MIB, SMALLER)), changed);
    assert_eq!(world.admin(op(SIZE, SIZE)), changed);
    assert_eq!(world.admin(shrink(volume, BranchId(9), SMALLER, false)), changed);
    assert_eq!(world.refusal_code(op(SIZE, 100)), ErrorCode::INVALID_SIZE);
    let epoch = world.guest(b, 2).epoch;
    let refused = world.admin(shrink(volume, b, SMALLER, true)).expect_err("a guest is attached");
    assert!(
        refused.code() == ErrorCode::VOLUME_ATTACHED
            && refused.failure().fix.starts_with("stop the guest on host node-2")
    );
    world.node(Detach { branch: b, epoch, clean: false });
    // A seal in progress blocks the shrink.
    world.snapshot(volume, "a").expect("the seal starts");
    assert_eq!(world.admin(shrink(volume, b, SMALLER, true)), err_seal_busy("v"));
    let epoch = world.maintenance(b, 1).epoch;
    world.detach(b, epoch);
    // A clone cannot shrink while it is being created, is linked to its parent, or is being flattened.
    world.admin(clone_op(b, 1, "c", SIZE)).expect("cloned");
    let (clone_id, fork) = world.lookup("c");
    assert_eq!(world.admin(shrink(clone_id, fork, SMALLER, true)), err_not_ready("c"));
    let epoch = world.maintenance(fork, 1).epoch;
    world.node(created_op(fork, epoch, 1));
    let clone = AdminRefusal::ShrinkClone { name: "c".into(), parent: "v@a".into() };
    assert_eq!(world.admin(shrink(clone_id, fork, SMALLER, true)), Err(clone));
    world.admin(Flatten { volume: clone_id, branch: fork }).expect("a clone can be flattened");
    let refused = world.admin(shrink(clone_id, fork, SMALLER, true)).expect_err("a job runs");
    assert_eq!(refused.failure().message, "Volume c is busy with job j1 (flatten)");
    world.node(DetachParent { branch: fork, epoch, job: JOB });
    assert_eq!(
        world.admin(shrink(clone_id, fork, SMALLER, true)),
        Ok(AdminResponse::of(&JobStarted { job: JobId(2) }))
    );
    assert_eq!(world.refusal_code(Flatten { volume: clone_id, branch: fork }), ErrorCode::JOB_RUNNING);
}

#[test]
fn a_shrink_job_blocks_attach_snapshot_and_growth() {
    let (mut world, v, b) = World::with_volume(3, SIZE);
    let started = Ok(AdminResponse::of(&JobStarted { job: JOB }));
    assert_eq!(world.admin(shrink(v, b, SMALLER, false)), started);
    assert_eq!(world.admin(shrink(v, b, SMALLER, false)), started, "a retry returns the same job");
    assert_eq!(
        world.admin(shrink(v, b, SMALLER, true)),
        Err(job_in_progress(1)),
        "a different shrink is refused"
    );
    assert_eq!(world.snapshot(v, "a"), Err(job_in_progress(1)));
    let volume = v;
    let branch = b;
    let generation = world.state.branches()[&b].generation;
    assert_eq!(
        world.admin(ForkPoint { volume, branch, generation, id: SnapshotId(3), name: None }),
        Err(job_in_progress(1))
    );
    let grow = VolumeResize { volume: v, from: SIZE, to: 60 * MIB, plan: plan_on([1, 2, 3], 1) };
    assert_eq!(world.admin(grow.clone()), Err(job_in_progress(1)));
    for how in [Takeover::Never, Takeover::Forced] {
        let attach = attach_with(b, 1, SessionKind::Guest, how, None);
        assert_eq!(world.node(attach), MetaResponse::Refused(MetaRefusal::Shrinking { job: JOB }));
    }
    let order = JobAssignment { job: JOB, work: JobWork::Shrink { from: SIZE, to: SMALLER, discard: false } };
    let attachment = world.maintenance(b, 1);
    assert_eq!((attachment.job, attachment.geometry.size), (Some(order), SIZE));
    // Cancelling the job unblocks the volume.
    world.admin(JobCancel { job: JOB }).expect("the job is running");
    world.admin(grow).expect("the job is cancelled");
    assert_eq!(size(&world, b), 60 * MIB);
    let epoch = world.epoch(b);
    world.node(created_op(b, epoch, 2));
    world.node(shrunk(b, epoch));
    assert_eq!(size(&world, b), 60 * MIB, "a cancelled job cannot change the size");
    world.guest(b, 2);
}

#[test]
fn setting_the_size_needs_the_current_epoch_and_job() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.admin(shrink(volume, branch, SMALLER, true)).expect("the shrink starts");
    let epoch = world.maintenance(branch, 2).epoch;
    world.node(shrunk(branch, Epoch(epoch.0 - 1)));
    world.node(Shrunk { branch, epoch, job: JobId(2), written: None });
    world.node(DetachParent { branch, epoch, job: JOB });
    assert_eq!((size(&world, branch), world.state.running_job(branch)), (SIZE, Some(JOB)));
    let MetaResponse::Job { epoch: now, job, geometry, placement, .. } = world.node(shrunk(branch, epoch))
    else {
        panic!("expected a job response")
    };
    let small = Geometry { size: SMALLER, chunk_shift: 24 };
    assert_eq!((now, job, geometry, placement), (epoch, None, small, None));
    assert_eq!((size(&world, branch), world.state.jobs()[&JOB].state()), (SMALLER, JobState::Done));
    assert_eq!(world.refusal_code(JobCancel { job: JOB }), ErrorCode::JOB_ENDED, "too late");
    let before = world.state.clone();
    world.node(shrunk(branch, epoch));
    assert_eq!((before.branches(), before.jobs()), (world.state.branches(), world.state.jobs()), "duplicate");
    // Chunks beyond the new end stay placed for the snapshots that cover them.
    assert_eq!(world.state.chunks(branch).expect("the branch exists").count(), 3);
    assert_eq!(world.state.snapshots()[&(branch, Generation(1))].size, SIZE);
    world.snapshot(volume, "small").expect("the seal starts");
    world.node(Sealed { branch, epoch, generation: Generation(2) });
    assert_eq!(world.state.snapshots()[&(branch, Generation(2))].size, SMALLER);
    // Growth reuses those chunks and places only the additional ones.
    let grow = |from, to, n| VolumeResize { volume, from, to, plan: plan_on([1, 2, 3], n) };
    assert_eq!(world.admin(grow(SMALLER, SIZE, 0)), Ok(AdminResponse::Done));
    assert!(world.state.branches()[&branch].pending_placement().is_none(), "no copies need to be created");
    assert_eq!(world.admin(grow(SIZE, 80 * MIB, 2)), Ok(AdminResponse::Done));
    assert_eq!(world.state.chunks(branch).expect("the branch exists").count(), 5);
    let response = world.node(Created {
        branch,
        epoch,
        placement: 2,
        first_chunk: 3,
        end_chunk: 5,
        failed: vec![],
        replacements: vec![],
    });
    let MetaResponse::Created { configurations, .. } = response else { panic!("not created") };
    assert_eq!(configurations.iter().map(|(c, _)| c.0).collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn clones_of_and_rollbacks_to_a_larger_snapshot_have_its_size() {
    let (mut world, volume, b) = World::with_volume(3, SIZE);
    world.snapshot(volume, "a").expect("sealed at once");
    world.admin(shrink(volume, b, SMALLER, true)).expect("the shrink starts");
    let epoch = world.maintenance(b, 2).epoch;
    world.node(shrunk(b, epoch));
    world.admin(clone_op(b, 1, "c", SIZE)).expect("cloned");
    world.admin(rollback_op(volume, b, b, 1)).expect("detached");
    assert_eq!(size(&world, world.state.volumes()[&volume].branch), SIZE);
    assert_eq!(size(&world, b), SMALLER, "the old branch keeps its size");
}

#[test]
fn data_beyond_the_new_end_fails_the_job_and_changes_nothing() {
    let (mut world, volume, branch) = World::with_volume(3, SIZE);
    world.admin(shrink(volume, branch, SMALLER, false)).expect("the shrink starts");
    let epoch = world.maintenance(branch, 2).epoch;
    let found = Shrunk { branch, epoch, job: JOB, written: Some(12_345) };
    world.node(found);
    assert_eq!(world.state.jobs()[&JOB].state(), JobState::Failed);
    let reason = world.state.jobs()[&JOB].failure.as_ref().unwrap().summary();
    assert!(reason.contains("byte 12345"), "{reason}");
    assert_eq!((size(&world, branch), world.state.running_job(branch)), (SIZE, None));
    world.node(found);
    world.node(shrunk(branch, epoch));
    assert_eq!(size(&world, branch), SIZE);
    world.guest(branch, 1);
}

/// A guest whose node was declared dead would otherwise return to a disk with another size, or with discarded
/// data.
#[test]
fn an_earlier_guest_cannot_resume_after_a_shrink() {
    for (discard, completes) in [(true, false), (false, true)] {
        let (mut world, volume, branch) = World::with_volume(3, SIZE);
        let after = Some(world.guest(branch, 1).epoch);
        world.down(1);
        world.assign(branch, 2);
        let attach = |node, kind, after| attach_with(branch, node, kind, Takeover::Unreachable, after);
        let MetaResponse::Attached(a) = world.node(attach(2, SessionKind::Maintenance, None)) else {
            panic!("the dead guest was not displaced")
        };
        world.admin(shrink(volume, branch, SMALLER, discard)).expect("no guest is attached");
        if completes {
            world.node(shrunk(branch, a.epoch));
        } else {
            world.admin(JobCancel { job: JOB }).expect("the job is running");
        }
        world.up(1, 1);
        let refused = world.node(attach(1, SessionKind::Guest, after));
        assert!(
            matches!(refused, MetaResponse::Refused(MetaRefusal::Superseded { node: NodeId(0), .. })),
            "{refused:?}"
        );
        assert!(is_attached(&world.node(attach(1, SessionKind::Guest, None))), "a new guest may attach");
    }
}

#[test]
fn a_shrink_job_gets_a_session_and_survives_a_leader_change() {
    let (mut fleet, branch) = Fleet::with_volume(3, 40);
    let start = |fleet: &mut Fleet, discard| {
        let resized = message_of(rpc::ResizeVolume, fleet.admin(shrink_request("v", 10 << 20, discard)));
        JobId(resized.job.expect("a job starts").id)
    };
    let without =
        fleet.admin(resize_request("v", 10 << 20)).expect_err("shrinking must be requested explicitly");
    assert_eq!((without.code(), without.failure().fix.contains("--shrink")), (ErrorCode::WOULD_SHRINK, true));
    fleet.written = Some(99);
    assert_eq!(start(&mut fleet, false), JOB);
    fleet.until("the job completes", 10, |fleet| fleet.state.running_job(branch).is_none());
    let (job_state, reason) = fleet.job_states().remove(0);
    assert_eq!(job_state, "failed");
    assert!(reason.contains("byte 99") && reason.contains("--discard"), "{reason}");
    fleet.settle(20);
    fleet.written = None;
    fleet.job_blocker = Some(JobBlocker::NoSpace);
    assert_eq!(start(&mut fleet, true), JobId(2));
    fleet.run(Span::secs(3));
    assert!(fleet.job_states().pop().expect("the job is running").1.contains("out of space"));
    let create = snapshot_request("v", "x");
    let token = fleet.begin(900, create);
    fleet.run(Span::secs(1));
    assert_eq!(fleet.admin_responses[&token], Some(Err(job_in_progress(2))));
    fleet.change_leader();
    fleet.job_blocker = None;
    fleet.until("shrunk", 20, |fleet| fleet.state.branches()[&branch].geometry.size == 10 << 20);
    assert_eq!(fleet.job_states().pop(), Some(("done".into(), String::new())));
    fleet.settle(20);
    // Growing again reuses the existing chunks.
    assert_eq!(message_of(rpc::ResizeVolume, fleet.admin(resize_request("v", 40 << 20))).job, None);
    fleet.guest(1, branch);
    fleet.run(Span::secs(2));
    assert_eq!(fleet.nodes[&NodeId(1)].sessions[&branch].size, 40 << 20);
    fleet.state.check();
}
