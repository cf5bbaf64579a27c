//! Runs pgbench's default transactions on a mapped volume, or in a directory on the disk of the cluster's drives.
//!
//! Each turn has a new database, so that no checkpoint or vacuum of one system runs during the turn of another.

use crate::bench::results::{Sample, sample};
use crate::bench::scenario::Job;
use anyhow::{Context, Result};
use e2e::{Cluster, Json, Run, eventually, prerequisites, wait_until};
use rustix::process::Signal;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

/// The number of branches. Each transaction locks one, so it must not be below the number of clients.
const SCALE: usize = 10;
/// PostgreSQL refuses to run as root.
const POSTGRES_UID: u32 = 65534;
/// Runs a server as the user `$0` in the current directory, with its data on the device `$1` if there is one.
const SERVE: &str = r#"mkdir mnt
[ -z "$1" ] || mount "$1" mnt
chown "$0" mnt
bin=$(pg_config --bindir)
as_user="setpriv --reuid $0 --regid $0 --clear-groups --pdeathsig QUIT"
$as_user "$bin/initdb" --username bench --auth trust --no-locale mnt/data
exec $as_user "$bin/postgres" -D mnt/data -k "$PWD" -c listen_addresses= -c log_min_messages=fatal"#;

/// Maps `volume` on n1 with the default method, and measures on ext4. The job's depth is the number of clients.
pub fn on_volume(cluster: &Cluster, volume: &str, job: &Job) -> Result<Sample> {
    prerequisites::require(&["mke2fs"])?;
    // After a failure, stopping the cluster removes the device.
    let mut map = cluster.command(&format!("--format json volume attach --device {volume} --host n1"));
    let mapping = map.env("BLOCKD_LINK_DIR", cluster.path("dev")).outcome()?.success()?.json()?;
    let device = mapping.string("device")?;
    eprintln!("The volume is mapped as {device}");
    let options = "-q -F -t ext4 -E lazy_itable_init=0,lazy_journal_init=0";
    cluster.program("mke2fs").words(options).arg(device).run()?;
    let figures = measure(cluster, Some(device), job)?;
    eventually(60, || cluster.ctl(&format!("volume detach --device {volume} --host n1")))?;
    Ok(figures)
}

/// Measures on local files. The job's depth is the number of clients.
pub fn on_local_files(cluster: &Cluster, job: &Job) -> Result<Sample> {
    measure(cluster, None, job)
}

fn measure(cluster: &Cluster, device: Option<&str>, job: &Job) -> Result<Sample> {
    prerequisites::require(&["pgbench"])?;
    // The server's user must be able to reach its directory, but other users must not reach its socket.
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o711))?;
    let dir = tempfile::tempdir_in(cluster.path(""))?;
    fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
    chown(&dir, Some(POSTGRES_UID), None)?;

    // The mount is in a namespace of its own, so it ends with the server.
    let mut command = cluster.program("unshare");
    command.args(["--mount", "sh", "-ec", SERVE]).arg(POSTGRES_UID.to_string()).args(device);
    let mut server = command.current_dir(&dir).start()?;
    let client = |program: &str, args: &str| {
        let mut client = cluster.program(program);
        client
            .env("PGHOST", dir.path())
            .env("PGUSER", "bench")
            .env("PGDATABASE", "postgres")
            .words(args)
            .run()
    };
    wait_until("PostgreSQL to start", 600, || {
        server.ensure_running()?;
        Ok(client("pg_isready", "").is_ok())
    })?;
    client("pgbench", &format!("--initialize --quiet --scale {}", SCALE.max(job.depth)))?;
    client("psql", "-Xc CHECKPOINT")?;
    cluster.wait_for_idle_drives()?;
    let output = client("pgbench", &format!("--no-vacuum --client {} --time {}", job.depth, job.secs))?;
    server.signal(Signal::INT)?;
    server.wait()?.success()?;
    parse(&output).with_context(|| format!("pgbench printed no results: {output}"))
}

fn parse(output: &str) -> Option<Sample> {
    let figure = |prefix: &str| {
        output.lines().find_map(|line| line.strip_prefix(prefix)?.split(' ').next()?.parse::<f64>().ok())
    };
    Some(sample([("tps", figure("tps = ")?), ("transaction_ms", figure("latency average = ")?)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_need_both_the_rate_and_the_latency() {
        let output = "latency average = 1.250 ms\ninitial connection time = 3.1 ms\n\
                      tps = 800.000000 (without initial connection time)\n";
        assert_eq!(parse(output), Some(sample([("tps", 800.0), ("transaction_ms", 1.25)])));
        assert_eq!(parse("latency average = 1.250 ms\n"), None);
    }
}
