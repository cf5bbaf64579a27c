//! Seven hosts lose power in random order within ten seconds, while a guest writes on each. One host stays off.
//!
//! Each round has a cluster of its own. `BLOCKD_POWER_SEEDS=1..31` chooses the seeds, one for each round. A seed fixes
//! the order and the times of the cuts, but not the requests that they interrupt.

use super::contents::{Contents, RECOVERY_TIMEOUT_SECS, write};
use super::hosts::{Hosts, node};
use super::{NEEDS, ensure_no_blame, ext4};
use crate::{BLOCK_SIZE, TestRng};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, prerequisites, wait_until};
use load_generator::{BlockContent, Stamp};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const HOSTS: u32 = 7;
/// The time from the first cut to the last.
const SPREAD: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 16 << 20;
/// The size of each volume, which has two chunks.
const VOLUME_BYTES: usize = 24 << 20;
/// The part of each volume that has data before the load begins. In the rest, the load allocates space.
const FILLED_BYTES: usize = 2 << 20;
/// The name of the volume with a file system.
const EXT4: &str = "ext4";
/// The time after which a volume that should not serve yet is taken not to.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The description of the figure that shows whether the power cuts had any effect.
const DAMAGED_PAGES: &str = "pages lost or torn by the drives";

/// The figures of one round or of all, by their descriptions.
type Counts = BTreeMap<String, usize>;

/// A volume under the load generator.
struct Volume {
    name: String,
    /// The contents before the load, which the volume's snapshot has if there is one.
    initial: Vec<u8>,
    has_snapshot: bool,
}

impl Volume {
    fn create(cluster: &Cluster, host: u32) -> Result<Volume> {
        let name = format!("v{host}");
        create_volume(cluster, &name)?;

        let mut initial = vec![0; VOLUME_BYTES];
        for (offset, block) in (0..).step_by(BLOCK_SIZE).zip(initial[..FILLED_BYTES].chunks_mut(BLOCK_SIZE)) {
            Stamp { run: host.into(), offset, sequence: 1 }.fill(block);
        }
        write(cluster, &node(host), &name, &[0], &initial[..FILLED_BYTES])?;

        let has_snapshot = host.is_multiple_of(2);
        if has_snapshot {
            cluster.ctl(&format!("snapshot create {name}@before"))?;
        }
        Ok(Volume { name, initial, has_snapshot })
    }

    fn log(&self) -> String {
        format!("{}.log", self.name)
    }

    /// Fails unless every readable block has its initial contents, or data that the load has written to that place.
    fn check_origin(&self, cluster: &Cluster, contents: &Contents) -> Result<()> {
        let log = std::fs::read_to_string(cluster.path(&self.log()))?;
        let run = log.lines().find_map(|line| line.strip_prefix("R ")?.split(' ').nth(1));
        let run = u64::from_str_radix(run.context("the log has no run")?, 16)?;

        for (offset, block) in contents.blocks() {
            let found = Stamp::read(block, offset.try_into()?);
            let is_from_load = matches!(found, BlockContent::Stamped(stamp) if stamp.run == run);
            ensure!(
                is_from_load || *block == self.initial[offset..][..BLOCK_SIZE],
                "{} has data at byte {offset} that was never written there: {found:?}",
                self.name
            );
        }
        Ok(())
    }

    /// Fails unless the snapshot has all its data.
    fn check_snapshot(&self, cluster: &Cluster, node: &str) -> Result<()> {
        if self.has_snapshot {
            let snapshot = Contents::read(cluster, node, &format!("{}@before", self.name))?.complete()?;
            ensure!(snapshot.bytes == self.initial, "the snapshot has changed");
        }
        Ok(())
    }

    fn check_flushed_writes(&self, cluster: &Cluster, node: &str) -> Result<e2e::Outcome> {
        let mut check = cluster.command("--format json load check --flushed-only");
        check.args([cluster.uri(node, &self.name), self.log()]).outcome()
    }
}

/// Creates a volume. Its limit keeps eight guests from overloading a small machine.
fn create_volume(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.create_volume(name, &format!("{VOLUME_BYTES} --set chunk_size={CHUNK_BYTES} --set iops=100"))
}

/// A cluster after the power failure, in which all hosts but one have booted again.
struct Round {
    hosts: Hosts,
    volumes: Vec<Volume>,
    /// The number of files that the guest of [`EXT4`] has made durable.
    synced_files: u64,
    absent: u32,
    /// The node through which the volumes are read.
    reader: String,
    /// The contents that each volume has had since it began to serve again.
    recovered: BTreeMap<String, Contents>,
    counts: Counts,
}

impl Round {
    /// Runs a round up to the return of six hosts. With `lying_mode`, all drives ignore flushes under the load.
    fn begin(machine: &Host, rng: &mut TestRng, lying_mode: Option<&str>) -> Result<Round> {
        let mut hosts = Hosts::start(machine, HOSTS, rng.random())?.context(NEEDS)?;
        let cluster = &hosts.cluster;
        let volumes = in_parallel(1..=HOSTS, |host| Volume::create(cluster, host))?;
        create_volume(cluster, EXT4)?;
        let file_system = ext4::Guest::start(cluster, &node(rng.random_range(1..=HOSTS)), EXT4)?;

        if let Some(mode) = lying_mode {
            (1..=HOSTS).try_for_each(|host| hosts.ignore_flushes(host, mode))?;
        }
        let loads = in_parallel((1..).zip(&volumes), |(host, volume)| {
            hosts.cluster.start_load(&node(host), &volume.name, &volume.log(), "--depth 2")
        })?;

        cut_all(&mut hosts, rng)?;
        let synced_files = file_system.stop();
        let mut counts = Counts::from([(DAMAGED_PAGES.into(), hosts.damaged_pages.try_into()?)]);
        for mut load in loads {
            let progress = load.progress()?;
            ensure!(progress.errors == 0, "a guest has seen errors while its host had power: {progress:?}");
            *counts.entry("flushed writes".into()).or_default() += usize::try_from(progress.flushed_writes)?;
        }

        let absent = rng.random_range(1..=HOSTS);
        println!("n{absent} stays off");
        let returning = Vec::from_iter((1..=HOSTS).filter(|&host| host != absent));
        hosts.boot(&returning)?;
        let reader = node(*returning.choose(rng).context("no host returns")?);
        Ok(Round { hosts, volumes, synced_files, absent, reader, recovered: BTreeMap::new(), counts })
    }

    fn count(&mut self, what: &str, number: usize) {
        *self.counts.entry(what.into()).or_default() += number;
    }

    fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.name.clone()).chain([EXT4.into()]).collect()
    }

    /// Returns the least number of in-sync copies that a chunk of the volume has on the hosts that are on.
    fn reachable_copies(&self, name: &str) -> Result<usize> {
        let absent = node(self.absent);
        let reachable = |nodes: &Vec<String>| nodes.iter().filter(|node| **node != absent).count();
        self.hosts.in_sync(name)?.iter().map(reachable).min().context("the volume has no chunks")
    }

    fn serves_now(&self, name: &str) -> bool {
        Contents::try_read(&self.hosts.cluster, &self.reader, name, SHORT_TIMEOUT).is_ok()
    }

    /// Waits until a volume serves, and checks that it has every flushed write and accepts new ones.
    fn check_intact(&mut self, name: &str) -> Result<()> {
        let cluster = &self.hosts.cluster;
        let contents = Contents::read(cluster, &self.reader, name)?.complete()?;
        if let Some(volume) = self.volumes.iter().find(|volume| volume.name == name) {
            volume.check_origin(cluster, &contents)?;
            volume.check_flushed_writes(cluster, &self.reader)?.success()?;
            volume.check_snapshot(cluster, &self.reader)?;
        } else {
            let ext4::Findings { problems, lost_files, .. } =
                ext4::check(cluster, &contents, self.synced_files)?;
            ensure!(
                problems.is_empty() && lost_files == 0,
                "{lost_files} files are lost; e2fsck: {problems:#?}"
            );
        }
        self.write_again(name, contents)
    }

    /// Waits until a volume serves, checks that it has no foreign data and accepts writes, and counts its damage.
    /// `outcome` is what the rescue has reported, if it has listed the volume.
    fn check_rescued(&mut self, name: &str, outcome: Option<&str>) -> Result<()> {
        // Finding the unreadable blocks takes many small reads.
        let cluster = &self.hosts.cluster;
        cluster.ctl(&format!("volume set {name} iops=none"))?;
        let contents = Contents::read(cluster, &self.reader, name)?;

        // All other outcomes promise a state that the volume has had.
        let is_verified = outcome.is_some_and(|outcome| outcome != "surviving-blocks");
        ensure!(!is_verified || contents.unreadable.is_empty(), "a verified volume has unreadable blocks");

        if let Some(volume) = self.volumes.iter().find(|volume| volume.name == name) {
            volume.check_origin(cluster, &contents)?;
            ensure!(
                outcome != Some("snapshot") || contents.bytes == volume.initial,
                "it differs from its snapshot"
            );

            // The snapshot was durable before the drives began to ignore flushes. A rescue adds one of the surviving head.
            volume.check_snapshot(cluster, &self.reader)?;
            for snapshot in cluster.snapshots(name)?.iter().filter(|snapshot| !snapshot.ends_with("@before"))
            {
                volume.check_origin(cluster, &Contents::read(cluster, &self.reader, snapshot)?)?;
            }

            let missing = volume.check_flushed_writes(cluster, &self.reader)?.json()?.uint("missing")?;
            let kind = if outcome.is_some() { "rescued" } else { "other" };
            self.count(&format!("{kind} volumes that lack flushed writes of the load"), (missing > 0).into());
        } else {
            let ext4::Findings { problems, is_repaired, lost_files } =
                ext4::check(cluster, &contents, self.synced_files)?;
            println!("ext4 ({outcome:?}) has lost {lost_files} files; e2fsck: {problems:#?}");
            ensure!(!is_verified || problems.is_empty(), "a verified file system is inconsistent");
            self.count("file systems in which e2fsck finds errors", (!problems.is_empty()).into());
            self.count("file systems that e2fsck cannot repair", (!is_repaired).into());
            self.count("file systems that lack synced files", (lost_files > 0).into());
        }
        self.count("volumes with unreadable blocks", (!contents.unreadable.is_empty()).into());
        self.count("unreadable blocks", contents.unreadable.len());
        self.write_again(name, contents)
    }

    /// Writes to both chunks of a volume, and remembers the result.
    fn write_again(&mut self, name: &str, mut contents: Contents) -> Result<()> {
        let offsets = [0, CHUNK_BYTES];
        let block = [0xaa; BLOCK_SIZE];
        write(&self.hosts.cluster, &self.reader, name, &offsets, &block)?;
        for offset in offsets {
            contents.replace(offset, &block);
        }
        self.recovered.insert(name.into(), contents);
        Ok(())
    }

    /// Fails if a block that a volume has served has changed since, as the old copies of a returning host could cause.
    fn check_unchanged(&self) -> Result<()> {
        for (name, before) in &self.recovered {
            let now = Contents::read(&self.hosts.cluster, &node(self.absent), name)?;
            for (offset, block) in before.blocks() {
                let is_same =
                    *block == now.bytes[offset..][..BLOCK_SIZE] && !now.unreadable.contains(&offset);
                ensure!(is_same, "{name} has changed at byte {offset} since the absent host returned");
            }
        }
        Ok(())
    }

    /// Adds the cluster's view to a failure, because the daemons' logs do not show why a volume waits.
    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let commands = ["status", "drive list", "drive list --orphans", "events"].map(String::from);
        let volumes = self.names().into_iter().map(|name| format!("volume show {name}"));
        for command in commands.into_iter().chain(volumes) {
            if let Ok(outcome) = self.hosts.cluster.command(&command).outcome() {
                println!("{outcome}");
            }
        }
        error
    }
}

/// Runs `work` on a thread for each item, because most steps of a round only wait for the cluster.
fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| work(item))));
        threads.into_iter().map(|thread| thread.join().expect("the thread does not panic")).collect()
    })
}

/// Cuts the power of one host after the other.
fn cut_all(hosts: &mut Hosts, rng: &mut TestRng) -> Result<()> {
    let mut order = Vec::from_iter(1..=HOSTS);
    order.shuffle(rng);
    let mut times = vec![Duration::ZERO, SPREAD];
    times.extend((2..HOSTS).map(|_| rng.random_range(Duration::ZERO..SPREAD)));
    times.sort();

    let start = Instant::now();
    for (host, time) in order.into_iter().zip(times) {
        std::thread::sleep(time.saturating_sub(start.elapsed()));
        println!("n{host} loses power after {:.1?}", start.elapsed());
        hosts.cut_power(&[host])?;
    }
    Ok(())
}

fn recover_without_a_command(round: &mut Round) -> Result<()> {
    let mut reachable = Vec::new();
    let mut unreachable = Vec::new();
    for name in round.names() {
        let copies = round.reachable_copies(&name)?;
        round.count("volumes", 1);
        round.count("volumes with a chunk that had one reachable in-sync copy", (copies == 1).into());
        round.count("volumes with a chunk that had none", (copies == 0).into());
        if copies == 0 { unreachable.push(name) } else { reachable.push(name) }
    }

    for name in &reachable {
        round.check_intact(name).with_context(|| format!("volume {name}"))?;
    }
    for name in &unreachable {
        ensure!(!round.serves_now(name), "{name} is served from stale copies");
    }

    round.hosts.boot(&[round.absent])?;
    for name in &unreachable {
        round.check_intact(name).with_context(|| format!("volume {name}, after the absent host returned"))?;
    }
    in_parallel(round.names(), |name| {
        round.hosts.cluster.wait(&name, "healthy")?;
        round.hosts.cluster.verify(&name)
    })?;

    // An old copy is erased only after its examination, so no drive can be blamed later.
    wait_until("the old copies to be erased", RECOVERY_TIMEOUT_SECS, || {
        Ok(round.hosts.cluster.json("drive list --orphans")?.list("drives")?.is_empty())
    })?;
    round.check_unchanged()?;
    ensure_no_blame(&round.hosts)
}

fn recover_with_one_command(round: &mut Round) -> Result<()> {
    // An administrator acts once the status shows that waiting does not help. Such a check names its volumes.
    wait_until("the absent host to be reported", 60, || Ok(!round.hosts.checks("HOST_DOWN")?.is_empty()))?;
    wait_until("the wait for the absent host to end", RECOVERY_TIMEOUT_SECS, || {
        let waits = round.hosts.checks("AWAITING_ABSENT_HOST")?;
        Ok(waits.iter().all(|wait| wait.string("details").is_ok_and(|volumes| !volumes.is_empty())))
    })?;
    for name in round.names() {
        round.count("volumes", 1);
        round.count("volumes that served before the command", round.serves_now(&name).into());
    }

    let rescue = round.hosts.cluster.json("recovery rescue --reason test --yes")?;
    println!("{rescue}");
    round.count("drives that were rescued", rescue.list("drives")?.len());
    for outcome in rescue.strings("volumes", "outcome")? {
        round.count(&format!("volumes rescued with the outcome {outcome}"), 1);
    }

    for name in round.names() {
        let listed = rescue.list("volumes")?.iter().find(|volume| volume["name"] == name);
        let outcome = listed.map(|volume| volume.string("outcome")).transpose()?;
        round.check_rescued(&name, outcome).with_context(|| format!("volume {name}"))?;
    }
    let named = round.hosts.checks("DRIVE_IGNORES_FLUSHES")?.len();
    round.count("drives that health names", named);

    round.hosts.boot(&[round.absent])?;
    round.check_unchanged()
}

/// Runs a round for each seed, even after a failure, and prints the figures.
fn run_rounds(lying_modes: &[&str], recover: fn(&mut Round) -> Result<()>) -> Result<()> {
    prerequisites::require(ext4::PROGRAMS)?;
    let machine = Host::optimized_with_test_tools()?;
    let seeds = std::env::var("BLOCKD_POWER_SEEDS").unwrap_or_else(|_| "1..4".into());
    let (first, end) = seeds.split_once("..").context("BLOCKD_POWER_SEEDS must have the form FIRST..END")?;

    let run = |seed: u64| {
        let mut rng = TestRng::seed_from_u64(seed);
        let lying_mode = lying_modes.choose(&mut rng).copied();
        println!("Seed {seed}: the drives lose {}", lying_mode.unwrap_or("unflushed writes"));
        let mut round = Round::begin(&machine, &mut rng, lying_mode)?;
        recover(&mut round).map_err(|error| round.explain(error))?;
        round.hosts.destroy()?;
        anyhow::Ok(round.counts)
    };

    let mut totals = Counts::new();
    let mut failed = Vec::new();
    for seed in first.parse()?..end.parse()? {
        let start = Instant::now();
        match run(seed) {
            Ok(counts) => {
                println!("Seed {seed} passed in {:.0?}: {counts:?}", start.elapsed());
                counts.into_iter().for_each(|(what, number)| *totals.entry(what).or_default() += number);
            }
            Err(error) => {
                println!("Seed {seed} failed: {error:#}");
                failed.push(seed);
            }
        }
    }

    println!("In the rounds that passed: {totals:#?}");
    ensure!(failed.is_empty(), "the seeds {failed:?} have failed");
    let has_lost_pages = totals.get(DAMAGED_PAGES).is_some_and(|&pages| pages > 0);
    ensure!(has_lost_pages, "no page was lost or torn, so nothing was tested");
    Ok(())
}

#[test]
#[ignore = "takes a minute for each seed; needs root, /dev/fuse and a loop device"]
fn every_volume_with_a_reachable_copy_serves_again_without_a_command() -> Result<()> {
    run_rounds(&[], recover_without_a_command)
}

/// A host that fails late has often been idle for a while, so only a long delay makes all seven drives lose data.
#[test]
#[ignore = "takes a minute for each seed; needs root, /dev/fuse and a loop device"]
fn every_volume_opens_after_one_command_if_all_drives_ignore_flushes() -> Result<()> {
    let modes =
        ["1000ms some", "3000ms some", "12000ms some", "1000ms newest", "12000ms newest", "3000ms all"];
    run_rounds(&modes, recover_with_one_command)
}
