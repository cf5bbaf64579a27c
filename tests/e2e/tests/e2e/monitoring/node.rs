//! A node's own metrics page, and what its reports add to the cluster's state.

use super::http::Https;
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use serde_json::json;
use std::os::unix::fs::PermissionsExt;

/// Returns the value of the first time series that starts with `series`.
fn value(page: &str, series: &str) -> Result<f64> {
    let line = page.lines().find(|line| line.starts_with(series));
    let sample = line.and_then(|line| line.rsplit_once(' '));
    Ok(sample.with_context(|| format!("no {series} in:\n{page}"))?.1.parse()?)
}

#[test]
fn node_counts_requests_exactly_and_reports_space_and_drive_health() -> Result<()> {
    if !prerequisites::available(&["fio"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    let token = cluster.json("token create scraper --role read-only")?;
    let https = Https::new(&cluster)?.with_token(Some(token.string("token")?));
    let address = std::fs::read_to_string(cluster.dir().join("n1/state/metrics.addr"))?;
    let url = format!("https://{}/metrics", address.trim());
    let scrape = || Ok(https.get(&url)?.expect(200)?.body);
    https.with_token(None).get(&url)?.expect(401)?;

    // fio reopens the volume for each run, and the counters must continue.
    cluster.create_volume("v", "64MiB")?;
    for job in
        ["--rw=write --bs=64k --size=8m", "--rw=randread --bs=4k --size=1m", "--rw=read --bs=8k --size=1m"]
    {
        let uri = format!("--uri={}", cluster.uri("n1", "v"));
        cluster.program("fio").words("--name=job --ioengine=nbd --iodepth=4").words(job).arg(uri).run()?;
    }
    let page = eventually(30, scrape)?;
    for (series, expected) in [
        (r#"blockd_volume_requests_total{volume="v",kind="write"}"#, 128),
        (r#"blockd_volume_bytes_total{volume="v",kind="write"}"#, 8 << 20),
        (r#"blockd_volume_requests_total{volume="v",kind="read"}"#, 256 + 128),
        (r#"blockd_volume_bytes_total{volume="v",kind="read"}"#, 2 << 20),
        (r#"blockd_volume_request_duration_seconds_count{volume="v",kind="read"}"#, 256 + 128),
        (r#"blockd_volume_errors_total{volume="v",kind="write"}"#, 0),
        (r#"blockd_volume_requests_in_flight{volume="v"}"#, 0),
    ] {
        let found = value(&page, series)?;
        ensure!(found == f64::from(expected), "{series} is {found} instead of {expected}");
    }
    ensure!(value(&page, r#"blockd_link_sent_bytes_total{peer="n2"}"#)? >= f64::from(8 << 20), "{page}");
    ensure!(value(&page, r#"blockd_link_round_trip_seconds{peer="n2"}"#)? > 0.0, "{page}");
    ensure!(value(&page, "blockd_drive_operation_duration_seconds_count")? > 0.0, "{page}");
    eventually(30, || {
        let used = cluster.json("volume list")?.uint("volumes/0/used_bytes")?;
        ensure!(used == 8 << 20, "the volume uses {used} bytes");
        Ok(())
    })?;

    // The second reading has more errors. blockd reads the file when it starts, and keeps its port.
    cluster.edit_config("n1", "", "drive_health_file = \"smart/health.json\"\n")?;
    read_smart(&cluster, Some(2))?;
    read_smart(&cluster, Some(5))?;
    read_smart(&cluster, None)?;
    cluster.signal("n1", "TERM")?;
    cluster.start("n1")?;
    eventually(60, || {
        let page = scrape()?;
        ensure!(value(&page, "blockd_drive_media_errors_total")? == 5.0, "{page}");
        ensure!(value(&page, "blockd_drive_wear_ratio")? == 0.25, "{page}");
        let status = cluster.command("--format json status").outcome()?.text();
        ensure!(status.contains("DRIVE_MEDIA_ERRORS"), "{status}");
        Ok(())
    })?;

    cluster.ctl("token revoke scraper")?;
    eventually(30, || https.get(&url)?.expect(401))?;
    cluster.destroy()
}

/// Runs `blockd smart` for n1, whose drive poses as a partition of the disk `nvme7n1`. The disk has this many media
/// errors, or is asleep.
fn read_smart(cluster: &Cluster, media_errors: Option<u64>) -> Result<()> {
    let node = cluster.dir().join("n1");
    let sys = cluster.path("sys");
    let smartctl = cluster.path("smartctl");
    if !sys.exists() {
        std::fs::create_dir_all(sys.join("nvme7n1/device"))?;
        std::fs::create_dir_all(sys.join("nvme7n1/drive0/partition"))?;
        std::os::unix::fs::symlink("nvme7n1/drive0", sys.join("drive0"))?;
        let script =
            "#!/bin/sh\ncase \"$*\" in *--nocheck=standby*/nvme7n1) echo \"$OUTPUT\" ;; esac\nexit 4\n";
        std::fs::write(&smartctl, script)?;
        std::fs::set_permissions(&smartctl, std::fs::Permissions::from_mode(0o755))?;
    }
    let log = media_errors.map(|errors| json!({"percentage_used": 25, "media_errors": errors}));
    let output =
        json!({"model_name": "Example", "serial_number": "1", "nvme_smart_health_information_log": log});
    let mut command = cluster.host().command("blockd");
    command.env("PATH", cluster.path("")).env("OUTPUT", output.to_string());
    command
        .words("smart --config")
        .arg(node.join("blockd.toml"))
        .arg("--dev")
        .arg(node)
        .arg("--sys")
        .arg(sys);
    // The script cannot be executed while a process that another test is starting still has it open for writing.
    let printed = eventually(10, || command.run())?;
    ensure!(printed.contains(if media_errors.is_some() { ": read " } else { ": no data " }), "{printed}");
    Ok(())
}
