//! Sets up and upgrades the cluster.

use super::evidence::{self, note};
use super::{repository, share};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run, eventually};
use hosts::{Host, Lab, Release};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::time::Duration;

pub const HOSTS: usize = 7;
/// No fault kills a process on the first hosts, because a restart would hide a leak.
pub const SPARED_HOSTS: usize = 2;
pub const BUSY_VOLUMES: [&str; 5] = ["plain", "clone", "secret", "pair", "db"];
/// Fills the volume `archive`, which no guest reads.
pub const ARCHIVE_BYTE: u8 = 0xa5;
pub const USUAL_SCRUB: &str = "config set scrub=10m";

/// Runs `blockctl` with a time limit, records the outcome, and returns the JSON output.
pub fn ctl(host: &Host, args: &str) -> Result<Value> {
    let mut log = evidence::append_to("commands.log")?;
    writeln!(log, "{} {}: blockctl {args}", evidence::timestamp()?, host.name())?;
    let outcome = host.shell(&format!("timeout 300 blockctl --format json --yes {args}")).outcome()?;
    let output = outcome.text() + &outcome.stderr;
    writeln!(log, "  {}: {}", outcome.status, Vec::from_iter(output.split_whitespace()).join(" "))?;
    outcome.success().with_context(|| format!("on {}", host.name()))?.json()
}

/// Like [`eventually`], but leaves the processors to the cluster for a second after each failure.
pub fn patiently<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually(300, || attempt().inspect_err(|_| std::thread::sleep(Duration::from_secs(1))))
}

pub fn boot(lab: &Lab, seed: u64) -> Result<Vec<Host<'_>>> {
    repository::create_storage(lab)?;
    let mut hosts = Vec::new();
    for number in 1..=u8::try_from(HOSTS)? {
        let release = match usize::from(number - 1) {
            1 => Release::Debian13,
            index if share::SERVERS.contains(&index) => Release::Debian12WithNfsServer,
            _ => Release::Debian12,
        };
        let mut host = lab.host(number, release)?;
        host.add_volatile_disks(&crate::serial(&host), seed ^ u64::from(number))?;
        let journal = evidence::journal_dir(&host);
        fs::create_dir_all(&journal)?;
        host.share(&journal, "/var/log/journal");
        host.share(&evidence::path(""), "/soak");
        host.share(&lab.path("nas"), "/nas");
        host.boot()?;
        hosts.push(host);
    }
    Ok(hosts)
}

/// Forms a cluster of the previous package, with the wrapping key on every host.
pub fn form(hosts: &[Host]) -> Result<()> {
    note("Installing the previous package")?;
    hosts.iter().try_for_each(|host| host.install(&hosts::previous_package()?))?;
    let admin = &hosts[0];
    ctl(admin, &format!("cluster init --address {}", admin.address()))?;
    ctl(admin, "key generate")?;
    admin.sh("cp /etc/blockd/keys.toml /nas/")?;
    for host in &hosts[1..] {
        let token = ctl(admin, "host add")?;
        ctl(host, &format!("cluster join {}", token.string("token")?))?;
        host.sh("install -m 600 /nas/keys.toml /etc/blockd/")?;
    }
    for host in hosts {
        ctl(host, &format!("drive add {}", host.drives()[0]))?;
    }
    crate::wait_for_cluster(admin, HOSTS as u64, HOSTS as u64, 5)
}

pub fn create_volumes(admin: &Host) -> Result<()> {
    note("Creating the volumes and starting the guests")?;
    for volume in [
        "plain --size 64MiB",
        "secret --size 64MiB --encrypt",
        "pair --size 64MiB --copies 2",
        "template --size 64MiB",
        "archive --size 8MiB",
        "db --size 256MiB",
    ] {
        // Small chunks spread each volume over many hosts.
        ctl(admin, &format!("volume create {volume} --chunk-size 16MiB"))?;
    }
    crate::write(admin, "archive", ARCHIVE_BYTE)?;
    crate::write(admin, "template", 1)?;
    ctl(admin, "snapshot create template@base")?;
    ctl(admin, "volume clone template@base clone").map(drop)
}

pub fn set_plans(admin: &Host) -> Result<()> {
    ctl(admin, USUAL_SCRUB)?;
    // Data is then compressed and overwritten again throughout the run. The test damages `archive` by its raw bytes.
    ctl(admin, "config set settle_time=1m")?;
    for volume in ["db", "template", "clone"] {
        ctl(admin, &format!("volume set {volume} compression=on"))?;
    }
    ctl(admin, "repository add nas /nas/repository")?;
    let snapshots = "--snapshots '* * * * *' --keep-snapshots last=2";
    ctl(admin, &format!("plan set local --for guest:plain --for guest:clone --for guest:pair {snapshots}"))?;
    let backups = "--backups '* * * * *' --keep-backups last=2";
    ctl(admin, &format!("plan set full --for guest:secret --for guest:db {snapshots} {backups}"))?;
    ctl(admin, "backup create --plan full").map(drop)
}

/// Upgrades one host by hand, so that its restart falls between two faults.
pub fn upgrade(admin: &Host, host: &Host) -> Result<()> {
    let name = host.name();
    note(&format!("Upgrading {name}"))?;
    ctl(admin, &format!("host maintenance on {name}"))?;
    patiently(|| ctl(admin, &format!("host ok-to-stop {name}")))?;
    host.install(&hosts::package()?)?;
    host.sh("systemctl try-restart metad blockd")?;
    patiently(|| host.check_upgraded())?;
    patiently(|| ctl(admin, &format!("host maintenance off {name}")))?;
    wait_for_recovery(admin)
}

/// Waits for the highest feature level, and switches on the remaining features.
pub fn finish_upgrade(admin: &Host) -> Result<()> {
    patiently(|| {
        let versions = ctl(admin, "host list --versions")?;
        let level = versions.uint("level")?;
        let has_risen = versions.list("daemons")?.iter().all(|daemon| daemon["level_max"] == level);
        ensure!(has_risen, "the feature level has not risen: {versions}");
        Ok(())
    })?;
    for plan in ["local", "full"] {
        ctl(admin, &format!("plan set {plan} --rewind 5m"))?;
    }
    // A read cache of the default size may take the whole run to fill, which looks like a leak.
    ctl(admin, "cache set --size 4MiB")?;
    // The cluster is not healthy until a kit has been saved.
    patiently(|| admin.sh("rm -f /root/kit; echo a long passphrase | blockctl kit save /root/kit"))?;
    note("The upgrade is complete")
}

/// Waits until the cluster has its full redundancy, so that the next fault is within its guarantees.
pub fn wait_for_recovery(admin: &Host) -> Result<()> {
    let reduces_redundancy = |code: &String| {
        let areas = ["HOST_", "METADATA_", "DRIVE_", "COPY_", "VOLUME_"];
        areas.iter().any(|area| code.starts_with(area))
            && !code.contains("_SLOW")
            && code != "HOST_CHECK_FAILED"
            // This warning outlasts the repair. `acknowledge_drive_errors` checks it.
            && code != "DRIVE_ERRORS"
            && code != "HOST_OVERLOADED"
    };
    // The leader learns of a fault from heartbeats, so a single good answer may be older than the fault.
    let mut good_answers = 0;
    patiently(|| {
        let earlier = std::mem::take(&mut good_answers);
        let status = ctl(admin, "status")?;
        let is_whole = status.uint("drives_up")? == HOSTS as u64
            && status.uint("volumes_unhealthy")? == 0
            && !status.strings("checks", "code")?.iter().any(reduces_redundancy);
        good_answers = if is_whole { earlier + 1 } else { 0 };
        ensure!(good_answers >= 3, "the cluster has not recovered: {status}");
        Ok(())
    })
}

/// Waits until the only warnings are those about the past errors of the drives on the `damaged` hosts, and clears them.
///
/// blockd keeps that warning until an administrator has judged the drive. Clearing it repairs nothing.
pub fn acknowledge_drive_errors(admin: &Host, damaged: &BTreeSet<String>) -> Result<()> {
    patiently(|| {
        let status = ctl(admin, "status")?;
        let is_healed = status.strings("checks", "code")?.iter().all(|code| code == "DRIVE_ERRORS");
        ensure!(is_healed, "the cluster has not healed by itself: {}", status["checks"]);
        Ok(())
    })?;

    let drives = ctl(admin, "drive list")?;
    let mut blamed = BTreeSet::new();
    for drive in drives.list("drives")?.iter().filter(|drive| !drive["errors"].is_null()) {
        blamed.insert(drive.string("node")?.to_owned());
        ctl(admin, &format!("drive clear {}", drive.string("id")?))?;
    }
    ensure!(blamed == *damaged, "exactly the drives of {damaged:?} should have errors: {drives}");
    note(&format!("The only warnings were the past errors of the drives of {damaged:?}"))
}

pub fn wait_for_health(admin: &Host) -> Result<()> {
    patiently(|| {
        let status = ctl(admin, "status")?;
        ensure!(status["health"] == "HEALTH_OK", "the cluster is not healthy: {}", status["checks"]);
        Ok(())
    })?;
    note("The cluster reports HEALTH_OK")
}

/// Returns the index of the host whose metad is the leader.
pub fn leader(hosts: &[Host]) -> Result<usize> {
    let status = ctl(&hosts[0], "status")?;
    let id = status.uint("metad/leader")?;
    let member = status.list("metad/members")?.iter().find(|member| member["id"] == id);
    let address =
        member.with_context(|| format!("the leader is not a member: {status}"))?.string("address")?;
    let index = hosts.iter().position(|host| address.starts_with(&format!("{}:", host.address())));
    index.with_context(|| format!("no host has the leader's address {address}"))
}
