//! Snapshot policies and quotas.

use anyhow::{Context, Result};
use e2e::{Host, Json, Run, eventually};

/// Waits for the next full minute, which is the finest resolution of a schedule.
#[test]
fn policy_takes_snapshots_under_load_and_respects_quotas() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let guest = cluster.start_load("n1", "v", "v.log", "--span 16MiB --depth 4")?;
    cluster.command("snapshot policy create minutely --keep-last 2 --schedule").arg("* * * * *").run()?;

    // The policy retains more snapshots than the quota allows, unless the quota counts only manual ones.
    cluster.ctl("volume quota v --snapshots 1")?;
    cluster.refused("snapshot policy attach minutely v", "E1601")?;
    cluster.ctl("volume quota v --snapshots 1 --manual-only")?;
    cluster.ctl("snapshot policy attach minutely v")?;
    cluster.ctl("snapshot create v@first")?;
    cluster.refused("snapshot create v@second", "E1602")?;

    let name = eventually(120, || {
        let list = cluster.json("snapshot list v")?;
        let scheduled = list.list("snapshots")?.iter().find(|snapshot| snapshot["policy"] == "minutely");
        Ok(scheduled.context("the policy has taken no snapshot")?.string("name")?.to_owned())
    })?;
    assert!(name.starts_with("v@minutely-20"), "{name} is not named after the policy and the date");
    guest.stop()?;

    cluster.refused("snapshot policy delete minutely --yes", "E1603")?;
    cluster.ctl("snapshot policy detach minutely v")?;
    cluster.ctl("snapshot policy delete minutely --yes")?;
    cluster.destroy()
}
