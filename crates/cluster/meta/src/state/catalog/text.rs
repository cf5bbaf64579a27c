//! The events and refusals of the catalog, and their wording.

use super::{Owner, Property, Source};
use crate::api::refusal::AdminRefusal;
use proto::ErrorCode;
use proto::text::format_size;
use serde::{Deserialize, Serialize};
use std::fmt;
use tenancy::properties::{Change, exact_size};

/// The number of users that a refusal names.
const USERS_SHOWN: usize = 5;

/// An event. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum CatalogEvent {
    Defined { owner: Owner, name: String, is_new: bool, settings: Vec<String> },
    Deleted { owner: Owner, name: String, is_preset: bool },
    Configured { name: String, settings: Vec<String> },
    Expired { name: String },
}

impl CatalogEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            CatalogEvent::Defined { owner: Owner::Project, .. } => "ProjectSet",
            CatalogEvent::Defined { .. } => "ClassSet",
            CatalogEvent::Deleted { owner: Owner::Project, .. } => "ProjectDeleted",
            CatalogEvent::Deleted { .. } => "ClassDeleted",
            CatalogEvent::Configured { .. } => "VolumeConfigured",
            CatalogEvent::Expired { .. } => "VolumeExpired",
        }
    }
}

impl fmt::Display for CatalogEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CatalogEvent::Defined { owner, name, is_new, settings } => {
                let (verb, colon) = (
                    if *is_new { "Created" } else { "Changed" },
                    if settings.is_empty() { "" } else { ": " },
                );
                write!(f, "{verb} {owner} {name}{colon}{}", settings.join(", "))
            }
            CatalogEvent::Deleted { name, is_preset: true, .. } => {
                write!(f, "Reset class {name} to its preset")
            }
            CatalogEvent::Deleted { owner, name, .. } => write!(f, "Deleted {owner} {name}"),
            CatalogEvent::Configured { name, settings } => {
                write!(f, "Changed volume {name}: {}", settings.join(", "))
            }
            CatalogEvent::Expired { name } => write!(f, "Volume {name} has expired"),
        }
    }
}

/// A refusal. Variants are stored by position, so new ones go at the end. Sizes are in bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum CatalogRefusal {
    /// An `owner` has no such property.
    UnknownProperty { owner: Owner, key: String },
    /// The value is not one of those that `expected` describes.
    BadValue { property: Property, value: String, expected: String },
    /// The property of the existing volume `name` cannot be changed in this way.
    OnlyAtCreation { name: String, property: Property },
    /// No project or class has this name.
    NotFound { owner: Owner, name: String },
    /// No pool has this name.
    NoPool { name: String },
    /// A project or class has this name.
    Exists { owner: Owner, name: String },
    /// The name is a keyword of the properties.
    Reserved { name: String },
    /// There are `limit` projects or classes already.
    TooMany { owner: Owner, limit: u64 },
    /// The class is an unchanged preset.
    Preset { name: String },
    /// `users`, and `more` others, depend on `object`.
    InUse { object: String, users: Vec<String>, more: u64 },
    /// The volume would exceed the `max_volume_size` that `source` sets.
    TooLarge { name: String, size: u64, limit: u64, source: Source },
    /// The volume and the `others` of its project would exceed its `quota`.
    QuotaExceeded { name: String, size: u64, project: String, others: u64, quota: u64 },
    /// The pool would be provisioned to `percent` of its capacity, above the project's `limit`.
    Overcommitted { project: String, pool: String, percent: u64, limit: u64 },
    /// The volume `needs` more snapshots than the `max_snapshots` that `source` sets.
    TooManySnapshots { name: String, needs: u64, limit: u64, source: Source },
}

impl From<CatalogRefusal> for AdminRefusal {
    fn from(refusal: CatalogRefusal) -> AdminRefusal {
        AdminRefusal::Catalog(refusal)
    }
}

/// Returns the command that changes a limit at its source.
fn raise(source: &Source, property: Property) -> String {
    format!(
        "ask an administrator to run blockctl {} {property}=...",
        source.to_string().replacen(' ', " set ", 1)
    )
}

impl CatalogRefusal {
    pub(super) fn in_use(object: String, mut users: Vec<String>) -> CatalogRefusal {
        let more = users.len().saturating_sub(USERS_SHOWN) as u64;
        users.truncate(USERS_SHOWN);
        CatalogRefusal::InUse { object, users, more }
    }

    /// Returns the error code.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            CatalogRefusal::UnknownProperty { .. } => ErrorCode::UNKNOWN_PROPERTY,
            CatalogRefusal::BadValue { .. } | CatalogRefusal::Reserved { .. } => ErrorCode::INVALID_PROPERTY,
            CatalogRefusal::OnlyAtCreation { .. } => ErrorCode::FIXED_PROPERTY,
            CatalogRefusal::NotFound { .. } | CatalogRefusal::NoPool { .. } => ErrorCode::NOT_FOUND,
            CatalogRefusal::Exists { .. } => ErrorCode::NAME_IN_USE,
            CatalogRefusal::InUse { .. } | CatalogRefusal::Preset { .. } => ErrorCode::DEFINITION_IN_USE,
            CatalogRefusal::TooLarge { .. } => ErrorCode::VOLUME_TOO_LARGE,
            CatalogRefusal::QuotaExceeded { .. } => ErrorCode::PROJECT_QUOTA,
            CatalogRefusal::Overcommitted { .. } => ErrorCode::OVERCOMMITTED,
            CatalogRefusal::TooManySnapshots { .. } => ErrorCode::SNAPSHOT_LIMIT,
            CatalogRefusal::TooMany { .. } => ErrorCode::TOO_MANY_DEFINITIONS,
        }
    }

    /// Returns the message, the cause and the remedy.
    #[expect(clippy::too_many_lines, reason = "one arm per refusal")]
    pub fn text(&self) -> (String, String, String) {
        match self {
            CatalogRefusal::UnknownProperty { owner, key } => {
                let keys = Property::of(*owner).map(Property::key);
                let keys = format!("its properties are {}", Vec::from_iter(keys).join(", "));
                (
                    format!("A {owner} has no property {key:?}"),
                    keys,
                    "docs/guides/projects.md describes them".into(),
                )
            }
            CatalogRefusal::BadValue { property, value, expected } => (
                format!("Invalid value {value:?} for {property}"),
                format!("expected {expected}"),
                format!("correct the value, or remove the property with {property}=inherit"),
            ),
            CatalogRefusal::OnlyAtCreation { name, property } => (
                format!("Cannot change {property} of volume {name} in this way"),
                "a volume takes this property from its class or project only when it is created".into(),
                match property.spec().change {
                    Change::Set => "give a value instead of inherit".into(),
                    Change::Other(advice) => advice.into(),
                    Change::Move => format!("blockctl volume move {name} --help"),
                },
            ),
            CatalogRefusal::NotFound { owner, name } => (
                format!("{} {name} not found", owner.capitalized()),
                format!("no {owner} has this name"),
                format!("see blockctl {owner} list, or run blockctl {owner} create {name}"),
            ),
            CatalogRefusal::NoPool { name } => (
                format!("Pool {name} not found"),
                "no pool has this name".into(),
                "blockctl pool list".into(),
            ),
            CatalogRefusal::Exists { owner, name } => (
                format!("{} {name} already exists", owner.capitalized()),
                format!("{owner} names must be unique"),
                format!("to change it, run blockctl {owner} set {name} KEY=VALUE"),
            ),
            CatalogRefusal::Reserved { name } => (
                format!("The name {name} is reserved"),
                "it has a meaning as the value of a property".into(),
                "choose another name".into(),
            ),
            CatalogRefusal::TooMany { owner, limit } => (
                format!("Cannot create another {owner}"),
                format!("a cluster can have at most {limit}"),
                format!("delete one that is not in use: blockctl {owner} list"),
            ),
            CatalogRefusal::Preset { name } => (
                format!("Class {name} cannot be deleted"),
                "it is a preset that every cluster has".into(),
                format!("to change it, run blockctl class set {name} KEY=VALUE"),
            ),
            CatalogRefusal::InUse { object, users, more } => (
                format!("{object} is in use"),
                format!(
                    "it is used by {}{}",
                    users.join(", "),
                    if *more > 0 { format!(" and {more} more") } else { String::new() }
                ),
                "change or delete those first; blockctl volume purge erases a volume in the trash".into(),
            ),
            CatalogRefusal::TooLarge { name, size, limit, source } => (
                format!("Volume {name} cannot have a size of {}", exact_size(*size)),
                format!("{source} limits each volume to {}", exact_size(*limit)),
                format!("choose a smaller size, or {}", raise(source, Property::MaxVolumeSize)),
            ),
            CatalogRefusal::QuotaExceeded { name, size, project, others, quota } => (
                format!(
                    "Volume {name} with {} would exceed the quota of project {project}",
                    format_size(*size)
                ),
                format!(
                    "the quota is {}, and the project's other volumes take {}",
                    format_size(*quota),
                    format_size(*others)
                ),
                format!(
                    "delete or shrink a volume, or {}",
                    raise(&Source::Project(project.clone()), Property::Quota)
                ),
            ),
            CatalogRefusal::Overcommitted { project, pool, percent, limit } => (
                format!("Project {project} cannot provision more space in pool {pool}"),
                format!(
                    "the volumes and their copies could then grow to {percent}% of its capacity; the limit is {limit}%"
                ),
                format!("add drives, or {}", raise(&Source::Project(project.clone()), Property::Overcommit)),
            ),
            CatalogRefusal::TooManySnapshots { name, needs, limit, source } => (
                format!(
                    "Volume {name} cannot have {needs} snapshots, counting those that its policies retain"
                ),
                format!("{source} limits each volume to {limit}"),
                format!(
                    "delete a snapshot, use a policy that retains fewer, or {}",
                    raise(source, Property::MaxSnapshots)
                ),
            ),
        }
    }
}
