//! A file that a reboot would erase does not become a drive unnoticed.

use anyhow::{Result, ensure};
use e2e::{Host, Run, eventually, namespaces, prerequisites};
use std::fs;
use std::process::Command;

#[test]
#[ignore = "needs user namespaces"]
fn a_mistyped_device_cannot_lead_to_a_drive_in_memory() -> Result<()> {
    let host = Host::shared()?;
    prerequisites::require(&["unshare", "mount"])?;
    if !namespaces::is_inside() {
        // The cluster itself must be on a disk.
        let mut unshare = Command::new("unshare");
        return namespaces::rerun_test(&host, unshare.arg("-Urm").env("TMPDIR", "/var/tmp"));
    }
    let cluster = host.cluster(1).start()?;
    cluster
        .refused("drive add /dev/nvme9n9 --host n1 --yes", "E1974")?
        .mentions(&["drive list --available"])?;

    fs::create_dir(cluster.path("memory"))?;
    cluster.program("mount").words("-t tmpfs none memory").run()?;
    fs::File::create(cluster.path("memory/drive"))?.set_len(1 << 30)?;
    for option in ["--dry-run", "--yes"] {
        let add = format!("drive add memory/drive --host n1 {option}");
        cluster.refused(&add, "E1972")?.mentions(&["a reboot would erase"])?;
    }

    // `blockd format` and the drives of earlier releases never passed that check either.
    cluster.ctl("drive add memory/drive --host n1 --force=trial --yes")?;
    eventually(30, || {
        let status = cluster.ctl("status")?;
        ensure!(status.contains("DRIVE_IN_MEMORY") && status.contains("drive replace"), "{status}");
        Ok(())
    })?;
    cluster.program("umount").words("--lazy memory").run()?;
    cluster.destroy()
}
