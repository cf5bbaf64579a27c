//! The cache of a drive that ignores flushes, as some consumer SSDs do.
//!
//! Such a drive stores each write after a fixed time, whatever the host asks for. A power cut can lose the younger
//! writes, although they were flushed. Unlike `drive`, this model keeps every version of a page, because a page that
//! was flushed several times can return to any of them.

use crate::drive::{PAGE, PowerCut, SECTOR};
use anyhow::{Context, Result, bail};
use rand::RngExt;
use std::collections::VecDeque;
use std::str::FromStr;
use std::time::{Duration, Instant};

/// The part of the cached writes that a power cut loses.
#[derive(Clone, Copy)]
enum Loss {
    /// Random pages are lost or torn.
    Scattered,
    /// The writes after a random point are lost, so the drive returns to an earlier moment.
    Newest,
    All,
}

/// A write to at most one page.
struct CachedWrite {
    time: Instant,
    inode: u64,
    offset: u64,
    old: Vec<u8>,
    new: Vec<u8>,
}

/// Bytes that must be written to a file to give it its contents after the power cut.
pub struct Patch {
    pub inode: u64,
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// The writes that are not durable yet, oldest first.
pub struct LyingCache {
    /// The age at which a write is durable.
    delay: Duration,
    loss: Loss,
    writes: VecDeque<CachedWrite>,
}

/// Parses a delay and a loss, such as `1000ms some`.
impl FromStr for LyingCache {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<LyingCache> {
        let (delay_ms, loss) = text.split_once("ms ").context("expected a delay and a loss")?;
        let loss = match loss {
            "some" => Loss::Scattered,
            "newest" => Loss::Newest,
            "all" => Loss::All,
            _ => bail!("unknown loss {loss:?}"),
        };
        Ok(LyingCache { delay: Duration::from_millis(delay_ms.parse()?), loss, writes: VecDeque::new() })
    }
}

impl LyingCache {
    /// Records that `new` replaces `old`, which has the same length, at byte `offset` of a file.
    pub fn record(&mut self, now: Instant, inode: u64, offset: u64, old: &[u8], new: &[u8]) {
        self.store_old_writes(now);
        for (offset, (old, new)) in (offset..).step_by(PAGE).zip(old.chunks(PAGE).zip(new.chunks(PAGE))) {
            self.writes.push_back(CachedWrite { time: now, inode, offset, old: old.into(), new: new.into() });
        }
    }

    /// Forgets the writes to a file that no longer exists.
    pub fn forget(&mut self, inode: u64) {
        self.writes.retain(|write| write.inode != inode);
    }

    fn store_old_writes(&mut self, now: Instant) {
        let durable = self.writes.partition_point(|write| write.time + self.delay <= now);
        self.writes.drain(..durable);
    }

    /// Empties the cache. Returns what was lost, and the patches that take it out of the files, in order.
    pub fn cut_power(&mut self, now: Instant, rng: &mut impl RngExt) -> (PowerCut, Vec<Patch>) {
        self.store_old_writes(now);
        let writes = std::mem::take(&mut self.writes);
        let mut cut = PowerCut { unflushed: writes.len(), ..PowerCut::default() };

        // Undo all writes, and then repeat those that survive.
        let undo = |write: &CachedWrite| Patch {
            inode: write.inode,
            offset: write.offset,
            bytes: write.old.clone(),
        };
        let mut patches = Vec::from_iter(writes.iter().rev().map(undo));

        // A drive that loses nearly everything and one that loses a single page cause different damage.
        let survival = [0.1, 0.5, 0.9, 0.98][rng.random_range(0..4)];
        let prefix = rng.random_range(0..=writes.len());
        for (index, CachedWrite { inode, offset, new, .. }) in writes.into_iter().enumerate() {
            let survives = match self.loss {
                Loss::Scattered => rng.random_bool(survival),
                Loss::Newest => index < prefix,
                Loss::All => false,
            };
            if survives {
                patches.push(Patch { inode, offset, bytes: new });
            } else if matches!(self.loss, Loss::Scattered) && new.len() > SECTOR && rng.random_bool(0.2) {
                cut.torn += 1;
                let written = rng.random_range(1..new.len().div_ceil(SECTOR)) * SECTOR;
                patches.push(Patch { inode, offset, bytes: new[..written].into() });
            } else {
                cut.lost += 1;
            }
        }
        (cut, patches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand_xoshiro::Xoshiro256PlusPlus;

    const PAGES: usize = 200;

    /// Overwrites pages of zeroes with ones, one every 10 ms, and cuts the power 10 ms after the last. Returns the
    /// effect and the contents.
    fn write_and_cut(mode: &str, seed: u64) -> (PowerCut, Vec<u8>) {
        let mut cache: LyingCache = mode.parse().unwrap();
        let mut now = Instant::now();
        for page in 0..PAGES {
            cache.record(now, 1, (page * PAGE) as u64, &[0; PAGE], &[1; PAGE]);
            now += Duration::from_millis(10);
        }

        let (cut, patches) = cache.cut_power(now, &mut Xoshiro256PlusPlus::seed_from_u64(seed));
        let mut file = vec![1; PAGES * PAGE];
        for patch in patches {
            file[usize::try_from(patch.offset).unwrap()..][..patch.bytes.len()].copy_from_slice(&patch.bytes);
        }
        (cut, file)
    }

    #[test]
    fn only_writes_younger_than_the_delay_are_lost() {
        let (cut, file) = write_and_cut("1001ms all", 1);
        assert_eq!(cut, PowerCut { unflushed: 100, lost: 100, torn: 0 });
        assert!(file == [vec![1; 100 * PAGE], vec![0; 100 * PAGE]].concat());
    }

    #[test]
    fn losing_the_newest_writes_leaves_a_prefix() {
        let (cut, file) = write_and_cut("1001ms newest", 1);
        assert!((1..100).contains(&cut.lost), "{cut:?}");
        assert!(file == [vec![1; (PAGES - cut.lost) * PAGE], vec![0; cut.lost * PAGE]].concat());
    }

    #[test]
    fn a_scattered_loss_leaves_gaps_and_torn_pages() {
        let mut torn_pages = 0;
        let mut has_gap = false;
        for seed in 0..8 {
            let (cut, file) = write_and_cut("1001ms some", seed);
            let lost = file.chunks(PAGE).filter(|page| *page == [0; PAGE]).count();
            let torn = file.chunks(PAGE).filter(|page| page[0] != page[PAGE - 1]).count();
            assert_eq!(cut, PowerCut { unflushed: 100, lost, torn });
            torn_pages += torn;
            has_gap |= lost > 0 && file.ends_with(&[1]);
        }
        assert!(torn_pages > 0 && has_gap);
    }
}
