//! The reading of single files from the points of guests.
//!
//! The tests in this file need no file daemon. Those of the submodules need libguestfs, and belong to the suite `files`.

mod faults;
mod hostile;
mod layouts;
mod limits;
mod linux;
mod site;
mod systems;
mod versions;

use crate::random_bytes;
use crate::safety::site::{compare, fill};
use anyhow::{Context, Result, ensure};
use client::control::Rpc;
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use client::v1::FindPointDisksRequest;
use e2e::{Cluster, Host, eventually};
use site::Api;

const SIZE: usize = 2 << 20;

/// Returns the export of a point of a single volume.
fn export_of(cluster: &Cluster, volume: &str, point: &str) -> Result<String> {
    let api = Api::new(cluster)?;
    let request = FindPointDisksRequest { name: volume.into(), point: point.into() };
    eventually(60, || {
        let found = api.runtime.block_on(api.control.call(request.clone(), Rpc::find_point_disks))?;
        let point = found.points.first().context("the disk is still being sealed")?;
        Ok(point.disks.first().context("the point has no disk")?.export.clone())
    })
}

/// Fails unless the export has these contents on the local NBD socket, and refuses a write.
fn check_export(cluster: &Cluster, export: &str, expected: &[u8]) -> Result<()> {
    let mut client = Client::connect(&Uri::unix(cluster.nbd_socket("n1"), export), Settings::default())?;
    compare(&mut client, expected).with_context(|| format!("{export} is wrong"))?;
    ensure!(client.write(0, &[0; 4096]).is_err(), "{export} is writable");
    client.disconnect();
    Ok(())
}

#[test]
fn without_a_daemon_the_refusal_names_the_package() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "2MiB --copies 1")?;
    cluster.ctl("snapshot create v@s")?;
    for command in ["file list v @s", "file get v @s /a --output a", "file versions v /a"] {
        cluster.refused(command, "E2870")?.mentions(&["apt install", "blockd-files"])?;
    }
    ensure!(!cluster.path("a").exists(), "the refused download has left a file");
    cluster.destroy()
}

#[test]
fn the_exports_of_a_snapshot_and_of_the_trash_have_their_contents() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).set("trash=1d").start()?;
    cluster.ctl("key generate")?;
    let data = random_bytes(2 * SIZE);
    let (earlier, later) = data.split_at(SIZE);

    for (volume, options) in [("plain", ""), ("secret", "--encrypt")] {
        cluster.create_volume(volume, &format!("2MiB --copies 1 {options}"))?;
        fill(&cluster, volume, earlier)?;
        cluster.ctl(&format!("snapshot create {volume}@s"))?;
        fill(&cluster, volume, later)?;
        check_export(&cluster, &export_of(&cluster, volume, "@s")?, earlier)?;

        // The node reports the end of its reader a moment later.
        eventually(60, || cluster.ctl(&format!("volume delete {volume} --with-snapshots --yes")))?;
        check_export(&cluster, &export_of(&cluster, volume, "trash")?, later)?;
        check_export(&cluster, &export_of(&cluster, volume, "@s")?, earlier)?;
    }
    cluster.destroy()
}

#[test]
fn a_grant_does_not_let_a_remote_user_open_the_export_of_a_point() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let address = cluster.enable_plain_nbd_tcp("n1")?;
    cluster.create_volume("v", "2MiB --copies 1")?;
    cluster.ctl("snapshot create v@s")?;
    cluster.ctl("user create u --role nbd --output u")?;
    cluster.ctl("volume grant v u")?;
    let open = |export: &str| -> Result<()> {
        let uri = format!("nbds://{address}/{export}?tls-certificates={}", cluster.path("u").display());
        Client::connect(&uri.parse()?, Settings::default())?.disconnect();
        Ok(())
    };
    eventually(30, || open("v@s"))?;

    let export = export_of(&cluster, "v", "@s")?;
    check_export(&cluster, &export, &vec![0; SIZE])?;
    ensure!(open(&export).is_err(), "a remote user has opened {export}");
    cluster.destroy()
}
