//! Twenty guests of one node write faster than its network interface can send. No replica is dropped for that, but a
//! drive that really is slow is dropped.
//!
//! The test runs in a network namespace of its own. One traffic class on its loopback interface carries everything
//! that is sent to the data ports of the other nodes, and so stands for the interface of `n1`.
//!
//! `BLOCKD_LINK_MBIT` and `BLOCKD_LINK_SECS` change the rate (1,000 Mbit/s) and the duration (60 s). The guests'
//! requests shrink with the rate, so that the expected latency stays the same.

use super::power_loss::powercut_fs::{Disk, NEEDS};
use crate::REPLICAS;
use anyhow::{Context, Result, ensure};
use client::nbd_client::Settings;
use e2e::{Cluster, Host, Json, Run, namespaces, prerequisites};
use load_generator::bench::{self, Job, Measurement, Pattern};
use std::process::Command;
use std::time::{Duration, Instant};

const GUESTS: u32 = 20;
const NODES: u32 = 7;
/// The log messages of a node that stops using a replica or loses a link.
const DROPPED: &str = "marking copies stale";
const LINK_DOWN: &str = "link down";

#[test]
#[ignore = "takes two minutes; needs root and /dev/fuse"]
fn twenty_guests_fill_a_gigabit_link_and_only_a_slow_drive_is_dropped() -> Result<()> {
    let host = Host::optimized_with_test_tools()?;
    prerequisites::require(&["ip", "tc"])?;
    if !namespaces::is_inside() {
        return namespaces::rerun_test(&host, Command::new("unshare").arg("--net"));
    }
    let mbit = setting("BLOCKD_LINK_MBIT", 1000)?;
    let secs = setting("BLOCKD_LINK_SECS", 60)?;
    Command::new("ip").words("link set lo up").run()?;
    let dir = tempfile::Builder::new().prefix("forgetful-").tempdir()?.keep();
    let mut disk = Disk::mount(&host.bin_dir().join("powercut-fs"), dir, 0)?.context(NEEDS)?;
    let cluster = host.cluster(NODES).drive_size("1GiB").start()?;
    for guest in 0..GUESTS {
        cluster.create_volume(&format!("v{guest}"), "32MiB --near n1")?;
    }
    shape_network(&cluster, mbit)?;
    check_busy_link(&cluster, mbit, secs)?;
    check_slow_drive(&cluster, mbit, &mut disk)?;
    cluster.destroy()
}

fn setting(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable).map_or(Ok(default), |value| value.parse().context(variable.to_owned()))
}

fn shape_network(cluster: &Cluster, mbit: u64) -> Result<()> {
    let tc = |args: &str| Command::new("tc").words(args).run();
    tc("qdisc add dev lo root handle 1: htb")?;
    tc(&format!(
        "class add dev lo parent 1: classid 1:1 htb rate {mbit}mbit burst 1m cburst 1m quantum 65536"
    ))?;
    for node in &cluster.nodes()[1..] {
        let address = std::fs::read_to_string(cluster.dir().join(node).join("state/data.addr"))?;
        let port = address.trim().parse::<std::net::SocketAddr>()?.port();
        tc(&format!("filter add dev lo parent 1: protocol ip u32 match ip dport {port} 0xffff flowid 1:1"))?;
    }
    Ok(())
}

/// Runs guests that keep 16 sequential writes in flight, as QEMU does. At 1 Gbit/s each write has 1 MiB.
///
/// fio cannot do this: it collects the last requests of a job together, which doubles their apparent latency.
fn run_guests(cluster: &Cluster, mbit: u64, secs: u64) -> Result<Vec<Measurement>> {
    let block = u32::try_from((mbit * 256 / 1000).clamp(1, 256) * 4096)?;
    let job =
        &Job { pattern: Pattern::Write, block, depth: 16, run_for: Duration::from_secs(secs), span: None };
    std::thread::scope(|scope| {
        let start = |guest| {
            let uri = cluster.uri("n1", &format!("v{guest}"));
            scope.spawn(move || Ok(bench::run(&uri.parse()?, job, Settings::default())?))
        };
        let guests: Vec<_> = (0..GUESTS).map(start).collect();
        guests.into_iter().map(|guest| guest.join().expect("a guest does not panic")).collect()
    })
}

/// Returns the lines of the log of `n1` that contain `message`.
fn logged(cluster: &Cluster, message: &str) -> Result<Vec<String>> {
    let log = std::fs::read_to_string(cluster.dir().join("n1/log"))?;
    Ok(log.lines().filter(|line| line.contains(message)).map(String::from).collect())
}

fn check_busy_link(cluster: &Cluster, mbit: u64, secs: u64) -> Result<()> {
    // Links close during the startup, when a node mounts its drive.
    let closed_before = logged(cluster, LINK_DOWN)?.len();
    let started = Instant::now();
    let guests = run_guests(cluster, mbit, secs)?;
    let elapsed = started.elapsed().as_secs_f64();
    let written: Vec<f64> = guests.iter().map(|guest| guest.bytes_per_s * guest.elapsed_s / 1e6).collect();
    // Only the guests' data counts, and one replica of each volume is local.
    let sent_mbit = written.iter().sum::<f64>() * 8.0 * (REPLICAS - 1) as f64;
    let used_percent = 100.0 * sent_mbit / elapsed / mbit as f64;
    let longest = Duration::from_secs_f64(guests.iter().map(|guest| guest.max_us).fold(0.0, f64::max) / 1e6);
    let dropped = logged(cluster, DROPPED)?;
    let closed = logged(cluster, LINK_DOWN)?.len() - closed_before;
    println!(
        "{GUESTS} guests at {mbit} Mbit/s for {elapsed:.0} s: {} copies dropped, {closed} links closed, \
         {used_percent:.0} % of the link used, longest request {longest:.1?}",
        dropped.len()
    );
    println!("MB written per guest: {written:.0?}");
    ensure!(dropped.is_empty() && closed == 0, "the load was taken for a fault: {dropped:#?}");
    let statistics = Command::new("tc").words("-s class show dev lo").run()?;
    let delayed = statistics.split_whitespace().skip_while(|word| *word != "overlimits").nth(1);
    let delayed: u64 = delayed.context("tc shows no statistics")?.parse()?;
    ensure!(delayed >= 1000, "the guests have not filled the link: {statistics}");
    let most = written.iter().copied().fold(0.0, f64::max);
    ensure!(written.iter().all(|guest| *guest >= most / 2.0), "a guest got too small a share of the link");
    Ok(())
}

/// Moves one node's drive to `disk`, and makes that slow while the guests fill the link.
fn check_slow_drive(cluster: &Cluster, mbit: u64, disk: &mut Disk) -> Result<()> {
    let node = cluster.remote_replica("v0")?;
    let drives = cluster.json("drive list")?;
    let drive = drives.list("drives")?.iter().find(|drive| drive["node"] == *node).context("no drive")?;
    cluster.signal(&node, "TERM")?;
    std::fs::rename(cluster.drive_path(&node), disk.folder.join("beneath/drive0"))?;
    std::os::unix::fs::symlink(disk.at().join("drive0"), cluster.drive_path(&node))?;
    cluster.start(&node)?;
    (0..GUESTS).try_for_each(|guest| cluster.wait(&format!("v{guest}"), "healthy"))?;

    let dropped_before = logged(cluster, DROPPED)?.len();
    disk.slow_down()?;
    run_guests(cluster, mbit, 10)?;
    let dropped = logged(cluster, DROPPED)?.split_off(dropped_before);
    let first = dropped.first().context("the slow drive was not dropped")?;
    println!("{} copies on the slow drive of {node} were dropped. The first: {first}", dropped.len());
    let id = drive.string("id")?;
    ensure!(dropped.iter().all(|line| line.contains(id)), "only drive {id} is slow: {dropped:#?}");
    cluster.kill(&node)
}
