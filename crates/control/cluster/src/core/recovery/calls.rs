//! The leader's handlers of the API calls in `recovery.proto`, which are behind `blockctl recovery`,
//! `drive list --orphans` and `volume verify`.
//!
//! A handler that changes something only builds a command, which Raft then commits. The decisions are
//! elsewhere:
//!
//! - `adopt.rs` turns data that exists only on the drives into a volume, or erases it.
//! - `inventory.rs` stops waiting for a lost drive after a metadata restore.
//! - `erasure/kept.rs` gives up old replicas that may have the only intact version of a block.
//! - `loss.rs` gives up the unflushed writes on a host that stays off after a power failure.
//! - `stale/` falls back to an outdated replica, and gives up flushed writes.
//! - `verify.rs` has the replicas of a volume compared.

use crate::core::calls::call::{Call, Reply, Result, invalid, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::registry::{Context, Registry, View};
use crate::stored::{Adopt, Discard, DriveLost};
use proto::{BranchId, DriveId};
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<()>) {
    registry.read(rpc::ListOrphans, list_orphans);
    registry.change(rpc::AdoptVolume, adopt, finish::created);
    registry.change(rpc::DiscardFound, discard, finish::done);
    registry.change(rpc::LoseDrive, lose_drive, finish::done);
    registry.change(rpc::GiveUpKept, super::erasure::give_up, finish::done);
    registry.change(rpc::AcceptLoss, accept_loss, finish::done);
    registry.change(rpc::AcceptAllLosses, accept_all_losses, finish::result);
    registry.read(rpc::PlanAcceptStale, plan_accept_stale);
    registry.change(rpc::AcceptStale, accept_stale, finish::done);
    registry.act(rpc::VerifyVolume, verify);
}

fn list_orphans(view: &View, _: &Call, _: v1::ListOrphansRequest) -> Result<v1::OrphanList> {
    Ok(v1::OrphanList { drives: view.core.orphan_views(view.state), found: view.state.found_views() })
}

fn adopt(
    _: &mut (),
    _: &mut Context,
    _: &Call,
    request: v1::AdoptVolumeRequest,
) -> Result<Reply<v1::VolumeCreated>> {
    Ok(Reply::propose(Adopt { branch: BranchId(request.branch), name: non_empty(request.name) }))
}

fn discard(
    _: &mut (),
    _: &mut Context,
    _: &Call,
    request: v1::DiscardFoundRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(Discard { branch: BranchId(request.branch) }))
}

fn lose_drive(
    _: &mut (),
    _: &mut Context,
    _: &Call,
    request: v1::LoseDriveRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DriveLost { drive: DriveId(request.drive) }))
}

fn accept_loss(
    _: &mut (),
    cx: &mut Context,
    _: &Call,
    request: v1::AcceptLossRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::Propose(cx.core.accept_loss(cx.state, request.name, request.reason)?))
}

fn accept_all_losses(
    _: &mut (),
    cx: &mut Context,
    _: &Call,
    request: v1::AcceptAllLossesRequest,
) -> Result<Reply<v1::LossesAccepted>> {
    Ok(Reply::Propose(cx.core.accept_all_losses(cx.state, request.reason)?))
}

fn plan_accept_stale(view: &View, call: &Call, request: v1::PlanAcceptStaleRequest) -> Result<v1::StalePlan> {
    let volume = view.core.volume_with_lost_replicas(view.state, request.name)?;
    let mut plan = view.state.stale_plan(volume)?;
    // The volume's clones and parents may belong to other projects.
    call.hide(&mut plan.snapshots);
    call.hide(&mut plan.volumes);
    call.hide(&mut plan.parents);
    Ok(plan)
}

fn accept_stale(
    _: &mut (),
    cx: &mut Context,
    _: &Call,
    request: v1::AcceptStaleRequest,
) -> Result<Reply<v1::Done>> {
    let volume = cx.core.volume_with_lost_replicas(cx.state, request.name)?;
    Ok(Reply::propose(cx.state.stale_command(volume, request.fingerprint, request.reason)?))
}

fn verify(
    _: &mut (),
    cx: &mut Context,
    call: &Call,
    request: v1::VerifyVolumeRequest,
) -> Result<Reply<v1::Verification>> {
    // Without an ID, each poll would start another verification.
    if call.request.id().is_none() {
        return Err(invalid("a request id is required"));
    }
    let volume = find_volume(cx.state, &request.name)?;
    // A verification opens a session, records its findings, and may overwrite replicas.
    if call.is_dry_run {
        return Ok(Reply::DryRunPassed);
    }
    let branch = cx.state.volumes()[&volume].branch;
    Ok(Reply::Now(cx.core.verify(cx.state, branch, call.stable_id, request.repair)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Request;
    use crate::core::commands::answer::AdminResponse;
    use crate::testing::fleet::Fleet;
    use proto::control::WatchUpdate;

    #[test]
    fn the_leader_refuses_the_loss_of_an_unknown_drive() {
        let mut fleet = Fleet::new(3);
        // Without a restore, the command itself would refuse any drive.
        fleet.state.recovery.insert((), crate::stored::Recovery::default());
        let refused =
            fleet.call(rpc::LoseDrive, v1::LoseDriveRequest { drive: 987_654, ..Default::default() });
        assert!(matches!(refused, Err(crate::AdminRefusal::NotFound { .. })), "{refused:?}");
    }

    #[test]
    fn a_dry_run_orders_no_repair() {
        let (mut fleet, _) = Fleet::with_guest(3, 16);
        let has_order = |fleet: &Fleet| {
            let mut updates = fleet.nodes.values().flat_map(|node| &node.inbox);
            updates.any(|update| matches!(update, WatchUpdate::Verify { .. }))
        };
        let repair = v1::VerifyVolumeRequest { name: "v".into(), request_id: vec![5; 16], repair: true };

        let response = fleet.dry_run(1, Request::new(rpc::VerifyVolume, repair.clone()));
        assert_eq!(response, Ok(AdminResponse::DryRunPassed));
        assert!(!has_order(&fleet));

        fleet.call(rpc::VerifyVolume, repair).unwrap();
        assert!(has_order(&fleet));
    }
}
