//! The ext4 file system of a share, and the state that each server leaves on it for the next.
//!
//! | Path | Contents |
//! | --- | --- |
//! | `files/` | The exported directory |
//! | `state/IDENTITY/` | nfs-ganesha's records of the clients that may reclaim their locks |
//! | `epoch` | The epoch of the latest server, in decimal |
//! | `commit` | An empty file whose sync commits the journal |
//! | `reserve/` | Empty files that [keep inodes](crate::reserve) for the records |

use crate::error::{Error, run};
use crate::isolation::marked_record;
use rustix::fs::IFlags;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The first block of the device, which contains the primary superblock.
const FIRST_BLOCK_BYTES: usize = 4096;
/// The user and the group that may use the reserved blocks. nfs-ganesha has this group except while it acts for a
/// client, so it can write its recovery records even when a client's root has filled the share.
pub(crate) const RESERVE_ID: u32 = 4_294_967_000;
/// The length of the file `epoch`, which suffices for 64 bits.
const EPOCH_DIGITS: usize = 20;
/// The name of the file whose sync commits the journal.
pub(crate) const COMMIT_FILE: &str = "commit";

/// The empty file with which nfs-ganesha marks the record of a client that has finished reclaiming its locks.
const RECLAIM_MARKER: &str = "reclaim_complete";
/// Version 6 of nfs-ganesha has no such markers, and version 9 has them. Debian has no version in between.
const FIRST_VERSION_WITH_MARKERS: u32 = 7;

/// Whether the device may already contain files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contents {
    /// The volume was created empty, and has never been served. It is formatted unless an earlier attempt has done that.
    New,
    /// The volume may have files, and is never formatted.
    Used,
}

/// Formats the device if it is new and has no superblock.
///
/// Either condition alone could destroy files: restored metadata can call a used volume new, and a damaged file system
/// can lack its superblock. `mke2fs` writes the primary superblock last, so an interrupted run is repeated.
pub(crate) fn format_if_new(device: &Path, contents: Contents) -> Result<(), Error> {
    if contents == Contents::Used {
        return Ok(());
    }
    let mut block = [0; FIRST_BLOCK_BYTES];
    File::open(device).and_then(|file| file.read_exact_at(&mut block, 0)).map_err(Error::device)?;
    if block.iter().any(|byte| *byte != 0) {
        return Ok(());
    }
    let mut mke2fs = Command::new("mke2fs");
    // The type `default` keeps the ratio of inodes that suits a share after it has grown, however small it starts.
    mke2fs.args(["-q", "-t", "ext4", "-T", "default", "-b", "4096", "-m", "1"]);
    // The host's `mke2fs.conf` may enable this feature, which would make every commit slow. See `Journal::Fast`.
    mke2fs.args(["-O", "^fast_commit"]);
    // A new volume reads as zeroes, so its inode tables and its journal need not be written.
    mke2fs.args(["-E", "nodiscard,assume_storage_prezeroed=1"]);
    run(mke2fs.arg(device), "e2fsprogs").map(drop)
}

/// Mounts the device at the directory `at`.
pub(crate) fn mount(device: &Path, at: &Path) -> Result<(), Error> {
    // Clients create the files, so none of them may act on this host.
    let flags = MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOSYMFOLLOW;
    // With `discard`, a deleted file returns its space to the cluster. By default, ext4 would also sleep before a commit,
    // in order to gather more changes. The gate has gathered them already.
    let options =
        format!("discard,max_batch_time=0,errors=remount-ro,resuid={RESERVE_ID},resgid={RESERVE_ID}");
    let options = CString::new(options).expect("the text has no NUL");
    rustix::mount::mount(device, at, "ext4", flags, &*options).map_err(|errno| match errno {
        Errno::INVAL | Errno::UCLEAN | Errno::BADMSG => {
            Error::FileSystem(format!("it does not mount as ext4 ({errno})"))
        }
        Errno::IO => Error::device(errno.into()),
        _ => Error::host("mount ext4")(errno),
    })
}

/// The kind of journal that a file system has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Journal {
    /// 0.3.0 has formatted shares below 8 MiB without one.
    Absent,
    /// The sync of any changed file commits all earlier changes.
    Full,
    /// It has the feature `fast_commit`, with which the sync of a file leaves out the attributes of directories.
    Fast,
}

/// Reads the kind of journal from the superblock of the ext4 file system on a device.
pub(crate) fn journal(device: &Path) -> Result<Journal, Error> {
    /// The offset of `s_feature_compat` on the device, and its flags `COMPAT_HAS_JOURNAL` and `COMPAT_FAST_COMMIT`.
    const FEATURES_AT: u64 = 1024 + 0x5c;
    const HAS_JOURNAL: u32 = 0x4;
    const FAST_COMMIT: u32 = 0x400;

    let mut features = [0; 4];
    File::open(device)
        .and_then(|file| file.read_exact_at(&mut features, FEATURES_AT))
        .map_err(Error::device)?;
    let features = u32::from_le_bytes(features);
    if features & HAS_JOURNAL == 0 {
        Ok(Journal::Absent)
    } else if features & FAST_COMMIT != 0 {
        Ok(Journal::Fast)
    } else {
        Ok(Journal::Full)
    }
}

/// Makes every change of the recovery records durable at once. New directories inherit that.
///
/// nfs-ganesha also removes a record without any call, when its client has expired. If a crash brought the record back,
/// that client could reclaim a lock which another has had meanwhile.
pub(crate) fn make_records_synchronous(root: &Path) -> io::Result<()> {
    for path in recovery_records(root) {
        let directory = File::open(path)?;
        rustix::fs::ioctl_setflags(&directory, rustix::fs::ioctl_getflags(&directory)? | IFlags::DIRSYNC)?;
    }
    Ok(())
}

/// A second mount of the file system on top of the first, which confines the clients to the volume.
///
/// A client can forge the file handle of the volume's top directory, and ask for its parent. nfs-ganesha would return
/// that, and with it the host's own files. But it resolves all handles in the mount that it has opened at its start. Once
/// that mount is detached, it has no parent, while paths still lead to the first mount.
pub(crate) struct ExportMount(Option<PathBuf>);

impl ExportMount {
    /// Covers the mount at `root`. nfs-ganesha must start after this.
    pub fn new(root: &Path) -> Result<ExportMount, Error> {
        rustix::mount::mount_bind(root, root)
            .map_err(Error::host("mount the file system for nfs-ganesha"))?;
        Ok(ExportMount(Some(root.into())))
    }

    /// Detaches the mount, which then lasts for as long as nfs-ganesha has it open.
    pub fn detach(&mut self) -> Result<(), Error> {
        let Some(root) = self.0.take() else { return Ok(()) };
        rustix::mount::unmount(root, UnmountFlags::DETACH).map_err(Error::host("confine nfs-ganesha"))
    }
}

impl Drop for ExportMount {
    fn drop(&mut self) {
        // After a failed start, the mount would keep the device busy.
        let _ = self.detach();
    }
}

/// The directories and the epoch for one run of nfs-ganesha.
#[derive(Debug)]
pub(crate) struct Layout {
    pub files: PathBuf,
    pub recovery: PathBuf,
    /// Differs from the epoch of every earlier server. nfs-ganesha derives its write verifier from it, whose change
    /// makes clients resend their uncommitted writes.
    pub epoch: u32,
}

/// Prepares the file system at `root` for a new server, durably. `wall_secs` is the Unix time.
pub(crate) fn prepare(root: &Path, identity: &str, wall_secs: u64) -> io::Result<Layout> {
    let files = root.join("files");
    // A client's root can reach these entries with a forged file handle, and must not keep the next server from starting.
    for (name, is_directory) in
        [("files", true), ("files.new", true), ("state", true), ("epoch", false), (COMMIT_FILE, false)]
    {
        let path = root.join(name);
        match fs::symlink_metadata(&path) {
            Ok(found) if (found.is_dir(), found.is_file()) != (is_directory, !is_directory) => remove(&path)?,
            _ => {}
        }
    }
    if !files.try_exists()? {
        // The rename keeps a crash from leaving a directory to which only root can write.
        let incomplete = root.join("files.new");
        fs::create_dir_all(&incomplete)?;
        fs::set_permissions(&incomplete, Permissions::from_mode(0o777))?;
        fs::rename(incomplete, &files)?;
    }
    File::options().create(true).append(true).open(root.join(COMMIT_FILE))?;
    let state = root.join("state");
    let recovery = match prepare_recovery(&state, identity) {
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::EEXIST | libc::ENOTDIR | libc::EISDIR | libc::ELOOP)
            ) =>
        {
            remove(&state)?;
            prepare_recovery(&state, identity)?
        }
        result => result?,
    };
    let epoch = advance_epoch(root, wall_secs)?;
    rustix::fs::syncfs(File::open(root)?)?;
    Ok(Layout { files, recovery, epoch })
}

fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

/// Gives the clients' records the form in which this major version of nfs-ganesha lets them reclaim their locks.
///
/// Later versions refuse a record without a marker, and remove all markers when they start. A crash during the grace
/// period would therefore cost the clients their locks. So would a move between hosts with different versions, because
/// earlier ones write no marker, and ignore a record that has one.
pub(crate) fn convert_records(recovery: &Path, major_version: u32) {
    for record in directories(recovery.join("v4recov")).into_iter().skip(1) {
        let marker = record.join(RECLAIM_MARKER);
        let result = if major_version >= FIRST_VERSION_WITH_MARKERS {
            File::create_new(marker).map(drop)
        } else {
            fs::remove_file(marker)
        };
        // A share without a free inode must still be served, so that a client can delete files.
        if let Err(error) = result
            && !matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound)
        {
            tracing::warn!(%error, record = %record.display(), "a client cannot reclaim its locks");
        }
    }
}

/// Returns the directories in which nfs-ganesha has recorded its clients, on the file system at `root`.
pub(crate) fn recovery_records(root: &Path) -> Vec<PathBuf> {
    directories(root.join("state"))
}

/// Returns `top`, followed by the directories below it.
fn directories(top: PathBuf) -> Vec<PathBuf> {
    /// Far more than all hosts of a large Kubernetes cluster need.
    const DIRECTORIES_MAX: usize = 20_000;
    let mut found = vec![top];
    let mut next = 0;
    while let Some(directory) = found.get(next).filter(|_| found.len() < DIRECTORIES_MAX) {
        let entries = directory.read_dir().into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        found.extend(Vec::from_iter(directories.map(|entry| entry.path())));
        next += 1;
    }
    found
}

/// Returns the directory for the recovery records of the share `identity`.
fn prepare_recovery(state: &Path, identity: &str) -> io::Result<PathBuf> {
    let recovery = state.join(identity);
    fs::create_dir_all(state)?;
    fs::set_permissions(state, Permissions::from_mode(0o700))?;
    // A clone or a restored volume has the records of its origin, whose clients are not its own.
    for entry in fs::read_dir(state)? {
        let path = entry?.path();
        if path != recovery {
            remove(&path)?;
        }
    }
    fs::create_dir_all(&recovery)?;
    // nfs-ganesha moves the records to `v4old` for its grace period, and the next start deletes them there after reading
    // them. Without this step, two crashes during grace periods would cost all clients their locks.
    let interrupted = recovery.join("v4old");
    if interrupted.try_exists()? {
        move_into(&interrupted, &recovery.join("v4recov"))?;
    }

    // The clients of the floating address must find their records under the names that the gate now gives them.
    for entry in Vec::from_iter(fs::read_dir(recovery.join("v4recov")).into_iter().flatten().flatten()) {
        if let Some(name) = entry.file_name().to_str().and_then(marked_record) {
            move_into(&entry.path(), &entry.path().with_file_name(name))?;
        }
    }
    Ok(recovery)
}

/// Moves `source` to `target`, and merges directories that exist in both. A long client name is a chain of directories.
fn move_into(source: &Path, target: &Path) -> io::Result<()> {
    if !target.is_dir() {
        return fs::rename(source, target);
    }
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        move_into(&entry.path(), &target.join(entry.file_name()))?;
    }
    fs::remove_dir(source)
}

/// Stores and returns the next epoch.
///
/// A counter alone would repeat itself after a rollback, and the time alone with a wrong clock.
fn advance_epoch(root: &Path, wall_secs: u64) -> io::Result<u32> {
    let file =
        File::options().read(true).write(true).create(true).truncate(false).open(root.join("epoch"))?;
    let mut stored = [0; EPOCH_DIGITS];
    let len = file.read_at(&mut stored, 0)?;
    // The clock alone has to do if the file is new or damaged.
    let previous: u64 = String::from_utf8_lossy(&stored[..len]).parse().unwrap_or(0);
    let next = previous.saturating_add(1).max(wall_secs);
    // Overwriting one sector is atomic. Unlike a rename, it needs no free block or inode, so a full share still starts.
    file.write_all_at(format!("{next:0EPOCH_DIGITS$}").as_bytes(), 0)?;
    #[expect(clippy::cast_possible_truncation, reason = "nfs-ganesha uses 32 bits, and only compares them")]
    Ok(next as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_gets_a_new_epoch_whatever_its_clock_says() {
        let root = tempfile::tempdir().unwrap();
        let epochs = [1000, 1000, 5, 2000].map(|secs| prepare(root.path(), "a", secs).unwrap().epoch);
        assert_eq!(epochs, [1000, 1001, 1002, 2000]);
    }

    #[test]
    fn a_server_starts_whatever_a_client_has_done_to_its_state() {
        let root = tempfile::tempdir().unwrap();
        let first = prepare(root.path(), "a", 0).unwrap();
        fs::write(first.files.join("file"), "data").unwrap();
        fs::write(root.path().join("epoch"), "damaged".repeat(9)).unwrap();
        fs::remove_file(root.path().join(COMMIT_FILE)).unwrap();
        fs::create_dir(root.path().join(COMMIT_FILE)).unwrap();
        fs::write(root.path().join("state/stray"), "").unwrap();
        fs::write(first.recovery.join("v4old"), "").unwrap();
        fs::create_dir(first.recovery.join("v4recov")).unwrap();

        assert_eq!([7, 0].map(|secs| prepare(root.path(), "a", secs).unwrap().epoch), [7, 8]);
        assert_eq!(fs::read_to_string(first.files.join("file")).unwrap(), "data");
    }

    #[test]
    fn a_successor_keeps_the_recovery_records_and_a_clone_keeps_only_the_files() {
        let root = tempfile::tempdir().unwrap();
        let first = prepare(root.path(), "a", 0).unwrap();
        let record = first.recovery.join("client");
        fs::create_dir(&record).unwrap();
        fs::write(first.files.join("file"), "data").unwrap();

        prepare(root.path(), "a", 0).unwrap();
        assert!(record.exists());

        let clone = prepare(root.path(), "b", 0).unwrap();
        assert!(!record.exists());
        assert_eq!(fs::read_dir(clone.recovery).unwrap().count(), 0);
        assert_eq!(fs::read_to_string(clone.files.join("file")).unwrap(), "data");
    }

    #[test]
    fn the_records_of_an_interrupted_grace_period_become_current_again() {
        let root = tempfile::tempdir().unwrap();
        let recovery = prepare(root.path(), "a", 0).unwrap().recovery;
        for record in ["v4old/waiting", "v4old/back", "v4recov/back", "v4old/long/one", "v4recov/long/two"] {
            fs::create_dir_all(recovery.join(record)).unwrap();
        }
        prepare(root.path(), "a", 0).unwrap();
        for record in ["waiting", "back", "long/one", "long/two"] {
            assert!(recovery.join("v4recov").join(record).is_dir(), "{record}");
        }
        assert!(!recovery.join("v4old").exists());
    }

    #[test]
    fn a_record_has_a_marker_exactly_for_the_versions_that_need_one() {
        let root = tempfile::tempdir().unwrap();
        let recovery = prepare(root.path(), "a", 0).unwrap().recovery;
        fs::create_dir_all(recovery.join("v4old/waiting")).unwrap();
        prepare(root.path(), "a", 0).unwrap();
        for (version, is_marked) in [(15, true), (15, true), (4, false)] {
            convert_records(&recovery, version);
            assert_eq!(recovery.join("v4recov/waiting/reclaim_complete").is_file(), is_marked);
        }
    }

    #[test]
    fn neither_a_used_volume_nor_one_with_a_first_block_is_formatted() {
        let mut with_superblock = vec![0; 16 << 20];
        with_superblock[1080] = 0x53;
        for (image, contents) in [(vec![0; 16 << 20], Contents::Used), (with_superblock, Contents::New)] {
            let device = tempfile::NamedTempFile::new().unwrap();
            fs::write(&device, &image).unwrap();
            format_if_new(device.path(), contents).unwrap();
            assert!(fs::read(&device).unwrap() == image, "{contents:?}");
        }
    }
}
