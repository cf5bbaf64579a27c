//! Parsing and validation of `blockd.toml`.
//!
//! The file holds only settings that are local to the node. Cluster-wide settings are stored in metad.
//! Validation never touches a drive or a socket. `docs/reference/configuration.md` documents every key.

use crate::shard_count::ShardCount;
use crate::state_dir::parse_cluster;
use os::config::{self, ConfigError};
use os::{Address, OptionalPort};
use proto::limits::NAME_MAX;
use proto::{ClusterId, NodeId, Span};
use serde::{Deserialize, Deserializer, Serialize};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use store::event::{DeviceSettings, DiscardPolicy};

/// Default of `nbd_clients`.
const DEFAULT_NBD_CLIENTS: usize = 1024;
/// This covers a write to an NVMe drive behind a round trip on a 10 Gbit/s network.
const DEFAULT_POLL_MICROS: u16 = 200;
/// How long space stays free before it is discarded. A busy drive reuses most of it sooner.
const DISCARD_DELAY: Span = Span::secs(10);
/// Maximum length of a Unix socket path in bytes: the size of `sun_path` without the terminating zero.
pub const SOCKET_PATH_MAX: usize = 107;

pub use os::LogFormat;

/// The configuration of a node. [`Config::parse`] validates it and resolves its relative paths.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Node id. Normally absent, because metad assigns it and `state_dir` stores it.
    pub node_id: Option<NodeId>,
    /// Cluster id. Normally absent, like the node id.
    #[serde(deserialize_with = "deserialize_cluster")]
    pub cluster: Option<ClusterId>,
    /// Node name. If absent, the short host name is used.
    pub name: Option<String>,
    /// Failure domain that contains the node, such as a rack. Empty if there is none.
    pub zone: String,
    /// Further host names and IP addresses for the certificate, by which NBD clients and Prometheus reach this node.
    pub certificate_names: Vec<String>,
    /// Directory for the node's identity and other small state files.
    pub state_dir: PathBuf,
    /// Listen address for other nodes. With port 0 the kernel picks a port, which is stored in
    /// `state_dir/data.addr` and preferred at the next start.
    pub data_address: Address,
    /// Unix socket for NBD clients.
    pub nbd_socket: PathBuf,
    /// Optional TCP listen address for NBD clients, which need a user's certificate and a grant.
    pub nbd_tcp: Option<Address>,
    /// Maximum number of simultaneous NBD connections on `nbd_socket`.
    pub nbd_clients: usize,
    /// Maximum number of simultaneous authenticated NBD connections on `nbd_tcp`.
    pub nbd_tcp_clients: usize,
    /// Whether ordinary NBD clients may open volumes over TCP, although they cannot be fenced reliably.
    pub nbd_tcp_unsafe_reconnect: bool,
    /// Whether this node requires encryption on its connections with other nodes. They are always authenticated.
    pub encrypt_replication: bool,
    /// Unix socket for the admin API, `/metrics` and `/healthz`.
    pub admin_socket: PathBuf,
    /// Optional TCP listen address for `/metrics` and `/healthz`.
    pub admin_address: Option<Address>,
    /// Listen address for `/metrics` over HTTPS, which needs an API token.
    pub metrics_address: OptionalPort,
    /// Addresses of the metads, as `host:port`, in addition to those that the node has learned.
    pub metad: Vec<String>,
    /// File with further metad addresses. It is read again on SIGHUP and when a metad cannot be reached.
    pub metad_file: Option<PathBuf>,
    /// Paths at which to look for drives at startup. `state_dir` records each drive that was found once.
    pub drives: Vec<PathBuf>,
    /// Stable paths of the block devices whose write caches survive a power loss. Guests' flushes do not wait for them.
    pub power_loss_protected: Vec<PathBuf>,
    /// The number of threads that serve the drives and volumes.
    pub shards: ShardCount,
    /// Has no effect. The key is accepted so that a file of version 0.3.0 still loads.
    pub shard_saturation_percent: Option<u8>,
    /// The microseconds for which a busy shard polls before it sleeps, up to 1,000. See [`Config::poll_limit`].
    pub poll_micros: Option<u16>,
    /// A drive is failed if one of its I/Os takes longer than this many seconds. 0 disables the timeout.
    pub drive_timeout_secs: u32,
    /// The rate at which each drive discards freed space, in MiB per second. 0 disables discards.
    pub discard_mib_per_sec: u32,
    /// The KiB of writes that a streaming volume may always have in flight, however long small requests wait. 0
    /// disables fair sharing.
    pub fair_share_window_kib: u32,
    /// The file in which `blockd smart` stores the drives' health data.
    pub drive_health_file: PathBuf,
    /// Log filter, such as `info` or `info,node=debug`.
    pub log: String,
    /// Output format of the log.
    pub log_format: LogFormat,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            node_id: None,
            name: None,
            cluster: None,
            zone: String::new(),
            certificate_names: Vec::new(),
            state_dir: "/var/lib/blockd".into(),
            data_address: SocketAddr::from(([127, 0, 0, 1], 0)).into(),
            nbd_socket: "/run/blockd/nbd.sock".into(),
            nbd_tcp: None,
            nbd_clients: DEFAULT_NBD_CLIENTS,
            nbd_tcp_clients: event_loop::export::nbd::DEFAULT_TCP_CONNECTIONS,
            nbd_tcp_unsafe_reconnect: false,
            encrypt_replication: true,
            admin_socket: "/run/blockd/admin.sock".into(),
            admin_address: None,
            metrics_address: OptionalPort::Auto,
            metad: Vec::new(),
            metad_file: None,
            drives: Vec::new(),
            shards: ShardCount::Auto,
            shard_saturation_percent: None,
            poll_micros: None,
            power_loss_protected: Vec::new(),
            // Twice the kernel's own timeout, so that a controller reset can succeed first.
            drive_timeout_secs: 60,
            discard_mib_per_sec: 256,
            fair_share_window_kib: 128,
            drive_health_file: "/var/lib/blockd-smart/health.json".into(),
            log: "info".into(),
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

    /// Returns the I/O timeout and the discard policy of the node's drives.
    #[must_use]
    pub fn device_settings(&self) -> DeviceSettings {
        let rate = NonZeroU64::new(u64::from(self.discard_mib_per_sec) << 20);
        DeviceSettings {
            io_timeout: Span::secs(self.drive_timeout_secs.into()),
            discard: rate.map(|bytes_per_sec| DiscardPolicy { bytes_per_sec, delay: DISCARD_DELAY }),
            ..DeviceSettings::default()
        }
    }

    /// Returns for how long each of `shards` shards polls, on a host where blockd may use `cores` cores. By default, they
    /// poll only if at least three quarters of eight or more cores remain for the guests.
    #[must_use]
    pub fn poll_limit(&self, shards: u8, cores: usize) -> Span {
        let has_spare_cores = cores >= 4 * usize::from(shards.max(2));
        Span::micros(self.poll_micros.unwrap_or(if has_spare_cores { DEFAULT_POLL_MICROS } else { 0 }).into())
    }

    /// Checks the values and resolves relative paths against `base`. An error starts with the offending key.
    fn validate(self, base: &Path) -> Result<Config, String> {
        if self.poll_micros > Some(1000) {
            return Err("poll_micros: must be at most 1000".into());
        }
        if self.node_id == Some(NodeId(0)) {
            return Err("node_id: must be at least 1".into());
        }
        if self.nbd_clients == 0 {
            return Err("nbd_clients: must be at least 1".into());
        }
        let zone = Some(self.zone.as_str()).filter(|zone| !zone.is_empty());
        for (key, name) in [("name", self.name.as_deref()), ("zone", zone)] {
            if name.is_some_and(|name| !is_name(name)) {
                return Err(format!("{key}: must be 1 to {NAME_MAX} ASCII letters, digits, '-', '_' or '.'"));
            }
        }
        if self.data_address.is_wildcard() {
            return Err(format!(
                "data_address: {} is a wildcard address, which other hosts cannot connect to. Use this \
                 host's own address",
                self.data_address
            ));
        }
        let nbd_socket = base.join(self.nbd_socket);
        let admin_socket = base.join(self.admin_socket);
        for (key, socket) in [("nbd_socket", &nbd_socket), ("admin_socket", &admin_socket)] {
            let len = socket.as_os_str().len();
            if len > SOCKET_PATH_MAX {
                return Err(format!("{key}: the path has {len} bytes, but the limit is {SOCKET_PATH_MAX}"));
            }
        }
        config::check_endpoints("metad", &self.metad)?;
        let drives: Vec<PathBuf> = self.drives.iter().map(|drive| base.join(drive)).collect();
        if let Some(i) = (1..drives.len()).find(|&i| drives[..i].contains(&drives[i])) {
            return Err(format!("drives: \"{}\" is listed twice", drives[i].display()));
        }
        // A kernel name such as /dev/sda, or a slot in /dev/disk/by-path, may belong to another drive after a reboot.
        let stable = ["/dev/disk/by-id", "/dev/disk/by-partuuid"].map(|dir| Some(Path::new(dir)));
        let is_stable = |path: &Path| stable.contains(&path.parent()) && path.file_name().is_some();
        if let Some(path) = self.power_loss_protected.iter().find(|path| !is_stable(path)) {
            return Err(format!(
                "power_loss_protected: \"{}\" is not a stable name of a block device. Use its link in \
                 /dev/disk/by-id",
                path.display()
            ));
        }
        config::check_log_filter(&self.log)?;
        let state_dir = base.join(self.state_dir);
        let metad_file = self.metad_file.map(|file| base.join(file));
        let drive_health_file = base.join(self.drive_health_file);
        Ok(Config { state_dir, nbd_socket, admin_socket, metad_file, drives, drive_health_file, ..self })
    }
}

fn deserialize_cluster<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ClusterId>, D::Error> {
    let cluster = parse_cluster(&String::deserialize(deserializer)?);
    cluster.map(Some).map_err(|error| serde::de::Error::custom(format!("cluster: {error}")))
}

fn is_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_dir::format_cluster;

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("/etc/blockd/blockd.toml")).map_err(|e| e.to_string())
    }

    #[test]
    fn the_obsolete_key_of_version_0_3_0_is_accepted() {
        parse("shard_saturation_percent = 85").unwrap();
    }

    #[test]
    fn parses_a_full_file_and_resolves_relative_paths() {
        let c = parse(
            r#"
            node_id = 3
            name = "n3"
            cluster = "000102030405060708090a0b0c0d0e0f"
            state_dir = "state"
            data_address = "127.0.0.1:0"
            nbd_socket = "/tmp/d/nbd.sock"
            nbd_tcp = "127.0.0.1:10809"
            admin_socket = "admin.sock"
            admin_address = "[::1]:0"
            metad = ["127.0.0.1:7001", "m2:7001"]
            drives = ["drive0", "/dev/nvme0n1"]
            shards = 16
            log = "info,node=debug"
            log_format = "json"
            "#,
        )
        .unwrap();
        assert_eq!(c.node_id, Some(NodeId(3)));
        assert_eq!(c.cluster, Some(ClusterId(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f)));
        assert_eq!(format_cluster(c.cluster.unwrap()), "000102030405060708090a0b0c0d0e0f");
        assert_eq!(c.state_dir, Path::new("/etc/blockd/state"));
        assert_eq!(c.admin_socket, Path::new("/etc/blockd/admin.sock"));
        assert_eq!(c.drives, [PathBuf::from("/etc/blockd/drive0"), "/dev/nvme0n1".into()]);
        assert_eq!(c.log_format, LogFormat::Json);
        assert_eq!(
            (c.shards, parse("shards = 'auto'").unwrap().shards),
            (ShardCount::Fixed(16), ShardCount::Auto)
        );
    }

    #[test]
    fn unknown_key_suggests_the_closest_match() {
        assert_eq!(
            parse("metads = ['a:1']").unwrap_err(),
            "/etc/blockd/blockd.toml: unknown key \"metads\"; did you mean \"metad\"?"
        );
        assert!(parse("data_adress = '127.0.0.1:1'").unwrap_err().contains("did you mean \"data_address\"?"));
        assert!(parse("banana = 1").unwrap_err().contains("valid keys: admin_address, admin_socket"));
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
            ("metad = ['a']", "metad: \"a\" is not host:port"),
            (
                "metad = ['a:1']\ndata_address = '0.0.0.0:7420'",
                "data_address: 0.0.0.0:7420 is a wildcard address",
            ),
            ("metad = ['a:1']\ndata_address = '[::]:0'", "data_address: [::]:0 is a wildcard"),
            ("metad = ['a:1']\nnode_id = 0", "node_id: must be at least 1"),
            ("metad = ['a:1']\nnbd_clients = 0", "nbd_clients: must be at least 1"),
            ("metad = ['a:1']\nname = 'a b'", "name: must be 1 to 128 ASCII"),
            ("metad = ['a:1']\ncluster = 'xyz'", "cluster: a cluster id must be"),
            ("metad = ['a:1']\ndrives = ['/x', '/x']", "drives: \"/x\" is listed twice"),
            ("metad = ['a:1']\nlog = 'a=b=c'", "log: invalid log filter"),
            ("metad = ['a:1']\npower_loss_protected = ['/dev/sda']", "\"/dev/sda\" is not a stable name"),
            ("metad = ['a:1']\npower_loss_protected = ['/srv/a/file']", "is not a stable name"),
            ("metad = ['a:1']\npower_loss_protected = ['/dev/disk/by-path/a']", "is not a stable name"),
            ("metad = ['a:1']\npower_loss_protected = ['/dev/disk/by-id/../../sda']", "is not a stable name"),
            ("shards = 0", "shards: must be \"auto\" or a number from 1 to 16"),
            ("poll_micros = 1001", "poll_micros: must be at most 1000"),
            ("shards = 17", "shards: must be"),
            ("shards = 'all'", "shards: must be"),
            ("metad = 3", "invalid type"),
        ] {
            let e = parse(text).unwrap_err();
            assert!(e.contains(want), "{text:?}: {e}");
        }
        let long = format!("metad = ['a:1']\nnbd_socket = '/{}'", "x".repeat(107));
        assert!(parse(&long).unwrap_err().contains("108 bytes, but the limit is 107"));
    }

    #[test]
    fn every_key_is_in_the_reference() {
        let reference = include_str!("../../../docs/reference/configuration.md");
        let section = reference.split("\n## ").find(|section| section.starts_with("blockd.toml")).unwrap();
        for key in config::keys::<Config>() {
            assert!(section.contains(&format!("\n| `{key}` |")), "{key} is not documented");
        }
    }
}
