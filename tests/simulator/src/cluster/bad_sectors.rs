//! Sectors that lose their whole content: one copy of a page of metadata, or those in flight when the power fails.
//!
//! A store must survive a bad copy while the other copy is intact. If a power loss interrupts a write of that other
//! copy, the store may refuse the drive. A sector stays bad until the store rewrites it.

use crate::rng::Rng;
use fake_drive::Medium;
use proto::Payload;
use proto::limits::BLOCK;
use std::collections::{BTreeMap, BTreeSet};
use store::format::checksums::ROWS_PER_PAGE;
use store::format::log::LogPoint;
use store::format::superblock;
use store::layout::Layout;
use store::{IoId, IoOp};

/// The content of a bad sector.
const GARBAGE: [u8; BLOCK] = [0xba; BLOCK];
/// The probability, per mille, that a power loss destroys the sectors in flight instead of tearing them.
const DESTROY_PERMILLE: u64 = 300;

/// A structure that a drive stores twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mirrored {
    Superblock,
    LogPage,
    ChecksumPage,
}

impl Mirrored {
    /// Returns the byte offsets of both copies of a random page that is in use.
    fn choose(self, medium: &Medium, rng: &mut Rng) -> Option<[u64; 2]> {
        let copies = [0, 1].map(|copy| medium.get(Layout::superblock(copy), 1));
        let (_, found) = superblock::newest(copies.each_ref().map(Payload::bytes)).ok()?;
        let layout = &found.layout;
        let pages = match self {
            Mirrored::Superblock => vec![[0, 1].map(Layout::superblock)],
            Mirrored::LogPage => {
                let offsets = |point: LogPoint| [0, 1].map(|copy| layout.log_page(point.index, copy).0);
                let next = |point: &LogPoint| {
                    let page = medium.get(offsets(*point)[0], 1);
                    point.open(found.drive, page.bytes()).map(|(_, next)| next)
                };
                let points = std::iter::successors(Some(found.log_tail), next);
                points.take_while(|point| point.position < found.log_end.position).map(offsets).collect()
            }
            Mirrored::ChecksumPage => (0..found.high_water.div_ceil(ROWS_PER_PAGE))
                .map(|page| [0, 1].map(|copy| layout.checksum_page(page, copy)))
                .collect(),
        };
        pages.get(rng.index(pages.len().max(1))).copied()
    }
}

struct BadCopy {
    /// The byte offset of the other copy.
    twin: u64,
    /// Whether reads fail, instead of returning garbage.
    is_unreadable: bool,
}

/// The bad sectors of one drive.
#[derive(Default)]
pub struct BadSectors {
    /// The damaged copies by byte offset. Rewritten ones stay listed, because a power loss may undo the write.
    copies: BTreeMap<u64, BadCopy>,
    failing_reads: BTreeSet<IoId>,
}

fn is_bad(medium: &Medium, at: u64) -> bool {
    // A drive that was rolled back may be smaller again.
    at < medium.size() && medium.get(at, 1).bytes() == GARBAGE
}

impl BadSectors {
    /// Destroys one copy of a page on a mounted drive. Returns false if the other copy is not known to be intact.
    pub fn damage(&mut self, medium: &mut Medium, kind: Mirrored, rng: &mut Rng) -> bool {
        let Some(mut offsets) = kind.choose(medium, rng) else { return false };
        offsets.rotate_left(rng.index(2));
        let [at, twin] = offsets;
        let [correct, other] = offsets.map(|offset| medium.get(offset, 1));
        // Either superblock must suffice even while they differ. Another page may still be torn from an earlier crash.
        let are_intact = (kind == Mirrored::Superblock || correct == other)
            && !is_bad(medium, at)
            && !is_bad(medium, twin);
        // The other copy leaves the drive's cache first, because its previous content may be bad too.
        let done =
            are_intact && medium.replace(twin, &other) && medium.replace(at, &Payload::copy_of(&GARBAGE));
        if done {
            self.copies.insert(at, BadCopy { twin, is_unreadable: rng.permille(500) });
        }
        done
    }

    /// Decides whether an I/O that starts now will fail.
    pub fn on_submit(&mut self, medium: &Medium, io: IoId, op: &IoOp) {
        // An earlier process may have used the same id.
        self.failing_reads.remove(&io);
        let IoOp::Read { offset, blocks } = *op else { return };
        let mut covered = self.copies.range(offset..offset + u64::from(blocks) * BLOCK as u64);
        if covered.any(|(at, copy)| copy.is_unreadable && is_bad(medium, *at)) {
            self.failing_reads.insert(io);
        }
    }

    /// Returns whether an I/O has met an unreadable sector.
    pub fn fails(&self, io: IoId) -> bool {
        self.failing_reads.contains(&io)
    }

    /// Returns whether a copy has ever been damaged.
    pub fn has_any(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Returns whether the only good copy of a page is being written, so that a power loss may destroy it.
    pub fn endangers_last_copy(&self, medium: &Medium) -> bool {
        let in_flight = medium.sectors_in_flight();
        self.copies.iter().any(|(at, copy)| in_flight.contains(&copy.twin) && is_bad(medium, *at))
    }

    /// Cuts the medium's power, and returns whether that has destroyed sectors.
    pub fn power_loss(&self, medium: &mut Medium, rng: &mut Rng) -> bool {
        let in_flight = medium.sectors_in_flight();
        medium.power_loss(&mut |n| rng.below(n));
        let destroys = !in_flight.is_empty() && rng.permille(DESTROY_PERMILLE);
        if destroys {
            let noise = Payload::copy_of(&[0xde; BLOCK]);
            in_flight.into_iter().for_each(|at| medium.put(at, &noise));
        }
        destroys
    }
}
