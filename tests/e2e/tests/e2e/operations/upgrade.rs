//! The commands of a rolling upgrade (`docs/guides/upgrade.md`).

use anyhow::{Result, ensure};
use e2e::{Host, Json, Run, eventually};

#[test]
fn a_node_in_maintenance_is_visible_and_keeps_the_next_one_from_stopping() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    eventually(30, || cluster.ctl("node ok-to-stop n2"))?;
    cluster.ctl("node maintenance on n1 --dry-run")?;
    assert_eq!(cluster.json("node show n1")?["maintenance"], false);
    assert_eq!(cluster.json("node maintenance on n1")?["maintenance"], true);
    assert!(cluster.ctl("node list")?.contains("up, maintenance"));
    assert!(cluster.json("cluster status")?.strings("checks", "code")?.contains(&"NODE_MAINTENANCE".into()));
    cluster.command("node ok-to-stop n2").outcome()?.exit_code(1)?;
    cluster.ctl("node maintenance off n1")?;
    eventually(30, || cluster.ctl("node ok-to-stop n2"))?;

    // The leader must notice at once that a node has exited.
    cluster.signal("n1", "TERM")?;
    cluster.command("node ok-to-stop n2").outcome()?.exit_code(1)?;
    cluster.signal("metad-leader", "TERM")?;
    eventually(30, || {
        let versions = cluster.json("cluster versions")?;
        let daemons = versions.list("daemons")?;
        let up =
            daemons.iter().filter(|daemon| daemon["up"] == true && daemon["level_max"] == versions["level"]);
        ensure!(daemons.len() == 6 && up.count() == 4, "{versions}");
        Ok(())
    })?;
    cluster.destroy()
}
