//! The decisions of recovery, written as tables with one row per case.
//!
//! A mount follows the *chain* of journal *batches* (a header and its data) that were written since the last
//! checkpoint. [`CHAIN`] and [`DATA`] decide where that chain ends. [`DOUBT`] decides whether the drive's
//! volumes are *in doubt*, which means that it may have lost acknowledged writes with its cache. A *large
//! write* covers a whole 64 KiB extent.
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
    when.iter().zip(facts).all(|(condition, fact)| match condition {
        Yes => *fact,
        No => !*fact,
        Any => true,
    })
}

/// Returns the decision of the row that matches the facts.
pub fn decide<const N: usize, T: Copy>(rows: &'static [Row<N, T>], facts: [bool; N]) -> T {
    rows.iter().find(|row| matches(&row.when, &facts)).expect("the table is complete").then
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
/// 1. It is an intact header of this drive and of its last mount, with the expected sequence number and
///    position and the checksum of the previous header.
/// 2. Its entries can be decoded.
/// 3. A later header shows that the expected batch was flushed, or was complete when only the process died.
pub const CHAIN: &[Row<3, ChainVerdict>] = &[
    Row { when: [Yes, Yes, Any], then: ChainVerdict::Take, why: "the next link" },
    Row {
        when: [Yes, No, Any],
        then: ChainVerdict::Lost,
        why: "intact but not understood, so it must not be skipped",
    },
    Row { when: [No, Any, No], then: ChainVerdict::End, why: "never written, torn, or a leftover" },
    Row { when: [No, Any, Yes], then: ChainVerdict::Lost, why: "it was flushed" },
];

/// How to treat a batch that is not recorded as flushed, given one of its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataVerdict {
    /// The block does not keep the batch from being replayed.
    Take,
    /// The chain ends before this batch.
    Cut,
    /// The mount fails.
    Refuse,
}

/// Decides whether a block was written. The facts are:
///
/// 1. The block is readable.
/// 2. It matches its checksum.
/// 3. It belongs to a large write, and the drive may have lost its cache.
pub const DATA: &[Row<3, DataVerdict>] = &[
    Row { when: [Yes, Yes, Any], then: DataVerdict::Take, why: "intact" },
    Row { when: [Yes, No, Any], then: DataVerdict::Cut, why: "incomplete, and never recorded as flushed" },
    Row { when: [No, Any, Yes], then: DataVerdict::Cut, why: "the branches are in doubt anyway" },
    Row { when: [No, Any, No], then: DataVerdict::Refuse, why: "it may hold an acknowledged write" },
];

/// Decides whether a drive's branches are in doubt. The facts are:
///
/// 1. The drive was shut down cleanly.
/// 2. The machine has not rebooted since the last mount.
/// 3. The drive may have a volatile cache: it reports one, did so at the last mount, or is not declared as
///    protected.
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
        assert_one_row_matches(DATA);
        assert_one_row_matches(DOUBT);
    }

    #[test]
    fn flushed_batches_are_never_silently_skipped() {
        for facts in all::<3>() {
            let verdict = decide(CHAIN, facts);
            assert_eq!(verdict == ChainVerdict::Take, facts[0] && facts[1], "{facts:?}");
            assert!(verdict != ChainVerdict::End || !facts[2], "{facts:?}");
        }
    }

    #[test]
    fn doubt_needs_a_cache_a_crash_and_another_boot() {
        let doubtful: Vec<[bool; 3]> = all::<3>().filter(|f| decide(DOUBT, *f)).collect();
        assert_eq!(doubtful, [[false, false, true]]);
    }
}
