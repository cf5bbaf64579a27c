//! Finds out whether a device is in use, and flushes it before it is removed.

use crate::program;
use crate::record::Device;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags};
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// The exit code of `blockd-map --flush` if the kernel has claimed the device.
const EXIT_CLAIMED: u8 = 4;
/// How long a process may take to close the device, such as a guest that is just exiting.
const CLOSE_GRACE: Duration = Duration::from_secs(2);
/// The same for udev, which opens the device after every change and always closes it again.
const UDEV_GRACE: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Why a device cannot be removed safely.
pub enum Obstacle {
    /// The text completes the sentence "the device is ...".
    InUse(String),
    /// The flush failed or timed out.
    Flush(String),
}

/// Checks that nothing uses the device, and makes its writes durable. `mapper` is the path of `blockd-map`.
pub fn prepare_removal(device: Device, mapper: &Path, flush_timeout: Duration) -> Result<(), Obstacle> {
    let start = Instant::now();
    loop {
        let parts = device.sysfs_with_partitions();
        let numbers: Vec<String> = parts
            .iter()
            .filter_map(|part| Some(fs::read_to_string(part.join("dev")).ok()?.trim().into()))
            .collect();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        if let Some(user) = find_mount(&mounts, &numbers).or_else(|| find_holder(&parts)) {
            return Err(Obstacle::InUse(user));
        }
        let result = find_process(&numbers)
            .map_or_else(|| flush_in_child(device, mapper, flush_timeout), |user| Err(Obstacle::InUse(user)));
        match &result {
            Err(Obstacle::InUse(user)) if user.contains("udev") && start.elapsed() < UDEV_GRACE => {}
            Err(Obstacle::InUse(_)) if start.elapsed() < CLOSE_GRACE => {}
            _ => return result,
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// `numbers` have the form `MAJOR:MINOR`, like the third field in `proc_pid_mountinfo(5)`.
fn find_mount(mountinfo: &str, numbers: &[String]) -> Option<String> {
    mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ');
        let number = fields.nth(2)?;
        let mount_point = fields.nth(1)?;
        numbers
            .iter()
            .any(|own| own == number)
            .then(|| format!("mounted on {}", mount_point.replace("\\040", " ")))
    })
}

/// Finds a device that is stacked on this one, such as a logical volume.
fn find_holder(parts: &[PathBuf]) -> Option<String> {
    let holder = parts.iter().find_map(|part| part.join("holders").read_dir().ok()?.next()?.ok())?;
    let name = fs::read_to_string(holder.path().join("dm/name"));
    let name =
        name.map_or_else(|_| holder.file_name().display().to_string(), |name| format!("mapper/{name}"));
    Some(format!("held by /dev/{}", name.trim()))
}

fn find_process(numbers: &[String]) -> Option<String> {
    let is_device = |descriptor: fs::DirEntry| {
        // Without this flag, the call would block on a file of an unresponsive NFS or FUSE server.
        rustix::fs::statx(CWD, descriptor.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).is_ok_and(
            |file| {
                FileType::from_raw_mode(file.stx_mode.into()) == FileType::BlockDevice
                    && numbers.contains(&format!("{}:{}", file.stx_rdev_major, file.stx_rdev_minor))
            },
        )
    };
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        process.path().join("fd").read_dir().ok()?.flatten().any(is_device).then_some(())?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("open in process {pid} ({})", name.trim()))
    })
}

fn flush_in_child(device: Device, mapper: &Path, timeout: Duration) -> Result<(), Obstacle> {
    let output = program::output(Command::new(mapper).arg("--flush").arg(device.path()), timeout)
        .map_err(|error| Obstacle::Flush(format!("{error:#}")))?;
    match output.status.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(EXIT_CLAIMED) => Err(Obstacle::InUse(
            "claimed by the kernel, for example as a mount in a container or as swap".into(),
        )),
        _ if is_gone(device) => Ok(()),
        _ => Err(Obstacle::Flush(String::from_utf8_lossy(&output.stderr).trim().into())),
    }
}

/// Returns whether another program has removed the device, which then has nothing to flush. For example, Proxmox VE
/// stops a container with `umount -d`, which detaches a loop device.
fn is_gone(device: Device) -> bool {
    fs::read_to_string(device.sysfs().join("size"))
        .map_or_else(|error| error.kind() == std::io::ErrorKind::NotFound, |sectors| sectors.trim() == "0")
}

/// Implements `blockd-map --flush DEVICE`.
pub fn flush(device: &Path) -> ExitCode {
    // An exclusive open fails if the kernel uses the device or a partition, in any mount namespace.
    match File::options().read(true).custom_flags(libc::O_EXCL).open(device).and_then(|file| file.sync_all())
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => ExitCode::from(EXIT_CLAIMED),
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mounted_partition_is_found_by_its_exact_number() {
        let mountinfo = "30 1 43:2048 / /other rw - ext4 /dev/nbd64 rw\n\
                         31 1 43:1 / /srv/my\\040data rw shared:7 - xfs /dev/nbd0p1 rw\n";
        assert_eq!(
            find_mount(mountinfo, &["43:0".into(), "43:1".into()]).unwrap(),
            "mounted on /srv/my data"
        );
        assert_eq!(find_mount(mountinfo, &["43:20".into()]), None);
    }
}
