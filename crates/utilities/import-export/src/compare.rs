//! Compares exports by their contents. The nodes track changes only within one branch, and a rollback starts another.

use crate::cluster::{Cluster, changed_ranges, check_comparable, nbd_error, ranges_with_flag, windows};
use crate::{Ranges, Result, interrupt};
use client::nbd_client::Client;
use grpc::v1::{self, SnapshotName};
use nbd::wire::allocation;
use proto::limits::BLOCK;

/// The number of bytes that are read at once.
const READ_BYTES: usize = 4 << 20;

/// An open export that reads as zeroes from `size` on, so that exports of different sizes can be compared.
pub struct View {
    pub client: Client,
    pub export: String,
    /// At most the size of the export.
    pub size: u64,
}

impl View {
    pub fn open(cluster: &Cluster, export: &str) -> Result<View> {
        let client = cluster.connect(export)?;
        Ok(View { size: client.size(), client, export: export.into() })
    }

    pub fn read(&mut self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut bytes =
            match usize::try_from(self.size.saturating_sub(offset)).map_or(len, |rest| rest.min(len)) {
                0 => Vec::new(),
                inside => self.client.read(offset, inside).map_err(nbd_error(&self.export))?,
            };
        bytes.resize(len, 0);
        Ok(bytes)
    }

    /// Returns ranges that are known to be zero. It examines only the windows that overlap `wanted`.
    fn zeroes(&mut self, wanted: &Ranges) -> Result<Ranges> {
        let size = wanted.iter().last().map_or(0, |(offset, len)| offset + len);
        let mut zeroes = Ranges::default();
        for window in windows(self.size.min(size)) {
            if Ranges::single(window.0, window.1).intersection(wanted).bytes() == 0 {
                continue;
            }
            zeroes.extend(&ranges_with_flag(&mut self.client, &self.export, window, allocation::ZERO)?);
        }
        zeroes.extend(&Ranges::single(self.size, size.saturating_sub(self.size)));
        Ok(zeroes)
    }

    /// Returns the parts of `suspect` in which the two exports differ, in steps of `unit` bytes.
    pub fn differences(&mut self, other: &mut View, suspect: &Ranges, unit: usize) -> Result<Ranges> {
        let suspect = suspect.without(&self.zeroes(suspect)?.intersection(&other.zeroes(suspect)?));
        let mut differences = Ranges::default();
        for (offset, len) in reads(&suspect) {
            interrupt::check()?;
            let ours = self.read(offset, len)?;
            let theirs = other.read(offset, len)?;
            for (index, (a, b)) in ours.chunks(unit).zip(theirs.chunks(unit)).enumerate() {
                if a != b {
                    differences.push(offset + (index * unit) as u64, a.len() as u64);
                }
            }
        }
        Ok(differences)
    }
}

/// Splits `ranges` into offsets and lengths that suit one request each.
pub fn reads(ranges: &Ranges) -> impl Iterator<Item = (u64, usize)> {
    ranges.iter().flat_map(|(start, len)| {
        (start..start + len).step_by(READ_BYTES).map(move |offset| {
            (offset, usize::try_from(start + len - offset).map_or(READ_BYTES, |rest| rest.min(READ_BYTES)))
        })
    })
}

/// Returns the ranges that have changed between two snapshots, and the size of the second in bytes.
///
/// # Errors
///
/// Fails unless `from` precedes `to` in the history of one volume.
pub fn diff(cluster: &Cluster, from: &SnapshotName, to: &SnapshotName) -> Result<(Ranges, u64)> {
    let older = cluster.snapshot(from)?;
    let newer = cluster.snapshot(to)?;
    check_comparable(&older, &newer)?;
    let changed =
        changes(cluster, &older, &newer).map_err(|error| cluster.diagnose(&[&older, &newer], error))?;
    Ok((changed, newer.size))
}

/// Returns the ranges of `newer` that may differ from `older`.
pub fn changes(cluster: &Cluster, older: &v1::Snapshot, newer: &v1::Snapshot) -> Result<Ranges> {
    let base = SnapshotName::of(older);
    let export = SnapshotName::of(newer).to_string();
    let changed = if older.branch == newer.branch {
        tracked_changes(cluster, &export, &base, newer.size)?
    } else {
        let mut old = View::open(cluster, &base.to_string())?;
        let mut new = View::open(cluster, &export)?;
        let changed = new.differences(&mut old, &Ranges::single(0, newer.size), BLOCK)?;
        old.client.disconnect();
        new.client.disconnect();
        changed
    };
    cluster.check_unchanged(&[older, newer])?;
    Ok(changed)
}

/// Asks the node which of the first `size` bytes of `export` may have changed since `base` on the same branch.
pub fn tracked_changes(cluster: &Cluster, export: &str, base: &SnapshotName, size: u64) -> Result<Ranges> {
    let mut client = cluster.connect_for_changes(export, &base.snapshot)?;
    let changed = changed_ranges(&mut client, export, size);
    client.disconnect();
    changed
}
