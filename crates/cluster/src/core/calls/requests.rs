//! Handles requests from nodes and administrators.
//!
//! A read is answered directly from the state. Any other request is translated into a command: names are
//! resolved to IDs, and drives are chosen for new chunks. The command is validated again when it is applied,
//! because the state may have changed by then.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::rows::{Class, Phase};
use crate::core::calls::admin::{AdminRequest, ShrinkOptions};
use crate::core::calls::closing::Arrival;
use crate::core::calls::ids::Token;
use crate::core::calls::lookup::{Decided, find_node, find_snapshot, find_volume, nodes_and_zones};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::{Op, Plan, Replacement};
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size};
use crate::core::membership::liveness::LastHeartbeat;
use crate::core::membership::rollback::session_branch;
use crate::core::membership::settings::Setting;
use crate::core::placement::planner::placement::Candidate;
use crate::core::placement::planner::relocate::placer_in;
use crate::core::placement::pools::speed::Destination;
use crate::features::projects::{CatalogRefusal, Config, Contents, Owner, calls};
use crate::service::Service;
use crate::state::MetaState;
use proto::control::{
    MetaRefusal, MetaRequest, MetaResponse, SessionKind, VolumeRef, VolumeSummary, WatchUpdate,
};
use proto::keys::DataKeyId;
use proto::limits::CHUNK_SHIFT_DEFAULT;
use proto::{BranchId, DriveId, Geometry, NodeId, VolumeId};
use schema::refusal::AdminRefusal;

impl Service {
    pub(crate) fn node_request(
        &mut self,
        state: &MetaState,
        from: NodeId,
        token: Token,
        request: MetaRequest,
    ) {
        let refused = match &request {
            _ if !self.leader => Some(MetaResponse::Unavailable),
            // Granting an epoch to the wrong shard would fence the session that the right one may be running.
            MetaRequest::Attach { volume, shard: Some(shard), .. }
                if state.resolve(volume).is_some_and(|branch| !shard.owns(branch)) =>
            {
                state.resolve(volume).map(|branch| MetaResponse::Refused(MetaRefusal::OtherShard { branch }))
            }
            MetaRequest::Attach { volume, .. } if is_frozen(state, volume) => {
                Some(MetaResponse::Refused(MetaRefusal::Frozen))
            }
            MetaRequest::Attach { volume, kind: SessionKind::Guest, keys, .. } => {
                let needed = state.resolve(volume).and_then(|branch| state.keys_to_read(branch));
                let is_held = |key: &DataKeyId| keys.iter().flatten().any(|held| held == key);
                let needed = needed.filter(|needed| !needed.values().all(is_held));
                needed.map(|keys| MetaResponse::Refused(MetaRefusal::KeysNeeded { keys }))
            }
            // After a restore, respond as if there were no leader, so that a running session keeps serving.
            r if session_branch(r).is_some_and(|b| state.is_withheld(b)) => Some(MetaResponse::Unavailable),
            _ => None,
        };
        match refused {
            Some(response) => self.respond_to_node(token, response),
            None if self.retries.join(from, token, &request) => {}
            None => self.dispatch_node_request(state, from, token, request),
        }
    }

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
        let has_moved_since = |drive| state.is_on_other_node(drive, node) && state.awaits_inventory(drive);
        let missing = drives.iter().any(|d| state.may_be_added_since(d.drive) || has_moved_since(d.drive));
        drives.retain(|d| !state.is_on_other_node(d.drive, node));
        let removed = drives.iter().map(|d| d.drive).find(|d| state.was_removed(*d));
        let now = self.now;
        self.resyncs.observe(now, state);
        self.resyncs.record_heartbeat(state, &sessions);
        self.pace_rebuilds(state, node, rebuild_cost);
        self.note_corruption(&drives);
        self.note_uncompared(&drives);
        let reaches = reachable.into_iter().collect();
        let flush_latencies = flush_latencies.into_iter().collect();
        let heartbeat =
            LastHeartbeat { at: now, process, drives, reaches, sessions, stalls, state_dir, flush_latencies };
        self.liveness.record_heartbeat(node, heartbeat);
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
                let op = Op::Attach { volume, node, process, kind, force, holder_unreachable, after };
                self.propose_attach(token, request, op, guest_age);
            }
            MetaRequest::Clients { node, report } => {
                let known = state.client_report(node);
                if known.map_or(report.views.is_empty(), |known| known.views == report.views) {
                    self.respond_to_node(token, MetaResponse::Ok);
                } else {
                    self.propose_for_node(token, None, Op::Clients { node, report });
                }
            }
            MetaRequest::Stopped { node, process } => {
                self.propose_for_node(token, None, Op::NodeStopped { node, process })
            }
            MetaRequest::Propose { branch, epoch, changes } => {
                self.propose_for_node(token, None, Op::Propose { branch, epoch, changes });
            }
            MetaRequest::Chunks { branch, chunks, .. } => {
                self.respond_to_node(token, state.current_configurations(branch, chunks))
            }
            MetaRequest::Views { branch, .. } => self.respond_to_node(token, state.current_views(branch)),
            MetaRequest::Sealed { branch, epoch, generation } => {
                let after_abort =
                    state.branches().get(&branch).is_some_and(|b| b.is_left_unsealed(generation));
                let op = match after_abort {
                    true => Op::AbortedSealFlushed { branch, epoch, generation },
                    false => Op::Sealed { branch, epoch, generation },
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
                let response = self.need_space(state, branch, epoch, &drives);
                self.respond_to_node(token, response);
            }
            MetaRequest::IdleReport { branch, epoch, minute_ms, point, is_unchanged } => {
                self.recorder.answered(self.now, minute_ms, (branch, point), is_unchanged.then_some(epoch));
                self.respond_to_node(token, MetaResponse::Ok);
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
                let op = Op::Created { branch, epoch, placement, chunks, failed, replacements };
                self.propose_for_node(token, None, op);
            }
            MetaRequest::DriveMounted { node, drive, mounts, capacity, replicas, path } => {
                let op =
                    Op::DriveMounted { node, drive, mounts, capacity, path, orphans: Vec::new(), unknown: 0 };
                self.mounts.begin(token, op, replicas);
            }
            MetaRequest::Deleted { drive, replicas } => {
                self.propose_for_node(token, None, Op::ReplicasDeleted { drive, replicas });
            }
            MetaRequest::Corruption { request, branch, corruption } => {
                let op = Op::CorruptionReported { branch, report: corruption };
                self.propose_for_node(token, Some(request), op);
            }
            MetaRequest::Inventory { branches, .. } if !branches.iter().all(|b| b.geometry.is_valid()) => {
                // A correct blockd never sends this. Reject it here, because a log entry cannot be taken
                // back.
                self.respond_to_node(token, MetaResponse::Refused(MetaRefusal::UnknownDrive));
            }
            MetaRequest::Inventory { node, drive, min_epoch: from, mounts, part, parts, branches } => {
                let op = Op::Inventory { node, drive, from, mounts, part, parts, branches };
                self.propose_for_node(token, None, op);
            }
            MetaRequest::Verification { node, request, status } => {
                self.verification_reported(state, node, request, status);
                self.respond_to_node(token, MetaResponse::Ok);
            }
            MetaRequest::Measured { node, measured } => self.measured(token, (from, node), &measured),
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
        let silent =
            |node| self.has_listened_full_period(state) && !self.liveness.is_reached(self.now, state, node);
        holder.is_none_or(silent)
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
        placer.avoid(state.avoided_drives(branch));
        let mut out = Vec::new();
        for (chunk, c) in chunks.range(reported).filter(|(_, c)| c.number.0 == 0) {
            let mut drives: Vec<DriveId> =
                c.members.iter().map(|m| m.location.drive).filter(|d| !failed.contains(d)).collect();
            if drives.len() == c.members.len() {
                continue;
            }
            while drives.len() < usize::from(row.class.copies) {
                let (nodes, zones) = nodes_and_zones(state, &drives);
                let Some(d) = placer.place_replica(row.class.copies, &nodes, &zones, failed) else { break };
                drives.push(d);
            }
            if drives.len() == usize::from(row.class.copies) {
                out.push(Replacement { chunk, drives });
            }
        }
        out
    }

    /// Returns the drives that can accept `replicas` new replicas now.
    pub(crate) fn candidates(&self, state: &MetaState, replicas: u32) -> Vec<Candidate> {
        self.drives_with_space(state, replicas, false)
    }

    /// Returns the drives in service that have space for `replicas` new replicas, among those that are `down`
    /// or else among those that are up.
    pub(crate) fn drives_with_space(&self, state: &MetaState, replicas: u32, down: bool) -> Vec<Candidate> {
        self.drives_with_space_or(state, replicas, down, |_| false)
    }

    /// Like [`Service::drives_with_space`], but includes the drives above `full_percent` that `can_free` space.
    pub(crate) fn drives_with_space_or(
        &self,
        state: &MetaState,
        replicas: u32,
        down: bool,
        can_free: impl Fn(DriveId) -> bool,
    ) -> Vec<Candidate> {
        let usable =
            state.drives().iter().filter(|(id, d)| state.drive_down(**id) == down && state.is_in_service(d));
        usable
            .filter(|(id, _)| !state.has_faulty_sibling(**id))
            .filter_map(|(id, d)| {
                let (capacity, used) = self.liveness.space(d.node, *id).unwrap_or((d.capacity, 0));
                let is_filled =
                    used.saturating_mul(100) >= capacity.saturating_mul(state.settings().full_percent);
                let full = (is_filled && !can_free(*id))
                    || self.liveness.drive(d.node, *id).is_some_and(|d| d.free_replica_slots <= replicas);
                (!full).then(|| Candidate {
                    drive: *id,
                    node: d.node,
                    zone: state.nodes()[&d.node].zone.clone(),
                    free: capacity.saturating_sub(used),
                    load: state.replicas_on(*id),
                })
            })
            .collect()
    }

    pub(crate) fn admin_request(&mut self, state: &MetaState, arrival: Arrival) {
        let token = arrival.token;
        let id = arrival.id;
        if !self.leader {
            return self.respond_not_leader(token);
        }
        if let Some(Response::Admin(response)) = id.and_then(|id| state.cached_response(id)) {
            return self.on_admin_result(state, token, response);
        }
        let scope = self.callers.get(&token).and_then(Scope::of);
        if let Some(Err(refusal)) = scope.map(|scope| scope.authorize(state, &arrival.request)) {
            return self.respond_to_admin(token, Err(refusal));
        }
        if let Some(caller) = self.callers.get(&token)
            && let Err(refusal) = crate::core::calls::scope::check_freshness(caller, state, &arrival.request)
        {
            return self.respond_to_admin(token, Err(refusal));
        }
        let Some(Arrival { request, .. }) = self.delay_while_closing(state, arrival) else { return };
        if let AdminRequest::AwaitFreeze(request) = &request {
            return self.freeze_request(state, token, request);
        }
        if let AdminRequest::SnapshotCreate { .. } = request {
            return self.snapshot_request(state, token, id, request);
        }
        if let AdminRequest::VolumeClone { .. }
        | AdminRequest::VolumeRollback { .. }
        | AdminRequest::VolumeRewind { .. } = request
        {
            return self.fork_request(state, token, id, request);
        }
        match self.admin_decision(state, token, request) {
            Ok(Decided::Answer(response)) => self.respond_to_admin(token, Ok(response)),
            Ok(Decided::Command(ref op)) if let Err(refusal) = state.check_proposal(op) => {
                self.respond_to_admin(token, Err(refusal));
            }
            Ok(Decided::Command(op)) => {
                self.propose_for_admin(token, id, op);
            }
            Err(refusal) => self.respond_to_admin(token, Err(refusal)),
        }
    }

    /// Answers a read, or translates the request into a command.
    #[expect(clippy::too_many_lines, reason = "one arm per request")]
    fn admin_decision(
        &mut self,
        state: &MetaState,
        token: Token,
        request: AdminRequest,
    ) -> Result<Decided, AdminRefusal> {
        self.reserve_for_copies(state, token, &request)?;
        let op = match request {
            AdminRequest::ClusterInit { cluster, name } => Op::ClusterInit { cluster, name },
            AdminRequest::Audit(entry) => Op::AuditAppend(entry),
            AdminRequest::Access(op) => Op::Access(op),
            AdminRequest::SettingSet { key, value } => {
                Op::SettingSet { setting: Setting::parse(&key, &value)? }
            }
            AdminRequest::NodeAdd { name, zone, address, identity } => {
                Op::NodeAdd { name, zone, address, identity }
            }
            AdminRequest::NodeRegister { node, zone, address, identity, process } => {
                Op::NodeRegister { node, zone, address, identity, process }
            }
            AdminRequest::NodeBuild { node, build } => match state.nodes().get(&node) {
                Some(row) if row.build.as_ref() == Some(&build) => {
                    return Ok(Decided::Answer(AdminResponse::Done));
                }
                _ => Op::NodeBuild { node, build },
            },
            AdminRequest::Versions { metads } => {
                return Ok(Decided::Answer(AdminResponse::Versions(Box::new(
                    self.survey_versions(state, metads),
                ))));
            }
            AdminRequest::NodeDrain { node, drain } => {
                Op::NodeDrain { node: find_node(state, &node)?, drain }
            }
            AdminRequest::NodeRename { node, to } => {
                let node = find_node(state, &node)?;
                Op::NodeRename { node, from: state.node_name(node), to }
            }
            AdminRequest::NodeReadmit { node } => Op::NodeReadmit { node: find_node(state, &node)? },
            AdminRequest::NodeMaintenance { node, on } => {
                Op::NodeMaintenance { node: find_node(state, &node)?, on }
            }
            AdminRequest::NodeRemove { node } => Op::NodeRemove { node: find_node(state, &node)? },
            AdminRequest::DriveAdd { node, drive, capacity, path } => {
                Op::DriveAdd { node, drive, capacity, path }
            }
            AdminRequest::DriveRetire { drive, retire } => Op::DriveRetire { drive, retire },
            AdminRequest::DriveMove { drive, to, mounts, check_only } => {
                self.check_drive_move(state, drive, to, &mounts)?;
                // A drive that the metadata lacks, as after a restore, is added when its new node registers it.
                if check_only || !state.is_on_other_node(drive, to) {
                    return Ok(Decided::Answer(AdminResponse::Done));
                }
                Op::DriveMove { drive, to, mounts }
            }
            AdminRequest::DriveRemove { drive } => Op::DriveRemove { drive },
            AdminRequest::VolumeCreate { name, size, chunk_shift, class, prefer, config } => {
                let chunk_shift = chunk_shift.unwrap_or(CHUNK_SHIFT_DEFAULT);
                self.create(state, name, Geometry { size, chunk_shift }, class, prefer, &config)?
            }
            AdminRequest::Catalog(request) => return calls::decide(state, request),
            AdminRequest::ProjectShow { name } => {
                let owner = Owner::Project;
                let view = state.definition_views(owner).into_iter().find(|view| view.name == name);
                let view = view.ok_or(CatalogRefusal::NotFound { owner, name })?;
                return Ok(Decided::Answer(AdminResponse::Definitions(owner, vec![view])));
            }
            AdminRequest::VolumeResize { name, size, shrink } => self.resize(state, &name, size, shrink)?,
            AdminRequest::VolumeGrow { name, by } => self.grow(state, &name, by)?,
            AdminRequest::VolumeRename { name, to } => {
                state.check_volume_name(&to)?;
                Op::VolumeRename { volume: find_volume(state, &name)?, from: name, to }
            }
            AdminRequest::VolumeSet { name, change } => {
                Op::VolumeSet { volume: find_volume(state, &name)?, change }
            }
            AdminRequest::VolumeAcceptLoss { name, reason } => self.accept_loss(state, name, reason)?,
            AdminRequest::VolumeAcceptStale { name, fingerprint, reason } => {
                Op::StaleAccept { volume: self.volume_with_lost_replicas(state, name)?, fingerprint, reason }
            }
            AdminRequest::VolumeDelete { name, force, with_snapshots, skip_trash, allow_clones } => {
                let volume = find_volume(state, &name)?;
                let to_trash = !skip_trash && (allow_clones || state.settings().trash_ms > 0);
                if to_trash {
                    Op::VolumeTrash { volume, force, with_snapshots, allow_clones }
                } else {
                    Op::VolumeDelete { volume, force, with_snapshots }
                }
            }
            AdminRequest::VolumeRestore { name, to } => {
                let volume = state.find_trashed(&name)?;
                let name = to.unwrap_or_else(|| state.trash()[&volume].volume.name.clone());
                Op::VolumeRestore { volume, name }
            }
            AdminRequest::VolumePurge { name } => {
                Op::VolumePurge { volume: state.find_trashed(&name)?, early: true }
            }
            AdminRequest::Adopt { branch, name } => Op::Adopt { branch, name },
            AdminRequest::Discard { branch } => Op::Discard { branch },
            AdminRequest::DriveLost { drive } => Op::DriveLost { drive },
            AdminRequest::NodeRejoin { node, name, zone, address, identity, process } => {
                Op::NodeRejoin { node, name, zone, address, identity, process }
            }
            AdminRequest::Provision { name, action } => {
                Op::Provision { volume: find_volume(state, &name)?, action }
            }
            AdminRequest::VolumeReserve { name, bytes } => {
                self.reserve_for_writer(state, token, find_volume(state, &name)?, bytes)?;
                return Ok(Decided::Answer(AdminResponse::Done));
            }
            AdminRequest::HostReport { host } => {
                self.note_host(token, host)?;
                return Ok(Decided::Answer(AdminResponse::Done));
            }
            AdminRequest::HostFence { name, host } => self.fence_host(state, token, name, host)?,
            AdminRequest::RewindCheck { names, minute_ms } => {
                crate::features::rewind::find_points(state, &names, minute_ms)?;
                return Ok(Decided::Answer(AdminResponse::Done));
            }
            AdminRequest::VolumeFlatten { name } => flatten(state, &name)?,
            AdminRequest::JobCancel { job } => Op::JobCancel { job },
            AdminRequest::Pools(request) => return self.pool_request(state, request),
            AdminRequest::Keys(op) => Op::Keys(op),
            AdminRequest::Records(commit) => commit.check().map(|()| Op::Records(commit))?,
            AdminRequest::Backups(request) => return self.backup_request(state, token, *request),
            AdminRequest::Balance => Op::Balance,
            AdminRequest::VolumeMigrate { name, to, force } => {
                let to = to.map(|node| find_node(state, &node)).transpose()?;
                Op::Migrate { volume: find_volume(state, &name)?, to, force }
            }
            AdminRequest::VolumeReconnect { name } => {
                return self
                    .reconnect(state, &name)
                    .map(|done| Decided::Answer(AdminResponse::ConditionMet(done)));
            }
            AdminRequest::VolumeVerify { name, request, repair } => {
                let branch = state.volumes()[&find_volume(state, &name)?].branch;
                return self.verify(state, branch, request, repair).map(Decided::Answer);
            }
            AdminRequest::VolumeSpace { name, request } => {
                let view = self.measure_space(state, &name, request)?;
                return Ok(Decided::Answer(AdminResponse::Space(Box::new(view))));
            }
            AdminRequest::PolicyCreate { .. }
            | AdminRequest::PolicyDelete { .. }
            | AdminRequest::PolicyAttach { .. }
            | AdminRequest::PolicyDetach { .. }
            | AdminRequest::VolumeQuota { .. } => self.policy_command(state, request)?,
            AdminRequest::SnapshotDelete { name } => {
                let ((branch, generation), name) = find_snapshot(state, &name)?;
                Op::SnapshotDelete { branch, generation, name }
            }
            AdminRequest::SnapshotRename { name, to } => {
                let ((branch, generation), from) = find_snapshot(state, &name)?;
                Op::SnapshotRename { branch, generation, from, to }
            }
            AdminRequest::SnapshotProtect { name, until_ms, force } => {
                let ((branch, generation), name) = find_snapshot(state, &name)?;
                Op::SnapshotProtect { branch, generation, name, until_ms, force }
            }
            AdminRequest::SnapshotLabel { name, set, remove } => {
                let ((branch, generation), name) = find_snapshot(state, &name)?;
                Op::SnapshotLabel { branch, generation, name, set, remove }
            }
            read => return self.read(state, read).map(Decided::Answer),
        };
        Ok(Decided::Command(op))
    }

    fn create(
        &self,
        state: &MetaState,
        name: String,
        geometry: Geometry,
        class: Class,
        prefer: Option<NodeId>,
        config: &Config,
    ) -> Result<Op, AdminRefusal> {
        state.check_new_name(&name)?;
        check_size(geometry.size)?;
        check_chunk_shift(geometry.chunk_shift)?;
        check_copies(class.copies, class.min_in_sync)?;
        let resolved = state.resolve_new(&name, config, Some(class), None)?;
        let geometry = Geometry {
            chunk_shift: resolved.chunk_shift(config).unwrap_or(geometry.chunk_shift),
            ..geometry
        };
        // No plan is needed if `apply` will refuse. The refusal is left to `apply`, which recognizes
        // duplicate requests.
        let plan = if state.header().cluster.is_none() || state.volume_named(&name).is_some() {
            Plan::default()
        } else {
            self.plan(
                state,
                resolved.class,
                geometry.chunks(),
                geometry.chunk_shift,
                prefer,
                &state.new_destination(&name, &resolved),
            )?
        };
        let contents = Contents::Empty { chunk_shift: geometry.chunk_shift };
        Ok(calls::creation(state, name, geometry.size, contents, plan, resolved))
    }

    fn grow(&self, state: &MetaState, name: &str, by: u64) -> Result<Op, AdminRefusal> {
        let branch = state.volumes()[&find_volume(state, name)?].branch;
        self.resize(state, name, state.branches()[&branch].geometry.size.saturating_add(by), None)
    }

    fn resize(
        &self,
        state: &MetaState,
        name: &str,
        size: u64,
        shrink: Option<ShrinkOptions>,
    ) -> Result<Op, AdminRefusal> {
        check_size(size)?;
        let volume = find_volume(state, name)?;
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let from = row.geometry.size;
        if let Some(ShrinkOptions { discard }) = shrink.filter(|_| size < from) {
            return Ok(Op::VolumeShrink { volume, branch, from, to: size, discard });
        }
        let geometry = Geometry { size, ..row.geometry };
        let existing = state.chunks(branch).map_or(0, Chunks::count);
        let added = geometry.chunks().saturating_sub(existing);
        let plan = match added {
            0 => Plan::default(),
            n => {
                let class = Class { min_in_sync: row.min_in_force, ..row.class };
                self.plan(state, class, n, geometry.chunk_shift, None, &state.destination(volume))?
            }
        };
        Ok(Op::VolumeResize { volume, from, to: size, plan })
    }

    pub(crate) fn plan(
        &self,
        state: &MetaState,
        class: Class,
        chunks: u32,
        chunk_shift: u8,
        prefer: Option<NodeId>,
        destination: &Destination,
    ) -> Result<Plan, AdminRefusal> {
        self.place_new(state, class, chunks, destination, |placer| {
            placer.plan(class.copies, chunks, 1 << chunk_shift, prefer)
        })
    }

    /// Tells the guest's node to make its clients reconnect. Returns true if that was sent or there is no
    /// guest, and false if the session does not know the current size yet or its node is not watching.
    fn reconnect(&mut self, state: &MetaState, name: &str) -> Result<bool, AdminRefusal> {
        let volume = find_volume(state, name)?;
        let branch = state.volumes()[&volume].branch;
        let row = &state.branches()[&branch];
        let Some(session) = row.guest() else { return Ok(true) };
        let size_known = self.session_status(branch, row).is_some_and(|s| s.size == row.geometry.size);
        if !size_known || !self.watch.is_watched(session.node) {
            return Ok(false);
        }
        self.push(session.node, WatchUpdate::Reconnect { branch });
        Ok(true)
    }
}

/// Translates the session requests that map directly to a command.
fn session_command(request: MetaRequest) -> Op {
    match request {
        MetaRequest::Detach { branch, epoch, clean } => Op::Detach { branch, epoch, clean },
        MetaRequest::HandOver { branch, epoch, to } => Op::HandOver { branch, epoch, to },
        MetaRequest::WritesLost { branch, epoch } => Op::UnflushedLost { branch, epoch },
        MetaRequest::Flattened { branch, epoch, job } => Op::DetachParent { branch, epoch, job },
        MetaRequest::Shrunk { branch, epoch, job, last_written: written } => {
            Op::Shrunk { branch, epoch, job, written }
        }
        _ => unreachable!("not a session request"),
    }
}

fn is_frozen(state: &MetaState, volume: &VolumeRef) -> bool {
    match state.resolve(volume) {
        Some(branch) => state.is_frozen(branch),
        None => state.unresolved(volume) == MetaRefusal::Frozen,
    }
}

fn flatten(state: &MetaState, name: &str) -> Result<Op, AdminRefusal> {
    let volume = find_volume(state, name)?;
    Ok(Op::Flatten { volume, branch: state.volumes()[&volume].branch })
}

fn summaries(state: &MetaState, name: Option<&str>) -> Vec<VolumeSummary> {
    let summary = |id: VolumeId| {
        let volume = &state.volumes()[&id];
        let row = &state.branches()[&volume.branch];
        VolumeSummary {
            volume: id,
            branch: volume.branch,
            name: volume.name.clone(),
            geometry: row.geometry,
            ready: row.phase != Phase::Creating,
        }
    };
    match name {
        Some(name) => state.volume_named(name).map(|(id, _)| summary(id)).into_iter().collect(),
        None => state.volumes().keys().map(|id| summary(*id)).collect(),
    }
}
