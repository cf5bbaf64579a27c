//! Two clients keep their locks and their writes through the faults of the serving host.

use super::partition::Uplink;
use super::{
    COUNTER, HOLDER, TIMEOUT_SECS, boot, forward, mount, size, start, wait_for_progress, wait_for_server,
};
use anyhow::{Context, Result, ensure};
use e2e::shares::start_relays;
use e2e::{
    Cluster, Host, Process, Run, ShareDaemon, eventually, namespaces, prerequisites, process_memory,
    send_signal, wait_until,
};
use guests::{Init, Machine, Vm};
use kernel_devices::host::{Client, RelayRequest};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

const FAULTS: usize = 20;
/// For how long the cluster is without a leader.
const OUTAGE: Duration = Duration::from_secs(300);

/// Opens a file that is not open yet until the file `stop` exists, and records the time of each success in `opened`.
const OPENER: &str =
    "(until [ -e stop ]; do touch /mnt/new; rm /mnt/new || exit; date +%s >> opened; sleep 0.5; done)";

/// Likewise for durable writes to a file that stays open, with the times in `synced`.
const SYNCER: &str = "(exec 3> /mnt/open; \
    until [ -e stop ]; do dd conv=fsync status=none <<< x >&3 || exit; date +%s >> synced; sleep 0.5; done)";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
    /// The host keeps running, but reaches no other.
    Partition,
    /// Only its blockd hangs, so its clients still reach its server.
    LoseStorage,
}

struct Site<'a> {
    cluster: &'a Cluster,
    uplinks: BTreeMap<String, Uplink>,
    daemons: BTreeMap<String, ShareDaemon>,
    guests: [Vm<'a>; 2],
    server: String,
}

impl Site<'_> {
    fn wait_for_clients(&mut self) -> Result<()> {
        self.guests.iter_mut().try_for_each(wait_for_progress)
    }

    fn signal_server(&self, node: &str, signal: Signal) -> Result<()> {
        let daemon = &self.daemons[node];
        daemon.ganesha().map_or(Ok(()), |ganesha| send_signal(ganesha, signal))?;
        daemon.signal(signal)
    }

    fn restart_daemon(&mut self, node: &str) -> Result<()> {
        self.daemons.remove(node).map(ShareDaemon::kill).unwrap_or_default();
        self.daemons.insert(node.into(), self.uplinks[node].start_share_daemon(self.cluster)?);
        Ok(())
    }

    /// Makes the serving host fail until its successor serves, and then brings it back.
    fn fail_over(&mut self, fault: Fault) -> Result<()> {
        let node = self.server.clone();
        let since = Instant::now();
        match fault {
            Fault::Kill => {
                // The daemon is stopped first, so that it does not unmount when its blockd is gone.
                self.signal_server(&node, Signal::STOP)?;
                self.cluster.kill(&node)?;
                self.daemons.remove(&node).context("the server has a daemon")?.kill();
            }
            Fault::Freeze => {
                self.signal_server(&node, Signal::STOP)?;
                self.cluster.signal(&node, "STOP")?;
            }
            Fault::Partition => self.uplinks[&node].set_cut(true)?,
            Fault::LoseStorage => self.cluster.signal(&node, "STOP")?,
        }
        self.server = wait_for_server(self.cluster, &node)?;
        println!("{fault:?} of {node}: {} serves after {:.1?}", self.server, since.elapsed());
        match fault {
            Fault::Kill => {
                // A host that keeps failing is held down for longer than one attempt waits.
                eventually(TIMEOUT_SECS, || self.uplinks[&node].start_blockd(self.cluster))?;
                self.restart_daemon(&node)
            }
            Fault::Partition => self.uplinks[&node].set_cut(false),
            Fault::Freeze | Fault::LoseStorage => {
                self.cluster.signal(&node, "CONT")?;
                self.signal_server(&node, Signal::CONT)
            }
        }
    }

    /// Returns the longest pause in seconds since the last call, from a file of the second guest with times.
    fn longest_pause(&mut self, file: &str) -> Result<u64> {
        let guest = &mut self.guests[1];
        let before = size(guest, file)?;
        wait_until("the share to respond", TIMEOUT_SECS, || Ok(size(guest, file)? > before))?;
        let times = guest.sh(&format!("cat {file}; date +%s > {file}"))?;
        let times: Vec<u64> = times.lines().map(str::parse).collect::<Result<_, _>>()?;
        Ok(times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or(0))
    }

    /// Waits until both clients work, and prints their longest pauses since the last call.
    fn print_pause(&mut self, event: &str) -> Result<()> {
        self.wait_for_clients()?;
        let open_files = self.longest_pause("synced")?;
        let new_opens = self.longest_pause("opened")?;
        println!("{event}: open files have paused for {open_files} s, and new opens for {new_opens} s");
        Ok(())
    }

    /// Checks that the clients continue after `event`, on the same server.
    fn check_stays(&mut self, event: &str) -> Result<()> {
        self.print_pause(event)?;
        ensure!(wait_for_server(self.cluster, "")? == self.server, "{event} has moved the share");
        Ok(())
    }

    /// Checks that a successor can record its clients although one of them has filled the share.
    fn survive_full_share(&mut self) -> Result<()> {
        let files = self.daemons[&self.server].files()?;
        self.cluster.program("fallocate").words("-l 200M").arg(files.join("bulk")).run()?;
        let filled = self.guests[0].run("dd if=/dev/zero of=/mnt/rest bs=1M conv=fsync")?;
        ensure!(filled.stderr.contains("No space left"), "{filled}");
        self.fail_over(Fault::Kill)?;
        self.wait_for_clients()?;
        let state = self.daemons[&self.server].files()?.with_file_name("state");
        let records = self.cluster.program("find").arg(state).words("-path */v4recov/*").run()?;
        ensure!(records.contains("first") && records.contains("second"), "{records}");
        self.guests[0].sh("rm /mnt/bulk /mnt/rest")?;
        self.cluster.wait("s", "healthy")
    }

    fn survive_first_crash(&mut self) -> Result<()> {
        // The first crash follows a new lock at once, and changes for which the client sends no commit.
        start(&mut self.guests[0], "holder", HOLDER)?;
        self.guests[0].sh("until [ -s held.copy ] || [ -e failed ]; do sleep 0.1; done")?;
        self.guests[1].sh("truncate -s 1 /mnt/cut; sync /mnt/cut; : > /mnt/emptied; sync /mnt/emptied")?;
        self.fail_over(Fault::Kill)?;
        self.print_pause("Kill")?;
        let sizes = self.guests[0].sh("stat --cached=never -c %s /mnt/cut /mnt/emptied")?;
        ensure!(sizes == "1\n0", "a synced truncation was lost: {sizes}");
        self.cluster.wait("s", "healthy")
    }

    /// Follows the two crashes of the earlier steps with all further faults.
    fn survive_faults(&mut self) -> Result<()> {
        let faults = [Fault::Partition, Fault::Freeze, Fault::LoseStorage, Fault::Kill].into_iter().cycle();
        for (number, fault) in (3..=FAULTS).zip(faults) {
            eventually(TIMEOUT_SECS, || self.cluster.wait("s", "healthy"))?;
            // Once, the holder of the lock certainly misses the first successor.
            let is_client_late = number == 5;
            if is_client_late {
                self.guests[0].monitor.execute("stop", &json!({}))?;
            }
            self.fail_over(fault)?;
            if number % 5 == 0 {
                // Its successor ends during its grace period.
                let node = self.server.clone();
                self.restart_daemon(&node)?;
                self.restart_daemon(&node)?;
                self.server = wait_for_server(self.cluster, "")?;
            }
            if is_client_late {
                self.guests[0].monitor.execute("cont", &json!({}))?;
            }
            self.print_pause(&format!("{fault:?}"))?;
        }
        eventually(TIMEOUT_SECS, || self.cluster.wait("s", "healthy"))
    }

    fn survive_maintenance(&mut self) -> Result<()> {
        let node = self.server.clone();
        self.cluster.ctl(&format!("host maintenance on {node}"))?;
        self.server = wait_for_server(self.cluster, &node)?;
        self.print_pause("a planned move")?;
        self.cluster.ctl(&format!("host maintenance off {node}"))?;

        let node = self.server.clone();
        self.cluster.signal(&node, "TERM")?;
        eventually(TIMEOUT_SECS, || self.uplinks[&node].start_blockd(self.cluster))?;
        self.check_stays("a restart of blockd")?;
        self.restart_daemon(&node)?;
        self.check_stays("the death of the gate")
    }

    fn survive_outage(&mut self, relays: &mut Option<Process>) -> Result<()> {
        self.cluster.kill("m1 m2")?;
        let since = Instant::now();
        *relays = None;
        // The first client's lease would expire meanwhile, and the second one would get its lock.
        self.guests[1].sh("sleep 50")?;
        self.check_lock_is_held()?;
        *relays = Some(start_relays(self.cluster, "n1")?.0);
        while since.elapsed() < OUTAGE {
            self.wait_for_clients()?;
        }
        self.cluster.start("m1 m2")?;
        self.check_stays("the death of a relay without a leader")
    }

    /// Fills the cluster until a client's write has waited for longer than its lease.
    fn survive_full_cluster(&mut self) -> Result<()> {
        let node = self.server.clone();
        self.cluster.create_volume("filler", "2GiB")?;
        let mut fill = self.cluster.program("qemu-io");
        fill.args(["-f", "raw", "-c", "write -P 1 0 1G", &self.cluster.uri(&node, "filler")]);
        ensure!(fill.outcome()?.text().contains("No space left"));
        self.guests[0].sh("head -c 32M /dev/urandom > large")?;
        start(&mut self.guests[0], "copy", "dd if=large of=/mnt/large bs=1M conv=fsync status=none")?;
        let log = self.cluster.admin_socket(&node).with_file_name("map/s/log");
        wait_until("a write to wait", TIMEOUT_SECS, || {
            Ok(std::fs::read_to_string(&log)?.contains("no space"))
        })?;
        self.guests[0].sh("sleep 40; [ ! -e copy.ended ]")?;
        self.cluster.ctl("volume delete filler --now --yes")?;
        self.guests[0].sh("until [ -e copy.ended ]; do sleep 0.5; done")?;
        self.print_pause("a full cluster")?;
        ensure!(self.guests[1].sh("cksum < /mnt/large")? == self.guests[0].sh("cksum < large")?);
        Ok(())
    }

    fn check_lock_is_held(&mut self) -> Result<()> {
        let status = self.guests[1].sh("flock --nonblock /mnt/held true || echo $?")?;
        ensure!(status == "1", "the lock is no longer held");
        Ok(())
    }

    /// The first client dies together with the server, so the grace period cannot end early.
    fn survive_death_of_client(&mut self) -> Result<()> {
        self.guests[1].sh("rm stop opener.ended; date +%s > opened")?;
        start(&mut self.guests[1], "opener", OPENER)?;
        self.guests[0].monitor.execute("stop", &json!({}))?;
        self.fail_over(Fault::Kill)?;
        self.guests[1].sh("touch /mnt/after")?;
        println!("a dead client: new opens have paused for {} s", self.longest_pause("opened")?);
        self.guests[1].sh("touch stop; until [ -e opener.ended ]; do sleep 0.5; done")?;
        self.guests[0].monitor.execute("cont", &json!({})).map(drop)
    }

    fn check_results(&mut self) -> Result<()> {
        self.check_lock_is_held()?;
        let [first, second] = &mut self.guests;
        first.sh("touch stop; until [ -e counter.ended -a -e holder.ended ]; do sleep 0.5; done")?;
        second.sh("touch stop; until [ -e counter.ended -a -e opener.ended -a -e syncer.ended ]; do sleep 0.5; done")?;
        let expected = size(first, "raised")? + size(second, "raised")?;
        let counter: u64 = first.sh("flock /mnt/counter cat /mnt/counter")?.parse()?;
        ensure!(counter == expected, "the counter is {counter} after {expected} increments");
        println!("the counter is {counter}");
        second.sh("echo 3 > /proc/sys/vm/drop_caches")?;
        ensure!(
            second.sh("cksum < /mnt/held")? == first.sh("cksum < held.copy")?,
            "unsynced writes were lost"
        );
        ensure!(second.sh("cksum < /mnt/data")? == first.sh("cksum < data")?);
        Ok(())
    }

    fn check_file_system(&mut self) -> Result<()> {
        self.cluster.refused("share stop s", "E2521")?;
        self.guests.iter_mut().try_for_each(|vm| vm.sh("umount /mnt").map(drop))?;
        self.cluster.ctl("share stop s")?;
        self.cluster.ctl("snapshot create s@end")?;
        let copy = ["convert", "-f", "raw", "-O", "raw", &self.cluster.uri("n1", "s@end"), "end.raw"];
        self.cluster.program("qemu-img").args(copy).run()?;
        self.cluster.program("e2fsck").words("-fn end.raw").run().map(drop)
    }
}

#[test]
#[ignore = "boots two Linux guests"]
fn kernel_clients_keep_their_locks_and_writes_through_every_fault() -> Result<()> {
    prerequisites::require(&[prerequisites::SHARES, &namespaces::TOOLS, &["qemu-io"]].concat())?;
    let machines = [Machine::new(Init::Shell)?.cpus(1), Machine::new(Init::Shell)?.cpus(1)];
    let host = Host::shared()?;
    if !namespaces::is_inside() {
        return namespaces::rerun_test(&host, &mut namespaces::sandbox());
    }
    namespaces::create_nodes(0, &[])?;
    let cluster = host.cluster(3).drive_size("512MiB").start()?;
    let mut uplinks = BTreeMap::new();
    let mut daemons = BTreeMap::new();
    for (number, node) in (1..).zip(cluster.nodes()) {
        let uplink = Uplink::new(&cluster, number)?;
        daemons.insert(node.clone(), uplink.start_share_daemon(&cluster)?);
        uplinks.insert(node, uplink);
    }
    cluster.ctl("share create s --size 256MiB --hosts n1,n2")?;
    let server = wait_for_server(&cluster, "")?;
    let ganesha = daemons[&server].ganesha().context("the share is served")?;
    println!("an idle nfs-ganesha uses {} MiB", process_memory(ganesha, "VmRSS")? >> 20);

    let open = |node: &str| -> Result<_> {
        let (service, socket) = start_relays(&cluster, node)?;
        let relay = Client::new(&socket).relay(&RelayRequest { share: "s".into(), host: None })?;
        Ok((Some(service), forward(Ipv4Addr::LOCALHOST.into(), relay.address)?))
    };
    let (mut first_relays, first_port) = open("n1")?;
    let (_second_relays, second_port) = open("n2")?;
    let guests = [boot(&machines[0], "first")?, boot(&machines[1], "second")?];
    let mut site = Site { cluster: &cluster, uplinks, daemons, guests, server };
    let [first, second] = &mut site.guests;
    ensure!(mount(first, first_port, "4.2").is_err() && mount(first, first_port, "4.0").is_err());
    mount(first, first_port, "4.1")?;
    mount(second, second_port, "4.1")?;

    // A file with a hole is read back by a client that has nothing in its cache.
    let fill =
        "dd if=/dev/urandom of=data bs=1M count=3; dd if=/dev/urandom of=data bs=1001 seek=5000 count=99";
    let checksum = first.sh(&format!("{fill}; cp --sparse=always data /mnt; cksum < data"))?;
    ensure!(second.sh("cksum < /mnt/data")? == checksum);
    ensure!(second.sh("stat -c %u /mnt/data")? == "0");

    first.sh("printf %010d 0 | tee /mnt/counter /mnt/cut /mnt/emptied")?;
    start(first, "counter", COUNTER)?;
    start(second, "counter", COUNTER)?;
    site.survive_full_share()?;
    start(&mut site.guests[1], "opener", OPENER)?;
    start(&mut site.guests[1], "syncer", SYNCER)?;
    site.print_pause("the start")?;
    site.survive_first_crash()?;
    site.survive_maintenance()?;
    site.survive_full_cluster()?;
    site.survive_outage(&mut first_relays)?;
    site.survive_faults()?;
    site.check_results()?;
    site.survive_death_of_client()?;
    site.check_file_system()?;
    drop(site);
    cluster.destroy()
}
