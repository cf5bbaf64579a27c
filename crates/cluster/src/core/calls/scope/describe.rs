//! Describes requests for the audit log.

use crate::core::calls::admin::{AdminRequest, Object, SnapshotName, objects};
use crate::core::placement::pools::{PoolOp, PoolRequest};
use crate::features::access::web::WebOp;
use crate::features::access::{AccessOp, Applicant};
use crate::features::keys::KeyOp;
use crate::features::projects::{CatalogRequest, Config, property};
use crate::features::publications::Action;

fn full(name: &SnapshotName) -> String {
    format!("{}@{}", name.volume, name.snapshot)
}

fn words(words: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ")
}

fn flag(name: &str, is_set: bool) -> String {
    if is_set { name.into() } else { String::new() }
}

fn settings(config: &Config) -> String {
    let labels = config.labels.iter().map(|(key, value)| format!("label:{key}={value}"));
    let removed = config.remove_labels.iter().map(|key| format!("unlabel:{key}"));
    words(property::describe(&config.properties).into_iter().chain(labels).chain(removed))
}

impl AdminRequest {
    /// Returns the names of the objects that the request concerns, separated by spaces.
    pub fn audit_object(&self) -> String {
        match self {
            AdminRequest::Access(op) => access_object(op),
            AdminRequest::SnapshotCreate { items, .. } => words(items.iter().map(|item| full(&item.name))),
            AdminRequest::VolumeRollback { name, .. }
            | AdminRequest::SnapshotDelete { name }
            | AdminRequest::SnapshotRename { name, .. }
            | AdminRequest::SnapshotProtect { name, .. }
            | AdminRequest::SnapshotLabel { name, .. } => full(name),
            AdminRequest::VolumeClone { source, snapshot: Some(snapshot), name, .. } => {
                format!("{source}@{snapshot} {name}")
            }
            AdminRequest::SettingSet { key: name, .. }
            | AdminRequest::NodeAdd { name, .. }
            | AdminRequest::NodeRejoin { name, .. }
            | AdminRequest::NodeDrain { node: name, .. }
            | AdminRequest::NodeRemove { node: name }
            | AdminRequest::NodeRename { node: name, .. }
            | AdminRequest::NodeReadmit { node: name }
            | AdminRequest::NodeMaintenance { node: name, .. }
            | AdminRequest::PolicyCreate { name, .. }
            | AdminRequest::PolicyDelete { name }
            | AdminRequest::Catalog(
                CatalogRequest::Define { name, .. } | CatalogRequest::Delete { name, .. },
            )
            | AdminRequest::Pools(PoolRequest::Change(
                PoolOp::Assign { pool: name, .. } | PoolOp::Delete { pool: name },
            )) => name.clone(),
            AdminRequest::DriveAdd { drive, .. }
            | AdminRequest::DriveRetire { drive, .. }
            | AdminRequest::DriveMove { drive, .. }
            | AdminRequest::DriveRemove { drive }
            | AdminRequest::DriveLost { drive }
            | AdminRequest::Pools(PoolRequest::Change(PoolOp::SetMedia { drive, .. })) => drive.to_string(),
            AdminRequest::Pools(PoolRequest::Change(PoolOp::Register(new))) => new.drive.to_string(),
            AdminRequest::Keys(KeyOp::Erase(key)) => key.to_string(),
            AdminRequest::Backups(request) => request.call.describe().0,
            AdminRequest::Records(commit) => words(commit.writes.keys().take(4).cloned()),
            AdminRequest::Adopt { branch, .. } | AdminRequest::Discard { branch } => branch.to_string(),
            _ => words(objects(self).into_iter().flatten().map(|object| match object {
                Object::Volume(name)
                | Object::NewName(name)
                | Object::Trashed(name)
                | Object::Project(name) => name.into(),
                Object::Job(job) => job.to_string(),
            })),
        }
    }

    /// Returns the request's arguments. The less common requests appear in their debug format, so a type that holds a
    /// secret must hide it there.
    pub fn audit_detail(&self) -> String {
        match self {
            AdminRequest::Access(op) => access_detail(op),
            AdminRequest::SettingSet { value, .. } => format!("value={value}"),
            AdminRequest::VolumeCreate { size, class, config, .. } => words([
                format!("size={size}"),
                flag(&format!("copies={}", class.copies), !class.automatic),
                settings(config),
            ]),
            AdminRequest::VolumeClone { size, config, .. } => {
                words(size.map(|size| format!("size={size}")).into_iter().chain([settings(config)]))
            }
            AdminRequest::VolumeDelete { force, with_snapshots, skip_trash, .. } => words([
                flag("now", *skip_trash),
                flag("with-snapshots", *with_snapshots),
                force.iter().map(|reason| format!("force={reason:?}")).collect(),
            ]),
            AdminRequest::VolumeResize { size, shrink, .. } => {
                words([format!("size={size}"), flag("discard", shrink.is_some_and(|shrink| shrink.discard))])
            }
            // The mount history is the proof that a node has the drive.
            AdminRequest::DriveMove { to, .. } => format!("to={to}"),
            AdminRequest::VolumeRewind { minute_ms, .. } => {
                format!("to={}", proto::text::format_minute(*minute_ms))
            }
            AdminRequest::VolumeGrow { by, .. } => format!("by={by}"),
            AdminRequest::VolumeRollback { safety, .. } => flag("no-safety-snapshot", safety.is_none()),
            AdminRequest::SnapshotCreate { protect_until_ms: until, .. } => {
                flag(&format!("protect_until_ms={until}"), *until > 0)
            }
            AdminRequest::Catalog(CatalogRequest::Define { edits, .. }) => words(property::describe(edits)),
            AdminRequest::Catalog(CatalogRequest::Configure { change, config, .. }) => {
                let copies = change.copies.map(|copies| format!("copies={copies}"));
                let minimum = change.min_in_sync.map(|minimum| format!("min_in_sync={minimum}"));
                words(copies.into_iter().chain(minimum).chain([settings(config)]))
            }
            // The ticket lets its holder take the volume over.
            AdminRequest::Provision {
                action: Action::Claim { host, .. } | Action::ClaimAt { host, .. },
                ..
            } => format!("host={host}"),
            AdminRequest::Provision { action, .. } => format!("{action:?}"),
            AdminRequest::Keys(KeyOp::Rewrap(keys) | KeyOp::Import(keys)) => format!("keys={}", keys.len()),
            AdminRequest::Backups(request) => request.call.describe().1,
            // The values and the tickets may be secret.
            AdminRequest::Records(commit) => commit.event.iter().map(|event| event.text.clone()).collect(),
            AdminRequest::Keys(KeyOp::Erase(_))
            | AdminRequest::VolumeRename { .. }
            | AdminRequest::VolumeRestore { .. }
            | AdminRequest::VolumePurge { .. }
            | AdminRequest::SnapshotDelete { .. }
            | AdminRequest::Catalog(CatalogRequest::Delete { .. }) => String::new(),
            other => format!("{other:?}"),
        }
    }
}

fn access_object(op: &AccessOp) -> String {
    match op {
        AccessOp::UserCreate { name, .. } | AccessOp::UserDelete { name } => format!("user/{name}"),
        AccessOp::Web(WebOp::TokenCreate { name, .. } | WebOp::TokenRevoke { name }) => {
            format!("token/{name}")
        }
        AccessOp::Web(WebOp::Login(op)) => op.audit_object(),
        AccessOp::Grant { volume, user, .. } | AccessOp::Revoke { volume, user } => {
            format!("{volume} user/{user}")
        }
        AccessOp::MetadMove { id, .. } | AccessOp::MetadRemove { id } => format!("metad/{id}"),
        AccessOp::NodeRevoke { name }
        | AccessOp::Enroll {
            applicant: Applicant::Node { name, .. } | Applicant::Metad { name, .. }, ..
        } => name.clone(),
        _ => String::new(),
    }
}

/// Even the digests of tokens stay out of the log, because it is copied to other systems.
fn access_detail(op: &AccessOp) -> String {
    match op {
        AccessOp::TokenCreate { ttl_ms, node_only, .. } => {
            words([format!("ttl_ms={ttl_ms}"), flag("node-only", *node_only)])
        }
        AccessOp::Enroll { applicant: Applicant::Node { address, .. }, .. } => {
            format!("node address={address}")
        }
        AccessOp::Enroll { applicant: Applicant::Metad { address, .. }, .. } => {
            format!("metad address={address}")
        }
        AccessOp::MetadMove { address, .. } => format!("address={address}"),
        AccessOp::UserCreate { user, replace, .. } => {
            words([format!("role={}", user.role), flag("replace", *replace)])
        }
        AccessOp::Web(WebOp::TokenCreate { rights, replace, .. }) => {
            words([format!("role={rights}"), flag("replace", *replace)])
        }
        AccessOp::Grant { read_only, .. } => flag("read-only", *read_only),
        AccessOp::Web(WebOp::Login(op)) => op.audit_detail(),
        AccessOp::Rotate(step) => format!("{step:?}"),
        AccessOp::Log(event) => event.to_string(),
        _ => String::new(),
    }
}
