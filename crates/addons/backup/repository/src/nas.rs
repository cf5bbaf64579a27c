//! Keeps the mounts of the shares of a NAS, which [`backup_helper::nas`] makes.
//! `docs/design/protection.md#repositories-on-a-nas` explains the design.

use std::net::{IpAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use backup_helper::folder::Folder;
use backup_helper::nas::Failure;
use protection_rules::backups::share::{Protocol, Share};

use crate::directory::Directory;
use crate::format::config;
use crate::mount::is_own_server;
use crate::threads::lock;
use crate::workers::Workers;
use crate::{Error, Location, Result};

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
    static MOUNTED: AtomicU64 = AtomicU64::new(0);

    let user = location.access_key_id.as_deref().unwrap_or_default();
    let password = location.secret_access_key.as_deref().unwrap_or_default();
    let top = backup_helper::nas::mount(&location.url, user, password).map_err(|failure| {
        let (reason, advice) = explain(failure, share.protocol);
        Error::Mount { location: location.url.clone(), reason, advice }
    })?;
    let key = format!("mount {}", MOUNTED.fetch_add(1, Ordering::Relaxed));
    Ok(Mount { key, is_own_share: is_own_share(share, &location.floating_addresses), top: Some(top) })
}

/// Returns the reason of a failure, and the advice.
fn explain(failure: Failure, protocol: Protocol) -> (String, &'static str) {
    let not_installed = || "the mount helper is not installed".to_owned();
    match (failure, protocol) {
        (Failure::NotRoot, _) => (
            "only root can mount a share".into(),
            "Run the command as root, or mount the share and give the path of its folder blockd",
        ),
        (Failure::Host(reason), _) => (reason, "Check that unshare from util-linux works on this host"),
        (Failure::NotInstalled, Protocol::Nfs) => {
            (not_installed(), "On every host, run: apt install nfs-common")
        }
        (Failure::NotInstalled, Protocol::Smb) => {
            (not_installed(), "On every host, run: apt install cifs-utils")
        }
        (Failure::Server(reason), Protocol::Nfs) => {
            (reason, "Check that the NAS is running, and that it exports this path to every host")
        }
        (Failure::Server(reason), Protocol::Smb) => {
            (reason, "Check that the NAS is running, and check the share, the user and the password")
        }
    }
}
