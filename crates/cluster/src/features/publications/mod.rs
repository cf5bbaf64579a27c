//! Support for container orchestrators: publishing volumes to their hosts, and deleting objects in any order.
//!
//! **Publications.** A volume is published to one host that writes, or to several that read. The hosts need not be
//! nodes, and a host may move its connection from one node to another. The writer is therefore identified by a
//! *ticket*, which it appends to the volume's name when it opens the volume. An attach with the current ticket takes the
//! volume over, and every other new guest is refused. `publications.proto` has the host's side.
//!
//! **Retired volumes.** A volume that is deleted while it has snapshots stays under another name, so that they remain
//! usable. It goes to the trash with its last snapshot.
//!
//! See `docs/decisions/0037-publications.md`, and [`Migration`] for the volumes that two hosts may have open.
//!
//! # Invariants
//!
//! - Only volumes outside the trash have a row, and a publication has at least one host.
//! - A [`Claim`] exists only while its device has seen every write to the volume.

mod calls;
mod commands;
mod presence;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub(crate) use commands::{
    admit_target, check_unpublished, dispatch_provisioning, end_claim, excluding_host, finish_retirement,
    resolve_ticket, set_usage,
};
pub use commands::{publication, retired_name};
pub use schema::event::ProvisioningEvent;
pub use schema::publication::{Claim, Migration, Publication};
pub use schema::refusal::ProvisioningRefusal;

use crate::core::hooks::{Fact, Hooks};
use crate::features::backups;
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use proto::{LogIndex, VolumeId};
use schema::refusal::AdminRefusal;
use serde::{Deserialize, Serialize};

/// The row of a volume that is published or retired.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Usage {
    /// Hosts may use the volume.
    Published(Publication),
    /// The volume was deleted under this name, and remains only for its snapshots.
    Retired(String),
}

/// A change to one volume. Each can be repeated without further effect, unless it has removed its object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Action {
    /// Lets a host use the volume.
    Publish { host: String, read_only: bool },
    /// Removes one host, or all if `host` is `None`. A writer is fenced.
    Unpublish { host: Option<String> },
    /// Sets the writer's ticket. With `resume`, the device `mapping` must have the claim already.
    Claim { host: String, mapping: u64, ticket: u64, resume: bool },
    /// Deletes the volume, but keeps it for as long as it has snapshots or clones.
    Retire,
    /// Deletes the snapshot with this name, even if it has clones.
    ReleaseSnapshot { name: String },
    /// Lets a host write the volume, and lets a second host join for a live migration.
    PublishMigratable { host: String },
    /// Ends the claim of the device `mapping` on a migratable volume, because its host has removed it.
    Unclaim { mapping: u64 },
    /// Like `Claim` without `resume`, but is refused unless the publication still has `revision`.
    ClaimAt { host: String, mapping: u64, ticket: u64, revision: LogIndex },
    /// Like `Unpublish`, but is refused if the volume has a publication with another revision.
    UnpublishAt { host: Option<String>, revision: LogIndex },
}

impl Action {
    /// Makes an action that can fence a device conditional on the revision that its sender has read, if any.
    #[must_use]
    pub fn at(self, revision: Option<LogIndex>) -> Action {
        match (self, revision) {
            (Action::Claim { host, mapping, ticket, resume: false }, Some(revision)) => {
                Action::ClaimAt { host, mapping, ticket, revision }
            }
            (Action::Unpublish { host }, Some(revision)) => Action::UnpublishAt { host, revision },
            (action, _) => action,
        }
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    presence: presence::Presence,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn check_unused(&self, state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
        check_unpublished(state, volume)
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        if let Fact::ReaderLeft { at, volume } = fact
            && !backups::is_paused(state)
        {
            finish_retirement(state, at, volume);
        }
    }
}
