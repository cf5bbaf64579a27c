//! The holder of a volume marks a range as lost, as the restore of a damaged backup does.

use anyhow::{Result, bail, ensure};
use client::backup_rows::Commit;
use client::control::{Control, Rpc};
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use client::v1::{HoldKind, ListVolumesRequest};
use e2e::{Cluster, Host, eventually, wait_until};
use nbd::Errno;
use nbd::client::Command;
use std::time::Duration;

const TICKET: u64 = 0x71c4e7;
const BLOCK: u64 = 4096;
const BLOCKS: u64 = 64;
const LOST: std::ops::Range<u64> = 14..35;
const MARK: Command = Command::MarkLost { offset: LOST.start * BLOCK, len: (LOST.end - LOST.start) * BLOCK };

fn connect(cluster: &Cluster, export: &str) -> Result<Client> {
    eventually(60, || Ok(Client::connect(&Uri::unix(cluster.nbd_socket("n1"), export), Settings::default())?))
}

/// Sends the commit that `build` returns for the ID of the cluster's only volume.
fn commit(cluster: &Cluster, build: impl Fn(u64) -> Commit) -> Result<()> {
    let sockets = (1..=3).map(|number| format!("{}/m{number}/admin.sock", cluster.dir().display()));
    let control = Control::new(sockets.collect(), Duration::from_secs(60))?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listed = control.call(ListVolumesRequest {}, Rpc::list_volumes).await?;
        build(listed.volumes[0].id).send(&control).await?;
        Ok(())
    })
}

/// Returns the blocks that fail with EIO. All others must be filled with ones.
fn unreadable(client: &mut Client) -> Result<Vec<u64>> {
    let mut failed = Vec::new();
    for block in 0..BLOCKS {
        match client.read(block * BLOCK, 4096) {
            Ok(data) => ensure!(data == [1; 4096], "block {block} has changed"),
            Err(Error::Request(Errno::Io)) => failed.push(block),
            Err(error) => bail!("block {block}: {error}"),
        }
    }
    Ok(failed)
}

#[test]
fn a_range_that_the_holder_marks_as_lost_is_unreadable_until_it_is_overwritten() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.ctl("key generate")?;
    cluster.create_volume("v", "2MiB --encrypt")?;
    let ones = vec![1; usize::try_from(BLOCKS * BLOCK)?];

    let mut guest = connect(&cluster, "v")?;
    guest.write(0, &ones)?;
    assert!(matches!(guest.call(MARK), Err(Error::Request(Errno::Perm))));
    guest.disconnect();

    eventually(60, || {
        commit(&cluster, |id| Commit::new().hold(id, HoldKind::Restoring, "being tested", TICKET))
    })?;
    let mut holder = connect(&cluster, &format!("v:{TICKET:016x}"))?;
    holder.call(MARK)?;
    holder.flush()?;
    holder.disconnect();
    commit(&cluster, |id| Commit::new().release(id))?;
    wait_until("the loss to be shown", 60, || Ok(cluster.show("v")?["state"] == "damaged"))?;

    cluster.kill("n1 n2 n3")?;
    cluster.start("n1 n2 n3")?;
    let mut guest = connect(&cluster, "v")?;
    assert_eq!(unreadable(&mut guest)?, Vec::from_iter(LOST));
    cluster.verify("v")?;
    assert_eq!(cluster.metric("blockd_drive_bad_blocks_found_total")?, 0);

    guest.write(0, &ones)?;
    ensure!(unreadable(&mut guest)?.is_empty());
    wait_until("the loss to end", 60, || Ok(cluster.show("v")?["state"] == "healthy"))?;
    guest.disconnect();
    cluster.destroy()
}
