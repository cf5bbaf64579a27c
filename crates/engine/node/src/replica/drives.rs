//! The set of local drives.
//!
//! `Node` adds a drive here when the I/O layer has opened it, and looks it up for each request, each completed I/O and
//! each command from metad, the metadata service. Every drive has a *store*, the state machine that keeps its
//! *replicas* (copies of chunks of volumes). Two of metad's commands free data: a *delete command* names replicas to
//! erase, and a *retention list* names the snapshots of a volume that must be kept. This module only forwards them, and
//! the store checks them.
//!
//! A drive is addressed in three ways: by the I/O layer's handle, by the [`DriveId`] in its superblock (known
//! only once it is mounted), and internally by [`DriveIndex`]. This module keeps those mappings, the settings that
//! apply to all drives, and metad's commands for drives that are not mounted yet.
//!
//! Invariant: at most one mounted drive has a given `DriveId`.

use super::drive::Drive;
use crate::event::{DriveParams, Effect, NodeParams};
use crate::ids::DriveIndex;
use crate::metad::MetadClient;
use crate::outbox::Outbox;
use crate::peer::Leases;
use crate::status::DriveView;
use proto::bugs::Bug;
use proto::control::{DriveStatus, MetaRequest, StoredReplica};
use proto::limits::{
    CHECKSUM_CACHE_DIVISOR, FULL_PERCENT_DEFAULT, HISTORY_BYTES_DEFAULT, HISTORY_MEMORY_DIVISOR,
    MAP_BYTES_DEFAULT, SCRUB_DEFAULT, SETTLE_TIME_DEFAULT,
};
use proto::message::{DriveHello, RequestFrame};
use proto::{BranchId, DriveId, LogIndex, Map, MountId, NodeId, Refusal, RetentionList, Span, Time};
use std::collections::BTreeMap;
use store::event::{Failure, MountInfo};
use store::layout::LayoutError;
use store::{MountParams, Source, Store};

/// A rescue has ended if metad has not mentioned it for this long.
const RESCUE_TIMEOUT: Span = Span::secs(30);

/// All drives that have been added, including failed and closed ones.
pub(crate) struct Drives {
    all: Vec<Drive>,
    /// The most recently mounted drive with each id.
    by_id: Map<DriveId, DriveIndex>,
    by_handle: BTreeMap<u32, DriveIndex>,
    /// The latest delete command for each drive that is not mounted.
    deferred_deletes: BTreeMap<DriveId, (LogIndex, Vec<StoredReplica>)>,
    /// The newest retention lists for each drive that is not mounted.
    deferred_retention: BTreeMap<DriveId, BTreeMap<BranchId, RetentionList>>,
    /// The fill level, in percent, above which drives allocate no space for guests.
    full_percent: u8,
    /// The duration of one scrub pass over a drive.
    scrub_period: Span,
    /// How long data must go without a write before a drive packs it.
    settle_time: Span,
    /// The bytes of memory for the block map of each whole drive, or `None` until metad has reported them.
    map_limit: Option<u64>,
    /// In bytes.
    host_memory: u64,
    /// The bytes of the host's default checksum cache for each drive that metad has reported.
    checksum_caches: BTreeMap<DriveId, u64>,
    /// The bytes of history memory for each drive that metad has reported.
    history_limits: BTreeMap<DriveId, u64>,
    /// The drives whose store received input in this event loop iteration.
    active: Vec<DriveIndex>,
    /// Until this time, a drive that has lost flushed metadata pauses its mount instead of failing.
    rescue_ends: Time,
}

impl std::ops::Index<DriveIndex> for Drives {
    type Output = Drive;
    fn index(&self, index: DriveIndex) -> &Drive {
        &self.all[index.0]
    }
}

impl std::ops::IndexMut<DriveIndex> for Drives {
    fn index_mut(&mut self, index: DriveIndex) -> &mut Drive {
        &mut self.all[index.0]
    }
}

/// Divides `bytes` among drives in proportion to their `weights`.
fn divide(bytes: u64, weights: &[(DriveId, u64)]) -> BTreeMap<DriveId, u64> {
    let total: u128 = weights.iter().map(|(_, weight)| u128::from(*weight)).sum();
    let portion = |&(id, weight): &(DriveId, u64)| {
        let portion = (u128::from(bytes) * u128::from(weight)).checked_div(total)?;
        Some((id, u64::try_from(portion).ok()?))
    };
    weights.iter().filter_map(portion).collect()
}

/// Gives each slice the average of the `weights` of its drive's slices.
fn even_out(weights: &[(DriveId, u64)]) -> Vec<(DriveId, u64)> {
    let whole = |slice: DriveId| slice.whole(|whole| weights.iter().any(|(id, _)| *id == whole));
    let average = |id: DriveId| {
        let siblings = weights.iter().filter(|(other, _)| whole(*other) == whole(id));
        let count = siblings.clone().count() as u64;
        siblings.map(|(_, weight)| weight / count).sum()
    };
    weights.iter().map(|&(id, _)| (id, average(id))).collect()
}

impl Drives {
    /// `host_memory` is in bytes.
    pub fn new(host_memory: u64) -> Drives {
        Drives {
            all: Vec::new(),
            by_id: Map::default(),
            by_handle: BTreeMap::new(),
            deferred_deletes: BTreeMap::new(),
            deferred_retention: BTreeMap::new(),
            full_percent: FULL_PERCENT_DEFAULT,
            scrub_period: SCRUB_DEFAULT,
            settle_time: SETTLE_TIME_DEFAULT,
            map_limit: None,
            host_memory,
            checksum_caches: BTreeMap::new(),
            history_limits: BTreeMap::new(),
            active: Vec::new(),
            rescue_ends: Time::ZERO,
        }
    }

    // Lookup.

    pub fn with_handle(&self, handle: u32) -> Option<&Drive> {
        self.by_handle.get(&handle).map(|index| &self[*index])
    }

    /// Returns the drive with this id if it is mounted.
    pub fn mounted(&mut self, id: DriveId) -> Option<&mut Drive> {
        self.by_id.get(&id).map(|index| &mut self.all[index.0]).filter(|drive| drive.is_mounted())
    }

    /// Returns the store of the drive with this id if the drive is serving.
    pub fn serving_store(&self, id: DriveId) -> Option<&Store> {
        self.by_id.get(&id).map(|index| &self[*index]).filter(|drive| drive.is_serving()).map(Drive::store)
    }

    /// Returns the drive with this id if its mount is paused.
    fn paused(&self, id: DriveId) -> Option<DriveIndex> {
        self.all
            .iter()
            .position(|drive| drive.paused().is_some_and(|(paused, _)| paused == id))
            .map(DriveIndex)
    }

    /// Returns the drive with this id if it is serving, or if its mount is paused.
    pub fn readable(&self, id: DriveId) -> Option<&Drive> {
        let serving = self.by_id.get(&id).copied().filter(|index| self[*index].is_serving());
        serving.or_else(|| self.paused(id)).map(|index| &self[index])
    }

    /// Returns the drive that a request addresses, or the reason for refusing the request.
    pub fn admit(&mut self, frame: &RequestFrame) -> Result<&mut Drive, Refusal> {
        let index = match self.by_id.get(&frame.scope.drive).copied() {
            Some(index) if self[index].is_mounted() => index,
            earlier => self.paused(frame.scope.drive).or(earlier).ok_or(Refusal::NoDrive)?,
        };
        self[index].admit(frame)?;
        Ok(&mut self[index])
    }

    pub fn all_mounted(&self) -> impl Iterator<Item = &Drive> {
        self.all.iter().filter(|drive| drive.is_mounted())
    }

    pub fn any_mounting(&self) -> bool {
        self.all.iter().any(Drive::is_mounting)
    }

    // Lifecycle.

    /// Adds a drive and starts mounting it. The caller must poll the drive for the store's first effects.
    pub fn add(
        &mut self,
        now: Time,
        node: &NodeParams,
        params: DriveParams,
        outbox: &mut Outbox,
    ) -> DriveIndex {
        assert!(!self.by_handle.contains_key(&params.handle), "drive handle {} is in use", params.handle);

        // A failed drive keeps its entry. Each new mount would otherwise cost the memory of one more drive.
        for drive in &mut self.all {
            drive.release_if_failed();
        }

        let mount = if now < self.rescue_ends { Store::for_rescue } else { Store::new };
        let store = mount(MountParams {
            size: params.size,
            boot_id: Self::effective_boot_id(node, &params),
            has_failed: self.has_failed(&params),
            cluster: node.cluster,
            node: node.node,
            mount_id: params.mount_id,
            volatile_cache: params.volatile_cache,
            now,
        });

        // A retry after a failed mount reuses the slot, which nothing else refers to, so retries do not pile up.
        let retried = self.all.iter().position(|drive| drive.failed_to_mount(&params.path));
        let index = DriveIndex(retried.unwrap_or(self.all.len()));
        self.by_handle.insert(params.handle, index);
        let settings = params.settings;
        let drive = Drive::new(now, index, params, store, node.boot_id);

        drive.send(outbox, store::Event::Device(settings));
        drive.send(outbox, store::Event::FullThreshold { percent: self.full_percent });
        // The drive's portion depends on its id. Until the mount has read that, the store gets no limit. A store
        // above its limit saves memory by giving each small write a whole 64 KiB extent, which wastes space.
        drive.send(outbox, store::Event::HistoryLimit { bytes: u64::MAX });
        drive.limit_map(outbox, self.map_limit);

        if retried.is_some() {
            let previous = std::mem::replace(&mut self[index], drive);
            self.by_handle.remove(&previous.handle());
        } else {
            self.all.push(drive);
        }
        index
    }

    /// Returns the boot id to pass to a drive's store.
    ///
    /// A store that finds the same boot id as at its last mount assumes that unflushed writes have survived. That
    /// does not hold if the disk was unplugged. Its sequence number is mixed in, so that this looks like a power loss.
    fn effective_boot_id(node: &NodeParams, params: &DriveParams) -> [u8; 16] {
        let mut boot_id = node.boot_id;
        for (byte, mask) in boot_id.iter_mut().zip(params.disk_sequence.to_le_bytes()) {
            *byte ^= mask;
        }
        boot_id
    }

    /// Returns whether a drive has failed under this or an earlier process.
    ///
    /// Its store must then mount as after a power loss, because the drive may have lost its write cache. Otherwise a
    /// guest's next flush would succeed without the lost writes.
    fn has_failed(&self, params: &DriveParams) -> bool {
        let failed_here = self.all.iter().any(|drive| drive.failed_while_mounted(&params.path));
        if failed_here {
            return !Bug::TrustRetriedDrive.fires();
        }
        params.previously_failed && !Bug::TrustFailedDrive.fires()
    }

    /// Puts a newly mounted drive into service. Returns `false`, and fails the drive, if its id is already in use.
    pub fn on_mounted(
        &mut self,
        now: Time,
        index: DriveIndex,
        mount: MountInfo,
        leases: &mut Leases,
        outbox: &mut Outbox,
    ) -> bool {
        let id = mount.drive;
        if let Some(&previous) = self.by_id.get(&id) {
            if self[previous].is_mounted() {
                // One of the two is a copy. The node cannot tell which has the current data, and keeps the first.
                self[index].send(outbox, store::Event::Fail(Failure::DuplicateId));
                return false;
            }
            // The drive was added again after a failure. Retire its previous entry.
            self[previous].on_closed(now);
            let earlier = self[previous].health();
            self[index].continue_counts(earlier);
        }

        self.by_id.insert(id, index);
        let drive = &mut self.all[index.0];
        drive.on_mounted(now, mount);

        // Read leases are granted only for the newest known epoch (session number) of a volume. Without the drive's
        // records, this node could renew the lease of a session that the drive has already fenced.
        for (branch, epoch) in drive.store().epochs() {
            leases.record_epoch(branch, epoch);
        }

        // The store now gets the commands and settings that arrived before it was mounted.
        if let Some((log_index, replicas)) = self.deferred_deletes.remove(&id) {
            drive.send(outbox, store::Event::Delete { replicas, index: log_index });
        }
        for list in self.deferred_retention.remove(&id).unwrap_or_default().into_values() {
            drive.send(outbox, store::Event::Retention(list));
        }
        drive.send(outbox, store::Event::Scrub { period: self.scrub_period });
        drive.send(outbox, store::Event::SettleTime(self.settle_time));
        drive.limit_map(outbox, self.map_limit);
        drive.limit_history(outbox, self.history_limits.get(&id).copied());

        outbox.emit(Effect::DriveMounted { handle: drive.handle(), drive: id });
        self.limit_checksum_caches(outbox);
        true
    }

    /// Stops using a drive that the operator has removed from the cluster.
    pub fn on_removed(&mut self, now: Time, id: DriveId, outbox: &mut Outbox) {
        if let Some(&index) = self.by_id.get(&id) {
            self[index].on_removed(now, outbox);
        }
    }

    /// Stops a drive for a reason that its store cannot see.
    pub fn stop(&mut self, now: Time, handle: u32, failure: Failure, outbox: &mut Outbox) {
        let Some(&index) = self.by_handle.get(&handle) else { return };
        self[index].stop(now, failure, outbox);
    }

    /// Adds a range of its device to a drive that is serving.
    pub fn grow(&self, handle: u32, offset: u64, length: u64, outbox: &mut Outbox) {
        match self.with_handle(handle).filter(|drive| drive.is_serving()) {
            Some(drive) => drive.send(outbox, store::Event::Grow { offset, length }),
            None => outbox.emit(Effect::DriveGrown { handle, result: Err(LayoutError::Busy) }),
        }
    }

    /// Notifies the stores that have received requests from `source` that it has closed.
    pub fn on_source_closed(&mut self, source: Source, outbox: &mut Outbox) {
        for drive in &mut self.all {
            drive.on_source_closed(outbox, source);
        }
    }

    // Commands from metad.

    /// Notes that a rescue is in progress, and continues the `accepted` mounts. Returns the report for metad, if there
    /// is anything to report.
    pub fn on_rescue(
        &mut self,
        now: Time,
        node: NodeId,
        accepted: &[MountId],
        outbox: &mut Outbox,
    ) -> Option<MetaRequest> {
        self.rescue_ends = now + RESCUE_TIMEOUT;
        for drive in &mut self.all {
            if drive.paused().is_some_and(|(_, mount)| accepted.contains(&mount)) {
                drive.accept_damage(outbox);
            }
        }

        let paused = Vec::from_iter(self.all.iter().filter_map(Drive::paused));
        let is_mounting = self.any_mounting();
        (is_mounting || !paused.is_empty()).then_some(MetaRequest::DamagedDrives {
            node,
            paused,
            is_mounting,
        })
    }

    /// Deletes replicas on a drive, or defers the command until the drive is mounted. `index` is the
    /// position in metad's Raft log to which the command belongs.
    pub fn delete_replicas(
        &mut self,
        id: DriveId,
        replicas: Vec<StoredReplica>,
        index: LogIndex,
        outbox: &mut Outbox,
    ) {
        match self.mounted(id) {
            Some(drive) => drive.send(outbox, store::Event::Delete { replicas, index }),
            // Replacing an earlier command is harmless, because metad repeats it until the drive reports the deletion.
            None => {
                self.deferred_deletes.insert(id, (index, replicas));
            }
        }
    }

    /// Passes retention lists to a drive, or keeps the newest of each branch until the drive is mounted.
    pub fn set_retention(&mut self, id: DriveId, lists: Vec<RetentionList>, outbox: &mut Outbox) {
        for list in lists {
            if let Some(drive) = self.mounted(id) {
                drive.send(outbox, store::Event::Retention(list));
                continue;
            }

            // An older list must not replace a newer one, because it lacks the snapshots that were taken since.
            let deferred = self.deferred_retention.entry(id).or_default();
            if deferred.get(&list.branch).is_none_or(|previous| previous.index < list.index) {
                deferred.insert(list.branch, list);
            }
        }
    }

    pub fn set_settle_time(&mut self, time: Span, outbox: &mut Outbox) {
        if self.settle_time == time {
            return;
        }
        self.settle_time = time;
        for drive in self.all_mounted() {
            drive.send(outbox, store::Event::SettleTime(time));
        }
    }

    pub fn set_scrub_period(&mut self, period: Span, outbox: &mut Outbox) {
        if self.scrub_period == period {
            return;
        }
        self.scrub_period = period;
        for drive in self.all_mounted() {
            drive.send(outbox, store::Event::Scrub { period });
        }
    }

    pub fn set_full_percent(&mut self, percent: u8, outbox: &mut Outbox) {
        self.full_percent = percent;
        for drive in &self.all {
            drive.send(outbox, store::Event::FullThreshold { percent });
        }
    }

    /// Limits each drive's block map, the index in memory of its small overwrites.
    pub fn set_map_limit(&mut self, bytes: u64, outbox: &mut Outbox) {
        if self.map_limit == Some(bytes) {
            return;
        }
        self.map_limit = Some(bytes);
        for drive in &self.all {
            drive.limit_map(outbox, Some(bytes));
        }
        self.limit_checksum_caches(outbox);
    }

    /// Lets the checksum caches follow the host's memory, unless the administrator has limited the drives' memory.
    fn limit_checksum_caches(&self, outbox: &mut Outbox) {
        for drive in self.all_mounted() {
            let Some(portion) = drive.id().and_then(|id| self.checksum_caches.get(&id)) else { continue };
            let bytes = if self.map_limit == Some(MAP_BYTES_DEFAULT) { *portion } else { 0 };
            drive.send(outbox, store::Event::ChecksumCache { bytes });
        }
    }

    /// Divides `bytes` of history memory, or else the default, in proportion to the `weights` of the host's drives.
    /// That memory indexes the small writes that follow snapshots. The checksum cache is divided among the drives in the
    /// same way, but evenly among their slices.
    pub fn set_history_limit(&mut self, bytes: Option<u64>, weights: &[(DriveId, u64)], outbox: &mut Outbox) {
        let default = (self.host_memory / HISTORY_MEMORY_DIVISOR).max(HISTORY_BYTES_DEFAULT);
        self.history_limits = divide(bytes.unwrap_or(default), weights);
        self.checksum_caches = divide(self.host_memory / CHECKSUM_CACHE_DIVISOR, &even_out(weights));
        self.limit_checksum_caches(outbox);

        for drive in self.all_mounted() {
            if let Some(limit) = drive.id().and_then(|id| self.history_limits.get(&id)) {
                drive.limit_history(outbox, Some(*limit));
            }
        }
    }

    // Driving the stores.

    /// Passes an event to a store. The caller must poll the drive for the resulting effects.
    pub fn run(&mut self, now: Time, index: DriveIndex, event: store::Event) {
        if !matches!(event, store::Event::IterationEnd | store::Event::Wake) && !self.active.contains(&index)
        {
            self.active.push(index);
        }
        self[index].run(now, event);
    }

    /// Makes the stores that received input in this iteration submit their journal batches.
    pub fn submit_batches(&mut self, outbox: &mut Outbox) {
        self.active.sort_unstable();
        for index in self.active.drain(..) {
            self.all[index.0].send(outbox, store::Event::IterationEnd);
        }
    }

    /// Ends the iteration. Input caused by `submit_batches` or by maintenance does not count for the next one.
    pub fn finish_iteration(&mut self) {
        self.active.clear();
    }

    /// Tells the stores how much of their latencies is due to the shard's mean `wait` for a CPU.
    pub fn set_cpu_wait(&self, wait: Span, outbox: &mut Outbox) {
        // The shard and a kernel worker may each wait before an operation, and again after it.
        const WAITS_PER_OPERATION: u64 = 4;
        let delay = Span(wait.0.saturating_mul(WAITS_PER_OPERATION));
        for drive in self.all_mounted() {
            drive.send(outbox, store::Event::CpuDelay(delay));
        }
    }

    /// Wakes the stores whose deadline has passed.
    pub fn wake_due(&self, now: Time, outbox: &mut Outbox) {
        for drive in self.all.iter().filter(|drive| drive.store().next_wake() <= now) {
            drive.send(outbox, store::Event::Wake);
        }
    }

    /// Sends the confirmation requests and reports that are due.
    pub fn maintain(&mut self, now: Time, node: NodeId, metad: &mut MetadClient, outbox: &mut Outbox) {
        for drive in &mut self.all {
            drive.maintain(now, node, metad, outbox);
            if self.rescue_ends <= now {
                drive.refuse_damage(outbox);
            }
        }
    }

    pub fn next_wake(&self) -> Time {
        let wake = |drive: &Drive| match drive.paused() {
            Some(_) => drive.next_wake().min(self.rescue_ends),
            None => drive.next_wake(),
        };
        self.all.iter().map(wake).min().unwrap_or(Time::NEVER)
    }

    // Status.

    /// Describes the drives for a handshake.
    pub fn hellos(&self) -> Vec<DriveHello> {
        // A paused drive may also have the entry of an earlier mount that has failed.
        let is_listed =
            |drive: &&Drive| drive.id().is_none_or(|id| drive.is_mounted() || self.paused(id).is_none());
        self.all.iter().filter(is_listed).filter_map(Drive::hello).collect()
    }

    /// Describes the drives for a heartbeat. `round` is passed to [`Store::largest_replicas`].
    pub fn heartbeat_statuses(&self, round: u64) -> Vec<DriveStatus> {
        self.all.iter().filter_map(|drive| drive.heartbeat_status(round)).collect()
    }

    /// Returns the flush latencies for a heartbeat.
    pub fn flush_latencies(&self) -> Vec<(DriveId, Span)> {
        self.all.iter().filter_map(|drive| drive.id().zip(drive.flush_latency())).collect()
    }

    pub fn views(&self) -> Vec<DriveView> {
        self.all.iter().map(Drive::view).collect()
    }
}
