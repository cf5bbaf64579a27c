//! Tests of mounting, rejecting and re-adding drives, with a fake node and real files and locks.
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use crate::common;

use api::v1::RegisterRequest;
use blockd::control::ToShard;
use blockd::control::member::Member;
use blockd::control::metad_client::MetadClient;
use blockd::control::mount::{add, mount_with_retry};
use blockd::device::{self, Access};
use blockd::ring::Ring;
use blockd::shard::mailbox::Mailbox;
use blockd::shard::{Shard, StopOutcome};
use blockd::state_dir::StateDir;
use blockd::tools::format::{FormatOptions, format};
use common::{CLUSTER, FakeNode, format_options};
use node::DriveState;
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
    let thread = std::thread::spawn(move || {
        let (mailbox, wake) = Mailbox::new().unwrap();
        sender_tx.send(mailbox.sender()).unwrap();
        let mut fake = FakeNode::new(mpsc::channel().0, mpsc::channel().0);
        fake.mount_results = mount_results.into();
        let mut shard = Shard::new(fake, Ring::new().unwrap(), (mailbox, wake), |_| {});
        shard.run().unwrap()
    });
    let request =
        RegisterRequest { node: 5, cluster: CLUSTER.to_be_bytes().into(), ..RegisterRequest::default() };
    let dir = tempfile::tempdir().unwrap();
    let state = Arc::new(StateDir::open(&dir.path().join("state")).unwrap());
    let member = Member::new(MetadClient::new(Vec::new(), None), request, state, sender_rx.recv().unwrap());
    TestShard { dir, member: Arc::new(member), thread }
}

impl TestShard {
    fn drive(&self) -> PathBuf {
        let path = self.dir.path().join("drive");
        format(&path, &format_options()).unwrap();
        path
    }
    fn add(&self, path: &Path) -> Result<u64, String> {
        add(&self.member, path, None, "").map(|(_, size)| size).map_err(|e| e.to_string())
    }
    fn stop(self) {
        self.member.shard().send(ToShard::Stop);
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
            add(&shard.member, name, Some(&FormatOptions { force: true, ..format_options() }), "why not")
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
    shard.member.shard().send(ToShard::Status(Box::new(move |s| tx.send(s).unwrap())));
    let drives = rx.recv().unwrap().drives;
    assert_eq!(drives.len(), 1, "the failed entries were replaced: {drives:?}");
    assert_eq!((&drives[0].state, drives[0].drive), (&DriveState::Serving, 102));
    shard.stop();
}

#[test]
fn drive_missing_at_startup_is_mounted_when_it_appears() {
    let shard = start(vec![DriveState::Failed(Failure::TableLost(3))]);
    let path = shard.dir.path().join("drive");
    let (member, at) = (shard.member.clone(), path.clone());
    let opener = std::thread::spawn(move || mount_with_retry(&member, &at, Duration::from_millis(20)));
    let until = |expected: &str| {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let missing = shard.member.mounts.missing();
            if missing.iter().any(|m| m.path == path && m.error.contains(expected)) {
                return;
            }
            assert!(Instant::now() < deadline, "{expected}: {missing:?}");
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    until("No such file");
    std::fs::write(&path, [0; 8192]).unwrap();
    until("has 8192 bytes, less than the 131072");
    std::fs::remove_file(&path).unwrap();
    format(&path, &format_options()).unwrap();
    // The store rejects the first mount, and the next one succeeds.
    opener.join().unwrap();
    assert!(shard.member.mounts.missing().is_empty());
    assert!(shard.add(&path).unwrap_err().contains("already in use by this blockd"));
    shard.stop();
}
