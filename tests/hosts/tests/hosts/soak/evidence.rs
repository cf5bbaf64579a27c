//! The files that explain a run. The logs are written as it goes, so they exist even if the test is killed.

use anyhow::{Result, ensure};
use e2e::{Run, binaries};
use hosts::{Host, Lab};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

/// The use of the disk is checked once a minute, so this leaves a margin below the documented 20 GB.
const DISK_BYTES_MAX: u64 = 19_000_000_000;

const HOST_REPORT: &str = "exec 2>&1; set +e -x
    timeout 10 blockctl status --details || timeout 10 blockctl status
    timeout 10 blockctl host show --local
    timeout 10 systemctl --no-pager status blockd metad blockd-backup guest load
    grep . /proc/loadavg /proc/pressure/*
    ss -tnp";
const CLUSTER_REPORT: &str = "exec 2>&1; set +e -x
    for command in doctor 'host list --versions' 'host list' 'drive list' 'volume list' 'job list' 'backup list' 'events --limit 10000'; do
        timeout 20 blockctl $command
    done
    for volume in plain clone secret pair db archive copy; do
        timeout 5 blockctl --format json volume show $volume
    done";

/// Returns a path in the run's directory, which the hosts mount at `/soak`.
pub fn path(name: &str) -> PathBuf {
    binaries::target_dir().join("verify/soak").join(name)
}

/// The drives are too large for `target/verify`, which the nightly workflow uploads.
fn state_dir() -> PathBuf {
    binaries::target_dir().join("soak-state")
}

pub fn journal_dir(host: &Host) -> PathBuf {
    path("journals").join(host.name())
}

/// Moves the logs of the previous run aside, because they may explain a rare failure. Its drives are deleted.
pub fn reset() -> Result<()> {
    if path("").exists() {
        let logs = binaries::target_dir().join("verify/logs");
        fs::create_dir_all(&logs)?;
        fs::rename(path(""), logs.join(format!("soak.{}", now_ms()?)))?;
    }
    Command::new("rm").arg("-rf").arg(state_dir()).run()?;
    Ok(fs::create_dir_all(path(""))?)
}

pub fn append_to(name: &str) -> Result<File> {
    Ok(File::options().create(true).append(true).open(path(name))?)
}

pub fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}

/// Returns the time in Unix seconds, as the other logs have it.
pub fn timestamp() -> Result<String> {
    now_ms().map(|now| format!("{}.{:03}", now / 1000, now % 1000))
}

/// Prints a line, and adds it to the timeline.
pub fn note(text: &str) -> Result<()> {
    let line = format!("{} {text}", timestamp()?);
    eprintln!("{line}");
    Ok(writeln!(append_to("timeline.log")?, "{line}")?)
}

pub fn check_disk(lab: &Lab) -> Result<()> {
    // The exit status is ignored, because files vanish while du runs.
    let sizes = Command::new("du")
        .words("-sc -B1 --one-file-system")
        .arg(lab.path(""))
        .arg(path(""))
        .outcome()?
        .text();
    let total: u64 = sizes.split_whitespace().nth_back(1).unwrap_or_default().parse()?;
    ensure!(total <= DISK_BYTES_MAX, "the run takes more than {DISK_BYTES_MAX} bytes of disk:\n{sizes}");
    note(&format!("The run takes {} MB of disk", total / 1_000_000))
}

/// Fails if a daemon has ended without being killed. systemd restarts it so fast that no other check would notice.
pub fn check_journal(host: &Host) -> Result<()> {
    let journal =
        host.sh("journalctl --output short-unix -u blockd -u metad -u blockd-backup -u blockd-share")?;
    ensure!(journal.contains("Started blockd"), "the journal of {} lacks systemd's messages", host.name());
    let is_crash = |line: &&str| line.contains("Main process exited") && !line.contains("status=9/KILL");
    let crashes = Vec::from_iter(journal.lines().filter(is_crash));
    ensure!(crashes.is_empty(), "daemons have crashed on {}: {crashes:#?}", host.name());
    Ok(())
}

/// Records the state after a failure, and kills the hosts. A step that fails does not prevent the others.
pub fn collect(lab: &Lab, hosts: &mut [Host], error: &anyhow::Error) {
    let attempt = |result: Result<()>| {
        if let Err(error) = result {
            eprintln!("Some evidence is missing: {error:#}");
        }
    };
    attempt(note(&format!("FAILED: {error:#}")));
    attempt(save(hosts[0].shell(CLUSTER_REPORT), "cluster.txt"));
    for host in hosts.iter() {
        attempt(save(host.shell(HOST_REPORT), &format!("{}.txt", host.name())));
    }
    hosts.iter_mut().for_each(|host| attempt(host.kill()));
    for host in hosts.iter() {
        let mut journal = Command::new("journalctl");
        journal.words("--merge --output short-unix --directory").arg(journal_dir(host));
        attempt(save(journal, &format!("{}.log", host.name())));
        let dir = lab.path(host.name());
        attempt(keep(&[dir.join("console"), dir.join("changes/etc")], &host.name()));
        attempt(host.volatile_files().and_then(|files| keep(&files.map(PathBuf::from), &host.name())));
    }
    attempt(keep(&[lab.path(super::repository::IMAGE)], ""));
    attempt(save(Command::new("dmesg"), "dmesg.txt"));
}

fn save(mut command: Command, name: &str) -> Result<()> {
    let file = append_to(name)?;
    command.stdout(file.try_clone()?).stderr(file).status()?;
    Ok(())
}

/// Keeps files as hard links, which take no further space. That needs `TMPDIR` on the file system of `target`.
fn keep(files: &[PathBuf], name: &str) -> Result<()> {
    let dir = state_dir().join(name);
    fs::create_dir_all(&dir)?;
    Command::new("cp").words("--archive --link").args(files).arg(dir).run().map(drop)
}
