//! The steps of a plan, and their execution.

use super::disks::{self, Disk};
use super::mount::Mount;
use super::site::refusal;
use crate::Result;
use crate::doctor::LVM_FILTER;
use crate::firewall::Additions;
use crate::nodes::Node;
use errors::{ErrorCode, Failure};
use proto::text::list;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a connection may fail. Each node loads new firewall rules every ten seconds.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(40);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Installs the package `$1`, or the file on standard input if that is `-`. apt must never resolve a conflict by
/// removing a part of Proxmox VE. It writes to a file, so that a lost connection does not interrupt dpkg.
const INSTALL: &str = r#"
    dir=$(mktemp -d)
    trap 'rm -r "$dir"' EXIT
    package=$1
    if [ "$package" = - ]; then package=$dir/package.deb; cat > "$package"; fi
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-remove --no-install-recommends \
        -o DPkg::Lock::Timeout=120 "$package" < /dev/null > "$dir/log" 2>&1 || { tail "$dir/log" >&2; exit 1; }"#;

/// Succeeds if the host `$1` responds on port `$2`. It may refuse the connection, because no daemon listens yet.
const REACH: &str = r#"
    error=$(timeout 3 bash -c ': < "/dev/tcp/$0/$1"' "$1" "$2" 2>&1) && exit
    case $error in *refused*) ;; *) echo "${error:-the connection timed out}" >&2; exit 1 ;; esac"#;

/// A change or a check on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Installs `PACKAGE=VERSION` from a file on this host, or else from apt's sources.
    Install {
        package: String,
        file: Option<PathBuf>,
    },
    FilterLvm,
    OpenFirewall(Additions),
    /// Precedes the enrollment, after which addresses are hard to change.
    Reach(Vec<SocketAddr>),
    Create {
        address: IpAddr,
        storage: IpAddr,
    },
    /// Joins with a token from `member`. There is no `address` if the node's metad has joined already.
    Join {
        member: Node,
        address: Option<IpAddr>,
        storage: IpAddr,
    },
    AddDrive(Disk),
    AddStorage {
        name: String,
        nodes: Option<String>,
    },
    /// Lets all storage hosts mount the share with this name.
    GiveShare(String),
    Mount(Mount),
    /// Adds a mounted share as storage.
    AddDirectory {
        name: String,
        mount: Mount,
        nodes: Option<String>,
    },
    RemoveStorage(String),
    Unmount(Mount),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Install { package, file: None } => write!(f, "install {package} with apt"),
            Step::Install { file: Some(file), .. } => write!(f, "install {}", file.display()),
            Step::FilterLvm => write!(f, "exclude blockd's devices from LVM's scans"),
            Step::OpenFirewall(additions) => write!(f, "extend the datacenter's firewall by {additions}"),
            Step::Reach(peers) => write!(f, "check the connection to {}", list(peers)),
            Step::Create { storage, .. } => write!(f, "create the cluster, with storage address {storage}"),
            Step::Join { storage, .. } => write!(f, "join the cluster, with storage address {storage}"),
            Step::AddDrive(disk) => write!(f, "ERASE {disk} and add it as a drive"),
            Step::AddStorage { name, nodes } | Step::AddDirectory { name, nodes, .. } => {
                write!(f, "add the storage {name} for {}", nodes.as_deref().unwrap_or("all hosts"))
            }
            Step::GiveShare(name) => write!(f, "give share {name} to all hosts"),
            Step::Mount(mount) => {
                write!(f, "mount share {} at {}, now and at boot", mount.share, mount.point())
            }
            Step::RemoveStorage(name) => write!(f, "remove the storage {name}"),
            Step::Unmount(mount) => write!(f, "unmount share {}", mount.share),
        }
    }
}

impl Step {
    pub fn run(&self, node: &Node) -> Result<()> {
        match self {
            Step::Install { package, file: None } => {
                node.run(&["sh", "-ec", INSTALL, "install", package]).map(drop)
            }
            Step::Install { file: Some(file), .. } => install_file(node, file),
            Step::FilterLvm => node.run(&[LVM_FILTER, "add"]).map(drop),
            Step::OpenFirewall(additions) => additions.apply(node),
            Step::Reach(peers) => peers.iter().try_for_each(|peer| reach(node, *peer)),
            Step::Create { address, storage } => enroll(node, &["init"], Some(*address), *storage, ""),
            Step::Join { member, address, storage } => {
                let token = member.run(&["blockctl", "host", "add", "--ttl", "10m"])?;
                // A firewall that rejects connections instead of dropping them passes the check of `Reach` early.
                let code = ErrorCode::HOSTS_UNREACHABLE.to_string();
                retry(
                    || enroll(node, &["join", "-"], *address, *storage, &token),
                    |error| error.cause.contains(&code),
                )
            }
            Step::AddDrive(disk) => add_drive(node, disk),
            Step::AddStorage { name, nodes } => {
                let mut words = vec!["pvesm", "add", "blockd", name.as_str()];
                words.extend(nodes.iter().flat_map(|nodes| ["--nodes", nodes.as_str()]));
                node.run(&words).map(drop)
            }
            Step::GiveShare(name) => node.run(&["blockctl", "share", "set", name, "--hosts=all"]).map(drop),
            Step::Mount(mount) => mount.install(node),
            Step::AddDirectory { name, mount, nodes } => add_directory(node, name, mount, nodes.as_deref()),
            Step::RemoveStorage(name) => node.run(&["pvesm", "remove", name]).map(drop),
            Step::Unmount(mount) => mount.remove(node),
        }
    }
}

fn retry(attempt: impl Fn() -> Result<()>, is_transient: impl Fn(&Failure) -> bool) -> Result<()> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(error) if is_transient(&error) && start.elapsed() < FIREWALL_TIMEOUT => {
                std::thread::sleep(RETRY_INTERVAL)
            }
            result => return result,
        }
    }
}

fn install_file(node: &Node, file: &Path) -> Result<()> {
    let bytes = std::fs::read(file).map_err(|error| Failure::io(file.display(), &error))?;
    node.run_with_input(&["sh", "-ec", INSTALL, "install", "-"], &bytes).map(drop)
}

fn reach(node: &Node, peer: SocketAddr) -> Result<()> {
    let attempt =
        || node.run(&["sh", "-c", REACH, "sh", &peer.ip().to_string(), &peer.port().to_string()]).map(drop);
    retry(attempt, |_| true).map_err(|error| {
        Failure::new(ErrorCode::HOSTS_UNREACHABLE, format!("host {} cannot reach {peer}", node.name))
            .cause(error.cause)
            .fix(
                "check the network and the firewall rules of both hosts, or choose another --storage-network",
            )
    })
}

/// Runs `cluster init` or `join`. The token travels on standard input, because command lines are public.
fn enroll(node: &Node, verb: &[&str], address: Option<IpAddr>, storage: IpAddr, token: &str) -> Result<()> {
    let address = address.map(|address| format!("--address={address}"));
    let storage = format!("--storage-address={storage}");
    let mut words = vec!["blockctl", "cluster"];
    words.extend(verb.iter().copied().chain(address.as_deref()).chain([storage.as_str()]));
    node.run_with_input(&words, token.as_bytes()).map(drop)
}

fn add_directory(node: &Node, name: &str, mount: &Mount, nodes: Option<&str>) -> Result<()> {
    mount.make_directory(node)?;
    let path = mount.directory();
    let mut words = vec!["pvesm", "add", "dir", name, "--path", &path, "--shared", "1"];
    // If Proxmox created the path, a node without the mount would store the files on its own disk.
    words.extend(["--create-base-path", "0", "--content", "iso,vztmpl,snippets"]);
    words.extend(nodes.into_iter().flat_map(|nodes| ["--nodes", nodes]));
    node.run(&words).map(drop)
}

fn add_drive(node: &Node, disk: &Disk) -> Result<()> {
    // Since the plan was shown, a guest may have been given the disk, or a reboot may have renamed it.
    if !disks::list(node)?.contains(disk) {
        let cause = format!("{disk} on host {} has changed since the plan was made", node.name);
        return Err(refusal(cause, "run the command again, and check the new plan"));
    }
    node.run(&["blockctl", "drive", "add", &disk.path, "--yes"]).map(drop)
}
