//! A command works right after the previous one, although the cluster needs a moment to notice that something stopped.

use anyhow::Result;
use e2e::{Host, Run, prerequisites, qemu};

#[test]
fn commands_wait_for_a_guest_a_drive_and_a_node_that_have_just_stopped() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(4).start()?;
    cluster.ctl("host drain n4 --wait")?;
    cluster.create_volume("v", "16MiB")?;
    cluster.ctl("snapshot create v@s")?;
    let write = |node| qemu::io(&cluster.uri(node, "v"), &["write 0 4k"]);
    for command in ["volume resize v --size 8MiB --shrink --wait", "volume rollback v@s", "volume rename v w"]
    {
        write("n1")?;
        write("n2")?;
        cluster.ctl(&format!("{command} --yes"))?;
    }
    qemu::io(&cluster.uri("n1", "w"), &["write 0 4k"])?;
    cluster.ctl("volume delete w --with-snapshots --yes")?;

    let drive = cluster.drive_path("n4");
    cluster.command("drive drain").arg(&drive).arg("--wait").run()?;
    cluster.command("drive remove --yes").arg(&drive).run()?;
    cluster.command("drive add --host n4 --force reuse --yes").arg(&drive).run()?;
    cluster.signal("n4", "TERM")?;
    cluster.ctl("host remove n4 --yes")?;
    cluster.destroy()
}
