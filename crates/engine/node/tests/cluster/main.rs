//! Integration tests of complete nodes: from the guest through a session to the stores of several nodes and back.
//!
//! `harness` runs the cluster, and this file has the helpers that the test modules share. Calls such as
//! `cluster.write(1, 2, ..)` name the node first and the export second.
#![expect(clippy::unwrap_used, reason = "a panic is how a test helper reports failure")]

mod absent_host;
mod attachments;
mod busy_network;
mod clones;
mod corruption;
mod creation_costs;
mod damage;
mod drives;
mod failures;
mod harness;
mod health;
mod history;
mod last_copy;
mod lost_writes;
mod marked_lost;
mod membership_costs;
mod migration;
mod pauses;
mod published;
mod rescue;
mod restarts;
mod resume;
mod sessions;
mod snapshots;
mod space;
mod stale;
mod zeroes;

use cluster::stored::setting_set::Setting;
use cluster::stored::{self, Branch};
use harness::{CLUSTER, Cluster, HANDLE_STRIDE, Load, drive_of};
use node::event::Notice;
use node::{DriveState, Event, ExportError};
use proto::control::{MetaRefusal, MetaRequest, WatchUpdate};
use proto::limits::IDLE_CLOSE_DELAY;
use proto::message::{BlockState, View};
use proto::{BranchId, ChunkIndex, Epoch, ExportId, Generation, NodeId, Span};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use replication::{GuestError, GuestOp, GuestReply};
use store::event::Failure;
use store::view::BlockView;

/// Returns `len` bytes of test data that depend on `seed`.
fn pattern(seed: u8, len: usize) -> Vec<u8> {
    (0..len).map(|i| seed.wrapping_mul(31).wrapping_add((i / 7 % 251).try_into().unwrap())).collect()
}

/// Returns the byte offsets of the headers in a drive's journal.
fn journal_headers(medium: &fake_drive::Medium) -> Vec<u64> {
    let pages = (0..8 << 20).step_by(4096);
    pages.filter(|&offset| medium.get(offset, 1).bytes().starts_with(b"BLOCKDJR")).collect()
}

/// Returns three nodes with the volume `v` of `chunks` chunks, ready and not attached.
fn with_volume(chunks: u32) -> (Cluster, BranchId) {
    with_nodes_and_volume(3, chunks)
}

/// Like `with_volume`, with more nodes. Only nodes 1 to 3 hold replicas.
fn with_nodes_and_volume(nodes: u32, chunks: u32) -> (Cluster, BranchId) {
    let mut cluster = Cluster::new(nodes);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", u64::from(chunks) << 24, &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    assert_eq!(cluster.metad.clean_detaches(), 1, "a maintenance session closes cleanly");
    (cluster, branch)
}

/// Like [`with_nodes_and_volume`], with the volume open as export 1 on node 1.
fn with_guest(nodes: u32, chunks: u32) -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_nodes_and_volume(nodes, chunks);
    cluster.open(1, 1, "v");
    (cluster, branch)
}

/// Like [`with_guest`] for three nodes and one chunk, with the first block filled with ones.
fn with_written_block() -> (Cluster, BranchId) {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &[1; 4096]);
    (cluster, branch)
}

/// Waits until the maintenance session on `node` has created the replicas of `branch` and has closed.
fn wait_created(cluster: &mut Cluster, branch: BranchId, node: u32) {
    cluster.wait_for(Span::secs(5), |cluster| cluster.metad.is_ready(branch));
    cluster.wait_for(Span::secs(5), |cluster| {
        cluster.node(node).session(branch).is_some_and(|session| session.is_serving())
    });
    cluster.wait_for(Span::secs(5), |cluster| cluster.node(node).session(branch).is_none());
}

/// Asserts that the replicas of `branch` on `nodes` agree on every block.
fn assert_replicas_equal(cluster: &Cluster, branch: BranchId, nodes: &[u32]) {
    let Branch { geometry, parent, .. } = cluster.metad.branch(branch);
    for chunk in (0..geometry.chunks()).map(ChunkIndex) {
        for block in 0..geometry.chunk_blocks() {
            let state = |node| match cluster.block(node, branch, chunk, block) {
                // Absent blocks read as zeroes, except in a clone, where they read from the parent.
                BlockView::Absent if parent.is_none() => BlockView::Zero,
                state => state,
            };
            assert!(
                nodes.iter().all(|&node| state(node) == state(nodes[0])),
                "{chunk} block {block} differs"
            );
        }
    }
}

/// Waits until all replicas of `branch` are in-sync.
#[track_caller]
fn wait_healthy(cluster: &mut Cluster, branch: BranchId) {
    cluster.wait_for(Span::secs(20), |cluster| cluster.metad.is_healthy(branch));
}

/// Takes a snapshot, and waits until it is sealed and the drives have their retention lists.
fn take_snapshot(cluster: &mut Cluster, branch: BranchId, name: &str) {
    cluster.metad.snapshot(branch, name);
    cluster.wait_for(Span::secs(2), |cluster| cluster.metad.is_sealed(branch, name));
    cluster.run(Span::millis(300));
}
