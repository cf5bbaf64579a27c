//! The planner's commands: assigning maintenance sessions, and adding and removing replicas.
//!
//! Each command carries the epoch and the configuration numbers that the planner saw. Outdated items are
//! skipped. None of these commands adds a member to an in-sync set; only a session can do that, after a
//! resync. Each returns whether it has changed anything.

use crate::core::branches::chunks::Cursor;
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Assign, Place, Prune};
use proto::compat::FeatureLevel;
use proto::limits::MEMBERS_MAX;
use proto::{BranchId, ChunkIndex, ConfigNumber, Configuration, Epoch, Member, MemberState};
use schema::event::EventKind;
use std::collections::BTreeMap;

impl Apply for Assign {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let Assign { branch, epoch, node } = *self;
        let Some(row) = state.branches.get(&branch) else { return false };
        let known = node.is_none_or(|n| state.nodes.contains_key(&n));
        if row.epoch != epoch || row.assigned == node || !known {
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
        let mut new: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let placement = state.branch_placement(branch);
        let mut cursor = Cursor::default();
        for item in &self.items {
            let Some(mut config) = cursor.get(state, branch, item.chunk) else { continue };
            let usable = state.drives.get(&item.drive).is_some_and(|d| !d.rolled_back && !d.retired)
                && (config.member(item.drive).is_some() || state.allows(&placement, item.drive));
            // The new replica would take the place of one that the chunk may still need.
            let displaces = state.level() >= FeatureLevel::V0_4
                && config.member(item.drive).is_none()
                && state.has_removed_replica(item.drive, branch, item.chunk);
            if config.number != item.from
                || config.number == ConfigNumber(0)
                || new.contains_key(&item.chunk)
                || !usable
                || displaces
            {
                continue;
            }
            let replaced =
                |m: &&mut Member| Some(m.location.drive) == item.replaces && m.state == MemberState::InSync;
            let existing = config.members.iter().position(|m| m.location.drive == item.drive);
            match existing.map(|i| config.members[i].state) {
                None if config.members.len() < MEMBERS_MAX.min(usize::from(copies) + 2) => {
                    config
                        .members
                        .iter_mut()
                        .find(replaced)
                        .into_iter()
                        .for_each(|m| m.state = MemberState::Leaving);
                    config
                        .members
                        .push(Member { location: state.new_location(item.drive), state: MemberState::Stale });
                }
                Some(MemberState::Stale) => match config.members.iter_mut().find(replaced) {
                    Some(m) => m.state = MemberState::Leaving,
                    None => continue,
                },
                Some(MemberState::Leaving) => {
                    let stays = existing.expect("just found");
                    let node = config.members[stays].location.node;
                    // A chunk has one replica per node, so any other in-sync member on this node must leave
                    // instead.
                    for m in config.members.iter_mut().filter(|m| m.location.node == node) {
                        if m.state == MemberState::InSync {
                            m.state = MemberState::Leaving;
                        }
                    }
                    config.members[stays].state = MemberState::InSync;
                }
                None | Some(MemberState::InSync) => continue,
            }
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

    /// Removes surplus members. An in-sync or leaving member is removed only if `copies` others are `InSync`.
    /// A stale member needs only one other, so that the planner can free its slot for a better replica.
    ///
    /// An `InSync` member only becomes `Leaving`. The session removes it, because only the session knows
    /// whether the other replicas still respond and have all the data.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Prune { branch, epoch, .. } = *self;
        let Some(copies) = state.copies_if_current(branch, epoch) else { return false };
        let mut new: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let mut cursor = Cursor::default();
        for item in &self.items {
            let Some(mut config) = cursor.get(state, branch, item.chunk) else { continue };
            if config.number != item.from || config.number == ConfigNumber(0) || new.contains_key(&item.chunk)
            {
                continue;
            }
            let Some(i) = config.members.iter().position(|m| m.location.drive == item.drive) else {
                continue;
            };
            let before = config.members[i].state;
            let needed = if before == MemberState::Stale { 1 } else { usize::from(copies) };
            if before == MemberState::InSync {
                config.members[i].state = MemberState::Leaving;
            } else {
                config.members.remove(i);
            }
            let staying = config.members.iter().filter(|m| m.state == MemberState::InSync).count();
            if staying < needed {
                continue;
            }
            config.number = config.number.next();
            new.insert(item.chunk, config);
        }
        state.commit_configurations(at, branch, &new)
    }
}

impl MetaState {
    /// Returns the branch's number of copies if it has a session with this epoch.
    fn copies_if_current(&self, branch: BranchId, epoch: Epoch) -> Option<u8> {
        let row = self.branches.get(&branch)?;
        if self.readdressing.contains_key(&branch) {
            // The session has been fenced, and the plan may rest on the previous node of a moved drive.
            return None;
        }
        (row.epoch == epoch && row.session.is_some()).then_some(row.class.copies())
    }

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
