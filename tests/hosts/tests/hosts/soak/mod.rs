//! Everything together on seven hosts, under a fault every minute (`docs/internals/test-suites.md#the-long-run`).

mod alerts;
mod cluster;
mod copies;
mod database;
mod evidence;
mod faults;
mod share;
mod trends;
mod writers;

use alerts::{Alerts, Episode};
use anyhow::{Context, Result, ensure};
use cluster::{HOSTS, ctl};
use database::Database;
use e2e::{Json, prerequisites};
use evidence::note;
use faults::{Fault, KINDS, Plan};
use hosts::{Host, Lab};
use share::Share;
use std::time::{Duration, Instant};
use trends::Trends;
use writers::WRITERS;

/// A shorter run is still filling its volumes and caches when it ends.
const MINUTES_FOR_TRENDS: u64 = 60;

struct Soak<'lab> {
    lab: &'lab Lab,
    /// The hosts are dropped before the database, whose server cannot exit while its device has a request pending.
    hosts: Vec<Host<'lab>>,
    database: Database,
    /// It is created after the upgrade.
    share: Option<Share>,
    episodes: Vec<Episode>,
    trends: Trends,
    /// The number of hosts that still have the previous package. They are the first ones.
    old_hosts: usize,
}

#[test]
#[ignore = "boots seven hosts for at least a quarter of an hour"]
fn seven_hosts_lose_nothing_under_an_upgrade_and_a_fault_every_minute() -> Result<()> {
    let minutes = setting("BLOCKD_SOAK_MINUTES", KINDS)?;
    // The history of pgbench would eventually fill its volume.
    ensure!((KINDS..=480).contains(&minutes), "BLOCKD_SOAK_MINUTES is {minutes}; choose from {KINDS} to 480");
    let seed = setting("BLOCKD_SOAK_SEED", evidence::now_ms()?)?;
    prerequisites::require(&["pgbench", "mke2fs", "nft"])?;
    evidence::reset()?;
    let settings = format!("BLOCKD_SOAK_MINUTES={minutes} BLOCKD_SOAK_SEED={seed}");
    note(&settings)?;

    let lab = Lab::new()?;
    let hosts = cluster::boot(&lab)?;
    let mut soak = Soak {
        lab: &lab,
        hosts,
        database: Database::new()?,
        share: None,
        episodes: Vec::new(),
        trends: Trends::default(),
        old_hosts: HOSTS,
    };
    let result = soak.run(minutes, seed);
    if let Err(error) = &result {
        evidence::collect(&lab, &mut soak.hosts, error);
    }
    result
        .with_context(|| format!("the run with {settings} has failed; see {}", evidence::path("").display()))
}

fn setting(variable: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    text.parse().with_context(|| format!("{variable} must be a whole number, not `{text}`"))
}

impl Soak<'_> {
    fn run(&mut self, minutes: u64, seed: u64) -> Result<()> {
        cluster::form(&self.hosts)?;
        cluster::create_volumes(&self.hosts[0])?;
        WRITERS.iter().try_for_each(|writer| writer.start(&self.hosts[writer.host]))?;
        self.database.create(&self.hosts[database::HOST])?;
        cluster::set_plans(&self.hosts[0])?;
        let alerts = Alerts::start(self.lab, &self.hosts[0])?;

        let mut plan = Plan::new(seed);
        let start = Instant::now();
        for minute in 0..minutes {
            let fault = plan.draw();
            // After a slow recovery, the next faults follow without a pause until the run has caught up.
            self.trends.watch_until(&self.hosts, start + Duration::from_mins(minute) + fault.delay)?;
            note(&format!("Minute {minute} of {minutes}"))?;
            self.run_minute(&fault, minute, minutes)
                .with_context(|| format!("in minute {minute}, with {:?}", fault.kind))?;
        }
        std::thread::sleep(Duration::from_mins(minutes).saturating_sub(start.elapsed()));
        let elapsed = start.elapsed().as_secs() / 60;
        note(&format!("{minutes} faults in {elapsed} minutes"))?;
        let rising = self.trends.report()?;
        self.finish()?;
        alerts.finish(&self.episodes)?;
        ensure!(
            elapsed <= minutes + 10,
            "the cluster recovered too slowly: {minutes} faults took {elapsed} minutes"
        );
        if minutes < MINUTES_FOR_TRENDS {
            return note(&format!(
                "The trends are not judged in a run of under {MINUTES_FOR_TRENDS} minutes"
            ));
        }
        ensure!(rising.is_empty(), "these figures rise; see usage.csv: {rising:#?}");
        Ok(())
    }

    fn run_minute(&mut self, fault: &Fault, minute: u64, minutes: u64) -> Result<()> {
        self.check_guests()?;
        let index = fault.target(&self.hosts, self.share.is_some())?;
        let start_ms = evidence::now_ms()?;
        let rebooted = fault.inject(self.lab, &mut self.hosts, index, &mut self.database)?.then_some(index);
        if rebooted.is_some() {
            self.hosts[index].create_fuse_and_loop_nodes()?;
        }
        cluster::wait_for_recovery(&self.hosts[0])?;
        let time = start_ms..evidence::now_ms()?;
        self.episodes.push(Episode { kind: fault.kind, host: self.hosts[index].name(), time });
        note("The cluster has recovered")?;
        for writer in WRITERS.iter().filter(|writer| rebooted == Some(writer.host)) {
            writer.start(&self.hosts[writer.host])?;
        }
        if rebooted == Some(database::HOST) {
            self.database.recover(&self.hosts[database::HOST])?;
        }
        self.check_guests()?;
        self.trends.sample(&self.hosts, minute, self.old_hosts == 0 && minute >= minutes / 3)?;

        let upgrade_minutes = (minutes / 6).clamp(3, 20);
        self.upgrade(usize::try_from(minute * HOSTS as u64 / upgrade_minutes)?)?;
        self.audit(minute)?;
        evidence::check_disk(self.lab)
    }

    fn check_guests(&mut self) -> Result<()> {
        WRITERS.iter().try_for_each(|writer| writer.check(&self.hosts[writer.host]))?;
        self.share.iter_mut().try_for_each(Share::wait_for_writes)?;
        self.database.wait_for_commits()
    }

    /// Upgrades hosts until `count` of them, or all, have the new package.
    fn upgrade(&mut self, count: usize) -> Result<()> {
        while self.old_hosts > HOSTS.saturating_sub(count) {
            self.old_hosts -= 1;
            cluster::upgrade(&self.hosts[0], &self.hosts[self.old_hosts])?;
            if self.old_hosts == 0 {
                cluster::finish_upgrade(&self.hosts[0])?;
                self.share = Some(Share::start(self.lab, &self.hosts)?);
            }
        }
        Ok(())
    }

    /// Tries one of four ways to get data back. They take turns, and so do the volumes.
    fn audit(&mut self, turn: u64) -> Result<()> {
        let admin = &self.hosts[0];
        let writer = &WRITERS[usize::try_from(turn / 4)? % WRITERS.len()];
        match (turn % 4, self.old_hosts) {
            // The backup commands need a leader of their own release. The plan runs in any case.
            (0, 0 | HOSTS) => copies::check_backup(admin),
            (1, 0) => copies::check_rewind(admin, writer),
            (2, _) => {
                self.database.crash(&self.hosts[database::HOST])?;
                self.database.recover(&self.hosts[database::HOST])
            }
            _ => copies::check_snapshot(admin, writer),
        }
    }

    fn finish(&mut self) -> Result<()> {
        // This comes before `volume verify`, which repairs bad blocks.
        cluster::wait_for_health(&self.hosts[0])?;
        WRITERS.iter().try_for_each(writers::Writer::request_stop)?;
        (0..4).try_for_each(|turn| self.audit(turn))?;
        WRITERS.iter().try_for_each(|writer| writer.finish(&self.hosts[writer.host]))?;
        self.share.as_mut().context("the upgrade has not ended")?.finish()?;
        self.database.crash(&self.hosts[database::HOST])?;

        let admin = &self.hosts[0];
        let saved = ctl(admin, "volume show db")?.uint("saved_bytes")?;
        ensure!(saved > 0, "nothing of the database is compressed");
        for volume in cluster::BUSY_VOLUMES.into_iter().chain(["template", "archive", "files"]) {
            let report = ctl(admin, &format!("volume verify {volume}"))?;
            ensure!(report["clean"] == true, "the copies of {volume} differ: {report}");
        }
        crate::read(admin, "archive", cluster::ARCHIVE_BYTE)?;
        let backups = ctl(admin, "backup verify")?;
        ensure!(backups["damaged_count"] == 0, "backups are damaged: {backups}");
        self.hosts.iter().try_for_each(evidence::check_journal)
    }
}
