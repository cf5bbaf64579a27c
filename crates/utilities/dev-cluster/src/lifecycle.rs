//! Starting, signalling and stopping the daemons of an existing cluster, and waiting until they are ready.

use crate::error::{DevError, Result, io_error};
use crate::layout::{Daemon, DevCluster, Role};
use crate::process::{Process, ProcessState, Signal, Spawned, kill_child};
use client::control::{self, Control, LocalRpc, Rpc};
use grpc::v1;
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time that a daemon may take to become ready.
///
/// metad keeps a node that has failed repeatedly down for up to 60 seconds. With a timeout of that length, each start
/// would give up just before the node is admitted, and the next start would begin the wait again.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(90);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The daemons exit within 10 seconds of SIGTERM. The rest is a margin.
const TERM_TIMEOUT: Duration = Duration::from_secs(15);
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of one status request to one daemon.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the daemons that `names` select. A name is `n3`, `m1`, `b2`, `metad-leader` or `all`.
///
/// # Errors
///
/// Fails if there is no cluster, a name is unknown, or `metad-leader` is requested while there is no leader.
pub async fn resolve(cluster: &DevCluster, names: &[String]) -> Result<Vec<Daemon>> {
    let all = cluster.daemons()?;
    let mut selected = Vec::new();
    for name in names {
        match (name.as_str(), all.iter().find(|daemon| daemon.to_string() == *name)) {
            (_, Some(daemon)) => selected.push(*daemon),
            ("all", _) => selected.extend(&all),
            ("metad-leader", _) => selected.push(find_leader(cluster).await?),
            _ => {
                let known = proto::text::list(&all) + ", metad-leader, all";
                return Err(DevError::UnknownDaemon { name: name.clone(), known });
            }
        }
    }
    Ok(selected)
}

/// Requests a metad's address and own status. Returns `None` if it does not respond.
pub(super) async fn probe_metad(cluster: &DevCluster, metad: Daemon) -> Option<(String, v1::MetadInfo)> {
    let socket = cluster.metad_socket(metad);
    let request = v1::MetadRequest::default();
    let status = control::call_local(&socket, PROBE_TIMEOUT, request, LocalRpc::metad).await.ok()?;
    Some((status.address.clone(), status))
}

/// Finds the metad that claims leadership in the highest term. A deposed leader may still claim an older one.
async fn find_leader(cluster: &DevCluster) -> Result<Daemon> {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < deadline {
        let mut newest = None;
        for metad in Daemon::metads() {
            if Process::find(cluster, metad)?.is_some_and(|process| process.state() == ProcessState::Running)
                && let Some((_, status)) = probe_metad(cluster, metad).await
                && status.role() == v1::MetadRole::Leader
            {
                newest = newest.max(Some((status.term, metad)));
            }
        }
        if let Some((_, leader)) = newest {
            return Ok(leader);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(DevError::NoLeader)
}

/// Sends `signal` to those of `daemons` that have a process, and returns them. After SIGKILL or SIGTERM,
/// waits until they have exited. After SIGSTOP, waits up to 10 seconds until they have stopped.
///
/// # Errors
///
/// Fails if a process cannot be signalled or does not exit in time.
pub fn kill(cluster: &DevCluster, daemons: &[Daemon], signal: Signal) -> Result<Vec<Daemon>> {
    let mut targets = Vec::new();
    for &daemon in daemons {
        targets.extend(Process::find(cluster, daemon)?.map(|process| (daemon, process)));
    }
    // Signal all of them before waiting for any, so that they fail at the same moment.
    for &(daemon, process) in &targets {
        process.signal(signal).map_err(io_error(cluster.daemon_dir(daemon)))?;
    }
    if signal == Signal::Stop {
        // On a busy machine, the other threads go on until the thread that receives the signal is scheduled.
        for (_, process) in &targets {
            process.wait_until_stopped(KILL_TIMEOUT);
        }
    }
    let timeout = match signal {
        Signal::Kill => Some(KILL_TIMEOUT),
        Signal::Term => Some(TERM_TIMEOUT),
        Signal::Stop | Signal::Cont => None,
    };
    match targets.iter().find(|(_, process)| timeout.is_some_and(|timeout| !process.wait(timeout))) {
        Some(&(daemon, process)) => Err(DevError::StillRunning { daemon, pid: process.pid }),
        None => Ok(targets.iter().map(|(daemon, _)| *daemon).collect()),
    }
}

/// Starts those of `daemons` that have no process, waits until they are ready, and returns them. Stopped
/// processes are resumed.
///
/// # Errors
///
/// Fails if a daemon exits or is not ready in time. All daemons that this call started are then killed.
pub async fn start(cluster: &DevCluster, daemons: &[Daemon]) -> Result<Vec<Daemon>> {
    let mut spawned = Vec::new();
    if let Err(error) = spawn_and_wait(cluster, daemons, &mut spawned).await {
        spawned.iter_mut().for_each(|spawned| kill_child(&mut spawned.child));
        return Err(error);
    }
    Ok(spawned.iter().map(|spawned| spawned.daemon).collect())
}

/// Like [`start`], but does not wait. A node whose drive cannot be mounted never becomes ready, but keeps running.
///
/// # Errors
///
/// Fails if a process cannot be started. The daemons before it keep running.
pub fn start_without_waiting(cluster: &DevCluster, daemons: &[Daemon]) -> Result<Vec<Daemon>> {
    let mut spawned = Vec::new();
    spawn(cluster, daemons, &mut spawned)?;
    Ok(spawned.iter().map(|spawned| spawned.daemon).collect())
}

fn spawn(cluster: &DevCluster, daemons: &[Daemon], spawned: &mut Vec<Spawned>) -> Result<()> {
    for &daemon in daemons {
        match Process::find(cluster, daemon)? {
            None => spawned.push(Spawned::new(cluster, daemon)?),
            // A process that has not been scheduled since a SIGSTOP is still listed as running. SIGCONT cancels
            // that pending signal, and has no effect on a process that really runs.
            Some(process) => process.signal(Signal::Cont).map_err(io_error(cluster.daemon_dir(daemon)))?,
        }
    }
    Ok(())
}

async fn spawn_and_wait(cluster: &DevCluster, daemons: &[Daemon], spawned: &mut Vec<Spawned>) -> Result<()> {
    let started_ms = os::wall_ms();
    spawn(cluster, daemons, spawned)?;
    wait_for_metads(cluster, spawned).await?;
    let control = Control::new(cluster.sockets()?, READY_TIMEOUT)?;
    wait_for_nodes(cluster, &control, spawned).await?;
    wait_for_backup_daemons(cluster, &control, spawned, started_ms).await
}

/// Checks that [`down`] would accept the cluster.
///
/// # Errors
///
/// Fails if there is no cluster, or if it is incomplete and `wipe` is not set.
pub fn check_down(cluster: &DevCluster, wipe: bool) -> Result<()> {
    match cluster.info() {
        Err(DevError::Incomplete(_)) if wipe => Ok(()),
        info => info.map(drop),
    }
}

/// Unmaps all devices, stops all daemons and returns those that were running. With `wipe`, also deletes the cluster's files.
///
/// # Errors
///
/// Fails if there is no cluster, a process survives SIGKILL, or a file cannot be deleted. An incomplete
/// cluster is only accepted with `wipe`.
pub fn down(cluster: &DevCluster, wipe: bool) -> Result<Vec<Daemon>> {
    let (nodes, stopped) = match (cluster.info(), cluster.creation_marker()?) {
        // An incomplete cluster holds no data, so it needs no clean shutdown.
        (Err(DevError::Incomplete(_)), Some(marker)) if wipe => {
            (marker.nodes, kill(cluster, &Daemon::all(marker.nodes), Signal::Kill)?)
        }
        (info, _) => (info?.nodes, shut_down(cluster)?),
    };
    if wipe {
        cluster.remove_files(nodes)?;
        // This fails, as intended, if the user has put other files in the directory.
        let _ = std::fs::remove_dir(cluster.path());
    }
    Ok(stopped)
}

fn shut_down(cluster: &DevCluster) -> Result<Vec<Daemon>> {
    // A stopped process can neither close a volume nor handle SIGTERM.
    kill(cluster, &cluster.daemons()?, Signal::Cont)?;
    (1..=cluster.info()?.nodes).try_for_each(|node| unmap_all(&cluster.admin_socket(node)))?;
    let mut stopped = Vec::new();
    // The metads go last, because the others need them to hand back their tasks and to detach volumes cleanly.
    for role in [Role::Backup, Role::Blockd, Role::Metad] {
        let mut daemons = cluster.daemons()?;
        daemons.retain(|daemon| daemon.role == role);
        stopped.extend(match kill(cluster, &daemons, Signal::Term) {
            Err(DevError::StillRunning { .. }) => kill(cluster, &daemons, Signal::Kill)?,
            result => result?,
        });
    }
    Ok(stopped)
}

/// Removes a node's kernel devices, whose requests would otherwise wait forever.
fn unmap_all(socket: &Path) -> Result<()> {
    let unmap = |status: &kernel_devices::Status| match kernel_devices::Mapping::new(socket, &status.name)?
        .unmap(true, false)
    {
        Err(kernel_devices::Error::NotMapped) => Ok(()),
        result => result,
    };
    let unmapped = kernel_devices::list(socket).and_then(|mappings| mappings.iter().try_for_each(unmap));
    unmapped.map_err(|error| io_error(socket.with_file_name("map"))(std::io::Error::other(error)))
}

/// Calls `probe` for each spawned daemon with `role` until it succeeds, and returns the results.
///
/// The inner error of `probe` describes why the daemon is not ready yet. The wait fails as soon as any
/// spawned daemon exits.
async fn wait_for_each<T>(
    cluster: &DevCluster,
    spawned: &mut [Spawned],
    role: Role,
    probe: impl AsyncFn(Daemon) -> Result<std::result::Result<T, String>>,
) -> Result<Vec<T>> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let daemons: Vec<_> =
        spawned.iter().map(|spawned| spawned.daemon).filter(|daemon| daemon.role == role).collect();
    let mut results = Vec::new();
    while let Some(&daemon) = daemons.get(results.len()) {
        spawned.iter_mut().try_for_each(|spawned| spawned.check_alive(cluster))?;
        match probe(daemon).await? {
            Ok(result) => results.push(result),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Err(reason) => return Err(DevError::NotReady { daemon, reason, log: cluster.log(daemon) }),
        }
    }
    Ok(results)
}

/// Waits until each spawned metad responds, and returns their addresses.
pub(super) async fn wait_for_metads(cluster: &DevCluster, spawned: &mut [Spawned]) -> Result<Vec<String>> {
    let probe = async |metad| {
        let address = probe_metad(cluster, metad).await.map(|(address, _)| address);
        Ok(address.ok_or_else(|| "it does not respond".to_owned()))
    };
    wait_for_each(cluster, spawned, Role::Metad, probe).await
}

/// Waits until each spawned node serves all of its drives, and metad reports the node and the drives as up.
pub(super) async fn wait_for_nodes(
    cluster: &DevCluster,
    control: &Control,
    spawned: &mut [Spawned],
) -> Result<()> {
    let probe = async |node: Daemon| {
        let status = tokio::time::timeout(PROBE_TIMEOUT, probe_node(cluster, node)).await;
        if let Err(reason) = status.unwrap_or_else(|_| Err("it does not respond".into())) {
            return Ok(Err(reason));
        }
        let nodes = control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
        let mut drives = control.call(v1::ListDrivesRequest {}, Rpc::list_drives).await?.drives;
        drives.retain(|drive| drive.node == node.number);
        let is_up = nodes.iter().any(|listed| listed.id == node.number && listed.up)
            && (!drives.is_empty() || has_no_drive_left(cluster, node))
            && drives.iter().all(|drive| {
                drive.state() == v1::DriveState::Up || drive.state() == v1::DriveState::Draining
            });
        Ok(if is_up { Ok(()) } else { Err("the cluster does not report it as up".into()) })
    };
    wait_for_each(cluster, spawned, Role::Blockd, probe).await.map(drop)
}

/// Waits until each spawned backup daemon has announced itself. One whose node is down waits for that node.
async fn wait_for_backup_daemons(
    cluster: &DevCluster,
    control: &Control,
    spawned: &mut [Spawned],
    since_ms: u64,
) -> Result<()> {
    let probe = async |daemon: Daemon| {
        let node = Daemon::node(daemon.number);
        let status =
            client::backup_rows::get::<schema::rows::DaemonStatus>(control, &node.to_string()).await?;
        let is_ready = status.is_some_and(|status| status.value.started_ms >= since_ms)
            || Process::find(cluster, node)?.is_none_or(|process| process.state() != ProcessState::Running);
        Ok(if is_ready { Ok(()) } else { Err("it has not announced itself".into()) })
    };
    wait_for_each(cluster, spawned, Role::Backup, probe).await.map(drop)
}

/// Returns whether all drives of the node were removed or adopted by other nodes. A new node has no list of drives.
fn has_no_drive_left(cluster: &DevCluster, node: Daemon) -> bool {
    cluster.node_state_dir(node.number).join("drives").metadata().is_ok_and(|list| list.len() == 0)
}

/// Checks through a node's admin socket that it serves all of its drives. The error gives the reason if not.
async fn probe_node(cluster: &DevCluster, node: Daemon) -> std::result::Result<(), String> {
    let uri = format!("unix://{}", cluster.admin_socket(node.number).display());
    let mut blockd = BlockdAdminClient::connect(uri).await.map_err(|error| error.to_string())?;
    let status =
        blockd.status(v1::BlockdStatusRequest {}).await.map_err(|status| status.message().to_owned())?;
    let drives = status.into_inner().drives;
    match drives.iter().find(|drive| drive.state() != grpc::v1::MountState::Serving) {
        Some(drive) => Err(format!("drive {} is {}", drive.path, drive.state())),
        None if drives.is_empty() && !has_no_drive_left(cluster, node) => Err("it has no drive yet".into()),
        None => Ok(()),
    }
}
