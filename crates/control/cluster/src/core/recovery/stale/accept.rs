//! The last resort: making a stale replica in-sync after all in-sync replicas of its chunk are lost.
//!
//! This implements `blockctl recovery accept-stale`, the only command that gives up acknowledged, flushed
//! writes. Nothing that has seen those writes may continue unaware: guests are *fenced*, so that their
//! further requests fail, and snapshots get another name and ID. The lost replicas leave their chunks'
//! configurations, so they are erased if they return. See
//! `docs/internals/consistency.md#accepting-a-stale-replica`.
//!
//! A *branch* is one line of a volume's history. It consists of *generations*: a snapshot *seals* the current
//! generation and starts the next, and a *view* is a branch as of one generation. A stale replica has all
//! generations that were sealed before it became stale, and may lack parts of the later ones.
//!
//! 1. [`MetaState::stale_plan`] shows the administrator which replicas would be accepted, with a fingerprint.
//! 2. [`MetaState::stale_command`] builds the command on the leader, if the fingerprint is still the same.
//! 3. The command fences the guests and *blocks* the affected volumes.
//! 4. The *backlog*, a series of small further commands, marks the snapshots and then changes the chunks
//!    ([`MetaState::accept_next`]).
//!
//! The result is that of a single command:
//!
//! - A blocked volume gets no session, snapshot reader, snapshot, clone or rollback. The other passes of the
//!   backlog wait. Its lost chunks therefore change only here.
//! - Each step judges drives by their state at the command. A lost drive that returns half-way is given up all the same.
//! - The block and the progress are one stored row, from which a new leader or a restarted metad continues.

use crate::core::branches::backlog::{SNAPSHOT_BATCH, SNAPSHOT_COST};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Acceptance, SnapshotState, StaleAccept, Staleness, ViewId};
use errors::{ErrorCode, Failure};
use proto::limits::NAME_MAX;
use proto::work::Unit;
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
    /// The chunk's configuration before the acceptance.
    old: Configuration,
    accepted: ReplicaLocation,
    staleness: Staleness,
    /// The oldest generation that the replica may lack.
    incomplete_from: Generation,
    /// The members that have seen writes which the accepted one lacks.
    given_up: Vec<Member>,
}

impl Choice {
    /// Returns the chunk's configuration after the acceptance.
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
    hash(choices.iter().flat_map(|c| [c.accepted.incarnation.0, c.staleness.configuration.0]))
}

fn hash(words: impl IntoIterator<Item = u64>) -> u64 {
    /// The 64-bit FNV prime.
    const PRIME: u64 = 0x100_0000_01b3;
    words.into_iter().fold(1, |hash, word| (hash ^ word).wrapping_mul(PRIME))
}

/// Returns whether all in-sync replicas of a chunk are on the drives that are `down`. A chunk with
/// configuration number 0 has not been created yet, and has nothing to lose.
fn is_lost(config: &Configuration, down: &[DriveId]) -> bool {
    config.number > ConfigNumber(0) && config.in_sync().all(|m| down.contains(&m.location.drive))
}

/// Returns the branches of the choices, each with the oldest generation that an accepted replica may lack.
fn incomplete_views(choices: &[Choice]) -> Vec<ViewId> {
    let oldest = |of_branch: &[Choice]| {
        let generation = of_branch.iter().map(|choice| choice.incomplete_from).min()?;
        Some(ViewId { branch: of_branch[0].branch, generation })
    };
    choices.chunk_by(|left, right| left.branch == right.branch).filter_map(oldest).collect()
}

/// Returns the refusal for a lost chunk that has no stale replica to accept. `stale_on` names a node that has one on a
/// drive that is down.
fn no_stale_replica(name: &str, chunk: ChunkIndex, stale_on: Option<String>) -> AdminRefusal {
    let message = format!("Chunk {} of volume {name} has no stale copy to accept", chunk.0);
    let failure = Failure::new(ErrorCode::NO_STALE_REPLICA, message);
    let failure = match stale_on {
        Some(node) => failure
            .cause(format!("its stale copy on host {node} is down too"))
            .fix(format!("start host {node}")),
        None => failure.cause("it has no stale copy that has ever been complete").fix(
            "copy the remaining data with blockctl recovery salvage VOLUME FILE --drives PATH, then \
             delete the volume",
        ),
    };
    failure.into()
}

impl MetaState {
    /// Returns the chunks of a branch whose in-sync replicas are all on drives that are down.
    fn lost_chunks(&self, branch: BranchId) -> impl Iterator<Item = (ChunkIndex, Configuration)> {
        let down = self.down_drives_of(self.branches[&branch].volume);
        self.chunks[&branch].iter().filter(move |(_, config)| is_lost(config, &down))
    }

    /// Returns the drives that have replicas of the volume and are down or unknown.
    fn down_drives_of(&self, volume: VolumeId) -> Vec<DriveId> {
        let drives =
            self.branches_of(volume).flat_map(|branch| self.drives_of(branch)).map(|(drive, _)| drive);
        BTreeSet::from_iter(drives).into_iter().filter(|drive| self.drive_down(*drive)).collect()
    }

    /// Hashes the layouts of the lost chunks and the states of their drives. A *layout* is what all chunks
    /// with the same drives and member states have in common. This visits no chunk, so it is cheap enough for
    /// the command, which uses it to notice changes since its proposal.
    fn loss_basis(&self, volume: VolumeId) -> u64 {
        let down = self.down_drives_of(volume);
        let mut words = Vec::new();
        for branch in self.branches_of(volume) {
            for (layout, chunks) in self.index.layouts.of(branch) {
                let config = layout.example();
                if !is_lost(&config, &down) {
                    continue;
                }
                words.extend([branch.0, u64::from(self.branches[&branch].parent_linked), u64::from(chunks)]);
                for member in &config.members {
                    let drive = member.location.drive;
                    words.extend([drive.0, u64::from(member.in_sync()), u64::from(down.contains(&drive))]);
                }
            }
        }
        hash(words)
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
    fn choose(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        old: &Configuration,
        down: &[DriveId],
    ) -> Option<Choice> {
        // Only a replica that was once in-sync has a staleness record. A new replica that was still being
        // filled has none, and must not be accepted: most of the chunk would read as zeroes.
        let stale = || {
            old.members.iter().filter_map(|member| Some((member, self.staleness_of(branch, chunk, member)?)))
        };
        let usable = stale().filter(|(member, _)| !down.contains(&member.location.drive));
        let (accepted, staleness) = usable.max_by_key(|(_, staleness)| staleness.configuration)?;

        // A more recent stale replica is given up together with the in-sync ones. If it returned, it would
        // have writes that the accepted replica lacks.
        let newer = stale()
            .filter(|(_, other)| other.configuration > staleness.configuration)
            .map(|(member, _)| member);

        // A flatten copies the parent's data into a clone. A replica that has missed it lacks that data in
        // every view.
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

    /// Returns the name of a volume, unless it is frozen or blocked.
    fn acceptable_name(&self, volume: VolumeId) -> Result<String, AdminRefusal> {
        let not_found = || AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() };
        let name = self.any_volume(volume).ok_or_else(not_found)?.name.clone();
        self.branches_of(volume).try_for_each(|branch| self.check_not_frozen(branch))?;
        Ok(name)
    }

    /// Returns the volume's name and a choice for each of its lost chunks.
    fn choose_all(&self, volume: VolumeId) -> Result<(String, Vec<Choice>), AdminRefusal> {
        let name = self.acceptable_name(volume)?;
        let down_drives = self.down_drives_of(volume);
        let mut choices = Vec::new();
        for branch in self.branches_of(volume) {
            for (chunk, config) in self.lost_chunks(branch) {
                let Some(choice) = self.choose(branch, chunk, &config, &down_drives) else {
                    let down = config.members.iter().find(|m| self.staleness_of(branch, chunk, m).is_some());
                    let stale_on = down.map(|member| self.node_name(member.location.node));
                    return Err(no_stale_replica(&self.branch_name(branch), chunk, stale_on));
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
    pub(crate) fn affected_branches(&self, incomplete: &[ViewId]) -> BTreeMap<BranchId, Generation> {
        let mut affected = BTreeMap::from_iter(incomplete.iter().map(|view| (view.branch, view.generation)));
        Unit::Item.count(self.branches.len());
        // A clone has a higher ID than its parent, so one pass in order reaches all descendants.
        for (branch, row) in &self.branches {
            if let Some(parent) = row.parent_link()
                && let Some(first_affected) = affected.get(&parent.branch)
                && parent.generation >= *first_affected
            {
                affected.insert(*branch, Generation(0));
            }
        }
        affected
    }

    /// Returns the sealed, visible snapshots of a branch from generation `from` on.
    pub(crate) fn snapshots_from(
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

        let affected = self.affected_branches(&incomplete_views(&choices));
        let snapshots = affected.iter().flat_map(|(branch, from)| self.snapshots_from(*branch, *from));
        Ok(v1::StalePlan {
            fingerprint: fingerprint(&choices),
            ranges,
            snapshots: snapshots.map(|(branch, generation)| self.snapshot_name(branch, generation)).collect(),
            volumes: affected.keys().filter(|b| self.has_volume(**b)).map(|b| self.branch_name(*b)).collect(),
            parents: self.parents_with_lost_chunks(volume),
        })
    }

    /// Returns the command that carries out the plan with the fingerprint `confirmed`.
    ///
    /// # Errors
    ///
    /// Fails like [`MetaState::stale_plan`], and if the plan has changed.
    pub fn stale_command(
        &self,
        volume: VolumeId,
        confirmed: u64,
        reason: String,
    ) -> Result<StaleAccept, AdminRefusal> {
        let (name, choices) = self.choose_all(volume)?;
        // If a node went down while the administrator was reading, a much older replica might be chosen now.
        if fingerprint(&choices) != confirmed {
            return Err(AdminRefusal::Changed { name });
        }

        let incomplete = incomplete_views(&choices);
        let affected = self.affected_branches(&incomplete);
        let snapshots =
            affected.iter().flat_map(|(branch, from)| self.snapshots_from(*branch, *from)).count() as u64;
        // `None` sorts first, so one unknown time makes the result unknown.
        let since_ms = choices.iter().map(|choice| choice.staleness.since_ms).min().flatten();
        let chunks = choices.len() as u64;
        Ok(StaleAccept {
            volume,
            basis: self.loss_basis(volume),
            reason,
            incomplete,
            since_ms,
            chunks,
            snapshots,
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
    pub(crate) fn fence_guests(&mut self, at: u64, branch: BranchId) {
        if let Some(seal) = self.branches[&branch].sealing {
            self.apply_seal_abort(at, branch, seal.generation);
        }
        self.end_session(branch);

        // The epoch numbers the branch's sessions. A guest that is away may hold the current one although its
        // session has ended, so the epoch must advance.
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
        // The log index is the same on every metad, so all of them derive the same new ID.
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
        let StaleAccept { volume, since_ms, chunks, snapshots, .. } = *self;
        let name = state.acceptable_name(volume)?;
        // A drive has failed or returned since the proposal, so the administrator has confirmed something
        // else.
        if state.loss_basis(volume) != self.basis {
            return Err(AdminRefusal::Changed { name });
        }

        let down = state.down_drives_of(volume);
        let mut pass =
            Acceptance { down, incomplete: self.incomplete.clone(), since_ms, ..Acceptance::default() };
        let affected = state.affected_branches(&self.incomplete);

        // A clone that is frozen after a metadata restore cannot be fenced. The higher epoch would make the
        // restored metadata look newer than the drives, and the clone would lose what it has grown since.
        if let Some(frozen) = affected.keys().find(|branch| state.is_frozen(**branch)) {
            state.check_not_frozen(*frozen)?;
        }

        // Nothing is refused from here on.
        for (branch, generation) in affected {
            state.fence_guests(at, branch);
            pass.blocked.push(state.branches[&branch].volume);
            pass.unmarked.push(ViewId { branch, generation });
        }
        state.acceptances.insert(volume, pass);
        state.work_on_backlog(at);

        let reason = self.reason.clone();
        state.log_event(at, EventKind::StaleAccepted { name, chunks, since_ms, snapshots, reason });
        Ok(AdminResponse::Done)
    }
}

impl MetaState {
    /// Returns whether an unfinished [`StaleAccept`] blocks the volume.
    pub(crate) fn is_accepting_stale(&self, volume: VolumeId) -> bool {
        self.acceptances.values().any(|pass| pass.blocked.contains(&volume))
    }

    /// Continues the first unfinished [`StaleAccept`], if there is one. Returns the cost in chunks.
    pub(crate) fn accept_next(&mut self, at: u64) -> Option<usize> {
        let (volume, mut pass) = self.acceptances.pop_first()?;
        let cost = if let Some(from) = pass.unmarked.pop() {
            self.mark_batch(at, from, &mut pass)
        } else if let Some(view) = pass.incomplete.pop() {
            self.accept_page(at, view, &mut pass)
        } else {
            // The pass is finished. Its row is not put back, which unblocks the volumes. The leader's
            // automatic work on them has waited, and the recorded changes make it continue.
            let branches = BTreeSet::from_iter(pass.blocked.iter().flat_map(|id| self.branches_of(*id)));
            for branch in branches {
                self.record_change(Change::Branch(branch));
            }
            return Some(0);
        };
        self.acceptances.insert(volume, pass);
        Some(cost)
    }

    /// Marks a batch of snapshots as incomplete, and drops the rewind points (the hidden snapshots of each
    /// minute) among them. Returns the cost in chunks.
    fn mark_batch(&mut self, at: u64, from: ViewId, pass: &mut Acceptance) -> usize {
        let views = (from.branch, from.generation)..=(from.branch, Generation(u32::MAX));
        let mut batch =
            Vec::from_iter(self.snapshots.range(views).map(|(key, _)| *key).take(SNAPSHOT_BATCH + 1));
        if let Some(&(branch, generation)) = batch.get(SNAPSHOT_BATCH) {
            pass.unmarked.push(ViewId { branch, generation });
            batch.truncate(SNAPSHOT_BATCH);
        }

        // All of them are sealed, because the fence has aborted any seal.
        let mut points = Vec::new();
        for &key in &batch {
            if self.is_rewind_point(key) {
                points.push(key);
            } else if !self.snapshots[&key].is_hidden() {
                self.mark_incomplete(at, key);
            }
        }
        self.drop_points(&points);
        batch.len() * SNAPSHOT_COST
    }

    /// Accepts a stale replica for each lost chunk in the next page of `view.branch`. Returns the cost in
    /// chunks.
    fn accept_page(&mut self, at: u64, view: ViewId, pass: &mut Acceptance) -> usize {
        // The page is empty after the last chunk, and also if the branch has been erased.
        let configs = self.chunks.get(&view.branch).map(|chunks| chunks.page(pass.page)).unwrap_or_default();
        if configs.is_empty() {
            pass.page = 0;
            return 0;
        }

        let mut changes = BTreeMap::new();
        for (chunk, config) in configs.iter().filter(|(_, config)| is_lost(config, &pass.down)) {
            let Some(choice) = self.choose(view.branch, *chunk, config, &pass.down) else { continue };

            // Changes between the proposal and the command could have cancelled out in the hash of
            // `loss_basis`. A chunk then stays lost rather than go back further than the administrator has
            // confirmed.
            let is_as_recent_as_confirmed =
                choice.incomplete_from >= view.generation && choice.staleness.since_ms >= pass.since_ms;
            if is_as_recent_as_confirmed {
                changes.insert(*chunk, choice.configuration());
            }
        }
        self.set_chunks(at, view.branch, &changes);
        if self.level() >= proto::compat::FeatureLevel::V0_4 {
            self.forget_staleness_times(view.branch, pass.page, |chunk| changes.contains_key(&chunk));
        }

        pass.page += 1;
        pass.incomplete.push(view);
        // Storing the changes decodes the page again.
        2 * configs.len()
    }
}
