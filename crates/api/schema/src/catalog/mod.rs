//! Projects and classes, and the rules by which a volume inherits their properties.

mod layers;
pub mod property;
mod text;

pub use layers::{Layers, OFF, ON, Source, is_required};
pub use text::{CatalogEvent, CatalogRefusal};

use crate::properties::{Edits, Owner, Properties, Property, Value};
use proto::keys::WrappedKey;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A project or a class.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Definition {
    /// Its quotas, and the values that it passes on to volumes.
    pub properties: Properties,
}

/// The projects and the classes. They are few, and are stored as one row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Definitions {
    /// The projects by name.
    pub projects: BTreeMap<String, Definition>,
    /// The classes by name. One with the name of a preset replaces that preset.
    pub classes: BTreeMap<String, Definition>,
}

/// The time at which a volume moves to the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expiry {
    /// The deadline. It is measured in uptime, so that a wrong clock cannot delete a volume early.
    pub uptime_ms: u64,
    /// The date that corresponded to it when it was set, for display.
    pub wall_ms: u64,
}

/// The catalog's row for one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The volume's class, and its own values of the properties that are inherited continuously.
    pub local: Properties,
    /// The values that it took from its class or project when it was created, for display.
    pub initial: BTreeMap<Property, (Value, Source)>,
    /// User-defined keys and values.
    pub labels: BTreeMap<String, String>,
    /// When the volume expires.
    pub expiry: Option<Expiry>,
}

/// The properties and labels that a request gives to a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Config {
    /// The properties to set or to inherit again.
    pub properties: Edits,
    /// The labels to add or replace.
    pub labels: BTreeMap<String, String>,
    /// The keys of the labels to remove.
    pub remove_labels: BTreeSet<String>,
    /// A new data key, which a new volume takes if it is to be encrypted. Only metad's I/O layer sets it.
    pub key: Option<WrappedKey>,
}

/// How a write treats an existing project or class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteMode {
    /// It must not exist.
    Create,
    /// It must exist, and keeps the properties that the write does not mention.
    Update,
    /// It is created if necessary, and loses the properties that the write does not mention.
    Replace,
}
