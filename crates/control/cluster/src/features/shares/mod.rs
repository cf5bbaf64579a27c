//! Shares: volumes with a file system, which one node at a time serves over NFS.
//!
//! This feature builds on `publications`, on `access` for the certificates of clients, and on `hosts`, whose
//! maintenance moves a share.
//!
//! Each node's share daemon reports every second, and gets the shares that it must serve in the response. The leader
//! chooses a share's *server* among those nodes, and [publishes](super::publications) the volume to it. A move is
//! therefore the same fence as that of a Kubernetes host. See `docs/design/shares.md#choosing-the-host`.
//!
//! | module | purpose |
//! | --- | --- |
//! | `commands` | the changes of the rows |
//! | `choice` | which node serves each share, and when a share moves |
//! | `trust` | the record of the contents that a host may mount |
//! | `calls`, `status` | the handlers of `shares.proto`, the views and the health checks |
//!
//! # Invariants
//!
//! - The volume of a share is published only to its server, and no other guest can open it. A storage host mounts the
//!   volume, so a share gets a server only while its contents are recorded as trusted.
//! - A share that needs a server, or has one, is in use.
//! - No two shares have the same floating address, including those in the trash.

mod calls;
mod choice;
mod commands;
mod status;
#[cfg(test)]
mod tests;
mod trust;

pub(crate) use commands::{check_replacement, move_share};
pub(crate) use status::describe;
pub(crate) use trust::{check_may_rewrite, mount_warning, note_restored};

use crate::core::hooks::{Fact, Hooks};
use crate::core::leader::Notice;
use crate::features::publications;
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::state::MetaState;
use crate::stored::{Share, ShareServer, TrustedContents};
use errors::{ErrorCode, Failure};
use proto::{BranchId, Time, VolumeId};
use schema::refusal::AdminRefusal;
use schema::table::Table;
use schema::v1;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "shares" {
        shares: Table<VolumeId, Share>,
        trusted: Table<BranchId, TrustedContents>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    chooser: choice::Chooser,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        commands::register(registry);
        calls::register(registry);
        registry.hooks(&Reactions);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        // The timers of a new leader can be held back for long, and a move deletes nothing.
        if phase == Phase::Requests {
            self.chooser.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.chooser.next_wake()
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if let Notice::BecameLeader = notice {
            self.chooser = choice::Chooser::default();
        }
    }

    fn health(&self, view: &View, checks: &mut Vec<v1::HealthCheck>) {
        status::add_checks(view, checks);
    }
}

/// Returns the row of a share, which may be in the trash.
pub fn share(state: &MetaState, volume: VolumeId) -> Option<&Share> {
    state.features.shares.shares.get(&volume)
}

pub(crate) fn is_share(state: &MetaState, volume: VolumeId) -> bool {
    share(state, volume).is_some()
}

/// Returns the shares outside the trash.
fn live_shares(state: &MetaState) -> impl Iterator<Item = (VolumeId, &Share)> {
    let rows = state.features.shares.shares.iter().map(|(volume, row)| (*volume, row));
    rows.filter(|(volume, _)| state.volumes().contains_key(volume))
}

/// Returns the server of a share, unless a recovery of the metadata has ended its publication.
pub fn server(state: &MetaState, volume: VolumeId) -> Option<&ShareServer> {
    let server = share(state, volume)?.server.as_ref()?;
    state.publication(volume)?.hosts.contains(&server.published_to).then_some(server)
}

impl Share {
    /// Returns whether any client may connect.
    fn has_audience(&self) -> bool {
        self.nodes.all
            || !self.nodes.ids.is_empty()
            || self.floating.is_some()
            || !self.attachments.is_empty()
    }

    /// Returns whether the settings ask for a server. A new share needs one in order to be formatted.
    fn is_enabled(&self) -> bool {
        !self.is_stopped && self.failure.is_none() && (self.has_audience() || !self.is_formatted)
    }
}

/// Returns whether the volume is a share that should have a server.
pub fn needs_server(state: &MetaState, volume: VolumeId) -> bool {
    share(state, volume).is_some_and(Share::is_enabled)
        && state.volumes().contains_key(&volume)
        && trust::may_mount(state, volume)
        && state.hold(volume).is_none()
        && publications::retired_name(state, volume).is_none()
}

/// Refuses a share that has a server or needs one.
fn check_unserved(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    if !needs_server(state, volume) && server(state, volume).is_none() {
        return Ok(());
    }
    let name = state.live_name(volume)?;
    let failure = Failure::new(ErrorCode::SHARE_IN_USE, format!("Share {name} is in use"));
    let failure = failure.cause("it is being served");
    Err(failure.fix(format!("unmount it on its clients, and run `blockctl share stop {name}`")).into())
}

struct Reactions;

impl Hooks for Reactions {
    fn check_unused(&self, state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
        check_unserved(state, volume)
    }

    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let all_exist = state.features.shares.shares.keys().all(|volume| state.any_volume(*volume).is_some());
        if all_exist { Ok(()) } else { Err("an unknown volume is a share") }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        let shares = &mut state.features.shares.shares;
        match fact {
            Fact::VolumeErased(volume) => drop(shares.remove(&volume)),
            Fact::NodeRemoved(node) => {
                let given = shares.iter().filter(|(_, row)| row.nodes.ids.contains(&node));
                for volume in Vec::from_iter(given.map(|(volume, _)| *volume)) {
                    let row = shares.get_mut(&volume).expect("the row was just listed");
                    row.nodes.ids.retain(|id| *id != node);
                }
            }
            _ => {}
        }
        trust::follow(state, fact);
    }
}
