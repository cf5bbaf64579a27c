//! Converts a volume's space usage from `meta`'s types to protobuf.

use api::v1;
use meta::view::{SpaceView, ViewSpace};

pub fn space(view: SpaceView) -> v1::VolumeSpace {
    v1::VolumeSpace {
        name: view.name,
        size: view.size,
        finished: view.finished,
        waiting: view.waiting,
        restarts: view.restarts,
        chunks: view.chunks,
        chunks_done: view.chunks_done,
        chunks_missing: view.chunks_missing,
        replicas: view.replicas,
        replicas_missing: view.replicas_missing,
        referenced: view.head.referenced,
        exclusive: view.head.exclusive,
        snapshots: view.views.into_iter().map(snapshot).collect(),
        allocated: view.used,
        reclaimable: view.reclaimable,
        allocated_all: view.used_raw,
        reclaimable_all: view.reclaimable_raw,
        parent: view.parent.unwrap_or_default(),
    }
}

fn snapshot(view: ViewSpace) -> v1::SnapshotSpace {
    v1::SnapshotSpace {
        name: view.name.unwrap_or_default(),
        branch: view.branch.0,
        generation: view.generation.0,
        referenced: view.referenced,
        exclusive: view.exclusive,
        freed_by_delete: view.freed_on_delete,
        clones: view.clones,
        rollback_base: view.required_by_volume,
    }
}
