//! `cargo xtask bench proxmox`: the latency of the Proxmox VE storage plugin.
//!
//! As in Proxmox VE, each operation runs in a process of its own. The times include starting Perl.

use super::latency::{Limits, timed};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Run, prerequisites};
use std::time::Duration;

const ALLOCATIONS: usize = 50;
const CLONES: usize = 20;
/// The size of each disk: 32 GiB, in the plugin's unit.
const DISK_KIB: u64 = 32 << 20;
const BULK_LIMIT: Duration = Duration::from_secs(10);
const CALL_LIMIT: Duration = Duration::from_secs(1);
const STATUS_LIMIT: Duration = Duration::from_millis(500);

/// Single calls, in an order in which each has its prerequisites.
const CALLS: [(&str, &str); 7] = [
    ("allocate", "alloc(900)"),
    ("activate", "activate('vm-900-disk-0')"),
    ("list", "$PLUGIN->list_images($STORE, $SCFG)"),
    ("resize", "$PLUGIN->volume_resize($SCFG, $STORE, 'vm-900-disk-0', 1 << 30, 0)"),
    ("snapshot", "$PLUGIN->volume_snapshot($SCFG, $STORE, 'vm-900-disk-0', 's')"),
    ("rollback", "$PLUGIN->volume_snapshot_rollback($SCFG, $STORE, 'vm-900-disk-0', 's')"),
    ("free", "free('vm-900-disk-0')"),
];

pub fn run() -> Result<()> {
    prerequisites::require(&["prove"])?;
    let cluster = Host::optimized()?.cluster(3).drive_size("4GiB").start()?;
    let mut limits = Limits::default();
    let allocate = |vmid: usize| format!("alloc({vmid}, undef, {DISK_KIB})");

    let time = timed(|| call_all(&cluster, (100..).take(ALLOCATIONS).map(allocate)))?;
    limits.check(&format!("{ALLOCATIONS} allocations in parallel"), time, BULK_LIMIT);
    let time = timed(|| call_all(&cluster, [200; ALLOCATIONS].map(allocate)))?;
    limits.check(&format!("{ALLOCATIONS} allocations in parallel for one guest"), time, BULK_LIMIT);

    let time = timed(|| {
        call_all(&cluster, ["$PLUGIN->create_base($STORE, $SCFG, 'vm-100-disk-0')"])?;
        let clone = |vmid| format!("$PLUGIN->clone_image($SCFG, $STORE, 'base-100-disk-0', {vmid})");
        call_all(&cluster, (300..).take(CLONES).map(clone))
    })?;
    limits.check(&format!("a template and {CLONES} linked clones"), time, BULK_LIMIT);
    let volumes = cluster.volumes()?.len();
    ensure!(volumes == 2 * ALLOCATIONS + CLONES, "the plugin has created {volumes} volumes");

    for (name, code) in CALLS {
        limits.check(name, timed(|| call_all(&cluster, [code]))?, CALL_LIMIT);
    }
    limits.check("status", time_status(&cluster)?, STATUS_LIMIT);
    cluster.kill("m2 m3")?;
    limits.check("status without a quorum", time_status(&cluster)?, STATUS_LIMIT);
    cluster.destroy()?;
    limits.finish()
}

/// Runs pieces of Perl code in parallel. They can use the helpers of `crates/addons/proxmox/plugin/t/lib/TestCluster.pm`.
fn call_all(cluster: &Cluster, calls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    let start = |code: &str| cluster.with_proxmox_plugin("perl").args(["-MTestCluster", "-e", code]).start();
    let processes: Vec<_> = calls.into_iter().map(|code| start(code.as_ref())).collect::<Result<_>>()?;
    processes.into_iter().try_for_each(|process| process.wait()?.success().map(drop))
}

/// Measures `status` inside its process, because pvestatd keeps running.
fn time_status(cluster: &Cluster) -> Result<Duration> {
    let code = "use Time::HiRes 'time'; my $start = time; eval { $PLUGIN->status($STORE, $SCFG) }; print time - $start";
    let seconds = cluster.with_proxmox_plugin("perl").args(["-MTestCluster", "-e", code]).run()?;
    Ok(Duration::try_from_secs_f64(seconds.parse()?)?)
}
