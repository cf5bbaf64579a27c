//! Converts a volume's space usage from `meta`'s types to protobuf.

use api::v1;
use meta::view::{SpaceView, ViewSpace};

pub fn space(view: SpaceView) -> v1::VolumeSpace {
    v1::VolumeSpace {
        name: view.name,
        size: view.size,
        finished: view.finished,
        waiting: view.waiting,
        again: view.again,
        chunks: view.chunks,
        chunks_done: view.chunks_done,
        chunks_missing: view.chunks_missing,
        replicas: view.replicas,
        replicas_missing: view.replicas_missing,
        seen: view.head.seen,
        exclusive: view.head.exclusive,
        snapshots: view.views.into_iter().map(snapshot).collect(),
        taken: view.taken,
        unseen: view.unseen,
        taken_all: view.taken_all,
        unseen_all: view.unseen_all,
        parent: view.parent.unwrap_or_default(),
    }
}

fn snapshot(view: ViewSpace) -> v1::SnapshotSpace {
    v1::SnapshotSpace {
        name: view.name.unwrap_or_default(),
        branch: view.branch.0,
        generation: view.generation.0,
        seen: view.seen,
        exclusive: view.exclusive,
        frees: view.frees,
        clones: view.clones,
        own: view.own,
    }
}
