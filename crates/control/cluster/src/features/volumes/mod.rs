//! The life of a volume: creating, resizing, cloning, rolling back and deleting it, and measuring its space.

mod calls;
mod class;
mod clone;
mod commands;
mod create;
mod eviction;
mod flatten;
pub(crate) mod lost_data;
mod recover;
mod settings;
mod shrink;
mod space;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod trash;

pub use class::inherited_copies;
pub use clone::commands::check_rollback;
pub(crate) use clone::commands::{apply_rollback, check_rollback_plan, check_safety};
pub use commands::check_delete;
pub(crate) use recover::{absent_guests, is_replaced, records_in_use};
pub(crate) use space::holdings::{Held, Holdings};
pub(crate) use trash::commands::move_to_trash;
pub use trash::commands::{evictable_trash, gives_way, trash_views};

use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry, View};
use crate::stored;
use clone::CloneTracker;
use eviction::Shortages;
use eviction::memory::MemoryShortages;
use proto::control::MetaResponse;
use proto::{Time, VolumeId};
use recover::Recoveries;
use schema::table::Table;
use schema::v1;
use space::SpaceMeasurements;
use space::surplus::Surpluses;
use trash::TrashTimer;

schema::tables! {
    /// This feature's part of the replicated state.
    pub(crate) struct Tables in "volumes" {
        replaced: Table<VolumeId, stored::ReplacedDisk>,
        identities: Table<VolumeId, stored::DiskIdentity>,
        predecessors: Table<VolumeId, stored::DiskPredecessors>,
    }
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    clones: CloneTracker,
    recoveries: Recoveries,
    shortages: Shortages,
    memory_shortages: MemoryShortages,
    trash_timer: TrashTimer,
    spaces: SpaceMeasurements,
    surpluses: Surpluses,
}

/// Returns what a volume holds, if a client has had it measured recently.
pub(crate) fn holdings(view: &View, volume: VolumeId) -> Option<Holdings> {
    view.features.volumes.spaces.holdings(volume, view.core.now)
}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<stored::VolumeCreate>();
        registry.command::<stored::VolumeSet>();
        registry.command::<stored::VolumeRename>();
        registry.command::<stored::VolumeResize>();
        registry.command::<stored::VolumeShrink>();
        registry.command::<stored::Shrunk>();
        registry.command::<stored::CopiesRaise>();
        registry.command::<stored::LossAccept>();
        registry.command::<stored::LossAcceptAll>();
        registry.command::<stored::VolumeDelete>();
        registry.command::<stored::ForkPoint>();
        registry.command::<stored::ForkPointDrop>();
        registry.command::<stored::Rollback>();
        registry.command::<stored::Flatten>();
        registry.command::<stored::DetachParent>();
        registry.command::<stored::VolumeTrash>();
        registry.command::<stored::VolumeRestore>();
        registry.command::<stored::VolumePurge>();
        registry.command::<stored::TrashEvict>();
        calls::register(registry);
        clone::calls::register(registry);
        trash::calls::register(registry);
        recover::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        match phase {
            Phase::Requests => self.clones.maintain(cx),
            Phase::Timers => {
                self.trash_timer.maintain(cx);
                self.recoveries.maintain(cx);
                self.surpluses.maintain(cx, &mut self.spaces);
            }
            Phase::Relief => {
                self.shortages.relieve_critical_drives(cx, &mut self.spaces);
                self.memory_shortages.maintain(cx, &mut self.spaces);
            }
            Phase::Measurements => self.spaces.maintain(cx),
        }
    }

    fn next_wake(&self) -> Time {
        self.clones
            .next_wake()
            .min(self.trash_timer.next_wake())
            .min(self.spaces.next_wake())
            .min(self.recoveries.next_wake())
    }

    fn notice(&mut self, cx: &mut Context, notice: &Notice) {
        match notice {
            Notice::BecameLeader => {
                self.recoveries = Recoveries::default();
                self.shortages = Shortages::default();
                self.memory_shortages = MemoryShortages::default();
                self.trash_timer = TrashTimer::default();
                self.spaces = SpaceMeasurements::default();
                self.surpluses = Surpluses::default();
            }
            Notice::LostLeader => self.clones.abandon(cx),
            Notice::NeedSpace { token, branch, epoch, drives } => {
                let response = self.shortages.need_space(cx, &mut self.spaces, *branch, *epoch, drives);
                cx.core.respond_to_node(*token, response);
            }
            Notice::Measured { token, from, node, measured } => {
                // A node may report only its own counts.
                if from == node {
                    self.spaces.add_result(*from, measured);
                }
                cx.core.respond_to_node(*token, MetaResponse::Ok);
            }
            _ => {}
        }
    }

    fn health(&self, view: &View, checks: &mut Vec<v1::HealthCheck>) {
        checks.extend(eviction::trash_check(view));
        checks.extend(self.memory_shortages.checks(view));
    }
}
