//! Converts between the in-memory state and its stored rows, and checks the state's consistency.
//!
//! Loading rebuilds the index and rejects rows that contradict each other, so commands can rely on every reference.
//!
//! metad loads the state from its database at startup, and from a Raft snapshot or a backup. After each command it
//! stores the rows that have changed. The tables track those themselves, except for the chunks, which are stored in
//! encoded *pages*.
//!
//! The checks use these terms. A *branch* holds the data of a volume. Guests write its newest *generation*, the *head*,
//! and each snapshot *seals* one generation. A *fork* is a branch that reads from a generation of its parent. An erased
//! branch is *unswept* until later commands have removed its pages and snapshots.

use crate::core::branches::chunks::Chunks;
use crate::core::hooks::Fact;
use crate::core::tables::LoadError;
use crate::core::tables::changelog::ChangeLog;
use crate::core::tables::index::{self, Index};
use crate::registry::REGISTERED;
use crate::state::MetaState;
use crate::stored::{Branch, BranchJob, DECODER, Header, MoveJob, SnapshotState, Volume};
use prost::Message;
use proto::work::Unit;
use proto::{BranchId, DriveId, VolumeId, compat};
use schema::strict::Unreadable;
use schema::table::{Key, KeyChange, Persistent, Row};
use std::collections::BTreeSet;
use std::sync::LazyLock;

const HEADER: &str = "core.header";
const CHUNKS: &str = "core.chunks";

impl MetaState {
    /// Returns the names of all tables.
    pub fn table_names() -> &'static [&'static str] {
        static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| {
            let mut names = vec![CHUNKS];
            MetaState::new().names("", &mut names);
            names
        });
        &NAMES
    }

    /// Returns the rows that have changed since the previous call.
    pub(crate) fn take_changes(&mut self) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        self.drain_changes("", &mut changes);
        for (branch, page) in std::mem::take(&mut self.changed_pages) {
            let chunks = self.chunks.get(&branch).or_else(|| self.unswept_chunks.get(&branch));
            let value = chunks.and_then(|chunks| chunks.row(page));
            changes.push(KeyChange { table: CHUNKS, key: (branch, page).to_key(), value });
        }
        Unit::Item.count(changes.len());
        changes
    }

    /// Returns all rows, by table and key. They form a Raft snapshot or a backup.
    pub fn rows(&self) -> impl Iterator<Item = Row> + use<> {
        let mut rows = Vec::new();
        self.dump("", &mut rows);
        for (branch, chunks) in self.chunks.iter().chain(&self.unswept_chunks) {
            for page in 0..chunks.pages() {
                let value = chunks.row(page).expect("the page exists");
                rows.push(Row { table: CHUNKS, key: (*branch, page).to_key(), value });
            }
        }
        rows.sort_by(|a, b| (a.table, &a.key).cmp(&(b.table, &b.key)));
        rows.into_iter()
    }

    /// Rebuilds the state from its rows. Tables may come in any order, but the rows of a table must be in key
    /// order. No rows give the empty state.
    ///
    /// # Errors
    ///
    /// Fails if a row cannot be decoded or the rows are inconsistent. The metad must then stop.
    pub fn load(rows: impl IntoIterator<Item = Row>) -> Result<MetaState, LoadError> {
        let (pages, rows): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| row.table == CHUNKS);
        for header in rows.iter().filter(|row| row.table == HEADER) {
            check_level(header)?;
        }

        let mut state = MetaState::new();
        for row in rows {
            let is_known = state.load_row("", &row, &DECODER).map_err(|cause| unreadable(&row, cause.0))?;
            if !is_known {
                return Err(unreadable(&row, "the table is unknown"));
            }
        }

        // A page belongs to a branch, so the other tables must be loaded first.
        state.separate_unswept();
        for page in &pages {
            state.load_page(page)?;
        }

        state.rebuild_index()?;
        state.drafts =
            state.derive_drafts().ok_or(LoadError::Inconsistent("a reconstruction lacks its inventories"))?;
        state.announce(Fact::Loaded);

        if !state.pools_are_consistent() {
            return Err(LoadError::Inconsistent("a placement refers to a missing pool, drive or volume"));
        }
        state.verify_features().map_err(LoadError::Inconsistent)?;
        state.changelog = ChangeLog::starting_at(state.header.applied);
        Ok(state)
    }

    /// Hides the snapshots of the unswept branches again, and prepares for their pages.
    fn separate_unswept(&mut self) {
        for (branch, rest) in &self.unswept {
            self.unswept_chunks.insert(*branch, Chunks::new(rest.copies.try_into().unwrap_or(u8::MAX)));
            self.snapshots.mark_erased(*branch);
        }
    }

    fn load_page(&mut self, row: &Row) -> Result<(), LoadError> {
        let malformed = || unreadable(row, "the page is malformed or out of order");
        let (branch, page) = <(BranchId, u32)>::from_key(&row.key).ok_or_else(malformed)?;
        let chunks = match (self.unswept_chunks.get_mut(&branch), self.branches.get(&branch)) {
            (Some(rest), _) => rest,
            (None, Some(live)) => {
                self.chunks.entry(branch).or_insert_with(|| Chunks::new(live.class.copies()))
            }
            (None, None) => return Err(LoadError::Inconsistent("a chunk page belongs to an unknown branch")),
        };
        chunks.load(page, &row.value).ok_or_else(malformed)
    }

    fn verify_features(&self) -> Result<(), &'static str> {
        REGISTERED.hooks.iter().try_for_each(|hooks| hooks.verify(self))
    }

    /// Derives the index from the rows, and validates the references between them.
    pub(crate) fn rebuild_index(&mut self) -> Result<(), LoadError> {
        let mut derived = Index {
            volume_names: self.volumes.iter().map(|(id, row)| (row.name.clone(), *id)).collect(),
            node_names: self.nodes.iter().map(|(id, row)| (row.name.clone(), *id)).collect(),
            ..Index::default()
        };
        for (number, event) in &self.events {
            derived.events.insert(&event.project, *number);
        }
        for (request, row) in &self.responses {
            derived.responses.entry(row.project.clone()).or_default().insert(row.number, *request);
        }
        for (id, row) in &self.branches {
            self.index_branch(&mut derived, *id, row)?;
        }
        self.index_snapshots(&mut derived)?;
        self.verify_pending_lists(&derived)?;
        self.index_jobs(&mut derived)?;
        self.verify_references()?;

        self.index = derived;
        Ok(())
    }

    fn index_branch(&self, derived: &mut Index, id: BranchId, row: &Branch) -> Result<(), LoadError> {
        let chunks = self.chunks.get(&id).ok_or(LoadError::Inconsistent("a branch has no chunks"))?;
        if chunks.count() < row.geometry.chunks() || self.any_volume(row.volume).is_none() {
            return Err(LoadError::Inconsistent("a branch has too few chunks or no volume"));
        }
        derived.add_chunks(id, chunks.layouts());
        if chunks.unhealthy() > 0 {
            derived.unhealthy.insert(id);
        }

        if let Some(node) = row.assigned {
            index::put(&mut derived.assigned, node, id);
        }
        if let Some(session) = row.session {
            index::put(&mut derived.sessions, session.node, id);
        }
        if row.sealing.is_some() {
            derived.sealing.insert(id);
        }

        if let Some(link) = row.parent_link() {
            // A parent is older than its fork, so the links form no cycle. A fork never reads its parent's head.
            let parent = self.branches.get(&link.branch);
            let is_below_head = parent.is_some_and(|parent| link.generation < parent.generation);
            if link.branch >= id || !is_below_head {
                return Err(LoadError::Inconsistent(
                    "a branch refers to a missing parent branch or generation",
                ));
            }
            derived.forks.entry((link.branch, link.generation)).or_default().insert(id);
        }

        derived.branches.insert((row.volume, id));
        if !self.has_volume(id) && row.unsealed < row.generation {
            derived.unclosed.insert(id);
        }
        Ok(())
    }

    /// Checks the references of the tables that have no index.
    fn verify_references(&self) -> Result<(), LoadError> {
        let has_own_branch = |(id, volume): (&VolumeId, &Volume)| {
            self.branches.get(&volume.branch).is_some_and(|branch| branch.volume == *id)
        };
        let trashed = self.trash.iter().map(|(id, row)| (id, &row.volume));
        if !self.volumes.iter().chain(trashed).all(has_own_branch) {
            return Err(LoadError::Inconsistent("a volume has no branch"));
        }

        self.verify_schedules().map_err(LoadError::Inconsistent)?;

        // These tables have the unfinished work after a metadata restore, and after the move of a drive.
        if self.frozen.keys().any(|branch| !self.branches.contains_key(branch)) {
            return Err(LoadError::Inconsistent("a frozen branch does not exist"));
        }
        for (branch, row) in &self.unnamed {
            if !self.branches.contains_key(branch) || row.generations().is_none() {
                return Err(LoadError::Inconsistent("unnamed snapshots have no branch, or malformed ranges"));
            }
        }
        for (branch, cursor) in &self.readdressing {
            if self.chunks.get(branch).is_none_or(|chunks| cursor.page >= chunks.pages()) {
                return Err(LoadError::Inconsistent("the move of a drive continues at a missing page"));
            }
        }

        if self.trash.keys().any(|id| self.volumes.contains_key(id)) {
            return Err(LoadError::Inconsistent("a volume is both live and in the trash"));
        }
        Ok(())
    }

    fn index_jobs(&self, derived: &mut Index) -> Result<(), LoadError> {
        if self.jobs.values().any(|row| REGISTERED.decode_job(&row.work).is_none()) {
            return Err(LoadError::Inconsistent("a job has an unknown type"));
        }
        for row in self.pending_jobs() {
            if let Some(MoveJob { move_kind: Some(kind), .. }) = row.work.get() {
                if !self.move_preconditions_hold(kind) || derived.moves.values().any(|other| *other == kind) {
                    return Err(LoadError::Inconsistent(
                        "a move job is a duplicate, or its host or drive is not draining",
                    ));
                }
                derived.moves.insert(row.id, kind);
            } else if let Some(BranchJob { branch, branch_work: Some(work) }) = row.work.get() {
                if !self.job_preconditions_hold(branch, work) || derived.jobs.contains_key(&branch) {
                    return Err(LoadError::Inconsistent(
                        "a branch has two running jobs, or its job's preconditions do not hold",
                    ));
                }
                derived.jobs.insert(branch, row.id);
            }
        }
        Ok(())
    }

    fn index_snapshots(&self, derived: &mut Index) -> Result<(), LoadError> {
        for (&(branch, generation), snapshot) in self.snapshots.stored() {
            if self.unswept.contains_key(&branch) {
                // The sweep removes the row from the index.
                derived.add_snapshot((branch, generation), snapshot);
                continue;
            }

            let row = match self.branches.get(&branch) {
                Some(row) if row.volume == snapshot.volume && generation < row.generation => row,
                _ => {
                    return Err(LoadError::Inconsistent(
                        "a snapshot has no branch, or is not older than the branch's head",
                    ));
                }
            };
            let is_sealing = row.sealing.is_some_and(|seal| seal.generation == generation);
            if is_sealing != (snapshot.state() == SnapshotState::Sealing) {
                return Err(LoadError::Inconsistent(
                    "a snapshot and its branch disagree on whether it is sealed",
                ));
            }

            let is_name_unique = derived.add_snapshot((branch, generation), snapshot);
            if !is_name_unique {
                return Err(LoadError::Inconsistent("two snapshots of a volume have the same name"));
            }
        }
        Ok(())
    }

    /// Checks that each drive with a pending retention list stores the list's branch. That list names the generations
    /// to keep.
    fn verify_pending_lists(&self, derived: &Index) -> Result<(), LoadError> {
        let stores_branch = |(drive, branch): &(DriveId, BranchId)| {
            derived.uses.get(drive).is_some_and(|uses| uses.contains_key(branch))
        };
        if !self.pending_lists.keys().all(stores_branch) {
            return Err(LoadError::Inconsistent(
                "a retention list is pending for a drive that does not store the branch",
            ));
        }
        Ok(())
    }

    /// Checks the invariants that need a full scan. For tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check(&self) {
        self.check_chunk_invariants();
        self.check_branch_invariants();
        self.check_snapshot_invariants();
        self.check_staleness();
        assert!(self.derive_drafts().as_ref() == Some(&self.drafts), "a draft has outlived its sources");
        assert!(self.pools_are_consistent(), "a placement refers to a missing pool, drive or volume");

        let mut fresh = self.clone();
        fresh.rebuild_index().expect("the rows are consistent");
        assert_eq!(fresh.index, self.index, "the index is out of date");

        self.verify_features().expect("the rows of the features are consistent");
        self.check_surveys();
    }

    fn check_chunk_invariants(&self) {
        for (id, chunks) in &self.chunks {
            let row = &self.branches[id];
            assert!(chunks.count() >= row.geometry.chunks(), "{id}: too few chunk configurations");
            for (chunk, config) in chunks.iter() {
                let created = config.number.0 > 0;
                assert!(!created || config.in_sync_count() > 0, "{id} {chunk}: no in-sync member");
                assert!(
                    created || row.pending_placement().is_some(),
                    "{id} {chunk}: not created, but the branch is ready"
                );
                let drives: BTreeSet<DriveId> = config.members.iter().map(|m| m.location.drive).collect();
                assert_eq!(drives.len(), config.members.len(), "{id} {chunk}: two members on one drive");
                assert!(
                    config.members.iter().all(|m| m.location.incarnation.0 <= self.header.last_incarnation),
                    "{id} {chunk}: incarnation was never allocated"
                );
            }
        }
    }

    fn check_branch_invariants(&self) {
        for (id, row) in &self.branches {
            assert!(row.unsealed <= row.generation, "{id}: unsealed generation is above the head");
            let inherits_ciphertext =
                row.parent_link().is_some_and(|link| self.key_of(link.branch).is_some());
            assert!(!inherits_ciphertext || self.key_of(*id).is_some(), "{id}: only its parent is encrypted");
            let needed = self.has_volume(*id) || !self.retained(*id).is_empty() || self.is_frozen(*id);
            assert!(needed, "{id}: no volume, snapshot or fork references the branch");
            assert!(
                row.sealing.is_none() || self.has_volume(*id),
                "{id}: sealing a branch that no volume points at"
            );
            if let Some(seal) = row.sealing {
                assert_eq!(
                    seal.generation.0 + 1,
                    row.generation.0,
                    "{id}: the seal must be just below the head"
                );
                assert!(row.unsealed <= seal.generation, "{id}: unsealed generation is above the seal");
                assert!(
                    self.snapshots.contains_key(&(*id, seal.generation)),
                    "{id}: seal without a snapshot"
                );
                assert!(!seal.drained || seal.group.is_some(), "{id}: drained seal without a group");
            }
        }
    }

    fn check_snapshot_invariants(&self) {
        for ((id, generation), snapshot) in self.snapshots.iter() {
            let is_writable = *generation >= self.branches[id].unsealed;
            assert!(
                snapshot.state() == SnapshotState::Sealing || !is_writable,
                "{id} {generation}: sealed but still writable"
            );
        }
        for ((id, generation), _) in self.snapshots.stored() {
            let is_unswept = self.unswept.contains_key(id);
            assert_eq!(
                self.snapshots.is_erased(*id),
                is_unswept,
                "{id} {generation}: only unswept rows are hidden"
            );
        }
    }
}

fn unreadable(row: &Row, cause: impl Into<String>) -> LoadError {
    LoadError::Row { table: row.table, key: row.key.clone(), cause: Unreadable(cause.into()) }
}

/// Checks the feature level, which explains why other rows could not be decoded. This ignores unknown fields.
fn check_level(header: &Row) -> Result<(), LoadError> {
    match Header::decode(&*header.value).ok().and_then(|header| header.level) {
        Some(level) if !compat::SUPPORTED.contains(level) => Err(LoadError::Level(level)),
        _ => Ok(()),
    }
}
