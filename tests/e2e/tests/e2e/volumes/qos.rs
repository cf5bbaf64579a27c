//! Limits on IOPS and throughput. The checks are one-sided, so that a slow machine cannot fail them:
//! `cargo xtask bench qos` measures whether the limits are also reached.

use anyhow::{Context, Result};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, eventually, vhost_user, wait_until};
use nbd::client::Command;
use std::time::{Duration, Instant};

const LARGE_READ: u32 = 8 << 20;

fn open(cluster: &Cluster, export: &str) -> Result<Client> {
    Ok(Client::connect(&cluster.uri("n1", export).parse()?, Settings::default())?)
}

fn submit_reads(client: &mut Client, count: usize, len: u32) -> Result<()> {
    for _ in 0..count {
        client.submit(Command::Read { offset: 0, len, dont_fragment: false });
    }
    Ok(client.send()?)
}

/// Waits for up to a minute until `count` requests have succeeded.
fn complete(client: &mut Client, count: usize) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    for _ in 0..count {
        let (_, result) = client.next_completion(deadline)?.context("a request did not complete")?;
        assert!(result.is_ok(), "{result:?}");
    }
    Ok(())
}

fn wait_for_limits(cluster: &Cluster) -> Result<()> {
    eventually(60, || cluster.node_metric("n1", "blockd_volume_limit_iops")).map(drop)
}

#[test]
fn limits_hold_for_all_clients_and_change_online() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("volume create v --size 16MiB --set iops=100 --set throughput=5MB/s")?;
    cluster.ctl("snapshot create v@s")?;
    let mut guest = open(&cluster, "v")?;
    let mut backup = open(&cluster, "v@s")?;
    let mut machine = vhost_user::Client::connect(&cluster.attach("n1", "v")?)?;
    wait_for_limits(&cluster)?;

    // All clients share the limit. The first request and the savings of 50 ms are free.
    let start = Instant::now();
    submit_reads(&mut guest, 20, 4096)?;
    submit_reads(&mut backup, 20, 4096)?;
    (0..20).try_for_each(|_| machine.write(0, &[1; 4096]))?;
    complete(&mut guest, 20)?;
    complete(&mut backup, 20)?;
    assert!(start.elapsed() >= Duration::from_millis(540), "{:?}", start.elapsed());
    assert!(cluster.node_metric("n1", "blockd_volume_throttled_requests_total")? > 0);
    drop((machine, backup));

    // A shutdown completes the held requests. The flush overtakes them, and shows that they have arrived.
    submit_reads(&mut guest, 3, LARGE_READ)?;
    guest.flush()?;
    std::thread::scope(|scope| {
        let stop = scope.spawn(|| cluster.signal("n1", "TERM"));
        complete(&mut guest, 3)?;
        stop.join().expect("the command does not panic")
    })?;
    cluster.start("n1")?;

    // The next process learns the limits. These reads take 168 s, and the write of the lost client waits among them.
    let mut guest = eventually(60, || open(&cluster, "v"))?;
    let mut lost = open(&cluster, "v")?;
    wait_for_limits(&cluster)?;
    let start = Instant::now();
    submit_reads(&mut guest, 100, LARGE_READ)?;
    complete(&mut guest, 2)?;
    assert!(start.elapsed() >= Duration::from_millis(1600), "{:?}", start.elapsed());
    lost.submit(Command::Write { offset: 0, data: &[2; 4096], fua: false });
    lost.flush()?;
    drop(lost);

    cluster.ctl("volume set v iops=none throughput=none")?;
    complete(&mut guest, 98)?;
    guest.write(0, &[3; 4096])?;
    let in_flight = || cluster.node_metric("n1", "blockd_volume_requests_in_flight");
    wait_until("the requests of the lost client to end", 60, || Ok(in_flight()? == 0))?;
    assert_eq!(guest.read(0, 4096)?, [3; 4096]);
    assert_eq!(cluster.node_metric("n1", "blockd_volume_errors_total")?, 0);
    guest.disconnect();
    cluster.destroy()
}
