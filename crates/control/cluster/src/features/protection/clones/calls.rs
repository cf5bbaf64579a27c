//! The handlers of the calls that clone and roll back volumes.

use super::{Fork, Leader, NewClone};
use crate::core::calls::call::{Call, Reply, Result, non_empty, required_name};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::sessions::in_use::Part;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::quota::check_leftovers;
use crate::features::volumes::settings::{class_of_new, config_of_new};
use crate::features::{projects, shares};
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::SnapshotsStarted;
use proto::NodeId;
use proto::names::project_of;
use schema::roles::privileges::{COPY_OUT, ERASE, SET_LIMITS};
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::CloneVolume, clone, finish::created).issues_numbers();
    registry.change(rpc::RollbackVolume, roll_back, rolled_back).issues_numbers();
}

fn clone(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CloneVolumeRequest,
) -> Result<Reply<v1::VolumeCreated>> {
    let state = cx.state;
    let settings = v1::CreateVolumeRequest {
        name: request.name,
        copies: request.copies,
        min_in_sync: request.min_in_sync,
        write_through: request.write_through,
        fail_when_degraded: request.fail_when_degraded,
        config: request.config,
        ..v1::CreateVolumeRequest::default()
    };
    let class = class_of_new(&settings)?;
    let config = config_of_new(state, call, &settings)?;
    let name = settings.name;
    // Otherwise, a project's member could escape the limits of a volume's class by cloning it.
    let source_class = state.volume_named(&request.source).and_then(|(id, _)| projects::class_of(state, id));
    if project_of(&name).is_some() && projects::changes_limits(state, &config.properties, source_class) {
        call.require(SET_LIMITS)?;
    }
    if changes_readers(&request.source, &name) {
        call.require(COPY_OUT)?;
    }
    // A caller that repeats its request must learn that the clone exists.
    if state.volume_named(&name).is_none() {
        check_leftovers(&BackupContext::new(cx.core, state, Some(call)), &name)?;
    }
    let clone = NewClone {
        source_id: state.volume_named(&request.source).map(|(id, _)| id),
        source: request.source,
        snapshot: non_empty(request.snapshot),
        name,
        size: (request.size != 0).then_some(request.size),
        class: (request.copies != 0).then_some(class),
        prefer: (request.near != 0).then_some(NodeId(request.near)),
        config,
    };
    leader.clones.begin(cx, call, Fork::Clone(Box::new(clone)));
    Ok(Reply::Later)
}

/// Responds with the safety snapshot of a rollback.
fn rolled_back(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::RolledBack>> {
    let state = view.state;
    let mut response = v1::RolledBack::default();
    if *output == AdminResponse::Done {
        let name = call.message(rpc::RollbackVolume).ok().and_then(|request| request.name);
        let name = name.filter(|name| call.sees(state, &name.volume));
        response.warnings.extend(name.iter().flat_map(|name| warnings(state, &name.volume)));
        return Ok(Some(response));
    }
    for id in output.get::<SnapshotsStarted>()?.views {
        // By the time of a retry, the snapshot may be gone, or its volume may have left the caller's project.
        let volume = state.snapshots().get(&id.key()).and_then(|row| state.volumes().get(&row.volume));
        if let Some(volume) = volume.filter(|volume| call.sees(state, &volume.name)) {
            response.warnings.extend(warnings(state, &volume.name));
            response.safety_snapshots.push(state.snapshot_name(id.branch, id.generation));
        }
    }
    Ok(Some(response))
}

/// Returns the warnings about the state to which a volume has just returned.
fn warnings(state: &MetaState, name: &str) -> impl Iterator<Item = String> {
    let unmountable = state.volume_named(name).and_then(|(volume, _)| shares::mount_warning(state, volume));
    inherited_damage(state, name).into_iter().chain(unmountable)
}

/// Returns a warning if the state to which a volume has just returned has lost data.
fn inherited_damage(state: &MetaState, name: &str) -> Option<String> {
    let (_, volume) = state.volume_named(name)?;
    let parent = state.branches()[&volume.branch].parent_link()?;
    state.is_view_damaged((parent.branch, parent.generation)).then(|| v1::RolledBack::damage_warning(name))
}

fn roll_back(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RollbackVolumeRequest,
) -> Result<Reply<v1::RolledBack>> {
    if request.no_safety_snapshot {
        call.require(ERASE)?;
    }
    let to = required_name(request.name)?;
    let volume = find_volume(cx.state, &to.volume)?;
    // An update of a standby or an import that has begun must be able to end.
    if cx.state.hold(volume).is_none() {
        shares::check_may_rewrite(cx.state, volume)?;
    }
    if call.project().is_some() {
        crate::features::projects::check_rollback_chunks(cx.state, volume)?;
    }
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    leader.clones.begin(cx, call, Fork::Rollback { to, takes_safety_snapshot: !request.no_safety_snapshot });
    Ok(Reply::Later)
}
