//! Advances the stored procedures while this metad leads.

use super::orders::{self, order};
use super::{store, survey};
use crate::rpc::execute::ClusterRpc;
use api::v1::cluster_service_server::ClusterService;
use api::v1::{self, EventKind, HostAction, HostOrder};
use cluster::AdminRequest;
use errors::Failure;
use proto::limits::DRILL_VOLUME_SIZE;
use proto::text::{count, text_if};
use proto::{DriveId, RequestId};
use schema::backups::Stored;
use schema::placement::DEFAULT_POOL;
use schema::procedure::{Action, Facts, Kind, OldDrive, Procedure, Stage, Target};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::{Request, Status};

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
pub async fn run(rpc: ClusterRpc) {
    let mut attempts: BTreeMap<u64, Attempt> = BTreeMap::new();
    loop {
        tokio::time::sleep(platform::until_tick(INTERVAL)).await;
        let mut running = Vec::new();
        if rpc.leadership.check().is_ok() {
            let Ok(all) = rpc.driver.read(|state| state.backups().all::<Procedure>()).await else { return };
            running.extend(all.into_iter().filter(|stored| stored.value.is_running()));
        }
        // Time without a quorum, as after a shutdown, does not count towards the limit of a stage.
        if running.is_empty() || rpc.leadership.confirm().await.is_err() {
            attempts.clear();
            continue;
        }
        for stored in running {
            let attempt = attempts.entry(stored.value.id).or_default();
            if let Err(status) = advance(&rpc, stored, attempt).await {
                attempt.error = describe(&status);
            }
        }
    }
}

fn describe(status: &Status) -> String {
    api::error::detail(status)
        .map_or_else(|| status.message().into(), |detail| Failure::from(detail).summary())
}

async fn advance(rpc: &ClusterRpc, stored: Stored<Procedure>, attempt: &mut Attempt) -> Result<(), Status> {
    let mut procedure = stored.value.clone();
    let age = attempt.since.elapsed();
    let facts = gather(rpc, &procedure, attempt).await?;
    let facts = Facts { age, error: attempt.error.clone(), ..facts };
    let action = procedure.step(&facts);
    if procedure.stage != stored.value.stage {
        *attempt = Attempt::default();
    }
    if procedure != stored.value {
        let mut event = None;
        if !procedure.is_running() {
            procedure.ended_ms = rpc.driver.read_with_time(|_, now_ms| now_ms).await?;
            let job = procedure.job();
            let reason = text_if(!job.problem.is_empty(), format!("; {}", job.problem));
            event = Some((EventKind::ProcedureEnded, format!("has ended: {}{reason}", job.state())));
        }
        // The commit fails after a cancellation or a change of leader, so neither is followed by a stop.
        if !store::write(rpc, store::commit(&procedure, stored.version, event)).await? {
            return Ok(());
        }
    }
    match action {
        Some(action) => perform(rpc, &procedure, &facts, action).await,
        None => Ok(()),
    }
}

async fn gather(rpc: &ClusterRpc, procedure: &Procedure, attempt: &mut Attempt) -> Result<Facts, Status> {
    if let Kind::Replace(drive) = procedure.kind {
        let read = rpc.driver.read(move |state| {
            let is_draining = state.drives().get(&DriveId(drive))?.retired;
            let replicas = state.slices_of(DriveId(drive)).map(|slice| state.replicas_on(slice)).sum();
            Some(OldDrive { is_draining, replicas })
        });
        return Ok(Facts { old_drive: read.await?, ..Facts::default() });
    }
    let targets = procedure.current();
    let mut probed = Vec::from_iter(targets.iter().map(|target| target.node));
    probed.extend(targets.iter().filter(|_| procedure.kind == Kind::FireDrill).map(|target| target.writer));
    // The next round of a fire drill expires by the clock of its own node.
    if procedure.stage == Stage::Stop {
        probed.extend(procedure.targets.iter().skip(procedure.round).map(|target| target.node));
        probed.sort_unstable();
        probed.dedup();
    }
    let mut facts = survey::observe(rpc, &probed, procedure.scratch()).await?;
    let scratch = procedure.scratch();
    let read = rpc.driver.read(move |state| {
        let chunks = state.chunks(state.volume_named(&scratch)?.1.branch);
        let first = chunks.and_then(|chunks| chunks.iter().next());
        let holders = first
            .map(|(_, config)| Vec::from_iter(config.members.iter().map(|member| member.location.node.0)));
        Some(holders.unwrap_or_default())
    });
    let holders = read.await?;
    facts.has_scratch = holders.is_some();
    match (procedure.stage, targets.first()) {
        // Such a crash would prove nothing.
        (Stage::Stop, Some(target))
            if holders.as_ref().is_some_and(|nodes| !nodes.contains(&target.node)) =>
        {
            facts.obstacle = Some("it has received no replica of the scratch volume".into());
        }
        (Stage::Stop, _) => {
            let obstacle = survey::obstacle(rpc, procedure.kind, targets, &facts).await;
            facts.obstacle = obstacle.unwrap_or_else(|status| Some(describe(&status)));
        }
        (Stage::ReadBack | Stage::Compare, Some(target)) => {
            match prove(rpc, procedure, target, attempt).await {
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
    rpc: &ClusterRpc,
    procedure: &Procedure,
    target: &Target,
    attempt: &mut Attempt,
) -> Result<Option<Result<(), String>>, Status> {
    let name = procedure.scratch();
    let damage = if procedure.stage == Stage::ReadBack {
        let read = HostOrder { volume: name, writes: target.writes, ..order(HostAction::ReadBack) };
        let lost = orders::send(rpc, target.node, read).await?.lost_writes;
        (lost > 0).then(|| format!("{lost} of {} acknowledged writes are missing or wrong", target.writes))
    } else {
        let request = RequestId(proto::checksum::xxh3(attempt.comparisons, name.as_bytes()).into());
        let found: v1::Verification =
            rpc.ask(AdminRequest::VolumeVerify { name, request, repair: false }).await?;
        if !found.finished {
            return Ok(None);
        }
        // The reader's session may have closed during the comparison.
        if !found.error.is_empty() {
            attempt.comparisons += 1;
            return Err(Status::aborted(found.error));
        }
        (!found.faulty.is_empty())
            .then(|| format!("the comparison has found {}", count(found.faulty.len(), "faulty replica")))
    };
    Ok(Some(damage.map_or(Ok(()), Err)))
}

async fn perform(
    rpc: &ClusterRpc,
    procedure: &Procedure,
    facts: &Facts,
    action: Action,
) -> Result<(), Status> {
    let target = procedure.current().first().cloned().unwrap_or_default();
    let load = |action| HostOrder { volume: procedure.scratch(), ..order(action) };
    let request = match action {
        Action::Maintenance(nodes, on) => {
            for node in nodes {
                let node = survey::name_of(rpc, node).await?;
                rpc.execute(&[], AdminRequest::NodeMaintenance { node, on }).await?;
            }
            return Ok(());
        }
        Action::Stop => return stop(rpc, procedure, facts).await,
        Action::CreateScratch => return create_scratch(rpc, procedure.scratch(), target.node).await,
        Action::StartLoad => {
            return orders::send(rpc, target.writer, load(HostAction::StartLoad)).await.map(drop);
        }
        Action::StopLoad => {
            return orders::send(rpc, target.writer, load(HostAction::StopLoad)).await.map(drop);
        }
        Action::DeleteScratch => {
            let _ = orders::send(rpc, target.writer, load(HostAction::StopLoad)).await;
            AdminRequest::VolumeDelete {
                name: procedure.scratch(),
                force: (facts.age > DETACH_TIMEOUT).then(|| "the fire drill has ended".into()),
                with_snapshots: true,
                skip_trash: true,
                allow_clones: false,
            }
        }
        Action::Drain(drive, retire) => AdminRequest::DriveRetire { drive: DriveId(drive), retire },
        Action::Remove(drive) => AdminRequest::DriveRemove { drive: DriveId(drive) },
    };
    rpc.execute(&[], request).await.map(drop)
}

/// Sends all orders at once, because one of them may stop this metad's host.
async fn stop(rpc: &ClusterRpc, procedure: &Procedure, facts: &Facts) -> Result<(), Status> {
    let action = match procedure.kind {
        Kind::Reboot => HostAction::Reboot,
        Kind::Shutdown => HostAction::PowerOff,
        Kind::FireDrill => HostAction::Crash,
        Kind::Replace(_) => return Ok(()),
    };
    let mut sent = JoinSet::new();
    for &Target { node, .. } in procedure.current() {
        let rpc = rpc.clone();
        let order = HostOrder { basis: facts.host(node).cloned(), ..order(action) };
        sent.spawn(async move { orders::send(&rpc, node, order).await.map(drop) });
    }
    sent.join_all().await.into_iter().collect()
}

async fn create_scratch(rpc: &ClusterRpc, name: String, near: u32) -> Result<(), Status> {
    let drives: Vec<v1::Drive> = rpc.ask(AdminRequest::DriveList).await?;
    let pool = drives
        .into_iter()
        .filter(|drive| drive.node == near)
        .map(|drive| drive.pool)
        .min_by_key(|pool| pool != DEFAULT_POOL);
    let properties = pool.map(|pool| ("pool".to_owned(), pool)).into_iter().collect();
    let config = Some(v1::VolumeConfig { properties, ..Default::default() });
    let request =
        v1::CreateVolumeRequest { name, size: DRILL_VOLUME_SIZE, near, config, ..Default::default() };
    rpc.create_volume(Request::new(request)).await.map(drop)
}
