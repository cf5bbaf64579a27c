//! Converts between the in-memory state and its stored rows, and checks the state's consistency.
//!
//! Each row is a format byte followed by postcard, except for chunk pages (`core/branches/chunks.rs`). Loading rebuilds
//! the index and rejects rows that contradict each other, so the command handlers can rely on every reference.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::garbage::Unswept;
use crate::core::branches::rows::{PolicyId, SnapshotState, Volume};
use crate::core::jobs::rows::JobState;
use crate::core::tables::changelog::ChangeLog;
use crate::core::tables::index::{self, Index};
use crate::core::tables::{Key, LoadError, Row, Table};
use crate::state::MetaState;
use proto::{BranchId, DriveId, VolumeId, compat};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl MetaState {
    /// Returns the encoded row, or `None` if it does not exist.
    pub(crate) fn row(&self, key: Key) -> Option<Arc<[u8]>> {
        match key {
            Key::Head => Some(encode(&self.header)),
            Key::Settings => Some(encode(&self.settings)),
            Key::Node(n) => self.nodes.get(&n).map(encode),
            Key::Drive(d) => self.drives.get(&d).map(encode),
            Key::Volume(v) => self.volumes.get(&v).map(encode),
            Key::Trash(v) => self.trash.get(&v).map(encode),
            Key::Policy(p) => self.policies.get(&p).map(encode),
            Key::PolicyUse(v, p) => self.policy_bindings.get(&(v, p)).map(encode),
            Key::Quota(v) => self.quotas.get(&v).map(encode),
            Key::Damage(b) => self.damage.get(&b).map(encode),
            Key::Usage(v) => self.usages.get(&v).map(encode),
            Key::Pools => self.has_pools().then(|| encode(&self.pools.names)),
            Key::DrivePool(d) => self.pools.drives.get(&d).map(encode),
            Key::Placement(v) => self.pools.volumes.get(&v).map(encode),
            Key::DataKey(key) => self.keys.wrapped.get(&key).map(encode),
            Key::BranchKey(b) => self.keys.branches().get(&b).map(encode),
            Key::Record(index, position) => self.records.rows.get(&(index, position)).map(encode),
            Key::Clients(n) => self.records.clients.get(&n).map(encode),
            Key::Hold(v) => self.records.holds.get(&v).map(encode),
            Key::Activity(v) => self.records.activities.get(&v).map(encode),
            Key::Branch(b) => self.branches.get(&b).map(encode),
            Key::Chunks(b, page) => {
                self.chunks.get(&b).or_else(|| Some(&self.unswept.get(&b)?.chunks))?.row(page)
            }
            Key::Unswept(b) => {
                self.unswept.get(&b).map(|rest| encode(&(rest.chunks.copies(), &rest.replicas, rest.step)))
            }
            Key::Staleness(b, page) => self.staleness.get(&(b, page)).map(encode),
            Key::Garbage(d, b, page) => self.garbage.get(&(d, b, page)).map(encode),
            Key::CachedResponse(r) => self.responses.get(&r).map(encode),
            Key::Event(e) => self.events.get(&e).map(encode),
            Key::Snapshot(b, g) => {
                self.snapshots.get(&(b, g)).or_else(|| self.unswept_snapshots.get(&(b, g))).map(encode)
            }
            Key::PendingList(d, b) => self.pending_lists.get(&(d, b)).map(encode),
            Key::Job(j) => self.jobs.get(&j).map(encode),
            Key::Definitions => self.has_definitions().then(|| encode(&self.catalog.definitions)),
            Key::CatalogEntry(v) => self.catalog.entries.get(&v).map(encode),
            Key::Web => (!self.web.is_empty()).then(|| encode(&self.web)),
            Key::AuditHead => (self.audit.head.length > 0).then(|| encode(&self.audit.head)),
            Key::AuditRecord(n) => self.audit.records.get(&n).map(|record| encode(&**record)),
            Key::Access => self.has_access_row().then(|| encode(&self.access)),
            Key::Recovery => self.recovery.as_ref().map(encode),
            Key::Frozen(b) => self.frozen.get(&b).map(encode),
            Key::Found(b, d) => self.found.get(&(b, d)).map(encode),
            Key::Removed(d) => self.removed.get(&d).map(encode),
        }
    }

    fn has_definitions(&self) -> bool {
        self.catalog.definitions != Default::default()
    }

    fn has_access_row(&self) -> bool {
        self.access != Default::default()
    }

    /// Returns all rows, table by table. They form a Raft snapshot or a backup.
    pub fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        let unswept = self.unswept.iter().map(|(branch, rest)| (branch, &rest.chunks));
        let chunks = BTreeMap::from_iter(self.chunks.iter().chain(unswept));
        let chunks = chunks.into_iter().flat_map(|(b, c)| (0..c.pages()).map(|p| Key::Chunks(*b, p)));
        let snapshots = BTreeSet::from_iter(self.snapshots.keys().chain(self.unswept_snapshots.keys()));
        [Key::Head, Key::Settings]
            .into_iter()
            .chain(self.nodes.keys().map(|k| Key::Node(*k)))
            .chain(self.drives.keys().map(|k| Key::Drive(*k)))
            .chain(self.volumes.keys().map(|k| Key::Volume(*k)))
            .chain(self.trash.keys().map(|k| Key::Trash(*k)))
            .chain(self.policies.keys().map(|k| Key::Policy(*k)))
            .chain(self.policy_bindings.keys().map(|(v, p)| Key::PolicyUse(*v, *p)))
            .chain(self.quotas.keys().map(|k| Key::Quota(*k)))
            .chain(self.branches.keys().map(|k| Key::Branch(*k)))
            .chain(self.damage.keys().map(|k| Key::Damage(*k)))
            .chain(chunks)
            .chain(self.staleness.keys().map(|(b, p)| Key::Staleness(*b, *p)))
            .chain(self.garbage.keys().map(|(d, b, p)| Key::Garbage(*d, *b, *p)))
            .chain(self.unswept.keys().map(|b| Key::Unswept(*b)))
            .chain(self.responses.keys().map(|k| Key::CachedResponse(*k)))
            .chain(self.events.keys().map(|k| Key::Event(*k)))
            .chain(snapshots.into_iter().map(|(b, g)| Key::Snapshot(*b, *g)))
            .chain(self.pending_lists.keys().map(|(d, b)| Key::PendingList(*d, *b)))
            .chain(self.jobs.keys().map(|j| Key::Job(*j)))
            .chain(self.recovery.iter().map(|_| Key::Recovery))
            .chain(self.frozen.keys().map(|b| Key::Frozen(*b)))
            .chain(self.found.keys().map(|(b, d)| Key::Found(*b, *d)))
            .chain(self.removed.keys().map(|d| Key::Removed(*d)))
            .chain(self.has_access_row().then_some(Key::Access))
            .chain((!self.web.is_empty()).then_some(Key::Web))
            .chain(self.has_definitions().then_some(Key::Definitions))
            .chain(self.catalog.entries.keys().map(|v| Key::CatalogEntry(*v)))
            .chain(self.usages.keys().map(|v| Key::Usage(*v)))
            .chain(self.has_pools().then_some(Key::Pools))
            .chain(self.pools.drives.keys().map(|d| Key::DrivePool(*d)))
            .chain(self.pools.volumes.keys().map(|v| Key::Placement(*v)))
            .chain((self.audit.head.length > 0).then_some(Key::AuditHead))
            .chain(self.audit.records.keys().map(|n| Key::AuditRecord(*n)))
            .chain(self.keys.wrapped.keys().map(|key| Key::DataKey(*key)))
            .chain(self.keys.branches().keys().map(|b| Key::BranchKey(*b)))
            .chain(self.records.rows.keys().map(|(index, position)| Key::Record(*index, *position)))
            .chain(self.records.holds.keys().map(|v| Key::Hold(*v)))
            .chain(self.records.activities.keys().map(|v| Key::Activity(*v)))
            .chain(self.records.clients.keys().map(|n| Key::Clients(*n)))
            .map(|k| Row {
                table: k.table(),
                key: k.bytes(),
                value: self.row(k).expect("the key was taken from an existing row"),
            })
    }

    /// Rebuilds the state from its rows. Tables may come in any order, but the rows of a table must be in key
    /// order. No rows give the empty state.
    ///
    /// # Errors
    ///
    /// Fails if a row cannot be decoded or the rows are inconsistent. The metad must then stop.
    pub fn load(rows: impl IntoIterator<Item = Row>) -> Result<MetaState, LoadError> {
        let mut state = MetaState::new();
        let mut pages = Vec::new();
        for row in rows {
            let refused = || LoadError::Row { table: row.table, key: row.key.clone() };
            let key = Key::parse(row.table, &row.key).ok_or_else(refused)?;
            if row.table == Table::Header {
                check_level(&row.value)?;
            }
            if row.table == Table::Chunks {
                pages.push((key, row.value));
            } else {
                state.load_row(key, &row.value).ok_or_else(refused)?;
            }
        }
        for (key, value) in pages {
            let Key::Chunks(branch, page) = key else { unreachable!("only chunk pages are deferred") };
            let refused = || LoadError::Row { table: Table::Chunks, key: key.bytes() };
            if let Some(rest) = state.unswept.get_mut(&branch) {
                rest.chunks.load(page, &value).ok_or_else(refused)?;
                continue;
            }
            let b = state
                .branches
                .get(&branch)
                .ok_or(LoadError::Inconsistent("a chunk page belongs to an unknown branch"))?;
            let chunks = state.chunks.entry(branch).or_insert_with(|| Chunks::new(b.class.copies));
            chunks.load(page, &value).ok_or_else(refused)?;
        }
        let erased = state.snapshots.keys().filter(|(branch, _)| state.unswept.contains_key(branch));
        for key in Vec::from_iter(erased.copied()) {
            state.unswept_snapshots.extend(state.snapshots.remove_entry(&key));
        }
        state.rebuild_index()?;
        if !state.usages.keys().all(|volume| state.volumes.contains_key(volume)) {
            return Err(LoadError::Inconsistent("an unknown volume is published or retired"));
        }
        if !state.pools_are_consistent() {
            return Err(LoadError::Inconsistent("a placement refers to a missing pool, drive or volume"));
        }
        if state.catalog.entries.keys().any(|volume| state.any_volume(*volume).is_none()) {
            return Err(LoadError::Inconsistent("an unknown volume has properties or labels"));
        }
        if state.keys.branches().keys().any(|branch| !state.branches.contains_key(branch)) {
            return Err(LoadError::Inconsistent("an unknown branch has a data key"));
        }
        state.changelog = ChangeLog::starting_at(state.header.applied);
        Ok(state)
    }

    fn load_row(&mut self, key: Key, value: &[u8]) -> Option<()> {
        match key {
            Key::Head => self.header = decode(value)?,
            Key::Settings => self.settings = decode(value)?,
            Key::Node(n) => drop(self.nodes.insert(n, decode(value)?)),
            Key::Drive(d) => drop(self.drives.insert(d, decode(value)?)),
            Key::Volume(v) => drop(self.volumes.insert(v, decode(value)?)),
            Key::Trash(v) => drop(self.trash.insert(v, decode(value)?)),
            Key::Policy(p) => drop(self.policies.insert(p, decode(value)?)),
            Key::PolicyUse(v, p) => drop(self.policy_bindings.insert((v, p), decode(value)?)),
            Key::Quota(v) => drop(self.quotas.insert(v, decode(value)?)),
            Key::Usage(v) => drop(self.usages.insert(v, decode(value)?)),
            Key::Branch(b) => drop(self.branches.insert(b, decode(value)?)),
            Key::Damage(b) => drop(self.damage.insert(b, decode(value)?)),
            Key::Pools => self.pools.names = decode(value)?,
            Key::DrivePool(d) => drop(self.pools.drives.insert(d, decode(value)?)),
            Key::Placement(v) => drop(self.pools.volumes.insert(v, decode(value)?)),
            Key::DataKey(key) => drop(self.keys.wrapped.insert(key, decode(value)?)),
            Key::BranchKey(b) => self.keys.bind(b, decode(value)?),
            Key::Record(..) => self.records.insert(decode(value)?),
            Key::Clients(n) => drop(self.records.clients.insert(n, decode(value)?)),
            Key::Hold(v) => drop(self.records.holds.insert(v, decode(value)?)),
            Key::Activity(v) => drop(self.records.activities.insert(v, decode(value)?)),
            Key::Chunks(..) => return None,
            Key::Unswept(b) => {
                let (copies, replicas, step) = decode(value)?;
                self.unswept.insert(b, Unswept { chunks: Chunks::new(copies), replicas, step });
            }
            Key::Staleness(b, page) => drop(self.staleness.insert((b, page), decode(value)?)),
            Key::Garbage(d, b, page) => drop(self.garbage.insert((d, b, page), decode(value)?)),
            Key::CachedResponse(r) => drop(self.responses.insert(r, decode(value)?)),
            Key::Event(e) => drop(self.events.insert(e, decode(value)?)),
            Key::Snapshot(b, g) => drop(self.snapshots.insert((b, g), decode(value)?)),
            Key::PendingList(d, b) => drop(self.pending_lists.insert((d, b), decode(value)?)),
            Key::Job(j) => drop(self.jobs.insert(j, decode(value)?)),
            Key::Access => self.access = decode(value)?,
            Key::Web => self.web = decode(value)?,
            Key::AuditHead => self.audit.head = decode(value)?,
            Key::AuditRecord(n) => drop(self.audit.records.insert(n, Arc::new(decode(value)?))),
            Key::Definitions => self.catalog.definitions = decode(value)?,
            Key::CatalogEntry(v) => drop(self.catalog.entries.insert(v, decode(value)?)),
            Key::Recovery => self.recovery = Some(decode(value)?),
            Key::Frozen(b) => drop(self.frozen.insert(b, decode(value)?)),
            Key::Found(b, d) => drop(self.found.insert((b, d), decode(value)?)),
            Key::Removed(d) => drop(self.removed.insert(d, decode(value)?)),
        }
        Some(())
    }

    /// Derives the index from the rows, and validates the references between them.
    pub(crate) fn rebuild_index(&mut self) -> Result<(), LoadError> {
        let mut derived = Index {
            volume_names: self.volumes.iter().map(|(v, r)| (r.name.clone(), *v)).collect(),
            node_names: self.nodes.iter().map(|(n, r)| (r.name.clone(), *n)).collect(),
            responses: self.responses.iter().map(|(r, k)| (k.number, *r)).collect(),
            ..Index::default()
        };
        for (id, row) in &self.branches {
            let chunks = self.chunks.get(id).ok_or(LoadError::Inconsistent("a branch has no chunks"))?;
            if chunks.count() < row.geometry.chunks() || self.any_volume(row.volume).is_none() {
                return Err(LoadError::Inconsistent("a branch has too few chunks or no volume"));
            }
            derived.add_chunks(*id, chunks.layouts());
            if chunks.unhealthy() > 0 {
                derived.unhealthy.insert(*id);
            }
            if let Some(node) = row.assigned {
                index::put(&mut derived.assigned, node, *id);
            }
            if let Some(session) = row.session {
                index::put(&mut derived.sessions, session.node, *id);
            }
            if row.sealing.is_some() {
                derived.sealing.insert(*id);
            }
            if let Some(link) = row.parent_link() {
                let parent = self.branches.get(&link.branch).filter(|p| p.generation > link.generation);
                if link.branch >= *id || parent.is_none() {
                    return Err(LoadError::Inconsistent(
                        "a branch refers to a missing parent branch or generation",
                    ));
                }
                derived.forks.entry((link.branch, link.generation)).or_default().insert(*id);
            }
            derived.branches.insert((row.volume, *id));
            if !self.is_named(*id) && row.unsealed < row.generation {
                derived.unclosed.insert(*id);
            }
        }
        self.index_snapshots(&mut derived)?;
        self.index_jobs(&mut derived)?;
        let own =
            |(v, row): (&VolumeId, &Volume)| self.branches.get(&row.branch).is_some_and(|b| b.volume == *v);
        if !self.volumes.iter().chain(self.trash.iter().map(|(id, t)| (id, &t.volume))).all(own) {
            return Err(LoadError::Inconsistent("a volume has no branch"));
        }
        let attached =
            |(v, p): &(VolumeId, PolicyId)| self.any_volume(*v).is_some() && self.policies.contains_key(p);
        if !self.policy_bindings.keys().all(attached)
            || self.quotas.keys().any(|v| self.any_volume(*v).is_none())
        {
            return Err(LoadError::Inconsistent(
                "a policy binding or quota refers to a missing volume or policy",
            ));
        }
        if self.frozen.keys().any(|b| !self.branches.contains_key(b)) {
            return Err(LoadError::Inconsistent("a frozen branch does not exist"));
        }
        if self.trash.keys().any(|id| self.volumes.contains_key(id)) {
            return Err(LoadError::Inconsistent("a volume is both live and in the trash"));
        }
        self.index = derived;
        Ok(())
    }

    fn index_jobs(&self, derived: &mut Index) -> Result<(), LoadError> {
        for (job, row) in self.jobs.iter().filter(|(_, j)| j.state == JobState::Running) {
            if row.kind.is_move() {
                if !self.move_preconditions_hold(row.kind)
                    || derived.moves.iter().any(|j| self.jobs[j].kind == row.kind)
                {
                    return Err(LoadError::Inconsistent(
                        "a move job is a duplicate, or its node or drive is not draining",
                    ));
                }
                derived.moves.insert(*job);
            } else if !self.job_preconditions_hold(row.branch, row.kind)
                || derived.jobs.insert(row.branch, *job).is_some()
            {
                return Err(LoadError::Inconsistent(
                    "a branch has two running jobs, or its job's preconditions do not hold",
                ));
            }
        }
        Ok(())
    }

    fn index_snapshots(&self, derived: &mut Index) -> Result<(), LoadError> {
        for ((branch, generation), s) in &self.snapshots {
            let Some(b) =
                self.branches.get(branch).filter(|b| b.volume == s.volume && b.generation > *generation)
            else {
                return Err(LoadError::Inconsistent(
                    "a snapshot has no branch, or is not older than the branch's head",
                ));
            };
            let sealing = b.sealing.is_some_and(|seal| seal.generation == *generation);
            if sealing != (s.state == SnapshotState::Sealing) {
                return Err(LoadError::Inconsistent(
                    "a snapshot and its branch disagree on whether it is sealed",
                ));
            }
            if !derived.add_snapshot((*branch, *generation), s) {
                return Err(LoadError::Inconsistent("two snapshots of a volume have the same name"));
            }
        }
        let kept = |(d, b): &(DriveId, BranchId)| derived.uses.get(d).is_some_and(|u| u.contains_key(b));
        if !self.pending_lists.keys().all(kept) {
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
        for (id, row) in &self.branches {
            assert!(row.unsealed <= row.generation, "{id}: unsealed generation is above the head");
            let inherits_ciphertext =
                row.parent_link().is_some_and(|link| self.key_of(link.branch).is_some());
            assert!(!inherits_ciphertext || self.key_of(*id).is_some(), "{id}: only its parent is encrypted");
            let needed = self.is_named(*id) || !self.retained(*id).is_empty() || self.is_frozen(*id);
            assert!(needed, "{id}: no volume, snapshot or fork references the branch");
            assert!(
                row.sealing.is_none() || self.is_named(*id),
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
        for ((id, g), s) in &self.snapshots {
            let open = self.branches[id].unsealed;
            assert!(s.state == SnapshotState::Sealing || *g < open, "{id} {g}: sealed but still writable");
        }
        for (id, g) in self.unswept_snapshots.keys() {
            assert!(self.unswept.contains_key(id), "{id} {g}: no sweep will remove the snapshot's row");
        }
        self.check_staleness();
        assert!(self.pools_are_consistent(), "a placement refers to a missing pool, drive or volume");
        let mut fresh = self.clone();
        fresh.rebuild_index().expect("the rows are consistent");
        assert_eq!(fresh.index, self.index, "the index is out of date");
        self.check_surveys();
    }
}

/// The byte that starts every row. Chunk pages have their own. It stays the same when a row gains optional fields.
const ROW_FORMAT: u8 = 9;

fn encode<T: Serialize>(value: &T) -> Arc<[u8]> {
    postcard::to_extend(value, vec![ROW_FORMAT]).expect("writing to a vector does not fail").into()
}
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (&format, body) = bytes.split_first()?;
    compat::decode(body).ok().filter(|_| format == ROW_FORMAT)
}

/// Checks the feature level at the start of the header row. It explains why other rows could not be decoded.
fn check_level(header: &[u8]) -> Result<(), LoadError> {
    let level = header.strip_prefix(&[ROW_FORMAT]).and_then(|body| postcard::from_bytes(body).ok());
    match level {
        Some(Some(level)) if !compat::SUPPORTED.contains(level) => Err(LoadError::Level(level)),
        _ => Ok(()),
    }
}
