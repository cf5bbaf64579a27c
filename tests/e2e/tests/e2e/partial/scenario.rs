//! Takes a cluster through one fault and its repair.

use super::blame::{self, Metads};
use super::faults::{Effect, Fault};
use super::hosts::{self, HOSTS, Hosts, Part, TIMEOUT_SECS};
use super::observers::{Administrator, RunningGuest};
use anyhow::{Context, Result, ensure};
use e2e::{Host, Json, Run, eventually, namespaces, prerequisites, wait_until};
use serde_json::Value;
use std::time::{Duration, Instant};

/// How long a fault stays after its incident has opened. A second problem would open another one within this time.
const AFTER_INCIDENT: Duration = Duration::from_secs(20);

/// The host that gets the fault, by the role of its metad.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// This host also has no guest, so only the other hosts' I/O can reveal its fault.
    Standby,
}

/// Reruns the current test in a sandbox, where it calls `test` with a healthy cluster in which `part` can break.
pub fn in_sandbox(part: Part, test: impl FnOnce(&'static Hosts) -> Result<()>) -> Result<()> {
    let machine = Host::shared()?;
    if namespaces::is_inside() {
        let hosts = Hosts::start(&machine, part)?;
        hosts.wait_until_healthy()?;
        test(hosts)?;
        return hosts::check_logs();
    }
    prerequisites::require(&namespaces::TOOLS)?;
    let logs = tempfile::Builder::new().prefix("blockd-").tempdir()?;
    namespaces::rerun_test(&machine, namespaces::sandbox().current_dir(logs.path()).env("TMPDIR", "/run"))
        .with_context(|| format!("the daemons' logs are in {}", logs.keep().display()))
}

/// Runs one row of the matrix. `codes` are separated by spaces.
pub fn run(hosts: &'static Hosts, role: Role, part: Part, effect: Effect, codes: &str) -> Result<()> {
    let standby = host_with(Role::Standby, &hosts.json(HOSTS[0], "status")?)?;
    let with_guest = HOSTS.into_iter().filter(|host| role != Role::Standby || *host != standby);
    let guests = with_guest.map(|host| RunningGuest::start(hosts, host)).collect::<Result<Vec<_>>>()?;
    hosts.command(HOSTS[0], "volume create idle --size 16MiB").run()?;
    hosts.command(HOSTS[0], "volume wait idle --state healthy").run()?;
    let status = hosts.wait_until_healthy()?;
    let metads = metads(&status)?;
    let fault =
        Fault { host: host_with(role, &status)?, leader: host_with(Role::Leader, &status)?, part, effect };
    let sound = fault.sound_hosts();
    let administrator = Administrator::start(hosts, sound.clone())?;

    println!("The fault begins on n{}, while n{} leads", fault.host, fault.leader);
    let repair = fault.inject(hosts)?;
    println!("Result: commands work after {:.1?}", run_commands(hosts, &sound, "early")?);
    wait_for_diagnosis(&administrator, codes, fault, &metads)?;
    wait_until("an incident", TIMEOUT_SECS, || Ok(!administrator.reports()?.incidents.is_empty()))?;
    std::thread::sleep(AFTER_INCIDENT);
    println!("Result: {}", wait_for_diagnosis(&administrator, codes, fault, &metads)?);
    let incidents = administrator.reports()?.incidents.clone();
    ensure!(!incidents.values().all(|state| is_closed(state)), "closed before the repair: {incidents:?}");
    if matches!(effect, Effect::Ahead(minutes) if minutes > 60) {
        let leader = host_with(Role::Leader, &hosts.json(sound[0], "status")?)?;
        ensure!(leader != fault.host, "n{leader} still leads, although its date is far ahead");
    }
    println!("Result: later commands take {:.1?}", run_commands(hosts, &sound, "late")?);
    guests.iter().filter(|guest| sound.contains(&guest.host)).try_for_each(RunningGuest::wait_for_commits)?;

    println!("The fault ends");
    repair()?;
    eventually(2 * TIMEOUT_SECS, || {
        // The last errors of a drive may be reported only after the earlier ones were cleared.
        if part == Part::Drive {
            acknowledge_drive(hosts, fault.host)?;
        }
        let reports = administrator.reports()?;
        let is_over =
            reports.first_line == "HEALTH_OK" && reports.incidents.values().all(|state| is_closed(state));
        ensure!(is_over, "the fault is repaired, but: {} {:?}", reports.first_line, reports.incidents);
        Ok(())
    })?;
    run_commands(hosts, &HOSTS, "repaired")?;
    guests.into_iter().try_for_each(|guest| guest.finish(hosts))?;

    let reports = administrator.reports()?;
    let wrong = Vec::from_iter(reports.problems.iter().filter(|line| blame::is_wrong(line, fault, &metads)));
    ensure!(wrong.is_empty(), "the fault was on n{}, but the cluster has reported {wrong:#?}", fault.host);
    ensure!(reports.incidents.len() <= 1, "one fault has caused several incidents: {:#?}", reports.incidents);
    Ok(())
}

fn is_closed(state: &str) -> bool {
    matches!(state, "resolved" | "missed")
}

fn host_of(metad: &Value) -> Result<u32> {
    blame::host_number(metad.string("name")?).with_context(|| format!("unknown host: {metad}"))
}

fn metads(status: &Value) -> Result<Metads> {
    status.list("metads")?.iter().map(|metad| Ok((metad.uint("id")?, host_of(metad)?))).collect()
}

fn host_with(role: Role, status: &Value) -> Result<u32> {
    let leader = status.uint("metad/leader")?;
    let has_role = |metad: &&Value| match role {
        Role::Leader => metad["id"] == leader,
        Role::Follower => metad["id"] != leader && metad["voter"] == true,
        Role::Standby => metad["voter"] == false,
    };
    host_of(
        status
            .list("metads")?
            .iter()
            .find(has_role)
            .with_context(|| format!("a role is vacant: {status}"))?,
    )
}

/// Takes a snapshot on each of the hosts, which needs both Raft and the drives. Returns the time until all have succeeded.
fn run_commands(hosts: &Hosts, on: &[u32], name: &str) -> Result<Duration> {
    let started = Instant::now();
    // An attempt that has timed out may still take its name.
    let mut attempts = 0;
    for host in on {
        eventually(TIMEOUT_SECS, || {
            attempts += 1;
            hosts.command(*host, &format!("snapshot create idle@{name}-{attempts}")).run()
        })?;
    }
    Ok(started.elapsed())
}

/// Waits until the first line of the status has one of `codes` and names the faulty host. Returns the line.
fn wait_for_diagnosis(
    administrator: &Administrator,
    codes: &str,
    fault: Fault,
    metads: &Metads,
) -> Result<String> {
    eventually(TIMEOUT_SECS, || {
        let line = administrator.reports()?.first_line.clone();
        let has_code = codes.split(' ').any(|code| code == blame::code(&line));
        let names_host = blame::named_hosts(&line, metads).contains(&fault.host);
        ensure!(has_code && names_host, "expected one of {codes} for n{}: {line}", fault.host);
        Ok(line)
    })
}

/// Runs the commands with which an administrator declares a drive repaired.
fn acknowledge_drive(hosts: &Hosts, host: u32) -> Result<()> {
    let status = hosts.json(host, "status")?;
    for problem in status.list("problems")? {
        match problem.string("code")? {
            "DRIVE_DOWN" => hosts.add_drive(host, "--no-format")?,
            "DRIVE_ERRORS" => {
                _ = hosts.command(host, "drive clear").arg(problem.string("repair/drive")?).run()?
            }
            _ => {}
        }
    }
    Ok(())
}
