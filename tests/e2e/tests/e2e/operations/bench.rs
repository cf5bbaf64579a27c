//! `blockctl bench`. No check depends on the machine's speed.

use anyhow::Result;
use e2e::{Cluster, Host, Json, Process, Run, eventually, wait_until};
use rustix::process::Signal;

/// Starts a benchmark that does not end by itself, and returns it with its attached volume.
fn start_long_run(cluster: &Cluster) -> Result<(Process, String)> {
    let bench = cluster.command("bench --size 4MiB --secs 1h --class slow").start()?;
    let volume = eventually(60, || Ok(cluster.json("volume list")?.string("volumes/0/name")?.to_owned()))?;
    cluster.wait(&volume, "attached")?;
    Ok((bench, volume))
}

#[test]
fn bench_reports_and_leaves_no_volume_behind() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).set("trash=1h").start()?;
    cluster.ctl("class create slow iops=200 throughput=20MB/s")?;

    // The limits of the class are below every promise.
    let args = "--format json bench --size 4MiB --secs 100ms --class slow --require standard";
    let report = cluster.command(args).outcome()?.exit_code(1)?.json()?;
    assert_eq!((report.uint("copies")?, report.string("class")?), (2, "slow"));
    assert_eq!(report["promises"]["standard"], false, "{report}");
    assert!(report.uint("tests/commit_latency/ops")? > 0 && report.uint("tests/sequential_read/ops")? > 0);
    assert_eq!(report.strings("floor", "node")?, ["n1", "n2"]);
    cluster.refused("bench --size 500MiB", "E2940")?;
    wait_until("the volumes to be deleted", 60, || Ok(cluster.volumes()?.is_empty()))?;

    let (mut bench, volume) = start_long_run(&cluster)?;
    // The expiry removes the volume of a command that is killed.
    assert_ne!(
        cluster.json(&format!("volume show --properties {volume}"))?.string("properties/expires/value")?,
        "none"
    );
    bench.signal(Signal::INT)?;
    bench.wait()?.error_code("E1931")?.mentions(&[&volume, "was deleted"])?;
    wait_until("the volume to be deleted", 60, || Ok(cluster.volumes()?.is_empty()))?;
    assert!(cluster.json("volume list --trash")?.list("volumes")?.is_empty());
    cluster.destroy()
}
