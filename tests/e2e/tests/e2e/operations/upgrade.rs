//! The commands of a rolling upgrade, and the refusal of other formats (`docs/guides/upgrade.md`).

use anyhow::{Result, ensure};
use e2e::{Host, Json, Run, eventually};
use os::state_format::{REMEDY, STATE_FORMAT};

#[test]
fn the_daemons_refuse_a_state_of_another_format_and_change_nothing() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    // After a crash, merely opening the database would repair it.
    cluster.kill("all")?;
    for (daemon, program) in [("m1", "metad"), ("n1", "blockd")] {
        let dir = cluster.dir().join(daemon);
        let file = dir.join("state/format");
        let current = std::fs::read(&file)?;
        let listing = || cluster.program("find").arg(&dir).args(["-printf", "%p %s %C@\n"]).run();
        // Version 0.2.0 did not record a format.
        for format in [Some(STATE_FORMAT - 1), Some(STATE_FORMAT + 1), None] {
            match format {
                Some(number) => std::fs::write(&file, format!("{number}\n"))?,
                None => std::fs::remove_file(&file)?,
            }
            let before = listing()?;
            let config = dir.join(format!("{program}.toml"));
            let mut process = cluster.host().command(program).arg("--config").arg(config).start()?;
            e2e::wait_until("the refusal", 60, || Ok(!process.is_running()?))?;
            process.wait()?.exit_code(78)?.mentions(&[REMEDY])?;
            assert_eq!(listing()?, before);
        }
        std::fs::write(&file, current)?;
    }
    cluster.start("all")?;
    cluster.destroy()
}

#[test]
fn a_node_in_maintenance_is_visible_and_keeps_the_next_one_from_stopping() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    eventually(30, || cluster.ctl("host ok-to-stop n2"))?;
    cluster.ctl("host maintenance on n1 --dry-run")?;
    assert_eq!(cluster.json("host show n1")?["maintenance"], false);
    assert_eq!(cluster.json("host maintenance on n1")?["maintenance"], true);
    assert!(cluster.ctl("host list")?.contains("up, maintenance"));
    assert!(cluster.json("status")?.strings("checks", "code")?.contains(&"HOST_MAINTENANCE".into()));
    cluster.command("host ok-to-stop n2").outcome()?.exit_code(1)?;
    cluster.ctl("host maintenance off n1")?;
    eventually(30, || cluster.ctl("host ok-to-stop n2"))?;

    // The leader must notice at once that a node has exited.
    cluster.signal("n1", "TERM")?;
    cluster.command("host ok-to-stop n2").outcome()?.exit_code(1)?;
    cluster.signal("metad-leader", "TERM")?;
    eventually(30, || {
        let versions = cluster.json("host list --versions")?;
        let daemons = versions.list("daemons")?;
        let up =
            daemons.iter().filter(|daemon| daemon["up"] == true && daemon["level_max"] == versions["level"]);
        ensure!(daemons.len() == 6 && up.count() == 4, "{versions}");
        Ok(())
    })?;
    cluster.destroy()
}
