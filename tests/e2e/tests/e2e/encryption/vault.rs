//! Wrapping keys in a real Vault server, over TLS, with the policy and the key file entry from the guide.

use super::search::Secrets;
use super::{Contents, PLAIN, connect, ensure_locked, key_file, key_of, wait_for_check};
use crate::monitoring::status;
use anyhow::{Context, Result};
use e2e::{Cluster, Host, Json, Process, Run, eventually, wait_until};
use rustix::process::Signal;
use std::net::TcpListener;

/// Returns the first code block in that language from the guide that contains `text`.
fn from_guide(language: &str, text: &str) -> Result<String> {
    let guide = std::fs::read_to_string(e2e::binaries::workspace_root().join("docs/guides/encryption.md"))?;
    let block = guide
        .split("```")
        .filter_map(|block| block.strip_prefix(language))
        .find(|block| block.contains(text));
    Ok(block.with_context(|| format!("the guide has no {language} block with {text}"))?.to_owned())
}

/// A Vault server in development mode. Its files are in the cluster's work directory.
struct Vault<'a> {
    cluster: &'a Cluster,
    process: Process,
    url: String,
}

impl Vault<'_> {
    fn start(cluster: &Cluster) -> Result<Vault<'_>> {
        cluster.program("vault").arg("version").run().context("run `cargo xtask verify --suite vault`")?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let script = format!(
            "exec vault server -dev-tls -dev-tls-cert-dir=. -dev-listen-address={address} -dev-root-token-id=root \
             -dev-no-store-token >vault.log 2>&1"
        );
        let process = cluster.program("sh").args(["-c", &script]).start()?;
        let vault = Vault { cluster, process, url: format!("https://{address}") };
        eventually(120, || vault.run("secrets enable transit"))?;
        vault.run("write -f transit/keys/blockd")?;
        std::fs::write(cluster.path("blockd.hcl"), from_guide("hcl", "transit")?)?;
        vault.run("policy write blockd blockd.hcl")?;
        let token =
            vault.run("token create -policy=blockd -no-default-policy -orphan -period=72h -field=token")?;
        std::fs::write(cluster.path("vault-token"), token)?;
        Ok(vault)
    }

    /// Runs Vault's command line with the root token.
    fn run(&self, args: &str) -> Result<String> {
        let variables =
            [("VAULT_ADDR", &*self.url), ("VAULT_CACERT", "vault-ca.pem"), ("VAULT_TOKEN", "root")];
        self.cluster.program("vault").envs(variables).words(args).run()
    }

    /// Returns the entry for the key file.
    fn entry(&self) -> Result<String> {
        let entry = from_guide("toml", "token_file")?.replace("https://vault.example.com:8200", &self.url);
        Ok(entry.replace("/etc/blockd/", &self.cluster.path("").display().to_string()))
    }
}

#[test]
#[ignore = "needs Vault"]
fn vault_wraps_the_keys_and_its_outage_does_not_stop_running_guests() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    let mut vault = Vault::start(&cluster)?;
    let mut secrets = Secrets::new();
    let mut contents = Contents::new();
    cluster.ctl("key generate")?;
    cluster.ctl("volume create moved --size 2MiB --encrypt")?;
    contents.write_marker(&cluster, "moved", 0)?;
    secrets.add_keys(&cluster)?;

    let with_file_key = std::fs::read_to_string(key_file(&cluster))? + &vault.entry()?;
    std::fs::write(key_file(&cluster), &with_file_key)?;
    assert_eq!(cluster.json("key rotate --rewrap-only")?["wrapping_key"], "vault:transit/blockd:v1");
    std::fs::write(key_file(&cluster), vault.entry()?)?;
    cluster.wait("moved", "detached")?;
    contents.check(&cluster, "n2", "moved")?;

    cluster.ctl("volume create busy --size 2MiB --encrypt")?;
    cluster.ctl("volume create idle --size 2MiB --encrypt")?;
    survive_an_outage(&cluster, &mut vault)?;
    secrets.add_keys(&cluster)?;
    erase(&cluster, &vault)?;
    contents.check(&cluster, "n3", "moved")?;

    // The search needs some plaintext and a key in the key file, to prove that it can find them.
    std::fs::write(key_file(&cluster), with_file_key)?;
    secrets.add_keys(&cluster)?;
    cluster.ctl("volume create plain --size 2MiB")?;
    Contents::new().write(&mut connect(&cluster, "n1", "plain")?, PLAIN, 0)?;
    cluster.kill("all")?;
    secrets.ensure_absent(&cluster)?;
    drop(vault);
    cluster.destroy()
}

/// Rotates the key and then stops Vault, both while a guest writes.
fn survive_an_outage(cluster: &Cluster, vault: &mut Vault<'_>) -> Result<()> {
    let mut guest = cluster.start_load("n1", "busy", "busy.log", "--depth 2 --reconnect=300s")?;
    let rotated = cluster.json("key rotate")?;
    assert!(rotated["wrapping_key"] == "vault:transit/blockd:v2" && rotated["rewrapped"] == 3, "{rotated}");
    assert_eq!(rotated["wrapping_kind"], "vault");
    guest.wait_for_writes(200)?;

    vault.process.signal(Signal::STOP)?;
    let reason = format!("the key service at {} cannot be reached", vault.url);
    ensure_locked(cluster, "n2", "idle", &reason)?;
    cluster.refused("volume create new --size 2MiB --encrypt", "E2800")?.mentions(&[&reason])?;
    guest.wait_for_writes(200)?;
    // Neither a new leader nor a resync needs the key service.
    cluster.kill("metad-leader n3")?;
    guest.wait_for_writes(200)?;
    cluster.start("all")?;
    cluster.wait("busy", "healthy")?;
    guest.wait_for_writes(200)?;

    cluster.kill("n1")?;
    cluster.start("n1")?;
    assert!(wait_for_check(cluster, "KEYS_UNAVAILABLE")?.contains(&reason));
    status::expect(cluster, &reason, &["repair the key file or the key service"])?;
    // While this attach is being refused, the guest has tried to get its key too.
    ensure_locked(cluster, "n1", "idle", &reason)?;
    let progress = guest.progress()?;
    assert_eq!((progress.connections, progress.errors), (1, 0), "the guest must be waiting");

    vault.process.signal(Signal::CONT)?;
    guest.wait_for_writes(200)?;
    assert_eq!(guest.stop()?.connections, 2);
    cluster.wait("busy", "detached")?;
    cluster.check("n2", "busy", "busy.log")?;
    cluster.verify("busy")?;
    crate::backups::kit::with_passphrase(cluster, "kit save kit")?.success()?;
    status::expect_healthy(cluster)?;
    eventually(60, || cluster.ctl("key status")).map(drop)
}

/// Erases a volume, and makes the copy of its key in an older export useless.
fn erase(cluster: &Cluster, vault: &Vault<'_>) -> Result<()> {
    let key = key_of(cluster, "idle")?;
    cluster.ctl("key export old.json")?;
    cluster.refused(&format!("key erase {key} --yes"), "E2803")?.mentions(&["needed by idle"])?;
    cluster.ctl("volume delete idle --now --yes")?;
    wait_until("the key to be destroyed", 60, || Ok(!cluster.ctl("key list")?.contains(&key)))?;
    cluster.ctl("--dry-run key import old.json")?;

    assert_eq!(cluster.json("key rotate")?.string("wrapping_key")?, "vault:transit/blockd:v3");
    vault.run("write transit/keys/blockd/config min_decryption_version=3 min_encryption_version=3")?;
    vault.run("write transit/keys/blockd/trim min_available_version=3")?;
    cluster.refused("key import old.json", "E2800")?.mentions(&["too old"]).map(drop)
}
