//! The mapping service for container orchestrators, with FUSE devices. `tests/guests` covers kernel NBD.

use super::mapping::can_map;
use anyhow::{Context, Result, ensure};
use client::control::{Control, DEFAULT_TIMEOUT, Rpc, RpcResult, request_id};
use client::v1::{DescribeStorageRequest, PublishVolumeRequest, UnpublishVolumeRequest};
use e2e::{Cluster, Host, Json, Process, Run, eventually, wait_until};
use kernel_devices::host::{Client, Device, Error, ErrorKind, MapRequest, State};
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;

const VOLUME: &str = "v";
/// The credential's directory, in the work directory.
const CREDENTIAL: &str = "k8s";

/// Starts a cluster with the volume, and with a provisioner that owns it.
fn start_cluster(host: Host) -> Result<Cluster> {
    let cluster = host.cluster(3).start()?;
    cluster.ctl(&format!("user create k8s --role provisioner --output {CREDENTIAL}"))?;
    cluster.create_volume(VOLUME, "16MiB")?;
    cluster.ctl("volume grant v k8s")?;
    Ok(cluster)
}

/// Calls metad as the provisioner.
fn call<R: Clone, T>(
    cluster: &Cluster,
    request: R,
    method: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
) -> Result<T> {
    let (config, tls) = client::discovery::load(&cluster.path(CREDENTIAL).join("blockctl.toml"))?;
    let control = Control::with_tls(config.endpoints, tls, DEFAULT_TIMEOUT)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(control.call(request, method))?)
}

fn unpublish(cluster: &Cluster) -> Result<()> {
    let request = UnpublishVolumeRequest {
        name: VOLUME.into(),
        host: String::new(),
        revision: None,
        request_id: request_id(),
    };
    call(cluster, request, Rpc::unpublish_volume).map(drop)
}

/// Waits until `count` nodes advertise an NBD port, and returns the addresses.
fn wait_for_nbd_ports(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    eventually(60, || {
        let nodes = call(cluster, DescribeStorageRequest {}, Rpc::describe_storage)?.nodes;
        let open = Vec::from_iter(nodes.into_iter().map(|node| node.nbd_address).filter(|at| !at.is_empty()));
        ensure!(open.len() == count, "the open ports are {open:?}");
        Ok(open)
    })
}

/// A host of the orchestrator, with its service.
struct Worker<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    admin_socket: PathBuf,
    client: Client,
    service: Option<Process>,
}

impl<'a> Worker<'a> {
    /// The host is a storage node if it is named like one.
    fn start(cluster: &'a Cluster, name: &'static str) -> Result<Worker<'a>> {
        let node = cluster.nodes().into_iter().find(|node| node == name);
        let admin_socket =
            if node.is_some() { cluster.admin_socket(name) } else { cluster.path(name).join("admin.sock") };
        let client = Client::new(&cluster.path(name).join("service.sock"));
        let mut worker = Worker { cluster, name, admin_socket, client, service: None };
        assert_eq!(worker.restart()?, node);
        worker.client.set_credential(&cluster.path(CREDENTIAL))?;
        Ok(worker)
    }

    /// Kills the service and starts it again. Returns the name of the storage node that it finds.
    fn restart(&mut self) -> Result<Option<String>> {
        self.service = None;
        let dir = self.cluster.path(self.name);
        let mut command = self.cluster.host().command("blockd-map");
        command.arg("serve").arg("--socket").arg(dir.join("service.sock")).arg("--state-dir").arg(&dir);
        command.arg("--admin-socket").arg(&self.admin_socket).env("BLOCKD_LINK_DIR", dir.join("dev"));
        self.service = Some(command.start()?);
        eventually(60, || Ok(self.client.info()?.node))
    }

    fn publish(&self, read_only: bool) -> Result<()> {
        let name = VOLUME.into();
        let host = self.name.into();
        let request =
            PublishVolumeRequest { name, host, read_only, migratable: false, request_id: request_id() };
        call(self.cluster, request, Rpc::publish_volume).map(drop)
    }

    fn try_map(&self, snapshot: Option<&str>) -> Result<Device, Error> {
        self.client.map(&MapRequest {
            volume: VOLUME.into(),
            host: self.name.into(),
            snapshot: snapshot.map(Into::into),
        })
    }

    /// Retries like an orchestrator, because a new leader may not know the nodes' addresses yet.
    fn map(&self, snapshot: Option<&str>) -> Result<Device> {
        Ok(eventually(60, || match self.try_map(snapshot) {
            Err(error) if error.kind == ErrorKind::Unavailable => Err(error.into()),
            result => Ok(result),
        })??)
    }

    fn wait_for(&self, state: State) -> Result<()> {
        let event = format!("the device on {} to be {state}", self.name);
        wait_until(&event, 60, || Ok(self.client.get(VOLUME)?.is_some_and(|device| device.state == state)))
    }

    fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.admin_socket.with_file_name("map").join(VOLUME).join("log"))?)
    }

    /// Returns the node to which the mapper has last connected.
    fn serving_node(&self) -> Result<String> {
        let log = self.log()?;
        let node = log.split_whitespace().rev().find_map(|word| word.strip_prefix("node="));
        Ok(node.with_context(|| format!("no connection in the log:\n{log}"))?.trim_matches('"').into())
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        // Only a test that fails leaves a device behind.
        if let Ok(log) = self.log() {
            eprintln!("--- blockd-map on {} ---\n{log}", self.name);
            let _ = self.client.unmap(VOLUME, true);
        }
    }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, Error>) -> Result<ErrorKind> {
    result
        .map_or_else(|error| Ok(error.kind), |value| Err(anyhow::anyhow!("the call has returned {value:?}")))
}

fn write(device: &Device, offset: u64, byte: u8) -> Result<()> {
    let file = File::options().write(true).open(&device.path)?;
    file.write_all_at(&[byte; 4096], offset)?;
    Ok(file.sync_all()?)
}

/// Reads from the volume itself, because another program may keep the device open, and with it its page cache.
fn read(cluster: &Cluster, device: &Device, offset: u64) -> Result<u8> {
    let options =
        format!("if={} skip={offset} bs=4096 count=1 iflag=direct,skip_bytes", device.path.display());
    cluster.program("dd").words(&options).outcome()?.success()?.stdout.first().copied().context("no data")
}

/// Waits until the device has completed a hundred more writes.
fn wait_for_writes(device: &Device) -> Result<()> {
    let stat = device.path.display().to_string().replace("/dev/", "/sys/block/") + "/stat";
    let writes = || -> Result<u64> {
        Ok(fs::read_to_string(&stat)?.split_whitespace().nth(4).context("stat")?.parse()?)
    };
    let before = writes()?;
    wait_until("writes to the device", 90, || Ok(writes()? > before + 100))
}

/// Runs `fault` while fio writes and verifies the first 8 MiB of the device. fio must see no error.
fn under_load(worker: &Worker, device: &Device, fault: impl FnOnce() -> Result<()>) -> Result<()> {
    let job = "--size=8m --rw=randwrite --bsrange=512-64k --iodepth=4 --fsync=50 --rate_iops=500 --time_based \
               --runtime=600 --verify=crc32c --verify_fatal=1 --verify_backlog=32";
    let fio = worker.cluster.fio_on_file(&device.path.display().to_string(), job)?;
    let survived = wait_for_writes(device).and_then(|()| fault()).and_then(|()| wait_for_writes(device));
    if survived.is_err() {
        eprintln!("{}", worker.log()?);
        // fio cannot exit while its requests wait.
        worker.client.unmap(VOLUME, true)?;
    }
    survived.and(fio.stop())
}

/// Sends `signal` to the serving node, and starts that again once the device works without it.
fn fail_over(worker: &Worker, device: &Device, signal: &str) -> Result<()> {
    under_load(worker, device, || {
        let node = worker.serving_node()?;
        let start = std::time::Instant::now();
        worker.cluster.signal(&node, signal)?;
        wait_until("a connection to another host", 90, || Ok(worker.serving_node()? != node))?;
        eprintln!("failed over from {node} in {:.1?} after SIG{signal}", start.elapsed());
        wait_for_writes(device)?;
        worker.cluster.start(&node)
    })
}

#[test]
fn helm_values_hold_a_working_credential_and_the_nbd_ports_follow_the_setting() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).start()?;
    let configured = cluster.enable_nbd_tcp("n1")?.to_string();
    ensure!(cluster.ctl("user create k8s --helm").is_err(), "the chart has got an administrator's key");
    let created = cluster.json("user create k8s --role provisioner --helm")?;
    fs::create_dir(cluster.path(CREDENTIAL))?;
    for (name, text) in created["values"]["credential"]["files"].as_object().context("no files")? {
        fs::write(cluster.path(CREDENTIAL).join(name), text.as_str().context("no text")?)?;
    }
    let ports = wait_for_nbd_ports(&cluster, 2)?;
    let automatic = ports.iter().find(|address| **address != configured).context("n2 has no port")?;
    TcpStream::connect(automatic)?;

    cluster.ctl("config set remote_nbd=off")?;
    wait_until("the port to close", 60, || Ok(TcpStream::connect(automatic).is_err()))?;
    assert_eq!(wait_for_nbd_ports(&cluster, 1)?, [configured]);
    cluster.destroy()
}

#[test]
fn published_volume_fails_over_grows_and_moves_between_hosts() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    const MARK: u64 = 23 << 20;
    let cluster = start_cluster(Host::shared()?)?;
    let [mut a, b, n1] =
        [Worker::start(&cluster, "a")?, Worker::start(&cluster, "b")?, Worker::start(&cluster, "n1")?];
    assert_eq!(cluster.path("a/credential").metadata()?.permissions().mode() & 0o777, 0o700);
    assert_eq!(refusal(a.client.get("../v"))?, ErrorKind::Other);
    a.publish(false)?;
    ensure!(a.try_map(None).is_err_and(|error| error.message.contains("remote_nbd")));
    cluster.ctl("config set remote_nbd=on")?;
    wait_for_nbd_ports(&cluster, 3)?;
    assert_eq!(refusal(b.try_map(None))?, ErrorKind::NotPublished);
    assert_eq!(refusal(n1.try_map(None))?, ErrorKind::NotPublished);
    cluster.wait(VOLUME, "healthy")?;

    let first = a.map(None)?;
    a.restart()?;
    assert_eq!(a.map(None)?.path, first.path);
    fail_over(&a, &first, "KILL")?;
    cluster.ctl("volume resize v --size 24MiB")?;
    assert_eq!(a.client.resize(VOLUME, 24 << 20)?.size, 24 << 20);
    write(&first, MARK, 1)?;
    let open = File::open(&first.path)?;
    assert_eq!(refusal(a.client.unmap(VOLUME, false))?, ErrorKind::InUse);
    drop(open);

    // The first host is given up, but is still running.
    unpublish(&cluster)?;
    n1.publish(false)?;
    let second = n1.map(None)?;
    assert_eq!(read(&cluster, &second, MARK)?, 1);
    write(&second, MARK, 2)?;
    ensure!(write(&first, MARK, 9).is_err(), "a remote device has written after it was unpublished");
    a.wait_for(State::Fenced)?;
    assert_eq!(cluster.json("volume attach --device --list")?.strings("mappings", "state")?, ["connected"]);

    unpublish(&cluster)?;
    b.publish(false)?;
    let third = b.map(None)?;
    ensure!(write(&second, MARK, 9).is_err(), "a host's device has written after it was unpublished");
    n1.wait_for(State::Fenced)?;
    assert_eq!(read(&cluster, &third, MARK)?, 2);
    write(&third, MARK, 3)?;
    cluster.ctl("volume detach --device v --disconnect")?;

    // This device is idle while the volume leaves its host and returns, and then it has to reconnect.
    unpublish(&cluster)?;
    b.publish(false)?;
    cluster.restart_with(&b.serving_node()?, "nbd_tcp", "\"127.0.0.1:0\"")?;
    b.wait_for(State::Fenced)?;
    ensure!(write(&third, MARK, 9).is_err(), "a device has written under a later publication");
    assert_eq!(refusal(b.try_map(None))?, ErrorKind::Fenced);
    unpublish(&cluster)?;
    [&a, &b, &n1].iter().try_for_each(|worker| worker.client.unmap(VOLUME, false))?;

    cluster.ctl("snapshot create v@s")?;
    let mut readers = Vec::new();
    for worker in [&a, &n1] {
        worker.publish(true)?;
        let device = worker.map(Some("s"))?;
        ensure!(device.read_only && write(&device, MARK, 9).is_err() && read(&cluster, &device, MARK)? == 3);
        readers.push(device);
    }
    assert_eq!(refusal(a.try_map(None))?, ErrorKind::InUse);
    n1.client.unmap(VOLUME, false)?;
    cluster.ctl("snapshot rename v@s old")?;
    cluster.ctl("snapshot create v@s")?;
    assert_eq!(refusal(a.try_map(Some("s")))?, ErrorKind::InUse);
    cluster.signal(&a.serving_node()?, "TERM")?;
    assert_eq!(read(&cluster, &readers[0], MARK)?, 3);
    a.wait_for(State::Connected)?;
    a.client.unmap(VOLUME, false)?;
    assert_eq!(a.client.get(VOLUME)?, None);
    drop([a, b, n1]);
    cluster.destroy()
}

#[test]
#[ignore = "waits out the silence of a host; needs root and /dev/fuse"]
fn remote_device_leaves_a_hung_node_and_outlasts_a_blocked_volume() -> Result<()> {
    if !can_map()? {
        return Ok(());
    }
    let cluster = start_cluster(Host::optimized()?)?;
    cluster.nodes().iter().try_for_each(|node| cluster.enable_nbd_tcp(node).map(drop))?;
    cluster.wait(VOLUME, "healthy")?;
    let worker = Worker::start(&cluster, "a")?;
    worker.publish(false)?;
    let device = worker.map(None)?;
    fail_over(&worker, &device, "STOP")?;
    cluster.wait(VOLUME, "healthy")?;
    under_load(&worker, &device, || {
        let serving = worker.serving_node()?;
        let mut others = cluster.nodes();
        others.retain(|node| *node != serving);
        let attempts = || anyhow::Ok(worker.log()?.matches("state=reconnecting").count());
        let before = attempts()?;
        cluster.kill(&others.join(" "))?;
        wait_until("attempts to take the blocked volume over", 90, || Ok(attempts()? >= before + 2))?;
        cluster.start(&others.join(" "))
    })?;
    cluster.wait(VOLUME, "healthy")?;
    cluster.verify(VOLUME)?;
    eprintln!("{}", worker.log()?);
    worker.client.unmap(VOLUME, false)?;
    cluster.wait(VOLUME, "detached")?;
    drop(worker);
    cluster.destroy()
}
