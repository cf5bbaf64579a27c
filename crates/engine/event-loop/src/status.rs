//! The status snapshot of a shard, and how the snapshots of all shards combine into that of the node.
//!
//! A *shard* is one event loop thread. The control thread asks each for a [`Status`] and merges them, for the admin API
//! and the metrics. An *export* is one client's use of a volume or snapshot. A *session* is the only writer of a
//! *branch*, which is a volume's line of history. A guest is *fenced* if its volume has changed behind it, so that all
//! its requests fail.

use crate::counters::{IoCounters, Kind, Totals};
use crate::cpu_waits::CpuWaits;
use crate::export::statistics::Series;
use node::{DriveState, PendingAttachment};
use proto::{BranchId, DriveId, NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The load of one shard.
#[derive(Clone, Default, Debug)]
pub struct ShardStatus {
    /// The CPU time that its thread has used.
    pub cpu: Duration,
    /// Its thread's waits for a CPU.
    pub cpu_waits: CpuWaits,
    /// Guest requests received since startup.
    pub requests: u64,
    /// Event loop iterations since startup.
    pub iterations: u64,
    /// The ids of its mounted drives.
    pub drives: Vec<u64>,
    /// The names of the volumes that its clients have open or are opening, sorted.
    pub volumes: Vec<String>,
}

impl Status {
    /// Adds the snapshot of the next shard.
    #[must_use]
    pub fn merge(mut self, other: Status) -> Status {
        self.now = self.now.max(other.now);
        self.shards.extend(other.shards);
        self.drives.extend(other.drives);
        self.exports = merge_by_name(self.exports, other.exports, |export| &export.volume, add_exports);
        self.volumes = merge_by_name(self.volumes, other.volumes, |series| &series.volume, current_series);
        self.fenced_volumes.extend(other.fenced_volumes);
        self.session_names.extend(other.session_names);
        self.attaching.extend(other.attaching);

        self.clients += other.clients;
        self.rejected += other.rejected;
        for (ours, theirs) in self.completed.iter_mut().zip(&other.completed) {
            ours.add(theirs);
        }
        self.in_flight += other.in_flight;
        self.requests += other.requests;

        self.links += other.links;
        self.unencrypted_links += other.unencrypted_links;
        self.failed_handshakes += other.failed_handshakes;
        for (node, theirs) in other.peers {
            self.peers.entry(node).or_default().merge(&theirs);
        }
        self.link_bytes_in += other.link_bytes_in;
        self.link_bytes_out += other.link_bytes_out;

        self.iterations += other.iterations;
        self.enter_calls += other.enter_calls;

        let ours = &mut self.cache;
        let theirs = other.cache;
        ours.bytes += theirs.bytes;
        ours.entries += theirs.entries;
        ours.hit_bytes += theirs.hit_bytes;
        ours.fetched_bytes += theirs.fetched_bytes;
        ours.evictions += theirs.evictions;
        ours.redis_hit_bytes += theirs.redis_hit_bytes;
        // The shards share one client, and each reports all its errors.
        ours.redis_errors = ours.redis_errors.max(theirs.redis_errors);
        self
    }
}

/// Returns the items of both lists, sorted by name, with one item per name. A name can occur on several shards, because
/// a rollback gives a volume a new branch, and because clients move.
fn merge_by_name<T>(ours: Vec<T>, theirs: Vec<T>, name: fn(&T) -> &String, combine: fn(T, T) -> T) -> Vec<T> {
    let mut all = BTreeMap::new();
    for item in ours.into_iter().chain(theirs) {
        let item = match all.remove(name(&item)) {
            Some(earlier) => combine(earlier, item),
            None => item,
        };
        all.insert(name(&item).clone(), item);
    }
    all.into_values().collect()
}

fn add_exports(ours: ExportStatus, theirs: ExportStatus) -> ExportStatus {
    ExportStatus {
        volume: ours.volume,
        branch: ours.branch.or(theirs.branch),
        clients: ours.clients + theirs.clients,
        in_flight: ours.in_flight + theirs.in_flight,
    }
}

/// Returns the series that is open, or else the newer one. A sum would decrease when one of its parts expires.
fn current_series(ours: Series, theirs: Series) -> Series {
    std::cmp::max_by_key(ours, theirs, |series| (series.exports > 0, series.created))
}

/// A snapshot of the state and counters of one shard, or of all of them, for the admin API and the metrics.
#[derive(Clone, Default, Debug)]
pub struct Status {
    /// When the snapshot was taken, on the shard's clock.
    pub now: Time,
    /// The shards that the snapshot covers, in the order of their indexes.
    pub shards: Vec<ShardStatus>,
    /// The drives that were handed to the shard.
    pub drives: Vec<DriveStatus>,
    /// The volumes that clients have open or are opening.
    pub exports: Vec<ExportStatus>,
    /// The volumes that a fenced guest is still connected to.
    pub fenced_volumes: BTreeSet<String>,
    /// The statistics of the volumes that clients have open, or had recently.
    pub volumes: Vec<Series>,
    /// The names of the volumes that have a session on this node.
    pub session_names: BTreeMap<BranchId, String>,
    /// Attachments for which metad has not granted a session yet.
    pub attaching: Vec<PendingAttachment>,
    /// Number of NBD connections.
    pub clients: usize,
    /// NBD connections that were rejected or dropped because of a limit, since startup.
    pub rejected: u64,
    /// The completed guest requests of all volumes, by [`Kind`].
    pub completed: [Totals; Kind::ALL.len()],
    /// Number of guest requests in flight.
    pub in_flight: usize,
    /// Guest requests received since startup.
    pub requests: u64,
    /// Number of connections to other nodes.
    pub links: usize,
    /// Number of connections to other nodes that are not encrypted.
    pub unencrypted_links: usize,
    /// TCP connections of the data path that ended before their peer was accepted, since startup.
    pub failed_handshakes: u64,
    /// The traffic with each node that has been connected.
    pub peers: BTreeMap<NodeId, PeerTraffic>,
    /// Bytes received from other nodes since startup.
    pub link_bytes_in: u64,
    /// Bytes queued for other nodes since startup.
    pub link_bytes_out: u64,
    /// Event loop iterations since startup.
    pub iterations: u64,
    /// `io_uring_enter` calls since startup.
    pub enter_calls: u64,
    /// The state of the read cache.
    pub cache: grpc::v1::CacheStats,
}

/// The exports of one volume or snapshot, summed up.
#[derive(Clone, Debug)]
pub struct ExportStatus {
    /// The name of the volume, or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// The volume's branch, once an export is open.
    pub branch: Option<BranchId>,
    /// Number of connected clients.
    pub clients: usize,
    /// Number of requests in flight.
    pub in_flight: usize,
}

/// The state of one drive in the shard.
#[derive(Clone, Debug)]
pub struct DriveStatus {
    /// Drive id, or 0 until the drive is mounted.
    pub drive: u64,
    /// The id in the superblock, which is known even if the mount has failed.
    pub superblock_id: DriveId,
    /// Path of the device or file.
    pub path: String,
    /// Size in bytes.
    pub capacity: u64,
    /// Lifecycle state.
    pub state: DriveState,
    /// When the drive entered this state, on the shard's clock. `None` if the node has not reported the drive
    /// yet.
    pub since: Option<Time>,
    /// Whether metad has responded to the mount, or the drive has failed.
    pub settled: bool,
    /// I/O counters.
    pub counts: DriveCounts,
    /// The completed operations.
    pub completed: IoCounters,
    /// When the drive was handed to the shard, and its counters started at zero.
    pub added: Time,
    /// Size and usage of the journal.
    pub journal: node::JournalUsage,
    /// Bad block and scrub counters.
    pub corruption: node::CorruptionCounters,
    /// The memory and the background work of the store.
    pub map: node::MapUsage,
    /// The place on the device, while the store is mounted.
    pub slice: Option<crate::device::growth::Slice>,
}

/// I/O counters of one drive since it was mounted.
#[derive(Clone, Copy, Default, Debug)]
pub struct DriveCounts {
    /// Read operations submitted.
    pub reads: u64,
    /// Write operations submitted.
    pub writes: u64,
    /// Flushes submitted.
    pub flushes: u64,
    /// Total size of the reads.
    pub bytes_read: u64,
    /// Total size of the writes.
    pub bytes_written: u64,
}

/// The traffic on all past and present links with one node.
#[derive(Clone, Copy, Default, Debug)]
pub struct PeerTraffic {
    /// Bytes queued for sending.
    pub sent: u64,
    /// Bytes received.
    pub received: u64,
    /// The shortest round trip that TCP has recently measured, or `None` without a link.
    pub round_trip: Option<Duration>,
    /// The lowest smoothed round trip of any link.
    pub smoothed_round_trip: Option<Duration>,
    /// Packets with data that TCP has sent.
    pub packets: u64,
    /// Packets that TCP has retransmitted.
    pub retransmitted: u64,
    /// Retransmissions that were unnecessary, because the packet had arrived.
    pub duplicates: u64,
    /// Received TLS records and frames that were corrupt although they had passed TCP's checksum.
    pub corrupt: u64,
}

impl PeerTraffic {
    /// Adds the traffic of further links with the same node.
    pub(crate) fn merge(&mut self, other: &PeerTraffic) {
        self.sent += other.sent;
        self.received += other.received;
        self.round_trip = self.round_trip.into_iter().chain(other.round_trip).min();
        self.smoothed_round_trip =
            self.smoothed_round_trip.into_iter().chain(other.smoothed_round_trip).min();
        self.packets += other.packets;
        self.retransmitted += other.retransmitted;
        self.duplicates += other.duplicates;
        self.corrupt += other.corrupt;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Time;

    #[test]
    fn a_name_that_two_shards_know_is_reported_once() {
        let shard = |names: [&str; 2], clients: u32, created| {
            let series = |name: &str| {
                let mut series = Series::default();
                series.volume = name.into();
                series.exports = clients;
                series.created = Time(created);
                series
            };
            let export =
                |name: &str| ExportStatus { volume: name.into(), branch: None, clients: 1, in_flight: 0 };
            Status {
                volumes: names.map(series).into(),
                exports: names.map(export).into(),
                ..Status::default()
            }
        };
        let node = shard(["b", "c"], 1, 1).merge(shard(["a", "b"], 0, 2));
        let series = Vec::from_iter(node.volumes.iter().map(|series| (&*series.volume, series.created.0)));
        assert_eq!(series, [("a", 2), ("b", 1), ("c", 1)]);
        assert_eq!(Vec::from_iter(node.exports.iter().map(|export| export.clients)), [1, 2, 1]);
    }
}
