//! `blockctl host`.

use super::cluster::{access, versions};
use super::job::{DrainOptions, Waiting};
use super::procedure;
use crate::local;
use crate::prelude::*;
use std::io::IsTerminal;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the hosts.
    #[command(visible_alias = "ls", after_help = examples!("host list"))]
    List {
        /// List the metadata servers instead: the active ones, which hold the metadata, and the spares.
        #[arg(long = "metadata")]
        metads: bool,
        /// List the release of every daemon instead, and the cluster's feature level.
        #[arg(long, conflicts_with = "metads")]
        versions: bool,
    },
    /// Show a host's state, usage, drives and shards.
    #[command(after_help = examples!("host show n3", "host show --local"))]
    Show {
        /// Name or ID of the host.
        #[arg(value_name = "HOST", required_unless_present = "local")]
        #[arg(conflicts_with_all = ["local", "node", "socket"])]
        name: Option<String>,
        /// Ask this host's blockd for its state and its open volumes. This needs no metadata quorum, and exits with 0
        /// even if blockd reports problems.
        #[arg(long)]
        local: bool,
        #[command(flatten)]
        blockd: local::LocalNode,
    },
    Add(Add),
    Preflight(crate::host::preflight::Preflight),
    /// Check whether a host can be stopped without making data unavailable.
    ///
    /// The answer is no if a volume would block, if a copy that shares data with the host is still being
    /// resynced, or if the metadata quorum needs the host's metadata server. The command then lists the reasons and exits
    /// with 1. Volumes that are attached on the host are listed too, but do not affect the result.
    #[command(after_help = examples!("host ok-to-stop n3"))]
    OkToStop {
        /// Name or ID of the host, or name of a witness [default: this host]
        #[arg(value_name = "HOST")]
        node: Option<String>,
    },
    /// Keep a host's copies from being rebuilt while it reboots or is repaired.
    ///
    /// The host continues to serve for as long as it runs. While it is down, its volumes have one copy fewer,
    /// without a time limit. `host ok-to-stop` for other hosts assumes that it may stop at any moment.
    #[command(after_help = examples!("host maintenance on", "host maintenance off n3"))]
    Maintenance {
        /// Whether to start or end the maintenance.
        state: Switch,
        /// Name or ID of the host [default: this host]
        #[arg(value_name = "HOST")]
        node: Option<String>,
    },
    /// Reboot a host, if the cluster can do without it, and wait until it is resynced.
    ///
    /// The host is in maintenance meanwhile. It stops its guests as for any other reboot, so migrate them first.
    /// The job continues without this command, which may therefore run on the host itself.
    #[command(after_help = examples!("host reboot n3", "host reboot n3 --dry-run"))]
    Reboot {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Move all copies off a host.
    ///
    /// Volumes stay online and fully replicated. The host receives no new copies until the drain is undone.
    #[command(after_help = examples!("host drain n3 --wait", "host drain n3 --undo"))]
    Drain {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
        #[command(flatten)]
        drain: DrainOptions,
    },
    /// Rename a host, together with its metadata server.
    ///
    /// The host may be running, and its guests are not interrupted. The new name takes precedence over the host name
    /// and over `name` in blockd.toml, so no file has to change.
    #[command(after_help = examples!("host rename pve3 storage3"))]
    Rename {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
        /// New name.
        to: String,
    },
    /// Let a reinstalled host take back its name and its drives.
    ///
    /// The host must be down. The next blockd that joins under this name with an empty state directory becomes
    /// the host, and keeps the data on the host's drives. The old state directory is refused from now on.
    #[command(after_help = examples!("host readmit pve3"))]
    Readmit {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Lock a host out of the cluster at once, even if it is running and holds copies.
    ///
    /// Use this for a host that is compromised, and run it on another one. It removes the host's metadata server, revokes the
    /// host's certificate and cancels all unused join tokens. The host then counts as failed: its guests lose their
    /// volumes, and its copies are rebuilt elsewhere. After reinstalling the host, use `host readmit`.
    #[command(after_help = examples!("host revoke n3"))]
    Revoke {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Remove a host that is drained and stopped, together with its metadata server.
    ///
    /// If that metadata server was active, a spare takes its place. The command also removes a witness.
    #[command(visible_alias = "rm", after_help = examples!("host remove n3"))]
    Remove {
        /// Name or ID of the host.
        #[arg(value_name = "HOST")]
        node: String,
    },
    Reset(crate::host::reset::Reset),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Switch {
    On,
    Off,
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List { metads: true, .. } => access::metads(context).await,
            Command::List { versions: true, .. } => versions::run(context).await,
            Command::List { .. } => list_nodes(context).await,
            Command::Show { name, local: false, .. } => show(context, name.unwrap_or_default()).await,
            Command::Show { blockd, .. } => status(context, &blockd).await,
            Command::Add(args) => args.run(context).await,
            Command::Preflight(args) => args.run(context).await,
            Command::OkToStop { node } => ok_to_stop(context, node).await,
            Command::Maintenance { state, node } => maintenance(context, node, state == Switch::On).await,
            Command::Reboot { node, waiting } => {
                procedure::run(context, v1::JobKind::Reboot, node, waiting).await
            }
            Command::Drain { node, drain } => {
                let target = format!("host {node}");
                let request = v1::DrainNodeRequest { node, drain: !drain.undo, request_id: request_id() };
                drain.run(context, "node.drain/2", &target, request, Rpc::drain_node).await
            }
            Command::Reset(args) => args.run(context).await,
            Command::Rename { node, to } => rename(context, node, to).await,
            Command::Readmit { node } => readmit(context, node).await,
            Command::Revoke { node } => revoke(context, node).await,
            Command::Remove { node } => remove(context, node).await,
        }
    }
}

/// Returns the state for people, which also mentions maintenance.
fn state_text(node: &v1::Node, since: &str) -> String {
    format!("{}{since}{}", node.state(), text_if(node.maintenance_since_ms.is_some(), ", maintenance"))
}

async fn list_nodes(context: &Context) -> Result<Output> {
    let nodes = context.control()?.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
    let text = columns!(for node in nodes.iter() => {
        "NAME" => node.name,
        "STATE" => state_text(node, ""),
        "DRIVES" => node.drives.len(),
        "CHUNKS" => node.replicas,
        "SESSIONS" => node.sessions,
        "USED" => format_size(node.used),
        "CAPACITY" => format_size(node.capacity),
    });
    Ok(Output::new("node.list/1", json::of(&v1::Nodes { nodes }), text))
}

async fn show(context: &Context, node: String) -> Result<Output> {
    let control = context.control()?;
    let node = control.call(v1::ShowNodeRequest { node }, Rpc::show_node).await?;
    // The shards are only in the node's reports, which a lesser role may not read.
    let samples = control.call(v1::SampleRequest {}, Rpc::sample).await.map(|sample| sample.nodes);
    let is_ours = |sample: &v1::NodeSample| sample.node.as_ref().is_some_and(|other| other.id == node.id);
    let sample = samples.ok().into_iter().flatten().find(is_ours).unwrap_or_default();
    let flapping = node.held_out_ms.map(|ms| {
        let delay = approximate_duration(ms.div_ceil(1000));
        format!(
            "went down {} in a row; counts as up in {delay} if it stays reachable",
            count(node.flap_count, "time")
        )
    });
    let text = details(&[
        ("Host", node.name.clone()),
        ("State", state_text(&node, &lasting(node.down_since_ms))),
        ("Flapping", flapping.unwrap_or_default()),
        ("Zone", node.zone.clone()),
        ("Address", node.data_address.clone()),
        ("Usage", format!("{} of {}", format_size(node.used), format_size(node.capacity))),
        ("Chunks", node.replicas.to_string()),
        ("Sessions", node.sessions.to_string()),
        ("Drives", Vec::from_iter(node.drives.iter().copied().map(drive_id)).join("\n")),
        ("Shards", shard_count(&sample)),
    ]);
    let mut json = json::of(&node);
    json["shards"] = sample.shards.iter().map(json::of).collect();
    json["shards_after_restart"] = Some(sample.shards_after_restart).filter(|count| *count > 0).into();
    let text =
        if sample.shards.len() > 1 { format!("{text}\n\n{}", shard_table(&sample.shards)) } else { text };
    Ok(Output::new("node.show/1", json, text))
}

/// Returns an empty string if the node has not reported its shards.
fn shard_count(sample: &v1::NodeSample) -> String {
    match (sample.shards.len(), sample.shards_after_restart as usize) {
        (0, _) => String::new(),
        (now, next) if next == now || next == 0 => now.to_string(),
        (now, next) => format!("{now} ({next} after a restart of blockd)"),
    }
}

fn shard_table(shards: &[v1::ShardActivity]) -> String {
    let row = |(index, shard): (usize, &v1::ShardActivity)| {
        let omitted = (shard.volume_count as usize).saturating_sub(shard.volumes.len());
        let more = (omitted > 0).then(|| format!("and {omitted} more"));
        [
            index.to_string(),
            format!("{:.0}%", shard.cpu_cores * 100.0),
            Vec::from_iter(shard.drives.iter().copied().map(drive_id)).join("\n"),
            Vec::from_iter(shard.volumes.iter().cloned().chain(more)).join("\n"),
        ]
    };
    table(&["SHARD", "CPU", "DRIVES", "OPEN VOLUMES"], shards.iter().enumerate().map(row))
}

async fn status(context: &Context, local: &local::LocalNode) -> Result<Output> {
    let status = local.status(context).await?;
    let cluster = hex::encode(&status.cluster);
    let open = |export: &v1::BlockdExport| format!("{} ({})", export.volume, count(export.clients, "client"));
    let lines_or_none = |lines: &[String]| if lines.is_empty() { "none".into() } else { lines.join("\n") };
    let text = details(&[
        ("Host", status.name.clone()),
        ("Cluster", cluster.clone()),
        ("Version", status.version.clone()),
        ("Uptime", approximate_duration(status.uptime_ms / 1000)),
        ("NBD socket", status.nbd_socket.clone()),
        ("Open volumes", lines_or_none(&Vec::from_iter(status.exports.iter().map(open)))),
        ("Problems", lines_or_none(&Vec::from_iter(status.problems.iter().map(|one| one.text.clone())))),
    ]);
    Ok(Output::new("node.status/2", json::of(&status), text))
}

async fn ok_to_stop(context: &Context, node: Option<String>) -> Result<Output> {
    let node = named_or_local(node).await?;
    let check = context.control()?.call(v1::CheckStopRequest { node }, Rpc::check_stop).await?;
    let name = &check.name;
    let mut lines = vec![match (check.ok, check.up) {
        (true, true) => format!("Yes: host {name} can be stopped"),
        (true, false) => format!("Yes: host {name} is already down"),
        (false, _) => format!("No: host {name} cannot be stopped safely"),
    }];
    if !check.losses.is_empty() {
        let row = |loss: &v1::StopLoss| [loss.volume.clone(), loss.chunks.to_string(), loss.impact.clone()];
        lines.push(table(&["VOLUME", "CHUNKS", "REASON"], check.losses.iter().map(row)));
    }
    lines.extend(
        check
            .metads
            .iter()
            .map(|id| format!("The quorum needs metadata server {id}, which runs on this host")),
    );
    if !check.single_copy.is_empty() {
        lines.push(format!("These volumes run on a single copy meanwhile: {}", list(&check.single_copy)));
    }
    if !check.guests.is_empty() {
        lines.push(format!("I/O pauses for the volumes attached on this host: {}", list(&check.guests)));
    }
    Ok(Output::new("node.ok-to-stop/1", json::of(&check), lines.join("\n")).fail_unless(check.ok))
}

/// Returns `node`, or else asks the local blockd for the name of its node.
async fn named_or_local(node: Option<String>) -> Result<String> {
    if let Some(node) = node {
        return Ok(node);
    }
    let status = local::status(local::DEFAULT_SOCKET.as_ref()).await;
    Ok(status.map_err(|error| error.fix("name the host in the command, or start blockd"))?.name)
}

async fn maintenance(context: &Context, node: Option<String>, on: bool) -> Result<Output> {
    let node = named_or_local(node).await?;
    let change =
        context.change(&format!("{} the maintenance of host {node}", if on { "start" } else { "end" }))?;
    let request = v1::SetMaintenanceRequest { node, on, request_id: request_id() };
    let Some(node) = change.send(request, Rpc::set_maintenance).await? else { return Ok(change.preview()) };
    let text = match on {
        true => {
            format!("Host {} is in maintenance; its copies will not be rebuilt while it is down", node.name)
        }
        false => format!("Host {} has left maintenance", node.name),
    };
    Ok(Output::new("node.maintenance/1", json::of(&node), text))
}

async fn remove(context: &Context, node: String) -> Result<Output> {
    let change = context.destructive_change(&format!("remove host {node}"), &node)?;
    let request = v1::RemoveNodeRequest { node, request_id: request_id() };
    let Some(host) = change.send(request, Rpc::remove_node).await? else { return Ok(change.preview()) };
    let mut text = format!("Removed host {}", host.name);
    if host.metad.is_some() {
        text += " and its metadata server\nTo use the host again, run this on it: blockctl host reset";
    }
    if !host.clients.is_empty() {
        text += &format!(
            "\nThese clients may still name the host in a blockctl.toml, an NBD URI or a URL: {}\n\
             See docs/reference/behaviour.md#what-goes-stale",
            proto::text::abbreviate(&host.clients)
        );
    }
    Ok(Output::message("node.remove/1", text))
}

async fn revoke(context: &Context, node: String) -> Result<Output> {
    const ADVICE: &str = "had access to the CA's key. Check `host list --metadata`, `host list` and `user list`, and \
                          then run: blockctl cluster rotate-ca";
    let change = context.destructive_change(&format!("lock host {node} out of the cluster"), &node)?;
    let request = v1::RevokeNodeRequest { name: node.clone(), request_id: request_id() };
    let result = change.send(request, Rpc::revoke_node).await;
    // This error means that the host is revoked, so the advice applies as well.
    if context.format == Format::Table
        && result.as_ref().is_err_and(|failure| failure.code == ErrorCode::REVOCATION_NOT_IN_FORCE)
    {
        eprintln!("Revoked {node}\nIf the host ran a metadata server, that {ADVICE}");
    }
    let Some(host) = result? else { return Ok(change.preview()) };
    let advice = text_if(host.metad.is_some(), format!("\nIts metadata server {ADVICE}"));
    Ok(Output::message("node.revoke/1", format!("Revoked {}{advice}", host.name)))
}

async fn rename(context: &Context, node: String, to: String) -> Result<Output> {
    let change = context.change(&format!("rename host {node} to {to}"))?;
    let text = format!("Renamed host {node} to {to}");
    change.send(v1::RenameNodeRequest { node, to, request_id: request_id() }, Rpc::rename_node).await?;
    Ok(change.done("node.rename/1", text))
}

async fn readmit(context: &Context, node: String) -> Result<Output> {
    let change =
        context.destructive_change(&format!("let a new machine take the place of host {node}"), &node)?;
    let request = v1::ReadmitNodeRequest { node: node.clone(), request_id: request_id() };
    change.send(request, Rpc::readmit_node).await?;
    let text = format!("Readmitted host {node}. Run `blockctl cluster join TOKEN` on it, with a new token");
    Ok(change.done("node.readmit/1", text))
}

/// Add a host: print the command that makes it join the cluster.
///
/// The command's token works once. Until then, keep it as secret as a root password: unless it is `--storage-only`, the
/// host that uses it can administer the cluster. A pipe or a file receives only the token.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("host add", "host add --storage-only --ttl 10m", "host add --cancel-all"))]
pub struct Add {
    #[command(flatten)]
    token: access::Token,
    /// Only register a host in advance, and print the settings for a blockd.toml that you write yourself.
    #[arg(long, value_name = "NAME", conflicts_with = "Token")]
    register: Option<String>,
    /// With `--register`, the failure domain that contains the host, such as a rack [default: none]
    #[arg(long, requires = "register", conflicts_with = "Token")]
    zone: Option<String>,
}

impl Add {
    async fn run(self, context: &Context) -> Result<Output> {
        if let Some(name) = self.register {
            return register(context, name, self.zone.unwrap_or_default()).await;
        }
        let mut output = self.token.run(context).await?;
        if std::io::stdout().is_terminal() && output.json.contains_key("token") {
            output.text = format!(
                "Install blockd on the new host, and run there:\n\n  blockctl cluster join {}",
                output.text
            );
        }
        Ok(output)
    }
}

async fn register(context: &Context, name: String, zone: String) -> Result<Output> {
    let change = context.change(&format!("add host {name}"))?;
    // The address is a placeholder. blockd reports the real one when it registers.
    let request =
        v1::AddNodeRequest { name, zone, data_address: "127.0.0.1:0".into(), request_id: request_id() };
    let Some(v1::Node { id, name, .. }) = change.send(request, Rpc::add_node).await? else {
        return Ok(change.preview());
    };
    let status = change.control().call(v1::StatusRequest {}, Rpc::status).await?;
    let cluster = hex::encode(&status.cluster);
    let members = status.metad.unwrap_or_default().members;
    let metads: Vec<String> = members.into_iter().map(|member| member.address).collect();
    let text = format!(
        "Added host {name}. Put these lines in its blockd.toml:\n\n\
         node_id = {id}\nname = \"{name}\"\ncluster = \"{cluster}\"\nmetad = {metads:?}"
    );
    Ok(Output::new("node.add/1", json!({"id": id, "name": name, "cluster": cluster, "metad": metads}), text))
}
