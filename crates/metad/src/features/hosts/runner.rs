//! Advances the stored procedures while this metad leads.

use super::orders::{self, order};
use super::{packages, survey, upgrades};
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use cluster::exports::hosts::procedure;
use cluster::exports::hosts::procedure::upgrade::is_upgrade;
use cluster::exports::hosts::procedure::{Action, Facts, OldDrive, Procedure, Scratch};
use cluster::stored::{DriveRetire, ProcedureTarget, VolumeDelete};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, HostAction, HostOrder, JobKind};
use proto::text::count;
use proto::{DriveId, JobId, NodeId};
use schema::placement::DEFAULT_POOL;
use schema::rows::ProcedureStage as Stage;
use schema::rpc;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Status;

const INTERVAL: Duration = Duration::from_millis(500);
/// A scratch volume that is still attached after this time is deleted by force, because its load's node has failed.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);

/// This leader's memory of a procedure's current stage.
struct Attempt {
    since: Instant,
    error: String,
    /// The number of comparisons that have ended without a result.
    comparisons: u64,
}

impl Default for Attempt {
    fn default() -> Attempt {
        Attempt { since: Instant::now(), error: String::new(), comparisons: 0 }
    }
}

/// Runs until the driver stops.
pub async fn run(metad: ClusterRpc) {
    let mut attempts: BTreeMap<JobId, Attempt> = BTreeMap::new();
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        let mut running = Vec::new();
        if metad.leadership.check().is_ok() {
            let read = metad.driver.read(|state| Vec::from_iter(procedure::running(state)));
            let Ok(procedures) = read.await else { return };
            running = procedures;
        }
        // Time without a quorum, as after a shutdown, does not count towards the limit of a stage.
        if running.is_empty() || metad.leadership.confirm().await.is_err() {
            attempts.clear();
            continue;
        }
        for procedure in running {
            let attempt = attempts.entry(procedure.job.id).or_default();
            if let Err(status) = advance(&metad, procedure, attempt).await {
                attempt.error = describe(&status);
            }
        }
    }
}

fn describe(status: &Status) -> String {
    grpc::error::detail(status)
        .map_or_else(|| status.message().into(), |detail| Failure::from(detail).summary())
}

fn is_conflict(status: &Status) -> bool {
    grpc::error::detail(status).is_some_and(|detail| detail.error_code() == ErrorCode::RECORD_CHANGED)
}

async fn advance(metad: &ClusterRpc, mut procedure: Procedure, attempt: &mut Attempt) -> Result<(), Status> {
    let stored = procedure.progress.clone();
    let age = attempt.since.elapsed();
    let facts = gather(metad, &procedure, attempt).await?;
    let facts = Facts { age, error: attempt.error.clone(), ..facts };
    let action = procedure.step(&facts);
    if procedure.stage() != stored.stage() {
        *attempt = Attempt::default();
    }
    if procedure.progress != stored {
        // The command fails after a cancellation or a change of leader, so neither is followed by a stop.
        match metad.members.submit(&[], procedure.to_command().into()).await {
            Ok(_) => {}
            Err(status) if is_conflict(&status) => return Ok(()),
            Err(status) => return Err(status),
        }
    }
    match action {
        Some(action) => perform(metad, &procedure, &facts, action).await,
        None => Ok(()),
    }
}

async fn gather(metad: &ClusterRpc, procedure: &Procedure, attempt: &mut Attempt) -> Result<Facts, Status> {
    if let Some(drive) = procedure.work.drive {
        let read = metad.driver.read(move |state| {
            let is_draining = state.drives().get(&drive)?.retired;
            let replicas = state.slices_of(drive).map(|slice| state.replicas_on(slice)).sum();
            Some(OldDrive { is_draining, replicas, has_drain_job: state.is_being_drained(drive) })
        });
        return Ok(Facts { old_drive: read.await?, ..Facts::default() });
    }
    if is_upgrade(procedure.kind()) {
        return upgrades::gather(metad, procedure).await;
    }
    let targets = procedure.current();
    let mut probed = Vec::from_iter(targets.iter().map(|target| target.node));
    probed.extend(
        targets.iter().filter(|_| procedure.kind() == JobKind::FireDrill).map(|target| target.writer),
    );
    // The next round of a fire drill expires by the clock of its own node.
    if procedure.stage() == Stage::Stop {
        probed.extend(procedure.progress.targets.iter().skip(procedure.round()).map(|target| target.node));
        probed.sort_unstable();
        probed.dedup();
    }
    let mut facts = survey::observe(metad, &probed, procedure.scratch()).await?;
    let scratch = find_scratch(metad, procedure).await?;
    facts.has_scratch = scratch.is_some();
    match (procedure.stage(), targets.first()) {
        // Such a crash would prove nothing.
        (Stage::Stop, Some(target))
            if scratch.as_ref().is_some_and(|scratch| !scratch.replicas.contains(&NodeId(target.node))) =>
        {
            facts.obstacle = Some("it has received no copy of the scratch volume".into());
        }
        (Stage::Stop, _) => {
            let obstacle = survey::obstacle(metad, procedure.kind(), targets, &facts).await;
            facts.obstacle = obstacle.unwrap_or_else(|status| Some(describe(&status)));
        }
        (Stage::ReadBack | Stage::Compare, Some(target)) => {
            match prove(metad, procedure, target, attempt).await {
                Ok(proof) => facts.proof = proof,
                Err(status) => attempt.error = describe(&status),
            }
        }
        _ => {}
    }
    Ok(facts)
}

/// Returns [`Facts::proof`].
async fn prove(
    metad: &ClusterRpc,
    procedure: &Procedure,
    target: &ProcedureTarget,
    attempt: &mut Attempt,
) -> Result<Option<Result<(), String>>, Status> {
    let name = procedure.scratch();
    let Scratch { ticket, open_on, .. } = require_scratch(metad, procedure).await?;
    let damage = if procedure.stage() == Stage::ReadBack {
        // The ticket would take the volume from the writer's session, which is about to close cleanly.
        if open_on == Some(NodeId(target.writer)) {
            return Ok(None);
        }
        let read = HostOrder { volume: name, ticket, writes: target.writes, ..order(HostAction::ReadBack) };
        let lost = orders::send(metad, target.node, read).await?.lost_writes;
        (lost > 0).then(|| format!("{lost} of {} acknowledged writes are missing or wrong", target.writes))
    } else {
        // Each poll of one comparison must have the same ID.
        let id = u128::from(proto::checksum::xxh3(attempt.comparisons, name.as_bytes()));
        let request = v1::VerifyVolumeRequest { name, request_id: id.to_be_bytes().to_vec(), repair: false };
        let found = metad.members.call(rpc::VerifyVolume, request).await?;
        if !found.finished {
            return Ok(None);
        }
        // The reader's session may have closed during the comparison.
        if !found.error.is_empty() {
            attempt.comparisons += 1;
            return Err(Status::aborted(found.error));
        }
        (!found.faulty.is_empty())
            .then(|| format!("the comparison has found {}", count(found.faulty.len(), "faulty copy")))
    };
    Ok(Some(damage.map_or(Ok(()), Err)))
}

async fn perform(
    metad: &ClusterRpc,
    procedure: &Procedure,
    facts: &Facts,
    action: Action,
) -> Result<(), Status> {
    let target = procedure.current().first().cloned().unwrap_or_default();
    let load = |action| HostOrder { volume: procedure.scratch(), ..order(action) };
    match action {
        Action::Maintenance(nodes, on) => {
            for node in nodes {
                let node = survey::name_of(metad, node).await?;
                let request = v1::SetMaintenanceRequest { node, on, ..Default::default() };
                metad.members.call(rpc::SetMaintenance, request).await?;
            }
            Ok(())
        }
        Action::Stop => stop(metad, procedure, facts).await,
        Action::Package(hosts, action) => {
            packages::start_step(metad, facts, &hosts, action, procedure.work.nonce).await
        }
        Action::CreateScratch => create_scratch(metad, procedure.clone(), target.node).await,
        Action::StartLoad => {
            let ticket = require_scratch(metad, procedure).await?.ticket;
            let start = HostOrder { ticket, ..load(HostAction::StartLoad) };
            orders::send(metad, target.writer, start).await.map(drop)
        }
        Action::StopLoad => orders::send(metad, target.writer, load(HostAction::StopLoad)).await.map(drop),
        Action::DeleteScratch => {
            let _ = orders::send(metad, target.writer, load(HostAction::StopLoad)).await;
            let delete = VolumeDelete {
                volume: require_scratch(metad, procedure).await?.volume,
                force: (facts.age > DETACH_TIMEOUT).then(|| "the fire drill has ended".into()),
                with_snapshots: true,
            };
            metad.members.submit(&[], delete.into()).await.map(drop)
        }
        Action::Drain(drive, drain) => {
            // The call `DrainDrive` would refuse until the new drive has been mounted.
            let retire = DriveRetire { drive: DriveId(drive), retire: drain };
            metad.members.submit(&[], retire.into()).await.map(drop)
        }
        Action::Remove(drive) => {
            let request = v1::RemoveDriveRequest { drive, ..Default::default() };
            metad.members.call(rpc::RemoveDrive, request).await.map(drop)
        }
    }
}

/// Sends all orders at once, because one of them may stop this metad's host.
async fn stop(metad: &ClusterRpc, procedure: &Procedure, facts: &Facts) -> Result<(), Status> {
    let action = match procedure.kind() {
        JobKind::Reboot => HostAction::Reboot,
        JobKind::Shutdown => HostAction::PowerOff,
        JobKind::FireDrill => HostAction::Crash,
        _ => return Ok(()),
    };
    let mut sent = JoinSet::new();
    for &ProcedureTarget { node, .. } in procedure.current() {
        let metad = metad.clone();
        let order = HostOrder { basis: facts.host(node).cloned(), ..order(action) };
        sent.spawn(async move { orders::send(&metad, node, order).await.map(drop) });
    }
    sent.join_all().await.into_iter().collect()
}

async fn create_scratch(metad: &ClusterRpc, procedure: Procedure, near: u32) -> Result<(), Status> {
    let drives = metad.members.call(rpc::ListDrives, v1::ListDrivesRequest {}).await?.drives;
    let pool = drives
        .into_iter()
        .filter(|drive| drive.node == near)
        .map(|drive| drive.pool)
        .min_by_key(|pool| pool != DEFAULT_POOL);
    let ticket = os::random_u64().map_err(internal)?;
    let plan = metad
        .driver
        .view(move |view| procedure.plan_scratch(view, pool.as_deref().unwrap_or(DEFAULT_POOL), ticket));
    let create = plan.await?.map_err(|refusal| refused(&refusal))?;
    metad.members.submit(&[], create.into()).await.map(drop)
}

async fn find_scratch(metad: &ClusterRpc, procedure: &Procedure) -> Result<Option<Scratch>, Status> {
    let Some(volume) = procedure.progress.scratch else { return Ok(None) };
    Ok(metad.driver.read(move |state| Scratch::find(state, volume)).await?)
}

async fn require_scratch(metad: &ClusterRpc, procedure: &Procedure) -> Result<Scratch, Status> {
    let missing = || Status::aborted(format!("the scratch volume {} was deleted", procedure.scratch()));
    find_scratch(metad, procedure).await?.ok_or_else(missing)
}
