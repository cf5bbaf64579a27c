//! The disks of a guest are captured and restored at one instant, without any option.

use super::*;
use crate::safety::site;
use e2e::{Host, eventually};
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

/// Returns whether [`count_until`] has ever left these counters on three disks.
fn is_one_instant(counters: &[u64]) -> bool {
    counters.iter().rev().is_sorted() && counters[0] - counters[2] <= 1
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
        ensure!(is_one_instant(&counters), "guest {guest} never had the counters {counters:?}");
    }
    clients.into_iter().for_each(Client::disconnect);
    cluster.destroy()
}

/// A guest of each kind, with its disks and their labels. The node runs at most four backups or restores at once.
const GUESTS: [(&str, [&str; 3], &str); 3] = [
    ("vm-100", ["boot", "data", "log"], "--label pve.guest=100 --label pve.owner=site"),
    ("shop", ["index", "orders", "wal"], "--label guest=shop"),
    ("mail", ["mail-disk-0", "mail-disk-1", "mail-disk-2"], ""),
];

/// The ID of a point, and the counters of its disks.
type Point = (String, Vec<u64>);

#[test]
#[ignore = "waits for the start of a minute"]
fn every_kind_of_point_restores_all_disks_of_a_guest_at_one_instant() -> Result<()> {
    let cluster = site::start(1)?;
    // The plan must cover disks that are created later.
    let plan = "plan set p --for cluster --rewind 1h --backups yearly --keep-backups last=1";
    cluster.command(plan).words("--keep-snapshots last=60 --snapshots").arg("* * * * *").run()?;
    let mut clients = Vec::new();
    for (_, disks, labels) in GUESTS {
        for disk in disks {
            cluster.create_volume(disk, &format!("1MiB {labels}"))?;
            // The first point may precede the writers, and must still differ from a disk that was restored empty.
            let mut client = site::open(&cluster, disk)?;
            client.write(0, &1_u64.to_le_bytes().repeat(512))?;
            clients.push(client);
        }
    }
    let stop = &AtomicBool::new(false);
    let points = std::thread::scope(|scope| {
        let writers =
            Vec::from_iter(clients.chunks_mut(3).map(|disks| scope.spawn(move || count_until(stop, disks))));
        let points = capture_and_copy(&cluster);
        stop.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().expect("the writer does not panic"))
            .and(points)
    })?;
    clients.into_iter().for_each(Client::disconnect);

    for ((guest, disks, _), points) in GUESTS.into_iter().zip(points) {
        let last = read_counters(&cluster, disks)?;
        for (point, counters) in points {
            ensure!(counters[0] < last[0], "{guest} has not written after {point}");
            let restored = cluster.json(&format!("restore {guest} {point} --yes"))?;
            assert_eq!(read_counters(&cluster, disks)?, counters, "{point} of {guest}");
            cluster.ctl(&format!("restore {guest} {} --yes", restored.string("previous")?))?;
            assert_eq!(read_counters(&cluster, disks)?, last, "the state of {guest} that {point} replaced");
        }
        for disk in disks {
            eventually(60, || cluster.ctl(&format!("volume delete {disk} --with-snapshots --yes")))?;
        }
        assert_eq!(read_copy(&cluster, guest, "trash")?, last, "a copy of {guest} from the trash");
        cluster.ctl(&format!("restore {guest} trash --yes"))?;
        assert_eq!(read_counters(&cluster, disks)?, last, "{guest} from the trash");
    }
    check_shortening(&cluster)?;
    cluster.destroy()
}

/// A file that shortens the plan names the points that it deletes, and needs confirmation.
fn check_shortening(cluster: &Cluster) -> Result<()> {
    let file = "plans: {p: {for: [cluster], rewind: 1h, snapshots: {schedule: '* * * * *', keep: {last: 60}}, \
                backups: [{repository: r, schedule: yearly, keep: {last: 1}}]}}";
    std::fs::write(cluster.path("f.yaml"), file)?;
    cluster.create_volume("v", "1MiB")?;
    cluster.ctl("plan set p --keep-backups last=2 --yes")?;
    (0..2).try_for_each(|_| cluster.ctl("backup create --plan p").map(drop))?;
    cluster.refused("apply -f f.yaml", "E1921")?.mentions(&["delete 1 backup of v from"])?;
    cluster.ctl("apply -f f.yaml --yes")?;
    cluster.ctl("backup create --plan p")?;
    assert_eq!(backup_ids(cluster, "v")?.len(), 1);
    Ok(())
}

/// Gives each of the running [`GUESTS`] a point of every kind, and reads those through copies.
fn capture_and_copy(cluster: &Cluster) -> Result<Vec<Vec<Point>>> {
    cluster.ctl("backup create --plan p")?;
    let since_ms = os::wall_ms();
    let mut all = Vec::new();
    for (guest, ..) in GUESTS {
        cluster.ctl(&format!("snapshot create {guest}@manual"))?;
        cluster.refused(&format!("restore {guest} @manual --yes"), "E2858")?;
        let wait_for = |kind: &str, prefix: &str| {
            eventually(200, || {
                let timeline = cluster.json(&format!("timeline {guest}"))?;
                let found = timeline.list("points")?.iter().find(|point| {
                    point["kind"] == kind
                        && point["taken_ms"].as_u64() > Some(since_ms)
                        && point["id"].as_str().is_some_and(|id| id.starts_with(prefix))
                });
                Ok(found.with_context(|| format!("no new {kind}: {timeline}"))?.string("id")?.to_owned())
            })
        };
        let mut points = Vec::new();
        for point in
            [wait_for("minute", "")?, wait_for("snapshot", "@p-")?, "@manual".into(), "latest-backup".into()]
        {
            let counters = read_copy(cluster, guest, &point)?;
            ensure!(
                counters[2] > 0 && is_one_instant(&counters),
                "{point} of {guest} has the counters {counters:?}"
            );
            points.push((point, counters));
        }
        all.push(points);
    }
    Ok(all)
}

fn read_copy(cluster: &Cluster, guest: &str, point: &str) -> Result<Vec<u64>> {
    let disks = ["copy-disk-0", "copy-disk-1", "copy-disk-2"];
    cluster.ctl(&format!("restore {guest} {point} --as copy"))?;
    let counters = read_counters(cluster, disks)?;
    for disk in disks {
        eventually(60, || cluster.ctl(&format!("volume delete {disk} --now --with-snapshots --yes")))?;
        cluster.wait(disk, "deleted")?;
    }
    Ok(counters)
}

fn read_counters(cluster: &Cluster, disks: [&str; 3]) -> Result<Vec<u64>> {
    let mut counters = Vec::new();
    for disk in disks {
        let mut client = site::open(cluster, disk)?;
        counters.push(u64::from_le_bytes(client.read(0, 4096)?[..8].try_into()?));
        client.disconnect();
        cluster.wait(disk, "detached")?;
    }
    Ok(counters)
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
