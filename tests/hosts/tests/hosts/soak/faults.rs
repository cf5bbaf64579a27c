//! Chooses, injects and ends the faults that affect one host.

use super::cluster::{self, ARCHIVE_BYTE, HOSTS, SPARED_HOSTS, ctl, patiently};
use super::database::{self, Database};
use super::evidence::{note, now_ms};
use super::share;
use anyhow::{Context, Result, ensure};
use e2e::{Json, Run};
use hosts::{Host, Lab};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

/// For how long a link is half broken. That is enough for its diagnosis, and less than a guest's timeout.
const PARTIAL_DURATION: Duration = Duration::from_secs(30);
/// The start of each block that `blockctl load` writes.
const LOAD_MAGIC: &[u8] = b"blkdload";
const BAD_SECTORS_MAX: usize = 64;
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
    /// Kills the host that serves the share.
    KillShareServer,
    /// Blocks of the drive return wrong data.
    Corrupt,
    /// Sectors of the drive fail reads until they are rewritten.
    BadSectors,
}

pub const KINDS: [Kind; 15] = [
    Kind::KillBlockd,
    Kind::KillMetad,
    Kind::KillBackupDaemon,
    Kind::KillHost,
    Kind::LoseHost,
    Kind::Freeze,
    Kind::Isolate,
    Kind::IsolateLeader,
    Kind::SlowLink,
    Kind::LossyLink,
    Kind::OneWayLink,
    Kind::SmallMtu,
    Kind::KillShareServer,
    Kind::Corrupt,
    Kind::BadSectors,
];

impl Kind {
    pub fn damages_drive(self) -> bool {
        matches!(self, Kind::Corrupt | Kind::BadSectors)
    }

    /// Version 0.3.0 can lose data on a drive with bad blocks, and the share is created after the upgrade.
    pub fn needs_upgrade(self) -> bool {
        self.damages_drive() || self == Kind::KillShareServer
    }
}

/// Deals the kinds like a deck of cards, so that even a short run has each of them.
pub struct Plan {
    rng: Xoshiro256PlusPlus,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    corruptions: u64,
}

impl Plan {
    pub fn new(seed: u64, kinds: Vec<Kind>) -> Plan {
        Plan { rng: Xoshiro256PlusPlus::seed_from_u64(seed), kinds, deck: Vec::new(), corruptions: 0 }
    }

    /// Returns the next fault, or `None` if the deck has none that is possible now.
    pub fn draw(&mut self, is_upgraded: bool) -> Option<Fault> {
        use Kind::*;
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.deck.shuffle(&mut self.rng);
        }
        let position = self.deck.iter().position(|kind| is_upgraded || !kind.needs_upgrade())?;
        let kind = self.deck.remove(position);

        let first_host =
            if matches!(kind, Freeze | Isolate | SlowLink | LossyLink) { 0 } else { SPARED_HOSTS };
        self.corruptions += u64::from(kind.damages_drive());
        Some(Fault {
            kind,
            first_block: self.corruptions,
            delay: Duration::from_secs(self.rng.random_range(0..60)),
            host: self.rng.random_range(first_host..HOSTS),
            // Long enough for the node to be marked down, and too short for systemd's watchdog.
            duration: Duration::from_secs(self.rng.random_range(4..=12)),
        })
    }
}

pub struct Fault {
    pub kind: Kind,
    /// The time from the start of its minute.
    pub delay: Duration,
    host: usize,
    /// Where the damage starts on the drive. It differs each time, because a repair leaves the damaged places unused.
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
            Kind::Corrupt | Kind::BadSectors => self.damage_drive(&mut hosts[index])?,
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
    pub fn target(&self, hosts: &[Host]) -> Result<usize> {
        match self.kind {
            Kind::KillShareServer => share::server(hosts),
            Kind::IsolateLeader => cluster::leader(hosts),
            Kind::KillMetad => {
                let leader = cluster::leader(hosts)?;
                Ok(if leader < SPARED_HOSTS { self.host } else { leader })
            }
            Kind::Corrupt => self.holder_of(hosts, "archive"),
            Kind::BadSectors => self.holder_of(hosts, "plain"),
            _ => Ok(self.host),
        }
    }

    /// Returns the index of a host with a copy of the volume's first chunk.
    fn holder_of(&self, hosts: &[Host], volume: &str) -> Result<usize> {
        let nodes = ctl(&hosts[0], &format!("volume show {volume}"))?.strings("chunks/0/replicas", "node")?;
        let index = hosts.iter().position(|host| host.name() == nodes[self.host % nodes.len()]);
        index.with_context(|| format!("the volume {volume} is on unknown hosts: {nodes:?}"))
    }

    fn kill_and_boot(&self, hosts: &mut [Host], index: usize) -> Result<()> {
        if self.kind == Kind::LoseHost {
            ctl(&hosts[0], "config set down_out=10s")?;
        }
        hosts[index].kill()?;
        sleep(self.duration);
        if self.kind != Kind::LoseHost {
            return hosts[index].boot();
        }
        let admin = &hosts[0];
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
        // The cluster is whole again, but the host has returned empty. Without this, all data would gather on the spared hosts.
        let balance = patiently(|| ctl(&hosts[0], "cluster balance"))?;
        ctl(&hosts[0], &format!("job wait {}", balance.string("job")?)).map(drop)
    }

    /// Damages data on the host's drive, and waits until the scheduled scrub has had all of it repaired.
    fn damage_drive(&self, host: &mut Host) -> Result<()> {
        ctl(host, "config set scrub=30s")?;
        let before = drive_of(host)?;
        let file = File::options().read(true).write(true).open(host.volatile_files()?[0])?;
        let counter = if self.kind == Kind::Corrupt {
            // No guest reads the archive, so only the scrub can find this.
            let offsets =
                self.sample_blocks(&file, |block| block.iter().all(|byte| *byte == ARCHIVE_BYTE))?;
            offsets.iter().try_for_each(|offset| file.write_all_at(&[0], *offset))?;
            "checksum"
        } else {
            // These belong to a guest's volume, to a snapshot, to the drive's journal, or to nothing any more.
            let offsets = self.sample_blocks(&file, |block| block.starts_with(LOAD_MAGIC))?;
            let spacing = offsets.len().div_ceil(BAD_SECTORS_MAX);
            host.add_bad_sectors(&Vec::from_iter(offsets.into_iter().step_by(spacing)))?;
            "read"
        };

        // The pass that is running may be beyond some of the damage, and the next fault needs three good copies.
        let mut time_ms = now_ms()?;
        for _ in 0..2 {
            time_ms = patiently(|| {
                let ended_ms = drive_of(host)?.uint("last_scrub/ended_ms")?;
                ensure!(ended_ms > time_ms, "the scrub of {} has not ended", host.name());
                Ok(ended_ms)
            })?;
        }
        let errors = patiently(|| {
            let drive = drive_of(host)?;
            let has_risen =
                |name: &str| drive["errors"][name].as_u64() > before["errors"][name].as_u64().or(Some(0));
            let is_repaired =
                has_risen(counter) && has_risen("repaired_blocks") && drive.uint("bad_blocks")? == 0;
            ensure!(is_repaired, "the scrub has not found and repaired the damage: {drive}");
            Ok(drive["errors"].clone())
        })?;
        note(&format!("The drive's errors are {errors}"))?;
        ctl(host, cluster::USUAL_SCRUB).map(drop)
    }

    /// Examines one block in each 256 KiB of the drive, and returns the byte offsets of those that are wanted.
    fn sample_blocks(&self, drive: &File, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<u64>> {
        let mut offsets = Vec::new();
        let mut block = [0; 4096];
        for offset in (self.first_block * 4096..drive.metadata()?.len()).step_by(256 << 10) {
            drive.read_exact_at(&mut block, offset)?;
            if is_wanted(&block) {
                offsets.push(offset);
            }
        }
        ensure!(!offsets.is_empty(), "the drive lacks the data that is to be damaged");
        Ok(offsets)
    }
}

fn drive_of(host: &Host) -> Result<Value> {
    let drives = ctl(host, "drive list")?;
    let drive = drives.list("drives")?.iter().find(|drive| drive["node"] == host.name());
    drive.cloned().with_context(|| format!("{} has no drive: {drives}", host.name()))
}

#[test]
fn the_shortest_plan_has_every_kind_and_spares_the_previous_release() {
    for seed in 0..100 {
        let mut plan = Plan::new(seed, KINDS.into());
        let kinds = Vec::from_iter((0..KINDS.len()).map(|minute| plan.draw(minute > 3).unwrap().kind));
        assert!(KINDS.iter().all(|kind| kinds.contains(kind)), "{kinds:?}");
        assert!(!kinds[..=3].iter().any(|kind| kind.needs_upgrade()), "{kinds:?}");
    }
}
