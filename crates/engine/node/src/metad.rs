//! The node's client for metad: request tokens, request ids, heartbeats and the release of unused epochs.
//!
//! metad is the cluster's metadata service, which runs on several hosts and has one leader. Among other things it
//! grants *epochs*: each *session*, the only writer of a *branch* (a volume's data), gets a higher one than its
//! predecessor. All parts of the node send their requests through one [`MetadClient`]. A *token* matches a response
//! with one transmission, whereas a *request id* stays the same across retries.
//!
//! The I/O layer finds the leader and carries the messages. This module remembers the [`Purpose`] of each
//! outstanding request, so that the response can be routed. Any request or response can be lost, and each sender
//! retries its own requests.

use crate::attachment::Instance;
use crate::event::Effect;
use crate::ids::AttachmentId;
use crate::outbox::Outbox;
use crate::replica::DriveIndex;
use crate::token;
use proto::control::{MetaRequest, MetaResponse};
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, Epoch, RequestId, Span, Time};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::BTreeMap;

/// A request is sent again if it has had no response for this long.
pub(crate) const RESEND_INTERVAL: Span = Span::millis(1500);
/// A request is sent again this long after a response that did not settle it, such as `Unavailable`.
pub(crate) const RETRY_INTERVAL: Span = Span::millis(200);

/// Identifies the recipient of a response from metad.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// An attach request or snapshot lookup. Retries share the request id, so any of their responses will do.
    Attach(AttachmentId, RequestId),
    /// A request from a session, with the session's own token.
    Session(AttachmentId, Instance, u64),
    /// A request from a snapshot reader, with the reader's own token.
    Reader(AttachmentId, Instance, u64),
    /// A request for the data keys of an attachment.
    Unlock(AttachmentId),
    /// A request for the current epoch, before an attachment serves the reads of another node.
    CheckEpoch(AttachmentId),
    Heartbeat,
    /// A request to confirm a drive's mount.
    ConfirmDrive(DriveIndex),
    /// The release of an epoch that no session uses.
    ReleaseEpoch(BranchId, Epoch),
    /// A report of this many deleted replicas on a drive.
    ReportDeleted(DriveIndex, usize),
    ReportCorruption(RequestId),
}

/// The state of the node's communication with metad.
pub(crate) struct MetadClient {
    outstanding: BTreeMap<u64, Purpose>,
    next_token: u64,
    /// The state of the generator for request ids.
    rng: SplitMix64,
    heartbeat_at: Time,
    /// The token of the latest heartbeat.
    last_heartbeat: Option<u64>,
    has_leader: bool,
    /// Epochs to release, each with the time of the next attempt.
    releases: BTreeMap<(BranchId, Epoch), Time>,
}

impl MetadClient {
    pub fn new(seed: u64) -> MetadClient {
        MetadClient {
            outstanding: BTreeMap::new(),
            next_token: 1,
            rng: SplitMix64::seed_from_u64(seed),
            heartbeat_at: Time::ZERO,
            last_heartbeat: None,
            has_leader: false,
            releases: BTreeMap::new(),
        }
    }

    /// Returns the time of the next heartbeat or epoch release.
    pub fn next_wake(&self) -> Time {
        self.releases.values().copied().fold(self.heartbeat_at, Time::min)
    }

    /// Sends a request and returns its token.
    pub fn request(&mut self, outbox: &mut Outbox, purpose: Purpose, request: MetaRequest) -> u64 {
        let token = self.next_token;
        self.outstanding.insert(token, purpose);
        self.notify(outbox, request);
        token
    }

    /// Sends a report whose response is ignored. If the report is lost, metad repeats the command that caused it.
    pub fn notify(&mut self, outbox: &mut Outbox, request: MetaRequest) {
        outbox.emit(Effect::Meta { token: self.next_token, request: Box::new(request) });
        self.next_token += 1;
    }

    /// Removes an outstanding request and returns its purpose. Later responses with this token are ignored.
    pub fn take(&mut self, token: u64) -> Option<Purpose> {
        self.outstanding.remove(&token)
    }

    /// Allocates a token for a request from the node itself to a peer. These share the counter of metad requests.
    pub fn next_peer_token(&mut self) -> u64 {
        self.next_token += 1;
        token::NODE_BASE | self.next_token
    }

    /// Generates a random id, by which metad recognizes the retries of a request.
    pub fn new_request_id(&mut self) -> RequestId {
        RequestId(u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64()))
    }

    /// Returns whether metad has a reachable leader, judging by the responses to heartbeats.
    pub fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// Makes the next heartbeat due immediately, so that metad learns of a change without delay.
    pub fn expedite_heartbeat(&mut self, now: Time) {
        self.heartbeat_at = now;
    }

    /// Makes the next heartbeat due immediately, unless one has been sent since that with the token `after`.
    pub fn on_heartbeat_wanted(&mut self, now: Time, after: u64) {
        if self.last_heartbeat.is_none_or(|token| token <= after) {
            self.heartbeat_at = now;
        }
    }

    /// Sends the heartbeat built by `heartbeat` if one is due. If the previous heartbeat is still unanswered, the
    /// leader counts as unreachable and a late response is ignored.
    pub fn send_heartbeat(
        &mut self,
        now: Time,
        outbox: &mut Outbox,
        heartbeat: impl FnOnce() -> MetaRequest,
    ) {
        if now < self.heartbeat_at {
            return;
        }
        self.heartbeat_at = now + HEARTBEAT_INTERVAL;
        let token = self.request(outbox, Purpose::Heartbeat, heartbeat());

        if let Some(previous) = self.last_heartbeat.replace(token) {
            let was_unanswered = self.take(previous).is_some();
            if was_unanswered {
                self.has_leader = false;
            }
        }
    }

    pub fn on_heartbeat_response(&mut self, response: &MetaResponse) {
        self.has_leader = *response != MetaResponse::Unavailable;
    }

    /// Schedules the release of an epoch that metad granted but no session will use. The release is an unclean
    /// detach, so the next session reconciles the replicas.
    pub fn release_epoch(&mut self, now: Time, branch: BranchId, epoch: Epoch) {
        self.releases.insert((branch, epoch), now);
    }

    /// Sends the epoch releases that are due.
    pub fn send_releases(&mut self, now: Time, outbox: &mut Outbox) {
        let due: Vec<_> = self.releases.iter().filter(|(_, at)| **at <= now).map(|(key, _)| *key).collect();
        for (branch, epoch) in due {
            self.releases.insert((branch, epoch), now + RESEND_INTERVAL);
            let request = MetaRequest::Detach { branch, epoch, clean: false };
            self.request(outbox, Purpose::ReleaseEpoch(branch, epoch), request);
        }
    }

    /// Completes a release, or schedules a retry. A refusal means that the epoch has ended anyway.
    pub fn on_release_response(
        &mut self,
        now: Time,
        branch: BranchId,
        epoch: Epoch,
        response: &MetaResponse,
    ) {
        if matches!(response, MetaResponse::Ok | MetaResponse::Refused(_)) {
            self.releases.remove(&(branch, epoch));
        } else {
            self.releases.insert((branch, epoch), now + RETRY_INTERVAL);
        }
    }
}
