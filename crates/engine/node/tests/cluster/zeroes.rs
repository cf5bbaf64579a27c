//! The space that zeroes take in clones and over snapshots, and the freeing of hidden layers.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;

const EXTENT: u64 = 64 << 10;
const MIB: u64 = 1 << 20;
const LIMIT: Span = Span::secs(10);

/// Returns the layers and the zero markers of a branch on node 1.
fn stored(cluster: &Cluster, branch: BranchId) -> (usize, usize) {
    let chunks = || (0..cluster.metad.branch(branch).geometry.chunks()).map(ChunkIndex);
    let store = cluster.store(1);
    let extents = chunks().map(|chunk| store.extents(branch, chunk).len()).sum();
    (extents, chunks().map(|chunk| store.zero_extents(branch, chunk).len()).sum())
}

fn used_extents(cluster: &Cluster) -> u32 {
    let usage = cluster.store(1).usage();
    usage.extents - usage.free_extents
}

fn discard(cluster: &mut Cluster, export: u64, offset: u64, len: u64) {
    let reply = cluster.execute(1, export, GuestOp::Discard { offset, len, fua: true }, LIMIT);
    assert!(matches!(reply, Ok(GuestReply::Done)), "{reply:?}");
}

/// Returns the volume `v` with one extent of data in its snapshot `s`, and its clone `c`. They are open as
/// the exports 1 and 2 on node 1.
fn sparse_clone(chunks: u32) -> (Cluster, BranchId, BranchId) {
    let (mut cluster, parent) = with_guest(3, chunks);
    cluster.write(1, 1, EXTENT, &pattern(1, 65_536));
    take_snapshot(&mut cluster, parent, "s");
    let clone = cluster.metad.create_clone(parent, "s", "c", u64::from(chunks) << 24, &[1, 2, 3]);
    wait_created(&mut cluster, clone, 1);
    cluster.open(1, 2, "c");
    (cluster, parent, clone)
}

/// Closes `export`, rolls its volume back to a new snapshot, deletes that, and opens the volume as the next
/// export. Returns the new branch.
fn hide_in_layer(cluster: &mut Cluster, branch: BranchId, name: &str, export: u64) -> BranchId {
    take_snapshot(cluster, branch, "temporary");
    cluster.close(1, export);
    cluster.wait_for(LIMIT, |cluster| cluster.metad.branch(branch).guest().is_none());
    let new = cluster.metad.roll_back(branch, "temporary");
    cluster.wait_for(LIMIT, |cluster| cluster.metad.is_ready(new));
    cluster.open(1, export + 1, name);
    cluster.metad.delete_snapshot(new, "temporary");
    new
}

#[test]
fn discarding_a_clone_stores_zeroes_only_near_inherited_data() {
    let (mut cluster, _, clone) = sparse_clone(32);
    // Unaligned ends would each take a layer.
    discard(&mut cluster, 2, 16 * MIB + 4096, 400 * MIB);
    assert_eq!(stored(&cluster, clone), (0, 0));
    discard(&mut cluster, 2, 0, 512 * MIB);
    assert_eq!((stored(&cluster, clone), cluster.store(1).usage().marker_entries), ((0, 256), 1));
    assert!(cluster.read(1, 2, EXTENT, 65_536) == vec![0; 65_536]);
}

#[test]
fn a_partly_discarded_extent_is_freed_when_all_of_it_is_discarded() {
    let (mut cluster, _, clone) = sparse_clone(2);
    cluster.write(1, 2, 20 * MIB, &pattern(2, 4096));
    discard(&mut cluster, 2, 20 * MIB, 4096);
    discard(&mut cluster, 2, 20 * MIB, EXTENT);
    cluster.wait_for(LIMIT, |cluster| stored(cluster, clone) == (0, 1));
}

#[test]
fn repeating_a_discard_after_each_snapshot_takes_no_space() {
    let (mut cluster, branch) = with_guest(3, 1);
    cluster.write(1, 1, 0, &pattern(1, 4 << 16));
    for round in 0..3 {
        take_snapshot(&mut cluster, branch, &format!("s{round}"));
        discard(&mut cluster, 1, 4096, 3 * EXTENT);
        assert_eq!(stored(&cluster, branch), (4 + 2, 2));
    }
}

#[test]
fn zeroes_that_are_found_in_place_are_flushed_for_fua() {
    let (mut cluster, _, clone) = sparse_clone(1);
    cluster.execute(1, 2, GuestOp::Discard { offset: EXTENT, len: EXTENT, fua: false }, LIMIT).unwrap();
    let flushed = |cluster: &Cluster, node| cluster.store(node).is_flushed(clone, ChunkIndex(0), 16);
    assert!(!flushed(&cluster, 2));
    discard(&mut cluster, 2, EXTENT, EXTENT);
    assert!((1..=3).all(|node| flushed(&cluster, node)));
}

#[test]
fn flattening_a_sparse_clone_copies_only_its_data() {
    let (mut cluster, parent, clone) = sparse_clone(32);
    cluster.metad.apply(stored::Flatten { volume: cluster.metad.volume(clone), branch: clone });
    cluster.wait_for(LIMIT, |cluster| !cluster.metad.branch(clone).parent_linked);
    assert_eq!(stored(&cluster, clone), (1, 0));
    let recorded = cluster.store(2).inventory().into_iter().find(|found| found.branch == clone).unwrap();
    assert_eq!(recorded.relink, Some(proto::Relink { from: Generation::FIRST, parent: None }));
    cluster.metad.delete(parent);
    cluster.wait_for(LIMIT, |cluster| used_extents(cluster) == 1);
    assert!(cluster.read(1, 2, 0, 2 << 16) == [vec![0; 65_536], pattern(1, 65_536)].concat());
}

#[test]
fn readers_of_a_flattened_clones_snapshot_outlive_its_parent() {
    let (mut cluster, parent, clone) = sparse_clone(2);
    cluster.write(1, 2, EXTENT, &pattern(2, 65_536));
    take_snapshot(&mut cluster, clone, "t");
    let nested = cluster.metad.create_clone(clone, "t", "d", 32 * MIB, &[1, 2, 3]);
    wait_created(&mut cluster, nested, 1);
    cluster.open(2, 3, "d");
    cluster.open(3, 4, "c@t");
    cluster.metad.apply(stored::Flatten { volume: cluster.metad.volume(clone), branch: clone });
    cluster.wait_for(LIMIT, |cluster| !cluster.metad.branch(clone).parent_linked);
    cluster.metad.delete(parent);
    cluster.wait_for(LIMIT, |cluster| used_extents(cluster) == 1);
    for (node, export) in [(2, 3), (3, 4)] {
        assert!(cluster.read(node, export, 0, 2 << 16) == [vec![0; 65_536], pattern(2, 65_536)].concat());
    }
}

#[test]
fn repeated_rollbacks_leave_no_hidden_layers() {
    let (mut cluster, mut branch) = with_guest(3, 2);
    cluster.write(1, 1, EXTENT, &pattern(9, 65_536));
    for export in 1..=3 {
        cluster.write(1, export, 0, &pattern(export.try_into().unwrap(), 65_536));
        branch = hide_in_layer(&mut cluster, branch, "v", export);
    }
    cluster
        .wait_for(LIMIT, |cluster| cluster.metad.state.branches().len() == 1 && used_extents(cluster) == 2);
    assert!(cluster.read(1, 4, 0, 2 << 16) == [pattern(3, 65_536), pattern(9, 65_536)].concat());
    discard(&mut cluster, 4, 0, 32 * MIB);
    cluster.wait_for(LIMIT, |cluster| used_extents(cluster) == 0);
}

/// The shared view is a template's snapshot in one case, and an older snapshot of the hidden layer's own
/// branch in the other.
#[test]
fn a_consolidation_copies_nothing_that_is_shared() {
    for name in ["c", "v"] {
        let (mut cluster, parent, clone) = sparse_clone(2);
        let (branch, export) = if name == "c" { (clone, 2) } else { (parent, 1) };
        if name == "v" {
            cluster.close(1, 2);
        }
        discard(&mut cluster, export, EXTENT, 4096);
        cluster.write(1, export, 20 * MIB, &pattern(2, 65_536));
        cluster.write(1, export, 21 * MIB, &pattern(3, 65_536));
        let new = hide_in_layer(&mut cluster, branch, name, export);
        discard(&mut cluster, export + 1, 21 * MIB, EXTENT);
        let shared = (parent, Generation::FIRST);
        let link =
            |cluster: &Cluster| cluster.metad.branch(new).parent_link().map(|l| (l.branch, l.generation));
        cluster.wait_for(LIMIT, |cluster| link(cluster) == Some(shared) && used_extents(cluster) == 2);
        let mut expected = pattern(1, 65_536);
        expected[..4096].fill(0);
        assert!(cluster.read(1, export + 1, EXTENT, 65_536) == expected, "{name}");
        assert!(cluster.read(1, export + 1, 20 * MIB, 65_536) == pattern(2, 65_536), "{name}");
        assert_eq!(cluster.block(1, new, ChunkIndex(0), 17), BlockView::Absent);
    }
}

#[test]
fn a_consolidation_waits_until_its_copies_fit_easily() {
    let (mut cluster, branch) = with_guest(3, 4);
    let extents = cluster.store(1).usage().extents * 2 / 5;
    for extent in 0..extents {
        cluster.write(1, 1, u64::from(extent) * EXTENT, &[1; 1 << 16]);
    }
    let new = hide_in_layer(&mut cluster, branch, "v", 1);
    cluster.run(Span::secs(5));
    assert!(cluster.metad.state.running_job(new).is_some());
    assert_eq!(used_extents(&cluster), extents);
    discard(&mut cluster, 2, EXTENT, 64 * MIB - EXTENT);
    cluster.wait_for(Span::secs(70), |cluster| used_extents(cluster) == 1);
    assert!(cluster.read(1, 2, 0, 4096) == [1; 4096]);
}
