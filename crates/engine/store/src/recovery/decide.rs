//! The decisions of recovery, written as tables with one row per case.
//!
//! Tests check that exactly one row matches each combination of facts, so no case can be overlooked.

/// A row's condition on one fact.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    Yes,
    No,
    Any,
}
use Condition::{Any, No, Yes};

/// One case: a condition for each fact, and the resulting decision.
pub struct Row<const N: usize, T: 'static> {
    pub when: [Condition; N],
    pub then: T,
    /// The reason for the decision. It only documents the row.
    #[cfg_attr(not(test), expect(dead_code, reason = "the field only documents the row"))]
    pub why: &'static str,
}

fn matches<const N: usize>(when: &[Condition; N], facts: &[bool; N]) -> bool {
    when.iter().zip(facts).all(|(w, f)| *w == Any || (*w == Yes) == *f)
}

/// Returns the decision of the row that matches the facts.
pub fn decide<const N: usize, T: Copy>(rows: &'static [Row<N, T>], facts: [bool; N]) -> T {
    rows.iter().find(|r| matches(&r.when, &facts)).expect("the table is complete").then
}

/// How to treat the bytes at the position where the next batch header is expected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChainVerdict {
    /// The header is the next link of the chain.
    Take,
    /// The chain ends here.
    End,
    /// A batch that must not be skipped is missing or unusable, so the mount fails.
    Lost,
}
/// Decides whether a header continues the chain. The facts are:
///
/// 1. It is an intact header of this drive.
/// 2. It has the expected sequence number and position.
/// 3. It contains the checksum of the previous header.
/// 4. Its mount count is valid at this point of the chain.
/// 5. Its entries can be decoded.
/// 6. The expected sequence number was recorded as flushed.
pub const CHAIN: &[Row<6, ChainVerdict>] = &[
    Row { when: [Yes, Yes, Yes, Yes, Yes, Any], then: ChainVerdict::Take, why: "the next link" },
    Row {
        when: [Yes, Yes, Yes, Yes, No, Any],
        then: ChainVerdict::Lost,
        why: "intact but not understood, so it must not be skipped",
    },
    Row { when: [No, Any, Any, Any, Any, No], then: ChainVerdict::End, why: "never written, or torn" },
    Row { when: [No, Any, Any, Any, Any, Yes], then: ChainVerdict::Lost, why: "it was flushed" },
    Row {
        when: [Yes, No, Any, Any, Any, No],
        then: ChainVerdict::End,
        why: "left over from an earlier lap of the ring",
    },
    Row { when: [Yes, No, Any, Any, Any, Yes], then: ChainVerdict::Lost, why: "it was flushed" },
    Row { when: [Yes, Yes, No, Any, Any, No], then: ChainVerdict::End, why: "follows a batch that was lost" },
    Row { when: [Yes, Yes, No, Any, Any, Yes], then: ChainVerdict::Lost, why: "it was flushed" },
    Row {
        when: [Yes, Yes, Yes, No, Any, No],
        then: ChainVerdict::End,
        why: "written before the last mount ended the chain",
    },
    Row { when: [Yes, Yes, Yes, No, Any, Yes], then: ChainVerdict::Lost, why: "it was flushed" },
];

/// How to treat a batch of the chain, given the state of its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PayloadVerdict {
    /// The batch is replayed.
    Take,
    /// The chain ends before this batch.
    Cut,
    /// The batch is replayed without verifying its payload. Blocks that later fail their checksum are
    /// repaired.
    TakeUnverified,
}
/// Decides whether a batch is replayed. The facts are:
///
/// 1. The whole payload was read and matches its checksums.
/// 2. The batch was recorded as flushed.
pub const PAYLOAD: &[Row<2, PayloadVerdict>] = &[
    Row { when: [Yes, Any], then: PayloadVerdict::Take, why: "intact" },
    Row { when: [No, No], then: PayloadVerdict::Cut, why: "torn, and never reported as flushed" },
    Row { when: [No, Yes], then: PayloadVerdict::TakeUnverified, why: "a flushed batch is never dropped" },
];

/// How to treat the entry of a large write, whose data bypassed the journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LargeVerdict {
    /// The entry is replayed.
    Replay,
    /// An earlier mount dropped the entry.
    Skip,
    /// The data did not survive. The entry is dropped and listed in the superblock.
    Drop,
}
/// Decides whether the entry of a large write is replayed. The facts are:
///
/// 1. An earlier mount dropped the entry.
/// 2. The extent's table page already includes the entry.
/// 3. The entry was recorded as flushed, or no completed write can have been lost since.
/// 4. Every block that no newer entry covers matches its checksum.
pub const LARGE: &[Row<4, LargeVerdict>] = &[
    Row { when: [Yes, Any, Any, Any], then: LargeVerdict::Skip, why: "its extent may have been reallocated" },
    Row { when: [No, Yes, Any, Any], then: LargeVerdict::Replay, why: "pages include only flushed entries" },
    Row { when: [No, No, Yes, Any], then: LargeVerdict::Replay, why: "durable, so a mismatch is corruption" },
    Row { when: [No, No, No, Yes], then: LargeVerdict::Replay, why: "its data is intact" },
    Row { when: [No, No, No, No], then: LargeVerdict::Drop, why: "its data did not survive" },
];

/// Decides whether a drive's branches are in doubt. The facts are:
///
/// 1. The drive was shut down cleanly.
/// 2. The machine has not rebooted since the last mount.
/// 3. The drive has a volatile cache, or had one at the last mount.
pub const DOUBT: &[Row<3, bool>] = &[
    Row { when: [Yes, Any, Any], then: false, why: "everything was flushed" },
    Row { when: [No, Yes, Any], then: false, why: "the drive's cache kept its power" },
    Row { when: [No, No, No], then: false, why: "completed writes are durable" },
    Row { when: [No, No, Yes], then: true, why: "acknowledged but unflushed writes may be lost" },
];

#[cfg(test)]
mod tests {
    use super::*;

    fn all<const N: usize>() -> impl Iterator<Item = [bool; N]> {
        (0..1u32 << N).map(|bits| std::array::from_fn(|i| bits >> i & 1 == 1))
    }
    fn assert_one_row_matches<const N: usize, T>(rows: &[Row<N, T>]) {
        for facts in all::<N>() {
            let n = rows.iter().filter(|r| matches(&r.when, &facts)).count();
            assert_eq!(n, 1, "{facts:?}");
        }
        assert!(rows.iter().all(|r| !r.why.is_empty()));
    }

    #[test]
    fn each_table_has_exactly_one_row_for_each_case() {
        assert_one_row_matches(CHAIN);
        assert_one_row_matches(PAYLOAD);
        assert_one_row_matches(LARGE);
        assert_one_row_matches(DOUBT);
    }

    #[test]
    fn flushed_batches_are_never_silently_skipped() {
        for f in all::<6>() {
            let good = f[..5].iter().all(|x| *x);
            let verdict = decide(CHAIN, f);
            assert_eq!(verdict == ChainVerdict::Take, good, "{f:?}");
            assert!(verdict != ChainVerdict::End || !f[5], "{f:?}");
        }
        for f in all::<2>() {
            assert!(decide(PAYLOAD, f) != PayloadVerdict::Cut || !f[1]);
        }
        for f in all::<4>() {
            assert!(decide(LARGE, f) != LargeVerdict::Drop || !(f[1] || f[2] || f[3]));
        }
    }

    #[test]
    fn doubt_needs_a_cache_a_crash_and_another_boot() {
        let doubtful: Vec<[bool; 3]> = all::<3>().filter(|f| decide(DOUBT, *f)).collect();
        assert_eq!(doubtful, [[false, false, true]]);
    }
}
