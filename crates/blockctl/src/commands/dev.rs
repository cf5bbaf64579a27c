//! `blockctl dev`: the command line of the development cluster in [`dev_cluster`].

use crate::prelude::*;
use dev_cluster::{DEFAULT_NODES, Daemon, Dashboard, DevCluster, Options, ProcessState, Role, Signal};
use proto::limits::SHARDS_MAX;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Create a development cluster, or restart the one in the directory.
    ///
    /// The cluster has three metadata servers, and each host has one drive in a sparse file. Its trash is disabled
    /// unless you set `trash`. The command prints a link that logs in to the dashboard with the admin token `dev`.
    #[command(after_help = examples!(
        "--dir /tmp/dev dev up",
        "--dir /tmp/dev dev up --hosts 5 --drive-size 2GiB --set down_out=20s",
    ))]
    Up {
        /// Number of hosts in a new cluster, at most 99 [default: 3]
        #[arg(long = "hosts", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
        nodes: Option<u32>,
        /// Size of each drive in a new cluster [default: 10GiB]
        #[arg(long, value_name = "SIZE", value_parser = values::size)]
        drive_size: Option<u64>,
        /// Number of shards of each host. A host that is running keeps its number until it restarts [default: 1]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=SHARDS_MAX as i64))]
        shards: Option<u8>,
        /// Number of slices of each drive in a new cluster. Each needs 256 MiB [default: 1]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(proto::limits::SLICES_MAX)))]
        slices: Option<u8>,
        /// Cluster setting to apply, as with `config set`. Repeat for each one.
        #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
        set: Vec<(String, String)>,
        /// Also run a backup daemon for each host, from now on. Their hooks directory is DIR/hooks.
        #[arg(long)]
        backup: bool,
    },
    /// Send a signal to daemons, to simulate a crash or a hang.
    #[command(after_help = examples!(
        "--dir /tmp/dev dev kill n3",
        "--dir /tmp/dev dev kill metad-leader --signal STOP",
    ))]
    Kill {
        /// Daemons to signal: a host (n3), a metadata server (m1), a backup daemon (b2), metad-leader, or all.
        #[arg(required = true, value_name = "DAEMON")]
        daemons: Vec<String>,
        /// Signal to send. After KILL and TERM, the command waits for the daemons to exit.
        #[arg(long, value_enum, default_value = "KILL", ignore_case = true)]
        signal: Signal,
    },
    /// Start daemons that have exited, and resume those that are stopped.
    #[command(after_help = examples!("--dir /tmp/dev dev start n3", "--dir /tmp/dev dev start all"))]
    Start {
        /// Daemons to start: a host (n3), a metadata server (m1), a backup daemon (b2), or all.
        #[arg(required = true, value_name = "DAEMON")]
        daemons: Vec<String>,
        /// Do not wait until the daemons are ready. Use this for a host whose drive cannot be mounted.
        #[arg(long)]
        no_wait: bool,
    },
    /// Shut down all daemons. `dev up` starts them again with their data.
    #[command(after_help = examples!("--dir /tmp/dev dev down", "--dir /tmp/dev dev down --wipe --yes"))]
    Down {
        /// Also delete the cluster and all of its data.
        #[arg(long)]
        wipe: bool,
    },
    /// List the daemons with their process IDs and addresses, and the link to the dashboard.
    #[command(after_help = examples!("--dir /tmp/dev dev status"))]
    Status,
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Some(cluster) = context.dev_cluster()? else {
            return Err(Failure::usage("dev commands need the cluster's directory", "add --dir DIR"));
        };
        match self {
            Command::Up { nodes, drive_size, shards, slices, set, backup } => {
                up(context, &cluster, &Options { nodes, drive_size, shards, slices, settings: set }, backup)
                    .await
            }
            Command::Kill { daemons, signal } => {
                let daemons = dev_cluster::resolve(&cluster, &daemons).await?;
                if let Some(output) = context.preview(&format!("send {signal} to {}", list(&daemons))) {
                    return Ok(output);
                }
                Ok(affected(
                    "dev.kill/1",
                    &format!("Sent {signal} to"),
                    &dev_cluster::kill(&cluster, &daemons, signal)?,
                ))
            }
            Command::Start { daemons, no_wait } => {
                let daemons = dev_cluster::resolve(&cluster, &daemons).await?;
                if let Some(output) = context.preview(&format!("start {}", list(&daemons))) {
                    return Ok(output);
                }
                let started = if no_wait {
                    dev_cluster::start_without_waiting(&cluster, &daemons)?
                } else {
                    dev_cluster::start(&cluster, &daemons).await?
                };
                Ok(affected("dev.start/1", "Started", &started))
            }
            Command::Down { wipe } => {
                let dir = cluster.path().display();
                let name = cluster.path().file_name().unwrap_or_default().to_string_lossy();
                let preview = match wipe {
                    true => context.confirm(&format!("delete the cluster in {dir}"), &name)?,
                    false => context.preview(&format!("stop all daemons in {dir}")),
                };
                if let Some(output) = preview {
                    dev_cluster::check_down(&cluster, wipe)?;
                    return Ok(output);
                }
                let stopped = count(dev_cluster::down(&cluster, wipe)?.len(), "daemon");
                let deleted = if wipe { " and deleted the cluster" } else { "" };
                Ok(Output::message("dev.down/1", format!("Stopped {stopped}{deleted}")))
            }
            Command::Status => status(&cluster).await,
        }
    }
}

async fn up(context: &Context, cluster: &DevCluster, options: &Options, backup: bool) -> Result<Output> {
    let dir = cluster.path().display();
    let nodes =
        count(cluster.info().map_or(options.nodes.unwrap_or(DEFAULT_NODES), |info| info.nodes), "host");
    if let Some(output) = context.preview(&format!("start {nodes} in {dir}")) {
        dev_cluster::check_up(cluster, options)?;
        return Ok(output);
    }
    let info = dev_cluster::up(cluster, options).await?;
    if backup {
        dev_cluster::add_backup_daemons(cluster).await?;
    }
    let text = format!(
        "Started 3 metadata servers and {nodes} with {} drives in {dir}\nNBD URI: nbd+unix:///VOLUME?socket={}",
        format_size(info.drive_size),
        cluster.nbd_socket(1).display()
    );
    let json = json!({
        "dir": dir.to_string(), "nodes": info.nodes, "drive_bytes": info.drive_size, "cluster": info.cluster,
        "metad": cluster.endpoints()?,
    });
    with_dashboard(cluster, Output::new("dev.up/1", json, text)).await
}

/// Adds the dashboard's address and token to `output`.
async fn with_dashboard(cluster: &DevCluster, mut output: Output) -> Result<Output> {
    let dashboard = Dashboard::find(cluster).await?;
    if let Some(url) = &dashboard.url {
        let no_token = || "needs a token from `blockctl token create NAME --role admin`".into();
        output.text +=
            &format!("\nDashboard: {url}\nLogin: {}", dashboard.login_link().unwrap_or_else(no_token));
    }
    output.json.insert("dashboard".into(), dashboard.url.into());
    output.json.insert("dashboard_token".into(), dashboard.token.into());
    Ok(output)
}

/// Reports which daemons a command acted on.
fn affected(schema: &str, action: &str, daemons: &[Daemon]) -> Output {
    let names: Vec<_> = daemons.iter().map(Daemon::to_string).collect();
    let text = format!("{action} {}", if names.is_empty() { "no daemons".into() } else { list(&names) });
    Output::new(schema, json!({"processes": names}), text)
}

async fn status(cluster: &DevCluster) -> Result<Output> {
    let mut rows = Vec::new();
    let mut processes = Vec::new();
    for daemon in cluster.daemons()? {
        let process = dev_cluster::Process::find(cluster, daemon)?;
        let pid = process.map(|p| p.pid);
        let state = process.map_or(ProcessState::Dead, dev_cluster::Process::state);
        let (socket, address) = match daemon.role {
            Role::Blockd => (Some(cluster.nbd_socket(daemon.number).display().to_string()), None),
            Role::Backup => (Some(cluster.backup_socket(daemon.number).display().to_string()), None),
            Role::Metad => (None, cluster.metad_address(daemon)?),
        };
        let name = daemon.to_string();
        let role = daemon.role.program();
        let state = state.as_str();
        processes.push(json!({
            "name": name, "role": role, "pid": pid, "state": state, "socket": socket, "address": address,
            "log": cluster.log(daemon).display().to_string(),
        }));
        let pid = pid.map(|pid| pid.to_string()).unwrap_or_default();
        rows.push([name, role.into(), pid, state.into(), socket.or(address).unwrap_or_default()]);
    }
    let text = table(&["NAME", "ROLE", "PID", "STATE", "ADDRESS"], rows);
    with_dashboard(cluster, Output::new("dev.status/1", json!({"processes": processes}), text + "\n")).await
}
