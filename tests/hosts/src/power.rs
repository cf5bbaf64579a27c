//! The disks of a host that can lose power. Each is a loop device whose file is on `powercut-fs`.

#[path = "../../powercut-fs/src/client.rs"]
mod powercut_fs;

use anyhow::{Context, Result};
use e2e::files::LoopDevice;
use e2e::{Run, binaries, eventually};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A block device that loses unflushed writes in a power cut.
pub(crate) struct VolatileDisk {
    /// This field comes first, because the device keeps the file system busy.
    pub device: LoopDevice,
    pub file_system: powercut_fs::Disk,
    /// The contents, outside the file system. Reading them meets no fault.
    pub file: PathBuf,
}

impl VolatileDisk {
    /// Creates a sparse disk of `size` bytes in the new directory `dir`. `seed` selects the pages that it loses.
    pub fn new(dir: &Path, name: &str, size: u64, seed: u64) -> Result<VolatileDisk> {
        let program = binaries::dev()?.join("powercut-fs");
        let file_system =
            powercut_fs::Disk::mount(&program, dir.into(), seed)?.context(powercut_fs::NEEDS)?;

        // A real drive does not wait for a processor. On a busy machine, the cluster would rightly call this one slow.
        // Some containers refuse real-time priorities, which is harmless while the machine has time to spare.
        let process = file_system.process_id().to_string();
        Command::new("chrt").words("--all-tasks --rr --pid 2").arg(process).outcome()?;

        let file = dir.join("beneath").join(name);
        File::create_new(&file)?.set_len(size)?;
        let device = LoopDevice::new(&file_system.at().join(name), "")?;
        Ok(VolatileDisk { device, file_system, file })
    }

    /// Makes all requests fail, and returns the number of pages that were lost or torn.
    pub fn cut_power(&mut self) -> Result<u64> {
        let [_unflushed, lost, torn] = self.file_system.off_keeping_files()?;
        Ok(lost + torn)
    }

    /// Restores the power, once the kernel has forgotten all that it had cached of the disk.
    pub fn restore_power(&mut self) -> Result<()> {
        // An exclusive open fails while a file system is mounted, which could still write its cache back.
        let path = &self.device.path;
        eventually(60, || Ok(File::options().read(true).custom_flags(libc::O_EXCL).open(path)?))
            .with_context(|| format!("{path} is still in use"))?;
        Command::new("blockdev").args(["--flushbufs", path]).run()?;
        self.file_system.on()
    }
}
