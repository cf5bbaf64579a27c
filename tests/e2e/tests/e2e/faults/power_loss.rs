//! The whole cluster loses power under load, and every flushed write survives.
//!
//! The cluster's files are on the FUSE file system of `tests/forgetful`, which drops or tears unflushed pages
//! when its power is cut. The logs of the guests are outside it.

#[path = "../../../../forgetful/src/client.rs"]
pub mod forgetful;

use crate::TestRng;
use anyhow::{Context, Result};
use e2e::{Cluster, Host, Run, prerequisites, send_signal};
use forgetful::{Disk, NEEDS};
use rand::{Rng, SeedableRng};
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

/// Returns `None` if this process may not mount FUSE file systems.
pub fn mount(host: &Host) -> Result<Option<Disk>> {
    let dir = tempfile::Builder::new().prefix("forgetful-").tempdir()?.keep();
    Disk::mount(&host.bin_dir().join("forgetful"), dir, SEED)
}

fn cut_power_repeatedly(host: &Host, disk: &mut Disk, nodes: u32, rounds: u32) -> Result<()> {
    let cluster = host.cluster(nodes).drive_size("1GiB").stored_in(&disk.at()).start()?;
    cluster.create_volume("v", "256MiB")?;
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
