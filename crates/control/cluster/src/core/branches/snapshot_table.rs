//! The table of snapshots, in which all rows of a branch can be hidden at once.
//!
//! A row's key is a *view*: a branch, which is one line of a volume's history, and the generation that the snapshot has
//! sealed. Besides named snapshots, the table has two internal kinds. A *fork point* is taken in order to clone a
//! volume, and a *rewind point* holds a volume's state at the start of a minute.
//!
//! The snapshots of a volume must disappear with it, but there may be too many to remove in one command. Their rows and
//! their entries in the index therefore stay until further commands have *swept* them (`garbage.rs`), and no lookup
//! finds them meanwhile.
//!
//! Invariant: between commands, the hidden branches are those of the table `unswept`. A restart thus hides the same rows.

use crate::stored::Snapshot;
use proto::work::{Entries, ViewMap};
use proto::{BranchId, Generation};
use schema::strict::{Decoder, Unreadable};
use schema::table::{KeyChange, Persistent, Row, Table};
use std::collections::BTreeSet;
use std::ops::{Index, RangeBounds};

type Key = (BranchId, Generation);

/// The snapshots, fork points and rewind points of the branches that exist.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SnapshotTable {
    rows: Table<Key, Snapshot, ViewMap<Key, Snapshot>>,
    erased: BTreeSet<BranchId>,
}

impl SnapshotTable {
    /// Looks up the snapshot of a view.
    pub fn get(&self, key: &Key) -> Option<&Snapshot> {
        let row = self.rows.get(key)?;
        if self.is_erased(key.0) { None } else { Some(row) }
    }

    /// Returns whether the view has a snapshot.
    pub fn contains_key(&self, key: &Key) -> bool {
        self.get(key).is_some()
    }

    /// Iterates over the snapshots of the views in `range`, in order.
    pub fn range(&self, range: impl RangeBounds<Key>) -> impl Iterator<Item = (&Key, &Snapshot)> {
        self.rows.range(range).filter(move |(key, _)| !self.is_erased(key.0))
    }

    /// Iterates over all snapshots with their views, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Snapshot)> {
        self.range(..)
    }

    /// Iterates over all views, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.iter().map(|(key, _)| key)
    }

    /// Iterates over all snapshots, in the order of their views.
    pub fn values(&self) -> impl Iterator<Item = &Snapshot> {
        self.iter().map(|(_, row)| row)
    }

    /// Counts the snapshots, which visits each of them.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns whether no branch has a snapshot.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub(crate) fn insert(&mut self, key: Key, row: Snapshot) {
        assert!(!self.is_erased(key.0), "a sweep would remove the new snapshot");
        self.rows.insert(key, row);
    }

    pub(crate) fn get_mut(&mut self, key: &Key) -> Option<&mut Snapshot> {
        if self.is_erased(key.0) { None } else { self.rows.get_mut(key) }
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Snapshot> {
        if self.is_erased(key.0) { None } else { self.rows.remove(key) }
    }

    /// Iterates over all rows, including those of erased branches.
    pub(crate) fn stored(&self) -> Entries<'_, Key, Snapshot> {
        self.rows.iter()
    }

    pub(crate) fn is_erased(&self, branch: BranchId) -> bool {
        self.erased.contains(&branch)
    }

    /// Hides all rows of the branch.
    pub(crate) fn mark_erased(&mut self, branch: BranchId) {
        self.erased.insert(branch);
    }

    /// Removes the newest row of an erased branch, and returns it.
    pub(crate) fn pop_erased(&mut self, branch: BranchId) -> Option<(Key, Snapshot)> {
        assert!(self.is_erased(branch), "only an erased branch is swept");
        let key = self.newest_stored(branch)?;
        Some((key, self.rows.remove(&key)?))
    }

    /// Returns whether the branch has any rows, even hidden ones.
    pub(crate) fn has_stored_rows(&self, branch: BranchId) -> bool {
        self.newest_stored(branch).is_some()
    }

    /// Forgets an erased branch. It must have no rows left, because they would become visible again.
    pub(crate) fn forget_erased(&mut self, branch: BranchId) {
        let was_erased = self.erased.remove(&branch);
        debug_assert!(was_erased, "only an erased branch is swept");
    }

    fn newest_stored(&self, branch: BranchId) -> Option<Key> {
        let views = (branch, Generation(0))..=(branch, Generation(u32::MAX));
        self.rows.range(views).next_back().map(|(key, _)| *key)
    }
}

impl Index<&Key> for SnapshotTable {
    type Output = Snapshot;
    fn index(&self, key: &Key) -> &Snapshot {
        self.get(key).expect("the caller knows that the snapshot exists")
    }
}

impl Persistent for SnapshotTable {
    fn dump(&self, name: &'static str, rows: &mut Vec<Row>) {
        self.rows.dump(name, rows);
    }

    fn drain_changes(&mut self, name: &'static str, changes: &mut Vec<KeyChange>) {
        self.rows.drain_changes(name, changes);
    }

    fn load_row(&mut self, name: &'static str, row: &Row, decoder: &Decoder) -> Result<bool, Unreadable> {
        self.rows.load_row(name, row, decoder)
    }
}
