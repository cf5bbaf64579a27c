//! The events and refusals of the catalog, and their wording.

use super::Source;
use crate::properties::{Change, Property, Syntax, exact_size};
use crate::rows::Owner;
use proto::text::{ParseError, format_size, parse_typed_size};
use std::fmt;

/// The number of users that a refusal names.
const USERS_SHOWN: usize = 5;

/// An event.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum CatalogEvent {
    Defined { owner: Owner, name: String, is_new: bool, settings: Vec<String> },
    Deleted { owner: Owner, name: String, is_preset: bool },
    Configured { name: String, settings: Vec<String> },
    Expired { name: String },
}

impl fmt::Display for CatalogEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CatalogEvent::Defined { owner, name, is_new, settings } => {
                let verb = if *is_new { "Created" } else { "Changed" };
                let colon = if settings.is_empty() { "" } else { ": " };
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

errors::refusals! {
    /// A refusal. Sizes are in bytes.
    pub enum CatalogRefusal {
        /// An `owner` has no such property.
        UnknownProperty { owner: Owner, key: String } => UNKNOWN_PROPERTY {
            message: format!("A {owner} has no property {key:?}"),
            cause: format!(
                "its properties are {}",
                Vec::from_iter(Property::of(*owner).map(Property::key)).join(", ")
            ),
            fix: "docs/reference/properties.md describes them",
        }
        /// The value is not one of those that `expected` describes.
        BadValue { property: Property, value: String, expected: String } => INVALID_PROPERTY {
            message: format!("Invalid value {value:?} for {property}"),
            cause: match (property.spec().syntax, parse_typed_size(value)) {
                (Syntax::Size | Syntax::Rate(_), Err(error @ ParseError::SizeWithoutUnit(_))) => error.to_string(),
                _ => format!("expected {expected}"),
            },
            fix: "correct the value; docs/reference/properties.md describes the properties",
        }
        /// The property of the existing volume `name` cannot be changed in this way.
        OnlyAtCreation { name: String, property: Property } => FIXED_PROPERTY {
            message: format!("Cannot change {property} of volume {name} in this way"),
            cause: "a volume takes this property from its class or project only when it is created",
            fix: match property.spec().change {
                Change::Set => "give a value instead of inherit".into(),
                Change::Other(advice) => advice.into(),
                Change::Move => format!("blockctl volume move {name} --help"),
            },
        }
        /// No project or class has this name.
        NotFound { owner: Owner, name: String } => NOT_FOUND {
            message: format!("{} {name} not found", owner.capitalized()),
            cause: format!("no {owner} has this name"),
            fix: format!("see blockctl {owner} list, or run blockctl {owner} create {name}"),
        }
        /// No pool has this name.
        NoPool { name: String } => NOT_FOUND {
            message: format!("Pool {name} not found"),
            cause: "no pool has this name",
            fix: "blockctl pool list",
        }
        /// A project or class has this name.
        Exists { owner: Owner, name: String } => NAME_IN_USE {
            message: format!("{} {name} already exists", owner.capitalized()),
            cause: format!("{owner} names must be unique"),
            fix: format!("to change it, run blockctl {owner} set {name} KEY=VALUE"),
        }
        /// The name is a keyword of the properties.
        Reserved { name: String } => INVALID_PROPERTY {
            message: format!("The name {name} is reserved"),
            cause: "it has a meaning as the value of a property",
            fix: "choose another name",
        }
        /// There are `limit` projects or classes already.
        TooMany { owner: Owner, limit: u64 } => TOO_MANY_DEFINITIONS {
            message: format!("Cannot create another {owner}"),
            cause: format!("a cluster can have at most {limit}"),
            fix: format!("delete one that is not in use: blockctl {owner} list"),
        }
        /// The class is an unchanged preset.
        Preset { name: String } => DEFINITION_IN_USE {
            message: format!("Class {name} cannot be deleted"),
            cause: "it is a preset that every cluster has",
            fix: format!("to change it, run blockctl class set {name} KEY=VALUE"),
        }
        /// `users`, and `more` others, depend on `object`.
        InUse { object: String, users: Vec<String>, more: u64 } => DEFINITION_IN_USE {
            message: format!("{object} is in use"),
            cause: format!(
                "it is used by {}{}",
                users.join(", "),
                if *more > 0 { format!(" and {more} more") } else { String::new() }
            ),
            fix: "change or delete those first; to erase a volume in the trash: blockctl volume purge VOLUME",
        }
        /// The volume would exceed the `max_volume_size` that `source` sets.
        TooLarge { name: String, size: u64, limit: u64, source: Source } => VOLUME_TOO_LARGE {
            message: format!("Volume {name} cannot have a size of {}", exact_size(*size)),
            cause: format!("{source} limits each volume to {}", exact_size(*limit)),
            fix: format!("choose a smaller size, or {}", raise(source, Property::MaxVolumeSize)),
        }
        /// The volume and the `others` of its project would exceed its `quota`.
        QuotaExceeded { name: String, size: u64, project: String, others: u64, quota: u64 } => PROJECT_QUOTA {
            message: format!(
                "Volume {name} with {} would exceed the quota of project {project}",
                format_size(*size)
            ),
            cause: format!(
                "the quota is {}, and the project's other volumes take {}",
                format_size(*quota),
                format_size(*others)
            ),
            fix: format!(
                "delete or shrink a volume, or {}",
                raise(&Source::Project(project.clone()), Property::Quota)
            ),
        }
        /// The pool would be provisioned to `percent` of its capacity, above the project's `limit`.
        Overcommitted { project: String, pool: String, percent: u64, limit: u64 } => OVERCOMMITTED {
            message: format!("Project {project} cannot provision more space in pool {pool}"),
            cause: format!(
                "the volumes and their copies could then grow to {percent}% of its capacity; the limit is \
                 {limit}%"
            ),
            fix: format!("add drives, or {}", raise(&Source::Project(project.clone()), Property::Overcommit)),
        }
        /// The volume `needs` more snapshots than the `max_snapshots` that `source` sets.
        TooManySnapshots { name: String, needs: u64, limit: u64, source: Source } => SNAPSHOT_LIMIT {
            message: format!(
                "Volume {name} cannot have {needs} snapshots, counting those that its plan retains"
            ),
            cause: format!("{source} limits each volume to {limit}"),
            fix: format!(
                "delete a snapshot, use a plan that retains fewer, or {}",
                raise(source, Property::MaxSnapshots)
            ),
        }
    }
}

/// Returns the command that changes a limit at its source.
fn raise(source: &Source, property: Property) -> String {
    let command = match source {
        Source::Class(name) => format!("blockctl class set {name} {property}=..."),
        Source::Project(name) => format!("blockctl project set {name} {property}=..."),
        Source::Default | Source::Local => format!("blockctl volume set VOLUME {property}=..."),
    };
    format!("ask an administrator to run {command}")
}

impl CatalogRefusal {
    /// Builds the refusal to delete `object`, with the first few of its `users`.
    pub fn in_use(object: String, mut users: Vec<String>) -> CatalogRefusal {
        let more = users.len().saturating_sub(USERS_SHOWN) as u64;
        users.truncate(USERS_SHOWN);
        CatalogRefusal::InUse { object, users, more }
    }
}
