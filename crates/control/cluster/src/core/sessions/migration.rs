//! Live migration: opening an attached volume on a second node, and handing its session over.
//!
//! A *session* is the only writer of a volume's branch, and its *epoch* is its number. The node that has the session is
//! the *holder*. The guest moves from the *source* node to the *target* node. A guest that has lost its session may
//! *resume* with a new one, unless it is *superseded*: a guest on another node has attached since.
//!
//! 1. An administrator permits one node to open the volume while a guest has it attached elsewhere.
//! 2. That node tries to attach. It learns where the session is, and forwards its reads there. This consumes
//!    the permit.
//! 3. The two nodes agree on the handover. The holder detaches, which briefly reserves the volume for the
//!    target.
//! 4. The target attaches normally.
//!
//! Between its open and its first write, the target is the branch's *follower*. Only that write shows where the guest
//! runs, so until then neither node supersedes the other, however many sessions come and go. While the source has no
//! session, the follower gets a *provisional* one. It only reads, and the source may take it back.
//!
//! Permits and reservations expire, so an abandoned migration needs no cleanup and an old permit cannot steal
//! a volume. A forced permit lets the node take the volume over immediately; the previous guest then gets I/O
//! errors.
//!
//! See `docs/internals/consistency.md#live-migration`.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::session::Admission;
use crate::state::MetaState;
use crate::stored::{Attach, Branch, Detach, Follower, HandOver, Migrate, MigrationPermit, Phase, Reserved};
use errors::{ErrorCode, Failure};
use proto::bugs::Bug;
use proto::control::{MetaRefusal, MetaResponse, RemoteSession, SessionKind};
use proto::{BranchId, Epoch, NodeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;

/// How long a migration permit is valid.
pub(crate) const PERMIT_VALID_MS: u64 = 10 * 60 * 1000;

/// How long the volume is reserved for the target after a handover.
const RESERVATION_MS: u64 = 10 * 1000;

impl Branch {
    /// Returns whether the request resumes the follower.
    pub(super) fn is_from_follower(&self, request: &Attach) -> bool {
        let (Some(follower), Some(last_epoch)) = (self.follower, request.after) else { return false };
        // A client on the same node from before the migration is another guest.
        request.kind == SessionKind::Guest && follower.node == request.node && last_epoch >= follower.since
    }

    /// Returns whether the follower has the session.
    pub(super) fn is_provisional(&self) -> bool {
        self.follower.zip(self.guest()).is_some_and(|(follower, session)| follower.node == session.node)
    }

    /// Returns whether the request resumes a source whose follower has the session.
    pub(super) fn is_reclaimed_by(&self, request: &Attach) -> bool {
        let resumes = request.kind == SessionKind::Guest && request.after.is_some();
        resumes
            && self.is_provisional()
            && self.follower.is_some_and(|follower| follower.source == request.node)
    }

    /// Ends the migration in favour of the follower.
    fn promote_follower(&mut self) {
        if let Some(follower) = self.follower.take() {
            self.note_handover(follower.source, follower.node);
        }
    }

    /// Ends the migration in favour of the node that has the session.
    fn end_migration(&mut self) {
        if self.is_provisional() {
            self.promote_follower();
        }
        self.follower = None;
    }
}

impl MetaState {
    /// Consumes the node's permit, if it has one, and returns the location of the current session.
    pub(crate) fn admit_remote_attachment(&mut self, branch: BranchId, node: NodeId) -> Option<MetaResponse> {
        let uptime_ms = self.uptime_ms();
        let session = self.remote_session(branch);
        let row = self.branches.get_mut(&branch)?;

        let has_permit = row.pending_migration(uptime_ms).is_some_and(|permit| permit.to == node);
        if !has_permit || row.guest().is_none() {
            return None;
        }
        // The volume is growing. The permit stays, so that the node can try again.
        let Some(session) = session else { return Some(MetaResponse::Refused(MetaRefusal::NotReady)) };
        row.migration = None;

        // A second attempt on the same node may share the attachment of the first, and with it the older epoch.
        let since = match row.follower {
            Some(earlier) if earlier.node == node => earlier.since,
            _ => session.epoch,
        };
        row.end_migration();
        row.follower = Some(Follower { node, source: session.node, since });
        Some(MetaResponse::RemoteSession(session))
    }

    /// Resumes the follower. Its request has `force` if a write is waiting.
    pub(super) fn attach_follower(&mut self, at: u64, branch: BranchId, request: &Attach) -> MetaResponse {
        let is_held = self.blocking_holder(branch, request).is_some();
        // A follower that only reads must not fence the source, where the guest may still run. It reads through the
        // source's session.
        if is_held && !request.force {
            let session = self.remote_session(branch);
            return session.map_or(MetaResponse::Refused(MetaRefusal::NotReady), MetaResponse::RemoteSession);
        }

        let row = &self.branches[&branch];
        // A source also hands over an idle session if its guest is merely slow to reconnect.
        let is_handed_over = row.guest().is_none() && row.in_use_on(self.uptime_ms()) == Some(request.node);
        let source_client =
            row.follower.and_then(|follower| self.reported_on(follower.source, branch, Epoch(0)));
        let has_source_left = is_handed_over && source_client.is_none();

        // Unless the guest has certainly moved, the session is provisional and the source may take it back.
        if request.force || has_source_left || Bug::ReaderFencesSource.fires() {
            self.branches.get_mut(&branch).expect("looked up above").promote_follower();
        }
        self.grant_session(at, branch, request, Admission { is_takeover: false, is_forced: is_held })
    }

    /// Returns the location of the guest's session, unless that does not expose the volume's new size yet.
    pub(crate) fn remote_session(&self, branch: BranchId) -> Option<Box<RemoteSession>> {
        let row = self.branches.get(&branch).filter(|row| row.phase() == Phase::Ready)?;
        Some(Box::new(RemoteSession {
            volume: row.volume,
            branch,
            name: self.branch_name(branch),
            geometry: row.geometry,
            node: row.guest()?.node,
            epoch: row.epoch,
            keys: self.keys_to_read(branch),
        }))
    }

    /// Returns whether `node` is an end of a migration of the branch, and both ends are up and have it open.
    pub(crate) fn is_migrating_on(&self, branch: BranchId, node: NodeId) -> bool {
        let Some(follower) = self.branches.get(&branch).and_then(|row| row.follower) else { return false };
        let is_open =
            |node, oldest| !self.node_down(node) && self.reported_on(node, branch, oldest).is_some();
        [follower.source, follower.node].contains(&node)
            && is_open(follower.source, Epoch(0))
            && is_open(follower.node, follower.since)
    }

    /// Returns whether the node has a valid forced permit.
    pub(crate) fn may_take_over(&self, branch: BranchId, node: NodeId) -> bool {
        let permit = self.branches.get(&branch).and_then(|row| row.pending_migration(self.uptime_ms()));
        permit.is_some_and(|permit| permit.force && permit.to == node)
    }

    /// Ends the guest's session on `node`, and reserves the volume for that node. Its guest continues with a new
    /// session, and any remote attachment elsewhere is invalidated.
    fn restart_session_on(&mut self, at: u64, branch: BranchId, node: NodeId) {
        let epoch = self.branches[&branch].epoch;
        self.apply_release(at, branch, epoch);

        let until_uptime_ms = self.uptime_ms() + RESERVATION_MS;
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.note_guest(node, row.epoch);
        row.handover_chain_start = row.epoch;
        row.reserved_for = Some(Reserved { node, until_uptime_ms });
    }
}

impl Apply for Migrate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    /// Sets or revokes the permit. Responds with `true` if the volume is in use on another node, and with
    /// `false` if the target can simply open it.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let Migrate { volume: id, to, ref force } = *self;
        let volume = state.live_volume(id)?;
        state.check_unused_by_features(id)?;
        state.check_not_held(id)?;
        let name = volume.name.clone();
        let branch = volume.branch;
        if let Some(node) = to
            && !state.nodes.contains_key(&node)
        {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Node, name: node.to_string() });
        }

        let uptime_ms = state.uptime_ms();
        let from = state.guest_node(branch);
        let row = state.branches.get_mut(&branch).expect("a volume has a branch");
        if to.is_none() && row.pending_migration(uptime_ms).is_none() {
            let cause = "none was permitted, the permission has expired, or the target has already \
                         opened the volume";
            let failure =
                Failure::new(ErrorCode::NO_MIGRATION, format!("Volume {name} has no pending migration"))
                    .cause(cause)
                    .fix(format!("blockctl volume show {name}"));
            return Err(failure.into());
        }

        // A forced permit overrides a migration in progress.
        let is_forced = force.is_some();
        if is_forced && to.is_some() {
            row.end_migration();
        }

        // The target needs a permit only if the volume is in use on another node.
        let target = match (from, to) {
            (Some(from), Some(to)) if from != to => Some(to),
            _ => None,
        };
        row.migration = target.map(|to| MigrationPermit {
            to,
            until_uptime_ms: uptime_ms + PERMIT_VALID_MS,
            until_ms: at + PERMIT_VALID_MS,
            force: is_forced,
        });
        let is_attached = row.guest().is_some();

        if let (Some(from), Some(to)) = (from, to)
            && (from != to || is_forced)
        {
            let from = state.node_name(from);
            let to = state.node_name(to);
            state.log_event(at, EventKind::MigrationAllowed { name, from, to, force: force.clone() });
        }

        // A migrated guest that has only read is still attached through the holder's session. Forcing the volume onto
        // the holder must cut that guest off.
        let is_forced_onto_holder = is_forced && is_attached && from == to;
        if is_forced_onto_holder && let Some(holder) = from {
            state.restart_session_on(at, branch, holder);
        }

        Ok(AdminResponse::of(&v1::ConditionResponse { reached: target.is_some() }))
    }
}

impl Apply for HandOver {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Ends the holder's session, which has completed and flushed its writes, and reserves the volume for the target.
    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let HandOver { branch, epoch, to } = *self;
        let from = state.branches.get(&branch).and_then(Branch::guest).map(|session| session.node);
        let response = state.apply_detach(at, &Detach { branch, epoch, clean: true });

        // A duplicate finds no session, and must not renew the reservation.
        if let (Some(from), MetaResponse::Ok) = (from, &response) {
            let until_uptime_ms = state.uptime_ms() + RESERVATION_MS;
            let row = state.branches.get_mut(&branch).expect("it had a session");
            // The attach of a follower decides whether the source is superseded.
            if row.follower.is_none_or(|follower| follower.node != to) {
                row.note_handover(from, to);
            }
            // Otherwise a third node could attach the volume, or it could be deleted, before the target attaches.
            row.reserved_for = Some(Reserved { node: to, until_uptime_ms });

            let name = state.branch_name(branch);
            let from = state.node_name(from);
            let to = state.node_name(to);
            state.log_event(at, EventKind::HandedOver { name, from, to });
        }
        response
    }
}
