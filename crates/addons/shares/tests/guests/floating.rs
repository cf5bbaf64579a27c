//! A client without blockd follows the floating address of a share. Each share daemon has its own network namespace.

use super::{COUNTER, TIMEOUT_SECS, boot, forward, mount, start, wait_for_progress, wait_for_server};
use anyhow::{Result, ensure};
use e2e::namespaces::{self, Switch};
use e2e::shares::{connect_privileged, metad_sockets};
use e2e::{Host, Json, Run, ShareDaemon, eventually, prerequisites, send_signal, wait_until};
use guests::{Init, Machine};
use rustix::process::Signal;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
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
    cluster.ctl(&format!("share set s --address {address} --allow {client}"))?;
    wait_until("the address", TIMEOUT_SECS, || has_address(1, &address))?;
    let unlisted = SWITCH.address(253);
    Command::new("ip").words(&format!("address add {unlisted}/24 dev br0")).run()?;
    check_refused(connect_privileged(unlisted.parse()?, server)?)?;
    check_refused(TcpStream::connect(server)?)?;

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
    drop((vm, first, second));
    cluster.destroy()
}
