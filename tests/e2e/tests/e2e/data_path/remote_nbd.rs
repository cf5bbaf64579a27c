//! NBD over TCP with QEMU, libnbd and the `client` crate: TLS is required, and a user gets only what is granted.

use super::{open, tls_uri, write};
use crate::monitoring::http::Https;
use crate::random_bytes;
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Error, Settings};
use e2e::{Cluster, Host, Json, Outcome, Run, eventually, prerequisites, wait_until};
use serde_json::json;

const SIZE: usize = 4 << 20;
const NOT_GRANTED: &str = "is not granted to user u";

fn start() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.enable_plain_nbd_tcp("n1")?;
    for volume in ["v", "other"] {
        cluster.create_volume(volume, "4MiB --copies 1")?;
    }
    cluster.ctl("user create u --role nbd --output u")?;
    Ok(cluster)
}

/// Runs `qemu-img` with the options of `export` in place of `IMAGE`.
fn qemu_img(cluster: &Cluster, arguments: &str, export: &str) -> Result<Outcome> {
    let port = cluster.address("n1", "nbd")?.port();
    let image = format!("driver=nbd,host=127.0.0.1,port={port},export={export},tls-creds=tls");
    let mut command = cluster.program("qemu-img");
    command
        .words(&arguments.replace("IMAGE", &image))
        .words("--object tls-creds-x509,id=tls,endpoint=client,dir=u");
    command.outcome()
}

/// Fails unless `result` is a refusal for lack of a grant.
fn not_granted<T>(result: Result<T>) -> Result<()> {
    let error = result.err().context("the client was admitted")?;
    ensure!(format!("{error:#}").contains(NOT_GRANTED), "{error:#}");
    Ok(())
}

fn wait_for_disconnection(mut client: Client) -> Result<()> {
    wait_until("the connection to end", 60, || {
        Ok(matches!(client.read(0, 512), Err(Error::Closed | Error::Io(_))))
    })
}

#[test]
fn qemu_and_libnbd_work_over_tls_and_need_a_grant() -> Result<()> {
    if !prerequisites::available(&["qemu-img", "nbdcopy", "nbdinfo"])? {
        return Ok(());
    }
    let cluster = start()?;
    let data = random_bytes(SIZE);
    std::fs::write(cluster.path("in"), &data)?;
    let uri = |export| tls_uri(&cluster, "u", export);
    let upload = "convert -n -f raw in --target-image-opts IMAGE";
    qemu_img(&cluster, upload, "v")?.exit_code(1)?.mentions(&[NOT_GRANTED])?;
    cluster.program("nbdcopy").args([&uri("v")?, "out"]).outcome()?.exit_code(1)?.mentions(&["policy"])?;

    cluster.ctl("volume grant v u")?;
    assert_eq!(cluster.show("v")?["grants"], json!([{"user": "u", "read_only": false}]));
    qemu_img(&cluster, upload, "v")?.success()?;
    cluster.ctl("snapshot create v@s")?;
    cluster.program("nbdcopy").args([&uri("v@s")?, "out"]).run()?;
    assert!(std::fs::read(cluster.path("out"))? == data);
    std::fs::write(cluster.path("in"), vec![7; SIZE])?;
    cluster.program("nbdcopy").args(["in", &uri("v")?]).run()?;
    qemu_img(&cluster, "convert -O raw --image-opts IMAGE back", "v")?.success()?;
    assert!(std::fs::read(cluster.path("back"))? == vec![7; SIZE]);

    let multi_conn = |uri: &str| cluster.program("nbdinfo").args(["--can", "multi-conn", uri]).outcome();
    multi_conn(&uri("v")?)?.exit_code(2)?;
    multi_conn(&uri("v@s")?)?.success()?;
    let listed =
        cluster.program("nbdinfo").args(["--list", "--json", &uri("")?]).outcome()?.success()?.json()?;
    assert_eq!(listed.strings("exports", "export-name")?, ["v"]);
    let plain = format!("nbd://{}/v", cluster.address("n1", "nbd")?);
    cluster.program("qemu-img").args(["info", &plain]).outcome()?.exit_code(1)?.mentions(&["TLS"])?;
    cluster.destroy()
}

#[test]
fn grants_are_enforced_revoked_and_not_inherited() -> Result<()> {
    let cluster = start()?;
    let data = random_bytes(SIZE);
    let uri = |export| tls_uri(&cluster, "u", export);
    cluster.refused("volume grant v missing", "E1007")?;
    cluster.ctl("--dry-run volume grant other u")?;
    cluster.ctl("volume grant v u")?;
    for snapshot in ["v@s", "other@s"] {
        cluster.ctl(&format!("snapshot create {snapshot}"))?;
    }
    write(&uri("v")?, &data)?;
    let changes =
        |export| Ok(Client::with_context(&uri(export)?.parse()?, Settings::default(), "blockd:changed:s")?);
    assert!(changes("v")?.negotiated().context.is_some());
    for export in ["other", "other@s", "missing"] {
        not_granted(changes(export))?;
        not_granted(Client::query(&uri(export)?.parse()?, Settings::default()).map_err(Into::into))?;
    }

    let writer = open(&uri("v")?)?;
    cluster.ctl("volume grant v u --read-only")?;
    wait_for_disconnection(writer)?;
    let mut reader = open(&uri("v")?)?;
    assert!(reader.write(0, &[0; 512]).is_err_and(|error| matches!(error, Error::Request(_))));
    assert!(reader.read(0, SIZE)? == data);
    cluster.ctl("volume revoke v u")?;
    wait_for_disconnection(reader)?;
    not_granted(open(&uri("v@s")?))?;

    // A grant follows its volume, and not the name.
    cluster.ctl("volume grant other u")?;
    cluster.ctl("volume rename other renamed")?;
    eventually(60, || open(&uri("renamed")?))?.disconnect();
    cluster.ctl("volume delete renamed --with-snapshots --yes")?;
    cluster.create_volume("renamed", "4MiB --copies 1")?;
    not_granted(open(&uri("renamed")?))?;

    cluster.ctl("volume grant renamed u")?;
    let client = eventually(60, || open(&uri("renamed")?))?;
    cluster.ctl("user delete u --yes")?;
    wait_for_disconnection(client)?;
    cluster.ctl("user create u --role nbd --output second")?;
    let second = tls_uri(&cluster, "second", "renamed")?;
    eventually(60, || not_granted(open(&second)))?;
    cluster.ctl("volume grant renamed u")?;
    eventually(60, || open(&second))?.disconnect();
    assert!(open(&uri("renamed")?).is_err(), "the first user's certificate stays invalid");
    cluster.destroy()
}

#[test]
fn revocation_fails_and_names_the_node_that_it_cannot_reach() -> Result<()> {
    let cluster = start()?;
    cluster.ctl("volume grant v u")?;
    cluster.ctl("token create t")?;
    cluster.ctl("volume grant other u")?;
    let admin = Https::new(&cluster)?;
    eventually(60, || admin.get("/api/v1/volumes")?.expect(200))?;

    // The node's connections stay open, and it is not marked down yet.
    cluster.signal("n1", "STOP")?;
    let error = admin.send("DELETE", "/api/v1/volumes/other/grants/u", &[], None)?.expect(409)?.json()?;
    ensure!(error["code"] == "E2108" && error.string("message")?.contains("host n1"), "{error}");
    assert_eq!(cluster.show("other")?["grants"], json!([]));

    cluster.kill("n1")?;
    wait_until("the host to be down", 60, || Ok(cluster.json("host list")?["nodes"][0]["up"] == false))?;
    // These commands only add access.
    cluster.ctl("volume grant other u --read-only")?;
    cluster.ctl("user invite ann --role viewer")?;
    cluster.ctl("user set ann --role admin")?;
    assert_eq!(cluster.json("token create new --replace")?["not_in_force"], json!([]));
    // These commands must deliver their new secrets.
    for command in
        ["user create u --output u --replace", "token create t --replace", "user invite ann --reset"]
    {
        assert_eq!(cluster.json(command)?["not_in_force"], json!(["host n1"]), "{command}");
    }
    cluster.command("token create t --replace").outcome()?.mentions(&["not yet in force on host n1"])?;
    // The second grant changes nothing, like the retry of a request whose response was lost.
    for command in [
        "volume grant v u --read-only",
        "volume grant v u --read-only",
        "user set ann --role viewer",
        "dashboard set --no-oidc",
        "volume revoke v u",
        "user delete u --yes",
        "token revoke t",
    ] {
        cluster.command(command).outcome()?.exit_code(1)?.mentions(&["E2108", "host n1"])?;
    }
    assert_eq!(cluster.show("v")?["grants"], json!([]));
    cluster.destroy()
}

#[test]
fn revoking_a_node_names_only_the_other_nodes_that_it_cannot_reach() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.signal("n2", "STOP")?;
    let admin = Https::new(&cluster)?;
    eventually(60, || admin.get("/api/v1/volumes")?.expect(200))?;
    let error = admin.send("POST", "/api/v1/nodes/n3/revoke", &[], None)?.expect(409)?.json()?;
    let message = error.string("message")?;
    ensure!(error["code"] == "E2108" && message.contains("host n2") && !message.contains("n3"), "{error}");
    cluster.kill("n2")?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for the grants to age"]
fn node_without_a_leader_keeps_its_remote_connections_but_admits_none() -> Result<()> {
    let cluster = start()?;
    cluster.ctl("user create late --role nbd --output late")?;
    cluster.ctl("volume grant v late")?;
    cluster.ctl("volume grant v u")?;
    let uri = tls_uri(&cluster, "u", "v")?;
    let late = tls_uri(&cluster, "late", "v")?;
    let mut guest = eventually(60, || open(&uri))?;
    guest.write(0, &[1; 4096])?;
    open(&late)?.disconnect();

    cluster.kill("m1 m2 m3")?;
    wait_until("the grants to age", 120, || Ok(Client::query(&late.parse()?, Settings::default()).is_err()))?;
    assert!(open(&late).is_err());
    guest.write(0, &[2; 4096])?;
    assert!(open(&uri).is_err(), "the user may have been deleted, although it has the volume open");

    cluster.start("m1 m2 m3")?;
    eventually(60, || open(&late))?.disconnect();
    assert_eq!(open(&uri)?.read(0, 4096)?, [2; 4096]);
    cluster.destroy()
}

#[test]
fn guest_with_a_broken_connection_keeps_its_volume_and_its_fence() -> Result<()> {
    let cluster = Host::shared()?.cluster(2).start()?;
    cluster.enable_plain_nbd_tcp("n1")?;
    cluster.create_volume("v", "4MiB --copies 1")?;
    cluster.ctl("user create u --role nbd --output u")?;
    cluster.ctl("volume grant v u")?;
    let uri = tls_uri(&cluster, "u", "v")?;
    let elsewhere = cluster.uri("n2", "v");
    let wait_for_close = || {
        wait_until("the connection to end", 60, || {
            Ok(cluster.plain_metric("n1", "blockd_guest_connections")? == 0)
        })
    };
    let inspect = || {
        open(&uri)?.disconnect();
        wait_for_close()
    };

    let mut guest = eventually(60, || open(&uri))?;
    guest.write(0, &[1; 4096])?;
    drop(guest);
    wait_for_close()?;
    inspect()?;
    // The cause differs while the session lasts.
    eventually(60, || cluster.refused("volume delete v --yes", "E1203")?.mentions(&["will reconnect"]))?;
    assert!(open(&elsewhere).is_err(), "a client on another host would fence the guest");

    cluster.ctl("volume migrate v --to n2 --force test --yes")?;
    eventually(60, || write(&elsewhere, &[2; 4096]))?;
    cluster.wait("v", "detached")?;
    inspect()?;
    assert!(matches!(open(&uri)?.write(0, &[3; 4096]), Err(Error::Request(_))));
    wait_for_close()?;

    cluster.ctl("volume detach v --lost-guests --host n1 --yes")?;
    assert_eq!(open(&uri)?.read(0, 4096)?, [2; 4096]);
    wait_for_close()?;
    // That reader was lost too, but a writer's close releases the volume without a command.
    write(&uri, &[4; 4096])?;
    eventually(60, || cluster.ctl("volume delete v --yes"))?;
    cluster.destroy()
}

#[test]
fn volumes_open_over_tcp_only_if_the_risk_was_accepted() -> Result<()> {
    const KEY: &str = "nbd_tcp_unsafe_reconnect";
    let cluster = start()?;
    let uri = |export| tls_uri(&cluster, "u", export);
    cluster.ctl("snapshot create other@s")?;
    cluster.ctl("volume grant other u")?;
    cluster.ctl("volume grant v u")?;
    let mut guest = eventually(60, || open(&uri("v")?))?;
    guest.write(0, &[1; 4096])?;
    guest.flush()?;

    cluster.restart_with("n1", KEY, "false")?;
    eventually(60, || open(&uri("other@s")?))?.disconnect();
    let error = open(&uri("other")?).err().context("a new guest was admitted")?;
    assert!(format!("{error:#}").contains(KEY), "{error:#}");
    assert_eq!(open(&uri("v")?)?.read(0, 4096)?, [1; 4096], "a running guest keeps its disk");
    cluster.destroy()
}
