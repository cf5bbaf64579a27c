//! Checks the settings of a plan, and suggests some.

use crate::core::calls::call::Result;
use crate::core::commands::validate::{check_name, check_volume_name};
use crate::features::protection::backups::context::BackupContext;
use crate::state::MetaState;
use crate::stored::TakeSnapshots;
use errors::{ErrorCode, Failure};
use protection_rules::backups::is_valid_name;
use schedule::calendar::{HOUR, MINUTE};
use schedule::{Retention, Schedule, Zone, max_retained};
use schema::refusal::AdminRefusal;
use schema::rows::{RepositoryConfig, ScheduleRow};
use schema::v1::{self, PlanSpec};
use std::collections::BTreeSet;

/// `PLAN.REPOSITORY` must be a valid name too.
const NAME_MAX: usize = 63;
/// The most plans, and the most targets of each. One response lists all of them.
const ENTRIES_MAX: usize = 1000;
const REPOSITORIES_MAX: usize = 8;
/// The longest schedule or target, in bytes.
const TEXT_MAX: usize = 500;
/// A resync compares each minute of a chunk separately, so a longer history would delay redundancy too much.
const REWIND_MAX_MS: u64 = 48 * HOUR;
const SNAPSHOTS_MAX: u64 = 1000;
/// Snapshots that are at least an hour apart are spread over this time, so that the guests do not all freeze at once.
const JITTER_MS: u64 = 3 * MINUTE;

pub(super) fn keeps_anything(spec: &PlanSpec) -> bool {
    spec.rewind_ms > 0 || spec.snapshots.is_some() || !spec.backups.is_empty()
}

/// The snapshots of a plan, or its backups in one repository.
#[derive(PartialEq)]
pub(super) struct Series {
    /// `None` if a stored schedule can no longer be parsed.
    times: Option<Schedule>,
    pub keep: Retention,
}

impl Series {
    pub fn new(schedule: &str, keep: Option<v1::Retention>) -> Series {
        Series { times: Schedule::parse(schedule).ok(), keep: keep.unwrap_or_default().into() }
    }

    pub fn of_snapshots(spec: &PlanSpec) -> Option<Series> {
        spec.snapshots.as_ref().map(|snapshots| Series::new(&snapshots.schedule, snapshots.keep))
    }

    pub fn zone(&self) -> Zone {
        self.times.as_ref().map_or(Zone::UTC, Schedule::zone)
    }

    /// Returns the times of the runs after `unix_ms`, without an end.
    pub fn slots_after(&self, unix_ms: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(Some(unix_ms), move |slot_ms| self.times.as_ref()?.next_after(*slot_ms)).skip(1)
    }

    /// Returns the counts of the retention rules, from `last` to `yearly`.
    pub fn counts(&self) -> [u64; 6] {
        let Retention { last, hourly, daily, weekly, monthly, yearly } = self.keep;
        [last, hourly, daily, weekly, monthly, yearly].map(u64::from)
    }
}

fn invalid(spec: &PlanSpec, cause: impl AsRef<str>) -> AdminRefusal {
    Failure::new(ErrorCode::INVALID_PLAN, format!("Cannot set plan {:.100}", spec.name))
        .cause(cause)
        .fix("correct the plan, and repeat the request")
        .into()
}

fn is_target(target: &str) -> bool {
    match target.split_once(':') {
        _ if target.len() > TEXT_MAX || target.contains(char::is_control) => false,
        Some(("project" | "class", name)) => check_name(name).is_ok(),
        Some(("guest", name)) => {
            check_volume_name(name.split_once(':').map_or(name, |(name, _)| name)).is_ok()
        }
        _ => target == "cluster",
    }
}

fn check_schedule(spec: &PlanSpec, text: &str) -> Result<()> {
    if text.len() > TEXT_MAX {
        return Err(invalid(spec, format!("a schedule has at most {TEXT_MAX} bytes")));
    }
    Schedule::parse(text).map(drop).map_err(|error| invalid(spec, error.to_string()))
}

/// Fails unless the plan can be stored.
pub(super) fn check(cx: &BackupContext, spec: &PlanSpec) -> Result<()> {
    if check_name(&spec.name).is_err() || spec.name.len() > NAME_MAX || spec.name.contains('.') {
        return Err(invalid(spec, format!("a name has 1 to {NAME_MAX} letters, digits, '-' or '_'")));
    }
    let others = super::all(cx.state).keys().filter(|name| **name != spec.name).count();
    if others >= ENTRIES_MAX || spec.applies_to.len() > ENTRIES_MAX {
        return Err(invalid(spec, format!("the limit is {ENTRIES_MAX} plans, each with that many targets")));
    }
    if let Some(target) = spec.applies_to.iter().find(|target| !is_target(target)) {
        return Err(invalid(
            spec,
            format!("{target:.200} is not cluster, project:NAME, class:NAME or guest:NAME"),
        ));
    }
    if spec.needs_no_backups && !spec.backups.is_empty() {
        return Err(invalid(spec, "it makes backups, although it says that its guests need none"));
    }
    if spec.rewind_ms != 0 && !(MINUTE..=REWIND_MAX_MS).contains(&spec.rewind_ms) {
        return Err(invalid(
            spec,
            format!("it can rewind by 1m to 48h, but not by {}", proto::text::format_ms(spec.rewind_ms)),
        ));
    }
    if let Some(snapshots) = &spec.snapshots {
        check_schedule(spec, &snapshots.schedule)?;
        let kept: u64 = Series::new(&snapshots.schedule, snapshots.keep).counts().into_iter().sum();
        if kept == 0 {
            return Err(invalid(spec, "its snapshots need a retention rule, such as daily=7"));
        }
        if kept > SNAPSHOTS_MAX {
            return Err(invalid(
                spec,
                format!("it would keep {kept} snapshots of a guest; the limit is {SNAPSHOTS_MAX}"),
            ));
        }
    }
    let repositories = BTreeSet::from_iter(spec.backups.iter().map(|entry| &entry.repository));
    if repositories.len() < spec.backups.len() || repositories.len() > REPOSITORIES_MAX {
        return Err(invalid(spec, format!("it can name {REPOSITORIES_MAX} repositories, each only once")));
    }
    spec.backups.iter().try_for_each(|entry| check_backups(cx, spec, entry))
}

fn check_backups(cx: &BackupContext, spec: &PlanSpec, entry: &v1::PlanBackups) -> Result<()> {
    let repository = cx.repository(Some(&entry.repository))?;
    if cx.tables.find::<RepositoryConfig>(&repository).is_some_and(|config| config.as_of_ms.is_some()) {
        return Err(invalid(spec, format!("repository {repository} is read-only")));
    }
    check_schedule(spec, &entry.schedule)?;
    if Series::new(&entry.schedule, entry.keep).keep.keeps_all() {
        return Err(invalid(
            spec,
            format!("its backups in {repository} need a retention rule, such as daily=30"),
        ));
    }
    if let Some(text) = &entry.test_schedule {
        check_schedule(spec, text)?;
    } else if entry.test_hook.is_some() {
        return Err(invalid(spec, "it has a hook for test restores, but no schedule for them"));
    }
    let mut hooks = [&entry.freeze_hook, &entry.thaw_hook, &entry.test_hook].into_iter().flatten();
    match hooks.find(|name| !is_valid_name(name)) {
        Some(name) => Err(invalid(spec, format!("{name:.100} is not the name of a hook"))),
        None => Ok(()),
    }
}

/// Returns the schedule for the snapshots of a valid plan, if it takes any.
pub(super) fn snapshot_schedule(spec: &PlanSpec, now_ms: u64) -> Option<ScheduleRow> {
    let series = Series::of_snapshots(spec)?;
    let slots = Vec::from_iter(series.slots_after(now_ms).take(25));
    let is_sparse = slots.windows(2).all(|pair| pair[0] + HOUR <= pair[1]);
    let times = vec![series.times?];
    // The peak includes the new snapshot, whose command also deletes an old one.
    let max_snapshots = max_retained(&times, &series.keep, now_ms).map_or(0, |peak| peak.saturating_sub(1));
    Some(ScheduleRow {
        jitter_ms: if is_sparse { JITTER_MS } else { 0 },
        keep: series.keep,
        ..ScheduleRow::new(&spec.name, times, &TakeSnapshots { max_snapshots }, now_ms)
    })
}

/// Returns the plan that the guided start offers.
pub(super) fn suggested(state: &MetaState) -> PlanSpec {
    let mut repositories = state.backups().named::<RepositoryConfig>();
    let writable = repositories.find(|(_, config)| config.connected && !config.is_read_only());
    let backups = writable.map(|(name, _)| v1::PlanBackups {
        repository: name.into(),
        schedule: "daily".into(),
        keep: Some(v1::Retention { daily: 14, weekly: 8, monthly: 6, ..Default::default() }),
        test_schedule: Some("monthly".into()),
        ..Default::default()
    });
    let keep = Some(v1::Retention { hourly: 24, daily: 7, ..Default::default() });
    PlanSpec {
        name: "default".into(),
        applies_to: vec!["cluster".into()],
        rewind_ms: 6 * HOUR,
        snapshots: Some(v1::PlanSnapshots { schedule: "hourly".into(), keep }),
        backups: Vec::from_iter(backups),
        needs_no_backups: false,
    }
}
