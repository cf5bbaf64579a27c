//! The daemon's work on a host of Proxmox VE: it reports the configurations of the local guests, freezes VMs for
//! snapshots, and takes the steps of restores. See `docs/design/proxmox.md#guests-configurations`.
//!
//! Only the helper understands the files of Proxmox VE. It takes long to start, so it runs only after they have changed.

mod compatibility;
mod freeze;
mod helper;
pub mod restore;

pub use freeze::thaw_leftovers;

use crate::format::GuestRecord;
use crate::{Daemon, Error, Result};
use backup_helper::Request;
use backup_helper::proxmox::Action;
use client::control::{Rpc, request_id};
use grpc::v1;
use helper::Helper;
use schema::rows::GuestWork;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// Unchanged guests are reported this often, because the volumes behind their disks' names can change.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The Proxmox VE cluster as this host sees it.
#[derive(Default, Deserialize)]
struct Site {
    /// Its identity, or `None` while it has no quorum.
    owner: Option<String>,
    /// The files and directories that change whenever anything else here does.
    watch: Vec<PathBuf>,
    /// The guests of this host.
    records: Vec<GuestRecord>,
    /// The local VMs that have a guest agent, each with the volume on which it gets the orders to freeze.
    agents: BTreeSet<(u32, String)>,
    /// The IDs of the guests of other hosts.
    guests_elsewhere: BTreeSet<u32>,
    /// The restores for which another host has reserved an ID.
    restores_elsewhere: BTreeSet<u64>,
}

/// The state that the parts of this module share.
#[derive(Default)]
pub struct Guests {
    site: watch::Sender<Site>,
    /// The leader knows all changes from before this time.
    reported_until: watch::Sender<Option<Instant>>,
    check_now: Notify,
}

impl Guests {
    /// Returns whether this host can take the step. The helper checks that again, because a guest can move.
    pub fn can_take(&self, work: &GuestWork) -> bool {
        let site = self.site.borrow();
        let is_elsewhere = match restore::vmid(work) {
            Some(vmid) => site.guests_elsewhere.contains(&vmid),
            None => site.restores_elsewhere.contains(&work.restore),
        };
        let is_owner = |own: &str| restore::owner(work).is_none_or(|wanted| wanted == own);
        site.owner.as_deref().is_some_and(is_owner) && !is_elsewhere
    }

    /// Returns whether this host is in the cluster of Proxmox VE with this identity.
    pub fn is_local_owner(&self, owner: &str) -> bool {
        self.site.borrow().owner.as_deref() == Some(owner)
    }

    /// Waits briefly until the leader has the present configurations.
    async fn catch_up(&self) {
        let now = Some(Instant::now());
        let mut reported_until = self.reported_until.subscribe();
        self.check_now.notify_one();
        let _ = timeout(CHECK_INTERVAL, reported_until.wait_for(|until| *until >= now)).await;
    }
}

async fn report(daemon: &Daemon, record: GuestRecord) -> Result<()> {
    let request = v1::ReportGuestRequest { record: Some(record.into()), request_id: request_id() };
    Ok(daemon.control.call(request, Rpc::report_guest).await.map(drop)?)
}

#[derive(Default)]
struct Reporter {
    /// The checksum of the files before the helper last listed the guests.
    listed: Option<u64>,
    /// When those guests were last reported.
    reported: Option<Instant>,
}

impl Reporter {
    async fn run(mut self, daemon: &Daemon) {
        let mut is_failing = false;
        loop {
            let start = Instant::now();
            if let Err(error) = self.check(daemon).await {
                if !is_failing {
                    tracing::warn!(%error, "cannot record the configurations of the guests; retrying");
                }
                is_failing = true;
                sleep(FAILURE_PAUSE).await;
                continue;
            }
            is_failing = false;
            daemon.guests.reported_until.send_replace(Some(start));
            let _ = timeout(CHECK_INTERVAL, daemon.guests.check_now.notified()).await;
        }
    }

    async fn check(&mut self, daemon: &Daemon) -> Result<()> {
        // The package blockd-pve may be installed while the daemon runs.
        if !daemon.options.proxmox_helper.exists() {
            return Ok(());
        }
        let site = &daemon.guests.site;
        let paths = site.borrow().watch.clone();
        let files = crate::helper::ask(&daemon.options, Request::ChecksumProxmoxFiles { paths }).await;
        let files = files.map_err(|error| Error::io("the files of Proxmox VE", &error))?;
        if self.listed != Some(files) {
            let listed: Site = Helper::start(&daemon.options, Action::List).await?.finish("").await?;
            site.send_replace(listed);
            self.listed = Some(files);
            self.reported = None;
        }
        if self.reported.is_some_and(|reported| reported.elapsed() < REPEAT_INTERVAL) {
            return Ok(());
        }
        let records = site.borrow().records.clone();
        for record in records {
            let vmid = record.vmid;
            match report(daemon, record).await {
                // One guest must not keep the others from being recorded.
                Err(error) if !error.is_temporary() => tracing::warn!(vmid, %error, "cannot record a guest"),
                result => result?,
            }
        }
        self.reported = Some(Instant::now());
        Ok(())
    }
}

/// Reports and freezes the guests for as long as the daemon runs.
pub async fn run(daemon: &Daemon) {
    tokio::join!(Reporter::default().run(daemon), freeze::run(daemon), compatibility::run(daemon));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_goes_to_the_host_that_has_the_guest_or_its_reserved_id() {
        let guests = Guests::default();
        assert!(!guests.can_take(&GuestWork::default()), "this is no host of Proxmox VE");
        let site = r#"{
            "owner": "site", "watch": [], "records": [], "agents": [[100, "vm-100-disk-0"]],
            "guests_elsewhere": [101], "restores_elsewhere": [7]
        }"#;
        guests.site.send_replace(serde_json::from_str(site).unwrap());
        for (owner, vmid, restore, expected) in [
            (Some("site"), Some(100), 1, true),
            (Some("other"), Some(100), 1, false),
            (Some("site"), Some(101), 1, false),
            (None, None, 1, true),
            (None, None, 7, false),
        ] {
            let work = GuestWork { owner: owner.map(String::from), vmid, restore, ..Default::default() };
            assert_eq!(guests.can_take(&work), expected, "{work:?}");
        }
    }
}
