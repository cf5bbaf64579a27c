//! Backups over HTTPS to garage and to MinIO: their requests, their speed, and Object Lock.
//!
//! A relay in Python terminates TLS and counts the requests, so the printed speeds are lower bounds.

use super::s3::Garage;
use super::*;
use e2e::{Host, Process, eventually, prerequisites, wait_until};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Instant, UNIX_EPOCH};

const SIZE_MIB: usize = 128;
/// The headers with which a client of MinIO gets around Object Lock.
const LOOPHOLES: [&str; 3] =
    ["x-minio-source-mtime", "x-amz-meta-snowball-auto-extract", "x-amz-replication-status"];

fn tool(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = cluster.program("python3");
    command.args(["-c", include_str!("s3_tool.py")]).words(arguments);
    command
}

fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

fn start_cluster() -> Result<Cluster> {
    prerequisites::require(&["python3", "openssl"])?;
    let cluster = Host::shared()?.cluster(3).drive_size("1GiB").start()?;
    cluster.ctl("dev up --backup")?;
    Ok(cluster)
}

/// Starts the relay to `server`, and returns it with the options that lead through it.
fn start_relay(cluster: &Cluster, server: SocketAddr) -> Result<(Process, String)> {
    let request = "req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=s3";
    cluster.program("openssl").words(request).words("-addext subjectAltName=IP:127.0.0.1").run()?;
    let address = free_address()?;
    let relay = tool(cluster, &format!("relay {server} {address}")).start()?;
    wait_until("the relay", 60, || Ok(TcpStream::connect(address).is_ok()))?;
    Ok((relay, format!("--s3-endpoint https://{address} --ca-file tls.crt --credentials-file s3")))
}

/// Starts MinIO with the buckets `plain` and `locked`.
fn start_minio(cluster: &Cluster) -> Result<(Process, SocketAddr)> {
    let server = free_address()?;
    std::fs::write(cluster.path("s3"), "AWS_ACCESS_KEY_ID=blockd\nAWS_SECRET_ACCESS_KEY=not-a-secret\n")?;
    let script = format!(
        "MINIO_ROOT_USER=blockd MINIO_ROOT_PASSWORD=not-a-secret MINIO_BROWSER=off MINIO_UPDATE=off \
         exec minio server minio-data --certs-dir minio-certs --address {server} >minio.log 2>&1"
    );
    let minio = cluster.program("sh").args(["-c", &script]).start()?;
    eventually(60, || tool(cluster, &format!("bucket {server} plain false")).run())?;
    tool(cluster, &format!("bucket {server} locked true")).run()?;
    Ok((minio, server))
}

/// Runs a command that moves `mib` MiB, prints its speed, and returns the number of its requests.
fn measure(cluster: &Cluster, server: &str, command: &str, mib: usize) -> Result<usize> {
    std::fs::write(cluster.path("requests"), "")?;
    let start = Instant::now();
    cluster.ctl(command)?;
    let seconds = start.elapsed().as_secs_f64();
    let requests = std::fs::read_to_string(cluster.path("requests"))?.lines().count();
    let speed = mib as f64 / seconds;
    eprintln!("{server}: {command}: {mib} MiB in {seconds:.1} s ({speed:.0} MiB/s), {requests} requests");
    Ok(requests)
}

#[test]
#[ignore = "needs garage"]
fn the_requests_of_a_backup_grow_with_neither_its_chunks_nor_its_predecessors() -> Result<()> {
    let cluster = start_cluster()?;
    let garage = Garage::start(&cluster)?;
    let (relay, options) = start_relay(&cluster, garage.address)?;
    add_repository(&cluster, &format!("s3://backups/lab --s3-region garage {options}"))?;
    let guest = Guest::start(&cluster, "n1", "v", SIZE_MIB, "--copies 1")?;
    guest.client.disconnect();
    cluster.ctl("plan set p --for guest:v --backups yearly --keep-backups last=99")?;
    let run = |mib| measure(&cluster, "garage", "backup create --plan p", mib);
    // This includes the spares of the index, and the smaller packs with which a new link is tried.
    ensure!(run(SIZE_MIB)? <= 76);
    let second = run(0)?;
    (0..20).try_for_each(|_| cluster.ctl("backup create --plan p").map(drop))?;
    ensure!(run(0)? <= second + 10);
    ensure!(measure(&cluster, "garage", "backup restore v --as w", SIZE_MIB)? <= 100);
    ensure!(read_uri(&cluster.uri("n1", "w"))? == guest.image);
    drop((relay, garage));
    cluster.destroy()
}

#[test]
#[ignore = "needs minio"]
fn locked_backups_survive_an_attack_with_the_credentials_of_the_cluster() -> Result<()> {
    let cluster = start_cluster()?;
    let (minio, server) = start_minio(&cluster)?;
    let (relay, options) = start_relay(&cluster, server)?;
    let unlockable = format!("repository add r s3://plain/lab {options} --lock 1d");
    cluster.refused(&unlockable, "E2821")?.mentions(&["Object Lock"])?;
    for open in LOOPHOLES {
        std::fs::write(cluster.path("deny-headers"), LOOPHOLES.join(" ").replace(open, ""))?;
        cluster
            .refused(&format!("repository add r s3://locked/lab {options} --lock 1d"), "E2821")?
            .mentions(&[open])?;
    }
    std::fs::write(cluster.path("deny-headers"), LOOPHOLES.join(" "))?;

    // The lock of the first backup expires soon. The later ones share its packs, and must extend their locks.
    let access = format!("s3://locked/lab {options}");
    add_repository(&cluster, &format!("{access} --lock 20s"))?;
    let mut guest = Guest::start(&cluster, "n1", "v", SIZE_MIB, "--copies 1")?;
    measure(&cluster, "MinIO", "backup create v", SIZE_MIB)?;
    let expiring = backup_ids(&cluster, "v")?.pop().context("no backup was made")?;
    eventually(60, || cluster.ctl("repository remove r --yes"))?;
    cluster.ctl(&format!("repository add r {access} --key-file key --lock 1d"))?;
    let mut images = Images::new();
    for _ in 0..2 {
        guest.change()?;
        images.insert(back_up(&cluster, "backup create v")?, guest.image.clone());
    }
    guest.client.disconnect();
    measure(&cluster, "MinIO", "backup create v", 0)?;

    let before = date_between_writes()?;
    let past = format!("{access} --as-of {before}");
    cluster.ctl("backup delete --volume v --yes")?;
    cluster.ctl("backup prune")?;
    wait_until("the loss of the backup whose lock expires", 120, || {
        tool(&cluster, &format!("attack {server} locked")).run()?;
        Ok(!without_cluster(&cluster, "backup list --key-file key", &past)?
            .success()?
            .text()
            .contains(&expiring))
    })?;
    tool(&cluster, &format!("attack {server} locked")).run()?;
    ensure!(without_cluster(&cluster, "backup list --key-file key", &access)?.success().is_err());

    let proxy = options.split(' ').nth(1).context("the options name no endpoint")?;
    for how in ["extract", "replicate"] {
        tool(&cluster, &format!("replace {proxy} locked {how}")).run()?;
    }
    tool(&cluster, &format!("forge {server} locked {before}")).run()?;
    let present = format!("{access} --as-of {}", date_between_writes()?);
    for view in [&past, &present] {
        images.iter().try_for_each(|(id, image)| check_file(&cluster, view, id, image))?;
    }
    cluster.ctl(&format!("repository add rescued {past} --key-file key"))?;
    measure(&cluster, "MinIO", "backup restore v --as w --repository rescued", SIZE_MIB)?;
    ensure!(read_uri(&cluster.uri("n1", "w"))? == guest.image);

    // Without the proxy, the same attack destroys the locked versions, which is the reason for the refusals above.
    tool(&cluster, &format!("replace {server} locked extract")).run()?;
    ensure!(without_cluster(&cluster, "backup list --key-file key", &past)?.success().is_err());
    drop((relay, minio));
    cluster.destroy()
}

/// Returns a date that follows all earlier writes and precedes all later ones.
fn date_between_writes() -> Result<String> {
    let time = UNIX_EPOCH.elapsed()?.as_secs() + 1;
    wait_until("the clock to pass the backups", 60, || Ok(UNIX_EPOCH.elapsed()?.as_secs() > time))?;
    Ok(proto::text::format_date(time * 1000))
}

#[test]
#[ignore = "needs minio"]
fn prunes_and_moves_to_the_cold_tier_renew_the_locks() -> Result<()> {
    let cluster = start_cluster()?;
    let (minio, server) = start_minio(&cluster)?;
    let (relay, options) = start_relay(&cluster, server)?;
    let access = format!("s3://locked/lab {options}");
    // A backup that never had a lock is as exposed as one whose lock has expired.
    add_repository(&cluster, &access)?;
    let make = |volume: &str| -> Result<(String, Vec<u8>)> {
        let guest = Guest::start(&cluster, "n1", volume, 2, "--copies 1")?;
        guest.client.disconnect();
        cluster.wait(volume, "detached")?;
        cluster.ctl(&format!("snapshot create {volume}@s"))?;
        Ok((back_up(&cluster, &format!("backup create {volume}@s"))?, guest.image))
    };
    let cold = make("archive")?;
    let kept = make("kept")?;
    eventually(60, || cluster.ctl("repository remove r --yes"))?;
    let add = format!("repository add r {access} --key-file key --lock 3000d");
    cluster.refused(&add, "E2821")?.mentions(&["blockd-weak-lock=accept"])?;
    tool(&cluster, &format!("accept {server} locked")).run()?;
    cluster.ctl(&add)?;
    let unlocked = || tool(&cluster, &format!("unlocked {server} locked")).run();
    ensure!(unlocked()?.contains(&cold.0));

    cluster.ctl("tier set cold --repository r")?;
    cluster.ctl("volume move archive --tier cold")?;
    let exposed = unlocked()?;
    ensure!(
        exposed.contains(&kept.0) && !exposed.contains(&cold.0) && !exposed.contains("/pins/"),
        "{exposed}"
    );
    cluster.ctl("backup prune")?;
    assert_eq!(unlocked()?.trim(), "");
    measure(&cluster, "MinIO", "backup prune", 0)?;
    ensure!(!std::fs::read_to_string(cluster.path("requests"))?.contains("retention"));

    // The relay refuses to lock the commit marker of this backup again.
    cluster.ctl("backup create kept")?;
    let warns = || -> Result<bool> {
        Ok(cluster.command("status --format json").outcome()?.text().contains("locks may expire"))
    };
    std::fs::write(cluster.path("deny-locks"), "")?;
    ensure!(cluster.ctl("backup prune").is_err());
    wait_until("the warning", 60, warns)?;
    std::fs::remove_file(cluster.path("deny-locks"))?;
    cluster.ctl("backup prune")?;
    wait_until("the end of the warning", 60, || Ok(!warns()?))?;

    let past = format!("{access} --as-of {}", date_between_writes()?);
    tool(&cluster, &format!("attack {server} locked")).run()?;
    [cold, kept].iter().try_for_each(|(id, image)| check_file(&cluster, &past, id, image))?;
    drop((relay, minio));
    cluster.destroy()
}
