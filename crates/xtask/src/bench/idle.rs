//! `cargo xtask bench idle`: the CPU usage of seven nodes and three metads with ten idle guests, and that of one
//! host with a hundred.

use super::cpu::CpuTimes;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(20);
/// The limit for all daemons together, in percent of one core.
const TARGET_PERCENT: f64 = 3.0;
/// The limit for one blockd with [`HOST_VOLUMES`] attached volumes and the busiest metad, in percent of one core.
const HOST_TARGET_PERCENT: f64 = 1.0;
const HOST_VOLUMES: usize = 100;

pub fn run() -> Result<()> {
    let (cluster, host) = (whole_cluster()?, one_host()?);
    ensure!(cluster < TARGET_PERCENT && host < HOST_TARGET_PERCENT, "a target was missed");
    Ok(())
}

fn whole_cluster() -> Result<f64> {
    let cluster = Host::optimized()?.cluster(7).drive_size("1GiB").start()?;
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
    Ok(percent)
}

fn one_host() -> Result<f64> {
    let cluster = Host::optimized()?.cluster(3).drive_size("4GiB").start()?;
    let mut guests = Vec::new();
    for volume in (0..HOST_VOLUMES).map(|number| format!("idle{number}")) {
        cluster.create_volume(&volume, "16MiB")?;
        guests.push(attach(&cluster, "n1", &volume)?);
    }
    let status = cluster.json("dev status")?;
    let node = status.list("processes")?.iter().find(|process| process["name"] == "n1");
    let node = u32::try_from(node.context("dev status does not list n1")?.uint("pid")?)?;
    let pids = [vec![node], cluster.pids(Some("metad"))?].concat();
    let times = || pids.iter().map(|pid| CpuTimes::now(&[*pid], &[])).collect::<Result<Vec<_>>>();
    sleep(WARM_UP);
    let before = times()?;
    sleep(WINDOW);
    let percent = |(after, before): (CpuTimes, CpuTimes)| {
        Duration::from_micros(after.since(before).measured).div_duration_f64(WINDOW) * 100.0
    };
    let used: Vec<f64> = times()?.into_iter().zip(before).map(percent).collect();
    drop(guests);
    cluster.destroy()?;

    let (blockd, metad) = (used[0], used[1..].iter().copied().fold(0.0, f64::max));
    println!(
        "With {HOST_VOLUMES} attached volumes, blockd uses {blockd:.2} % of one core and the busiest metad \
         {metad:.2} % (target: less than {HOST_TARGET_PERCENT} % together)."
    );
    Ok(blockd + metad)
}

/// Opens a volume with a minimal NBD handshake. The volume stays attached until the socket is dropped.
pub fn attach(cluster: &Cluster, node: &str, volume: &str) -> Result<UnixStream> {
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
