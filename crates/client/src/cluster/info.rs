//! The objects of a cluster as its leader reports them.

use crate::v1;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

fn time(unix_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms)
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// An existing volume.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct VolumeInfo {
    /// The full name, which is also the name of its NBD export.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// An estimate of the bytes that one copy of the volume and its snapshots occupies, once a node has reported it.
    pub used: Option<u64>,
    /// The number of replicas.
    pub copies: u32,
    /// The name of its class.
    pub class: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Whether all replicas exist and are in-sync.
    pub is_healthy: bool,
    /// Whether a guest has it attached.
    pub is_attached: bool,
    /// Whether it is encrypted at rest.
    pub is_encrypted: bool,
}

impl From<v1::VolumeSummary> for VolumeInfo {
    fn from(volume: v1::VolumeSummary) -> VolumeInfo {
        let is_encrypted = volume.encrypted;
        let v1::VolumeSummary { name, size, used, copies, class, labels, state, attached_node, .. } = volume;
        let (class, labels) = (non_empty(class), labels.into_iter().collect());
        let (is_healthy, is_attached) = (state == "healthy", attached_node != 0);
        VolumeInfo { name, size, used, copies, class, labels, is_healthy, is_attached, is_encrypted }
    }
}

impl From<v1::Volume> for VolumeInfo {
    fn from(volume: v1::Volume) -> VolumeInfo {
        let attached_node = guest_node(&volume).unwrap_or(0);
        let v1::Volume { name, size, used, copies, class, labels, state, key, .. } = volume;
        v1::VolumeSummary {
            name,
            size,
            used,
            copies,
            class,
            labels,
            state,
            attached_node,
            encrypted: !key.is_empty(),
            ..Default::default()
        }
        .into()
    }
}

/// Returns the ID of the node on which a guest has the volume attached.
pub(super) fn guest_node(volume: &v1::Volume) -> Option<u32> {
    volume.session.as_ref().filter(|session| session.kind() == v1::SessionKind::Guest).map(|guest| guest.node)
}

/// The effective value of one property of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Property {
    /// The value in the syntax of the command line, such as `125MB/s` or `none`.
    pub value: String,
    /// The origin of the value: `local`, `class NAME`, `project NAME` or `default`.
    pub source: String,
}

/// A read-only, point-in-time state of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// The full name, `VOLUME@SNAPSHOT`, which is also the name of its NBD export.
    pub name: String,
    /// The size in bytes that the volume had.
    pub size: u64,
    /// When it was taken.
    pub created: SystemTime,
    /// The name of the policy that took it.
    pub policy: Option<String>,
}

impl From<v1::Snapshot> for Snapshot {
    fn from(snapshot: v1::Snapshot) -> Snapshot {
        let name = snapshot.name.unwrap_or_default();
        Snapshot {
            name: format!("{}@{}", name.volume, name.snapshot),
            size: snapshot.size,
            created: time(snapshot.created_ms),
            policy: non_empty(snapshot.policy),
        }
    }
}

/// An existing project or class.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Definition {
    /// Its name.
    pub name: String,
    /// The properties that it sets, in the syntax of the command line.
    pub properties: BTreeMap<String, String>,
    /// The number of its volumes, without those in the trash.
    pub volumes: u64,
    /// The sum of their sizes in bytes.
    pub provisioned: u64,
}

impl From<v1::Definition> for Definition {
    fn from(definition: v1::Definition) -> Definition {
        let v1::Definition { name, properties, volumes, provisioned, .. } = definition;
        let properties = properties.into_iter().map(|property| (property.key, property.value)).collect();
        Definition { name, properties, volumes, provisioned }
    }
}

/// Identifies a background job. `blockctl` shows job 7 as `j7`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct JobId(pub u64);

/// An entry of the cluster's event log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Event {
    /// The sequence number.
    pub number: u64,
    /// The time on the leader's clock.
    pub time: SystemTime,
    /// `info`, `warn` or `error`.
    pub severity: String,
    /// The type of the event.
    pub kind: String,
    /// A description for people.
    pub text: String,
    /// Who requested the change, unless the cluster acted by itself.
    pub caller: Option<String>,
}

impl From<v1::Event> for Event {
    fn from(event: v1::Event) -> Event {
        let v1::Event { number, time_ms, severity, kind, text, caller } = event;
        Event { number, time: time(time_ms), severity, kind, text, caller: non_empty(caller) }
    }
}

/// One measurement of a volume.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct VolumeMetrics {
    /// The time on the leader's clock.
    pub time: SystemTime,
    /// The volume's size, usage and health.
    pub volume: VolumeInfo,
    /// The rates and latencies of the last two seconds. They are zero for an idle volume, and `None` while the node
    /// of its guest is not reporting.
    pub io: Option<v1::IoRates>,
}

impl VolumeMetrics {
    pub(super) fn new(volume: v1::Volume, sample: &v1::ClusterSample) -> VolumeMetrics {
        let mut reporting = sample.nodes.iter().filter(|node| node.reporting).flat_map(|node| &node.node);
        let is_known = guest_node(&volume).is_none_or(|id| reporting.any(|node| node.id == id));
        // The sample omits idle volumes.
        let io = sample.volumes.iter().find(|active| active.name == volume.name).and_then(|active| active.io);
        let io = io.or_else(|| is_known.then(Default::default));
        VolumeMetrics { time: time(sample.time_ms), volume: volume.into(), io }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_volume_differs_from_one_whose_node_is_silent() {
        let session = v1::Session { node: 7, kind: v1::SessionKind::Guest.into(), ..Default::default() };
        let volume = v1::Volume { name: "v".into(), session: Some(session), ..Default::default() };
        let io = |reporting, volumes| {
            let node = Some(v1::Node { id: 7, ..Default::default() });
            let nodes = vec![v1::NodeSample { node, reporting, ..Default::default() }];
            VolumeMetrics::new(volume.clone(), &v1::ClusterSample { nodes, volumes, ..Default::default() }).io
        };
        let busy = Some(v1::IoRates { read_iops: 5.0, ..Default::default() });
        let active =
            |name: &str| vec![v1::VolumeSample { name: name.into(), io: busy, ..Default::default() }];
        assert_eq!(io(true, active("v")), busy);
        assert_eq!(io(true, active("other")), Some(v1::IoRates::default()));
        assert_eq!(io(false, Vec::new()), None);
    }
}
