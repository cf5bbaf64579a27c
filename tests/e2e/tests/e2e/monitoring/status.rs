//! `blockctl status` begins with what the guests notice. It then names the cause of a real fault, and the remedy ends it.
//!
//! The tests of `doctor` check the same for the network, a slow drive, a clock and a certificate, and the test with Vault
//! checks it for the key service.

use crate::MIB;
use crate::backups::kit::with_passphrase;
use crate::operations::certificates::as_user;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, qemu};

/// Longer than the minute over which nodes average their drives' latencies.
const TIMEOUT_SECS: u64 = 120;

/// Waits until the headline of the detailed status contains `cause`, and its text all `phrases`. Returns the text.
pub fn expect(cluster: &Cluster, cause: &str, phrases: &[&str]) -> Result<String> {
    eventually(TIMEOUT_SECS, || {
        let text = cluster.command("status --details").outcome()?.text();
        ensure!(text.lines().take(2).any(|line| line.contains(cause)), "expected {cause}: {text}");
        ensure!(phrases.iter().all(|phrase| text.contains(phrase)), "expected {phrases:?}: {text}");
        println!("{text}");
        Ok(text)
    })
}

/// Waits until the status has no problem.
pub fn expect_healthy(cluster: &Cluster) -> Result<()> {
    expect(cluster, "HEALTH_OK", &[]).map(drop)
}

/// Runs the first command that `status` recommends, with further `options`.
pub fn follow_advice(cluster: &Cluster, status: &str, options: &str) -> Result<()> {
    let line = status.lines().find_map(|line| line.trim().strip_prefix("Next:")).context("no command")?;
    let args = line.trim().strip_prefix("blockctl ").with_context(|| format!("not blockctl: {line}"))?;
    cluster.command(&args.replace("# on", "--host")).words(options).run().map(drop)
}

/// Creates an empty file for a drive, and returns its path.
pub fn spare_device(cluster: &Cluster, name: &str) -> Result<String> {
    std::fs::File::create(cluster.path(name))?.set_len(512 * MIB)?;
    Ok(cluster.path(name).display().to_string())
}

fn cluster_with_data(size: &str) -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("v", size)?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 1M", "flush"])?;
    cluster.wait("v", "detached")?;
    Ok(cluster)
}

fn wait_for_log(cluster: &Cluster, phrases: &[&str]) -> Result<()> {
    e2e::wait_until(&format!("m1 to log {phrases:?}"), TIMEOUT_SECS, || {
        let log = std::fs::read_to_string(cluster.dir().join("m1/log"))?;
        Ok(log.lines().any(|line| phrases.iter().all(|phrase| line.contains(phrase))))
    })
}

#[test]
fn bad_news_begins_with_the_guests() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("web", "16MiB")?;
    let expect_start = |start: &str, is_serious: bool| {
        eventually(TIMEOUT_SECS, || {
            let text = cluster.ctl("status")?;
            ensure!(text.starts_with(start) && !text.contains("capacity"), "{text}");
            ensure!(cluster.json("status")?["impact"]["is_serious"] == is_serious);
            Ok(())
        })
    };
    let mut guest = cluster.start_load("n1", "web", "web.log", "--depth 1 --reconnect")?;
    guest.wait_for_writes(1)?;

    cluster.kill("n3")?;
    expect_start("Your guests keep running.\nHost n3 is down", false)?;
    cluster.start("n3")?;
    cluster.wait("web", "healthy")?;

    // Only blockd dies. The machine still responds, so its guest is there and waits.
    cluster.kill("n1")?;
    expect_start("web cannot use its disks.\nHost n1 is down; web ran there", true)?;
    drop(guest);
    cluster.destroy()
}

#[test]
fn a_projects_member_learns_of_its_own_guests_only() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).start()?;
    cluster.ctl("project create lab")?;
    cluster.ctl("user create eve --role viewer --project lab --output eve")?;
    for volume in ["lab/db", "secret"] {
        cluster.create_volume(volume, "1MiB --copies 1 --near n2")?;
    }

    cluster.kill("n2")?;
    eventually(TIMEOUT_SECS, || {
        let text = as_user(&cluster, "eve", "status").run()?;
        ensure!(text.starts_with("lab/db cannot use its disks.\n") && !text.contains("secret"), "{text}");
        Ok(())
    })?;
    cluster.destroy()
}

#[test]
fn the_timeline_hides_the_snapshot_of_a_backup_unless_nothing_else_is_left() -> Result<()> {
    let cluster = crate::safety::site::start(1)?;
    cluster.create_volume("web", "1MiB")?;
    cluster.ctl(&format!("repository add nas {}", cluster.path("nas").display()))?;
    cluster.ctl("backup create web --repository nas")?;
    let lists_snapshot = |command| Ok::<_, anyhow::Error>(cluster.ctl(command)?.contains("\n@backup-"));
    ensure!(!lists_snapshot("timeline web")? && lists_snapshot("timeline web --all")?);

    // The first backup of the metadata may still be running.
    eventually(TIMEOUT_SECS, || cluster.ctl("repository remove nas --yes"))?;
    ensure!(lists_snapshot("timeline web")?);
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite monitoring"]
fn status_names_a_lost_host_and_announces_no_resync() -> Result<()> {
    let cluster = cluster_with_data("20GiB")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 1 --span 1MiB")?;
    cluster.kill("n3 m3")?;
    guest.wait_for_writes(200)?;
    let phrases = [
        "(METADATA_SERVER_DOWN)",
        "(VOLUME_DEGRADED)",
        "is down (for ",
        "not rebuilt",
        "blockd is not running",
    ];
    let status = expect(&cluster, "Host n3 is down", &phrases)?;
    ensure!(!status.contains("Resync:") && !status.contains("remove-server"), "{status}");
    wait_for_log(&cluster, &["level=warn", "problem=HOST_DOWN/n3"])?;
    follow_advice(&cluster, &status, "")?;
    guest.stop()?;
    expect_healthy(&cluster)?;
    wait_for_log(&cluster, &["Resolved", "problem=HOST_DOWN/n3"])?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite monitoring"]
fn status_names_a_lost_quorum() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.kill("m1 m3")?;
    let status =
        expect(&cluster, "lost their quorum", &["metadata server 1 on m1 at", "metadata server 3 on m3 at"])?;
    ensure!(cluster.ctl("status").is_err(), "scripts must see a failure");
    follow_advice(&cluster, &status, "")?;
    expect_healthy(&cluster)?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite monitoring"]
fn status_names_a_failed_drive() -> Result<()> {
    let cluster = cluster_with_data("16MiB")?;
    cluster.kill("n2")?;
    std::fs::remove_file(cluster.drive_path("n2"))?;
    // `dev start` returns only once all drives of the node are serving.
    let _starting = cluster.command("dev start n2").start()?;
    let status = expect(&cluster, "has failed", &["on host n2", "(VOLUME_DEGRADED)"])?;
    let repair = &cluster.json("status")?["problems"][0]["repair"];
    ensure!(repair["kind"] == "replace-drive" && repair["node"] == "n2", "{repair}");
    follow_advice(&cluster, &status.replace("DEVICE", &spare_device(&cluster, "spare")?), "--yes")?;
    expect_healthy(&cluster)?;
    qemu::io(&cluster.uri("n2", "v"), &["read -P 1 0 1M"])?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite monitoring"]
fn status_names_a_full_drive() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    // A balance moves whole chunks, so it needs several.
    let mib = cluster.json("drive list")?.uint("drives/0/capacity_bytes")? * 23 / 100 / MIB;
    let writes = Vec::from_iter((0..mib).map(|offset| format!("write -q -P 1 {offset}M 1M")));
    for volume in ["a", "b", "c", "d"] {
        cluster.create_volume(volume, &format!("{mib}MiB"))?;
        qemu::io(&cluster.uri("n1", volume), &writes)?;
    }
    expect(&cluster, "% full", &["blockctl drive add DEVICE"])?;
    // Each node needs a drive and then a balance, unless the automatic one is faster.
    eventually(3 * TIMEOUT_SECS, || {
        let mut text = cluster.ctl("status --details")?;
        if text.starts_with("HEALTH_OK") {
            return Ok(());
        }
        let next = text.lines().find(|line| line.contains("Next:")).unwrap_or_default();
        if let Some((_, node)) = next.split_once("DEVICE   # on ") {
            ensure!(!cluster.path(node).exists(), "one more drive on {node} must be enough: {text}");
            let device = spare_device(&cluster, node)?;
            text = text.replace("DEVICE", &device);
        }
        follow_advice(&cluster, &text, "--yes")?;
        anyhow::bail!("the remedies have not helped: {text}")
    })?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite monitoring"]
fn status_names_a_missing_repository_and_its_warnings_end_with_it() -> Result<()> {
    let cluster = cluster_with_data("16MiB")?;
    cluster.ctl("dev up --backup")?;
    cluster.command("repository add nas").arg(cluster.path("old")).run()?;
    expect(&cluster, "No recovery kit has been saved", &["blockctl kit save FILE"])?;
    with_passphrase(&cluster, "kit save first")?.success()?;
    std::fs::rename(cluster.path("old"), cluster.path("new"))?;
    let status = expect(&cluster, "cannot use repository nas", &["--url URL"])?;
    let repair = &cluster.json("status")?["problems"][0]["repair"];
    ensure!(repair["kind"] == "edit-repository" && repair["repository"] == "nas", "{repair}");
    follow_advice(&cluster, &status.replace("URL", &cluster.path("new").display().to_string()), "")?;
    expect(&cluster, "recovery kit", &["KIT_OUTDATED"])?;
    with_passphrase(&cluster, "kit save second")?.success()?;
    expect_healthy(&cluster)?;

    std::fs::remove_dir_all(cluster.path("new"))?;
    let _backup = cluster.command("backup create v").start()?;
    let status = expect(&cluster, "cannot use repository nas", &["(BACKUP_JOB_WAITING)"])?;
    let job = status.split_whitespace().skip_while(|word| *word != "Job").nth(1).unwrap_or_default();
    cluster.ctl(&format!("job cancel {job} --yes"))?;
    eventually(TIMEOUT_SECS, || cluster.ctl("repository remove nas --yes"))?;
    // The periodic cleanup would take up to a minute.
    e2e::wait_until("the warnings to end", 15, || Ok(cluster.ctl("status")?.starts_with("HEALTH_OK")))?;
    cluster.destroy()
}
