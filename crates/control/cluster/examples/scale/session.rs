//! A model of sessions and of the copying that they order.

use crate::cluster::Cluster;
use proto::control::{Attached, ChangeCause, ChunkChange, MetaRequest, SessionState, SessionStatus};
use proto::{ChunkIndex, Configuration, DriveId, Map, MemberState, NodeId, ReplicaLocation, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The resyncs that a session runs at a time, as in `replication`.
const COPIES_MAX: usize = 8;
/// The bytes per second that a rebuild can read from a drive or write to it.
const DRIVE_RATE: f64 = 400e6;
/// The bytes per second that a rebuild can send from a node, and those that it can receive.
const NODE_RATE: f64 = 500e6;
const STEP: Span = Span::millis(250);

/// The resync of one replica.
struct Transfer {
    source: ReplicaLocation,
    target: ReplicaLocation,
    bytes_left: f64,
}

/// Something whose speed all copies that use it share equally.
#[derive(PartialEq, Eq, Hash)]
enum Resource {
    Drive(DriveId),
    Sending(NodeId),
    Receiving(NodeId),
}

impl Transfer {
    fn resources(&self) -> [(Resource, f64); 4] {
        [
            (Resource::Drive(self.source.drive), DRIVE_RATE),
            (Resource::Drive(self.target.drive), DRIVE_RATE),
            (Resource::Sending(self.source.node), NODE_RATE),
            (Resource::Receiving(self.target.node), NODE_RATE),
        ]
    }
}

/// A replica that has become in-sync.
pub struct Rebuilt {
    pub source: ReplicaLocation,
    pub target: ReplicaLocation,
    /// The drives that had the chunk's only copies until then.
    pub survivors: BTreeSet<DriveId>,
    pub at: Time,
}

pub struct Session {
    pub node: NodeId,
    pub status: SessionStatus,
    /// The chunks whose configuration may need a change.
    pub changed: BTreeSet<ChunkIndex>,
    /// The chunks that wait for a resync.
    stale: BTreeSet<ChunkIndex>,
    copies: BTreeMap<ChunkIndex, Transfer>,
    proposed: Vec<ChunkChange>,
}

impl Session {
    pub fn open(cluster: &mut Cluster, node: NodeId, attached: &Attached) {
        let branch = attached.branch;
        let epoch = attached.epoch;
        let status = SessionStatus {
            branch,
            epoch,
            kind: attached.kind,
            state: SessionState::Serving,
            resync_left: 0,
            resync_moved: 0,
            resync_rate: 0,
            degraded_chunks: 0,
            generation: attached.views.head,
            waiting: None,
            job: None,
            size: attached.geometry.size,
            settings_revision: attached.settings.revision,
        };
        let is_affected = |(_, config): &(u32, &Configuration)| {
            config.members.iter().any(|member| cluster.dead_drives.contains(&member.location.drive))
        };
        let changed =
            (0..).zip(&attached.configurations()).filter(is_affected).map(|(i, _)| ChunkIndex(i)).collect();
        let (stale, copies, proposed) = Default::default();
        let session = Session { node, status, changed, stale, copies, proposed };
        cluster.sessions.insert(branch, session);
        if let Some(placement) = attached.placement {
            cluster.request(
                node,
                MetaRequest::Created { branch, epoch, placement, chunks: 0..u32::MAX, failed: Vec::new() },
            );
        }
    }

    /// Marks the replicas on dead drives as stale, and queues the chunks that can be resynced.
    fn examine(&mut self, cluster: &Cluster) {
        for chunk in std::mem::take(&mut self.changed) {
            let config = cluster.state.configuration(self.status.branch, chunk).expect("the chunk exists");
            match config.in_sync().find(|member| cluster.dead_drives.contains(&member.location.drive)) {
                Some(dead) => {
                    self.proposed.push(change(chunk, &config, dead.location, MemberState::Stale));
                    self.changed.insert(chunk);
                }
                None if !self.copies.contains_key(&chunk) => drop(self.stale.insert(chunk)),
                None => {}
            }
        }
    }

    /// Advances the copies by one step. `users` counts the copies of all sessions that use each resource.
    fn copy(&mut self, cluster: &Cluster, users: &Map<Resource, f64>, at: Time, rebuilt: &mut Vec<Rebuilt>) {
        self.status.resync_moved += self.copies.len() as u64;
        self.copies.retain(|chunk, copy| {
            let shares = copy.resources().map(|(resource, rate)| rate / users[&resource]);
            copy.bytes_left -= shares.into_iter().fold(f64::MAX, f64::min) * STEP.0 as f64 / 1e9;
            if copy.bytes_left <= 0.0 {
                let config =
                    cluster.state.configuration(self.status.branch, *chunk).expect("the chunk exists");
                self.proposed.push(change(*chunk, &config, copy.target, MemberState::InSync));
                let survivors = config.in_sync().map(|member| member.location.drive).collect();
                rebuilt.push(Rebuilt { source: copy.source, target: copy.target, survivors, at });
            }
            copy.bytes_left > 0.0
        });
    }

    fn start_copies(&mut self, cluster: &Cluster) {
        let branch = self.status.branch;
        while self.copies.len() < COPIES_MAX
            && let Some(chunk) = self.stale.pop_first()
        {
            let config = cluster.state.configuration(branch, chunk).expect("the chunk exists");
            let mut stale = config.members.iter().filter(|member| !member.in_sync()).map(|m| m.location);
            let Some(target) = stale.find(|stale| !cluster.dead_drives.contains(&stale.drive)) else {
                continue;
            };
            let source =
                config.in_sync().nth(chunk.0 as usize % config.in_sync_count()).expect("counted").location;
            self.copies.insert(
                chunk,
                Transfer { source, target, bytes_left: cluster.replica_bytes[&branch] as f64 },
            );
        }
    }
}

fn change(
    chunk: ChunkIndex,
    config: &Configuration,
    replica: ReplicaLocation,
    to: MemberState,
) -> ChunkChange {
    let mut members = config.members.to_vec();
    members.iter_mut().filter(|member| member.location == replica).for_each(|member| member.state = to);
    let cause = if to == MemberState::InSync { ChangeCause::Promoted(1) } else { ChangeCause::Disconnected };
    ChunkChange { chunk, from: config.number, members, cause, only_if_down: Vec::new() }
}

/// Lets all sessions work for `span`, and returns the replicas that they have completed. They report to the leader only
/// at the end, because each report makes it plan again.
pub fn run_all(cluster: &mut Cluster, span: Span) -> Vec<Rebuilt> {
    let mut sessions = std::mem::take(&mut cluster.sessions);
    sessions.values_mut().for_each(|session| session.examine(cluster));
    let mut rebuilt = Vec::new();
    for at in (1..=span.0 / STEP.0).map(|steps| cluster.now + Span(steps * STEP.0)) {
        let mut users: Map<Resource, f64> = Map::default();
        for session in sessions.values_mut() {
            session.start_copies(cluster);
            for (resource, _) in session.copies.values().flat_map(Transfer::resources) {
                *users.entry(resource).or_default() += 1.0;
            }
        }
        sessions.values_mut().for_each(|session| session.copy(cluster, &users, at, &mut rebuilt));
    }
    let mut requests = Vec::new();
    for session in sessions.values_mut().filter(|session| !session.proposed.is_empty()) {
        let SessionStatus { branch, epoch, .. } = session.status;
        let changes = std::mem::take(&mut session.proposed);
        requests.push((session.node, MetaRequest::Propose { branch, epoch, changes, baselines: None }));
    }
    cluster.sessions = sessions;
    for (node, request) in requests {
        cluster.request(node, request);
    }
    rebuilt
}
