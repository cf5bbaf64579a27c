//! The stable link to a device, and what udev must know about the device.
//!
//! The mapper creates the link itself, so that it exists without udev. Where udev runs, `55-blockd.rules` imports a
//! file of properties for each device. udev then claims the same link, which systemd needs for `/etc/fstab`.
//!
//! The links of a project are in a directory, which exists only while it has any. A volume that is named like a project
//! needs the same path for its link, so a host can map either that volume or those of the project.

use anyhow::{Context, Result, bail, ensure};
use kernel_devices::directory::ignore_missing;
use kernel_devices::program;
use kernel_devices::record::{DEFAULT_LINK_DIR, Device, Record};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The directory from which the udev rule imports the file that is named like the device.
const PROPERTIES_DIR: &str = "/run/blockd/map/.udev";
const LOCK_TIMEOUT: Duration = Duration::from_secs(45);
/// How often a link is created again because another mapper or udev has just removed its empty directory.
const LINK_ATTEMPTS: usize = 5;
const RULES: &str = include_str!("../../../../../deploy/debian/blockd.rules");
const RULES_DIR: &str = "/run/udev/rules.d";
/// With the name of the package's file, this one would override it.
const RULES_FILE: &str = "55-blockd-pod.rules";
/// udev looks for new rules before an event, unless it has done so within three seconds.
const RELOAD_DELAY: Duration = Duration::from_secs(4);

fn has_udev() -> bool {
    Path::new("/run/udev/control").exists()
}

/// Gives a host without the package its udev rules until it reboots, and returns once they apply to new devices.
pub fn install_rules() -> Result<()> {
    if !has_udev() {
        return Ok(());
    }
    let path = Path::new(RULES_DIR).join(RULES_FILE);
    if fs::read_to_string(&path).ok().as_deref() != Some(RULES) {
        fs::create_dir_all(RULES_DIR)
            .and_then(|()| os::files::replace(Path::new(RULES_DIR), RULES_FILE, RULES))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    let age = path.metadata()?.modified()?.elapsed().unwrap_or_default();
    std::thread::sleep(RELOAD_DELAY.saturating_sub(age));
    Ok(())
}

/// Keeps other mappers from choosing a device number until the result is dropped. Two that chose the same number
/// would overwrite each other's properties.
pub fn lock_numbers() -> Result<Option<File>> {
    if !has_udev() {
        return Ok(None);
    }
    fs::create_dir_all(PROPERTIES_DIR).context(PROPERTIES_DIR)?;
    let directory = File::open(PROPERTIES_DIR).context(PROPERTIES_DIR)?;
    ensure!(os::files::lock(&directory, LOCK_TIMEOUT)?, "another mapping is stuck creating its device");
    Ok(Some(directory))
}

/// Writes the properties for udev. This must precede the device's first event, on which udev probes its contents.
pub fn announce(name: &str, record: &Record, device: Device) -> Result<()> {
    if !has_udev() {
        return Ok(());
    }
    let mut properties = format!("BLOCKD_MAPPING={}\nBLOCKD_VOLUME={name}\n", record.label());
    // A container has no udevadm for `settle`, so udev must leave its links alone.
    if record.options.link_dir == Path::new(DEFAULT_LINK_DIR) && !record.options.is_in_container() {
        properties += &format!("BLOCKD_LINK=blockd/{name}\n");
    }
    if record.options.no_scan {
        properties += "UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG=1\n";
    }
    // bcache probes devices by itself. This flag can also hide a device from systemd, which `/etc/fstab` needs.
    if record.options.published.is_some() {
        properties += "DM_UDEV_DISABLE_OTHER_RULES_FLAG=1\n";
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

/// Returns the kernel's name of the device that a link points to. udev's links are relative.
fn target(link: &Path) -> Option<String> {
    Some(link.read_link().ok()?.file_name()?.to_str()?.into())
}

/// Like [`target`], but only for a device that is in service.
fn live_target(link: &Path) -> Option<String> {
    target(link).filter(|target| {
        let size = fs::read_to_string(Path::new("/sys/block").join(target).join("size"));
        size.is_ok_and(|sectors| sectors.trim() != "0")
    })
}

/// Returns whether udev would give the link `name` to a partition of the device with the link `disk`.
fn is_partition_link(name: &Path, disk: &Path) -> bool {
    name.to_string_lossy()
        .rsplit_once("-part")
        .is_some_and(|(stem, number)| Path::new(stem) == disk && number.parse::<u32>().is_ok())
}

/// One mapping's link.
pub struct Link {
    path: PathBuf,
    /// The directory of the volume's project, if it has one.
    project_dir: Option<PathBuf>,
}

impl Link {
    pub fn new(name: &str, record: &Record) -> Link {
        let link_dir = &record.options.link_dir;
        let project_dir = proto::names::project_of(name).map(|project| link_dir.join(project));
        Link { path: link_dir.join(name), project_dir }
    }

    /// Fails if another mapping needs the path, as when two nodes on one host map the same name.
    pub fn check_free(&self) -> Result<()> {
        if let Some(target) = live_target(&self.path) {
            bail!("{} already leads to /dev/{target}, which belongs to another mapping", self.path.display());
        }
        // Partitions can appear at any time, so the names conflict even if the disk has none yet.
        let siblings = self.path.parent().and_then(|dir| dir.read_dir().ok()).into_iter().flatten().flatten();
        for other in siblings.map(|entry| entry.path()) {
            let collides = is_partition_link(&self.path, &other) || is_partition_link(&other, &self.path);
            ensure!(
                !collides || live_target(&other).is_none(),
                "{} and {} would look like a disk and its partition; rename this volume, or unmap the other",
                self.path.display(),
                other.display()
            );
        }
        let has_links = |dir: &&PathBuf| dir.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let taken_dir = self.project_dir.as_ref().filter(|dir| live_target(dir).is_some());
        if let Some(path) = taken_dir.or(Some(&self.path).filter(has_links)) {
            bail!(
                "a volume and a project of the same name both need {}; rename that volume, or unmap the other",
                path.display()
            );
        }
        Ok(())
    }

    pub fn create(&self, device: Device) -> Result<()> {
        let is_current = || target(&self.path) == Some(device.name());
        if is_current() {
            return Ok(());
        }
        self.check_free()?;
        let create = || {
            for stale in self.project_dir.iter().chain([&self.path]).filter(|path| path.is_symlink()) {
                ignore_missing(fs::remove_file(stale))?;
            }
            if self.path.is_dir() {
                ignore_missing(fs::remove_dir(&self.path))?;
            }
            fs::create_dir_all(self.path.parent().unwrap_or(&self.path))?;
            std::os::unix::fs::symlink(device.path(), &self.path)
        };
        let mut created = create();
        for _ in 1..LINK_ATTEMPTS {
            if created.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                created = create();
            }
        }
        // udev may have been faster.
        let created = created.or_else(|error| if is_current() { Ok(()) } else { Err(error) });
        created.with_context(|| format!("cannot create {}", self.path.display()))
    }

    pub fn remove(&self, device: Device) {
        if target(&self.path) == Some(device.name()) {
            let _ = fs::remove_file(&self.path);
        }
        if let Some(dir) = &self.project_dir {
            // This fails while the project has other links.
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_numbered_suffix_collides_with_a_partition() {
        let collides = |name: &str| is_partition_link(Path::new(name), Path::new("/dev/blockd/data"));
        assert!(collides("/dev/blockd/data-part1") && collides("/dev/blockd/data-part12"));
        for name in ["data", "data-part", "data-partner", "data2-part1", "data-part1-part1"] {
            assert!(!collides(&format!("/dev/blockd/{name}")), "{name}");
        }
    }
}
