//! Every call of a volume's life is repeated, sent concurrently, and interrupted by SIGKILL.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::{self, Call, Claim, MIB, Use};
use anyhow::{Context, Result, ensure};
use csi::v1;
use e2e::{Cluster, Host};
use std::cell::Cell;
use std::time::Duration;

/// The sizes of the volume in MiB, before and after it grows. A file system's overhead is below the difference.
const SMALL: i64 = 320;
const LARGE: i64 = 480;

#[derive(Clone, Copy, PartialEq)]
enum Repeat {
    Twice,
    Concurrently,
    AfterKills,
}

struct Scenario<'a> {
    repeat: Repeat,
    cluster: &'a Cluster,
    controller: &'a Plugin,
    worker: &'a Worker<'a>,
    interrupted: Cell<u32>,
}

impl Scenario<'_> {
    /// Sends the request several times. All responses must be successful and equal.
    fn send<C: Call>(&self, plugin: &Plugin, request: C) -> Result<C::Response> {
        let mut responses = match self.repeat {
            Repeat::Twice => vec![plugin.call(request.clone())?, plugin.call(request.clone())?],
            Repeat::Concurrently => std::thread::scope(|scope| {
                let threads = [(); 3].map(|()| scope.spawn(|| plugin.call(request.clone())));
                threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<_>>()
            })?,
            Repeat::AfterKills => {
                // Each attempt starts from the remains of the previous one, and gets further.
                let mut delay = Duration::from_millis(2);
                loop {
                    if let Some(response) = plugin.call_and_kill(request.clone(), delay)? {
                        break vec![response, plugin.call(request.clone())?];
                    }
                    self.interrupted.set(self.interrupted.get() + 1);
                    delay *= 2;
                }
            }
        };
        ensure!(
            responses.iter().all(|other| *other == responses[0]),
            "{request:?} has returned {responses:?}"
        );
        Ok(responses.remove(0))
    }

    fn control<C: Call>(&self, request: C) -> Result<C::Response> {
        self.send(self.controller, request)
    }

    fn node<C: Call>(&self, request: C) -> Result<C::Response> {
        self.send(&self.worker.plugin, request)
    }

    fn start(&self, claim: &Claim) -> Result<Use<'_>> {
        let mut pod = claim.on(self.worker)?;
        pod.context = self.control(pod.attach())?.publish_context;
        self.node(pod.stage())?;
        self.node(pod.publish(false))?;
        Ok(pod)
    }

    fn stop(&self, pod: &Use) -> Result<()> {
        self.node(pod.unpublish())?;
        assert!(!pod.target.exists());
        self.node(pod.unstage())?;
        self.control(pod.detach()).map(drop)
    }

    fn run(&self, kind: &'static str) -> Result<()> {
        let original = Claim::new("original", kind);
        let restored = Claim::new("restored", kind);
        let copy = Claim::new("copy", kind);
        let can_grow = kind != "ext4" || can_grow_ext4()?;
        let volume = self.control(original.create(SMALL))?.volume.context("no volume")?;
        assert_eq!((volume.volume_id.as_str(), volume.capacity_bytes), ("original", SMALL * MIB));
        let pod = self.start(&original)?;
        let mounts = self.worker.mounts()?;
        assert_eq!(mounts.len(), if kind == "block" { 1 } else { 2 }, "{mounts:?}");
        assert!(
            kind == "block" || mounts.iter().all(|line| line.contains(&format!(" {kind} rw,noatime"))),
            "{mounts:?}"
        );
        pod.write(1)?;
        let snapshot =
            self.control(requests::create_snapshot("first", "original"))?.snapshot.context("none")?;
        pod.write(2)?;

        assert_eq!(self.control(original.expand(LARGE))?.capacity_bytes, LARGE * MIB);
        if can_grow {
            assert_eq!(self.node(pod.expand(LARGE))?.capacity_bytes, LARGE * MIB);
            assert!(pod.size()? > SMALL);
        }
        // The restored file system is mounted beside its source, and has the same UUID.
        self.control(restored.restore(&snapshot, if can_grow { LARGE } else { SMALL }))?;
        let second = restored.on(self.worker)?.start(self.controller)?;
        assert_eq!((pod.read()?, second.read()?, second.size()? > SMALL), (2, 1, can_grow));
        second.stop(self.controller)?;
        self.control(copy.copy("original"))?;

        let group = self
            .control(requests::create_group("both", &["original", "copy"]))?
            .group_snapshot
            .context("none")?;
        self.query(&pod, &group)?;
        self.stop(&pod)?;
        self.control(original.delete())?;
        self.control(requests::delete_snapshot(&snapshot))?;
        self.control(requests::delete_group(&group))?;
        self.controller.call(restored.delete())?;
        self.controller.call(copy.delete())?;
        check_empty(self.cluster, &[self.worker])
    }

    /// Sends the calls that change nothing.
    fn query(&self, pod: &Use, group: &v1::VolumeGroupSnapshot) -> Result<()> {
        let v1::DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids } =
            requests::delete_group(group);
        let found = self.control(v1::GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids })?;
        assert_eq!(found.group_snapshot.as_ref(), Some(group));
        assert_eq!(self.control(v1::ListSnapshotsRequest::default())?.entries.len(), 3);
        let volumes = self.control(v1::ListVolumesRequest::default())?.entries;
        let hosts: Vec<_> =
            volumes.into_iter().map(|entry| entry.status.unwrap_or_default().published_node_ids).collect();
        assert_eq!(hosts, [vec![], vec![self.node(v1::NodeGetInfoRequest {})?.node_id], vec![]]);
        let volume_id = pod.claim.name.clone();
        let volume_capabilities = vec![pod.claim.capability()];
        let request =
            v1::ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities, ..Default::default() };
        assert!(self.control(request)?.confirmed.is_some());
        Ok(())
    }
}

/// Growing a mounted ext4 needs `CAP_SYS_RESOURCE`, which some containers deny even to root.
fn can_grow_ext4() -> Result<bool> {
    const CAP_SYS_RESOURCE: u64 = 1 << 24;
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:")).context("no capabilities")?;
    Ok(u64::from_str_radix(mask.trim(), 16)? & CAP_SYS_RESOURCE != 0)
}

fn run(cases: &[(Repeat, &'static str)]) -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let worker = Worker::start(&cluster, "n1")?;
    for &(repeat, kind) in cases {
        let interrupted = Cell::new(0);
        let scenario =
            Scenario { repeat, cluster: &cluster, controller: &controller, worker: &worker, interrupted };
        scenario.run(kind).with_context(|| format!("with {kind}"))?;
        println!("{kind}: {} calls were interrupted", scenario.interrupted.get());
        assert_eq!(scenario.interrupted.get() > 0, repeat == Repeat::AfterKills);
    }
    drop((controller, worker));
    cluster.destroy()
}

#[test]
fn each_call_can_be_repeated_and_sent_concurrently() -> Result<()> {
    run(&[(Repeat::Twice, "block"), (Repeat::Concurrently, "ext4")])
}

#[test]
fn each_call_can_be_repeated_after_the_driver_was_killed_during_it() -> Result<()> {
    run(&[(Repeat::AfterKills, "xfs")])
}

#[test]
#[ignore = "takes minutes"]
fn each_kind_of_volume_survives_each_kind_of_repetition() -> Result<()> {
    let repeats = [Repeat::Twice, Repeat::Concurrently, Repeat::AfterKills];
    run(repeats.map(|repeat| ["block", "ext4", "xfs"].map(|kind| (repeat, kind))).as_flattened())
}
