//! Holds, which keep guests and most commands away from a volume whose contents are absent or belong to a job.
//!
//! A volume is *on hold* while it is a standby, is cold, or is being restored or imported. Its *holder* is the job that
//! fills it. The holder opens the volume with the hold's *ticket*, a secret number, and marks its calls with
//! `as_holder`. `MetaState::apply` checks each other command against the [`HoldRule`] of its operation.

use crate::core::commands::command::Command;
use crate::core::commands::op::HoldRule;
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::Hold;
use proto::{BranchId, VolumeId};
use schema::refusal::{AdminRefusal, RecordRefusal};
use schema::roles::Callers;
use schema::roles::privileges::Privilege;

/// Setting `as_holder` in a request. The backup daemons and imports do that as root.
pub(crate) const ACT_AS_HOLDER: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "act as the holder of a volume" };

impl MetaState {
    /// Returns the volume's hold, if it has one.
    pub fn hold(&self, volume: VolumeId) -> Option<&Hold> {
        self.holds.get(&volume)
    }

    /// Sets or releases the hold of an existing volume. Unless the ticket stays the same, that fences the volume's guest.
    pub(crate) fn replace_hold(&mut self, at: u64, volume: VolumeId, hold: Option<Hold>) {
        let ticket = |hold: Option<&Hold>| hold.map(|hold| hold.ticket);
        if ticket(self.hold(volume)) != ticket(hold.as_ref()) {
            // Neither the previous holder nor a guest from before the hold may write again.
            let branch = self.any_volume(volume).expect("the caller looked it up").branch;
            let row = &self.branches[&branch];
            if row.guest().is_some() {
                self.apply_release(at, branch, row.epoch);
            }
            self.invalidate_earlier_guests(branch);
        }

        let kind = hold.as_ref().map(Hold::kind);
        let condition = self.condition_of(volume);
        let previous = match hold {
            Some(hold) => self.holds.insert(volume, hold),
            None => self.holds.remove(&volume),
        };
        if self.condition_of(volume) != condition {
            self.queue_retention_lists(self.any_volume(volume).expect("the caller looked it up").branch);
        }
        if let Some(kind) = kind
            && previous.is_none_or(|previous| previous.kind() != kind)
        {
            self.announce(Fact::HoldPlaced { at, volume, kind });
        }
        self.record_change(Change::Schedules);
    }

    /// Refuses a volume that is held.
    pub fn check_not_held(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        let Some(Hold { reason, .. }) = self.hold(volume) else { return Ok(()) };
        let name = self.any_volume(volume).map_or_else(|| volume.to_string(), |row| row.name.clone());
        Err(RecordRefusal::Held { name, reason: reason.clone() }.into())
    }

    /// Returns `rule` for the volume that owns the branch. An erased branch is left to the operation to refuse.
    pub(crate) fn owner_rule(&self, branch: BranchId, rule: fn(VolumeId) -> HoldRule) -> HoldRule {
        self.branches.get(&branch).map_or(HoldRule::Free, |row| rule(row.volume))
    }

    /// Refuses a command that would change a volume behind its holder.
    pub(crate) fn check_hold(&self, command: &Command) -> Result<(), AdminRefusal> {
        if command.caller.as_ref().is_some_and(|caller| caller.as_holder) {
            return Ok(());
        }
        match command.op.hold(self) {
            HoldRule::Never(volume) => self.check_not_held(volume),
            HoldRule::BetweenJobs(volume) if self.hold(volume).is_some() => {
                let name = self.live_name(volume)?;
                let Some(job) = self.job_locking(&name) else { return Ok(()) };
                let reason = format!("in use by job {job}; wait for that job, or cancel it");
                Err(RecordRefusal::Held { name, reason }.into())
            }
            HoldRule::BetweenJobs(_) | HoldRule::Free => Ok(()),
        }
    }
}
