//! Support for container orchestrators: publishing volumes to their hosts, and the marks of retired volumes.
//!
//! This feature builds on `projects`.
//!
//! **Publications.** A volume is published to one host that writes, or to several that read. The hosts need not be
//! nodes, and a host may move its connection from one node to another. The writer is therefore identified by a
//! *ticket*, which it appends to the volume's name when it opens the volume. An attach with the current ticket takes the
//! volume over, and every other new guest is refused. `publications.proto` has the host's side.
//!
//! **Retired volumes.** A volume that is deleted while it has snapshots stays under another name, so that they remain
//! usable. It goes to the trash with its last snapshot; see `features/protection/snapshots/retirement.rs`.
//!
//! See `docs/design/kubernetes.md#publications`, and [`Migration`](crate::stored::Migration) for the volumes that two hosts
//! may have open.
//!
//! # Invariants
//!
//! - Only volumes outside the trash have a row, and a publication has at least one host.
//! - No volume is both published and retired.
//! - A [`Claim`](crate::stored::Claim) exists only while its device has seen every write to the volume.

mod calls;
mod commands;
mod presence;
mod rows;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub(crate) use calls::detach_command;
pub(crate) use commands::{
    admit_target, check_host_name, excluding_host, forget_usage, mark_retired, replace_writer, resolve_ticket,
};
pub use commands::{publication, retired_name};

use crate::core::hooks::{Fact, Hooks};
use crate::registry::{Feature, Registry};
use crate::state::MetaState;
use crate::stored::{Publication, Retired, VolumeClaim, VolumePublish, VolumeUnclaim, VolumeUnpublish};
use proto::VolumeId;
use schema::refusal::AdminRefusal;
use schema::table::Table;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "publications" {
        published: Table<VolumeId, Publication>,
        retired: Table<VolumeId, Retired>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    presence: presence::Presence,
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<VolumePublish>();
        registry.command::<VolumeUnpublish>();
        registry.command::<VolumeClaim>();
        registry.command::<VolumeUnclaim>();
        calls::register(registry);
        registry.hooks(&Reactions);
    }
}

struct Reactions;

impl Hooks for Reactions {
    fn check_unused(&self, state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
        commands::check_unpublished(state, volume)
    }

    fn verify(&self, state: &MetaState) -> Result<(), &'static str> {
        let Tables { published, retired } = &state.features.publications;
        let all_exist =
            published.keys().chain(retired.keys()).all(|volume| state.volumes().contains_key(volume));
        if all_exist { Ok(()) } else { Err("an unknown volume is published or retired") }
    }

    fn on(&self, state: &mut MetaState, fact: Fact) {
        if let Fact::GuestsInvalidated(branch) = fact {
            commands::end_claim(state, branch);
        }
    }
}
