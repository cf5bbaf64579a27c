//! PostgreSQL under pgbench, on ext4 on a mapped volume.
//!
//! The host maps the volume. The server is a program of this machine, which shares the host's kernel and devices.

use super::cluster::ctl;
use super::evidence;
use anyhow::{Context, Result, ensure};
use e2e::files::LoopDevice;
use e2e::{Json, Process, Run, eventually, wait_until};
use hosts::Host;
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// The index of the host that maps the volume.
pub const HOST: usize = 2;
const CLIENTS: u64 = 2;
/// Each transaction adds one amount to an account, a teller, a branch and the history, so all four sums are equal.
const DISTINCT_SUMS: &str = "SELECT count(*) FROM (SELECT sum(abalance) FROM pgbench_accounts
    UNION SELECT sum(tbalance) FROM pgbench_tellers UNION SELECT sum(bbalance) FROM pgbench_branches
    UNION SELECT coalesce(sum(delta), 0) FROM pgbench_history) AS sums";

pub struct Database {
    pgbench: Option<Process>,
    server: Option<Process>,
    dir: TempDir,
    /// The number of transactions that must exist, without those of the running pgbench.
    committed: u64,
    /// The numbers of transactions that queries have seen, each with a time in Unix milliseconds after its query.
    seen: Vec<(u64, u64)>,
}

impl Database {
    pub fn new() -> Result<Database> {
        // The server's user may be unable to reach TMPDIR.
        let dir = tempfile::tempdir_in("/tmp")?;
        Ok(Database { pgbench: None, server: None, dir, committed: 0, seen: Vec::new() })
    }

    /// Formats the volume `db`, and starts the server and its clients.
    pub fn create(&mut self, host: &Host) -> Result<()> {
        self.start_server(&attach(host)?, "create")?;
        self.client("timeout").words("300 pgbench --initialize --quiet").run()?;
        self.query("CREATE EXTENSION amcheck")?;
        self.start_clients()
    }

    /// Removes the device under the running server, which loses all that the server has not flushed.
    pub fn crash(&mut self, host: &Host) -> Result<()> {
        self.wait_for_commits()?;
        ctl(host, "volume detach --device db --disconnect")?;
        self.stop()
    }

    /// Ends the server, whose device is gone, and counts the transactions that its clients saw acknowledged.
    pub fn stop(&mut self) -> Result<()> {
        self.stop_server()?;
        let outcome = self.pgbench.take().context("pgbench is not running")?.wait()?;
        let report = outcome.text();
        let count =
            report.lines().find_map(|line| line.strip_prefix("number of transactions actually processed: "));
        self.committed +=
            count.with_context(|| format!("pgbench printed no count: {outcome}"))?.parse::<u64>()?;
        Ok(())
    }

    /// Starts the server after a crash, checks its contents, and starts the clients.
    pub fn recover(&mut self, host: &Host) -> Result<()> {
        self.start_server(&attach(host)?, "recover")?;
        let found = self.transactions()?;
        // Each client may have had a commit in flight.
        ensure!(
            (self.committed..=self.committed + CLIENTS).contains(&found),
            "PostgreSQL has acknowledged {} transactions, but holds {found}",
            self.committed
        );
        self.check_consistency()?;
        self.committed = found;
        evidence::note(&format!("PostgreSQL has recovered all {found} transactions"))?;
        self.start_clients()
    }

    /// Fails unless the clients are running and make progress.
    pub fn wait_for_commits(&mut self) -> Result<()> {
        self.pgbench.as_mut().context("pgbench is not running")?.ensure_running()?;
        let before = self.transactions()?;
        self.seen.push((evidence::now_ms()?, before));
        wait_until("PostgreSQL to commit", 120, || Ok(self.transactions()? > before))
    }

    /// Starts a second server on a restored `image`, which must have all that was committed before the Unix time `taken_ms`.
    pub fn check_image(&self, image: &Path, taken_ms: u64) -> Result<()> {
        let device = LoopDevice::new(image, "")?;
        let mut copy = Database::new()?;
        copy.start_server(&device.path, "recover")?;
        copy.check_consistency()?;
        let found = copy.transactions()?;
        copy.stop_server()?;

        let earlier = self.seen.iter().rfind(|(time_ms, _)| *time_ms < taken_ms);
        let least = earlier.map_or(0, |(_, count)| *count);
        ensure!(
            found >= least,
            "the copy of the database has {found} transactions instead of at least {least}"
        );
        Ok(())
    }

    fn check_consistency(&self) -> Result<()> {
        ensure!(self.query(DISTINCT_SUMS)? == "1", "the balances in PostgreSQL do not add up");
        self.query("SELECT bt_index_check('pgbench_accounts_pkey', true)").map(drop)
    }

    fn stop_server(&mut self) -> Result<()> {
        let server = self.server.as_mut().context("PostgreSQL is not running")?;
        // The server ends by itself when it cannot write its log.
        if server.is_running()? {
            server.signal(Signal::QUIT)?;
        }
        wait_until("PostgreSQL to exit", 120, || Ok(!server.is_running()?))
    }

    fn start_server(&mut self, device: &str, mode: &str) -> Result<()> {
        let log = evidence::append_to("postgres.log")?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", include_str!("postgres.sh"), "sh", device, mode]);
        command.current_dir(&self.dir).stdout(log.try_clone()?).stderr(log);
        let mut probe = self.client("pg_isready");
        let server = self.server.insert(command.start_uncaptured()?);
        wait_until("PostgreSQL to start", 300, || {
            ensure!(server.is_running()?, "PostgreSQL has exited; see postgres.log");
            Ok(probe.run().is_ok())
        })
    }

    fn start_clients(&mut self) -> Result<()> {
        // Without --no-vacuum, pgbench would empty the history.
        let options = format!("--no-vacuum --client {CLIENTS} --rate 20 --time 86400");
        self.pgbench = Some(self.client("pgbench").words(&options).start()?);
        Ok(())
    }

    fn transactions(&self) -> Result<u64> {
        Ok(self.query("SELECT count(*) FROM pgbench_history")?.parse()?)
    }

    fn query(&self, sql: &str) -> Result<String> {
        Ok(self.client("timeout").words("120 psql -XAtc").arg(sql).run()?.trim().to_owned())
    }

    fn client(&self, program: &str) -> Command {
        let mut client = Command::new(program);
        client.env("PGHOST", self.dir.path()).env("PGUSER", "soak").env("PGDATABASE", "postgres");
        client
    }
}

/// Maps the volume `db`, and returns the path of its device.
fn attach(host: &Host) -> Result<String> {
    host.create_fuse_and_loop_nodes()?;
    let mapping = eventually(120, || ctl(host, "volume attach --device db --method fuse --no-scan"))?;
    Ok(mapping.string("device")?.to_owned())
}
