//! A project's members neither use the volumes of other projects nor learn their names.
//!
//! Each handler filters its own response. These tests take the calls and their fields from the schema, so they also
//! cover a new call. If it lists a new kind of object, add one to [`site`].

use crate::stored::Balance;
use crate::testing::fleet::{Fleet, Purpose, user};
use crate::testing::plans::{empty_plan, snapshot_plan};
use crate::testing::requests::{
    backup_request, cancel_request, clone_message, delete_request, delete_snapshot_request, flatten_request,
    rename_request, restore_request, retire_request, row_request, shrink_request, snapshot_name,
    snapshot_request,
};
use crate::testing::{AdminResult, MIB, message_of};
use crate::{AdminRefusal, AdminResponse, Caller, Request, Service};
use errors::ErrorCode;
use prost::encoding;
use protection_rules::backups::volume_record_name;
use proto::control::health::{Stall, StallCause};
use proto::control::{JobBlocker, MetaRequest};
use proto::space::{MeasureResult, UsageTotals};
use proto::{BranchId, Generation, Span};
use schema::calls::{self, Call};
use schema::reflect::{Kind, fields};
use schema::roles::Role;
use schema::rows::{Catalog, CatalogEntry, DaemonStatus, Owner, RepositoryConfig};
use schema::rpc;
use schema::v1::{self, ObjectType};
use std::collections::BTreeSet;

/// The other project. No text of the product contains this word.
const FOREIGN: &str = "zebra";
/// The job that flattens `lab/clone`, and waits for a foreign clone.
const OWN_JOB: u64 = 1;
/// The backup of `zebra/parent`.
const FOREIGN_JOB: u64 = 3;

fn member() -> Caller {
    user(Role::Admin, Some("lab"))
}

/// Returns a cluster in which an administrator has cloned volumes between `lab` and `zebra` in both directions. Both
/// projects also have snapshots, a plan, backups, jobs and a volume in the trash.
fn site() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.raise_level();
    fleet.define(Owner::Class, "shared", "").unwrap();
    for project in ["lab", FOREIGN] {
        fleet.define(Owner::Project, project, "").unwrap();
    }
    for name in ["lab/parent", "lab/deleted", "zebra/parent", "zebra/deleted"] {
        fleet.create_with(name, 8, "class=shared").unwrap();
        fleet.code(snapshot_request(name, "s")).unwrap();
    }
    for (source, snapshot, name) in [
        ("lab/parent", Some("s"), "zebra/clone"),
        ("lab/deleted", Some("s"), "zebra/orphan"),
        ("zebra/parent", Some("s"), "lab/clone"),
        ("lab/clone", None, "zebra/leaf"),
    ] {
        fleet.code(Request::new(rpc::CloneVolume, clone_message(source, snapshot, name))).unwrap();
        fleet.settle(20);
    }
    for name in ["lab/deleted", "zebra/deleted"] {
        fleet.code(delete_request(name, false, true)).unwrap();
    }
    fleet.job_blocker = Some(JobBlocker::Snapshot { generation: Generation(1) });
    assert_eq!(message_of(rpc::FlattenVolume, fleet.admin(flatten_request("lab/clone"))).id, OWN_JOB);

    fleet.set_plan(snapshot_plan("p", "guest:lab/parent guest:zebra/parent", "yearly", 1));
    fleet.set_plan(empty_plan(FOREIGN, "project:zebra"));
    fleet.code(row_request("r", &RepositoryConfig::default())).unwrap();
    fleet.code(row_request("node-1", &DaemonStatus::default())).unwrap();
    for name in ["lab/parent", "zebra/parent"] {
        add_backup(&mut fleet, name);
        fleet.code(backup_request(name)).unwrap();
    }
    assert_eq!(fleet.state.header().last_job, FOREIGN_JOB);
    fleet.run(Span::secs(5));
    fleet
}

/// Lists a backup of the volume in the repository's catalog.
fn add_backup(fleet: &mut Fleet, name: &str) {
    let volume_id = fleet.show(name).id;
    let cluster = fleet.state.header().cluster.as_ref().unwrap().id;
    let backup = CatalogEntry {
        id: format!("{volume_id}-1"),
        volume: name.into(),
        volume_id,
        cluster_id: format!("{:032x}", cluster.0),
        size: 8 * MIB,
        ..Default::default()
    };
    let catalog = Catalog { repository: "r".into(), volume: name.into(), backups: vec![backup], omitted: 0 };
    fleet.code(row_request(&volume_record_name("r", name), &catalog)).unwrap();
}

fn leaders_calls() -> impl Iterator<Item = &'static Call> {
    calls::all().iter().filter(|(name, _)| Service::handles(name)).map(|(_, call)| call)
}

/// Builds a request about `volume`, its snapshot `s`, its project and `job`. The options provoke the refusals that name
/// clones and parents.
fn request_about(call: &'static Call, volume: &str, job: u64) -> Request {
    let (project, _) = volume.split_once('/').unwrap();
    let mut body = Vec::new();
    for field in fields(&call.method.input()) {
        let tag = field.descriptor.number();
        let body = &mut body;
        let text = |text: &str, body: &mut Vec<u8>| encoding::string::encode(tag, &text.to_owned(), body);
        match (field.object, field.descriptor.kind(), field.descriptor.name()) {
            (ObjectType::Volume, Kind::Message(_), _) => {
                encoding::message::encode(tag, &snapshot_name(volume, "s"), body)
            }
            (ObjectType::Volume | ObjectType::Trashed, ..) => text(volume, body),
            (ObjectType::NewName, ..) => text(&format!("{project}/new"), body),
            (ObjectType::Project, ..) => text(project, body),
            (ObjectType::Job, ..) => encoding::uint64::encode(tag, &job, body),
            (_, Kind::Bytes, "request_id") => encoding::bytes::encode(tag, &vec![7_u8; 16], body),
            (_, Kind::String, "backup") => text(volume, body),
            (_, Kind::String, "snapshot") => text("s", body),
            (_, Kind::String, "node" | "host" | "to") => text("node-1", body),
            (_, Kind::Uint64, "size") => encoding::uint64::encode(tag, &MIB, body),
            (_, Kind::Uint32, "copies") => encoding::uint32::encode(tag, &1, body),
            (_, Kind::Bool, "shrink" | "with_snapshots") => encoding::bool::encode(tag, &true, body),
            _ => {}
        }
    }
    Request::decode(call, body.into()).unwrap()
}

/// Makes a call as `caller`, or as the cluster itself. A measurement is completed, and then polled.
fn ask(fleet: &mut Fleet, caller: Option<Caller>, request: &Request) -> AdminResult {
    fleet.caller = caller;
    let mut result = fleet.admin_delayed(request.clone());
    if request.call().polls {
        while let Some((node, order)) = fleet.measures.pop() {
            let measured = MeasureResult { id: order.id, totals: UsageTotals::default() };
            fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
        }
        result = fleet.admin_delayed(request.clone());
    }
    fleet.caller = None;
    result
}

/// Returns a text that contains every string of the response or the refusal.
fn text_of(result: &AdminResult) -> String {
    match result {
        Ok(AdminResponse::Message(any)) => String::from_utf8_lossy(&any.value).into_owned(),
        other => format!("{other:?}"),
    }
}

#[track_caller]
fn assert_no_foreign_name(request: &Request, result: &AdminResult) {
    let text = text_of(result);
    assert!(!text.contains(FOREIGN), "{request:?} reveals a foreign name: {text:?}");
}

#[test]
fn no_response_or_refusal_names_a_volume_of_another_project() {
    let site = site();
    let mut filtered = BTreeSet::new();
    for call in leaders_calls() {
        let mut requests = vec![Request::decode(call, Default::default()).unwrap()];
        let volumes = ["lab/parent", "lab/clone", "lab/deleted"];
        requests.extend(volumes.map(|volume| request_about(call, volume, OWN_JOB)));
        requests.dedup_by_key(|request| format!("{request:?}"));
        for request in &requests {
            let result = ask(&mut site.fork(), Some(member()), request);
            assert_no_foreign_name(request, &result);
            if !call.callers.include(&member().principal) {
                continue;
            }
            let unfiltered = ask(&mut site.fork(), None, request);
            if text_of(&unfiltered).contains(FOREIGN) {
                // A filter must not turn into a refusal.
                let code = |result: AdminResult| result.err().map(|refusal| refusal.code());
                assert_eq!(code(result), code(unfiltered), "{request:?}");
                filtered.insert(request.name());
            }
        }
    }
    // The search proves something only for the calls that had a name to hide.
    let lists = [
        "ListBackups",
        "ListGuests",
        "ListJobs",
        "ListPlans",
        "ListProjects",
        "ListSnapshots",
        "ListTrash",
        "ListVolumes",
    ];
    let details = ["FlattenVolume", "MeasureVolume", "ShowCoverage", "ShowJob", "ShowSnapshot", "ShowVolume"];
    let refusals = ["DeleteSnapshot", "DeleteVolume", "PurgeVolume", "SetVolume"];
    for name in lists.into_iter().chain(details).chain(refusals) {
        assert!(filtered.contains(name), "{name} had nothing to hide, unlike {filtered:?}");
    }
}

#[test]
fn a_clone_that_cannot_shrink_does_not_name_its_parent() {
    let mut fleet = site();
    fleet.code(cancel_request(proto::JobId(OWN_JOB))).unwrap();
    let request = shrink_request("lab/clone", MIB, false);
    let result = ask(&mut fleet, Some(member()), &request);
    assert!(matches!(result, Err(AdminRefusal::ShrinkClone { .. })), "{result:?}");
    assert_no_foreign_name(&request, &result);
}

#[test]
fn the_reports_of_lost_replicas_name_no_volume_of_another_project() {
    let mut fleet = site();
    for name in ["lab/clone", "zebra/parent"] {
        let branch = BranchId(fleet.show(name).branch);
        fleet.guest(1, branch);
    }
    // Only the stale replicas on node 3 survive.
    fleet.resync_stalled = true;
    fleet.kill_until_down(3, 10);
    fleet.start(3);
    fleet.run(Span::secs(5));
    fleet.kill(1);
    fleet.kill(2);
    // The other checks of the status only count the volumes.
    fleet.node_mut(3).stalls = vec![Stall {
        volume: "zebra/leaf".into(),
        waited: Span::secs(6),
        cause: StallCause::TooFewReplicas,
        peers: Vec::new(),
    }];
    fleet.run(Span::secs(10));
    for request in [
        Request::new(rpc::Status, Default::default()),
        Request::new(rpc::PlanAcceptStale, v1::PlanAcceptStaleRequest { name: "lab/clone".into() }),
        Request::new(
            rpc::ShowVolume,
            v1::ShowVolumeRequest { name: "lab/clone".into(), ..Default::default() },
        ),
    ] {
        let unfiltered = text_of(&ask(&mut fleet, None, &request));
        assert!(unfiltered.contains(FOREIGN), "{request:?} has nothing to hide: {unfiltered:?}");
        let result = ask(&mut fleet, Some(member()), &request);
        assert_no_foreign_name(&request, &result);
        result.unwrap();
    }
}

#[test]
fn a_retry_does_not_follow_a_volume_out_of_the_project() {
    let site = site();
    // The names in a request are not checked again if its result is cached.
    for request in [snapshot_request("lab/clone", "t"), flatten_request("lab/clone")] {
        let mut fleet = site.fork();
        let request = request.with_id(Some(proto::RequestId(900)));
        ask(&mut fleet, Some(member()), &request).unwrap();
        fleet.code(rename_request("lab/clone", "zebra/moved")).unwrap();
        assert_no_foreign_name(&request, &ask(&mut fleet, Some(member()), &request));
    }
}

#[test]
fn a_cached_refusal_does_not_name_a_clone_in_another_project() {
    let mut fleet = site();
    let request = delete_snapshot_request("lab/parent", "s").with_id(Some(proto::RequestId(900)));
    for caller in [None, Some(member())] {
        let first = ask(&mut fleet, caller.clone(), &request).unwrap_err();
        assert_eq!(first.code(), ErrorCode::HAS_CLONES);
        let again = ask(&mut fleet, caller.clone(), &request);
        assert_eq!(again, Err(AdminRefusal::from(first.failure())), "the cache has answered");
        assert_eq!(text_of(&again).contains(FOREIGN), caller.is_none(), "{again:?}");
    }
}

#[test]
fn a_call_about_another_project_or_the_cluster_is_forbidden() {
    let mut fleet = site();
    fleet.caller = Some(member());
    for call in leaders_calls() {
        for volume in ["zebra/parent", "zebra/deleted", "zebra/missing"] {
            let request = request_about(call, volume, FOREIGN_JOB);
            if call.is_filtered && request.objects().is_empty() {
                continue;
            }
            assert_eq!(fleet.code(request.clone()), Err(ErrorCode::FORBIDDEN), "{request:?}");
        }
    }
    assert_eq!(fleet.submit(Balance {}).unwrap_err().code(), ErrorCode::FORBIDDEN);
}

#[test]
fn data_neither_enters_nor_leaves_the_project() {
    let mut fleet = site();
    let trashed = fleet.state.find_trashed("zebra/deleted").unwrap();
    let restore = |backup: &str| {
        let request =
            v1::StartRestoreRequest { backup: backup.into(), name: "lab/new".into(), ..Default::default() };
        Request::new(rpc::StartRestore, request)
    };
    let recover = |name: &str, new_name: &str| {
        let request = v1::RestoreGuestRequest {
            name: name.into(),
            point: "latest-backup".into(),
            new_name: new_name.into(),
            ..Default::default()
        };
        Request::new(rpc::RestoreGuest, request)
    };
    fleet.caller = Some(member());
    for request in [
        Request::new(rpc::CloneVolume, clone_message("zebra/parent", Some("s"), "lab/new")),
        Request::new(rpc::CloneVolume, clone_message("lab/parent", Some("s"), "zebra/new")),
        rename_request("zebra/parent", "lab/new"),
        rename_request("lab/parent", "zebra/new"),
        restore_request(&trashed.to_string(), Some("lab/new")),
        restore_request("lab/deleted", Some("zebra/new")),
        recover("zebra/parent", "lab/new"),
        recover("lab/parent", "zebra/new"),
    ] {
        assert_eq!(fleet.code(request.clone()), Err(ErrorCode::FORBIDDEN), "{request:?}");
    }
    assert_eq!(fleet.code(restore("zebra/parent")), Err(ErrorCode::BACKUP_NOT_FOUND));
    assert_eq!(fleet.code(restore("lab/parent")), Ok(()));
}

#[test]
fn a_project_sees_no_job_of_a_deleted_project_with_its_name() {
    let mut fleet = Fleet::new(3);
    fleet.code(row_request("r", &RepositoryConfig::default())).unwrap();
    fleet.code(row_request("node-1", &DaemonStatus::default())).unwrap();
    for own_job in [1, 2] {
        fleet.define(Owner::Project, "lab", "").unwrap();
        fleet.create_with("lab/db", 8, "").unwrap();
        fleet.code(backup_request("lab/db")).unwrap();
        fleet.code(cancel_request(proto::JobId(own_job))).unwrap();
        // A project that is only changed keeps its jobs.
        fleet.define(Owner::Project, "lab", "copies=2").unwrap();

        fleet.caller = Some(member());
        let listed = Vec::from_iter(fleet.read(rpc::ListJobs).jobs.iter().map(|job| job.id));
        assert_eq!(listed, [own_job]);
        let first = fleet.code(Request::new(rpc::ShowJob, v1::ShowJobRequest { id: 1 }));
        assert_eq!(first, if own_job == 1 { Ok(()) } else { Err(ErrorCode::FORBIDDEN) });

        fleet.caller = None;
        fleet.code(delete_request("lab/db", true, false)).unwrap();
        fleet.undefine(Owner::Project, "lab").unwrap();
    }
}

#[test]
fn totals_count_only_the_volumes_of_the_project() {
    let mut fleet = site();
    fleet.caller = Some(member());
    let status = fleet.status();
    assert_eq!((status.volumes, status.provisioned), (2, 16 * MIB));
    let classes = fleet.read(rpc::ListClasses).definitions;
    let shared = classes.iter().find(|class| class.name == "shared").unwrap();
    assert_eq!((shared.volumes, shared.provisioned), (1, 8 * MIB));
}

#[test]
fn a_provisioner_sees_no_volume_without_a_grant() {
    let mut fleet = site();
    for project in [None, Some("lab")] {
        fleet.caller = Some(user(Role::Provisioner, project));
        assert!(fleet.read(rpc::ListVolumes).volumes.is_empty());
        assert!(fleet.read(rpc::ListSnapshots).snapshots.is_empty());
        assert_eq!(fleet.code(retire_request("lab/parent")), Err(ErrorCode::NOT_FOUND));
    }
}
