//! Chooses, injects and ends the faults. Each affects one host.

use super::cluster::{self, ARCHIVE_BYTE, HOSTS, SPARED_HOSTS, ctl, patiently};
use super::database::{self, Database};
use super::evidence::note;
use super::share;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run};
use hosts::{Host, Lab};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

/// The number of kinds of faults.
pub const KINDS: u64 = 14;
/// For how long a link is half broken. That is enough for its diagnosis, and less than a guest's timeout.
const PARTIAL_DURATION: Duration = Duration::from_secs(30);
const THROTTLE: &str = "tc qdisc add dev host0 root tbf rate 10mbit burst 64kb latency 1s";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    KillBlockd,
    /// Kills the leader, unless its host is spared.
    KillMetad,
    KillBackupDaemon,
    KillHost,
    /// Kills a host, and keeps it off until its replicas have been rebuilt elsewhere.
    LoseHost,
    Freeze,
    Isolate,
    IsolateLeader,
    SlowLink,
    /// The host's port loses 5 % of its packets.
    LossyLink,
    /// The host receives nothing.
    OneWayLink,
    /// The host's port loses large packets.
    SmallMtu,
    /// Kills the host that serves the share, once there is one.
    KillShareServer,
    Corrupt,
}

/// Deals the kinds like a deck of cards, so that even a short run has each of them.
pub struct Plan {
    rng: Xoshiro256PlusPlus,
    deck: Vec<Kind>,
    corruptions: u64,
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        Plan { rng: Xoshiro256PlusPlus::seed_from_u64(seed), deck: Vec::new(), corruptions: 0 }
    }

    pub fn draw(&mut self) -> Fault {
        use Kind::*;
        let kind = loop {
            if let Some(kind) = self.deck.pop() {
                break kind;
            }
            self.deck = vec![KillBlockd, KillMetad, KillBackupDaemon, KillHost, LoseHost];
            self.deck.extend([Freeze, Isolate, IsolateLeader, SlowLink, Corrupt]);
            self.deck.extend([LossyLink, OneWayLink, SmallMtu, KillShareServer]);
            self.deck.shuffle(&mut self.rng);
        };
        let first_host =
            if matches!(kind, Freeze | Isolate | SlowLink | LossyLink) { 0 } else { SPARED_HOSTS };
        self.corruptions += u64::from(kind == Corrupt);
        Fault {
            kind,
            first_block: self.corruptions,
            delay: Duration::from_secs(self.rng.random_range(0..60)),
            host: self.rng.random_range(first_host..HOSTS),
            // Long enough for the node to be marked down, and too short for systemd's watchdog.
            duration: Duration::from_secs(self.rng.random_range(4..=12)),
        }
    }
}

pub struct Fault {
    pub kind: Kind,
    /// The time from the start of its minute.
    pub delay: Duration,
    host: usize,
    /// Where a corruption starts on the drive. It differs each time, because a repair leaves the damaged places unused.
    first_block: u64,
    duration: Duration,
}

impl Fault {
    /// Injects the fault on the host `index`, and ends it. Returns whether that host has rebooted, and so has lost its guests.
    pub fn inject(
        &self,
        lab: &Lab,
        hosts: &mut [Host],
        index: usize,
        database: &mut Database,
    ) -> Result<bool> {
        let host = &hosts[index];
        note(&format!("Fault: {:?} on {}", self.kind, host.name()))?;
        let signal =
            |name: &str, units: &str| format!("systemctl kill --kill-whom=main --signal={name} {units}");
        let hold = |begin: &str, end: &str| {
            host.sh(begin)?;
            sleep(self.duration);
            host.sh(end).map(drop)
        };
        // The rules run in the bridge, because a host's own filter would tell TCP about each drop.
        let filter = |sent: &str, received: &str, duration| {
            let address = host.address();
            let rules = format!("ip saddr {address} {sent}; ip daddr {address} {received};");
            let table = format!(
                "table bridge cut {{ chain out {{ type filter hook postrouting priority 0; {rules} }}; }}"
            );
            lab.command("nft").arg(table).run()?;
            sleep(duration);
            lab.command("nft").words("delete table bridge cut").run().map(drop)
        };
        match self.kind {
            Kind::KillBlockd => drop(host.sh(&signal("KILL", "blockd"))?),
            Kind::KillMetad => drop(host.sh(&signal("KILL", "metad"))?),
            Kind::KillBackupDaemon => drop(host.sh(&signal("KILL", "blockd-backup"))?),
            Kind::Freeze => hold(&signal("STOP", "blockd metad"), &signal("CONT", "blockd metad"))?,
            Kind::Isolate | Kind::IsolateLeader => filter("drop", "drop", self.duration)?,
            Kind::LossyLink => {
                let lose = "numgen random mod 100 < 5 drop";
                filter(lose, lose, PARTIAL_DURATION)?;
            }
            Kind::OneWayLink => filter("accept", "drop", PARTIAL_DURATION)?,
            Kind::SmallMtu => {
                let lose = "meta length > 1400 drop";
                filter(lose, lose, PARTIAL_DURATION)?;
            }
            Kind::SlowLink => hold(THROTTLE, "tc qdisc del dev host0 root")?,
            Kind::Corrupt => corrupt_archive(lab, host, self.first_block)?,
            Kind::KillHost | Kind::KillShareServer | Kind::LoseHost => {
                if index == database::HOST {
                    database.crash(host)?;
                }
                self.kill_and_boot(hosts, index)?;
            }
        }
        note("The fault has ended")?;
        Ok(matches!(self.kind, Kind::KillHost | Kind::KillShareServer | Kind::LoseHost))
    }

    /// Returns the index of the host that the fault is to hit.
    pub fn target(&self, hosts: &[Host], has_share: bool) -> Result<usize> {
        match self.kind {
            Kind::KillShareServer if has_share => share::server(hosts),
            Kind::IsolateLeader => cluster::leader(hosts),
            Kind::KillMetad => {
                let leader = cluster::leader(hosts)?;
                Ok(if leader < SPARED_HOSTS { self.host } else { leader })
            }
            Kind::Corrupt => {
                let nodes = ctl(&hosts[0], "volume show archive")?.strings("chunks/0/replicas", "node")?;
                let index = hosts.iter().position(|host| host.name() == nodes[self.host % nodes.len()]);
                index.with_context(|| format!("the volume archive is on unknown hosts: {nodes:?}"))
            }
            _ => Ok(self.host),
        }
    }

    fn kill_and_boot(&self, hosts: &mut [Host], index: usize) -> Result<()> {
        hosts[index].kill()?;
        sleep(self.duration);
        if self.kind != Kind::LoseHost {
            return hosts[index].boot();
        }
        let admin = &hosts[0];
        patiently(|| ctl(admin, "config set down_out=10s"))?;
        patiently(|| {
            let status = ctl(admin, "status")?;
            let is_rebuilt =
                status.uint("nodes_up")? < HOSTS as u64 && status.uint("volumes_unhealthy")? == 0;
            ensure!(is_rebuilt, "the lost host's copies were not rebuilt: {status}");
            Ok(())
        })?;
        ctl(admin, "config set down_out=10m")?;
        hosts[index].boot()?;
        cluster::wait_for_recovery(&hosts[0])?;
        // The host returns empty. Without this, all data would gather on the spared hosts.
        let balance = patiently(|| ctl(&hosts[0], "cluster balance"))?;
        ctl(&hosts[0], &format!("job wait {}", balance.string("job")?)).map(drop)
    }
}

/// Damages the host's replica of a volume that no guest reads, and waits until the scrub has had it repaired.
fn corrupt_archive(lab: &Lab, host: &Host, first_block: u64) -> Result<()> {
    let last_event = ctl(host, "events --limit 1")?.uint("events/0/number")?;
    let drive =
        File::options().read(true).write(true).open(lab.path(host.name()).join(crate::serial(host)))?;
    let mut block = [0; 4096];
    let mut damaged = 0;
    for offset in (first_block * 4096..drive.metadata()?.len()).step_by(256 << 10) {
        drive.read_exact_at(&mut block, offset)?;
        if block.iter().all(|byte| *byte == ARCHIVE_BYTE) {
            drive.write_all_at(&[0], offset)?;
            damaged += 1;
        }
    }
    ensure!(damaged > 0, "the drive of {} has no block of the volume archive", host.name());
    ctl(host, "config set scrub=30s")?;
    patiently(|| {
        let events =
            ctl(host, &format!("events --after {last_event} --limit 10000"))?.strings("events", "text")?;
        let is_repair = |text: &String| {
            text.starts_with("Volume archive:") && text.contains(" repaired") && !text.contains(" 0 repaired")
        };
        ensure!(events.iter().any(is_repair), "the scrub has repaired none of {damaged} damaged blocks");
        Ok(())
    })?;
    ctl(host, cluster::USUAL_SCRUB)?;
    // The scrub may not have reached every block yet, and the next fault needs three good copies.
    patiently(|| ctl(host, "volume verify archive"))?;

    let drives = patiently(|| ctl(host, "drive list"))?;
    let blamed = Vec::from_iter(drives.list("drives")?.iter().filter(|drive| !drive["errors"].is_null()));
    ensure!(
        blamed.len() == 1 && blamed[0]["node"] == host.name(),
        "only {} should have errors: {drives}",
        host.name()
    );
    let id = blamed[0].string("id")?;
    // The end of the job also records the last errors, which would otherwise raise the warning again.
    patiently(|| ctl(host, &format!("drive scrub {id} --wait")))?;
    patiently(|| ctl(host, &format!("drive clear {id}"))).map(drop)
}

#[test]
fn the_shortest_plan_has_every_kind() {
    for seed in 0..100 {
        let mut plan = Plan::new(seed);
        let kinds = Vec::from_iter((0..KINDS).map(|_| plan.draw().kind));
        assert!(kinds.iter().enumerate().all(|(index, kind)| !kinds[..index].contains(kind)), "{kinds:?}");
    }
}
