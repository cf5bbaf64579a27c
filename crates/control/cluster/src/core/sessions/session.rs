//! The commands from sessions: attach, detach, membership changes, and reports of created replicas.
//!
//! A *session* is the only writer of a *branch*, which holds a volume's data. It serves a guest, or is a *maintenance
//! session* that metad has assigned to a node. Every attach allocates a higher *epoch*. Replicas refuse older epochs,
//! so an attach *fences* the previous session.
//!
//! # Attaching
//!
//! A *new* guest has no cached data. A guest that *resumes* has lost its session, and names the last epoch that it held
//! in `Attach::after`. It is *superseded* if a guest on another node has attached since, because its caches may then be
//! outdated. A volume that is on hold, or *published* to a Kubernetes host, admits a new guest only with a secret
//! *ticket*. A *follower* is the target of a live migration that has not written yet (`migration.rs`).
//!
//! # Membership
//!
//! The *configuration* of each chunk lists its replicas, the *members*, as in-sync, stale or leaving. Only the session
//! with the current epoch can change it. A session may change the states of existing members, within the rules of
//! `is_allowed_transition`, but only metad adds members. The response to a proposal always contains the current
//! configurations, so the session learns the outcome even of a rejected or duplicate proposal.
//!
//! A new chunk has the configuration number 0 until the session reports that its drives have stored their records of
//! the replicas.
//!
//! See `docs/internals/consistency.md#membership`.

use crate::core::branches::chunks::Cursor;
use crate::core::branches::verbs::{NO_NODE, uncreated};
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::tables::changelog::Change;
use crate::core::tables::page_of;
use crate::state::MetaState;
use crate::stored::{
    Attach, Branch, Created, Detach, LossAcceptanceExpired, Phase, Propose, Release, Replacement, Session,
    UnflushedLost,
};
use proto::bugs::Bug;
use proto::compat::FeatureLevel;
use proto::control::{
    Attached, ChangeCause, ChunkChange, MetaRefusal, MetaResponse, SessionKind, SessionSettings, VolumeRef,
};
use proto::{
    BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, MemberState, NodeId, ProcessNumber,
    ReplicaLocation,
};
use schema::event::EventKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

fn refused(refusal: MetaRefusal) -> MetaResponse {
    MetaResponse::Refused(refusal)
}

/// The way in which an attach has obtained the session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Admission {
    /// A ticket or a forced permit has admitted the guest, so no earlier guest may resume, not even one on its node.
    pub is_takeover: bool,
    /// The event log shows the attach as forced.
    pub is_forced: bool,
}

impl Attach {
    /// Returns whether the request is for a guest that does not resume an earlier session.
    fn is_new_guest(&self) -> bool {
        self.kind == SessionKind::Guest && self.after.is_none()
    }
}

impl Apply for Attach {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `check_ticket` recognizes the holder, and maintenance sessions must still open a held volume.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        state.apply_attach(at, self)
    }
}

impl Apply for Detach {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        state.apply_detach(at, self)
    }
}

impl Apply for Release {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        state.apply_release(at, self.branch, self.epoch)
    }
}

impl Apply for Propose {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        let has_new_cause = self.changes.iter().any(|change| change.cause == ChangeCause::Differs);
        if self.baselines.is_empty() && !has_new_cause { FeatureLevel::FIRST } else { FeatureLevel::V0_4 }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        state.apply_propose(at, self)
    }
}

impl Apply for Created {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let branch = self.branch;
        let chunks = self.first_chunk..self.end_chunk;
        let Some(row) = state.branches.get(&branch) else { return refused(MetaRefusal::NoSuchVolume) };
        if !row.has_session_in(self.epoch) {
            return refused(MetaRefusal::OldEpoch { epoch: row.epoch });
        }
        // A report about an earlier placement says nothing about the replicas that have been placed since.
        if row.pending_placement() == Some(self.placement) {
            state.apply_created(at, branch, chunks.clone(), &self.failed, &self.replacements);
        }
        MetaResponse::Created {
            configurations: state.chunks[&branch].range(chunks).collect(),
            placement: state.branches[&branch].pending_placement(),
        }
    }
}

impl Apply for UnflushedLost {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> MetaResponse {
        state.apply_unflushed_lost(self.branch, self.epoch)
    }
}

impl Apply for LossAcceptanceExpired {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        state.apply_loss_acceptance_expired(self.branch, self.epoch)
    }
}

impl MetaState {
    /// Returns the branch that a volume reference denotes.
    pub fn resolve(&self, volume: &VolumeRef) -> Option<BranchId> {
        match volume {
            VolumeRef::Name(name) => {
                self.volume_named(name).map(|(_, v)| v.branch).or_else(|| self.resolve_ticket(name))
            }
            VolumeRef::Branch(b) => self.branches.contains_key(b).then_some(*b),
        }
    }

    /// Returns the refusal for a reference that does not resolve. After a restore, the branch may exist on
    /// drives without being known yet.
    pub fn unresolved(&self, volume: &VolumeRef) -> MetaRefusal {
        match volume {
            VolumeRef::Branch(b) if self.is_withheld(*b) => MetaRefusal::Frozen,
            _ => MetaRefusal::NoSuchVolume,
        }
    }

    /// Decides whether a node gets the session of a branch.
    fn apply_attach(&mut self, at: u64, request: &Attach) -> MetaResponse {
        let Some(branch) = self.resolve(&request.volume) else {
            return refused(self.unresolved(&request.volume));
        };
        if let Err(refusal) = self.check_branch_is_available(branch, request) {
            return refused(refusal);
        }
        if let Err(refusal) = self.check_sender(branch, request) {
            return refused(refusal);
        }

        // A guest must not resume with outdated caches. The two ends of a migration are one guest, and so are exempt.
        let row = &self.branches[&branch];
        let is_migratable = self.publication(row.volume).is_some_and(|own| own.migration.is_some());
        let is_follower = row.is_from_follower(request) && !Bug::ForgetFollower.fires();
        if !is_migratable
            && !is_follower
            && let Some((node, epoch)) = row.superseded(request.node, request.after)
        {
            return refused(MetaRefusal::Superseded { epoch, node });
        }

        if let Err(refusal) = self.check_session_kind(branch, request) {
            return refused(refusal);
        }
        let has_ticket = match self.check_ticket(branch, request) {
            Ok(has_ticket) => has_ticket,
            Err(refusal) => return refused(refusal),
        };

        if is_migratable && request.kind == SessionKind::Guest {
            return self.attach_migratable(at, branch, request);
        }
        if is_follower {
            return self.attach_follower(at, branch, request);
        }
        // The follower has only read, so the source of the migration may take the session back.
        if row.is_reclaimed_by(request) {
            return self.grant_session(
                at,
                branch,
                request,
                Admission { is_takeover: false, is_forced: false },
            );
        }
        self.attach_unless_held(at, branch, request, has_ticket)
    }

    /// Refuses a branch that is being recovered or changed in steps, or that guests may no longer use.
    fn check_branch_is_available(&self, branch: BranchId, request: &Attach) -> Result<(), MetaRefusal> {
        // After a metadata restore, the configurations may be outdated, and the name may belong to another volume.
        let is_contested = matches!(&request.volume, VolumeRef::Name(name) if self.may_be_reclaimed(name));
        if self.is_frozen(branch) || is_contested {
            return Err(MetaRefusal::Frozen);
        }
        // The session would know two nodes for a moved drive. Its node retries, and its guest keeps its claim.
        if self.readdressing.contains_key(&branch) {
            return Err(MetaRefusal::NotReady);
        }
        // The session could write to a lost replica that has returned, and is about to be given up.
        if self.is_accepting_stale(self.branches[&branch].volume) {
            return Err(MetaRefusal::NotReady);
        }
        if self.rescue_prevents_sessions(branch)
            || (request.kind == SessionKind::Guest && self.is_being_rescued(branch))
        {
            return Err(MetaRefusal::NotReady);
        }
        // A guest cannot attach a branch that a rollback replaced, or a volume in the trash.
        if request.kind == SessionKind::Guest && !self.is_live(branch) {
            return Err(MetaRefusal::NoSuchVolume);
        }
        Ok(())
    }

    /// Refuses an unknown node, and a delayed request from a blockd process that has been replaced. That request would
    /// fence a session of the new process.
    fn check_sender(&self, branch: BranchId, request: &Attach) -> Result<(), MetaRefusal> {
        let Some(node) = self.nodes.get(&request.node) else { return Err(MetaRefusal::UnknownNode) };
        if request.process < node.process {
            return Err(MetaRefusal::OldEpoch { epoch: self.branches[&branch].epoch });
        }
        Ok(())
    }

    /// Applies the rules that differ between guests and maintenance sessions.
    fn check_session_kind(&self, branch: BranchId, request: &Attach) -> Result<(), MetaRefusal> {
        let row = &self.branches[&branch];
        match (request.kind, self.shrinking(branch)) {
            // The guest could write beyond the new end after the job has checked that range.
            (SessionKind::Guest, Some(job)) => Err(MetaRefusal::Shrinking { job }),
            (SessionKind::Guest, None) if row.phase() == Phase::Creating => Err(MetaRefusal::NotReady),
            // The assignment was withdrawn, and another node may be doing the work.
            (SessionKind::Maintenance, _) if row.assigned != Some(request.node) => {
                Err(MetaRefusal::OldEpoch { epoch: row.epoch })
            }
            _ => Ok(()),
        }
    }

    /// Grants the session unless that would fence a guest which the request has no right to displace.
    fn attach_unless_held(
        &mut self,
        at: u64,
        branch: BranchId,
        request: &Attach,
        has_ticket: bool,
    ) -> MetaResponse {
        let row = &self.branches[&branch];

        // A forced permit applies only to a guest that starts fresh, not to one that resumes an earlier attachment.
        let has_permit = !has_ticket && request.after.is_none() && self.may_take_over(branch, request.node);
        let displaces_by_ticket = has_ticket && row.in_use_on(self.uptime_ms()).is_some();
        let is_forced = request.force || has_permit || displaces_by_ticket;

        // A maintenance session never displaces a running guest.
        let may_displace = is_forced && request.kind == SessionKind::Guest;
        if !may_displace && let Some(refusal) = self.blocking_holder(branch, request) {
            // The target of a live migration is referred to the holder's session instead.
            if let Some(response) = self.admit_remote_attachment(branch, request.node) {
                return response;
            }
            return refused(refusal);
        }
        if !is_forced
            && !has_ticket
            && let Some(refusal) = self.expected_elsewhere(branch, request)
        {
            return refused(refusal);
        }

        // A node moves the exports of a session to its direct successor. Skipping an epoch breaks them instead.
        if has_ticket && row.guest().is_some() {
            self.end_session(branch);
        }
        self.grant_session(
            at,
            branch,
            request,
            Admission { is_takeover: has_ticket || has_permit, is_forced },
        )
    }

    /// Admits a guest of a published volume that may migrate, by its ticket alone. Epochs cannot tell the two devices
    /// of such a migration apart.
    fn attach_migratable(&mut self, at: u64, branch: BranchId, request: &Attach) -> MetaResponse {
        let row = &self.branches[&branch];
        let export = match &request.volume {
            VolumeRef::Name(export) if self.resolve_ticket(export).is_some() => export,
            _ => return refused(MetaRefusal::Superseded { epoch: row.epoch, node: NO_NODE }),
        };
        let is_forced = row.guest().is_some_and(|session| session.node != request.node);

        // The target gets no session until it writes, which it announces with `force`.
        if let Some(response) = self.admit_target(at, branch, export, request.node, request.force) {
            return response;
        }
        self.grant_session(at, branch, request, Admission { is_takeover: true, is_forced })
    }

    /// Returns whether a new guest has presented the ticket of a published or held volume, and refuses one that has not.
    fn check_ticket(&self, branch: BranchId, request: &Attach) -> Result<bool, MetaRefusal> {
        let row = &self.branches[&branch];
        if !request.is_new_guest() {
            return Ok(false);
        }
        if matches!(&request.volume, VolumeRef::Name(name) if self.resolve_ticket(name).is_some()) {
            return Ok(true);
        }

        if let Some(hold) = self.hold(row.volume) {
            return Err(MetaRefusal::Held { reason: hold.reason.clone() });
        }
        if self.is_share(row.volume) {
            return Err(MetaRefusal::Held { reason: "a share; mount it, or attach a clone of it".into() });
        }
        let Some(host) = self.excluding_host(row.volume) else { return Ok(false) };
        let name = format!("{host}, to which it is published");
        Err(MetaRefusal::AttachedElsewhere {
            node: NO_NODE,
            name,
            epoch: row.epoch,
            live: true,
            in_use_ms_ago: None,
        })
    }

    /// Opens the session for an attach that has passed all checks. That fences the previous session.
    pub(super) fn grant_session(
        &mut self,
        at: u64,
        branch: BranchId,
        request: &Attach,
        admission: Admission,
    ) -> MetaResponse {
        let Some(epoch) = self.next_epoch(branch) else { return refused(MetaRefusal::Exhausted) };
        let row = self.branches.get_mut(&branch).expect("resolved above");
        let displaced = row.session;
        let was_clean = row.clean;

        if let Some(seal) = &mut row.sealing {
            // The new session may rewrite this generation while reconciling, so the group must wait for it
            // again.
            seal.drained = false;
        }
        if request.kind == SessionKind::Guest {
            record_guest(row, request, epoch, admission);
        }

        let session =
            Session { node: request.node, process: request.process, kind: request.kind, since_ms: at };
        self.open_session(at, branch, epoch, session, admission.is_forced);
        // A guest's session does the work of a maintenance session too.
        if request.kind == SessionKind::Guest {
            self.set_assigned(branch, None);
        }
        // This session will zero the end of the volume, which an earlier guest may still have in its caches.
        if self.discards(branch) {
            self.invalidate_earlier_guests(branch);
        }
        self.learn_process(request.node, request.process);

        if let Some(old) = displaced
            && old.node != request.node
        {
            self.record_change(Change::Fenced(old.node, branch, epoch));
        }
        MetaResponse::Attached(Box::new(self.attached(branch, was_clean).expect("resolved above")))
    }

    /// Advances the branch to `epoch` and records the session that holds it. `forced` only appears in the event.
    pub(crate) fn open_session(
        &mut self,
        at: u64,
        branch: BranchId,
        epoch: Epoch,
        session: Session,
        forced: bool,
    ) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.epoch = epoch;
        row.clean = false;
        self.set_session(branch, Some(session));
        let name = self.branch_name(branch);
        self.log_event(
            at,
            EventKind::Attached {
                name,
                node: self.node_name(session.node),
                epoch,
                kind: session.kind,
                forced,
            },
        );
    }

    /// Returns a refusal if a guest's session or a handover reservation blocks this attach.
    ///
    /// A session does not block if it is dead. That is the case if its node runs a newer process, or if its
    /// node is marked down and no other node reaches it over the data network.
    pub(super) fn blocking_holder(&self, branch: BranchId, request: &Attach) -> Option<MetaRefusal> {
        let row = &self.branches[&branch];
        let held = |node, live| MetaRefusal::AttachedElsewhere {
            node,
            name: self.node_name(node),
            epoch: row.epoch,
            live,
            in_use_ms_ago: None,
        };

        let Some(holder) = row.guest() else {
            // During a live migration, the volume is reserved for the handover target.
            let target = row.in_use_on(self.uptime_ms())?;
            if target == request.node || request.kind != SessionKind::Guest {
                return None;
            }
            return Some(held(target, !self.node_down(target)));
        };

        // A node may replace its own guest session with another one.
        if holder.node == request.node && request.kind != SessionKind::Maintenance {
            return None;
        }

        // Missing heartbeats alone prove nothing. If only the control network has failed, the guest is still running.
        let is_down = self.node_down(holder.node);
        let has_restarted = self.nodes.get(&holder.node).is_none_or(|node| node.process > holder.process);
        if has_restarted || (is_down && request.holder_unreachable) {
            return None;
        }
        Some(held(holder.node, !is_down))
    }

    /// Refuses a new guest that would fence one that has yet to reconnect. Like a session, that guest loses the volume
    /// only if its node is down and unreachable, and even then not to the target of its own migration.
    fn expected_elsewhere(&self, branch: BranchId, request: &Attach) -> Option<MetaRefusal> {
        if !request.is_new_guest() {
            return None;
        }
        let row = &self.branches[&branch];

        // A new guest would fence the target of a migration even from the source's node.
        let follower = row.follower.filter(|follower| {
            follower.node != request.node
                && !self.node_down(follower.node)
                && self.reported_on(follower.node, branch, follower.since).is_some()
        });
        let node = match follower {
            Some(follower) => follower.node,
            None => self.reported_guest(branch)?.0,
        };

        // Otherwise a new guest may start where the expected one runs, or where the volume was last attached.
        let was_last = row.latest_guest.is_some_and(|latest| latest.node == request.node);
        if node == request.node || (was_last && follower.is_none()) {
            return None;
        }

        // The source's blockd may have stopped just before the target opened the volume, while its guest keeps running.
        let live = !self.node_down(node);
        let is_target =
            row.pending_migration(self.uptime_ms()).is_some_and(|permit| permit.to == request.node);
        let is_presumed_dead = !live && request.holder_unreachable;
        if is_presumed_dead && !is_target {
            return None;
        }

        let name = self.node_name(node);
        Some(MetaRefusal::AttachedElsewhere { node, name, epoch: row.epoch, live, in_use_ms_ago: None })
    }

    /// Keeps a guest from resuming even if its session has detached cleanly, which leaves the epoch unchanged.
    pub(crate) fn supersede_current_epoch(&mut self, branch: BranchId) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        row.note_guest(NO_NODE, row.epoch.next().unwrap_or(row.epoch));
    }

    /// Records a newer process number of the node.
    fn learn_process(&mut self, node: NodeId, process: ProcessNumber) {
        let row = self.nodes.get_mut(&node).expect("checked by the caller");
        if process > row.process {
            row.process = process;
            row.changes += 1;
        }
    }

    /// Returns everything that a session needs to open the branch. `clean` says whether its predecessor detached
    /// cleanly.
    pub fn attached(&self, branch: BranchId, clean: bool) -> Option<Attached> {
        let row = self.branches.get(&branch)?;
        Some(Attached {
            volume: row.volume,
            // Replica records store this name, so it must be the plain volume name, within the length limit.
            name: self.any_volume(row.volume).map_or_else(|| branch.to_string(), |v| v.name.clone()),
            condition: self.condition_of(row.volume),
            branch,
            epoch: row.epoch,
            kind: row.session.map_or(SessionKind::Guest, |s| s.kind),
            geometry: row.geometry,
            views: self.views(branch)?,

            origin: row.parent.map(|l| (l.branch, l.generation)),
            job: self.job_order(branch),
            settings: row.session_settings(),
            pages: self.chunks.get(&branch)?.encoded(),
            placement: row.pending_placement(),
            clean,
            loss_accepted: row.loss_accepted,
            has_outdated: row.has_outdated,
            down: self.drives_down(),
            keys: self.keys_to_read(branch),
            is_provisional: row.is_provisional(),
            unexamined: self.unexamined_for_session(branch, std::slice::from_ref(&(0..=u32::MAX))),
        })
    }

    /// Ends a session at its own request. A *clean* detach means that it has completed and flushed all its writes.
    pub(crate) fn apply_detach(&mut self, at: u64, request: &Detach) -> MetaResponse {
        let Detach { branch, epoch, clean } = *request;
        let Some(row) = self.branches.get_mut(&branch) else { return refused(MetaRefusal::NoSuchVolume) };

        // The late detach of a fenced session must not end its successor, nor mark the branch as clean.
        if row.epoch != epoch && !Bug::DetachOldEpoch.fires() {
            return refused(MetaRefusal::OldEpoch { epoch: row.epoch });
        }
        // A detach leaves the epoch unchanged, so this is a duplicate.
        if row.session.is_none() {
            return MetaResponse::Ok;
        }

        row.clean = clean;
        self.set_session(branch, None);
        if clean {
            // Only a clean detach consumes an accepted loss. A session that gave up while waiting did not use
            // it.
            self.set_loss_accepted(branch, false);
            self.on_clean_close(at, branch);
        }
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::Detached { name, epoch, clean });
        MetaResponse::Ok
    }

    /// Records that unflushed writes may be lost. Earlier guests get errors if they try to resume, because
    /// data that they believe written may be gone.
    fn apply_unflushed_lost(&mut self, branch: BranchId, epoch: Epoch) -> MetaResponse {
        let Some(row) = self.branches.get(&branch) else { return refused(MetaRefusal::NoSuchVolume) };
        if !row.has_session_in(epoch) {
            return refused(MetaRefusal::OldEpoch { epoch: row.epoch });
        }
        self.invalidate_earlier_guests(branch);
        self.set_loss_accepted(branch, false);
        MetaResponse::Ok
    }

    /// Withdraws an accepted loss once the session is serving. The session may not have needed it, or may
    /// have opened before it was accepted.
    fn apply_loss_acceptance_expired(&mut self, branch: BranchId, epoch: Epoch) -> bool {
        let current = self.branches.get(&branch).is_some_and(|row| row.epoch == epoch);
        if current {
            self.set_loss_accepted(branch, false);
        }
        current
    }

    /// Ends a session that has disappeared. If it is alive after all, the new epoch fences it.
    pub(crate) fn apply_release(&mut self, at: u64, branch: BranchId, epoch: Epoch) -> bool {
        let current = self.branches.get(&branch).is_some_and(|row| row.has_session_in(epoch));
        if !current {
            return false;
        }
        self.end_session(branch);
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::Released { name, epoch });
        true
    }

    /// Returns the current configurations of those of the given chunks that exist.
    pub fn current_configurations(
        &self,
        branch: BranchId,
        chunks: impl IntoIterator<Item = ChunkIndex>,
    ) -> MetaResponse {
        let Some(row) = self.branches.get(&branch) else { return refused(MetaRefusal::NoSuchVolume) };
        let mut cursor = Cursor::default();
        let chunks =
            Vec::from_iter(chunks.into_iter().filter_map(|c| Some((c, cursor.get(self, branch, c)?))));
        let pages = BTreeSet::from_iter(chunks.iter().map(|(chunk, _)| page_of(*chunk)));
        let unexamined =
            self.unexamined_for_session(branch, &Vec::from_iter(pages.iter().map(|&page| page..=page)));
        let epoch = row.epoch;
        let loss_accepted = row.loss_accepted;
        let settings = row.session_settings();
        MetaResponse::Configurations {
            epoch,
            chunks,
            down: self.drives_down(),
            loss_accepted,
            settings,
            unexamined,
        }
    }

    /// Applies each acceptable change independently, provided that the session is current.
    fn apply_propose(&mut self, at: u64, proposal: &Propose) -> MetaResponse {
        let Propose { branch, epoch, ref changes, ref baselines } = *proposal;
        let baselines = BTreeMap::from_iter(baselines.iter().map(|survivors| (survivors.chunk, survivors)));
        let Some(row) = self.branches.get(&branch) else { return refused(MetaRefusal::NoSuchVolume) };
        let copies = row.class.copies();
        let mut decided: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let mut tally = Tally::default();

        // A fenced session's late promotion would add a replica that the new session does not write to.
        if row.has_session_in(epoch) || Bug::ApplyOldEpoch.fires() {
            let mut cursor = Cursor::default();
            for change in changes {
                let Some(old) = cursor.get(self, branch, change.chunk) else { continue };
                if decided.contains_key(&change.chunk) || !self.is_acceptable(&old, change, copies) {
                    continue;
                }
                tally.note(&old, change);
                let members = change.members.iter().copied().collect();
                let new = Configuration { number: old.number.next(), members };
                if let Some(survivors) = baselines.get(&change.chunk) {
                    self.leave_behind(branch, survivors, &old, &new);
                }
                decided.insert(change.chunk, new);
            }
        }

        self.set_chunks(at, branch, &decided);
        self.note_outdated(branch, &tally);
        self.log_tally(at, branch, tally);
        self.current_configurations(branch, changes.iter().map(|c| c.chunk))
    }

    /// Returns whether a change is based on the current configuration, the drives that it requires to be down
    /// are down, and its transitions are allowed.
    fn is_acceptable(&self, old: &Configuration, change: &ChunkChange, copies: u8) -> bool {
        // The replicas of the chunk do not exist yet.
        if old.number == ConfigNumber(0) {
            return false;
        }

        // A duplicate "drop B" may arrive after B was promoted again. Raft and the session would then disagree.
        let is_based_on_current =
            change.from == old.number || (change.from < old.number && Bug::ApplyOldConfiguration.fires());
        if !is_based_on_current {
            return false;
        }

        // The session's only evidence against these replicas is that metad considers their drives down. If one is up,
        // the session itself may be the one that is cut off.
        if !change.only_if_down.iter().all(|drive| self.drive_down(*drive)) {
            return false;
        }

        is_allowed_transition(old, change, copies)
    }

    /// Remembers that a replica was dropped for its contents, because another session may have to resync it.
    fn note_outdated(&mut self, branch: BranchId, tally: &Tally) {
        let is_found = tally
            .stale
            .keys()
            .any(|(_, cause)| matches!(cause.0, ChangeCause::LostFlushed | ChangeCause::Differs));
        let is_healed = !tally.in_sync.is_empty() && self.chunks[&branch].unhealthy() == 0;

        // While the flag is set, resyncs compare all snapshots. Otherwise a later session, as after a migration, would
        // promote the replica unrepaired.
        let row = self.branches.get_mut(&branch).expect("the caller has looked it up");
        if is_found {
            row.has_outdated = true;
        } else if is_healed {
            row.has_outdated = false;
        }
    }

    fn log_tally(&mut self, at: u64, branch: BranchId, tally: Tally) {
        let name = self.branch_name(branch);
        for ((drive, cause), chunks) in tally.stale {
            self.log_stale(at, branch, drive, chunks, cause.0);
            if cause.0 == ChangeCause::LostFlushed {
                self.record_lost_flushes(at, drive);
            }
        }
        for (drive, chunks) in tally.in_sync {
            self.log_event(at, EventKind::InSync { name: name.clone(), drive, chunks });
        }
    }

    /// Handles the current session's report that it has created the records of `reported` on all drives except
    /// `failed`.
    fn apply_created(
        &mut self,
        at: u64,
        branch: BranchId,
        mut reported: Range<u32>,
        failed: &[DriveId],
        replacements: &[Replacement],
    ) {
        let settings = self.branches[&branch].session_settings();
        let chunks = &self.chunks[&branch];
        let mut remaining = chunks.uncreated();
        if Bug::CommitUnreportedChunks.fires_if(|| reported.end < chunks.count()) {
            reported.end = chunks.count();
        }

        // Only the reported chunks have records. Any other would count as in-sync, and the volume would never open.
        let uncreated =
            Vec::from_iter(chunks.range(reported).filter(|(_, config)| config.number == ConfigNumber(0)));
        let replacements: BTreeMap<ChunkIndex, &Replacement> =
            replacements.iter().map(|replacement| (replacement.chunk, replacement)).collect();
        let mut new: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
        let mut relocated = 0;
        for (chunk, config) in uncreated {
            let next =
                self.config_after_creation(&config, settings, failed, replacements.get(&chunk).copied());
            if next == config {
                continue;
            }
            if next.number > ConfigNumber(0) {
                remaining -= 1;
            } else {
                relocated += 1;
            }
            new.insert(chunk, next);
        }

        if new.is_empty() && remaining > 0 {
            // The report is a duplicate, or too few drives are usable.
            return;
        }
        let row = self.branches.get_mut(&branch).expect("looked up above");
        if remaining == 0 {
            row.set_phase(Phase::Ready);
        } else if relocated > 0 {
            row.placement += 1;
        }
        self.set_chunks(at, branch, &new);

        let name = self.branch_name(branch);
        if relocated > 0 {
            self.log_event(
                at,
                EventKind::PlacementRetried { name, failed: failed.to_vec(), chunks: relocated },
            );
        } else if remaining == 0 {
            self.log_event(at, EventKind::VolumeReady { name });
        }
    }

    /// Returns the configuration of a chunk after its records were flushed on all drives except the failed
    /// ones.
    ///
    /// 1. If none of its drives failed, the chunk is created.
    /// 2. Otherwise, if there is a valid replacement, the chunk moves there and its records must be created
    ///    again.
    /// 3. Otherwise, if `min_in_sync` replicas remain, the chunk is created with the failed replicas stale.
    /// 4. Otherwise the chunk is unchanged.
    fn config_after_creation(
        &mut self,
        config: &Configuration,
        settings: SessionSettings,
        failed: &[DriveId],
        replacement: Option<&Replacement>,
    ) -> Configuration {
        let is_failed = |location: &ReplicaLocation| failed.contains(&location.drive);
        let lost = config.members.iter().filter(|member| is_failed(&member.location)).count();
        if lost == 0 {
            return Configuration { number: ConfigNumber(1), members: config.members.clone() };
        }

        if let Some(Replacement { drives, .. }) = replacement
            && self.is_valid_group(drives, settings.copies, failed)
        {
            let mut locations = Vec::new();
            for &drive in drives {
                let location = match config.member(drive) {
                    Some(kept) => kept.location,
                    None => self.new_location(drive),
                };
                locations.push(location);
            }
            return uncreated(locations);
        }

        // With fewer in-sync replicas than this, the new chunk could not be written.
        if config.members.len() - lost >= usize::from(settings.min_in_sync) {
            let mut created = Configuration { number: ConfigNumber(1), members: config.members.clone() };
            // A drive without the replica's record must not count as in-sync.
            for member in created.members.iter_mut().filter(|member| is_failed(&member.location)) {
                member.state = MemberState::Stale;
            }
            return created;
        }
        config.clone()
    }

    /// Returns whether these are `copies` usable drives on distinct nodes. The leader chose them before it proposed the
    /// command, and they may have changed since.
    fn is_valid_group(&self, drives: &[DriveId], copies: u8, failed: &[DriveId]) -> bool {
        let is_usable = |drive: &DriveId| {
            !failed.contains(drive) && self.drives.get(drive).is_some_and(|row| !row.rolled_back)
        };
        let nodes: BTreeSet<NodeId> =
            drives.iter().filter_map(|drive| self.drives.get(drive)).map(|row| row.node).collect();
        drives.len() == usize::from(copies) && nodes.len() == drives.len() && drives.iter().all(is_usable)
    }

    /// Returns the branches that have a session on the node.
    pub fn sessions_on(&self, node: NodeId) -> Vec<BranchId> {
        self.index.sessions.get(&node).map(|s| s.iter().copied().collect()).unwrap_or_default()
    }

    /// Returns the branches for which the node is assigned to run a maintenance session.
    pub fn assigned_to(&self, node: NodeId) -> Vec<BranchId> {
        self.index.assigned.get(&node).map(|s| s.iter().copied().collect()).unwrap_or_default()
    }
}

/// Records the attach of a guest in `epoch`. This decides which earlier guests may still resume.
fn record_guest(row: &mut Branch, request: &Attach, epoch: Epoch, admission: Admission) {
    if admission.is_takeover {
        // No earlier guest may resume, not even one on this node.
        row.note_guest(NO_NODE, epoch);
    }
    // A follower's provisional session changes nothing, so it supersedes no guest.
    if !row.is_from_follower(request) {
        row.note_guest(request.node, epoch);
    }

    // Only a guest that comes from the current chain of live migrations knows what its predecessors wrote.
    let continues_chain = request.after.is_some_and(|known| known >= row.handover_chain_start);
    if admission.is_takeover || !continues_chain {
        row.handover_chain_start = epoch;
        row.follower = None;
    }

    // A permit or a reservation was meant for the previous guest, or has now been used.
    row.migration = None;
    row.reserved_for = None;
}

/// Returns whether a session may make this change to a chunk's members.
///
/// | from \ to | `InSync` | `Stale` | `Leaving` | removed |
/// | --- | --- | --- | --- | --- |
/// | `InSync` | yes | yes | no | no |
/// | `Stale` | as a promotion | yes | no | if `copies` others stay in-sync |
/// | `Leaving` | no | yes | yes | if `copies` others stay in-sync |
///
/// The change must not add a member, and must leave at least one member in-sync.
pub(crate) fn is_allowed_transition(old: &Configuration, change: &ChunkChange, copies: u8) -> bool {
    let drives: BTreeSet<DriveId> = change.members.iter().map(|member| member.location.drive).collect();
    let is_known = |location: &ReplicaLocation| old.members.iter().any(|member| member.location == *location);
    if drives.len() != change.members.len() || !change.members.iter().all(|member| is_known(&member.location))
    {
        return false;
    }

    // Two drops that are each reasonable alone could otherwise leave no replica with all writes.
    if !change.members.iter().any(|member| member.in_sync()) {
        return false;
    }

    // A removed replica will be erased, so the chunk must have all its copies without it.
    let staying = change.members.iter().filter(|member| member.state == MemberState::InSync).count();
    // A promotion is the end of a resync, which has given the replica the writes that it missed.
    let promotion = matches!(change.cause, ChangeCause::Promoted(_));
    old.members.iter().all(|from| {
        let to =
            change.members.iter().find(|member| member.location == from.location).map(|member| member.state);
        match (from.state, to) {
            (MemberState::InSync, Some(MemberState::InSync | MemberState::Stale))
            | (MemberState::Stale, Some(MemberState::Stale))
            | (MemberState::Leaving, Some(MemberState::Leaving | MemberState::Stale)) => true,
            (MemberState::Stale, Some(MemberState::InSync)) => promotion,
            (MemberState::Stale | MemberState::Leaving, None) => staying >= usize::from(copies),
            (MemberState::InSync, Some(MemberState::Leaving) | None)
            | (MemberState::Stale, Some(MemberState::Leaving))
            | (MemberState::Leaving, Some(MemberState::InSync)) => false,
        }
    })
}

/// Gives `ChangeCause` an ordering, so that it can be a map key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Cause(ChangeCause);
impl Cause {
    fn rank(self) -> (u8, u64) {
        match self.0 {
            ChangeCause::Disconnected => (0, 0),
            ChangeCause::Timeout => (1, 0),
            ChangeCause::Reported => (2, 0),
            ChangeCause::InDoubt => (3, 0),
            ChangeCause::LostFlushed => (3, 1),
            ChangeCause::Differs => (3, 2),
            ChangeCause::TooSlow => (4, 0),
            ChangeCause::Promoted(n) => (5, n),
            ChangeCause::Removed => (6, 0),
            ChangeCause::Withdrawn => (7, 0),
            ChangeCause::Absent => (8, 0),
        }
    }
}

impl PartialOrd for Cause {
    fn partial_cmp(&self, other: &Cause) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Cause {
    fn cmp(&self, other: &Cause) -> std::cmp::Ordering {
        self.rank().cmp(&other.rank())
    }
}

/// Counts the effects of a proposal, so that the event log gets one entry per drive rather than per chunk.
#[derive(Default)]
struct Tally {
    stale: BTreeMap<(DriveId, Cause), u32>,
    in_sync: BTreeMap<DriveId, u32>,
}

impl Tally {
    /// Counts the members that leave or enter the in-sync set with this change.
    fn note(&mut self, old: &Configuration, change: &ChunkChange) {
        for member in &change.members {
            let drive = member.location.drive;
            let was_in_sync = old.members.iter().any(|old| old.location == member.location && old.in_sync());
            if was_in_sync && !member.in_sync() {
                *self.stale.entry((drive, Cause(change.cause))).or_default() += 1;
            } else if !was_in_sync && member.in_sync() {
                *self.in_sync.entry(drive).or_default() += 1;
            }
        }
    }
}
