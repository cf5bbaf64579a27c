//! Detects a sequential reader, and decides what to fetch ahead of it.
//!
//! A cache keeps one [`ReadAhead`] for each reader, reports each read to it, and fetches the range that it returns.

use std::ops::Range;

/// The bounds of read-ahead. All positions and lengths have the same unit, such as blocks or bytes.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// How far to fetch beyond the reader's position, before rounding. 0 turns read-ahead off.
    pub length: u64,
    /// The size of a cache entry, at least 1. Read-ahead ends at a multiple of it, and starts only once the reader has
    /// read this much in sequence.
    pub entry: u64,
    /// Nothing is fetched at or beyond this position.
    pub end: u64,
}

/// The recent reads of one reader.
#[derive(Clone, Debug, Default)]
pub struct ReadAhead {
    /// The range that the reader has read without a jump.
    run: Range<u64>,
    /// The end of what has been fetched for it.
    fetched: u64,
}

impl ReadAhead {
    /// Records a read, and returns the range to fetch now in addition to it.
    ///
    /// The distance grows with the length of the run, so a short run wastes little. More is fetched only when half
    /// of the distance has been consumed, so small reads cause few, large fetches.
    pub fn advance(&mut self, read: Range<u64>, window: Window) -> Option<Range<u64>> {
        // A jump starts a new run.
        if self.run.is_empty() || read.start != self.run.end {
            *self = ReadAhead { fetched: read.end, run: read };
            return None;
        }
        self.run.end = read.end;

        let run_length = self.run.end - self.run.start;
        let distance = window.length.min(2 * run_length);
        let start = self.fetched.max(read.end);
        let already_fetched = start - read.end;
        if distance == 0 || run_length < window.entry || already_fetched > distance / 2 {
            return None;
        }

        let end = (read.end + distance).next_multiple_of(window.entry).min(window.end);
        self.fetched = start.max(end);
        (start < end).then_some(start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Window = Window { length: 256, entry: 16, end: 1000 };

    #[test]
    fn a_sequential_reader_gets_each_position_once_and_in_time() {
        let mut reader = ReadAhead::default();
        let mut fetched = 16;
        let mut fetches = 0;
        for position in 0..1000 {
            assert!(position < fetched, "{position} was not fetched ahead");
            if let Some(range) = reader.advance(position..position + 1, WINDOW) {
                assert!(range.start == fetched && range.end <= position + 1 + 256 + 16, "{range:?}");
                fetched = range.end;
                fetches += 1;
            }
        }
        assert!(fetched == 1000 && fetches < 16, "{fetches} fetches up to {fetched}");
    }

    #[test]
    fn jumps_and_short_runs_cause_no_read_ahead() {
        let mut reader = ReadAhead::default();
        for read in [0..64, 128..192, 500..502, 502..504, 0..64] {
            assert_eq!(reader.advance(read, WINDOW), None);
        }
        assert_eq!(reader.advance(64..128, Window { length: 0, ..WINDOW }), None);
        assert_eq!(reader.advance(128..192, WINDOW), Some(192..448));
    }
}
