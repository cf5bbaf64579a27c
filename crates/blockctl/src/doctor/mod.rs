//! `blockctl doctor`. It runs [`diagnosis`] itself instead of asking the leader, so that it works without a quorum.

mod bundle;
pub mod render;

use crate::local;
use crate::prelude::*;
use crate::runtime::block_on;
use dev_cluster::Role;
use diagnosis::{DAEMON_TIMEOUT, Evidence, Survey, diagnose};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Check the cluster or one volume, and name the cause of any problem.
///
/// The command checks the quorum, hosts, versions, clocks, certificates, each link between two hosts with small and
/// large packets, drives, capacity and attachments. It ends with one verdict and the next command to run. It changes
/// nothing, and also works without a quorum. On Proxmox VE, it also checks the firewall, LVM's filter and corosync's links.
///
/// Exits with 1 if it finds a warning or an error.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("doctor", "doctor web", "doctor --bundle support.tar.gz"))]
pub struct Doctor {
    /// Judge only this volume's path, and show its latency by stage.
    volume: Option<String>,
    /// Also write the report, the cluster's state and the daemons' logs to this new .tar.gz file. It contains no
    /// keys, tokens or volume data.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    pub fn run(self, context: &Context) -> Result<Output> {
        if let Some(path) = &self.bundle {
            bundle::check_path(path)?;
            if let Some(preview) = context.preview(&format!("write a support bundle to {}", path.display())) {
                return Ok(preview);
            }
        }
        let evidence = block_on(gather(context, self.volume, self.bundle.is_some()))?;
        let report = diagnose(&evidence);
        let mut output =
            Output::new("doctor/2", json::of(&report), render::to_text(&report)).fail_unless(report.ok);
        if let Some(path) = &self.bundle {
            let missing = bundle::write(context, path, evidence, &output)?;
            add_bundle(&mut output, path, &missing);
        }
        Ok(output)
    }
}

/// Adds the outcome of `--bundle`. In the text it comes first, so that the verdict stays at the end.
fn add_bundle(output: &mut Output, path: &Path, missing: &[String]) {
    let path = path.display().to_string();
    let note = text_if(
        !missing.is_empty(),
        format!(" (without {}; see missing.txt in it)", count(missing.len(), "item")),
    );
    output.text.insert_str(0, &format!("Wrote the support bundle {path}{note}\n\n"));
    output.json.insert("bundle".into(), json!({"path": path, "missing": missing}));
}

/// Asks all daemons. With `logs`, they also send their logs and metrics.
pub async fn gather(context: &Context, volume: Option<String>, logs: bool) -> Result<Evidence> {
    let mut evidence = Evidence { is_dev: context.dir.is_some(), ..Evidence::new(volume) };
    match context.control() {
        Ok(control) => {
            let survey = Survey::new(control.endpoints(), control.tls().cloned(), logs);
            diagnosis::gather(&control, survey, &mut evidence).await?;
        }
        Err(error) if error.exit == exit::UNREACHABLE => evidence.leader_error = Some(error),
        Err(error) => return Err(error),
    }
    // This comes last, so that a blockd has had as long as this process to notice the loss of the leader.
    evidence.local_nodes = ask_local(admin_sockets(context)?).await;
    if evidence.volume_name.is_none() && !context.names_cluster() && proxmox::nodes::is_proxmox() {
        evidence.host_findings = proxmox::doctor::examine(&evidence.sample, &mut evidence.gaps);
    }
    Ok(evidence)
}

/// Returns the admin sockets of the cluster's blockds on this host.
fn admin_sockets(context: &Context) -> Result<Vec<PathBuf>> {
    let Some(cluster) = context.dev_cluster()? else {
        // A cluster that the command line names need not be the one to which this host belongs.
        return Ok(Vec::from_iter((!context.names_cluster()).then(|| local::DEFAULT_SOCKET.into())));
    };
    let nodes = cluster.daemons()?.into_iter().filter(|daemon| daemon.role == Role::Blockd);
    Ok(nodes.map(|node| cluster.admin_socket(node.number)).collect())
}

async fn ask_local(sockets: Vec<PathBuf>) -> Vec<v1::BlockdStatus> {
    let ask = |socket: PathBuf| timeout(DAEMON_TIMEOUT, async move { local::status(&socket).await });
    let responses = JoinSet::from_iter(sockets.into_iter().map(ask)).join_all().await;
    let mut nodes: Vec<_> = responses.into_iter().flatten().flatten().collect();
    nodes.sort_by_key(|status| status.node);
    nodes
}
