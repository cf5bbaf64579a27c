//! Decides whose histories and trash give way first, so that a project bears the cost of what it keeps and writes.

use crate::features::projects::{keeps_too_much, project_of_volume};
use crate::features::protection::space::eviction::choice::Need;
use crate::features::protection::space::measure::gain::Gain;
use crate::state::MetaState;
use proto::VolumeId;
use std::collections::BTreeMap;

/// The histories and the trash among which `choice.rs` chooses.
pub(super) struct Turn {
    pub need: Need,
    pub histories: Vec<Gain>,
    pub trash: Vec<Gain>,
}

/// The least value goes first. The volumes outside all projects count as one project without a quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_within_quota: bool,
    is_bystander: bool,
}

impl Turn {
    /// Keeps only the first projects that may free a useful amount. `writer` is the volume whose write is waiting.
    pub fn of_first_projects(self, state: &MetaState, writer: Option<VolumeId>) -> Turn {
        let mut history = BTreeMap::<Option<&str>, u64>::new();
        for gain in self.histories.iter().chain(&self.trash) {
            let sum = history.entry(project_of_volume(state, gain.volume)).or_default();
            // A volume in the trash counts with its size instead.
            if state.volumes().contains_key(&gain.volume) {
                *sum += gain.history;
            }
        }
        let mut ranks = BTreeMap::new();
        for (project, bytes) in history {
            let is_within_quota = project.is_none_or(|name| !keeps_too_much(state, name, bytes));
            let is_bystander = writer.is_none_or(|volume| project_of_volume(state, volume) != project);
            ranks.insert(project, Rank { is_within_quota, is_bystander });
        }
        let mut limits = Vec::from_iter(ranks.values().copied());
        limits.sort_unstable();
        limits.dedup();
        // The last rank includes all projects.
        limits.pop();
        for limit in limits {
            let is_due = |gain: &Gain| ranks[&project_of_volume(state, gain.volume)] <= limit;
            let histories = Vec::from_iter(self.histories.iter().copied().filter(is_due));
            let trash = Vec::from_iter(self.trash.iter().copied().filter(is_due));
            let is_final = histories.iter().chain(&trash).all(|gain| gain.is_final);
            for need in [self.need, self.need.with_small_histories()] {
                if !is_final || need.is_helped_by(&histories, &trash) {
                    return Turn { need, histories, trash };
                }
            }
        }
        self
    }
}
