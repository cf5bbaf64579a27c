//! The directory with the cluster's addresses and the provisioner's certificate.
//!
//! It is a mounted Secret, whose files Kubernetes replaces while the driver runs.

use client::control::{Control, ControlError};
use client::discovery::{self, CONFIG_FILE, CREDENTIAL_FILES};
use std::path::Path;
use std::time::Duration;

/// How long one request to metad is retried.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of the files, for detecting a change.
#[derive(PartialEq, Eq)]
pub struct Version(Vec<Option<Vec<u8>>>);

impl Version {
    pub fn read(dir: &Path) -> Version {
        let names = CREDENTIAL_FILES.into_iter().chain([CONFIG_FILE]);
        Version(names.map(|name| std::fs::read(dir.join(name)).ok()).collect())
    }
}

/// Returns a client for the cluster. It does not connect yet.
pub fn load(dir: &Path) -> Result<Control, ControlError> {
    let (config, tls) = discovery::load(&dir.join(CONFIG_FILE))?;
    Control::with_tls(config.endpoints, tls, TIMEOUT)
}
