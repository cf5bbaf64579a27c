//! Users, and the renewal, rotation and expiry of certificates.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

const DAEMONS: [&str; 6] = ["m1", "m2", "m3", "n1", "n2", "n3"];

/// Returns a `blockctl` command that uses the files of a user instead of a local socket.
pub fn as_user(cluster: &Cluster, dir: &str, args: &str) -> Command {
    let mut command = cluster.host().command("blockctl");
    command.arg("--config").arg(cluster.path(dir).join("blockctl.toml")).words(args);
    command
}

/// Gives a node a new join token, as `cluster join` does.
pub fn give_token(cluster: &Cluster, node: &str) -> Result<()> {
    let state = cluster.dir().join(node).join("state");
    std::fs::create_dir_all(&state)?;
    Ok(std::fs::write(state.join("join-token"), cluster.ctl("host add --storage-only")?)?)
}

fn credential(cluster: &Cluster, daemon: &str) -> Result<String> {
    Ok(std::fs::read_to_string(cluster.dir().join(daemon).join("state/credential.pem"))?)
}

/// Waits until the credential of every daemon has been replaced.
fn wait_for_renewals(cluster: &Cluster) -> Result<()> {
    let before = DAEMONS.iter().map(|daemon| credential(cluster, daemon)).collect::<Result<Vec<_>>>()?;
    eventually(60, || {
        for (daemon, before) in DAEMONS.iter().zip(&before) {
            ensure!(credential(cluster, daemon)? != *before, "{daemon} has not renewed");
        }
        Ok(())
    })
}

#[test]
fn the_advised_renewal_of_a_token_runs_and_keeps_its_project() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.ctl("project create lab")?;
    cluster.ctl("token create tenant --role admin --project lab --ttl 1s")?;
    let advice = eventually(60, || {
        let report = cluster.command("--format json doctor").outcome()?.json()?;
        let commands = report.strings("findings", "next_command")?;
        let advice = commands.iter().find(|command| command.contains("token create tenant"));
        advice.map(|command| command.replacen("blockctl ", "", 1)).with_context(|| report.to_string())
    })?;
    assert_eq!(cluster.json(&advice)?.string("role")?, "admin:lab");
    cluster.destroy()
}

#[test]
fn users_survive_a_rotation_only_if_they_were_prepared() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.ctl("user create ann --output ann")?;
    cluster.ctl("user create bob --output bob")?;
    cluster.ctl("user create vm --role nbd --output vm")?;
    assert_eq!(cluster.path("ann/client-key.pem").metadata()?.permissions().mode() & 0o777, 0o600);
    assert_eq!(cluster.json("user list")?.strings("users", "role")?, ["admin", "admin", "nbd"]);
    assert_eq!(cluster.json("user list")?.strings("users", "base_role")?, ["admin", "admin", "nbd"]);
    cluster.refused("user create ann --output other", "E1008")?;
    std::fs::copy(cluster.path("ann/blockctl.toml"), cluster.path("vm/blockctl.toml"))?;
    as_user(&cluster, "vm", "volume list").outcome()?.error_code("E2101")?;
    let metad = crate::faults::metadata_loss::address(&cluster, "m1")?;
    let mut anonymous = cluster.host().command("blockctl");
    anonymous
        .env("HOME", cluster.dir())
        .args(["--endpoint", &metad])
        .words("host add")
        .outcome()?
        .error_code("E2100")?;

    as_user(&cluster, "ann", "volume create v --size 16MiB").run()?;
    cluster.wait("v", "healthy")?;
    cluster.ctl("snapshot create v@s")?;
    let events = cluster.json("events")?;
    let caller = |text: &str| {
        let matches =
            |event: &&serde_json::Value| event["text"].as_str().is_some_and(|t| t.starts_with(text));
        events["events"]
            .as_array()
            .into_iter()
            .flatten()
            .find(matches)
            .and_then(|event| event["caller"].as_str())
    };
    assert_eq!(caller("Creating volume v"), Some("user/ann"));
    // A snapshot that has to wait for its seal is logged twice, and only the request has a caller.
    let snapshot = caller("Requested snapshot v@s").or(caller("Created snapshot v@s"));
    assert!(snapshot.is_some_and(|caller| caller.contains("@m")), "{events}");

    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 2")?;
    guest.wait_for_writes(100)?;
    let old = std::fs::read_to_string(cluster.path("ann/ca-cert.pem"))?;
    cluster.ctl("cluster rotate-ca --prepare")?;
    cluster.ctl("user create ann --output ann --replace")?;
    as_user(&cluster, "bob", "volume list").run()?;
    let users = cluster.json("user list")?;
    assert_eq!(
        Vec::from_iter(users.list("users")?.iter().map(|user| &user["outdated"])),
        [false, true, true]
    );
    as_user(&cluster, "ann", "cluster rotate-ca --yes").run()?;
    for daemon in DAEMONS {
        ensure!(!credential(&cluster, daemon)?.contains(&old), "{daemon} still trusts the old authority");
    }
    guest.wait_for_writes(100)?;
    assert_eq!(guest.stop()?.errors, 0);
    as_user(&cluster, "bob", "--format json volume list")
        .outcome()?
        .mentions(&["invalid peer certificate"])?;

    // A node that is down holds a rotation up. Restarted, it needs only new certificates for its connections.
    cluster.kill("n3")?;
    cluster.refused("cluster rotate-ca --yes --timeout 1", "E2106")?.mentions(&["host n3"])?;
    cluster.start("n3")?;
    cluster.check("n3", "v", "v.log")?;
    cluster.ctl("user delete ann --yes")?;
    as_user(&cluster, "ann", "volume list").outcome()?.error_code("E2102")?;
    cluster.destroy()
}

#[test]
fn certificates_renew_themselves_and_an_expired_cluster_comes_back() -> Result<()> {
    const LIFETIME: Duration = Duration::from_secs(15);
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    let short = format!("certificate_lifetime_secs = {}\n", LIFETIME.as_secs());
    cluster.kill("m1 m2 m3")?;
    DAEMONS[..3].iter().try_for_each(|metad| cluster.edit_config(metad, "", &short))?;
    cluster.start("m1 m2 m3")?;
    // The first renewal shortens the certificates, and the second is due to their age.
    wait_for_renewals(&cluster)?;
    wait_for_renewals(&cluster)?;
    guest.wait_for_writes(100)?;
    assert_eq!(guest.stop()?.errors, 0);

    cluster.kill("all")?;
    let expiry = SystemTime::now() + LIFETIME + Duration::from_secs(1);
    DAEMONS[..3].iter().try_for_each(|metad| cluster.edit_config(metad, &short, ""))?;
    std::thread::sleep(expiry.duration_since(SystemTime::now()).unwrap_or_default());
    cluster.start("m1 m2 m3")?;
    eventually(60, || cluster.ctl("host list"))?;
    let log = std::fs::read_to_string(cluster.dir().join("m1/log"))?;
    ensure!(log.contains("certificate has expired"), "{log}");

    // The hosts cannot connect, but the status still knows why.
    cluster.ctl("dev start n1 --no-wait")?;
    eventually(60, || {
        let status = cluster.ctl("status")?;
        ensure!(status.contains("Host n1 cannot connect, because its certificate expired"), "{status}");
        Ok(())
    })?;
    cluster.kill("n1")?;

    cluster.nodes().iter().try_for_each(|node| give_token(&cluster, node))?;
    cluster.start("all")?;
    cluster.check("n2", "v", "v.log")?;
    qemu::io(&cluster.uri("n3", "v"), &["write -P 1 0 1M", "flush"])?;
    cluster.destroy()
}

#[test]
fn a_nodes_certificate_follows_its_names_and_addresses() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let hosts = || -> Result<Vec<String>> {
        let credential = grpc::pki::Credential::from_pem(&credential(&cluster, "n1")?)?;
        Ok(credential.certificate().hosts().iter().cloned().collect())
    };
    ensure!(hosts()?.contains(&"127.0.0.1".into()));
    cluster.kill("n1")?;
    cluster.edit_config("n1", "data_address = \"127.0.0.1:0\"", "data_address = \"127.0.1.1:0\"")?;
    cluster.edit_config("n1", "", "certificate_names = [\"Storage.example.org\"]\n")?;
    cluster.start("n1")?;
    eventually(60, || {
        let hosts = hosts()?;
        let has = |name: &str| hosts.contains(&name.into());
        ensure!(has("127.0.1.1") && has("storage.example.org") && !has("127.0.0.1"), "{hosts:?}");
        Ok(())
    })?;
    cluster.destroy()
}
