//! The facts on which the rules work. Any of them may be missing, because the cluster may be broken.

use errors::Failure;
use grpc::v1::{
    self, ApiToken, BlockdStatus, ClusterSample, Drive, DriveSample, HealthCheck, LinkActivity, LinkProbe,
    MetadInfo, Node, NodeExamination, NodeSample, User, Versions, Volume,
};
use std::collections::BTreeMap;

/// A host is overloaded if its blockd waits this long for a CPU whenever it has work.
const OVERLOAD_SECONDS: f64 = 0.010;

/// The response of one metad about itself.
#[derive(Debug, Default)]
pub struct Metad {
    /// Its state and its view of the group.
    pub info: MetadInfo,
    /// How far its clock is ahead of this host's.
    pub clock_offset_ms: i64,
    /// The duration of the request, which limits the precision of the offset.
    pub round_trip_ms: u64,
}

/// Everything that `doctor` has learned.
#[derive(Debug, Default)]
pub struct Evidence {
    /// This host's wall clock, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether this is a development cluster, whose daemons are not run by systemd.
    pub is_dev: bool,
    /// Whether the result is the cluster's status. Its `examinations` may then be minutes old.
    pub is_status: bool,
    /// Why no leader has responded. If it is set, all fields from `sample` on are empty.
    pub leader_error: Option<Failure>,
    /// The metads that have responded, by id.
    pub metads: BTreeMap<u64, Metad>,
    /// Why the other metads have not responded, by address or socket.
    pub silent_metads: BTreeMap<String, String>,
    /// The blockds that have responded on this host's admin sockets.
    pub local_nodes: Vec<BlockdStatus>,
    /// The user whose certificate this process presents, and its expiry in Unix milliseconds.
    pub own_certificate: Option<(String, u64)>,
    /// The volume that the user has named.
    pub volume_name: Option<String>,
    /// One sentence for each request that has failed although there is a leader.
    pub gaps: Vec<String>,
    /// Problems with the hosts' settings, which only a caller with access to the hosts can find.
    pub host_findings: Vec<v1::Finding>,

    /// The leader's view of the cluster.
    pub sample: ClusterSample,
    /// The results of the nodes that have responded in time, or `None` if the leader could not ask them.
    pub examinations: Option<Vec<NodeExamination>>,
    /// The releases of all daemons.
    pub versions: Option<Versions>,
    /// The users, if the caller may list them.
    pub users: Vec<User>,
    /// The API tokens, if the caller may list them.
    pub tokens: Vec<ApiToken>,
    /// When the dashboard's installed certificate expires, in Unix milliseconds.
    pub https_expires_ms: Option<u64>,
    /// The backup repositories.
    pub repositories: v1::Repositories,
    /// The volume `volume_name`.
    pub volume: Option<Volume>,
    /// The volumes from which `volume` inherits data.
    pub parents: Vec<Volume>,
}

impl Evidence {
    /// Returns empty evidence about the cluster, or about one volume.
    #[must_use]
    pub fn new(volume_name: Option<String>) -> Evidence {
        Evidence { now_ms: os::wall_ms(), volume_name, ..Evidence::default() }
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader_error.is_none()
    }

    /// Returns the leader's description of itself.
    pub(super) fn leader(&self) -> Option<&MetadInfo> {
        self.sample.status.as_ref()?.metad.as_ref()
    }

    pub(super) fn checks(&self) -> &[HealthCheck] {
        self.sample.status.as_ref().map_or(&[], |status| &status.checks)
    }

    /// Returns the name of a metad's host. Only the leader knows it.
    pub(super) fn metad_name(&self, id: u64) -> String {
        let mut metads = self.sample.status.iter().flat_map(|status| &status.metads);
        metads
            .find(|metad| metad.id == id)
            .map_or_else(|| format!("metadata server {id}"), |metad| metad.name.clone())
    }

    /// Returns the node on a metad's host. Both have the host's name, except in a development cluster.
    pub(super) fn node_beside(&self, metad: u64) -> Option<&Node> {
        let name = if self.is_dev { format!("n{metad}") } else { self.metad_name(metad) };
        self.nodes().find(|node| node.name == name)
    }

    /// Returns the nodes that the leader has listed.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.sample.nodes.iter().filter_map(|sample| sample.node.as_ref())
    }

    pub(super) fn node(&self, id: u32) -> Option<&Node> {
        self.nodes().find(|node| node.id == id)
    }

    pub(super) fn measured(&self, id: u32) -> Option<&NodeSample> {
        self.sample.nodes.iter().find(|sample| sample.node.as_ref().is_some_and(|node| node.id == id))
    }

    pub(super) fn cpu_wait_seconds(&self, node: u32) -> f64 {
        self.measured(node).map_or(0.0, |sample| sample.cpu_wait_seconds)
    }

    /// Returns whether the node is so short of CPU time that its timeouts prove nothing about its hardware.
    pub(super) fn is_overloaded(&self, node: u32) -> bool {
        self.cpu_wait_seconds(node) >= OVERLOAD_SECONDS
    }

    /// Returns the replication traffic from one node to another.
    pub(super) fn traffic(&self, from: u32, to: u32) -> Option<&LinkActivity> {
        self.measured(from)?.links.iter().find(|link| link.peer == to)
    }

    /// Returns whether either node reports that it has no connection to the other.
    pub(super) fn is_disconnected(&self, a: u32, b: u32) -> bool {
        [self.traffic(a, b), self.traffic(b, a)].into_iter().flatten().any(|link| !link.connected)
    }

    pub(super) fn node_name(&self, id: u32) -> String {
        self.node(id).map_or_else(|| format!("host {id}"), |node| node.name.clone())
    }

    pub(super) fn drives(&self) -> impl Iterator<Item = (&Drive, &DriveSample)> {
        self.sample.drives.iter().filter_map(|sample| Some((sample.drive.as_ref()?, sample)))
    }

    pub(super) fn drive(&self, id: u64) -> Option<(&Drive, &DriveSample)> {
        self.drives().find(|(drive, _)| drive.id == id)
    }

    pub(super) fn examination(&self, node: u32) -> Option<&NodeExamination> {
        self.examinations.as_ref()?.iter().find(|examination| examination.node == node)
    }

    /// Returns the test of the path from one node to another, if both could take part.
    pub(super) fn probe(&self, from: u32, to: u32) -> Option<&LinkProbe> {
        self.examination(from)?.links.iter().find(|probe| probe.peer == to)
    }

    /// Returns the other nodes' tests of their paths to `node`.
    pub(super) fn probes_to(&self, node: u32) -> impl Iterator<Item = &LinkProbe> {
        self.examinations.iter().flatten().filter_map(move |examination| self.probe(examination.node, node))
    }

    /// Returns whether the node's blockd shows any sign of life. metad also marks a running node down if it is cut off.
    pub(super) fn is_running(&self, node: &Node) -> bool {
        self.examination(node.id).is_some()
            || self.probes_to(node.id).any(|probe| probe.small_error.is_empty())
    }

    /// Returns the latency of the test reads from a drive, in seconds.
    pub(super) fn test_read_seconds(&self, drive: &Drive) -> Option<f64> {
        self.examination(drive.node)?.drives.iter().find(|probe| probe.drive == drive.id)?.read_seconds
    }
}

/// Returns the host of a `host:port` address, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Returns whether the reason for a failed connection shows that the host is up but nothing listens on the port.
pub fn is_refused(reason: &str) -> bool {
    reason.to_lowercase().contains("connection refused")
}
