//! Shares with the NFS client of Linux. These tests also qualify this machine's nfs-ganesha.
//!
//! The cluster runs on this machine, except in `own_host`. The printed pauses are those of emulated clients.

mod failover;
mod floating;
mod own_host;
mod partition;
mod power_cuts;
mod recording;

use anyhow::{Result, ensure};
use e2e::shares::connect_privileged;
use e2e::{Cluster, Json, eventually, wait_until};
use guests::{Machine, Vm};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};

const TIMEOUT_SECS: u64 = 300;
const NETWORK: &str = "modprobe virtio_net; ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up";

/// Raises the shared counter under a lock until the file `stop` exists, and appends a byte to `raised` each time.
const COUNTER: &str = r#"perl -MIO::Handle -e '
    open($shared, "+<", "/mnt/counter") or die "open: $!";
    open($own, ">>", "raised") or die $!;
    until (-e "stop") {
        flock($shared, 2) or die "lock: $!";
        sysseek($shared, 0, 0);
        sysread($shared, $value, 10) == 10 or die "read: $!";
        sysseek($shared, 0, 0);
        syswrite($shared, sprintf("%010d", $value + 1)) == 10 or die "write: $!";
        $shared->sync or die "sync: $!";
        flock($shared, 8) or die "unlock: $!";
        syswrite($own, ".");
        select(undef, undef, undef, 0.3);
    }'"#;

/// Holds a lock and writes without a sync until the file `stop` exists. The sync fails if the lock was lost.
const HOLDER: &str = r#"perl -MIO::Handle -e '
    open($file, ">", "/mnt/held") or die "open: $!";
    flock($file, 2) or die "lock: $!";
    open($own, ">", "held.copy") or die $!;
    until (-e "stop") {
        $line = ++$count . "x" x 5000 . "\n";
        syswrite($file, $line) or die "write: $!";
        syswrite($own, $line);
        select(undef, undef, undef, 0.3);
    }
    $file->sync or die "sync: $!";'"#;

/// Returns a port on which a guest reaches `server`. QEMU's own connections would not come from a privileged port.
fn forward(from: IpAddr, server: SocketAddr) -> Result<u16> {
    let copy = |mut source: TcpStream, mut target: TcpStream| {
        let _ = target.set_nodelay(true);
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut source, &mut target);
            let _ = target.shutdown(Shutdown::Both);
        });
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || {
        for guest in listener.incoming().flatten() {
            let _ = connect_privileged(from, server).and_then(|server| {
                copy(guest.try_clone()?, server.try_clone()?);
                copy(server, guest);
                Ok(())
            });
        }
    });
    Ok(port)
}

fn boot<'a>(machine: &'a Machine, name: &str) -> Result<Vm<'a>> {
    let network =
        ["-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="].map(String::from);
    let mut vm = machine.boot(&network)?;
    // The server tells its clients apart only by their names.
    vm.sh(&format!("{NETWORK}; hostname {name}"))?;
    Ok(vm)
}

fn mount(vm: &mut Vm, port: u16, version: &str) -> Result<String> {
    vm.sh(&format!("mount -t nfs -o vers={version},hard,port={port} 10.0.2.2:/ /mnt"))
}

fn start(vm: &mut Vm, name: &str, script: &str) -> Result<()> {
    vm.sh(&format!("({script} || touch failed; touch {name}.ended) &>> errors &")).map(drop)
}

/// Returns the size of a guest's file, and fails if one of its programs has.
fn size(vm: &mut Vm, file: &str) -> Result<u64> {
    let script = format!("[ ! -e failed ] || {{ cat errors >&2; exit 1; }}; touch {file}; stat -c %s {file}");
    Ok(vm.sh(&script)?.parse()?)
}

/// Waits until the guest has raised the counter once more than an increment in progress would.
fn wait_for_progress(vm: &mut Vm) -> Result<()> {
    let before = size(vm, "raised")?;
    wait_until("the counter to rise", TIMEOUT_SECS, || Ok(size(vm, "raised")? >= before + 2))
}

/// Waits until a host other than `previous` serves the share `s`, and returns its name.
fn wait_for_server(cluster: &Cluster, previous: &str) -> Result<String> {
    eventually(TIMEOUT_SECS, || {
        let share = cluster.json("share show s")?;
        ensure!(share.string("state")? == "serving" && share.string("server")? != previous, "{share}");
        Ok(share.string("server")?.to_owned())
    })
}
