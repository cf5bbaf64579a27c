//! A database's group snapshot and rewind history, and many volumes at once.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::requests::{self, Claim, Use};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Process, Run, eventually, prerequisites, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Instant, UNIX_EPOCH};

/// PostgreSQL refuses to run as root.
const POSTGRES_UID: u32 = 65534;

/// A PostgreSQL server with its data and its WAL on two volumes.
struct Database<'a> {
    cluster: &'a Cluster,
    /// The directory for the server's socket and log.
    dir: PathBuf,
    server: Child,
}

/// Returns a command that runs a program of PostgreSQL, which Debian does not put on the `PATH`.
fn postgres_program(cluster: &Cluster, name: &str) -> Result<Command> {
    let bin_dir = cluster.program("pg_config").arg("--bindir").run()?;
    let mut command = cluster.program(&format!("{}/{name}", bin_dir.trim()));
    command.uid(POSTGRES_UID).gid(POSTGRES_UID).env("PGUSER", "test").env("PGDATABASE", "postgres");
    Ok(command)
}

impl<'a> Database<'a> {
    /// Starts the server, after creating the database if the volumes are empty.
    fn start(cluster: &'a Cluster, [data, wal]: &[Use; 2]) -> Result<Database<'a>> {
        let dir = cluster.path(&format!("postgres-{}", data.claim.name));
        fs::create_dir(&dir)?;
        [&dir, &data.target, &wal.target]
            .iter()
            .try_for_each(|path| chown(path, Some(POSTGRES_UID), Some(POSTGRES_UID)))?;
        let data = data.target.join("data");
        let wal = wal.target.join("wal");
        if data.exists() {
            // These refer to the server that is still running on the original volumes.
            ["postmaster.pid", "pg_wal"].iter().try_for_each(|name| fs::remove_file(data.join(name)))?;
            symlink(&wal, data.join("pg_wal"))?;
        } else {
            postgres_program(cluster, "initdb")?
                .words("-U test --data-checksums -D")
                .arg(&data)
                .arg("-X")
                .arg(&wal)
                .run()?;
        }
        let mut server = postgres_program(cluster, "postgres")?;
        server.arg("-D").arg(&data).arg("-k").arg(&dir).words("-c listen_addresses= -c shared_buffers=2MB");
        let database =
            Database { cluster, server: server.stderr(File::create(dir.join("log"))?).spawn()?, dir };
        eventually(120, || database.number("SELECT 1"))?;
        Ok(database)
    }

    fn client(&self, program: &str) -> Result<Command> {
        let mut command = postgres_program(self.cluster, program)?;
        command.env("PGHOST", &self.dir);
        Ok(command)
    }

    fn number(&self, query: &str) -> Result<i64> {
        Ok(self.client("psql")?.args(["-XAtc", query]).run()?.trim().parse()?)
    }

    fn transactions(&self) -> Result<i64> {
        self.number("SELECT count(*) FROM pgbench_history")
    }

    /// Waits until `load` has committed a thousand more transactions, and returns their total.
    fn wait_for_progress(&self, load: &mut Process) -> Result<i64> {
        let goal = self.transactions()? + 1000;
        wait_until("transactions", 600, || {
            load.ensure_running().and_then(|()| Ok(self.transactions()? >= goal))
        })?;
        self.transactions()
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        // After SIGQUIT, the server ends its children, which would otherwise keep the volumes busy.
        let _ = e2e::send_signal(self.server.id(), Signal::QUIT);
        let _ = self.server.wait();
    }
}

#[test]
#[ignore = "takes minutes and needs PostgreSQL"]
fn postgresql_recovers_from_a_group_snapshot_taken_under_load() -> Result<()> {
    ensure!(can_mount()?, "cannot mount volumes here");
    prerequisites::require(&["pgbench"])?;
    let cluster = start_cluster(&Host::exclusive()?, "1GiB")?;
    fs::set_permissions(cluster.path(""), fs::Permissions::from_mode(0o755))?;
    let controller = Plugin::controller(&cluster)?;
    let first = Worker::start(&cluster, "n1")?;
    let second = Worker::start(&cluster, "n2")?;
    let [data, wal] = [("data", "ext4"), ("wal", "xfs")].map(|(name, kind)| {
        let claim = Claim::new(name, kind);
        controller.call(claim.create(512))?;
        claim.on(&first)?.start(&controller)
    });
    let volumes = [data?, wal?];
    let original = Database::start(&cluster, &volumes)?;
    original.client("pgbench")?.words("--initialize --quiet --scale 2").run()?;
    let mut load = original.client("pgbench")?.words("--client 4 --time 3600 --no-vacuum").start()?;
    let before = original.wait_for_progress(&mut load)?;
    let group = controller
        .call(requests::create_group("backup", &["data", "wal"]))?
        .group_snapshot
        .context("none")?;
    let after = original.wait_for_progress(&mut load)?;
    drop((load, original));

    let [data, wal] = volumes.each_ref().map(|volume| {
        let claim = Claim::new(&format!("restored-{}", volume.claim.name), volume.claim.kind);
        let snapshot = group.snapshots.iter().find(|snapshot| snapshot.source_volume_id == volume.claim.name);
        controller.call(claim.restore(snapshot.context("the group lacks a member")?, 512))?;
        claim.on(&second)?.start(&controller)
    });
    let restored_volumes = [data?, wal?];
    let restored = Database::start(&cluster, &restored_volumes)?;
    assert!(fs::read_to_string(restored.dir.join("log"))?.contains("redo done"));
    let recovered = restored.transactions()?;
    let total = restored.number("SELECT sum(delta) FROM pgbench_history")?;
    println!(
        "{before} transactions before the snapshot, {recovered} recovered, {after} at the end; balance {total}"
    );
    assert!((before..after).contains(&recovered));
    for (column, table) in [("abalance", "accounts"), ("tbalance", "tellers"), ("bbalance", "branches")] {
        assert_eq!(restored.number(&format!("SELECT sum({column}) FROM pgbench_{table}"))?, total, "{table}");
    }
    drop(restored);

    for volume in volumes.iter().chain(&restored_volumes) {
        volume.stop(&controller)?;
        controller.call(volume.claim.delete())?;
    }
    controller.call(requests::delete_group(&group))?;
    check_empty(&cluster, &[&first, &second])?;
    drop((controller, first, second));
    cluster.destroy()
}

/// Runs pgbench for a whole number of minutes, so that it meets as many seals. Returns the transactions per second.
fn throughput(database: &Database, minutes: i64) -> Result<i64> {
    let before = database.transactions()?;
    database.client("pgbench")?.words(&format!("--client 4 --no-vacuum --time {}", minutes * 60)).run()?;
    Ok((database.transactions()? - before) / (minutes * 60))
}

/// Waits until the volume `data` has the state of a minute that begins after this call, and returns its start.
fn next_minute(cluster: &Cluster) -> Result<u64> {
    let called_ms = UNIX_EPOCH.elapsed()?.as_millis();
    eventually(200, || {
        let last_ms =
            cluster.show("data")?.list("rewind/ranges")?.last().context("no minute")?.uint("last_ms")?;
        ensure!(u128::from(last_ms) > called_ms, "no new minute");
        Ok(last_ms)
    })
}

/// Switches the history on, and prints its cost in throughput and in space.
fn measure_rewind(cluster: &Cluster, database: &Database) -> Result<()> {
    let minutes: i64 = std::env::var("BLOCKD_REWIND_MINUTES").map_or(Ok(1), |text| text.parse())?;
    let without = throughput(database, minutes)?;
    for volume in ["data", "wal"] {
        cluster.ctl(&format!("volume label {volume} guest=db"))?;
    }
    cluster.ctl("plan set db --for guest:db --rewind 24h")?;
    next_minute(cluster)?;
    let written = || cluster.node_metric("n1", "blockd_drive_data_written_bytes_total");
    let before = written()?;
    let with = throughput(database, minutes)?;
    let written = written()? - before;
    let space = |volume: &str| cluster.json(&format!("volume show --space {volume}"))?.uint("history_bytes");
    let history = space("data")? + space("wal")?;
    println!("{without} transactions per second without rewind, and {with} with it, for {minutes} min each");
    println!("per copy: {} KiB written, {} KiB of history", written >> 10, history >> 10);
    ensure!((1..=written * 3 / 2).contains(&history), "the history's space is out of proportion");
    Ok(())
}

#[test]
#[ignore = "takes minutes and needs PostgreSQL"]
fn a_dropped_table_is_recovered_from_the_minute_before() -> Result<()> {
    ensure!(can_mount()?, "cannot mount volumes here");
    prerequisites::require(&["pgbench"])?;
    let cluster = start_cluster(&Host::exclusive()?, "4GiB")?;
    fs::set_permissions(cluster.path(""), fs::Permissions::from_mode(0o755))?;
    let controller = Plugin::controller(&cluster)?;
    let worker = Worker::start(&cluster, "n1")?;
    let [data, wal] = ["data", "wal"].map(|name| {
        let claim = Claim::new(name, "ext4");
        controller.call(claim.create(2048))?;
        claim.on(&worker)?.start(&controller)
    });
    let volumes = [data?, wal?];
    let original = Database::start(&cluster, &volumes)?;
    original.client("pgbench")?.words("--initialize --quiet --scale 10").run()?;
    measure_rewind(&cluster, &original)?;

    let mut load = original.client("pgbench")?.words("--client 4 --time 3600 --no-vacuum").start()?;
    let before = original.wait_for_progress(&mut load)?;
    let minute = proto::text::format_minute(next_minute(&cluster)?);
    let after = original.wait_for_progress(&mut load)?;
    drop(load);
    original.client("psql")?.args(["-Xc", "DROP TABLE pgbench_accounts", "-c", "CHECKPOINT"]).run()?;
    ensure!(original.number("SELECT count(*) FROM pgbench_accounts").is_err());

    cluster.ctl(&format!("restore db {minute} --as old"))?;
    drop(original);
    let [data, wal] = ["old-disk-0", "old-disk-1"].map(|name| {
        cluster.ctl(&format!("volume grant {name} k8s"))?;
        Claim::new(name, "ext4").on(&worker)?.start(&controller)
    });
    let clones = [data?, wal?];
    let restored = Database::start(&cluster, &clones)?;
    assert!((before..after).contains(&restored.transactions()?));
    assert_eq!(restored.number("SELECT count(*) FROM pgbench_accounts")?, 1_000_000);
    let total = restored.number("SELECT sum(delta) FROM pgbench_history")?;
    assert_eq!(restored.number("SELECT sum(abalance) FROM pgbench_accounts")?, total);
    drop(restored);

    for volume in clones.iter().chain(&volumes) {
        volume.stop(&controller)?;
        controller.call(volume.claim.delete())?;
    }
    check_empty(&cluster, &[&worker])?;
    drop((controller, worker));
    cluster.destroy()
}

/// Runs `step` for each item on a thread of its own. No call is retried.
fn in_parallel<T: Sync>(name: &str, items: &[T], step: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let start = Instant::now();
    let errors: Vec<anyhow::Error> = std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| step(item))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("no panic").err()).collect()
    });
    println!("{name}: {:.1?}", start.elapsed());
    ensure!(errors.is_empty(), "{name}: {} errors, the first of which is {:#}", errors.len(), errors[0]);
    Ok(())
}

#[test]
#[ignore = "takes minutes"]
fn two_hundred_volumes_are_created_published_and_deleted_in_parallel() -> Result<()> {
    ensure!(can_mount()?, "cannot mount volumes here");
    let cluster = start_cluster(&Host::exclusive()?, "1GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let workers =
        [Worker::start(&cluster, "n1")?, Worker::start(&cluster, "n2")?, Worker::start(&cluster, "n3")?];
    let pods = (0..200).map(|number| {
        let kind = if number % 2 == 0 { "ext4" } else { "block" };
        Claim::new(&format!("pvc-{number}"), kind).on(&workers[number % workers.len()])
    });
    let pods = pods.collect::<Result<Vec<_>>>()?;
    in_parallel("create", &pods, |pod| controller.call(pod.claim.create(16)).map(drop))?;
    in_parallel("publish and write", &pods, |pod| pod.clone().start(&controller)?.write(1))?;
    assert_eq!(workers.iter().map(|worker| worker.mapped().len()).sum::<usize>(), pods.len());
    in_parallel("unpublish", &pods, |pod| pod.stop(&controller))?;
    in_parallel("delete", &pods, |pod| controller.call(pod.claim.delete()).map(drop))?;
    check_empty(&cluster, &workers.each_ref())?;
    drop((controller, workers));
    cluster.destroy()
}
