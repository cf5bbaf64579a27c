//! Compares snapshots, backups and rewound minutes with what their guest had written at the time.

use super::cluster::{ctl, patiently};
use super::database::Database;
use super::evidence;
use super::repository;
use super::writers::{WRITERS, Writer};
use anyhow::{Context, Result, ensure};
use e2e::Json;
use hosts::Host;
use serde_json::Value;
use std::ops::Range;

/// A snapshot has the time at which it was begun. A fault can delay its instant by this much.
const SEAL_MS: u64 = 60_000;
/// The promised time within which the state of a minute is recorded.
const REWIND_MS: u64 = 20_000;
/// If the newest copy is older than this, its schedule has stopped.
const AGE_MAX_MS: u64 = 360_000;

pub fn check_snapshot(admin: &Host, writer: &Writer) -> Result<()> {
    let (snapshot, time) = patiently(|| {
        let listed = ctl(admin, &format!("snapshot list {}", writer.volume))?;
        let all = listed.list("snapshots")?.iter();
        newest(all.filter(|one| one["purpose"] == "scheduled" && one["sealed"] == true), "created_ms")
    })?;
    let command = format!("volume clone {} copy", snapshot.string("name")?);
    check_copy(admin, writer, &command, time..time + SEAL_MS)
}

pub fn check_rewind(admin: &Host, writer: &Writer) -> Result<()> {
    let volume = writer.volume;
    let (_, time) = patiently(|| {
        let shown = ctl(admin, &format!("volume show {volume}"))?;
        newest(shown.list("rewind/ranges")?.iter(), "last_ms")
    })?;
    let minute = admin.sh(&format!("date -u -d @{} +%FT%RZ", time / 1000))?;
    check_copy(admin, writer, &format!("restore {volume} {minute} --as copy"), time..time + REWIND_MS)
}

pub fn check_backup(admin: &Host) -> Result<()> {
    // The daily prune would come too late to keep the repository small.
    ctl(admin, "backup prune")?;
    let (backup, time) = patiently(|| {
        let listed = ctl(admin, "backup list secret")?;
        newest(listed.list("backups")?.iter(), "taken_ms")
    })?;
    let command = format!("backup restore {} --as copy", backup.string("id")?);
    check_copy(admin, writer_of("secret")?, &command, time..time + SEAL_MS)
}

/// Restores every listed backup from the repository alone, and checks its contents. None may be marked as damaged.
pub fn check_all_backups(admin: &Host, database: &Database) -> Result<()> {
    let backups = repository::freeze(admin)?;
    for backup in &backups {
        ensure!(backup["damaged"] == false, "a backup is still damaged: {backup}");
        let id = backup.string("id")?;
        let taken_ms = backup.uint("taken_ms")?;
        if backup["is_metadata"] == true {
            // Its contents need the kit's key, and a new cluster.
            repository::verify(admin, id)?;
            continue;
        }

        let image = repository::restore(admin, id)?;
        let checked = match backup.string("volume")? {
            "db" => database.check_image(&image, taken_ms),
            repository::IDLE_VOLUME => repository::check_idle_image(&image),
            volume => check_image(admin, writer_of(volume)?, taken_ms..taken_ms + SEAL_MS),
        };
        checked.with_context(|| format!("a backup has wrong data: {backup}"))?;
        std::fs::remove_file(image)?;
    }
    evidence::note(&format!("All {} listed backups are whole", backups.len()))
}

/// Checks the result of [`repository::restore`], which must show a state within `window`.
fn check_image(admin: &Host, writer: &Writer, window: Range<u64>) -> Result<()> {
    std::fs::write(evidence::path("copy.writes"), log_as_of(&writer.log()?, &window))?;
    // The server exits when its client disconnects.
    admin
        .sh(&format!(
            "socket=$(mktemp --dry-run /run/image.XXXXXX)
        systemd-run --service-type forking qemu-nbd --fork --format raw --socket $socket /soak/{}
        blockctl load check \"nbd+unix:///?socket=$socket\" /soak/copy.writes",
            repository::RESTORED
        ))
        .map(drop)
}

fn writer_of(volume: &str) -> Result<&'static Writer> {
    WRITERS.iter().find(|writer| writer.volume == volume).with_context(|| format!("{volume} has no guest"))
}

/// Returns the copy with the latest time in `field`, and that time.
fn newest<'a>(copies: impl Iterator<Item = &'a Value>, field: &str) -> Result<(Value, u64)> {
    let copy = copies.max_by_key(|copy| copy[field].as_u64()).context("the schedule has made no copy")?;
    let time = copy.uint(field)?;
    ensure!(evidence::now_ms()? < time + AGE_MAX_MS, "the schedule has made no copy since {copy}");
    Ok((copy.clone(), time))
}

/// Runs `command`, which creates the volume `copy` from a state within `window`, and checks that volume.
fn check_copy(admin: &Host, writer: &Writer, command: &str, window: Range<u64>) -> Result<()> {
    evidence::note(&format!("Checking `{command}`"))?;
    ctl(admin, command)?;
    std::fs::write(evidence::path("copy.writes"), log_as_of(&writer.log()?, &window))?;
    ctl(admin, &format!("load check {} /soak/copy.writes", crate::uri("copy")))
        .with_context(|| format!("the result of `{command}` has failed its check"))?;
    patiently(|| ctl(admin, "volume delete copy --now --with-snapshots")).map(drop)
}

/// Edits a log of `blockctl load`, so that it requires the writes that were acknowledged before `window`, allows those
/// that were sent before its end, and forbids the later ones. `window` is in Unix milliseconds.
fn log_as_of(log: &str, window: &Range<u64>) -> String {
    let mut run_start_ns = 0;
    let keep = |line: &&str| {
        let mut fields = line.split_whitespace();
        let letter = fields.next();
        let time_ns: u64 = fields.next().and_then(|field| field.parse().ok()).unwrap_or_default();
        match letter {
            Some("R") => {
                run_start_ns = time_ns;
                true
            }
            Some("A") => run_start_ns + time_ns < window.start * 1_000_000,
            Some("S") => run_start_ns + time_ns < window.end * 1_000_000,
            _ => true,
        }
    };
    log.split_inclusive('\n').filter(keep).collect()
}

#[test]
fn a_copy_needs_earlier_writes_and_must_lack_later_ones() {
    let kept = "blockd-load 1\nR 5000000 7 4096\nS 1 1 0 4096 0\nA 2 1\nS 1000000 2 0 4096 0\n";
    let log = format!("{kept}A 1000001 2\nS 2000000 3 0 4096 0\nA 2000001 3\n");
    assert_eq!(log_as_of(&log, &(6..7)), kept);
}
