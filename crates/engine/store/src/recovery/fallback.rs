//! Finds a state that can still be mounted on a drive that has lost flushed metadata, for `blockctl recovery rescue`
//! (`docs/internals/disk-format.md#mounting-a-damaged-drive`).
//!
//! A drive that ignores flushes loses arbitrary pages of its last writes. Skipping a lost page of the table log would
//! give a state that the drive never had, in which old layers may be missing or belong to another replica. The mount
//! therefore makes *attempts*. Each uses one checkpoint and some of the batches behind it, and the first one without a
//! gap wins. [`RowCheck`] then deals with the checksum pages, which are updated in place and have no earlier version.
//!
//! Invariant: the mounted state is a prefix of the drive's history. Only the data of its blocks may be missing, which
//! their checksums show.

use crate::event::Failure;
use crate::format::checksums::{Row, digest, row_at};
use crate::format::layout::SUPERBLOCK_PAGES;
use crate::format::superblock::Superblock;
use crate::ids::LayerId;
use crate::state::Disk;
use crate::table::Filter;
use crate::table::rows::{layers_of, page_of};
use proto::limits::BLOCK;
use proto::{Map, Payload};

/// The rows in this many log pages before the last round are kept for the [`RowCheck`]. Four rounds of the largest size
/// fit.
const EARLIER_ROWS_PAGES: u64 = 8192;
/// Replaces a lost row. No data is expected to match it, so the blocks of its home read as bad.
const LOST_ROW: Row = [0; 16];

/// The attempts of one mount.
pub(super) struct Fallback {
    /// The drive's current superblock. The mount takes everything but the checkpoint from it.
    newest: Superblock,
    /// The superblock with the checkpoint of the current attempt.
    attempt: Superblock,
    /// The superblocks for the further attempts, oldest first.
    earlier: Vec<Superblock>,
    /// The pages of the superblock zone that have been searched for them.
    searched: u64,
    /// The current attempt replays only the batches before this one.
    pub batch_limit: u64,
    /// The reason why an ordinary mount would fail, if one has been found.
    pub damage: Option<Failure>,
    pub rows: RowCheck,
}

impl Fallback {
    pub fn new(newest: &Superblock) -> Fallback {
        Fallback {
            newest: newest.clone(),
            attempt: newest.clone(),
            earlier: Vec::new(),
            searched: 0,
            batch_limit: u64::MAX,
            damage: None,
            rows: RowCheck::default(),
        }
    }

    /// Returns the byte offset of the next page that may have an earlier superblock.
    pub fn next_read(&self) -> Option<u64> {
        (self.searched < 2 * SUPERBLOCK_PAGES).then_some(self.searched * BLOCK as u64)
    }

    /// Takes that page, which is empty if it is unreadable.
    pub fn supply(&mut self, page: &Payload) {
        self.searched += 1;
        let Some(Ok(found)) = Superblock::decode(page.bytes()) else { return };
        if found.drive != self.newest.drive || found.sequence >= self.newest.sequence {
            return;
        }
        if let Err(position) = self.earlier.binary_search_by_key(&found.sequence, |known| known.sequence) {
            self.earlier.insert(position, found);
        }
    }

    /// Goes back by one checkpoint. Returns false if none is left.
    pub fn use_earlier_checkpoint(&mut self) -> bool {
        let Some(earlier) = self.earlier.pop() else { return false };

        // Growth only appends regions, so the newest layout is valid for every checkpoint.
        self.attempt = Superblock { layout: self.newest.layout.clone(), ..earlier };
        self.batch_limit = u64::MAX;
        true
    }

    /// Returns the superblock from which the current attempt follows the journal.
    pub fn attempt(&self) -> &Superblock {
        &self.attempt
    }

    /// Returns the drive's current superblock with the checkpoint of the current attempt. The mount history and the
    /// counters must not go back, or metad would take the drive for an image of itself.
    pub fn merged(&self) -> Superblock {
        let Superblock { tail, tail_seq, tail_prev, log_tail, log_end, rows_from, .. } = self.attempt;
        let clean = self.newest.clean && self.damage.is_none();
        Superblock { tail, tail_seq, tail_prev, log_tail, log_end, rows_from, clean, ..self.newest.clone() }
    }
}

/// Verifies the row of every home that the checkpoint has, and replaces those that are lost. A running store would fail
/// when it first needed such a row.
#[derive(Default)]
pub(super) struct RowCheck {
    /// The rows of the rounds before the last one, from the table log. Their checksum pages may never have been written.
    earlier: Map<LayerId, Row>,
    /// The page that is being verified, and its copy that is being read.
    page: u32,
    copy: u8,
    /// The homes of that page whose rows have not been found yet.
    missing: Vec<LayerId>,
}

impl RowCheck {
    /// Notes a row in the log page at `position`, which an ordinary mount would ignore.
    pub fn note_row(&mut self, disk: &Disk, position: u64, layer: LayerId, row: Row) {
        if position + EARLIER_ROWS_PAGES >= disk.superblock.rows_from {
            self.earlier.insert(layer, row);
        }
    }

    /// Returns the byte offset of the next copy to read, or `None` once all rows are verified.
    pub fn next_read(&mut self, disk: &Disk) -> Option<u64> {
        while self.missing.is_empty() {
            let first = disk.table.next(LayerId(layers_of(self.page).start), Filter::Any);
            self.page = page_of(first.filter(|layer| layer.has_home())?);
            self.copy = 0;

            let end = layers_of(self.page).end;
            let homes =
                disk.table.layers(LayerId(layers_of(self.page).start)).take_while(|layer| layer.0 < end);
            self.missing = homes.filter(|home| disk.rows.new_row(*home).is_none()).collect();
            if self.missing.is_empty() {
                self.page += 1;
            }
        }
        Some(disk.layout.checksum_page(self.page, self.copy))
    }

    /// Takes that copy, which is empty if it is unreadable.
    ///
    /// # Errors
    ///
    /// Returns the failure of a running store if a row is in neither copy. The row has then been replaced.
    pub fn supply(&mut self, disk: &mut Disk, bytes: &Payload) -> Result<(), Failure> {
        if !bytes.is_empty() {
            self.missing
                .retain(|home| digest(&row_at(bytes.bytes(), home.0)) != disk.table.get(*home).digest);
        }
        if self.copy == 0 && !self.missing.is_empty() {
            self.copy = 1;
            return Ok(());
        }

        let page = self.page;
        self.page += 1;
        if self.missing.is_empty() {
            return Ok(());
        }

        // As new rows, they reach the log and their page with the mount's checkpoint.
        for home in std::mem::take(&mut self.missing) {
            let logged = self.earlier.remove(&home).filter(|row| digest(row) == disk.table.get(home).digest);
            let row = logged.unwrap_or(LOST_ROW);
            disk.table.update_unlogged(home, |entry| entry.digest = digest(&row));
            disk.rows.insert(home, row, disk.round, None);
        }
        Err(Failure::ChecksumsLost(page))
    }
}
