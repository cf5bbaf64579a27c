//! Classes, projects, volume attributes and encryption. The checks use the cluster of `objects.rs`, and leave no
//! volumes.

use crate::harness::{Plugin, Worker};
use crate::requests::{self, Claim, list_snapshots, list_volumes};
use anyhow::{Context, Result};
use client::control::{Control, ControlError, Rpc};
use client::discovery;
use csi::v1;
use e2e::{Cluster, Json, wait_until};
use grpc::v1 as meta;
use std::collections::HashMap;
use std::time::Duration;
use tonic::Code;

fn pairs(words: &str) -> HashMap<String, String> {
    let pairs = words.split(' ').filter_map(|word| word.split_once('='));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// Gives the request the parameters of a StorageClass.
fn with(parameters: &str, request: v1::CreateVolumeRequest) -> v1::CreateVolumeRequest {
    v1::CreateVolumeRequest { parameters: pairs(parameters), ..request }
}

fn block(id: &str) -> Claim {
    Claim::new(id, "block")
}

fn modify(id: &str, parameters: &str) -> v1::ControllerModifyVolumeRequest {
    v1::ControllerModifyVolumeRequest { volume_id: id.into(), mutable_parameters: pairs(parameters) }
}

fn assert_properties(cluster: &Cluster, volume: &str, expected: &str) -> Result<()> {
    let shown = cluster.json(&format!("volume show --properties {volume}"))?;
    for (key, value) in pairs(expected) {
        assert_eq!(shown["properties"][&key].string("value")?, value, "{key} of {volume}");
    }
    Ok(())
}

pub fn check(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    cluster.ctl("class create pair copies=2 iops=4000")?;
    cluster.ctl("project create lab class=pair quota=24MiB max_volume_size=16MiB max_snapshots=1")?;
    classes_and_attributes(cluster, controller).context("classes")?;
    the_credential_sets_only_limits(cluster).context("credential")?;
    quotas(cluster, controller, worker).context("quotas")?;
    encryption(cluster, controller, worker).context("encryption")?;
    for id in list_volumes(controller)? {
        controller.call(block(&id).delete())?;
    }
    Ok(())
}

fn classes_and_attributes(cluster: &Cluster, controller: &Plugin) -> Result<()> {
    cluster.ctl("plan set yearly --for class:pair --snapshots yearly --keep-snapshots last=1")?;
    let mut request = with("class=pair", block("v").create(8));
    request.mutable_parameters = pairs("throughput=50MB/s");
    controller.call(request.clone())?;
    controller.call(request)?;
    controller.refuses(with("class=standard", block("v").create(8)), Code::AlreadyExists, "class is pair")?;
    controller.call(modify("v", "iops=500 burst=5s"))?;
    controller.refuses(modify("v", "iops=1"), Code::InvalidArgument, "at least 100")?;
    controller.refuses(modify("v", "copies=1"), Code::InvalidArgument, "iops, throughput, burst")?;
    controller.refuses(modify("absent", "iops=500"), Code::NotFound, "absent")?;
    assert_properties(cluster, "v", "copies=2 iops=500 throughput=50MB/s burst=5s")?;
    wait_until("the plan of the class", 60, || Ok(cluster.show("v")?["plan"] == "yearly"))?;
    cluster.ctl("plan delete yearly --yes")?;

    for missing in ["class=absent", "project=absent"] {
        controller.refuses(with(missing, block("w").create(8)), Code::InvalidArgument, "absent")?;
        controller.refuses(with(missing, block("w").copy("v")), Code::InvalidArgument, "absent")?;
    }
    let durable = with("class=pair writeThrough=true", block("w").copy("v"));
    controller.refuses(durable, Code::InvalidArgument, "the parameter copies")?;
    for (name, parameters, source, expected) in [
        ("plain", "", "v", "class=none copies=3 iops=none"),
        ("paired", "class=pair", "plain", "class=pair copies=2 iops=4000"),
        ("single", "class=pair copies=1", "v", "class=pair copies=1 throughput=none"),
    ] {
        controller.call(with(parameters, block(name).copy(source)))?;
        assert_properties(cluster, name, expected)?;
    }
    Ok(())
}

/// Sends the requests that the driver never would, with its credential.
fn the_credential_sets_only_limits(cluster: &Cluster) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    let (config, tls) = discovery::load(&cluster.path("k8s").join(discovery::CONFIG_FILE))?;
    let control = Control::with_tls(config.endpoints, tls, Duration::from_secs(60))?;
    for (copies, properties, labels) in [
        (Some(1), "", ""),
        (Some(1), "iops=600", ""),
        (None, "iops=600 expires_after=1s", ""),
        (None, "iops=600", "a=b"),
        (None, "claim_trash=off", ""),
    ] {
        let config = meta::VolumeConfig {
            properties: pairs(properties).into_iter().collect(),
            labels: pairs(labels).into_iter().collect(),
            ..Default::default()
        };
        let request =
            meta::SetVolumeRequest { name: "v".into(), copies, config: Some(config), ..Default::default() };
        let result = runtime.block_on(control.call(request, Rpc::set_volume));
        assert!(matches!(&result, Err(ControlError::Refused(detail)) if detail.code == 2101), "{result:?}");
    }
    Ok(())
}

/// The volume `v` exists outside the project too.
fn quotas(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let in_lab = |request| with("project=lab", request);
    let claim = block("lab/v");
    let volume = controller.call(in_lab(block("v").create(8)))?.volume.context("no volume")?;
    assert_eq!(volume.volume_id, "lab/v");
    let pod = claim.on(worker)?.start(controller)?;
    pod.write(7)?;
    pod.stop(controller)?;
    controller.call(modify("lab/v", "iops=9000"))?;
    assert_properties(cluster, "lab/v", "iops=4000 claim_iops=9000")?;
    let lifted = with("project=lab class=high-performance", block("w").create(8));
    controller.refuses(lifted, Code::InvalidArgument, "only an administrator")?;
    controller.refuses(claim.expand(17), Code::OutOfRange, "each volume to 16MiB")?;

    let last = in_lab(block("last").copy("plain"));
    controller.call(claim.expand(16))?;
    assert_eq!(controller.call(last.clone())?, controller.call(last)?);
    assert_properties(cluster, "lab/last", "class=pair copies=2")?;
    controller.call(claim.expand(16))?;
    controller.refuses(in_lab(block("w").create(1)), Code::ResourceExhausted, "the quota is 24 MiB")?;
    controller.refuses(block("lab/last").expand(9), Code::ResourceExhausted, "take 16 MiB")?;

    let take = |name| requests::create_snapshot(name, "lab/v");
    let snapshot = controller.call(take("first"))?.snapshot.context("no snapshot")?;
    controller.call(take("first"))?;
    controller.refuses(take("second"), Code::ResourceExhausted, "each volume to 1")?;
    controller.call(claim.delete())?;
    assert_eq!(list_volumes(controller)?, ["lab/last", "paired", "plain", "single", "v"]);
    assert_eq!(list_snapshots(controller)?, std::slice::from_ref(&snapshot));
    controller.call(block("outside").restore(&snapshot, 16))?;
    let pod = block("outside").on(worker)?.start(controller)?;
    assert_eq!(pod.read()?, 7);
    pod.stop(controller)?;
    controller.call(requests::delete_snapshot(&snapshot)).map(drop)
}

fn encryption(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let encrypted = |request| with("encrypted=true", request);
    cluster.ctl("key generate")?;
    let request = encrypted(block("secret").create(8));
    assert_eq!(controller.call(request.clone())?, controller.call(request)?);
    controller.refuses(encrypted(block("v").create(8)), Code::AlreadyExists, "it is not encrypted")?;
    let pod = block("secret").on(worker)?.start(controller)?;
    pod.write(9)?;
    pod.stop(controller)?;

    let snapshot =
        controller.call(requests::create_snapshot("s", "secret"))?.snapshot.context("no snapshot")?;
    for request in [
        block("restored").restore(&snapshot, 8),
        with("encrypted=false", block("copy").copy("secret")),
        encrypted(block("converted").copy("v")),
    ] {
        assert_eq!(controller.call(request.clone())?, controller.call(request.clone())?);
        assert_properties(cluster, &request.name, "encryption=on")?;
    }
    let pod = block("restored").on(worker)?.start(controller)?;
    assert_eq!(pod.read()?, 9);
    pod.stop(controller)?;
    controller.call(requests::delete_snapshot(&snapshot)).map(drop)
}
