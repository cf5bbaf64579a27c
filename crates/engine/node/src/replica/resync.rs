//! The target's side of a resync: comparing a stale replica with its source and fetching the differences.
//!
//! The session drives the resync (`docs/internals/consistency.md#resync`), but the data flows directly from
//! the source node to this one. Each attempt goes through these steps:
//!
//! 1. `ResyncBegin` registers the attempt. Nothing happens until the session sends `ResyncFetch`.
//! 2. Both replicas compute a digest. If the digests match, the attempt is done.
//! 3. For each view, oldest first, both replicas list their manifest. Every extent that differs is read from
//!    the source and handed to the local store. The next view is listed only after that, because a manifest
//!    is relative to the previous view.
//! 4. `ResyncFetched` reports completion to the session.
//!
//! Guest writes continue during the attempt. The store, not this module, skips the blocks that they have
//! overwritten. It does not matter when a replica evaluates a digest or manifest, or whether writes overtake that
//! request: both replicas receive those writes, and all other blocks stay as they are until they are fetched.
//!
//! # Invariants
//!
//! - `ResyncFetched` is sent only after the store has applied every extent that differed.
//! - An attempt is dropped silently when the session's connection closes.
//! - An attempt fails when the source restarts or the connection to it is lost.

mod latency;
mod pacer;

use crate::token;
use pacer::Pacer;
use proto::bugs::Bug;
use proto::control::rebuild::RebuildSchedule;
use proto::limits::{BLOCKS_PER_EXTENT, EXTENT};
use proto::message::{
    BlockState, ManifestEntry, Reply, ReplyFrame, Request, RequestFrame, ResyncAttempt, Run, Scope, View,
};
use proto::record::Checksum;
use proto::{
    BlockRange, BranchId, ChunkIndex, DriveId, Generation, List, NodeId, Payload, Refusal, Span, Time,
    Version,
};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use store::Source;

/// The maximum number of extents in flight, across all attempts.
const WINDOW: usize = 32;
/// The minimum interval between progress reports of one attempt.
const PROGRESS_INTERVAL: Span = Span::millis(200);

/// A message that the node must route on behalf of an attempt.
#[derive(Debug)]
pub(crate) enum Output {
    /// A request for the source replica's node, which may be this node.
    Source { node: NodeId, frame: RequestFrame },
    /// A request for the local store that holds the target replica.
    Target(RequestFrame),
    /// A fetched extent for the local store to apply.
    Apply { drive: DriveId, fetched: Box<store::event::FetchedExtent> },
    /// A reply to the session that began the attempt.
    Reply { source: Source, frame: ReplyFrame },
}

/// The hash and version of an extent. Equal versions do not imply equal data, so the hash is needed. The hash
/// is built from 32-bit checksums and can collide, so extents with different versions are always fetched.
type ExtentState = (u64, Version);

/// Identifies an attempt on this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct AttemptKey {
    /// The connection on which the session began the attempt.
    session: Source,
    branch: BranchId,
    /// The session's number for the attempt.
    number: u64,
}

/// The purpose of an outstanding request. `Read` and `Apply` carry the extent's index in the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    SourceDigest,
    TargetDigest,
    SourcePage,
    TargetPage,
    Read(u32),
    Apply(u32),
}

/// The current step of an attempt.
#[derive(Debug)]
enum Stage {
    /// Waiting for `ResyncFetch`.
    Begun,
    /// Waiting for the (hash, extent count) digests of both replicas.
    Digests { source: Option<(u64, u64)>, target: Option<(u64, u64)> },
    /// Collecting both manifests of the current view.
    Comparing { source: BTreeMap<u32, ExtentState>, target: BTreeMap<u32, ExtentState>, incomplete: u8 },
    /// Fetching the extents that differ in the current view.
    Fetching { queued: VecDeque<u32>, in_flight: usize },
}

/// One view to synchronize.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Step {
    view: View,
    /// The generation of the previous view, which the manifests are relative to.
    after: Generation,
    /// The generation that fetched extents are written into.
    into: Generation,
}

/// Lists the views of an attempt in the order in which they are synchronized.
fn steps_of(attempt: &ResyncAttempt) -> Vec<Step> {
    let mut after = Generation(0);
    let mut steps: Vec<Step> = Vec::new();
    for generation in attempt.views.iter() {
        steps.push(Step { view: View::At(generation), after, into: generation });
        after = generation;
    }
    if attempt.include_head {
        steps.push(Step { view: View::Head, after, into: attempt.generation });
    }
    steps
}

/// The state of one attempt.
#[derive(Debug)]
struct Resync {
    attempt: ResyncAttempt,
    /// The token of `ResyncFetch`, which all replies about the attempt carry.
    token: u64,
    stage: Stage,
    steps: Vec<Step>,
    /// The index in `steps` of the view being synchronized.
    step: usize,
    /// Bytes of the extents that have been applied, including their unwritten blocks.
    bytes_done: u64,
    /// Payload bytes received from the source.
    bytes_moved: u64,
    progress_at: Time,
}

impl Resync {
    /// Returns the number of extents that the current view still needs, or `None` until it has been compared.
    fn extents_left(&self) -> Option<usize> {
        let Stage::Fetching { queued, in_flight } = &self.stage else { return None };
        Some(queued.len() + in_flight)
    }
    /// Returns whether an extent is waiting to be read.
    fn has_queued(&self) -> bool {
        matches!(&self.stage, Stage::Fetching { queued, .. } if !queued.is_empty())
    }
}

/// All resync attempts whose target replica is on this node.
#[derive(Default)]
pub(crate) struct Resyncs {
    attempts: BTreeMap<AttemptKey, Resync>,
    /// Outstanding requests by token.
    tokens: BTreeMap<u64, (AttemptKey, Purpose)>,
    last_token: u64,
    /// Extents being fetched or applied, across all attempts.
    in_flight: usize,
    /// The attempt for which a read was last started.
    last_read: Option<AttemptKey>,
    pacer: Pacer,
    out: VecDeque<Output>,
    /// The step and remaining extents of aborted attempts. Used only by the seeded bug `keep_attempt`.
    aborted: BTreeMap<(BranchId, ChunkIndex), (usize, VecDeque<u32>)>,
}

impl Resyncs {
    pub fn poll(&mut self) -> Option<Output> {
        self.out.pop_front()
    }
    /// Adopts metad's schedule, also for the attempts that are running.
    pub fn set_schedule(&mut self, now: Time, schedule: RebuildSchedule) {
        self.pacer.set_schedule(now, schedule);
    }
    /// Records that a guest of this node has submitted a request.
    pub fn on_guest_request(&mut self, now: Time) {
        self.pacer.on_guest_request(now);
    }
    /// Records that a request of a guest of this node has completed.
    pub fn on_guest_completion(&mut self, now: Time) {
        self.pacer.on_guest_completion(now);
    }
    /// Returns the percentage of their speed that this node's guests would lose if resyncs never paused.
    pub fn cost_to_guests(&self, now: Time) -> Option<u16> {
        self.pacer.cost(now)
    }
    /// Records that a replica on this node has received a read or write of any node's guest.
    pub fn on_guest_io(&mut self, now: Time) {
        self.pacer.on_replica_io(now);
    }
    /// Returns whether nodes that fetch from this one must be sent `Busy`: its replicas serve guests, and metad has
    /// sent no schedule.
    pub fn serves_guests(&self, now: Time) -> bool {
        self.pacer.must_report_busy(now)
    }
    /// Returns the branch and parameters of each attempt, and the extents left in its current view.
    pub fn attempts(&self) -> impl Iterator<Item = (BranchId, &ResyncAttempt, usize)> + '_ {
        self.attempts
            .iter()
            .map(|(key, resync)| (key.branch, &resync.attempt, resync.extents_left().unwrap_or(0)))
    }

    /// Registers an attempt on `ResyncBegin`.
    ///
    /// The new attempt replaces an earlier one for the same replica, and all attempts of older epochs: a new
    /// session on the same node reuses the connection and numbers its attempts from 1 again. A late request
    /// from an older epoch is ignored here and refused by the store.
    pub fn begin(&mut self, session: Source, branch: BranchId, attempt: ResyncAttempt) {
        let mut of_branch = self.attempts.iter().filter(|(key, _)| key.branch == branch);
        if of_branch.any(|(_, resync)| resync.attempt.epoch > attempt.epoch) {
            return;
        }
        let older = self.matching(|key, resync| {
            let same = resync.attempt.target == attempt.target && resync.attempt.chunk == attempt.chunk;
            key.branch == branch && (same || resync.attempt.epoch < attempt.epoch)
        });
        older.into_iter().for_each(|key| self.remove(key));
        let number = attempt.number;
        let resync = Resync {
            steps: steps_of(&attempt),
            step: 0,
            attempt,
            token: 0,
            stage: Stage::Begun,
            bytes_done: 0,
            bytes_moved: 0,
            progress_at: Time::ZERO,
        };
        self.attempts.insert(AttemptKey { session, branch, number }, resync);
    }
    /// Starts the comparison on `ResyncFetch` by requesting both digests.
    pub fn compare(&mut self, session: Source, branch: BranchId, drive: DriveId, number: u64, token: u64) {
        let key = AttemptKey { session, branch, number };
        let Some(resync) = self.attempts.get_mut(&key).filter(|resync| matches!(resync.stage, Stage::Begun))
        else {
            let reply = Reply::ResyncFailed { number, refusal: Refusal::ResyncAborted };
            let frame = ReplyFrame { token, branch, drive, reply };
            self.out.push_back(Output::Reply { source: session, frame });
            return;
        };
        resync.token = token;
        if let Some((step, queued)) = self.aborted.remove(&(branch, resync.attempt.chunk))
            && Bug::KeepAttempt.fires()
        {
            resync.step = step.min(resync.steps.len() - 1);
            resync.stage = Stage::Fetching { queued, in_flight: 0 };
            return;
        }
        resync.stage = Stage::Digests { source: None, target: None };
        let ResyncAttempt { views, include_head, source_process, .. } = resync.attempt.clone();
        let digest = |source_process| Request::Digest { views: views.clone(), include_head, source_process };
        self.request(key, Purpose::SourceDigest, digest(Some(source_process)));
        self.request(key, Purpose::TargetDigest, digest(None));
    }
    /// Drops an attempt on `ResyncEnd`.
    pub fn end(&mut self, session: Source, branch: BranchId, number: u64) {
        self.remove(AttemptKey { session, branch, number });
    }
    /// Drops the attempts that were begun on a connection that has closed.
    pub fn on_connection_closed(&mut self, session: Source) {
        self.matching(|key, _| key.session == session).into_iter().for_each(|key| self.remove(key));
    }
    /// Fails the running attempts that fetch from `node`, which has become unreachable.
    pub fn on_source_lost(&mut self, node: NodeId) {
        self.fail_matching(Refusal::OldConnection, |resync| {
            resync.attempt.source.node == node && !matches!(resync.stage, Stage::Begun)
        });
    }
    /// Fails the attempts whose target is on a drive that has failed.
    pub fn on_drive_failed(&mut self, drive: DriveId) {
        self.fail_matching(Refusal::DriveFailed, |resync| resync.attempt.target.drive == drive);
    }

    fn fail_matching(&mut self, refusal: Refusal, filter: impl Fn(&Resync) -> bool) {
        self.matching(|_, resync| filter(resync)).into_iter().for_each(|key| self.fail(key, refusal));
    }

    /// Returns the keys of the attempts that satisfy `filter`.
    fn matching(&self, filter: impl Fn(&AttemptKey, &Resync) -> bool) -> Vec<AttemptKey> {
        self.attempts.iter().filter(|(key, resync)| filter(key, resync)).map(|(key, _)| *key).collect()
    }
    fn remove(&mut self, key: AttemptKey) {
        if let Some(Resync { stage: Stage::Fetching { in_flight, queued }, attempt, step, .. }) =
            self.attempts.remove(&key)
        {
            self.in_flight -= in_flight;
            if !queued.is_empty() && Bug::KeepAttempt.is_enabled() {
                self.aborted.insert((key.branch, attempt.chunk), (step, queued));
            }
        }
        self.tokens.retain(|_, (owner, _)| *owner != key);
    }
    fn fail(&mut self, key: AttemptKey, refusal: Refusal) {
        self.reply_to_session(key, Reply::ResyncFailed { number: key.number, refusal });
        self.remove(key);
    }
    fn reply_to_session(&mut self, key: AttemptKey, reply: Reply) {
        let Some(resync) = self.attempts.get(&key) else { return };
        let frame =
            ReplyFrame { token: resync.token, branch: key.branch, drive: resync.attempt.target.drive, reply };
        self.out.push_back(Output::Reply { source: key.session, frame });
    }
    fn token(&mut self, key: AttemptKey, purpose: Purpose) -> u64 {
        self.last_token += 1;
        let token = token::RESYNC_BASE + self.last_token;
        self.tokens.insert(token, (key, purpose));
        token
    }
    fn request(&mut self, key: AttemptKey, purpose: Purpose, request: Request) {
        let token = self.token(key, purpose);
        let Some(Resync { attempt, .. }) = self.attempts.get(&key) else { return };
        let is_target = matches!(purpose, Purpose::TargetDigest | Purpose::TargetPage);
        let location = if is_target { attempt.target } else { attempt.source };
        let scope = Scope {
            drive: location.drive,
            branch: key.branch,
            chunk: attempt.chunk,
            epoch: attempt.epoch,
            incarnation: location.incarnation,
            configuration: attempt.configuration,
            ..Scope::default()
        };
        let frame = RequestFrame { token, scope, request };
        self.out.push_back(match is_target {
            true => Output::Target(frame),
            false => Output::Source { node: location.node, frame },
        });
    }
    fn request_page(&mut self, key: AttemptKey, purpose: Purpose, first_extent: u32) {
        let Some(resync) = self.attempts.get(&key) else { return };
        let source_process = (purpose == Purpose::SourcePage).then_some(resync.attempt.source_process);
        let Step { view, after, .. } = resync.steps[resync.step];
        self.request(key, purpose, Request::Manifest { view, after, first_extent, source_process });
    }

    /// Returns whether the outstanding request `token` was sent to `node` as the source of its attempt.
    pub fn is_source(&self, node: NodeId, token: u64) -> bool {
        self.tokens.get(&token).is_some_and(|(key, purpose)| {
            matches!(purpose, Purpose::SourceDigest | Purpose::SourcePage | Purpose::Read(_))
                && self.attempts.get(key).is_some_and(|resync| resync.attempt.source.node == node)
        })
    }
    /// Handles a reply from the source or the local store. `Busy` precedes the real reply and only affects
    /// pacing.
    pub fn on_reply(&mut self, now: Time, token: u64, reply: Reply) {
        if matches!(reply, Reply::Busy) {
            return self.pacer.on_source_busy(now);
        }
        let Some((key, purpose)) = self.tokens.remove(&token) else { return };
        match (purpose, reply) {
            (Purpose::SourceDigest | Purpose::TargetDigest, Reply::Digest { hash, extents }) => {
                self.report_progress(now, key);
                self.on_digest(key, purpose, (hash, extents));
            }
            (Purpose::SourcePage | Purpose::TargetPage, Reply::Manifest { entries, next }) => {
                self.on_page(now, key, purpose, &entries, next);
            }
            (Purpose::Read(extent), Reply::ReadDone { runs, checksums, payload }) => {
                self.on_read(key, extent, runs, checksums, payload);
            }
            (_, Reply::Refused { refusal, .. }) => self.fail(key, refusal),
            _ => self.fail(key, Refusal::Invalid),
        }
    }
    fn on_digest(&mut self, key: AttemptKey, purpose: Purpose, value: (u64, u64)) {
        let Some(Resync { stage: Stage::Digests { source, target }, .. }) = self.attempts.get_mut(&key)
        else {
            return;
        };
        *(if purpose == Purpose::TargetDigest { &mut *target } else { &mut *source }) = Some(value);
        match (*source, *target) {
            (Some(source), Some(target)) if source == target => self.finish(key),
            (Some(_), Some(_)) => self.list_view(key, 0),
            _ => {}
        }
    }
    /// Requests both manifests of view number `step`, or finishes the attempt if no view is left.
    fn list_view(&mut self, key: AttemptKey, step: usize) {
        let resync = self.attempts.get_mut(&key).expect("the attempt exists");
        if step == resync.steps.len() {
            return self.finish(key);
        }
        resync.step = step;
        resync.stage = Stage::Comparing { source: BTreeMap::new(), target: BTreeMap::new(), incomplete: 2 };
        self.request_page(key, Purpose::SourcePage, 0);
        self.request_page(key, Purpose::TargetPage, 0);
    }
    /// Adds a manifest page. Once both manifests are complete, starts fetching the extents that differ.
    fn on_page(
        &mut self,
        now: Time,
        key: AttemptKey,
        purpose: Purpose,
        entries: &[ManifestEntry],
        next: Option<u32>,
    ) {
        self.report_progress(now, key);
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Comparing { source, target, incomplete } = &mut resync.stage else { return };
        let manifest = if purpose == Purpose::TargetPage { &mut *target } else { &mut *source };
        manifest.extend(entries.iter().map(|e| (e.extent, (e.hash, e.version))));
        // A cursor that does not advance would cause an endless series of requests.
        let last = entries.last().map(|e| e.extent);
        if let Some(from) = next {
            return match last.is_some_and(|l| from > l) {
                true => self.request_page(key, purpose, from),
                false => self.fail(key, Refusal::Invalid),
            };
        }
        *incomplete -= 1;
        if *incomplete > 0 {
            return;
        }
        let is_equal = |extent, state: &(_, _)| {
            target
                .get(extent)
                .is_some_and(|own| own == state || Bug::EqualVersions.fires_if(|| own.1 == state.1))
        };
        let mut differing: Vec<u32> =
            source.iter().filter(|(e, state)| !is_equal(*e, state)).map(|(e, _)| *e).collect();
        differing.extend(target.keys().filter(|e| !source.contains_key(e) && !Bug::KeepAbsent.fires()));
        differing.sort_unstable();
        resync.stage = Stage::Fetching { queued: differing.into(), in_flight: 0 };
        self.advance(now);
    }
    /// Validates an extent read from the source and passes it to the local store.
    fn on_read(
        &mut self,
        key: AttemptKey,
        extent: u32,
        runs: List<Run>,
        checksums: List<Checksum>,
        payload: Payload,
    ) {
        let lossy = self.attempts.get(&key).is_some_and(|resync| resync.attempt.accept_bad_blocks);
        if !lossy && runs.iter().any(|r| r.state == BlockState::Bad) {
            return self.fail(key, Refusal::BadBlock);
        }
        if runs.iter().map(|r| u64::from(r.count)).sum::<u64>() != u64::from(BLOCKS_PER_EXTENT) {
            return self.fail(key, Refusal::Invalid);
        }
        let token = self.token(key, Purpose::Apply(extent));
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        resync.bytes_moved += payload.len() as u64;
        let fetched = store::event::FetchedExtent {
            token,
            attempt: key.number,
            epoch: resync.attempt.epoch,
            source: key.session,
            branch: key.branch,
            chunk: resync.attempt.chunk,
            extent,
            generation: resync.steps[resync.step].into,
            previous_view: resync.steps[resync.step].after,
            version: runs.iter().map(|r| r.version).max().unwrap_or(Version::ZERO),
            runs,
            checksums,
            payload,
        };
        self.out.push_back(Output::Apply { drive: resync.attempt.target.drive, fetched: Box::new(fetched) });
    }
    /// Handles the store's result for a fetched extent.
    pub fn on_applied(&mut self, now: Time, token: u64, result: Result<u32, Refusal>) {
        let Some((key, _)) = self.tokens.remove(&token) else { return };
        if let Err(refusal) = result {
            return self.fail(key, refusal);
        }
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Fetching { queued, in_flight } = &mut resync.stage else { return };
        *in_flight -= 1;
        self.in_flight -= 1;
        resync.bytes_done += EXTENT as u64;
        if queued.len() + *in_flight > 0 {
            self.report_progress(now, key);
        }
        self.advance(now);
    }
    /// Reports progress to the session, at most once per `PROGRESS_INTERVAL`.
    ///
    /// Progress is also reported while comparing identical views. That takes a while for a volume with many
    /// snapshots, and the session aborts an attempt that stays silent. Each view not yet compared counts as
    /// one extent.
    fn report_progress(&mut self, now: Time, key: AttemptKey) {
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        if resync.progress_at == Time::ZERO {
            resync.progress_at = now + PROGRESS_INTERVAL;
        }
        if now < resync.progress_at {
            return;
        }
        let views = resync.steps.len() - resync.step;
        let extents = resync.extents_left().map_or(views, |left| left + views - 1);
        resync.progress_at = now + PROGRESS_INTERVAL;
        let Resync { bytes_done, bytes_moved, .. } = *resync;
        let bytes_left = (extents * EXTENT) as u64;
        let progress = Reply::ResyncProgress { number: key.number, bytes_done, bytes_left, bytes_moved };
        self.reply_to_session(key, progress);
    }
    /// Reads the next extent of the attempt whose turn it is, so that no attempt starves and times out. Returns false
    /// if no extent is queued.
    fn start_read(&mut self) -> bool {
        let later = self.attempts.range((self.last_read.map_or(Unbounded, Excluded), Unbounded));
        let next = later.chain(&self.attempts).find(|(_, resync)| resync.has_queued());
        let Some((&key, _)) = next else { return false };
        let resync = self.attempts.get_mut(&key).expect("the attempt exists");
        let Stage::Fetching { queued, in_flight } = &mut resync.stage else { return false };
        let Some(extent) = queued.pop_front() else { return false };
        *in_flight += 1;
        self.in_flight += 1;
        self.last_read = Some(key);
        let range = BlockRange::new(extent * BLOCKS_PER_EXTENT, BLOCKS_PER_EXTENT);
        let (view, source_process) = (resync.steps[resync.step].view, Some(resync.attempt.source_process));
        self.request(
            key,
            Purpose::Read(extent),
            Request::Read { view, range, bypass_cache: false, source_process },
        );
        true
    }
    /// Starts as many reads as the window and the pacer allow, and advances attempts whose current view is complete.
    pub fn advance(&mut self, now: Time) {
        if self.pacer.may_copy(now) {
            while self.in_flight < WINDOW && self.start_read() {
                self.pacer.on_reads_started(now);
            }
        }
        let finished = self.matching(|_, resync| resync.extents_left() == Some(0));
        for key in finished {
            let next = self.attempts[&key].step + 1;
            self.list_view(key, next);
        }
    }
    /// Returns when the pause ends, if reads are waiting for that. Otherwise completions drive the resync and no
    /// timer is needed.
    pub fn next_wake(&self) -> Time {
        if self.in_flight < WINDOW && self.attempts.values().any(Resync::has_queued) {
            self.pacer.resumes_at()
        } else {
            Time::NEVER
        }
    }
    fn finish(&mut self, key: AttemptKey) {
        let Some(&Resync { bytes_moved, .. }) = self.attempts.get(&key) else { return };
        self.reply_to_session(key, Reply::ResyncFetched { number: key.number, bytes_moved });
        self.remove(key);
    }
}

#[cfg(test)]
mod tests;
