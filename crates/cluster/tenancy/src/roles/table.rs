//! Every action, and the callers that may perform it. An action that is not listed is denied to everyone.
//!
//! An action is a gRPC call, an HTTP route, or one of the constants below. The constants stand for the options of a
//! call that need more than the call itself.

use super::{Principal, Rights, Role};

/// Bypassing the trash, shrinking with loss of data, or rolling back without a safety snapshot.
pub const ERASE: &str = "erase data";
/// Overriding a safeguard, such as that of an attached volume or a protected snapshot.
pub const FORCE: &str = "use force";
/// Making a volume smaller.
pub const SHRINK: &str = "shrink volumes";
/// Protecting a snapshot when it is taken.
pub const PROTECT: &str = "protect snapshots";
/// Setting a quota or a performance limit of a project or of one of its volumes, or lifting one by changing the class.
pub const SET_LIMITS: &str = "change the limits of a project or of its volumes";
/// Renaming or restoring a volume into another project, whose limits and members then apply to it.
pub const CHANGE_PROJECT: &str = "move a volume into or out of a project";
/// Cloning a project's volume to a name outside that project, where other users can read it.
pub const COPY_OUT: &str = "clone a volume out of its project";
/// Setting a label on which the backup daemons rely, such as the one that names a snapshot's backup.
pub const SET_RESERVED_LABELS: &str = "set the labels that are reserved for backups";
/// Cancelling a job that works on nodes or drives.
pub const CANCEL_CLUSTER_JOB: &str = "cancel a drain or a balance job";
/// Reading a daemon's recent log.
pub const READ_LOG: &str = "read logs";
/// Reading the records that hold the credentials and keys of backup repositories.
pub const READ_SECRETS: &str = "read secret records";
/// Opening a volume or snapshot with NBD over TCP although the user has no grant for it.
pub const OPEN_WITHOUT_GRANT: &str = "open volumes without a grant";

/// A set of kinds of callers.
type Callers = u16;

const ANYONE: Callers = Callers::MAX;
const NODE: Callers = 1 << 1;
const METAD: Callers = 1 << 2;
const ROOT: Callers = 1 << 3;
/// Includes root on a host with a metad.
const ADMIN: Callers = 1 << 4;
const OPERATOR: Callers = 1 << 5;
const VIEWER: Callers = 1 << 6;
const PROJECT_ADMIN: Callers = 1 << 7;
const PROJECT_OPERATOR: Callers = 1 << 8;
const PROJECT_VIEWER: Callers = 1 << 9;
/// With or without a project.
const PROVISIONER: Callers = 1 << 10;
/// Anonymous clients and users with the role `nbd`.
const OTHER: Callers = 1;

// Each role includes the ones below it.
const CLUSTER_OPERATORS: Callers = ADMIN | OPERATOR;
const CLUSTER_VIEWERS: Callers = CLUSTER_OPERATORS | VIEWER;
const ALL_ADMINS: Callers = ADMIN | PROJECT_ADMIN;
const ALL_OPERATORS: Callers = ALL_ADMINS | OPERATOR | PROJECT_OPERATOR;
const ALL_VIEWERS: Callers = ALL_OPERATORS | VIEWER | PROJECT_VIEWER;

#[rustfmt::skip]
const TABLE: &[(Callers, &[&str])] = &[
    // Reading. The members of a project see only its objects, and a provisioner only its own volumes.
    (ALL_VIEWERS | PROVISIONER, &[
        "Metad", "DescribeStorage", "ListVolumes", "ShowVolume", "WaitVolume", "ListSnapshots", "ShowSnapshot",
    ]),
    (ALL_VIEWERS, &[
        "Status", "GetConfig", "ListNodes", "ShowNode", "ListTrash", "MeasureVolume", "ListPolicies", "ListJobs",
        "ShowJob", "GetProperties", "ListProjects", "ListClasses", "ListPools",
    ]),
    // These responses mix all projects, often in free text.
    (CLUSTER_VIEWERS, &[
        "ListEvents", "Sample", "ListMetads", "ListVersions", "CheckStop", "ListDrives", "ShowDrive", "ListOrphans",
        "ListKeys", "ListRecords",
    ]),

    // Changing volumes and snapshots. With `SetVolume`, a provisioner can change only the I/O limits.
    (ALL_OPERATORS | PROVISIONER, &[
        "CreateVolume", "CloneVolume", "ResizeVolume", "SetVolume", "CreateSnapshots",
        "PublishVolume", "UnpublishVolume", "ClaimVolume", "RetireVolume", "ReleaseSnapshot",
    ]),
    (ALL_OPERATORS, &[
        "RenameVolume", "DeleteVolume", "RestoreVolume", "RollbackVolume", "FlattenVolume",
        "VerifyVolume", "MigrateVolume", "ReconnectVolume", "MoveVolume", "AttachPolicy", "CancelJob",
        "RenameSnapshot", "DeleteSnapshot", "ProtectSnapshot", "LabelSnapshot", SHRINK, PROTECT,
    ]),
    (CLUSTER_OPERATORS, &["CreatePolicy", "DeletePolicy"]),
    // A provisioner can read the volumes that it may clone.
    (ADMIN | PROVISIONER, &[COPY_OUT]),
    (ALL_ADMINS, &[
        "PurgeVolume", "AcceptLoss", "PlanAcceptStale", "AcceptStale", "SetQuota", "SetProject", ERASE, FORCE,
    ]),

    // NBD over TCP. Any user may open the volumes that are granted to it. A role in the whole cluster is not enough,
    // so that the certificate of a person or of a tool does not give access to all data.
    (PROJECT_ADMIN | PROJECT_OPERATOR, &[OPEN_WITHOUT_GRANT]),

    // Administering the cluster.
    (ADMIN, &[
        "SetConfig", "Examine", "SetWebhook", "ShowWebhook", READ_LOG, "ListAudit",
        "DeleteProject", "SetClass", "DeleteClass", SET_LIMITS, CHANGE_PROJECT,
        "AssignDrives", "DeletePool", "SetDriveMedia",
        "AddMetad", "SetMetadAddresses", "RemoveMetad",
        "AddNode", "DrainNode", "RemoveNode", "ReadmitNode", "RevokeNode", "SetMaintenance",
        "AddDrive", "DrainDrive", "RemoveDrive", "Balance", CANCEL_CLUSTER_JOB,
        "Backup", "AdoptVolume", "DiscardFound", "LoseDrive",
        "RotateKeys", "ExportKeys", "ImportKeys", "EraseKey", "CommitRecords", READ_SECRETS, SET_RESERVED_LABELS,
        "Token", "CancelTokens", "RotateCa", "CreateUser", "ListUsers", "DeleteUser", "GrantVolume", "RevokeVolume",
        "CreateApiToken", "ListApiTokens", "RevokeApiToken", "CheckApiToken",
    ]),

    // HTTP. A route that calls the leader for a token is checked again there, as that call.
    (ANYONE, &["GET /", "GET /assets/{*file}", "GET /healthz", "GET /ca.pem", "GET /api/v1/session"]),
    (ALL_VIEWERS, &[
        "GET /api/v1/openapi.json", "GET /api/v1/volumes", "GET /api/v1/volumes/{volume}",
        "GET /api/v1/volumes/{volume}/snapshots", "GET /api/v1/volumes/{volume}/tree", "GET /api/v1/trash",
        "GET /api/v1/volumes/{volume}/properties", "GET /api/v1/projects", "GET /api/v1/classes", "GET /api/v1/pools",
    ]),
    // These mix all projects. The dashboard's pages need them, so its login does too. blockd also serves `/metrics`.
    (CLUSTER_VIEWERS, &[
        "GET /metrics", "GET /prometheus/targets", "POST /api/v1/session", "DELETE /api/v1/session",
        "GET /api/v1/overview", "GET /api/v1/stream", "GET /api/v1/history/io", "GET /api/v1/history/capacity",
        "GET /api/v1/nodes", "GET /api/v1/drives", "GET /api/v1/jobs", "GET /api/v1/events", "GET /api/v1/keys",
        "GET /api/v1/repositories", "GET /api/v1/backups", "GET /api/v1/backups/{repository}/{volume}",
        "GET /api/v1/backup-policies", "GET /api/v1/drills", "GET /api/v1/standbys", "GET /api/v1/tiers",
        "GET /api/v1/tasks", "GET /api/v1/tasks/{task}",
    ]),
    (ALL_OPERATORS, &[
        "POST /api/v1/volumes", "DELETE /api/v1/volumes/{volume}", "POST /api/v1/volumes/{volume}/grow",
        "POST /api/v1/volumes/{volume}/clone", "POST /api/v1/volumes/{volume}/rollback",
        "POST /api/v1/volumes/{volume}/snapshots", "DELETE /api/v1/volumes/{volume}/snapshots/{snapshot}",
        "POST /api/v1/trash/{volume}/restore", "POST /api/v1/jobs/{job}/cancel",
        "PATCH /api/v1/volumes/{volume}", "POST /api/v1/volumes/{volume}/move",
    ]),
    (ALL_ADMINS, &["PATCH /api/v1/projects/{project}"]),
    (ADMIN, &[
        "POST /api/v1/nodes/{node}/drain", "POST /api/v1/nodes/{node}/undrain",
        "POST /api/v1/drives/{drive}/drain", "POST /api/v1/drives/{drive}/undrain",
        "PUT /api/v1/projects/{project}", "DELETE /api/v1/projects/{project}",
        "PUT /api/v1/classes/{class}", "PATCH /api/v1/classes/{class}", "DELETE /api/v1/classes/{class}",
        "POST /api/v1/pools/{pool}/drives", "DELETE /api/v1/pools/{pool}", "GET /api/v1/audit",
        "POST /api/v1/keys/rotate", "POST /api/v1/backups", "POST /api/v1/restores", "POST /api/v1/tasks/{task}/cancel",
    ]),

    // Between daemons.
    (ANYONE, &["EnrollmentService/Enroll"]),
    (NODE | METAD, &["EnrollmentService/Renew"]),
    (NODE, &[
        "NodeService/Register", "NodeService/RemovedDrives", "NodeService/Call", "NodeService/Watch",
        "NodeService/Report", "NodeService/Examinations", "NodeService/Examined", "NodeService/CheckApiToken",
        "NodeService/ReportAccess",
    ]),
    (METAD, &[
        "RecordAudit",
        "RaftService/Append", "RaftService/Vote", "RaftService/Probe", "RaftService/Readdress", "RaftService/Snapshot",
    ]),

    // Only on the local sockets. blockd's socket has no other callers, so its file mode is the whole check.
    (ROOT, &[
        "LocalService/Init", "LocalService/Join", "LocalService/Restore", "LocalService/RecoverFromDrives",
        "LocalService/Metad",
        "BlockdAdmin/Status", "BlockdAdmin/AddDrive", "BlockdAdmin/Sessions", "BlockdAdmin/Shutdown",
        "BlockdDevices/AttachVhostUser", "BlockdDevices/DetachVhostUser", "BlockdDevices/ListVhostUser",
        "BlockdDevices/OpenMapping", "BlockdDevices/ServeUblk", "BlockdDevices/CloseMapping",
    ]),
];

/// Returns every action in the table.
pub fn actions() -> impl Iterator<Item = &'static str> {
    TABLE.iter().flat_map(|(_, actions)| actions.iter().copied())
}

/// Returns whether the table lists `action`.
#[must_use]
pub fn lists(action: &str) -> bool {
    admits(action, ANYONE)
}

pub(crate) fn admits(action: &str, caller: Callers) -> bool {
    TABLE.iter().any(|(callers, actions)| callers & caller != 0 && actions.contains(&action))
}

pub(crate) fn principal(principal: &Principal) -> Callers {
    match principal {
        Principal::Anonymous => OTHER,
        Principal::Node => NODE,
        Principal::Metad => METAD | ADMIN,
        Principal::Root => ROOT | ADMIN,
        Principal::Holder(rights) => holder(rights),
    }
}

pub(crate) fn holder(rights: &Rights) -> Callers {
    match (rights.role, &rights.project) {
        (Role::Admin, None) => ADMIN,
        (Role::Operator, None) => OPERATOR,
        (Role::Viewer, None) => VIEWER,
        (Role::Admin, Some(_)) => PROJECT_ADMIN,
        (Role::Operator, Some(_)) => PROJECT_OPERATOR,
        (Role::Viewer, Some(_)) => PROJECT_VIEWER,
        (Role::Provisioner, _) => PROVISIONER,
        (Role::Nbd, _) => OTHER,
    }
}
