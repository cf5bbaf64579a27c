//! The handlers of the calls in `publications.proto`.

use super::Leader;
use super::commands::check_not_share;
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::sessions::in_use::Part;
use crate::registry::{Context, Registry};
use crate::stored::{ShareDetach, VolumeClaim, VolumePublish, VolumeUnclaim, VolumeUnpublish};
use proto::{LogIndex, VolumeId};
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::PublishVolume, publish, finish::done);
    registry.change(rpc::UnpublishVolume, unpublish, finish::done);
    registry.act(rpc::ReportHost, report_host);
    registry.change(rpc::FenceHost, fence_host, finish::done);
    registry.change(rpc::ClaimVolume, claim, finish::done);
}

fn publish(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::PublishVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    // Only the first publication needs a detached volume.
    if cx.state.publication(volume).is_none()
        && let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Contents)
    {
        return Ok(Reply::Wait(until));
    }
    let v1::PublishVolumeRequest { host, read_only, migratable, .. } = request;
    Ok(Reply::propose(VolumePublish { volume, host, read_only, migratable }))
}

fn unpublish(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::UnpublishVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    let revision = request.revision.map(LogIndex);
    Ok(Reply::propose(VolumeUnpublish { volume, host: non_empty(request.host), revision }))
}

fn report_host(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReportHostRequest,
) -> Result<Reply<v1::Done>> {
    leader.presence.note(cx.core.now, call, request.host)?;
    Ok(Reply::Now(v1::Done {}))
}

fn fence_host(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::FenceHostRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    leader.presence.check_dead(cx, call, volume, &request.host)?;
    if cx.state.is_share(volume) {
        return Ok(Reply::propose(detach_command(call, volume, Some(request.host))));
    }
    Ok(Reply::propose(VolumeUnpublish { volume, host: Some(request.host), revision: None }))
}

/// Returns the command with which the caller takes a share from one host of an orchestrator, or from all.
pub(crate) fn detach_command(call: &Call, volume: VolumeId, host: Option<String>) -> ShareDetach {
    // Two orchestrators may give their hosts the same names.
    let caller = call.caller.as_ref().filter(|_| call.is_provisioner());
    let user = caller.and_then(|caller| caller.identity.user()).map(String::from);
    ShareDetach { volume, host, user }
}

fn claim(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ClaimVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let v1::ClaimVolumeRequest { name, host, mapping, ticket, resume, release, revision, .. } = request;
    let volume = find_volume(cx.state, &name)?;
    // The name of a share's server is no secret, so any provisioner could claim the volume under that name.
    if call.scope().is_some() {
        check_not_share(cx.state, volume)?;
    }
    if release {
        return Ok(Reply::propose(VolumeUnclaim { volume, mapping }));
    }
    let revision = revision.map(LogIndex);
    Ok(Reply::propose(VolumeClaim { volume, host, mapping, ticket, resume, revision }))
}
