//! Drives fail for a moment and work again, on the FUSE file system of `tests/powercut-fs`.

use super::power_loss::{mount, powercut_fs::NEEDS};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Run, eventually};

fn wait_for_warning(cluster: &Cluster, node: &str) -> Result<()> {
    eventually(60, || {
        let problems = cluster.json("status")?["problems"].to_string();
        ensure!(problems.contains(&format!("on host {node} has failed once")), "{problems}");
        Ok(())
    })
}

#[test]
#[ignore = "restarts three daemons; needs root and /dev/fuse"]
fn guest_continues_after_a_write_error_on_each_of_two_hosts() -> Result<()> {
    let host = Host::shared()?;
    let mut disks = [("n2", mount(&host)?.context(NEEDS)?), ("n3", mount(&host)?.context(NEEDS)?)];
    let cluster = host.cluster(3).drive_size("256MiB").start()?;
    for (node, disk) in &disks {
        cluster.signal(node, "TERM")?;
        cluster.program("mv").arg(cluster.drive_path(node)).arg(disk.folder.join("beneath/drive0")).run()?;
        std::os::unix::fs::symlink(disk.at().join("drive0"), cluster.drive_path(node))?;
        cluster.start(node)?;
    }
    cluster.create_volume("v", "16MiB")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "")?;

    for (node, disk) in &mut disks {
        // As in a reset of the device, the cache is lost and the next write fails. A new descriptor works.
        disk.off()?;
        disk.on()?;
        wait_for_warning(&cluster, node)?;
        guest.wait_for_writes(100)?;
    }
    guest.stop()?;
    cluster.wait("v", "healthy")?;
    cluster.check("n2", "v", "v.log")?;
    cluster.verify("v")?;

    // Adding a mounted drive succeeds only if it has failures to reset, so this shows that they outlast a restart.
    cluster.signal("n2", "TERM")?;
    cluster.start("n2")?;
    wait_for_warning(&cluster, "n2")?;
    cluster.command("drive add --no-format --host n2").arg(cluster.drive_path("n2")).run()?;
    cluster.command("drive clear").arg(cluster.drive_path("n3")).run()?;
    eventually(60, || {
        let problems = cluster.json("status")?["problems"].to_string();
        ensure!(
            !problems.contains("DRIVE_RETRIED") && !problems.contains("on host n3 has had errors"),
            "{problems}"
        );
        Ok(())
    })?;
    cluster.destroy()
}
