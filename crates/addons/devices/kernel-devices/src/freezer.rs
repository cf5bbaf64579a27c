//! The process that freezes and thaws the ext4 and XFS file systems on one device.
//!
//! Its *note* is a file that names each partition from before its freeze until after its thaw. The process locks the
//! note, so the names in an unlocked note are those that a killed process has left frozen.

use crate::directory::Directory;
use crate::program;
use crate::record::Device;
use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{NoArg, Opcode, opcode};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The longest freeze, unless the device itself does not respond.
pub const LIMIT: Duration = Duration::from_secs(10);
/// From `linux/fs.h`, like [`FITHAW`].
const FIFREEZE: Opcode = opcode::read_write::<libc::c_int>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<libc::c_int>(b'X', 120);

fn set_frozen(mount: &File, is_frozen: bool) -> rustix::io::Result<()> {
    // SAFETY: the kernel ignores the argument of both requests.
    unsafe {
        match is_frozen {
            true => rustix::ioctl::ioctl(mount, NoArg::<FIFREEZE>::new()),
            false => rustix::ioctl::ioctl(mount, NoArg::<FITHAW>::new()),
        }
    }
}

/// Returns the kernel's names for the device and its partitions, as far as they are mounted in any namespace.
pub fn mounted_parts(device: Device) -> Vec<String> {
    let parts = device.sysfs_with_partitions();
    let names = parts.iter().filter_map(|part| part.file_name()?.to_str());
    names.filter(|name| mounted_type(name).is_some()).map(String::from).collect()
}

fn mounted_type(part: &str) -> Option<&'static str> {
    ["ext4", "xfs"].into_iter().find(|kind| Path::new("/sys/fs").join(kind).join(part).exists())
}

/// Opens the root of a file system that was unmounted while it was frozen. The kernel keeps such a file system, and
/// its device busy, until it is thawed. The new mount has no path, and ends when the directory is closed.
fn open_unmounted(part: &str) -> rustix::io::Result<File> {
    let context = mount::fsopen(mounted_type(part).ok_or(Errno::NOENT)?, FsOpenFlags::FSOPEN_CLOEXEC)?;
    mount::fsconfig_set_string(&context, "source", format!("/dev/{part}"))?;
    mount::fsconfig_create(&context)?;
    let root = mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    rustix::fs::openat(&root, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map(File::from)
}

/// Opens a directory of the file system on `part`. That also keeps it from being unmounted while it is frozen.
fn open_mount(part: &str) -> Result<File> {
    let number = fs::read_to_string(format!("/sys/class/block/{part}/dev"))?;
    // This process or the mount may be in a container.
    let others = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let mut namespaces = BTreeSet::new();
    std::iter::once(PathBuf::from("/proc/self"))
        .chain(others)
        .filter(|process| fs::read_link(process.join("ns/mnt")).is_ok_and(|id| namespaces.insert(id)))
        .find_map(|process| open_mount_of(&process, number.trim()))
        .with_context(|| format!("cannot see where {part} is mounted; in a pod, check node.kubeletDir"))
}

/// `number` has the form `MAJOR:MINOR`, like the third field in `proc_pid_mountinfo(5)`.
fn open_mount_of(process: &Path, number: &str) -> Option<File> {
    let table = fs::read(process.join("mountinfo")).ok()?;
    String::from_utf8_lossy(&table).lines().filter(|line| line.split(' ').nth(2) == Some(number)).find_map(
        |line| {
            let path = format!("{}/root{}", process.display(), line.split(' ').nth(4)?.replace("\\040", " "));
            let directory = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path).ok()?;
            // After an unmount, the path leads to another file system, such as the host's root.
            let found = directory.metadata().ok()?.dev();
            (format!("{}:{}", rustix::fs::major(found), rustix::fs::minor(found)) == number)
                .then_some(directory)
        },
    )
}

/// Locks the note, thaws the file systems that it names, and empties it.
fn recover(path: &Path, device: Device) -> Result<File> {
    let note = File::options().read(true).append(true).create(true).open(path)?;
    note.lock()?;
    let names = io::read_to_string(&note)?;
    for part in mounted_parts(device).iter().filter(|part| names.lines().any(|name| name == part.as_str())) {
        let mount = open_mount(part).or_else(|error| open_unmounted(part).context(error))?;
        match set_frozen(&mount, false) {
            Ok(()) | Err(Errno::INVAL) => {}
            Err(error) => return Err(error).with_context(|| format!("cannot thaw {part}")),
        }
    }
    note.set_len(0)?;
    Ok(note)
}

/// Implements `blockd-map --thaw NOTE DEVICE`, with the device as JSON.
///
/// # Errors
/// Fails if a file system stays frozen.
pub fn thaw(note: &Path, device: &str) -> Result<()> {
    recover(note, serde_json::from_str(device)?).map(drop)
}

/// Implements `blockd-map --freeze NOTE DEVICE`. It freezes, prints a line, and thaws when its standard input ends.
///
/// # Errors
/// Fails unless all file systems stayed frozen until then.
pub fn freeze(note: &Path, device: &str) -> Result<()> {
    // With its own name, the process survives `killall blockd-map`.
    let _ = fs::write("/proc/self/comm", "blockd-freezer");
    let device: Device = serde_json::from_str(device)?;
    let note = recover(note, device)?;
    let mut frozen = Vec::new();
    let held = hold(&note, device, &mut frozen);
    let errors = Vec::from_iter(frozen.iter().rev().filter_map(|mount| set_frozen(mount, false).err()));
    ensure!(errors.iter().all(|error| *error == Errno::INVAL), "cannot thaw {}: {errors:?}", device.name());
    note.set_len(0)?;
    ensure!(errors.is_empty(), "another program has thawed {} during the snapshot", device.name());
    held.context("the snapshot is only crash-consistent")
}

/// Adds each file system to `frozen` once it is, and returns when they must be thawed.
fn hold(mut note: &File, device: Device, frozen: &mut Vec<File>) -> Result<()> {
    let parts = mounted_parts(device);
    let mounts = parts.iter().map(|part| open_mount(part)).collect::<Result<Vec<_>>>()?;
    ensure!(!mounts.is_empty(), "{} was unmounted", device.name());
    // Writers can continue during this writeback, which leaves less for the one that stops them.
    let start = Instant::now();
    mounts.iter().try_for_each(rustix::fs::syncfs).context("cannot write back the cache")?;
    ensure!(start.elapsed() < LIMIT, "the writeback took {} seconds", start.elapsed().as_secs());

    let (sender, released) = mpsc::channel();
    std::thread::spawn(move || sender.send(io::stdin().read_exact(&mut [0]).is_ok()));
    let start = Instant::now();
    for (part, mount) in parts.iter().zip(mounts) {
        note.write_all(format!("{part}\n").as_bytes())?;
        let result = set_frozen(&mount, true);
        ensure!(result != Err(Errno::BUSY), "another program has frozen {part}");
        result.with_context(|| format!("cannot freeze {part}"))?;
        frozen.push(mount);
    }
    writeln!(io::stdout())?;
    let is_released = released.recv_timeout(LIMIT.saturating_sub(start.elapsed())).is_ok();
    ensure!(is_released, "the cluster did not finish within {} seconds", LIMIT.as_secs());
    Ok(())
}

/// The freezer's note, in the mapping's directory.
const NOTE: &str = "frozen";

/// This path works even after an upgrade has replaced the program.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// Thaws the file systems that a killed freezer has left frozen. `mapper` is the path of `blockd-map`.
pub fn thaw_leftovers(directory: &Directory, mapper: &Path) -> Result<()> {
    if directory.path.join(NOTE).metadata().is_ok_and(|note| note.len() > 0)
        && let Some(device) = mounted_device(directory)?
    {
        program::run(&mut command(mapper, "--thaw", directory, device)?)?;
        tracing::warn!(volume = directory.name, "ended a freeze that another process had begun");
    }
    Ok(())
}

/// Returns the device of a mapping if a file system on it is mounted.
pub fn mounted_device(directory: &Directory) -> Result<Option<Device>> {
    let device = directory.load()?.and_then(|record| record.device);
    Ok(device.filter(|device| !mounted_parts(*device).is_empty()))
}

/// Returns the command that runs `mapper` as a freezer. `action` is `--freeze` or `--thaw`.
pub fn command(mapper: &Path, action: &str, directory: &Directory, device: Device) -> Result<Command> {
    let mut command = Command::new(mapper);
    command.arg(action).arg(directory.path.join(NOTE)).arg(serde_json::to_string(&device)?);
    Ok(command)
}
