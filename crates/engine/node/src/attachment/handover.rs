//! Records which node gets a volume's session next, during live migration.
//!
//! The *session* is the volume's only writer, and this state belongs to the node that runs it, the *holder*. The other
//! node of the migration has the volume open without a session, and sends two kinds of requests:
//!
//! - `HandOver`, when its guest writes. That node becomes the *target*, and the session closes at once.
//! - `HandOverWhenIdle`, which it keeps renewing. That node is the *standby*, and gets the session when the holder's
//!   own guests have left.
//!
//! Both are answered only after the session has closed: with `Done` if the requester may now attach, and otherwise with
//! a refusal. The session closes with a *detach* request to the metadata service, which names the target.

use super::Context;
use proto::message::Reply;
use proto::{BranchId, NodeId, Refusal, Span, Time, Version};
use store::Source;

/// A standby request that has not been renewed for this long has expired, because its sender closed the volume.
const STANDBY_EXPIRY: Span = Span::millis(2500);

/// An unanswered request for the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Claim {
    pub node: NodeId,
    pub source: Source,
    pub token: u64,
}

impl Claim {
    fn grant(self, cx: &mut Context, branch: BranchId) {
        cx.reply_to_peer(self.source, self.token, branch, Reply::Done);
    }

    fn refuse(self, cx: &mut Context, branch: BranchId) {
        let reply = Reply::Refused { refusal: Refusal::ShuttingDown, version: Version::ZERO };
        cx.reply_to_peer(self.source, self.token, branch, reply);
    }
}

/// The requests of other nodes for one attachment's session.
#[derive(Default)]
pub(super) struct Handover {
    /// The node for which the session is closing.
    target: Option<Claim>,
    /// Whether `target` was only a standby, and loses its claim if a local guest returns before the detach.
    revocable: bool,
    /// The node that wants the session once it is idle, and when it last asked.
    standby: Option<(Claim, Time)>,
}

impl Handover {
    pub fn has_standby(&self) -> bool {
        self.standby.is_some()
    }

    /// Records a request for an immediate handover.
    pub fn set_target(&mut self, claim: Claim) {
        self.target = Some(claim);
        self.revocable = false;
    }

    /// Records or renews a request for the session once it is idle.
    pub fn set_standby(&mut self, now: Time, claim: Claim) {
        self.standby = Some((claim, now));
    }

    /// Makes the standby the target of an idle session, unless it has expired or there is a target already.
    pub fn promote_standby(&mut self, now: Time) {
        if let Some((claim, renewed_at)) = self.standby.take()
            && now.since(renewed_at) < STANDBY_EXPIRY
            && self.target.is_none()
        {
            self.target = Some(claim);
            self.revocable = true;
        }
    }

    /// Returns the node to name in the detach request.
    ///
    /// A former standby is refused if the volume is `needed_locally` again. Once a node has been named the choice is
    /// final, because metad may have committed it even if the request has to be resent.
    pub fn commit(&mut self, cx: &mut Context, branch: BranchId, needed_locally: bool) -> Option<NodeId> {
        if self.revocable
            && needed_locally
            && let Some(claim) = self.target.take()
        {
            claim.refuse(cx, branch);
        }
        self.revocable = false;
        self.target.map(|claim| claim.node)
    }

    /// Answers all requests after the session has closed. Returns the new holder if the close was `clean`.
    pub fn finish(&mut self, cx: &mut Context, branch: BranchId, clean: bool) -> Option<NodeId> {
        if let Some((claim, _)) = self.standby.take() {
            claim.refuse(cx, branch);
        }
        let target = self.target.take()?;
        if clean {
            target.grant(cx, branch);
            Some(target.node)
        } else {
            target.refuse(cx, branch);
            None
        }
    }

    /// Refuses all requests, because another local session is replacing this one.
    pub fn refuse_all(&mut self, cx: &mut Context, branch: BranchId) {
        if let Some(claim) = self.target.take() {
            claim.refuse(cx, branch);
        }
        if let Some((claim, _)) = self.standby.take() {
            claim.refuse(cx, branch);
        }
    }
}
