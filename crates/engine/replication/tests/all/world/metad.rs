//! A scripted model of metad for one branch. It holds the epoch, the chunk configurations, the views and the
//! job, and ignores changes that come from an old epoch or configuration.
//!
//! The tests use a model, not the `cluster` crate, because they need direct control. They write its fields to
//! produce a given placement, job or set of down drives, and they decide when each response arrives. The real
//! metad reaches such states only through its planner and its timers. The simulator tests sessions against
//! the real one.

use super::BRANCH;
use proto::control::*;
use proto::pages::{ChunkPage, PAGE_CHUNKS};
use proto::*;

/// The replicated state of the branch, and a record of the requests that tests assert on.
#[derive(Clone, Debug)]
pub struct Metad {
    pub epoch: Epoch,
    pub chunks: Vec<Configuration>,
    pub down: Vec<DriveId>,
    /// The template for the next attachment. It also holds the current views, geometry and job.
    pub attached: Attached,
    pub detached_clean: bool,
    /// Simulates a lack of usable drives: a `Created` request leaves the placement pending.
    pub creates_nothing: bool,
    pub creation_requests: u32,
    pub failed_at_creation: Vec<DriveId>,
    /// Whether the session has reported that it drained its writes for the current seal.
    pub drained: bool,
    /// Sealed generations whose contents the world has not recorded yet.
    pub sealed: Vec<Generation>,
    /// If the last shrink failed because it found data, the offset of the last written byte.
    pub last_written: Option<u64>,
    /// The epochs of the sessions that reported a possible loss of unflushed writes.
    pub loss_reports: Vec<Epoch>,
}

/// Returns the location of a replica on the default drive of `node`.
pub fn location(node: u32, incarnation: u64) -> ReplicaLocation {
    ReplicaLocation {
        node: NodeId(node),
        drive: DriveId(u64::from(node) * 10),
        incarnation: Incarnation(incarnation),
    }
}

/// Returns a configuration with an in-sync replica on each of `nodes`.
pub fn configuration(number: u64, nodes: &[u32], incarnation: u64) -> Configuration {
    let members = nodes
        .iter()
        .map(|&n| Member { location: location(n, incarnation), state: MemberState::InSync })
        .collect();
    Configuration { number: ConfigNumber(number), members }
}

impl Metad {
    pub fn new(chunks: Vec<Configuration>) -> Metad {
        let size = chunks.len() as u64 * (16 << 20);
        let attached = Attached {
            unexamined: None,
            keys: None,
            volume: VolumeId(1),
            name: "v1".into(),
            condition: proto::VolumeCondition::Live,
            branch: BRANCH,
            epoch: Epoch(0),
            kind: SessionKind::Guest,
            geometry: Geometry { size, chunk_shift: 24 },
            views: proto::BranchViews::without_snapshots(Generation::FIRST),

            origin: None,
            job: None,
            settings: SessionSettings {
                copies: 3,
                min_in_sync: 2,
                wait_when_degraded: true,
                ..Default::default()
            },
            pages: vec![],
            placement: None,
            clean: false,
            loss_accepted: false,
            has_outdated: false,
            is_provisional: false,
            down: vec![],
        };
        Metad {
            epoch: Epoch(0),
            chunks,
            down: vec![],
            attached,
            detached_clean: false,
            creates_nothing: false,
            creation_requests: 0,
            failed_at_creation: vec![],
            drained: false,
            sealed: vec![],
            last_written: None,
            loss_reports: vec![],
        }
    }

    /// Creates a volume of `count` chunks, each with in-sync replicas on nodes 1 to 3.
    pub fn with_chunks(count: u32) -> Metad {
        Metad::new((0..count).map(|_| configuration(1, &[1, 2, 3], 100)).collect())
    }

    /// Gives the volume a write-through storage class.
    pub fn write_through(&mut self) {
        self.attached.settings.write_through = true;
    }

    /// Changes the number of copies and the minimum for writes. No session is notified.
    pub fn set_copies(&mut self, copies: u8, min_in_sync: u8) {
        let old = self.attached.settings;
        self.attached.settings = SessionSettings { revision: old.revision + 1, copies, min_in_sync, ..old };
    }

    /// Sets [`Attached::has_outdated`] for the following sessions.
    pub fn set_outdated(&mut self, has_outdated: bool) {
        self.attached.has_outdated = has_outdated;
    }

    /// Accepts the loss of unflushed writes, as an operator would.
    pub fn accept_loss(&mut self) {
        self.attached.loss_accepted = true;
    }

    pub fn is_linked(&self) -> bool {
        !self.views().parents.is_empty()
    }

    pub fn views(&self) -> &BranchViews {
        &self.attached.views
    }

    /// Advances the commit index, as any change to the branch does, and returns it.
    pub fn advance_index(&mut self) -> CommitIndex {
        self.changed().index
    }

    fn changed(&mut self) -> &mut BranchViews {
        let views = &mut self.attached.views;
        views.index = CommitIndex(views.index.0 + 1);
        views
    }

    /// Starts a seal of the head generation. Returns false if one is already in progress.
    pub fn seal(&mut self, group: bool) -> bool {
        if self.views().sealing.is_some() {
            return false;
        }
        self.drained = false;
        let views = self.changed();
        let generation = views.head;
        views.sealing = Some(Sealing { generation, group });
        views.retained.insert(generation);
        views.head = Generation(generation.0 + 1);
        true
    }

    /// Aborts the seal in progress, if any.
    pub fn abort_seal(&mut self) {
        if let Some(s) = self.views().sealing {
            let views = self.changed();
            views.sealing = None;
            views.retained.remove(s.generation);
        }
    }

    /// Commits the seal in progress if the session has drained. For a group snapshot, this stands for all
    /// other volumes having drained too.
    pub fn commit_seal(&mut self) {
        if let Some(s) = self.views().sealing.filter(|_| self.drained) {
            let views = self.changed();
            views.sealing = None;
            views.unsealed = views.head;
            self.sealed.push(s.generation);
        }
    }

    /// Deletes the snapshot of a generation, unless it is still being sealed.
    pub fn delete(&mut self, g: Generation) {
        if self.views().sealing.is_none_or(|s| s.generation != g) {
            self.changed().retained.remove(g);
        }
    }

    /// Handles a session's report that it has drained and flushed `generation`.
    fn confirm(&mut self, generation: Generation) {
        let views = self.views();
        let below = views.sealing.map_or(views.head, |s| s.generation);
        if (views.unsealed..below).contains(&generation) {
            self.changed().unsealed = Generation(generation.0 + 1);
        }
        if let Some(s) = self.views().sealing.filter(|s| s.generation == generation) {
            self.drained = true;
            if !s.group {
                self.commit_seal();
            }
        }
    }

    pub fn attach(&mut self, kind: SessionKind) -> Attached {
        self.epoch = self.epoch.next().unwrap();
        let encode = |page: &[Configuration]| ChunkPage::encode(page.iter().cloned().map(Into::into));
        let pages = self.chunks.chunks(PAGE_CHUNKS as usize).map(encode).collect();
        Attached { epoch: self.epoch, kind, pages, down: self.down.clone(), ..self.attached.clone() }
    }

    fn configurations_response(&self, chunks: impl Iterator<Item = u32>) -> MetaResponse {
        let chunks = chunks.map(|c| (ChunkIndex(c), self.chunks[c as usize].clone())).collect();
        let epoch = self.epoch;
        let down = self.down.clone();
        let loss_accepted = self.attached.loss_accepted;
        MetaResponse::Configurations {
            epoch,
            chunks,
            down,
            loss_accepted,
            settings: self.attached.settings,
            unexamined: None,
        }
    }
    fn created(&mut self, chunks: std::ops::Range<u32>, failed: &Vec<DriveId>) -> MetaResponse {
        self.failed_at_creation.clone_from(failed);
        self.creation_requests += 1;
        if !self.creates_nothing {
            let reported = &mut self.chunks[chunks.start as usize..chunks.end as usize];
            reported.iter_mut().for_each(|c| c.number = ConfigNumber(c.number.0.max(1)));
            if self.chunks.iter().all(|c| c.number.0 > 0) {
                self.attached.placement = None;
            }
        }
        let all = chunks.map(|c| (ChunkIndex(c), self.chunks[c as usize].clone())).collect();
        MetaResponse::Created { configurations: all, placement: self.attached.placement }
    }

    /// Applies a session's request and returns the response.
    pub fn apply(&mut self, _from: Epoch, request: &MetaRequest) -> MetaResponse {
        match request {
            MetaRequest::Propose { branch: _, epoch, changes, .. } => {
                for c in changes {
                    self.change(*epoch, c);
                }
                self.configurations_response(changes.iter().map(|c| c.chunk.0))
            }
            MetaRequest::Chunks { chunks, .. } => self.configurations_response(chunks.iter().map(|c| c.0)),
            MetaRequest::Created { chunks, failed, .. } => self.created(chunks.clone(), failed),
            MetaRequest::Detach { epoch, clean, .. } => {
                if *epoch != self.epoch {
                    return MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: self.epoch });
                }
                self.detached_clean = *clean;
                match self.views().sealing {
                    Some(s) if *clean => self.confirm(s.generation),
                    None if *clean => {
                        let views = self.changed();
                        views.unsealed = views.head;
                    }
                    _ => {}
                }
                MetaResponse::Ok
            }
            MetaRequest::Sealed { epoch, generation, .. } => {
                if *epoch == self.epoch {
                    self.confirm(*generation);
                }
                MetaResponse::Views { epoch: self.epoch, views: self.views().clone() }
            }
            MetaRequest::Views { .. } => {
                MetaResponse::Views { epoch: self.epoch, views: self.views().clone() }
            }
            MetaRequest::Flattened { epoch, job, .. } => {
                if *epoch == self.epoch && self.attached.job.is_some_and(|o| o.job == *job) {
                    self.changed().parents.clear();
                    self.attached.job = None;
                }
                MetaResponse::Views { epoch: self.epoch, views: self.views().clone() }
            }
            MetaRequest::Shrunk { epoch, job, last_written, .. } => {
                let assignment = self.attached.job.filter(|o| *epoch == self.epoch && o.job == *job);
                if let Some(JobWork::Shrink { from, to, .. }) = assignment.map(|o| o.work) {
                    assert_eq!(self.attached.geometry.size, from);
                    self.advance_index();
                    self.attached.job = None;
                    self.last_written = *last_written;
                    if last_written.is_none() {
                        self.attached.geometry.size = to;
                    }
                }
                let Attached { geometry, job, placement, .. } = self.attached;
                MetaResponse::Job { epoch: self.epoch, index: self.views().index, job, geometry, placement }
            }
            MetaRequest::WritesLost { epoch, .. } => {
                if *epoch != self.epoch {
                    return MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: self.epoch });
                }
                self.loss_reports.push(*epoch);
                MetaResponse::Ok
            }
            MetaRequest::ReserveSpace { .. } | MetaRequest::IdleReport { .. } => MetaResponse::Ok,
            // The wait for an absent node never ends.
            MetaRequest::AbsentReplicas { .. } => MetaResponse::Refused(MetaRefusal::NotReady),
            // There is no trash that could give way.
            MetaRequest::NeedSpace { .. } => MetaResponse::Refused(MetaRefusal::NoSpace),
            other => panic!("unexpected request from a session: {other:?}"),
        }
    }

    fn change(&mut self, epoch: Epoch, c: &ChunkChange) {
        let configuration = &mut self.chunks[c.chunk.0 as usize];
        let current = epoch == self.epoch && c.from == configuration.number;
        let confirmed_down = c.only_if_down.iter().all(|d| self.down.contains(d));
        let staying = c.members.iter().filter(|m| m.state == MemberState::InSync).count();
        let enough = c.cause != ChangeCause::Removed || staying >= usize::from(self.attached.settings.copies);
        if current && confirmed_down && enough && c.members.iter().any(Member::in_sync) {
            configuration.members = c.members.iter().copied().collect();
            configuration.number = configuration.number.next();
        }
    }
}
