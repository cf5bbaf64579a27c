//! The calls that plan, start and cancel a reboot, a shutdown and a fire drill.

use super::{store, survey};
use crate::access::gate;
use crate::rpc::convert::{refused, request_id};
use crate::rpc::execute::ClusterRpc;
use api::error::refusal;
use api::v1::{self, EventKind, JobKind};
use cluster::AdminRefusal;
use errors::{ErrorCode, Failure};
use proto::text::{abbreviate, list};
use schema::procedure::{Claim, Facts, Kind, Procedure, Target};
use schema::rpc;
use std::collections::BTreeSet;
use tonic::Status;

/// A procedure that has not been stored, and the sentences that describe its effects.
type Draft = (Procedure, Vec<String>);

/// Serves `PlanProcedure`.
pub async fn plan(metad: ClusterRpc, request: v1::PlanProcedureRequest) -> Result<v1::ProcedurePlan, Status> {
    metad.leadership.confirm().await?;
    let (procedure, effects) = draft(&metad, request.kind(), request.node).await?;
    Ok(v1::ProcedurePlan { nodes: names(&procedure.targets), effects })
}

/// Serves `StartProcedure`.
pub async fn start(metad: ClusterRpc, request: v1::StartProcedureRequest) -> Result<v1::Job, Status> {
    request_id(&request.request_id)?;
    metad.leadership.confirm().await?;
    if let Some(job) = started_by(&metad, request.request_id.clone()).await? {
        return Ok(job);
    }
    let result = match draft(&metad, request.kind(), request.node).await {
        Ok((new, _)) => store::insert(&metad, Procedure { request: request.request_id.clone(), ..new }).await,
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
    let read = metad.driver.read(move |state| {
        state
            .backups()
            .values::<Procedure>()
            .find(|old| !id.is_empty() && old.request == id)
            .map(Procedure::job)
    });
    Ok(read.await?)
}

/// Serves `CancelJob`. The leader's handler cancels all jobs but procedures.
pub async fn cancel(metad: ClusterRpc, request: v1::CancelJobRequest) -> Result<v1::Done, Status> {
    metad.leadership.confirm().await?;
    if cancel_procedure(&metad, request.id).await? {
        return Ok(v1::Done {});
    }
    metad.members.call(rpc::CancelJob, request).await
}

/// Asks job `id` to clean up and end. Returns false if it is not a procedure.
async fn cancel_procedure(metad: &ClusterRpc, id: u64) -> Result<bool, Status> {
    loop {
        let read =
            metad.driver.read(move |state| state.backups().get::<Procedure>(&Procedure::record_name(id)));
        let Some(mut stored) = read.await? else { return Ok(false) };
        // The gate admits every operator to this call, and the leader checks no privilege for a submitted command.
        if !schema::calls::allow(&gate::principal(), "StartProcedure") {
            let failure =
                Failure::new(ErrorCode::FORBIDDEN, format!("only an administrator may cancel job j{id}"));
            return Err(refusal(failure.fix("ask an administrator of the cluster")));
        }
        if stored.value.cancel {
            return Ok(true);
        }
        if !stored.value.is_running() {
            let state = stored.value.job().state().to_string();
            return Err(refused(&AdminRefusal::JobFinished { name: format!("j{id}"), state }));
        }
        stored.value.cancel = true;
        let event = (EventKind::ProcedureCancelled, "is being cancelled".into());
        if store::write(metad, store::commit(&stored.value, stored.version, Some(event))).await? {
            return Ok(true);
        }
    }
}

async fn draft(metad: &ClusterRpc, kind: JobKind, node: String) -> Result<Draft, Status> {
    let kind = match (kind, node.is_empty()) {
        (JobKind::Reboot, false) => Kind::Reboot,
        (JobKind::Shutdown, true) => Kind::Shutdown,
        (JobKind::FireDrill, true) => Kind::FireDrill,
        _ => {
            let fix = "ask for a reboot with a node, or for a shutdown or a fire drill without one";
            return Err(refusal(Failure::usage("there is no such procedure", fix)));
        }
    };
    metad.driver.read(move |state| store::check_alone(state, kind)).await??;
    let nodes = if kind == Kind::Reboot {
        vec![metad.members.call(rpc::ShowNode, v1::ShowNodeRequest { node }).await?]
    } else {
        metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes
    };
    let ids = Vec::from_iter(nodes.iter().map(|node| node.id));
    let facts = survey::observe(metad, &ids, String::new()).await?;
    let (mut procedure, effects) = match (kind, nodes.first()) {
        (Kind::Reboot, Some(node)) => reboot(metad, node, &facts).await,
        (Kind::Shutdown, Some(_)) => shutdown(metad, &nodes, &facts).await,
        (_, Some(_)) => drill(metad, &nodes, &facts).await,
        (_, None) => Err(not_now("the cluster has no nodes", "", "blockctl cluster join")),
    }?;
    procedure.record_hosts(&facts);
    Ok((procedure, effects))
}

fn not_now(message: &str, cause: &str, fix: &str) -> Status {
    refusal(Failure::new(ErrorCode::PROCEDURE_REFUSED, message).cause(cause).fix(fix))
}

fn names(targets: &[Target]) -> Vec<String> {
    targets.iter().map(|target| target.name.clone()).collect()
}

fn target_of(node: &v1::Node) -> Target {
    let claim = if node.maintenance { Claim::None } else { Claim::Wanted };
    Target { node: node.id, name: node.name.clone(), claim, ..Target::default() }
}

/// Returns a sentence that ends with a list, unless the list is empty.
fn listing(text: &str, items: impl IntoIterator<Item = String>) -> Option<String> {
    let items = Vec::from_iter(BTreeSet::from_iter(items));
    (!items.is_empty()).then(|| format!("{text}: {}", abbreviate(&items)))
}

async fn reboot(metad: &ClusterRpc, node: &v1::Node, facts: &Facts) -> Result<Draft, Status> {
    let name = &node.name;
    let targets = vec![target_of(node)];
    if let Some(cause) = survey::obstacle(metad, Kind::Reboot, &targets, facts).await? {
        let fix = "correct that, or stop the affected guests and run systemctl reboot on the host";
        return Err(not_now(&format!("cannot reboot node {name} now"), &cause, fix));
    }
    let check = survey::stop_check(metad, node.id).await?;
    let mut effects = vec![
        format!("The host of node {name} reboots. It first stops all its guests, as for any other reboot"),
        match node.maintenance {
            true => "The node is already in maintenance, and stays so".into(),
            false => "The node is in maintenance until it returns, for at most 20 minutes".into(),
        },
    ];
    effects.extend(listing("Unless you migrate them first, the guests of these volumes stop", check.guests));
    effects.extend(listing("These volumes run on a single copy meanwhile", check.single_copy));
    Ok((Procedure::new(Kind::Reboot, format!("node {name}"), targets), effects))
}

async fn shutdown(metad: &ClusterRpc, nodes: &[v1::Node], facts: &Facts) -> Result<Draft, Status> {
    let is_running = |node: &v1::Node| node.up || facts.host(node.id).is_some();
    let targets = Vec::from_iter(nodes.iter().filter(|node| is_running(node)).map(target_of));
    let obstacle = survey::obstacle(metad, Kind::Shutdown, &targets, facts).await?;
    if let Some(cause) = obstacle.or_else(|| targets.is_empty().then(|| "all nodes are down".into())) {
        let fix = "shut down all guests, unmap all volumes, and check blockctl node list";
        return Err(not_now("cannot shut down the cluster now", &cause, fix));
    }
    let mut effects = vec![
        format!("These hosts power off, with everything that runs on them: {}", list(&names(&targets))),
        "blockd cannot switch them on again. When you do, in any order, the cluster resumes by itself".into(),
    ];
    let roster = metad.driver.roster();
    let metads = roster.access.metads().values().map(|enrolled| enrolled.name.clone());
    let hosts = nodes.iter().map(|node| node.name.clone()).chain(metads);
    let others = hosts.filter(|name| targets.iter().all(|target| target.name != *name));
    effects.extend(listing("These hosts run no blockd, so shut them down yourself afterwards", others));
    Ok((Procedure::new(Kind::Shutdown, "cluster".into(), targets), effects))
}

async fn drill(metad: &ClusterRpc, nodes: &[v1::Node], facts: &Facts) -> Result<Draft, Status> {
    if let Some(cause) = &facts.illness {
        return Err(not_now("a fire drill needs a healthy cluster", cause, "blockctl status"));
    }
    let mut procedure = Procedure::new(Kind::FireDrill, "cluster".into(), Vec::new());
    let mut guests = Vec::new();
    let mut single_copy = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let writer = nodes[(index + 1) % nodes.len()].id;
        let target = Target { writer, claim: Claim::None, ..target_of(node) };
        let obstacle = if writer == node.id {
            Some("it is the only node".to_owned())
        } else if node.drives.is_empty() || node.draining {
            Some("it accepts no replicas".to_owned())
        } else {
            survey::obstacle(metad, Kind::FireDrill, std::slice::from_ref(&target), facts).await?
        };
        if let Some(obstacle) = obstacle {
            procedure.report.push(format!("{}: skipped, because {obstacle}", node.name));
            continue;
        }
        let check = survey::stop_check(metad, node.id).await?;
        guests.extend(check.guests);
        single_copy.extend(check.single_copy);
        procedure.targets.push(target);
    }
    if procedure.targets.is_empty() {
        let fix = "correct that for at least one node, and run the command again";
        return Err(not_now("a fire drill can interrupt no node now", &procedure.report.join("; "), fix));
    }
    let mut effects = vec![
        format!(
            "blockd crashes and restarts on one node after another: {}",
            list(&names(&procedure.targets))
        ),
        "Guests keep running. Their disks can pause for a few seconds at each crash".into(),
        "The drill writes only to scratch volumes, and deletes them afterwards".into(),
    ];
    effects.extend(listing("The guests of these volumes also reconnect once", guests));
    effects.extend(listing("These volumes run on a single copy during a crash", single_copy));
    effects.extend_from_slice(&procedure.report);
    Ok((procedure, effects))
}
