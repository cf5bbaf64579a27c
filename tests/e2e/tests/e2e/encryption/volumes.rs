//! The life of encrypted volumes with a key file. At its end, no file of the cluster may reveal data or keys.

use super::search::Secrets;
use super::{Contents, MARKER, PLAIN, connect, ensure_locked, key_file, key_of, wait_for_check};
use anyhow::{Context, Result};
use e2e::{Cluster, Host, Json, Run, eventually};
use std::os::unix::fs::PermissionsExt;

#[test]
fn no_file_reveals_the_data_or_keys_of_encrypted_volumes() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    let mut secrets = Secrets::new();
    set_up_the_key_file(&cluster)?;
    require_encryption(&cluster).context("in a project")?;
    convert(&cluster).context("converting a volume")?;

    let mut volume = Contents::new();
    volume.write_marker(&cluster, "v", 0)?;
    cluster.ctl("snapshot create v@s")?;
    let snapshot = volume.clone();
    let mut clone = volume.clone();
    // These writes partly overwrite blocks of the snapshot.
    volume.write_marker(&cluster, "v", 5 * 512)?;
    cluster.ctl("snapshot create v@t")?;
    cluster.ctl("volume clone v@s clone")?;
    cluster.refused("volume clone v@s other --set encryption=off", "E2804")?;
    assert_ne!(key_of(&cluster, "clone")?, key_of(&cluster, "v")?);
    clone.write_marker(&cluster, "clone", 13 * 512)?;
    volume.check(&cluster, "n1", "v")?;
    snapshot.check(&cluster, "n2", "v@s")?;
    clone.check(&cluster, "n1", "clone")?;

    copy(&cluster, &volume).context("exporting and importing")?;
    migrate(&cluster, &mut clone).context("migrating")?;
    secrets.add_keys(&cluster)?;
    work_without_keys(&cluster, &mut clone).context("without the key file")?;
    rotate(&cluster).context("rotating")?;
    secrets.add_keys(&cluster)?;
    snapshot.check(&cluster, "n1", "v")?;
    erase(&cluster).context("erasing")?;
    clone.check(&cluster, "n3", "clone")?;

    cluster.kill("all")?;
    secrets.ensure_absent(&cluster)?;
    cluster.destroy()
}

/// Also creates the volume `v`.
fn set_up_the_key_file(cluster: &Cluster) -> Result<()> {
    let create = "volume create v --size 2MiB --encrypt";
    cluster.refused(create, "E2800")?.mentions(&["keys.toml"])?;
    assert!(cluster.ctl("key status")?.contains("blockctl key generate"));
    assert!(cluster.ctl("--dry-run key generate")?.starts_with("Would "));
    assert!(!key_file(cluster).exists());
    cluster.ctl("key generate")?;
    assert!(cluster.ctl(create)?.contains("blockctl key export"));
    assert!(cluster.ctl("volume show v")?.contains(&key_of(cluster, "v")?));
    assert!(cluster.ctl("volume list")?.contains("ENCRYPTED"));
    Ok(())
}

fn require_encryption(cluster: &Cluster) -> Result<()> {
    cluster.ctl("project create lab encryption=required")?;
    cluster.ctl("volume create plain --size 2MiB")?;
    cluster.refused("volume create lab/v --size 2MiB --set encryption=off", "E2804")?;
    cluster.refused("volume rename plain lab/plain", "E2804")?;
    assert_eq!(cluster.json("volume create lab/v --size 2MiB")?["encrypted"], true);
    cluster.command("volume set plain encryption=on").outcome()?.error_code("E2702")?;

    std::fs::write(cluster.path("config.yaml"), cluster.ctl("config export")?)?;
    cluster.ctl("apply -f config.yaml")?;
    std::fs::write(cluster.path("config.yaml"), "volumes: {v: {size: 2MiB, properties: {encryption: off}}}")?;
    cluster.refused("apply -f config.yaml", "E2721").map(drop)
}

/// Converts the volume `plain` by flattening an encrypted clone that no guest has open.
fn convert(cluster: &Cluster) -> Result<()> {
    let mut contents = Contents::new();
    let mut client = connect(cluster, "n1", "plain")?;
    contents.write(&mut client, PLAIN, 0)?;
    client.disconnect();
    cluster.ctl("volume clone plain converted --encrypt")?;
    assert_eq!(cluster.show("converted")?["inherits_plaintext"], true);
    cluster.ctl("volume flatten converted --wait")?;
    assert_eq!(cluster.show("converted")?["inherits_plaintext"], false);
    contents.check(cluster, "n1", "converted")?;

    // The unaligned writes merge the marker with plaintext from the parent.
    cluster.ctl("volume clone plain mixed --encrypt")?;
    contents.write_marker(cluster, "mixed", 7 * 512)?;
    contents.check(cluster, "n1", "mixed")
}

/// Copies `v@t`, whose contents are given, through streams and through an image.
fn copy(cluster: &Cluster, contents: &Contents) -> Result<()> {
    for export in
        ["snapshot export v@s full", "snapshot export v@t --from s changes", "volume export v@t v.raw"]
    {
        cluster.command(export).outcome()?.success()?.mentions(&["warning: volume v is encrypted"])?;
    }
    assert_eq!(cluster.path("full").metadata()?.permissions().mode() & 0o777, 0o600);
    cluster.ctl("snapshot import full received --encrypt")?;
    cluster.ctl("snapshot import changes received")?;
    contents.check(cluster, "n2", "received@t")?;
    cluster.ctl("volume import v.raw imported --encrypt --source-format raw")?;
    contents.check(cluster, "n1", "imported")
}

/// Migrates `clone` to `n2`. The target's reads are forwarded to the source until the target writes.
fn migrate(cluster: &Cluster, contents: &mut Contents) -> Result<()> {
    let mut source = connect(cluster, "n1", "clone")?;
    cluster.ctl("volume migrate clone --to n2")?;
    let mut target = connect(cluster, "n2", "clone")?;
    contents.write(&mut source, MARKER, 256 << 10)?;
    contents.compare(&mut target)?;
    assert_eq!(cluster.show("clone")?["session"]["node"], "n1");
    contents.write(&mut target, MARKER, 512 << 10)?;
    assert_eq!(cluster.show("clone")?["session"]["node"], "n2");
    contents.compare(&mut source)?;
    source.disconnect();
    target.disconnect();
    Ok(())
}

/// Resyncs and verifies `clone`, and rolls `v` back to `v@s`, while no key can be unwrapped.
fn work_without_keys(cluster: &Cluster, contents: &mut Contents) -> Result<()> {
    let mut guest = connect(cluster, "n2", "clone")?;
    let away = cluster.path("keys.away");
    std::fs::rename(key_file(cluster), &away)?;
    cluster.kill("n3")?;
    contents.write(&mut guest, MARKER, 1 << 20)?;
    contents.compare(&mut guest)?;
    cluster.wait_until_degraded("clone", "n3")?;
    guest.disconnect();
    // The guest's attachment holds the keys until it has closed.
    cluster.wait("clone", "detached")?;
    cluster.start("n3")?;
    cluster.wait("clone", "healthy")?;
    cluster.verify("clone")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume rollback v@s")?;

    ensure_locked(cluster, "n1", "lab/v", "cannot read the key file")?;
    wait_for_check(cluster, "KEYS_UNAVAILABLE")?;
    cluster.command("key status").outcome()?.exit_code(1)?;

    // The return of the old file would take the key of this volume with it.
    cluster.ctl("key generate")?;
    cluster.refused("volume create late --size 1MiB --encrypt", "E2800")?;
    Ok(std::fs::rename(away, key_file(cluster))?)
}

/// Replaces the wrapping key, and destroys the old one.
fn rotate(cluster: &Cluster) -> Result<()> {
    assert_eq!(cluster.json("key rotate")?["rewrapped"], 0);
    cluster.ctl("key export old.json")?;
    cluster.refused("key export old.json", "E1926")?;
    let old = std::fs::read_to_string(key_file(cluster))?;
    let new = cluster.json("key generate")?.string("wrapping_key")?.to_owned();
    let wrapping_keys = || cluster.json("key list")?.strings("keys", "wrapping_key");
    assert!(cluster.ctl("--dry-run key rotate")?.starts_with("Would "));
    assert!(!wrapping_keys()?.contains(&new));
    let rewrapped = cluster.json("key rotate")?.uint("rewrapped")?;
    assert_eq!(wrapping_keys()?, vec![new; rewrapped.try_into()?]);

    let both = std::fs::read_to_string(key_file(cluster))?;
    std::fs::write(key_file(cluster), both.replace(&old, ""))?;
    cluster.refused("key import old.json", "E2800")?.mentions(&["lacks the wrapping key"])?;
    eventually(60, || cluster.ctl("key status")).map(drop)
}

/// Destroys the key of `v`, which `clone` needs until it is flattened.
fn erase(cluster: &Cluster) -> Result<()> {
    let key = key_of(cluster, "v")?;
    let erase = format!("key erase {key} --yes");
    let is_listed = || cluster.ctl("key list").map(|list| list.contains(&key));
    cluster.refused(&erase, "E2803")?.mentions(&["needed by clone, v"])?;
    cluster.refused(&format!("--dry-run {erase}"), "E2803")?;
    cluster.ctl("key export new.json")?;
    cluster.ctl("volume flatten clone --wait")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --with-snapshots --now --yes")?;
    e2e::wait_until("the key to be destroyed", 60, || Ok(!is_listed()?))?;
    assert!(cluster.ctl("events")?.contains(&format!("Destroyed key {key}")));

    // An older export brings the key back.
    assert_eq!(cluster.json("key import new.json")?["added"], 1);
    assert!(is_listed()?);
    cluster.ctl(&erase)?;
    assert!(!is_listed()?);
    Ok(())
}
