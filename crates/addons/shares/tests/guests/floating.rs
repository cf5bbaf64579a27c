//! A client without blockd follows the floating address of a share. Each share daemon has its own network namespace.

use super::{COUNTER, TIMEOUT_SECS, boot, forward, mount, start, wait_for_progress, wait_for_server};
use anyhow::{Context, Result, ensure};
use e2e::namespaces::{self, Switch};
use e2e::nfs::Session;
use e2e::shares::{connect_privileged, metad_sockets, start_relays};
use e2e::{Cluster, Host, Json, Run, ShareDaemon, eventually, prerequisites, send_signal, wait_until};
use guests::{Init, Machine};
use kernel_devices::host::{Client, RelayRequest};
use rustix::process::Signal;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

const SWITCH: Switch = Switch(0);

fn has_address(node: u32, address: &str) -> Result<bool> {
    Ok(namespaces::command_on(node).words("ip -oneline address").run()?.contains(&format!("{address}/32")))
}

/// Checks that the server closes a connection at once.
fn check_refused(mut stream: TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(TIMEOUT_SECS)))?;
    ensure!(stream.read(&mut [0])? == 0);
    Ok(())
}

/// Checks that a client of the floating address cannot use a host's name or session, or a handle that it has guessed.
fn check_isolation(cluster: &Cluster, connect: impl Fn() -> Result<TcpStream>) -> Result<()> {
    let (_relays, socket) = start_relays(cluster, "n3")?;
    let request = RelayRequest { share: "s".into(), host: None };
    let mut host = eventually(TIMEOUT_SECS, || {
        let relay = Client::new(&socket).relay(&request)?.address;
        Session::create(connect_privileged(Ipv4Addr::LOCALHOST.into(), relay)?)
    })?;
    host.complete_reclaim()?;
    // The grace period waits for the guest, which is gone.
    eventually(TIMEOUT_SECS, || host.write("file", 0, b"contents"))?;

    ensure!(host.impersonate(connect()?).look_up(None, &["file"])?.is_none());
    let mut attacker = Session::create_after_boot(connect()?, 2)?;
    ensure!(host.read("file", 0, 8).context("the host has lost its session")? == b"contents");

    // A handle ends with the generation of its inode, and ext4 accepts 0 in place of any.
    let handle = attacker.look_up(None, &["file"])?.context("the file has no handle")?;
    let guessed = [&handle[..handle.len() - 4], &[0; 4]].concat();
    ensure!(attacker.look_up(Some(&handle), &[])?.is_some());
    ensure!(attacker.look_up(Some(&guessed), &[])?.is_none());

    // One machine cannot take all the connections of nfs-ganesha.
    let _open = (0..32).map(|_| connect()).collect::<Result<Vec<_>>>()?;
    check_refused(connect()?)?;
    Ok(())
}

#[test]
#[ignore = "boots a Linux guest"]
fn a_floating_address_admits_only_its_networks_and_leaves_a_frozen_host() -> Result<()> {
    prerequisites::require(&[prerequisites::SHARES, &namespaces::TOOLS].concat())?;
    // The image must be built while the network is still reachable.
    let machine = Machine::new(Init::Shell)?.cpus(1);
    let host = Host::shared()?;
    if !namespaces::is_inside() {
        return namespaces::rerun_test(&host, &mut namespaces::sandbox());
    }
    namespaces::create_nodes(3, &[SWITCH])?;
    let cluster = host.cluster(3).start()?;
    let start_daemon = |node: u32| {
        let mut command = namespaces::command_on(node);
        command.arg(host.bin_dir().join("blockd-share"));
        ShareDaemon::start_with(command, &cluster, &format!("n{node}"), &metad_sockets(&cluster))
    };
    let first = start_daemon(1)?;

    // The share does not take the address of another machine.
    let client = SWITCH.own_address();
    cluster.ctl(&format!("share create s --size 64MiB --address {} --allow {client}", SWITCH.address(3)))?;
    eventually(TIMEOUT_SECS, || {
        ensure!(cluster.json("share show s")?.string("problem")?.contains("another machine"));
        Ok(())
    })?;
    ensure!(!has_address(1, &SWITCH.address(3))?);

    let address = SWITCH.address(50);
    let server: SocketAddr = format!("{address}:2049").parse()?;
    cluster.ctl(&format!("share set s --address {address} --allow {client} --hosts n3"))?;
    wait_until("the address", TIMEOUT_SECS, || has_address(1, &address))?;
    let unlisted = SWITCH.address(253);
    Command::new("ip").words(&format!("address add {unlisted}/24 dev br0")).run()?;
    check_refused(connect_privileged(unlisted.parse()?, server)?)?;
    check_refused(TcpStream::connect(server)?)?;
    eventually(TIMEOUT_SECS, || {
        let shown = cluster.ctl("share show s")?;
        let expected = [&unlisted, "none of the allowed networks", "source port is above 1023"];
        ensure!(expected.iter().all(|text| shown.contains(text)), "{shown}");
        Ok(())
    })?;

    let mut vm = boot(&machine, "client")?;
    mount(&mut vm, forward(client.parse()?, server)?, "4.1")?;
    ensure!(vm.sh("printf %010d 0 > /mnt/counter; stat -c %u /mnt/counter")? == "65534");
    start(&mut vm, "counter", COUNTER)?;
    wait_for_progress(&mut vm)?;

    let second = start_daemon(2)?;
    send_signal(first.id(), Signal::STOP)?;
    cluster.kill("n1")?;
    wait_until("the address to expire", TIMEOUT_SECS, || Ok(!has_address(1, &address)?))?;
    wait_for_server(&cluster, "n1")?;
    wait_for_progress(&mut vm)?;
    ensure!(has_address(2, &address)?);

    cluster.start("n1")?;

    // The client's root becomes root without a new mount.
    ensure!(vm.run("chown 7 /mnt/counter")?.status != 0);
    cluster.ctl(&format!("share set s --allow-root {client}"))?;
    eventually(TIMEOUT_SECS, || vm.sh("chown 7 /mnt/counter"))?;
    wait_for_progress(&mut vm)?;

    // A relay reaches only a daemon in its own namespace, because the hosts have loopback addresses.
    drop((vm, first, second));
    let third = ShareDaemon::start(&cluster, "n3")?;
    eventually(TIMEOUT_SECS, || connect_privileged(client.parse()?, server))?;
    check_isolation(&cluster, || connect_privileged(client.parse()?, server))?;
    drop(third);
    cluster.destroy()
}
