//! Exporting snapshots as full and incremental streams, and importing them.
//!
//! The format is in `docs/internals/stream-format.md`.

use crate::{MIB, TestRng, snapshot_content};
use anyhow::Result;
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, Json, Run, prerequisites, qemu, wait_until};
use rand::{RngExt, SeedableRng};
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

/// Starts a cluster with a volume `source` and its snapshots `s1` to `s3`. The file `sN.log` describes each
/// snapshot's content. `s1.stream` is a full stream, and the other two are increments.
fn cluster_with_streams() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("source", "64MiB")?;
    for (name, span) in [("s1", "48MiB"), ("s2", "16MiB"), ("s3", "4MiB")] {
        cluster.write("n1", "source", &format!("{name}.log"), 1, &format!("--span {span}"))?;
        cluster.ctl(&format!("snapshot create source@{name}"))?;
    }
    cluster.ctl("snapshot export source@s1 --output s1.stream")?;
    cluster.ctl("snapshot export source@s2 --from source@s1 --output s2.stream")?;
    cluster.ctl("snapshot export source@s3 --from source@s2 --output s3.stream")?;
    Ok(cluster)
}

/// Imports a stream that is truncated at `position`, then one with a bit flipped there. Both must be refused.
fn import_damaged(cluster: &Cluster, stream: &[u8], position: usize, bit: u8, volume: &str) -> Result<()> {
    let mut flipped = stream.to_vec();
    flipped[position] ^= 1 << bit;
    for damaged in [&stream[..position], &flipped] {
        fs::write(cluster.path("damaged.stream"), damaged)?;
        cluster.refused(&format!("snapshot import damaged.stream {volume}"), "E1941")?;
    }
    Ok(())
}

#[test]
fn exports_are_resumable_and_damaged_streams_are_refused() -> Result<()> {
    let cluster = cluster_with_streams()?;
    let diff = cluster.json("snapshot diff source@s2 source@s3")?;
    assert!(!diff.list("ranges")?.is_empty());
    for range in diff.list("ranges")? {
        assert!(range.uint("offset")? + range.uint("length")? <= 4 * MIB, "{range} was not written");
    }
    // The base must be older than the snapshot.
    cluster.refused("snapshot diff source@s3 source@s2", "E1942")?;
    cluster.refused("snapshot diff source@s1 source@s1", "E1942")?;
    cluster.refused("snapshot export source@s1 --from source@s2 --output -", "E1942")?;

    let stream = fs::read(cluster.path("s1.stream"))?;
    let partial = cluster.path("partial.stream");
    for len in [0, 30, stream.len() / 2, stream.len() - 1] {
        fs::write(&partial, &stream[..len])?;
        cluster.ctl("snapshot export source@s1 --output partial.stream --resume")?;
        assert!(fs::read(&partial)? == stream, "the stream differs when resumed at byte {len}");
    }
    // An existing file is neither overwritten nor continued with another snapshot.
    cluster.refused("snapshot export source@s1 --output partial.stream", "E1930")?;
    cluster.refused("snapshot export source@s2 --output partial.stream --resume", "E1941")?;
    let piped = cluster.command("snapshot export source@s1 --output -").outcome()?.success()?;
    assert!(piped.stdout == stream, "the stream differs when written to a pipe");

    for position in [0, 100, stream.len() / 2, stream.len() - 1] {
        import_damaged(&cluster, &stream, position, 2, "copy")?;
    }
    // An increment needs a volume that has its base.
    let refusal = cluster.command("snapshot import s2.stream copy").outcome()?;
    refusal.error_code("error[E")?;
    assert_eq!(cluster.volumes()?, ["source"], "a refused import left a volume behind");
    cluster.destroy()
}

#[test]
fn imported_increments_reproduce_every_snapshot() -> Result<()> {
    let cluster = cluster_with_streams()?;
    cluster.command("snapshot import - copy").stdin(fs::File::open(cluster.path("s1.stream"))?).run()?;
    cluster.check("n2", "copy", "s1.log")?;
    cluster.refused("snapshot import s3.stream copy", "E1944")?;

    // An import that is killed has either completed or can be repeated, wherever the delay lets the kill
    // land.
    let import = cluster.command("snapshot import s2.stream copy").start()?;
    std::thread::sleep(Duration::from_millis(60));
    drop(import);
    if cluster.snapshots("copy")?.len() == 1 || is_held(&cluster, "copy")? {
        cluster.ctl("snapshot import s2.stream copy")?;
    }
    cluster.check("n2", "copy", "s2.log")?;
    cluster.refused("snapshot import s2.stream copy", "E1944")?;
    cluster.ctl("snapshot import s3.stream copy")?;
    cluster.check("n2", "copy", "s3.log")?;

    let id =
        |snapshot: &str| cluster.json(&format!("snapshot show {snapshot}")).map(|json| json["id"].clone());
    for name in ["s1", "s2", "s3"] {
        let original = format!("source@{name}");
        let copy = format!("copy@{name}");
        assert!(!id(&original)?.is_null());
        assert_eq!(id(&original)?, id(&copy)?);
        let content = snapshot_content(&cluster, &original)?;
        assert!(!content.is_empty() && content == snapshot_content(&cluster, &copy)?, "{copy} differs");
    }

    // An increment never overwrites what a guest has written since the base was imported.
    cluster.ctl("snapshot import s1.stream modified")?;
    cluster.write("n3", "modified", "modified.log", 1, "")?;
    cluster.refused("snapshot import s2.stream modified", "E1944")?;
    cluster.check("n3", "modified", "modified.log")?;
    cluster.destroy()
}

fn is_held(cluster: &Cluster, volume: &str) -> Result<bool> {
    Ok(!cluster.show(volume)?["hold"].is_null())
}

/// Returns a socket that leads to the NBD socket of `n1`, but passes on only the first `limit` bytes of each client.
fn stalling_socket(cluster: &Cluster, limit: u64) -> Result<PathBuf> {
    let path = cluster.path("stalling.sock");
    let listener = UnixListener::bind(&path)?;
    let target = cluster.nbd_socket("n1");
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut client, _) = listener.accept()?;
            let mut server = UnixStream::connect(&target)?;
            let (mut replies, mut to_client) = (server.try_clone()?, client.try_clone()?);
            thread::spawn(move || io::copy(&mut replies, &mut to_client));
            thread::spawn(move || {
                // The connection to blockd must end with the client, however that ends.
                let _ = io::copy(&mut client.by_ref().take(limit), &mut server);
                let _ = io::copy(&mut client, &mut io::sink());
                server.shutdown(Shutdown::Both)
            });
        }
    });
    Ok(path)
}

#[test]
fn killed_increment_is_unusable_until_it_is_repeated_or_rolled_back() -> Result<()> {
    const SIZE: usize = 32 << 20;
    let cluster = Host::shared()?.cluster(1).start()?;
    let open = |export: &str| -> Result<Client> {
        Ok(Client::connect(&cluster.uri("n1", export).parse()?, Settings::default())?)
    };
    cluster.create_volume("v", "32MiB")?;
    cluster.ctl("snapshot create v@a")?;
    let mut source = open("v")?;
    source.write(0, &vec![1; SIZE])?;
    source.disconnect();
    cluster.ctl("snapshot create v@b")?;
    cluster.ctl("snapshot export v@a a")?;
    cluster.ctl("snapshot export v@b b --from a")?;
    cluster.ctl("snapshot import a copy")?;
    let stalling = stalling_socket(&cluster, SIZE as u64 / 4)?;

    for (remedy, byte) in
        [("volume rollback copy@a --no-safety-snapshot --yes", 0), ("snapshot import b copy", 1)]
    {
        // Through this socket, the import cannot finish before it is killed.
        let mut import = cluster.host().command("blockctl");
        import
            .arg("--endpoint")
            .arg(cluster.admin_socket("m1"))
            .words("snapshot import --nbd")
            .arg(&stalling);
        let import = import.arg(cluster.path("b")).arg("copy").start()?;
        wait_until("the hold", 60, || is_held(&cluster, "copy"))?;
        drop(import);
        cluster.wait("copy", "detached")?;
        assert!(open("copy").is_err());
        cluster.refused("snapshot create copy@mixed", "E2812")?;
        cluster.refused("volume clone copy mixed", "E2812")?;

        cluster.ctl(remedy)?;
        let mut guest = open("copy")?;
        assert!(guest.read(0, SIZE)? == vec![byte; SIZE], "wrong contents after {remedy}");
        guest.disconnect();
    }
    cluster.destroy()
}

#[test]
#[ignore = "takes a minute"]
fn twenty_snapshots_are_replicated_to_another_cluster() -> Result<()> {
    const SNAPSHOTS: u64 = 20;
    let host = Host::optimized()?;
    prerequisites::require(&["qemu-img", "qemu-io"])?;
    let source = host.cluster(3).drive_size("1GiB").start()?;
    let target = host.cluster(3).drive_size("1GiB").start()?;
    source.create_volume("v", "64MiB")?;
    let mut rng = TestRng::seed_from_u64(11);
    let equal = |original: u64, node: &str, copy: &str| {
        qemu::images_equal(&source.uri("n2", &format!("v@s{original}")), &target.uri(node, copy))
    };

    for round in 0..SNAPSHOTS {
        modify_randomly(&source, round, &mut rng)?;
        source.ctl(&format!("snapshot create v@s{round}"))?;
        let base = round.checked_sub(1).map_or(String::new(), |base| format!("--from v@s{base}"));
        let file = format!("s{round}.stream");
        source
            .command(&format!("snapshot export v@s{round} {base} --output"))
            .arg(target.path(&file))
            .run()?;

        // Damaged copies of the full stream and of one increment leave the target unchanged.
        if round == 0 || round == SNAPSHOTS / 2 {
            let stream = fs::read(target.path(&file))?;
            for _ in 0..12 {
                import_damaged(
                    &target,
                    &stream,
                    rng.random_range(0..stream.len()),
                    rng.random_range(0..8),
                    "copy",
                )?;
            }
            assert_eq!(target.volumes()?.len(), usize::from(round > 0));
            if round > 0 {
                assert_eq!(target.snapshots("copy")?.len() as u64, round);
                assert!(equal(round - 1, "n1", "copy")?, "a refused import changed the volume");
            }
        }
        target.ctl(&format!("snapshot import {file} copy"))?;
    }

    modify_randomly(&source, SNAPSHOTS, &mut rng)?;
    for round in 0..SNAPSHOTS {
        assert!(equal(round, "n3", &format!("copy@s{round}"))?, "snapshot {round} differs");
    }
    assert!(!equal(3, "n3", "copy@s4")?, "different snapshots compare equal, so nothing was tested");
    source.destroy()?;
    target.destroy()
}

/// Issues 30 writes, discards and zeroings of 512 B to 1 MiB to the volume `v`.
fn modify_randomly(cluster: &Cluster, round: u64, rng: &mut TestRng) -> Result<()> {
    const SECTOR: u64 = 512;
    let mut commands = Vec::new();
    for (index, max_sectors) in (0..30).zip([8, 128, 2048].into_iter().cycle()) {
        let len = rng.random_range(1..=max_sectors) * SECTOR;
        let offset = rng.random_range(0..(64 * MIB - len) / SECTOR) * SECTOR;
        commands.push(match rng.random_range(0..6) {
            0 => format!("discard {offset} {len}"),
            1 => format!("write -z -u {offset} {len}"),
            _ => format!("write -P {} {offset} {len}", 1 + (round * 30 + index) % 254),
        });
    }
    qemu::io(&cluster.uri("n1", "v"), &commands)
}
