//! The demands of a request: the objects that it names, and the rights that its options need.

use crate::core::branches::rows::ClassChange;
use crate::core::calls::admin::{AdminRequest, ShrinkOptions, SnapshotName};
use crate::core::jobs::rows::{Job, JobKind};
use crate::features::projects::{CatalogRequest, Edits, Owner, Property, WriteMode, is_required};
use crate::features::publications::Action;
use crate::state::MetaState;
use proto::VolumeId;
use proto::names::project_of;
use schema::properties::Value;
use schema::roles::privileges::{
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
        AdminRequest::VolumeResize { shrink: Some(_), .. } => Some(SHRINK),
        AdminRequest::SnapshotCreate { protect_until_ms: 1.., .. } => Some(PROTECT),
        AdminRequest::JobCancel { job } => state
            .jobs()
            .get(job)
            .filter(|job| job.kind.is_move() && volume_of(state, job).is_none())
            .and(Some(CANCEL_CLUSTER_JOB)),
        _ => changes_limits(state, request).then_some(SET_LIMITS),
    };
    let erase = erases(state, request).then_some(ERASE);
    let marks = changes_marks(request).then_some(CHANGE_MARKS);
    [uses_force.then_some(FORCE), erase, other, change_of_readers(state, request), marks]
        .into_iter()
        .flatten()
}

/// Returns whether data that passes from the name `from` to the name `to` gets other readers. The members of a project
/// can open all its volumes, whereas a grant stays with its volume under any name.
pub(crate) fn changes_readers(from: &str, to: &str) -> bool {
    project_of(from) != project_of(to)
}

/// Returns the privilege that the request needs if it gives existing data a name with other readers.
fn change_of_readers(state: &MetaState, request: &AdminRequest) -> Option<Privilege> {
    let (from, to, privilege) = match request {
        AdminRequest::VolumeRename { name, to } => (name.as_str(), to, CHANGE_PROJECT),
        AdminRequest::VolumeRestore { name, to: Some(to) } => {
            (trashed_name(state, name)?, to, CHANGE_PROJECT)
        }
        AdminRequest::VolumeClone { source, name, .. } => (source.as_str(), name, COPY_OUT),
        _ => return None,
    };
    changes_readers(from, to).then_some(privilege)
}

/// Returns whether the request destroys existing data, or removes the safeguard that keeps it.
fn erases(state: &MetaState, request: &AdminRequest) -> bool {
    match request {
        AdminRequest::VolumeDelete { skip_trash: true, .. }
        | AdminRequest::VolumeRollback { safety: None, .. }
        | AdminRequest::VolumeResize { shrink: Some(ShrinkOptions { discard: true }), .. } => true,
        AdminRequest::Backups(request) => request.call.gives_up_cold_data(),
        // Under another name, a safety snapshot would be an ordinary one.
        AdminRequest::SnapshotDelete { name: SnapshotName { volume, snapshot } }
        | AdminRequest::SnapshotRename { name: SnapshotName { volume, snapshot }, .. }
        | AdminRequest::Provision { name: volume, action: Action::ReleaseSnapshot { name: snapshot } } => {
            let found = state.volume_named(volume).and_then(|(id, _)| state.snapshot_named(id, snapshot));
            found.is_some_and(|(_, row)| schema::marks::is_safety_snapshot(&row.name, &row.labels))
        }
        AdminRequest::VolumeSet { name, change } => endangers(state, name, *change, &Edits::new()),
        AdminRequest::Catalog(CatalogRequest::Configure { name, change, config }) => {
            endangers(state, name, *change, &config.properties)
        }
        _ => false,
    }
}

/// Returns whether the request can shorten a rewind history. That needs no privilege beyond the call,
/// but a fresh login.
pub(super) fn drops_history(state: &MetaState, request: &AdminRequest) -> bool {
    let sets_window =
        |edits: &Edits| edits.contains_key(&Property::Rewind) || edits.contains_key(&Property::Class);
    match request {
        AdminRequest::Catalog(CatalogRequest::Configure { name, config, .. }) => {
            sets_window(&config.properties)
                && state.volume_named(name).is_some_and(|(id, _)| state.rewind_window_ms(id) > 0)
        }
        AdminRequest::Catalog(CatalogRequest::Define { mode, edits, .. }) => {
            *mode == WriteMode::Replace || (*mode == WriteMode::Update && sets_window(edits))
        }
        // Deleting a preset resets it, even while volumes use it.
        AdminRequest::Catalog(CatalogRequest::Delete { owner: Owner::Class, name }) => {
            state.class_named(name).is_some_and(|class| class.contains_key(&Property::Rewind))
        }
        // The volume may have inherited its window from the project that it leaves.
        AdminRequest::VolumeRename { name, to } => {
            project_of(name) != project_of(to)
                && state.volume_named(name).is_some_and(|(id, _)| state.rewind_window_ms(id) > 0)
        }
        _ => false,
    }
}

/// Returns whether new settings lower the redundancy of the volume `name`, make it expire, or take away its trash.
/// A new class does none of that, because a volume takes these properties from its class only when it is created.
fn endangers(state: &MetaState, name: &str, change: ClassChange, edits: &Edits) -> bool {
    let Some((_, volume)) = state.volume_named(name) else { return false };
    let class = state.branches()[&volume.branch].class;
    let number = |property: Property| edits.get(&property)?.as_ref()?.number();
    let lowers = |property, field: Option<u8>, old: u8| {
        number(property).or(field.map(u64::from)).is_some_and(|new| new < u64::from(old))
    };
    lowers(Property::Copies, change.copies, class.copies)
        || lowers(Property::MinInSync, change.min_in_sync, class.min_in_sync)
        || number(Property::ExpiresAfter).is_some()
        || edits.get(&Property::ClaimTrash) == Some(&Some(Value::switch(false)))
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
            is_rest_kept
                && config.properties.keys().all(|key| key.is_limit() || key.is_claim_limit())
                && owns(name)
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
        let new = limit(new, property);
        let old = limit(old, property);
        match property {
            Property::Burst => is_throttled && new.unwrap_or(0) > old.unwrap_or(0),
            _ => new.unwrap_or(u64::MAX) > old.unwrap_or(u64::MAX),
        }
    })
}
