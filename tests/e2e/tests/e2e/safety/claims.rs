//! The words of the status are true, and blockd's own work is not charged to a guest.

use super::site;
use crate::{MIB, random_bytes};
use anyhow::{Result, ensure};
use e2e::{Cluster, Json, Run, eventually};

fn guest(cluster: &Cluster, name: &str) -> Result<serde_json::Value> {
    Ok(cluster.json(&format!("timeline {name}"))?["guest"].take())
}

fn status(cluster: &Cluster) -> Result<String> {
    Ok(cluster.command("status").outcome()?.text())
}

#[test]
fn a_guest_is_protected_only_while_an_intact_backup_exists() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("web", "1MiB")?;
    site::fill(&cluster, "web", &random_bytes(1 << 20))?;
    cluster.ctl("plan set default --for cluster --snapshots yearly --keep-snapshots last=1")?;
    cluster.ctl("snapshot create web@s")?;
    assert_eq!(guest(&cluster, "web")?["state"], "local-only");
    eventually(30, || {
        ensure!(status(&cluster)?.contains("0 of 1 guest backed up; alerts are not set up"));
        Ok(())
    })?;

    let added = cluster.ctl(&format!("repository add nas {}", cluster.path("nas").display()))?;
    let (_, advice) = added.rsplit_once("run: blockctl ").unwrap_or_default();
    ensure!(advice.starts_with("plan set default --repository nas"), "{added}");
    cluster.ctl(advice.trim())?;
    assert_eq!(guest(&cluster, "web")?["state"], "waiting");
    cluster.ctl("backup create --plan default")?;
    assert_eq!(guest(&cluster, "web")?["state"], "protected");
    eventually(30, || {
        ensure!(status(&cluster)?.contains("1 of 1 guest backed up"));
        Ok(())
    })?;

    // A verification would otherwise repair the backup from the cluster's data.
    site::fill(&cluster, "web", &vec![1; 1 << 20])?;
    for snapshot in cluster.snapshots("web")? {
        cluster.ctl(&format!("snapshot delete {snapshot} --yes"))?;
    }
    std::fs::remove_dir_all(cluster.path("nas/data"))?;
    cluster.command("backup verify --repository nas").outcome()?;
    let damaged = guest(&cluster, "web")?;
    ensure!(damaged["state"] == "behind" && damaged["is_backed_up"] == false, "{damaged}");
    cluster.destroy()
}

#[test]
fn a_volume_that_a_job_creates_for_an_operator_is_the_operators() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("v", "1MiB")?;
    cluster.ctl("snapshot create v@s")?;
    cluster.ctl("backup create v")?;
    cluster.ctl(&format!("user create ops --role operator --output {}", cluster.path("ops").display()))?;
    let commands = ["backup restore v", "restore v @s", "restore v latest-backup"];
    for (index, command) in commands.into_iter().enumerate() {
        let name = format!("vm-{index}-cloudinit");
        let mut blockctl = cluster.host().command("blockctl");
        blockctl.arg("--config").arg(cluster.path("ops/blockctl.toml"));
        blockctl.words(&format!("{command} --as {name}")).run()?;
        assert_eq!(cluster.show(&name)?["created_by"], "ops", "{command}");
    }
    cluster.ctl("backup restore v --as own")?;
    assert!(cluster.show("own")?["created_by"].is_null());
    cluster.destroy()
}

#[test]
fn an_ignored_failure_hides_no_later_one() -> Result<()> {
    let cluster = site::start(1)?;
    std::fs::create_dir_all(cluster.dir().join("hooks"))?;
    cluster.program("install").arg("/bin/false").arg(cluster.dir().join("hooks/broken")).run()?;
    for name in ["junk", "payroll"] {
        cluster.create_volume(name, "1MiB")?;
        cluster.ctl(&format!("backup create {name}"))?;
        let tested = cluster.command(&format!("backup test {name} --command broken")).outcome()?;
        ensure!(!tested.status.success());
    }
    eventually(30, || {
        let keys = cluster.command("status --format json").outcome()?.json()?.strings("problems", "key")?;
        let has_incident = |name: &str| keys.contains(&format!("RESTORE_TEST_FAILED/{name} in r"));
        ensure!(has_incident("junk") && has_incident("payroll"), "{keys:?}");
        Ok(())
    })?;
    cluster.destroy()
}

#[test]
fn an_export_does_not_pass_the_limits_of_the_guest() -> Result<()> {
    let cluster = site::start(1)?;
    cluster.create_volume("v", "32MiB")?;
    site::fill(&cluster, "v", &random_bytes(32 << 20))?;
    cluster.ctl("volume set v throughput=5MB/s")?;
    let throttled = || cluster.metric("blockd_volume_throttled_requests_total").unwrap_or(0);
    cluster.ctl(&format!("volume export v {}", cluster.path("raw").display()))?;
    assert_eq!(cluster.path("raw").metadata()?.len(), 32 * MIB);
    assert_eq!(throttled(), 0);

    let mut guest = site::open(&cluster, "v")?;
    eventually(60, || {
        guest.read(0, 16 << 20)?;
        ensure!(throttled() > 0, "the limit does not apply to a guest");
        Ok(())
    })?;
    guest.disconnect();
    cluster.destroy()
}

#[test]
fn every_command_that_needs_a_detached_volume_waits_for_a_guest_that_has_just_left() -> Result<()> {
    let cluster = site::start(1)?;
    let commands = [
        "volume rollback V@s",
        "restore V @s",
        "volume rename V V-new",
        "volume delete V --with-snapshots",
        "volume move V --tier cold",
    ];
    for (index, command) in commands.into_iter().enumerate() {
        let name = format!("v{index}");
        cluster.create_volume(&name, "1MiB")?;
        cluster.ctl(&format!("snapshot create {name}@s"))?;
        let mut client = site::open(&cluster, &name)?;
        client.write(0, &random_bytes(1 << 20))?;
        client.disconnect();
        cluster.ctl(&format!("{} --yes", command.replace('V', &name)))?;
    }
    cluster.destroy()
}
