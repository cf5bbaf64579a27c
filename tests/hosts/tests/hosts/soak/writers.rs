//! Guests that write through QEMU's block layer, and read everything back three times a minute.

use super::evidence;
use anyhow::{Result, ensure};
use e2e::load::Progress;
use e2e::{files, wait_until};
use hosts::Host;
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
