//! The addresses and contacts in `deploy/release.toml`, which explains each of them.

use anyhow::{Context, Result};
use e2e::binaries::workspace_root;

/// The file with the values, relative to the workspace.
pub const FILE: &str = "deploy/release.toml";
/// A Debian package must have a maintainer with an address. RFC 2606 reserves `.invalid`, so mail to this one is never delivered.
const NO_MAINTAINER: &str = "The blockd authors <unpublished@blockd.invalid>";

/// The contents of [`FILE`]. A value that has not been chosen is empty.
#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Publisher {
    maintainer: String,
    pub security_contact: String,
    pub source: String,
    pub site: String,
    pub image: String,
    pub signing_key: String,
}

impl Publisher {
    /// Reads [`FILE`]. Fails if a key is missing or unknown.
    pub fn load() -> Result<Publisher> {
        let text = std::fs::read_to_string(workspace_root().join(FILE));
        toml::from_str(&text.with_context(|| format!("cannot read {FILE}"))?)
            .with_context(|| format!("{FILE} is invalid"))
    }

    /// Returns the maintainer of the packages, as `NAME <EMAIL>`.
    pub fn maintainer(&self) -> &str {
        if self.maintainer.is_empty() { NO_MAINTAINER } else { &self.maintainer }
    }

    /// Returns the keys whose values are empty.
    pub fn unset(&self) -> Vec<&'static str> {
        let values = [
            ("maintainer", &self.maintainer),
            ("security_contact", &self.security_contact),
            ("source", &self.source),
            ("site", &self.site),
            ("image", &self.image),
            ("signing_key", &self.signing_key),
        ];
        values.into_iter().filter(|(_, value)| value.is_empty()).map(|(key, _)| key).collect()
    }

    /// Returns the URL at which this version of a source file can be read, if the source is published.
    pub fn source_url(&self, path: &str) -> Option<String> {
        (!self.source.is_empty())
            .then(|| format!("{}/blob/v{}/{path}", self.source, env!("CARGO_PKG_VERSION")))
    }
}
