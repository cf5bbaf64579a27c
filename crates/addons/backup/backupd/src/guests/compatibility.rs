//! Passes the result of `crates/addons/proxmox/plugin/bin/check` on to the cluster's health.

use crate::{Daemon, Error, Result};
use schema::rows::DaemonStatus;
use std::time::Duration;

/// Has a line for each feature that may not work. Only hosts with the package `blockd-pve` have this file.
const RESULT: &str = "/var/lib/blockd-pve/incompatible";
const INTERVAL: Duration = Duration::from_secs(15);

async fn announce(daemon: &Daemon) -> Result<()> {
    let text = os::files::read_optional(RESULT.as_ref()).map_err(|error| Error::io(RESULT, &error))?;
    let features = Vec::from_iter(text.unwrap_or_default().lines().map(String::from));
    let own = daemon.state().value::<DaemonStatus>(&daemon.node);
    if own.unwrap_or_default().proxmox_incompatible != features {
        daemon.announce(|status| status.proxmox_incompatible.clone_from(&features)).await?;
    }
    Ok(())
}

/// Keeps the result in this daemon's announcement. Never returns.
pub(super) async fn run(daemon: &Daemon) {
    loop {
        if let Err(error) = announce(daemon).await {
            tracing::warn!(%error, "cannot report whether this version of Proxmox VE is supported");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
