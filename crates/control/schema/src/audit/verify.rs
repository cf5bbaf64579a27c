//! Checks that a sequence of records is the log that a head describes.

use super::{Entry, Hash, Head, OK, Record};
use sha2::{Digest, Sha256};

/// The action of the record that vouches for the gaps before it.
pub const TRIM: &str = "TrimAuditLog";

/// The digest of a sequence of records.
///
/// A project's old records are dropped from the middle of the log, which breaks the chain. The cluster then appends this
/// digest of the remaining records, so that the head still covers them, and any other removal is detected.
#[derive(Debug, Default)]
pub struct Retained {
    hasher: Sha256,
    count: u64,
}

impl Retained {
    /// Adds the hash of the next record.
    pub fn push(&mut self, hash: &[u8]) {
        self.hasher.update(hash);
        self.count += 1;
    }

    /// Returns the entry that vouches for exactly these records. Its texts must never change.
    #[must_use]
    pub fn entry(&self, time_ms: u64) -> Entry {
        let detail = format!("kept={} sha256={}", self.count, hex::encode(self.hasher.clone().finalize()));
        let [caller, action, result] = ["cluster", TRIM, OK].map(String::from);
        Entry { time_ms, caller, action, detail, result, ..Entry::default() }
    }
}

/// The first problem in a sequence of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the variants and their fields")]
pub enum Defect {
    #[error("record {0} was edited: its contents do not match its hash")]
    Edited(u64),
    #[error("record {found} follows record {after}: records were removed, repeated or reordered")]
    OutOfSequence { after: u64, found: u64 },
    #[error("record {0} does not continue the record before it: one of the two was replaced")]
    Unlinked(u64),
    #[error("the log begins at record {first} instead of {expected}: its start was removed")]
    StartMissing { first: u64, expected: u64 },
    #[error("the log ends at record {last} instead of {expected}: it is truncated")]
    Truncated { last: u64, expected: u64 },
    #[error("the log continues to record {last}, but the head ends at {expected}")]
    TooLong { last: u64, expected: u64 },
    #[error("record {0} does not match the head: the log was rewritten, or is that of another cluster")]
    Rewritten(u64),
    #[error("the log has {found} records instead of {expected}: some were removed")]
    Incomplete { found: u64, expected: u64 },
}

/// Checks records one by one, so that a file of any size can be verified.
#[derive(Debug, Default)]
pub struct Verifier {
    seen: Option<Head>,
    retained: Retained,
    /// The first gap for which no record has vouched yet.
    gap: Option<Defect>,
}

impl Verifier {
    /// Checks that `record` is intact and continues the earlier ones. The first may have any number.
    /// A gap is left to [`Verifier::check_gaps`], because a later record may vouch for it.
    ///
    /// # Errors
    /// Returns the defect.
    pub fn push(&mut self, record: &Record) -> Result<(), Defect> {
        let number = record.number;
        let Some(before) = number.checked_sub(1).filter(|_| record.hash == record.expected_hash()) else {
            return Err(Defect::Edited(number));
        };
        let hash = if before == 0 { Hash::default() } else { record.previous };
        let seen = self.seen.unwrap_or(Head { dropped: before, length: before, missing: 0, hash });
        if seen.length != before {
            let gap = *self.gap.get_or_insert(Defect::OutOfSequence { after: seen.length, found: number });
            if before < seen.length {
                return Err(gap);
            }
        } else if seen.hash != record.previous {
            return Err(Defect::Unlinked(number));
        }
        if record.entry.action == TRIM && record.entry == self.retained.entry(record.entry.time_ms) {
            self.gap = None;
        }
        self.retained.push(&record.hash);
        let missing = seen.missing + (before - seen.length);
        self.seen = Some(Head { length: number, missing, hash: record.hash, ..seen });
        Ok(())
    }

    /// Checks that the only records that are missing so far are those that the cluster has dropped.
    ///
    /// # Errors
    /// Returns the first gap.
    pub fn check_gaps(&self) -> Result<(), Defect> {
        self.gap.map_or(Ok(()), Err)
    }

    /// Returns the number of records so far.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.retained.count
    }

    /// Returns the head of the records so far.
    #[must_use]
    pub fn head(&self) -> Head {
        self.seen.unwrap_or_default()
    }

    /// Checks that the records include all that `head` retains, and end with its last one.
    ///
    /// # Errors
    /// Returns the defect.
    pub fn finish(&self, head: &Head) -> Result<(), Defect> {
        self.check_gaps()?;
        let Head { dropped, length: last, hash, .. } = self.head();
        let expected = head.length.saturating_sub(head.dropped).saturating_sub(head.missing);
        if last < head.length {
            Err(Defect::Truncated { last, expected: head.length })
        } else if last > head.length {
            Err(Defect::TooLong { last, expected: head.length })
        } else if hash != head.hash {
            Err(Defect::Rewritten(last))
        } else if dropped > head.dropped {
            Err(Defect::StartMissing { first: dropped + 1, expected: head.dropped + 1 })
        } else if self.records() < expected {
            Err(Defect::Incomplete { found: self.records(), expected })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(callers: &str) -> (Vec<Record>, Head) {
        let mut head = Head::default();
        let records = callers.chars().map(|c| head.append(Entry { caller: c.into(), ..Entry::default() }));
        (records.collect(), head)
    }

    fn verify(records: &[Record], head: &Head) -> Result<(), Defect> {
        let mut verifier = Verifier::default();
        records
            .iter()
            .try_for_each(|record| verifier.push(&Record::from_json(&record.to_json()).unwrap()))?;
        verifier.finish(head)
    }

    #[test]
    fn an_intact_log_passes_even_after_its_oldest_records_were_dropped() {
        let (records, head) = log("abcde");
        assert_eq!(verify(&records, &head), Ok(()));
        assert_eq!(verify(&records, &Head { dropped: 2, ..head }), Ok(()));
        assert_eq!(verify(&records[2..], &Head { dropped: 2, ..head }), Ok(()));
        assert_eq!(verify(&[], &Head::default()), Ok(()));
    }

    #[test]
    fn an_edit_of_any_field_of_any_record_is_detected_even_with_a_new_hash() {
        let edits: [fn(&mut Record); 9] = [
            |record| record.number += 1,
            |record| record.entry.time_ms += 1,
            |record| record.entry.caller.push('x'),
            |record| record.entry.address = std::mem::take(&mut record.entry.caller),
            |record| record.entry.action.push('x'),
            |record| record.entry.object.push('x'),
            |record| record.entry.detail.push('x'),
            |record| record.entry.result.push('x'),
            |record| record.previous[0] ^= 1,
        ];
        for (index, edit) in (0..5).flat_map(|index| edits.map(|edit| (index, edit))) {
            let (mut records, head) = log("abcde");
            edit(&mut records[index]);
            assert_eq!(verify(&records, &head), Err(Defect::Edited(records[index].number)));
            records[index].hash = records[index].expected_hash();
            assert!(verify(&records, &head).is_err());
        }
    }

    #[test]
    fn every_removal_exchange_and_truncation_is_detected() {
        let (records, head) = log("abcde");
        for index in 0..5 {
            let mut changed = records.clone();
            changed.remove(index);
            assert!(verify(&changed, &head).is_err(), "without {index}");
            for other in 0..index {
                let mut changed = records.clone();
                changed.swap(index, other);
                assert!(matches!(verify(&changed, &head), Err(Defect::OutOfSequence { .. })));
            }
            assert_eq!(
                verify(&records[..index], &head),
                Err(Defect::Truncated { last: index as u64, expected: 5 })
            );
        }
        assert_eq!(verify(&records[1..], &head), Err(Defect::StartMissing { first: 2, expected: 1 }));
    }

    #[test]
    fn only_the_gaps_that_the_cluster_has_made_pass() {
        let (mut all, mut head) = log("abcde");
        let mut kept = vec![all[0].clone(), all[2].clone(), all[4].clone()];
        assert_eq!(verify(&kept, &head), Err(Defect::OutOfSequence { after: 1, found: 3 }));
        let mut retained = Retained::default();
        kept.iter().for_each(|record| retained.push(&record.hash));
        all.push(head.append(retained.entry(7)));
        kept.push(all[5].clone());
        assert_eq!(verify(&kept, &head), Err(Defect::Incomplete { found: 4, expected: 6 }));
        head.missing = 2;
        assert_eq!(head.to_string().parse(), Ok(head));
        assert_eq!(verify(&kept, &head), Ok(()));
        assert_eq!(verify(&all, &head), Ok(()), "a continuous copy has no gaps");

        kept[1].entry.caller.push('x');
        kept[1].hash = kept[1].expected_hash();
        assert!(verify(&kept, &head).is_err());
        kept.remove(1);
        assert!(verify(&kept, &head).is_err());
    }

    #[test]
    fn a_consistent_forgery_does_not_match_the_head() {
        let head = log("abcde").1;
        assert_eq!(verify(&log("abXde").0, &head), Err(Defect::Rewritten(5)));
        assert_eq!(verify(&log("abcdef").0, &head), Err(Defect::TooLong { last: 6, expected: 5 }));
    }
}
