//! `blockctl share`, and shares in the file for `apply`. These tests mount no share, so they need no NFS client.

use anyhow::Result;
use client::nbd_client::{Client, Settings};
use e2e::{Host, Json, ShareDaemon, prerequisites};

#[test]
fn a_share_is_created_cloned_stopped_and_deleted() -> Result<()> {
    if !prerequisites::available(prerequisites::SHARES)? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).set("trash=1h").start()?;
    let state =
        |name: &str| anyhow::Ok(cluster.json(&format!("share show {name}"))?.string("state")?.to_owned());

    // Neither a refusal of the second call nor a dry run leaves a volume behind.
    cluster.refused("share create media --size 64MiB", "E2524")?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.refused("share create media --size 64MiB --address 10.0.0.50 --allow 10.0.0.1/24", "E2523")?;
    cluster.ctl("share create media --size 64MiB --hosts all --dry-run")?;
    assert!(
        cluster.volumes()?.is_empty() && cluster.json("volume list --trash")?.list("volumes")?.is_empty()
    );

    assert!(
        cluster.ctl("share create media --size 64MiB --label app=tv")?.contains("No client may mount it yet")
    );
    assert!(cluster.ctl("share set media --hosts all")?.contains("mount -t blockd media"));
    assert!(cluster.ctl("volume show media")?.contains("serving on n1"));
    cluster.ctl("snapshot create media@monday")?;
    assert_eq!(cluster.json("share create old --from media@monday --hosts n2")?.string("state")?, "serving");
    cluster.ctl("share delete old --now --yes")?;

    // The snapshot prevents the deletion, which must not leave the share stopped.
    for option in ["--dry-run", "--yes"] {
        cluster.refused(&format!("share delete media {option}"), "--with-snapshots")?;
    }
    assert_eq!(state("media")?, "serving");

    cluster.refused("volume attach media --vhost-user --host n2", "E2522")?;
    cluster.refused("restore media @monday --yes", "E2521")?;
    cluster.ctl("share stop media")?;
    assert!(cluster.ctl("restore media @monday --yes")?.contains("blockctl share start media"));
    assert_eq!(cluster.json("share start media")?.string("state")?, "serving");
    cluster.ctl("share delete media --with-snapshots --yes")?;
    cluster.ctl("volume undelete media")?;
    assert_eq!(state("media")?, "stopped");
    drop(daemon);
    cluster.destroy()
}

#[test]
fn a_point_from_before_a_volume_was_shared_is_served_only_after_a_confirmation() -> Result<()> {
    if !prerequisites::available(prerequisites::SHARES)? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create media --size 64MiB")?;
    // A clone that a guest has opened has a file system that mounts, but that no record vouches for.
    cluster.ctl("volume clone media disk")?;
    cluster.wait("disk", "ready")?;
    Client::connect(&cluster.uri("n1", "disk").parse()?, Settings::default())?.disconnect();
    cluster.wait("disk", "detached")?;
    cluster.ctl("snapshot create disk@image")?;
    cluster.refused("share create disk", "E2520")?;
    cluster.ctl("share create disk --existing --hosts all")?;

    cluster.refused("share create old --from disk@image", "repeat the command with --existing")?;
    assert_eq!(
        cluster.json("share create old --from disk@image --existing --hosts all")?.string("state")?,
        "serving"
    );

    cluster.ctl("share stop disk")?;
    assert!(cluster.ctl("restore disk @image --yes")?.contains("blockctl share start disk --trust"));
    cluster.refused("share start disk", "E2520")?;
    assert_eq!(cluster.json("share start disk --trust")?.string("state")?, "serving");
    drop(daemon);
    cluster.destroy()
}

#[test]
fn apply_creates_a_share_and_changes_its_clients() -> Result<()> {
    if !prerequisites::available(prerequisites::SHARES)? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    let write = |share: &str| {
        std::fs::write(cluster.path("f.yaml"), format!("volumes: {{media: {{size: 64MiB, share: {share}}}}}"))
    };
    let changes = || anyhow::Ok(cluster.json("apply -f f.yaml")?.list("changes")?.len());

    write("{hosts: [n9]}")?;
    cluster.refused("apply -f f.yaml", "n9")?;
    assert!(cluster.volumes()?.is_empty());

    write("{hosts: [n2, n1]}")?;
    assert_eq!((changes()?, changes()?), (2, 0));
    assert_eq!(cluster.json("share show media")?.string("state")?, "serving");
    let exported = cluster.ctl("config export")?;

    write("{}")?;
    assert_eq!((changes()?, changes()?), (1, 0));
    std::fs::write(cluster.path("f.yaml"), exported)?;
    assert_eq!(changes()?, 1);
    assert_eq!(cluster.json("share show media")?.list("hosts/names")?, ["n1", "n2"]);
    drop(daemon);
    cluster.destroy()
}
