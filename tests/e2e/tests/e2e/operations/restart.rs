//! Restarts of blockd while another process holds its NBD socket. `cargo xtask bench failover` measures the pause.

use anyhow::{Result, ensure};
use e2e::{Host, Run, eventually, prerequisites, restart};

#[test]
fn qemu_continues_after_a_restart_behind_a_held_socket() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    restart::under_load(&Host::shared()?, 1).map(drop)
}

#[test]
#[ignore = "restarts a host of a real cluster"]
fn guests_are_served_before_the_local_drive_is_mounted() -> Result<()> {
    let host = Host::shared()?;
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.signal("n1", "TERM")?;
    // The mount waits for this lock.
    let drive = std::fs::File::open(cluster.drive_path("n1"))?;
    drive.lock()?;
    let mut shell = cluster.program("sh");
    shell.args(["-c", r#"exec "$0" --config blockd.toml >>log 2>&1"#]).arg(host.bin_dir().join("blockd"));
    shell.current_dir(cluster.dir().join("n1"));
    let blockd = shell.start()?;
    eventually(60, || Ok(cluster.nbd_socket("n1").metadata()?))?;

    let mut guest = cluster.start_load("n1", "v", "v.log", "")?;
    guest.wait_for_writes(100)?;
    ensure!(cluster.ctl("host ok-to-stop n2").is_err(), "n2 may stop although n1 has no drive yet");
    ensure!(
        cluster.ctl("volume wait v --timeout 1s").is_err(),
        "the volume is healthy without its copy on n1"
    );

    drive.unlock()?;
    cluster.wait("v", "healthy")?;
    guest.stop()?;
    cluster.check("n1", "v", "v.log")?;
    cluster.verify("v")?;
    drop(blockd);
    cluster.destroy()
}
