//! A server that puts symbolic links and special files into its repository cannot reach the host's files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use backup_helper::folder::{Folder, is_foreign};
use rustix::fs::{CWD, FileType, Mode, OFlags, RenameFlags, inotify};

use super::*;
use crate::directory::Directory;

/// Returns the entries below a directory, with the contents of the files.
fn tree(root: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(tree(&path));
        }
        found.insert(path.clone(), fs::read(&path).ok());
    }
    found
}

/// A repository's directory beside one of the host. Both have the file `a/b/file`.
struct Site {
    directory: Directory,
    root: PathBuf,
    host: PathBuf,
    _temporary: TempDir,
}

impl Site {
    fn new() -> Self {
        let temporary = TempDir::new().unwrap();
        let [root, host] = ["repository", "host"].map(|name| {
            let top = temporary.path().join(name);
            fs::create_dir_all(top.join("a/b")).unwrap();
            fs::write(top.join("a/b/file"), name).unwrap();
            top
        });
        Self { directory: Directory::new("d", root.clone()), root, host, _temporary: temporary }
    }

    /// Tries every operation on `a/b/file`, and checks that none returns anything of the host's file.
    async fn try_everything(&self) {
        let is_own = |size: u64| size == "repository".len() as u64;
        if let Ok(Some(content)) = self.directory.read("a/b/file", 0..100).await {
            assert_eq!(content, "repository");
        }
        if let Ok(Some(entry)) = self.directory.head("a/b/file").await {
            assert!(is_own(entry.size));
        }
        let _ = self.directory.scan("a", |entry| assert!(is_own(entry.size))).await;
        let _ = self.directory.delete_all(vec!["a/b/file".into()]).await;
        for name in ["a/b/file", "a/b/c/new"] {
            let _ = self.directory.put(name, "repository".into()).await;
        }
    }
}

#[tokio::test]
async fn a_link_at_any_depth_is_refused_by_name() {
    for name in ["a", "a/b", "a/b/file"] {
        let site = Site::new();
        let before = tree(&site.host);
        fs::rename(site.root.join(name), site.root.join("away")).unwrap();
        symlink(site.host.join(name), site.root.join(name)).unwrap();
        let read = site.directory.read("a/b/file", 0..100).await.unwrap_err();
        for error in [read, site.directory.scan("a", drop).await.unwrap_err()] {
            assert!(error.to_string().contains("symbolic link") && !error.is_outage(), "{error}");
        }
        site.try_everything().await;
        assert_eq!(tree(&site.host), before, "{name}");
    }
}

#[tokio::test]
async fn a_link_with_the_name_of_a_temporary_file_is_not_written_through() {
    let site = Site::new();
    let before = tree(&site.host);
    symlink(site.host.join("a/b/file"), site.root.join("a/b/file#1")).unwrap();
    symlink(site.host.join("absent"), site.root.join("a/b/file#2")).unwrap();
    site.directory.put("a/b/file", "new".into()).await.unwrap();
    assert_eq!(fs::read(site.root.join("a/b/file")).unwrap(), b"new");
    assert_eq!(tree(&site.host), before);
}

#[tokio::test]
async fn a_link_that_comes_and_goes_during_operations_is_never_followed() {
    for name in ["a", "a/b", "a/b/file"] {
        let site = Site::new();
        let before = tree(&site.host);
        let [real, link] = [name, "link"].map(|name| site.root.join(name));
        symlink(site.host.join(name), &link).unwrap();
        let is_done = Arc::new(AtomicBool::new(false));
        let server = std::thread::spawn({
            let is_done = is_done.clone();
            move || {
                let mut swaps = 0;
                while !is_done.load(Ordering::Relaxed) {
                    let swapped = rustix::fs::renameat_with(CWD, &real, CWD, &link, RenameFlags::EXCHANGE);
                    swaps += u64::from(swapped.is_ok());
                }
                swaps
            }
        });
        for _ in 0..200 {
            site.try_everything().await;
        }
        is_done.store(true, Ordering::Relaxed);
        assert!(server.join().unwrap() > 0);
        assert_eq!(tree(&site.host), before, "{name}");
    }
}

#[tokio::test]
async fn a_special_file_is_refused_without_being_opened() {
    for name in ["a/b", "a/b/file"] {
        let site = Site::new();
        let path = site.root.join(name);
        fs::rename(&path, site.root.join("away")).unwrap();
        rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        // With a writer, a faulty read fails this test instead of blocking it.
        let _writer = rustix::fs::open(&path, OFlags::RDWR, Mode::empty()).unwrap();
        let events = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
        // Older kernels report events for a mere handle too, so only a real descriptor's count is compared.
        inotify::add_watch(&events, &path, inotify::WatchFlags::CLOSE_NOWRITE).unwrap();
        let count_events = || rustix::io::read(&events, &mut [0_u8; 4096][..]).unwrap_or(0);
        drop(rustix::fs::open(&path, OFlags::PATH, Mode::empty()).unwrap());
        let of_a_handle = count_events();

        let error = site.directory.read("a/b/file", 0..100).await.unwrap_err();
        assert!(error.to_string().contains("special file"), "{error}");
        assert!(site.directory.head("a/b/file").await.is_err());
        assert!(site.directory.list("a/b", "").await.is_err());
        assert_eq!(site.directory.sync_folder("a/b").await.is_err(), name == "a/b");
        assert!(count_events() <= of_a_handle, "{name} was opened");
    }
}

#[tokio::test]
async fn no_name_leads_out_of_the_repository() {
    let site = Site::new();
    let before = tree(&site.host);
    let absolute = site.host.join("a/b/file").display().to_string();
    for name in ["../host/a/b/file", "a/../../host/a/b/file", absolute.as_str()] {
        assert_eq!(site.directory.read(name, 0..100).await.unwrap(), None);
        site.directory.put(name, "new".into()).await.unwrap();
        site.directory.delete_all(vec![name.into()]).await.unwrap();
        assert!(Folder::open(&site.root).unwrap().remove_file(name.as_ref()).is_err());
    }
    assert_eq!(tree(&site.host), before);
}

#[tokio::test]
async fn a_prune_deletes_nothing_through_a_link_in_place_of_any_folder() {
    use crate::format::{
        BATCHES, DAMAGED, DATA, DELETIONS, GARBAGE, HEARTBEATS, LOCKS, PACKS, RUNS, TABLES, WAITS,
    };
    for folder in
        [BATCHES, DAMAGED, DATA, DELETIONS, GARBAGE, HEARTBEATS, LOCKS, PACKS, RUNS, TABLES, WAITS, ""]
    {
        let fixture = Fixture::new().await;
        let backup = back_up(&fixture.repository, "v", &[1; CHUNK], None).await;
        let host = fixture.temporary.path().join("etc");
        fs::create_dir_all(host.join(WAITS)).unwrap();
        fs::write(host.join("passwd"), "root").unwrap();
        fs::write(host.join(WAITS).join("passwd"), "root").unwrap();
        let before = tree(&host);
        let path = PathBuf::from_iter(fixture.file(folder).components());
        let _ = fs::remove_dir_all(&path);
        symlink(&host, &path).unwrap();
        let _ = prune(&fixture.repository, &[&backup]).await;
        assert_eq!(tree(&host), before, "{folder}");
    }
}

#[test]
fn a_link_in_the_path_of_a_repository_is_not_followed_on_a_share() {
    // /dev/shm is a mount of its own and not a disk, and so stands in for a share.
    let share = TempDir::new_in("/dev/shm").unwrap();
    fs::create_dir_all(share.path().join("real/blockd")).unwrap();
    for (name, target) in [("blockd", "real/blockd"), ("inside", "real"), ("outside", "/")] {
        symlink(target, share.path().join(name)).unwrap();
    }
    assert!(Folder::open(&share.path().join("real/blockd")).is_ok());
    for path in ["blockd", "inside/blockd", "outside", "outside/etc"] {
        assert!(Folder::open(&share.path().join(path)).is_err_and(|error| is_foreign(&error)), "{path}");
    }
}

#[test]
fn a_link_on_a_local_disk_is_followed_unless_another_user_made_it() {
    // Unlike /tmp, this directory is on a disk.
    let local = TempDir::new_in("/var/tmp").unwrap();
    let [real, link, circle] = ["real", "link", "circle"].map(|name| local.path().join(name));
    fs::create_dir_all(real.join("data")).unwrap();
    symlink(&real, &link).unwrap();
    symlink(&circle, &circle).unwrap();
    assert!(Folder::open(&link).unwrap().child("data".as_ref()).is_ok());
    assert!(Folder::open(&circle).is_err_and(|error| is_foreign(&error)));

    // Only root can give a link away.
    if std::os::unix::fs::lchown(&link, Some(12_345), None).is_ok() {
        assert!(Folder::open(&link).is_err_and(|error| is_foreign(&error)));
    }
}
