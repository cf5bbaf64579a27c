//! `cargo xtask demo`: starts a local cluster, kills a node under load and shows that no write is lost.
//!
//! On a terminal the cluster then stays up until the user presses Ctrl-C.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, settled};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::IsTerminal;
use std::time::Instant;

const NODES: u32 = 7;
/// Enough for the journals and three replicas of the data.
const REQUIRED_SPACE_MIB: u64 = 2048;
/// The number of writes before the node is killed, and again after it.
const WRITES: u64 = 3_000;

pub fn run() -> Result<()> {
    ensure_free_space()?;
    eprintln!("Building blockd. The first build takes several minutes.");
    let host = Host::minimal()?;

    // From here on, a signal must not end this process before it has removed the cluster.
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    let start = Instant::now();
    let cluster = host.cluster(NODES).drive_size("1GiB").start()?;
    println!("\n1. Started {NODES} storage nodes and 3 metadata servers in {:.1?}.", start.elapsed());
    let login_link = login_link(&cluster)?;
    println!("   Watch it in the dashboard: {login_link}");

    let result = demonstrate_node_failure(&cluster);
    // Ctrl-C also ends the client that is running at that moment, which is not a failure of the cluster.
    let interrupted = signals.pending().next().is_some();
    if !interrupted {
        result?;
        if std::io::stdin().is_terminal() && std::io::stdout().is_terminal() {
            print_suggestions(&cluster, &login_link);
            signals.forever().next();
        }
    }
    println!("\nStopping the cluster and removing its files. This can take a minute on a slow disk.");
    cluster.destroy()?;
    println!("Done.");
    ensure!(!interrupted, "the demo was interrupted");
    Ok(())
}

fn login_link(cluster: &Cluster) -> Result<String> {
    let status = cluster.json("dev status")?;
    Ok(format!("{}/#token={}", status.string("dashboard")?, status.string("dashboard_token")?))
}

fn demonstrate_node_failure(cluster: &Cluster) -> Result<()> {
    cluster.create_volume("demo", "512MiB")?;
    println!("2. Created the volume demo (512 MiB, 3 replicas).");

    let mut guest = cluster.start_load("n1", "demo", "demo.log", "")?;
    guest.wait_for_writes(WRITES)?;
    let victim = cluster.remote_replica("demo")?;
    cluster.kill(&victim)?;
    println!("3. Killed {victim}, which holds a replica, while a client was writing through NBD on n1.");
    guest.wait_for_writes(WRITES)?;
    let progress = guest.stop()?;
    let (writes, pause) = (progress.writes, progress.longest_gap);
    println!("4. The client saw no error in {writes} writes. Its longest pause was {pause:.0?}.");
    cluster.wait_until_degraded("demo", &victim)?;
    println!("5. The volume is reported as degraded.");

    let reader = cluster.nodes().into_iter().rfind(|node| *node != victim).context("no node is left")?;
    cluster.check(&reader, "demo", "demo.log")?;
    println!("6. Read the volume back on {reader}. Every acknowledged write is there.");

    cluster.start(&victim)?;
    let start = Instant::now();
    cluster.wait("demo", "healthy")?;
    let resync_time = start.elapsed();
    let mib = settled(|| cluster.show("demo")?.uint("resync/moved_bytes"))? >> 20;
    println!(
        "7. Restarted {victim}. It resynced {mib} MiB, and the volume was healthy after {resync_time:.1?}."
    );
    cluster.verify("demo")?;
    println!("8. Verified that all three replicas are identical.");
    Ok(())
}

fn print_suggestions(cluster: &Cluster, login_link: &str) {
    let blockctl = cluster.host().bin_dir().join("blockctl");
    println!(
        "
The cluster is still running. Open its dashboard, and accept the browser's warning about the certificate:

    {login_link}

Or try these commands in another terminal:

    alias blockctl='{blockctl} --dir {dir}'
    blockctl status
    blockctl top
    blockctl volume show demo
    qemu-img info '{volume}'
    blockctl snapshot create demo@first
    qemu-img info '{snapshot}'
    blockctl volume clone demo@first copy
    blockctl dev kill n2
    blockctl node list
    blockctl dev start n2

Press Ctrl-C to stop the cluster and remove its files.",
        blockctl = blockctl.display(),
        dir = cluster.dir().display(),
        volume = cluster.uri("n1", "demo"),
        snapshot = cluster.uri("n3", "demo@first"),
    );
}

fn ensure_free_space() -> Result<()> {
    let dir = std::env::temp_dir();
    let file_system = rustix::fs::statvfs(&dir).with_context(|| format!("cannot use {}", dir.display()))?;
    let free_mib = (file_system.f_bavail * file_system.f_frsize) >> 20;
    ensure!(
        free_mib >= REQUIRED_SPACE_MIB,
        "the demo needs {REQUIRED_SPACE_MIB} MiB, but {} has only {free_mib} MiB free; \
         set TMPDIR to another directory",
        dir.display()
    );
    Ok(())
}
