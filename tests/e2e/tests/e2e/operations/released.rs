//! The drives, snapshot streams and metadata backups that were recorded for each feature level can still be read.

use crate::faults::metadata_loss::replace_all_metads;
use anyhow::Result;
use e2e::{Cluster, Host, Run, prerequisites, qemu};
use std::path::{Path, PathBuf};

/// The content of snapshot `v@s` in all fixtures, as arguments of `qemu-io`.
const SNAPSHOT: [&str; 2] = ["-P 1 0 4k", "-P 2 1M 128k"];
/// The data written after the snapshot. The recorded drive has it in its journal.
const LATER: [&str; 2] = ["-P 3 4k 4k", "-P 4 2M 128k"];

fn commands(verb: &str, ranges: &[&str]) -> Vec<String> {
    ranges.iter().map(|range| format!("{verb} {range}")).collect()
}

fn pack(cluster: &Cluster, archive: &Path, dir: &str, files: &str) -> Result<()> {
    let mut tar = cluster.program("tar");
    tar.words("--sparse --owner=0 --group=0 -czf").arg(archive).arg("-C").arg(cluster.dir().join(dir));
    tar.words(files).run().map(drop)
}

/// Returns the path at which to record a file, if that was requested and the file is missing.
fn recording(name: &str) -> Option<PathBuf> {
    fixtures::recording(proto::compat::SUPPORTED.max.0, name)
}

fn record(host: &Host) -> Result<()> {
    let cluster = host.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("v", "4MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &commands("write", &SNAPSHOT))?;
    for command in [
        "snapshot create v@s",
        "snapshot export v@s --output snapshot.stream",
        "volume clone v@s clone",
        "volume create trashed --size 4MiB",
        "volume wait trashed --state healthy",
        "volume delete trashed --to-trash --yes",
        "plan set daily --for guest:clone --snapshots daily --keep-snapshots last=2",
        "volume quota v --snapshots 5",
    ] {
        cluster.ctl(command)?;
    }
    cluster.signal("n1", "TERM")?;
    cluster.start("n1")?;
    cluster.wait("v", "healthy")?;
    // The metadata gets a stale replica, and the drive a journal that must be replayed.
    cluster.kill("n3")?;
    qemu::io(&cluster.uri("n1", "v"), &commands("write", &LATER))?;
    cluster.kill("n1")?;
    cluster.ctl("cluster backup metadata.backup")?;
    cluster.signal("m1 m2 m3", "TERM")?;
    for file in ["snapshot.stream", "metadata.backup"] {
        if let Some(path) = recording(file) {
            std::fs::write(path, std::fs::read(cluster.path(file))?)?;
        }
    }
    if let Some(path) = recording("drive.tar.gz") {
        pack(&cluster, &path, "n1", "drive0")?;
    }
    if let Some(path) = recording("metad.tar.gz") {
        pack(&cluster, &path, "m1/state", "metad.redb snapshots")?;
    }
    cluster.destroy()
}

#[test]
fn released_drives_streams_and_backups_are_readable() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let host = Host::shared()?;
    let files = ["snapshot.stream", "metadata.backup", "drive.tar.gz", "metad.tar.gz"];
    if files.iter().any(|name| recording(name).is_some()) {
        record(&host)?;
    }
    let cluster = host.cluster(3).start()?;
    for (number, archive) in fixtures::released("drive.tar.gz").iter().enumerate() {
        fixtures::unpack(archive, &cluster.path(""));
        // The exit code says that another in-sync replica was not read.
        cluster
            .command(&format!("recovery salvage v {number}.raw --drives drive0"))
            .outcome()?
            .exit_code(3)?;
        let image = cluster.path(&format!("{number}.raw")).display().to_string();
        qemu::io(&image, &commands("read", &[SNAPSHOT, LATER].concat()))?;
    }
    for (number, stream) in fixtures::released("snapshot.stream").iter().enumerate() {
        cluster.command("snapshot import").arg(stream).arg(format!("v{number}")).run()?;
        qemu::io(&cluster.uri("n1", &format!("v{number}")), &commands("read", &SNAPSHOT))?;
    }
    for backup in fixtures::released("metadata.backup") {
        std::fs::copy(backup, cluster.path("metadata.backup"))?;
        replace_all_metads(&cluster, "all", "recovery restore-metadata metadata.backup")?;
        let mut volumes = cluster.volumes()?;
        volumes.sort();
        assert_eq!(volumes, ["clone", "v"]);
        assert_eq!(cluster.snapshots("v")?, ["v@s"]);
    }
    cluster.destroy()
}
