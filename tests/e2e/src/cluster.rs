//! A development cluster in a temporary directory, controlled through `blockctl`.

use crate::{Host, Json, Outcome, Process, Run, eventually, files, watchdog};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long [`Cluster::wait`] waits for a volume's state, in seconds.
const STATE_TIMEOUT_SECS: u64 = 120;
/// The number of lines of each daemon's log that are printed after a failure.
const LOG_TAIL_LINES: usize = 15;
/// The environment variable with the number of shards per node for clusters that do not choose one.
const SHARDS_VARIABLE: &str = "BLOCKD_TEST_SHARDS";

/// The description of a cluster to start; see [`Host::cluster`].
#[must_use]
pub struct ClusterBuilder {
    host: Host,
    nodes: u32,
    drive_size: String,
    settings: Vec<String>,
    parent: Option<PathBuf>,
    sparse_zeroes: bool,
    shards: Option<u8>,
}

impl ClusterBuilder {
    pub(crate) fn new(host: Host, nodes: u32) -> Self {
        let drive_size = "512MiB".into();
        let settings = Vec::new();
        ClusterBuilder { host, nodes, drive_size, settings, parent: None, sparse_zeroes: false, shards: None }
    }

    /// Sets the size of each node's drive, such as `2GiB`.
    pub fn drive_size(self, size: &str) -> Self {
        ClusterBuilder { drive_size: size.into(), ..self }
    }

    /// Sets the number of shards of each node. The default is `BLOCKD_TEST_SHARDS`, or 1.
    pub fn shards(self, count: u8) -> Self {
        ClusterBuilder { shards: Some(count), ..self }
    }

    /// Adds a cluster setting, such as `down_out=10s`.
    pub fn set(mut self, setting: &str) -> Self {
        self.settings.push(format!("--set={setting}"));
        self
    }

    /// Puts the drives and the daemons' state below `parent`. The work directory does not move.
    pub fn stored_in(self, parent: &Path) -> Self {
        ClusterBuilder { parent: Some(parent.into()), ..self }
    }

    /// Makes blockd punch holes in the drive files instead of writing extents of zeroes. A volume can then
    /// have far more space in use than this machine's disk holds.
    pub fn sparse_zeroes(self) -> Self {
        ClusterBuilder { sparse_zeroes: true, ..self }
    }

    /// Starts the cluster and returns once it serves requests.
    pub fn start(self) -> Result<Cluster> {
        // Names are short because the path of a Unix socket is limited to 107 bytes.
        let work_dir = tempfile::Builder::new().prefix("blockd-").tempdir()?.keep();
        let dir = match self.parent {
            Some(parent) => {
                parent.join(work_dir.file_name().context("unnamed work directory")?).with_extension("d")
            }
            None => work_dir.join("cluster"),
        };
        let _watchdog = start_watchdog(&self.host, &dir, &work_dir)?;
        let cluster =
            Cluster { host: self.host, nodes: self.nodes, dir, work_dir, _watchdog, succeeded: false };
        let mut up =
            cluster.command(&format!("dev up --hosts {} --drive-size {}", self.nodes, self.drive_size));
        if self.sparse_zeroes {
            up.env("BLOCKD_TEST_SPARSE_ZEROES", "1");
        }
        let shards = self.shards.map(|count| count.to_string()).or(std::env::var(SHARDS_VARIABLE).ok());
        up.args(shards.map(|count| format!("--shards={count}")));
        up.args(self.settings).run()?;
        Ok(cluster)
    }
}

/// Starts a shell that removes the cluster if this process dies without running destructors, as on Ctrl-C.
fn start_watchdog(host: &Host, dir: &Path, work_dir: &Path) -> Result<Process> {
    let mut shell = watchdog(r#""$0" --dir "$1" dev down --wipe --yes; rm -rf "$2""#);
    shell.arg(host.bin_dir().join("blockctl")).arg(dir).arg(work_dir).start_uncaptured()
}

/// A running cluster with the metads `m1` to `m3` and the nodes `n1`, `n2` and so on.
///
/// Commands run in a temporary work directory, so they can refer to their files by plain names. Arguments are
/// given as one string and split at whitespace.
///
/// End with [`Cluster::destroy`]. Dropping a cluster in any other way counts as a failure: the cluster is
/// removed too, but the ends of the daemons' logs are printed and the full logs stay in the work directory.
pub struct Cluster {
    host: Host,
    nodes: u32,
    dir: PathBuf,
    work_dir: PathBuf,
    _watchdog: Process,
    succeeded: bool,
}

impl Cluster {
    /// Stops the cluster and removes all its files.
    pub fn destroy(mut self) -> Result<()> {
        self.ctl("dev down")?;
        self.succeeded = true;
        Ok(())
    }

    /// Returns the host that the cluster runs on.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Uses the binaries in `bin_dir` for `blockctl` and for every daemon that starts from now on.
    pub fn use_binaries(&mut self, bin_dir: &Path) {
        self.host = self.host.with_binaries(bin_dir);
    }

    /// Returns the directory that `blockctl --dir` takes. It has a subdirectory for each daemon.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of a file in the work directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.work_dir.join(name)
    }

    /// Returns the names of the storage nodes.
    pub fn nodes(&self) -> Vec<String> {
        (1..=self.nodes).map(|number| format!("n{number}")).collect()
    }

    /// Returns the file that holds a node's drive.
    pub fn drive_path(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("drive0")
    }

    /// Returns a node's NBD socket.
    pub fn nbd_socket(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("nbd.sock")
    }

    /// Returns a node's admin socket.
    pub fn admin_socket(&self, node: &str) -> PathBuf {
        self.dir.join(node).join("admin.sock")
    }

    /// Returns the NBD URI of `export`, a volume or `volume@snapshot`, on `node`.
    pub fn uri(&self, node: &str, export: &str) -> String {
        format!("nbd+unix:///{export}?socket={}", self.nbd_socket(node).display())
    }

    /// Returns a command that runs an installed program in the work directory.
    pub fn program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command.current_dir(&self.work_dir).stdin(Stdio::null());
        command
    }

    /// Returns a command that runs `perl` or `prove` in `crates/addons/proxmox/plugin`, with the plugin's tests set up for this
    /// cluster.
    pub fn with_proxmox_plugin(&self, program: &str) -> Command {
        let mut command = self.program(program);
        command
            .current_dir(crate::binaries::workspace_root().join("crates/addons/proxmox/plugin"))
            .words("-Ilib -It/lib");
        command.env("BLOCKD_TEST_BLOCKCTL", self.host.bin_dir().join("blockctl"));
        command.env("BLOCKD_TEST_CLUSTER", &self.dir);
        command
    }

    /// Returns a `blockctl` command for this cluster.
    pub fn command(&self, args: &str) -> Command {
        let mut command = self.host.command("blockctl");
        command.current_dir(&self.work_dir).arg("--dir").arg(&self.dir).words(args);
        command
    }

    /// Runs `blockctl` and returns its standard output.
    pub fn ctl(&self, args: &str) -> Result<String> {
        self.command(args).run()
    }

    /// Runs `blockctl --format json` and parses its output.
    pub fn json(&self, args: &str) -> Result<Value> {
        self.command("--format json").words(args).outcome()?.success()?.json()
    }

    /// Runs a `blockctl` command that must fail with the error `code`.
    pub fn refused(&self, args: &str, code: &str) -> Result<Outcome> {
        self.command(args).outcome()?.error_code(code)
    }

    /// Sends SIGKILL to the named daemons. `all` and `metad-leader` are accepted too.
    pub fn kill(&self, daemons: &str) -> Result<()> {
        self.ctl(&format!("dev kill {daemons}")).map(drop)
    }

    /// Sends `signal`, such as `TERM` or `STOP`, to the named daemons.
    pub fn signal(&self, daemons: &str, signal: &str) -> Result<()> {
        self.kill(&format!("{daemons} --signal {signal}"))
    }

    /// Starts or resumes the named daemons and waits until they serve requests.
    pub fn start(&self, daemons: &str) -> Result<()> {
        self.ctl(&format!("dev start {daemons}")).map(drop)
    }

    /// Replaces `from` with `to` in a daemon's configuration file. An empty `from` adds `to` at the start.
    pub fn edit_config(&self, daemon: &str, from: &str, to: &str) -> Result<()> {
        let path =
            self.dir.join(daemon).join(if daemon.starts_with('m') { "metad.toml" } else { "blockd.toml" });
        let text = std::fs::read_to_string(&path)?;
        ensure!(text.contains(from), "{} does not contain {from}", path.display());
        Ok(std::fs::write(path, text.replacen(from, to, 1))?)
    }

    /// Sets the number of shards that a node runs from its next start on.
    pub fn set_shards(&self, node: &str, count: u8) -> Result<()> {
        files::set_key(&self.dir.join(node).join("blockd.toml"), "shards", count)
    }

    /// Returns a metric with the label `shard`, such as `blockd_shard_cpu_seconds_total`, by the shard's index.
    pub fn shard_metric(&self, node: &str, name: &str) -> Result<Vec<f64>> {
        let page = self.page(node, "/metrics")?;
        let samples = page.lines().filter_map(|l| l.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' '));
        let values: Vec<f64> = samples.map(|(_, value)| value.parse()).collect::<Result<_, _>>()?;
        ensure!(!values.is_empty(), "{node} does not export the metric {name}");
        Ok(values)
    }

    /// Returns a node's `/healthz` page, with its HTTP header.
    pub fn health_page(&self, node: &str) -> Result<String> {
        self.page(node, "/healthz")
    }

    pub(crate) fn page(&self, node: &str, path: &str) -> Result<String> {
        let mut socket = UnixStream::connect(self.admin_socket(node))
            .with_context(|| format!("cannot connect to the admin socket of {node}"))?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        write!(socket, "GET {path} HTTP/1.0\r\n\r\n")?;
        Ok(std::io::read_to_string(socket)?)
    }

    /// Returns the IDs of the live processes with the given role (`blockd` or `metad`), or of all of them.
    pub fn pids(&self, role: Option<&str>) -> Result<Vec<u32>> {
        let status = self.json("dev status")?;
        let processes =
            status.list("processes")?.iter().filter(|p| role.is_none_or(|role| p["role"] == role));
        Ok(processes.filter_map(|process| process["pid"].as_u64()?.try_into().ok()).collect())
    }

    /// Creates a volume and waits until it is healthy. Further options may follow the size.
    pub fn create_volume(&self, volume: &str, size: &str) -> Result<()> {
        self.ctl(&format!("volume create {volume} --size {size}"))?;
        self.wait(volume, "healthy")
    }

    /// Waits up to two minutes for a volume to reach a state of `blockctl volume wait`.
    pub fn wait(&self, volume: &str, state: &str) -> Result<()> {
        self.ctl(&format!("volume wait {volume} --state {state} --timeout {STATE_TIMEOUT_SECS}")).map(drop)
    }

    /// Waits until `volume show` reports the volume as degraded and names `node` among the faults.
    pub fn wait_until_degraded(&self, volume: &str, node: &str) -> Result<()> {
        eventually(30, || {
            let shown = self.show(volume)?;
            let names_node = shown.list("faults")?.iter().any(|fault| fault["node"] == node);
            ensure!(shown["state"] == "degraded" && names_node, "expected a fault of {node}: {shown}");
            Ok(())
        })
    }

    /// Returns the output of `volume show`.
    pub fn show(&self, volume: &str) -> Result<Value> {
        self.json(&format!("volume show {volume}"))
    }

    /// Fails unless all replicas of the volume are intact and equal.
    pub fn verify(&self, volume: &str) -> Result<()> {
        self.ctl(&format!("volume verify {volume}")).map(drop)
    }

    /// Returns the nodes that hold the replicas of the volume's first chunk.
    pub fn replicas(&self, volume: &str) -> Result<Vec<String>> {
        self.show(volume)?.strings("chunks/0/replicas", "node")
    }

    /// Returns a node other than `n1` that holds a replica of the volume's first chunk. Guests attach on `n1`
    /// by convention, so this node can fail without breaking their connections.
    pub fn remote_replica(&self, volume: &str) -> Result<String> {
        let remote = self.replicas(volume)?.into_iter().find(|node| node != "n1");
        remote.with_context(|| format!("volume {volume} has no copy outside n1"))
    }

    /// Returns the names of all volumes.
    pub fn volumes(&self) -> Result<Vec<String>> {
        self.json("volume list")?.strings("volumes", "name")
    }

    /// Returns the full names (`volume@snapshot`) of a volume's snapshots.
    pub fn snapshots(&self, volume: &str) -> Result<Vec<String>> {
        self.json(&format!("snapshot list {volume}"))?.strings("snapshots", "name")
    }

    /// Returns the bytes in use on all drives, as last reported to metad.
    pub fn used_bytes(&self) -> Result<u64> {
        self.json("drive list")?.list("drives")?.iter().map(|drive| drive.uint("used_bytes")).sum()
    }

    /// Returns the sum of a labelled integer metric over all nodes.
    pub fn metric(&self, name: &str) -> Result<u64> {
        self.nodes().iter().map(|node| self.node_metric(node, name)).sum()
    }

    /// Returns the sum of a labelled integer metric's samples on one node.
    ///
    /// # Errors
    ///
    /// Fails if the node is down or does not export the metric.
    pub fn node_metric(&self, node: &str, name: &str) -> Result<u64> {
        let page = self.page(node, "/metrics")?;
        let samples = page.lines().filter_map(|l| l.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' '));
        let values: Vec<u64> = samples.map(|(_, value)| value.parse()).collect::<Result<_, _>>()?;
        ensure!(!values.is_empty(), "{node} does not export the metric {name}");
        Ok(values.iter().sum())
    }

    /// Prints the end of each daemon's log and copies the logs to the work directory.
    fn save_logs(&self) {
        let backups = (1..=self.nodes).map(|number| format!("b{number}"));
        for daemon in ["m1", "m2", "m3"].map(String::from).into_iter().chain(self.nodes()).chain(backups) {
            let copy = self.path(&format!("daemon-{daemon}.log"));
            if std::fs::copy(self.dir.join(&daemon).join("log"), &copy).is_ok() {
                eprintln!("--- end of the log of {daemon} ---\n{}", files::tail(&copy, LOG_TAIL_LINES));
            }
        }
        eprintln!("The daemons' full logs are in {}", self.work_dir.display());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.succeeded {
            self.save_logs();
        }
        let keep = std::env::var_os("BLOCKD_KEEP").is_some();
        if let Err(e) = self.ctl(if keep { "dev down" } else { "dev down --wipe --yes" }) {
            eprintln!("Cannot stop the cluster: {e:#}");
        }
        if keep {
            eprintln!("Kept the cluster in {}", self.dir.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.dir);
            if self.succeeded {
                let _ = std::fs::remove_dir_all(&self.work_dir);
            } else {
                // Further drives and disk images would fill the temporary directory, and fail the next tests.
                let _ = self.program("find").words(". -xdev -type f -size +16M ! -name *.log -delete").run();
            }
        }
    }
}
