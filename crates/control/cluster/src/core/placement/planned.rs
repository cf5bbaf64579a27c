//! The Raft commands of the planner: assigning maintenance sessions, and adding and removing replicas.
//!
//! A *branch* is one line of a volume's history, and is divided into chunks. A chunk's numbered
//! *configuration* lists its replicas, the *members*. A member is `InSync`, `Stale` (it lacks writes), or
//! `Leaving` (it has all writes, but is being replaced). A *session* is the only writer of a branch, and is
//! numbered by an *epoch*. A *maintenance session* has no guest, and is opened for work such as a resync.
//!
//! Each command carries the epoch and the configuration numbers that the planner saw on the leader. Outdated
//! items are skipped. None of these commands adds a member to an in-sync set; only a session can do that,
//! after a resync. None erases data either: a removed member is only queued, and `recovery/erasure/` decides
//! about it. Each command returns whether it has changed anything.

use crate::core::branches::chunks::Cursor;
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::placement::planner::members_max;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Assign, Place, PlaceItem, Prune};
use proto::compat::FeatureLevel;

use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, Member, MemberState};
use schema::event::EventKind;
use schema::rows::Placement;
use std::collections::BTreeMap;

impl Apply for Assign {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Asks `node` to open a maintenance session on the branch, or withdraws that request if it is `None`.
    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let Assign { branch, epoch, node } = *self;
        let Some(row) = state.branches.get(&branch) else { return false };
        let is_removed_node = node.is_some_and(|node| !state.nodes.contains_key(&node));
        if row.epoch != epoch || row.assigned == node || is_removed_node {
            return false;
        }
        state.set_assigned(branch, node);
        true
    }
}

impl Apply for Place {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Adds a replica to each chunk, or reassigns an existing member. The effect depends on the target drive:
    ///
    /// - It has no member: a stale member is added, and the in-sync member that it replaces becomes
    ///   `Leaving`.
    /// - It has a stale member: the in-sync member that it replaces becomes `Leaving`.
    /// - It has a `Leaving` member: that member becomes `InSync` again. This is safe because it has all
    ///   writes.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Place { branch, epoch, .. } = *self;
        let Some(copies) = state.copies_if_current(branch, epoch) else { return false };
        let placement = state.branch_placement(branch);

        let mut new: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let mut cursor = Cursor::default();
        for item in &self.items {
            let Some(config) = cursor.get(state, branch, item.chunk) else { continue };
            let is_valid_target = state.is_valid_target(branch, &placement, &config, item);
            if !is_valid_target || !can_change(&config, item.from) || new.contains_key(&item.chunk) {
                continue;
            }
            let Some(mut config) = state.with_target(config, item, copies) else { continue };
            config.number = config.number.next();
            new.insert(item.chunk, config);
        }

        let placed = u32::try_from(new.len()).expect("chunk indexes are 32 bits");
        if placed > 0 {
            let name = state.branch_name(branch);
            state.log_event(at, EventKind::Replacing { name, chunks: placed });
        }
        state.commit_configurations(at, branch, &new)
    }
}

impl Apply for Prune {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Removes surplus members, as far as `without_member` allows it.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Prune { branch, epoch, .. } = *self;
        let Some(copies) = state.copies_if_current(branch, epoch) else { return false };

        let mut new: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let mut cursor = Cursor::default();
        for item in &self.items {
            let Some(config) = cursor.get(state, branch, item.chunk) else { continue };
            if !can_change(&config, item.from) || new.contains_key(&item.chunk) {
                continue;
            }
            let Some(mut config) = without_member(config, item.drive, copies) else { continue };
            config.number = config.number.next();
            new.insert(item.chunk, config);
        }
        state.commit_configurations(at, branch, &new)
    }
}

/// Returns whether the chunk still has the configuration that the planner `saw`. A chunk with number 0 is
/// still being created, and must keep its members until then.
fn can_change(config: &Configuration, saw: ConfigNumber) -> bool {
    config.number == saw && config.number != ConfigNumber(0)
}

/// Returns the configuration after the member on `drive` is pruned, or `None` if too few replicas would stay.
fn without_member(mut config: Configuration, drive: DriveId, copies: u8) -> Option<Configuration> {
    let position = config.members.iter().position(|member| member.location.drive == drive)?;
    let needed = match config.members[position].state {
        // Only the session knows whether the other replicas still respond and have all the data, so it makes
        // the removal. Otherwise, a volume that is lowered to one copy just after that copy's node has died
        // would lose both good replicas.
        MemberState::InSync => {
            config.members[position].state = MemberState::Leaving;
            usize::from(copies)
        }
        MemberState::Leaving => {
            config.members.remove(position);
            usize::from(copies)
        }
        // A stale member is no copy yet. One other replica is enough, so that its slot can go to a better
        // replica.
        MemberState::Stale => {
            config.members.remove(position);
            1
        }
    };

    let staying = config.members.iter().filter(|member| member.state == MemberState::InSync).count();
    if staying < needed {
        return None;
    }
    Some(config)
}

/// Marks the `InSync` member on `drive` as leaving. Returns false if there is none.
fn mark_leaving(config: &mut Configuration, drive: Option<DriveId>) -> bool {
    let is_replaced =
        |member: &&mut Member| Some(member.location.drive) == drive && member.state == MemberState::InSync;
    let Some(member) = config.members.iter_mut().find(is_replaced) else { return false };
    member.state = MemberState::Leaving;
    true
}

impl MetaState {
    /// Returns whether the item's drive may have a replica of the chunk.
    fn is_valid_target(
        &self,
        branch: BranchId,
        placement: &Placement,
        config: &Configuration,
        item: &PlaceItem,
    ) -> bool {
        let is_new = config.member(item.drive).is_none();
        let is_usable = self.drives.get(&item.drive).is_some_and(|row| !row.rolled_back && !row.retired);
        let is_allowed = !is_new || self.allows(placement, item.drive);

        // A drive holds one replica of a chunk. Creating a new one would erase a removed replica there, which
        // may have the only intact version of a block.
        let overwrites_removed = self.level() >= FeatureLevel::V0_4
            && is_new
            && self.has_removed_replica(item.drive, branch, item.chunk);
        is_usable && is_allowed && !overwrites_removed
    }

    /// Returns the members after one item of [`Place`], or `None` if it changes nothing.
    fn with_target(
        &mut self,
        mut config: Configuration,
        item: &PlaceItem,
        copies: u8,
    ) -> Option<Configuration> {
        let Some(position) = config.members.iter().position(|member| member.location.drive == item.drive)
        else {
            if config.members.len() >= members_max(copies.into()) {
                return None;
            }
            // In a rebuild, there is no in-sync member to replace.
            mark_leaving(&mut config, item.replaces);
            config
                .members
                .push(Member { location: self.new_location(item.drive), state: MemberState::Stale });
            return Some(config);
        };

        match config.members[position].state {
            MemberState::InSync => None,
            MemberState::Stale => {
                let has_replaced = mark_leaving(&mut config, item.replaces);
                has_replaced.then_some(config)
            }
            MemberState::Leaving => {
                // A chunk has one replica per node, so any other in-sync member on this node must leave
                // instead.
                let node = config.members[position].location.node;
                for member in &mut config.members {
                    if member.location.node == node && member.state == MemberState::InSync {
                        member.state = MemberState::Leaving;
                    }
                }
                config.members[position].state = MemberState::InSync;
                Some(config)
            }
        }
    }

    /// Returns the branch's number of copies if it has a session with this epoch.
    fn copies_if_current(&self, branch: BranchId, epoch: Epoch) -> Option<u8> {
        let row = self.branches.get(&branch)?;
        if self.readdressing.contains_key(&branch) {
            // The session has been fenced, and the planner's choice may rest on the previous node of a moved drive.
            return None;
        }
        (row.epoch == epoch && row.session.is_some()).then_some(row.class.copies())
    }

    /// Stores the new configurations, and has the session notified. Returns false if there are none.
    fn commit_configurations(
        &mut self,
        at: u64,
        branch: BranchId,
        new: &BTreeMap<ChunkIndex, Configuration>,
    ) -> bool {
        if new.is_empty() {
            return false;
        }
        self.set_chunks(at, branch, new);
        self.record_change(Change::Chunks(branch, new.keys().copied().collect()));
        true
    }
}
