//! The reference site at its real size and age. `docs/internals/test-suites.md#the-aged-site` describes the test.
//!
//! [`ageing`] gives the site its history, and [`operations`] has everything that then happens to it. One guest runs
//! throughout, in the [`observer`]. The others write when a step tells them to, so that the amount of data does not
//! depend on the machine's speed.

mod ageing;
pub mod guest;
mod observer;
mod operations;

use ageing::{Age, Calendar};
use anyhow::{Context, Result, ensure};
use e2e::clock::Clock;
use e2e::site::{self, Disk};
use e2e::{Cluster, Host, Json};
use guest::{Capture, Guest, Layout, Record};
use history_checker::VolumeNumber;
use observer::{Budget, Observer};
use proto::text::format_minute;

/// The first disks are busy like databases, and the rest are nearly idle.
const DATABASES: usize = 3;
/// The pages that a database changes between two captures.
const PAGES_PER_COMMIT: u32 = 16;
const BUSY_REGION_PAGES: u64 = 512;
const IDLE_REGION_PAGES: u64 = 8;

// The site has 47,000 chunks, and each drive 20,000 replicas. Work for each of them exceeds these budgets.
const CREATION: Budget = Budget { raft_entries: 600, metad_mib: 50 };
/// Six scheduled snapshots, with their expiry.
const SIX_SNAPSHOTS: Budget = Budget { raft_entries: 40, metad_mib: 3 };
const MINUTE: Budget = Budget { raft_entries: 40, metad_mib: 3 };
const OPERATION: Budget = Budget { raft_entries: 500, metad_mib: 25 };
const RETURN: Budget = Budget { raft_entries: 600, metad_mib: 50 };
const EVACUATION: Budget = Budget { raft_entries: 3000, metad_mib: 250 };

struct Site<'a, 'o> {
    cluster: &'a Cluster,
    record: &'a Record,
    observer: &'o Observer<'a>,
    /// The guests of the 48 disks.
    guests: Vec<Guest<'a>>,
    /// The disk of the verifying guest.
    verified: Layout,
}

impl Site<'_, '_> {
    /// Returns all disks, beginning with those that are busy.
    fn layouts(&self) -> impl Iterator<Item = &Layout> {
        std::iter::once(&self.verified).chain(self.guests.iter().map(|guest| &guest.layout))
    }

    /// Lets the databases write, except for any on the node `down`.
    fn commit(&mut self, down: Option<&str>) -> Result<()> {
        let databases = self.guests[..DATABASES].iter_mut();
        databases
            .filter(|guest| Some(guest.layout.disk.node.as_str()) != down)
            .try_for_each(|guest| guest.commit(PAGES_PER_COMMIT))
    }

    /// Reads a past minute of a disk through `node`, for the history checker.
    fn sample_minute(&self, layout: &Layout, minute_ms: u64, capture: Capture, node: &str) -> Result<()> {
        self.cluster.ctl(&format!("restore {} {} --as past", layout.disk.name, format_minute(minute_ms)))?;
        self.record.sample(capture, layout, &self.cluster.uri(node, "past"))?;
        self.erase("past")
    }

    fn erase(&self, volume: &str) -> Result<()> {
        self.cluster.wait(volume, "detached")?;
        self.cluster.ctl(&format!("volume delete {volume} --now --with-snapshots --yes"))?;
        self.cluster.wait(volume, "deleted")
    }
}

/// Returns the part of the site's size and age that the test builds.
fn chosen_percent() -> Result<u64> {
    let percent = std::env::var("BLOCKD_SITE_PERCENT").map_or(Some(100_u64), |text| text.parse().ok());
    // A shorter history would expire before the test samples it.
    percent
        .filter(|percent| (5..=100).contains(percent))
        .context("BLOCKD_SITE_PERCENT must be a number from 5 to 100")
}

/// Returns fewer and smaller disks. The first twelve always stay, because they form the guests with two disks.
fn scaled_disks(percent: u64) -> Vec<Disk> {
    let kept = site::disks().into_iter().zip(0..12 + 36 * percent / 100);
    kept.map(|(disk, _)| Disk { gib: disk.gib * percent / 100, ..disk }).collect()
}

#[test]
#[ignore = "ages a cluster of seven hosts by a month"]
fn the_aged_site_serves_its_guests_through_every_operation_and_failure() -> Result<()> {
    let percent = chosen_percent()?;
    let mut host = Host::optimized()?;
    let clock = Clock::install(&mut host)?;
    let cluster = site::start(&host)?;
    cluster.ctl("config set settle_time=10s")?;
    let mut calendar = Calendar::new(&cluster, &clock, Age::percent(percent))?;
    let record = Record::default();

    // This disk is a 49th, because its guest must already run while the others are created.
    let disk = Disk { name: "verified".into(), gib: 1024 * percent / 100, node: "n1".into() };
    cluster.create_disks(std::slice::from_ref(&disk))?;
    let verified = Layout { disk, number: VolumeNumber(0), region_pages: BUSY_REGION_PAGES };
    let mut guest = Guest::new(verified.clone(), &cluster, &record);
    guest.commit(1)?;
    let observer = Observer::new(&cluster, guest)?;
    std::thread::scope(|scope| {
        let observer = &observer;
        let (running, stop) = std::sync::mpsc::channel();
        let guest = scope.spawn(move || observer.run_guest(&stop));
        let mut site = Site { cluster: &cluster, record: &record, observer, guests: Vec::new(), verified };
        let result = run_steps(&mut site, &mut calendar, &scaled_disks(percent));
        drop(running);
        // A failed step can leave the guest's node stopped, so each error may be the cause of the other.
        let served =
            guest.join().expect("the guest does not panic").inspect_err(|error| println!("{error:#}"));
        result.and(served)
    })?;
    let findings = observer.finish()?;
    let counts = record.check()?;
    println!(
        "{} blocks of reads and {} blocks of past states were right.",
        counts.linearizable, counts.snapshot_values
    );
    ensure!(findings.is_empty(), "{findings:#?}");
    cluster.destroy()
}

fn run_steps(site: &mut Site, calendar: &mut Calendar, disks: &[Disk]) -> Result<()> {
    let observer = site.observer;
    let age = calendar.age;
    observer.step("create all disks at once", None, CREATION, || site.cluster.create_disks(disks))?;
    observer.step("attach", None, OPERATION, || operations::attach(site, disks))?;
    let budget = SIX_SNAPSHOTS.times(calendar.scheduled_snapshots(site).div_ceil(6));
    observer.step("age by hours", None, budget, || calendar.pass_hours(site))?;
    observer.step("age by minutes", None, MINUTE.times(age.minutes()), || calendar.pass_minutes(site))?;

    observer.step("read", None, OPERATION, || site.guests.iter_mut().try_for_each(Guest::read_all))?;
    observer.step("create", None, OPERATION, || {
        site.cluster.create_volume("new", &format!("{}GiB", disks[0].gib))
    })?;
    observer.step("clone", None, OPERATION, || operations::clone(site))?;
    observer.step("grow", None, OPERATION, || operations::grow(site))?;
    observer.step("back up and restore", None, OPERATION, || operations::back_up(site))?;
    observer.step("scrub", None, OPERATION, || operations::scrub(site))?;

    for node in site.cluster.nodes() {
        let restart = || operations::interrupt(site, calendar, &node, "TERM");
        observer.step(&format!("restart {node}"), Some(&node), RETURN, restart)?;
    }
    observer.step("crash n2", Some("n2"), RETURN, || operations::interrupt(site, calendar, "n2", "KILL"))?;
    observer.step("crash the cluster leader", None, OPERATION, || operations::crash_leader(site))?;
    observer.step("rebuild n7", Some("n7"), EVACUATION, || operations::rebuild(site, "n7"))?;
    observer.step("drain n6", None, EVACUATION, || operations::drain(site, "n6"))?;

    observer.step("show a timeline", None, OPERATION, || operations::show_timeline(site))?;
    observer.step("sample the history", None, OPERATION.times(ageing::SAMPLES), || calendar.sample(site))?;
    observer.step("compare the copies", None, OPERATION, || operations::compare(site))?;
    ensure!(site.cluster.json("df")?.uint("raw_saved_bytes")? > 0, "nothing was compressed");
    observer.step("rewind", None, OPERATION, || operations::rewind(site, calendar))?;
    observer.step("delete", None, OPERATION, || operations::delete(site))
}
