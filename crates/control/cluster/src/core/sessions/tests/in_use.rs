//! The guards that refuse destructive requests while a guest or a reader uses the data.
//!
//! The tests run the leader against fake nodes, with `Fleet`.

use crate::exports::{backups, projects};
use crate::stored::{Clients, Migrate};
use crate::testing::fleet::{Fleet, Purpose, user};
use crate::testing::requests::{
    clone_request, copies_request, delete_request, delete_snapshot_request, grow_request, hold_request,
    rename_request, rename_snapshot_request, restore_request, rollback_request, shrink_request,
    snapshot_name, snapshot_request, snapshot_request_for,
};
use crate::testing::{MIB, attach_op, task_op};
use crate::{Caller, MetaState, Request};
use errors::ErrorCode;
use proto::control::clients::{ClientReport, OpenView};
use proto::control::{MetaRefusal, MetaRequest, SessionKind};
use proto::{BranchId, NodeId, ProcessNumber, Span, VolumeId};
use schema::roles::Role;
use schema::rows::task_work::Work;
use schema::rows::{Owner, RecallWork};
use schema::{rpc, v1};

/// Returns a cluster with the snapshot `v@s`.
fn with_snapshot() -> (Fleet, VolumeId, BranchId) {
    let mut fleet = Fleet::new(4);
    let branch = fleet.ready("v", 8);
    fleet.code(snapshot_request("v", "s")).expect("the set-up succeeds");
    let volume = fleet.state.branches()[&branch].volume;
    (fleet, volume, branch)
}

fn report(fleet: &mut Fleet, number: u64, views: &[OpenView]) {
    let report =
        ClientReport { sequence: (ProcessNumber(1), number), views: views.iter().copied().collect() };
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Clients { node: NodeId(1), report });
}

/// Attaches a guest on node 1, and ends its session as a restart of blockd does.
fn add_idle_guest(fleet: &mut Fleet, branch: BranchId) {
    fleet.guest(1, branch);
    let epoch = fleet.node_mut(1).sessions.remove(&branch).expect("the set-up succeeds").epoch;
    report(fleet, 1, &[OpenView::Volume(branch, epoch)]);
    fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
}

fn hold(volume: VolumeId, is_held: bool) -> Request {
    hold_request(volume, is_held.then_some(1))
}

fn changes_of_contents() -> [Request; 3] {
    [rollback_request("v", "s"), shrink_request("v", MIB, true), rename_request("v", "w")]
}

#[test]
fn a_guest_without_a_session_keeps_its_volume_across_an_election_until_it_exits() {
    let (mut fleet, volume, branch) = with_snapshot();
    add_idle_guest(&mut fleet, branch);
    // This report was overtaken by the one that names the guest.
    report(&mut fleet, 0, &[]);
    fleet.change_leader();
    assert!(matches!(fleet.try_guest(2, branch), Some(MetaRefusal::AttachedElsewhere { .. })));
    for request in
        changes_of_contents().into_iter().chain([delete_request("v", false, false), hold(volume, true)])
    {
        assert_eq!(fleet.code(request.clone()), Err(ErrorCode::VOLUME_ATTACHED), "{request:?}");
    }
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);

    let token = fleet.begin(1 << 64, delete_request("v", false, false));
    report(&mut fleet, 2, &[]);
    fleet.response(token, 2).unwrap();
}

#[test]
fn a_request_overrides_the_guests_of_a_failed_node_but_not_of_a_stopped_one() {
    for is_stopped in [false, true] {
        let (mut fleet, _, branch) = with_snapshot();
        add_idle_guest(&mut fleet, branch);
        if is_stopped {
            let stopped = MetaRequest::Stopped { node: NodeId(1), process: ProcessNumber(1) };
            fleet.send(NodeId(1), Purpose::Other, stopped);
        }
        fleet.kill_until_down(1, 10);
        fleet.run(Span::secs(11));
        assert_eq!(fleet.code(delete_request("v", false, false)).is_err(), is_stopped);
    }
}

#[test]
fn the_target_of_a_migration_does_not_replace_a_guest_whose_node_is_down() {
    let (mut fleet, volume, branch) = with_snapshot();
    add_idle_guest(&mut fleet, branch);
    fleet.apply(Migrate { volume, to: Some(NodeId(2)), force: None });
    fleet.kill_until_down(1, 10);
    fleet.run(Span::secs(11));
    assert!(matches!(fleet.try_guest(2, branch), Some(MetaRefusal::AttachedElsewhere { .. })));
    fleet.apply(Migrate { volume, to: None, force: None });
    assert_eq!(fleet.try_guest(2, branch), None);
}

#[test]
fn neither_end_of_a_migration_is_ok_to_stop_until_one_has_closed_the_volume() {
    let (mut fleet, volume, branch) = with_snapshot();
    fleet.guest(1, branch);
    fleet.apply(Migrate { volume, to: Some(NodeId(2)), force: None });
    fleet.apply(attach_op(branch, 2, SessionKind::Guest));
    let views = [OpenView::Volume(branch, fleet.state.branches()[&branch].epoch)].into();
    let open = ClientReport { sequence: (ProcessNumber(1), 1), views };
    for node in [NodeId(1), NodeId(2)] {
        fleet.apply(Clients { node, report: open.clone() });
    }
    assert_eq!([1, 2, 3].map(|node| fleet.check_stop(node).ok), [false, false, true]);
    report(&mut fleet, 2, &[]);
    assert_eq!([1, 2].map(|node| fleet.check_stop(node).ok), [true, true]);
}

#[test]
fn a_reader_keeps_its_snapshot_and_its_volume() {
    let (mut fleet, volume, branch) = with_snapshot();
    let ((_, generation), _) = fleet.state.snapshot_named(volume, "s").unwrap();
    report(&mut fleet, 1, &[OpenView::Snapshot(branch, generation)]);
    for request in [delete_snapshot_request("v", "s"), delete_request("v", false, false)] {
        assert_eq!(fleet.code(request), Err(ErrorCode::VOLUME_ATTACHED));
    }
    fleet.code(rollback_request("v", "s")).unwrap();
}

#[test]
fn the_age_restarts_whenever_a_volume_enters_service() {
    let (mut fleet, volume, _) = with_snapshot();
    for [leave, enter] in [
        [hold(volume, true), hold(volume, false)],
        [delete_request("v", false, false), restore_request("v", None)],
        [snapshot_request("v", "t"), rollback_request("v", "t")],
    ] {
        fleet.code(leave).unwrap();
        fleet.run(Span::secs(5));
        let before_ms = fleet.wall_ms();
        fleet.code(enter.clone()).unwrap();
        assert!(backups::activity(&fleet.state, volume).unwrap().last_used_ms >= before_ms, "{enter:?}");
    }
}

#[test]
fn the_release_of_a_hold_ends_only_an_inherited_expiry() {
    let (mut fleet, ..) = with_snapshot();
    for (name, properties, remains) in [("a", "class=scratch", false), ("b", "expires_after=1d", true)] {
        fleet.create_with(name, 8, properties).unwrap();
        let volume = VolumeId(fleet.show(name).id);
        fleet.code(hold(volume, true)).unwrap();
        fleet.code(hold(volume, false)).unwrap();
        assert_eq!(projects::expiries(&fleet.state).any(|(id, _)| id == volume), remains);
    }
}

#[test]
fn only_the_holder_changes_the_contents_and_snapshots_of_a_held_volume() {
    let (mut fleet, volume, _) = with_snapshot();
    fleet.code(hold(volume, true)).unwrap();
    let delete = delete_snapshot_request("v", "s");
    let rename = rename_snapshot_request("v", "s", "t");
    for request in changes_of_contents().into_iter().chain([delete.clone(), rename]) {
        assert_eq!(fleet.code(request.clone()), Err(ErrorCode::VOLUME_HELD), "{request:?}");
    }
    let token = fleet.begin(u128::from_be_bytes(*b"holder0123456789"), delete);
    let refusal = fleet.response(token, 2).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::VOLUME_HELD, "a request ID confers nothing");
    fleet.code(deletion_by_holder()).unwrap();
}

fn deletion_by_holder() -> Request {
    let name = Some(snapshot_name("v", "s"));
    Request::new(
        rpc::DeleteSnapshot,
        v1::DeleteSnapshotRequest { name, as_holder: true, ..Default::default() },
    )
}

/// The feature `volumes` proposes this command itself, instead of returning it to the dispatcher.
fn rollback_by_holder() -> Request {
    let message = v1::RollbackVolumeRequest {
        name: Some(snapshot_name("v", "s")),
        no_safety_snapshot: true,
        as_holder: true,
        ..Default::default()
    };
    Request::new(rpc::RollbackVolume, message)
}

#[test]
fn only_an_administrator_with_a_fresh_login_acts_as_a_holder_even_in_a_dry_run() {
    for request in [deletion_by_holder(), rollback_by_holder()] {
        let (mut fleet, volume, _) = with_snapshot();
        fleet.code(hold(volume, true)).unwrap();
        for (caller, expected) in [
            (user(Role::Operator, None), Err(ErrorCode::FORBIDDEN)),
            (Caller { is_stale: true, ..user(Role::Admin, None) }, Err(ErrorCode::FRESH_LOGIN_REQUIRED)),
            (user(Role::Admin, None), Ok(())),
        ] {
            fleet.caller = Some(caller);
            let dry = fleet.dry_run(1, request.clone());
            assert_eq!(dry.map(drop).map_err(|refusal| refusal.code()), expected, "{request:?}");
            assert_eq!(fleet.code(request.clone()), expected, "{request:?}");
        }
    }
}

#[test]
fn a_cold_volume_grows_only_while_no_job_works_on_it() {
    let (mut fleet, volume, _) = with_snapshot();
    fleet.code(hold(volume, true)).unwrap();
    let grow = grow_request("v", MIB);
    fleet.code(grow.clone()).unwrap();

    let recall = Work::Recall(RecallWork { volume: "v".into(), ..Default::default() });
    fleet.submit(task_op(&fleet.state, recall)).unwrap();
    for request in [grow, delete_request("v", false, false)] {
        assert_eq!(fleet.code(request), Err(ErrorCode::VOLUME_HELD));
    }
}

#[test]
fn an_operator_neither_erases_indirectly_nor_gives_data_to_a_project() {
    let (mut fleet, ..) = with_snapshot();
    fleet.define(Owner::Project, "lab", "copies=3").unwrap();
    fleet.code(snapshot_request_for("v", "before-rollback-1", schema::v1::SnapshotPurpose::Safety)).unwrap();
    let cases = [
        (clone_request(Some("s"), "lab/copy"), false),
        (delete_snapshot_request("v", "before-rollback-1"), false),
        (rename_snapshot_request("v", "before-rollback-1", "t"), false),
        (copies_request("v", 1), false),
        (delete_snapshot_request("v", "s"), true),
        (copies_request("v", 4), true),
    ];
    fleet.caller = Some(user(Role::Operator, None));
    for (request, is_allowed) in cases {
        assert_eq!(fleet.code(request.clone()).is_ok(), is_allowed, "{request:?}");
    }
}

#[test]
fn the_disks_of_proxmox_and_kubernetes_inherit_no_expiry() {
    let mut fleet = Fleet::new(3);
    for name in ["vm-100-data", "labbase-101-disk-0", "pvc-1", "database-1-copy"] {
        fleet.create_with(name, 8, "class=scratch").unwrap();
    }
    fleet.create_with("vm-102-disk-0", 8, "expires_after=1d").unwrap();
    let names = Vec::from_iter(
        projects::expiries(&fleet.state).map(|(id, _)| fleet.state.volumes()[&id].name.as_str()),
    );
    assert_eq!(names, ["database-1-copy", "vm-102-disk-0"]);
}

#[test]
fn a_report_that_commits_late_does_not_hide_a_client_that_has_returned() {
    let (mut fleet, _, branch) = with_snapshot();
    let views = [OpenView::Volume(branch, proto::Epoch(1))];
    report(&mut fleet, 1, &views);

    fleet.commits_stalled = true;
    report(&mut fleet, 2, &[]);
    report(&mut fleet, 3, &views);
    fleet.commits_stalled = false;
    fleet.commit_stalled();

    assert_eq!(fleet.state.client_report(NodeId(1)).expect("the node has reported").views, views.into());
}
