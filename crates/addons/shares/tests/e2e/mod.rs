//! The share daemon and the relay, with a real nfs-ganesha. The suite `shares` adds the kernel's NFS client.

mod faults;

use anyhow::{Context, Result, ensure};
use e2e::nfs::{Session, call_null};
use e2e::shares::{connect_privileged, find_child, start_relays};
use e2e::{Cluster, Host, Json, Run, ShareDaemon, eventually, prerequisites, send_signal, wait_until};
use kernel_devices::host::{Client, ErrorKind, RelayRequest};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;

const TIMEOUT_SECS: u64 = 180;

fn can_serve() -> Result<bool> {
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|path| Path::new(path).exists());
    if !rustix::process::geteuid().is_root() || !has_devices {
        return prerequisites::skip("needs root, FUSE and loop devices").map(|()| false);
    }
    prerequisites::available(prerequisites::SHARES)
}

fn ping(stream: &TcpStream) -> Result<()> {
    let status = call_null(stream)?;
    ensure!(status == 0, "the call has failed with status {status}");
    Ok(())
}

/// Returns a connection on which the server has responded.
fn connect(relay: SocketAddr) -> Result<TcpStream> {
    eventually(TIMEOUT_SECS, || {
        let stream = connect_privileged(Ipv4Addr::LOCALHOST.into(), relay)?;
        ping(&stream).map(|()| stream)
    })
}

fn wait_until_served(cluster: &Cluster, node: &str) -> Result<()> {
    eventually(TIMEOUT_SECS, || {
        let share = cluster.json("share show media")?;
        ensure!(share.string("state")? == "serving" && share.string("server")? == node, "{share}");
        Ok(())
    })
}

/// Opens the share's file behind the server. The path is briefly invalid when an overloaded host restarts nfs-ganesha.
fn open_file(daemon: &ShareDaemon) -> Result<File> {
    let mut options = File::options();
    options.read(true).append(true).create(true);
    eventually(TIMEOUT_SECS, || Ok(options.open(daemon.files()?.join("file"))?))
}

fn read_file(daemon: &ShareDaemon) -> Result<Vec<u8>> {
    let mut data = Vec::new();
    open_file(daemon)?.read_to_end(&mut data)?;
    Ok(data)
}

fn write_durably(mut file: File, data: &[u8]) -> Result<()> {
    file.write_all(data)?;
    Ok(file.sync_all()?)
}

#[test]
fn a_relay_admits_only_its_host_and_follows_the_share_to_another_server() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    let first = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create media --size 64MiB --hosts n3")?;
    wait_until_served(&cluster, "n1")?;
    write_durably(open_file(&first)?, b"data")?;

    let request = RelayRequest { share: "media".into(), host: None };
    let (_refused, socket) = start_relays(&cluster, "n2")?;
    eventually(TIMEOUT_SECS, || {
        let refusal = Client::new(&socket).relay(&request).map_err(|error| error.kind);
        ensure!(refusal == Err(ErrorKind::NotPublished), "{refusal:?}");
        Ok(())
    })?;
    let (service, socket) = start_relays(&cluster, "n3")?;
    let relay = eventually(TIMEOUT_SECS, || Ok(Client::new(&socket).relay(&request)?))?.address;
    // Any user could open this connection, and claim to be root.
    ensure!(ping(&TcpStream::connect(relay)?).is_err());
    connect(relay)?;

    // The next service continues the relay at its address.
    drop(service);
    let (_service, _) = start_relays(&cluster, "n3")?;
    let old_connection = connect(relay)?;

    // A frozen server closes no connection, so the relay has to.
    let second = ShareDaemon::start(&cluster, "n2")?;
    first.signal(Signal::STOP)?;
    cluster.kill("n1")?;
    ensure!(ping(&old_connection).is_err());
    wait_until_served(&cluster, "n2")?;
    let connection = connect(relay)?;
    ensure!(read_file(&second)? == b"data");

    cluster.start("n1")?;
    first.signal(Signal::CONT)?;
    wait_until("the replaced server to end", TIMEOUT_SECS, || Ok(first.ganesha().is_none()))?;

    cluster.ctl("share set media --hosts n1")?;
    wait_until("the host to be cut off", TIMEOUT_SECS, || Ok(ping(&connection).is_err()))?;
    drop((first, second));
    cluster.destroy()
}

/// Returns the ID of a worker, and fails if it has any privilege or any open file besides its sockets and its log.
fn unprivileged_worker(daemon: u32, name: &str) -> Result<u32> {
    let pid = find_child(daemon, name).with_context(|| format!("{name} is not running"))?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field =
        |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("missing").trim();
    ensure!([field("Uid:"), field("Gid:")].iter().all(|ids| ids.split('\t').all(|id| id != "0")), "{status}");
    ensure!(
        [field("Groups:"), field("CapPrm:").trim_matches('0'), field("NoNewPrivs:")] == ["", "", "1"],
        "{status}"
    );

    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        // A connection may have ended meanwhile.
        let target = fs::read_link(entry?.path()).unwrap_or_default();
        ensure!(target.is_relative() || target.extension() == Some("log".as_ref()), "{name} has {target:?}");
    }
    Ok(pid)
}

#[test]
fn workers_without_privileges_carry_the_traffic_and_their_death_is_noticed() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create media --size 64MiB --hosts all")?;
    let (service, socket) = start_relays(&cluster, "n1")?;
    let request = RelayRequest { share: "media".into(), host: None };
    let relay = eventually(TIMEOUT_SECS, || Ok(Client::new(&socket).relay(&request)?))?.address;

    // No process of root keeps the connection open, and the next one gets a new worker.
    let connection = connect(relay)?;
    send_signal(unprivileged_worker(service.id(), "blockd-relay")?, Signal::KILL)?;
    wait_until("the connection to end", TIMEOUT_SECS, || Ok(ping(&connection).is_err()))?;
    let connection = connect(relay)?;

    // systemd would then start another daemon.
    send_signal(unprivileged_worker(daemon.id(), "blockd-gate")?, Signal::KILL)?;
    wait_until("the connection to end", TIMEOUT_SECS, || Ok(ping(&connection).is_err()))?;
    wait_until("the server to end", TIMEOUT_SECS, || Ok(daemon.ganesha().is_none()))?;
    drop(daemon);
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    connect(relay)?;
    drop(daemon);
    cluster.destroy()
}

#[test]
fn a_forged_file_handle_does_not_lead_out_of_the_volume() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create media --size 64MiB --hosts all")?;
    let (_service, socket) = start_relays(&cluster, "n1")?;
    let request = RelayRequest { share: "media".into(), host: None };
    let relay = eventually(TIMEOUT_SECS, || Ok(Client::new(&socket).relay(&request)?))?.address;

    // An overloaded host may restart nfs-ganesha, which ends the session.
    let reached = eventually(TIMEOUT_SECS, || {
        let mut session = Session::create(connect(relay)?)?;
        let export = session.look_up(None, &[])?.context("the export has no handle")?;
        // The handle ends with the inode and its generation. Inode 2 is the top of ext4, and 0 matches any generation.
        let top = [&export[..export.len() - 8], &[2, 0, 0, 0, 0, 0, 0, 0]].concat();
        let mut reached = Vec::new();
        for path in [&["..", "ganesha.conf"][..], &["..", "..", "etc"], &["/etc"], &["files"]] {
            reached.extend(session.look_up(Some(&top), path)?.map(|_| path.join("/")));
        }
        ensure!(reached.last().is_some_and(|path| path == "files"), "the forged handle is not valid");
        Ok(reached)
    })?;
    assert_eq!(reached, ["files"]);
    drop(daemon);
    cluster.destroy()
}

#[test]
fn a_write_to_a_share_waits_while_the_cluster_is_full() -> Result<()> {
    if !can_serve()? || !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create media --size 64MiB --hosts all")?;
    wait_until_served(&cluster, "n1")?;
    let file = open_file(&daemon)?;
    cluster.create_volume("filler", "512MiB")?;
    let mut fill = cluster.program("qemu-io");
    fill.args(["-f", "raw", "-c", "write -P 1 0 512M", &cluster.uri("n1", "filler")]);
    ensure!(fill.outcome()?.text().contains("No space left"));

    let data = crate::random_bytes(32 << 20);
    let writer = std::thread::spawn({
        let data = data.clone();
        move || write_durably(file, &data)
    });
    let log = cluster.admin_socket("n1").with_file_name("map/media/log");
    wait_until("the device to hold a write", TIMEOUT_SECS, || {
        ensure!(!writer.is_finished(), "the write has not waited");
        Ok(fs::read_to_string(&log)?.contains("holding the requests"))
    })?;
    cluster.wait("filler", "detached")?;
    cluster.ctl("volume delete filler --now --yes")?;
    writer.join().expect("the writer does not panic")?;

    // The next server has nothing in its cache.
    cluster.ctl("share stop media --disconnect --yes")?;
    cluster.ctl("share start media")?;
    wait_until_served(&cluster, "n1")?;
    ensure!(read_file(&daemon)? == data);
    drop(daemon);
    cluster.destroy()
}
