//! Takes a rolled-back drive out of service, and marks its replicas as stale.
//!
//! A drive is *rolled back* if its history lacks a mount that metad has confirmed, as after a restore from a
//! disk image. Its replicas may then lack acknowledged writes, although their chunks' *configurations* still
//! list them as *in-sync*. `drives.rs` detects this when the drive is mounted.
//!
//! The first command keeps the outdated data from being read: the mount is refused, and the drive is down for
//! good. The *backlog*, a series of small further commands, then marks the replicas as *stale*, one page of
//! chunks of one *branch* (line of a volume's history) at a time. A replica that this pass has not reached is
//! like any other in-sync replica on a drive that is down.
//!
//! A replica that is the last in-sync member of its chunk keeps its state, and the chunk stays unavailable
//! until an administrator intervenes. Each step decides that from the current configuration.

use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::Demotion;
use proto::control::ChangeCause;
use proto::work::Unit;
use proto::{BranchId, DriveId, MemberState};
use schema::event::EventKind;
use std::collections::BTreeMap;

impl Demotion {
    fn continue_with(&mut self, branch: BranchId) {
        self.branch = branch;
        self.page = 0;
        self.stale_in_branch = 0;
    }
}

impl MetaState {
    /// Marks a drive as rolled back, and begins the pass over its replicas.
    pub(super) fn mark_rolled_back(&mut self, at: u64, drive: DriveId) {
        let row = self.drives.get_mut(&drive).expect("looked up by the caller");
        row.rolled_back = true;
        row.changes += 1;
        self.demotions.insert(drive, Demotion { node: row.node, ..Demotion::default() });

        // After a metadata restore, this command invalidates the unfinished reconstructions of branches. The
        // first step then follows the command, once those have been dropped.
        if self.recovery_basis().is_none() {
            self.work_on_backlog(at);
        }
        self.record_change(Change::Nodes);
    }

    /// Visits the next page of the first unfinished pass, if there is one. Returns the cost in chunks.
    pub(crate) fn demote_next(&mut self, at: u64) -> Option<usize> {
        let (drive, mut pass) = self.demotions.pop_first()?;
        Unit::Item.count(1);
        let next = self.branches_on(drive).and_then(|uses| uses.range(pass.branch..).next());
        let Some((&branch, _)) = next else {
            // The pass is finished, so its row is not put back.
            let node = self.node_name(pass.node);
            self.log_event(
                at,
                EventKind::DriveRolledBack { drive, node, stale: pass.stale, last: pass.last },
            );
            return Some(0);
        };
        if branch != pass.branch {
            pass.continue_with(branch);
        }

        // A branch that is frozen after a metadata restore is skipped. It will be reconstructed from the
        // reports of all drives, which takes the rollback into account.
        let is_frozen = self.is_frozen(branch);
        let cost = if is_frozen { 0 } else { self.demote_page(at, drive, &mut pass) };
        pass.page += 1;
        if is_frozen || pass.page >= self.chunks[&branch].pages() {
            if pass.stale_in_branch > 0 {
                self.log_stale(at, branch, drive, pass.stale_in_branch, ChangeCause::Reported);
            }
            pass.continue_with(BranchId(branch.0 + 1));
        }
        self.demotions.insert(drive, pass);
        Some(cost)
    }

    /// Marks the drive's in-sync replicas in one page as stale. Returns the cost in chunks.
    fn demote_page(&mut self, at: u64, drive: DriveId, pass: &mut Demotion) -> usize {
        let chunks = &self.chunks[&pass.branch];
        if !chunks.page_has_drive(pass.page, drive) {
            return 0;
        }
        let configs = chunks.page(pass.page);
        // Storing the changes decodes the page again.
        let cost = 2 * configs.len();

        // A chunk with configuration number 0 has not been created yet.
        let mut changes = BTreeMap::new();
        for (chunk, mut config) in configs.into_iter().filter(|(_, config)| config.number.0 > 0) {
            let has_others = config.in_sync().any(|member| member.location.drive != drive);
            let Some(member) = config.members.iter_mut().find(|m| m.location.drive == drive && m.in_sync())
            else {
                continue;
            };
            // A chunk must never be left without an in-sync member.
            if !has_others {
                pass.last += 1;
                continue;
            }
            member.state = MemberState::Stale;
            config.number = config.number.next();
            pass.stale += 1;
            pass.stale_in_branch += 1;
            changes.insert(chunk, config);
        }

        if !changes.is_empty() {
            self.set_chunks(at, pass.branch, &changes);
            self.record_change(Change::Chunks(pass.branch, changes.into_keys().collect()));
        }
        cost
    }
}
