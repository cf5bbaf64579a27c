//! Flatten jobs: preconditions, detaching from the parent, the job history, and delivery of the job to a
//! session.

use crate::common;

use common::fleet::Fleet;
use common::*;
use meta::admin::{SnapshotName, SnapshotOrder};
use meta::command::{Plan, SnapshotItem};
use meta::refusal::Noun;
use meta::view::WaitFor;
use meta::{AdminAnswer, AdminRefusal, AdminRequest, Class, JobState, Op};
use proto::control::{JobOrder, JobTrouble, JobWork, MetaAnswer, SessionKind};
use proto::{BranchId, Generation, JobId, Level, Span, VolumeId};
use std::collections::BTreeMap;

const SIZE: u64 = 40 * MIB;

fn plan() -> Plan {
    Plan { groups: vec![[1, 2, 3].map(drive_of).to_vec()], chunks: vec![0; 3] }
}
fn snap(world: &mut World, volume: VolumeId, name: &str) {
    let branch = world.state.volumes()[&volume].branch;
    let items = vec![SnapshotItem { volume, branch, name: name.into(), id: 7 }];
    world
        .admin(Op::SnapshotCreate { items, labels: BTreeMap::new(), protect_until_ms: 0 })
        .expect("sealed at once");
}
/// Creates a volume `v` and a ready clone `c` of `v@a`. Returns the volume id and branch of each.
fn volume_with_clone(world: &mut World) -> (VolumeId, BranchId, VolumeId, BranchId) {
    let (v, b) = world.volume("v", SIZE, &[1, 2, 3]);
    snap(world, v, "a");
    let (class, name) = (Class::default(), "c".into());
    world
        .admin(Op::CloneCreate {
            branch: b,
            generation: Generation(1),
            name,
            size: SIZE,
            class,
            plan: plan(),
        })
        .expect("cloned");
    let (c, row) = world.state.volume_named("c").expect("creation succeeds");
    let clone_branch = row.branch;
    world.internal(Op::Appoint {
        branch: clone_branch,
        epoch: world.epoch(clone_branch),
        node: Some(proto::NodeId(1)),
    });
    let a = world.attached(clone_branch, 1, SessionKind::Maintenance);
    let (epoch, placement) = (a.epoch, a.placement.expect("a placement is pending"));
    world.node(Op::Created { branch: clone_branch, epoch, placement, failed: vec![], replacements: vec![] });
    world.node(Op::Detach { branch: clone_branch, epoch, clean: true });
    (v, b, c, clone_branch)
}
fn state(world: &World, job: u64) -> JobState {
    world.state.jobs()[&JobId(job)].state
}

#[test]
fn only_a_clone_can_be_flattened_and_by_one_job_at_a_time() {
    let mut world = World::with_nodes(3);
    let (v, b, c, clone_branch) = volume_with_clone(&mut world);
    let not_a_clone = AdminRefusal::NotAClone { name: "v".into() };
    assert_eq!(world.admin(Op::Flatten { volume: v, branch: b }), Err(not_a_clone));
    assert_eq!(
        world.admin(Op::Flatten { volume: c, branch: b }),
        Err(AdminRefusal::Changed { name: "c".into() })
    );
    let started = Ok(AdminAnswer::JobStarted { job: JobId(1) });
    assert_eq!(world.admin(Op::Flatten { volume: c, branch: clone_branch }), started);
    assert_eq!(
        world.admin(Op::Flatten { volume: c, branch: clone_branch }),
        started,
        "a retry returns the same job"
    );
    assert_eq!(world.state.running_job(clone_branch), Some(JobId(1)));
    assert_eq!(world.admin(Op::JobCancel { job: JobId(1) }), Ok(AdminAnswer::Done));
    let finished = AdminRefusal::JobOver { name: "j1".into(), state: "cancelled".into() };
    assert_eq!(world.admin(Op::JobCancel { job: JobId(1) }), Err(finished));
    let unknown = AdminRefusal::NotFound { noun: Noun::Job, name: "j9".into() };
    assert_eq!(world.admin(Op::JobCancel { job: JobId(9) }), Err(unknown));
    assert_eq!(world.state.running_job(clone_branch), None);
    let again = Ok(AdminAnswer::JobStarted { job: JobId(2) });
    assert_eq!(world.admin(Op::Flatten { volume: c, branch: clone_branch }), again);
}

#[test]
fn detaching_from_the_parent_needs_the_current_epoch_and_job() {
    let mut world = World::with_nodes(3);
    let (v, b, c, clone_branch) = volume_with_clone(&mut world);
    world.admin(Op::Flatten { volume: c, branch: clone_branch }).expect("a clone can be flattened");
    let a = world.attached(clone_branch, 2, SessionKind::Guest);
    let (epoch, job) = (a.epoch, JobId(1));
    let level = Level { branch: b, generation: Generation(1), size: SIZE };
    let order = JobOrder { job, work: JobWork::Flatten };
    assert_eq!((a.job, a.parents, a.origin), (Some(order), vec![level], Some((b, Generation(1)))));
    let tied = |world: &World| world.state.branches()[&clone_branch].tied;
    for (epoch, job) in [(proto::Epoch(epoch.0 - 1), job), (epoch, JobId(2))] {
        world.node(Op::Cut { branch: clone_branch, epoch, job });
        assert!(tied(&world), "{epoch} {job}");
    }
    // The clone blocks deletion of its parent until it is detached.
    let delete = Op::VolumeDelete { volume: v, force: None, with_snapshots: true };
    assert!(matches!(world.admin(delete.clone()), Err(AdminRefusal::HasClones { .. })));
    let MetaAnswer::Views { views, .. } = world.node(Op::Cut { branch: clone_branch, epoch, job }) else {
        panic!("no views")
    };
    assert!(!views.tied && !tied(&world));
    assert_eq!((state(&world, 1), world.state.running_job(clone_branch)), (JobState::Done, None));
    let before = world.state.clone();
    world.node(Op::Cut { branch: clone_branch, epoch, job });
    assert_eq!(
        (before.branches(), before.jobs()),
        (world.state.branches(), world.state.jobs()),
        "a duplicate has no further effect"
    );
    world.admin(delete).expect("no clone reads from the volume any more");
    assert!(!world.state.branches().contains_key(&b));
    // The origin is still reported, because the drives record it permanently.
    let a = world.attached(clone_branch, 2, SessionKind::Guest);
    assert_eq!((a.job, a.parents, a.origin), (None, vec![], Some((b, Generation(1)))));
    let not_a_clone = AdminRefusal::NotAClone { name: "c".into() };
    assert_eq!(world.admin(Op::Flatten { volume: c, branch: clone_branch }), Err(not_a_clone));
}

#[test]
fn a_job_ends_with_its_volume() {
    let mut world = World::with_nodes(3);
    let (_, _, c, clone_branch) = volume_with_clone(&mut world);
    snap(&mut world, c, "x");
    world.admin(Op::Flatten { volume: c, branch: clone_branch }).expect("a clone can be flattened");
    world
        .admin(Op::Rollback {
            volume: c,
            seen: clone_branch,
            branch: clone_branch,
            generation: Generation(1),
            plan: plan(),
            safety: None,
        })
        .expect("detached");
    assert_eq!(state(&world, 1), JobState::Void);
    let branch = world.state.volumes()[&c].branch;
    // A job on a branch that is still being created is aborted too.
    world.admin(Op::Flatten { volume: c, branch }).expect("a clone can be flattened");
    world.admin(Op::VolumeDelete { volume: c, force: None, with_snapshots: true }).expect("detached");
    assert_eq!((state(&world, 2), world.state.running_job(branch)), (JobState::Void, None));
}

#[test]
fn the_job_history_is_bounded() {
    let mut world = World::with_nodes(3);
    let (_, _, c, clone_branch) = volume_with_clone(&mut world);
    for job in 1..=300 {
        world.admin(Op::Flatten { volume: c, branch: clone_branch }).expect("a clone can be flattened");
        world.admin(Op::JobCancel { job: JobId(job) }).expect("the job is running");
    }
    assert_eq!(world.state.jobs().len(), 256);
    assert_eq!(world.state.jobs().first_key_value().map(|(j, _)| *j), Some(JobId(45)));
}

fn job_states(fleet: &mut Fleet) -> Vec<(String, String)> {
    match fleet.admin(AdminRequest::JobList) {
        Ok(AdminAnswer::Jobs(all)) => all.into_iter().map(|j| (j.state, j.trouble)).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_flatten_job_reaches_a_new_or_an_existing_session() {
    let mut fleet = Fleet::new(3);
    fleet.ready("v", 40);
    let token = fleet.submit(
        900,
        AdminRequest::VolumeClone {
            source: "v".into(),
            snapshot: None,
            name: "c".into(),
            size: None,
            class: None,
            prefer: None,
            id: 5,
        },
    );
    fleet.run(Span::secs(2));
    assert!(matches!(fleet.admin_responses[&token], Some(Ok(_))));
    fleet.until("ready", 10, |fleet| fleet.has_reached("c", WaitFor::Ready));
    let branch = fleet.state.volume_named("c").expect("creation succeeds").1.branch;
    fleet.run(Span::secs(5));
    assert!(fleet.state.branches()[&branch].session.is_none(), "the clone has no session");
    let name = SnapshotName { volume: "c".into(), snapshot: "x".into() };
    let items = vec![SnapshotOrder { name, id: 6 }];
    fleet.submit(901, AdminRequest::SnapshotCreate { items, labels: BTreeMap::new(), protect_until_ms: 0 });
    fleet.run(Span::secs(1));
    fleet.trouble = Some(JobTrouble::Snapshot { generation: Generation(1) });
    let flatten = AdminRequest::VolumeFlatten { name: "c".into() };
    assert_eq!(fleet.admin(flatten.clone()), Ok(AdminAnswer::JobStarted { job: JobId(1) }));
    assert_eq!(job_states(&mut fleet), [("running".to_owned(), "waiting for a session".to_owned())]);
    fleet.until("session opened", 10, |fleet| fleet.state.branches()[&branch].session.is_some());
    fleet.run(Span::secs(2));
    let (job_state, trouble) = job_states(&mut fleet).remove(0);
    assert_eq!(job_state, "running");
    assert!(trouble.contains("c@x") && trouble.contains("delete"), "{trouble}");
    // A guest attaches. The job update is lost, and is sent again because heartbeats do not mention the job.
    fleet.admin(AdminRequest::JobCancel { job: JobId(1) }).expect("the job is running");
    fleet.guest(1, branch);
    fleet.updates_lost = true;
    fleet.trouble = None;
    assert_eq!(fleet.admin(flatten), Ok(AdminAnswer::JobStarted { job: JobId(2) }));
    fleet.run(Span::secs(3));
    assert!(fleet.state.branches()[&branch].tied);
    fleet.updates_lost = false;
    fleet.until("detached from the parent", 5, |fleet| !fleet.state.branches()[&branch].tied);
    fleet.run(Span::secs(2));
    assert_eq!(fleet.state.branches().len(), 2);
    assert_eq!(job_states(&mut fleet).pop(), Some(("done".to_owned(), String::new())));
    fleet.state.check();
}
