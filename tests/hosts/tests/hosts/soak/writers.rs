//! Guests that write through QEMU's block layer, and read everything back three times a minute.

use super::evidence;
use anyhow::{Result, ensure};
use e2e::load::Progress;
use e2e::{files, wait_until};
use hosts::Host;
use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;

pub struct Writer {
    pub volume: &'static str,
    /// The index of the guest's host.
    pub host: usize,
}

pub const WRITERS: [Writer; 4] = [
    Writer { volume: "plain", host: 0 },
    Writer { volume: "clone", host: 1 },
    Writer { volume: "secret", host: 3 },
    Writer { volume: "pair", host: 4 },
];

impl Writer {
    /// Starts the guest. After a crash of its host, it first checks its earlier writes.
    pub fn start(&self, host: &Host) -> Result<()> {
        let volume = self.volume;
        fs::write(self.file("sh"), include_str!("writer.sh"))?;
        crate::guest::start_qemu(host, volume, "x-iops-write=25")?;
        host.sh(&format!(
            "systemd-run --unit load --property StandardOutput=append:/soak/{volume}.out \
                sh -e /soak/{volume}.sh 'nbd+unix:///?socket=/run/guest.sock' /soak/{volume}"
        ))
        .map(drop)
    }

    /// Fails if the guest has seen an I/O error, a stall of over a minute or wrong data, any of which ends it.
    pub fn check(&self, host: &Host) -> Result<()> {
        ensure!(
            host.sh("systemctl is-active load").is_ok() || self.file("done").exists(),
            "the guest of volume {} on {} has failed:\n{}",
            self.volume,
            host.name(),
            files::tail(&self.file("out"), 25)
        );
        Ok(())
    }

    /// Gives up the writes that the guest had not yet made durable when all hosts lost power.
    pub fn forget_unflushed_writes(&self) -> Result<()> {
        let log = self.log()?;
        let durable = without_unflushed_acknowledgements(&log);
        let count = log.lines().count() - durable.lines().count();
        evidence::note(&format!("{}: {count} writes were not flushed, and may be lost", self.volume))?;
        Ok(fs::write(self.file("writes"), durable)?)
    }

    /// Asks the guest to exit after its next check.
    pub fn request_stop(&self) -> Result<()> {
        Ok(fs::write(self.file("stop"), "")?)
    }

    /// Waits for the guest's last check.
    pub fn finish(&self, host: &Host) -> Result<()> {
        wait_until("a guest's last check", 180, || self.check(host).map(|()| self.file("done").exists()))?;
        let Progress { writes, errors, .. } = Progress::of_log(&self.log()?)?;
        ensure!(writes > 0 && errors == 0, "{}: {writes} writes, {errors} errors", self.volume);
        evidence::note(&format!("{}: {writes} writes, none lost", self.volume))
    }

    /// Returns the log of `blockctl load`.
    pub fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.file("writes"))?)
    }

    fn file(&self, extension: &str) -> PathBuf {
        evidence::path(self.volume).with_extension(extension)
    }
}

/// Removes the acknowledgements that follow the start of the last completed flush, except those of writes with FUA.
///
/// `load check` then accepts either outcome of these writes. Its option `--flushed-only` would not do, because the next
/// flush of the restarted guest would seem to cover them.
fn without_unflushed_acknowledgements(log: &str) -> String {
    // Only one flush is in flight at a time.
    let lines = Vec::from_iter(log.split_inclusive('\n'));
    let completion = lines.iter().rposition(|line| line.starts_with("D ")).unwrap_or(0);
    let flush = lines[..completion].iter().rposition(|line| line.starts_with("F ")).unwrap_or(0);

    let mut with_fua = HashSet::new();
    let mut kept = String::new();
    for (index, line) in lines.into_iter().enumerate() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["R", ..] => with_fua.clear(),
            ["S", _, sequence, _, _, "1"] => _ = with_fua.insert(sequence),
            ["A", _, sequence] if index > flush && !with_fua.contains(sequence) => continue,
            _ => {}
        }
        kept.push_str(line);
    }
    kept
}

#[test]
fn a_power_cut_must_spare_flushed_writes_and_those_with_fua() {
    let flushed = "R 0 7 4096\nS 1 1 0 4096 0\nS 2 2 0 4096 0\nS 3 3 0 4096 1\nA 4 1\nF 5 1\n";
    let log = format!("{flushed}A 6 2\nD 7 1\nA 8 3\nF 9 2\n");
    assert_eq!(without_unflushed_acknowledgements(&log), format!("{flushed}D 7 1\nA 8 3\nF 9 2\n"));
}
