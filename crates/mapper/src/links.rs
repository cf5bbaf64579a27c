//! The stable link to a device, and what udev must know about the device.
//!
//! The mapper creates the link itself, so that it exists without udev. Where udev runs, `55-blockd.rules` imports a
//! file of properties for each device. udev then claims the same link, which systemd needs for `/etc/fstab`.

use crate::directory::ignore_missing;
use crate::program;
use crate::record::{DEFAULT_LINK_DIR, Device, Record};
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The directory from which the udev rule imports the file that is named like the device.
const PROPERTIES_DIR: &str = "/run/blockd/map/.udev";
const LOCK_TIMEOUT: Duration = Duration::from_secs(45);

fn has_udev() -> bool {
    Path::new("/run/udev/control").exists()
}

/// Keeps other mappers from choosing a device number until the result is dropped. Two that chose the same number
/// would overwrite each other's properties.
pub fn lock_numbers() -> Result<Option<File>> {
    if !has_udev() {
        return Ok(None);
    }
    fs::create_dir_all(PROPERTIES_DIR).context(PROPERTIES_DIR)?;
    let directory = File::open(PROPERTIES_DIR).context(PROPERTIES_DIR)?;
    ensure!(daemon::files::lock(&directory, LOCK_TIMEOUT)?, "another mapping is stuck creating its device");
    Ok(Some(directory))
}

/// Writes the properties for udev. This must precede the device's first event, on which udev probes its contents.
pub fn announce(name: &str, record: &Record, device: Device) -> Result<()> {
    if !has_udev() {
        return Ok(());
    }
    let mut properties = format!("BLOCKD_MAPPING={}\nBLOCKD_VOLUME={name}\n", record.label());
    if record.options.link_dir == Path::new(DEFAULT_LINK_DIR) {
        properties += &format!("BLOCKD_LINK=blockd/{name}\n");
    }
    if record.options.no_scan {
        properties += "UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG=1\n";
    }
    fs::create_dir_all(PROPERTIES_DIR).context(PROPERTIES_DIR)?;
    fs::write(Path::new(PROPERTIES_DIR).join(device.name()), properties).context(PROPERTIES_DIR)
}

/// Deletes the properties, unless the device's number has passed to another mapping. Returns whether it did.
pub fn retract(record: &Record, device: Device) -> bool {
    let path = Path::new(PROPERTIES_DIR).join(device.name());
    fs::read_to_string(&path).is_ok_and(|text| text.contains(&record.label()))
        && fs::remove_file(path).is_ok()
}

/// Makes udev drop its links to a disconnected device that still exists because it is open.
pub fn refresh(device: Device) {
    for part in device.sysfs_with_partitions() {
        let _ = fs::write(part.join("uevent"), "change");
    }
}

/// Waits briefly until udev has processed its events. Before that, it may have the device open, or may still
/// remove the link on behalf of an earlier device.
pub fn settle() {
    if has_udev() {
        let _ = program::run(Command::new("udevadm").args(["settle", "--timeout=3"]));
    }
}

/// The path of one mapping's link.
pub struct Link(PathBuf);

impl Link {
    pub fn new(name: &str, record: &Record) -> Link {
        Link(record.options.link_dir.join(name))
    }

    /// Returns the kernel's name of the device that the link points to. udev's links are relative.
    fn target(&self) -> Option<String> {
        Some(self.0.read_link().ok()?.file_name()?.to_str()?.into())
    }

    /// Fails if the link leads to a device that is in service, as when two nodes on one host map the same name.
    pub fn check_free(&self) -> Result<()> {
        let Some(target) = self.target() else { return Ok(()) };
        let size = fs::read_to_string(Path::new("/sys/block").join(&target).join("size"));
        if size.is_ok_and(|sectors| sectors.trim() != "0") {
            bail!("{} already leads to /dev/{target}, which belongs to another mapping", self.0.display());
        }
        Ok(())
    }

    pub fn create(&self, device: Device) -> Result<()> {
        let is_current = || self.target() == Some(device.name());
        if is_current() {
            return Ok(());
        }
        self.check_free()?;
        let create = || {
            fs::create_dir_all(self.0.parent().unwrap_or(&self.0))?;
            if self.0.is_symlink() {
                ignore_missing(fs::remove_file(&self.0))?;
            }
            std::os::unix::fs::symlink(device.path(), &self.0)
        };
        // udev may have been faster.
        let created = create().or_else(|error| if is_current() { Ok(()) } else { Err(error) });
        created.with_context(|| format!("cannot create {}", self.0.display()))
    }

    pub fn remove(&self, device: Device) {
        if self.target() == Some(device.name()) {
            let _ = fs::remove_file(&self.0);
        }
    }
}
