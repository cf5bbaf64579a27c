//! The benchmarks that compare durations with fixed limits: `failover`, `control` and `simulator`.

use anyhow::{Result, ensure};
use e2e::failover::Scenarios;
use e2e::qemu::StorageDaemon;
use e2e::{Host, Run, binaries, prerequisites, restart, wait_until};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Prints durations beside their limits and counts those that exceed them.
#[derive(Default)]
pub struct Limits {
    missed: u32,
}

impl Limits {
    pub fn check(&mut self, name: &str, measured: Duration, limit: Duration) {
        let verdict = if measured <= limit { "met" } else { "MISSED" };
        println!("{name:<60}{measured:>10.1?}   target {limit:?}: {verdict}");
        self.missed += u32::from(measured > limit);
    }

    /// Records a target that is not a duration.
    pub fn require(&mut self, name: &str, is_met: bool) {
        println!("{name:<73}{}", if is_met { "met" } else { "MISSED" });
        self.missed += u32::from(!is_met);
    }

    /// Fails if any limit was exceeded.
    pub fn finish(self) -> Result<()> {
        ensure!(self.missed == 0, "targets missed: {}", self.missed);
        Ok(())
    }
}

/// Runs `work` and returns how long it took.
pub fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<Duration> {
    let start = Instant::now();
    work().map(|_| start.elapsed())
}

/// A killed process is noticed at once, because its connections close. A hung node, simulated with SIGSTOP,
/// is noticed only by a timeout.
pub fn failover() -> Result<()> {
    let mut limits = Limits::default();
    let scenarios = Scenarios::long("1GiB")?;
    limits.check("stall: replica killed under fio", scenarios.kill_replica_under_fio()?, SECOND);
    let nodes = scenarios.cluster.nodes();
    for (name, nodes) in [("other nodes", &nodes[1..]), ("own node, beyond its downtime", &nodes[..1])] {
        let stall = scenarios.rolling_restart(nodes)?;
        limits.check(&format!("stall: graceful restart of the {name}"), stall, SECOND);
    }
    scenarios.cluster.destroy()?;

    let scenarios = Scenarios::long("256MiB")?;
    let faults = [
        ("killed", "KILL", "", Duration::from_millis(100)),
        ("hung", "STOP", "", Duration::from_millis(1200)),
        ("hung together with the metad leader", "STOP", "metad-leader", 5 * SECOND),
    ];
    for (name, signal, also, limit) in faults {
        limits.check(&format!("stall: replica {name}"), scenarios.fail_replica(signal, also)?, limit);
    }
    for (ms, expected) in [(1500, false), (800, true)] {
        let stayed = scenarios.stall_replica(Duration::from_millis(ms))?;
        let outcome = if expected { "stays in-sync" } else { "is dropped" };
        limits.require(&format!("a replica that stalls for {ms} ms {outcome}"), stayed == expected);
    }
    limits.check("clean handover, longest of ten", scenarios.hand_over()?, Duration::from_millis(200));
    for (name, signal, also, _) in faults {
        let takeover = scenarios.take_over_for_writing(signal, also)?;
        limits.check(&format!("takeover: guest's node {name}"), takeover, 6 * SECOND);
    }
    limits.check("takeover by a reader", scenarios.take_over_for_reading()?, 6 * SECOND);
    limits.check("stall: own blockd killed and restarted", scenarios.restart_after_crash()?, SECOND);
    let (stall, creation) = scenarios.kill_metad_leader()?;
    limits.check("stall: metad leader killed", stall, Duration::from_millis(100));
    limits.check("volume created after the metad leader was killed", creation, 5 * SECOND);
    scenarios.cluster.destroy()?;

    let pauses = restart::under_load(&Host::optimized()?, 5)?;
    limits.check("stall: restart behind a held socket, on that node", pauses.local, 2 * SECOND);
    limits.check("stall: restart behind a held socket, on another node", pauses.remote, 2 * SECOND);
    limits.finish()
}

pub fn control() -> Result<()> {
    prerequisites::require(&["qemu-storage-daemon", "qemu-io"])?;
    let mut limits = Limits::default();
    let cluster = Host::optimized()?.cluster(3).drive_size("1GiB").start()?;
    cluster.create_volume("v", "64MiB")?;
    cluster.write("n1", "v", "v.log", 2, "--span 32MiB")?;
    cluster.ctl("snapshot create v@a")?;
    let cloning = timed(|| {
        for number in 0..100 {
            cluster.ctl(&format!("volume clone v@a clone{number} --no-wait"))?;
        }
        (0..100).try_for_each(|number| cluster.wait(&format!("clone{number}"), "ready"))
    })?;
    limits.check("100 clones, until all are ready", cloning, 10 * SECOND);

    let mut source = StorageDaemon::start(&cluster, "n1", "v")?;
    source.io(&["write -P 1 0 2M"])?;
    cluster.ctl("volume migrate v --to n2")?;
    let mut target = StorageDaemon::start(&cluster, "n2", "v")?;
    let handover = timed(|| target.io(&["write -P 2 8k 4k", "read -P 1 4k 4k"]))?;
    limits.check("first write on a migration's target, including qemu-io", handover, SECOND);
    drop((source, target));

    cluster.write("n1", "clone0", "clone0.log", 1, "--span 16MiB")?;
    cluster.ctl("snapshot create clone0@a")?;
    cluster.wait("clone0", "detached")?;
    cluster.kill("n3")?;
    for (name, volume) in [("an empty volume", "clone1"), ("a volume with a snapshot", "clone0")] {
        let deletion = timed(|| cluster.ctl(&format!("volume delete {volume} --with-snapshots --yes")))?;
        limits.check(&format!("deletion of {name} while a node is down"), deletion, 3 * SECOND);
    }
    cluster.destroy()?;

    let cluster = Host::optimized()?.cluster(3).start()?;
    cluster.create_volume("allocated", "16MiB")?;
    cluster.create_volume("large", "1GiB")?;
    cluster.write("n2", "allocated", "allocated.log", 3, "--span 4MiB")?;
    wait_until("a write to fail", 120, || Ok(cluster.try_write("n1", "large", "large.log", 3)?.errors > 0))?;
    let mut guest = cluster.start_load("n2", "allocated", "allocated.log", "--span 4MiB")?;
    limits.check("170 overwrites on full drives", timed(|| guest.wait_for_writes(170))?, SECOND);
    guest.stop()?;
    cluster.destroy()?;
    limits.finish()
}

pub fn simulator() -> Result<()> {
    let mut limits = Limits::default();
    for (args, minutes) in [("--seeds 1000", 3), ("--seeds 3000 --snapshots", 10), ("--seeds 10000", 30)] {
        let mut simulator = binaries::simulator(true)?;
        limits.check(&format!("sim {args}"), timed(|| simulator.words(args).run())?, minutes * MINUTE);
    }
    limits.finish()
}
