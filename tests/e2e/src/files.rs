//! Logs, configuration files and loop devices.

use crate::Run;
use anyhow::Result;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

/// Returns the last `count` lines of a log, or nothing if it cannot be read.
pub fn tail(log: &Path, count: usize) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines = Vec::from_iter(text.lines());
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Sets a top-level key in a daemon's configuration file.
pub fn set_key(config: &Path, key: &str, value: impl std::fmt::Display) -> Result<()> {
    let text = fs::read_to_string(config)?;
    let others = text.lines().filter(|line| line.split(' ').next() != Some(key));
    Ok(fs::write(config, others.fold(format!("{key} = {value}\n"), |text, line| text + line + "\n"))?)
}

/// A loop device. The kernel removes it when nothing has it open any more, even if this process is killed.
pub struct LoopDevice {
    /// The device's path, such as `/dev/loop0`.
    pub path: String,
    _open: File,
}

impl LoopDevice {
    /// Creates a device with the contents of `file`. `options` are those of `losetup`.
    pub fn new(file: &Path, options: &str) -> Result<LoopDevice> {
        let output = Command::new("losetup").words("--find --show").words(options).arg(file).run()?;
        let path = output.trim().to_owned();
        let open = File::open(&path);
        // Detaching a device that is open takes effect when it is closed.
        Command::new("losetup").args(["--detach", &path]).run()?;
        Ok(LoopDevice { path, _open: open? })
    }
}
