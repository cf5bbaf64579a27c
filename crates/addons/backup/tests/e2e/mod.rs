//! Backups, restores, plans and drills.

mod damage;
mod directory;
mod failover;
mod guests;
mod https;
mod in_place;
pub mod kit;
mod memory;
mod nas;
mod proxmox;
mod restorable;
mod retention;
pub mod s3;
mod standby;
mod tiers;
mod weak_link;

use crate::{MIB, TestRng};
use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Json, Run};
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;

const CHUNK: usize = 1 << 20;

/// The contents that each backup must have, by its ID.
type Images = BTreeMap<String, Vec<u8>>;

/// A client that writes to a volume and knows what the volume holds.
struct Guest {
    client: Client,
    image: Vec<u8>,
    rng: TestRng,
}

impl Guest {
    /// Creates a volume of `mib` MiB, attaches it on `node`, and fills it with incompressible data.
    fn start(cluster: &Cluster, node: &str, volume: &str, mib: usize, options: &str) -> Result<Guest> {
        cluster.create_volume(volume, &format!("{mib}MiB {options}"))?;
        let client = Client::connect(&cluster.uri(node, volume).parse()?, Settings::default())?;
        let rng = TestRng::seed_from_u64(volume.bytes().fold(0, |seed, byte| seed << 8 | u64::from(byte)));
        let mut guest = Guest { client, image: vec![0; mib * CHUNK], rng };
        guest.write(0, mib * CHUNK)?;
        Ok(guest)
    }

    fn below(&mut self, limit: usize) -> usize {
        self.rng.next_u32() as usize % limit
    }

    fn write(&mut self, offset: usize, len: usize) -> Result<()> {
        let data = &mut self.image[offset..offset + len];
        self.rng.fill_bytes(data);
        self.client.write(offset as u64, data)?;
        Ok(self.client.flush()?)
    }

    /// Discards one range and writes another. Neither is aligned to the repository's chunks.
    fn change(&mut self) -> Result<()> {
        let blocks = self.image.len() / 4096;
        let [(hole, hole_len), (offset, len)] = [600, 100].map(|most| {
            let first = self.below(blocks);
            (first * 4096, (1 + self.below(most)).min(blocks - first) * 4096)
        });
        self.client.call(nbd::client::Command::Trim {
            offset: hole as u64,
            len: hole_len as u64,
            fua: false,
        })?;
        self.image[hole..hole + hole_len].fill(0);
        self.write(offset, len)
    }
}

fn read_uri(uri: &str) -> Result<Vec<u8>> {
    let mut client = Client::connect(&uri.trim().parse()?, Settings::default())?;
    let data = client.read(0, client.size().try_into()?)?;
    client.disconnect();
    Ok(data)
}

/// Adds the repository `r` with these arguments, and writes its key to the file `key`.
fn add_repository(cluster: &Cluster, arguments: &str) -> Result<()> {
    let added = cluster.json(&format!("repository add r {arguments}"))?;
    Ok(std::fs::write(cluster.path("key"), added.string("key")?)?)
}

fn backup_ids(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    cluster.json(&format!("backup list {volume}"))?.strings("backups", "id")
}

/// Runs a command that makes backups, and returns the ID of the last.
fn back_up(cluster: &Cluster, command: &str) -> Result<String> {
    cluster.json(command)?.strings("backups", "id")?.pop().context("no backup was made")
}

/// Restores a backup into a volume, compares it with `image`, and erases it.
fn check_restore(cluster: &Cluster, id: &str, image: &[u8]) -> Result<()> {
    cluster.ctl(&format!("backup restore {id} --as restored"))?;
    ensure!(read_uri(&cluster.uri("n1", "restored"))? == image, "backup {id} restores other data");
    cluster.wait("restored", "detached")?;
    cluster.ctl("volume delete restored --now --yes").map(drop)
}

/// Runs `blockctl` with no cluster. `access` has the URL and its options.
fn without_cluster(cluster: &Cluster, command: &str, access: &str) -> Result<e2e::Outcome> {
    let mut blockctl = cluster.host().command("blockctl");
    blockctl.current_dir(cluster.path("")).words(command).arg("--url").words(access).outcome()
}

/// Restores a backup to a file with no cluster, and compares it with `image`.
fn check_file(cluster: &Cluster, access: &str, id: &str, image: &[u8]) -> Result<()> {
    without_cluster(cluster, &format!("backup restore {id} --to-file raw --key-file key"), access)?
        .success()?;
    ensure!(std::fs::read(cluster.path("raw"))? == image, "backup {id} restores other data to a file");
    Ok(std::fs::remove_file(cluster.path("raw"))?)
}

/// Has a plan back up the changing volume `web` twenty times and retain three. Returns those, after restoring them.
fn twenty_backups(cluster: &Cluster, guest: &mut Guest) -> Result<Images> {
    cluster.ctl("plan set p --for guest:web --backups yearly --keep-backups last=3")?;
    let mut made = Vec::new();
    for _ in 0..20 {
        guest.change()?;
        made.push((back_up(cluster, "backup create --plan p")?, guest.image.clone()));
    }
    cluster.ctl("plan delete p --yes")?;
    let retained = made.split_off(17);
    assert_eq!(backup_ids(cluster, "web")?, Vec::from_iter(retained.iter().map(|(id, _)| id.clone())));
    assert_eq!(cluster.snapshots("web")?.len(), 1, "only the base is retained");
    ensure!(cluster.json("backup prune")?.uint("freed_bytes")? > 10 * MIB, "the expired data was not freed");
    retained.iter().try_for_each(|(id, image)| check_restore(cluster, id, image))?;
    Ok(retained.into_iter().collect())
}

/// Changes 1 % of a full volume of `mib` MiB, in pieces of 1 MiB that each straddle two chunks.
fn one_percent_costs_under_three(cluster: &Cluster, mib: usize) -> Result<()> {
    let mut guest = Guest::start(cluster, "n1", "large", mib, "--copies 1")?;
    let size = guest.image.len() as u64;
    assert_eq!(cluster.json("backup create large")?.uint("backups/0/read_bytes")?, size);
    (0..mib / 100).try_for_each(|piece| guest.write((piece * 100 + 7) * CHUNK + 8192, CHUNK))?;
    let second = cluster.json("backup create large")?;
    for key in ["backups/0/read_bytes", "backups/0/uploaded_bytes"] {
        ensure!((size / 100..size * 3 / 100).contains(&second.uint(key)?), "{second}");
    }
    ensure!(
        read_uri(&cluster.ctl("backup show --uri large")?)? == guest.image,
        "the instant restore has other data"
    );
    assert_eq!(cluster.snapshots("large")?.len(), 1, "only the base is retained");
    guest.client.disconnect();
    cluster.ctl("backup delete --volume large --yes").map(drop)
}

/// Changes a row as a backup daemon would. Tests shorten ages with it, because they cannot advance metad's clock.
pub fn edit_row<T: protection_rules::backups::state::SharedRow>(
    cluster: &Cluster,
    name: &str,
    edit: impl Fn(&mut T),
) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client =
            client::Cluster::connect_to(&[&cluster.dir().join("m1/admin.sock").to_string_lossy()]).await?;
        let mut value = client::backup_rows::get(client.control(), name).await?.context("no such row")?.value;
        edit(&mut value);
        Ok(client::backup_rows::Commit::new().put(name, &value).send(client.control()).await.map(drop)?)
    })
}

/// Fails unless a backup is refused because another cluster has taken its volume over.
///
/// The repository refuses it, until the cluster has noticed the takeover and has put the volume on hold.
fn refuses_as_former_owner(cluster: &Cluster, command: &str) -> Result<()> {
    let outcome = cluster.command(command).outcome()?;
    let is_expected =
        ["E2828", "it is promoted at another site"].iter().any(|text| outcome.stderr.contains(text));
    ensure!(!outcome.status.success() && is_expected, "{outcome}");
    Ok(())
}
