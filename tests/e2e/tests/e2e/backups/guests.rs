//! The disks of a guest are captured at one instant, without any option.

use super::*;
use e2e::Host;
use std::sync::atomic::{AtomicBool, Ordering};

/// Writes a rising counter to each disk in turn, so that no disk is ever ahead of an earlier one.
fn count_until(stop: &AtomicBool, disks: &mut [Client]) -> Result<()> {
    let mut counter = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        counter += 1;
        for disk in &mut *disks {
            disk.write(0, &counter.to_le_bytes().repeat(512))?;
        }
    }
    Ok(())
}

#[test]
fn a_plan_backs_up_each_guest_at_one_instant() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("dev up --backup")?;
    add_repository(&cluster, &cluster.path("repo").display().to_string())?;
    // These are more disks than the node backs up at once.
    let guests =
        [100, 101].map(|guest| (guest, ["boot", "data", "log"].map(|disk| format!("{disk}{guest}"))));
    let mut clients = Vec::new();
    for (guest, disks) in &guests {
        for disk in disks {
            cluster.create_volume(disk, "1MiB")?;
            cluster.ctl(&format!("volume label {disk} pve.guest={guest} pve.owner=site"))?;
            clients.push(Client::connect(&cluster.uri("n1", disk).parse()?, Settings::default())?);
        }
    }
    cluster.ctl("plan set p --for cluster --backups yearly --keep-backups last=1")?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| count_until(&stop, &mut clients));
        let result = cluster.ctl("backup create --plan p");
        stop.store(true, Ordering::Relaxed);
        writer.join().expect("the writer does not panic").and(result)
    })?;

    for (guest, disks) in &guests {
        let mut counters = Vec::new();
        for disk in disks {
            let image = read_uri(&cluster.ctl(&format!("backup show --uri {disk}"))?)?;
            counters.push(u64::from_le_bytes(image[..8].try_into()?));
            assert_eq!(cluster.snapshots(disk)?.len(), 1, "only the base of the next backup remains");
        }
        let is_one_instant = counters.iter().rev().is_sorted() && counters[0] - counters[2] <= 1;
        ensure!(is_one_instant, "guest {guest} never had the counters {counters:?}");
    }
    clients.into_iter().for_each(Client::disconnect);
    cluster.destroy()
}

#[test]
fn a_snapshot_of_several_volumes_keeps_each_guest_together_or_says_so() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let disks = ["vm-1-disk-0", "vm-2-disk-0", "vm-1-disk-1"];
    disks.iter().try_for_each(|disk| cluster.create_volume(disk, "1MiB"))?;
    for arguments in ["--all", "vm-1-disk-0@s vm-2-disk-0@s vm-1-disk-1@s"] {
        let created = cluster.json(&format!("snapshot create {arguments}"))?;
        assert_eq!(created.uint("snapshots/0/group")?, created.uint("snapshots/1/group")?);
        assert!(created["snapshots"][2]["group"].is_null());
    }
    cluster.ctl("snapshot create vm-1-disk-0@taken")?;
    let output = cluster.command("snapshot create --all --name taken").outcome()?.text();
    ensure!(output.contains("2 of 3") && output.contains("vm-1-disk-1 NOT AT ONE INSTANT"), "{output}");
    cluster.destroy()
}
