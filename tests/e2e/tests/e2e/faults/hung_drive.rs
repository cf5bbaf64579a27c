//! A drive stops completing its flushes, on the FUSE file system of `tests/powercut-fs`.

use super::power_loss::{mount, powercut_fs::NEEDS};
use anyhow::{Result, ensure};
use e2e::{Host, Run, eventually, prerequisites, qemu, wait_until};

#[test]
fn hung_drive_is_failed_and_its_node_keeps_serving_and_shuts_down() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let host = Host::shared()?;
    let Some(mut disk) = mount(&host)? else { return prerequisites::skip(NEEDS) };
    let cluster = host.cluster(3).start()?;
    let hanging = disk.at().join("drive");
    cluster.signal("n1", "TERM")?;
    cluster.program("cp").arg("--sparse=always").arg(cluster.drive_path("n1")).arg(&hanging).run()?;
    std::fs::remove_file(cluster.drive_path("n1"))?;
    cluster.edit_config("n1", "\"drive0\"]", &format!("{hanging:?}]\ndrive_timeout_secs = 5"))?;
    cluster.start("n1")?;
    cluster.create_volume("v", "16MiB")?;

    disk.hold()?;
    let checks = || -> Result<()> {
        // In the background, so that a node that hangs with its drive fails the test instead of hanging it.
        let mut writer = cluster.program("qemu-io");
        writer.args(["-f", "raw", "-c", "write -P 1 0 1M", "-c", "flush"]).arg(cluster.uri("n1", "v"));
        let mut writer = writer.start()?;
        wait_until("the write", 60, || Ok(!writer.is_running()?))?;
        writer.wait()?.success()?;
        eventually(60, || {
            let page = cluster.health_page("n1")?;
            ensure!(page.contains("an I/O did not complete within 5 s"), "{page}");
            ensure!(page.contains("will be retried when the kernel has ended"), "{page}");
            Ok(())
        })?;
        qemu::io(&cluster.uri("n1", "v"), &["read -P 1 0 1M"])?;
        // The kernel keeps the process until its I/O has ended, so the log has to show the shutdown.
        let _stopping = cluster.command("dev kill n1 --signal TERM").start()?;
        eventually(60, || {
            let log = std::fs::read_to_string(cluster.dir().join("n1/log"))?;
            ensure!(
                log.lines().any(|l| l.contains("blockd stopped") && l.contains("clean=true")),
                "not stopped"
            );
            Ok(())
        })
    };
    let result = checks();
    disk.off()?;
    result?;
    cluster.destroy()
}
