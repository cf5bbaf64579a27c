//! Finds the NFS and SMB storages of Proxmox VE on this host.
//!
//! Only their addresses and logins are used. Proxmox VE's own mounts cache listings, which is unsafe for a repository,
//! and the name of a storage means nothing once the site is lost.

use crate::{Daemon, Error, Result, helper};
use backup_helper::Request;
use backup_helper::proxmox::Storage;
use errors::ErrorCode;
use protection_rules::backups::share::PROXMOX_SCHEME;
use schema::rows::{DaemonStatus, RepositoryConfig, RepositorySecret};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(15);

/// Keeps the names of the storages in this daemon's announcement, so that the dashboard can offer them. Never returns.
pub(crate) async fn announce(daemon: &Daemon) {
    loop {
        if let Ok(names) = helper::ask::<Vec<String>>(&daemon.options, Request::ListProxmoxShares).await {
            let own = daemon.state().value::<DaemonStatus>(&daemon.node);
            if own.is_some_and(|own| own.proxmox_storages != names)
                && let Err(error) = daemon.announce(|status| status.proxmox_storages.clone_from(&names)).await
            {
                tracing::warn!(%error, "cannot announce the storages of Proxmox VE");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// If the URL names a storage, replaces it and the credentials by those of the storage's share. Returns whether it did.
pub(crate) async fn resolve(
    daemon: &Daemon,
    config: &mut RepositoryConfig,
    secret: &mut RepositorySecret,
) -> Result<bool> {
    let Some(name) = config.url.strip_prefix(PROXMOX_SCHEME) else { return Ok(false) };
    let storage = helper::ask(&daemon.options, Request::ShowProxmoxShare { name: name.into() }).await;
    let storage = storage.map_err(|error| Error::io(format!("the storage {name} of Proxmox VE"), &error))?;
    let Some(Storage { url, user, password }) = storage else {
        let message = format!("Proxmox VE on host {} has no NFS or SMB storage named {name}", daemon.node);
        return Err(Error::new(ErrorCode::UNUSABLE_REPOSITORY, message).fix(
            "choose a storage of type nfs or cifs from `pvesm status`, or give the server and the share",
        ));
    };
    secret.access_key_id = user;
    secret.secret_access_key = password;
    config.url = url;
    Ok(true)
}
