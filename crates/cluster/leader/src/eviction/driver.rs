//! Responds to the sessions whose writes wait for space, and warns of the volumes that may be erased.

use crate::eviction::Shortage;
use crate::ids::ProposalKey;
use crate::rewind::histories_on;
use crate::service::Service;
use errors::health_codes;
use meta::command::Op;
use meta::{MetaState, abbreviate};
use proto::control::{MetaRefusal, MetaResponse};
use proto::text::count;
use proto::{BranchId, DriveId, Epoch, LogIndex, Span, VolumeId};
use schema::v1::{Health, HealthCheck};
use std::collections::BTreeSet;

/// A shortage has ended if no session has asked for this long.
const SHORTAGE_GAP: Span = Span::secs(3);
/// How long a write must still be waiting after the drive has freed space. An earlier request may be outdated.
const SETTLE_TIME: Span = Span::secs(1);
/// The same after rewind points were dropped. No drive reports when it has freed their space.
const HISTORY_SETTLE_TIME: Span = Span::secs(3);
/// How long a write waits for a job to stop and erase its volume, for the drive to report that it is filling up, or for
/// balancing to move the next replica away.
const WAIT_MAX: Span = Span::secs(15);

/// The way in which a full drive can get space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Relief {
    // For several drives, the least value decides.
    Impossible,
    Wait,
    ShortenHistory(DriveId),
    Evict(LogIndex, VolumeId, DriveId),
}

impl Service {
    /// Decides whether a write that has found `drives` full should wait, and erases a volume for it if necessary.
    pub(crate) fn need_space(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        epoch: Epoch,
        drives: &[DriveId],
    ) -> MetaResponse {
        let row = state.branches().get(&branch).filter(|row| row.epoch == epoch && row.guest().is_some());
        let is_guest = row.is_some_and(|row| !self.belongs_to_job(state, row.volume, drives));
        let reliefs = drives.iter().filter(|_| is_guest).map(|drive| self.relief(state, *drive));
        match reliefs.min().unwrap_or(Relief::Impossible) {
            Relief::Impossible => return MetaResponse::Refused(MetaRefusal::NoSpace),
            Relief::Wait => {}
            Relief::ShortenHistory(drive) => {
                // The other replicas of the same points are freed too, so all drives get time for that.
                let mut cuts = 0;
                for shortage in self.shortages.drives.values_mut() {
                    cuts = cuts.max(shortage.cuts);
                    shortage.cuts += 1;
                    shortage.unsettled = self.now;
                }
                self.shorten_history(state, drive, cuts, 0);
            }
            Relief::Evict(trashed, volume, drive) => {
                self.propose_internal(ProposalKey::Evict, Op::TrashEvict { volume, trashed, drive });
                for shortage in self.shortages.drives.values_mut() {
                    shortage.unsettled = self.now;
                }
            }
        }
        MetaResponse::Ok
    }

    fn belongs_to_job(&self, state: &MetaState, volume: VolumeId, drives: &[DriveId]) -> bool {
        let marks = state.catalog_entry(volume).and_then(|entry| schema::marks::decode(&entry.labels));
        state.hold(volume).is_some()
            || marks.is_some_and(|marks| marks.job.is_some())
            || drives.iter().any(|drive| self.volumes_being_filled(state, *drive).contains(&volume))
    }

    fn relief(&mut self, state: &MetaState, drive: DriveId) -> Relief {
        let Some(row) = state.drives().get(&drive).filter(|_| !state.drive_down(drive)) else {
            return Relief::Impossible;
        };
        let now = self.now;
        let is_freeing = state.garbage_count(drive) > 0
            || self.is_in_flight(ProposalKey::Evict)
            || self.is_in_flight(ProposalKey::HistoryEviction(drive));
        let has_history = !histories_on(state, drive).is_empty();
        let has_job = !self.volumes_being_filled(state, drive).is_empty();
        let candidates = state.evictable_trash(self.stamp_ms(), drive);
        let may_balance = self.balancing_may_relieve(state, drive);
        let replicas = state.replicas_on(drive);
        let all = &mut self.shortages.drives;
        all.retain(|_, shortage| now.since(shortage.last_request) < SHORTAGE_GAP);
        let may_get_space = is_freeing || may_balance || has_job || has_history || !candidates.is_empty();
        if !may_get_space && !all.contains_key(&drive) {
            return Relief::Impossible;
        }
        let shortage = all.entry(drive).or_insert(Shortage {
            began: now,
            last_request: now,
            unsettled: now,
            cuts: 0,
            replicas,
            relieved: now,
        });
        shortage.last_request = now;
        if replicas < std::mem::replace(&mut shortage.replicas, replicas) {
            shortage.relieved = now;
        }
        let is_balancing = may_balance && now.since(shortage.relieved) < WAIT_MAX;
        let is_warned = row.fill.is_some();
        if is_freeing || is_balancing || ((has_job || !is_warned) && now.since(shortage.began) < WAIT_MAX) {
            shortage.unsettled = now;
        }
        let settle_time = if shortage.cuts > 0 { HISTORY_SETTLE_TIME } else { SETTLE_TIME };
        if now.since(shortage.unsettled) < settle_time {
            return Relief::Wait;
        }
        if has_history && is_warned {
            return Relief::ShortenHistory(drive);
        }
        for (trashed, volume) in candidates.into_iter().filter(|_| is_warned) {
            match self.has_data_on(state, volume, drive) {
                Some(true) => return Relief::Evict(trashed, volume, drive),
                Some(false) => {}
                None => return Relief::Wait,
            }
        }
        Relief::Impossible
    }

    /// Warns of the volumes in the trash that have replicas on a drive above `warn_percent`.
    pub(crate) fn trash_check(&self, state: &MetaState) -> Option<HealthCheck> {
        let filling = state.drives().iter().filter(|(_, row)| row.fill.is_some());
        let volumes: BTreeSet<_> =
            filling.flat_map(|(drive, _)| state.evictable_trash(self.stamp_ms(), *drive)).collect();
        let names: Vec<String> =
            volumes.iter().map(|(_, id)| state.trash()[id].volume.name.clone()).collect();
        (!names.is_empty()).then(|| HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::TRASH_AT_RISK.into(),
            text: format!(
                "{} in the trash will be erased early if guests need the space: {}",
                count(names.len(), "volume"),
                abbreviate(&names)
            ),
            since_ms: None,
            action: "restore what you still need, and free space or add drives".into(),
        })
    }
}
