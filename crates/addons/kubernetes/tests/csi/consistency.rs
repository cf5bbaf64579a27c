//! Snapshots of file systems that are being written, and freezes whose processes die.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::{self, Claim, Use};
use anyhow::{Context, Result, ensure};
use csi::v1::Snapshot;
use csi::v1::volume_capability::access_mode::Mode;
use e2e::{Cluster, Host, Run, eventually, send_signal, wait_until};
use rustix::process::Signal;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The pause between two files, which keeps the longest run from filling the file system.
const PACE: Duration = Duration::from_millis(50);

fn contents(index: usize) -> String {
    format!("{index:08}").repeat(1 + index % 700)
}

struct Scenario<'a> {
    cluster: &'a Cluster,
    controller: &'a Plugin,
    writer: &'a Worker<'a>,
    reader: &'a Worker<'a>,
}

impl Scenario<'_> {
    fn snapshots_under_a_writer(&self, pod: &Use, count: usize) -> Result<()> {
        let closed = AtomicUsize::new(0);
        (0..count).try_for_each(|number| {
            let name = format!("{}-{number}", pod.claim.name);
            let (snapshot, files) = self.snapshot_under_a_writer(pod, &name, &closed)?;
            self.check_snapshot(&pod.claim, &name, &snapshot, files).context(name)
        })
    }

    /// Returns a new snapshot, and the number of files that were closed before it was requested.
    ///
    /// The writer stops afterwards. If it ran during the checks, a slow check would leave more files for the next one.
    fn snapshot_under_a_writer(
        &self,
        pod: &Use,
        name: &str,
        closed: &AtomicUsize,
    ) -> Result<(Snapshot, usize)> {
        let dir = &pod.target;
        let before = closed.load(Ordering::SeqCst);
        std::thread::scope(|scope| {
            let (stop, stopped) = mpsc::channel::<()>();
            let writer = scope.spawn(move || {
                while stopped.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
                    let index = closed.load(Ordering::SeqCst);
                    fs::write(dir.join(index.to_string()), contents(index))?;
                    closed.store(index + 1, Ordering::SeqCst);
                }
                anyhow::Ok(())
            });
            wait_until("another file", 60, || {
                Ok(closed.load(Ordering::SeqCst) > before || writer.is_finished())
            })?;
            let files = closed.load(Ordering::SeqCst);
            let response = self.controller.call(requests::create_snapshot(name, &pod.claim.name));
            drop(stop);
            writer.join().expect("no panic")?;
            Ok((response?.snapshot.context("none")?, files))
        })
    }

    /// Restores a snapshot as ReadOnlyMany, checks that it contains the first `files` files, and deletes it.
    fn check_snapshot(&self, source: &Claim, name: &str, snapshot: &Snapshot, files: usize) -> Result<()> {
        let shown = self.cluster.ctl(&format!("snapshot show {}@{name}", source.name))?;
        ensure!(shown.contains("quiesced"), "{shown}");
        let copy = Claim::new(name, source.kind).with_mode(Mode::MultiNodeReaderOnly);
        self.controller.call(copy.restore(snapshot, 300))?;
        let pod = copy.on(self.reader)?.start(self.controller)?;
        for index in 0..files {
            let found = fs::read_to_string(pod.target.join(index.to_string())).ok();
            ensure!(found == Some(contents(index)), "file {index} of {files} is missing or incomplete");
        }
        pod.stop(self.controller)?;
        let raw = Claim { kind: "block", ..copy.clone() }.on(self.reader)?.start(self.controller)?;
        self.check_file_system(source.kind, &self.reader.device(name)?.path)?;
        raw.stop(self.controller)?;
        self.controller.call(copy.delete())?;
        self.controller.call(requests::delete_snapshot(snapshot)).map(drop)
    }

    fn check_file_system(&self, kind: &str, device: &Path) -> Result<()> {
        if kind == "ext4" {
            return self.cluster.program("e2fsck").arg("-fn").arg(device).run().map(drop);
        }
        // xfs_repair fails for every frozen XFS: the log is not empty, and the count of free blocks excludes the
        // kernel's reserve. Any other finding is damage.
        let expected = [
            "Phase ",
            "- ",
            "No modify flag",
            "ALERT: The filesystem has valuable",
            "ignored because",
            "which may be",
            "sb_fdblocks ",
        ];
        let output = self.cluster.program("xfs_repair").arg("-n").arg(device).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        let is_expected = |line: &str| expected.iter().any(|start| line.trim().starts_with(start));
        ensure!(text.contains("Phase 7") && text.lines().all(is_expected), "{text}");
        Ok(())
    }

    /// Restores a crash-consistent snapshot as ReadOnlyMany. Only its journal has the name of the flushed file.
    fn readers_replay_the_journal(&self, pod: &Use, hosts: [&Worker; 2]) -> Result<()> {
        // This makes the freeze fail.
        let note = self.writer.freeze_note(&pod.claim.name);
        fs::remove_file(&note)?;
        fs::create_dir(&note)?;
        pod.write(1)?;
        let name = &format!("{}-dirty", pod.claim.name);
        let snapshot = self
            .controller
            .call(requests::create_snapshot(name, &pod.claim.name))?
            .snapshot
            .context("none")?;
        let shown = self.cluster.ctl(&format!("snapshot show {}@{name}", pod.claim.name))?;
        ensure!(shown.contains("crash-consistent"), "{shown}");
        fs::remove_dir(&note)?;
        let copy = Claim::new(name, pod.claim.kind).with_mode(Mode::MultiNodeReaderOnly);
        self.controller.call(copy.restore(&snapshot, 300))?;
        let readers =
            [copy.on(hosts[0])?.start(self.controller)?, copy.on(hosts[1])?.start(self.controller)?];
        for (reader, host) in readers.iter().zip(hosts) {
            let device = host.device(name)?;
            ensure!(device.has_overlay);
            host.kill_mapper(name)?;
            host.plugin.call(reader.stage())?;
            // Otherwise the replayed blocks would come from the kernel's cache.
            self.cluster.program("blockdev").arg("--flushbufs").arg(&device.path).run()?;
            ensure!(reader.read()? == 1 && reader.write(9).is_err());
            reader.stop(self.controller)?;
            let overlay = host.freeze_note(name).with_file_name("overlay");
            wait_until("the overlay to be deleted", 60, || Ok(!overlay.exists()))?;
        }
        self.controller.call(copy.delete())?;
        self.controller.call(requests::delete_snapshot(&snapshot)).map(drop)
    }

    /// Leaves what remains if the freezer is killed and the file system is unmounted before anything thaws it.
    fn an_unmounted_freeze_ends(&self, pod: &Use) -> Result<()> {
        let device = self.writer.device(&pod.claim.name)?.path;
        self.cluster.program("fsfreeze").arg("--freeze").arg(&pod.target).run()?;
        self.cluster.program("umount").arg("--all-targets").arg(&device).run()?;
        let name = device.file_name().context("no name")?.display();
        fs::write(self.writer.freeze_note(&pod.claim.name), format!("{name}\n"))?;
        pod.stop(self.controller)
    }

    /// Starts the freezer as the mapper does, and checks that the file system is thawed after `ending`.
    fn freeze_ends(&self, pod: &Use, ending: Ending) -> Result<()> {
        let note = self.writer.freeze_note(&pod.claim.name);
        let path = self.writer.device(&pod.claim.name)?.path.display().to_string();
        let methods = [("/dev/loop", "fuse"), ("/dev/nbd", "nbd"), ("/dev/ublkb", "ublk")];
        let device = methods.into_iter().find_map(|(prefix, method)| {
            path.strip_prefix(prefix).map(|index| format!(r#"{{"method": "{method}", "index": {index}}}"#))
        });
        let mut command = self.cluster.host().command("blockd-map");
        command.arg("--freeze").arg(&note).arg(device.context("unknown kind of device")?);
        let mut freezer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        freezer.stdout.take().context("no pipe")?.read_exact(&mut [0])?;
        let is_frozen = || {
            let fsfreeze = |option: &str| self.cluster.program("fsfreeze").arg(option).arg(&pod.target).run();
            fsfreeze("--freeze").and_then(|_| fsfreeze("--unfreeze")).is_err()
        };
        ensure!(is_frozen());
        match ending {
            Ending::ParentGone => drop(freezer.stdin.take()),
            Ending::Killed => freezer.kill()?,
            Ending::TimeLimit => {}
        }
        wait_until("the thaw", 60, || Ok(note.metadata()?.len() == 0))?;
        assert_eq!(freezer.wait()?.success(), matches!(ending, Ending::ParentGone));
        ensure!(!is_frozen());
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Ending {
    ParentGone,
    Killed,
    TimeLimit,
}

/// Writes ext4 on a host outside the cluster, and XFS on a storage node.
fn run(snapshots: usize, endings: [Ending; 2]) -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "2GiB")?;
    cluster.enable_nbd_tcp("n3")?;
    let controller = Plugin::controller(&cluster)?;
    let node = Worker::start(&cluster, "n1")?;
    let guest = Worker::start(&cluster, "vm")?;
    for ((kind, writer), ending) in [("ext4", &guest), ("xfs", &node)].into_iter().zip(endings) {
        let scenario = Scenario { cluster: &cluster, controller: &controller, writer, reader: &node };
        let claim = Claim::new(kind, kind);
        controller.call(claim.create(300))?;
        // metad may not know the restarted node's address yet.
        let pod = eventually(60, || claim.on(writer)?.start(&controller))?;
        scenario.snapshots_under_a_writer(&pod, snapshots)?;
        scenario.freeze_ends(&pod, ending)?;
        scenario.readers_replay_the_journal(&pod, [&node, &guest])?;
        scenario.an_unmounted_freeze_ends(&pod)?;
        controller.call(claim.delete())?;
    }
    check_empty(&cluster, &[&node, &guest])?;
    drop((controller, node, guest));
    cluster.destroy()
}

#[test]
fn a_snapshot_has_every_closed_file_and_a_freeze_ends_without_its_process() -> Result<()> {
    run(1, [Ending::Killed, Ending::ParentGone])
}

#[test]
#[ignore = "takes minutes"]
fn two_hundred_snapshots_under_a_writer_are_complete_and_clean() -> Result<()> {
    run(100, [Ending::TimeLimit, Ending::Killed])
}

#[test]
#[ignore = "waits for the time limits of a freeze"]
fn a_freeze_ends_if_its_process_is_stopped_or_its_device_has_failed() -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    e2e::prerequisites::require(&["pkill"])?;
    let cluster = start_cluster(&Host::shared()?, "2GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let worker = Worker::start(&cluster, "n1")?;
    let claim = Claim::new("v", "ext4");
    controller.call(claim.create(300))?;
    let pod = claim.on(&worker)?.start(&controller)?;
    let note = worker.freeze_note("v");
    let is_noted = || note.metadata().is_ok_and(|note| note.len() > 0);
    let pid_in = |file| anyhow::Ok(fs::read_to_string(note.with_file_name(file))?.trim().parse::<u32>()?);
    let mapper = pid_in("alive")?;

    // A freeze is short, so it may take several snapshots to stop the freezer in the middle of one.
    let mut number = 0;
    eventually(120, || {
        number += 1;
        std::thread::scope(|scope| {
            let snapshot = scope.spawn(|| cluster.ctl(&format!("snapshot create v@s{number}")));
            while !is_noted() && !snapshot.is_finished() {
                std::thread::yield_now();
            }
            cluster.program("pkill").words(&format!("-STOP -P {mapper} -f -- --freeze")).run()?;
            ensure!(is_noted(), "the freeze was over before its process stopped");
            Ok(())
        })
    })?;
    wait_until("the mapper to end the freeze", 60, || Ok(!is_noted()))?;
    pod.write(1)?;

    let device = worker.device("v")?.path;
    let fsfreeze = |option: &str| cluster.program("fsfreeze").arg(option).arg(&pod.target).run();
    fsfreeze("--freeze")?;
    send_signal(mapper, Signal::STOP)?;
    // Only a FUSE device has a keeper, which would start another mapper.
    pid_in("keeper.pid").into_iter().chain([mapper]).try_for_each(|pid| send_signal(pid, Signal::KILL))?;
    fs::write(&note, format!("{}\n", device.file_name().context("no name")?.display()))?;
    wait_until("the mapping service to end the freeze", 60, || Ok(!is_noted()))?;
    ensure!(fsfreeze("--unfreeze").is_err(), "the file system was still frozen");
    drop((controller, worker));
    cluster.destroy()
}
