//! Measures the space that snapshots hold in the projects with a quota (`features/projects/old_data.rs`).
//!
//! A volume is measured after its snapshots have changed, and each project has one measurement at a time. In between, a
//! guest can add at most the size of its volume. Only a changed surplus is written to Raft.

use super::{Measurement, SpaceMeasurements, bytes};
use crate::core::calls::ids::ProposalKey;
use crate::features::projects;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::SurplusSet;
use proto::{Generation, LogIndex, RequestId, Span, Time, VolumeId};
use std::collections::BTreeMap;

const CHECK_INTERVAL: Span = Span::secs(1);

/// Changes whenever a volume gains or loses a snapshot or a branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Version {
    branches: usize,
    snapshots: usize,
    newest: Option<Generation>,
}

impl Version {
    fn of(state: &MetaState, volume: VolumeId) -> Version {
        let sets = state.snapshot_sets(state.volumes()[&volume].branch);
        Version {
            branches: state.branches_of(volume).count(),
            snapshots: state.snapshot_count(volume),
            newest: sets.and_then(|sets| sets.visible.last().copied()),
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::features::protection::space) struct Surpluses {
    next_check: Time,
    seen: LogIndex,
    /// The volume that is being measured in each project.
    running: BTreeMap<String, VolumeId>,
    /// The start of each volume's latest measurement.
    started: BTreeMap<VolumeId, (Version, Time)>,
}

impl Surpluses {
    pub fn maintain(&mut self, cx: &mut Context, spaces: &mut SpaceMeasurements) {
        let state = cx.state;
        let now = cx.core.now;
        if now < self.next_check || (self.running.is_empty() && self.seen == state.applied()) {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        self.seen = state.applied();
        self.started.retain(|volume, _| state.volumes().contains_key(volume));
        self.running
            .retain(|_, volume| state.volumes().contains_key(&*volume) && !advance(cx, spaces, *volume));
        for project in projects::with_quota(state) {
            if !self.running.contains_key(project)
                && let Some(volume) = self.next_of(state, project)
            {
                self.running.insert(project.into(), volume);
                self.started.insert(volume, (Version::of(state, volume), now));
                advance(cx, spaces, volume);
            }
        }
    }

    /// Returns the volume with the oldest outdated measurement.
    fn next_of(&self, state: &MetaState, project: &str) -> Option<VolumeId> {
        let is_outdated = |volume: &VolumeId| {
            let version = Version::of(state, *volume);
            (version.snapshots > 0 || projects::surplus(state, *volume) > 0)
                && self.started.get(volume).is_none_or(|(measured, _)| *measured != version)
        };
        let outdated = projects::volumes_of_project(state, project).filter(is_outdated);
        outdated.min_by_key(|volume| self.started.get(volume).map(|(_, at)| *at))
    }
}

/// Starts or continues the measurement of a volume. Returns whether the state has its result.
fn advance(cx: &mut Context, spaces: &mut SpaceMeasurements, volume: VolumeId) -> bool {
    let state = cx.state;
    let now = cx.core.now;
    let request = RequestId(u128::MAX - u128::from(volume.0));
    let start = || Measurement { has_client: false, ..Measurement::new(state, request, volume, now) };
    let measurement = spaces.all.entry(request).or_insert_with(start);
    measurement.polled_at = now;
    if !measurement.is_done() {
        return false;
    }
    // Quotas count uncompressed bytes, so that a project cannot exceed its quota by turning compression off.
    let pages = measurement
        .branches
        .iter()
        .map(|usage| usage.views.uncompressed(usage.views.total.saturating_sub(usage.views.unreferenced)));
    let surplus = bytes(pages.sum()).saturating_sub(state.size_of(volume));
    if surplus != projects::surplus(state, volume) {
        cx.core.propose_internal(ProposalKey::Surplus(volume), SurplusSet { volume, bytes: surplus }.into());
        return false;
    }
    spaces.all.remove(&request);
    true
}
