//! Decides which points to read in order to find the versions of a file. This is a pure state machine.
//!
//! Points are numbered from the newest. If a file is the same at two points, the search assumes that it is the same
//! between them. Otherwise it bisects, and so needs about log2(points) reads for each change.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Until it has made this many reads, a search does not assume that the points between two unreadable ones are unreadable.
/// Without a limit, it would read every point of a guest that encrypts its disk.
const READS_AMONG_UNREADABLE: usize = 24;

/// The state of a file at one point. `F` tells its versions apart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding<F> {
    File(F),
    Absent,
    /// The point cannot be read, for this reason.
    Unreadable(String),
}

/// The next step of a search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Read the file at this point, and call [`Search::record`].
    Read(usize),
    /// The file is the same at these points, and differs at the next older one.
    Version(RangeInclusive<usize>),
    Done,
}

pub struct Search<F> {
    point_count: usize,
    /// A point that is known to have the file.
    seen_at: Option<usize>,
    known: BTreeMap<usize, Finding<F>>,
    /// The newest point whose version has not been reported.
    start: usize,
}

impl<F: PartialEq> Search<F> {
    pub fn new(point_count: usize, seen_at: Option<usize>) -> Search<F> {
        Search { point_count, seen_at, known: BTreeMap::new(), start: 0 }
    }

    pub fn record(&mut self, point: usize, state: Finding<F>) {
        self.known.insert(point, state);
    }

    /// Returns the state at a point that has been read.
    pub fn state(&self, point: usize) -> &Finding<F> {
        &self.known[&point]
    }

    pub fn reads(&self) -> usize {
        self.known.len()
    }

    pub fn next_step(&mut self) -> Step {
        if self.start == self.point_count {
            return Step::Done;
        }
        if let Some(point) = self.unread_landmark() {
            return Step::Read(point);
        }

        let newest = self.start;
        let mut oldest = newest;
        for (&point, state) in self.known.range(newest..) {
            // A disk that was blank at first and has been wiped since has good versions in between.
            let hides_points = matches!(state, Finding::Unreadable(_))
                && point > oldest + 1
                && self.reads() < READS_AMONG_UNREADABLE;
            if state == self.state(newest) && !hides_points {
                oldest = point;
            } else if point == oldest + 1 {
                break;
            } else {
                return Step::Read(oldest.midpoint(point));
            }
        }
        self.start = oldest + 1;
        Step::Version(newest..=oldest)
    }

    /// Returns a point that must be read before any bisection.
    fn unread_landmark(&self) -> Option<usize> {
        let is_unread = |point: &usize| *point < self.point_count && !self.known.contains_key(point);
        let fixed = [0, self.point_count - 1].into_iter().chain(self.seen_at).find(is_unread);
        if fixed.is_some() || self.known.values().any(|state| matches!(state, Finding::File(_))) {
            return fixed;
        }

        // A deleted file is often younger than the oldest point too. It is most likely to be in a recent one.
        (0..usize::BITS).map(|exponent| 1 << exponent).find(is_unread)
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "a file can have a single version")]
mod tests {
    use super::*;

    /// Returns the versions that a search finds in `states`, where 0 is an absent file and 9 an unreadable point, and its number of reads.
    fn run(states: &[usize], seen_at: Option<usize>) -> (Vec<RangeInclusive<usize>>, usize) {
        let mut search = Search::new(states.len(), seen_at);
        let mut versions = Vec::new();
        loop {
            match search.next_step() {
                Step::Read(point) => match states[point] {
                    0 => search.record(point, Finding::Absent),
                    9 => search.record(point, Finding::Unreadable("wiped".into())),
                    version => search.record(point, Finding::File(version)),
                },
                Step::Version(points) => versions.push(points),
                Step::Done => return (versions, search.reads()),
            }
        }
    }

    #[test]
    fn any_three_changes_among_360_points_take_at_most_30_reads() {
        for first in (1..358).step_by(7) {
            for second in (first + 1..359).step_by(11) {
                for third in (second + 1..360).step_by(13) {
                    let changes_before =
                        |point| [first, second, third].iter().filter(|at| **at <= point).count();
                    let states = Vec::from_iter((0..360).map(|point| 1 + changes_before(point)));
                    let (versions, reads) = run(&states, Some(100));
                    assert_eq!(
                        versions,
                        [0..=first - 1, first..=second - 1, second..=third - 1, third..=359]
                    );
                    assert!(reads <= 30, "{reads} reads");
                }
            }
        }
    }

    #[test]
    fn a_file_that_came_and_went_is_found_if_it_was_recent_or_has_been_seen() {
        let existing_at =
            |points: RangeInclusive<usize>| Vec::from_iter((0..360).map(|at| points.contains(&at).into()));
        assert_eq!(run(&existing_at(5..=9), None).0, [0..=4, 5..=9, 10..=359]);
        assert_eq!(run(&existing_at(200..=200), Some(200)).0, [0..=199, 200..=200, 201..=359]);
        assert_eq!(run(&existing_at(200..=200), None), (vec![0..=359], 11));
    }

    #[test]
    fn unreadable_points_hide_no_version_between_them() {
        assert_eq!(run(&[9, 2, 1, 9], None).0, [0..=0, 1..=1, 2..=2, 3..=3]);
        assert_eq!(run(&[3, 9, 9, 9, 9, 9, 9, 1, 9], None).0, [0..=0, 1..=6, 7..=7, 8..=8]);
        assert_eq!(run(&[9; 1440], None), (vec![0..=1439], READS_AMONG_UNREADABLE));
    }

    #[test]
    fn a_single_point_and_a_file_that_always_changes_are_read_once_per_point() {
        assert_eq!(run(&[1], Some(0)), (vec![0..=0], 1));
        assert_eq!(run(&[4, 3, 2, 1], None), (vec![0..=0, 1..=1, 2..=2, 3..=3], 4));
    }
}
