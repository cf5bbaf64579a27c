//! Samples the counters of the running jobs.

use crate::service::Service;
use crate::status::progress::Counters;
use meta::MetaState;
use meta::model::JobKind;
use proto::{BranchId, JobId, Span};
use std::collections::BTreeSet;

/// The interval between samples of a job's progress.
const SAMPLE_INTERVAL: Span = Span::secs(2);

impl Service {
    /// Samples the progress of all running jobs from the latest heartbeats.
    pub(crate) fn observe_jobs(&mut self, state: &MetaState) {
        if self.now < self.progress.next {
            return;
        }
        self.progress.next = self.now + SAMPLE_INTERVAL;
        let running = || state.index().jobs.values().chain(&state.index().moves).copied();
        let ids: BTreeSet<JobId> = running().collect();
        self.progress.jobs.retain(|j, _| ids.contains(j));
        for job in ids {
            let row = &state.jobs()[&job];
            let (left, counters) = if row.kind.is_move() {
                self.move_counters(state, row.kind)
            } else {
                let status =
                    state.branches().get(&row.branch).and_then(|b| self.session_status(row.branch, b));
                let s = status.and_then(|s| s.job).filter(|s| s.job == job);
                s.map_or((0, (0, 0, 0)), |s| (s.total.saturating_sub(s.done), (s.done, s.total, 0)))
            };
            self.progress.note(self.now, job, left, counters);
        }
    }

    /// Returns the remaining bytes and the progress counters of a drain or balance job.
    fn move_counters(&self, state: &MetaState, kind: JobKind) -> (u64, Counters) {
        let drives = state.drained_drives(kind);
        let on: BTreeSet<BranchId> = match kind {
            JobKind::Balance => state.index().unhealthy.clone(),
            _ => drives
                .iter()
                .filter_map(|d| state.index().uses.get(d))
                .flat_map(|u| u.keys().copied())
                .chain(state.relocating_branches(kind))
                .collect(),
        };
        let reported = on.iter().filter_map(|b| self.session_status(*b, state.branches().get(b)?));
        let (left, moved) = reported.fold((0, 0), |(l, m), s| (l + s.resync_left, m + s.resync_moved));
        let here = if kind == JobKind::Balance {
            state.header().last_incarnation
        } else {
            state.replicas_to_move(kind)
        };
        (self.bytes_to_move(state, kind), (here, left, moved))
    }

    /// Estimates the bytes left on the drives being drained. The reported usage is reduced by the share of
    /// replicas that only await deletion.
    pub(crate) fn bytes_to_move(&self, state: &MetaState, kind: JobKind) -> u64 {
        let one = |drive| {
            let present = state.replicas_on(drive);
            let garbage = state.garbage_count(drive);
            let used = u128::from(self.space(state, drive).1);
            u64::try_from(used * u128::from(present) / u128::from((present + garbage).max(1)))
                .unwrap_or(u64::MAX)
        };
        state.drained_drives(kind).into_iter().map(one).sum::<u64>() + self.bytes_to_relocate(state, kind)
    }
}
