//! Repositories that move, disappear, are slow or exist on only one host, and the key of the metadata in them.

use crate::backups::kit::{PASSPHRASE, with_passphrase};
use crate::backups::s3::Garage;
use crate::{MIB, TestRng};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, wait_until};
use rand::{Rng, SeedableRng};
use std::fs::rename;
use std::time::{Duration, Instant};

/// Terminates TLS in front of the local port in its argument, and writes its own port to the file `port`.
const TLS_PROXY: &str = "
import asyncio, pathlib, ssl, sys
async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()
async def serve(reader, writer):
    far_reader, far_writer = await asyncio.open_connection('127.0.0.1', int(sys.argv[1]))
    await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)
async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain('own.pem', 'own.key')
    server = await asyncio.start_server(serve, '127.0.0.1', 0, ssl=tls)
    pathlib.Path('port').write_text(str(server.sockets[0].getsockname()[1]))
    await server.serve_forever()
asyncio.run(main())
";

fn url(cluster: &Cluster, directory: &str) -> String {
    cluster.path(directory).display().to_string()
}

/// Adds the repository `r` in the directory `repo`, and writes its key to the file `key`.
fn with_repository(cluster: Cluster) -> Result<Cluster> {
    cluster.ctl("dev up --backup")?;
    let added = cluster.json(&format!("repository add r {}", url(&cluster, "repo")))?;
    std::fs::write(cluster.path("key"), added.string("key")?)?;
    Ok(cluster)
}

/// Creates a volume with incompressible data that depends on its name, and returns that data.
fn fill(cluster: &Cluster, volume: &str, mib: usize) -> Result<Vec<u8>> {
    cluster.create_volume(volume, &format!("{mib}MiB"))?;
    let mut data = vec![0; mib << 20];
    TestRng::seed_from_u64(volume.bytes().map(u64::from).sum()).fill_bytes(&mut data);
    let mut client = Client::connect(&cluster.uri("n1", volume).parse()?, Settings::default())?;
    client.write(0, &data)?;
    client.flush()?;
    client.disconnect();
    cluster.wait(volume, "detached")?;
    Ok(data)
}

fn check(cluster: &Cluster, volume: &str, data: &[u8]) -> Result<()> {
    let mut client = Client::connect(&cluster.uri("n1", volume).parse()?, Settings::default())?;
    ensure!(client.read(0, data.len())? == data, "{volume} has other contents");
    client.disconnect();
    Ok(())
}

fn start_job(cluster: &Cluster, command: &str) -> Result<String> {
    Ok(cluster.json(&format!("{command} --no-wait"))?.string("jobs/0")?.to_owned())
}

fn wait_for_output(cluster: &Cluster, command: &str, phrase: &str) -> Result<()> {
    eventually(120, || {
        let text = cluster.command(command).outcome()?.text();
        ensure!(text.contains(phrase), "expected {phrase:?} in {text}");
        Ok(())
    })
}

#[test]
#[ignore = "part of the suite safety"]
fn a_new_address_counts_only_if_it_has_the_whole_repository() -> Result<()> {
    let cluster = with_repository(Host::shared()?.cluster(1).start()?)?;
    cluster.ctl(&format!("repository add other {} --create --key-file key", url(&cluster, "other")))?;
    cluster.program("cp").words("-a repo outdated").run()?;
    let data = fill(&cluster, "v", 2)?;
    cluster.ctl("tier set cold --repository r")?;
    cluster.ctl("volume move v --tier cold")?;
    let set = |directory: &str| format!("repository set r --url {}", url(&cluster, directory));
    cluster.refused(&set("nothing"), "E2821")?;
    cluster.refused(&set("other"), "E2838")?.mentions(&["its ID"])?;
    cluster.refused(&set("outdated"), "E2838")?.mentions(&["incomplete"])?;

    rename(cluster.path("repo"), cluster.path("new"))?;
    let recall = start_job(&cluster, "volume move --recall v")?;
    wait_for_output(&cluster, "job list", "it is waiting")?;
    cluster.ctl(&set("new"))?;
    cluster.ctl(&format!("job wait {recall} --timeout 2m"))?;
    check(&cluster, "v", &data)?;

    rename(cluster.path("new"), cluster.path("away"))?;
    rename(cluster.path("other"), cluster.path("new"))?;
    cluster.refused("backup verify --repository r", "E2838")?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite safety"]
fn a_restore_waits_out_an_outage_and_keeps_its_progress() -> Result<()> {
    let cluster = with_repository(Host::shared()?.cluster(1).start()?)?;
    let data = fill(&cluster, "v", 64)?;
    cluster.ctl("backup create v")?;
    cluster.ctl("repository set r --bwlimit 1MB/s")?;
    let job = start_job(&cluster, "backup restore v --as back")?;
    let shown = |key: &str| cluster.json(&format!("job show {job}"))?.uint(key);
    wait_until("the restore has passed a checkpoint", 120, || Ok(shown("done_bytes")? >= 12 * MIB))?;
    rename(cluster.path("repo"), cluster.path("away"))?;
    cluster.ctl("repository set r --bwlimit 0")?;
    wait_for_output(&cluster, "status", "is waiting")?;

    let stuck = start_job(&cluster, "backup create v")?;
    cluster.ctl(&format!("repository add other {}", url(&cluster, "other")))?;
    let unrelated = start_job(&cluster, "backup create v --repository other")?;
    cluster.ctl(&format!("job wait {unrelated} --timeout 2m"))?;
    cluster.ctl(&format!("job cancel {stuck}"))?;
    wait_for_output(&cluster, &format!("job show {stuck}"), "): cancelled")?;
    wait_until("other failures would have ended the restore", 180, || Ok(shown("attempts")? > 6))?;

    rename(cluster.path("away"), cluster.path("repo"))?;
    cluster.ctl("job wait --timeout 3m")?;
    ensure!(shown("result/written_bytes")? < 64 * MIB, "the restore has started over");
    check(&cluster, "back", &data)?;
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite safety"]
fn the_bandwidth_limit_is_one_live_total() -> Result<()> {
    let cluster = with_repository(Host::shared()?.cluster(3).start()?)?;
    ["a", "b", "c", "d", "e", "f", "slow"]
        .iter()
        .try_for_each(|volume| fill(&cluster, volume, 2).map(drop))?;
    cluster.ctl("repository set r --bwlimit 1MB/s")?;
    let start = Instant::now();
    cluster.ctl("backup create a b c d e f")?;
    // A loaded machine can only make this slower.
    ensure!(start.elapsed() > Duration::from_secs(9), "12 MiB took {:?}", start.elapsed());

    cluster.ctl("repository set r --bwlimit 1KB/s")?;
    let job = start_job(&cluster, "backup create slow")?;
    wait_for_output(&cluster, &format!("job show {job}"), "of 2 MiB")?;
    cluster.ctl("repository set r --bwlimit 0")?;
    assert_eq!(cluster.json(&format!("job wait {job} --timeout 2m"))?.uint("attempts")?, 1);
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite safety"]
fn a_self_signed_server_is_trusted_by_its_certificate() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("dev up --backup")?;
    let garage = Garage::start(&cluster)?;
    for name in ["own", "other"] {
        let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=nas -addext subjectAltName=IP:127.0.0.1";
        cluster.program("openssl").words(&format!("{request} -keyout {name}.key -out {name}.pem")).run()?;
    }
    let plain = garage
        .access
        .split(' ')
        .find_map(|word| word.strip_prefix("http://127.0.0.1:"))
        .context("no endpoint")?;
    let proxy = cluster.program("python3").args(["-c", TLS_PROXY, plain]).start()?;
    let port = eventually(60, || Ok(std::fs::read_to_string(cluster.path("port"))?.parse::<u16>()?))?;
    let access =
        garage.access.replace(&format!("http://127.0.0.1:{plain}"), &format!("https://127.0.0.1:{port}"));
    cluster.refused(&format!("repository add r {access}"), "E2823")?.mentions(&["--ca-file"])?;
    cluster.ctl(&format!("repository add r {access} --ca-file own.pem"))?;
    cluster.refused("repository set r --ca-file other.pem", "E2823")?;
    cluster.ctl("backup create --metadata")?;
    drop((proxy, garage));
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite safety"]
fn a_node_that_lacks_the_repository_or_a_hook_is_named() -> Result<()> {
    if std::process::Command::new("unshare").args(["-m", "true"]).run().is_err() {
        return prerequisites::skip("mount namespaces are not available");
    }
    let cluster = with_repository(Host::shared()?.cluster(3).start()?)?;
    cluster.ctl("plan set p --for guest:v --backups daily --keep-backups daily=30 --hook freeze=absent")?;
    wait_for_output(&cluster, "status", "n1, n2, n3 cannot use hook absent")?;
    std::fs::create_dir(cluster.path("empty"))?;
    cluster.program("cp").words("-a repo copy").run()?;
    cluster.ctl("backup create --metadata")?;
    for (directory, cause) in [("empty", "there is no backup repository"), ("copy", "is a copy")] {
        cluster.signal("b2", "TERM")?;
        let script = format!(r#"mount --bind {directory} repo && "$0" --dir "$1" dev start b2"#);
        let blockctl = cluster.host().bin_dir().join("blockctl");
        cluster.program("unshare").words("-m sh -c").arg(script).arg(blockctl).arg(cluster.dir()).run()?;
        wait_for_output(&cluster, "status --format json", cause)?;
        wait_for_output(&cluster, "doctor --format json", "Host n2 cannot use repository r")?;
    }
    cluster.destroy()
}

#[test]
#[ignore = "part of the suite safety"]
fn the_key_of_a_repository_does_not_open_the_metadata() -> Result<()> {
    let cluster = with_repository(Host::shared()?.cluster(1).start()?)?;
    cluster.ctl("backup create --metadata")?;
    let warns =
        || anyhow::Ok(cluster.command("doctor --format json").outcome()?.text().contains("KIT_NOT_SAVED"));
    ensure!(warns()?);
    with_passphrase(&cluster, "kit save kit")?.success()?;
    ensure!(!warns()?);

    let restore =
        format!("backup restore .metadata --to-file meta --key-file key --url {}", url(&cluster, "repo"));
    cluster.command(&restore).outcome()?.mentions(&["--kit"])?;
    let mut forged = recovery_kit::open(&std::fs::read(cluster.path("kit"))?, PASSPHRASE).unwrap();
    forged.metadata_key = std::fs::read_to_string(cluster.path("key"))?;
    std::fs::write(cluster.path("forged"), recovery_kit::seal(&forged, PASSPHRASE))?;
    with_passphrase(&cluster, "backup restore .metadata --to-file meta --kit forged")?.error_code("E2822")?;
    with_passphrase(&cluster, "backup restore .metadata --to-file meta --kit kit")?.success()?;
    // The command checks the file before it asks for confirmation.
    cluster.refused("recovery restore-metadata meta", "E1921")?;
    cluster.destroy()
}
