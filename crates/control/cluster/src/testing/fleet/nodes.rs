//! The behaviour of the fake nodes: their heartbeats, their sessions, and their reactions to updates and responses.

use super::{FakeSession, Fleet, Purpose, drive};
use crate::{ServiceEvent, Token};
use proto::control::read_back::{ReadBackOrder, ReadBackResult};
use proto::control::{
    Attached, ChangeCause, ChunkChange, DriveStatus, JobAssignment, JobStatus, JobWork, LARGEST_REPLICAS_MAX,
    MetaRequest, MetaResponse, ReplicaSize, SessionKind, SessionState, SessionStatus, WatchUpdate,
};
use proto::{
    BranchId, ChunkIndex, Configuration, DriveId, Epoch, MemberState, NodeId, ProcessNumber, ReplicaLocation,
    RetentionList, Span,
};
use std::collections::BTreeSet;

impl Fleet {
    pub(super) fn deliver(&mut self, id: NodeId, update: WatchUpdate) {
        if let WatchUpdate::Measure(order) = &update {
            self.measures.push((id, order.clone()));
        }
        let node = self.nodes.get_mut(&id).expect("pushed to a known host");
        match &update {
            WatchUpdate::RebuildSchedule(schedule) => node.rebuild_share = Some(schedule.share_percent),
            WatchUpdate::Limits(update) => node.limits.push(update.clone()),
            WatchUpdate::HistoryLimit { .. } => node.history_limit = Some(update.clone()),
            WatchUpdate::Assigned(branches) => node.assigned = branches.iter().copied().collect(),
            WatchUpdate::Fenced { branch, epoch } => {
                node.sessions.retain(|b, s| b != branch || s.epoch >= *epoch)
            }
            _ => {}
        }
        node.inbox.push(update);
    }

    /// Lets the nodes process their responses. Unless `all` is set, refusals are left for the test to
    /// inspect.
    pub(super) fn process_responses(&mut self, all: bool) {
        let tokens: Vec<Token> =
            self.outstanding.keys().copied().filter(|t| self.responses.contains_key(t)).collect();
        for token in tokens {
            let (id, purpose) = self.outstanding.remove(&token).expect("listed above");
            let refused = matches!(self.responses[&token], MetaResponse::Refused(_));
            let keep = refused && !all;
            let response = if keep { continue } else { self.responses.remove(&token).expect("listed above") };
            let node = self.nodes.get_mut(&id).expect("a known host");
            match (purpose, response) {
                (Purpose::Attach, MetaResponse::Attached(a)) => self.opened(id, &a),
                (Purpose::Session(branch), MetaResponse::Configurations { epoch, chunks, settings, .. }) => {
                    if let Some(s) = node.sessions.get_mut(&branch) {
                        s.settings = settings;
                        s.chunks.extend(chunks);
                        if s.epoch != epoch {
                            node.sessions.remove(&branch);
                        }
                    }
                }
                (Purpose::Session(branch), MetaResponse::Views { views, .. }) => {
                    if let Some(s) = node.sessions.get_mut(&branch) {
                        s.views = views;
                    }
                }
                (Purpose::Session(branch), MetaResponse::Job { job, geometry, .. }) => {
                    if let Some(s) = node.sessions.get_mut(&branch) {
                        s.job = job;
                        s.size = geometry.size;
                    }
                }
                (Purpose::Session(branch), MetaResponse::Created { configurations, placement }) => {
                    if let Some(s) = node.sessions.get_mut(&branch) {
                        s.chunks.extend(configurations);
                        let epoch = s.epoch;
                        if let Some(placement) = placement {
                            self.created(id, branch, epoch, placement);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    fn opened(&mut self, id: NodeId, a: &Attached) {
        let session = FakeSession {
            epoch: a.epoch,
            kind: a.kind,
            settings: a.settings,
            opened: self.now,
            chunks: (0..).map(ChunkIndex).zip(a.configurations()).collect(),
            views: a.views.clone(),
            job: a.job,
            size: a.geometry.size,
            state: SessionState::Serving,
        };
        self.nodes.get_mut(&id).expect("a known host").sessions.insert(a.branch, session);
        if let Some(placement) = a.placement {
            self.created(id, a.branch, a.epoch, placement);
        }
    }

    fn is_served(&self, d: DriveId) -> bool {
        self.nodes
            .iter()
            .any(|(n, peer)| (drive(n.0) == d || peer.further_drives.contains(&d)) && peer.up && !peer.failed)
    }

    /// Reports the next window of a placement as created, listing the drives that are unavailable as failed.
    fn created(&mut self, id: NodeId, branch: BranchId, epoch: Epoch, placement: u32) {
        let session = &self.nodes[&id].sessions[&branch];
        // The session does not know the chunks of a growth before it has reported them.
        let created = session.chunks.values().take_while(|c| c.number.0 > 0).count();
        let first = u32::try_from(created).expect("chunk indexes are 32 bits");
        let chunks = first..first + proto::limits::CREATION_WINDOW;
        let used: BTreeSet<DriveId> = session
            .chunks
            .range(ChunkIndex(chunks.start)..ChunkIndex(chunks.end))
            .map(|(_, c)| c)
            .filter(|c| c.number.0 == 0)
            .flat_map(|c| c.members.iter().map(|m| m.location.drive))
            .collect();
        let failed = used.into_iter().filter(|d| !self.is_served(*d)).collect();
        self.send(
            id,
            Purpose::Session(branch),
            MetaRequest::Created { branch, epoch, placement, chunks, failed },
        );
    }

    /// Runs one tick of a node.
    pub(super) fn tick_node(&mut self, id: NodeId) {
        self.process_updates(id);
        self.process_responses(true);
        self.run_sessions(id);
    }

    fn process_updates(&mut self, id: NodeId) {
        let inbox = std::mem::take(&mut self.node_mut(id.0).inbox);
        for update in inbox {
            match update {
                WatchUpdate::SessionCreated(a) => self.opened(id, &a),
                WatchUpdate::ChunksChanged { branch, chunks } => {
                    if let Some(epoch) = self.nodes[&id].sessions.get(&branch).map(|s| s.epoch) {
                        let request = MetaRequest::Chunks { branch, epoch, chunks };
                        self.send(id, Purpose::Session(branch), request);
                    }
                }
                WatchUpdate::Delete { drive, replicas, .. } => {
                    self.node_mut(id.0).erased += replicas.len();
                    self.send(id, Purpose::Other, MetaRequest::Deleted { drive, replicas });
                }
                WatchUpdate::ReadBack { .. } if self.read_backs_stalled => {}
                WatchUpdate::ReadBack { drive, orders } => {
                    let results = orders.iter().map(|order| self.read_back(order)).collect();
                    self.send(id, Purpose::Other, MetaRequest::ReadBack { drive, results });
                }
                WatchUpdate::Views { branch, views } => {
                    let node = self.node_mut(id.0);
                    node.views += 1;
                    if let Some(s) = node.sessions.get_mut(&branch).filter(|s| s.views.index < views.index) {
                        s.views = views;
                    }
                }
                WatchUpdate::Resized { branch, geometry, placement, .. } if !self.updates_lost => {
                    let chunks: Vec<(ChunkIndex, Configuration)> =
                        self.state.chunks(branch).into_iter().flat_map(|c| c.iter()).collect();
                    let Some(s) = self.node_mut(id.0).sessions.get_mut(&branch) else {
                        continue;
                    };
                    let grew = geometry.size > s.size;
                    s.size = geometry.size;
                    s.chunks.extend(chunks);
                    let epoch = s.epoch;
                    if let Some(placement) = placement.filter(|_| grew) {
                        self.created(id, branch, epoch, placement);
                    }
                }
                WatchUpdate::IdleQuery { minute_ms, points } => {
                    for (branch, point) in points {
                        if let Some(&FakeSession { epoch, .. }) = self.nodes[&id].sessions.get(&branch)
                            && !self.silent.contains(&branch)
                        {
                            let is_unchanged = self.idle.contains(&branch);
                            let report =
                                MetaRequest::IdleReport { branch, epoch, minute_ms, point, is_unchanged };
                            self.send(id, Purpose::Other, report);
                        }
                    }
                }
                WatchUpdate::Job { branch, job, .. } if !self.updates_lost => {
                    if let Some(s) = self.node_mut(id.0).sessions.get_mut(&branch) {
                        s.job = job;
                    }
                }
                WatchUpdate::Retention { drive, lists } if !self.updates_lost => self.keep(id, drive, lists),
                _ => {}
            }
        }
    }

    /// Opens assigned maintenance sessions, closes unassigned ones, and lets each session do its pending
    /// work.
    fn run_sessions(&mut self, id: NodeId) {
        let assigned = self.nodes[&id].assigned.clone();
        let wanted: Vec<BranchId> =
            assigned.iter().filter(|b| !self.nodes[&id].sessions.contains_key(b)).copied().collect();
        for branch in wanted {
            self.attach(id.0, branch, SessionKind::Maintenance, false);
        }
        self.process_responses(true);
        let held: Vec<BranchId> = self.nodes[&id].sessions.keys().copied().collect();
        for branch in held {
            let s = &self.nodes[&id].sessions[&branch];
            let epoch = s.epoch;
            if s.kind == SessionKind::Maintenance && !assigned.contains(&branch) {
                self.node_mut(id.0).sessions.remove(&branch);
                self.send(id, Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
                continue;
            }
            if let Some(JobAssignment { job, work }) = s.job.filter(|_| self.job_blocker.is_none()) {
                let request = match work {
                    JobWork::Flatten | JobWork::Consolidate { .. } => {
                        MetaRequest::Flattened { branch, epoch, job }
                    }
                    JobWork::Shrink { .. } => {
                        assert_eq!(s.kind, SessionKind::Maintenance, "no guest is attached during a shrink");
                        MetaRequest::Shrunk { branch, epoch, job, last_written: self.written }
                    }
                };
                self.send(id, Purpose::Session(branch), request);
                self.process_responses(true);
                if !self.nodes[&id].sessions.contains_key(&branch) {
                    continue;
                }
            }
            let s = &self.nodes[&id].sessions[&branch];
            if let Some(seal) = s.views.sealing.filter(|_| !self.seals_stalled) {
                let generation = seal.generation;
                self.send(id, Purpose::Session(branch), MetaRequest::Sealed { branch, epoch, generation });
                self.process_responses(true);
                // The completed seal may have unblocked another request, which ended this session.
                if !self.nodes[&id].sessions.contains_key(&branch) {
                    continue;
                }
            }
            let changes = self.session_changes(id, branch);
            let s = &self.nodes[&id].sessions[&branch];
            let idle = changes.is_empty() && self.now.since(s.opened) >= Span::secs(1);
            if s.kind == SessionKind::Maintenance && !s.views.has_volume && idle {
                // A session on a branch that no volume points to ends when it has no work. Other maintenance
                // sessions end when they are unassigned.
                self.node_mut(id.0).sessions.remove(&branch);
                self.send(id, Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
                continue;
            }
            if !changes.is_empty() {
                self.send(
                    id,
                    Purpose::Session(branch),
                    MetaRequest::Propose { branch, epoch, changes, baselines: None },
                );
                self.process_responses(true);
            }
        }
    }

    /// Finds the replica intact, unless its chunk is in `needs_donors`.
    fn read_back(&self, order: &ReadBackOrder) -> ReadBackResult {
        let is_intact = !self.needs_donors.contains(&(order.replica.branch, order.replica.chunk));
        let donors = order.donors.iter().map(|donor| donor.incarnation);
        let unneeded = if is_intact { donors.collect() } else { Vec::new() };
        ReadBackResult { is_intact, unneeded, bytes: 1 << 20, ..ReadBackResult::new(order) }
    }

    /// Stores and acknowledges retention lists.
    fn keep(&mut self, id: NodeId, drive: DriveId, lists: Vec<RetentionList>) {
        for list in lists {
            assert!(list.is_valid());
            let node = self.node_mut(id.0);
            node.lists += 1;
            let branch = list.branch;
            let index = list.index;
            if node.kept.get(&branch).is_none_or(|l| l.index < index) {
                node.kept.insert(branch, list);
            }
            self.send(id, Purpose::Other, MetaRequest::RetentionStored { drive, branch, index });
        }
    }

    /// Returns whether a stale replica at `location` can be resynced.
    fn can_resync(&self, location: ReplicaLocation) -> bool {
        let full = self.used.get(&location.node).is_some_and(|u| *u == 1 << 40);
        self.is_served(location.drive) && !self.resync_stalled && !full
    }

    /// Returns the membership changes that the session would propose now, at most one per chunk.
    fn session_changes(&self, id: NodeId, branch: BranchId) -> Vec<ChunkChange> {
        let s = &self.nodes[&id].sessions[&branch];
        let mut changes = Vec::new();
        for (chunk, c) in s.chunks.iter().filter(|(_, c)| c.number.0 > 0) {
            let mut members = c.members.to_vec();
            let in_sync = members.iter().filter(|m| m.state == MemberState::InSync).count();
            let alive = members.iter().any(|m| m.in_sync() && self.is_served(m.location.drive));
            let unreachable = members.iter().position(|m| m.in_sync() && !self.is_served(m.location.drive));
            let leaving = members.iter().position(|m| m.state == MemberState::Leaving);
            let stale =
                members.iter().position(|m| m.state == MemberState::Stale && self.can_resync(m.location));
            let (cause, only_if_down) = match (unreachable, leaving, stale) {
                (Some(i), ..) if alive => {
                    members[i].state = MemberState::Stale;
                    (ChangeCause::Disconnected, vec![members[i].location.drive])
                }
                (_, Some(i), _) if in_sync >= usize::from(s.settings.copies) => {
                    members.remove(i);
                    (ChangeCause::Removed, vec![])
                }
                (_, _, Some(i)) if alive => {
                    members[i].state = MemberState::InSync;
                    (ChangeCause::Promoted(1), vec![])
                }
                _ => continue,
            };
            changes.push(ChunkChange { chunk: *chunk, from: c.number, members, cause, only_if_down });
            if changes.len() == self.fill {
                break;
            }
        }
        changes
    }

    /// Computes a drive's usage and its largest replicas from `replica_bytes`. A replica takes its space from the
    /// end of its resync until it is erased.
    pub fn usage_of(&self, drive: DriveId) -> Option<(u64, Vec<ReplicaSize>)> {
        self.replica_bytes.first_key_value()?;
        let garbage = self.state.garbage(drive, usize::MAX).into_iter().map(|r| (r.branch, r.chunk));
        let members = self.replica_bytes.keys().flat_map(|branch| {
            let chunks = self.state.chunks(*branch).into_iter().flat_map(|chunks| chunks.iter());
            chunks
                .filter(|(_, c)| c.in_sync().any(|m| m.location.drive == drive))
                .map(|(chunk, _)| (*branch, chunk))
        });
        let size =
            |(branch, chunk)| Some(ReplicaSize { branch, chunk, bytes: *self.replica_bytes.get(&branch)? });
        let mut sizes: Vec<ReplicaSize> = members.chain(garbage).filter_map(size).collect();
        let used = sizes.iter().map(|size| size.bytes).sum();
        sizes.sort_by_key(|size| std::cmp::Reverse(size.bytes));
        sizes.truncate(LARGEST_REPLICAS_MAX);
        Some((used, sizes))
    }

    pub(super) fn heartbeat(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let reachable = self
            .nodes
            .iter()
            .filter(|(n, peer)| **n != id && peer.up && !node.cut.contains(n) && !peer.cut.contains(&id))
            .map(|(n, _)| *n)
            .collect();
        let status = |(b, s): (&BranchId, &FakeSession)| SessionStatus {
            job: s.job.map(|o| JobStatus { job: o.job, done: 3, total: 9, blocker: self.job_blocker }),
            size: s.size,
            settings_revision: s.settings.revision,
            branch: *b,
            epoch: s.epoch,
            kind: s.kind,
            state: s.state,
            generation: s.views.sealing.map_or(s.views.head, |seal| seal.generation),
            resync_left: 1 << 20,
            resync_moved: self.moved,
            resync_rate: 1 << 10,
            degraded_chunks: 0,
            waiting: None,
        };
        let sessions = node.sessions.iter().map(status).collect();
        let first = DriveStatus {
            drive: drive(id.0),
            failed: node.failed,
            serving: !node.failed,
            capacity: (1 << 40) + node.added_capacity,
            used: self.used.get(&id).copied().unwrap_or(1 << 30),
            saved: 0,
            expanding: self.expanding,
            grown_by: 0,
            history: self.history.get(&id).cloned().unwrap_or_default(),
            free_replica_slots: self.replicas_left,
            path: "p".into(),
            in_doubt: node.in_doubt.clone(),
            uncompared: node.uncompared.clone(),
            bad_blocks: self.damage.get(&id).cloned().unwrap_or_default(),
            damage: Default::default(),
            scrub_percent: 0,
            health: node.health,
            largest: Vec::new(),
        };
        let further = node.further_drives.iter().map(|&drive| DriveStatus { drive, ..first.clone() });
        let mut drives: Vec<DriveStatus> =
            [first.clone()].into_iter().chain(further).filter(|_| !node.drives_missing).collect();
        let stalls = node.stalls.clone();
        let state_dir = node.state_dir;
        let rebuild_cost = node.rebuild_cost;
        let process = ProcessNumber(node.process);
        for status in drives.iter_mut() {
            if let Some(bytes) = self.history_bytes.get(&status.drive) {
                status.history.bytes = *bytes;
            }
            if let Some(usage) = self.usage_of(status.drive) {
                (status.used, status.largest) =
                    self.node_mut(id.0).usage.insert(status.drive, usage).unwrap_or_default();
            }
        }
        let wall_ms = self.wall_ms().saturating_sub(self.behind_ms);
        self.event(ServiceEvent::Clock { node: id, wall_ms });
        let heartbeat = MetaRequest::Heartbeat {
            node: id,
            process,
            drives,
            reachable,
            sessions,
            stalls,
            state_dir,
            rebuild_cost,
            flush_latencies: Vec::from_iter(
                self.nodes[&id].flush_latency.map(|latency| (first.drive, latency)),
            ),
        };
        self.send(id, Purpose::Other, heartbeat);
    }
}
