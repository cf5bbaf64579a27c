//! Everything together on seven hosts, under a fault every minute (`docs/internals/test-suites.md#the-long-run`).

mod alerts;
mod cluster;
mod copies;
mod database;
mod evidence;
mod faults;
mod power;
mod repository;
mod settings;
mod share;
mod trends;
mod writers;

use alerts::{Alerts, Cause, Episode};
use anyhow::{Context, Result, ensure};
use cluster::{HOSTS, ctl};
use database::Database;
use e2e::{Json, prerequisites};
use evidence::note;
use faults::{Fault, Plan};
use hosts::{Host, Lab};
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;
use repository::Repository;
use settings::Settings;
use share::Share;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use trends::Trends;
use writers::WRITERS;

/// A shorter run is still filling its volumes and caches when it ends.
const MINUTES_FOR_TRENDS: u64 = 60;
/// How often the run looks after the repository's fault while it waits.
const REPOSITORY_INTERVAL: Duration = Duration::from_secs(10);

struct Soak<'lab> {
    lab: &'lab Lab,
    settings: &'lab Settings,
    /// The hosts are dropped before the database, whose server cannot exit while its device has a request pending.
    hosts: Vec<Host<'lab>>,
    database: Database,
    /// It is created after the upgrade.
    share: Option<Share>,
    repository: Repository,
    /// Decides the order and the times of the power cuts.
    power_rng: Xoshiro256PlusPlus,
    episodes: Vec<Episode>,
    trends: Trends,
    /// The number of hosts that still have the previous package. They are the first ones.
    old_hosts: usize,
}

#[test]
#[ignore = "boots seven hosts for at least a quarter of an hour"]
fn seven_hosts_lose_nothing_under_an_upgrade_and_a_fault_every_minute() -> Result<()> {
    let settings = Settings::from_environment()?;
    prerequisites::require(&["pgbench", "mke2fs", "nft"])?;
    evidence::reset()?;
    note(&settings.to_string())?;

    let lab = Lab::new()?;
    let hosts = cluster::boot(&lab, settings.seed)?;
    let mut soak = Soak {
        lab: &lab,
        settings: &settings,
        hosts,
        database: Database::new()?,
        share: None,
        repository: Repository::new(settings.seed, settings.repository_faults.clone()),
        power_rng: Xoshiro256PlusPlus::seed_from_u64(settings.seed),
        episodes: Vec::new(),
        trends: Trends::default(),
        old_hosts: HOSTS,
    };
    let result = soak.run();
    if let Err(error) = &result {
        evidence::collect(&lab, &mut soak.hosts, error);
    }
    result
        .with_context(|| format!("the run with {settings} has failed; see {}", evidence::path("").display()))
}

impl Soak<'_> {
    fn run(&mut self) -> Result<()> {
        let minutes = self.settings.minutes;
        cluster::form(&self.hosts)?;
        cluster::create_volumes(&self.hosts[0])?;
        WRITERS.iter().try_for_each(|writer| writer.start(&self.hosts[writer.host]))?;
        self.database.create(&self.hosts[database::HOST])?;
        cluster::set_plans(&self.hosts[0])?;
        let alerts = Alerts::start(self.lab, &self.hosts[0])?;

        if self.settings.upgrade_minutes() == 0 {
            self.upgrade(HOSTS)?;
        }

        let mut plan = Plan::new(self.settings.seed, self.settings.host_faults.clone());
        let start = Instant::now();
        for minute in 0..minutes {
            let fault = plan.draw(self.old_hosts == 0);
            // After a slow recovery, the next faults follow without a pause until the run has caught up.
            let delay = fault.as_ref().map_or(Duration::ZERO, |fault| fault.delay);
            self.pause_until(start + Duration::from_mins(minute) + delay)?;
            note(&format!("Minute {minute} of {minutes}"))?;
            self.run_minute(fault.as_ref(), minute).with_context(|| format!("in minute {minute}"))?;
        }
        self.repository.close();
        self.pause_until(start + Duration::from_mins(minutes))?;
        let elapsed = start.elapsed().as_secs() / 60;
        note(&format!("{minutes} faults in {elapsed} minutes"))?;
        let rising = self.trends.report()?;
        self.cut_power()?;
        while self.repository.is_faulty() {
            self.pause_until(Instant::now() + REPOSITORY_INTERVAL)?;
        }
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

    /// Watches blockd and looks after the repository's faults until `end`, but at least once.
    fn pause_until(&mut self, end: Instant) -> Result<()> {
        loop {
            self.advance_repository()?;
            self.trends.watch_until(&self.hosts, end.min(Instant::now() + REPOSITORY_INTERVAL))?;
            if Instant::now() >= end {
                return Ok(());
            }
        }
    }

    fn advance_repository(&mut self) -> Result<()> {
        // Version 0.3.0 does not notice that a repository has lost data.
        if self.old_hosts == 0 {
            self.episodes.extend(self.repository.advance(self.lab, &self.hosts[0])?);
        }
        Ok(())
    }

    fn run_minute(&mut self, fault: Option<&Fault>, minute: u64) -> Result<()> {
        self.check_guests()?;
        if let Some(fault) = fault {
            self.inject(fault).with_context(|| format!("with {:?}", fault.kind))?;
        }
        self.trends.sample(
            &self.hosts,
            minute,
            self.old_hosts == 0 && minute >= self.settings.minutes / 3,
        )?;

        if self.old_hosts > 0 {
            self.upgrade(usize::try_from(minute * HOSTS as u64 / self.settings.upgrade_minutes())?)?;
        }
        self.audit(minute)?;
        evidence::check_disk(self.lab)
    }

    fn inject(&mut self, fault: &Fault) -> Result<()> {
        let index = fault.target(&self.hosts)?;
        let start_ms = evidence::now_ms()?;
        let has_rebooted = fault.inject(self.lab, &mut self.hosts, index, &mut self.database)?;
        if has_rebooted {
            self.hosts[index].create_fuse_and_loop_nodes()?;
        }
        let cause = Cause::Host(fault.kind, self.hosts[index].name());
        self.recover(cause, start_ms, |host| has_rebooted && host == index)
    }

    /// Cuts the power of all hosts. That restarts the spared daemons too, so it must not fall between two samples of a trend.
    fn cut_power(&mut self) -> Result<()> {
        if !self.settings.has_power_cuts {
            return Ok(());
        }
        self.check_guests()?;
        note("Fault: PowerCut")?;
        let start_ms = evidence::now_ms()?;
        power::cut_and_restore(&mut self.hosts, &mut self.database, &mut self.power_rng)?;
        WRITERS.iter().try_for_each(writers::Writer::forget_unflushed_writes)?;
        self.recover(Cause::PowerCut, start_ms, |_| true).context("after a power cut")
    }

    /// Waits for the cluster, and starts the guests of the hosts that have rebooted.
    fn recover(&mut self, cause: Cause, start_ms: u64, has_rebooted: impl Fn(usize) -> bool) -> Result<()> {
        cluster::wait_for_recovery(&self.hosts[0])?;
        self.episodes.push(Episode { cause, time: start_ms..evidence::now_ms()? });
        note("The cluster has recovered")?;

        for writer in WRITERS.iter().filter(|writer| has_rebooted(writer.host)) {
            writer.start(&self.hosts[writer.host])?;
        }
        if has_rebooted(database::HOST) {
            self.database.recover(&self.hosts[database::HOST])?;
        }
        self.check_guests()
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
                repository::add_idle_volume(&self.hosts[0])?;
                self.advance_repository()?;
                self.cut_power()?;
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
            (0, 0 | HOSTS) if !self.repository.is_faulty() => copies::check_backup(admin),
            (1, 0) => copies::check_rewind(admin, writer),
            (2, _) => {
                self.database.crash(&self.hosts[database::HOST])?;
                self.database.recover(&self.hosts[database::HOST])
            }
            _ => copies::check_snapshot(admin, writer),
        }
    }

    fn hosts_with_damaged_drives(&self) -> BTreeSet<String> {
        let damaged_host = |episode: &Episode| match &episode.cause {
            Cause::Host(kind, host) if kind.damages_drive() => Some(host.clone()),
            _ => None,
        };
        self.episodes.iter().filter_map(damaged_host).collect()
    }

    fn finish(&mut self) -> Result<()> {
        // These come before `volume verify` and `backup verify`, which repair what they find.
        cluster::acknowledge_drive_errors(&self.hosts[0], &self.hosts_with_damaged_drives())?;
        cluster::wait_for_health(&self.hosts[0])?;
        copies::check_all_backups(&self.hosts[0], &self.database)?;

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
