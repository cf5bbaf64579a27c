//! The demands of a request: the objects that it names, and the rights that its options need.

use crate::admin::{AdminRequest, ShrinkOptions};
use crate::backups::Call;
use meta::MetaState;
use meta::catalog::encryption::is_required;
use meta::catalog::{CatalogRequest, Edits, Owner, Property, WriteMode};
use meta::model::{Job, JobKind};
use meta::pools::PoolRequest;
use meta::records::RESERVED_LABELS;
use proto::names::project_of;
use proto::{JobId, VolumeId};
use tenancy::roles::privileges::{
    CANCEL_CLUSTER_JOB, CHANGE_PROJECT, COPY_OUT, ERASE, FORCE, PROTECT, Privilege, SET_LIMITS,
    SET_RESERVED_LABELS, SHRINK,
};

/// Something that a request names.
pub(super) enum Object<'a> {
    /// An existing volume.
    Volume(&'a str),
    /// The name that a volume is going to have.
    NewName(&'a str),
    /// A volume in the trash, by name or ID.
    Trashed(&'a str),
    Job(JobId),
    Project(&'a str),
}

/// Returns the objects that a request names, or `None` if it concerns the whole cluster.
pub(super) fn objects(request: &AdminRequest) -> Option<Vec<Object<'_>>> {
    use Object::{NewName, Trashed, Volume};
    Some(match request {
        // `Scope::redact` filters the responses.
        AdminRequest::ClusterStatus
        | AdminRequest::SettingsGet
        | AdminRequest::NodeList
        | AdminRequest::NodeShow { .. }
        | AdminRequest::DriveList
        | AdminRequest::Pools(PoolRequest::List)
        | AdminRequest::Catalog(CatalogRequest::List { .. })
        | AdminRequest::VolumeList
        | AdminRequest::TrashList
        | AdminRequest::JobList
        | AdminRequest::PolicyList { .. }
        | AdminRequest::SnapshotList { volume: None } => Vec::new(),
        AdminRequest::VolumeShow { name }
        | AdminRequest::VolumeWait { name, .. }
        | AdminRequest::VolumeResize { name, .. }
        | AdminRequest::VolumeGrow { name, .. }
        | AdminRequest::VolumeReconnect { name }
        | AdminRequest::VolumeMigrate { name, .. }
        | AdminRequest::VolumeSet { name, .. }
        | AdminRequest::VolumeDelete { name, .. }
        | AdminRequest::VolumeAcceptLoss { name, .. }
        | AdminRequest::VolumeStalePlan { name }
        | AdminRequest::VolumeAcceptStale { name, .. }
        | AdminRequest::VolumeVerify { name, .. }
        | AdminRequest::VolumeSpace { name, .. }
        | AdminRequest::VolumeFlatten { name }
        | AdminRequest::VolumeQuota { name, .. }
        | AdminRequest::Provision { name, .. }
        | AdminRequest::Pools(PoolRequest::Move { name, .. })
        | AdminRequest::Catalog(
            CatalogRequest::Configure { name, .. } | CatalogRequest::Properties { name },
        )
        | AdminRequest::PolicyAttach { volume: name, .. }
        | AdminRequest::PolicyDetach { volume: name, .. }
        | AdminRequest::SnapshotList { volume: Some(name) } => vec![Volume(name)],
        AdminRequest::VolumeRollback { name, .. }
        | AdminRequest::SnapshotShow { name }
        | AdminRequest::SnapshotDelete { name }
        | AdminRequest::SnapshotRename { name, .. }
        | AdminRequest::SnapshotProtect { name, .. }
        | AdminRequest::SnapshotLabel { name, .. } => vec![Volume(&name.volume)],
        AdminRequest::SnapshotCreate { items, .. } => {
            items.iter().map(|item| Volume(&item.name.volume)).collect()
        }
        AdminRequest::VolumeCreate { name, .. } => vec![NewName(name)],
        AdminRequest::VolumeRename { name, to } => vec![Volume(name), NewName(to)],
        AdminRequest::VolumeClone { source, name, .. } => vec![Volume(source), NewName(name)],
        AdminRequest::VolumeRestore { name, to: Some(to) } => vec![Trashed(name), NewName(to)],
        AdminRequest::VolumeRestore { name, to: None } | AdminRequest::VolumePurge { name } => {
            vec![Trashed(name)]
        }
        AdminRequest::JobShow { job } | AdminRequest::JobCancel { job } => vec![Object::Job(*job)],
        AdminRequest::Catalog(CatalogRequest::Define { owner: Owner::Project, name, .. }) => {
            vec![Object::Project(name)]
        }
        AdminRequest::Backups(request) => match &request.call {
            // The handler filters the response.
            Call::ListBackups(_) => Vec::new(),
            Call::StartBackup(request) => request.volumes.iter().map(|name| Volume(name)).collect(),
            Call::StartRestore(request) => vec![NewName(&request.name)],
            Call::CancelJob(request) => vec![Object::Job(JobId(request.id))],
            _ => return None,
        },
        _ => return None,
    })
}

/// Returns the actions that the request's options amount to, beyond the call itself.
pub(super) fn privileges(state: &MetaState, request: &AdminRequest) -> impl Iterator<Item = Privilege> {
    let uses_force = matches!(
        request,
        AdminRequest::VolumeDelete { force: Some(_), .. }
            | AdminRequest::VolumeMigrate { force: Some(_), .. }
            | AdminRequest::SnapshotProtect { force: Some(_), .. }
    );
    let other = match request {
        AdminRequest::VolumeDelete { skip_trash: true, .. }
        | AdminRequest::VolumeRollback { safety: None, .. }
        | AdminRequest::VolumeResize { shrink: Some(ShrinkOptions { discard: true }), .. } => Some(ERASE),
        AdminRequest::VolumeResize { shrink: Some(_), .. } => Some(SHRINK),
        AdminRequest::SnapshotCreate { protect_until_ms: 1.., .. } => Some(PROTECT),
        AdminRequest::JobCancel { job } => state
            .jobs()
            .get(job)
            .filter(|job| job.kind.is_move() && volume_of(state, job).is_none())
            .and(Some(CANCEL_CLUSTER_JOB)),
        AdminRequest::VolumeRename { name, to } => {
            (project_of(name) != project_of(to)).then_some(CHANGE_PROJECT)
        }
        AdminRequest::VolumeRestore { name, to: Some(to) } => trashed_name(state, name)
            .filter(|name| project_of(name) != project_of(to))
            .and(Some(CHANGE_PROJECT)),
        _ => changes_limits(state, request).then_some(SET_LIMITS),
    };
    let copies_out = matches!(request, AdminRequest::VolumeClone { source, name, .. }
        if project_of(source).is_some_and(|project| project_of(name) != Some(project)));
    let reserved = sets_reserved_label(request).then_some(SET_RESERVED_LABELS);
    [uses_force.then_some(FORCE), other, copies_out.then_some(COPY_OUT), reserved].into_iter().flatten()
}

fn sets_reserved_label(request: &AdminRequest) -> bool {
    let labels = match request {
        AdminRequest::SnapshotCreate { labels, .. } | AdminRequest::SnapshotLabel { set: labels, .. } => {
            labels
        }
        AdminRequest::VolumeCreate { config, .. }
        | AdminRequest::VolumeClone { config, .. }
        | AdminRequest::Catalog(CatalogRequest::Configure { config, .. }) => &config.labels,
        _ => return false,
    };
    labels.keys().any(|key| RESERVED_LABELS.iter().any(|prefix| key.starts_with(prefix)))
}

/// Returns false for a `SetVolume` call, unless it changes only the I/O limits of a volume that the caller `owns`.
pub(super) fn is_provisioning(request: &AdminRequest, owns: impl Fn(&str) -> bool) -> bool {
    match request {
        AdminRequest::VolumeSet { .. } => false,
        AdminRequest::Catalog(CatalogRequest::Configure { name, change, config }) => {
            let is_rest_kept =
                *change == Default::default() && config.labels.is_empty() && config.remove_labels.is_empty();
            is_rest_kept && config.properties.keys().all(|key| key.is_limit()) && owns(name)
        }
        _ => true,
    }
}

/// Returns the name of the volume in the trash that `word` denotes.
pub(super) fn trashed_name<'a>(state: &'a MetaState, word: &str) -> Option<&'a str> {
    Some(&state.trash()[&state.find_trashed(word).ok()?].volume.name)
}

/// Returns the volume that a job works on.
pub(super) fn volume_of(state: &MetaState, job: &Job) -> Option<VolumeId> {
    match job.kind {
        JobKind::MoveVolume { volume } => Some(volume),
        _ => Some(state.branches().get(&job.branch)?.volume),
    }
}

/// Returns whether the request sets a limit within a project, or replaces a class by a less restrictive one there.
fn changes_limits(state: &MetaState, request: &AdminRequest) -> bool {
    let default_class = |project: &str| state.project(project)?.properties.get(&Property::Class)?.name();
    let class_of = |volume: &str| state.class_of(state.volume_named(volume)?.0);
    let lifts = |edits: &Edits, old: Option<&str>| {
        let new = edits.get(&Property::Class).map(|class| class.as_ref().and_then(|class| class.name()));
        edits.keys().any(|property| property.is_limit()) || new.is_some_and(|new| is_looser(state, new, old))
    };
    match request {
        AdminRequest::VolumeCreate { name, config, .. } => {
            project_of(name).is_some_and(|project| lifts(&config.properties, default_class(project)))
        }
        AdminRequest::VolumeClone { source, name, config, .. } => project_of(name).is_some_and(|project| {
            lifts(&config.properties, default_class(project)) || lifts(&config.properties, class_of(source))
        }),
        AdminRequest::Catalog(CatalogRequest::Configure { name, config, .. }) => {
            project_of(name).is_some() && lifts(&config.properties, class_of(name))
        }
        // The other modes remove the limits that they do not mention.
        AdminRequest::Catalog(CatalogRequest::Define { name, mode, edits, .. }) => {
            let is_required = state.project(name).is_some_and(|project| is_required(&project.properties));
            let lifts_requirement = is_required && edits.contains_key(&Property::Encryption);
            *mode != WriteMode::Update || lifts_requirement || lifts(edits, default_class(name))
        }
        _ => false,
    }
}

/// Returns whether the class `new` allows more than the class `old` in any respect.
fn is_looser(state: &MetaState, new: Option<&str>, old: Option<&str>) -> bool {
    let limit = |class: Option<&str>, property| state.class_named(class?)?.get(&property)?.number();
    let is_throttled = limit(old, Property::Iops).or(limit(old, Property::Throughput)).is_some();
    let requires = |class: Option<&str>| {
        class.and_then(|name| state.class_named(name)).is_some_and(|all| is_required(&all))
    };
    if requires(old) && !requires(new) {
        return true;
    }
    Property::all().filter(|property| property.is_limit()).any(|property| {
        let (new, old) = (limit(new, property), limit(old, property));
        match property {
            Property::Burst => is_throttled && new.unwrap_or(0) > old.unwrap_or(0),
            _ => new.unwrap_or(u64::MAX) > old.unwrap_or(u64::MAX),
        }
    })
}
