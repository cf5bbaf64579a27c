//! `blockctl recovery salvage` reads volumes from damaged drives while no daemon runs.

use super::drive_file::{DriveFile, sole_replica, wait_until_idle};
use crate::{Blocks, EXTENT_SIZE, MIB, nonzero_blocks, snapshot_content};
use anyhow::{Context, Result, bail};
use e2e::{Cluster, Host, Json, Run};
use serde_json::Value;
use std::ops::Range;

/// The exit code of `recovery salvage` if some data is missing or may be outdated.
const EXIT_INCOMPLETE: i32 = 3;
const ALL_NODES: &[&str] = &["n1", "n2", "n3", "n4"];

/// The result of one run of `recovery salvage`.
pub struct Salvaged {
    pub blocks: Blocks,
    pub report: Value,
    pub complete: bool,
}

impl Salvaged {
    /// Returns the non-empty byte ranges that the report lists as `lost` or as `stale`.
    pub fn ranges(&self, kind: &str) -> Result<Vec<Range<u64>>> {
        let range = |r: &Value| Ok(r.uint("offset")?..r.uint("offset")? + r.uint("length")?);
        let ranges: Vec<_> = self.report.list(kind)?.iter().map(range).collect::<Result<_>>()?;
        Ok(ranges.into_iter().filter(|range| !range.is_empty()).collect())
    }
}

fn drives_option(cluster: &Cluster, nodes: &[&str]) -> String {
    let paths: Vec<String> =
        nodes.iter().map(|node| cluster.drive_path(node).display().to_string()).collect();
    format!("--drives={}", paths.join(","))
}

/// Salvages a volume from the drives of `nodes`. Further options may follow the volume's name.
pub fn salvage(cluster: &Cluster, volume: &str, nodes: &[&str]) -> Result<Salvaged> {
    let mut command = cluster.command(&format!("--format json recovery salvage {volume} salvaged.raw"));
    let outcome = command.arg(drives_option(cluster, nodes)).outcome()?;
    let complete = outcome.status.success();
    let report = if complete { outcome } else { outcome.exit_code(EXIT_INCOMPLETE)? }.json()?;
    let image = cluster.path("salvaged.raw");
    let blocks = nonzero_blocks(0, &std::fs::read(&image)?);
    std::fs::remove_file(image)?;
    Ok(Salvaged { blocks, report, complete })
}

/// Writes to the first `span` of a volume, takes `snapshot` and returns its content.
fn write_and_snapshot(cluster: &Cluster, snapshot: &str, span: &str) -> Result<Blocks> {
    let (volume, _) = snapshot.split_once('@').context("not a snapshot name")?;
    cluster.write("n1", volume, &format!("{snapshot}.log"), 1, &format!("--span {span}"))?;
    cluster.ctl(&format!("snapshot create {snapshot}"))?;
    snapshot_content(cluster, snapshot)
}

/// The volume has snapshots and a clone, and was enlarged and written while one replica was down.
#[test]
fn volumes_are_salvaged_from_damaged_drives() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    cluster.create_volume("v", "40MiB")?;
    let early = write_and_snapshot(&cluster, "v@early", "32MiB")?;
    cluster.ctl("volume clone v@early clone")?;
    write_and_snapshot(&cluster, "clone@early", "4MiB")?;
    let mut replicas = cluster.replicas("v")?;
    // The stale replica must not be on n1, where the guest attaches.
    replicas.sort_by_key(|node| node != "n1");
    let [intact, corrupted, stale] = &replicas[..] else { bail!("expected three copies: {replicas:?}") };
    cluster.kill(stale)?;
    // Without a write, the clone's replica would stay in sync, and salvage would miss it once its table is erased.
    let clone = write_and_snapshot(&cluster, "clone@late", "4MiB")?;
    cluster.ctl("volume resize v --size 60MiB")?;
    let late = write_and_snapshot(&cluster, "v@late", "60MiB")?;
    assert!(late.keys().any(|offset| *offset >= 40 * MIB), "nothing was written beyond the original size");

    // A drive that a blockd has open is refused.
    cluster
        .command("recovery salvage")
        .arg(drives_option(&cluster, &[intact]))
        .outcome()?
        .error_code("E1946")?;
    [intact, corrupted].into_iter().try_for_each(|node| wait_until_idle(&cluster, node))?;
    cluster.kill("all")?;

    // A stale replica cannot know that it missed writes. That the other drives are absent is reason for
    // doubt.
    let result = salvage(&cluster, "v", &[stale])?;
    assert!(!result.complete && !result.ranges("stale")?.is_empty(), "{}", result.report);
    assert!(!result.report.list("missing_drives")?.is_empty(), "{}", result.report);

    let drive = DriveFile::open(&cluster, stale)?;
    drive.erase(&drive.log)?;
    let mut drive = DriveFile::open(&cluster, corrupted)?;
    drive.corrupt(drive.load_blocks()?, 100)?;

    // Together the drives still yield everything.
    let early_view = format!("v --generation {}", oldest_generation(&cluster, "v")?);
    for (volume, expected) in [("v", &late), ("clone", &clone), (&early_view, &early)] {
        let result = salvage(&cluster, volume, ALL_NODES)?;
        assert!(result.complete && result.blocks == *expected, "{volume}: {}", result.report);
    }

    // The corrupted drive alone yields only correct blocks, and the report lists all the others.
    let result = salvage(&cluster, "v", &[corrupted])?;
    let lost = result.ranges("lost")?;
    assert!(!result.complete && !lost.is_empty(), "{}", result.report);
    assert!(result.blocks.iter().all(|(offset, block)| late.get(offset) == Some(block)), "wrong data");
    for offset in late.keys().filter(|offset| !result.blocks.contains_key(offset)) {
        assert!(lost.iter().any(|range| range.contains(offset)), "{offset} is not listed: {}", result.report);
    }

    // Without a page of its table log, a drive cannot tell a lost block from one that was never written.
    let result = salvage_without_a_log_page(&cluster, intact)?;
    assert!(!result.complete && !result.ranges("stale")?.is_empty(), "{}", result.report);
    assert_eq!(result.report.list("damaged")?.len(), 1, "{}", result.report);
    assert!(
        result.blocks.iter().any(|(offset, block)| late.get(offset) == Some(block)),
        "nothing was rescued"
    );
    cluster.destroy()
}

/// Salvages `v` from a drive on which both copies of one page of the table log are corrupt. It skips a page that has the
/// only record of the volume or of its replica.
fn salvage_without_a_log_page(cluster: &Cluster, node: &str) -> Result<Salvaged> {
    let drive = DriveFile::open(cluster, node)?;
    for copies in drive.log_pages()? {
        let toggle = || copies.into_iter().try_for_each(|position| drive.flip_bit(position));
        toggle()?;
        match salvage(cluster, "v", &[node]) {
            Ok(result) if !result.blocks.is_empty() => return Ok(result),
            _ => toggle()?,
        }
    }
    bail!("the loss of any page of the table log costs the whole volume")
}

#[test]
#[ignore = "starts a cluster of its own"]
fn data_without_its_checksum_page_is_salvaged_where_the_digest_verifies_it() -> Result<()> {
    let cluster = sole_replica()?;
    cluster.kill("all")?;
    let drive = DriveFile::open(&cluster, "n1")?;
    drive.erase(&drive.checksums)?;
    let mut expected = nonzero_blocks(0, &vec![1; 1028 << 10]);
    let result = salvage(&cluster, "v", &["n1"])?;
    assert!(result.complete && result.blocks == expected, "{}", result.report);

    // The digest cannot tell which block of the extent is corrupt.
    drive.flip_bit(drive.data_start)?;
    let result = salvage(&cluster, "v", &["n1"])?;
    let ranges = result.ranges("lost")?;
    let [lost] = &ranges[..] else { bail!("expected one lost range: {}", result.report) };
    expected.retain(|offset, _| !lost.contains(offset));
    assert!(lost.end - lost.start == EXTENT_SIZE && result.blocks == expected, "{}", result.report);
    cluster.destroy()
}

/// Lists the volumes on all drives and returns the oldest retained generation of `volume`.
fn oldest_generation(cluster: &Cluster, volume: &str) -> Result<String> {
    let mut list = cluster.command("--format json recovery salvage");
    let listing = list.arg(drives_option(cluster, ALL_NODES)).outcome()?.success()?.json()?;
    let entry = listing.list("volumes")?.iter().find(|entry| entry["name"] == volume);
    let entry = entry.with_context(|| format!("{volume} is not listed: {listing}"))?;
    Ok(entry.string("retained_generations")?.chars().take_while(char::is_ascii_digit).collect())
}
