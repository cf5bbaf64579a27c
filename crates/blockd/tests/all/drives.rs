//! Tests of mounting, rejecting and re-adding drives, with a fake node and real files and locks.
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use crate::common;

use blockd::control::member::Member;
use blockd::control::metad_client::MetadClient;
use blockd::control::mount::add;
use blockd::control::retry;
use blockd::control::search::Search;
use blockd::state_dir::StateDir;
use blockd::tools::format::{FormatOptions, format};
use common::{CLUSTER, FakeNode, format_options};
use event_loop::device::{self, Access};
use event_loop::mailbox::Mailbox;
use event_loop::net::Handshaker;
use event_loop::ring::Ring;
use event_loop::to_shard::ToShard;
use event_loop::{Shard, StopOutcome};
use grpc::v1::RegisterRequest;
use node::{DriveState, RETRIES_MAX, RetryRecord, RetryStatus};
use os::fingerprint::Fingerprint;
use proto::DriveId;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::event::Failure;

struct TestShard {
    dir: tempfile::TempDir,
    member: Arc<Member>,
    thread: JoinHandle<StopOutcome>,
}

fn start(mount_results: Vec<DriveState>) -> TestShard {
    let (sender_tx, sender_rx) = mpsc::channel();
    let tls = grpc::pki::Tls::new(crate::tls::node_credential(5)).unwrap();
    let shard_tls = tls.clone();
    let thread = std::thread::spawn(move || {
        let (mailbox, wake) = Mailbox::new().unwrap();
        sender_tx.send(mailbox.sender()).unwrap();
        let mut fake = FakeNode::new(mpsc::channel().0, mpsc::channel().0);
        fake.mount_results = mount_results.into();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let handshaker = Handshaker::start(shard_tls, true, port, mailbox.sender()).unwrap();
        let mut shard = Shard::new(fake, Ring::new().unwrap(), (mailbox, wake), handshaker, |_| {});
        shard.run().unwrap()
    });
    let request =
        RegisterRequest { node: 5, cluster: CLUSTER.to_be_bytes().into(), ..RegisterRequest::default() };
    let dir = tempfile::tempdir().unwrap();
    let state = Arc::new(StateDir::open(&dir.path().join("state")).unwrap());
    let metad = MetadClient::new(Vec::new(), None, tls);
    let member = Member::new(metad, request, state, sender_rx.recv().unwrap());
    TestShard { dir, member: Arc::new(member), thread }
}

impl TestShard {
    fn drive(&self) -> PathBuf {
        let path = self.dir.path().join("drive");
        format(&path, &format_options()).unwrap();
        path
    }
    fn add(&self, path: &Path) -> Result<u64, String> {
        add(&self.member, path, None, "", "").map(|mounted| mounted.size).map_err(|e| e.to_string())
    }
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
    /// Formats a drive that the state directory remembers at `name`.
    fn known_drive(&self, name: &str) -> DriveId {
        let drive = format(&self.path(name), &format_options()).unwrap().drive;
        self.member.state.set_drive(drive, &self.path(name)).unwrap();
        drive
    }
    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.path(from), self.path(to)).unwrap();
    }
    /// Creates a file that has the same superblocks and size as a drive.
    fn copy(&self, from: &str, to: &str) {
        let mut head = std::io::Read::take(std::fs::File::open(self.path(from)).unwrap(), 1 << 20);
        let mut copy = std::fs::File::create(self.path(to)).unwrap();
        std::io::copy(&mut head, &mut copy).unwrap();
        copy.set_len(256 << 20).unwrap();
    }
    /// Runs the first attempt of a search.
    fn search(&self, configured: &[&str]) -> Search {
        let configured: Vec<PathBuf> = configured.iter().map(|name| self.path(name)).collect();
        let mut search = Search::new(&self.member, &configured).unwrap();
        search.attempt(&self.member);
        search
    }
    fn errors(&self) -> Vec<String> {
        self.member.mounts.missing().into_iter().map(|missing| missing.error).collect()
    }
    /// Returns the path under which a drive is mounted.
    fn mounted_at(&self, drive: DriveId) -> Option<PathBuf> {
        let mut claims = self.member.mounts.claims().all().into_iter();
        claims.find(|claimed| claimed.drive == Some(drive)).map(|claimed| claimed.path)
    }
    /// Fails the drive or slice that the shard has received under `handle`.
    fn fail(&self, handle: u32, failure: Failure) {
        self.member.shards().get(0).send(ToShard::SliceFailed { handle, failure });
    }
    /// Counts a mount in the superblock, which the fake node does not do.
    fn count_mount(&self, name: &str) {
        let file = std::fs::File::options().read(true).write(true).open(self.path(name)).unwrap();
        let mut superblock = blockd::tools::format::read_superblock(&file).unwrap().unwrap();
        superblock.sequence += 1;
        superblock.mount_count += 1;
        superblock.clean = false;
        std::os::unix::fs::FileExt::write_all_at(&file, superblock.encode().bytes(), 0).unwrap();
    }
    fn retry_status(&self, drive: DriveId) -> Option<RetryStatus> {
        self.member.mounts.retries.status(drive)
    }
    /// Performs retries until `condition` holds, and then waits for the mounts that have begun.
    fn retry_until(&self, condition: impl Fn() -> bool) {
        let runtime = blockd::control::thread::runtime().unwrap();
        runtime.spawn(retry::run(self.member.clone()));
        let deadline = Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(Instant::now() < deadline, "{:?}", self.errors());
            runtime.block_on(async { tokio::time::sleep(Duration::from_millis(10)).await });
        }
    }
    fn stop(self) {
        self.member.shards().get(0).send(ToShard::Stop);
        assert_eq!(self.thread.join().unwrap(), StopOutcome::Clean);
    }
}

#[test]
fn adding_a_mounted_drive_fails_immediately() {
    let shard = start(vec![]);
    let path = shard.drive();
    assert_eq!(shard.add(&path), Ok(256 << 20));
    let alias = shard.dir.path().join("alias");
    std::os::unix::fs::symlink(&path, &alias).unwrap();
    let started = Instant::now();
    for name in [&path, &alias] {
        let refused = shard.add(name).unwrap_err();
        assert!(refused.contains("already in use by this blockd as "), "{refused}");
        let forced =
            add(&shard.member, name, Some(&FormatOptions { force: true, ..format_options() }), "why not", "")
                .unwrap_err()
                .to_string();
        assert!(
            forced.contains("already in use by this blockd"),
            "a mounted drive must not be formatted: {forced}"
        );
    }
    assert!(started.elapsed() < Duration::from_secs(2), "the claim fails without waiting for the lock");
    shard.stop();
}

#[test]
fn add_reports_the_store_error_and_a_failed_drive_can_be_added_again() {
    let failure = Failure::Io { errno: 5, offset: 4096 };
    let shard = start(vec![DriveState::Failed(failure), DriveState::Failed(Failure::JournalLost)]);
    let path = shard.drive();
    let refused = shard.add(&path).unwrap_err();
    assert!(refused.contains("I/O error 5 at offset 4096") && refused.contains("kernel log"), "{refused}");
    // The failed drive's descriptor is closed, so its lock is free.
    drop(device::open(&path, Access::ReadWrite, Duration::from_secs(1)).unwrap());
    assert!(shard.add(&path).unwrap_err().contains("journal ends before"), "the second mount fails too");
    assert_eq!(shard.add(&path), Ok(256 << 20));
    let (tx, rx) = mpsc::channel();
    shard.member.shards().get(0).send(ToShard::Status(Box::new(move |s| tx.send(s).unwrap())));
    let drives = rx.recv().unwrap().drives;
    assert_eq!(drives.len(), 1, "the failed entries were replaced: {drives:?}");
    assert_eq!((&drives[0].state, drives[0].drive), (&DriveState::Serving, 102));
    shard.stop();
}

#[test]
fn slices_fail_together() {
    let failure = Failure::Io { errno: 5, offset: 4096 };
    let shard = start(vec![DriveState::Serving, DriveState::Failed(failure)]);
    let path = shard.path("drive");
    let options = FormatOptions { size: Some(512 << 20), slices: 2, ..format_options() };
    let drive = format(&path, &options).unwrap().drive;

    // A drive that another state directory has mounted may have lost its cache.
    let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let mut superblock = blockd::tools::format::read_superblock(&file).unwrap().unwrap();
    superblock.add_mount(proto::MountId(1));
    std::os::unix::fs::FileExt::write_all_at(&file, superblock.encode().bytes(), 0).unwrap();
    assert!(shard.add(&path).unwrap_err().contains("I/O error 5"));
    assert!(shard.member.state.has_failed(&drive.slice(1).to_string()).unwrap());

    // The first slice was serving, and has released the lock because the second has failed.
    drop(device::open(&path, Access::ReadWrite, device::LOCK_WAIT).unwrap());
    shard.member.mounts.claims().wait_until_released(&path);
    assert_eq!(shard.add(&path), Ok(512 << 20));
    shard.stop();
}

#[test]
fn failed_drive_is_retried_once_for_all_slices_and_under_its_new_name() {
    let shard = start(vec![]);
    let options = FormatOptions { size: Some(512 << 20), slices: 2, ..format_options() };
    let drive = format(&shard.path("sdb"), &options).unwrap().drive;
    shard.add(&shard.path("sdb")).unwrap();
    shard.count_mount("sdb");
    shard.rename("sdb", "sdc");
    std::fs::write(shard.path("sdb"), vec![7; 1 << 20]).unwrap();

    shard.fail(1, Failure::Flush { errno: 5 });
    shard.retry_until(|| shard.retry_status(drive) == Some(RetryStatus::Retried(1)));
    assert_eq!(shard.mounted_at(drive), Some(shard.path("sdc")));
    assert_eq!(shard.member.state.retries().unwrap()[&drive].failures, 1);
    assert!(std::fs::read(shard.path("sdb")).unwrap() == vec![7; 1 << 20]);

    assert_eq!(shard.add(&shard.path("sdc")), Ok(512 << 20));
    shard.retry_until(|| shard.member.state.retries().unwrap().is_empty());
    shard.stop();
}

#[test]
fn retry_refuses_an_older_copy_and_ends_with_the_removal() {
    let shard = start(vec![]);
    let drive = shard.known_drive("sdb");
    shard.copy("sdb", "image");
    shard.search(&[]);
    std::fs::remove_file(shard.path("sdb")).unwrap();

    shard.fail(0, Failure::Flush { errno: 5 });
    shard.retry_until(|| shard.errors().iter().any(|error| error.contains("may be a copy")));
    assert_eq!(shard.mounted_at(drive), None);
    shard.fail(0, Failure::Removed);
    shard.retry_until(|| shard.retry_status(drive).is_none());
    shard.stop();
}

#[test]
fn retry_refuses_a_copy_from_the_current_mount() {
    let shard = start(vec![]);
    let drive = shard.known_drive("sdb");
    shard.search(&[]);
    shard.count_mount("sdb");
    shard.copy("sdb", "snapshot");
    std::fs::remove_file(shard.path("sdb")).unwrap();

    shard.fail(0, Failure::Flush { errno: 5 });
    shard.retry_until(|| shard.errors().iter().any(|error| error.contains("on another device")));
    assert_eq!(shard.mounted_at(drive), None);
    shard.stop();
}

#[test]
fn another_device_is_mounted_at_startup_only_after_a_clean_stop_or_on_request() {
    for is_clean in [true, false] {
        let shard = start(vec![]);
        let drive = shard.known_drive("sdb");
        shard.member.state.set_device(drive, &Fingerprint::of_device(&shard.path("sdb"))).unwrap();
        if !is_clean {
            shard.count_mount("sdb");
        }
        shard.copy("sdb", "copy");
        std::fs::remove_file(shard.path("sdb")).unwrap();

        shard.search(&[]);
        assert_eq!(shard.mounted_at(drive).is_some(), is_clean, "{:?}", shard.errors());
        if !is_clean {
            assert!(shard.member.state.has_failed(&drive.to_string()).unwrap());
            shard.add(&shard.path("copy")).unwrap();
        }
        assert_eq!(shard.member.state.device(drive).unwrap(), Fingerprint::of_device(&shard.path("copy")));
        shard.stop();
    }
}

#[test]
fn drive_without_retries_left_is_not_mounted_at_startup_until_it_is_added() {
    let shard = start(vec![]);
    let drive = shard.known_drive("sdb");
    let record = RetryRecord { failures: RETRIES_MAX + 1, sound_hours: 0 };
    shard.member.state.set_retries(&[(drive, record)].into()).unwrap();
    assert!(shard.search(&["sdb"]).is_done());
    assert_eq!(shard.mounted_at(drive), None);
    assert!(shard.errors()[0].contains("failed too often"), "{:?}", shard.errors());

    shard.add(&shard.path("sdb")).unwrap();
    assert!(shard.errors().is_empty() && shard.retry_status(drive).is_none());
    shard.stop();
}

#[test]
fn drive_missing_at_startup_is_mounted_when_it_appears() {
    let shard = start(vec![DriveState::Failed(Failure::TableLost(3))]);
    let mut search = shard.search(&["drive"]);
    assert!(shard.errors()[0].contains("No such file"), "{:?}", shard.errors());
    let path = shard.drive();
    search.attempt(&shard.member);
    assert!(matches!(&shard.errors()[..], [error] if error.contains("page 3")), "{:?}", shard.errors());
    search.attempt(&shard.member);
    assert!(search.is_done() && shard.errors().is_empty());
    assert!(shard.add(&path).unwrap_err().contains("already in use by this blockd"));
    shard.stop();
}

#[test]
fn renamed_drives_are_found_and_a_foreign_disk_at_an_old_path_is_left_alone() {
    let shard = start(vec![]);
    let drives = [shard.known_drive("sdb"), shard.known_drive("sdc")];
    shard.member.state.add_resolved_path(&shard.path("sdb")).unwrap();
    shard.rename("sdc", "sdd");
    shard.rename("sdb", "sdc");
    std::fs::write(shard.path("sdb"), vec![7; 1 << 20]).unwrap();
    assert!(shard.search(&["sdb"]).is_done() && shard.errors().is_empty(), "{:?}", shard.errors());
    for (drive, name) in drives.into_iter().zip(["sdc", "sdd"]) {
        assert_eq!(shard.mounted_at(drive), Some(shard.path(name)));
        assert_eq!(shard.member.state.drives().unwrap()[&drive], shard.path(name));
    }
    assert!(std::fs::read(shard.path("sdb")).unwrap() == vec![7; 1 << 20]);
    shard.stop();
}

#[test]
fn a_missing_drive_counts_as_failed_and_no_error_suggests_formatting() {
    let shard = start(vec![]);
    let drive = shard.known_drive("sdb");
    for name in ["sdb", "sdc"] {
        std::fs::write(shard.path(name), vec![7; 1 << 20]).unwrap();
    }
    shard.search(&["sdc"]);
    let errors = shard.errors();
    assert!(
        errors[0].contains("blockd.toml") && errors[1].contains("no disk holds this drive"),
        "{errors:?}"
    );
    assert!(errors.iter().all(|error| !error.contains("format") && !error.contains("--force")), "{errors:?}");
    assert!(shard.member.state.has_failed(&drive.to_string()).unwrap());
    shard.stop();
}

#[test]
fn neither_of_two_copies_is_mounted_until_the_operator_chooses() {
    let shard = start(vec![]);
    let drive = shard.known_drive("sdb");
    shard.rename("sdb", "sdc");
    shard.copy("sdc", "sdd");
    let mut search = shard.search(&[]);
    assert_eq!(shard.mounted_at(drive), None);
    assert!(
        ["copies", "/sdc", "/sdd"].iter().all(|text| shard.errors()[0].contains(text)),
        "{:?}",
        shard.errors()
    );
    shard.add(&shard.path("sdd")).unwrap();
    search.attempt(&shard.member);
    assert!(search.is_done() && shard.errors().is_empty());
    assert!(shard.add(&shard.path("sdc")).unwrap_err().contains("one of them is a copy"));
    assert_eq!(shard.member.state.drives().unwrap()[&drive], shard.path("sdd"));
    shard.stop();
}

#[test]
fn a_file_at_its_last_path_is_mounted_unless_a_copy_is_newer() {
    for copy_is_newer in [false, true] {
        let shard = start(vec![]);
        let drive = shard.known_drive("drive");
        shard.copy("drive", "copy");
        let copy = std::fs::File::options().read(true).write(true).open(shard.path("copy")).unwrap();
        let mut superblock = blockd::tools::format::read_superblock(&copy).unwrap().unwrap();
        superblock.sequence += u64::from(copy_is_newer);
        std::os::unix::fs::FileExt::write_all_at(&copy, superblock.encode().bytes(), 0).unwrap();
        shard.search(&[]);
        assert_eq!(shard.mounted_at(drive), (!copy_is_newer).then(|| shard.path("drive")));
        shard.stop();
    }
}
