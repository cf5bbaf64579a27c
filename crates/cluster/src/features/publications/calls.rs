//! The handlers of the calls in `publications.proto`.

use super::{Action, Leader};
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::commands::command::Op;
use crate::core::sessions::in_use::Part;
use crate::features::snapshots;
use crate::registry::{Context, Registry};
use proto::LogIndex;
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::PublishVolume, publish, finish::done);
    registry.change(rpc::UnpublishVolume, unpublish, finish::done);
    registry.act(rpc::ReportHost, report_host);
    registry.change(rpc::FenceHost, fence_host, finish::done);
    registry.change(rpc::ClaimVolume, claim, finish::done);
    registry.change(rpc::RetireVolume, retire, finish::done);
    registry.change(rpc::ReleaseSnapshot, release_snapshot, finish::done);
}

fn publish(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::PublishVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    if let Some(until) = cx.core.wait_for_clients(cx.state, call, &[volume], Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    let action = if request.migratable && !request.read_only {
        Action::PublishMigratable { host: request.host }
    } else {
        Action::Publish { host: request.host, read_only: request.read_only }
    };
    Ok(Reply::Propose(Op::Provision { volume, action }))
}

fn unpublish(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::UnpublishVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    let action = Action::Unpublish { host: non_empty(request.host) }.at(request.revision.map(LogIndex));
    Ok(Reply::Propose(Op::Provision { volume, action }))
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
    let action = Action::Unpublish { host: Some(request.host) };
    Ok(Reply::Propose(Op::Provision { volume, action }))
}

fn claim(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::ClaimVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let v1::ClaimVolumeRequest { name, host, mapping, ticket, resume, release, revision, .. } = request;
    let volume = find_volume(cx.state, &name)?;
    let action = if release {
        Action::Unclaim { mapping }
    } else {
        Action::Claim { host, mapping, ticket, resume }.at(revision.map(LogIndex))
    };
    Ok(Reply::Propose(Op::Provision { volume, action }))
}

fn retire(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RetireVolumeRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    if let Some(until) = cx.core.wait_for_clients(cx.state, call, &[volume], Part::Whole) {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::Propose(Op::Provision { volume, action: Action::Retire }))
}

fn release_snapshot(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReleaseSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    snapshots::require_erase_if_safety(cx.state, call, &request.volume, &request.snapshot)?;
    let volume = find_volume(cx.state, &request.volume)?;
    if let Some((key, _)) = cx.state.snapshot_named(volume, &request.snapshot)
        && let Some(until) = cx.core.wait_for_clients(cx.state, call, &[volume], Part::Snapshot(key))
    {
        return Ok(Reply::Wait(until));
    }
    let action = Action::ReleaseSnapshot { name: request.snapshot };
    Ok(Reply::Propose(Op::Provision { volume, action }))
}
