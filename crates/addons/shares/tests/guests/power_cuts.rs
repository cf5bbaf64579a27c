//! A change that a share has confirmed to a Linux client survives a loss of power.
//!
//! The client works in *steps*, each in a directory of its own. A step ends with a different kind of change, and without
//! a sync. Once it has ended, its directory must always be found as the first step of that kind has left its own.

use super::recording::Recording;
use super::{TIMEOUT_SECS, boot, forward, mount, size, start, wait_for_server};
use anyhow::{Context, Result, ensure};
use e2e::shares::start_relays;
use e2e::{Cluster, Host, Process, Run, ShareDaemon, eventually, prerequisites, send_signal, wait_until};
use guests::{Init, Machine, Vm};
use kernel_devices::host::{Client, RelayRequest};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POWER_CUTS: usize = 20;
const CRASH_STATES: usize = 200;
/// The size of the recorded share, and the number of its steps of each kind.
const RECORDED_MIB: usize = 64;
const RECORDED_ROUNDS: usize = 5;

/// The files that the steps copy have this Unix time, which `tar` and `rsync` must keep.
const OLD_TIME: i64 = 1_600_000_000;
const KINDS: [&str; 9] = ["tar", "rsync", "rename", "sqlite", "truncate", "empty", "chmod", "link", "remove"];

/// Creates the files to copy, and the program `step NAME`. The name of a step is a number, a dot and its kind.
const PREPARE: &str = r#"
    mkdir -p tree/a tree/b
    for size in 1 4096 70000; do head -c $size /dev/urandom | tee tree/a/$size > tree/b/$size; done
    chmod 600 tree/b/1
    touch -d @1600000000 tree/*/*
    ln -s a/1 tree/link
    tar cf tree.tar -C tree .
    cat > /usr/bin/step <<'END'
#!/bin/bash -e
mkdir /mnt/$1
cd /mnt/$1
case ${1#*.} in
tar) tar xf /root/tree.tar ;;
rsync) rsync -a /root/tree/ . ;;
rename) cp -r /root/tree/a .; echo new > a/new; mv a/new a/1; mv a b ;;
sqlite) sqlite3 db 'create table t(x); insert into t values (zeroblob(9000)); insert into t select x from t;
                    update t set x = 1 where rowid = 1; create index i on t(x)' ;;
truncate) cp /root/tree/a/70000 file; truncate -s 1 file ;;
empty) cp /root/tree/a/70000 file; : > file ;;
chmod) mkdir directory; chmod 700 directory ;;
link) echo old > file; ln file other ;;
remove) cp -r /root/tree/a .; rm a/4096 ;;
esac
END
    chmod +x /usr/bin/step"#;

/// The mode of each entry below a directory, whether it has [`OLD_TIME`], and its contents.
type Tree = BTreeMap<PathBuf, (u32, bool, Vec<u8>)>;

fn read_tree(top: &Path) -> Result<Tree> {
    let mut tree = Tree::new();
    let mut directories = vec![top.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let metadata = fs::symlink_metadata(&path)?;
            let contents = if metadata.is_dir() {
                directories.push(path.clone());
                Vec::new()
            } else if metadata.is_symlink() {
                fs::read_link(&path)?.into_os_string().into_encoded_bytes()
            } else {
                fs::read(&path)?
            };
            let state = (metadata.mode(), metadata.mtime() == OLD_TIME, contents);
            tree.insert(path.strip_prefix(top)?.into(), state);
        }
    }
    Ok(tree)
}

/// A guest that has mounted the share `s`, and has run one step of each kind.
struct Workload<'a> {
    vm: Vm<'a>,
    /// The result of each kind of step.
    expected: BTreeMap<&'static str, Tree>,
    _relays: Process,
}

impl<'a> Workload<'a> {
    fn start(machine: &'a Machine, cluster: &Cluster, server: &ShareDaemon) -> Result<Workload<'a>> {
        let (relays, socket) = start_relays(cluster, "n3")?;
        let request = RelayRequest { share: "s".into(), host: None };
        let relay = eventually(TIMEOUT_SECS, || Ok(Client::new(&socket).relay(&request)?))?;
        let mut vm = boot(machine, "client")?;
        mount(&mut vm, forward(Ipv4Addr::LOCALHOST.into(), relay.address)?, "4.1")?;
        vm.sh(&format!("cd /root; {PREPARE}"))?;

        let mut expected = BTreeMap::new();
        for kind in KINDS {
            vm.sh(&format!("step 0.{kind}"))?;
            expected.insert(kind, read_tree(&server.files()?.join(format!("0.{kind}")))?);
        }
        Ok(Workload { vm, expected, _relays: relays })
    }

    /// Checks the file `image` of the work directory, which has the share as a loss of power has left it.
    fn check(&self, cluster: &Cluster, confirmed: &[String]) -> Result<()> {
        // As on a successor, the kernel replays the journal.
        cluster.program("mount").words("--mkdir -o loop image mounted").run()?;
        let result = self.check_files(cluster, &cluster.path("mounted/files"), confirmed);
        cluster.program("umount").arg("mounted").run().and(result)?;

        cluster.program("e2fsck").words("-fn image").run().map(drop)
    }

    fn check_files(&self, cluster: &Cluster, files: &Path, confirmed: &[String]) -> Result<()> {
        for step in confirmed {
            let (_, kind) = step.split_once('.').context("a step has a kind")?;
            let found = read_tree(&files.join(step)).with_context(|| format!("the step {step} is lost"))?;
            ensure!(found == self.expected[kind], "a change of the step {step} is lost");
        }

        // SQLite must also recover from a transaction that was interrupted.
        for entry in fs::read_dir(files)? {
            let entry = entry?;
            let database = entry.path().join("db");
            if database.exists() && !confirmed.iter().any(|step| entry.file_name() == step.as_str()) {
                let verdict =
                    cluster.program("sqlite3").arg(&database).arg("pragma integrity_check").run()?;
                ensure!(verdict.trim() == "ok", "{}: {verdict}", database.display());
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "boots a Linux guest"]
fn no_crash_state_of_a_recorded_run_lacks_a_confirmed_change() -> Result<()> {
    prerequisites::require(&[prerequisites::SHARES, &["sqlite3"]].concat())?;
    let machine = Machine::new(Init::Shell)?.cpus(1);
    let cluster = Host::shared()?.cluster(3).start()?;
    let recording = Recording::start(&cluster, "n1")?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl(&format!("share create s --size {RECORDED_MIB}MiB --hosts all"))?;
    let mut workload = Workload::start(&machine, &cluster, &daemon)?;

    let begin = recording.now();
    let mut steps = Vec::new();
    let mut ends = Vec::new();
    for step in (1..=RECORDED_ROUNDS).flat_map(|round| KINDS.map(|kind| format!("{round}.{kind}"))) {
        workload.vm.sh(&format!("step {step}"))?;
        ends.push(recording.now());
        steps.push(step);
    }

    // The hardest states are those in which a step has just ended, and nothing survives without a flush.
    let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
    let mut crashes = Vec::from_iter(ends.iter().map(|end| (*end, 0.0)));
    crashes.resize_with(CRASH_STATES, || (random.random_range(begin..recording.now()), 0.5));
    for (time, survival) in crashes {
        let image = recording.crash_state(RECORDED_MIB << 20, time, survival, &mut random);
        fs::write(cluster.path("image"), image)?;
        let confirmed = &steps[..ends.partition_point(|end| *end <= time)];
        workload.check(&cluster, confirmed).with_context(|| format!("after {time} events"))?;
    }
    println!("checked {CRASH_STATES} crash states among {} events", recording.now() - begin);

    drop((workload, daemon));
    cluster.destroy()
}

#[test]
#[ignore = "boots a Linux guest"]
fn confirmed_changes_survive_twenty_power_cuts_of_the_serving_host() -> Result<()> {
    prerequisites::require(&[prerequisites::SHARES, &["sqlite3", "qemu-img"]].concat())?;
    let machine = Machine::new(Init::Shell)?.cpus(1);
    let cluster = Host::shared()?.cluster(3).start()?;
    let mut daemons = BTreeMap::new();
    for node in ["n1", "n2"] {
        daemons.insert(node.to_owned(), ShareDaemon::start(&cluster, node)?);
    }
    cluster.ctl("share create s --size 256MiB --hosts all")?;
    let mut server = wait_for_server(&cluster, "")?;
    let mut workload = Workload::start(&machine, &cluster, &daemons[&server])?;

    // A step can fail if its client repeats a request, such as a rename, that the previous server has executed.
    let script = format!(
        "(until [ -e stop ]; do round=$((round + 1)); for kind in {}; do
            if step $round.$kind; then echo $round.$kind >> confirmed; else echo $round.$kind >> refused; fi
        done; done)",
        KINDS.join(" ")
    );
    start(&mut workload.vm, "steps", &script)?;

    let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
    for _ in 0..POWER_CUTS {
        eventually(TIMEOUT_SECS, || cluster.wait("s", "healthy"))?;
        let before = size(&mut workload.vm, "confirmed")?;
        wait_until("a step to end", TIMEOUT_SECS, || Ok(size(&mut workload.vm, "confirmed")? > before))?;
        std::thread::sleep(Duration::from_millis(random.random_range(0..1000)));

        // blockd dies first, so that nothing more of this host reaches the volume.
        let daemon = daemons.remove(&server).context("the server has a daemon")?;
        cluster.kill(&server)?;
        send_signal(daemon.id(), Signal::STOP)?;
        let successor = wait_for_server(&cluster, &server)?;

        // The daemon may wait for its device, and can then end only once blockd reports that the device is fenced.
        eventually(TIMEOUT_SECS, || cluster.start(&server))?;
        daemon.kill();
        daemons.insert(server.clone(), ShareDaemon::start(&cluster, &server)?);
        server = successor;
    }

    workload.vm.sh("touch stop refused; until [ -e steps.ended ]; do sleep 0.5; done; umount /mnt")?;
    let confirmed = Vec::from_iter(workload.vm.sh("cat confirmed")?.lines().map(String::from));
    let refused = workload.vm.sh("cat refused")?.lines().count();
    println!("{} steps were confirmed, and {refused} have failed", confirmed.len());
    println!("{}", workload.vm.sh("cat errors")?);
    ensure!(refused <= POWER_CUTS, "steps have failed without a power cut");

    cluster.ctl("snapshot create s@end")?;
    let copy = ["convert", "-f", "raw", "-O", "raw", &cluster.uri("n3", "s@end"), "image"];
    cluster.program("qemu-img").args(copy).run()?;
    workload.check(&cluster, &confirmed)?;
    drop((workload, daemons));
    cluster.destroy()
}
