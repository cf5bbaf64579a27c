//! `cargo xtask bench site`: the costs that must not grow with a volume's size or history.
//!
//! Each row has the smallest cluster that shows its cost. Long histories consist of snapshots, which sessions and drives
//! cannot tell from rewind points. Their blocks hold zeroes, which take no space in the drives' files.

use super::latency::{Limits, timed};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use e2e::clock::{Clock, MINUTE_MS};
use e2e::vhost_user::Client;
use e2e::{Cluster, Host, Json, Run, process_memory, settled, site, wait_until};
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::thread::sleep;
use std::time::Duration;

const PAGE: usize = 8192;
const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, ValueEnum)]
pub enum Row {
    /// The resync of one missed block, with a short and a long history
    Resync,
    /// The creation of 48 disks at once, beside a guest
    Create,
    /// The mount of 250 and of 1,000 snapshots, half of which have been replaced
    Mount,
    /// The return of a crashed node, with a nearly empty volume of 24 GiB and of 1.5 TiB
    Return,
    /// The return of a node after 12 s, with 48 idle disks under rewind
    Away,
    /// The metads' writes for a minute of 48 idle disks under rewind
    Rewind,
    /// The CPU time of seven idle nodes with ten attached volumes
    Idle,
    /// The backup of 128 KiB of scattered changes
    Backup,
}

/// Measures `rows`, or all rows if there are none. `points` is the length of the resync's long history.
pub fn run(rows: &[Row], points: u32) -> Result<()> {
    let host = Host::optimized()?;
    let mut limits = Limits::default();
    for row in if rows.is_empty() { Row::value_variants() } else { rows } {
        match row {
            Row::Resync => {
                let short = resync(&host, 2)?;
                limits.check("resync: the sources' CPU time", resync(&host, points)?, 3 * short);
            }
            Row::Create => create(&host, &mut limits)?,
            Row::Mount => {
                let short = mount(&host, 250)?;
                // Linear growth is a factor of 4, and quadratic growth one of 16.
                limits.check("mount: CPU time", mount(&host, 1000)?, 5 * short);
            }
            Row::Return => {
                let small = return_after_crash(&host, "24GiB")?;
                limits.check("return: CPU time", return_after_crash(&host, "1536GiB")?, 5 * small);
            }
            Row::Away => with_idle_site(&host, |cluster, clock| away(cluster, clock, &mut limits))?,
            Row::Rewind => with_idle_site(&host, |cluster, clock| {
                let bytes = cluster.metad_writes(|| (0..10).try_for_each(|_| pass_minute(cluster, clock)))?;
                check_bytes(&mut limits, "rewind: a metad's writes per minute", bytes / 10, MIB);
                Ok(())
            })?,
            Row::Idle => limits.check("idle: CPU time per second", idle(&host)?, SECOND * 3 / 100),
            Row::Backup => {
                check_bytes(&mut limits, "backup: growth of the repository", backup(&host)?, 2 * MIB)
            }
        }
    }
    limits.finish()
}

/// Returns the median CPU time of the two nodes that stay. That of the third includes its mount, and is only printed.
fn resync(host: &Host, points: u32) -> Result<Duration> {
    let cluster = host.cluster(3).drive_size("16GiB").sparse_zeroes().start()?;
    cluster.create_volume("v", "256MiB")?;
    let mut guest = attach(&cluster, "n1", "v")?;
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    for point in 0..points {
        let offsets = (0..200).map(|_| rng.next_u64() % (256 * MIB / PAGE as u64) * PAGE as u64);
        guest.write_each(&Vec::from_iter(offsets), &[0; PAGE])?;
        cluster.ctl(&format!("snapshot create v@s{point}"))?;
    }
    cluster.wait_for_idle_drives()?;
    // The nodes' periodic work takes longer than a resync, and falls into some of the runs.
    let mut times = (1..=5).map(|byte| miss_block(&cluster, &mut guest, byte)).collect::<Result<Vec<_>>>()?;
    let target = cpu_time(&cluster.pids(Some("blockd"))?[2..])?;
    println!("{points} points: {times:.1?} on the sources, and {target:.1?} on the target with its start");
    times.sort_unstable();
    cluster.destroy().map(|()| times[times.len() / 2])
}

/// Writes one block while n3 is stopped. Returns the CPU time of the other nodes from its start until it is in sync.
fn miss_block(cluster: &Cluster, guest: &mut Client, byte: u8) -> Result<Duration> {
    cluster.signal("n3", "TERM")?;
    guest.write(0, &[byte; 4096])?;
    let sources = cluster.pids(Some("blockd"))?;
    let before = cpu_time(&sources)?;
    cluster.start("n3")?;
    cluster.wait_until_healed()?;
    Ok(cpu_time(&sources)? - before)
}

fn create(host: &Host, limits: &mut Limits) -> Result<()> {
    let cluster = site::start(host)?;
    cluster.create_volume("v", "16MiB")?;
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    limits.check(
        "create: until all 48 are healthy",
        timed(|| cluster.create_disks(&site::disks()))?,
        30 * SECOND,
    );
    limits.check("create: another guest's longest pause", guest.stop()?.longest_gap, SECOND);
    cluster.destroy()
}

/// Returns the CPU time of a start. Each snapshot has one block in each of the same 256 extents.
fn mount(host: &Host, snapshots: u32) -> Result<Duration> {
    let cluster = host.cluster(1).drive_size("16GiB").sparse_zeroes().start()?;
    cluster.create_volume("v", "16MiB")?;
    let mut guest = attach(&cluster, "n1", "v")?;
    let offsets = Vec::from_iter((0..16 * MIB).step_by(64 << 10));
    for number in 0..snapshots + snapshots / 2 {
        if number == snapshots {
            cluster
                .command("snapshot delete --yes")
                .args((0..snapshots / 2).map(|old| format!("v@s{old}")))
                .run()?;
            cluster.wait_for_idle_drives()?;
        }
        guest.write_each(&offsets, &[0; 4096])?;
        cluster.ctl(&format!("snapshot create v@s{number}"))?;
    }
    cluster.wait_for_idle_drives()?;
    cluster.signal("n1", "TERM")?;
    cluster.start("n1")?;
    let used = cpu_time(&cluster.pids(Some("blockd"))?)?;
    println!("{snapshots} snapshots: {used:.1?}");
    cluster.destroy().map(|()| used)
}

/// Returns the CPU time of all daemons. The guest's own node crashes, because a takeover concerns every chunk.
fn return_after_crash(host: &Host, size: &str) -> Result<Duration> {
    let cluster = host.cluster(3).drive_size(site::DRIVE_SIZE).start()?;
    cluster.create_volume("v", size)?;
    let mut first = attach(&cluster, "n3", "v")?;
    first.write(0, &[1; 4096])?;
    cluster.kill("n3")?;
    let mut second = e2e::eventually(60, || attach(&cluster, "n1", "v"))?;
    second.write(0, &[2; 4096])?;
    let before = cpu_time(&cluster.pids(None)?)?;
    cluster.start("n3")?;
    cluster.wait_until_healed()?;
    let used = cpu_time(&cluster.pids(None)?)? - before;
    println!("{size}: {used:.1?}");
    cluster.destroy().map(|()| used)
}

/// Runs `measure` on the site, whose disks are empty, under rewind, and attached on all nodes but n7.
fn with_idle_site(host: &Host, measure: impl FnOnce(&Cluster, &Clock) -> Result<()>) -> Result<()> {
    let mut host = host.clone();
    let clock = Clock::install(&mut host)?;
    let cluster = site::start(&host)?;
    cluster.ctl("plan set site --for cluster --rewind 24h")?;
    let mut guests = Vec::new();
    // One disk at a time, so that a build that fails the row `create` can be measured too.
    for disk in site::disks() {
        cluster.create_volume(&disk.name, &format!("{}GiB", disk.gib))?;
        guests.push(attach(&cluster, if disk.node == "n7" { "n1" } else { &disk.node }, &disk.name)?);
    }
    (0..2).try_for_each(|_| pass_minute(&cluster, &clock))?;
    measure(&cluster, &clock)?;
    cluster.destroy()
}

/// Moves on to the next minute, and waits until the metads have finished recording it.
fn pass_minute(cluster: &Cluster, clock: &Clock) -> Result<()> {
    let minute_ms = clock.skip_to_next(MINUTE_MS)?;
    wait_until("a rewind point", site::TIMEOUT_SECS, || {
        settled(|| cluster.raft_index())?;
        let shown = cluster.show("vm-139-disk-0")?;
        Ok(shown.list("rewind/ranges")?.iter().any(|range| range["last_ms"].as_u64() >= Some(minute_ms)))
    })
}

fn away(cluster: &Cluster, clock: &Clock, limits: &mut Limits) -> Result<()> {
    let bytes = cluster.metad_writes(|| {
        cluster.signal("n7", "TERM")?;
        clock.skip_to_next(MINUTE_MS)?;
        sleep(12 * SECOND);
        let time = timed(|| cluster.start("n7").and_then(|()| cluster.wait_until_healed()))?;
        limits.check("away: from the node's start until healthy", time, 10 * SECOND);
        Ok(())
    })?;
    check_bytes(limits, "away: a metad's writes", bytes, 25 * MIB);
    Ok(())
}

/// Returns the CPU time of all daemons per second.
fn idle(host: &Host) -> Result<Duration> {
    let cluster = site::start(host)?;
    let mut guests = Vec::new();
    for disk in site::disks().iter().rev().take(10) {
        cluster.create_disks(std::slice::from_ref(disk))?;
        guests.push(attach(&cluster, &disk.node, &disk.name)?);
    }
    cluster.wait_for_idle_drives()?;
    let daemons = cluster.pids(None)?;
    let before = cpu_time(&daemons)?;
    sleep(20 * SECOND);
    let used = cpu_time(&daemons)? - before;
    cluster.destroy().map(|()| used / 20)
}

/// Returns the bytes that the second backup adds, and prints the costs of a full backup and a restore.
fn backup(host: &Host) -> Result<u64> {
    let cluster = host.cluster(1).drive_size("2GiB").start()?;
    cluster.ctl("dev up --backup")?;
    cluster.command("repository add r").arg(cluster.path("repo")).run()?;
    cluster.create_volume("v", "256MiB")?;
    let mut guest = attach(&cluster, "n1", "v")?;
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    // Returns the sizes of the repository's objects.
    let mut write_and_back_up = |len: usize, distance: usize| -> Result<Vec<u64>> {
        let mut data = vec![0; len];
        for offset in (0..256 * MIB).step_by(distance) {
            rng.fill_bytes(&mut data);
            guest.write(offset, &data)?;
        }
        cluster.ctl("backup create v")?;
        let sizes = cluster.program("find").words(r"repo -type f -printf %s\n").run()?;
        sizes.lines().map(|size| Ok(size.parse()?)).collect()
    };
    let full = write_and_back_up(1 << 20, 1 << 20)?;
    let changed = write_and_back_up(PAGE, 16 << 20)?;
    cluster.ctl("backup restore v --as restored")?;
    let mib = process_memory(cluster.pids(Some("blockd-backup"))?[0], "VmHWM")? / MIB;
    println!(
        "256 MiB: {} objects, and at most {mib} MiB of memory for the backups and a restore",
        full.len()
    );
    cluster.destroy()?;
    Ok(changed.iter().sum::<u64>() - full.iter().sum::<u64>())
}

fn attach(cluster: &Cluster, node: &str, volume: &str) -> Result<Client> {
    let mut guest = Client::connect(&cluster.attach(node, volume)?)?;
    guest.read(0, 4096)?;
    Ok(guest)
}

fn check_bytes(limits: &mut Limits, name: &str, bytes: u64, limit: u64) {
    limits.require(
        &format!("{name}: {:.2} MiB, target {}", bytes as f64 / MIB as f64, limit / MIB),
        bytes < limit,
    );
}

/// Returns the CPU time that the processes have used. The ticks in `/proc` are too coarse for one resync.
fn cpu_time(pids: &[u32]) -> Result<Duration> {
    let of_process = |pid: &u32| {
        let mut clock = 0;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: both pointers refer to local variables that are valid for writes.
        let is_read = unsafe {
            libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        ensure!(is_read, "cannot read the CPU time of process {pid}");
        Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
    };
    pids.iter().map(of_process).sum()
}
