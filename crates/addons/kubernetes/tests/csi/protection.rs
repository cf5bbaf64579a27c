//! The ways back for a claim, the cold tier, and changed blocks. These tests use NBD, so they need no mounts.

use crate::harness::Plugin;
use crate::requests::{self, Call, Claim, MIB, list_snapshots, list_volumes};
use anyhow::{Context, Result};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use csi::v1;
use csi::v1::snapshot_metadata_client::SnapshotMetadataClient;
use e2e::{Cluster, Host, Json, eventually, wait_until};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The response is the offsets and the lengths in each message.
macro_rules! streams {
    ($($method:ident($request:ty);)*) => {$(
        impl Call for $request {
            type Response = Vec<Vec<(i64, i64)>>;
            async fn send(self, channel: Channel) -> Result<Self::Response, Status> {
                let mut stream = SnapshotMetadataClient::new(channel).$method(self).await?.into_inner();
                let mut messages = Vec::new();
                while let Some(message) = stream.message().await? {
                    let ranges = message.block_metadata.iter();
                    messages.push(Vec::from_iter(ranges.map(|range| (range.byte_offset, range.size_bytes))));
                }
                Ok(messages)
            }
        }
    )*};
}

streams! {
    get_metadata_allocated(v1::GetMetadataAllocatedRequest);
    get_metadata_delta(v1::GetMetadataDeltaRequest);
}

fn block(name: &str) -> Claim {
    Claim::new(name, "block")
}

fn open(cluster: &Cluster, volume: &str) -> Result<Client> {
    Ok(Client::connect(&Uri::unix(cluster.nbd_socket("n1"), volume), Settings::default())?)
}

/// Fills each of the `mebibytes` with `byte`.
fn write(cluster: &Cluster, volume: &str, mebibytes: &[u64], byte: u8) -> Result<()> {
    let mut client = open(cluster, volume)?;
    for index in mebibytes {
        client.write(index << 20, &vec![byte; 1 << 20])?;
    }
    client.flush()?;
    client.disconnect();
    cluster.wait(volume, "detached")
}

fn first_byte(cluster: &Cluster, volume: &str) -> Result<u8> {
    let mut client = open(cluster, volume)?;
    let byte = client.read(0, 4096)?[0];
    client.disconnect();
    cluster.wait(volume, "detached").map(|()| byte)
}

fn snapshot(controller: &Plugin, name: &str, volume: &str) -> Result<v1::Snapshot> {
    controller.call(requests::create_snapshot(name, volume))?.snapshot.context("no snapshot")
}

#[test]
fn the_data_of_a_claim_can_be_found_and_brought_back() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).drive_size("1GiB").set("trash=1d").start()?;
    cluster.enable_nbd_tcp("n1")?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add r {}", cluster.path("repo").display()))?;
    cluster.ctl("user create k8s --role provisioner --output k8s")?;
    let controller = Plugin::controller(&cluster)?;
    trash_and_backups(&cluster, &controller).context("trash and backups")?;
    cold_claims(&cluster, &controller).context("cold tier")?;
    changed_blocks(&cluster, &controller).context("changed blocks")?;
    drop(controller);
    cluster.destroy()
}

fn trash_and_backups(cluster: &Cluster, controller: &Plugin) -> Result<()> {
    for (volume, claim, trash) in [("pvc-1", "orders", "true"), ("pvc-2", "cache", "false")] {
        let parameters = [
            ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ("csi.storage.k8s.io/pvc/name", claim),
            ("trash", trash),
        ];
        let parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        controller.call(v1::CreateVolumeRequest { parameters, ..block(volume).create(8) })?;
    }
    write(cluster, "pvc-1", &[0], 7)?;
    let selected =
        cluster.json("volume list --selector kubernetes.namespace=shop,kubernetes.claim=orders")?;
    assert_eq!(selected.strings("volumes", "name")?, ["pvc-1"]);
    cluster.ctl("backup create pvc-1")?;
    assert_eq!(cluster.json("backup list pvc-1")?.strings("backups", "claim")?, ["shop/orders"]);
    for volume in ["pvc-1", "pvc-2"] {
        eventually(60, || controller.call(block(volume).delete()).map(drop))?;
    }
    wait_until("only one claim to be in the trash", 60, || {
        Ok(cluster.json("volume list --trash")?.strings("volumes", "claim")? == ["shop/orders"])
    })?;

    assert!(cluster.ctl("volume undelete pvc-1 --kubernetes absent").is_err());
    for (command, volume, namespace) in [
        ("volume undelete pvc-1 --kubernetes k8s", "pvc-1", "shop"),
        ("backup restore pvc-1 --as again --kubernetes k8s", "again", "shop"),
        ("volume grant again k8s --kubernetes --claim test/orders", "again", "test"),
    ] {
        let output = cluster.json(command)?;
        let spec = &output["kubernetes"]["items"][0]["spec"];
        assert_eq!(spec["csi"]["volumeHandle"], volume);
        assert_eq!(spec["claimRef"]["namespace"], namespace);
        assert_eq!(spec["volumeMode"], "Block");
        assert!(list_volumes(controller)?.contains(&volume.to_owned()));
        assert_eq!(first_byte(cluster, volume)?, 7);
    }

    cluster.ctl("project create brief expires_after=1h")?;
    cluster.ctl("volume create brief/v --size 8MiB")?;
    let expires = || {
        let shown = cluster.ctl("volume show --properties brief/v")?;
        anyhow::Ok(shown.lines().any(|line| line.trim().starts_with("expires ") && !line.contains("none")))
    };
    assert!(expires()?);
    cluster.ctl("volume grant brief/v k8s")?;
    assert!(!expires()?, "a claim must not expire before its first pod starts");
    Ok(())
}

fn cold_claims(cluster: &Cluster, controller: &Plugin) -> Result<()> {
    cluster.ctl("tier set cold --repository r")?;
    let go_cold = || cluster.ctl("volume move idle --tier cold");
    controller.call(block("idle").create(8))?;
    write(cluster, "idle", &[0], 1)?;
    let kept = snapshot(controller, "kept", "idle")?;
    let dropped = snapshot(controller, "dropped", "idle")?;
    write(cluster, "idle", &[0], 2)?;
    let before = list_snapshots(controller)?;
    go_cold()?;
    assert_eq!(list_snapshots(controller)?, before);
    eventually(120, || controller.call(requests::delete_snapshot(&dropped)).map(drop))?;

    go_cold()?;
    let attach = v1::ControllerPublishVolumeRequest {
        volume_id: "idle".into(),
        node_id: "blockd:n1".into(),
        volume_capability: Some(block("idle").capability()),
        readonly: false,
    };
    eventually(120, || controller.call(attach.clone()).map(drop))?;
    controller.call(v1::ControllerUnpublishVolumeRequest {
        volume_id: attach.volume_id,
        node_id: attach.node_id,
    })?;
    assert_eq!(first_byte(cluster, "idle")?, 2);
    controller.refuses(block("copy").restore(&dropped, 8), Code::NotFound, "does not exist")?;

    go_cold()?;
    eventually(120, || controller.call(block("idle").delete()).map(drop))?;
    controller.call(block("copy").restore(&kept, 8))?;
    assert_eq!(first_byte(cluster, "copy")?, 1);
    Ok(())
}

fn changed_blocks(cluster: &Cluster, controller: &Plugin) -> Result<()> {
    controller.call(block("disk").create(8))?;
    write(cluster, "disk", &[0, 4], 1)?;
    let old = snapshot(controller, "old", "disk")?;
    // The driver asks for the last range in a second request.
    controller.call(block("disk").expand(300))?;
    write(cluster, "disk", &[4, 299], 2)?;
    let new = snapshot(controller, "new", "disk")?;
    let [first, middle, last] = [0, 4, 299].map(|index: i64| (index * MIB, MIB));

    let allocated = |starting_offset, max_results| v1::GetMetadataAllocatedRequest {
        snapshot_id: new.snapshot_id.clone(),
        starting_offset,
        max_results,
    };
    assert_eq!(controller.call(allocated(0, 2))?, [vec![first, middle], vec![last]]);
    assert_eq!(controller.call(allocated(MIB, 0))?, [[middle, last]]);
    controller.refuses(allocated(301 * MIB, 0), Code::OutOfRange, "starting_offset")?;

    let delta = |base: &v1::Snapshot, target: &v1::Snapshot| v1::GetMetadataDeltaRequest {
        base_snapshot_id: base.snapshot_id.clone(),
        target_snapshot_id: target.snapshot_id.clone(),
        ..Default::default()
    };
    assert_eq!(controller.call(delta(&old, &new))?, [[middle, last]]);
    let foreign = snapshot(controller, "foreign", "copy")?;
    for request in [delta(&new, &old), delta(&foreign, &new)] {
        controller.refuses(request, Code::InvalidArgument, "full backup")?;
    }
    Ok(())
}
