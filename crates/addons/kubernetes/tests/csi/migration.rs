//! ReadWriteMany: a raw block volume that two hosts have open during a live migration.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::{Claim, Use};
use anyhow::{Context, Result, ensure};
use csi::v1::volume_capability::access_mode::Mode;
use e2e::{Cluster, Host, eventually};
use std::time::Instant;
use tonic::Code;

#[test]
fn a_volume_migrates_between_storage_nodes_and_never_has_two_writers() -> Result<()> {
    check_between("n1", "n2", &[])
}

#[test]
#[ignore = "takes a minute"]
fn a_volume_migrates_between_other_hosts_and_never_has_two_writers() -> Result<()> {
    check_between("vm1", "vm2", &["n2", "n3"])
}

#[test]
#[ignore = "takes minutes"]
fn a_volume_migrates_between_both_kinds_of_host() -> Result<()> {
    check_between("vm1", "n2", &["n2", "n3"])
}

fn check_between(first: &'static str, second: &'static str, nbd_nodes: &[&str]) -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    nbd_nodes.iter().try_for_each(|node| cluster.enable_nbd_tcp(node).map(drop))?;
    let controller = Plugin::controller(&cluster)?;
    let first = Worker::start(&cluster, first)?;
    let second = Worker::start(&cluster, second)?;
    let claim = Claim::new("vm", "block").with_mode(Mode::MultiNodeMultiWriter);
    controller.refuses(claim.create(16), Code::InvalidArgument, "liveMigration")?;
    let mut create = claim.create(16);
    create.parameters.insert("liveMigration".into(), "true".into());
    controller.call(create)?;
    let here = claim.on(&first)?;
    let there = claim.on(&second)?;
    there_and_back(&controller, &here, &there).context("there and back")?;

    two_writers(&cluster, &controller, &here, &there).context("two writers")?;
    first.wait_until_fenced("vm")?;
    first.plugin.refuses(here.publish(false), Code::FailedPrecondition, "not two writers")?;
    here.stop(&controller)?;
    there.write(7)?;
    there.stop(&controller)?;

    controller.call(claim.delete())?;
    check_empty(&cluster, &[&first, &second])?;
    drop((controller, first, second));
    cluster.destroy()
}

/// Repeats the calls as a kubelet does, because the source may first have to leave the target's storage node.
fn start(controller: &Plugin, pod: &Use) -> Result<()> {
    eventually(120, || pod.clone().start(controller)).map(drop)
}

fn there_and_back(controller: &Plugin, here: &Use, there: &Use) -> Result<()> {
    start(controller, here)?;
    here.write(1)?;
    // This migration is cancelled.
    start(controller, there)?;
    assert_eq!(there.read()?, 1);
    let mut third = there.attach();
    third.node_id = "blockd:third".into();
    controller.refuses(third, Code::FailedPrecondition, "one live migration")?;
    there.stop(controller)?;

    start(controller, there)?;
    here.write(2)?;
    assert_eq!(there.read()?, 2);
    there.write(3)?;
    here.stop(controller)?;

    // This guest writes nothing until its source is gone.
    start(controller, here)?;
    there.stop(controller)?;
    assert_eq!(here.read()?, 3);
    here.write(4)
}

fn two_writers(cluster: &Cluster, controller: &Plugin, old: &Use, new: &Use) -> Result<()> {
    start(controller, new)?;
    let begin = Instant::now();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| while begin.elapsed().as_secs() < 60 && old.write(5).is_ok() {});
        while !writer.is_finished() {
            new.write(6)?;
        }
        anyhow::Ok(())
    })?;
    ensure!(old.write(5).is_err(), "the two pods take turns");
    assert_eq!(new.read()?, 6);
    let host = old.node_id.trim_start_matches("blockd:");
    let events = cluster.ctl("events")?;
    ensure!(events.contains(&format!("host {host} is fenced")), "{events}");
    Ok(())
}
