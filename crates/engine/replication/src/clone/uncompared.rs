//! Chooses among replicas that have not been compared since an unclean mount, when no other one can be read.
//!
//! Such an *uncompared* replica may have lost flushed writes, so it refuses a snapshot's reader at first. The
//! reader, which has no session, cannot find out which of them has lost any. metad starts a session that
//! compares them, so the reader waits for that. The wait is limited, because an absent peer or a metad
//! without a quorum can prevent the comparison, and a large volume takes longer. After the wait, the reader
//! accepts only blocks on which two replicas [agree].
//!
//! If the replicas are *in doubt*, because they have lost power, the reader waits without a limit, as their
//! own volume does. The comparison is then minutes away whenever a host boots late, and a power loss is when
//! drives lose flushed writes.

use crate::io::parts::Part;
use proto::message::BlockState;
use proto::{Configuration, ReplicaLocation, Span, Time};

/// How long reads wait for the comparison. It is well below the 30 s after which Linux guests reset a disk.
const COMPARISON_TIMEOUT: Span = Span::secs(10);
/// A reader waits again if it has had no such choice to make for this long.
const FORGET_AFTER: Span = Span::secs(600);

/// A replica that has refused a read because it is uncompared.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub location: ReplicaLocation,
    pub in_doubt: bool,
}

/// The wait that all reads of one reader share, so that they do not each wait for the whole timeout.
#[derive(Clone, Debug, Default)]
pub(super) struct UncomparedChoice {
    /// When a read first and last found several in-sync candidates.
    ambiguous: Option<(Time, Time)>,
}

impl UncomparedChoice {
    /// Takes the replica to read from out of `candidates`. Returns `None` if there is none, or if the read
    /// must wait.
    pub fn choose(
        &mut self,
        now: Time,
        configuration: &Configuration,
        candidates: &mut Vec<Candidate>,
    ) -> Option<ReplicaLocation> {
        let is_in_sync = |candidate: &Candidate| {
            configuration.in_sync().any(|member| member.location == candidate.location)
        };
        let in_sync = candidates.iter().filter(|candidate| is_in_sync(candidate)).count();
        let in_doubt =
            candidates.iter().filter(|candidate| is_in_sync(candidate) && candidate.in_doubt).count();

        // A chunk's only in-sync replica has no peer to be compared with, so waiting would not help.
        let all_in_doubt = in_doubt > 0 && in_doubt == in_sync;
        if all_in_doubt && configuration.in_sync_count() > 1 {
            return None;
        }

        if in_sync > 1 {
            let since = self.note_ambiguity(now);
            if now.since(since) < COMPARISON_TIMEOUT {
                return None;
            }
        }

        if candidates.is_empty() {
            return None;
        }
        // A stale replica may be stale precisely because it lost the comparison.
        let position = candidates.iter().position(is_in_sync).unwrap_or(0);
        Some(candidates.remove(position).location)
    }

    /// Records that a read has found several in-sync candidates. Returns when the wait for their comparison
    /// began.
    fn note_ambiguity(&mut self, now: Time) -> Time {
        let first = match self.ambiguous {
            Some((first, last)) if now.since(last) < FORGET_AFTER => first,
            // After a long gap, the replicas are probably uncompared because of another crash.
            _ => now,
        };
        self.ambiguous = Some((first, now));
        first
    }
}

/// Returns whether two responses for one range have the same contents. A bad block contradicts nothing.
pub(super) fn agree(mut left: &[Part], mut right: &[Part], absent_is_zero: bool) -> bool {
    let state = |part: &Part| match part.state {
        BlockState::Absent if absent_is_zero => BlockState::Zero,
        other => other,
    };

    // The two responses may be divided differently, so each part is compared with all that overlap it.
    while let (Some(ours), Some(theirs)) = (left.first(), right.first()) {
        if !ours.is_bad() && !theirs.is_bad() {
            let mut common =
                ours.range.first.max(theirs.range.first)..ours.range.end().min(theirs.range.end());
            let data_differs =
                ours.payload.is_some() && common.any(|block| data(ours, block) != data(theirs, block));
            if data_differs || state(ours) != state(theirs) {
                return false;
            }
        }

        if ours.range.end() <= theirs.range.end() {
            left = &left[1..];
        }
        if theirs.range.end() <= ours.range.end() {
            right = &right[1..];
        }
    }
    true
}

fn data(part: &Part, block: u32) -> Option<&[u8]> {
    Some(part.payload.as_ref()?.block((block - part.range.first) as usize))
}
