//! The description of a site, which accompanies each backup of its metadata.
//!
//! A new cluster cannot use the old one's metadata, so `blockctl kit restore` reads this instead. Every later release must
//! read this JSON, so its fields are never renamed. It contains no secret, and is untrusted like all of a repository.

use crate::Manifest;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The key in [`Manifest::properties`] of the text that [`Site::encode`] returns.
pub const SITE: &str = "site";
/// The most bytes of that text. Every listing of the repository reads it.
const ENCODED_MAX: usize = 256 << 10;

/// The settings of a cluster that do not depend on its hosts.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// The classes by name, as in a configuration file.
    pub classes: BTreeMap<String, Value>,
    /// The projects, likewise.
    pub projects: BTreeMap<String, Value>,
    /// The plans, likewise.
    pub plans: BTreeMap<String, Value>,
    /// The clients of each share, by the name of its volume.
    pub shares: BTreeMap<String, ShareClients>,
    /// The guests that existed. The repository also has the backups of deleted ones.
    pub guests: Vec<String>,
    /// The volumes by their IDs. A backup has the name that its volume had at that time.
    pub volumes: BTreeMap<u64, Volume>,
    /// The role of each user, as `ROLE` or `ROLE:PROJECT`.
    pub users: BTreeMap<String, String>,
    /// The grants of all volumes.
    pub grants: Vec<Grant>,
    /// The kind of each target for alerts. Their addresses are secrets.
    pub alert_targets: BTreeMap<String, String>,
}

/// The last names of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Its own name.
    pub name: String,
    /// The name of its guest.
    pub guest: String,
}

/// The clients of a share, as in a configuration file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareClients {
    /// The hosts that may mount it.
    pub hosts: Vec<String>,
    /// Its floating address, or an empty text.
    pub address: String,
    /// The networks that may use that address.
    pub allow: Vec<String>,
    /// The networks among those whose user root is root in the share.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_root: Vec<String>,
}

/// A user's permission to open a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    /// The name of the volume.
    pub volume: String,
    /// The name of the user.
    pub user: String,
    /// Whether the user may only read.
    pub read_only: bool,
}

impl Site {
    /// Returns the value for [`SITE`]. A very large site loses its grants and volumes, and `None` is returned if it is still too large.
    #[must_use]
    pub fn encode(&self) -> Option<String> {
        let fitting =
            |site: &Site| Some(serde_json::json!(site).to_string()).filter(|text| text.len() <= ENCODED_MAX);
        fitting(self)
            .or_else(|| fitting(&Site { grants: Vec::new(), volumes: BTreeMap::new(), ..self.clone() }))
    }

    /// Returns the description in a backup of the metadata. Those of version 0.3.0 have none.
    #[must_use]
    pub fn decode(manifest: &Manifest) -> Option<Site> {
        serde_json::from_str(manifest.properties.get(SITE)?).ok()
    }
}
