//! Moves the site through a month of scheduled snapshots and a day of rewind, and samples that history later.

use super::guest::Capture;
use super::{DATABASES, Site};
use anyhow::{Context, Result, ensure};
use client::control::{Control, Rpc};
use client::v1::{ListSnapshotsRequest, MinuteRange, ShowVolumeRequest};
use e2e::clock::{Clock, MINUTE_MS};
use e2e::site::TIMEOUT_SECS;
use e2e::{Cluster, Json, eventually, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The number of places in the history that are sampled.
pub const SAMPLES: u64 = 4;

const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The uptime follows the date in steps of this size, because each costs a wait for heartbeats. With longer steps, the
/// cluster would see jumps of the date, and pause retention.
const CATCH_UP_MS: u64 = 5 * MINUTE_MS;
/// A plan delays the snapshots of each guest by less than this.
const SPREAD_MS: u64 = 15 * MINUTE_MS;
/// A minute that has not been recorded this long after its start stays a gap.
const RECORDED_WITHIN_MS: u64 = 20_000;
/// One of the idle guests writes at this interval, so each does about every three hours.
const IDLE_WRITE_MINUTES: u64 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How much history the site keeps.
#[derive(Clone, Copy)]
pub struct Age {
    kept_hours: u64,
    kept_minutes: u64,
}

impl Age {
    /// Returns this part of a month of snapshots and of a day of rewind.
    pub fn percent(percent: u64) -> Age {
        Age { kept_hours: 720 * percent / 100, kept_minutes: 1440 * percent / 100 }
    }

    /// Returns the number of hours that pass, which is enough for the first snapshots to expire.
    pub fn hours(self) -> u64 {
        self.kept_hours + 4
    }

    /// Returns the number of minutes that pass afterwards. Points expire in batches of up to ten minutes.
    pub fn minutes(self) -> u64 {
        self.kept_minutes + self.kept_minutes / 24 + 15
    }
}

/// Moves the clock, and remembers when the cluster captured each hour and minute.
pub struct Calendar<'a> {
    pub age: Age,
    clock: &'a Clock,
    /// Starting `blockctl` for each disk and minute would take most of the test's time.
    control: Control,
    runtime: Runtime,
    /// The captures of scheduled snapshots, by date.
    hours: BTreeMap<u64, Capture>,
    /// The minutes that all disks have, by date.
    minutes: BTreeMap<u64, Capture>,
    /// The index of the idle guest that wrote just before a minute, by that minute's date.
    idle_writers: BTreeMap<u64, usize>,
}

impl<'a> Calendar<'a> {
    pub fn new(cluster: &Cluster, clock: &'a Clock, age: Age) -> Result<Self> {
        let sockets = (1..=3).map(|number| format!("{}/m{number}/admin.sock", cluster.dir().display()));
        Ok(Calendar {
            age,
            clock,
            control: Control::new(sockets.collect(), Duration::from_secs(60))?,
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            hours: BTreeMap::new(),
            minutes: BTreeMap::new(),
            idle_writers: BTreeMap::new(),
        })
    }

    /// Returns the number of snapshots that [`Self::pass_hours`] causes.
    pub fn scheduled_snapshots(&self, site: &Site) -> u64 {
        let hours = self.age.hours();
        let disks = |plan| disks_under(site, plan).len() as u64;
        disks("hourly") * hours + disks("daily") * hours.div_ceil(24)
    }

    /// Lets plans snapshot the busy guests every hour and the others every day. Rewind is still off, because none of
    /// these days' minutes would remain.
    pub fn pass_hours(&mut self, site: &mut Site) -> Result<()> {
        for (name, kept) in [("hourly", self.age.kept_hours), ("daily", self.age.kept_hours / 24)] {
            let disks = disks_under(site, name);
            let targets =
                BTreeSet::from_iter(disks.iter().map(|disk| format!("--for=guest:{}", guest_of(disk))));
            let targets = Vec::from_iter(targets).join(" ");
            site.cluster.ctl(&format!(
                "plan set {name} {targets} --snapshots {name} --keep-snapshots {name}={kept}"
            ))?;
            for disk in &disks {
                wait_until("the plan to apply", TIMEOUT_SECS, || {
                    Ok(site.cluster.show(disk)?["plan"] == name)
                })?;
            }
        }
        for hour in 0..self.age.hours() {
            site.commit(None)?;
            write_to_idle_disk(site, hour)?;
            let (capture, hour_ms) = site.record.capture(|| {
                // From a midnight on, both plans have a last run to wait for.
                let hour_ms = self.clock.skip_to_next(if hour == 0 { DAY_MS } else { HOUR_MS })?;
                self.clock.skip_to_next(SPREAD_MS)?;
                self.clock.catch_up();
                self.wait_for_snapshots(site, hour_ms).map(|()| hour_ms)
            })?;
            self.hours.insert(hour_ms, capture);
            if hour_ms.is_multiple_of(DAY_MS) {
                site.observer.examine_events("age by hours", None)?;
            }
        }
        Ok(())
    }

    /// Turns rewind on, and passes more minutes than it keeps.
    pub fn pass_minutes(&mut self, site: &mut Site) -> Result<()> {
        for name in ["hourly", "daily"] {
            site.cluster.ctl(&format!("plan set {name} --rewind {}m", self.age.kept_minutes))?;
        }
        for layout in site.layouts() {
            eventually(TIMEOUT_SECS, || self.ranges(&layout.disk.name))?;
        }
        for minute in 0..self.age.minutes() {
            site.commit(None)?;
            let is_due = minute.is_multiple_of(IDLE_WRITE_MINUTES);
            let writer = is_due.then(|| write_to_idle_disk(site, minute / IDLE_WRITE_MINUTES)).transpose()?;
            let (capture, recorded) = site.record.capture(|| {
                let minute_ms = self.clock.skip_to_next(MINUTE_MS)?;
                if minute_ms.is_multiple_of(CATCH_UP_MS) {
                    self.clock.catch_up();
                }
                self.wait_for_snapshots(site, minute_ms - SPREAD_MS)?;
                self.wait_for_points(site, minute_ms, None)
            })?;
            if let Some(minute_ms) = recorded {
                self.minutes.insert(minute_ms, capture);
                self.idle_writers.extend(writer.map(|writer| (minute_ms, writer)));
            }
        }
        self.check_age(site)
    }

    /// Passes a minute while the node `down` is away. Returns its date, unless another node's disk lacks it.
    pub fn pass_minute_without(&self, site: &Site, down: &str) -> Result<Option<u64>> {
        self.wait_for_points(site, self.clock.skip_to_next(MINUTE_MS)?, Some(down))
    }

    /// Fails unless the histories have their full length and have begun to expire.
    fn check_age(&self, site: &Site) -> Result<()> {
        let gaps = self.age.minutes() - self.minutes.len() as u64;
        // A group gives up its minute if a flush takes a second, which a loaded machine can cause.
        ensure!(gaps <= self.age.minutes() / 20, "{gaps} minutes were not recorded for all disks");
        let first_minute_ms = *self.minutes.keys().next().context("no minute was recorded")?;
        let first_hour_ms = *self.hours.keys().next().context("no hour has passed")?;
        let window_start_ms = self.window_start_ms()?;
        for (index, layout) in site.layouts().enumerate() {
            let name = &layout.disk.name;
            let oldest_ms =
                self.ranges(name)?.first().with_context(|| format!("{name} has no history"))?.first_ms;
            ensure!(oldest_ms <= window_start_ms, "the history of {name} is too short");
            // The oldest point of an idle disk lasts until its last minute expires.
            if index <= DATABASES {
                ensure!(oldest_ms > first_minute_ms, "no minute of {name} has expired");
                let snapshots = snapshots_by_hour(site.cluster, name)?;
                ensure!(
                    snapshots.len() as u64 >= self.age.kept_hours,
                    "{name} has {} snapshots",
                    snapshots.len()
                );
                ensure!(!snapshots.contains_key(&first_hour_ms), "no snapshot of {name} has expired");
            }
        }
        let mib = site.cluster.used_bytes()? >> 20;
        println!("    {} minutes with {gaps} gaps; the drives hold {mib} MiB", self.age.minutes());
        Ok(())
    }

    /// Returns a date from which on no minute is about to expire.
    fn window_start_ms(&self) -> Result<u64> {
        Ok(self.clock.date_ms()? - self.age.kept_minutes * MINUTE_MS + 2 * CATCH_UP_MS)
    }

    /// Returns the date and the capture of a minute near the start of the history.
    pub fn old_minute(&self) -> Result<(u64, Capture)> {
        let (minute_ms, capture) =
            self.minutes.range(self.window_start_ms()?..).next().context("all minutes have expired")?;
        Ok((*minute_ms, *capture))
    }

    /// Reads minutes and snapshots from all parts of the history, through changing nodes.
    pub fn sample(&self, site: &Site) -> Result<()> {
        let nodes = site.cluster.nodes();
        let writes = spread(self.idle_writers.range(self.window_start_ms()?..).collect())?;
        for (((&minute_ms, &writer), busy), node) in
            writes.into_iter().zip(site.layouts()).zip(nodes.iter().rev())
        {
            site.sample_minute(busy, minute_ms, self.minutes[&minute_ms], node)?;
            // The last idle minute before a write must lack it, and the idle minute after it must have it.
            for (&near_ms, &capture) in self.minutes.range(minute_ms - MINUTE_MS..=minute_ms + MINUTE_MS) {
                site.sample_minute(&site.guests[writer].layout, near_ms, capture, node)?;
            }
        }
        for layout in site.layouts().take(1 + DATABASES) {
            let snapshots = snapshots_by_hour(site.cluster, &layout.disk.name)?;
            // The oldest one may expire at any moment.
            let known = snapshots
                .iter()
                .skip(1)
                .filter_map(|(hour_ms, name)| Some((*self.hours.get(hour_ms)?, name)));
            for ((capture, name), node) in spread(known.collect())?.into_iter().zip(&nodes) {
                site.record.sample(capture, layout, &site.cluster.uri(node, name))?;
            }
        }
        Ok(())
    }

    /// Waits until every snapshot of the slot at `date_ms` is sealed.
    fn wait_for_snapshots(&self, site: &Site, date_ms: u64) -> Result<()> {
        let started = Instant::now();
        for (name, period_ms) in [("hourly", HOUR_MS), ("daily", DAY_MS)] {
            if !date_ms.is_multiple_of(period_ms) {
                continue;
            }
            for disk in disks_under(site, name) {
                while !self.has_snapshot(&disk, name, date_ms)? {
                    ensure!(started.elapsed().as_secs() < TIMEOUT_SECS, "the plan {name} is stuck at {disk}");
                    std::thread::sleep(POLL_INTERVAL);
                }
            }
        }
        Ok(())
    }

    fn has_snapshot(&self, volume: &str, plan: &str, since_ms: u64) -> Result<bool> {
        let request = ListSnapshotsRequest { volume: volume.into(), ..Default::default() };
        let listed = self.runtime.block_on(self.control.call(request, Rpc::list_snapshots))?;
        Ok(listed.snapshots.iter().any(|one| one.policy == plan && one.sealed && one.created_ms >= since_ms))
    }

    /// Waits until all disks outside the node `down` have the minute, and returns it. Returns `None` for a gap.
    fn wait_for_points(&self, site: &Site, minute_ms: u64, down: Option<&str>) -> Result<Option<u64>> {
        for layout in site.layouts().filter(|layout| Some(layout.disk.node.as_str()) != down) {
            while !self
                .ranges(&layout.disk.name)?
                .iter()
                .any(|range| (range.first_ms..=range.last_ms).contains(&minute_ms))
            {
                if self.clock.date_ms()? > minute_ms + RECORDED_WITHIN_MS {
                    println!(
                        "    {} has a gap at {}",
                        layout.disk.name,
                        proto::text::format_minute(minute_ms)
                    );
                    return Ok(None);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(Some(minute_ms))
    }

    fn ranges(&self, volume: &str) -> Result<Vec<MinuteRange>> {
        let request = ShowVolumeRequest { name: volume.into(), ..Default::default() };
        let shown = self.runtime.block_on(self.control.call(request, Rpc::show_volume))?;
        Ok(shown
            .volume
            .and_then(|volume| volume.rewind)
            .with_context(|| format!("{volume} has no rewind"))?
            .ranges)
    }
}

pub fn guest_of(disk: &str) -> &str {
    disk.split_once("-disk-").map_or(disk, |(guest, _)| guest)
}

/// Returns the disks of the plan `hourly` or `daily`. The first has the guests with a busy disk.
fn disks_under(site: &Site, plan: &str) -> Vec<String> {
    let busy = Vec::from_iter(site.layouts().take(1 + DATABASES).map(|layout| guest_of(&layout.disk.name)));
    let disks = site.layouts().map(|layout| layout.disk.name.clone());
    disks.filter(|disk| busy.contains(&guest_of(disk)) == (plan == "hourly")).collect()
}

/// Lets the idle guests write in turn, and returns the index of the one that did.
fn write_to_idle_disk(site: &mut Site, turn: u64) -> Result<usize> {
    let index = DATABASES + usize::try_from(turn)? % (site.guests.len() - DATABASES);
    site.guests[index].commit(1).map(|()| index)
}

/// Returns the full names of a volume's scheduled snapshots, by the date of their slots.
fn snapshots_by_hour(cluster: &Cluster, volume: &str) -> Result<BTreeMap<u64, String>> {
    let listed = cluster.json(&format!("snapshot list {volume}"))?;
    let scheduled = listed.list("snapshots")?.iter().filter(|snapshot| !snapshot["policy"].is_null());
    scheduled
        .map(|snapshot| {
            Ok((snapshot.uint("created_ms")? / HOUR_MS * HOUR_MS, snapshot.string("name")?.into()))
        })
        .collect()
}

/// Picks [`SAMPLES`] items at even distances, including the first and the last.
fn spread<T: Copy>(items: Vec<T>) -> Result<Vec<T>> {
    let count = usize::try_from(SAMPLES)?;
    ensure!(items.len() >= count, "too little history is left to sample; raise BLOCKD_SITE_PERCENT");
    Ok((0..count).map(|index| items[index * (items.len() - 1) / (count - 1)]).collect())
}
