//! The calls that plan and start a reboot, a shutdown, an upgrade and a fire drill.

use super::{survey, upgrades};
use crate::rpc::convert::{refused, request_id};
use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use cluster::AdminRefusal;
use cluster::exports::hosts::procedure::{Facts, check_alone};
use cluster::stored::{JobStarted, ProcedureJob, ProcedureStart, ProcedureTarget};
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use grpc::v1::{self, JobKind};
use proto::text::{abbreviate, list};
use schema::rows::JobRow;
use schema::rpc;
use std::collections::BTreeSet;
use tonic::Status;

/// A procedure that has not been stored, and the sentences that describe its effects.
pub(super) type Draft = (ProcedureStart, Vec<String>);

/// Serves `PlanProcedure`.
pub async fn plan(metad: ClusterRpc, request: v1::PlanProcedureRequest) -> Result<v1::ProcedurePlan, Status> {
    metad.leadership.confirm().await?;
    let (procedure, effects) = draft(&metad, request.kind(), request.node).await?;
    Ok(v1::ProcedurePlan { nodes: names(&procedure.progress.targets), effects })
}

/// Serves `StartProcedure`.
pub async fn start(metad: ClusterRpc, request: v1::StartProcedureRequest) -> Result<v1::Job, Status> {
    request_id(&request.request_id)?;
    metad.leadership.confirm().await?;
    if let Some(job) = started_by(&metad, request.request_id.clone()).await? {
        return Ok(job);
    }
    let result = match draft(&metad, request.kind(), request.node).await {
        Ok((mut new, _)) => {
            new.work.request.clone_from(&request.request_id);
            submit_start(&metad, new).await
        }
        Err(status) => Err(status),
    };
    match result {
        Ok(job) => Ok(job),
        // A slow earlier attempt of this request may have started the job in the meantime.
        Err(status) => started_by(&metad, request.request_id).await?.ok_or(status),
    }
}

/// Returns the job that the request with this ID has started.
async fn started_by(metad: &ClusterRpc, id: Vec<u8>) -> Result<Option<v1::Job>, Status> {
    if id.is_empty() {
        return Ok(None);
    }
    let read = metad.driver.read(move |state| {
        let has_id = |row: &&JobRow| row.work.get::<ProcedureJob>().is_some_and(|work| work.request == id);
        state.jobs().values().find(has_id).map(JobRow::view)
    });
    Ok(read.await?)
}

/// Starts a procedure, and returns its job.
pub(super) async fn submit_start(metad: &ClusterRpc, mut new: ProcedureStart) -> Result<v1::Job, Status> {
    new.work.nonce = os::random_u64().map_err(internal)?;
    let output = metad.members.submit(&[], new.into()).await?;
    let job = output.get::<JobStarted>().map_err(|error| refused(&error))?.job;
    let view = metad.driver.read(move |state| state.jobs().get(&job).map(JobRow::view)).await?;
    view.ok_or_else(|| refused(&AdminRefusal::OutcomeUnknown))
}

async fn draft(metad: &ClusterRpc, kind: JobKind, node: String) -> Result<Draft, Status> {
    match (kind, node.is_empty()) {
        (JobKind::Reboot, false) | (JobKind::Shutdown | JobKind::Upgrade | JobKind::FireDrill, true) => {}
        _ => {
            let fix =
                "ask for a reboot with a host, or for a shutdown, an upgrade or a fire drill without one";
            return Err(refusal(Failure::usage("there is no such procedure", fix)));
        }
    }
    // The command checks this too, but the survey would blame the nodes that the other procedure has stopped.
    metad.driver.read(|state| check_alone(state, None)).await?.map_err(|error| refused(&error))?;
    if kind == JobKind::Upgrade {
        return upgrades::draft(metad).await;
    }
    let nodes = if kind == JobKind::Reboot {
        vec![metad.members.call(rpc::ShowNode, v1::ShowNodeRequest { node }).await?]
    } else {
        metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes
    };
    let ids = Vec::from_iter(nodes.iter().map(|node| node.id));
    let facts = survey::observe(metad, &ids, String::new()).await?;
    let (mut procedure, effects) = match (kind, nodes.first()) {
        (JobKind::Reboot, Some(node)) => reboot(metad, node, &facts).await,
        (JobKind::Shutdown, Some(_)) => shutdown(metad, &nodes, &facts).await,
        (_, Some(_)) => drill(metad, &nodes, &facts).await,
        (_, None) => Err(not_now("the cluster has no hosts", "", "blockctl host add")),
    }?;
    procedure.progress.record_hosts(&facts);
    Ok((procedure, effects))
}

pub(super) fn not_now(message: &str, cause: &str, fix: &str) -> Status {
    refusal(Failure::new(ErrorCode::PROCEDURE_REFUSED, message).cause(cause).fix(fix))
}

fn names(targets: &[ProcedureTarget]) -> Vec<String> {
    targets.iter().map(|target| target.name.clone()).collect()
}

fn target_of(node: &v1::Node) -> ProcedureTarget {
    ProcedureTarget {
        node: node.id,
        name: node.name.clone(),
        wants_maintenance: !node.maintenance,
        ..ProcedureTarget::default()
    }
}

/// Returns a sentence that ends with a list, unless the list is empty.
pub(super) fn listing(text: &str, items: impl IntoIterator<Item = String>) -> Option<String> {
    let items = Vec::from_iter(BTreeSet::from_iter(items));
    (!items.is_empty()).then(|| format!("{text}: {}", abbreviate(&items)))
}

async fn reboot(metad: &ClusterRpc, node: &v1::Node, facts: &Facts) -> Result<Draft, Status> {
    let name = &node.name;
    let targets = vec![target_of(node)];
    if let Some(cause) = survey::obstacle(metad, JobKind::Reboot, &targets, facts).await? {
        let fix = "correct that, or stop the affected guests and run systemctl reboot on the host";
        return Err(not_now(&format!("cannot reboot host {name} now"), &cause, fix));
    }
    let check = survey::stop_check(metad, node.id).await?;
    let mut effects = vec![
        format!("Host {name} reboots. It first stops all its guests, as for any other reboot"),
        match node.maintenance {
            true => "The host is already in maintenance, and stays so".into(),
            false => "The host is in maintenance until it returns, for at most 20 minutes".into(),
        },
    ];
    let shares = survey::shares(metad).await?;
    let (served, guests): (Vec<_>, Vec<_>) =
        check.guests.into_iter().partition(|volume| shares.iter().any(|share| share.name == *volume));
    effects.extend(listing("Unless you migrate them first, the guests of these volumes stop", guests));
    effects.extend(listing("The clients of these shares wait until another host serves them", served));
    effects.extend(listing("These volumes run on a single copy meanwhile", check.single_copy));
    Ok((ProcedureStart::of_nodes(JobKind::Reboot, format!("host {name}"), targets), effects))
}

async fn shutdown(metad: &ClusterRpc, nodes: &[v1::Node], facts: &Facts) -> Result<Draft, Status> {
    let is_running = |node: &v1::Node| node.up || facts.host(node.id).is_some();
    let targets = Vec::from_iter(nodes.iter().filter(|node| is_running(node)).map(target_of));
    let obstacle = survey::obstacle(metad, JobKind::Shutdown, &targets, facts).await?;
    if let Some(cause) = obstacle.or_else(|| targets.is_empty().then(|| "all hosts are down".into())) {
        let fix = "shut down all guests, unmap all volumes, and check blockctl host list";
        return Err(not_now("cannot shut down the cluster now", &cause, fix));
    }
    let mut effects = vec![
        format!("These hosts power off, with everything that runs on them: {}", list(&names(&targets))),
        "blockd cannot switch them on again. When you do, in any order, the cluster resumes by itself".into(),
    ];
    let mounted = survey::shares(metad).await?.into_iter().filter(|share| !share.clients.is_empty());
    let warning = "These shares are mounted, so stop the programs that write to them first";
    effects.extend(listing(warning, mounted.map(|share| share.name)));
    let roster = metad.driver.roster();
    let metads = roster.access.metads().values().map(|enrolled| enrolled.name.clone());
    let hosts = nodes.iter().map(|node| node.name.clone()).chain(metads);
    let others = hosts.filter(|name| targets.iter().all(|target| target.name != *name));
    effects.extend(listing("These hosts run no blockd, so shut them down yourself afterwards", others));
    Ok((ProcedureStart::of_nodes(JobKind::Shutdown, "cluster".into(), targets), effects))
}

async fn drill(metad: &ClusterRpc, nodes: &[v1::Node], facts: &Facts) -> Result<Draft, Status> {
    if let Some(cause) = &facts.illness {
        return Err(not_now("a fire drill needs a healthy cluster", cause, "blockctl status"));
    }
    let mut procedure = ProcedureStart::of_nodes(JobKind::FireDrill, "cluster".into(), Vec::new());
    let mut guests = Vec::new();
    let mut single_copy = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let writer = nodes[(index + 1) % nodes.len()].id;
        let target = ProcedureTarget { writer, wants_maintenance: false, ..target_of(node) };
        let obstacle = if writer == node.id {
            Some("it is the only host".to_owned())
        } else if node.drives.is_empty() || node.draining {
            Some("it accepts no copies".to_owned())
        } else {
            survey::obstacle(metad, JobKind::FireDrill, std::slice::from_ref(&target), facts).await?
        };
        if let Some(obstacle) = obstacle {
            procedure.progress.report.push(format!("{}: skipped, because {obstacle}", node.name));
            continue;
        }
        let check = survey::stop_check(metad, node.id).await?;
        guests.extend(check.guests);
        single_copy.extend(check.single_copy);
        procedure.progress.targets.push(target);
    }
    if procedure.progress.targets.is_empty() {
        let fix = "correct that for at least one host, and run the command again";
        return Err(not_now(
            "a fire drill can interrupt no host now",
            &procedure.progress.report.join("; "),
            fix,
        ));
    }
    let mut effects = vec![
        format!(
            "blockd crashes and restarts on one host after another: {}",
            list(&names(&procedure.progress.targets))
        ),
        "Guests keep running. Their disks can pause for a few seconds at each crash".into(),
        "The drill writes only to scratch volumes, and deletes them afterwards".into(),
    ];
    effects.extend(listing("The guests of these volumes also reconnect once", guests));
    effects.extend(listing("These volumes run on a single copy during a crash", single_copy));
    effects.extend_from_slice(&procedure.progress.report);
    Ok((procedure, effects))
}
