//! Only a local client that declares a backup is exempt from a volume's limits.

use super::tls_uri;
use anyhow::Result;
use e2e::{Host, Run, eventually, prerequisites, wait_until};

const BACKUP: &str = "v@s;purpose=backup";
/// At 5 MB/s, each read of this size holds the next one back for 0.8 seconds.
const READ_BYTES: usize = 4 << 20;

/// Reads faster than the limit allows. Both requests are sent together, so a slow machine does not space them out.
fn read_twice(uri: &str) -> Result<()> {
    let mut client = super::open(uri)?;
    let len = READ_BYTES.try_into()?;
    client.submit(nbd::client::Command::Read { offset: 0, len, dont_fragment: false });
    client.read(0, READ_BYTES)?;
    client.disconnect();
    Ok(())
}

#[test]
fn neither_a_process_name_nor_a_remote_declaration_lifts_the_limits() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.enable_plain_nbd_tcp("n1")?;
    cluster.create_volume("v", "16MiB --set iops=100 --set throughput=5MB/s")?;
    cluster.ctl("snapshot create v@s")?;
    cluster.ctl("user create u --role nbd --output u")?;
    cluster.ctl("volume grant v u")?;
    let _reader = super::open(&cluster.uri("n1", "v@s"))?;
    eventually(60, || cluster.node_metric("n1", "blockd_volume_limit_iops"))?;
    let throttled = || cluster.node_metric("n1", "blockd_volume_throttled_requests_total");

    read_twice(&cluster.uri("n1", BACKUP))?;
    assert_eq!(throttled()?, 0);

    read_twice(&tls_uri(&cluster, "u", BACKUP)?)?;
    wait_until("the remote client to be throttled", 60, || Ok(throttled()? > 0))?;

    // A process is named after the link through which it was started.
    let script = r#"ln -sf "$(command -v qemu-io)" blockd-backup &&
        exec ./blockd-backup -r -f raw -c 'aio_read 0 4M' -c 'aio_read 0 4k' -c aio_flush "$0""#;
    let before = throttled()?;
    wait_until("the impostor to be throttled", 60, || {
        cluster.program("sh").args(["-c", script, &cluster.uri("n1", "v@s")]).run()?;
        Ok(throttled()? > before)
    })?;
    cluster.destroy()
}
