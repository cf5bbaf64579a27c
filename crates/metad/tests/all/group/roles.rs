//! Makes every gRPC call with every role, in and out of its project. The expectations are written out here and do not
//! use the table of roles, so that a mistake there fails the test.

use super::access::create_user;
use super::volumes::{create_volumes, grant};
use super::*;
use grpc::tokens::{ADDRESS_HEADER, CALLER_HEADER};
use prost::Message;
use std::collections::BTreeSet;
use tower::ServiceExt;

const ROOT: &str = "root";
const ADMINS: &str = "root admin";
const CLUSTER_OPERATORS: &str = "root admin operator";
const CLUSTER_VIEWERS: &str = "root admin operator viewer";
const CLUSTER_READERS: &str = "root admin operator viewer provisioner";
const CLUSTER_CREATORS: &str = "root admin operator provisioner";
const ALL_ADMINS: &str = "root admin admin:lab";
const OPERATORS: &str = "root admin operator admin:lab operator:lab";
/// The gate admits an operator of the whole cluster, but the leader refuses it the files of guests.
const FILE_READERS: &str = "root admin admin:lab operator:lab";
const CREATORS: &str = "root admin operator admin:lab operator:lab provisioner provisioner:lab";
const RECALLERS: &str = "root admin provisioner provisioner:lab";
const VIEWERS: &str = "root admin operator viewer admin:lab operator:lab viewer:lab";
const READERS: &str =
    "root admin operator viewer admin:lab operator:lab viewer:lab provisioner provisioner:lab";

/// The volumes that exist, and that are granted to the provisioners. `lab/w` does not exist, because a snapshot of two
/// volumes would wait for their sessions.
const VOLUMES: [&str; 4] = ["lab/v", "lab2/v", "lab", "v"];

/// The calls that name no object of a project, with their callers.
const PLAIN_CALLS: &[(&str, &str)] = &[
    (READERS, "Metad DescribeStorage ListVolumes ListShares LocateShares"),
    (
        VIEWERS,
        "Status GetConfig ListNodes ShowNode ListTrash ListPlans ListJobs ListProjects ListClasses ListPools",
    ),
    (CLUSTER_VIEWERS, "ListEvents Sample ListMetads ListVersions CheckStop ListDrives ShowDrive ListOrphans"),
    (CLUSTER_VIEWERS, "ListKeys WatchEvents WatchSamples"),
    (VIEWERS, "WatchStatus WatchJobs ExportConfig"),
    (CLUSTER_VIEWERS, "Diagnose"),
    (OPERATORS, "ApplyConfig"),
    (CREATORS, "ReportHost"),
    (ADMINS, "RotateKeys ExportKeys ImportKeys EraseKey"),
    ("root metad", "ReadBackupState ListBackupRows CommitBackupRows SubmitWork DeleteByRule"),
    ("root metad", "ReportGuest ReadGuestRecord ReportShares"),
    ("root metad", "FindPointDisks TakeFileWork AnswerFileWork"),
    (VIEWERS, "ListBackups ShowCoverage ListGuests"),
    (CLUSTER_VIEWERS, "ListRepositories ListLatestBackups ListDrills ListBackupDaemons"),
    (CLUSTER_VIEWERS, "ListStandbys ListTiers ListVolumeTiers ListLifecycleRules"),
    (CLUSTER_VIEWERS, "PlanLifecycle ShowCache"),
    (ADMINS, "SetAlertTarget ListAlertTargets TestAlertTarget RemoveAlertTarget"),
    (ADMINS, "SaveKit ConfirmKit CompareKit OpenKit"),
    (ADMINS, "ShowRepositoryAccess AddRepository SetRepository RemoveRepository ScanRepository"),
    (ADMINS, "StartDrill VerifyBackups PruneBackups DeleteBackups"),
    (ADMINS, "PreviewPlan SetPlan DeletePlan RunPlan ListHostSettings"),
    (ADMINS, "AddStandbys SyncStandbys PromoteStandbys"),
    (ADMINS, "RemoveStandbys SetTier UnsetTier MoveToTier SetLifecycleRule"),
    (ADMINS, "EnableLifecycleRule DeleteLifecycleRule RunLifecycle SetCache ClearCache"),
    (ADMINS, "ShowReview ResumeCluster"),
    // A job that does not exist is in no project. The end-to-end test has one that does.
    (CLUSTER_VIEWERS, "ShowJob WatchJob"),
    (CLUSTER_OPERATORS, "CancelJob"),
    (ADMINS, "SetConfig Examine ListAudit DeleteProject SetClass DeleteClass AcceptAllLosses"),
    (
        ADMINS,
        "AddMetad SetMetadAddresses RemoveMetad AddNode DrainNode RemoveNode ReadmitNode RevokeNode SetMaintenance",
    ),
    (ADMINS, "GrowDrive ListDevices AddDevice ReplaceDrive PlanProcedure StartProcedure"),
    (ADMINS, "ScrubDrive ClearDriveErrors GiveUpKept PlanRescue Rescue"),
    (ADMINS, "RenameNode AddDrive DrainDrive RemoveDrive Balance AssignDrives DeletePool SetDriveMedia"),
    (
        ADMINS,
        "Backup AdoptVolume DiscardFound LoseDrive Token CancelTokens RotateCa GrantVolume RevokeVolume",
    ),
    (ADMINS, "CreateUser ListUsers DeleteUser CreateApiToken ListApiTokens RevokeApiToken CheckApiToken"),
    (ADMINS, "InviteUser SetUser ShowLoginSettings SetOidc SetHttpsCertificate"),
    (VIEWERS, "ShowAccount SetPassword OfferTotp SetTotp"),
    ("root metad", "LogIn LogInWithOidc ReadSite"),
    ("anyone", "EnrollmentService/Enroll"),
    ("node", "EnrollmentService/Renew NodeService/Register NodeService/RemovedDrives NodeService/Call"),
    ("node", "NodeService/Report NodeService/Examinations NodeService/Examined NodeService/CheckApiToken"),
    ("node", "NodeService/ReportAccess NodeService/AdoptDrive"),
    (
        "metad",
        "RecordAudit RaftService/Append RaftService/Vote RaftService/Probe RaftService/Readdress RaftService/CheckPeer",
    ),
    ("metad", "RaftService/Snapshot RaftService/OrderWitness"),
    (
        ROOT,
        "LocalService/Init LocalService/Join LocalService/Restore LocalService/RecoverFromDrives LocalService/Metad",
    ),
    (ROOT, "BlockdAdmin/Status BlockdAdmin/AddDrive BlockdAdmin/Sessions BlockdAdmin/Shutdown"),
    (ROOT, "BlockdDevices/AttachVhostUser BlockdDevices/DetachVhostUser BlockdDevices/ListVhostUser"),
    (ROOT, "BlockdDevices/ForgetGuests"),
    (ROOT, "BlockdDevices/OpenMapping BlockdDevices/ServeUblk BlockdDevices/CloseMapping"),
];

/// A call, its callers and its encoded request.
type Case = (&'static str, &'static str, Vec<u8>);

macro_rules! cases {
    ($($call:ident $callers:ident $message:ident { $($field:ident: $value:expr),* })*) => {
        vec![$((stringify!($call), $callers, {
            let mut request = v1::$message::default();
            $(request.$field = $value.into();)*
            request.encode_to_vec()
        })),*]
    };
}

fn pairs(pair: &str) -> std::collections::BTreeMap<String, String> {
    pair.split_once('=').map(|(key, value)| (key.into(), value.into())).into_iter().collect()
}

fn config(pair: &str) -> v1::VolumeConfig {
    v1::VolumeConfig { properties: pairs(pair), ..Default::default() }
}

/// The calls that name `volume`. Where a call has two names, the other is always in project `lab`.
#[rustfmt::skip]
fn volume_calls(volume: &str) -> Vec<Case> {
    let of = |volume: &str| v1::SnapshotName { volume: volume.into(), snapshot: "s".into() };
    let id = [1; 16];
    cases! {
        ShowVolume READERS ShowVolumeRequest { name: volume }
        WaitVolume READERS WaitVolumeRequest { name: volume, state: v1::WaitFor::Ready }
        ListSnapshots READERS ListSnapshotsRequest { volume: volume }
        ShowSnapshot READERS ShowSnapshotRequest { name: of(volume) }
        MeasureVolume VIEWERS MeasureVolumeRequest { name: volume, request_id: id }
        ShowTimeline VIEWERS ShowTimelineRequest { name: volume }
        GetProperties VIEWERS GetPropertiesRequest { name: volume }
        CreateVolume CREATORS CreateVolumeRequest { name: volume }
        CloneVolume CREATORS CloneVolumeRequest { source: volume, name: "lab/w", request_id: id }
        CloneVolume CREATORS CloneVolumeRequest { source: "lab/w", name: volume, request_id: id }
        ResizeVolume CREATORS ResizeVolumeRequest { name: volume }
        ResizeVolume CREATORS ResizeVolumeRequest { name: volume, relative: true }
        CreateSnapshots CREATORS CreateSnapshotsRequest { names: [of("lab/w"), of(volume)], request_id: id }
        SnapshotVolumes CREATORS SnapshotVolumesRequest { names: [of("lab/w"), of(volume)], request_id: id }
        SnapshotVolumes OPERATORS SnapshotVolumesRequest { names: [of(volume)], protect_until_ms: 1_u64, request_id: id }
        PublishVolume CREATORS PublishVolumeRequest { name: volume }
        UnpublishVolume CREATORS UnpublishVolumeRequest { name: volume }
        AwaitFreeze CREATORS AwaitFreezeRequest { name: volume }
        FenceHost CREATORS FenceHostRequest { name: volume }
        ReserveSpace CREATORS ReserveSpaceRequest { name: volume }
        ClaimVolume CREATORS ClaimVolumeRequest { name: volume }
        ShowShare READERS ShowShareRequest { name: volume }
        CreateShare CREATORS CreateShareRequest { name: volume }
        CreateShare ADMINS CreateShareRequest { name: volume, existing: true }
        AttachShare CREATORS AttachShareRequest { name: volume }
        DetachShare CREATORS DetachShareRequest { name: volume }
        SetShare OPERATORS SetShareRequest { name: volume }
        SetShare ALL_ADMINS SetShareRequest { name: volume, force: true }
        SetShare ADMINS SetShareRequest { name: volume, trust: true }
        SetShare ADMINS SetShareRequest { name: volume, floating: v1::FloatingAddress::default() }
        RetireVolume CREATORS RetireVolumeRequest { name: volume }
        ReleaseSnapshot CREATORS ReleaseSnapshotRequest { volume: volume }
        ResizeVolume OPERATORS ResizeVolumeRequest { name: volume, shrink: true }
        CreateSnapshots OPERATORS CreateSnapshotsRequest { names: [of(volume)], protect_until_ms: 1_u64, request_id: id }
        RenameVolume OPERATORS RenameVolumeRequest { name: volume, to: format!("{volume}2") }
        SetVolume OPERATORS SetVolumeRequest { name: volume, copies: 2_u32 }
        SetVolume OPERATORS SetVolumeRequest { name: volume, config: config("copies=2") }
        SetVolume ALL_ADMINS SetVolumeRequest { name: volume, config: config("expires_after=1d") }
        DeleteVolume OPERATORS DeleteVolumeRequest { name: volume }
        RestoreVolume OPERATORS RestoreVolumeRequest { name: volume }
        RestoreVolume OPERATORS RestoreVolumeRequest { name: "lab/w", to: volume }
        RollbackVolume OPERATORS RollbackVolumeRequest { name: of(volume), request_id: id }
        RestoreGuest OPERATORS RestoreGuestRequest { name: volume, point: "@s" }
        ListFiles FILE_READERS ListFilesRequest { name: volume, point: "@s" }
        GetFile FILE_READERS GetFileRequest { name: volume, point: "@s", path: "/f" }
        ListFileVersions FILE_READERS ListFileVersionsRequest { name: volume, path: "/f" }
        FlattenVolume OPERATORS FlattenVolumeRequest { name: volume }
        VerifyVolume OPERATORS VerifyVolumeRequest { name: volume, request_id: id }
        MigrateVolume OPERATORS MigrateVolumeRequest { name: volume }
        ReconnectVolume OPERATORS ReconnectVolumeRequest { name: volume }
        MoveVolume OPERATORS MoveVolumeRequest { name: volume }
        RenameSnapshot OPERATORS RenameSnapshotRequest { name: of(volume) }
        DeleteSnapshot OPERATORS DeleteSnapshotRequest { name: of(volume) }
        DeleteSnapshot ADMINS DeleteSnapshotRequest { name: of(volume), as_holder: true }
        ProtectSnapshot OPERATORS ProtectSnapshotRequest { name: of(volume) }
        LabelSnapshot OPERATORS LabelSnapshotRequest { name: of(volume) }
        StartBackup OPERATORS StartBackupRequest { volumes: ["lab/w".to_owned(), volume.into()] }
        StartRestore OPERATORS StartRestoreRequest { name: volume }
        StartBackup ADMINS StartBackupRequest { volumes: [volume.to_owned()], take_over: true }
        StartBackup ADMINS StartBackupRequest { metadata: true }
        StartRestore ADMINS StartRestoreRequest { name: volume, properties: pairs("iops=none") }
        StartRestore ADMINS StartRestoreRequest { name: volume, bwlimit: 0_u64 }
        RecallVolume RECALLERS RecallVolumeRequest { name: volume }
        RecallVolume ADMINS RecallVolumeRequest { name: volume, abandon: true }
        RecallVolume ADMINS RecallVolumeRequest { name: volume, skip_damaged: true }
        PurgeVolume ALL_ADMINS PurgeVolumeRequest { name: volume }
        AcceptLoss ALL_ADMINS AcceptLossRequest { name: volume }
        PlanAcceptStale ALL_ADMINS PlanAcceptStaleRequest { name: volume }
        AcceptStale ALL_ADMINS AcceptStaleRequest { name: volume }
        SetQuota ALL_ADMINS SetQuotaRequest { name: volume }
        DeleteVolume ALL_ADMINS DeleteVolumeRequest { name: volume, now: true }
        DeleteVolume ALL_ADMINS DeleteVolumeRequest { name: volume, force: "x" }
        MigrateVolume ALL_ADMINS MigrateVolumeRequest { name: volume, force: "x" }
        ProtectSnapshot ALL_ADMINS ProtectSnapshotRequest { name: of(volume), force: "x" }
        ResizeVolume ALL_ADMINS ResizeVolumeRequest { name: volume, shrink: true, discard: true }
        RollbackVolume ALL_ADMINS RollbackVolumeRequest { name: of(volume), no_safety_snapshot: true, request_id: id }
    }
}

/// The calls that would lift the limits of project `lab`, whose class is `standard`, and some that would not.
#[rustfmt::skip]
fn limit_calls() -> Vec<Case> {
    let id = [1; 16];
    let replace = v1::WriteMode::Replace;
    cases! {
        ShowProject VIEWERS ShowProjectRequest { name: "lab" }
        ShowProject CLUSTER_VIEWERS ShowProjectRequest { name: "lab2" }
        ShowCapacity READERS ShowCapacityRequest { project: "lab" }
        ShowCapacity CLUSTER_READERS ShowCapacityRequest { project: "lab2" }
        SetProject ALL_ADMINS SetDefinitionRequest { name: "lab", properties: pairs("copies=2") }
        SetProject ADMINS SetDefinitionRequest { name: "lab2", properties: pairs("copies=2") }
        SetProject ADMINS SetDefinitionRequest { name: "lab", mode: replace }
        SetProject ADMINS SetDefinitionRequest { name: "lab", properties: pairs("quota=inherit") }
        SetProject ADMINS SetDefinitionRequest { name: "lab", properties: pairs("iops=none") }
        SetProject ADMINS SetDefinitionRequest { name: "lab", properties: pairs("class=none") }
        CreateVolume CREATORS CreateVolumeRequest { name: "lab/v", config: config("class=standard") }
        CreateVolume ADMINS CreateVolumeRequest { name: "lab/v", config: config("class=high-performance") }
        CreateVolume ADMINS CreateVolumeRequest { name: "lab/v", config: config("iops=none") }
        CloneVolume ADMINS CloneVolumeRequest { source: "lab/v", name: "lab/w", config: config("burst=1h"), request_id: id }
        SetVolume ADMINS SetVolumeRequest { name: "lab/v", config: config("throughput=1GB/s") }
        SetVolume CLUSTER_CREATORS SetVolumeRequest { name: "v", config: config("throughput=1GB/s") }
        RenameVolume ADMINS RenameVolumeRequest { name: "lab/v", to: "v" }
        RenameVolume ADMINS RenameVolumeRequest { name: "lab2/v", to: "lab/v" }
    }
}

/// Returns all cases, and checks that they cover the calls in the `.proto` files.
fn all_cases() -> Vec<(&'static str, String, Vec<u8>)> {
    let plain =
        PLAIN_CALLS.iter().flat_map(|(callers, calls)| calls.split(' ').map(|call| (call, *callers, vec![])));
    let watch =
        ("NodeService/Watch", "node", v1::WatchRequest { node: 1, ..Default::default() }.encode_to_vec());
    let inside = plain.chain([watch]).chain(volume_calls("lab/v")).chain(limit_calls());
    let mut cases =
        Vec::from_iter(inside.map(|(call, callers, request)| (call, callers.to_owned(), request)));
    for (call, callers, request) in ["lab2/v", "lab"].into_iter().flat_map(volume_calls) {
        let crosses_projects = call == "CloneVolume";
        let unconfined = callers.split(' ').filter(|caller| !caller.contains(':'));
        let unconfined = unconfined.filter(|caller| !(crosses_projects && *caller == "operator"));
        cases.push((call, Vec::from_iter(unconfined).join(" "), request));
    }

    let known = BTreeSet::from_iter(cases.iter().map(|(call, ..)| *call));
    for name in &known {
        assert!(schema::calls::all().contains_key(*name), "the schema has no call {name}");
    }
    for name in schema::calls::all().keys() {
        // The tests of the web server cover the calls that it answers by itself.
        let needs_case = !name.starts_with("MonitorService/");
        assert!(!needs_case || known.contains(name.as_str()), "add {name} and its callers to this test");
    }

    cases
}

/// Makes a call as a dry run, and returns its status if it fails.
async fn send(channel: &Channel, token: Option<&str>, call: &str, message: &[u8]) -> Option<tonic::Status> {
    let path = schema::calls::all()
        .get(call)
        .map_or_else(|| format!("/blockd.v1.ClusterService/{call}"), |known| known.path.clone());
    let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
    // Within one dry run, a call would miss the volume that an earlier call has deleted.
    let run = format!("{:x}", os::random_u128().unwrap());
    // metad closes the connections of clients that are not members after some seconds.
    for _ in 0..5 {
        let request = axum::http::Request::post(&path).header("content-type", "application/grpc");
        let request =
            token.into_iter().fold(request, |request, name| request.header(CALLER_HEADER, name.as_bytes()));
        let body = tonic::body::Body::new(axum::body::Body::from(frame.clone()));
        let request = request.header(grpc::dry_run::HEADER, run.as_str()).body(body).unwrap();
        if let Ok(response) = channel.clone().oneshot(request).await {
            return tonic::Status::from_header_map(response.headers());
        }
    }
    panic!("cannot send {call}");
}

fn is_denial(status: Option<&tonic::Status>) -> bool {
    status.and_then(grpc::error::detail).is_some_and(|detail| (2100..=2102).contains(&detail.code))
}

async fn walk(caller: &str, channel: &Channel, token: Option<&str>) {
    for (call, callers, request) in all_cases() {
        let status = send(channel, token, call, &request).await;
        let is_expected = callers == "anyone" || callers.split(' ').any(|admitted| admitted == caller);
        let request = String::from_utf8_lossy(&request);
        assert_eq!(!is_denial(status.as_ref()), is_expected, "{caller} calls {call} {request:?}: {status:?}");
    }
}

async fn start_with_projects(dir: &Path, config: &str) -> TestMetad {
    let m1 = start_configured(dir, 1, "127.0.0.1", config).await;
    m1.init_alone().await;
    for name in ["lab", "lab2"] {
        create_project(&m1, name).await;
    }
    m1
}

async fn create_project(metad: &TestMetad, name: &str) {
    let name = name.into();
    let mode = v1::WriteMode::Create.into();
    let properties = pairs("class=standard");
    metad
        .local()
        .set_project(v1::SetDefinitionRequest { name, mode, properties, request_id: vec![] })
        .await
        .unwrap();
}

/// Returns the token's name.
async fn create_token(metad: &TestMetad, role: &str) -> String {
    let name = role.replace(':', "-");
    let hash = schema::audit::hash(&[role]).to_vec();
    let request = v1::CreateApiTokenRequest { name, role: role.into(), hash, ..Default::default() };
    metad.local().create_api_token(request).await.unwrap().into_inner().name
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_admits_exactly_its_roles_within_their_project() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start_with_projects(dir.path(), "").await;
    let standby = start(dir.path(), 2).await;
    standby.join(&m1).await;
    let node = enroll_node(&m1, "a").await;
    create_volumes(&m1, &node, &VOLUMES).await;
    let anonymous = Security::Joining(m1.tls().credential().authorities()[0].fingerprint());
    walk("anonymous", &grpc::tls::channel(&m1.address, anonymous, KEEPALIVE).unwrap(), None).await;
    walk("root", &m1.socket(), None).await;
    for role in READERS.split(' ').skip(1).chain(["nbd"]) {
        let name = role.replace(':', "-");
        let user = create_user(&m1, &name, role).await;
        if role.starts_with("provisioner") {
            for volume in VOLUMES {
                grant(&m1, volume, &name).await;
            }
        }
        walk(role, &m1.channel(&user), None).await;
    }
    for role in VIEWERS.split(' ').skip(1) {
        walk(role, &m1.socket(), Some(&create_token(&m1, role).await)).await;
    }
    // A standby has no metadata, so the leader must apply the token's rights.
    for token in ["viewer", "unknown", "", "\u{fc}"] {
        for metad in [&m1, &standby] {
            let status = send(&metad.socket(), Some(token), "ListUsers", &[]).await.unwrap();
            assert_eq!(status.code(), tonic::Code::PermissionDenied, "{token}: {status:?}");
        }
    }
    assert!(send(&standby.socket(), Some("admin"), "ListUsers", &[]).await.is_none());
    let unlisted = send(&m1.socket(), None, "FormatEverything", &[]).await.unwrap();
    assert_eq!(unlisted.message(), "unknown call FormatEverything");
    // This comes last, because `Examine` would wait for the node.
    walk("node", &m1.channel(&node), None).await;
    m1.stop().await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_are_not_gained_through_request_ids_or_a_new_project_of_the_same_name() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start_with_projects(dir.path(), "").await;
    let mut bob = ClusterServiceClient::new(m1.channel(&create_user(&m1, "bob", "admin:lab").await));
    let token = create_token(&m1, "admin:lab").await;
    // `init_alone` has used this ID with success.
    let delete =
        v1::DeleteVolumeRequest { name: "lab/v".into(), request_id: vec![9; 16], ..Default::default() };
    assert_eq!(code(bob.delete_volume(delete).await), 1007);
    let projects = bob.list_projects(v1::ListDefinitionsRequest {}).await.unwrap().into_inner().definitions;
    assert_eq!(Vec::from_iter(projects.iter().map(|project| &project.name)), ["lab"]);

    m1.local()
        .delete_project(v1::DeleteDefinitionRequest { name: "lab".into(), request_id: vec![] })
        .await
        .unwrap();
    let early = v1::CreateApiTokenRequest {
        name: "t".into(),
        role: "viewer:lab".into(),
        hash: vec![0; 32],
        ..Default::default()
    };
    assert_eq!(code(m1.local().create_api_token(early).await), 1007);
    create_project(&m1, "lab").await;
    assert_eq!(code(bob.list_volumes(v1::ListVolumesRequest::default()).await), 2102);
    assert_eq!(code(send(&m1.socket(), Some(&token), "ListVolumes", &[]).await.map_or(Ok(()), Err)), 2102);
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_denials_are_recorded_through_any_metad_and_copied_to_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = "audit_file = 'audit.jsonl'\n";
    let m1 = start_with_projects(dir.path(), config).await;
    let standby = start(dir.path(), 2).await;
    standby.join(&m1).await;
    let token = create_token(&m1, "admin").await;
    let mut request = tonic::Request::new(v1::SetAlertTargetRequest {
        name: "chat".into(),
        kind: v1::AlertKind::Webhook.into(),
        url: "http://127.0.0.1:1/hidden".into(),
        ..Default::default()
    });
    request.metadata_mut().insert(CALLER_HEADER, token.parse().unwrap());
    request.metadata_mut().insert(ADDRESS_HEADER, "192.0.2.7".parse().unwrap());
    standby.local().set_alert_target(request).await.unwrap();
    // A user cannot choose the address or the name in its records.
    let mut request =
        tonic::Request::new(v1::DeleteUserRequest { name: "missing".into(), request_id: vec![] });
    request.metadata_mut().insert(ADDRESS_HEADER, "192.0.2.7".parse().unwrap());
    request.metadata_mut().insert("blockd-caller", "root".parse().unwrap());
    let mut ann = ClusterServiceClient::new(m1.channel(&create_user(&m1, "ann", "admin").await));
    assert_eq!(code(ann.delete_user(request).await), 1007);
    let anonymous = Security::Joining(m1.tls().credential().authorities()[0].fingerprint());
    for (metad, call, count) in [(&m1, "Token", 100), (&standby, "Backup", 1)] {
        let channel = grpc::tls::channel(&metad.address, anonymous.clone(), KEEPALIVE).unwrap();
        for _ in 0..count {
            send(&channel, None, call, &[]).await.unwrap();
        }
    }

    let list = async |metad: &TestMetad| {
        metad.local().list_audit(v1::ListAuditRequest::default()).await.unwrap().into_inner()
    };
    let denials = |log: &v1::AuditLog| log.records.iter().filter(|record| record.result == "denied").count();
    wait_until("the denials", async || denials(&list(&m1).await) == 21).await;
    let log = list(&m1).await;
    assert!(log.suppressed >= 80, "{}", log.suppressed);
    let line =
        |r: &v1::AuditRecord| format!("{} {} {} {} {}", r.caller, r.address, r.action, r.object, r.result);
    let lines = Vec::from_iter(log.records.iter().map(line));
    for expected in [
        "anonymous 127.0.0.1 EnrollmentService/Enroll m2 ok",
        "token/admin@m2 192.0.2.7 SetAlertTarget alert/chat ok",
        "user/ann 127.0.0.1 DeleteUser user/missing E1007",
        "anonymous 127.0.0.1 Backup  denied",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected} is not in {lines:#?}");
    }

    let file = || std::fs::read_to_string(dir.path().join("audit.jsonl")).unwrap_or_default();
    wait_until("the copy", async || file().lines().count() == log.records.len()).await;
    m1.stop().await;
    let m1 = start_configured(dir.path(), 1, "127.0.0.1", config).await;
    wait_until("a leader", async || m1.local().cancel_tokens(v1::CancelTokensRequest {}).await.is_ok()).await;
    wait_until("the copy to continue", async || file().contains("CancelTokens") && file().ends_with('\n'))
        .await;
    let mut verifier = schema::audit::Verifier::default();
    file()
        .lines()
        .try_for_each(|line| verifier.push(&schema::audit::Record::from_json(line).unwrap()))
        .unwrap();
    verifier.finish(&list(&m1).await.head.parse().unwrap()).unwrap();
    assert!(!file().contains("hidden"));
    m1.stop().await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_delivers_changes_until_its_caller_loses_access() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start_with_projects(dir.path(), "").await;
    let standby = start(dir.path(), 2).await;
    standby.join(&m1).await;
    let only_new = v1::ListEventsRequest { after: 0, limit: 0 };
    let mut ann = ClusterServiceClient::new(m1.channel(&create_user(&m1, "ann", "viewer").await));
    let mut with_token = tonic::Request::new(only_new);
    with_token.metadata_mut().insert(CALLER_HEADER, create_token(&m1, "viewer").await.parse().unwrap());
    let streams = [ann.watch_events(only_new).await, standby.local().watch_events(with_token).await];
    let mut streams = streams.map(|response| response.unwrap().into_inner());

    create_project(&m1, "before").await;
    let mentions = |log: &v1::Events, word| log.events.iter().any(|event| event.text.contains(word));
    for stream in &mut streams {
        while !mentions(&stream.message().await.unwrap().unwrap(), "before") {}
    }

    m1.local().delete_user(v1::DeleteUserRequest { name: "ann".into(), request_id: vec![] }).await.unwrap();
    let same_name = v1::CreateApiTokenRequest {
        name: "viewer".into(),
        role: "viewer".into(),
        hash: vec![7; 32],
        replace: true,
        ..Default::default()
    };
    m1.local().create_api_token(same_name).await.unwrap();
    create_project(&m1, "afterwards").await;
    for stream in &mut streams {
        let end = loop {
            match stream.message().await {
                Ok(Some(log)) => {
                    assert!(!mentions(&log, "afterwards") && !mentions(&log, "before"), "{log:?}")
                }
                end => break end,
            }
        };
        assert_eq!(code(end), 2102);
    }
    m1.stop().await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_project_uses_up_only_its_own_streams() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start_with_projects(dir.path(), "").await;
    let ann = m1.channel(&create_user(&m1, "ann", "viewer:lab").await);
    let colleague = m1.channel(&create_user(&m1, "bob", "operator:lab").await);
    let other_project = m1.channel(&create_user(&m1, "eve", "viewer:lab2").await);
    let watch = async |channel: &tonic::transport::Channel| {
        ClusterServiceClient::new(channel.clone()).watch_jobs(v1::ListJobsRequest::default()).await
    };
    let mut streams = Vec::new();
    for _ in 0..grpc::allowances::STREAMS_MAX {
        streams.push(watch(&ann).await.unwrap());
    }
    assert_eq!(code(watch(&colleague).await), 2615);
    watch(&other_project).await.unwrap();
    watch(&m1.socket()).await.unwrap();
    drop(streams);
    wait_until("a free stream", async || watch(&colleague).await.is_ok()).await;
    m1.stop().await;
}
