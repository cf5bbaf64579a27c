//! Routes metad's responses and watch updates to the parts that they concern, and builds heartbeats.
//!
//! metad is the cluster's metadata service. It responds to the node's requests, and pushes *watch updates* without
//! being asked: changes to the attached volumes, commands for the drives, and settings. This module decides nothing
//! itself.
//!
//! A *branch* is a volume's data, and its *session* is its only writer. Every shard (thread) of the process receives
//! every update, and acts on those for its own branches and drives.

use super::Node;
use crate::metad::Purpose;
use crate::outbox::Task;
use proto::control::examination::ExaminationOrder;
use proto::control::rescue::AppraisalOrder;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, WatchUpdate};
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{DriveId, Time};
use replication::ReaderEvent;

impl Node {
    pub(super) fn send_heartbeat(&mut self, now: Time) {
        self.metad.send_heartbeat(now, &mut self.outbox, || MetaRequest::Heartbeat {
            node: self.params.node,
            process: self.params.process,
            drives: self.drives.heartbeat_statuses(now.0 / HEARTBEAT_INTERVAL.0),
            reachable: self.links.reachable_peers(),
            sessions: self.attachments.heartbeat_statuses(&self.verifications),
            stalls: self.attachments.stalls(now),
            state_dir: None,
            rebuild_cost: self.resyncs.cost_to_guests(now),
            flush_latencies: self.drives.flush_latencies(),
        });
    }

    pub(super) fn on_metad_response(&mut self, now: Time, token: u64, response: MetaResponse) {
        let Some(purpose) = self.metad.take(token) else { return };
        match purpose {
            Purpose::Attach(id, request_id) => self.with_attachments(now, |attachments, cx| {
                attachments.on_attach_response(cx, id, request_id, token, response);
            }),
            Purpose::Unlock(id) => {
                self.with_attachments(now, |attachments, cx| attachments.on_keys_response(cx, id, response));
            }
            Purpose::CheckEpoch(id) => self.attachments.on_epoch_checked(id, token, &response),
            Purpose::Session(id, instance, token) => {
                self.outbox.defer(Task::Session(id, instance, replication::Event::Meta { token, response }));
            }
            Purpose::Reader(id, instance, token) => {
                self.outbox.defer(Task::Reader(id, instance, ReaderEvent::Meta { token, response }));
            }
            Purpose::ConfirmDrive(index) => {
                let drive = &mut self.drives[index];
                if drive.on_confirmation_response(now, token, &response, &mut self.metad, &mut self.outbox) {
                    self.announce_serving(now, index);
                }
            }
            Purpose::ReleaseEpoch(branch, epoch) => {
                self.metad.on_release_response(now, branch, epoch, &response)
            }
            Purpose::ReportDeleted(index, count) => {
                self.drives[index].on_deleted_response(now, count, &response)
            }
            Purpose::ReportCorruption(request_id) => self.corruption.on_response(now, request_id, &response),
            Purpose::Heartbeat => {
                self.metad.on_heartbeat_response(&response);
                if let MetaResponse::Refused(MetaRefusal::Removed { drive }) = response {
                    self.drives.on_removed(now, drive, &mut self.outbox);
                }
            }
        }
    }

    /// Returns whether another shard must act on an update. The updates for sessions need no check, because a shard
    /// ignores them unless it has the session.
    fn is_for_sibling(&self, update: &WatchUpdate) -> bool {
        match update {
            WatchUpdate::SessionCreated(attached) => !self.params.shard.owns(attached.branch),
            WatchUpdate::Delete { drive, .. } | WatchUpdate::Retention { drive, .. } => {
                self.links.is_on_sibling(*drive)
            }
            _ => false,
        }
    }

    pub(super) fn on_watch_update(&mut self, now: Time, update: WatchUpdate) {
        if self.is_for_sibling(&update) {
            return;
        }

        let Node { attachments, drives, outbox, .. } = self;
        let me = self.params.node;
        match update {
            WatchUpdate::Nodes(nodes) => self.links.set_nodes(now, &nodes),
            WatchUpdate::FeatureLevel(level) => self.links.set_level(level),
            // The I/O layer, which knows the certificates, enforces this.
            WatchUpdate::Access(_) => {}
            // The I/O layer throttles requests before they reach the node.
            WatchUpdate::Limits(_) => {}

            // The branches for which this node must run a session without a guest, for example to resync a replica.
            WatchUpdate::Assigned(mut branches) => {
                branches.retain(|branch| self.params.shard.owns(*branch));
                attachments.set_assignments(now, &branches);
            }
            WatchUpdate::SessionCreated(attached) => {
                self.with_attachments(now, |attachments, cx| attachments.on_session_created(cx, *attached));
            }
            WatchUpdate::Fenced { branch, epoch } => attachments.revoke(outbox, me, branch, epoch),
            WatchUpdate::Reconnect { branch } => attachments.reconnect_exports(outbox, branch),
            WatchUpdate::Verify { branch, request, repair } => {
                self.with_attachments(now, |attachments, cx| {
                    attachments.start_verification(cx, branch, request, repair)
                });
            }

            // Changes that a running session must learn.
            WatchUpdate::Down(drives) => {
                attachments.on_metad_update(outbox, None, replication::Event::DrivesDown { drives })
            }
            WatchUpdate::ChunksChanged { branch, chunks } => {
                attachments.on_metad_update(
                    outbox,
                    Some(branch),
                    replication::Event::ChunksChanged { chunks },
                );
            }
            WatchUpdate::Resized { branch, index, geometry, placement } => {
                let event = replication::Event::Resized { index, geometry, placement };
                attachments.on_metad_update(outbox, Some(branch), event);
            }
            WatchUpdate::Views { branch, views } => {
                attachments.on_metad_update(outbox, Some(branch), replication::Event::ViewsChanged { views });
            }
            WatchUpdate::IdleQuery { minute_ms, points } => {
                for (branch, point) in points {
                    attachments.send_to_branch(
                        outbox,
                        branch,
                        replication::Event::IdleQuery { minute_ms, point },
                    );
                }
            }
            WatchUpdate::Job { branch, index, job } => {
                attachments.on_metad_update(outbox, Some(branch), replication::Event::Job { index, job });
            }

            // Commands and settings for the drives.
            WatchUpdate::Delete { drive, replicas, index } => {
                drives.delete_replicas(drive, replicas, index, outbox)
            }
            WatchUpdate::Retention { drive, lists } => drives.set_retention(drive, lists, outbox),
            WatchUpdate::Damage { drive, query } => {
                if let Some(drive) = drives.mounted(drive) {
                    drive.send(outbox, store::Event::Damage(query));
                }
            }
            WatchUpdate::ReadBack { drive, orders } => {
                if drives.readable(drive).is_some() {
                    self.read_backs.add(drive, orders);
                }
            }
            WatchUpdate::Rescue { accepted, .. } => {
                if let Some(report) = drives.on_rescue(now, me, &accepted, outbox) {
                    self.metad.notify(outbox, report);
                }
            }
            WatchUpdate::Appraise { drive, order } => self.begin_appraisals(now, drive, order),
            WatchUpdate::Examine { drive, orders } => self.begin_examinations(now, drive, orders),
            WatchUpdate::Scrub { period } => drives.set_scrub_period(period, outbox),
            WatchUpdate::ScrubJob { drive, job } => {
                if let Some(drive) = drives.mounted(drive) {
                    drive.send(outbox, store::Event::ScrubJob(job));
                }
            }
            // The process keeps the retries for all its shards.
            WatchUpdate::DriveCleared(_) => {}
            WatchUpdate::FullThreshold { percent } => drives.set_full_percent(percent, outbox),
            WatchUpdate::StoreSettings { map_bytes, settle_time } => {
                drives.set_map_limit(map_bytes, outbox);
                drives.set_settle_time(settle_time, outbox);
            }
            WatchUpdate::HistoryLimit { bytes, capacities } => {
                drives.set_history_limit(bytes, &capacities, outbox)
            }
            WatchUpdate::RebuildSchedule(schedule) => self.resyncs.set_schedule(now, schedule),
            WatchUpdate::Measure(request) => self.usage_scans.enqueue(request),
            WatchUpdate::ReportInventory { drives: ids, min_epoch } => {
                for id in ids {
                    if let Some(drive) = drives.mounted(id) {
                        drive.report_inventory(now, min_epoch);
                    }
                }
            }
        }
    }

    /// Begins to describe some replicas for a rescue, if their drive can be read.
    fn begin_appraisals(&mut self, now: Time, drive: DriveId, order: AppraisalOrder) {
        let Some(store) = self.drives.readable(drive).map(|drive| drive.store()) else { return };
        for frame in self.appraisals.begin(drive, store, order) {
            self.serve(now, crate::peer::Endpoints::RESYNC, self.params.node, frame.into());
        }
    }

    /// Begins to examine the replicas that a power failure has left behind, if their drive serves.
    fn begin_examinations(&mut self, now: Time, drive: DriveId, orders: Vec<ExaminationOrder>) {
        if self.drives.serving_store(drive).is_none() {
            return;
        }
        for frame in self.examinations.begin(drive, orders) {
            self.serve(now, crate::peer::Endpoints::RESYNC, self.params.node, frame.into());
        }
    }
}
