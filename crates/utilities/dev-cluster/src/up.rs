//! `dev up`: creates a cluster in an empty directory, or restarts an existing one.
//!
//! A creation that fails keeps its logs, until the next `dev up` or `dev down --wipe`. Ctrl-C drops the
//! [`Creation`], which then removes everything. After SIGKILL, the marker file lets `dev down --wipe` do so.

use crate::dashboard::ensure_token;
use crate::error::{DevError, Result, io_error};
use crate::layout::{ClusterInfo, CreationMarker, Daemon, DevCluster, Role};
use crate::lifecycle::{POLL_INTERVAL, READY_TIMEOUT, kill, start, wait_for_metads, wait_for_nodes};
use crate::process::{Signal, Spawned, kill_child, sibling_program};
use client::control::{Control, LocalRpc, Rpc, call_local, request_id};
use grpc::v1;
use proto::limits::{JOURNAL_DIVISOR, JOURNAL_MAX, JOURNAL_MIN};
use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The number of nodes in a new cluster if [`Options::nodes`] is `None`.
pub const DEFAULT_NODES: u32 = 3;
const DEFAULT_DRIVE_SIZE: u64 = 10 << 30;
/// The free bytes required in addition to the journals, for logs, metadata and the first writes.
const SPARE_BYTES: u64 = 128 << 20;

/// The options of [`up`].
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The number of nodes. `None` accepts that of an existing cluster, and means 3 for a new one.
    pub nodes: Option<u32>,
    /// The size of each drive in bytes. `None` accepts that of an existing cluster, and means 10 GiB for a
    /// new one.
    pub drive_size: Option<u64>,
    /// The number of shards of each node. `None` keeps that of an existing cluster, and means 1 for a new one.
    pub shards: Option<u8>,
    /// The number of slices of each drive in a new cluster. `None` means 1.
    pub slices: Option<u8>,
    /// Cluster settings to apply, as keys and values.
    pub settings: Vec<(String, String)>,
}

impl Options {
    fn for_new_cluster(&self) -> (u32, u64) {
        (self.nodes.unwrap_or(DEFAULT_NODES), self.drive_size.unwrap_or(DEFAULT_DRIVE_SIZE))
    }
}

/// Makes the checks of [`up`] that need no running daemon, and returns the existing cluster, if any.
///
/// # Errors
///
/// Fails if the machine or the directory is unsuitable, or `options` contradict an existing cluster.
pub fn check_up(cluster: &DevCluster, options: &Options) -> Result<Option<ClusterInfo>> {
    let existing = match cluster.info() {
        Err(DevError::NoCluster(_)) => None,
        Err(DevError::Incomplete(_)) if cluster.failed_nodes()?.is_some() => None,
        result => Some(result?),
    };
    let Some(info) = existing else {
        let (nodes, drive_size) = options.for_new_cluster();
        return check_preconditions(cluster, nodes, drive_size).map(|()| None);
    };
    let ClusterInfo { nodes, drive_size, .. } = info;
    if options.nodes.is_some_and(|n| n != nodes) || options.drive_size.is_some_and(|size| size != drive_size)
    {
        return Err(DevError::SizeMismatch { nodes, drive_size });
    }
    // The nodes may be running, and then have their rings already.
    requirements::ring::check(1)?;
    Ok(Some(info))
}

/// Creates the cluster or restarts it, and waits until it is ready.
///
/// # Errors
///
/// Fails if the directory is unsuitable, `options` contradict an existing cluster, or a daemon does not
/// start. A cluster that this call began to create is then removed, except for its logs.
pub async fn up(cluster: &DevCluster, options: &Options) -> Result<ClusterInfo> {
    let Some(info) = check_up(cluster, options)? else {
        let (nodes, drive_size) = options.for_new_cluster();
        let mut creation = Creation::begin(cluster, nodes)?;
        let result = creation.run(drive_size, options).await;
        creation.stage = if result.is_ok() { Stage::Complete } else { Stage::Failed };
        return result
            .map_err(|error| DevError::Creation { dir: cluster.path().into(), error: error.into() });
    };
    if let Some(shards) = options.shards {
        (1..=info.nodes).try_for_each(|node| set_shards(cluster, node, shards))?;
    }
    start(cluster, &cluster.daemons()?).await?;
    apply_settings(&Control::new(cluster.sockets()?, READY_TIMEOUT)?, &options.settings).await?;
    ensure_token(cluster, cluster.sockets()?).await?;
    Ok(info)
}

/// Gives each node of a running cluster a backup daemon, which from then on is part of the cluster.
///
/// # Errors
///
/// Fails if there is no cluster, or if a daemon does not start.
pub async fn add_backup_daemons(cluster: &DevCluster) -> Result<()> {
    sibling_program(Role::Backup.program())?;
    let daemons = Vec::from_iter(Daemon::backups(cluster.info()?.nodes));
    for dir in daemons.iter().map(|daemon| cluster.daemon_dir(*daemon)) {
        std::fs::create_dir_all(&dir).map_err(io_error(&dir))?;
    }
    start(cluster, &daemons).await.map(drop)
}

fn check_preconditions(cluster: &DevCluster, nodes: u32, drive_size: u64) -> Result<()> {
    cluster.check_socket_paths(nodes)?;
    for program in ["metad", "blockd"] {
        sibling_program(program)?;
    }
    let dir = cluster.path();
    let has_files = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && cluster.failed_nodes()?.is_none() {
        return Err(DevError::NotEmpty(dir.into()));
    }
    let existing = dir.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/"));
    let scratch = tempfile::tempfile_in(existing).map_err(io_error(existing))?;
    requirements::direct_io(&scratch, existing, "choose another --dir")?;
    requirements::ring::check(nodes)?;
    let free = requirements::free_bytes(existing).map_err(io_error(existing))?;
    // The drives are sparse files, but formatting fills their journals with zeroes.
    let journal = (drive_size / JOURNAL_DIVISOR).clamp(JOURNAL_MIN, JOURNAL_MAX);
    let needed = SPARE_BYTES + u64::from(nodes) * journal;
    if free < needed { Err(DevError::NoSpace { path: existing.into(), free, needed }) } else { Ok(()) }
}

/// Kills the daemons of a cluster that has failed, and deletes its data. The logs stay.
///
/// # Errors
///
/// Fails if there is no cluster, a process survives SIGKILL, or a file cannot be deleted.
pub fn abandon(cluster: &DevCluster) -> Result<()> {
    kill(cluster, &cluster.daemons()?, Signal::Kill)?;
    keep_only_logs(cluster, cluster.info()?.nodes)
}

/// Deletes the data of a cluster whose daemons have exited, and lets the next `dev up` use its directory.
fn keep_only_logs(cluster: &DevCluster, nodes: u32) -> Result<()> {
    // The data goes first, because the cause of the failure may be a full file system.
    cluster.remove_data(nodes)?;
    write_json(&cluster.marker_file(), &CreationMarker { nodes, failed: true })
}

#[derive(PartialEq)]
enum Stage {
    Running,
    Failed,
    Complete,
}

/// A cluster that is being created. Dropping it before it is complete kills its processes and deletes its
/// files, except for the logs of a failure.
struct Creation<'a> {
    cluster: &'a DevCluster,
    nodes: u32,
    dir_existed: bool,
    spawned: Vec<Spawned>,
    /// The running `blockd format` processes, each with the ID of its node.
    formatters: Vec<(u32, Child)>,
    stage: Stage,
}

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        if self.stage == Stage::Complete {
            return;
        }
        self.formatters.iter_mut().for_each(|(_, child)| kill_child(child));
        self.spawned.iter_mut().for_each(|spawned| kill_child(&mut spawned.child));
        if self.stage == Stage::Failed {
            let _ = keep_only_logs(self.cluster, self.nodes);
            return;
        }
        let _ = self.cluster.remove_files(self.nodes);
        if !self.dir_existed {
            let _ = std::fs::remove_dir(self.cluster.path());
        }
    }
}

impl<'a> Creation<'a> {
    /// Creates the directory and the marker file.
    fn begin(cluster: &'a DevCluster, nodes: u32) -> Result<Creation<'a>> {
        let dir_existed = cluster.path().exists();
        if let Some(earlier_nodes) = cluster.failed_nodes()? {
            cluster.remove_files(earlier_nodes)?;
        }
        write_json(&cluster.marker_file(), &CreationMarker { nodes, failed: false })?;
        Ok(Creation {
            cluster,
            nodes,
            dir_existed,
            spawned: Vec::new(),
            formatters: Vec::new(),
            stage: Stage::Running,
        })
    }

    async fn run(&mut self, drive_size: u64, options: &Options) -> Result<ClusterInfo> {
        let cluster = self.cluster;
        let settings = &options.settings;
        for metad in Daemon::metads() {
            write_durably(&cluster.config(metad), &metad_config(metad.number))?;
            self.spawned.push(Spawned::new(cluster, metad)?);
        }
        let addresses = wait_for_metads(cluster, &mut self.spawned).await?;
        let (control, cluster_id) = form_group(cluster).await?;
        // Development drives are small, so by default, deleting a volume frees its space at once.
        if settings.iter().all(|(key, _)| key != "trash") {
            apply_settings(&control, &[("trash".into(), "0".into())]).await?;
        }
        apply_settings(&control, settings).await?;
        write_durably(&cluster.addresses_file(), &(addresses.join("\n") + "\n"))?;
        for node in 1..=self.nodes {
            let name = format!("n{node}");
            let data_address = "127.0.0.1:0".into();
            let request =
                v1::AddNodeRequest { name, zone: String::new(), data_address, request_id: request_id() };
            control.call(request, Rpc::add_node).await?;
            let token =
                control.call(v1::TokenRequest { ttl_ms: 0, node_only: true }, Rpc::token).await?.token;
            let state_dir = cluster.node_state_dir(node);
            DirBuilder::new().recursive(true).mode(0o700).create(&state_dir).map_err(io_error(&state_dir))?;
            write_durably(&state_dir.join("join-token"), &token)?;
            write_durably(&cluster.config(Daemon::node(node)), &blockd_config(node, &cluster_id))?;
            set_shards(cluster, node, options.shards.unwrap_or(1))?;
            self.formatters
                .push((node, spawn_formatter(cluster, node, &cluster_id, drive_size, options.slices)?));
        }
        self.wait_for_formatters().await?;
        for node in 1..=self.nodes {
            self.spawned.push(Spawned::new(cluster, Daemon::node(node))?);
        }
        wait_for_nodes(cluster, &control, &mut self.spawned).await?;
        ensure_token(cluster, Daemon::metads().map(|metad| cluster.metad_socket(metad)).collect()).await?;
        let info = ClusterInfo { nodes: self.nodes, drive_size, cluster: cluster_id };
        write_json(&cluster.info_file(), &info)?;
        // The cluster exists from here on. A marker file that remains beside `cluster.json` is ignored.
        let _ = std::fs::remove_file(cluster.marker_file());
        Ok(info)
    }

    /// Waits until all drives are formatted. It polls instead of blocking, so that Ctrl-C can cancel the
    /// future.
    async fn wait_for_formatters(&mut self) -> Result<()> {
        while let Some((node, child)) = self.formatters.last_mut() {
            let path = self.cluster.drive(*node);
            match child.try_wait().map_err(io_error(&path))? {
                None => tokio::time::sleep(POLL_INTERVAL).await,
                Some(status) if status.success() => drop(self.formatters.pop()),
                Some(_) => {
                    let stderr = child.stderr.take().map(std::io::read_to_string).transpose();
                    let stderr = stderr.map_err(io_error(&path))?.unwrap_or_default().trim().to_owned();
                    return Err(DevError::Format { path, stderr });
                }
            }
        }
        Ok(())
    }
}

/// Creates the cluster on the first metad, and makes the others voters. Returns a client and the cluster ID.
async fn form_group(cluster: &DevCluster) -> Result<(Control, String)> {
    let sockets: Vec<String> = Daemon::metads().map(|metad| cluster.metad_socket(metad)).collect();
    let request = v1::InitRequest { name: "dev".into(), host_name: "m1".into() };
    let created = call_local(&sockets[0], READY_TIMEOUT, request, LocalRpc::init).await?;
    let control = Control::new(sockets.clone(), READY_TIMEOUT)?;
    for (metad, socket) in Daemon::metads().zip(&sockets).skip(1) {
        let token = control.call(v1::TokenRequest::default(), Rpc::token).await?.token;
        let request = v1::JoinRequest { token, name: metad.to_string() };
        let id = call_local(socket, READY_TIMEOUT, request, LocalRpc::join).await?.id;
        control.call(v1::AddMetadRequest { id, address: String::new() }, Rpc::add_metad).await?;
    }
    Ok((control, hex::encode(&created.cluster)))
}

async fn apply_settings(control: &Control, settings: &[(String, String)]) -> Result<()> {
    for (key, value) in settings.iter().cloned() {
        control.call(v1::SetConfigRequest { key, value, request_id: request_id() }, Rpc::set_config).await?;
    }
    Ok(())
}

fn metad_config(id: u32) -> String {
    format!(
        "id = {id}\nstate_dir = \"state\"\nadmin_socket = \"admin.sock\"\naddress = \"127.0.0.1:0\"\n\
         metrics_address = \"127.0.0.1:0\"\nkey_file = \"../keys.toml\"\n"
    )
}

fn blockd_config(id: u32, cluster_id: &str) -> String {
    format!(
        "node_id = {id}\nname = \"n{id}\"\ncluster = \"{cluster_id}\"\nstate_dir = \"state\"\n\
         data_address = \"127.0.0.1:0\"\nnbd_socket = \"nbd.sock\"\nadmin_socket = \"admin.sock\"\n\
         admin_address = \"127.0.0.1:0\"\nmetad_file = \"../metad.addrs\"\ndrives = [\"drive0\"]\n"
    )
}

/// Sets the key `shards` in a node's configuration.
fn set_shards(cluster: &DevCluster, node: u32, shards: u8) -> Result<()> {
    let path = cluster.config(Daemon::node(node));
    let text = std::fs::read_to_string(&path).map_err(io_error(&path))?;
    let others: String = text.split_inclusive('\n').filter(|line| !line.starts_with("shards =")).collect();
    write_durably(&path, &format!("shards = {shards}\n{others}"))
}

fn spawn_formatter(
    cluster: &DevCluster,
    node: u32,
    cluster_id: &str,
    size: u64,
    slices: Option<u8>,
) -> Result<Child> {
    let program = sibling_program("blockd")?;
    let mut command = Command::new(&program);
    command.arg("format").arg(cluster.drive(node)).args(["--cluster", cluster_id]);
    command.args(["--host", &node.to_string(), "--size", &size.to_string()]);
    command.args(slices.map(|count| format!("--slices={count}")));
    // If Ctrl-C reached the formatter, its exit would look like a failure.
    command.process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(io_error(&program))
}

fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<()> {
    write_durably(path, &(serde_json::to_string_pretty(value).expect("plain structs serialize") + "\n"))
}

/// Creates a file and its directory, and flushes the file so that its contents survive a power failure.
fn write_durably(path: &Path, text: &str) -> Result<()> {
    let write = || {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let mut file = std::fs::File::create(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().map_err(io_error(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Process, ProcessState, down};

    fn new_cluster() -> (tempfile::TempDir, DevCluster) {
        let dir = tempfile::tempdir().unwrap();
        let cluster = DevCluster::new(&dir.path().join("cluster")).unwrap();
        (dir, cluster)
    }

    fn spawn_sleep() -> Child {
        Command::new("sleep").arg("60").spawn().unwrap()
    }

    /// Starts `sleep` and records it as the process of `daemon`.
    fn fake_daemon(cluster: &DevCluster, daemon: Daemon) -> Spawned {
        std::fs::create_dir_all(cluster.daemon_dir(daemon)).unwrap();
        Spawned::record(cluster, daemon, spawn_sleep()).unwrap()
    }

    #[tokio::test]
    async fn a_cancelled_creation_leaves_no_processes_or_files() {
        let (_dir, cluster) = new_cluster();
        let mut creation = Creation::begin(&cluster, 2).unwrap();
        creation.spawned.push(fake_daemon(&cluster, Daemon::all(2)[0]));
        creation.spawned.push(fake_daemon(&cluster, Daemon::node(2)));
        creation.formatters.push((1, spawn_sleep()));
        let children = [&creation.spawned[0].child, &creation.spawned[1].child, &creation.formatters[0].1];
        let processes = children.map(|child| Process::with_pid(child.id()).unwrap());
        // Cancel in the middle of a wait, as Ctrl-C does.
        assert!(tokio::time::timeout(POLL_INTERVAL * 3, creation.wait_for_formatters()).await.is_err());
        assert_eq!(processes.map(Process::state), [ProcessState::Running; 3]);
        drop(creation);
        assert_eq!(processes.map(Process::state), [ProcessState::Dead; 3]);
        assert!(!cluster.path().exists());
    }

    #[tokio::test]
    async fn a_killed_creation_is_reported_and_can_be_wiped() {
        let (_dir, cluster) = new_cluster();
        // SIGKILL runs no destructors.
        std::mem::forget(Creation::begin(&cluster, 2).unwrap());
        let mut node = fake_daemon(&cluster, Daemon::node(1));
        let process = Process::with_pid(node.child.id()).unwrap();
        assert!(matches!(up(&cluster, &Options::default()).await, Err(DevError::Incomplete(_))));
        assert!(matches!(down(&cluster, false), Err(DevError::Incomplete(_))));
        assert_eq!(down(&cluster, true).unwrap(), [Daemon::node(1)]);
        assert_eq!(process.state(), ProcessState::Dead);
        assert!(!cluster.path().exists());
        node.child.wait().unwrap();
    }

    #[tokio::test]
    async fn an_existing_cluster_cannot_change_its_size() {
        let (_dir, cluster) = new_cluster();
        let info = ClusterInfo { nodes: 3, drive_size: 1 << 30, cluster: String::new() };
        write_json(&cluster.info_file(), &info).unwrap();
        for (nodes, drive_size) in [(Some(4), None), (None, Some(2 << 30)), (Some(3), Some(2 << 30))] {
            let result = up(&cluster, &Options { nodes, drive_size, ..Options::default() }).await;
            assert!(matches!(result, Err(DevError::SizeMismatch { nodes: 3, .. })), "{result:?}");
        }
    }
}
