//! Schedules the runs of snapshot policies and reports their status. The replicated side is
//! `state/apply/policy.rs`.
//!
//! Nothing here needs to survive a leader change, because the last slot is committed together with its
//! snapshot. If several slots were missed, for example without a leader or while the volume was in the trash,
//! only the latest one is run.
//!
//! The volumes of a rewind group, such as the disks of a guest, get their snapshots at one instant or not at all.

pub(crate) mod driver;

use meta::MetaState;
use meta::model::{Policy, PolicyBinding, PolicyId};
use meta::refusal::{AdminRefusal, ObjectKind};
use proto::checksum::xxh3;
use proto::{LogIndex, Time, VolumeId};
use schedule::jitter;
use std::collections::BTreeMap;

type Binding = (VolumeId, PolicyId);

#[derive(Debug, Default)]
pub(crate) struct PolicyScheduler {
    seen: LogIndex,
    next: Time,
    /// The earliest time of the next check.
    not_before: Time,
    /// When each binding was last attempted, within the retry interval.
    tried: BTreeMap<Binding, Time>,
    /// The refusal of each binding's last run, for status output.
    refused: BTreeMap<Binding, String>,
}
impl PolicyScheduler {
    /// Records the result of a run.
    pub(crate) fn decided(&mut self, key: Binding, refusal: Option<&AdminRefusal>) {
        self.refused.remove(&key);
        // `Changed` means that the slot has already run or the binding changed. The next check handles both.
        if let Some(refusal) = refusal.filter(|r| !matches!(r, AdminRefusal::Changed { .. })) {
            self.refused.insert(key, refusal.failure().summary());
        }
    }
    pub(crate) fn next_wake(&self) -> Time {
        self.next
    }
}

/// Returns by how many milliseconds the volume's runs follow their slots. All volumes of a group have the same delay.
fn delay_ms(state: &MetaState, policy: &Policy, volume: VolumeId) -> u64 {
    if policy.jitter_ms == 0 {
        return 0;
    }
    let seed = state.rewind_group(volume).map_or(volume.0, |(.., name)| xxh3(0, name.as_bytes()));
    jitter(seed, policy.jitter_ms)
}

/// Returns `Ok` with the slot to run now, or `Err` with the time of the next run, if any (Unix ms).
fn due(policy: &Policy, binding: &PolicyBinding, delay: u64, wall_ms: u64) -> Result<u64, Option<u64>> {
    let now = wall_ms.saturating_sub(delay);
    let last = policy.schedules.iter().filter_map(|s| s.last_until(now)).max();
    if let Some(slot) = last.filter(|slot| binding.may_run(*slot, wall_ms)) {
        return Ok(slot);
    }
    let after = now.max(binding.last_slot_ms);
    Err(policy.schedules.iter().filter_map(|s| s.next_after(after)).min().map(|next| next + delay))
}

/// Returns the names of the policies that are attached to a volume.
pub(crate) fn policy_names(state: &MetaState, volume: VolumeId) -> Vec<String> {
    state.policies_of(volume).filter_map(|p| state.policies().get(&p)).map(|p| p.name.clone()).collect()
}

/// Returns the policy's name, or its ID if it has been deleted.
pub(crate) fn policy_label(state: &MetaState, id: PolicyId) -> String {
    state
        .policies()
        .get(&id)
        .map_or_else(|| format!("{} {id}", ObjectKind::Policy.as_str()), |p| p.name.clone())
}
