//! Failure scenarios that both the tests and `cargo xtask bench failover` run.

use crate::{Cluster, Host, fio, prerequisites, qemu, send_signal};
use anyhow::Result;
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// The volume that the scenarios use.
pub const VOLUME: &str = "v";
const LOG: &str = "scenario.log";

/// A cluster with the volume [`VOLUME`], and the failures that can be inflicted on it.
///
/// Each scenario fails if the guest sees an error or loses data, and returns how long the guest had to wait. The
/// tests ignore that time; the benchmark compares it with a target. A scenario leaves the cluster healthy.
pub struct Scenarios {
    /// The cluster.
    pub cluster: Cluster,
    /// The number of writes that a guest completes before a fault, and again after it.
    writes: u64,
}

impl Scenarios {
    /// Starts seven nodes from optimized binaries, with a volume of the given size.
    pub fn long(volume_size: &str) -> Result<Scenarios> {
        let host = Host::optimized()?;
        prerequisites::require(&["fio", "qemu-io"])?;
        let cluster = host.cluster(7).drive_size("2GiB").start()?;
        cluster.create_volume(VOLUME, volume_size)?;
        Ok(Scenarios { cluster, writes: 10_000 })
    }

    /// Starts three nodes from debug binaries, for the default tests.
    pub fn short() -> Result<Scenarios> {
        let cluster = Host::shared()?.cluster(3).start()?;
        cluster.create_volume(VOLUME, "64MiB")?;
        Ok(Scenarios { cluster, writes: 300 })
    }

    /// Restarts all stopped daemons, checks the scenario's writes through `reader` and removes their log.
    fn recover_and_check(&self, reader: &str) -> Result<()> {
        let cluster = &self.cluster;
        cluster.start("all")?;
        cluster.wait(VOLUME, "healthy")?;
        cluster.check(reader, VOLUME, LOG)?;
        Ok(std::fs::remove_file(cluster.path(LOG))?)
    }

    /// Kills a replica's node during a minute of verifying fio. Returns the latency of the slowest request.
    pub fn kill_replica_under_fio(&self) -> Result<Duration> {
        let cluster = &self.cluster;
        let victim = cluster.remote_replica(VOLUME)?;
        let used_before = cluster.used_bytes()?;
        let guest = cluster.fio("n1", VOLUME, &format!("{} --size=256m --runtime=60", fio::MIXED_VERIFY))?;
        crate::wait_until("fio to write", 30, || Ok(cluster.used_bytes()? > used_before))?;
        cluster.kill(&victim)?;
        let stats = guest.finish()?;
        cluster.wait_until_degraded(VOLUME, &victim)?;
        cluster.start(&victim)?;
        cluster.wait(VOLUME, "healthy")?;
        cluster.verify(VOLUME)?;
        Ok(stats.longest_request)
    }

    /// Sends `signal` to a replica's node and to the daemons in `also`. Returns the latency of the slowest write
    /// or flush.
    pub fn fail_replica(&self, signal: &str, also: &str) -> Result<Duration> {
        let cluster = &self.cluster;
        let victim = cluster.remote_replica(VOLUME)?;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "--secs 15")?;
        guest.wait_for_writes(self.writes)?;
        cluster.signal(&format!("{victim} {also}"), signal)?;
        guest.wait_for_writes(1)?;
        let report = guest.finish()?;
        self.recover_and_check("n1")?;
        Ok(report.longest_request)
    }

    /// Suspends a replica's process for `duration`. Returns whether the guest's session has kept all replicas in-sync.
    pub fn stall_replica(&self, duration: Duration) -> Result<bool> {
        let cluster = &self.cluster;
        let victim = u32::try_from(cluster.pid(&cluster.remote_replica(VOLUME)?)?)?;
        let drops = || {
            std::fs::read_to_string(cluster.dir().join("n1/log"))
                .map(|log| log.matches("marking copies stale").count())
        };
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "")?;
        guest.wait_for_writes(self.writes)?;
        // After a late response, as in an earlier scenario, links rely on the long timeouts for two seconds.
        std::thread::sleep(Duration::from_secs(2));
        let drops_before = drops()?;
        // Starting blockctl for each signal would prolong the stall.
        send_signal(victim, Signal::STOP)?;
        std::thread::sleep(duration);
        send_signal(victim, Signal::CONT)?;
        guest.wait_for_writes(self.writes)?;
        guest.stop()?;
        let stayed_in_sync = drops()? == drops_before;
        self.recover_and_check("n1")?;
        Ok(stayed_in_sync)
    }

    /// Sends `signal` to the guest's node and to the daemons in `also`. Returns the time until a new guest has
    /// completed a write on another node.
    pub fn take_over_for_writing(&self, signal: &str, also: &str) -> Result<Duration> {
        let cluster = &self.cluster;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "--span 32MiB")?;
        guest.wait_for_writes(self.writes)?;
        let start = Instant::now();
        cluster.signal(&format!("n1 {also}"), signal)?;
        self.write_once("n2")?;
        let takeover = start.elapsed();
        // The guest of a stopped node stays blocked until that node resumes.
        cluster.start("all")?;
        guest.expect_fencing()?;
        self.recover_and_check("n2")?;
        Ok(takeover)
    }

    /// Kills the guest's node and checks the data on another node while the first is still down. Returns the time
    /// until the first read there has completed.
    pub fn take_over_for_reading(&self) -> Result<Duration> {
        let cluster = &self.cluster;
        let reader = cluster.remote_replica(VOLUME)?;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "")?;
        guest.wait_for_writes(self.writes)?;
        let start = Instant::now();
        cluster.kill("n1")?;
        qemu::io_read_only(&cluster.uri(&reader, VOLUME), &["read 0 4k"])?;
        let takeover = start.elapsed();
        guest.expect_disconnect()?;
        cluster.check(&reader, VOLUME, LOG)?;
        self.recover_and_check(&reader)?;
        Ok(takeover)
    }

    /// Moves the volume between nodes ten times, each guest starting as soon as the previous one has
    /// disconnected. Returns the longest time from a guest's start to the end of its first write.
    pub fn hand_over(&self) -> Result<Duration> {
        let cluster = &self.cluster;
        self.write_once("n1")?;
        let mut longest = Duration::ZERO;
        for node in cluster.nodes()[1..].iter().cycle().take(10) {
            let start = Instant::now();
            self.write_once(node)?;
            longest = longest.max(start.elapsed());
        }
        Ok(longest)
    }

    /// Writes one block beyond the span that [`Scenarios::take_over_for_writing`] checks.
    fn write_once(&self, node: &str) -> Result<()> {
        qemu::io(&self.cluster.uri(node, VOLUME), &["write -P 7 48M 4k"])
    }

    /// Kills and restarts the blockd of a guest that reconnects. Returns the guest's longest stall, less the time
    /// that the kill took.
    pub fn restart_after_crash(&self) -> Result<Duration> {
        let cluster = &self.cluster;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "--reconnect")?;
        guest.wait_for_writes(self.writes)?;
        let start = Instant::now();
        cluster.kill("n1")?;
        let kill_time = start.elapsed();
        cluster.start("n1")?;
        guest.wait_for_writes(self.writes)?;
        let progress = guest.stop()?;
        self.recover_and_check("n1")?;
        Ok(progress.longest_gap.saturating_sub(kill_time))
    }

    /// Gracefully restarts `nodes` one at a time under a guest on `n1`. Returns the guest's longest stall, less
    /// the downtime of its own node.
    pub fn rolling_restart(&self, nodes: &[String]) -> Result<Duration> {
        let cluster = &self.cluster;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "--reconnect --depth 8")?;
        guest.wait_for_writes(self.writes)?;
        let mut own_downtime = Duration::ZERO;
        for node in nodes {
            let start = Instant::now();
            cluster.signal(node, "TERM")?;
            if node == "n1" {
                cluster.start(node)?;
                own_downtime = start.elapsed();
            } else {
                // The node must miss writes, so that its return involves a resync.
                guest.wait_for_writes(self.writes)?;
                cluster.start(node)?;
            }
            cluster.wait(VOLUME, "healthy")?;
        }
        guest.wait_for_writes(self.writes)?;
        let progress = guest.stop()?;
        self.recover_and_check("n1")?;
        cluster.verify(VOLUME)?;
        Ok(progress.longest_gap.saturating_sub(own_downtime))
    }

    /// Kills metad's leader under a guest, then creates a volume. Returns the guest's longest stall and the time
    /// until the new volume was healthy.
    pub fn kill_metad_leader(&self) -> Result<(Duration, Duration)> {
        let cluster = &self.cluster;
        let mut guest = cluster.start_load("n1", VOLUME, LOG, "")?;
        guest.wait_for_writes(self.writes)?;
        cluster.kill("metad-leader")?;
        let start = Instant::now();
        cluster.create_volume("after-election", "64MiB")?;
        let creation = start.elapsed();
        guest.wait_for_writes(self.writes)?;
        let progress = guest.stop()?;
        self.recover_and_check("n1")?;
        Ok((progress.longest_gap, creation))
    }
}
