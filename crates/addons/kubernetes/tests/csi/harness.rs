//! The processes of a Kubernetes cluster that belong to blockd: one controller, and two services on each host.

use crate::requests::Call;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Json, Run, eventually, prerequisites, wait_until};
use kernel_devices::host::Client;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// The credential's directory, in the cluster's work directory.
const CREDENTIAL: &str = "k8s";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
});

/// Returns whether the tests can run here, and reports a skipped test if not.
pub fn can_mount() -> Result<bool> {
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|path| Path::new(path).exists());
    if !rustix::process::geteuid().is_root() || !has_devices {
        return prerequisites::skip("needs root, FUSE and loop devices").map(|()| false);
    }
    // The module may be available but not loaded.
    let has_xfs = fs::read_to_string("/proc/filesystems")?.contains("\txfs\n")
        || Command::new("modprobe").arg("xfs").run().is_ok();
    if !has_xfs {
        return prerequisites::skip("needs a kernel with XFS").map(|()| false);
    }
    prerequisites::available(prerequisites::FILE_SYSTEMS)
}

/// Starts a cluster that erases deleted volumes at once, and creates the driver's credential.
pub fn start_cluster(host: &e2e::Host, drive_size: &str) -> Result<Cluster> {
    let cluster = host.cluster(3).drive_size(drive_size).set("trash=0").start()?;
    cluster.ctl(&format!("user create k8s --role provisioner --output {CREDENTIAL}"))?;
    Ok(cluster)
}

/// Checks that the workers have no devices or mounts, and waits until the cluster has no volumes or data.
pub fn check_empty(cluster: &Cluster, workers: &[&Worker]) -> Result<()> {
    for worker in workers {
        ensure!(worker.mounts()?.is_empty(), "leftover mounts: {:?}", worker.mounts()?);
        ensure!(worker.mapped().is_empty(), "leftover devices: {:?}", worker.mapped());
    }
    eventually(120, || {
        let live = cluster.volumes()?;
        let trash = cluster.json("volume list --trash")?.strings("volumes", "name")?;
        ensure!(
            live.is_empty() && trash.is_empty(),
            "leftover volumes: {live:?}, and in the trash: {trash:?}"
        );
        let used = cluster.used_bytes()?;
        ensure!(used == 0, "{used} bytes are still in use");
        Ok(())
    })
}

/// A process that serves on a socket. It is killed when dropped.
struct Service {
    command: Mutex<Command>,
    child: Mutex<Child>,
    socket: PathBuf,
    log: PathBuf,
}

impl Service {
    fn start(mut command: Command, socket: PathBuf) -> Result<Service> {
        let log = socket.with_extension("log");
        let child = command.stderr(File::options().create(true).append(true).open(&log)?).spawn()?;
        let service = Service { command: Mutex::new(command), child: Mutex::new(child), socket, log };
        service.wait_for_socket()?;
        Ok(service)
    }

    fn wait_for_socket(&self) -> Result<()> {
        // `wait_until` polls too slowly for the many restarts.
        let start = Instant::now();
        while UnixStream::connect(&self.socket).is_err() {
            let exited = self.child.lock().expect("not poisoned").try_wait()?.is_some();
            ensure!(!exited && start.elapsed().as_secs() < 60, "no server; see {}", self.log.display());
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn kill(&self) {
        let mut child = self.child.lock().expect("not poisoned");
        let _ = child.kill();
        let _ = child.wait();
    }

    fn restart(&self) -> Result<()> {
        self.kill();
        // A child that the process has just forked keeps the old socket open until it executes its program.
        wait_until("the old socket to close", 60, || Ok(UnixStream::connect(&self.socket).is_err()))?;
        *self.child.lock().expect("not poisoned") = self.command.lock().expect("not poisoned").spawn()?;
        self.wait_for_socket()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A `blockd-csi` process. Its log is beside its socket, in the cluster's work directory.
pub struct Plugin(Service);

impl Plugin {
    pub fn controller(cluster: &Cluster) -> Result<Plugin> {
        let socket = cluster.path("controller.sock");
        let mut command = Plugin::command(cluster, "controller", &socket);
        // The tests may themselves run in a pod.
        command.env_remove("KUBERNETES_SERVICE_HOST");
        Service::start(command, socket).map(Plugin)
    }

    /// Starts a controller that moves pods through the API server on this port of the loopback interface.
    pub fn with_failover(cluster: &Cluster, port: u16, account: &Path) -> Result<Plugin> {
        let socket = cluster.path("controller.sock");
        let mut command = Plugin::command(cluster, "controller", &socket);
        command.arg("--failover").arg(account);
        command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1").env("KUBERNETES_SERVICE_PORT", port.to_string());
        Service::start(command, socket).map(Plugin)
    }

    /// Waits until the process has logged `phrase` another `times` times.
    pub fn await_log(&self, phrase: &str, times: usize) -> Result<()> {
        let count = || anyhow::Ok(fs::read_to_string(&self.0.log)?.matches(phrase).count());
        let goal = count()? + times;
        wait_until(phrase, 120, || Ok(count()? >= goal))
    }

    fn command(cluster: &Cluster, role: &str, socket: &Path) -> Command {
        let mut command = cluster.host().command("blockd-csi");
        command.arg(role).arg(format!("--endpoint=unix://{}", socket.display())).words("--http 127.0.0.1:0");
        command.arg("--credential").arg(cluster.path(CREDENTIAL));
        command
    }

    /// Sends SIGKILL, and starts a new process.
    pub fn restart(&self) -> Result<()> {
        self.0.restart()
    }

    fn connect(&self) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.0.socket.display()))?;
        Ok(RUNTIME.block_on(endpoint.connect())?)
    }

    pub fn call<C: Call>(&self, request: C) -> Result<C::Response> {
        RUNTIME.block_on(request.clone().send(self.connect()?)).with_context(|| format!("{request:?}"))
    }

    /// Makes a call that must fail with `code` and a message that contains `phrase`.
    pub fn refuses<C: Call>(&self, request: C, code: Code, phrase: &str) -> Result<()> {
        let result = RUNTIME.block_on(request.clone().send(self.connect()?));
        let is_expected = |error: &Status| error.code() == code && error.message().contains(phrase);
        ensure!(
            result.as_ref().is_err_and(is_expected),
            "{request:?}: expected {code:?} ({phrase}), got {result:?}"
        );
        Ok(())
    }

    /// Starts a call, and restarts the process after `delay`. Returns `None` if that has interrupted the call.
    pub fn call_and_kill<C: Call>(&self, request: C, delay: Duration) -> Result<Option<C::Response>> {
        let mut call = RUNTIME.spawn(request.clone().send(self.connect()?));
        if let Ok(result) = RUNTIME.block_on(async { tokio::time::timeout(delay, &mut call).await }) {
            return result?.map(Some).with_context(|| format!("{request:?}"));
        }
        self.0.kill();
        let response = RUNTIME.block_on(call)?.ok();
        self.restart().map(|()| response)
    }

    /// Returns an HTTP page with its header.
    pub fn page(&self, path: &str) -> Result<String> {
        let log = fs::read_to_string(&self.0.log)?;
        let address = log.split_whitespace().rev().find_map(|word| word.strip_prefix("address="));
        let mut stream = TcpStream::connect(address.context("the log names no HTTP address")?)?;
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
        Ok(std::io::read_to_string(stream)?)
    }
}

/// A Kubernetes host. Dropping it removes its mounts and devices.
pub struct Worker<'a> {
    pub name: &'static str,
    pub plugin: Plugin,
    pub mapper: Client,
    /// Stands for the kubelet's directory.
    pub dir: PathBuf,
    mapping_service: Service,
    admin_socket: PathBuf,
    cluster: &'a Cluster,
}

impl<'a> Worker<'a> {
    /// The host is a storage node if it is named like one. Otherwise, some node must serve NBD over TCP.
    pub fn start(cluster: &'a Cluster, name: &'static str) -> Result<Worker<'a>> {
        let dir = cluster.path(name);
        fs::create_dir_all(dir.join("bin"))?;
        let is_node = cluster.nodes().iter().any(|node| node == name);
        let admin_socket = if is_node { cluster.admin_socket(name) } else { dir.join("admin.sock") };
        let mapping_socket = dir.join("map.sock");
        let socket = dir.join("csi.sock");
        let mut serve = cluster.host().command("blockd-map");
        serve.arg("serve").arg("--socket").arg(&mapping_socket).arg("--state-dir").arg(&dir);
        serve.arg("--admin-socket").arg(&admin_socket).env("BLOCKD_LINK_DIR", dir.join("dev"));
        let mapping_service = Service::start(serve, mapping_socket.clone())?;
        let mut node = Plugin::command(cluster, "node", &socket);
        node.args(["--node-id", name, "--mapping-socket"]).arg(&mapping_socket);
        node.env("PATH", format!("{}/bin:{}", dir.display(), std::env::var("PATH")?));
        let plugin = Plugin(Service::start(node, socket)?);
        let mapper = Client::new(&mapping_socket);
        // Like the kubelet's directory, this one propagates unmounts. Otherwise the mount namespace of a share's server,
        // even that of another test, would keep the devices busy.
        fs::create_dir_all(dir.join("volumes"))?;
        cluster.program("mount").words("--make-shared -t tmpfs volumes").arg(dir.join("volumes")).run()?;
        Ok(Worker { name, plugin, mapper, dir, mapping_service, admin_socket, cluster })
    }

    /// Makes the node plugin run `script` the next time that it runs `program`. The script finds the real program in
    /// its `PATH`.
    pub fn intercept_once(&self, program: &str, script: &str) -> Result<()> {
        let path = self.dir.join("bin").join(program);
        // If this process wrote the file, a concurrent fork could hold it open, and running it would fail.
        let text = format!("#!/bin/sh\nrm \"$0\"\n{script}\n");
        self.cluster.program("sh").args(["-c", r#"printf %s "$1" > "$0""#]).arg(&path).arg(text).run()?;
        Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
    }

    pub fn stop_mapping_service(&self) {
        self.mapping_service.kill();
    }

    pub fn restart_mapping_service(&self) -> Result<()> {
        self.mapping_service.restart()
    }

    pub fn device(&self, volume: &str) -> Result<kernel_devices::host::Device> {
        self.mapper.get(volume)?.with_context(|| format!("{volume} is not mapped on {}", self.name))
    }

    /// Returns the file in which the volume's freezer notes what must be thawed.
    pub fn freeze_note(&self, volume: &str) -> PathBuf {
        self.admin_socket.with_file_name("map").join(volume).join("frozen")
    }

    /// Kills the volume's mapper. The next call that maps the volume starts another.
    pub fn kill_mapper(&self, volume: &str) -> Result<()> {
        let pid = fs::read_to_string(self.freeze_note(volume).with_file_name("alive"))?;
        e2e::send_signal(pid.trim().parse()?, rustix::process::Signal::KILL)?;
        wait_until("the mapper to exit", 60, || {
            Ok(self.device(volume)?.state != kernel_devices::host::State::Connected)
        })
    }

    pub fn wait_until_fenced(&self, volume: &str) -> Result<()> {
        wait_until("the device to be fenced", 60, || {
            Ok(self.device(volume)?.state == kernel_devices::host::State::Fenced)
        })
    }

    /// Returns the lines of the mount table for staging and target paths.
    pub fn mounts(&self) -> Result<Vec<String>> {
        let prefix = format!(" {}/volumes/", self.dir.display());
        let table = fs::read_to_string("/proc/self/mounts")?;
        Ok(table.lines().filter(|line| line.contains(&prefix)).map(String::from).collect())
    }

    /// Returns the names of the mapped volumes.
    pub fn mapped(&self) -> Vec<String> {
        let entries = fs::read_dir(self.admin_socket.with_file_name("map")).into_iter().flatten().flatten();
        let mappings = entries.filter(|entry| entry.path().join("state.json").exists());
        mappings.map(|entry| entry.file_name().display().to_string().replace(':', "/")).collect()
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        self.plugin.0.kill();
        for path in self.mounts().unwrap_or_default().iter().rev().filter_map(|line| line.split(' ').nth(1)) {
            let _ = self.cluster.program("umount").args(["--lazy", "--no-canonicalize", path]).run();
        }
        let _ = self.cluster.program("umount").arg("--lazy").arg(self.dir.join("volumes")).run();
        for volume in self.mapped() {
            if self.mapper.unmap(&volume, true).is_err() && self.restart_mapping_service().is_ok() {
                let _ = self.mapper.unmap(&volume, true);
            }
        }
    }
}
