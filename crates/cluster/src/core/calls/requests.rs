//! Handles requests from administrators.
//!
//! A read is answered directly from the state. Any other request is translated into a command: names are
//! resolved to IDs, and drives are chosen for new chunks. The command is validated again when it is applied,
//! because the state may have changed by then.

use crate::core::calls::admin::AdminRequest;
use crate::core::calls::closing::Arrival;
use crate::core::calls::ids::Token;
use crate::core::calls::lookup::{Decided, find_node, find_snapshot, find_volume};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Op;
use crate::core::membership::settings::Setting;
use crate::features::projects::{self, CatalogRefusal, Owner};
use crate::features::volumes::calls::flatten;
use crate::service::Service;
use crate::state::MetaState;
use proto::Geometry;
use proto::limits::CHUNK_SHIFT_DEFAULT;
use schema::refusal::AdminRefusal;

impl Service {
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
            AdminRequest::Catalog(request) => return projects::calls::decide(state, request),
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
}
