//! The orchestrator's credential, which the mapping service stores for the mappers.

use anyhow::{Context, Result};
use client::control::{self, Control, Rpc};
use client::discovery::{CONFIG_FILE, CREDENTIAL_FILES, Config};
use grpc::pki::{Credential, Tls};
use grpc::v1::MetadRequest;
use os::files;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Holds all [`Files`] as one JSON object, so that no reader sees a new key with an old certificate.
const FILES: &str = "files.json";
/// Holds the addresses that the metads last reported, one per line, with the leader's first.
const METADS: &str = "metads";

/// The files that `blockctl user create` writes, by name.
type Files = BTreeMap<String, String>;

/// The directory with the credential. Only root can enter it.
pub struct Store(pub PathBuf);

/// A client of the metads.
pub struct Metad {
    pub control: Control,
}

fn parse(files: &Files) -> Result<(Vec<String>, Tls)> {
    let file = |name: &str| files.get(name).with_context(|| format!("{name} is missing"));
    let config: Config = toml::from_str(file(CONFIG_FILE)?).context(CONFIG_FILE)?;
    let [key, certificate, authorities] = CREDENTIAL_FILES.map(file);
    let tls = Tls::new(Credential::from_parts(key?, certificate?, authorities?)?)?;
    // A local socket would bypass the restrictions of the credential.
    let invalid = config.endpoints.iter().find(|at| control::is_socket(at) || !control::is_endpoint(at));
    anyhow::ensure!(invalid.is_none(), "{CONFIG_FILE}: an endpoint does not have the form HOST:PORT");
    Ok((config.endpoints, tls))
}

impl Store {
    /// Checks a credential, and replaces the stored one.
    pub fn save(&self, files: &Files) -> Result<()> {
        static WRITING: Mutex<()> = Mutex::new(());
        parse(files).context("invalid credential")?;
        let text = serde_json::to_string(files)?;
        let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            fs::set_permissions(&self.0, Permissions::from_mode(0o700))?;
            if files::read_optional(&self.0.join(FILES))?.as_ref() == Some(&text) {
                return Ok(());
            }
            kernel_devices::directory::ignore_missing(fs::remove_file(self.0.join(METADS)))?;
            files::replace(&self.0, FILES, &text)
        };
        write().with_context(|| format!("cannot write to {}", self.0.display()))
    }

    fn load(&self) -> Result<(Vec<String>, Tls)> {
        let path = self.0.join(FILES);
        let text = files::read_optional(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let text = text.context("the mapping service has not been given a credential")?;
        parse(&serde_json::from_str(&text)?)
    }

    /// Reads the current credential.
    pub fn tls(&self) -> Result<Tls> {
        Ok(self.load()?.1)
    }

    /// Reads the current credential, and returns a client that retries each call for `timeout`.
    pub fn metad(&self, timeout: Duration) -> Result<Metad> {
        let (configured, tls) = self.load()?;
        let learned = fs::read_to_string(self.0.join(METADS)).unwrap_or_default();
        let mut endpoints: Vec<String> =
            learned.lines().filter(|line| control::is_endpoint(line)).map(String::from).collect();
        let others = Vec::from_iter(configured.into_iter().filter(|address| !endpoints.contains(address)));
        endpoints.extend(others);
        Ok(Metad { control: Control::with_tls(endpoints, tls, timeout)? })
    }

    /// Records the current metads. A device can outlive all those that its credential names.
    pub async fn learn_metads(&self, metad: &Metad) {
        let Ok(mut info) = metad.control.call(MetadRequest::default(), Rpc::metad).await else { return };
        info.members.sort_by_key(|member| member.id != info.leader);
        let text: String = info.members.into_iter().map(|member| member.address + "\n").collect();
        let path = self.0.join(METADS);
        if !text.is_empty() && !fs::read_to_string(&path).is_ok_and(|known| known == text) {
            // All mappers write this file. It is only a hint, so a failure does not matter.
            let _ = tempfile::NamedTempFile::new_in(&self.0).and_then(|file| {
                fs::write(&file, text)?;
                Ok(file.persist(path)?)
            });
        }
    }
}
