//! The target's side of a resync: comparing a stale replica with its source and fetching the differences.
//!
//! A *replica* is one drive's copy of a chunk of a *branch* (a volume's data). A resync overwrites a stale or new
//! replica, the *target*, until it equals an up-to-date one, the *source*. It covers every *view* of the chunk: each
//! snapshot, and the writable *head*. Views are numbered by *generation*, and taking a snapshot *seals* the head's
//! generation.
//!
//! The branch's *session*, its only writer, drives the resync (`docs/internals/consistency.md#resync`). A newer session
//! has a higher *epoch*. `Node` passes the session's requests to [`Resyncs`], and routes its [`Output`], so the data
//! flows directly from the source's node to this one. Each attempt goes through these steps:
//!
//! 1. `ResyncBegin` registers the attempt. Nothing happens until the session sends `ResyncFetch`.
//! 2. The target lists a page of its *manifest*: the hashes of its 64 KiB extents in each view above the newest one
//!    that it already holds. The source lists the same extents, or only confirms that they are equal.
//! 3. The blocks that differ are read from the source and handed to the local store: several extents at once, but the
//!    views of each extent in order. The next page follows.
//! 4. After the last page, `ResyncFetched` reports completion to the session.
//!
//! Each seal aborts the attempts of its branch, and so does the expiry of a view that they need. The next attempt takes
//! over their [`Progress`].
//!
//! Guest writes continue during the attempt. The store, not this module, skips the blocks that they have
//! overwritten. It does not matter when a replica evaluates a manifest, or whether writes overtake that
//! request: both replicas receive those writes, and all other blocks stay as they are until they are fetched.
//!
//! # Invariants
//!
//! - `ResyncFetched` is sent only after the store has applied every extent that differed.
//! - An attempt is dropped silently when the session's connection closes.
//! - An attempt fails when the source restarts or the connection to it is lost.
//! - Progress covers only sealed views. It does not outlast the epoch, the chunk's *configuration* (its numbered list
//!   of replicas) or the target's mount.

mod latency;
mod pacer;
mod progress;

use crate::token;
use pacer::Pacer;
use progress::Progress;
use proto::bugs::Bug;
use proto::control::rebuild::RebuildSchedule;
use proto::limits::EXTENT;
use proto::message::{
    ManifestQuery, Reply, ReplyFrame, Request, RequestFrame, ResyncAttempt, Run, Scope, View, ViewEntry,
};
use proto::record::Checksum;
use proto::{
    BranchId, ChunkIndex, ConfigNumber, DriveId, Epoch, Generation, NodeId, Payload, Refusal, Span, Time,
    Version,
};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use store::Source;
use store::differences::{self, Fetch};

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

/// Identifies an attempt on this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct AttemptKey {
    /// The connection on which the session began the attempt.
    session: Source,
    branch: BranchId,
    /// The session's number for the attempt.
    number: u64,
}

/// The purpose of an outstanding request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    TargetPage,
    SourcePage,
    Read(Fetch),
    /// The application of a fetch to the extent with this index.
    Apply(u32),
}

/// The current step of an attempt.
#[derive(Debug)]
enum Stage {
    /// Waiting for `ResyncFetch`.
    Begun,
    /// Waiting for the target's page, and then for the source's.
    Comparing { query: Box<ManifestQuery>, target: Vec<ViewEntry> },
    /// Fetching the differences of a page.
    Fetching {
        /// The extents that are not equal yet, each with the fetches that have not been started.
        unfinished: BTreeMap<u32, VecDeque<Fetch>>,
        /// The unfinished extents without a fetch in flight.
        queued: VecDeque<u32>,
    },
}

/// The state of one attempt.
#[derive(Debug)]
struct Resync {
    attempt: ResyncAttempt,
    /// The token of `ResyncFetch`, which all replies about the attempt carry.
    token: u64,
    stage: Stage,
    /// The views that the target held before this attempt. It is empty until `ResyncFetch`.
    progress: Progress,
    /// The extents below this one have been compared.
    compared: u32,
    /// Bytes of the extents that have been applied, including their unwritten blocks.
    bytes_done: u64,
    /// Payload bytes received from the source.
    bytes_moved: u64,
    progress_at: Time,
}

impl Resync {
    /// Returns the number of extents that are still to be compared or fetched.
    fn extents_left(&self) -> usize {
        let unfinished =
            if let Stage::Fetching { unfinished, .. } = &self.stage { unfinished.len() } else { 0 };
        unfinished + (self.progress.extents() - self.compared) as usize
    }

    /// Returns whether an extent is waiting to be read.
    fn has_queued(&self) -> bool {
        matches!(&self.stage, Stage::Fetching { queued, .. } if !queued.is_empty())
    }

    /// Returns the progress that the next attempt may rely on, if there is any.
    fn into_progress(mut self) -> Option<Progress> {
        // Extents finish in any order, but progress is a prefix. It ends at the first one with a fetch outstanding.
        let finished = match &self.stage {
            Stage::Begun => return None,
            Stage::Fetching { unfinished, .. } if !Bug::ResumePastUnfetched.fires() => {
                *unfinished.keys().next()?
            }
            _ => self.compared,
        };

        // The target misses the writes between two attempts, so its head does not count.
        let held = if Bug::KeepAttempt.fires_if(|| finished > 0) {
            self.attempt.generation
        } else {
            self.attempt.views.last()?
        };
        self.progress.record(finished, held);
        Some(self.progress)
    }
}

/// The progress of an aborted attempt, with the conditions under which it holds.
struct Interrupted {
    session: Source,
    epoch: Epoch,
    configuration: ConfigNumber,
    progress: Progress,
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
    /// The last aborted attempt of each target.
    interrupted: BTreeMap<(DriveId, BranchId, ChunkIndex), Interrupted>,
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

    /// Returns the branch and parameters of each attempt, and its number of extents to compare or fetch.
    pub fn attempts(&self) -> impl Iterator<Item = (BranchId, &ResyncAttempt, usize)> + '_ {
        self.attempts.iter().map(|(key, resync)| (key.branch, &resync.attempt, resync.extents_left()))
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
            let has_same_target =
                resync.attempt.target == attempt.target && resync.attempt.chunk == attempt.chunk;
            key.branch == branch && (has_same_target || resync.attempt.epoch < attempt.epoch)
        });
        for key in older {
            self.remove(key);
        }

        // Nothing is listed yet. The source may still lack writes that the target will never be sent.
        let number = attempt.number;
        let resync = Resync {
            progress: Progress::default(),
            compared: 0,
            attempt,
            token: 0,
            stage: Stage::Begun,
            bytes_done: 0,
            bytes_moved: 0,
            progress_at: Time::ZERO,
        };
        self.attempts.insert(AttemptKey { session, branch, number }, resync);
    }

    /// Starts the comparison on `ResyncFetch`. `start` is the result of [`store::Store::resync_start`] for the target:
    /// its number of extents, and the generation up to which its drive claims to hold all views.
    pub fn compare(
        &mut self,
        session: Source,
        scope: &Scope,
        number: u64,
        token: u64,
        start: Option<(u32, Generation)>,
    ) {
        let Scope { drive, branch, chunk, .. } = *scope;
        let key = AttemptKey { session, branch, number };
        let begun = self.attempts.get_mut(&key).filter(|resync| matches!(resync.stage, Stage::Begun));
        let Some((resync, (extents, claimed))) = begun.zip(start) else {
            // The attempt or its replica is gone, or the request is a duplicate. Without a reply, the session would
            // wait for its timeout.
            let reply = Reply::ResyncFailed { number, refusal: Refusal::ResyncAborted };
            let frame = ReplyFrame { token, branch, drive, reply };
            self.out.push_back(Output::Reply { source: session, frame });
            return;
        };

        resync.token = token;
        let ResyncAttempt { epoch, configuration, compare_all, .. } = resync.attempt;
        resync.progress = match self.interrupted.remove(&(drive, branch, chunk)) {
            // Under another epoch or configuration, the earlier source may have been found outdated, or an operator may
            // have accepted a stale replica. The blocks that were fetched from that source would then be wrong.
            Some(earlier) if earlier.epoch == epoch && earlier.configuration == configuration => {
                earlier.progress
            }
            // The session has found the target to differ from its peers, so it may have lost flushed writes of a
            // snapshot. If its claim were believed, they would never be copied.
            _ if compare_all && !Bug::ClaimUncomparedViews.is_enabled() => {
                Progress::new(extents, Generation(0))
            }
            _ => Progress::new(extents, claimed),
        };
        self.list_page(key);
    }

    /// Drops an attempt on `ResyncEnd`.
    pub fn end(&mut self, session: Source, branch: BranchId, number: u64) {
        self.remove(AttemptKey { session, branch, number });
    }

    /// Drops the attempts that were begun on a connection that has closed.
    pub fn on_connection_closed(&mut self, session: Source) {
        for key in self.matching(|key, _| key.session == session) {
            self.remove(key);
        }
        self.interrupted.retain(|_, earlier| earlier.session != session);
    }

    /// Fails the running attempts that fetch from `node`, which has become unreachable.
    pub fn on_source_lost(&mut self, node: NodeId) {
        self.fail_matching(Refusal::OldConnection, |resync| {
            resync.attempt.source.node == node && !matches!(resync.stage, Stage::Begun)
        });
    }

    /// Fails the attempts and discards the progress on a drive that has failed or was mounted again, because it may
    /// have lost the fetched blocks.
    pub fn forget_drive(&mut self, drive: DriveId) {
        // The order matters, because an attempt that fails leaves its progress behind.
        self.fail_matching(Refusal::DriveFailed, |resync| resync.attempt.target.drive == drive);
        self.interrupted.retain(|(target, ..), _| *target != drive);
    }

    fn fail_matching(&mut self, refusal: Refusal, filter: impl Fn(&Resync) -> bool) {
        for key in self.matching(|_, resync| filter(resync)) {
            self.fail(key, refusal);
        }
    }

    /// Returns the keys of the attempts that satisfy `filter`.
    fn matching(&self, filter: impl Fn(&AttemptKey, &Resync) -> bool) -> Vec<AttemptKey> {
        self.attempts.iter().filter(|(key, resync)| filter(key, resync)).map(|(key, _)| *key).collect()
    }

    /// Drops an unfinished attempt, and keeps its progress.
    fn remove(&mut self, key: AttemptKey) {
        let Some(resync) = self.attempts.remove(&key) else { return };

        // Late replies will find no token, so the attempt's part of the window must be returned here.
        self.tokens.retain(|_, (owner, _)| *owner != key);
        if let Stage::Fetching { unfinished, queued } = &resync.stage {
            self.in_flight -= unfinished.len() - queued.len();
        }

        let ResyncAttempt { epoch, configuration, chunk, target, .. } = resync.attempt;
        if let Some(progress) = resync.into_progress() {
            let interrupted = Interrupted { session: key.session, epoch, configuration, progress };
            self.interrupted.insert((target.drive, key.branch, chunk), interrupted);
        }
    }

    fn fail(&mut self, key: AttemptKey, refusal: Refusal) {
        // The reply needs the attempt's token, so it comes first.
        self.reply_to_session(key, Reply::ResyncFailed { number: key.number, refusal });
        self.remove(key);
    }

    fn reply_to_session(&mut self, key: AttemptKey, reply: Reply) {
        let Some(resync) = self.attempts.get(&key) else { return };
        let frame =
            ReplyFrame { token: resync.token, branch: key.branch, drive: resync.attempt.target.drive, reply };
        self.out.push_back(Output::Reply { source: key.session, frame });
    }

    /// Records an outstanding request, and returns the token that its reply will carry.
    fn begin_call(&mut self, key: AttemptKey, purpose: Purpose) -> u64 {
        self.last_token += 1;
        let token = token::RESYNC_BASE + self.last_token;
        self.tokens.insert(token, (key, purpose));
        token
    }

    /// Sends a request to the target or to the source, depending on its purpose.
    fn request(&mut self, key: AttemptKey, purpose: Purpose, request: Request) {
        let token = self.begin_call(key, purpose);
        let Some(Resync { attempt, .. }) = self.attempts.get(&key) else { return };
        let is_target = purpose == Purpose::TargetPage;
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
        let output =
            if is_target { Output::Target(frame) } else { Output::Source { node: location.node, frame } };
        self.out.push_back(output);
    }

    /// Returns whether the outstanding request `token` was sent to `node` as the source of its attempt.
    pub fn is_source(&self, node: NodeId, token: u64) -> bool {
        self.tokens.get(&token).is_some_and(|(key, purpose)| {
            matches!(purpose, Purpose::SourcePage | Purpose::Read(_))
                && self.attempts.get(key).is_some_and(|resync| resync.attempt.source.node == node)
        })
    }

    /// Handles a reply from the source or the local store. `Busy` and `Queued` precede the real reply.
    pub fn on_reply(&mut self, now: Time, token: u64, reply: Reply) {
        match reply {
            Reply::Busy => {
                self.pacer.on_source_busy(now);
                return;
            }
            Reply::Queued => return,
            _ => {}
        }

        let Some((key, purpose)) = self.tokens.remove(&token) else { return };
        match (purpose, reply) {
            (Purpose::TargetPage, Reply::Manifest { entries, end }) => self.on_target_page(key, entries, end),
            (Purpose::SourcePage, Reply::Manifest { entries, end }) => {
                self.on_source_page(now, key, &entries, end)
            }
            (Purpose::SourcePage, Reply::Done) => self.on_equal_page(now, key),
            (Purpose::Read(fetch), Reply::ReadDone { runs, checksums, payload }) => {
                self.on_read(key, fetch, runs, checksums, payload);
            }
            (_, Reply::Refused { refusal, .. }) => self.fail(key, refusal),
            _ => self.fail(key, Refusal::Invalid),
        }
    }

    /// Requests the target's next page, or finishes the attempt if no extent is left.
    fn list_page(&mut self, key: AttemptKey) {
        let resync = self.attempts.get_mut(&key).expect("the attempt exists");
        let is_fetching =
            matches!(&resync.stage, Stage::Fetching { unfinished, .. } if !unfinished.is_empty());
        assert!(!is_fetching, "the target would be promoted without the unfinished extents of this page");

        // The base is the view above which the query lists changes. A query has only one, so a page never spans extents
        // that hold different views.
        let Some((end, held)) = resync.progress.range_of(resync.compared) else {
            self.finish(key);
            return;
        };

        let ResyncAttempt { ref views, include_head, .. } = resync.attempt;
        // The newest view that the target has held may have been deleted since.
        let base = views.before(Generation(held.0.saturating_add(1))).unwrap_or(Generation(0));
        let query = Box::new(ManifestQuery {
            base,
            views: views.above(base),
            include_head,
            extents: resync.compared..end,
            known: None,
            source_process: None,
        });

        resync.stage = Stage::Comparing { query: query.clone(), target: Vec::new() };
        self.request(key, Purpose::TargetPage, Request::Manifest(query));
    }

    /// Asks the source for the extents that the target's page covers.
    fn on_target_page(&mut self, key: AttemptKey, entries: Vec<ViewEntry>, end: u32) {
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Comparing { query, target } = &mut resync.stage else { return };

        query.extents.end = end;
        // The digest lets the source confirm an equal page without sending it.
        query.known = Some(differences::digest(&entries));
        // A source that has restarted must refuse, because it may have lost writes that it had acknowledged.
        query.source_process = Some(resync.attempt.source_process);
        *target = entries;
        let request = Request::Manifest(query.clone());
        self.request(key, Purpose::SourcePage, request);
    }

    /// Moves on after the source has confirmed that its page equals the target's.
    fn on_equal_page(&mut self, now: Time, key: AttemptKey) {
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Comparing { query, .. } = &resync.stage else { return };
        resync.compared = query.extents.end;
        self.list_page(key);
        self.report_progress(now, key);
    }

    /// Starts fetching the differences below `end`. The rest of the target's page will be listed again.
    fn on_source_page(&mut self, now: Time, key: AttemptKey, source: &[ViewEntry], end: u32) {
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Comparing { query, target } = &resync.stage else { return };
        let covered = query.extents.start..end;
        // A page that does not advance would cause an endless series of requests.
        if covered.is_empty()
            || end > query.extents.end
            || source.iter().any(|entry| !covered.contains(&entry.extent))
        {
            self.fail(key, Refusal::Invalid);
            return;
        }

        // The source's page may be shorter. The target's entries beyond it would look like data to be removed.
        let target = &target[..target.partition_point(|entry| entry.extent < end)];
        if resync.progress.rests_on_claim()
            && !differences::have_same_base(source, target, query.base)
            && !Bug::TrustResyncBase.fires()
        {
            // The source no longer has the history that the target once shared with it, as after a metadata restore
            // without some drives. The target would keep writes that the source lacks, so all views are compared.
            resync.progress = Progress::new(resync.progress.extents(), Generation(0));
            resync.compared = 0;
            self.list_page(key);
            return;
        }

        let unfinished = differences::fetches(source, target, query.base);
        resync.compared = end;
        if unfinished.is_empty() {
            self.list_page(key);
        } else {
            resync.stage = Stage::Fetching { queued: unfinished.keys().copied().collect(), unfinished };
        }
        self.report_progress(now, key);
        self.advance(now);
    }

    /// Validates the blocks read from the source and passes them to the local store.
    fn on_read(
        &mut self,
        key: AttemptKey,
        fetch: Fetch,
        runs: Vec<Run>,
        checksums: Vec<Checksum>,
        payload: Payload,
    ) {
        // A block that the source cannot read would become a bad block on the target too. Another source or a repair may
        // still supply it, so the session accepts that loss only after several attempts. Nothing can supply a block that is
        // marked lost, so it is copied at once. The checksums of the bad blocks follow those of the data.
        let accepts_bad_blocks =
            self.attempts.get(&key).is_some_and(|resync| resync.attempt.accept_bad_blocks);
        let has_bad_block =
            checksums.iter().skip(payload.blocks()).any(|checksum| *checksum != Checksum::LOST);
        if has_bad_block && !accepts_bad_blocks {
            self.fail(key, Refusal::BadBlock);
            return;
        }

        // The runs come from a peer, and must describe exactly the requested blocks.
        if runs.iter().map(|run| u64::from(run.count)).sum::<u64>() != u64::from(fetch.range().count) {
            self.fail(key, Refusal::Invalid);
            return;
        }

        // The extent keeps its place in the window until it is applied, which bounds the payloads in memory.
        let Fetch { extent, view, blocks } = fetch;
        let token = self.begin_call(key, Purpose::Apply(extent));
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        resync.bytes_moved += payload.len() as u64;
        let generation = match view {
            View::At(generation) => generation,
            // A seal aborts the attempt, so the head is still the generation in which it began.
            View::Head => resync.attempt.generation,
        };
        let fetched = store::event::FetchedExtent {
            token,
            attempt: key.number,
            epoch: resync.attempt.epoch,
            source: key.session,
            branch: key.branch,
            chunk: resync.attempt.chunk,
            extent,
            generation,
            previous_view: resync.attempt.views.before(generation).unwrap_or(Generation(0)),
            blocks,
            version: runs.iter().map(|run| run.version).max().unwrap_or(Version::ZERO),
            runs,
            checksums,
            payload,
        };
        self.out.push_back(Output::Apply { drive: resync.attempt.target.drive, fetched: Box::new(fetched) });
    }

    /// Handles the store's result for a fetched extent.
    pub fn on_applied(&mut self, now: Time, token: u64, result: Result<u32, Refusal>) {
        let Some((key, Purpose::Apply(extent))) = self.tokens.remove(&token) else { return };
        if let Err(refusal) = result {
            self.fail(key, refusal);
            return;
        }

        let Some(resync) = self.attempts.get_mut(&key) else { return };
        let Stage::Fetching { unfinished, queued } = &mut resync.stage else { return };
        self.in_flight -= 1;
        resync.bytes_done += EXTENT as u64;

        if unfinished[&extent].is_empty() {
            unfinished.remove(&extent);
        } else {
            // The progress ends at the first unfinished extent, so an extent that was begun goes first.
            queued.push_front(extent);
        }

        if unfinished.is_empty() {
            self.list_page(key);
        }
        self.report_progress(now, key);
        self.advance(now);
    }

    /// Reports progress to the session, at most once per `PROGRESS_INTERVAL`.
    ///
    /// Progress is also reported while comparing equal pages, because the session aborts an attempt that stays silent.
    fn report_progress(&mut self, now: Time, key: AttemptKey) {
        let Some(resync) = self.attempts.get_mut(&key) else { return };
        // The first call only starts the interval, so a short attempt sends no report at all.
        if resync.progress_at == Time::ZERO {
            resync.progress_at = now + PROGRESS_INTERVAL;
        }
        if now < resync.progress_at {
            return;
        }
        resync.progress_at = now + PROGRESS_INTERVAL;

        let Resync { bytes_done, bytes_moved, .. } = *resync;
        let bytes_left = (resync.extents_left() * EXTENT) as u64;
        let progress = Reply::ResyncProgress { number: key.number, bytes_done, bytes_left, bytes_moved };
        self.reply_to_session(key, progress);
    }

    /// Reads the next extent of the attempt whose turn it is, so that no attempt starves and times out. Returns false
    /// if no extent is queued.
    fn start_read(&mut self) -> bool {
        let later = self.attempts.range((self.last_read.map_or(Unbounded, Excluded), Unbounded));
        let next = later.chain(&self.attempts).find(|(_, resync)| resync.has_queued());
        let Some((&key, _)) = next else { return false };

        // The extent leaves the queue until this fetch is applied, because each view builds on the one before it.
        let resync = self.attempts.get_mut(&key).expect("the attempt exists");
        let Stage::Fetching { unfinished, queued } = &mut resync.stage else { return false };
        let Some(extent) = queued.pop_front() else { return false };
        let fetch =
            unfinished.get_mut(&extent).and_then(VecDeque::pop_front).expect("a queued extent has a fetch");
        self.in_flight += 1;
        self.last_read = Some(key);

        let source_process = Some(resync.attempt.source_process);
        let read =
            Request::Read { view: fetch.view, range: fetch.range(), bypass_cache: false, source_process };
        self.request(key, Purpose::Read(fetch), read);
        true
    }

    /// Starts as many reads as the window and the pacer allow.
    pub fn advance(&mut self, now: Time) {
        if self.pacer.may_copy(now) {
            while self.in_flight < WINDOW && self.start_read() {
                self.pacer.on_reads_started(now);
            }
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

    /// Reports to the session that the target has applied every difference.
    fn finish(&mut self, key: AttemptKey) {
        let Some(&Resync { bytes_moved, .. }) = self.attempts.get(&key) else { return };
        self.reply_to_session(key, Reply::ResyncFetched { number: key.number, bytes_moved });
        // Unlike `remove`, this keeps no progress. The data is not flushed yet: the session sees to that before it
        // declares the target up to date.
        self.attempts.remove(&key);
    }
}

#[cfg(test)]
mod tests;
