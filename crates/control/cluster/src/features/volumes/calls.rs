//! The handlers of the calls in `volumes.proto`. Those for the trash are in `trash/`. The calls that list, show, measure,
//! clone and roll back volumes also concern their earlier states, and are in `features/protection/`.

use super::Leader;
use super::settings::{Update, chunk_shift, class_of_new, config_of_new};
use super::status::condition_holds;
use crate::core::branches::chunks::Chunks;
use crate::core::calls::call::{Call, Reply, Result, invalid, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::{find_node, find_volume};
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size, check_volume_name};
use crate::core::placement::new_chunks::Plan;
use crate::core::sessions::in_use::Part;
use crate::features::projects;
use crate::registry::{Context, Registry, View};
use crate::stored::{Class, Flatten, Migrate, VolumeRename, VolumeResize, VolumeShrink};
use errors::{ErrorCode, Failure};
use proto::control::WatchUpdate;
use proto::{Geometry, NodeId};
use schema::refusal::{AdminRefusal, PoolRefusal};
use schema::roles::Callers;
use schema::roles::privileges::{CHANGE_PROJECT, ERASE, FORCE, Privilege};
use schema::{rpc, v1};

/// Making a volume smaller.
const SHRINK: Privilege = Privilege { callers: Callers::OPERATORS, action: "shrink volumes" };

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::CreateVolume, create, finish::created).issues_numbers().sees_dry_run();
    registry.read(rpc::WaitVolume, check_state);
    registry.change(rpc::ResizeVolume, resize, resized).issues_numbers();
    registry.change(rpc::RenameVolume, rename, finish::done);
    registry.change(rpc::SetVolume, set, finish::done);
    registry.change(rpc::MoveVolume, relocate, finish::drain);
    registry.change(rpc::FlattenVolume, flatten, finish::job);
    registry.change(rpc::MigrateVolume, migrate, migration_permitted);
    registry.act(rpc::ReconnectVolume, reconnect);
    registry.act(rpc::ReserveSpace, reserve);
}

fn create(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CreateVolumeRequest,
) -> Result<Reply<v1::VolumeCreated>> {
    let state = cx.state;
    let requested_shift = chunk_shift(request.chunk_bytes)?;
    let class = class_of_new(&request)?;
    let config = config_of_new(state, call, &request)?;
    let v1::CreateVolumeRequest { name, size, near, .. } = request;
    projects::check_new_name(state, &name)?;
    check_size(size)?;
    check_chunk_shift(requested_shift)?;
    check_copies(class.copies(), class.min_in_sync())?;

    let resolved = projects::resolve_new(state, &name, &config, Some(class), None)?;
    let chunk_shift = resolved.chunk_shift(&config).unwrap_or(requested_shift);
    let geometry = Geometry { size, chunk_shift };
    // No plan is needed if `apply` will refuse. The refusal is left to `apply`, which recognizes
    // duplicate requests.
    let plan = if state.header().cluster.is_none() || state.volume_named(&name).is_some() {
        Plan::default()
    } else {
        cx.check_old_backups(call, &name)?;
        let prefer = (near != 0).then_some(NodeId(near));
        let destination = state.new_destination(&name, &resolved.placement, &resolved.entry.local);
        cx.core.plan(state, cx.core.next_branch(state), resolved.class, geometry, prefer, &destination)?
    };
    Ok(Reply::propose(resolved.into_command(name, geometry, plan)))
}

/// Responds at once. metad repeats the call until the request's timeout.
fn check_state(view: &View, _: &Call, request: v1::WaitVolumeRequest) -> Result<v1::ConditionResponse> {
    if request.state() == v1::WaitFor::Unspecified {
        return Err(Failure::new(ErrorCode::UNKNOWN_VOLUME_STATE, "unknown volume state")
            .cause("the valid states are ready, healthy, attached, detached and deleted")
            .fix(format!("blockctl volume wait {} --state healthy", request.name))
            .into());
    }
    Ok(v1::ConditionResponse { reached: condition_holds(view, &request.name, request.state())? })
}

fn resize(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ResizeVolumeRequest,
) -> Result<Reply<v1::VolumeResized>> {
    let state = cx.state;
    let may_shrink = request.shrink && !request.relative;
    if may_shrink {
        if request.discard {
            call.require(ERASE)?;
        }
        call.require(SHRINK)?;
    }
    let volume = find_volume(state, &request.name)?;
    let branch = state.volumes()[&volume].branch;
    let row = &state.branches()[&branch];
    let from = row.geometry.size;
    let to = if request.relative { from.saturating_add(request.size) } else { request.size };
    check_size(to)?;
    if may_shrink && to < from {
        if let Some(until) = cx.core.wait_for_guests(state, call, &[volume], Part::Contents) {
            return Ok(Reply::Wait(until));
        }
        return Ok(Reply::propose(VolumeShrink { volume, branch, from, to, discard: request.discard }));
    }
    if to > from {
        cx.check_old_backups(call, &request.name)?;
    }
    // Chunks that remain from before a shrink are reused.
    let existing = state.chunks(branch).map_or(0, Chunks::count);
    let geometry = Geometry { size: to, ..row.geometry };
    let plan = match geometry.chunks().saturating_sub(existing) {
        0 => Plan::default(),
        added => {
            let class = Class { min_in_sync: row.min_in_force, ..row.class };
            let added = Geometry { size: u64::from(added) * geometry.chunk_bytes(), ..geometry };
            cx.core.plan(state, branch, class, added, None, &state.destination(volume))?
        }
    };
    Ok(Reply::propose(VolumeResize { volume, from, to, plan }))
}

fn resized(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::VolumeResized>> {
    Ok(Some(v1::VolumeResized { job: finish::started_job(view, call, output)? }))
}

fn rename(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RenameVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let v1::RenameVolumeRequest { name: from, to, expected_id, .. } = request;
    if changes_readers(&from, &to) {
        call.require(CHANGE_PROJECT)?;
    }
    check_volume_name(&to)?;
    let volume = find_volume(cx.state, &from)?;
    if expected_id.is_some_and(|id| id != volume.0) {
        return Err(AdminRefusal::Changed { name: from });
    }
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::propose(VolumeRename { volume, from, to }))
}

fn set(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let update = Update::parse(call, &request)?;
    let volume = find_volume(cx.state, &request.name)?;
    update.authorize(cx.state, call, volume)?;
    if let Some(copies) = update.copies() {
        cx.core.reserve_for_copies(cx.state, call.token, volume, copies)?;
    }
    Ok(Reply::propose(update.into_command(volume)))
}

fn relocate(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::MoveVolumeRequest,
) -> Result<Reply<v1::DrainResponse>> {
    if request.all_zones && !request.zones.is_empty() {
        return Err(invalid("give either zones or all_zones"));
    }
    let domain = match v1::FailureDomain::try_from(request.failure_domain) {
        Ok(v1::FailureDomain::Unspecified) => None,
        Ok(domain) => Some(domain),
        Err(_) => return Err(PoolRefusal::BadDomain { word: "unknown".into() }.into()),
    };
    // An empty set allows all zones, whereas `None` keeps the volume's zones.
    let sets_zones = request.all_zones || !request.zones.is_empty();
    let zones = sets_zones.then(|| request.zones.into_iter().collect());
    let volume = find_volume(cx.state, &request.name)?;
    let used = call.inputs.used.get(&volume).copied();
    cx.core.plan_move(cx.state, volume, non_empty(request.pool), domain, zones, used).map(Reply::propose)
}

fn flatten(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::FlattenVolumeRequest,
) -> Result<Reply<v1::Job>> {
    let volume = find_volume(cx.state, &request.name)?;
    Ok(Reply::propose(Flatten { volume, branch: cx.state.volumes()[&volume].branch }))
}

fn migrate(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::MigrateVolumeRequest,
) -> Result<Reply<v1::ConditionResponse>> {
    let force = non_empty(request.force);
    if force.is_some() {
        call.require(FORCE)?;
    }
    let to = non_empty(request.to).map(|node| find_node(cx.state, &node)).transpose()?;
    Ok(Reply::propose(Migrate { volume: find_volume(cx.state, &request.name)?, to, force }))
}

fn migration_permitted(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::ConditionResponse>> {
    output.get().map(Some)
}

/// Tells the guest's node to make its clients reconnect. The response is true if that was sent or there is no
/// guest, and false if the session does not know the current size yet or its node is not watching.
fn reconnect(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReconnectVolumeRequest,
) -> Result<Reply<v1::ConditionResponse>> {
    let state = cx.state;
    let branch = state.volumes()[&find_volume(state, &request.name)?].branch;
    let row = &state.branches()[&branch];
    let Some(session) = row.guest() else { return Ok(Reply::Now(v1::ConditionResponse { reached: true })) };
    let knows_size =
        cx.core.session_status(branch, row).is_some_and(|status| status.size == row.geometry.size);
    let reached = knows_size && cx.core.watch.is_watched(session.node);
    if reached && !call.is_dry_run {
        cx.core.push(session.node, WatchUpdate::Reconnect { branch });
    }
    Ok(Reply::Now(v1::ConditionResponse { reached }))
}

fn reserve(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReserveSpaceRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    cx.core.reserve_for_writer(cx.state, call.token, volume, request.remaining_bytes)?;
    Ok(Reply::Now(v1::Done {}))
}
