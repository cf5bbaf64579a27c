//! The background job that metad has assigned to the session, if any.
//!
//! A [`flatten`] copies into a clone the data that it still reads from its parents. A *consolidation* does
//! that for the nearest parents only. A [`shrink`] zeroes the end of a volume, so that its size can be
//! reduced. [`Jobs`] starts, replaces and cancels them, and the session advances it whenever something has
//! changed.
//!
//! Each *order* from metad carries the index of metad's log at which it held. Orders older than the session's
//! attach, or than the last order applied, are ignored. A cancelled shrink could otherwise reach a newer
//! session, and zero data that a guest has written since. Acting on a job that metad has just ended is safe:
//! any later guest has a newer session, and every in-sync replica refuses this one by then.
//!
//! Invariant: a job's operations end before the next job begins.

pub(crate) mod flatten;
pub(crate) mod shrink;

use crate::clone::parents::Parents;
use crate::context::{Context, Phase};
use crate::io::flush::Flusher;
use crate::io::requests::JobOpEnded;
use crate::io::split::Piece;
use crate::io::window::WriteWindow;
use crate::lifecycle::provision::Provisioner;
use crate::lifecycle::seal::Seal;
use flatten::Flatten;
use proto::control::{JobAssignment, JobBlocker, JobStatus, JobWork};
use proto::{CommitIndex, JobId, Span};
use shrink::Shrink;

/// The delay after a request that got no usable response, or that could not be sent yet.
const REQUEST_RETRY: Span = Span::millis(50);
/// The delay after a job's write has failed.
const WRITE_RETRY: Span = Span::secs(1);

/// The cost of scanning one section, for [`Steps`](crate::steps::Steps).
const SCAN_POINTS: u32 = 1024;
/// The blocks that one scan covers in a region without data, unless a chunk is smaller: 256 MiB.
const WIDE_SCAN_BLOCKS: u32 = 1 << 16;

/// The other parts of the session that a job depends on.
pub(crate) struct JobInputs<'a> {
    pub window: &'a WriteWindow,
    pub flusher: &'a Flusher,
    pub seal: &'a mut Seal,
    pub parents: Option<&'a mut Parents>,
    /// A guest's request is in progress, so a flatten copies more slowly.
    pub guests_active: bool,
    pub provisioner: &'a Provisioner,
}

#[derive(Clone, Debug)]
enum Job {
    Flatten(Box<Flatten>),
    Shrink(Shrink),
}

#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    current: Option<(JobId, Job)>,
    /// The current job has been cancelled. This order, or none, replaces it once its operations have ended.
    replacement: Option<Option<JobAssignment>>,
    /// The log index of the attach, or of the newest order.
    as_of: CommitIndex,
}

impl Jobs {
    pub fn new(as_of: CommitIndex) -> Jobs {
        Jobs { current: None, replacement: None, as_of }
    }

    pub fn has_job(&self) -> bool {
        self.current.is_some()
    }

    pub fn is_cancelling(&self) -> bool {
        self.replacement.is_some()
    }

    pub fn flatten(&mut self) -> Option<&mut Flatten> {
        if let Some((_, Job::Flatten(flatten))) = &mut self.current { Some(flatten) } else { None }
    }

    pub fn shrink(&mut self) -> Option<&mut Shrink> {
        if let Some((_, Job::Shrink(shrink))) = &mut self.current { Some(shrink) } else { None }
    }

    /// Applies metad's order as of log index `at`. `clone` means that the branch still has parents. Returns
    /// true if it cancels a job with operations in progress.
    pub fn update(
        &mut self,
        cx: &mut Context,
        at: CommitIndex,
        order: Option<JobAssignment>,
        clone: bool,
    ) -> bool {
        if at < self.as_of {
            return false;
        }
        self.as_of = at;

        // A shrink zeroes data, so it never runs beside a guest. In a clone, its scan would not see the
        // parents' data.
        let order = order.filter(|order| match order.work {
            JobWork::Flatten | JobWork::Consolidate { .. } => clone,
            JobWork::Shrink { .. } => !clone && cx.is_maintenance(),
        });

        if self.current.as_ref().map(|(id, _)| *id) == order.map(|order| order.job) {
            self.replacement = None;
            return false;
        }

        // The results of the old job's operations would be taken for those of the new one.
        cx.dirty = true;
        if self.has_ops() {
            self.replacement = Some(order);
            return true;
        }
        self.begin(order);
        false
    }

    fn has_ops(&self) -> bool {
        self.current.as_ref().is_some_and(|(_, job)| match job {
            Job::Flatten(flatten) => flatten.has_ops(),
            Job::Shrink(shrink) => shrink.has_ops(),
        })
    }

    /// Makes `order` the current job. It supersedes any order that was waiting.
    fn begin(&mut self, order: Option<JobAssignment>) {
        self.replacement = None;
        self.current = order.map(|JobAssignment { job: id, work, .. }| {
            let job = match work {
                JobWork::Flatten => Job::Flatten(Box::new(Flatten::new(id))),
                JobWork::Consolidate { onto } => Job::Flatten(Box::new(Flatten::consolidation(id, onto))),
                JobWork::Shrink { from, to, discard } => Job::Shrink(Shrink::new(from, to, discard)),
            };
            (id, job)
        });
    }

    /// Advances the job. If it returns a piece, the session starts a fill operation for it and calls again.
    pub fn advance(&mut self, cx: &mut Context, inputs: JobInputs) -> Option<Piece> {
        if !self.has_ops()
            && let Some(order) = self.replacement
        {
            self.begin(order);
        }

        // Without the keys of an encrypted volume, no block can be read or written.
        if cx.phase != Phase::Serving || self.is_cancelling() || cx.keys.is_locked() {
            return None;
        }

        match self.current.as_mut()? {
            (id, Job::Flatten(flatten)) => flatten.advance(cx, *id, inputs),
            (id, Job::Shrink(shrink)) => {
                shrink.advance(cx, *id, &inputs);
                None
            }
        }
    }

    /// Passes the result of an operation to the job that started it.
    pub fn op_ended(&mut self, cx: &mut Context, ended: JobOpEnded) {
        match &mut self.current.as_mut().expect("a job outlives its operations").1 {
            Job::Flatten(flatten) => flatten.fill_ended(ended),
            Job::Shrink(shrink) => shrink.zero_write_ended(ended),
        }
        cx.dirty = true;
    }

    /// Handles the end of `job`'s request to detach the clone from its parent. Another job may have replaced
    /// it by now.
    pub fn detach_request_ended(&mut self, job: JobId, responded: bool) {
        let Some((id, Job::Flatten(flatten))) = &mut self.current else { return };
        if *id != job {
            return;
        }

        flatten.detach_request_ended();
        if responded {
            // The clone is detached or the job was cancelled. In any other case metad sends the order again.
            self.current = None;
        }
    }

    /// The write up to which the job needs all required drives to be flushed.
    pub fn flush_demand(&self) -> Option<u64> {
        match &self.current.as_ref()?.1 {
            Job::Flatten(flatten) => flatten.flush_demand(),
            Job::Shrink(shrink) => shrink.flush_demand(),
        }
    }

    pub fn status(&self, cx: &Context, parents: Option<&Parents>) -> Option<JobStatus> {
        let status = match self.current.as_ref()? {
            (id, Job::Flatten(flatten)) => flatten.status(cx, *id, parents),
            (id, Job::Shrink(shrink)) => shrink.status(*id),
        };
        let blocker = if cx.keys.is_locked() { Some(JobBlocker::KeyUnavailable) } else { status.blocker };
        Some(JobStatus { blocker, ..status })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flatten(job: u64) -> Option<JobAssignment> {
        Some(JobAssignment { job: JobId(job), work: JobWork::Flatten })
    }

    #[test]
    fn beginning_a_job_discards_the_order_that_was_waiting() {
        let mut jobs = Jobs::new(CommitIndex(0));
        jobs.begin(flatten(1));
        // Job 2 waited for the operations of job 1. They have ended, and job 3 arrives before the next round.
        jobs.replacement = Some(flatten(2));
        jobs.begin(flatten(3));
        assert!(!jobs.is_cancelling());
    }

    #[test]
    fn the_response_to_a_cancelled_flatten_does_not_end_its_successor() {
        let mut jobs = Jobs::new(CommitIndex(0));
        jobs.begin(flatten(2));
        jobs.detach_request_ended(JobId(1), true);
        assert!(jobs.has_job());
        jobs.detach_request_ended(JobId(2), true);
        assert!(!jobs.has_job());
    }
}
