//! Starts and controls a `powercut-fs` process.
//!
//! Tests include this file with `#[path]`, so that they do not have to link the FUSE library.

use anyhow::{Context, Result, bail, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The exit code of `powercut-fs` if it cannot mount a file system.
const CANNOT_MOUNT: i32 = 3;
/// The prerequisites for mounting, for use in skip messages.
pub const NEEDS: &str = "a power cut needs root and /dev/fuse";

/// A mounted directory that loses unflushed writes on a power cut. It is unmounted and removed on drop.
pub struct Disk {
    child: Child,
    responses: BufReader<ChildStdout>,
    pub folder: PathBuf,
}

impl Disk {
    /// Creates `folder` and mounts the file system inside it. Returns `None` if FUSE is unavailable.
    pub fn mount(program: &Path, folder: PathBuf, seed: u64) -> Result<Option<Disk>> {
        let backing_dir = folder.join("beneath");
        let at = folder.join("d");
        std::fs::create_dir_all(&backing_dir)?;
        std::fs::create_dir_all(&at)?;
        let mut c = Command::new(program);
        c.args([&backing_dir, &at]).arg(seed.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = c.spawn().with_context(|| program.display().to_string())?;
        let responses = BufReader::new(child.stdout.take().context("powercut-fs has no output")?);
        let mut disk = Disk { child, responses, folder };
        if disk.line()? == "mounted" {
            return Ok(Some(disk));
        }
        let status = disk.child.wait()?;
        if status.code() == Some(CANNOT_MOUNT) {
            Ok(None)
        } else {
            bail!("powercut-fs exited before mounting: {status}")
        }
    }

    /// Returns the mount point.
    pub fn at(&self) -> PathBuf {
        self.folder.join("d")
    }

    /// Returns the ID of the file system's process.
    #[allow(dead_code, reason = "not every test that includes this file changes the process's priority")]
    pub fn process_id(&self) -> u32 {
        self.child.id()
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.responses.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    fn request(&mut self, command: &str) -> Result<String> {
        writeln!(self.child.stdin.as_ref().context("powercut-fs has no input")?, "{command}")?;
        self.line()
    }

    /// Blocks all flushes, so that everything written until the power cut can be lost.
    #[allow(dead_code, reason = "not every test that includes this file blocks flushes")]
    pub fn hold(&mut self) -> Result<()> {
        self.request("hold").map(drop)
    }

    /// Starts a fault such as `write,flush hang`. `main.rs` lists the operations and effects.
    pub fn inject(&mut self, fault: &str) -> Result<()> {
        ensure!(self.request(fault)? == "injected", "powercut-fs has refused the fault {fault:?}");
        Ok(())
    }

    /// Makes the drive ignore flushes from now on. `mode` is a delay and a loss, such as `1000ms some`; see `main.rs`.
    #[allow(dead_code, reason = "not every test that includes this file needs a drive that ignores flushes")]
    pub fn ignore_flushes(&mut self, mode: &str) -> Result<()> {
        let response = self.request(&format!("ignore-flushes {mode}"))?;
        ensure!(response == "ignoring", "powercut-fs has refused the mode {mode:?}");
        Ok(())
    }

    /// Ends all injected faults.
    #[allow(dead_code, reason = "not every test that includes this file repairs its drive")]
    pub fn repair(&mut self) -> Result<()> {
        self.request("repair").map(drop)
    }

    /// Makes every further write take 100 ms.
    #[allow(dead_code, reason = "not every test that includes this file needs a slow drive")]
    pub fn slow_down(&mut self) -> Result<()> {
        self.inject("write 100ms")
    }

    /// Makes every further read take 100 ms.
    #[allow(dead_code, reason = "not every test that includes this file needs a slow drive")]
    pub fn slow_down_reads(&mut self) -> Result<()> {
        self.inject("read 100ms")
    }

    /// Makes every further flush take 15 ms, as on a poor consumer SSD.
    #[allow(dead_code, reason = "not every test that includes this file needs a slow drive")]
    pub fn slow_down_flushes(&mut self) -> Result<()> {
        self.inject("flush 15ms")
    }

    /// Cuts the power. Returns the number of unflushed pages, and how many of them were lost and torn.
    #[allow(dead_code, reason = "a test with a loop device keeps its file open instead")]
    pub fn off(&mut self) -> Result<[u64; 3]> {
        self.cut_power("off")
    }

    /// Like [`Disk::off`], but the open files work again after [`Disk::on`].
    #[allow(dead_code, reason = "not every test that includes this file has a loop device")]
    pub fn off_keeping_files(&mut self) -> Result<[u64; 3]> {
        self.cut_power("off-keeping-files")
    }

    fn cut_power(&mut self, command: &str) -> Result<[u64; 3]> {
        let response = self.request(command)?;
        let numbers: Vec<u64> = response.split(' ').filter_map(|n| n.parse().ok()).collect();
        numbers.try_into().map_err(|_| anyhow::anyhow!("unexpected response to a power cut: {response:?}"))
    }

    /// Restores the power.
    pub fn on(&mut self) -> Result<()> {
        self.request("on").map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
        // Removing the mount point fails while it is mounted. Leave the backing files alone in that case.
        if let Err(e) = std::fs::remove_dir(self.at()) {
            eprintln!("{} may still be mounted: {e}", self.at().display());
            return;
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
