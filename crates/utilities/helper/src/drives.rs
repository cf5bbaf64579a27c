//! Decides which devices and files blockd gets.
//!
//! | It is | blockd gets it |
//! | --- | --- |
//! | A drive, by its superblock | Unless it is [evidently](usage::evident_user) a guest's. Whoever wrote that superblock could write the whole device anyway |
//! | A disk that is [unused](os::devices::usage) and empty | Always, so that the dashboard can add it |
//! | Another unused device, a file, or one that holds data | Only with root's recent consent |
//! | In use | Never |
//!
//! A device is opened exclusively, so a former drive that the kernel now uses is refused in spite of its superblock.

use os::devices::usage::{self, Users};
use os::devices::{inventory, signature};
use os::fingerprint::Fingerprint;
use os::helper::Refusal;
use os::helper::protocol::Superblocks;
use os::locked;
use proto::limits::{BLOCK, DRIVE_MIN};
use proto::text::format_size;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// For how long root's consent lasts. It outlasts `blockctl`'s wait for a new drive.
const CONSENT_LIFETIME: Duration = Duration::from_secs(150);

/// A block device or regular file. It stays the same between the checks and the open, even if the caller's path changes.
struct Pinned {
    handle: File,
    is_device: bool,
    /// Tells it from all others that exist now, and is a valid file name.
    identity: String,
}

impl Pinned {
    fn new(path: &Path) -> Result<Pinned, Refusal> {
        // This does not open the file. Opening a FIFO would block, and opening a watchdog would start it.
        let handle = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
        let status = handle.metadata()?;
        let is_device = status.file_type().is_block_device();
        if !is_device && !status.is_file() {
            return Err(Refusal::Forbidden("not a block device or a regular file".into()));
        }
        let identity = match is_device {
            true => format!("device-{}", status.rdev()),
            false => format!("file-{}-{}", status.dev(), status.ino()),
        };
        Ok(Pinned { handle, is_device, identity })
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd()).into()
    }

    fn open(&self, flags: OFlags) -> Result<File, Refusal> {
        Ok(rustix::fs::open(self.path(), flags | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    fn open_exclusive(&self, flags: OFlags) -> Result<File, Refusal> {
        self.open(if self.is_device { flags | OFlags::EXCL } else { flags })
    }

    /// Returns the superblocks, and fails unless they are those of a drive.
    fn superblocks(&self) -> Result<Superblocks, Refusal> {
        let copies = signature::read_superblocks(&self.open(OFlags::RDONLY)?);
        let [first, second] = copies.each_ref().map(|copy| copy.as_deref().ok());
        let is_superblock = |page: Option<&[u8]>| page.and_then(signature::known) == Some(signature::BLOCKD);

        // The second copy survives if a former drive gets a partition table, for example as the disk of a guest. And blockd
        // could place its magic at that offset of a log file.
        let has_other_use = first.is_some_and(|page| match self.is_device {
            true => signature::known(page).is_some(),
            false => page.iter().any(|byte| *byte != 0),
        });
        if is_superblock(first) || (is_superblock(second) && !has_other_use) {
            return Ok(copies);
        }
        // An unreadable drive must not look like a blank one.
        Err(copies.into_iter().find_map(Result::err).map_or(Refusal::NotADrive, Refusal::Os))
    }
}

#[derive(Clone, Copy)]
struct Consent {
    until: Instant,
    overwrite: bool,
}

pub struct Drives {
    /// Has an empty file for each identity that blockd has been given since the boot. It outlasts this process.
    given_dir: PathBuf,
    /// By identity.
    consents: Mutex<BTreeMap<String, Consent>>,
}

impl Drives {
    pub fn new(given_dir: PathBuf) -> Drives {
        Drives { given_dir, consents: Mutex::default() }
    }

    pub fn consent(&self, path: &Path, overwrite: bool) -> Result<(), Refusal> {
        let pinned = Pinned::new(path)?;
        let now = Instant::now();
        let mut consents = locked(&self.consents);
        consents.retain(|_, consent| consent.until > now);
        consents.insert(pinned.identity, Consent { until: now + CONSENT_LIFETIME, overwrite });
        Ok(())
    }

    pub fn open(&self, path: &Path) -> Result<File, Refusal> {
        let pinned = Pinned::new(path)?;
        match pinned.superblocks() {
            Err(Refusal::NotADrive) => self.check_may_format(&pinned)?,
            other => drop(other?),
        }
        if let Some(user) = usage::evident_user(&pinned.path()) {
            return Err(Refusal::Forbidden(format!("is {user}")));
        }

        let file = pinned.open_exclusive(OFlags::RDWR)?;
        // A drive must serve even if /run is full. It only cannot grow or be probed then.
        if let Err(error) = File::create(self.given_dir.join(&pinned.identity)) {
            tracing::warn!(%error, "cannot record that blockd has been given a drive");
        }
        Ok(file)
    }

    fn check_may_format(&self, pinned: &Pinned) -> Result<(), Refusal> {
        let path = pinned.path();
        if let Some(user) = Users::read().of(&path) {
            return Err(Refusal::Forbidden(format!("is {user}")));
        }
        let mut file = pinned.open_exclusive(OFlags::RDONLY)?;
        let size = file.seek(SeekFrom::End(0))?;
        if size < DRIVE_MIN {
            let text = format!("is too small. Use a drive of at least {}", format_size(DRIVE_MIN));
            return Err(Refusal::Forbidden(text));
        }

        let contents = usage::contents(&path, &file, size - size % BLOCK as u64)?;
        let consent = locked(&self.consents).get(&pinned.identity).copied();
        let is_allowed = match consent.filter(|consent| consent.until > Instant::now()) {
            Some(consent) => consent.overwrite || contents.is_none(),
            // An empty file may be about to become swap space, and an empty volume of another storage system a guest's disk.
            None => contents.is_none() && inventory::is_listed(&path)?,
        };
        if is_allowed { Ok(()) } else { Err(Refusal::NeedsConsent(contents.map(String::from))) }
    }

    /// A shared open would also succeed for a former drive that is a member of an array now, so the superblock is not enough.
    pub fn reopen(&self, path: &Path) -> Result<File, Refusal> {
        let pinned = Pinned::new(path)?;
        if !self.given_dir.join(&pinned.identity).exists() {
            return Err(Refusal::NotADrive);
        }
        // Another disk may have got the number since.
        pinned.superblocks().map(drop)?;
        pinned.open(OFlags::RDONLY)
    }
}

pub fn read_superblocks(path: &Path) -> Result<Superblocks, Refusal> {
    Pinned::new(path)?.superblocks()
}

pub fn find_user(path: &Path) -> Result<Option<String>, Refusal> {
    let pinned = Pinned::new(path)?;
    Ok(Users::read().of(&pinned.path()))
}

pub fn fingerprint(path: &Path) -> Result<Fingerprint, Refusal> {
    let pinned = Pinned::new(path)?;
    if !pinned.is_device {
        return Err(Refusal::Forbidden("not a block device".into()));
    }
    Ok(Fingerprint::of_device(&pinned.path()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    const MAGIC: &[u8] = b"BLOCKDSB";
    const SECOND_COPY: u64 = 16 * BLOCK as u64;

    /// Creates a file of a drive's size with these bytes at these offsets.
    fn create(dir: &Path, name: &str, contents: &[(u64, &[u8])]) -> PathBuf {
        let file = File::create(dir.join(name)).unwrap();
        file.set_len(DRIVE_MIN).unwrap();
        contents.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());
        dir.join(name)
    }

    #[test]
    fn either_superblock_makes_a_drive_unless_another_format_has_replaced_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let drives = Drives::new(dir.path().into());
        for (name, offset) in [("first", 0), ("second", SECOND_COPY)] {
            let path = create(dir.path(), name, &[(offset, MAGIC)]);
            assert_eq!(drives.reopen(&path).err(), Some(Refusal::NotADrive), "it has not been given yet");
            assert!(
                read_superblocks(&path).is_ok() && drives.open(&path).is_ok() && drives.reopen(&path).is_ok()
            );
        }

        let nested = create(dir.path(), "vm-100-disk-0.raw", &[(0, MAGIC)]);
        assert!(matches!(drives.open(&nested), Err(Refusal::Forbidden(_))), "a guest runs blockd itself");

        let reused = create(dir.path(), "reused", &[(512, b"EFI PART"), (SECOND_COPY, MAGIC)]);
        assert_eq!(read_superblocks(&reused), Err(Refusal::NotADrive));
        assert!(matches!(drives.open(&reused), Err(Refusal::NeedsConsent(Some(_)))));
    }

    #[test]
    fn a_file_needs_consent_and_its_data_needs_consent_to_overwrite() {
        let dir = tempfile::tempdir().unwrap();
        let drives = Drives::new(dir.path().into());
        let empty = create(dir.path(), "empty", &[]);
        let full = create(dir.path(), "full", &[(0, b"XFSB")]);
        assert_eq!(drives.open(&empty).err(), Some(Refusal::NeedsConsent(None)));

        drives.consent(&empty, true).unwrap();
        drives.consent(&full, false).unwrap();
        assert!(drives.open(&empty).is_ok());
        assert_eq!(drives.open(&full).err(), Some(Refusal::NeedsConsent(Some("an xfs file system".into()))));
        drives.consent(&full, true).unwrap();
        assert!(drives.open(&full).is_ok());
    }

    #[test]
    fn a_special_file_is_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, Mode::RWXU).unwrap();
        for path in [&fifo, dir.path(), Path::new("/dev/null")] {
            assert!(matches!(read_superblocks(path), Err(Refusal::Forbidden(_))), "{}", path.display());
        }
    }
}
