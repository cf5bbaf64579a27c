//! Makes rewind histories and the trash give way on a full drive (`docs/design/placement.md#guests-come-first`).
//!
//! A session whose write finds a drive full keeps asking the leader whether to wait. The decisions are made in response
//! to those requests. Without a waiting write, only two things go, above `critical_percent`: the trash of a project that
//! keeps more than its quota, and history that is older than an hour.
//!
//! `memory.rs` shortens histories for a drive that lacks history memory instead of space.
//!
//! # Invariants
//!
//! - Only a guest's write erases anything, never that of a restore, a drill or an import.
//! - The health warning `TRASH_AT_RISK` has named a volume before it is erased.
//! - Nothing is erased while balancing keeps moving replicas off the drive.
//! - Nothing is erased for its space unless the candidates together free enough on the drive (`choice.rs`).
//! - Projects that keep more than their quota give way first, and then the project of the write (`order.rs`).
//! - No volume goes for a write while the projects in turn have useful rewind history that can be dropped instead.
//! - One volume gives way at a time. The next step follows only if the write still waits after the drive has had time
//!   to free the space.
//! - Nothing is erased if the write also needs a drive on which nothing can be freed.

mod choice;
pub(super) mod memory;
mod order;

use crate::core::calls::ids::ProposalKey;
use crate::features::projects;
use crate::features::protection::rewind::histories_on;
use crate::features::protection::space::eviction::choice::{Need, oldest_points};
use crate::features::protection::space::eviction::order::Turn;
use crate::features::protection::space::measure::SpaceMeasurements;
use crate::features::protection::space::measure::gain::Gain;
use crate::features::volumes::evictable_trash;
use crate::registry::{Context, View};
use crate::stored::{HistoryDrop, TrashEvict, ViewId};
use errors::health_codes;
use proto::control::{MetaRefusal, MetaResponse};
use proto::text::{abbreviate, count};
use proto::{BranchId, DriveId, Epoch, Generation, LogIndex, Span, Time, VolumeId};
use schedule::calendar::HOUR;
use schema::rows::Fill;
use schema::v1::{Health, HealthCheck};
use std::collections::{BTreeMap, BTreeSet};

/// A shortening of one volume's rewind history.
#[derive(Clone, Copy, Debug)]
struct Cut {
    volume: VolumeId,
    /// How often in a row this volume's history has been shortened.
    count: u32,
    at: Time,
}

/// A period during which writes have been waiting for one drive.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    began: Time,
    last_request: Time,
    /// The last time at which the drive was freeing space, or had not raised its warning yet.
    unsettled: Time,
    /// When the current measurements of the drive began.
    measured: Option<Time>,
    last_cut: Option<Cut>,
    /// The number of replicas on the drive at the last request.
    replicas: u64,
    /// When that number last fell, or else `began`.
    relieved: Time,
}

impl Shortage {
    fn cuts_of(&self, volume: VolumeId) -> u32 {
        self.last_cut.filter(|cut| cut.volume == volume).map_or(0, |cut| cut.count)
    }
}

#[derive(Debug, Default)]
pub(super) struct Shortages {
    drives: BTreeMap<DriveId, Shortage>,
    /// When the drives above `critical_percent` are examined next.
    next_check: Time,
    /// The drives that this check leaves alone, and until when.
    resting: BTreeMap<DriveId, Time>,
}

/// A shortage has ended if no session has asked for this long.
const SHORTAGE_GAP: Span = Span::secs(3);
/// How long a write must still be waiting after the drive has freed space. An earlier request may be outdated.
const SETTLE_TIME: Span = Span::secs(1);
/// The same after rewind points were dropped. No drive reports when it has freed their space.
const HISTORY_SETTLE_TIME: Span = Span::secs(3);
/// How long a write waits for a job to stop and erase its volume, for the drive to report that it is filling up, or for
/// balancing to move the next replica away.
const WAIT_MAX: Span = Span::secs(15);
/// Measuring a large drive takes long. After this time, the chunks that were counted so far decide which history goes.
const RANKING_TIME: Span = Span::secs(3);
/// While writes keep failing, the drive is measured again at this interval, because a snapshot may have been deleted.
const REMEASURE_INTERVAL: Span = Span::secs(60);
/// How often the drives are compared with `critical_percent`.
const CHECK_INTERVAL: Span = Span::secs(1);
/// The pause of that check after it has shortened a history, and after it has found none that would help.
const REST_AFTER_CUT: Span = Span::secs(10);
const REST_IF_USELESS: Span = Span::secs(300);
/// Younger points give way only to a write that would otherwise fail.
const SPARED_MS: u64 = HOUR;

/// The way in which a full drive can get space.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Relief {
    // For several drives, the least value decides.
    Impossible,
    Wait,
    DropPoints(DriveId, VolumeId, Vec<(BranchId, Generation)>),
    Evict(LogIndex, VolumeId, DriveId),
}

impl Shortages {
    /// Decides whether a write that has found `drives` full should wait, and makes room for it if that is possible.
    pub fn need_space(
        &mut self,
        cx: &mut Context,
        spaces: &mut SpaceMeasurements,
        branch: BranchId,
        epoch: Epoch,
        drives: &[DriveId],
    ) -> MetaResponse {
        let state = cx.state;
        let row = state.branches().get(&branch).filter(|row| row.epoch == epoch && row.guest().is_some());
        let Some(writer) = row.map(|row| row.volume).filter(|volume| !belongs_to_job(cx, *volume, drives))
        else {
            return MetaResponse::Refused(MetaRefusal::NoSpace);
        };
        let reliefs = drives.iter().map(|drive| self.relief(cx, spaces, *drive, writer));
        match reliefs.min().unwrap_or(Relief::Impossible) {
            Relief::Impossible => return MetaResponse::Refused(MetaRefusal::NoSpace),
            Relief::Wait => return MetaResponse::Ok,
            Relief::DropPoints(drive, volume, points) => {
                propose_cut(cx, drive, points);
                for shortage in self.drives.values_mut() {
                    shortage.last_cut =
                        Some(Cut { volume, count: shortage.cuts_of(volume) + 1, at: cx.core.now });
                }
            }
            Relief::Evict(trashed, volume, drive) => {
                cx.core.propose_internal(ProposalKey::Evict, TrashEvict { volume, trashed, drive }.into());
            }
        }
        // The other replicas of the same data are freed too, so all drives get time for that.
        for shortage in self.drives.values_mut() {
            shortage.unsettled = cx.core.now;
        }
        MetaResponse::Ok
    }

    fn relief(
        &mut self,
        cx: &mut Context,
        spaces: &mut SpaceMeasurements,
        drive: DriveId,
        writer: VolumeId,
    ) -> Relief {
        let state = cx.state;
        let Some(row) = state.drives().get(&drive).filter(|_| !state.drive_down(drive)) else {
            return Relief::Impossible;
        };
        let now = cx.core.now;
        let is_freeing = cx.core.is_erasing(state, drive) || cx.core.is_in_flight(ProposalKey::Evict);
        let has_history = !histories_on(state, drive).is_empty();
        let has_job = !cx.core.volumes_being_filled(state, drive).is_empty();
        let candidates = evictable_trash(state, cx.core.stamp_ms(), drive);
        let may_balance = cx.core.balancing_may_relieve(state, drive);
        let replicas = state.replicas_on(drive);
        let all = &mut self.drives;
        all.retain(|_, shortage| now.since(shortage.last_request) < SHORTAGE_GAP);
        let may_get_space = is_freeing || may_balance || has_job || has_history || !candidates.is_empty();
        if !may_get_space && !all.contains_key(&drive) {
            return Relief::Impossible;
        }
        let shortage = all.entry(drive).or_insert(Shortage {
            began: now,
            last_request: now,
            unsettled: now,
            measured: None,
            last_cut: None,
            replicas,
            relieved: now,
        });
        shortage.last_request = now;
        if replicas < std::mem::replace(&mut shortage.replicas, replicas) {
            shortage.relieved = now;
        }
        let is_balancing = may_balance && now.since(shortage.relieved) < WAIT_MAX;
        let is_warned = row.fill.is_some();
        let awaits_list = shortage.last_cut.is_some_and(|cut| {
            let is_pending = |branch| state.pending_lists().contains_key(&(drive, branch));
            now.since(cut.at) < WAIT_MAX && state.branches_of(cut.volume).any(is_pending)
        });
        if is_freeing
            || is_balancing
            || awaits_list
            || ((has_job || !is_warned) && now.since(shortage.began) < WAIT_MAX)
        {
            shortage.unsettled = now;
        }
        let settle_time = if shortage.last_cut.is_some() { HISTORY_SETTLE_TIME } else { SETTLE_TIME };
        if now.since(shortage.unsettled) < settle_time {
            return Relief::Wait;
        }
        // Nothing is erased before a health warning has named it.
        if !is_warned {
            return Relief::Impossible;
        }
        let measured = shortage.measured.filter(|at| *at > shortage.unsettled).unwrap_or_else(|| {
            spaces.forget_gains(drive);
            now
        });
        let relief = self.choose_relief(cx, spaces, drive, writer, &candidates, now.since(measured));
        let is_outdated = relief == Relief::Impossible && now.since(measured) >= REMEASURE_INTERVAL;
        let shortage = self.drives.get_mut(&drive).expect("inserted above");
        shortage.measured = (!is_outdated).then_some(measured);
        relief
    }

    /// Chooses between the histories and the `evictable` trash of a drive that is not freeing any space.
    fn choose_relief(
        &self,
        cx: &Context,
        spaces: &mut SpaceMeasurements,
        drive: DriveId,
        writer: VolumeId,
        evictable: &BTreeSet<(LogIndex, VolumeId)>,
        measured_for: Span,
    ) -> Relief {
        let state = cx.state;
        let Some(mut need) = need_of(cx, drive, state.settings().full_percent) else {
            return Relief::Wait;
        };
        let mut histories =
            spaces.gains(state, cx.core.now, drive, histories_on(state, drive).into_keys(), None);
        let mut trash = trash_gains(cx, spaces, drive, evictable);
        // Snapshots cannot give way, so a project with too many would otherwise grow at the cost of the others.
        let project = projects::project_of_volume(state, writer);
        if projects::check_old_data(state, project).is_err() {
            for gains in [&mut histories, &mut trash] {
                gains.retain(|gain| projects::project_of_volume(state, gain.volume) == project);
            }
        }
        // Small histories lose many minutes for little space, so they count only if nothing else suffices.
        if !need.is_met_by(&histories, &trash) && histories.iter().chain(&trash).all(|gain| gain.is_final) {
            need = need.with_small_histories();
        }
        let is_enough = need.is_met_by(&histories, &trash);
        let are_histories_final = histories.iter().all(|gain| gain.is_final);
        let is_trash_final = trash.iter().all(|gain| gain.is_final);
        let Turn { need, histories, trash } =
            Turn { need, histories, trash }.of_first_projects(state, Some(writer));

        let shortage = &self.drives[&drive];
        let shortened = shortage.last_cut.map(|cut| cut.volume);
        if is_enough
            && let Some(volume) = need.next_history(&histories, shortened)
            && (are_histories_final || Some(volume) == shortened || measured_for >= RANKING_TIME)
        {
            let points = oldest_points(state, volume, shortage.cuts_of(volume), u64::MAX);
            return Relief::DropPoints(drive, volume, points);
        }
        if !are_histories_final {
            return Relief::Wait;
        }
        match need.next_trashed(&trash) {
            Some(volume) if is_enough => Relief::Evict(state.trash()[&volume].trashed_index, volume, drive),
            _ if is_trash_final => Relief::Impossible,
            _ => Relief::Wait,
        }
    }

    /// Shortens old histories on the drives that this can bring back below `critical_percent`.
    pub fn relieve_critical_drives(&mut self, cx: &mut Context, spaces: &mut SpaceMeasurements) {
        let state = cx.state;
        let now = cx.core.now;
        if now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        self.resting.retain(|_, until| now < *until);
        for (&drive, row) in state.drives() {
            let is_critical =
                row.fill.is_some_and(|fill| fill.level() >= Fill::Critical) && !state.drive_down(drive);
            if is_critical && !self.resting.contains_key(&drive) {
                self.relieve_critical(cx, spaces, drive);
            }
        }
    }

    fn relieve_critical(&mut self, cx: &mut Context, spaces: &mut SpaceMeasurements, drive: DriveId) {
        let state = cx.state;
        let now = cx.core.now;
        let Some(need) = need_of(cx, drive, state.settings().critical_percent) else { return };
        let has_waiting_write =
            self.drives.get(&drive).is_some_and(|shortage| now.since(shortage.last_request) < SHORTAGE_GAP);
        if need.excess == 0
            || has_waiting_write
            || cx.core.is_erasing(state, drive)
            || cx.core.is_in_flight(ProposalKey::Evict)
        {
            return;
        }
        let excessive = trash_gains(cx, spaces, drive, &excessive_trash(cx, drive));
        if !excessive.iter().all(|gain| gain.is_final) {
            return;
        }
        if need.is_helped_by(&[], &excessive)
            && let Some(volume) = need.next_trashed(&excessive)
        {
            let trashed = state.trash()[&volume].trashed_index;
            cx.core.propose_internal(ProposalKey::Evict, TrashEvict { volume, trashed, drive }.into());
            self.rest_drives_of(cx, spaces, volume);
            return;
        }
        let spared_from_ms = cx.core.uptime_ms().saturating_sub(SPARED_MS);
        let mut old = histories_on(state, drive);
        old.retain(|_, oldest_ms| *oldest_ms < spared_from_ms);
        let histories = spaces.gains(state, now, drive, old.into_keys(), Some(spared_from_ms));
        if !histories.iter().all(|gain| gain.is_final) {
            return;
        }
        let is_enough = need.is_met_by(&histories, &[]);
        let turn = Turn { need, histories, trash: Vec::new() }.of_first_projects(state, None);
        match turn.need.next_history(&turn.histories, None) {
            Some(volume) if is_enough => {
                let points = oldest_points(state, volume, 0, spared_from_ms);
                propose_cut(cx, drive, points);
                self.rest_drives_of(cx, spaces, volume);
            }
            _ => {
                spaces.forget_gains(drive);
                self.resting.insert(drive, now + REST_IF_USELESS);
            }
        }
    }

    /// Gives all drives of a volume time to free the space that it has given up.
    fn rest_drives_of(&mut self, cx: &Context, spaces: &mut SpaceMeasurements, volume: VolumeId) {
        let state = cx.state;
        for (drive, _) in state.branches_of(volume).flat_map(|branch| state.drives_of(branch)) {
            spaces.forget_gains(drive);
            self.resting.insert(drive, cx.core.now + REST_AFTER_CUT);
        }
    }
}

/// Returns the evictable trash of the projects that keep more than their quota. It does not wait for a write, because a
/// drive that stays full stops the restores and the rewind points of all projects.
fn excessive_trash(cx: &Context, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
    let state = cx.state;
    let excessive = BTreeSet::from_iter(
        projects::with_quota(state).filter(|name| projects::keeps_too_much(state, name, 0)),
    );
    let mut trash = evictable_trash(state, cx.core.stamp_ms(), drive);
    trash.retain(|(_, volume)| {
        projects::project_of_volume(state, *volume).is_some_and(|name| excessive.contains(name))
    });
    trash
}

fn propose_cut(cx: &mut Context, drive: DriveId, points: Vec<(BranchId, Generation)>) {
    let points = points.into_iter().map(ViewId::from).collect();
    let drop = HistoryDrop { points, for_drive: Some(drive), for_memory: None };
    cx.core.propose_internal(ProposalKey::Evict, drop.into());
}

fn belongs_to_job(cx: &Context, volume: VolumeId, drives: &[DriveId]) -> bool {
    let state = cx.state;
    state.hold(volume).is_some()
        || projects::catalog_entry(state, volume).is_some_and(|entry| entry.created_by_job.is_some())
        || drives.iter().any(|drive| cx.core.volumes_being_filled(state, *drive).contains(&volume))
}

fn need_of(cx: &Context, drive: DriveId, percent: u64) -> Option<Need> {
    let state = cx.state;
    let (capacity, used) = cx.core.liveness.space(state.drives()[&drive].node, drive)?;
    Some(Need::new(capacity, used, percent))
}

fn trash_gains(
    cx: &Context,
    spaces: &mut SpaceMeasurements,
    drive: DriveId,
    evictable: &BTreeSet<(LogIndex, VolumeId)>,
) -> Vec<Gain> {
    let state = cx.state;
    let mut gains =
        spaces.gains(state, cx.core.now, drive, evictable.iter().map(|(_, volume)| *volume), None);
    // The largest replicas from the heartbeat often spare a write the wait for the measurement.
    if let Some(status) = cx.core.liveness.drive(state.drives()[&drive].node, drive) {
        for gain in &mut gains {
            let own = status
                .largest
                .iter()
                .filter(|size| state.branches_of(gain.volume).any(|branch| branch == size.branch));
            gain.stored = gain.stored.max(own.map(|size| size.bytes).sum());
        }
    }
    gains
}

/// Warns of the volumes in the trash that have replicas on a drive above `warn_percent`.
pub(super) fn trash_check(view: &View) -> Option<HealthCheck> {
    let state = view.state;
    let filling = state.drives().iter().filter(|(_, row)| row.fill.is_some());
    let volumes: BTreeSet<_> =
        filling.flat_map(|(drive, _)| evictable_trash(state, view.core.stamp_ms(), *drive)).collect();
    let names: Vec<String> = volumes.iter().map(|(_, id)| state.trash()[id].volume.name.clone()).collect();
    (!names.is_empty()).then(|| HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::TRASH_AT_RISK.into(),
        text: format!(
            "{} in the trash will be erased early if guests need the space: {}",
            count(names.len(), "volume"),
            abbreviate(&names)
        ),
        action: "restore what you still need, and free space or add drives".into(),
        ..Default::default()
    })
}
