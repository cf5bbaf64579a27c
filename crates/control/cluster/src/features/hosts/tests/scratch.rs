//! A fire drill reaches only the volume that it has created.

use crate::features::hosts::procedure::{self, Procedure, Scratch};
use crate::stored::{JobCancel, ProcedureStart, ProcedureTarget, ScratchCreate};
use crate::testing::fleet::Fleet;
use crate::testing::requests::{delete_request, rename_request};
use errors::{ErrorCode, Failure};
use proto::control::{MetaRefusal, VolumeRef};
use proto::{BranchId, NodeId};
use schema::placement::DEFAULT_POOL;
use schema::rows::ProcedureStage;
use schema::v1::{JobKind, WaitFor};

const TICKET: u64 = 0x5ec2;

fn with_drill() -> Fleet {
    let mut fleet = Fleet::new(4);
    let target = ProcedureTarget { node: 4, writer: 1, ..Default::default() };
    fleet.submit(ProcedureStart::of_nodes(JobKind::FireDrill, "cluster".into(), vec![target])).unwrap();
    fleet
}

fn drill(fleet: &Fleet) -> Procedure {
    procedure::running(&fleet.state).next().unwrap()
}

fn plan(fleet: &Fleet) -> ScratchCreate {
    drill(fleet).plan_scratch(&fleet.service.view(&fleet.state), DEFAULT_POOL, TICKET).unwrap()
}

fn scratch(fleet: &Fleet) -> Option<Scratch> {
    Scratch::find(&fleet.state, drill(fleet).progress.scratch?)
}

/// Returns the branch that a node would open for the drill's load.
fn target_of_load(fleet: &Fleet) -> Option<BranchId> {
    fleet.state.resolve(&VolumeRef::Name(format!("{}:{TICKET:016x}", drill(fleet).scratch())))
}

/// Returns a cluster whose drill has a ready scratch volume, and that volume's name.
fn with_scratch() -> (Fleet, String) {
    let mut fleet = with_drill();
    let name = drill(&fleet).scratch();
    fleet.submit(plan(&fleet)).unwrap();
    fleet.until("volume ready", 20, |fleet| fleet.has_reached(&name, WaitFor::Ready));
    fleet.settle(20);
    (fleet, name)
}

#[test]
fn a_volume_that_already_has_the_name_is_not_adopted() {
    let mut fleet = with_drill();
    fleet.ready(&drill(&fleet).scratch(), 8);
    assert!(matches!(fleet.submit(plan(&fleet)), Err(crate::AdminRefusal::Exists { .. })));
    assert!(scratch(&fleet).is_none());
    assert_eq!(target_of_load(&fleet), None);
}

#[test]
fn a_volume_that_takes_the_name_later_is_neither_written_nor_erased() {
    let (mut fleet, name) = with_scratch();
    fleet.code(delete_request(&name, true, false)).unwrap();
    fleet.ready(&name, 8);
    assert!(scratch(&fleet).is_none());
    assert_eq!(target_of_load(&fleet), None);
}

#[test]
fn no_guest_gets_the_scratch_volume_until_the_job_has_ended() {
    let (mut fleet, name) = with_scratch();
    assert!(scratch(&fleet).unwrap().replicas.contains(&NodeId(4)));
    let branch = target_of_load(&fleet).unwrap();
    assert!(matches!(fleet.try_guest(1, branch), Some(MetaRefusal::Held { .. })));
    assert_eq!(fleet.code(rename_request(&name, "mine")), Err(ErrorCode::VOLUME_HELD));

    let mut ended = drill(&fleet);
    ended.progress.set_stage(ProcedureStage::Ended);
    fleet.submit(ended.to_command()).unwrap();
    assert!(fleet.try_guest(1, branch).is_none());
}

#[test]
fn a_creation_that_arrives_after_a_cancellation_leaves_nothing() {
    let mut fleet = with_drill();
    let create = plan(&fleet);
    fleet.submit(JobCancel { job: create.job.id }).unwrap();
    assert_eq!(fleet.submit(create).unwrap_err().code(), ErrorCode::RECORD_CHANGED);
    assert!(fleet.state.volumes().is_empty());
}

#[test]
fn wrong_data_is_an_error_until_the_evidence_is_deleted() {
    let (mut fleet, name) = with_scratch();
    assert_eq!(procedure::failed_drill_checks(&fleet.state).count(), 0);
    let mut ended = drill(&fleet);
    ended.job.failure = Some(Failure::new(ErrorCode::FIRE_DRILL_FOUND_DAMAGE, "wrong data").into());
    ended.progress.set_stage(ProcedureStage::Ended);
    fleet.submit(ended.to_command()).unwrap();
    assert_eq!(procedure::failed_drill_checks(&fleet.state).count(), 1);
    fleet.code(delete_request(&name, true, false)).unwrap();
    assert_eq!(procedure::failed_drill_checks(&fleet.state).count(), 0);
}
