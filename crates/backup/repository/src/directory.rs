//! Objects as files, on a file system that may be remote, missing or hung.
//!
//! - Every result that says "absent" is confirmed by checking that the repository is still there, so that an unmounted
//!   file system does not look empty.
//! - A listing is complete, or it fails. The directory store of `object_store` skips the files that it cannot examine,
//!   which would let a prune delete the data of a backup.
//! - Only [`Workers`] touch the file system, even to close a file.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::OFlags;

use crate::error::OWN_SHARE;
use crate::nas::Mount;
use crate::storage::Entry;
use crate::workers::{Pulse, Workers};
use crate::{Error, Result, mount, to_usize};

/// Files are transferred in pieces of this size, so that a slow link does not look like a hung one.
const PIECE_BYTES: u64 = 1 << 20;
/// For one second, Linux remembers that a name on an SMB share does not exist. No mount option changes that.
const SMB_ABSENCE_CACHE: Duration = Duration::from_millis(1100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileSystem {
    Nfs,
    Smb,
    Other,
}

/// The directory of one repository.
#[derive(Clone)]
pub(crate) struct Directory {
    url: String,
    root: PathBuf,
    file_system: FileSystem,
    /// The configuration and its copy, of which at least one exists while the directory is mounted.
    sentinels: Option<[PathBuf; 2]>,
    workers: Arc<Workers>,
    /// The share that `root` leads to, if blockd has mounted it. Each call holds a copy, also while it hangs.
    mount: Option<Arc<Mount>>,
    /// The floating addresses of the cluster's own shares.
    floating_addresses: Arc<[IpAddr]>,
}

impl Directory {
    pub fn new(url: &str, root: PathBuf) -> Self {
        let workers = Arc::new(Workers::new(url, &root.to_string_lossy()));
        Self {
            url: url.into(),
            root,
            file_system: FileSystem::Other,
            sentinels: None,
            workers,
            mount: None,
            floating_addresses: Arc::new([]),
        }
    }

    /// Refuses changes whenever the directory is on an NFS mount of one of these addresses.
    pub fn avoiding(self, floating_addresses: &[IpAddr]) -> Self {
        Self { floating_addresses: floating_addresses.into(), ..self }
    }

    pub fn on_mount(url: &str, mount: Arc<Mount>) -> Self {
        let directory = Self::new(url, mount.root.clone());
        Self { mount: Some(mount), ..directory }
    }

    /// With `create`, a missing directory is created. Its parents are not, because they may be a missing mount.
    pub async fn open(self, create: bool) -> Result<Self> {
        self.run(move |this, _| {
            if create && !this.root.exists() {
                let created = fs::create_dir(&this.root).and_then(|()| sync(&this.root.join("..")));
                created.map_err(|error| this.cannot_create(&error))?;
            }
            let status = if_present(rustix::fs::statfs(&this.root).map_err(io::Error::from));
            let status = status.map_err(|error| this.failed("open", "the top level", &error))?;
            // The numbers are those of statfs(2).
            let file_system = match status.ok_or_else(|| this.missing())?.f_type {
                0x6969 => FileSystem::Nfs,
                0xfe53_4d42 | 0xff53_4d42 => FileSystem::Smb,
                _ => FileSystem::Other,
            };
            Ok(Self { file_system, ..this.clone() })
        })
        .await
    }

    /// `names` are those of the configuration and of its copy.
    pub fn require_one_of(&mut self, names: [String; 2]) {
        self.sentinels = Some(names.map(|name| self.path(&name)));
    }

    /// The result is shorter than `range` if the file ends earlier.
    pub async fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let name = name.to_owned();
        self.run(move |this, pulse| this.look_up("read", &name, |path| read_file(path, &range, pulse))).await
    }

    pub async fn head(&self, name: &str) -> Result<Option<Entry>> {
        let name = name.to_owned();
        let describe = |path: &Path| path.metadata().map(|metadata| entry(path, &metadata));
        self.run(move |this, _| this.look_up("read", &name, describe)).await
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        let name = name.to_owned();
        self.run(move |this, pulse| {
            this.check_changeable()?;
            let written = this.write_file(&this.path(&name), &content, pulse);
            this.check_mounted()?;
            written.map_err(|error| this.failed("write", &name, &error))
        })
        .await
    }

    pub async fn delete_all(&self, names: Vec<String>) -> Result<()> {
        self.run(move |this, pulse| {
            this.check_changeable()?;
            for name in names {
                this.look_up("delete", &name, |path| fs::remove_file(path))?;
                pulse.beat();
            }
            this.check_mounted()
        })
        .await
    }

    pub async fn sync_folder(&self, folder: &str) -> Result<()> {
        let folder = folder.to_owned();
        self.run(move |this, _| this.look_up("sync", &folder, sync).map(drop)).await
    }

    /// Returns the files and the folders in `folder` whose names start with `prefix`. The others are not examined,
    /// which would take a request each on NFS.
    pub async fn list(&self, folder: &str, prefix: &str) -> Result<Contents> {
        let folder = folder.to_owned();
        let prefix = prefix.to_owned();
        self.run(move |this, pulse| {
            this.check_mounted()?;
            let contents = this.look_up("list", &folder, |path| list_folder(path, &prefix, pulse))?;
            this.check_mounted()?;
            Ok(contents.unwrap_or_default())
        })
        .await
    }

    /// Visits each file below a folder.
    pub async fn scan(&self, folder: &str, mut visit: impl FnMut(Entry)) -> Result<()> {
        let mut pending = vec![folder.to_owned()];
        while let Some(folder) = pending.pop() {
            let Contents { files, folders } = self.list(&folder, "").await?;
            files.into_iter().for_each(&mut visit);
            pending.extend(folders.iter().map(|name| format!("{folder}/{name}")));
        }
        Ok(())
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Pulse) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        self.workers.run(move |pulse| work(&this, pulse)).await
    }

    /// The name is escaped as for S3, so it cannot lead out of the directory.
    fn path(&self, name: &str) -> PathBuf {
        self.root.join(String::from(object_store::path::Path::from(name)))
    }

    /// Applies `work` to the path of `name`. Returns `None` only if the repository is present and lacks that name.
    fn look_up<T>(
        &self,
        action: &'static str,
        name: &str,
        work: impl Fn(&Path) -> io::Result<T>,
    ) -> Result<Option<T>> {
        let failed = |error: io::Error| self.failed(action, name, &error);
        let path = self.path(name);
        let mut found = if_present(work(&path)).map_err(failed)?;
        if found.is_none() && self.file_system == FileSystem::Smb && is_listed(&path).map_err(failed)? {
            std::thread::sleep(SMB_ABSENCE_CACHE);
            found = if_present(work(&path)).map_err(failed)?;
        }
        if found.is_none() {
            self.check_mounted()?;
        }
        Ok(found)
    }

    fn check_mounted(&self) -> Result<()> {
        let Some([config, copy]) = &self.sentinels else { return Ok(()) };
        // Any other repository has a configuration too. The name of the copy is this one's ID.
        let id = copy.file_name().unwrap_or_default().to_string_lossy();
        let is_present = copy.exists() || fs::read_to_string(config).is_ok_and(|json| json.contains(&*id));
        if is_present { Ok(()) } else { Err(self.missing()) }
    }

    /// Refuses a missing or caching mount, and a share of the cluster. Each change asks again, because a handle can outlive
    /// a mount.
    fn check_changeable(&self) -> Result<()> {
        self.check_mounted()?;
        if self.mount.as_ref().is_some_and(|mount| mount.is_own_share) {
            return Err(self.failed("change", "the files", &OWN_SHARE));
        }
        let reason = match mount::objection(&self.root, &self.floating_addresses) {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => reason,
            Err(error) => format!("its mount cannot be examined: {error}"),
        };
        Err(self.failed("change", "the files", &reason))
    }

    fn write_file(&self, path: &Path, content: &[u8], pulse: &Pulse) -> io::Result<()> {
        let folder = path.parent().unwrap_or(&self.root);
        let (mut file, temporary) = match if_present(self.create_temporary(path))? {
            Some(created) => created,
            None => self.create_folder(folder).and_then(|()| self.create_temporary(path))?,
        };
        let written = content
            .chunks(to_usize(PIECE_BYTES))
            .try_for_each(|piece| file.write_all(piece).map(|()| pulse.beat()))
            .and_then(|()| file.sync_all());
        // Some SMB servers do not rename an open file.
        drop(file);
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }
        sync(folder)
    }

    fn create_temporary(&self, path: &Path) -> io::Result<(File, PathBuf)> {
        let mut options = File::options();
        options.write(true).create_new(true);
        if self.file_system == FileSystem::Nfs {
            // Dirty pages for an absent server would block sync(2) on the whole host. They would also block the start
            // of a thaw hook, which flushes this process's files as it closes them. NFS needs no alignment.
            options.custom_flags(OFlags::DIRECT.bits().cast_signed());
        }
        let mut number = 1_u64;
        loop {
            let mut name = path.as_os_str().to_owned();
            name.push(format!("#{number}"));
            match options.open(&name) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                result => return Ok((result?, name.into())),
            }
        }
    }

    /// Creates a folder and its parents durably, but never the root.
    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        let Some(parent) = folder.parent().filter(|_| folder != self.root) else { return Ok(()) };
        self.create_folder(parent)?;
        match fs::create_dir(folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => sync(parent),
        }
    }

    fn missing(&self) -> Error {
        Error::NoRepository { location: self.url.clone() }
    }

    fn cannot_create(&self, error: &io::Error) -> Error {
        let advice = if self.mount.is_some() {
            "On the NAS, allow writing to the share: for NFS to root on every host, and for SMB to the user"
        } else {
            "Check that its parent is mounted and writable"
        };
        Error::Invalid(format!("cannot use {} as a backup repository: {error}. {advice}", self.url))
    }

    fn failed(&self, action: &'static str, object: &str, reason: &impl ToString) -> Error {
        let object = if object.is_empty() { "the top level" } else { object };
        Error::Storage {
            location: self.url.clone(),
            action,
            object: object.into(),
            reason: reason.to_string(),
        }
    }
}

/// The entries of one folder.
#[derive(Default)]
pub(crate) struct Contents {
    pub files: Vec<Entry>,
    pub folders: Vec<String>,
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

fn entry(path: &Path, metadata: &Metadata) -> Entry {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let modified_ms = metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000);
    Entry { name, size: metadata.len(), modified_ms }
}

fn read_file(path: &Path, range: &Range<u64>, pulse: &Pulse) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let mut content = Vec::new();
    // The server chooses the length, so a failed allocation must not end the process.
    content.try_reserve_exact(to_usize(length))?;
    content.resize(to_usize(length), 0_u8);
    file.seek(SeekFrom::Start(range.start))?;
    for piece in content.chunks_mut(to_usize(PIECE_BYTES)) {
        file.read_exact(piece)?;
        pulse.beat();
    }
    Ok(content.into())
}

/// Whether a file is an unfinished write, or a deleted file that an NFS or SMB client still has open.
fn is_temporary(name: &str) -> bool {
    name.split_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
        || name.starts_with(".nfs")
        || name.starts_with(".__smb")
}

fn list_folder(folder: &Path, prefix: &str, pulse: &Pulse) -> io::Result<Contents> {
    let mut contents = Contents::default();
    for file in fs::read_dir(folder)? {
        // The caller must not take a failure from here on for the absence of the folder.
        let file = file.map_err(io::Error::other)?;
        pulse.beat();
        let name = file.file_name().to_string_lossy().into_owned();
        if !name.starts_with(prefix) || is_temporary(&name) {
            continue;
        }
        let path = file.path();
        match if_present(path.metadata())? {
            Some(metadata) if metadata.is_dir() => contents.folders.push(name),
            Some(metadata) => contents.files.push(entry(&path, &metadata)),
            // Another process has just deleted it.
            None => {}
        }
    }
    Ok(contents)
}

/// Whether a listing shows the first component of `path` that seems to be absent.
fn is_listed(path: &Path) -> io::Result<bool> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(false) };
    let Some(files) = if_present(fs::read_dir(parent))? else { return is_listed(parent) };
    for file in files {
        if file?.file_name() == name {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_skips_temporary_files_but_none_that_it_cannot_examine() {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory::new("d", root.path().into());
        directory.put("commits/a", Bytes::new()).await.unwrap();
        for name in ["commits/b#1", "commits/.nfs0001"] {
            fs::write(root.path().join(name), "").unwrap();
        }
        assert_eq!(directory.list("commits", "").await.unwrap().files.len(), 1);
        std::os::unix::fs::symlink("c", root.path().join("commits/c")).unwrap();
        assert!(matches!(directory.list("commits", "").await, Err(Error::Storage { .. })));
    }

    #[test]
    fn an_absence_on_smb_counts_only_if_the_listing_agrees() {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory { file_system: FileSystem::Smb, ..Directory::new("d", root.path().into()) };
        fs::write(root.path().join("new"), "").unwrap();
        for (name, expected) in [("new", Some(())), ("absent/file", None)] {
            let is_cached = std::cell::Cell::new(true);
            let stale =
                |_: &Path| if is_cached.take() { Err(io::Error::from(ErrorKind::NotFound)) } else { Ok(()) };
            assert_eq!(directory.look_up("read", name, stale).unwrap(), expected);
        }
    }
}
