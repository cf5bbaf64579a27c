//! Builds *fence reports*, from which a new session learns where a volume's replicas may differ.
//!
//! A *session* is the one process that may write a *branch* (volume). It begins with a *fence*, which makes
//! the drive refuse older sessions. The report lists the branch's replicas, and the *runs* of extents whose
//! version is above the *durable watermark*. All in-sync replicas have flushed the writes up to that version,
//! so they can differ only in those extents. The session rewrites them before it serves its guest.
//!
//! Each generation (the writes between two snapshots) has its own *layer* in an extent, and those layers form
//! a *chain*.
//!
//! A report begins once its fence is flushed. Each step sends one part, and all reports of a drive take
//! turns. The parts describe different moments, which is safe for each event that can come between them:
//!
//! - **Writes and creations.** Older sessions are fenced. The fencing session sends neither while it awaits
//!   the report.
//! - **Another fence** gets its own report. If the session has repeated its fence, it ignores this report. A
//!   newer session writes only after it has fenced all in-sync replicas, so this report's session can then
//!   change nothing.
//! - **A merge** stays within the chain of one extent, and a step never divides a chain.
//! - **A higher watermark** lets the drive forget discards. The last part has the watermark that counts, and
//!   the earlier parts omit nothing above it.
//! - **A deletion.** A replica is listed after its last run, so a listed replica is described completely.
//! - **A failure or a disconnect** leaves the report without its last part, and the session discards the
//!   others.

use crate::context::Context;
use crate::event::Source;
use crate::replica::records::{Branch, Replica};
use crate::state::Disk;
use crate::table::TableEntry;
use crate::write::op::ReplyTo;
use proto::message::{FenceReport, Reply, ReportedRun};
use proto::work::step_size;
use proto::{ChunkIndex, Refusal, Span, Time, Version};
use std::collections::VecDeque;

/// The effort of all reports in one interval. Visiting a replica, a leaf of its index, an extent or a layer
/// takes 1.
const EFFORT_PER_STEP: usize = 4096;
const STEP_INTERVAL: Span = Span::micros(500);

/// A report whose last part has not been sent.
struct Report {
    to: ReplyTo,
    fence: u32,
    /// The chunk and the extent at which the next part begins.
    next: (ChunkIndex, u32),
}

/// The reports that wait for their turn.
#[derive(Default)]
pub(crate) struct FenceReports {
    queue: VecDeque<Report>,
    /// The effort that is left in the interval that ends at `interval_end`.
    remaining: usize,
    interval_end: Time,
}

impl FenceReports {
    /// Begins the response to a fence that is flushed. A short report is usually sent at once.
    pub fn begin(&mut self, cx: &mut Context, to: ReplyTo, fence: u32) {
        self.queue.push_back(Report { to, fence, next: (ChunkIndex(0), 0) });
        self.advance(cx);
    }

    pub fn deadline(&self) -> Time {
        if self.queue.is_empty() { Time::NEVER } else { self.interval_end }
    }

    pub fn on_source_closed(&mut self, source: Source) {
        self.queue.retain(|report| report.to.source != source);
    }

    /// Sends the parts that are due.
    pub fn advance(&mut self, cx: &mut Context) {
        if self.deadline() <= cx.now {
            self.remaining = step_size(EFFORT_PER_STEP);
            self.interval_end = cx.now + STEP_INTERVAL;
        }
        while self.remaining > 0
            && let Some(mut report) = self.queue.pop_front()
        {
            let to = report.to;
            let Some(branch) = cx.disk().records.branch(to.branch) else {
                cx.refuse(to, Refusal::UnknownReplica, Version::ZERO);
                continue;
            };
            let part = report.next_part(cx.disk(), branch, &mut self.remaining);
            if part.more {
                self.queue.push_back(report);
            }
            cx.reply(to, Reply::FenceReport(part));
        }
    }
}

impl Report {
    /// Continues the report until it ends or `effort` is used up.
    fn next_part(&mut self, disk: &Disk, branch: &Branch, effort: &mut usize) -> FenceReport {
        let mut part = FenceReport {
            fence: self.fence,
            in_doubt: branch.in_doubt,
            uncompared: branch.uncompared,
            watermarks: branch.record.watermarks,
            free_extents: disk.free_extents(),
            ..FenceReport::default()
        };
        let (first_chunk, first_extent) = self.next;
        for (&chunk, &index) in branch.replicas.range(first_chunk..) {
            let replica = disk.records.replica(index);
            let from = if chunk == first_chunk { first_extent } else { 0 };
            if let Some(extent) = add_runs(&mut part, disk, replica, from, effort) {
                self.next = (chunk, extent);
                part.more = true;
                break;
            }

            part.chunks.push((chunk, replica.record.incarnation));

            // The crash has found this replica stale by its own record, so the watermarks do not vouch for
            // its data.
            if branch.uncompared && replica.is_unpromoted {
                part.unpromoted.push(chunk);
            }
            *effort = effort.saturating_sub(1);
        }
        part
    }
}

/// Adds `next` to the last run if it continues that, and otherwise as a new run.
fn append_run(runs: &mut Vec<ReportedRun>, next: ReportedRun) {
    if let Some(last) = runs.last_mut()
        && (last.chunk, last.generation, last.version) == (next.chunk, next.generation, next.version)
        && last.first + last.count == next.first
    {
        last.count += next.count;
    } else {
        runs.push(next);
    }
}

/// Adds a replica's runs from the extent `from` on. Returns the extent to continue at if `effort` is used up.
fn add_runs(
    part: &mut FenceReport,
    disk: &Disk,
    replica: &Replica,
    from: u32,
    effort: &mut usize,
) -> Option<u32> {
    if *effort == 0 {
        return Some(from);
    }

    // A 1 TiB volume has 16 million extents, and few of its chunks were written since the last flush.
    let durable = part.watermarks.durable;
    if replica.newest <= durable {
        return None;
    }

    let chunk = replica.record.chunk;
    let oldest = replica.index.first_generation_after(durable);
    for (extent, newest) in replica.index.changed_after(durable, from) {
        if *effort == 0 {
            return Some(extent);
        }
        *effort -= 1;
        let recent = disk.table.walk(newest).take_while(|(_, entry)| entry.generation >= oldest);
        for (_, TableEntry { generation, version, .. }) in recent {
            *effort = effort.saturating_sub(1);
            if version > durable {
                append_run(
                    &mut part.runs,
                    ReportedRun { chunk, first: extent, count: 1, generation, version },
                );
            }
        }
    }
    *effort = effort.saturating_sub(replica.index.leaf_count());
    None
}
