//! The reads of an incoming link: requests that are held back, reads in the stores, and data that waits for the
//! link's window.
//!
//! A *link* is a TCP connection from another node, and its *window* limits the bytes that it may have sent without a
//! confirmation. The link passes each read request to [`ReadQueue::admit`] before the drive's *store* gets it. A
//! *branch* is a volume's data, and a *session* is its writer.
//!
//! A read is passed to its store only while little data is waiting to be sent, which bounds the link's memory. Held
//! reads start in an order that gives each branch the same number of bytes. Reads in the stores are counted per
//! drive, so that a drive that hangs does not hold up the others.
//!
//! Small reads have a [`Lane`] of their own at each of these stages, so they overtake the bulk reads of their own
//! branch too. Reads need no order: drives complete them in any, and the session orders each against its writes.
//!
//! The requester cannot tell a read that waits here from one that a drive has lost. It is therefore sent
//! `Reply::Queued` regularly, unless the read waits for a drive that makes no progress.

use proto::flow::Lanes;
use proto::limits::{BLOCK, EXTENT, RESPONSE_TIMEOUT};
use proto::message::{Reply, ReplyFrame, Request, RequestFrame};
use proto::{BranchId, DriveId, Map, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// A read starts only while the waiting data and the reads in its drive's store add up to fewer bytes than this.
/// Each lane is counted separately.
const READ_AHEAD: usize = 4 << 20;
/// The interval between two `Queued` replies for one read.
const NOTIFY_INTERVAL: Span = Span::millis(500);
/// The most reads that are held. It takes hundreds of guests at their full queue depth to reach this.
const HELD_MAX: usize = 1 << 18;

const _: () = assert!(3 * NOTIFY_INTERVAL.0 < RESPONSE_TIMEOUT.0);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// A read of at most 64 KiB, for which a program is probably waiting.
    Small,
    Bulk,
}

impl Lane {
    fn of(bytes: usize) -> Lane {
        if bytes <= EXTENT { Lane::Small } else { Lane::Bulk }
    }
}

/// The held reads of one branch on one drive, in one lane.
struct Flow {
    requests: VecDeque<Box<RequestFrame>>,
    /// The value of `ReadQueue::clock` at which the first request is due.
    due: usize,
}

/// A read that is in a store.
struct Started {
    drive: DriveId,
    lane: Lane,
    bytes: usize,
    at: Time,
}

/// The reads that are in the store of one drive.
struct DriveReads {
    count: usize,
    /// By lane.
    bytes: [usize; 2],
    /// When a read last completed, or when the first one started.
    progress_at: Time,
}

#[derive(Default)]
pub(super) struct ReadQueue {
    flows: BTreeMap<(BranchId, DriveId, Lane), Flow>,
    /// The number of requests in `flows`.
    held: usize,
    /// The virtual time of fair queueing: the bytes that a flow would have started if it had always had requests.
    clock: usize,
    /// By token.
    started: Map<u64, Started>,
    drives: Map<DriveId, DriveReads>,
    replies: Lanes<Lane, ReplyFrame>,
    /// When the waiting reads were last announced, or when the first one began to wait.
    notified_at: Time,
}

fn requested_bytes(frame: &RequestFrame) -> usize {
    if let Request::Read { range, .. } = frame.request { range.count as usize * BLOCK } else { 0 }
}

fn lane_of(frame: &RequestFrame) -> Lane {
    Lane::of(requested_bytes(frame))
}

fn payload_bytes(frame: &ReplyFrame) -> usize {
    if let Reply::ReadDone { payload, .. } = &frame.reply { payload.len() } else { 0 }
}

impl ReadQueue {
    /// Returns whether the peer has sent so many reads that the link must be closed.
    pub fn is_flooded(&self) -> bool {
        self.held >= HELD_MAX
    }

    /// Takes a new read request. Returns it if it may be served now, and holds it otherwise.
    pub fn admit(&mut self, now: Time, frame: Box<RequestFrame>) -> Option<Box<RequestFrame>> {
        let lane = lane_of(&frame);
        if self.held == 0 && self.may_start(frame.scope.drive, lane) {
            self.start(now, &frame);
            return Some(frame);
        }

        self.begin_waiting(now);
        self.held += 1;
        let due = self.clock + requested_bytes(&frame);
        let flow = self.flows.entry((frame.scope.branch, frame.scope.drive, lane));
        flow.or_insert(Flow { requests: VecDeque::new(), due }).requests.push_back(frame);
        None
    }

    /// Takes the next held read that may be served.
    pub fn release(&mut self, now: Time) -> Option<Box<RequestFrame>> {
        let ready = self.flows.iter().filter(|((_, drive, lane), _)| self.may_start(*drive, *lane));
        let key = *ready.min_by_key(|(_, flow)| flow.due)?.0;
        let flow = self.flows.get_mut(&key)?;
        let frame = flow.requests.pop_front()?;
        self.held -= 1;

        self.clock = self.clock.max(flow.due);
        match flow.requests.front() {
            Some(next) => flow.due = self.clock + requested_bytes(next),
            None => {
                self.flows.remove(&key);
            }
        }
        if self.held == 0 {
            self.clock = 0;
        }
        self.start(now, &frame);
        Some(frame)
    }

    fn may_start(&self, drive: DriveId, lane: Lane) -> bool {
        let in_store = self.drives.get(&drive).map_or(0, |reads| reads.bytes[lane as usize]);
        self.replies.bytes(lane) + in_store < READ_AHEAD
    }

    fn start(&mut self, now: Time, frame: &RequestFrame) {
        // A faulty peer may reuse a token.
        self.finish(now, frame.token);
        let drive = frame.scope.drive;
        let bytes = requested_bytes(frame);
        let lane = lane_of(frame);
        self.started.insert(frame.token, Started { drive, lane, bytes, at: now });
        let reads =
            self.drives.entry(drive).or_insert(DriveReads { count: 0, bytes: [0; 2], progress_at: now });
        reads.count += 1;
        reads.bytes[lane as usize] += bytes;
    }

    /// Stops counting the read with this token, if there is one, because its store has responded.
    pub fn finish(&mut self, now: Time, token: u64) {
        let Some(Started { drive, lane, bytes, .. }) = self.started.remove(&token) else { return };
        let reads = self.drives.get_mut(&drive).expect("the read was counted");
        reads.count -= 1;
        reads.bytes[lane as usize] -= bytes;
        reads.progress_at = now;
        if reads.count == 0 {
            self.drives.remove(&drive);
        }
    }

    pub fn has_held(&self) -> bool {
        self.held > 0
    }

    pub fn has_replies(&self) -> bool {
        !self.replies.is_empty()
    }

    pub fn push_reply(&mut self, now: Time, frame: ReplyFrame) {
        self.begin_waiting(now);
        let bytes = payload_bytes(&frame);
        self.replies.push(Lane::of(bytes), frame, bytes);
    }

    pub fn pop_reply(&mut self) -> Option<ReplyFrame> {
        self.replies.pop()
    }

    fn begin_waiting(&mut self, now: Time) {
        if self.notify_at() == Time::NEVER {
            self.notified_at = now;
        }
    }

    /// Returns when [`notify`](Self::notify) is due.
    pub fn notify_at(&self) -> Time {
        if self.held > 0 || self.has_replies() { self.notified_at + NOTIFY_INTERVAL } else { Time::NEVER }
    }

    /// Returns a `Queued` reply for each waiting read whose drive is not to blame for the wait.
    pub fn notify(&mut self, now: Time) -> Vec<ReplyFrame> {
        self.notified_at = now;
        let queued = |token, branch, drive| ReplyFrame { token, branch, drive, reply: Reply::Queued };

        let mut replies = Vec::new();
        for (&(branch, drive, _), flow) in &self.flows {
            if !self.is_stalled(now, drive) {
                replies.extend(flow.requests.iter().map(|request| queued(request.token, branch, drive)));
            }
        }
        replies.extend(self.replies.iter().map(|reply| queued(reply.token, reply.branch, reply.drive)));

        self.forget_lost_reads(now);
        replies
    }

    /// Returns whether the drive has reads, and has completed none of them lately.
    fn is_stalled(&self, now: Time, drive: DriveId) -> bool {
        self.drives.get(&drive).is_some_and(|reads| now.since(reads.progress_at) >= NOTIFY_INTERVAL)
    }

    /// A store that fails drops its reads without a response. They must not hold later reads back forever.
    fn forget_lost_reads(&mut self, now: Time) {
        let lost = self.started.iter().filter(|(_, read)| now.since(read.at) > RESPONSE_TIMEOUT);
        for token in lost.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.finish(now, token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::{Scope, View};
    use proto::{BlockRange, PageBuf};

    const T0: Time = Time(1_000_000_000);
    const MIB_BLOCKS: u32 = 256;

    fn read(token: u64, (branch, drive): (u64, u64), blocks: u32) -> RequestFrame {
        let scope = Scope { branch: BranchId(branch), drive: DriveId(drive), ..Scope::default() };
        let range = BlockRange::new(0, blocks);
        let request = Request::Read { view: View::Head, range, bypass_cache: false, source_process: None };
        RequestFrame { token, scope, request }
    }

    /// Returns a queue with the reads 1 to 4 in the store of drive 1, and the reads 5 to 8 held.
    fn full_queue() -> ReadQueue {
        let mut queue = ReadQueue::default();
        let started = (1..=8).filter_map(|token| queue.admit(T0, read(token, (1, 1), MIB_BLOCKS).into()));
        assert_eq!(started.count(), 4);
        queue
    }

    fn notified(queue: &mut ReadQueue, now: Time) -> Vec<u64> {
        queue.notify(now).iter().map(|frame| frame.token).collect()
    }

    #[test]
    fn reads_are_held_until_earlier_data_has_been_sent() {
        let mut queue = full_queue();
        for token in 1..=4 {
            let runs = vec![];
            let checksums = vec![];
            let payload = PageBuf::zeroed(MIB_BLOCKS as usize).freeze();
            let reply = Reply::ReadDone { runs, checksums, payload };
            queue.finish(T0, token);
            queue.push_reply(T0, ReplyFrame { token, branch: BranchId(1), drive: DriveId(1), reply });
        }
        assert_eq!(queue.release(T0), None);
        assert_eq!(queue.notify_at(), T0 + NOTIFY_INTERVAL);
        assert_eq!(notified(&mut queue, T0 + NOTIFY_INTERVAL), [5, 6, 7, 8, 1, 2, 3, 4]);
        queue.pop_reply().unwrap();
        assert_eq!(queue.release(T0).unwrap().token, 5);
        assert_eq!(queue.release(T0), None);
    }

    #[test]
    fn small_read_does_not_wait_for_the_bulk_reads_of_any_branch() {
        for branch in [1, 2] {
            let mut queue = full_queue();
            assert_eq!(queue.admit(T0, read(9, (branch, 1), 1).into()), None);
            assert_eq!(queue.release(T0).unwrap().token, 9);
            assert_eq!(queue.release(T0), None);
            queue.finish(T0, 1);
            assert_eq!(queue.release(T0).unwrap().token, 5);
        }
    }

    #[test]
    fn branches_take_turns() {
        let mut queue = full_queue();
        assert_eq!(queue.admit(T0, read(9, (2, 1), MIB_BLOCKS).into()), None);
        (1..=4).for_each(|token| queue.finish(T0, token));
        let released = std::iter::from_fn(|| queue.release(T0)).map(|frame| frame.token);
        assert_eq!(released.collect::<Vec<_>>(), [5, 9, 6, 7]);
    }

    #[test]
    fn hung_drive_is_not_excused_and_does_not_block_the_link() {
        let mut queue = full_queue();
        assert_eq!(queue.admit(T0, read(9, (1, 2), MIB_BLOCKS).into()), None);
        assert_eq!(queue.release(T0).unwrap().token, 9);
        assert_eq!(notified(&mut queue, T0 + NOTIFY_INTERVAL), [0; 0]);
        let later = T0 + RESPONSE_TIMEOUT + NOTIFY_INTERVAL;
        assert_eq!(notified(&mut queue, later), [0; 0]);
        assert_eq!(queue.release(later).unwrap().token, 5, "lost reads no longer count");
    }
}
