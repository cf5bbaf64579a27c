//! The whole cluster loses power under load, and every flushed write survives.
//!
//! The cluster's files are on the FUSE file system of `tests/powercut-fs`, which drops or tears unflushed pages
//! when its power is cut. The logs of the guests are outside it.

#[path = "../../../../powercut-fs/src/client.rs"]
pub mod powercut_fs;

use crate::safety::site::{check, fill};
use crate::volumes::compression::wait_for_ratio;
use crate::{TestRng, compressible_bytes};
use anyhow::{Context, Result};
use e2e::{Cluster, Host, Json, Run, prerequisites, send_signal, wait_until};
use powercut_fs::{Disk, NEEDS};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

const SEED: u64 = 20;

#[test]
fn flushed_writes_survive_power_loss() -> Result<()> {
    let host = Host::shared()?;
    match mount(&host)? {
        Some(mut disk) => cut_power_repeatedly(&host, &mut disk, 3, 2),
        None => prerequisites::skip(NEEDS),
    }
}

#[test]
#[ignore = "takes several minutes; needs root and /dev/fuse"]
fn flushed_writes_survive_ten_power_losses_of_seven_nodes() -> Result<()> {
    let host = Host::optimized_with_test_tools()?;
    cut_power_repeatedly(&host, &mut mount(&host)?.context(NEEDS)?, 7, 10)
}

#[test]
#[ignore = "takes minutes; needs root and /dev/fuse"]
fn volumes_serve_again_without_a_command_if_six_of_seven_nodes_return() -> Result<()> {
    let host = Host::optimized_with_test_tools()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = host.cluster(7).drive_size("1GiB").set("down_out=30s").stored_in(&disk.at()).start()?;
    cluster.create_volume("parent", "64MiB")?;
    cluster.write("n1", "parent", "parent.log", 2, "")?;
    cluster.ctl("snapshot create parent@s")?;
    cluster.ctl("volume clone parent@s clone")?;
    cluster.wait("clone", "ready")?;

    let busy = ["a", "b", "c", "d"];
    busy.iter().try_for_each(|volume| cluster.create_volume(volume, "64MiB"))?;
    // At least one volume under load depends on the absent node, and if possible the detached parent too.
    let of_parent = cluster.replicas("parent")?;
    let mut holders = Vec::new();
    for volume in busy {
        holders.extend(cluster.replicas(volume)?.into_iter().filter(|node| node != "n1"));
    }
    let absent = holders.iter().find(|node| of_parent.contains(node)).unwrap_or(&holders[0]).as_str();
    let mut guests = Vec::new();
    for (node, volume) in [absent, "n1", "n2", "n3"].into_iter().zip(busy) {
        guests.push(cluster.start_load(node, volume, &format!("{volume}.log"), "")?);
    }
    guests[3].wait_for_writes(1000)?;
    busy.iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;

    let damaged_pages = cut_power(&cluster, &mut disk)?;
    let disconnected = guests.into_iter().try_for_each(|guest| guest.expect_disconnect().map(drop));
    disk.on()?;
    disconnected?;
    assert!(damaged_pages > 0, "no unflushed page was lost or torn, so nothing was tested");

    let boot = |daemons: &str| {
        cluster.command(&format!("dev start {daemons}")).env("BLOCKD_TEST_BOOT_ID", "ab".repeat(16)).run()
    };
    let is_waiting = || -> Result<bool> {
        let status = cluster.command("--format json status").outcome()?.json()?;
        Ok(status.strings("checks", "code")?.iter().any(|code| code == "AWAITING_ABSENT_HOST"))
    };
    let check_data = |node: &str, volumes: &[&str]| -> Result<()> {
        for volume in volumes {
            let log = format!("{volume}.log");
            cluster.command("load check --flushed-only").args([cluster.uri(node, volume), log]).run()?;
        }
        for export in ["parent", "parent@s", "clone"] {
            cluster.check(node, export, "parent.log")?;
        }
        Ok(())
    };

    // The absent host also had one of the three metads.
    let survivors = Vec::from_iter(cluster.nodes().into_iter().filter(|node| node != absent));
    boot(&format!("m1 m2 {}", survivors.join(" ")))?;
    wait_until("the status shows the wait", 60, is_waiting)?;
    wait_until("no volume waits any longer", 180, || Ok(!is_waiting()?))?;
    check_data("n1", &busy)?;
    cluster.write("n1", "a", "later.log", 2, "")?;

    boot("all")?;
    for volume in cluster.volumes()? {
        cluster.wait(&volume, "healthy")?;
        cluster.verify(&volume)?;
    }
    cluster.check(absent, "a", "later.log")?;
    check_data(absent, &busy[1..])?;
    cluster.destroy()
}

/// Returns `None` if this process may not mount FUSE file systems.
pub fn mount(host: &Host) -> Result<Option<Disk>> {
    let dir = tempfile::Builder::new().prefix("forgetful-").tempdir()?.keep();
    Disk::mount(&host.bin_dir().join("powercut-fs"), dir, SEED)
}

fn cut_power_repeatedly(host: &Host, disk: &mut Disk, nodes: u32, rounds: u32) -> Result<()> {
    let cluster =
        host.cluster(nodes).drive_size("1GiB").set("settle_time=1s").stored_in(&disk.at()).start()?;
    cluster.create_volume("v", "256MiB")?;
    cluster.create_volume("compressed", "8MiB --set compression=on")?;
    let mut compressed = compressible_bytes(8 << 20, 0);
    fill(&cluster, "compressed", &compressed)?;
    wait_for_ratio(&cluster, 1.5)?;
    // This data is flushed before the first power loss and never written again.
    cluster.create_volume("parent", "64MiB")?;
    cluster.write("n2", "parent", "parent.log", 2, "")?;
    cluster.ctl("snapshot create parent@s")?;
    for clone in ["busy-clone", "idle-clone"] {
        cluster.ctl(&format!("volume clone parent@s {clone}"))?;
        cluster.wait(clone, "ready")?;
    }

    let mut rng = TestRng::seed_from_u64(SEED);
    let mut damaged_pages = 0;
    for round in 1..=rounds {
        let targets = [("n1", "v"), ("n2", "busy-clone")];
        let log = |volume| format!("{volume}{round}.log");
        // Each guest has completed a flush once it has started, so the check below cannot pass vacuously.
        let guests = targets.map(|(node, volume)| cluster.start_load(node, volume, &log(volume), ""));
        let mut guests = guests.into_iter().collect::<Result<Vec<_>>>()?;
        // The power fails while the drives pack or unpack this volume. The write ends within a packed layer.
        let update = compressible_bytes(rng.random_range(256..1024) * 4096, round.into());
        fill(&cluster, "compressed", &update)?;
        compressed[..update.len()].copy_from_slice(&update);
        cluster.ctl(&format!(
            "volume set compressed compression={}",
            if round % 2 == 0 { "off" } else { "on" }
        ))?;
        guests[0].wait_for_writes(rng.random_range(500..2000))?;

        damaged_pages += cut_power(&cluster, disk)?;
        let disconnected = guests.into_iter().try_for_each(|guest| guest.expect_disconnect().map(drop));
        // Even after a failure, the cluster can be removed only while its file system responds.
        disk.on()?;
        disconnected?;

        // A new boot ID tells blockd that the machine was off.
        cluster.command("dev start all").env("BLOCKD_TEST_BOOT_ID", format!("{round:032x}")).run()?;
        targets.iter().try_for_each(|(_, volume)| cluster.wait(volume, "healthy"))?;
        for (node, volume) in targets {
            cluster
                .command("load check --flushed-only")
                .args([cluster.uri(node, volume), log(volume)])
                .run()?;
            cluster.verify(volume)?;
        }
        cluster.wait("compressed", "healthy")?;
        check(&cluster, "compressed", &compressed).with_context(|| format!("round {round}"))?;
        cluster.verify("compressed")?;
        for export in ["parent", "parent@s", "idle-clone"] {
            cluster.check("n3", export, "parent.log").with_context(|| format!("round {round}"))?;
        }
    }
    assert!(damaged_pages > 0, "no unflushed page was lost or torn, so nothing was tested");
    cluster.destroy()
}

/// Freezes all daemons, drops unflushed data and kills the daemons. Returns the number of lost and torn
/// pages.
fn cut_power(cluster: &Cluster, disk: &mut Disk) -> Result<u64> {
    let pids = cluster.pids(None)?;
    pids.iter().try_for_each(|pid| send_signal(*pid, Signal::STOP))?;
    let [_unflushed, lost, torn] = disk.off()?;
    pids.iter().try_for_each(|pid| send_signal(*pid, Signal::KILL))?;
    Ok(lost + torn)
}
