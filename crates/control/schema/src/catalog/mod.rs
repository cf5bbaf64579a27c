//! Projects and classes, and the rules by which a volume inherits their properties.

mod layers;
pub mod property;
mod text;

pub use layers::{Layers, OFF, ON, Source, is_required};
pub use text::{CatalogEvent, CatalogRefusal};

use crate::properties::Edits;
use proto::keys::WrappedKey;
use std::collections::{BTreeMap, BTreeSet};

/// The properties and labels that a request gives to a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Config {
    /// The properties to set or to inherit again.
    pub properties: Edits,
    /// The labels to add or replace.
    pub labels: BTreeMap<String, String>,
    /// The keys of the labels to remove.
    pub remove_labels: BTreeSet<String>,
    /// The tag of the job to which the volume belongs. An empty text removes the tag.
    pub created_by_job: Option<String>,
    /// A new data key, which a new volume takes if it is to be encrypted. Only metad's I/O layer sets it.
    pub key: Option<WrappedKey>,
}
