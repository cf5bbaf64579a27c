//! Parsing and validation of `metad.toml`. `docs/reference/configuration.md` documents every key.

use os::config::{self, ConfigError};
use os::{Address, OptionalPort};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use os::LogFormat;

const YEAR_SECS: u64 = 365 * 86_400;
/// The usual port of the dashboard.
pub const WEB_PORT: u16 = 7443;

/// The configuration of one metad.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Raft member id. Normally absent, because the cluster assigns it and the credential stores it.
    pub id: Option<u64>,
    /// Directory for the credential, the database and the Raft snapshots.
    pub state_dir: PathBuf,
    /// Unix socket for the admin API. Any process that can open it is an administrator.
    pub admin_socket: PathBuf,
    /// gRPC listen address for other metads, nodes and operators. With port 0 the kernel picks a port, which
    /// is stored in `state_dir/metad.addr` and reused at the next start.
    pub address: Address,
    /// The `host:port` at which others reach this metad, if it differs from `address`.
    pub advertise: Option<String>,
    /// Optional listen address for `/metrics` and `/healthz`. A port picked by the kernel is stored in
    /// `state_dir/metrics.addr`.
    pub metrics_address: Option<Address>,
    /// HTTPS listen address for the dashboard, the HTTP API and `/metrics`. The default is [`WEB_PORT`] on the host
    /// of `address`. A port picked by the kernel is stored in `state_dir/web.addr`.
    pub web_address: OptionalPort,
    /// PEM file with the dashboard's certificate chain. By default, the metad's own certificate is used.
    pub web_certificate: Option<PathBuf>,
    /// PEM file with the key of `web_certificate`.
    pub web_key: Option<PathBuf>,
    /// The address of the dashboard in alerts and invitations, if people reach it through a reverse proxy or by a name.
    pub web_url: Option<String>,
    /// Further host names and IP addresses for the metad's own certificate.
    pub certificate_names: Vec<String>,
    /// The validity of the daemons' certificates that this metad issues, in seconds, from 10 s to 100 years.
    pub certificate_lifetime_secs: u64,
    /// Interval between Raft heartbeats in milliseconds, from 20 to 5,000.
    pub heartbeat_ms: u64,
    /// Minimum election timeout in milliseconds, from twice `heartbeat_ms` to 60,000.
    pub election_ms: u64,
    /// File to which the records of the audit log are appended as JSON lines.
    pub audit_file: Option<PathBuf>,
    /// Whether to write the records of the audit log to the daemon's own log.
    pub audit_to_log: bool,
    /// The file that lists the wrapping keys of encrypted volumes. It need not exist until one is created.
    pub key_file: PathBuf,
    /// Log filter, such as `info` or `info,openraft=debug`.
    pub log: String,
    /// Output format of the log.
    pub log_format: LogFormat,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            id: None,
            state_dir: "/var/lib/metad".into(),
            admin_socket: "/run/metad/admin.sock".into(),
            address: SocketAddr::from(([127, 0, 0, 1], 7400)).into(),
            advertise: None,
            metrics_address: None,
            web_address: OptionalPort::Auto,
            web_certificate: None,
            web_key: None,
            web_url: None,
            certificate_names: Vec::new(),
            certificate_lifetime_secs: YEAR_SECS,
            heartbeat_ms: 200,
            election_ms: 600,
            audit_file: None,
            audit_to_log: false,
            key_file: "keys.toml".into(),
            // openraft logs every failed retry as an error, so only its storage errors are enabled. metad
            // itself reports unreachable members and the error that stops Raft.
            log: "info,openraft=off,openraft::storage=error,openraft::core::sm=error".into(),
            log_format: LogFormat::Logfmt,
        }
    }
}

impl Config {
    /// Reads and validates the file at `path`. Relative paths in the file are resolved against its directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or as [`Config::parse`] does.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        Config::parse(&config::read(path)?, path)
    }

    /// Parses and validates `text` as if it were the contents of the file at `path`.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown key or an invalid value.
    pub fn parse(text: &str, path: &Path) -> Result<Config, ConfigError> {
        config::parse(text, path, Config::validate)
    }

    /// Returns the validity of the daemons' certificates.
    #[must_use]
    pub fn certificate_lifetime(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.certificate_lifetime_secs)
    }

    /// Checks the values and resolves the paths against `base`. An error starts with the offending key.
    fn validate(self, base: &Path) -> Result<Config, String> {
        if self.id == Some(0) {
            return Err("id: must be at least 1 and unique among the cluster's metadata servers".into());
        }
        if self.advertise.is_none() && self.address.is_wildcard() {
            return Err(format!(
                "address: {} is a wildcard address, which others cannot connect to. Set advertise = \
                 \"host:port\"",
                self.address
            ));
        }
        config::check_endpoints("advertise", self.advertise.as_slice())?;
        for (key, value, low, high) in [
            ("heartbeat_ms", self.heartbeat_ms, 20, 5_000),
            ("election_ms", self.election_ms, 2 * self.heartbeat_ms, 60_000),
            ("certificate_lifetime_secs", self.certificate_lifetime_secs, 10, 100 * YEAR_SECS),
        ] {
            if !(low..=high).contains(&value) {
                return Err(format!("{key}: must be from {low} to {high}"));
            }
        }
        if self.web_certificate.is_some() != self.web_key.is_some() {
            return Err("web_key: must be set together with web_certificate".into());
        }
        if let Some(url) = &self.web_url
            && (!url.starts_with("https://") || url.len() > 200 || url.contains([' ', '?', '#']))
        {
            return Err("web_url: must have the form https://HOST/PATH, and at most 200 characters".into());
        }
        config::check_log_filter(&self.log)?;
        Ok(Config {
            web_certificate: self.web_certificate.as_ref().map(|path| base.join(path)),
            audit_file: self.audit_file.as_ref().map(|path| base.join(path)),
            web_key: self.web_key.as_ref().map(|path| base.join(path)),
            key_file: base.join(&self.key_file),
            state_dir: base.join(&self.state_dir),
            admin_socket: base.join(&self.admin_socket),
            ..self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("/etc/blockd/metad.toml")).map_err(|e| e.to_string())
    }

    #[test]
    fn parses_a_file_and_resolves_relative_paths() {
        let c = parse("id = 2\nstate_dir = 'm2'\naddress = '127.0.0.1:0'\nlog_format = 'json'").unwrap();
        assert_eq!((c.id, c.log_format), (Some(2), LogFormat::Json));
        assert_eq!(c.state_dir, Path::new("/etc/blockd/m2"));
    }

    #[test]
    fn unknown_key_suggests_the_closest_match() {
        assert_eq!(
            parse("adress = 'x'").unwrap_err(),
            "/etc/blockd/metad.toml: unknown key \"adress\"; did you mean \"address\"?"
        );
        assert!(parse("banana = 1").unwrap_err().contains("valid keys: address, admin_socket"));
    }

    #[test]
    fn key_list_matches_the_struct() {
        let error = toml::from_str::<Config>("banana = 1").unwrap_err().to_string();
        let mut named: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
        named.sort_unstable();
        assert_eq!(named, config::keys::<Config>());
    }

    #[test]
    fn invalid_values_are_reported_with_their_key() {
        for (text, want) in [
            ("id = 0", "id: must be at least 1"),
            ("id = 1\naddress = '0.0.0.0:1'", "address: 0.0.0.0:1 is a wildcard"),
            ("id = 1\nadvertise = 'm1'", "advertise: \"m1\" is not host:port"),
            ("id = 1\nheartbeat_ms = 1", "heartbeat_ms: must be from 20 to 5000"),
            ("id = 1\nelection_ms = 200", "election_ms: must be from 400 to 60000"),
            ("id = 1\nlog = 'a=b=c'", "log: invalid log filter"),
            ("web_certificate = 'a.pem'", "web_key: must be set together"),
            ("web_url = 'example.com/blockd'", "web_url: must have the form"),
            ("web_address = 'no'", "\"auto\" or \"off\""),
            ("id = 'x'", "invalid type"),
        ] {
            let e = parse(text).unwrap_err();
            assert!(e.contains(want), "{text:?}: {e}");
        }
    }

    #[test]
    fn every_key_is_in_the_reference() {
        let reference = include_str!("../../../docs/reference/configuration.md");
        let section = reference.split("\n## ").find(|section| section.starts_with("metad.toml")).unwrap();
        for key in config::keys::<Config>() {
            assert!(section.contains(&format!("\n| `{key}` |")), "{key} is not documented");
        }
    }

    #[test]
    fn every_cluster_setting_is_in_the_reference() {
        let reference = include_str!("../../../docs/reference/configuration.md");
        for setting in cluster::stored::Settings::default().all() {
            let key = setting.key();
            assert!(reference.contains(&format!("\n| `{key}` |")), "{key} is not documented");
        }
    }
}
