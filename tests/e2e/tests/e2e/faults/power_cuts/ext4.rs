//! A guest that keeps the kernel's ext4 busy on a volume, and the check of that file system after a power cut.

use super::contents::Contents;
use crate::compressible_bytes;
use anyhow::{Context, Result, ensure};
use e2e::files::LoopDevice;
use e2e::{Cluster, Process, Run, wait_until, watchdog};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

/// The programs that this module runs.
pub const PROGRAMS: &[&str] = &["nbdfuse", "losetup", "mount", "mke2fs", "e2fsck", "debugfs"];
/// The guest keeps this many of its newest files.
const KEPT_FILES: u64 = 40;

fn file_contents(number: u64) -> Vec<u8> {
    compressible_bytes(1000 + 3001 * usize::try_from(number % 17).expect("a small number"), number)
}

/// Creates one file durably, and deletes an old one.
fn replace_file(dir: &Path, number: u64) -> std::io::Result<()> {
    let mut file = File::create(dir.join("new"))?;
    file.write_all(&file_contents(number))?;
    file.sync_all()?;
    fs::rename(dir.join("new"), dir.join(number.to_string()))?;

    if let Some(old) = number.checked_sub(KEPT_FILES) {
        fs::remove_file(dir.join(old.to_string()))?;
    }
    File::open(dir)?.sync_all()
}

/// A mounted file system with a thread that writes to it until a write fails.
pub struct Guest {
    /// The process that presents the volume as a file in `export_dir`.
    nbdfuse: Option<Process>,
    export_dir: PathBuf,
    mount_point: PathBuf,
    writer: Option<JoinHandle<()>>,
    /// The number of files that are durable.
    synced_files: Arc<AtomicU64>,
    /// Unmounts both file systems if the test is killed.
    _watchdog: Process,
}

impl Guest {
    /// Formats and mounts the volume, and returns once the guest has begun to delete files.
    pub fn start(cluster: &Cluster, node: &str, volume: &str) -> Result<Guest> {
        let [export_dir, mount_point] = ["export", "mount"].map(|name| cluster.path(name));
        fs::create_dir(&export_dir)?;
        fs::create_dir(&mount_point)?;
        let export = export_dir.join("disk");
        let nbdfuse =
            cluster.program("nbdfuse").words("-C 1").arg(&export).arg(cluster.uri(node, volume)).start()?;
        let synced_files = Arc::<AtomicU64>::default();
        let _watchdog =
            watchdog(r#"umount --lazy "$0" "$1""#).args([&mount_point, &export_dir]).start_uncaptured()?;
        let mut guest =
            Guest { nbdfuse: Some(nbdfuse), export_dir, mount_point, writer: None, synced_files, _watchdog };
        wait_until("nbdfuse to present the volume", 60, || Ok(export.exists()))?;

        let device = LoopDevice::new(&export, "")?;
        Command::new("mke2fs")
            .words("-q -t ext4 -b 4096 -N 256 -E nodiscard,lazy_journal_init")
            .arg(&device.path)
            .run()?;
        Command::new("mount").arg(&device.path).arg(&guest.mount_point).run()?;

        let dir = guest.mount_point.clone();
        let synced_files = guest.synced_files.clone();
        guest.writer = Some(std::thread::spawn(move || {
            while replace_file(&dir, synced_files.load(Ordering::SeqCst)).is_ok() {
                synced_files.fetch_add(1, Ordering::SeqCst);
            }
        }));
        wait_until("the guest to write files", 120, || {
            Ok(guest.synced_files.load(Ordering::SeqCst) > KEPT_FILES)
        })?;
        Ok(guest)
    }

    /// Ends the guest after its host has lost power. Returns the number of files that it has made durable.
    pub fn stop(self) -> u64 {
        let synced_files = self.synced_files.clone();
        drop(self);
        synced_files.load(Ordering::SeqCst)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Without nbdfuse, all I/O fails at once. That ends the writer, and keeps the unmount from reaching the volume.
        drop(self.nbdfuse.take());
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
        for dir in [&self.mount_point, &self.export_dir] {
            let _ = Command::new("umount").arg("--lazy").arg(dir).run();
        }
    }
}

/// The state of the file system after its journal was replayed.
pub struct Findings {
    /// The questions that `e2fsck` asks. A consistent file system causes none.
    pub problems: Vec<String>,
    /// Whether `e2fsck -y` leaves a consistent file system.
    pub is_repaired: bool,
    /// The number of durable files that are missing or have other contents, after that repair.
    pub lost_files: usize,
}

/// Checks a copy of the volume. `synced_files` is the result of [`Guest::stop`].
pub fn check(cluster: &Cluster, contents: &Contents, synced_files: u64) -> Result<Findings> {
    fs::write(cluster.path("ext4.raw"), &contents.bytes)?;
    let e2fsck = |options: &str| cluster.program("e2fsck").words(options).arg("ext4.raw").outcome();

    // Replaying the journal is part of every mount after a crash, and no repair.
    let replay = e2fsck("-p -E journal_only")?;
    let inspection = e2fsck("-fn")?;
    let mut problems = Vec::new();
    if replay.status.code().context("e2fsck was killed")? > 1 {
        problems.push(format!("The journal cannot be replayed: {}", replay.text().trim()));
    }
    if !inspection.status.success() {
        let text = inspection.text();
        let findings = text.lines().filter(|line| !line.is_empty() && !line.starts_with("Pass "));
        problems.extend(findings.map(str::to_owned));
        ensure!(!problems.is_empty(), "{inspection}");
    }

    e2fsck("-fy")?;
    let is_repaired = e2fsck("-fn")?.status.success();

    // The guest may have deleted the oldest file while it created one that was not durable yet.
    fs::create_dir(cluster.path("files"))?;
    cluster.program("debugfs").args(["-R", "rdump / files", "ext4.raw"]).outcome()?;
    let is_intact = |number: u64| {
        fs::read(cluster.path(&format!("files/{number}"))).is_ok_and(|data| data == file_contents(number))
    };
    let lost_files =
        (synced_files + 1 - KEPT_FILES..synced_files).filter(|&number| !is_intact(number)).count();
    Ok(Findings { problems, is_repaired, lost_files })
}
