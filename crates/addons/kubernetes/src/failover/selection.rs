//! Selects the nodes, pods and volumes of a failover. It performs no I/O, and metad can still refuse each volume.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a node must stay not ready. Kubelets renew their leases every 10 seconds and Kubernetes checks them every
/// 5, so nodes that fail together are reported up to this far apart.
const SETTLE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct Node {
    pub name: String,
    /// The object's `resourceVersion`.
    pub version: String,
    pub is_failed: bool,
    /// Whether an administrator has given the node up. Kubernetes then moves its pods by itself.
    pub is_out_of_service: bool,
    /// The entries of `status.volumesInUse`, of all drivers.
    pub in_use: Vec<String>,
}

#[derive(Clone, Default)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// The pod's volumes in blockd.
    pub volumes: BTreeSet<String>,
    /// Why the pod must not be deleted.
    pub obstacle: Option<&'static str>,
}

/// Remembers since when each node has been not ready. It ignores the times in Kubernetes, which come from other clocks.
#[derive(Default)]
pub struct Detector(BTreeMap<String, Duration>);

impl Detector {
    /// Returns the nodes to fail over at the monotonic time `now`, or `None` if too many have failed.
    pub fn observe<'a>(&mut self, now: Duration, nodes: &'a [Node]) -> Option<Vec<&'a Node>> {
        let known = std::mem::take(&mut self.0);
        let in_service = nodes.iter().filter(|node| !node.is_out_of_service);
        let total = in_service.clone().count();
        let mut failed = Vec::from_iter(in_service.filter(|node| node.is_failed));
        if failed.len() > (total / 3).max(usize::from(total > 1)) {
            return None;
        }
        failed.retain(|node| {
            let since = known.get(&node.name).copied().unwrap_or(now);
            self.0.insert(node.name.clone(), since);
            now >= since + SETTLE
        });
        Some(failed)
    }
}

/// Returns the volumes to take from a dead node that has `pods` and the volumes `mounted`. A pod loses all its volumes
/// or none, so a pod that shares one with a pod that stays gets an obstacle too. So does one with a volume that metad
/// has `refused` to fence.
pub fn select_volumes(pods: &mut [Pod], mounted: &[String], refused: &BTreeSet<String>) -> BTreeSet<String> {
    for pod in pods.iter_mut().filter(|pod| !pod.volumes.is_disjoint(refused)) {
        pod.obstacle = Some("one of its volumes cannot be fenced");
    }
    loop {
        let staying = pods.iter().filter(|pod| pod.obstacle.is_some());
        let kept = BTreeSet::from_iter(staying.flat_map(|pod| pod.volumes.clone()));
        let Some(pod) = pods.iter_mut().find(|pod| pod.obstacle.is_none() && !pod.volumes.is_disjoint(&kept))
        else {
            let all = pods.iter().flat_map(|pod| pod.volumes.clone()).chain(mounted.iter().cloned());
            return all.filter(|volume| !kept.contains(volume) && !refused.contains(volume)).collect();
        };
        pod.obstacle = Some("it shares a volume with a pod that stays");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of due nodes. Each character is a node: `.` is ready, `x` has failed, and `t` is tainted.
    fn due(detector: &mut Detector, secs: u64, states: &str) -> Option<usize> {
        let nodes = Vec::from_iter(states.char_indices().map(|(index, state)| Node {
            name: index.to_string(),
            is_failed: state != '.',
            is_out_of_service: state == 't',
            ..Node::default()
        }));
        detector.observe(Duration::from_secs(secs), &nodes).map(|due| due.len())
    }

    #[test]
    fn one_node_or_a_third_may_fail() {
        for (states, expected) in
            [("x", None), ("x.", Some(1)), ("xx...", None), ("xx....", Some(2)), ("ttx.", Some(1))]
        {
            let mut detector = Detector::default();
            due(&mut detector, 0, states);
            assert_eq!(due(&mut detector, 15, states), expected, "{states}");
        }
    }

    #[test]
    fn the_wait_starts_again_after_a_recovery_or_a_large_outage() {
        for interruption in ["...", "xx."] {
            let mut detector = Detector::default();
            assert_eq!(due(&mut detector, 0, "x.."), Some(0));
            due(&mut detector, 10, interruption);
            assert_eq!([20, 34, 35].map(|secs| due(&mut detector, secs, "x..")), [0, 0, 1].map(Some));
        }
    }

    /// Returns a pod with one volume for each character.
    fn pod(volumes: &str) -> Pod {
        Pod { volumes: volumes.chars().map(String::from).collect(), ..Pod::default() }
    }

    #[test]
    fn a_pod_that_stays_keeps_every_pod_that_is_linked_to_it() {
        let mut pods = ["cd", "bc", "ab", "e"].map(pod);
        pods[2].obstacle = Some("test");
        let volumes = select_volumes(&mut pods, &["a", "f"].map(String::from), &BTreeSet::new());
        assert_eq!(Vec::from_iter(volumes), ["e", "f"]);
        assert_eq!(pods.map(|pod| pod.obstacle.is_some()), [true, true, true, false]);
    }

    #[test]
    fn a_refused_fence_keeps_only_the_pods_of_that_volume() {
        let mut pods = ["ab", "c"].map(pod);
        let refused = BTreeSet::from(["a", "x"].map(String::from));
        assert_eq!(Vec::from_iter(select_volumes(&mut pods, &["x".into()], &refused)), ["c"]);
        assert_eq!(pods.map(|pod| pod.obstacle.is_some()), [true, false]);
    }
}
