//! The leader's handling of the requests of nodes: heartbeats, reports about drives, and the requests of sessions.
//!
//! A *session* is the only writer of a volume's *branch*, and names itself by the branch and its *epoch*, or number. A
//! read is answered from the state. Most other requests become a command, whose result is the response; the command
//! checks the epoch. A few requests go to a feature as a [`Notice`], or only update the leader's memory.
//!
//! After a metadata restore, a branch is *frozen* or *withheld* until the drives have reported what they know about it.
//! metad decides nothing about such a branch.

use crate::core::calls::ids::Token;
use crate::core::calls::lookup::nodes_and_zones;
use crate::core::commands::op::Op;
use crate::core::leader::{Core, Notice};
use crate::core::membership::liveness::LastHeartbeat;
use crate::core::membership::rollback::session_branch;
use crate::core::placement::planner::relocate::placer_in;
use crate::state::MetaState;
use crate::stored::{
    AbortedSealFlushed, Attach, Clients, ComparisonUndecided, CorruptionReported, Created, Detach,
    DetachParent, DriveMounted, Examined, HandOver, Inventory, NodeStopped, Phase, Propose, Replacement,
    ReplicasDeleted, Sealed, Shrunk, UnflushedLost,
};
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, VolumeRef, VolumeSummary};
use proto::keys::DataKeyId;
use proto::{BranchId, DriveId, NodeId, VolumeId};

impl Core {
    /// Handles a request from the node `from`. The response goes to `token`, now or when a command has been applied.
    pub(crate) fn node_request(
        &mut self,
        state: &MetaState,
        from: NodeId,
        token: Token,
        request: MetaRequest,
    ) {
        if !self.leader {
            self.respond_to_node(token, MetaResponse::Unavailable);
            return;
        }
        if let Some(refusal) = early_refusal(state, &request) {
            self.respond_to_node(token, refusal);
            return;
        }

        // The retry of a request that is still in progress gets the response to that request.
        let has_joined = self.retries.join(from, token, &request);
        if !has_joined {
            self.dispatch_node_request(state, from, token, request);
        }
    }

    /// Records a heartbeat in the leader's memory. A refusal tells the node to correct its registration or its drives.
    fn heartbeat(&mut self, state: &MetaState, from: NodeId, request: MetaRequest) -> MetaResponse {
        let MetaRequest::Heartbeat {
            node,
            process,
            mut drives,
            reachable,
            sessions,
            stalls,
            state_dir,
            rebuild_cost,
            flush_latencies,
        } = request
        else {
            unreachable!("the caller matched the variant")
        };

        // A superseded process reacts by registering again, and that refusal tells its operator the reason.
        if node != from || state.nodes().get(&node).is_none_or(|row| process < row.process) {
            return MetaResponse::Refused(MetaRefusal::UnknownNode);
        }

        // Restored metadata may lack a drive, or have it on its former node.
        let has_moved_since = |drive| state.is_on_other_node(drive, node) && state.awaits_inventory(drive);
        let missing = drives.iter().any(|d| state.may_be_added_since(d.drive) || has_moved_since(d.drive));
        drives.retain(|d| !state.is_on_other_node(d.drive, node));
        let removed = drives.iter().map(|d| d.drive).find(|d| state.was_removed(*d));

        let now = self.now;
        self.resyncs.observe(now, state);
        self.resyncs.record_heartbeat(state, &sessions);
        self.pace_rebuilds(state, node, rebuild_cost);
        self.note_corruption(&drives);
        self.note_drive_health(state, node, &drives);
        self.note_uncompared(&drives);

        let reaches = reachable.into_iter().collect();
        let flush_latencies = flush_latencies.into_iter().collect();
        let heartbeat =
            LastHeartbeat { at: now, process, drives, reaches, sessions, stalls, state_dir, flush_latencies };
        self.liveness.record_heartbeat(node, heartbeat);
        self.send_history_limit(state, node);

        match removed {
            // This makes the node close the drive.
            Some(drive) => MetaResponse::Refused(MetaRefusal::Removed { drive }),
            // This makes the node register the drive again.
            None if missing => MetaResponse::Refused(MetaRefusal::UnknownDrive),
            None => MetaResponse::Ok,
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm per request")]
    fn dispatch_node_request(&mut self, state: &MetaState, from: NodeId, token: Token, request: MetaRequest) {
        match request {
            MetaRequest::Heartbeat { .. } => {
                let response = self.heartbeat(state, from, request);
                self.respond_to_node(token, response);
            }
            MetaRequest::Attach {
                request, volume, node, process, kind, force, resume_epoch: after, ..
            } => {
                let branch = state.resolve(&volume);
                let holder_unreachable = self.is_holder_unreachable(state, branch);
                let guest_age = branch.and_then(|branch| self.guest_age(state, branch));
                let op = Attach { volume, node, process, kind, force, holder_unreachable, after };
                self.propose_attach(token, request, op.into(), guest_age);
            }
            MetaRequest::Clients { node, report } => {
                let is_unchanged = match state.client_report(node) {
                    Some(known) => known.views == report.views,
                    None => report.views.is_empty(),
                };
                // An earlier report may still commit. Only a stored later one keeps it from hiding a client.
                let stored = state.client_report(node).map(|known| known.sequence);
                let may_be_overwritten = self.proposed_client_reports.get(&node).copied() > stored;
                if is_unchanged && !may_be_overwritten {
                    self.respond_to_node(token, MetaResponse::Ok);
                } else {
                    let proposed = self.proposed_client_reports.entry(node).or_insert(report.sequence);
                    *proposed = report.sequence.max(*proposed);
                    self.propose_for_node(token, None, Clients { node, report }.into());
                }
            }
            MetaRequest::Stopped { node, process } => {
                self.propose_for_node(token, None, NodeStopped { node, process }.into())
            }
            MetaRequest::Propose { branch, epoch, changes, baselines } => {
                let baselines = baselines.unwrap_or_default();
                self.propose_for_node(token, None, Propose { branch, epoch, changes, baselines }.into());
            }
            MetaRequest::Chunks { branch, chunks, .. } => {
                self.respond_to_node(token, state.current_configurations(branch, chunks))
            }
            MetaRequest::Views { branch, .. } => self.respond_to_node(token, state.current_views(branch)),
            MetaRequest::Sealed { branch, epoch, generation } => {
                // An aborted seal is never confirmed, but the report still closes its generation.
                let was_aborted =
                    state.branches().get(&branch).is_some_and(|row| row.is_left_unsealed(generation));
                let op = if was_aborted {
                    AbortedSealFlushed { branch, epoch, generation }.into()
                } else {
                    Sealed { branch, epoch, generation }.into()
                };
                self.propose_for_node(token, None, op);
            }
            MetaRequest::RetentionStored { drive, branch, index } => {
                // An acknowledgement that clears nothing needs no command.
                if state.acks_pending_list(drive, branch, index) {
                    self.watch.list_stored(self.now, drive, branch, index);
                }
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::Detach { .. }
            | MetaRequest::HandOver { .. }
            | MetaRequest::WritesLost { .. }
            | MetaRequest::Flattened { .. }
            | MetaRequest::Shrunk { .. } => self.propose_for_node(token, None, session_command(request)),
            MetaRequest::NeedSpace { branch, epoch, drives } => {
                self.notices.push_back(Notice::NeedSpace { token, branch, epoch, drives });
            }
            MetaRequest::IdleReport { branch, epoch, minute_ms, point, is_unchanged } => {
                let unchanged_in = is_unchanged.then_some(epoch);
                self.notices.push_back(Notice::IdleReport {
                    minute_ms,
                    point: (branch, point),
                    unchanged_in,
                });
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::AbsentReplicas { branch, epoch, survivors_differ, obstacle } => {
                let response = self.decide_on_absent(state, branch, epoch, survivors_differ, obstacle);
                self.respond_to_node(token, response);
            }
            MetaRequest::ComparisonUndecided { branch, .. } if state.is_being_rescued(branch) => {
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::ComparisonUndecided { branch, epoch } => {
                self.propose_for_node(token, None, ComparisonUndecided { branch, epoch }.into());
            }
            MetaRequest::ReserveSpace { branch, job, bytes } => {
                let response = self.reserve_space(state, branch, job, bytes);
                self.respond_to_node(token, response);
            }
            MetaRequest::Snapshot { volume, snapshot, view } => {
                self.respond_to_node(token, state.find_snapshot(&volume, &snapshot, view));
            }
            MetaRequest::Created { branch, epoch, placement, chunks, failed } => {
                let replacements = self.replacements(state, branch, chunks.clone(), &failed);
                let op = Created {
                    branch,
                    epoch,
                    placement,
                    first_chunk: chunks.start,
                    end_chunk: chunks.end,
                    failed,
                    replacements,
                };
                self.propose_for_node(token, None, op.into());
            }
            MetaRequest::DriveMounted { node, drive, mounts, capacity, replicas, path } => {
                let mounts = self.with_forgotten_mount(state, drive, mounts);
                let op =
                    DriveMounted { node, drive, mounts, capacity, path, orphans: Vec::new(), unknown: 0 };
                self.mounts.begin(token, op, replicas);
            }
            MetaRequest::Deleted { drive, replicas } => {
                self.propose_for_node(token, None, ReplicasDeleted { drive, replicas }.into());
            }
            MetaRequest::Corruption { request, branch, corruption } => {
                let op = CorruptionReported { branch, report: corruption };
                self.propose_for_node(token, Some(request), op.into());
            }
            MetaRequest::Inventory { branches, .. } if !branches.iter().all(|b| b.geometry.is_valid()) => {
                // A correct blockd never sends this. Reject it here, because a log entry cannot be taken
                // back.
                self.respond_to_node(token, MetaResponse::Refused(MetaRefusal::UnknownDrive));
            }
            MetaRequest::Inventory { node, drive, min_epoch: from, mounts, scan, part, parts, branches } => {
                let op = Inventory { node, drive, from, mounts, scan, part, parts, branches };
                self.propose_for_node(token, None, op.into());
            }
            MetaRequest::Verification { node, request, status } => {
                self.verification_reported(state, node, request, status);
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::ReadBack { drive, results } => {
                self.read_back_reported(state, drive, &results);
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::DamagedDrives { node, paused, is_mounting } => {
                self.damaged_drives_reported(state, node, paused, is_mounting);
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::Appraised { drive, results } => {
                self.appraisals_reported(drive, results);
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::Examined { drive, results } => {
                self.propose_for_node(token, None, Examined { drive, results }.into());
            }
            MetaRequest::Measured { node, measured } => {
                self.notices.push_back(Notice::Measured { token, from, node, measured });
            }
            // Only the I/O layer can unwrap keys, and it does not pass this request on.
            MetaRequest::Unlock { .. } => self.respond_to_node(token, MetaResponse::Unavailable),
            MetaRequest::Volumes { name } => {
                self.respond_to_node(token, MetaResponse::Volumes(summaries(state, name.as_deref())));
            }
        }
    }

    /// Returns whether no live node reaches the node of the branch's guest. A new leader returns
    /// false until it has listened for a full heartbeat timeout.
    fn is_holder_unreachable(&self, state: &MetaState, branch: Option<BranchId>) -> bool {
        let holder = branch.and_then(|branch| state.guest_node(branch));
        holder.is_none_or(|node| self.is_unreached(state, node))
    }

    /// Chooses other drives for the reported chunks that were placed on a failed drive.
    fn replacements(
        &self,
        state: &MetaState,
        branch: BranchId,
        reported: std::ops::Range<u32>,
        failed: &[DriveId],
    ) -> Vec<Replacement> {
        let (Some(row), Some(chunks)) = (state.branches().get(&branch), state.chunks(branch)) else {
            return Vec::new();
        };
        if failed.is_empty() {
            return Vec::new();
        }
        let candidates =
            self.candidates(state, 1).into_iter().filter(|c| !failed.contains(&c.drive)).collect();
        let mut placer = placer_in(state, &state.placement(row.volume), candidates);
        placer.set_branch(branch, state.avoided_drives(branch));

        let copies = row.class.copies();
        let mut replacements = Vec::new();
        let uncreated = chunks.range(reported).filter(|(_, config)| config.number.0 == 0);
        for (chunk, config) in uncreated {
            let placed_on = config.members.iter().map(|member| member.location.drive);
            let mut drives = Vec::from_iter(placed_on.filter(|drive| !failed.contains(drive)));
            if drives.len() == config.members.len() {
                continue;
            }

            while drives.len() < usize::from(copies) {
                let (nodes, zones) = nodes_and_zones(state, &drives);
                let Some(drive) = placer.place_replica(copies, &nodes, &zones, failed) else { break };
                drives.push(drive);
            }
            // Without enough drives the chunk keeps its placement, and the command decides whether it can start
            // degraded.
            if drives.len() == usize::from(copies) {
                replacements.push(Replacement { chunk, drives });
            }
        }
        replacements
    }
}

/// Returns the response to a request that must not become a command.
fn early_refusal(state: &MetaState, request: &MetaRequest) -> Option<MetaResponse> {
    if let MetaRequest::Attach { volume, shard, kind, keys, .. } = request {
        let branch = state.resolve(volume);

        // A shard is one of the node's data threads. Granting an epoch to the wrong shard would fence the session that
        // the right one may be running.
        if let (Some(shard), Some(branch)) = (shard, branch)
            && !shard.owns(branch)
        {
            return Some(MetaResponse::Refused(MetaRefusal::OtherShard { branch }));
        }
        if is_frozen(state, volume) {
            return Some(MetaResponse::Refused(MetaRefusal::Frozen));
        }

        // A guest needs the keys of an encrypted volume before it gets the session.
        if *kind == SessionKind::Guest {
            let needed = state.keys_to_read(branch?)?;
            let is_held = |key: &DataKeyId| keys.iter().flatten().any(|held| held == key);
            if needed.values().all(is_held) {
                return None;
            }
            return Some(MetaResponse::Refused(MetaRefusal::KeysNeeded { keys: needed }));
        }
    }

    // After a restore, respond as if there were no leader, so that a running session keeps serving.
    if session_branch(request).is_some_and(|branch| state.is_withheld(branch)) {
        return Some(MetaResponse::Unavailable);
    }
    None
}

/// Translates the session requests that map directly to a command.
fn session_command(request: MetaRequest) -> Op {
    match request {
        MetaRequest::Detach { branch, epoch, clean } => Detach { branch, epoch, clean }.into(),
        MetaRequest::HandOver { branch, epoch, to } => HandOver { branch, epoch, to }.into(),
        MetaRequest::WritesLost { branch, epoch } => UnflushedLost { branch, epoch }.into(),
        MetaRequest::Flattened { branch, epoch, job } => DetachParent { branch, epoch, job }.into(),
        MetaRequest::Shrunk { branch, epoch, job, last_written: written } => {
            Shrunk { branch, epoch, job, written }.into()
        }
        _ => unreachable!("not a session request"),
    }
}

/// Returns whether the volume is frozen, or is unknown but may still be found on the drives.
fn is_frozen(state: &MetaState, volume: &VolumeRef) -> bool {
    match state.resolve(volume) {
        Some(branch) => state.is_frozen(branch),
        None => state.unresolved(volume) == MetaRefusal::Frozen,
    }
}

/// Describes the live volume with this name, or all live volumes.
fn summaries(state: &MetaState, name: Option<&str>) -> Vec<VolumeSummary> {
    let summary = |id: VolumeId| {
        let volume = &state.volumes()[&id];
        let row = &state.branches()[&volume.branch];
        VolumeSummary {
            volume: id,
            branch: volume.branch,
            name: volume.name.clone(),
            geometry: row.geometry,
            ready: row.phase() != Phase::Creating,
        }
    };
    match name {
        Some(name) => state.volume_named(name).map(|(id, _)| summary(id)).into_iter().collect(),
        None => state.volumes().keys().map(|id| summary(*id)).collect(),
    }
}
