//! Predicts which write the guest will follow with a flush.
//!
//! A database commits by writing its log, waiting for the write, and then flushing. That takes two round
//! trips, unless the session sends the flush right behind the write. The prediction only affects speed. A
//! wrong one costs one needless flush, and there is at most one for each flush of the guest.

/// The guest must have repeated its number of writes per flush this often.
const REPEATS_NEEDED: u8 = 2;

/// Counts the writes between a guest's flushes. FUA writes do not count, because they need no prediction.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushPattern {
    /// The number of writes since the last flush.
    writes: u64,
    /// The number of writes that preceded the last flush.
    period: u64,
    /// How many flushes in a row have had the same period as their predecessor.
    repeats: u8,
}

impl FlushPattern {
    /// Counts a write, and returns true if a flush is likely to follow it.
    pub fn on_write(&mut self) -> bool {
        self.writes += 1;
        self.repeats >= REPEATS_NEEDED && self.writes == self.period
    }

    /// Ends a period. A flush without a write since the previous one says nothing about the pattern.
    pub fn on_flush(&mut self) {
        if self.writes > 0 {
            self.repeats = if self.writes == self.period { self.repeats.saturating_add(1) } else { 0 };
            self.period = std::mem::take(&mut self.writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays writes (`w`) and flushes (`f`), and capitalizes the writes after which a flush is predicted.
    fn predict(requests: &str) -> String {
        let mut pattern = FlushPattern::default();
        let play = |request| match request {
            'w' if pattern.on_write() => 'W',
            'f' => {
                pattern.on_flush();
                'f'
            }
            other => other,
        };
        requests.chars().map(play).collect()
    }

    #[test]
    fn a_repeated_period_is_predicted() {
        assert_eq!(predict("wf wf wf wf wff wf"), "wf wf wf Wf Wff Wf");
        assert_eq!(predict("wwf wwf wwf wwf"), "wwf wwf wwf wWf");
    }

    #[test]
    fn a_change_of_period_costs_one_wrong_prediction() {
        assert_eq!(predict("wf wf wf wwwwf wf wwf wf"), "wf wf wf Wwwwf wf wwf wf");
    }
}
