//! Objects as files, on a file system that may be remote, missing or hung.
//!
//! - Every result that says "absent" is confirmed by checking that the repository is still there, so that an unmounted
//!   file system does not look empty.
//! - A listing is complete, or it fails. The directory store of `object_store` skips the files that it cannot examine,
//!   which would let a prune delete the data of a backup.
//! - Only [`Workers`] touch the file system, even to close a file.
//! - No operation leaves the repository, because each one opens the root as a [`Folder`] and uses no path below it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use backup_helper::folder::{Folder, Status, is_foreign, is_top_level_name};
use backup_helper::nas;
use bytes::Bytes;

use crate::error::OWN_SHARE;
use crate::nas::Mount;
use crate::storage::Entry;
use crate::workers::{Pulse, Workers};
use crate::{Error, Result, mount, to_usize};

/// Files are transferred in pieces of this size, so that a slow link does not look like a hung one.
const PIECE_BYTES: u64 = 1 << 20;
/// No object lies nearly this deep. Without a limit, a server could keep a scan descending for ever.
const DEPTH_MAX: usize = 32;
/// For one second, Linux remembers that a name on an SMB share does not exist. No mount option changes that.
const SMB_ABSENCE_CACHE: Duration = Duration::from_millis(1100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileSystem {
    Nfs,
    Smb,
    Other,
}

/// Where the directory of a repository is.
#[derive(Clone)]
enum Root {
    Path(PathBuf),
    /// The folder [`nas::FOLDER`] of a share that blockd has mounted. Each call holds a copy, also while it hangs.
    Share(Arc<Mount>),
}

impl Root {
    fn open(&self) -> io::Result<Folder> {
        match self {
            Self::Path(path) => Folder::open_repository(path),
            Self::Share(mount) => mount.top().child(nas::FOLDER.as_ref()),
        }
    }

    fn create(&self) -> io::Result<()> {
        match self {
            Self::Path(path) => Folder::create_repository(path),
            Self::Share(mount) => mount.top().create_child(nas::FOLDER.as_ref()),
        }
    }
}

/// The directory of one repository.
#[derive(Clone)]
pub(crate) struct Directory {
    url: String,
    root: Root,
    file_system: FileSystem,
    /// The configuration and its copy, of which at least one exists while the directory is mounted.
    sentinels: Option<[String; 2]>,
    workers: Arc<Workers>,
    /// The floating addresses of the cluster's own shares.
    floating_addresses: Arc<[IpAddr]>,
}

impl Directory {
    pub fn new(url: &str, root: PathBuf) -> Self {
        let workers = Workers::new(url, &root.to_string_lossy());
        Self::at(url, Root::Path(root), workers)
    }

    pub fn on_mount(url: &str, mount: Arc<Mount>) -> Self {
        let workers = Workers::new(url, &mount.key);
        Self::at(url, Root::Share(mount), workers)
    }

    fn at(url: &str, root: Root, workers: Workers) -> Self {
        Self {
            url: url.into(),
            root,
            file_system: FileSystem::Other,
            sentinels: None,
            workers: Arc::new(workers),
            floating_addresses: Arc::new([]),
        }
    }

    /// Refuses changes whenever the directory is on an NFS mount of one of these addresses.
    pub fn avoiding(self, floating_addresses: &[IpAddr]) -> Self {
        Self { floating_addresses: floating_addresses.into(), ..self }
    }

    /// With `create`, a missing directory is created. Its parents are not, because they may be a missing mount.
    pub async fn open(self, create: bool) -> Result<Self> {
        if create {
            let this = self.clone();
            let create_root = move |_: &Pulse| match this.root.open() {
                Err(error) if !is_foreign(&error) => {
                    this.root.create().map_err(|error| this.cannot_create(&error))
                }
                _ => Ok(()),
            };
            self.workers.run(create_root).await?;
        }
        self.run(|this, root, _| {
            // The numbers are those of statfs(2).
            let file_system = match root.file_system().map_err(|error| this.failed("open", "", &error))? {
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
        self.sentinels = Some(names);
    }

    /// The result is shorter than `range` if the file ends earlier.
    pub async fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let name = name.to_owned();
        self.run(move |this, root, pulse| {
            this.look_up(root, "read", &name, || read_file(root, &name, &range, pulse))
        })
        .await
    }

    pub async fn head(&self, name: &str) -> Result<Option<Entry>> {
        let name = name.to_owned();
        self.run(move |this, root, _| this.look_up(root, "read", &name, || describe(root, &name))).await
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        // Only a packaged daemon has the helper, so no other test would notice a new folder that the helper refuses.
        debug_assert!(
            cfg!(test) || is_top_level_name(&components(name)[0]),
            "the helper would refuse {name}"
        );
        let name = name.to_owned();
        self.run(move |this, root, pulse| {
            this.check_changeable(root)?;
            let written = this.write_file(root, &name, &content, pulse);
            this.check_mounted(root)?;
            written.map_err(|error| this.failed("write", &name, &error))
        })
        .await
    }

    pub async fn delete_all(&self, names: Vec<String>) -> Result<()> {
        self.run(move |this, root, pulse| {
            this.check_changeable(root)?;
            for name in names {
                this.look_up(root, "delete", &name, || {
                    let (folder, file) = locate(root, &name)?;
                    folder.remove_file(&file)
                })?;
                pulse.beat();
            }
            this.check_mounted(root)
        })
        .await
    }

    pub async fn sync_folder(&self, folder: &str) -> Result<()> {
        let folder = folder.to_owned();
        self.run(move |this, root, _| {
            this.look_up(root, "sync", &folder, || descend(root, &components(&folder))?.sync()).map(drop)
        })
        .await
    }

    /// Returns the files and the folders in `folder` whose names start with `prefix`. The others are not examined,
    /// which would take a request each on NFS.
    pub async fn list(&self, folder: &str, prefix: &str) -> Result<Contents> {
        let folder = folder.to_owned();
        let prefix = prefix.to_owned();
        self.run(move |this, root, pulse| {
            this.check_mounted(root)?;
            let list = || list_folder(&descend(root, &components(&folder))?, &prefix, pulse);
            let contents = this.look_up(root, "list", &folder, list)?;
            this.check_mounted(root)?;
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

    /// Passes the open root to `work`, so that its checks and its changes concern the same directory. The root is closed
    /// afterwards, because it would keep an administrator from unmounting the file system.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Folder, &Pulse) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        self.workers.run(move |pulse| work(&this, &this.open_root()?, pulse)).await
    }

    fn open_root(&self) -> Result<Folder> {
        self.root.open().map_err(|error| {
            if is_foreign(&error) {
                let advice = "Remove it, or give the path of the real directory";
                return Error::Invalid(format!(
                    "cannot use {} as a backup repository: {error}. {advice}",
                    self.url
                ));
            }
            // The directory held a repository when it was opened, so any other failure is that of its mount.
            if error.kind() == ErrorKind::NotFound || self.sentinels.is_some() {
                return self.missing();
            }
            self.failed("open", "", &error)
        })
    }

    /// Runs `work`, which accesses `name`. Returns `None` only if the repository is present and lacks that name.
    fn look_up<T>(
        &self,
        root: &Folder,
        action: &'static str,
        name: &str,
        work: impl Fn() -> io::Result<T>,
    ) -> Result<Option<T>> {
        let failed = |error: io::Error| self.failed(action, name, &error);
        let mut found = if_present(work()).map_err(failed)?;
        if found.is_none()
            && self.file_system == FileSystem::Smb
            && is_listed(root, &components(name)).map_err(failed)?
        {
            std::thread::sleep(SMB_ABSENCE_CACHE);
            found = if_present(work()).map_err(failed)?;
        }
        if found.is_none() {
            self.check_mounted(root)?;
        }
        Ok(found)
    }

    fn check_mounted(&self, root: &Folder) -> Result<()> {
        let Some([config, copy]) = &self.sentinels else { return Ok(()) };
        if describe(root, copy).is_ok() {
            return Ok(());
        }
        // Any other repository has a configuration too. The name of the copy is this one's ID.
        let id = copy.rsplit('/').next().unwrap_or_default();
        let json = open_file(root, config).and_then(|(_, file)| io::read_to_string(file.take(PIECE_BYTES)));
        if json.is_ok_and(|json| json.contains(id)) { Ok(()) } else { Err(self.missing()) }
    }

    /// Refuses a missing or caching mount, and a share of the cluster. Each change asks again, because a handle can outlive
    /// a mount.
    fn check_changeable(&self, root: &Folder) -> Result<()> {
        self.check_mounted(root)?;
        if matches!(&self.root, Root::Share(mount) if mount.is_own_share) {
            return Err(self.failed("change", "the files", &OWN_SHARE));
        }
        let reason = match mount::objection(root, &self.floating_addresses) {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => reason,
            Err(error) => format!("its mount cannot be examined: {error}"),
        };
        Err(self.failed("change", "the files", &reason))
    }

    fn write_file(&self, root: &Folder, name: &str, content: &[u8], pulse: &Pulse) -> io::Result<()> {
        let (folder, target) = match if_present(locate(root, name))? {
            Some(found) => found,
            None => create_folders(root, name)?,
        };
        let (mut file, temporary) = self.create_temporary(&folder, &target)?;
        let written = content
            .chunks(to_usize(PIECE_BYTES))
            .try_for_each(|piece| file.write_all(piece).map(|()| pulse.beat()))
            .and_then(|()| file.sync_all());
        // Some SMB servers do not rename an open file.
        drop(file);
        if let Err(error) = written.and_then(|()| folder.rename(&temporary, &target)) {
            let _ = folder.remove_file(&temporary);
            return Err(error);
        }
        folder.sync()
    }

    fn create_temporary(&self, folder: &Folder, target: &OsStr) -> io::Result<(File, OsString)> {
        // Dirty pages for an absent server would block sync(2) on the whole host. They would also block the start
        // of a thaw hook, which flushes this process's files as it closes them. NFS needs no alignment.
        let is_direct = self.file_system == FileSystem::Nfs;
        let mut number = 1_u64;
        loop {
            let mut name = target.to_owned();
            name.push(format!("#{number}"));
            match folder.create_file(&name, is_direct) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                result => return Ok((result?, name)),
            }
        }
    }

    fn missing(&self) -> Error {
        Error::NoRepository { location: self.url.clone() }
    }

    fn cannot_create(&self, error: &io::Error) -> Error {
        // The helper's refusal has its own advice.
        if error.kind() == ErrorKind::PermissionDenied && error.raw_os_error().is_none() {
            return Error::Invalid(format!("cannot use {} as a backup repository: {error}", self.url));
        }
        let advice = if matches!(self.root, Root::Share(_)) {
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

/// Splits the name of an object or a folder. The components are escaped as for S3, so none is `..`.
fn components(name: &str) -> Vec<OsString> {
    object_store::path::Path::from(name).parts().map(|part| OsString::from(part.as_ref())).collect()
}

fn descend(root: &Folder, components: &[OsString]) -> io::Result<Folder> {
    if components.len() > DEPTH_MAX {
        return Err(rustix::io::Errno::NAMETOOLONG.into());
    }
    components.iter().try_fold(root.clone(), |folder, name| folder.child(name))
}

/// Returns the folder of an object, and the object's name in that folder.
fn locate(root: &Folder, name: &str) -> io::Result<(Folder, OsString)> {
    let mut components = components(name);
    let file = components.pop().ok_or(ErrorKind::InvalidInput)?;
    Ok((descend(root, &components)?, file))
}

/// Like [`locate`], but creates the folders durably.
fn create_folders(root: &Folder, name: &str) -> io::Result<(Folder, OsString)> {
    let mut components = components(name);
    let file = components.pop().ok_or(ErrorKind::InvalidInput)?;
    let mut folder = root.clone();
    for name in &components {
        folder.create_child(name)?;
        folder = folder.child(name)?;
    }
    Ok((folder, file))
}

fn entry(name: &OsStr, status: &Status) -> Entry {
    Entry { name: name.to_string_lossy().into_owned(), size: status.size, modified_ms: status.modified_ms }
}

fn describe(root: &Folder, name: &str) -> io::Result<Entry> {
    let (folder, file) = locate(root, name)?;
    Ok(entry(&file, &folder.status(&file)?))
}

/// Returns the length of the file too.
fn open_file(root: &Folder, name: &str) -> io::Result<(u64, File)> {
    let (folder, file) = locate(root, name)?;
    folder.open_file(&file)
}

fn read_file(root: &Folder, name: &str, range: &Range<u64>, pulse: &Pulse) -> io::Result<Bytes> {
    let (size, mut file) = open_file(root, name)?;
    let length = range.end.min(size).saturating_sub(range.start);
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

/// Fails at a link or a special file. If it skipped a link to a manifest, a prune would delete that backup's data.
fn list_folder(folder: &Folder, prefix: &str, pulse: &Pulse) -> io::Result<Contents> {
    let mut contents = Contents::default();
    for file in folder.names()? {
        // The caller must not take a failure from here on for the absence of the folder.
        let file = file.map_err(io::Error::other)?;
        pulse.beat();
        let name = file.to_string_lossy().into_owned();
        if !name.starts_with(prefix) || is_temporary(&name) {
            continue;
        }
        match if_present(folder.status(&file))? {
            Some(status) if status.is_folder => contents.folders.push(name),
            Some(status) => contents.files.push(entry(&file, &status)),
            // Another process has just deleted it.
            None => {}
        }
    }
    Ok(contents)
}

/// Whether a listing shows the first of the components that seems to be absent.
fn is_listed(root: &Folder, components: &[OsString]) -> io::Result<bool> {
    let Some((name, parents)) = components.split_last() else { return Ok(false) };
    let Some(files) = if_present(descend(root, parents).and_then(|parent| parent.names()))? else {
        return is_listed(root, parents);
    };
    for file in files {
        if file? == *name {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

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
            let stale = || if is_cached.take() { Err(io::Error::from(ErrorKind::NotFound)) } else { Ok(()) };
            assert_eq!(
                directory.look_up(&directory.open_root().unwrap(), "read", name, stale).unwrap(),
                expected
            );
        }
    }
}
