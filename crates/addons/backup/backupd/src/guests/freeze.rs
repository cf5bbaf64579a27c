//! Freezes VMs when the leader orders it, as `AwaitFreezeRequest` describes.
//!
//! The helper thaws its VM when this daemon releases it, dies or takes too long. If the helper dies too, its note makes
//! systemd, the next daemon or `blockd-pve-watch.service` thaw.

use super::helper::Helper;
use crate::service::RETRY_INTERVAL;
use crate::{Daemon, Options, Result};
use backup_helper::proxmox::Action;
use client::control::Rpc;
use futures_util::stream::{FuturesUnordered, StreamExt};
use grpc::v1::{self, FreezeState};
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause after a refusal, which metad may write to its audit log.
const REFUSED_INTERVAL: Duration = Duration::from_secs(30);

/// Thaws the VMs that an earlier helper has left frozen.
pub async fn thaw_leftovers(options: &Options) {
    let thaw = async { Helper::start(options, Action::Thaw).await?.finish::<()>("").await };
    if options.proxmox_helper.exists()
        && let Err(error) = thaw.await
    {
        tracing::error!(%error, "a VM may still be frozen");
    }
}

/// Keeps a listener for each VM with an agent. The leader sends no order while the VM is stopped.
pub(super) async fn run(daemon: &Daemon) {
    let mut site = daemon.guests.site.subscribe();
    let mut listening = BTreeSet::new();
    let mut listeners = FuturesUnordered::new();
    loop {
        let agents = site.borrow_and_update().agents.clone();
        for agent in agents {
            if listening.insert(agent.clone()) {
                listeners.push(listen(daemon, agent));
            }
        }
        tokio::select! {
            Some(agent) = listeners.next() => {
                listening.remove(&agent);
            }
            _ = site.changed() => {}
        }
    }
}

/// Carries out the orders for a VM until this host no longer lists it, and returns `agent`.
async fn listen(daemon: &Daemon, agent: (u32, String)) -> (u32, String) {
    let mut listener = Listener { daemon, vmid: agent.0, volume: agent.1.clone(), volume_id: 0 };
    while daemon.guests.site.borrow().agents.contains(&agent) {
        if let Err(error) = listener.step().await {
            // After a restore, another volume has the name.
            let was_known = std::mem::take(&mut listener.volume_id) != 0;
            tokio::time::sleep(if was_known || error.is_temporary() {
                RETRY_INTERVAL
            } else {
                REFUSED_INTERVAL
            })
            .await;
        }
    }
    agent
}

struct Listener<'a> {
    daemon: &'a Daemon,
    vmid: u32,
    volume: String,
    /// 0 until the leader has sent it.
    volume_id: u64,
}

impl Listener<'_> {
    /// Waits briefly for an order, and carries it out.
    async fn step(&mut self) -> Result<()> {
        let round = self.report(0, FreezeState::Unspecified).await?;
        if round == 0 || self.report(round, FreezeState::Freezing).await? != round {
            return Ok(());
        }
        let outcome = match self.freeze(round).await {
            Ok(()) => FreezeState::Thawed,
            Err(error) => {
                tracing::warn!(vmid = self.vmid, %error, "the snapshot of a VM is taken without a freeze");
                FreezeState::Failed
            }
        };
        self.report(round, outcome).await.map(drop)
    }

    /// Succeeds if the VM was frozen until the leader withdrew the order.
    async fn freeze(&mut self, round: u64) -> Result<()> {
        self.daemon.guests.catch_up().await;
        let mut helper = Helper::start(&self.daemon.options, Action::Freeze(self.vmid)).await?;
        helper.answer::<()>().await?;
        // The leader holds each response back until its order changes.
        while self.report(round, FreezeState::Frozen).await? == round {}
        helper.finish("").await
    }

    /// Sends a report, and returns the round for which the leader wants a freeze, or 0.
    async fn report(&mut self, round: u64, state: FreezeState) -> Result<u64> {
        let request = v1::AwaitFreezeRequest {
            name: self.volume.clone(),
            volume_id: self.volume_id,
            // Two hosts listen for a moment after a migration, and two VMs may share a disk.
            mapping: proto::checksum::xxh3(self.vmid.into(), self.daemon.node.as_bytes()),
            round,
            state: state.into(),
            is_agent: true,
        };
        let order = self.daemon.control.call(request, Rpc::await_freeze).await?;
        self.volume_id = order.volume_id;
        Ok(order.round)
    }
}
