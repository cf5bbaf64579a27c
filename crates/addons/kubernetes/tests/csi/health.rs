//! The check before a mount, and the condition of volumes.

use crate::harness::{Plugin, Worker};
use crate::requests::{Claim, Use};
use anyhow::{Context, Result, ensure};
use csi::v1;
use e2e::{Cluster, Run, eventually};
use std::fs;
use std::path::Path;
use tonic::Code;

/// Waits until the node plugin reports a problem that contains `phrase`, or none.
pub fn wait_for(worker: &Worker, pod: &Use, phrase: Option<&str>) -> Result<()> {
    eventually(60, || {
        let condition = worker.plugin.call(pod.statistics())?.volume_condition.context("no condition")?;
        let has_phrase = condition.message.contains(phrase.unwrap_or_default());
        ensure!(condition.abnormal == phrase.is_some() && has_phrase, "{condition:?}");
        Ok(())
    })
}

pub fn check(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let claim = Claim::new("watched", "ext4");
    controller.call(claim.create(32))?;
    let pod = claim.on(worker)?.start(controller)?;
    pod.write(1)?;
    wait_for(worker, &pod, None)?;

    let device = worker.device("watched")?.path;
    let status = Path::new("/sys/fs/ext4").join(device.file_name().context("no device")?);
    fs::write(status.join("trigger_fs_error"), "a test")?;
    wait_for(worker, &pod, Some("file system errors"))?;
    pod.stop(controller)?;
    // Only e2fsck resets the count of errors.
    let pod = pod.start(controller)?;
    wait_for(worker, &pod, None)?;
    assert_eq!(pod.read()?, 1);

    cluster.kill("n2")?;
    pod.write(2)?;
    wait_for(worker, &pod, Some("degraded"))?;
    let listed = controller.call(v1::ListVolumesRequest::default())?.entries;
    assert!(
        listed.into_iter().filter_map(|entry| entry.status?.volume_condition).any(|found| found.abnormal)
    );
    cluster.start("n2")?;
    pod.stop(controller)?;

    // A file without a name could be kept or deleted, which e2fsck leaves to a human.
    let raw = Claim::new("watched", "block").on(worker)?.start(controller)?;
    for request in ["unlink /data", "ssv state 2"] {
        cluster.program("debugfs").args(["-w", "-R", request]).arg(&raw.target).run()?;
    }
    raw.stop(controller)?;
    controller.call(pod.attach())?;
    for _ in 0..2 {
        worker.plugin.refuses(pod.stage(), Code::FailedPrecondition, "not safe to repair")?;
    }
    controller.call(pod.detach())?;
    controller.call(claim.delete()).map(drop)
}
