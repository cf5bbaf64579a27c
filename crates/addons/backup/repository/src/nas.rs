//! Mounts the share of a NAS for this process alone.
//! `docs/design/protection.md#repositories-on-a-nas` explains the design.
//!
//! The mount is in no mount table, and only a file descriptor leads to it. No other program can therefore hang on it or
//! unmount it, and no local directory can take its place. The kernel removes it when the descriptor is closed.

use std::io::{self, Read};
use std::net::{IpAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use protection_rules::backups::share::{Protocol, Share};
use rustix::fs::{Mode, OFlags};

use crate::directory::Directory;
use crate::folder::Folder;
use crate::format::config;
use crate::mount::is_own_server;
use crate::threads::lock;
use crate::workers::Workers;
use crate::{Error, Location, Result};

/// The folder in the share that holds the repository. The share may have other contents.
pub(crate) const FOLDER: &str = "blockd";
/// `nosharecache` keeps the mount apart from Proxmox VE's own, and `nolock` avoids the need for `rpc.statd`.
const NFS_OPTIONS: &str = "nosuid,nodev,noexec,hard,noac,lookupcache=none,nosharecache,nolock,retry=0";
/// With `nosharesock`, each mount logs in by itself, so a test of the credentials cannot pass on an old session.
const SMB_OPTIONS: &str = "nosuid,nodev,noexec,hard,actimeo=0,cache=none,nohandlecache,nolease,nosharesock";
/// Runs the mount helper in its arguments, reports success with one byte, and waits for the end of its input.
/// [`Folder`] follows none of the server's links. With `nosymfollow`, the kernel would not either.
const SCRIPT: &str = r#"timeout -s KILL 25 "$@" < /dev/null >&2
mount -n -i -c -o remount,bind,nosuid,nodev,noexec,nosymfollow none /mnt >&2
cd /mnt
echo
read -r _"#;
/// The exit status of [`SCRIPT`] if the helper is not installed.
const NOT_INSTALLED: i32 = 127;
/// The exit status of [`SCRIPT`] if the helper has run out of time.
const KILLED: i32 = 137;
/// A mount is kept for this long after it was last opened, which outlasts the pause between a daemon's checks.
const LINGER: Duration = Duration::from_secs(180);
/// How long an existing mount has to show the repository, before a new one is tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

static MOUNTS: Mutex<Vec<(Location, Weak<Mount>)>> = Mutex::new(Vec::new());

/// A mounted share.
pub(crate) struct Mount {
    /// Differs from the key of every other mount that exists.
    pub key: String,
    /// Whether its server was one of the cluster's own when it was mounted.
    pub is_own_share: bool,
    top: Option<Folder>,
}

impl Mount {
    /// Returns the top level of the share.
    pub fn top(&self) -> &Folder {
        self.top.as_ref().expect("only a dropped mount has no folder")
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmounting waits for the server.
        let top = self.top.take();
        drop(std::thread::Builder::new().name("unmount".into()).spawn(move || drop(top)));
    }
}

/// Returns the repository's directory on `share`, which need not exist yet.
pub(crate) async fn connect(location: &Location, share: Share) -> Result<Directory> {
    let mount = match working_mount(location).await {
        Some(mount) => mount,
        None => {
            let owned = location.clone();
            let workers = Workers::new(&location.url, &location.url);
            let mount = Arc::new(workers.run(move |_| mount_share(&owned, &share)).await?);
            lock(&MOUNTS).push((location.clone(), Arc::downgrade(&mount)));
            mount
        }
    };
    let directory = Directory::on_mount(&location.url, mount.clone());
    tokio::spawn(async move {
        tokio::time::sleep(LINGER).await;
        drop(mount);
    });
    Ok(directory)
}

/// Returns an earlier mount if it still shows a repository. It never will again if the server has a new address, or has
/// exported the share again.
async fn working_mount(location: &Location) -> Option<Arc<Mount>> {
    lock(&MOUNTS).retain(|(_, mount)| mount.strong_count() > 0);
    let mount = lock(&MOUNTS).iter().rfind(|(other, _)| other == location)?.1.upgrade()?;
    let directory = Directory::on_mount(&location.url, mount.clone());
    let found = tokio::time::timeout(PROBE_TIMEOUT, directory.head(config::NAME)).await;
    if matches!(found, Ok(Ok(Some(_)))) {
        return Some(mount);
    }
    lock(&MOUNTS).retain(|(_, other)| !other.ptr_eq(&Arc::downgrade(&mount)));
    None
}

/// Returns whether any address of the share's server belongs to a share of the cluster. It may wait for DNS.
pub(crate) fn is_own_share(share: &Share, floating_addresses: &[IpAddr]) -> bool {
    let Some((server, _)) = share.source.split_once(":/").filter(|_| share.protocol == Protocol::Nfs) else {
        return false;
    };
    // A name without an address cannot be mounted either.
    let mut addresses = (server.trim_matches(['[', ']']), 0).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| is_own_server(address.ip(), floating_addresses))
}

fn mount_share(location: &Location, share: &Share) -> Result<Mount> {
    let failed = |reason: String, advice: &'static str| Error::Mount {
        location: location.url.clone(),
        reason,
        advice,
    };
    if !rustix::process::geteuid().is_root() {
        let advice = "Run the command as root, or mount the share and give the path of its folder blockd";
        return Err(failed("only root can mount a share".into(), advice));
    }
    let password = location.secret_access_key.as_deref().unwrap_or_default();
    let (descriptor, output) = run_script(command(share, password)).map_err(|error| {
        failed(error.to_string(), "Check that unshare from util-linux works on this host")
    })?;
    if let Some(descriptor) = descriptor {
        let key = format!("mount {}", descriptor.as_raw_fd());
        let is_own_share = is_own_share(share, &location.floating_addresses);
        return Ok(Mount { key, is_own_share, top: Some(descriptor.into()) });
    }
    let reason = match output.status.code() {
        Some(KILLED) => "the server does not respond".to_owned(),
        Some(NOT_INSTALLED) => "the mount helper is not installed".to_owned(),
        _ => String::from_utf8_lossy(&output.stderr)
            .lines()
            .next()
            .unwrap_or("the mount has failed")
            .to_owned(),
    };
    let advice = match (output.status.code(), share.protocol) {
        (Some(NOT_INSTALLED), Protocol::Nfs) => "On every host, run: apt install nfs-common",
        (Some(NOT_INSTALLED), Protocol::Smb) => "On every host, run: apt install cifs-utils",
        (_, Protocol::Nfs) => "Check that the NAS is running, and that it exports this path to every host",
        (_, Protocol::Smb) => "Check that the NAS is running, and check the share, the user and the password",
    };
    Err(failed(reason, advice))
}

fn command(share: &Share, password: &str) -> Command {
    let mut command = Command::new("unshare");
    // As a slave, the namespace does not keep the host from unmounting its own file systems meanwhile.
    command.args(["--mount", "--propagation", "slave", "sh", "-ec", SCRIPT, "sh"]);
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".into());
    command.current_dir("/").env_clear().env("PATH", format!("{path}:/usr/sbin:/sbin"));
    let (helper, options) = match share.protocol {
        Protocol::Nfs => ("mount.nfs", NFS_OPTIONS.to_owned()),
        Protocol::Smb => {
            // Every user can read the arguments of root's processes, but not their environment.
            command.env("PASSWD", password);
            ("mount.cifs", format!("{SMB_OPTIONS},{}", share.login.join(",")))
        }
    };
    command.args([helper, share.source.as_str(), "/mnt", "-n", "-o", options.as_str()]);
    command
}

/// Runs [`SCRIPT`], and opens its mount if it succeeds. Its namespace ends with it, which detaches the mount.
fn run_script(mut command: Command) -> io::Result<(Option<OwnedFd>, Output)> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let is_mounted = child.stdout.take().is_some_and(|mut stdout| stdout.read_exact(&mut [0]).is_ok());
    let path = format!("/proc/{}/cwd", child.id());
    let opened = is_mounted.then(|| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
    // This closes the script's input first.
    let output = child.wait_with_output()?;
    Ok((opened.transpose()?, output))
}
