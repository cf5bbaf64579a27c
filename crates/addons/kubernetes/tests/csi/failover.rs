//! Nodes that Kubernetes reports as not ready, and the labels of claims. Both need a real API server.

use crate::harness::{Plugin, Worker, start_cluster};
use crate::kubernetes::Kubernetes;
use crate::requests::Claim;
use crate::shares;
use anyhow::{Result, ensure};
use csi::v1::volume_capability::access_mode::Mode;
use e2e::{Cluster, Host, eventually, wait_until};
use serde_json::json;
use std::time::Duration;

const NODES: &str = "api/v1/nodes";
const PODS: &str = "api/v1/namespaces/default/pods";
const CLAIMS: &str = "api/v1/namespaces/default/persistentvolumeclaims";
const ATTACHMENTS: &str = "apis/storage.k8s.io/v1/volumeattachments";
const NAME: &str = "/metadata/name";

/// Each pod with its node and its volumes.
const WORKLOAD: [(&str, &str, &[&str]); 7] = [
    ("writer", "n1", &["written"]),
    ("reader", "n3", &["read"]),
    ("database", "n2", &["moved", "files"]),
    ("bare", "n2", &["kept"]),
    ("mixed", "n2", &["beside", "foreign"]),
    // blockd does not have this volume, and so refuses to fence it. That must not hold back the database.
    ("orphan", "n2", &["absent"]),
    ("stateless", "n2", &[]),
];

fn driver_of(volume: &str) -> &'static str {
    if volume == "foreign" { "other.example.com" } else { "csi.blockd.io" }
}

fn set_ready(kubernetes: &Kubernetes, node: &str, status: &str) -> Result<()> {
    kubernetes.set_status(NODES, node, json!({"conditions": [{"type": "Ready", "status": status}]}))
}

fn create_claim(kubernetes: &Kubernetes, name: &str) -> Result<()> {
    let size = json!({"storage": "16Mi"});
    let source = json!({"driver": driver_of(name), "volumeHandle": name});
    let volume = json!({"accessModes": ["ReadWriteOnce"], "capacity": size, "csi": source});
    kubernetes.create("api/v1/persistentvolumes", json!({"name": name}), volume)?;
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}, "volumeName": name});
    kubernetes.create(CLAIMS, json!({"name": name}), claim)
}

fn create_pod(kubernetes: &Kubernetes, name: &str, node: &str, claims: &[&str]) -> Result<()> {
    let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "uid": name, "controller": true});
    let metadata =
        json!({"name": name, "ownerReferences": Vec::from_iter((name != "bare").then_some(owner))});
    let volumes = Vec::from_iter(
        claims.iter().map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}})),
    );
    let spec =
        json!({"nodeName": node, "containers": [{"name": "main", "image": "none"}], "volumes": volumes});
    kubernetes.create(PODS, metadata, spec)
}

/// Creates nine nodes, of which three may fail, and the workload with its volumes attached.
fn populate(kubernetes: &Kubernetes) -> Result<()> {
    for node in (1..=9).map(|number| format!("n{number}")) {
        let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        kubernetes.create(NODES, json!({"name": node, "annotations": annotations}), json!({}))?;
        set_ready(kubernetes, &node, "True")?;
        let mut in_use = Vec::new();
        for volume in WORKLOAD.into_iter().filter(|pod| pod.1 == node).flat_map(|pod| pod.2) {
            create_claim(kubernetes, volume)?;
            in_use.push(format!("kubernetes.io/csi/{}^{volume}", driver_of(volume)));
        }
        kubernetes.set_status(NODES, &node, json!({"volumesInUse": in_use}))?;
    }
    wait_until("the claims to be bound", 120, || {
        Ok(kubernetes.list(CLAIMS, "/status/phase")? == ["Bound"; 8])
    })?;
    WORKLOAD.into_iter().try_for_each(|(name, node, claims)| create_pod(kubernetes, name, node, claims))?;
    wait_until("the attachments", 240, || Ok(kubernetes.list(ATTACHMENTS, NAME)?.len() == 8))?;
    let attachments = kubernetes.list(ATTACHMENTS, NAME)?;
    attachments
        .iter()
        .try_for_each(|name| kubernetes.set_status(ATTACHMENTS, name, json!({"attached": true})))
}

#[test]
#[ignore = "takes minutes and needs Kubernetes"]
fn only_a_dead_node_loses_its_pods_and_one_that_is_cut_off_keeps_writing() -> Result<()> {
    if !shares::can_serve()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    let kubernetes = Kubernetes::start(cluster.path("kubernetes"))?;
    populate(&kubernetes)?;
    let controller = Plugin::with_failover(&cluster, kubernetes.port, &kubernetes.dir)?;
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| Worker::start(&cluster, name));
    let n1 = n1?;
    let n2 = n2?;
    let n3 = n3?;
    let claim = |name: &str| Claim::new(name, "block");
    for name in ["written", "read", "moved", "kept", "beside"] {
        controller.call(claim(name).create(16))?;
    }
    let writer = claim("written").on(&n1)?.start(&controller)?;
    let reader = claim("read").with_mode(Mode::MultiNodeReaderOnly).on(&n3)?.start(&controller)?;
    let database = claim("moved").on(&n2)?.start(&controller)?;
    database.write(1)?;
    let files = shares::shared_claim("files");
    let daemon = shares::serve(&cluster, &controller, &files)?;
    controller.call(files.on(&n1)?.attach())?;
    controller.call(files.on(&n2)?.attach())?;

    // Only its session shows that n1 is running, and only its reports show that of n3. n2 has neither.
    n1.stop_mapping_service();
    n2.stop_mapping_service();
    cluster.signal("n2", "STOP")?;
    let result = std::thread::scope(|scope| {
        let writer = &writer;
        let (_stop, stopped) = std::sync::mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(50))
                == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                writer.write(2).expect("a node that is only cut off keeps its volume");
            }
        });
        fail_nodes(&cluster, &kubernetes, &controller)
    });
    cluster.signal("n2", "CONT")?;
    result?;

    let replacement = eventually(60, || claim("moved").on(&n3)?.start(&controller))?;
    ensure!(database.write(9).is_err(), "the dead node can still write");
    assert_eq!([replacement.read()?, writer.read()?, reader.read()?], [1, 2, 0]);
    assert_eq!(shares::status_of(&controller, "files")?.published_node_ids, ["blockd:n1"]);
    check_guests(&cluster, kubernetes, &controller)?;
    drop((controller, n1, n2, n3, daemon));
    cluster.destroy()
}

/// Claims with the same label become one guest, and no volume is created while its label is unknown.
fn check_guests(cluster: &Cluster, kubernetes: Kubernetes, controller: &Plugin) -> Result<()> {
    let request = |name: &str| {
        let mut request = Claim::new(name, "block").create(16);
        for (key, value) in [("namespace", "default"), ("name", name)] {
            request.parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), value.into());
        }
        request
    };
    let shop = json!({"blockd.io/guest": "shop"});
    for (name, labels, guest) in
        [("data", &shop, "default.shop"), ("wal", &shop, "default.shop"), ("alone", &json!({}), "alone")]
    {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}});
        kubernetes.create(CLAIMS, json!({"name": name, "labels": labels}), spec)?;
        controller.call(request(name))?;
        assert_eq!(cluster.show(name)?["guest"], guest);
    }
    drop(kubernetes);
    controller.refuses(request("late"), tonic::Code::Unavailable, "labels of claim default/late")
}

fn fail_nodes(cluster: &Cluster, kubernetes: &Kubernetes, controller: &Plugin) -> Result<()> {
    let is_published =
        |volume: &str| anyhow::Ok(cluster.ctl(&format!("volume show {volume}"))?.contains("Published to"));
    ["n1", "n2", "n3", "n4"].into_iter().try_for_each(|node| set_ready(kubernetes, node, "Unknown"))?;
    // These rounds outlast the silence after which metad would fence n2.
    controller.await_log("too many nodes", 8)?;
    ensure!(is_published("moved")? && kubernetes.list(PODS, NAME)?.len() == WORKLOAD.len());

    set_ready(kubernetes, "n4", "True")?;
    // A StatefulSet can create the replacement only once the name is free.
    eventually(60, || create_pod(kubernetes, "database", "n5", &["moved"]))?;
    ensure!(!is_published("moved")?, "the pod was deleted before its volume was fenced");
    wait_until("Kubernetes to move only that attachment", 30, || {
        Ok(kubernetes.list(ATTACHMENTS, "/spec/nodeName")? == ["n1", "n2", "n2", "n2", "n2", "n3", "n5"])
    })?;
    controller.await_log("Host n1 keeps volume written", 2)?;
    controller.await_log("Host n3 keeps volume read", 1)?;
    ensure!(kubernetes.list(PODS, NAME)?.len() == WORKLOAD.len(), "another pod was deleted");
    Ok(())
}
