//! One local drive: its store, its lifecycle, and the reports that metad needs about it.
//!
//! The *store* is the state machine that keeps the drive's *replicas*, its copies of chunks of volumes. `Node` passes
//! every request for the drive through [`Drive::admit`] and [`Drive::submit`]. The requests come from *sessions*. A
//! session is the only writer of a *branch* (a volume's data), and metad, the metadata service, gives each new session
//! a higher *epoch*. A *fence* is the request that makes a drive refuse all older epochs.
//!
//! # Confirmation
//!
//! The store mounts the drive, and the node then sends the drive's mount history to metad. metad confirms the
//! mount unless the history shows that the drive was restored from an image or copied. A drive serves once it
//! is confirmed. It also serves before that if it was last mounted in the same boot, so that blockd can
//! restart while metad is down. The store enforces this rule itself. See `docs/internals/consistency.md#the-drive`.
//!
//! # Inventories
//!
//! After metad has been restored from a backup, it asks each drive for an *inventory*: a list of its branches and
//! replicas. The restored metad rebuilds its state from these lists, so the drive then refuses the requests of older
//! sessions that would make its list wrong.

use super::DriveIndex;
use super::flush_timer::FlushTimer;
use crate::event::{DriveParams, Effect, Notice};
use crate::metad::{MetadClient, Purpose, RESEND_INTERVAL, RETRY_INTERVAL};
use crate::outbox::{Outbox, Task};
use crate::status::{CorruptionCounters, DriveState, DriveView, JournalUsage, MapUsage};
use proto::control::drive_health::DriveHealth;
use proto::control::{DriveStatus, HistoryMemory, MetaRefusal, MetaRequest, MetaResponse, StoredReplica};
use proto::inventory::{BranchInventory, REPLICAS_MAX};
use proto::limits::{BLOCK, HISTORY_BYTES_DEFAULT, MAP_BYTES_DEFAULT};
use proto::message::{DriveHello, Request, RequestFrame, Scope};
use proto::{BranchId, CommitIndex, DriveId, Epoch, MountId, NodeId, Refusal, Span, Time, Watermarks};
use std::collections::{BTreeMap, BTreeSet};
use store::event::{Failure, MountInfo};
use store::layout::LayoutError;
use store::{InventoryScan, Source, Store};

/// The delay before stored retention lists are reported. A clone or rollback produces several lists in a row, and
/// reporting each one would slow down the commands that the user is waiting for.
const RETENTION_REPORT_DELAY: Span = Span::millis(100);
/// The delay before asking again after metad has refused to confirm a drive.
const REFUSED_RETRY_INTERVAL: Span = Span::secs(5);
/// The delay between two steps of an inventory.
const INVENTORY_STEP_INTERVAL: Span = Span::micros(500);

/// An inventory that metad has requested.
enum Inventory {
    Collecting(InventoryScan),
    /// Each step sends the part with the number `next`, and leaves it empty.
    Sending {
        parts: Vec<Vec<BranchInventory>>,
        next: u32,
    },
}

/// The state of the drive's store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StoreState {
    Mounting,
    /// A mount for a rescue has found the drive damaged, and waits for an administrator.
    Paused,
    Mounted,
    Failed,
    Closed,
}

/// metad's verdict on the drive's mount history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Confirmation {
    /// There is no verdict yet. `token` belongs to the latest request.
    Pending {
        send_at: Time,
        token: Option<u64>,
    },
    Confirmed,
    /// The drive was restored from an image or copied, and must not serve.
    RolledBack,
}

/// A drive that the I/O layer has added to the node.
pub(crate) struct Drive {
    index: DriveIndex,
    params: DriveParams,
    store: Store,
    flush_timer: FlushTimer,
    /// The final report of the previous mount in this process, which metad may not have received.
    earlier_health: Option<DriveHealth>,
    boot_id: [u8; 16],
    state: StoreState,
    /// The result of the mount. It is kept after the drive fails or closes.
    mount: Option<MountInfo>,
    /// The drive's id and its damage, if the mount has paused.
    damage: Option<(DriveId, Failure)>,
    failure: Option<Failure>,
    confirmation: Confirmation,
    /// metad's latest reason for not confirming the drive.
    refusal: Option<MetaRefusal>,
    /// The open sources that have sent requests to this drive. They receive its broadcasts.
    sources: BTreeSet<Source>,
    /// Deleted replicas whose report metad has not acknowledged, oldest first.
    deleted: Vec<StoredReplica>,
    report_deleted_at: Time,
    deleted_token: Option<u64>,
    /// The newest stored retention list of each branch that has not been reported yet.
    stored_retention: BTreeMap<BranchId, CommitIndex>,
    report_retention_at: Time,
    /// The first epoch of the restored metad to which the drive has reported its inventory, or zero.
    restored_epoch: Epoch,
    inventory: Option<Inventory>,
    /// The number of inventories that have begun.
    inventory_scans: u32,
    inventory_step_at: Time,
    /// The session for which `holder_fence` last returned a fence, which the store may not have seen yet.
    last_holder_fence: Option<(BranchId, Epoch)>,
    /// The state shown to operators, and when the drive entered it.
    status: DriveState,
    status_since: Time,
}

impl Drive {
    pub(super) fn new(
        now: Time,
        index: DriveIndex,
        params: DriveParams,
        store: Store,
        boot_id: [u8; 16],
    ) -> Drive {
        Drive {
            index,
            flush_timer: FlushTimer::new(now, !params.volatile_cache || params.settings.power_loss_protected),
            params,
            store,
            earlier_health: None,
            boot_id,
            state: StoreState::Mounting,
            mount: None,
            damage: None,
            failure: None,
            confirmation: Confirmation::Pending { send_at: now, token: None },
            refusal: None,
            sources: BTreeSet::new(),
            deleted: Vec::new(),
            report_deleted_at: now,
            deleted_token: None,
            stored_retention: BTreeMap::new(),
            report_retention_at: now,
            restored_epoch: Epoch::default(),
            inventory: None,
            inventory_scans: 0,
            inventory_step_at: now,
            last_holder_fence: None,
            status: DriveState::Mounting,
            status_since: now,
        }
    }

    /// Returns the id from the superblock, if the drive was ever mounted.
    pub fn id(&self) -> Option<DriveId> {
        self.mount.as_ref().map(|mount| mount.drive)
    }

    /// Like [`Drive::id`], but a mount that has paused counts too.
    pub fn known_id(&self) -> Option<DriveId> {
        self.id().or(self.damage.as_ref().map(|(id, _)| *id))
    }

    /// Returns the drive's id and that of its mount, while the mount is paused.
    pub(super) fn paused(&self) -> Option<(DriveId, MountId)> {
        if self.state != StoreState::Paused {
            return None;
        }
        Some((self.known_id()?, self.params.mount_id))
    }

    /// Returns the I/O layer's handle for the drive.
    pub fn handle(&self) -> u32 {
        self.params.handle
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the sources that receive the drive's broadcasts.
    pub fn sources(&self) -> Vec<Source> {
        self.sources.iter().copied().collect()
    }

    pub(super) fn is_mounting(&self) -> bool {
        self.state == StoreState::Mounting
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.state == StoreState::Mounted
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_mounted()
            && match self.confirmation {
                Confirmation::Confirmed => true,
                Confirmation::Pending { .. } => self.mount.as_ref().is_some_and(|mount| mount.same_boot),
                Confirmation::RolledBack => false,
            }
    }

    /// Returns whether this is the drive at `path` and it failed before its mount completed.
    pub(super) fn failed_to_mount(&self, path: &str) -> bool {
        self.state == StoreState::Failed && self.mount.is_none() && self.params.path == path
    }

    /// Returns whether this is the drive at `path` and it failed while it was mounted.
    pub(super) fn failed_while_mounted(&self, path: &str) -> bool {
        self.mount.is_some() && self.failure.is_some() && self.params.path == path
    }

    /// Returns the stored epoch of `branch` and the node that holds it.
    ///
    /// The node is 0 if the epoch was stored without a fence. The unknown session may still hold a
    /// lease from this node.
    pub fn stored_epoch(&self, branch: BranchId) -> Option<(Epoch, NodeId)> {
        self.store.branch(branch).map(|view| (view.epoch, view.holder))
    }

    pub(super) fn next_wake(&self) -> Time {
        let confirm = match self.confirmation {
            Confirmation::Pending { send_at, .. } if self.is_mounted() => send_at,
            _ => Time::NEVER,
        };
        let deleted = if self.deleted.is_empty() { Time::NEVER } else { self.report_deleted_at };
        let retention = if self.stored_retention.is_empty() { Time::NEVER } else { self.report_retention_at };
        let inventory = if self.inventory.is_some() { self.inventory_step_at } else { Time::NEVER };
        confirm.min(deleted).min(retention).min(inventory).min(self.store.next_wake())
    }

    // Input to the store.

    /// Queues an event for the store.
    pub fn send(&self, outbox: &mut Outbox, event: store::Event) {
        outbox.defer(Task::Store(self.index, event));
    }

    /// Gives the store its portion of `limit`, the bytes of memory for the block maps of all slices of its device.
    ///
    /// The limit is `None` after a restart until metad reports it, and may be far above the default. The store then gets
    /// room for twice the map that it has mounted, so that the cleaner does not rewrite those blocks for nothing.
    pub(super) fn limit_map(&self, outbox: &mut Outbox, limit: Option<u64>) {
        let mut bytes = limit.unwrap_or(MAP_BYTES_DEFAULT) / u64::from(self.params.slices);
        if limit.is_none() && self.is_mounted() {
            bytes = bytes.max(2 * self.store.usage().map_bytes);
        }
        self.send(outbox, store::Event::MapLimit { bytes });
    }

    /// Gives the mounted store `limit` bytes of history memory. Until metad reports the limit, the store gets room for
    /// twice its present use, so that a restart does not make it trade space on the drive for memory.
    pub(super) fn limit_history(&self, outbox: &mut Outbox, limit: Option<u64>) {
        let least = HISTORY_BYTES_DEFAULT / u64::from(self.params.slices);
        let bytes = limit.unwrap_or_else(|| least.max(2 * self.store.usage().history_bytes));
        self.send(outbox, store::Event::HistoryLimit { bytes });
    }

    pub(super) fn run(&mut self, now: Time, event: store::Event) {
        if matches!(event, store::Event::CacheEnabled) {
            self.flush_timer.set_write_through(self.params.settings.power_loss_protected);
        }
        self.flush_timer.on_event(now, &event);
        self.store.handle(now, event);
    }

    /// Returns the store's next effect.
    pub fn poll(&mut self) -> Option<store::Effect> {
        let effect = self.store.poll();
        if let Some(store::Effect::Io { io, op }) = &effect {
            self.flush_timer.on_submit(*io, op);
        }
        effect
    }

    /// Checks whether the store may receive a request.
    pub(super) fn admit(&self, frame: &RequestFrame) -> Result<(), Refusal> {
        match self.state {
            // A drive that was restored from an image lacks acknowledged writes, and would serve old data.
            StoreState::Mounted if self.confirmation == Confirmation::RolledBack => {
                Err(Refusal::DriveNotConfirmed)
            }
            StoreState::Mounted => self.check_against_inventory(frame),
            StoreState::Paused
                if matches!(frame.request, Request::Salvage { .. } | Request::Fingerprint { .. }) =>
            {
                Ok(())
            }
            StoreState::Paused | StoreState::Failed => Err(Refusal::DriveFailed),
            StoreState::Mounting | StoreState::Closed => Err(Refusal::NoDrive),
        }
    }

    /// Refuses a request that would contradict the inventory reported to a restored metad.
    ///
    /// Sessions from before the restore may keep writing. But they can also carry decisions of the lost metad that
    /// the restored one never learns, and those must not take effect:
    ///
    /// - A new session or a smaller in-sync set would let replicas fall behind while the restored metad considers
    ///   them complete.
    /// - Data written to a new replica, or beyond the reported size, would be lost.
    ///
    /// See `docs/internals/consistency.md#metadata-loss`.
    fn check_against_inventory(&self, frame: &RequestFrame) -> Result<(), Refusal> {
        let Scope { branch, chunk, epoch, .. } = frame.scope;
        // The restored metad has granted this epoch itself. Without a restore, every epoch passes.
        if epoch >= self.restored_epoch {
            return Ok(());
        }

        let changes_size = |size| self.store.branch(branch).is_none_or(|stored| stored.size != size);
        match &frame.request {
            Request::ResyncBegin { attempt } if changes_size(attempt.size) => {
                return Err(Refusal::ResyncAborted);
            }
            Request::Survey { size, .. } if changes_size(*size) => return Err(Refusal::ResyncAborted),
            Request::Create { info, chunks } => {
                let adds_replica = chunks.iter().any(|new| self.store.replica(branch, new.chunk).is_none());
                if adds_replica || changes_size(info.geometry.size) {
                    return Err(Refusal::UnknownReplica);
                }
            }
            Request::Fence { .. } => {
                // A session that the inventory already shows may repeat its fence.
                if let Some((stored_epoch, _)) = self.stored_epoch(branch)
                    && epoch > stored_epoch
                {
                    return Err(Refusal::OldEpoch);
                }
            }
            Request::Configure { configuration } => {
                // A configuration lists a chunk's replicas. Those that are in-sync have every acknowledged write.
                let stays_in_sync =
                    |location| configuration.in_sync().any(|member| member.location == location);
                if let Some(stored) = self.store.configuration(branch, chunk)
                    && stored.in_sync().any(|member| !stays_in_sync(member.location))
                {
                    return Err(Refusal::OldEpoch);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns a fence to submit right after `frame`, if that request brings a new epoch to the drive.
    ///
    /// Only a fence records the session's node. Without that record, the node's next session would have to wait out an
    /// unknown node's lease after a restart. This fence need not wait for leases itself: either the session has
    /// finished its recovery, or the drive had no replica on which an older one could rely. It cancels nothing
    /// either, because the session has not written to the drive yet.
    pub fn holder_fence(&mut self, holder: NodeId, frame: &RequestFrame) -> Option<RequestFrame> {
        let Scope { drive, branch, epoch, .. } = frame.scope;
        let size = match (&frame.request, self.stored_epoch(branch)) {
            (Request::ResyncBegin { attempt }, Some((stored, _))) if stored < epoch => attempt.size,
            (Request::Survey { size, .. }, Some((stored, _))) if stored < epoch => *size,
            (Request::Create { info, .. }, None) => info.geometry.size,
            _ => return None,
        };

        // Several requests can arrive before the store has seen the first fence, and one fence is enough.
        if self.last_holder_fence == Some((branch, epoch)) {
            return None;
        }
        self.last_holder_fence = Some((branch, epoch));

        // A session's own tokens and fence numbers start at 1, so it cannot mistake the report for one that it
        // awaits.
        let scope = Scope { drive, branch, epoch, ..Scope::default() };
        Some(RequestFrame { token: 0, scope, request: Request::Fence { number: 0, holder, size } })
    }

    /// Queues an admitted request for the store.
    pub fn submit(&mut self, outbox: &mut Outbox, source: Source, mut frame: Box<RequestFrame>) {
        if frame.scope.epoch < self.restored_epoch {
            // Watermarks tell the drive up to which write all in-sync replicas agree. This session may have dropped a
            // replica that the restored metad still considers in-sync. Without the watermarks, the next session
            // compares these writes on all replicas.
            frame.scope.watermarks = Watermarks::default();
        }
        self.sources.insert(source);
        self.send(outbox, store::Event::Request { source, frame });
    }

    pub(super) fn on_source_closed(&mut self, outbox: &mut Outbox, source: Source) {
        if self.sources.remove(&source) {
            self.send(outbox, store::Event::SourceClosed { source });
        }
    }

    // Lifecycle.

    pub(super) fn on_mounted(&mut self, now: Time, mount: MountInfo) {
        self.state = StoreState::Mounted;
        self.mount = Some(mount);
        self.confirmation = Confirmation::Pending { send_at: now, token: None };
        self.update_status(now);
    }

    pub fn on_paused(&mut self, damage: Failure) {
        let id = self.store.drive_id().expect("a mount pauses after its replay");
        self.state = StoreState::Paused;
        self.damage = Some((id, damage));
    }

    /// Lets a paused mount go on.
    pub(super) fn accept_damage(&mut self, outbox: &mut Outbox) {
        self.state = StoreState::Mounting;
        self.send(outbox, store::Event::AcceptDamage);
    }

    /// Ends a paused mount as an ordinary one would have ended.
    pub(super) fn refuse_damage(&self, outbox: &mut Outbox) {
        if let (StoreState::Paused, Some((_, damage))) = (self.state, &self.damage) {
            self.send(outbox, store::Event::Fail(damage.clone()));
        }
    }

    pub fn on_failed(&mut self, now: Time, outbox: &mut Outbox, failure: Failure) {
        self.state = StoreState::Failed;
        self.failure = Some(failure.clone());
        self.update_status(now);
        outbox.emit(Effect::DriveFailed { handle: self.handle(), failure });
    }

    /// Frees most of the memory of a drive that has failed.
    pub(super) fn release_if_failed(&mut self) {
        self.store.release_if_failed();
    }

    pub fn on_grown(&mut self, outbox: &mut Outbox, result: Result<u64, LayoutError>) {
        if let (Some(mount), Ok(capacity)) = (&mut self.mount, &result) {
            mount.capacity = *capacity;
        }
        outbox.emit(Effect::DriveGrown { handle: self.handle(), result });
    }

    pub fn on_closed(&mut self, now: Time) {
        self.state = StoreState::Closed;
        self.update_status(now);
    }

    /// Fails the drive, even during its mount. Only a removal replaces an earlier failure.
    pub(super) fn stop(&mut self, now: Time, failure: Failure, outbox: &mut Outbox) {
        match self.state {
            StoreState::Mounting | StoreState::Paused | StoreState::Mounted => {
                self.send(outbox, store::Event::Fail(failure))
            }
            StoreState::Failed if failure == Failure::Removed => self.on_removed(now, outbox),
            StoreState::Failed | StoreState::Closed => {}
        }
    }

    /// Stops using a drive that the operator has removed from the cluster.
    pub(super) fn on_removed(&mut self, now: Time, outbox: &mut Outbox) {
        match self.state {
            StoreState::Mounted => self.send(outbox, store::Event::Fail(Failure::Removed)),
            // A failed store ignores further events, so the new cause is recorded directly.
            StoreState::Failed => self.on_failed(now, outbox, Failure::Removed),
            StoreState::Mounting | StoreState::Paused | StoreState::Closed => {}
        }
    }

    // Reports to metad.

    /// Schedules a report of replicas that the store has deleted.
    pub fn on_replicas_deleted(&mut self, now: Time, replicas: Vec<StoredReplica>) {
        // metad repeats its order until it has the report, and the store confirms each repetition.
        let known = proto::Set::from_iter(self.deleted.iter().copied());
        if known.is_empty() {
            self.report_deleted_at = now;
        }
        self.deleted.extend(replicas.into_iter().filter(|replica| !known.contains(replica)));
    }

    /// Schedules a report of a retention list that the store has flushed.
    pub fn on_retention_stored(&mut self, now: Time, branch: BranchId, index: CommitIndex) {
        if self.stored_retention.is_empty() {
            self.report_retention_at = now + RETENTION_REPORT_DELAY;
        }
        let newest = self.stored_retention.entry(branch).or_insert(index);
        *newest = index.max(*newest);
    }

    /// Sends the reports and the confirmation request that are due.
    pub(super) fn maintain(&mut self, now: Time, node: NodeId, metad: &mut MetadClient, outbox: &mut Outbox) {
        self.advance_inventory(now, node, metad, outbox);
        self.report_retention(now, metad, outbox);
        self.report_deleted(now, metad, outbox);
        self.request_confirmation(now, node, metad, outbox);
    }

    /// Tells metad which retention lists (the snapshots to keep of a branch) the drive has stored.
    fn report_retention(&mut self, now: Time, metad: &mut MetadClient, outbox: &mut Outbox) {
        if now < self.report_retention_at {
            return;
        }
        let drive = self.id().unwrap_or(DriveId(0));
        for (branch, index) in std::mem::take(&mut self.stored_retention) {
            metad.notify(outbox, MetaRequest::RetentionStored { drive, branch, index });
        }
    }

    /// Reports the oldest deleted replicas. They stay in the list until metad acknowledges the report.
    fn report_deleted(&mut self, now: Time, metad: &mut MetadClient, outbox: &mut Outbox) {
        if self.deleted.is_empty() || now < self.report_deleted_at {
            return;
        }
        self.report_deleted_at = now + RESEND_INTERVAL;

        let drive = self.id().unwrap_or(DriveId(0));
        let count = self.deleted.len().min(REPLICAS_MAX);
        let request = MetaRequest::Deleted { drive, replicas: self.deleted[..count].to_vec() };
        let token = metad.request(outbox, Purpose::ReportDeleted(self.index, count), request);

        // Each acknowledgement removes a prefix of the list. If two reports were outstanding, the second
        // acknowledgement could remove replicas that were never reported.
        if let Some(previous) = self.deleted_token.replace(token) {
            metad.take(previous);
        }
    }

    /// Sends the mount history of a mounted drive to metad, until there is a verdict on it.
    fn request_confirmation(
        &mut self,
        now: Time,
        node: NodeId,
        metad: &mut MetadClient,
        outbox: &mut Outbox,
    ) {
        let (StoreState::Mounted, Some(mount)) = (self.state, &self.mount) else { return };
        let Confirmation::Pending { send_at, .. } = self.confirmation else { return };
        if now < send_at {
            return;
        }

        let request = MetaRequest::DriveMounted {
            node,
            drive: mount.drive,
            mounts: mount.mounts.clone(),
            capacity: mount.capacity,
            replicas: mount.replicas.clone(),
            path: self.params.path.clone(),
        };
        // Earlier requests stay outstanding, so that a slow metad can still confirm the drive.
        let token = Some(metad.request(outbox, Purpose::ConfirmDrive(self.index), request));
        self.confirmation = Confirmation::Pending { send_at: now + RESEND_INTERVAL, token };
    }

    /// Handles the response to a report of the first `count` deleted replicas.
    pub fn on_deleted_response(&mut self, now: Time, count: usize, response: &MetaResponse) {
        if *response == MetaResponse::Ok {
            // The list is only appended to, and only the latest report is outstanding, so the prefix is unchanged.
            self.deleted.drain(..count);
            self.deleted_token = None;
            self.report_deleted_at = now;
        }
    }

    /// Handles the response to a confirmation request. Returns `true` if a mounted drive has just been confirmed.
    pub fn on_confirmation_response(
        &mut self,
        now: Time,
        token: u64,
        response: &MetaResponse,
        metad: &mut MetadClient,
        outbox: &mut Outbox,
    ) -> bool {
        let Confirmation::Pending { token: latest, .. } = self.confirmation else { return false };
        let drive = self.id().unwrap_or(DriveId(0));
        let retry_after = |delay| Confirmation::Pending { send_at: now + delay, token: None };
        match response {
            // The timeout of an earlier request is irrelevant while a later one is outstanding.
            MetaResponse::Unavailable if latest != Some(token) => return false,
            MetaResponse::DriveConfirmed { drive: confirmed } if *confirmed == drive => {
                self.confirmation = Confirmation::Confirmed;
                self.refusal = None;
                metad.expedite_heartbeat(now);
            }
            MetaResponse::Refused(MetaRefusal::Removed { .. }) => {
                self.send(outbox, store::Event::Fail(Failure::Removed));
            }
            MetaResponse::Refused(MetaRefusal::RolledBack) => {
                self.confirmation = Confirmation::RolledBack;
                outbox.notice(Notice::DriveRolledBack { drive });
            }
            MetaResponse::Refused(refusal) => {
                self.confirmation = retry_after(REFUSED_RETRY_INTERVAL);
                // The request is retried indefinitely, so log only when the reason changes.
                if self.refusal.as_ref() != Some(refusal) {
                    self.refusal = Some(refusal.clone());
                    outbox.notice(Notice::DriveNotConfirmed { drive, refusal: refusal.clone() });
                }
            }
            _ => self.confirmation = retry_after(RETRY_INTERVAL),
        }
        self.update_status(now);

        let confirmed = self.is_mounted() && self.confirmation == Confirmation::Confirmed;
        if confirmed {
            self.send(outbox, store::Event::Confirmed);
        }
        confirmed
    }

    /// Begins to report the drive's contents to a metad whose epochs start at `min_epoch`. From now on, and so between
    /// the steps of the inventory too, requests from older epochs are checked by `check_against_inventory`.
    pub fn report_inventory(&mut self, now: Time, min_epoch: Epoch) {
        // metad repeats its request, which must not keep a long inventory from ending.
        if self.inventory.is_some() && self.restored_epoch == min_epoch {
            return;
        }
        self.restored_epoch = min_epoch;
        self.inventory_scans += 1;
        self.inventory = Some(Inventory::Collecting(InventoryScan::new(&self.store, REPLICAS_MAX)));
        self.inventory_step_at = now;
    }

    /// Takes the next step of the inventory, if it is due.
    fn advance_inventory(&mut self, now: Time, node: NodeId, metad: &mut MetadClient, outbox: &mut Outbox) {
        // metad does not count an unfinished inventory, and asks the next mount again.
        if !self.is_mounted() {
            self.inventory = None;
        }
        if self.inventory.is_none() || now < self.inventory_step_at {
            return;
        }
        self.inventory_step_at = now + INVENTORY_STEP_INTERVAL;

        if let Some(Inventory::Collecting(scan)) = &mut self.inventory
            && let Some(parts) = scan.step(&self.store)
        {
            self.inventory = Some(Inventory::Sending { parts, next: 0 });
        }

        let Some(Inventory::Sending { parts, next }) = &mut self.inventory else { return };
        let mount = self.mount.as_ref().expect("the drive is mounted");
        let request = MetaRequest::Inventory {
            node,
            drive: mount.drive,
            min_epoch: self.restored_epoch,
            mounts: mount.mounts.clone(),
            scan: self.inventory_scans,
            part: *next,
            parts: u32::try_from(parts.len()).expect("there are fewer parts than copies"),
            branches: std::mem::take(&mut parts[*next as usize]),
        };
        metad.notify(outbox, request);

        *next += 1;
        if *next as usize == parts.len() {
            self.inventory = None;
        }
    }

    // Status.

    fn update_status(&mut self, now: Time) {
        let status = match self.state {
            StoreState::Mounting | StoreState::Paused => DriveState::Mounting,
            StoreState::Failed => {
                DriveState::Failed(self.failure.clone().expect("a failed drive has a failure"))
            }
            StoreState::Closed => DriveState::Closed,
            StoreState::Mounted if self.confirmation == Confirmation::RolledBack => DriveState::RolledBack,
            StoreState::Mounted if self.is_serving() => DriveState::Serving,
            StoreState::Mounted => DriveState::AwaitingConfirmation { refusal: self.refusal.clone() },
        };
        if std::mem::discriminant(&status) != std::mem::discriminant(&self.status) {
            self.status_since = now;
        }
        self.status = status;
    }

    /// Describes the drive for peers. Returns `None` if it was never mounted or is closed.
    ///
    /// A branch is *in doubt* if the drive may have lost unflushed writes of it. It is *uncompared* if its replicas have not
    /// been compared with their peers since a crash.
    pub(super) fn hello(&self) -> Option<DriveHello> {
        if self.state == StoreState::Closed {
            return None;
        }
        Some(DriveHello {
            // A paused drive is listed, so that the requests of read-backs find its shard.
            drive: self.id().or(self.paused().map(|(id, _)| id))?,
            failed: matches!(self.state, StoreState::Paused | StoreState::Failed),
            serving: self.is_serving(),
            in_doubt: if self.is_mounted() { self.store.in_doubt() } else { Vec::new() },
            uncompared: if self.is_mounted() { self.store.uncompared() } else { Vec::new() },
        })
    }

    /// Describes the drive for a heartbeat. Returns `None` if it was never mounted, is closed or was removed.
    pub(super) fn heartbeat_status(&self, round: u64) -> Option<DriveStatus> {
        if self.failure == Some(Failure::Removed) {
            return None;
        }
        let mount = self.mount.as_ref()?;
        let DriveHello { drive, failed, serving, in_doubt, uncompared } = self.hello()?;
        let mut status = DriveStatus {
            drive,
            failed,
            serving,
            capacity: mount.capacity,
            used: 0,
            saved: 0,
            expanding: 0,
            grown_by: 0,
            free_replica_slots: u32::MAX,
            path: self.params.path.clone(),
            in_doubt,
            uncompared,
            bad_blocks: Vec::new(),
            damage: Default::default(),
            scrub_percent: 0,
            health: self.health(),
            largest: Vec::new(),
            history: HistoryMemory::default(),
        };

        if self.is_mounted() {
            let usage = self.store.usage();
            // Overwrites on a full drive use a reserve beyond the capacity.
            status.used = usage.used_bytes.min(mount.capacity);
            status.saved = usage.saved_bytes;
            status.expanding = usage.expanding_bytes;
            status.largest = self.store.largest_replicas(round);
            status.history = HistoryMemory {
                bytes: usage.history_bytes,
                limit: usage.history_limit,
                padded_layers: usage.padded_layers,
                shares: self.store.history_by_branch(),
                is_freeing: self.store.is_freeing(),
            };
            status.damage = self.store.damage_reports();
            status.free_replica_slots = usage.replicas_left;
            status.bad_blocks = self.store.damage();
            status.scrub_percent = u8::try_from(usage.scrub_percent).unwrap_or(100);
        }
        Some(status)
    }

    /// Returns the errors and scrubs of this mount, together with those of the mounts that it continues.
    pub(super) fn health(&self) -> DriveHealth {
        DriveHealth {
            since: self.earlier_health.map_or(self.params.mount_id, |earlier| earlier.since),
            counts: self.earlier_health.unwrap_or_default().counts + self.store.counts(),
            requested_scrub: self.store.requested_scrub(),
            is_scrubbed: self.store.is_scrubbed(),
            is_remounted: self.earlier_health.is_some(),
            boot_id: self.boot_id,
        }
    }

    /// Continues the counts of the drive's previous mount.
    pub(super) fn continue_counts(&mut self, earlier: DriveHealth) {
        self.earlier_health = Some(earlier);
    }

    /// Returns the drive's median flush latency, if it serves and has been measured.
    pub(super) fn flush_latency(&self) -> Option<Span> {
        if self.is_serving() { self.flush_timer.median() } else { None }
    }

    /// Describes the drive for the admin socket and metrics.
    pub(super) fn view(&self) -> DriveView {
        let mut view = DriveView {
            handle: self.handle(),
            drive: self.id().unwrap_or(DriveId(0)),
            state: self.status.clone(),
            since: self.status_since,
            mount_resolved: !matches!(self.confirmation, Confirmation::Pending { .. })
                || self.state == StoreState::Failed,
            journal: JournalUsage::default(),
            corruption: CorruptionCounters::default(),
            map: MapUsage::default(),
            layout: None,
        };

        if self.is_mounted() {
            let usage = self.store.usage();
            let block = BLOCK as u64;
            view.layout = self.store.layout().cloned();
            view.journal = JournalUsage {
                used_bytes: usage.journal_used * block,
                size_bytes: usage.journal_capacity * block,
                data_bytes: usage.data_bytes,
                write_through: usage.write_through,
            };
            view.corruption = CorruptionCounters {
                bad_blocks: usage.bad_blocks as u64,
                found_blocks: usage.bad_blocks_found,
                repaired_blocks: usage.blocks_repaired,
                scrubbed_bytes: usage.scrubbed_bytes,
            };
            view.map = MapUsage {
                loose_blocks: usage.loose_blocks,
                map_bytes: usage.map_bytes,
                limit_bytes: usage.map_limit,
                checksum_cache_limit_bytes: usage.checksum_cache_limit,
                history_bytes: usage.history_bytes,
                history_limit_bytes: usage.history_limit,
                padded_layers: usage.padded_layers,
                table_bytes: usage.table_bytes,
                cleaned_bytes: usage.cleaned_bytes,
                rewritten_bytes: usage.rewritten_bytes,
                checksum_reads: usage.checksum_reads,
                mount_read_bytes: usage.mount_read_bytes,
                busy: usage.busy,
            };
        }
        view
    }
}
