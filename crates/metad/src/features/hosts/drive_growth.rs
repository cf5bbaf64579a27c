//! Passes `GrowDrive` on to the drive's node, because only the node knows the device and the layout on it.
//!
//! The call changes no metadata. The leader records the new capacity when the node reports it.

use crate::access::gate;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::{dry_run, internal};
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use grpc::v1;
use proto::NodeId;
use proto::text::{drive_id, text_if};
use schema::{audit, rpc};
use tonic::Status;

/// Serves `GrowDrive`.
pub async fn grow(metad: ClusterRpc, request: v1::GrowDriveRequest) -> Result<v1::DriveGrowth, Status> {
    let drive = metad.members.call(rpc::ShowDrive, v1::ShowDriveRequest { drive: request.drive }).await?;
    let id = drive_id(drive.id);
    if !matches!(drive.state(), v1::DriveState::Up | v1::DriveState::Draining) {
        let failure = Failure::new(ErrorCode::DRIVE_CANNOT_GROW, format!("cannot grow drive {id}"))
            .cause(format!("it is {}", drive.state()))
            .fix("run the command again when blockctl drive list shows the drive as up");
        return Err(refusal(failure));
    }

    let growth = |check_only| v1::GrowthOrder { drive: drive.id, force: request.force.clone(), check_only };
    send_growth(&metad, &drive, growth(true)).await?;
    dry_run::stop()?;
    // The record precedes the order, because the drive grows even if the caller disconnects or the result is lost.
    if let Some(caller) = gate::caller() {
        let detail = text_if(!request.force.is_empty(), format!("force={}", request.force));
        metad.driver.recorder.record(audit::Entry {
            object: id,
            detail,
            result: audit::OK.into(),
            ..caller.entry
        });
    }
    send_growth(&metad, &drive, growth(false)).await
}

async fn send_growth(
    metad: &ClusterRpc,
    drive: &v1::Drive,
    growth: v1::GrowthOrder,
) -> Result<v1::DriveGrowth, Status> {
    let id = os::random_u64().map_err(internal)?;
    let order = v1::ExaminationOrder { id, request: None, growth: Some(growth), host: None };
    let mut results = metad.members.observer.examinations.examine(&[NodeId(drive.node)], order).await;
    let result = results.nodes.pop().unwrap_or_default();
    if let Some(failure) = result.growth_failure {
        return Err(refusal(failure.into()));
    }
    result.growth.ok_or_else(|| {
        let message = format!(
            "host {} has not reported whether drive {} has grown",
            drive.node_name,
            drive_id(drive.id)
        );
        refusal(
            Failure::new(ErrorCode::TIMEOUT, message)
                .fix("check that its blockd runs, and run the command again"),
        )
    })
}
