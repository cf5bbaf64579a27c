//! Compares the capacity that the plugin reports with the data that a guest can write before ENOSPC.

use crate::MIB;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, wait_until};

const ENOSPC: u64 = 28;

/// A storage of Proxmox VE whose disks are in the project of the same name.
struct Storage<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    class: &'a str,
}

impl Storage<'_> {
    /// Runs Perl code in a new process, as `pvesm` does.
    fn perl(&self, code: &str) -> Result<String> {
        // The chunks are small because the drives are. A busy machine must not cause a timeout.
        let setup = "$STORE = $ARGV[0];
            $SCFG->@{qw(blockd-project blockd-class blockd-properties)} = (@ARGV[0, 1], 'chunk_size=16MiB');
            $PVE::Storage::Custom::Blockd::LastStatus::DIR = $ENV{BLOCKD_TEST_CLUSTER};
            $PVE::Storage::Custom::BlockdPlugin::STATUS_TIMEOUT = 60;";
        self.cluster
            .with_proxmox_plugin("perl")
            .args(["-MTestCluster", "-e", setup, "-e", code, self.name, self.class])
            .run()
    }

    /// Waits until the storage shows this size and free space, both within 5 % of the size.
    fn expect(&self, size: u64, free: u64) -> Result<()> {
        eventually(60, || {
            let shown = self.status()?;
            let error = shown.0.abs_diff(size).max(shown.1.abs_diff(free));
            ensure!(error <= size / 20, "{} shows {shown:?} instead of ({size}, {free})", self.name);
            Ok(())
        })
    }

    /// Returns the total and the available bytes.
    fn status(&self) -> Result<(u64, u64)> {
        let text = self.perl("print join(' ', $PLUGIN->status($STORE, $SCFG))")?;
        let numbers = text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        ensure!(matches!(numbers[..], [total, free, used, 1] if total == free + used), "{text}");
        Ok((numbers[0], numbers[1]))
    }

    /// Allocates a disk, and writes until its end or the first error. Returns the bytes written and the error number.
    fn write(&self, vmid: u32, size: u64) -> Result<(u64, u64)> {
        let disk = self.perl(&format!("print alloc({vmid}, undef, {})", size / 1024))?;
        let volume = format!("{}/{disk}", self.name);
        let options = format!("--rw=write --bs=256k --iodepth=1 --size={size}");
        let result = self.cluster.fio("n1", &volume, &options)?.wait()?;
        self.cluster.wait(&volume, "detached")?;
        Ok((result.bytes, result.errno))
    }

    /// Checks that a guest gets ENOSPC within 5 % of the available space. Returns the bytes that it has written.
    fn fill(&self, vmid: u32) -> Result<u64> {
        let (size, available) = self.status()?;
        let (written, errno) = self.write(vmid, 2048 * MIB)?;
        println!("{}: {} MiB shown, {} MiB written", self.name, available / MIB, written / MIB);
        ensure!(errno == ENOSPC, "the guest ended with error {errno}");
        ensure!(available.abs_diff(written) <= written / 20, "{}", self.cluster.ctl("drive list")?);
        self.expect(size, 0)?;
        Ok(written)
    }
}

/// Adds drives, each given by its node, pool and size in MiB.
fn add_drives(cluster: &Cluster, drives: &[(&str, &str, u64)]) -> Result<()> {
    for (node, pool, mib) in drives {
        let path = cluster.dir().join(format!("{node}-{pool}"));
        std::fs::File::create(&path)?.set_len(mib * MIB)?;
        cluster.ctl(&format!("drive add {} --host {node} --pool {pool} --yes", path.display()))?;
    }
    wait_until("all drives to report", 60, || {
        let states = cluster.json("drive list")?.strings("drives", "state")?;
        Ok(states.iter().all(|state| state == "up") && has_all_reports(cluster)?)
    })
}

fn has_all_reports(cluster: &Cluster) -> Result<bool> {
    Ok(cluster.json("df --copies 3")?["provisional"] == false)
}

#[test]
#[ignore = "fills two pools"]
fn guests_can_write_what_is_shown_with_unequal_hosts_two_pools_and_a_quota() -> Result<()> {
    let host = Host::optimized()?;
    prerequisites::require(&["fio", "prove"])?;
    let cluster = host.cluster(4).drive_size("512MiB").set("trash=1h").start()?;
    cluster.ctl("pool create bulk")?;
    add_drives(
        &cluster,
        &[("n1", "default", 1024), ("n2", "bulk", 384), ("n3", "bulk", 512), ("n4", "bulk", 1536)],
    )?;
    for command in [
        "class create triple copies=3",
        "class create pair copies=2 pool=bulk",
        "project create main",
        "project create small quota=96MiB",
        "project create large quota=1TiB",
    ] {
        cluster.ctl(command)?;
    }
    let [main, small, large] = [("main", "triple"), ("small", "pair"), ("large", "pair")]
        .map(|(name, class)| Storage { cluster: &cluster, name, class });

    assert_eq!(small.status()?, (96 * MIB, 96 * MIB));
    let (bulk, _) = large.status()?;
    assert_eq!(small.write(100, 96 * MIB)?, (96 * MIB, 0));
    assert!(small.perl("print error_of { alloc(101) }")?.contains("E2705"));
    small.expect(96 * MIB, 0)?;

    let written = main.fill(200)?;
    large.expect(bulk, bulk - 96 * MIB)?;
    large.fill(300)?;

    // A new leader knows no usage at first. The full storage must not look empty at any moment.
    let leader = cluster.json("status")?.uint("metad/leader")?;
    main.expect(written, 0)?;
    cluster.kill(&format!("m{leader}"))?;
    let hurried = "$PVE::Storage::Custom::BlockdPlugin::STATUS_TIMEOUT = 0.4; print(($PLUGIN->status($STORE, $SCFG))[1])";
    wait_until("the new leader to have all reports", 60, || {
        assert!(main.perl(hurried)?.parse::<u64>()? <= written / 20);
        Ok(has_all_reports(&cluster).unwrap_or(false))
    })?;

    // The deleted disk is in the trash, which gives way to the next guest.
    main.perl("free('vm-200-disk-0')")?;
    main.expect(written, written)?;
    main.fill(201)?;
    cluster.destroy()
}

/// Nearly every chunk needs both large hosts, and few copysets contain both.
#[test]
#[ignore = "fills seven hosts"]
fn guests_can_write_what_is_shown_with_two_large_hosts_among_seven() -> Result<()> {
    let host = Host::optimized()?;
    prerequisites::require(&["fio", "prove"])?;
    let cluster = host.cluster(7).drive_size("384MiB").start()?;
    add_drives(&cluster, &[("n6", "default", 1024), ("n7", "default", 1024)])?;
    cluster.ctl("class create triple copies=3")?;
    cluster.ctl("project create main")?;
    Storage { cluster: &cluster, name: "main", class: "triple" }.fill(100)?;
    cluster.destroy()
}
