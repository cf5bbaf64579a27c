//! `cargo xtask bench idle`: the CPU usage of seven nodes and three metads with ten idle guests.

use super::cpu::CpuTimes;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(20);
/// The limit for all daemons together, in percent of one core.
const TARGET_PERCENT: f64 = 3.0;

pub fn run() -> Result<()> {
    let cluster = Host::dist()?.cluster(7).drive_size("1GiB").start()?;
    let mut guests = Vec::new();
    for (number, node) in (0..10).zip(cluster.nodes().iter().cycle()) {
        let volume = format!("idle{number}");
        cluster.create_volume(&volume, "64MiB")?;
        guests.push(attach(&cluster, node, &volume)?);
    }
    sleep(WARM_UP);
    let pids = cluster.pids(None)?;
    let before = CpuTimes::now(&pids, &pids)?;
    sleep(WINDOW);
    let used = Duration::from_micros(CpuTimes::now(&pids, &pids)?.since(before).measured);
    drop(guests);
    cluster.destroy()?;

    let percent = used.div_duration_f64(WINDOW) * 100.0;
    println!("The idle cluster uses {percent:.2} % of one core (target: less than {TARGET_PERCENT} %).");
    ensure!(percent < TARGET_PERCENT, "the target was missed");
    Ok(())
}

/// Opens a volume with a minimal NBD handshake. The volume stays attached until the socket is dropped.
fn attach(cluster: &Cluster, node: &str, volume: &str) -> Result<UnixStream> {
    const FIXED_NEWSTYLE_AND_NO_ZEROES: u32 = 3;
    const NBD_OPT_EXPORT_NAME: u32 = 1;
    let mut socket = UnixStream::connect(cluster.nbd_socket(node))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    let (mut greeting, mut size_and_flags) = ([0; 18], [0; 10]);
    socket.read_exact(&mut greeting)?;
    let request = [
        &FIXED_NEWSTYLE_AND_NO_ZEROES.to_be_bytes()[..],
        b"IHAVEOPT",
        &NBD_OPT_EXPORT_NAME.to_be_bytes(),
        &u32::try_from(volume.len())?.to_be_bytes(),
        volume.as_bytes(),
    ];
    socket.write_all(&request.concat())?;
    socket.read_exact(&mut size_and_flags)?;
    Ok(socket)
}
