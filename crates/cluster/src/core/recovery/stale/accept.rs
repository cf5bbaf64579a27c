//! The last resort: making a stale replica in-sync after all in-sync replicas of its chunk are lost.
//!
//! This is the only command that gives up acknowledged, flushed writes. Nothing that has seen those writes may
//! continue unaware: guests are fenced, and snapshots get another name and ID. The lost replicas leave their
//! configurations, so they are erased if they return. See `docs/internals/consistency.md#accepting-a-stale-replica`.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::{SnapshotState, StaleAccept, Staleness};
use proto::limits::NAME_MAX;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Generation, Member, MemberState,
    ReplicaLocation, VolumeId,
};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The replica that is accepted for one chunk.
struct Choice {
    branch: BranchId,
    chunk: ChunkIndex,
    old: Configuration,
    accepted: ReplicaLocation,
    staleness: Staleness,
    /// The oldest generation that the replica may lack.
    incomplete_from: Generation,
    /// The members that have seen writes which the accepted one lacks.
    given_up: Vec<Member>,
}

impl Choice {
    fn configuration(&self) -> Configuration {
        let mut new = Configuration { number: self.old.number.next(), members: self.old.members.clone() };
        new.members.retain(|member| !self.given_up.contains(member));
        for member in new.members.iter_mut().filter(|member| member.location == self.accepted) {
            member.state = MemberState::InSync;
        }
        new
    }
}

/// Hashes the replicas that are accepted, and the configurations in which they were last in-sync.
fn fingerprint(choices: &[Choice]) -> u64 {
    /// The 64-bit FNV prime.
    const PRIME: u64 = 0x100_0000_01b3;
    let words = choices.iter().flat_map(|c| [c.accepted.incarnation.0, c.staleness.configuration.0]);
    words.fold(1, |hash, word| (hash ^ word).wrapping_mul(PRIME))
}

impl MetaState {
    /// Returns the chunks of a branch whose in-sync replicas are all on drives that are down.
    fn lost_chunks(&self, branch: BranchId) -> impl Iterator<Item = (ChunkIndex, Configuration)> {
        self.chunks[&branch].iter().filter(|(_, config)| {
            config.number > ConfigNumber(0) && config.in_sync().all(|m| self.drive_down(m.location.drive))
        })
    }

    /// Returns the drives of the in-sync replicas that the command would give up.
    pub fn lost_drives(&self, volume: VolumeId) -> BTreeSet<DriveId> {
        let chunks = self.branches_of(volume).flat_map(|branch| self.lost_chunks(branch));
        chunks
            .flat_map(|(_, config)| config.members)
            .filter(Member::in_sync)
            .map(|m| m.location.drive)
            .collect()
    }

    /// Returns the other volumes from which this one inherits data, and that have lost chunks.
    fn parents_with_lost_chunks(&self, volume: VolumeId) -> Vec<String> {
        let ancestors: BTreeSet<BranchId> = self
            .branches_of(volume)
            .flat_map(|branch| self.levels_below(branch))
            .map(|level| level.branch)
            .collect();
        let lost = ancestors.into_iter().filter(|branch| self.lost_chunks(*branch).next().is_some());
        let others: BTreeSet<VolumeId> =
            lost.map(|b| self.branches[&b].volume).filter(|v| *v != volume).collect();
        // The name of a volume in the trash may have been reused.
        let name = |id| self.volumes.get(&id).map_or_else(|| format!("@{id}"), |row| row.name.clone());
        others.into_iter().map(name).collect()
    }

    /// Chooses the most recent stale replica on a drive that is up.
    fn choose(&self, branch: BranchId, chunk: ChunkIndex, old: &Configuration) -> Option<Choice> {
        let stale = || old.members.iter().filter_map(|m| Some((m, self.staleness_of(branch, chunk, m)?)));
        let usable = stale().filter(|(member, _)| !self.drive_down(member.location.drive));
        let (accepted, staleness) = usable.max_by_key(|(_, staleness)| staleness.configuration)?;
        let newer =
            stale().filter(|(_, other)| other.configuration > staleness.configuration).map(|(m, _)| m);
        let missed_flatten = staleness.parent_linked && !self.branches[&branch].parent_linked;
        Some(Choice {
            branch,
            chunk,
            old: old.clone(),
            accepted: accepted.location,
            staleness,
            incomplete_from: if missed_flatten { Generation(0) } else { staleness.unsealed },
            given_up: old.in_sync().chain(newer).copied().collect(),
        })
    }

    /// Returns the volume's name and a choice for each of its lost chunks.
    fn choose_all(&self, volume: VolumeId) -> Result<(String, Vec<Choice>), AdminRefusal> {
        let not_found = || AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() };
        let name = self.any_volume(volume).ok_or_else(not_found)?.name.clone();
        let mut choices = Vec::new();
        for branch in self.branches_of(volume) {
            self.check_not_frozen(branch)?;
            for (chunk, config) in self.lost_chunks(branch) {
                let Some(choice) = self.choose(branch, chunk, &config) else {
                    let down = config.members.iter().find(|m| self.staleness_of(branch, chunk, m).is_some());
                    let stale_on = down.map(|member| self.node_name(member.location.node));
                    return Err(AdminRefusal::NoStaleReplica {
                        name: self.branch_name(branch),
                        chunk,
                        stale_on,
                    });
                };
                choices.push(choice);
            }
        }
        if choices.is_empty() {
            let parent = self.parents_with_lost_chunks(volume).into_iter().next();
            return Err(AdminRefusal::NothingLost { name, parent });
        }
        Ok((name, choices))
    }

    /// Returns the branches whose contents may change, each with the oldest generation that is affected. A clone is
    /// affected entirely if it inherits from such a generation.
    fn affected_branches(&self, choices: &[Choice]) -> BTreeMap<BranchId, Generation> {
        let mut affected: BTreeMap<BranchId, Generation> = BTreeMap::new();
        for choice in choices {
            let from = affected.entry(choice.branch).or_insert(choice.incomplete_from);
            *from = choice.incomplete_from.min(*from);
        }
        // A clone has a higher ID than its parent, so one pass in order reaches all descendants.
        for (branch, row) in &self.branches {
            let inherits = row
                .parent_link()
                .is_some_and(|link| affected.get(&link.branch).is_some_and(|from| link.generation >= *from));
            if inherits {
                affected.insert(*branch, Generation(0));
            }
        }
        affected
    }

    /// Returns the sealed, visible snapshots of a branch from generation `from` on.
    fn snapshots_from(
        &self,
        branch: BranchId,
        from: Generation,
    ) -> impl Iterator<Item = (BranchId, Generation)> {
        let all = self.snapshots.range((branch, from)..=(branch, Generation(u32::MAX)));
        all.filter(|(_, s)| !s.is_hidden() && s.state() == SnapshotState::Sealed).map(|(key, _)| *key)
    }

    /// Describes what [`StaleAccept`] would do to a volume now.
    ///
    /// # Errors
    ///
    /// Fails if the volume has no lost chunk, has one without a usable stale replica, or is frozen.
    pub fn stale_plan(&self, volume: VolumeId) -> Result<v1::StalePlan, AdminRefusal> {
        let (_, choices) = self.choose_all(volume)?;
        let mut ranges: Vec<v1::StaleRange> = Vec::new();
        for range in choices.iter().map(|choice| self.describe(choice)) {
            match ranges.last_mut() {
                Some(last) if extends(last, &range) => last.chunks += 1,
                _ => ranges.push(range),
            }
        }
        let affected = self.affected_branches(&choices);
        let snapshots = affected.iter().flat_map(|(branch, from)| self.snapshots_from(*branch, *from));
        Ok(v1::StalePlan {
            fingerprint: fingerprint(&choices),
            ranges,
            snapshots: snapshots.map(|(branch, generation)| self.snapshot_name(branch, generation)).collect(),
            volumes: affected.keys().filter(|b| self.is_named(**b)).map(|b| self.branch_name(*b)).collect(),
            parents: self.parents_with_lost_chunks(volume),
        })
    }

    fn describe(&self, choice: &Choice) -> v1::StaleRange {
        let first_snapshot = self.snapshots_from(choice.branch, choice.incomplete_from).next();
        v1::StaleRange {
            branch: self.branch_name(choice.branch),
            first: choice.chunk.0,
            chunks: 1,
            chunk_bytes: self.branches[&choice.branch].geometry.chunk_bytes(),
            drive: choice.accepted.drive.0,
            node_name: self.node_name(choice.accepted.node),
            stale_since_ms: choice.staleness.since_ms,
            first_incomplete_snapshot: first_snapshot.map(|key| self.snapshots[&key].name.clone()),
            missed_flatten: choice.incomplete_from < choice.staleness.unsealed,
            lost_nodes: {
                let names: BTreeSet<String> =
                    choice.given_up.iter().map(|m| self.node_name(m.location.node)).collect();
                names.into_iter().collect()
            },
        }
    }

    /// Ends the branch's session and seal, and prevents all its guests so far from resuming.
    fn fence_guests(&mut self, at: u64, branch: BranchId) {
        if let Some(seal) = self.branches[&branch].sealing {
            self.apply_seal_abort(at, branch, seal.generation);
        }
        self.end_session(branch);
        // A guest that is away may hold the current epoch although its session has ended.
        let next = self.next_epoch(branch);
        let row = self.branches.get_mut(&branch).expect("an affected branch exists");
        row.epoch = next.unwrap_or(row.epoch);
        row.clean = false;
        row.migration = None;
        row.reserved_for = None;
        self.invalidate_earlier_guests(branch);
    }

    /// Gives a snapshot a new name and ID, so that no backup takes it for the snapshot that it has copied.
    fn mark_incomplete(&mut self, at: u64, key: (BranchId, Generation)) {
        let volume = self.snapshots[&key].volume;
        let old = self.snapshots[&key].name.clone();
        let candidate = |number: u32| {
            let suffix = if number == 1 { ".incomplete".to_owned() } else { format!(".incomplete{number}") };
            old.chars().take(NAME_MAX - suffix.len()).chain(suffix.chars()).collect::<String>()
        };
        let mut names = (1..=u32::MAX).map(candidate);
        let new =
            names.find(|name| self.snapshot_named(volume, name).is_none()).expect("snapshots are limited");
        let from = self.snapshot_name(key.0, key.1);
        self.index.snapshots.remove(&(volume, old));
        self.index.snapshots.insert((volume, new.clone()), key);
        let row = self.snapshots.get_mut(&key).expect("looked up above");
        row.name = new;
        row.id.0 = row.id.0.wrapping_add(u128::from(self.header.applied.0) << 64);
        let to = self.snapshot_name(key.0, key.1);
        self.log_event(at, EventKind::SnapshotRenamed { from, to });
    }
}

/// Returns whether `next` is the chunk after `range`, and is affected in the same way. Chunks that became stale
/// within the same second count as equal, because one failure is committed in several commands.
fn extends(range: &v1::StaleRange, next: &v1::StaleRange) -> bool {
    let second = |range: &v1::StaleRange| range.stale_since_ms.map(|ms| ms / 1000);
    let v1::StaleRange { first, chunks, stale_since_ms, .. } = *range;
    next.first == first + chunks
        && second(range) == second(next)
        && *range == v1::StaleRange { first, chunks, stale_since_ms, ..next.clone() }
}

impl Apply for StaleAccept {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let StaleAccept { volume, fingerprint: confirmed, ref reason } = *self;
        let (name, choices) = state.choose_all(volume)?;
        if fingerprint(&choices) != confirmed {
            return Err(AdminRefusal::Changed { name });
        }
        let mut snapshots = 0;
        let mut incomplete_points = Vec::new();
        for (branch, from) in state.affected_branches(&choices) {
            state.fence_guests(at, branch);
            incomplete_points.extend(state.points_of(branch).map(|(key, _)| key).filter(|key| key.1 >= from));
            for key in state.snapshots_from(branch, from).collect::<Vec<_>>() {
                state.mark_incomplete(at, key);
                snapshots += 1;
            }
        }
        for of_branch in choices.chunk_by(|left, right| left.branch == right.branch) {
            let changes = of_branch.iter().map(|choice| (choice.chunk, choice.configuration())).collect();
            state.set_chunks(at, of_branch[0].branch, &changes);
        }
        state.drop_points(&incomplete_points);
        // `None` sorts first, so one unknown time makes the result unknown.
        let since_ms = choices.iter().map(|choice| choice.staleness.since_ms).min().flatten();
        let chunks = choices.len() as u64;
        let reason = reason.to_owned();
        state.log_event(at, EventKind::StaleAccepted { name, chunks, since_ms, snapshots, reason });
        Ok(AdminResponse::Done)
    }
}
