//! The devices' own health data (SMART).
//!
//! Reading it needs privileges that the daemon does not have. A timer therefore runs `blockd smart`, which calls
//! smartctl ([`collect`]) and stores the results in a file. The daemon only reads that file ([`current_health`]).
//!
//! The daemon can write its list of drives, so the privileged side does not trust it. The list only selects among the
//! disks that the kernel has in sysfs. Nothing else from it reaches smartctl's command line or the name of a file that
//! is written.

mod disks;
mod smartctl;

pub use disks::Disks;

use anyhow::Context;
use grpc::v1::DeviceHealth;
use proto::DriveId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The daemon ignores results that are older than this, in milliseconds, because they no longer describe the device.
const LIFETIME_MS: u64 = 24 * 3_600_000;
/// The most bytes that are read from the daemon's list of drives.
const DRIVE_LIST_MAX: u64 = 256 << 10;

/// The stored form of a [`DeviceHealth`], which describes the fields.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    model: String,
    serial: String,
    passed: Option<bool>,
    wear_ratio: Option<f64>,
    media_errors: Option<u64>,
    temperature_celsius: Option<f64>,
    read_ms: u64,
    media_errors_rose_ms: Option<u64>,
}

impl Record {
    /// Completes a new reading with what follows from the `previous` one of the same drive. Errors that a device has
    /// at its first reading do not count as new, because their age is unknown.
    fn after(self, previous: Option<&Record>, now_ms: u64) -> Record {
        let previous = previous.filter(|old| (&old.model, &old.serial) == (&self.model, &self.serial));
        let before = previous.and_then(|previous| previous.media_errors);
        let has_risen = before.zip(self.media_errors).is_some_and(|(before, now)| now > before);
        let media_errors_rose_ms = if has_risen {
            Some(now_ms)
        } else {
            previous.and_then(|previous| previous.media_errors_rose_ms)
        };
        Record { read_ms: now_ms, media_errors: self.media_errors.or(before), media_errors_rose_ms, ..self }
    }
}

/// The content of the file: the records by drive id, in hexadecimal.
type Records = BTreeMap<String, Record>;

fn load(file: &Path) -> io::Result<Records> {
    let text = os::files::read_optional(file)?;
    Ok(text.map(|text| serde_json::from_str(&text)).transpose()?.unwrap_or_default())
}

/// Returns the results in `file` that are not outdated at the Unix time `now_ms`. A missing file has none.
///
/// # Errors
/// Fails if the file is unreadable or corrupt.
pub fn current_health(file: &Path, now_ms: u64) -> io::Result<BTreeMap<DriveId, DeviceHealth>> {
    let convert = |(drive, record): (String, Record)| {
        let health = DeviceHealth {
            model: record.model,
            serial: record.serial,
            passed: record.passed,
            wear_ratio: record.wear_ratio,
            media_errors: record.media_errors,
            temperature_celsius: record.temperature_celsius,
            read_ms: record.read_ms,
            media_errors_rose_ms: record.media_errors_rose_ms,
        };
        let is_current = now_ms.saturating_sub(health.read_ms) < LIFETIME_MS;
        is_current.then_some((DriveId(u64::from_str_radix(&drive, 16).ok()?), health))
    };
    Ok(load(file)?.into_iter().filter_map(convert).collect())
}

/// Reads the daemon's list of drives, which may have been replaced with a link, a FIFO or a huge file.
fn listed_drives(list: &Path) -> io::Result<BTreeMap<DriveId, PathBuf>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = match std::fs::OpenOptions::new().read(true).custom_flags(flags).open(list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        opened => opened?,
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let text = io::read_to_string(file.take(DRIVE_LIST_MAX))?;
    Ok(text.lines().filter_map(crate::state_dir::parse_drive).collect())
}

/// Reads the health data of the drives that `state_dir` lists, and updates `file`. A drive that yields no data, for
/// example because it is asleep, keeps its previous record. Returns one line for the user per drive.
///
/// # Errors
/// Fails if the list cannot be read, smartctl cannot be started, or `file` cannot be written.
pub fn collect(state_dir: &Path, file: &Path, disks: &Disks) -> anyhow::Result<Vec<String>> {
    let list = state_dir.join(crate::state_dir::DRIVES);
    let drives = listed_drives(&list).with_context(|| format!("cannot read {}", list.display()))?;
    let drives = event_loop::device::slices::fold(drives.into_iter().collect(), |(id, _)| *id, |_, _| {});
    let drives: Vec<_> = drives.into_iter().map(|(drive, path)| (drive, disks.behind(&path))).collect();
    let readings =
        smartctl::read_all(drives.iter().filter_map(|(_, disk)| disk.clone()).collect::<BTreeSet<_>>())
            .context("cannot run smartctl. Install it with: apt install smartmontools")?;
    // A corrupt file is replaced, which loses only the time of the last media error.
    let mut previous = load(file).unwrap_or_default();
    let mut records = Records::new();
    let mut lines = Vec::new();
    for (drive, disk) in drives {
        let Some(disk) = disk else {
            lines.push(format!("drive {drive}: skipped, because it is not on a single physical disk"));
            continue;
        };
        let mut record = previous.remove(&drive.to_string());
        lines.push(match &readings[&disk] {
            Ok(reading) => {
                record = Some(reading.clone().after(record.as_ref(), os::wall_ms()));
                format!("drive {drive}: read {} ({})", disk.display(), reading.model)
            }
            Err(reason) => format!("drive {drive}: no data from {}: {reason}", disk.display()),
        });
        records.extend(record.map(|record| (drive.to_string(), record)));
    }
    store(file, &records).with_context(|| format!("cannot write {}", file.display()))?;
    Ok(lines)
}

fn store(file: &Path, records: &Records) -> io::Result<()> {
    let file = std::path::absolute(file)?;
    let name = file.file_name().and_then(|name| name.to_str());
    let (directory, name) =
        file.parent().zip(name).ok_or_else(|| io::Error::other("not the path of a file"))?;
    std::fs::create_dir_all(directory)?;
    os::files::replace(directory, name, serde_json::to_string_pretty(records)? + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_increase_on_the_same_device_counts_as_a_new_error() {
        let mut record: Option<Record> = None;
        for (now_ms, serial, media_errors, rose_ms) in [
            (1, "a", Some(3), None),
            (2, "a", None, None),
            (3, "a", Some(4), Some(3)),
            (4, "a", Some(4), Some(3)),
            (5, "b", Some(9), None),
        ] {
            let reading = Record { serial: serial.into(), media_errors, ..Record::default() };
            let new = reading.after(record.as_ref(), now_ms);
            assert_eq!((new.read_ms, new.media_errors_rose_ms), (now_ms, rose_ms));
            record = Some(new);
        }
    }

    #[test]
    fn outdated_results_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("smart/health.json");
        assert!(current_health(&file, 0).unwrap().is_empty());
        store(&file, &[(DriveId(0xab).to_string(), Record { read_ms: 5, ..Record::default() })].into())
            .unwrap();
        assert_eq!(current_health(&file, LIFETIME_MS).unwrap()[&DriveId(0xab)].read_ms, 5);
        assert!(current_health(&file, LIFETIME_MS + 5).unwrap().is_empty());
    }

    #[test]
    fn a_list_of_drives_that_is_a_link_or_a_fifo_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [list, link, fifo] = ["list", "link", "fifo"].map(|name| dir.path().join(name));
        std::fs::write(&list, "2a /dev/sda\nrubbish\n").unwrap();
        std::os::unix::fs::symlink(&list, &link).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        assert_eq!(listed_drives(&list).unwrap(), [(DriveId(42), "/dev/sda".into())].into());
        assert!(listed_drives(&link).is_err() && listed_drives(&fifo).is_err());
    }
}
