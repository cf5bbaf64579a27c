//! The snapshots of a plan, and quotas.

use anyhow::{Context, Result};
use e2e::{Host, Json, Run, eventually};

/// Waits for the next full minute, which is the finest resolution of a schedule.
#[test]
fn a_plan_takes_snapshots_under_load_and_respects_quotas() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let guest = cluster.start_load("n1", "v", "v.log", "--span 16MiB --depth 4")?;
    let set_plan = || {
        cluster
            .command("plan set minutely --for guest:v --keep-snapshots last=2 --snapshots")
            .arg("* * * * *")
            .outcome()
    };

    // The plan retains more snapshots than the quota allows, unless the quota counts only manual ones.
    cluster.ctl("volume quota v --snapshots 1")?;
    set_plan()?.error_code("E1601")?;
    cluster.ctl("volume quota v --snapshots 1 --manual-only")?;
    set_plan()?.success()?;
    cluster.ctl("snapshot create v@first")?;
    cluster.refused("snapshot create v@second", "E1602")?;

    let name = eventually(120, || {
        let list = cluster.json("snapshot list v")?;
        let scheduled = list.list("snapshots")?.iter().find(|snapshot| snapshot["policy"] == "minutely");
        Ok(scheduled.context("the plan has taken no snapshot")?.string("name")?.to_owned())
    })?;
    assert!(name.starts_with("v@minutely-20"), "{name} is not named after the plan and the date");
    guest.stop()?;

    cluster.ctl("plan delete minutely --yes")?;
    cluster.ctl(&format!("snapshot show {name}")).context("the snapshot was deleted with its plan")?;
    cluster.destroy()
}
