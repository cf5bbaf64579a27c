//! Moves the pods of dead nodes. See `docs/design/kubernetes.md#dead-hosts`.
//!
//! # Invariants
//!
//! - Only metad decides that a host is dead, in the request that fences it. For a share, that request disconnects the
//!   host, and other hosts keep the share.
//! - A pod is deleted by force, and a volume is released, only after all of the pod's volumes are fenced.
//! - Every step can be repeated, so all replicas of the controller run them without electing a leader.

mod kubernetes;
mod selection;

pub use kubernetes::Kubernetes;

use anyhow::{Context, Result};
use client::control::{ControlError, Rpc, request_id};
use errors::ErrorCode;
use grpc::v1::FenceHostRequest;
use kubernetes::volume_in_use;
use selection::{Detector, Node, Pod};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(5);

/// Starts the thread that watches the nodes.
pub fn start(account: PathBuf, credential: PathBuf) -> Result<()> {
    let failover = Failover {
        kubernetes: Kubernetes::new(account)?,
        credential,
        detector: Detector::default(),
        broken: BTreeMap::new(),
    };
    std::thread::Builder::new().name("failover".into()).spawn(move || failover.run())?;
    Ok(())
}

struct Failover {
    kubernetes: Kubernetes,
    credential: PathBuf,
    detector: Detector,
    /// The pods that have lost a volume and are not deleted yet, by their UIDs.
    broken: BTreeMap<String, Pod>,
}

impl Failover {
    fn run(mut self) {
        let start = Instant::now();
        loop {
            if let Err(error) = self.check_nodes(start) {
                self.detector = Detector::default();
                tracing::warn!(cause = format!("{error:#}"), "failover is paused");
            }
            // If a host returns halfway through, its kubelet must still stop the pods whose devices are dead.
            self.broken.retain(|_, pod| self.kubernetes.delete(pod, false).is_err());
            std::thread::sleep(INTERVAL);
        }
    }

    fn check_nodes(&mut self, start: Instant) -> Result<()> {
        let nodes = self.kubernetes.nodes()?;
        let due = self.detector.observe(start.elapsed(), &nodes).context(
            "too many nodes are not ready; give the dead ones the taint node.kubernetes.io/out-of-service",
        )?;
        for node in due {
            if let Err(error) = self.evacuate(node) {
                tracing::warn!(node = node.name, cause = format!("{error:#}"), "not moving the node's pods");
            }
        }
        Ok(())
    }

    fn evacuate(&mut self, node: &Node) -> Result<()> {
        let mut pods = self.kubernetes.pods(&node.name)?;
        let in_use = node.in_use.iter().filter_map(|entry| volume_in_use(entry));
        let mounted = Vec::from_iter(in_use.map(String::from));
        let select = |pods: &mut [Pod], refused: &_| selection::select_volumes(pods, &mounted, refused);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let control = runtime.block_on(async { crate::credential::load(&self.credential) })?;
        let mut fenced = BTreeSet::new();
        let mut refused = BTreeSet::new();
        // A refusal takes the other volumes of the same pods out of the selection.
        while let Some(volume) = select(&mut pods, &refused).difference(&fenced).next().cloned() {
            let request =
                FenceHostRequest { name: volume.clone(), host: node.name.clone(), request_id: request_id() };
            match runtime.block_on(control.call(request, Rpc::fence_host)) {
                Ok(_) => {
                    let users = pods.iter().filter(|pod| pod.volumes.contains(&volume));
                    self.broken.extend(users.map(|pod| (pod.uid.clone(), pod.clone())));
                    fenced.insert(volume);
                }
                Err(error @ ControlError::Refused(_)) if !error.is(ErrorCode::HOST_ALIVE) => {
                    tracing::warn!(node = node.name, volume, cause = %error, "cannot fence the volume");
                    refused.insert(volume);
                }
                // The host may be running, or the cluster does not respond. Both concern all volumes.
                Err(error) => return Err(error.into()),
            }
        }
        let volumes = select(&mut pods, &refused);
        for pod in &pods {
            let name = format!("{}/{}", pod.namespace, pod.name);
            if let Some(cause) = pod.obstacle {
                tracing::warn!(node = node.name, pod = name, cause, "not moving the pod");
            } else {
                self.kubernetes.delete(pod, true)?;
                self.broken.remove(&pod.uid);
                tracing::info!(node = node.name, pod = name, "fenced and deleted the pod of a dead node");
            }
        }
        self.kubernetes.release(node, |volume| volumes.contains(volume))
    }
}
