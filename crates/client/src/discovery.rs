//! Finds the cluster, and the credential with which to contact it.
//!
//! On a host of the cluster, root uses metad's local socket and needs nothing else. Elsewhere, a program needs
//! the files that `blockctl user create` writes.

use crate::control::{Control, ControlError, is_socket};
use crate::known_metads::KnownMetads;
use grpc::pki::{Credential, Tls};
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The path of metad's socket in its default configuration.
pub const LOCAL_SOCKET: &str = "/run/metad/admin.sock";
/// The name of the configuration file.
pub const CONFIG_FILE: &str = "blockctl.toml";
/// The files with a user's key, certificate and authorities. QEMU and libnbd expect these names.
pub const CREDENTIAL_FILES: [&str; 3] = ["client-key.pem", "client-cert.pem", "ca-cert.pem"];

/// The contents of the configuration file.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The addresses of the metads, as `HOST:PORT`.
    pub endpoints: Vec<String>,
    /// The directory with the [`CREDENTIAL_FILES`], relative to the configuration file.
    pub certificates: PathBuf,
}

impl Config {
    /// Returns the directory of the credential, given the `path` of the configuration file.
    fn credential_dir(&self, path: &Path) -> PathBuf {
        path.parent().unwrap_or(Path::new(".")).join(&self.certificates)
    }

    /// Returns the text of the file.
    ///
    /// # Panics
    ///
    /// Panics if the path is not UTF-8.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("the path is UTF-8")
    }
}

/// Returns a client for the cluster that the first of these sources names:
///
/// 1. `endpoints`, each of which is `HOST:PORT` or the absolute path of a metad's socket,
/// 2. the file `config`,
/// 3. the [`LOCAL_SOCKET`], if this process can connect to it,
/// 4. the environment variable `BLOCKD_ENDPOINT`,
/// 5. the file that `BLOCKD_CONFIG` names, `~/.config/blockd/blockctl.toml`, or `/etc/blockd/blockctl.toml`.
///
/// The credential for TCP always comes from the configuration file. The client records new metads in the credential's
/// directory, so that it still finds the cluster after its hosts have been replaced.
///
/// # Errors
///
/// Fails if no source names a cluster, or if a TCP endpoint has no usable credential.
pub fn discover(
    endpoints: &[String],
    config: Option<&Path>,
    timeout: Duration,
) -> Result<Control, ControlError> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let mut endpoints = endpoints.to_vec();
    let mut denied = false;
    if endpoints.is_empty() && config.is_none() {
        match UnixStream::connect(LOCAL_SOCKET) {
            Ok(_) => endpoints.push(LOCAL_SOCKET.into()),
            Err(error) => {
                denied = error.kind() == ErrorKind::PermissionDenied;
                endpoints
                    .extend(variable("BLOCKD_ENDPOINT").iter().flat_map(|v| v.split(',')).map(String::from));
            }
        }
    }
    if !endpoints.is_empty() && endpoints.iter().all(|endpoint| is_socket(endpoint)) {
        return Control::new(endpoints, timeout);
    }
    let home = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
    let usual =
        home.into_iter().chain(["/etc".into()]).map(|dir| Path::new(&dir).join("blockd").join(CONFIG_FILE));
    let path = config.map(PathBuf::from).or_else(|| variable("BLOCKD_CONFIG").map(PathBuf::from));
    match path.or_else(|| usual.into_iter().find(|path| path.exists())) {
        Some(path) => {
            let (config, tls) = load(&path)?;
            let known = KnownMetads::new(&config.credential_dir(&path), config.endpoints);
            let endpoints = if endpoints.is_empty() { known.endpoints() } else { endpoints };
            Ok(Control::with_tls(endpoints, tls, timeout)?.remembering(known))
        }
        None if endpoints.is_empty() => Err(ControlError::NotConfigured { denied }),
        // This reports the missing credential, or else an invalid address.
        None => Control::new(endpoints, timeout),
    }
}

/// Reads a configuration file and the credential that it names.
///
/// # Errors
///
/// Fails if a file is unreadable or invalid.
pub fn load(path: &Path) -> Result<(Config, Tls), ControlError> {
    fn invalid<E: ToString>(path: &Path) -> impl Fn(E) -> ControlError {
        move |cause| ControlError::InvalidFile { path: path.into(), cause: cause.to_string() }
    }
    let read = |path: &Path| std::fs::read_to_string(path).map_err(invalid(path));
    let config: Config = toml::from_str(&read(path)?).map_err(invalid(path))?;
    let dir = config.credential_dir(path);
    let [key, certificate, authorities] = CREDENTIAL_FILES.map(|name| read(&dir.join(name)));
    let credential = Credential::from_parts(&key?, &certificate?, &authorities?).map_err(invalid(&dir))?;
    // metad would only close the connection, which looks like an outage.
    if credential.certificate().expires() < std::time::SystemTime::now() {
        return Err(invalid(&dir)(
            "the certificate has expired; renew it with blockctl user create NAME --output DIR --replace",
        ));
    }
    Ok((config, Tls::new(credential).map_err(invalid(&dir))?))
}
