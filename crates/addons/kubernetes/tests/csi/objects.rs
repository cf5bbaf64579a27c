//! The objects that the driver lists, and the requests that it refuses.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::{self, Claim, MIB, list_snapshots, list_volumes};
use anyhow::{Context, Result};
use csi::v1;
use csi::v1::volume_capability::access_mode::Mode;
use e2e::{Cluster, Host, Json, wait_until};
use tonic::Code;

/// The checks share a cluster, because starting one takes longer than most of them.
#[test]
fn objects_behave_as_kubernetes_expects() -> Result<()> {
    if !can_mount()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "512MiB")?;
    let controller = Plugin::controller(&cluster)?;
    let first = Worker::start(&cluster, "n1")?;
    let second = Worker::start(&cluster, "n2")?;
    deletion_in_any_order(&cluster, &controller, &first).context("deletion")?;
    access_modes(&cluster, &controller, &first, &second).context("access modes")?;
    parameters_and_topology(&cluster, &controller, &second).context("parameters")?;
    crate::projects::check(&cluster, &controller, &first)?;
    check_empty(&cluster, &[&first, &second])?;
    other_volumes_are_out_of_reach(&cluster, &controller, &first).context("credential")?;
    health_and_metrics(&cluster, &controller, &first).context("health")?;
    drop((controller, first, second));
    cluster.destroy()
}

fn deletion_in_any_order(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let [source, copy, restored] = ["source", "copy", "restored"].map(|name| Claim::new(name, "block"));
    controller.call(source.create(8))?;
    let pod = source.on(worker)?.start(controller)?;
    pod.write(1)?;
    let snapshot =
        controller.call(requests::create_snapshot("any name: größe", "source"))?.snapshot.context("none")?;
    pod.write(2)?;
    controller.call(copy.copy("source"))?;
    controller.refuses(source.delete(), Code::FailedPrecondition, "n1")?;
    pod.stop(controller)?;
    wait_until("the data to be counted", 60, || Ok(cluster.used_bytes()? > 0))?;

    controller.call(source.delete())?;
    assert_eq!(list_volumes(controller)?, ["copy"]);
    assert_eq!(list_snapshots(controller)?, std::slice::from_ref(&snapshot));
    controller.refuses(pod.attach(), Code::NotFound, "source")?;
    controller.refuses(
        requests::create_snapshot("any name: größe", "copy"),
        Code::AlreadyExists,
        "source",
    )?;
    controller.refuses(copy.restore(&snapshot, 8), Code::AlreadyExists, "another source")?;
    controller.call(restored.restore(&snapshot, 8))?;
    controller.call(requests::delete_snapshot(&snapshot))?;
    assert_eq!(list_snapshots(controller)?, []);
    for (claim, data) in [(copy, 2), (restored, 1)] {
        let pod = claim.on(worker)?.start(controller)?;
        assert_eq!(pod.read()?, data);
        pod.stop(controller)?;
        controller.call(claim.delete())?;
    }
    Ok(())
}

fn access_modes(cluster: &Cluster, controller: &Plugin, first: &Worker, second: &Worker) -> Result<()> {
    let claim = Claim::new("shared", "ext4");
    let many_writers = claim.with_mode(Mode::MultiNodeMultiWriter);
    controller.call(claim.create(16))?;
    let handwritten = Claim { kind: "block", ..many_writers };
    controller.refuses(handwritten.on(first)?.attach(), Code::InvalidArgument, "not a shared disk")?;
    let writer = claim.on(first)?.start(controller)?;
    writer.write(1)?;
    controller.refuses(claim.on(second)?.attach(), Code::FailedPrecondition, "n1")?;
    let single_pod = claim.with_mode(Mode::SingleNodeSingleWriter).on(first)?.second_pod();
    first.plugin.refuses(single_pod.publish(false), Code::FailedPrecondition, "ReadWriteOncePod")?;
    let reader = writer.second_pod();
    first.plugin.call(reader.publish(true))?;
    assert!(reader.read()? == 1 && reader.write(9).is_err());
    first.plugin.refuses(reader.publish(false), Code::AlreadyExists, "another way")?;
    first.plugin.call(reader.unpublish())?;
    writer.stop(controller)?;

    let readers = claim.with_mode(Mode::MultiNodeReaderOnly);
    let mounted = readers.on(first)?.start(controller)?;
    let raw = Claim { kind: "block", ..readers }.on(second)?.start(controller)?;
    assert!(mounted.write(9).is_err() && raw.write(9).is_err());
    assert_eq!(list_snapshots(controller)?, []);
    raw.stop(controller)?;
    assert_eq!(mounted.read()?, 1);
    mounted.stop(controller)?;
    assert_eq!(cluster.snapshots("shared")?, [""; 0]);

    let raw = Claim { kind: "block", ..claim.clone() }.on(second)?.start(controller)?;
    second.plugin.refuses(raw.second_pod().publish(true), Code::FailedPrecondition, "ReadOnlyMany")?;
    second.plugin.refuses(raw.unstage(), Code::FailedPrecondition, "still published")?;
    raw.stop(controller)?;
    controller.call(claim.delete()).map(drop)
}

fn parameters_and_topology(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let claim = Claim::new("local", "ext4");
    let here = worker.plugin.call(v1::NodeGetInfoRequest {})?.accessible_topology.context("no topology")?;
    let create = |parameters: &[(&str, &str)]| v1::CreateVolumeRequest {
        parameters: parameters.iter().map(|&(key, value)| (key.into(), value.into())).collect(),
        accessibility_requirements: Some(v1::TopologyRequirement {
            preferred: vec![here.clone()],
            requisite: vec![],
        }),
        ..claim.create(16)
    };
    controller.refuses(create(&[("replicas", "1")]), Code::InvalidArgument, "class, compression, copies")?;
    controller.refuses(create(&[("copies", "4")]), Code::ResourceExhausted, "E1207")?;
    let request = create(&[("copies", "1"), ("locality", "required"), ("mkfsOptions", "-L mine")]);
    let volume = controller.call(request)?.volume.context("no volume")?;
    assert_eq!(
        (cluster.replicas("local")?, volume.accessible_topology),
        (vec!["n2".into()], vec![here.clone()])
    );
    controller.refuses(create(&[("copies", "2")]), Code::AlreadyExists, "copies is 1")?;
    controller.refuses(claim.create(17), Code::AlreadyExists, "size")?;
    let available = controller.call(v1::GetCapacityRequest::default())?.available_capacity;
    assert!((MIB..512 * MIB).contains(&available), "{available}");
    let parameters = [("copies".into(), "1".into())].into();
    let single =
        controller.call(v1::GetCapacityRequest { parameters, ..Default::default() })?.available_capacity;
    assert!(single > 2 * available, "{single} with one copy, {available} with three");

    assert!(volume.volume_context.contains_key("createdEmpty"));
    let pod = claim.on(worker)?;
    controller.call(pod.attach())?;
    worker
        .plugin
        .call(v1::NodeStageVolumeRequest { volume_context: volume.volume_context, ..pod.stage() })?;
    let label = e2e::Run::run(cluster.program("e2label").arg(worker.device("local")?.path))?;
    assert_eq!(label.trim(), "mine");
    pod.stop(controller)?;
    controller.call(claim.delete()).map(drop)
}

fn other_volumes_are_out_of_reach(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    cluster.create_volume("foreign", "16MiB")?;
    cluster.ctl("snapshot create foreign@kept")?;
    let snapshot_id = cluster.json("snapshot show foreign@kept")?.string("id")?.replace('-', "");
    let snapshot = v1::Snapshot { snapshot_id, ..Default::default() };
    let foreign = Claim::new("foreign", "block");
    let thief = Claim::new("thief", "block");
    let mut pod = foreign.on(worker)?;
    assert!(list_volumes(controller)?.is_empty() && list_snapshots(controller)?.is_empty());
    controller.refuses(foreign.create(16), Code::AlreadyExists, "foreign")?;
    controller.refuses(pod.attach(), Code::NotFound, "foreign")?;
    controller.refuses(foreign.expand(32), Code::NotFound, "foreign")?;
    controller.refuses(requests::create_snapshot("stolen", "foreign"), Code::NotFound, "foreign")?;
    controller.refuses(thief.copy("foreign"), Code::NotFound, "foreign")?;
    controller.refuses(thief.restore(&snapshot, 16), Code::NotFound, "snapshot")?;
    worker.plugin.refuses(pod.stage(), Code::FailedPrecondition, "foreign")?;
    pod.context.insert("snapshot".into(), "kept".into());
    worker.plugin.refuses(pod.stage(), Code::FailedPrecondition, "foreign")?;
    controller.call(requests::delete_snapshot(&snapshot))?;
    controller.call(foreign.delete())?;

    cluster.ctl("volume grant foreign k8s")?;
    assert_eq!(list_volumes(controller)?, ["foreign"]);
    assert_eq!(list_snapshots(controller)?[0].snapshot_id, snapshot.snapshot_id);
    Ok(())
}

fn health_and_metrics(cluster: &Cluster, controller: &Plugin, worker: &Worker) -> Result<()> {
    let metrics = controller.page("/metrics")?;
    assert!(
        metrics.contains(r#"blockd_csi_calls_total{method="DeleteVolume",code="FailedPrecondition"} 1"#),
        "{metrics}"
    );
    // This revokes the old certificate, so the controller must notice the new files.
    std::fs::remove_dir_all(cluster.path("k8s"))?;
    assert!(controller.page("/healthz")?.contains(" 503 "));
    cluster.ctl("user create k8s --role provisioner --replace --output k8s")?;
    assert_eq!(list_volumes(controller)?, ["foreign"]);
    let is_ready = || anyhow::Ok(worker.plugin.call(v1::ProbeRequest {})?.ready.context("unset")?.value);
    assert!(is_ready()? && worker.plugin.page("/healthz")?.contains(" 200 "));
    worker.stop_mapping_service();
    assert!(!is_ready()? && worker.plugin.page("/healthz")?.contains(" 503 "));
    Ok(())
}
