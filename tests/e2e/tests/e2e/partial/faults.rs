//! Injects and repairs the faults.

use super::hosts::{CONTROL, HOSTS, Hosts, Part, STORAGE, path};
use anyhow::Result;
use e2e::Run;
use e2e::namespaces::command_on;
use os::locked;
use std::net::UdpSocket;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A flapping fault is present for this long, and then absent for as long. A single phase is too short for an alert.
const PHASE: Duration = Duration::from_secs(8);

/// The way in which a [`Part`] is broken.
#[derive(Clone, Copy)]
pub enum Effect {
    /// A disk has this fault of `powercut-fs`.
    Io(&'static str),
    /// The system disk has no free space.
    Full,
    /// A port loses this percentage of its packets in both directions.
    Loss(u8),
    ReceivesNothing,
    SendsNothing,
    LosesLargePackets,
    /// A port changes 1 % of the large packets. Virtual links do not verify TCP's checksums, so the daemons get the data.
    CorruptsPackets,
    /// A port has no connection with the leader's host, but with all others.
    CutFromLeader,
    /// Other traffic keeps a port's queue filled, which delays each packet by about 40 ms. Many kernels lack netem.
    Congested,
    /// A port sends only 1 Mbit/s.
    Throttled,
    /// A clock is ahead by this many minutes.
    Ahead(i64),
    Flapping(&'static Effect),
}

/// Ends a fault.
pub type Repair = Box<dyn FnOnce() -> Result<()> + Send>;

#[derive(Clone, Copy)]
pub struct Fault {
    pub host: u32,
    /// The host that led before the fault.
    pub leader: u32,
    pub part: Part,
    pub effect: Effect,
}

impl Fault {
    /// Returns whether `host` has the faulty part, or is an end of the one faulty link.
    pub fn concerns(self, host: u32) -> bool {
        host == self.host || (matches!(self.effect, Effect::CutFromLeader) && host == self.leader)
    }

    /// Returns whether the fault lies on the path between two hosts.
    pub fn separates(self, a: u32, b: u32) -> bool {
        match self.effect {
            Effect::CutFromLeader => self.concerns(a) && self.concerns(b),
            _ => self.concerns(a) || self.concerns(b),
        }
    }

    /// Returns the hosts on which guests and commands must keep working. Neither needs the host's own drive.
    pub fn sound_hosts(self) -> Vec<u32> {
        HOSTS.into_iter().filter(|host| self.part == Part::Drive || !self.concerns(*host)).collect()
    }

    pub fn inject(self, hosts: &'static Hosts) -> Result<Repair> {
        let host = self.host;
        let switch = if self.part == Part::StoragePort { STORAGE } else { CONTROL };
        let port = switch.port(host);
        let both_ways = |rule: &str| filter(&port, rule, rule);
        match self.effect {
            Effect::Io(fault) => {
                let disk = &hosts.disks[&host];
                locked(disk).inject(fault)?;
                Ok(Box::new(move || locked(disk).repair()))
            }
            Effect::Full => {
                let filler = path(host, "var.disk/filler");
                let mut dd = Command::new("dd");
                dd.env("LC_ALL", "C").words(&format!("if=/dev/zero of={} bs=1M", filler.display()));
                dd.outcome()?.mentions(&["No space left"])?;
                Ok(Box::new(move || Ok(std::fs::remove_file(filler)?)))
            }
            Effect::Loss(100) => both_ways("drop"),
            Effect::Loss(percent) => both_ways(&format!("numgen random mod 100 < {percent} drop")),
            Effect::ReceivesNothing => filter(&port, "accept", "drop"),
            Effect::SendsNothing => filter(&port, "drop", "accept"),
            Effect::LosesLargePackets => both_ways("meta length > 1400 drop"),
            Effect::CorruptsPackets => {
                both_ways("meta length > 1400 numgen random mod 100 < 1 @th,1600,16 set 0xdead")
            }
            Effect::CutFromLeader => {
                let leader = switch.address(self.leader);
                filter(&port, &format!("ip daddr {leader} drop"), &format!("ip saddr {leader} drop"))
            }
            Effect::Throttled => throttle(host, &switch.interface(), "1mbit"),
            Effect::Congested => {
                let unthrottle = throttle(host, &switch.interface(), "20mbit")?;
                // The sender blocks when its socket's buffer is in the queue, so the queue never drops a packet.
                let sink = UdpSocket::bind((switch.own_address(), 9))?;
                let script = format!("exec dd if=/dev/zero bs=1400 >/dev/udp/{}/9", switch.own_address());
                let mut sender = command_on(host).args(["bash", "-c", &script]).start()?;
                Ok(Box::new(move || {
                    sender.ensure_running()?;
                    drop(sender);
                    drop(sink);
                    unthrottle()
                }))
            }
            Effect::Ahead(minutes) => {
                let clock = &hosts.clocks[&host];
                clock.set_date_offset(minutes * 60_000);
                Ok(Box::new(move || {
                    clock.set_date_offset(0);
                    Ok(())
                }))
            }
            Effect::Flapping(effect) => flap(Fault { effect: *effect, ..self }, hosts),
        }
    }
}

/// Applies nftables rules to the IP packets from and to the host at `port`. They run in the switch, because a host's
/// own filter would tell TCP about each drop.
fn filter(port: &str, sent: &str, received: &str) -> Result<Repair> {
    let table = format!(
        "table bridge fault {{
            chain sent {{ type filter hook prerouting priority 0; iifname {port} meta protocol ip {sent}; }}
            chain received {{ type filter hook postrouting priority 0; oifname {port} meta protocol ip {received}; }}
        }}"
    );
    Command::new("nft").arg(table).run()?;
    Ok(Box::new(|| Command::new("nft").words("delete table bridge fault").run().map(drop)))
}

fn throttle(host: u32, interface: &str, rate: &str) -> Result<Repair> {
    command_on(host)
        .words(&format!("tc qdisc add dev {interface} root tbf rate {rate} burst 16kb latency 2s"))
        .run()?;
    let remove = format!("tc qdisc del dev {interface} root");
    Ok(Box::new(move || command_on(host).words(&remove).run().map(drop)))
}

fn flap(fault: Fault, hosts: &'static Hosts) -> Result<Repair> {
    let mut repair = fault.inject(hosts)?;
    let (running, stopped) = mpsc::channel::<()>();
    let thread = std::thread::spawn(move || -> Result<()> {
        let continues = || stopped.recv_timeout(PHASE) == Err(RecvTimeoutError::Timeout);
        while continues() {
            repair()?;
            if !continues() {
                return Ok(());
            }
            repair = fault.inject(hosts)?;
        }
        repair()
    });
    Ok(Box::new(move || {
        drop(running);
        thread.join().expect("the thread does not panic")
    }))
}
