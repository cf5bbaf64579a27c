//! Shares that blockd mounts by itself, with a stand-in for the mount helper. The suite `guests` uses real servers.

use anyhow::{Result, ensure};
use client::control::{Rpc, request_id};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use schema::v1;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

/// Records its arguments, checks the password, and mounts the directory `share` beside it.
const HELPER: &str = r#"#!/bin/sh
here=$(dirname "$0")
echo "$@" >> "$here/arguments"
[ "$PASSWD" = 'hunter2, =x' ] || { echo 'mount error(13): Permission denied'; exit 32; }
exec mount -n --bind "$here/share" "$2"
"#;

#[test]
fn a_share_is_mounted_privately_and_cannot_redirect_writes() -> Result<()> {
    if std::process::Command::new("unshare").args(["-m", "true"]).run().is_err() {
        return prerequisites::skip("mount namespaces are not available");
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    fs::create_dir_all(cluster.path("nas/share/photos"))?;
    fs::write(cluster.path("nas/mount.cifs"), HELPER)?;
    fs::set_permissions(cluster.path("nas/mount.cifs"), fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", cluster.path("nas").display(), std::env::var("PATH")?);
    cluster.command("dev up --backup").env("PATH", &path).run()?;
    fs::write(cluster.path("right"), "username=ann\npassword=hunter2, =x\n")?;
    fs::write(cluster.path("wrong"), "username=ann\npassword=guess\n")?;
    let add = |file: &str| format!("repository add r smb://nas/b --credentials-file {file}");
    cluster.refused(&add("wrong"), "E2823")?.mentions(&["Permission denied", "password"])?;

    fs::create_dir(cluster.path("local"))?;
    symlink(cluster.path("local"), cluster.path("nas/share/blockd"))?;
    cluster.refused(&add("right"), "E2821")?;
    ensure!(fs::read_dir(cluster.path("local"))?.count() == 0, "a link on the share was followed");
    fs::remove_file(cluster.path("nas/share/blockd"))?;

    fs::write(cluster.path("key"), cluster.json(&add("right"))?.string("key")?)?;
    cluster.refused("repository set r --credentials-file wrong", "E2823")?;
    cluster.create_volume("web", "8MiB")?;
    cluster.ctl("backup create web")?;
    let list = "backup list --url smb://nas/b --key-file key --credentials-file right";
    let listed = cluster.command(list).env("PATH", &path).run()?;
    ensure!(listed.contains("web"), "{listed}");
    let arguments = fs::read_to_string(cluster.path("nas/arguments"))?;
    ensure!(arguments.contains("nosuid,nodev,noexec,hard,") && !arguments.contains("hunter2"), "{arguments}");
    ensure!(!fs::read_to_string("/proc/self/mountinfo")?.contains("nas/share"), "the host sees the mount");

    fs::rename(cluster.path("nas/share/blockd"), cluster.path("away"))?;
    cluster.command(list).env("PATH", &path).outcome()?.mentions(&["E2821"])?;
    ensure!(!cluster.path("nas/share/blockd").exists(), "an empty share got a new repository");
    cluster.destroy()
}

/// Mounts the directory `share` beside it, whatever the server.
const NFS_HELPER: &str = r#"#!/bin/sh
exec mount -n --bind "$(dirname "$0")/share" "$2"
"#;

#[test]
fn a_share_of_the_cluster_is_refused_as_a_repository_but_stays_restorable() -> Result<()> {
    if std::process::Command::new("unshare").args(["-m", "true"]).run().is_err() {
        return prerequisites::skip("mount namespaces are not available");
    }
    let cluster = Host::shared()?.cluster(1).start()?;
    fs::create_dir_all(cluster.path("nas/share"))?;
    fs::write(cluster.path("nas/mount.nfs"), NFS_HELPER)?;
    fs::set_permissions(cluster.path("nas/mount.nfs"), fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", cluster.path("nas").display(), std::env::var("PATH")?);
    cluster.command("dev up --backup").env("PATH", &path).run()?;
    cluster.ctl("repository add r nfs://192.0.2.50/")?;
    cluster.create_volume("web", "1MiB")?;
    cluster.ctl("backup create web")?;

    cluster.create_volume("media", "16MiB")?;
    eventually(60, || create_unserved_share(&cluster, "media", "192.0.2.50"))?;
    let reason = ["on a share of this cluster", "outside the cluster"];
    cluster.refused("backup create web", "E2823")?.mentions(&reason)?;
    cluster.ctl("backup restore web --as copy")?;
    // Only the resolver turns the second form into the floating address. The last address is that of a relay.
    for server in ["192.0.2.50", "0xc0000232", "[::ffff:192.0.2.50]", "127.64.0.1"] {
        cluster.refused(&format!("repository add other nfs://{server}/"), "E2821")?.mentions(&reason)?;
    }
    cluster.ctl("repository set r --url nfs://192.0.2.51/")?;
    cluster.refused("repository set r --url nfs://192.0.2.50/", "E2821")?.mentions(&reason)?;
    cluster.ctl("backup create web")?;
    cluster.destroy()
}

/// Poses as the share daemon of the first node for long enough to give a volume a floating address.
fn create_unserved_share(cluster: &Cluster, name: &str, address: &str) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client =
            client::Cluster::connect_to(&[&cluster.dir().join("m1/admin.sock").to_string_lossy()]).await?;
        let report = v1::ReportSharesRequest { node: 1, address: "127.0.0.1:1".into(), ..Default::default() };
        client.control().call(report, Rpc::report_shares).await?;
        let floating = v1::FloatingAddress {
            address: address.into(),
            networks: vec!["192.0.2.0/24".into()],
            ..Default::default()
        };
        let request = v1::CreateShareRequest {
            name: name.into(),
            floating: Some(floating),
            request_id: request_id(),
            ..Default::default()
        };
        client.control().call(request, Rpc::create_share).await?;
        anyhow::Ok(())
    })
}
