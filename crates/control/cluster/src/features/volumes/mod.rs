//! The life of a volume: creating, configuring, resizing, renaming and flattening it, its expiry, its deletion and the
//! trash.
//!
//! This feature builds on `keys`, `projects` and `access`. It has no tables, because the core stores the volumes and
//! the trash. Snapshots, clones and rollbacks are in `features/protection/`.

mod calls;
mod class;
mod commands;
mod create;
mod expiry;
mod flatten;
mod holds;
pub(crate) mod settings;
mod shrink;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod trash;

pub use commands::check_delete;
pub(crate) use create::{Sources, sealed_point};
pub(crate) use expiry::ExpiryTimer;
pub(crate) use holds::set_hold;
pub(crate) use trash::commands::move_to_trash;
#[cfg(test)]
pub(crate) use trash::commands::trash_views;
pub use trash::commands::{evictable_trash, gives_way};

use crate::core::leader::Notice;
use crate::registry::{Context, Feature, Phase, Registry};
use crate::stored;
use proto::Time;
use trash::TrashTimer;

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    trash_timer: TrashTimer,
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
        registry.command::<stored::Flatten>();
        registry.command::<stored::DetachParent>();
        registry.command::<stored::VolumeTrash>();
        registry.command::<stored::VolumeRestore>();
        registry.command::<stored::VolumePurge>();
        registry.command::<stored::TrashEvict>();
        calls::register(registry);
        trash::calls::register(registry);
    }

    fn maintain(&mut self, cx: &mut Context, phase: Phase) {
        if phase == Phase::Timers {
            self.trash_timer.maintain(cx);
        }
    }

    fn next_wake(&self) -> Time {
        self.trash_timer.next_wake()
    }

    fn notice(&mut self, _: &mut Context, notice: &Notice) {
        if let Notice::BecameLeader = notice {
            self.trash_timer = TrashTimer::default();
        }
    }
}
