//! The guests, and the administrator who reads the status and the alerts. Both run on threads of their own, so that
//! they miss nothing while a command waits.

use super::blame;
use super::hosts::{CONTROL, HOSTS, Hosts, TIMEOUT_SECS};
use crate::site::guest::{Guest, Layout, Record};
use anyhow::{Result, bail};
use e2e::site::Disk;
use e2e::webhook::{SECRET_PATH, listen_on};
use e2e::{Json, Run, wait_until};
use history_checker::VolumeNumber;
use os::locked;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

/// Enough I/O for the statistics of drives and links, but too little to overload two cores.
const COMMIT_PAUSE: Duration = Duration::from_millis(50);
const STATUS_PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Progress {
    commits: AtomicU64,
    must_stop: AtomicBool,
}

/// A guest that writes, flushes and reads its own volume until its first error.
pub struct RunningGuest {
    pub host: u32,
    progress: Arc<Progress>,
    thread: JoinHandle<Result<()>>,
}

impl RunningGuest {
    pub fn start(hosts: &'static Hosts, host: u32) -> Result<RunningGuest> {
        hosts.command(host, &format!("volume create v{host} --size 1GiB --near n{host}")).run()?;
        hosts.command(host, &format!("volume wait v{host} --state healthy")).run()?;
        let progress = Arc::new(Progress::default());
        let shared = progress.clone();
        let thread = spawn(move || {
            run_guest(hosts, host, &shared)
                .inspect_err(|error| println!("The guest on n{host} has failed: {error:#}"))
        });
        let guest = RunningGuest { host, progress, thread };
        guest.wait_for_commits()?;
        Ok(guest)
    }

    pub fn wait_for_commits(&self) -> Result<()> {
        let target = self.progress.commits.load(Relaxed) + 5;
        wait_until(&format!("commits of the guest on n{}", self.host), TIMEOUT_SECS, || {
            if self.thread.is_finished() {
                bail!("the guest on n{} has failed; see above", self.host);
            }
            Ok(self.progress.commits.load(Relaxed) >= target)
        })
    }

    /// Fails if the guest has seen an error or wrong data, or if the replicas of its volume differ.
    pub fn finish(self, hosts: &Hosts) -> Result<()> {
        self.wait_for_commits()?;
        self.progress.must_stop.store(true, Relaxed);
        self.thread.join().expect("a guest does not panic")?;
        hosts.command(self.host, &format!("volume verify v{}", self.host)).run().map(drop)
    }
}

fn run_guest(hosts: &Hosts, host: u32, progress: &Progress) -> Result<()> {
    let disk = Disk { name: format!("v{host}"), gib: 1, node: format!("n{host}") };
    let record = Record::default();
    let mut guest = Guest::new(Layout { disk, number: VolumeNumber(0), region_pages: 16 }, hosts, &record);
    // The guest on a faulty host may have to wait until the repair.
    guest.settings.request_timeout = Duration::from_secs(4 * TIMEOUT_SECS);
    while !progress.must_stop.load(Relaxed) {
        guest.commit(1)?;
        progress.commits.fetch_add(1, Relaxed);
        sleep(COMMIT_PAUSE);
    }
    guest.read_all()?;
    let longest = guest.latencies.iter().max().copied().unwrap_or_default();
    println!("The longest request of the guest on n{host} took {longest:.1?}");
    record.check().map(drop)
}

/// The statuses and alerts that the administrator has received. Problems have the form of [`blame::line`].
#[derive(Default)]
pub struct Reports {
    /// The first problem of the latest status, or its health if it has none.
    pub first_line: String,
    /// The problems of all statuses and alerts.
    pub problems: BTreeSet<String>,
    /// The latest state of each incident, by its ID.
    pub incidents: BTreeMap<String, String>,
    /// The first output that could not be parsed.
    malformed: Option<String>,
}

impl Reports {
    fn add_status(&mut self, status: &Value, time: Duration) -> Result<()> {
        let lines = status.list("problems")?.iter().map(|problem| blame::line(problem, "summary"));
        let lines = lines.collect::<Result<Vec<_>>>()?;
        let first_line = lines.first().map_or(status.string("health")?, String::as_str);
        if first_line != self.first_line {
            println!("{time:>7.1?}  status: {first_line}");
            self.first_line = first_line.to_owned();
        }
        self.problems.extend(lines);
        Ok(())
    }

    fn add_alert(&mut self, message: &Value, time: Duration) -> Result<()> {
        for incident in message.list("incidents")? {
            let state = incident.string("state")?;
            let line = blame::line(incident, "text")?;
            println!("{time:>7.1?}  incident {state}: {line}");
            self.incidents.insert(incident.string("id")?.to_owned(), state.to_owned());
            self.problems.insert(line);
        }
        Ok(())
    }

    fn update(reports: &Mutex<Reports>, change: impl FnOnce(&mut Reports) -> Result<()>) {
        let mut reports = locked(reports);
        if let Err(error) = change(&mut reports) {
            reports.malformed.get_or_insert(error.to_string());
        }
    }
}

/// Receives the alerts and polls the status until the test ends, and prints each change.
pub struct Administrator(Arc<Mutex<Reports>>);

impl Administrator {
    /// `polled` are the hosts on which `status` runs in turn.
    pub fn start(hosts: &'static Hosts, polled: Vec<u32>) -> Result<Administrator> {
        let (origin, messages) = listen_on(&CONTROL.own_address())?;
        hosts.command(HOSTS[0], &format!("alert set hook webhook {origin}{SECRET_PATH}")).run()?;
        let started = Instant::now();
        let reports = Arc::new(Mutex::new(Reports::default()));
        let shared = reports.clone();
        spawn(move || {
            for message in messages {
                Reports::update(&shared, |reports| reports.add_alert(&message, started.elapsed()));
            }
        });
        let shared = reports.clone();
        spawn(move || {
            for host in polled.into_iter().cycle() {
                match hosts.json(host, "status") {
                    Ok(status) => {
                        Reports::update(&shared, |reports| reports.add_status(&status, started.elapsed()))
                    }
                    Err(error) => {
                        println!("{:>7.1?}  {error:#}", started.elapsed());
                        locked(&shared).first_line.clear();
                    }
                }
                sleep(STATUS_PAUSE);
            }
        });
        Ok(Administrator(reports))
    }

    pub fn reports(&self) -> Result<MutexGuard<'_, Reports>> {
        let reports = locked(&self.0);
        if let Some(error) = &reports.malformed {
            bail!("{error}");
        }
        Ok(reports)
    }
}
