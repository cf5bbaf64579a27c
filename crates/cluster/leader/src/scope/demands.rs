//! The demands of a request: the objects that it names, and the rights that its options need.

use crate::admin::{AdminRequest, ShrinkOptions};
use meta::MetaState;
use meta::catalog::is_required;
use meta::catalog::{CatalogRequest, Edits, Property, WriteMode};
use meta::model::{Job, JobKind};

use proto::VolumeId;
use proto::names::project_of;
use tenancy::roles::privileges::{
    CANCEL_CLUSTER_JOB, CHANGE_MARKS, CHANGE_PROJECT, COPY_OUT, ERASE, FORCE, PROTECT, Privilege, SET_LIMITS,
    SHRINK,
};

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
    let marks = changes_marks(request).then_some(CHANGE_MARKS);
    [uses_force.then_some(FORCE), other, copies_out.then_some(COPY_OUT), marks].into_iter().flatten()
}

fn changes_marks(request: &AdminRequest) -> bool {
    let (set, removed) = match request {
        AdminRequest::SnapshotCreate { labels, .. } => (labels, None),
        AdminRequest::SnapshotLabel { set, remove, .. } => (set, Some(remove)),
        AdminRequest::VolumeCreate { config, .. }
        | AdminRequest::VolumeClone { config, .. }
        | AdminRequest::Catalog(CatalogRequest::Configure { config, .. }) => {
            (&config.labels, Some(&config.remove_labels))
        }
        _ => return false,
    };
    set.keys().chain(removed.into_iter().flatten()).any(|key| schema::marks::is_mark(key))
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
