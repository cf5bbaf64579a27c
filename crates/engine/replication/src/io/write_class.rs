//! Sorts a guest's writes into classes, so that a commit can overtake the writeback of its disk.
//!
//! A guest does not say which writes a program waits for. But they usually differ from the writeback around them: in
//! their size, in their position, or because a flush follows. Each [`Class`] has a lane in the
//! [backlog](super::backlog). A wrong guess therefore costs no more than that lane's equal part of the link.

use proto::flow::size_class;
use proto::limits::EXTENT;
use std::ops::Range;

/// A longer write is never taken for a commit. In bytes.
pub(crate) const COMMIT_MAX: usize = 1 << 20;
/// The number of writes before a flush that may have been its cause. Others complete while the guest sends the flush.
const CANDIDATES: usize = 4;

/// What a write's flags and position suggest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Pattern {
    /// It is to be made durable at once, or it continues a log that the guest has just flushed.
    Commit,
    /// It begins where the previous write has ended.
    Sequential,
    #[default]
    Scattered,
}

/// The writes that look alike.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Class {
    pub pattern: Pattern,
    /// The [`size_class`] of the whole request.
    size: u32,
}

impl Class {
    /// Whether a program probably waits for the write.
    pub fn is_urgent(self) -> bool {
        self.pattern == Pattern::Commit || self.size < size_class(EXTENT as u64)
    }
}

/// Remembers the positions of a guest's recent writes, as byte offsets in the volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct Classifier {
    /// The end of the latest write.
    last_end: Option<u64>,
    /// The ends of the writes that have completed last, newest first.
    completed: [Option<u64>; CANDIDATES],
    /// The value of `completed` at the latest flush.
    flushed: [Option<u64>; CANDIDATES],
}

impl Classifier {
    /// Returns the class of a new write.
    ///
    /// The [predicted flush](super::flush_pattern) is no sign of a commit. It follows from a count of writes, and beside a
    /// stream it falls on the stream's writes as well.
    pub fn on_write(&mut self, bytes: &Range<u64>, has_fua: bool) -> Class {
        // A log continues where it has ended, or rewrites its last page. A stream does not match, because it sends each
        // write before the previous one has completed.
        let continues_log = self.flushed.iter().flatten().any(|end| (bytes.start..=bytes.end).contains(end));
        let is_sequential = self.last_end.replace(bytes.end) == Some(bytes.start);

        let length = bytes.end - bytes.start;
        let pattern = if (has_fua || continues_log) && length <= COMMIT_MAX as u64 {
            Pattern::Commit
        } else if is_sequential {
            Pattern::Sequential
        } else {
            Pattern::Scattered
        };
        Class { pattern, size: size_class(length) }
    }

    pub fn on_completed(&mut self, bytes: &Range<u64>) {
        self.completed.rotate_right(1);
        self.completed[0] = Some(bytes.end);
    }

    pub fn on_flush(&mut self) {
        self.flushed = self.completed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the range of `length` KiB from `start` KiB on.
    fn kib(start: u64, length: u64) -> Range<u64> {
        start << 10..(start + length) << 10
    }

    #[test]
    fn writes_differ_by_size_position_or_flag() {
        let mut classifier = Classifier::default();
        classifier.on_write(&kib(0, 64), false);
        let stream = classifier.on_write(&kib(64, 64), false);
        assert_eq!(classifier.on_write(&kib(128, 64), false), stream);

        assert_ne!(classifier.on_write(&kib(192, 128), false), stream);
        assert_ne!(classifier.on_write(&kib(320, 64), true), stream);
        assert_ne!(classifier.on_write(&kib(9000, 64), false), stream);
    }

    #[test]
    fn a_log_is_recognized_among_pages_of_the_same_size() {
        let mut classifier = Classifier::default();
        for completed in [kib(500, 8), kib(9000, 8), kib(700, 8)] {
            classifier.on_completed(&completed);
        }
        assert_eq!(classifier.on_write(&kib(9008, 8), false).pattern, Pattern::Scattered);

        classifier.on_flush();
        assert_eq!(classifier.on_write(&kib(9000, 8), false).pattern, Pattern::Commit);
        assert_eq!(classifier.on_write(&kib(9008, 8), false).pattern, Pattern::Commit);
        assert_eq!(classifier.on_write(&kib(800, 8), false).pattern, Pattern::Scattered);
    }
}
