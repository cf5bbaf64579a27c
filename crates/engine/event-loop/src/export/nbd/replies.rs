//! Bounds the memory that clients hold by not reading their replies.
//!
//! The NBD front end calls `admit_read` for each request, and `start_deferred_reads` at the end of each event loop
//! iteration.
//!
//! A read holds memory from its start until its reply is sent. When the total reaches
//! [`Limits::reply_bytes`](super::Limits::reply_bytes), further reads wait, and the clients that have stopped reading
//! are disconnected. Local and remote clients have separate totals, and a client's first [`ALLOWANCE`] never waits.
//!
//! Each read only adds to an estimate of the total. The real total is counted when the estimate reaches the limit.

use super::Nbd;
use crate::export::front_end::Context;
use crate::export::requester::Requester;
use crate::ring::tag::ConnId;
use nbd::{Op, RequestId};
use proto::{Span, Time};
use std::collections::VecDeque;

/// The bytes that each connection may hold regardless of the total.
const ALLOWANCE: usize = 256 << 10;
/// A client has stopped reading if it has not taken one send, of about 4 MiB at most, within this time.
const CLIENT_STALL_TIMEOUT: Span = Span::secs(2);
/// An older read no longer counts, so that the reads of blocked volumes do not hold up those of others.
const READ_STALL_TIMEOUT: Span = Span::secs(5);
/// The interval between counts while reads or sends are waiting.
const CHECK_INTERVAL: Span = Span::millis(250);

#[derive(Default)]
pub(super) struct Replies {
    /// The state of the local and of the remote clients.
    groups: [Group; 2],
    check_at: Option<Time>,
}

#[derive(Default)]
struct Group {
    /// The total at the last count, plus all reads since, in bytes.
    estimate: usize,
    /// The reads that have not started, oldest first. The credit of each connection bounds their number.
    deferred: VecDeque<(ConnId, RequestId, Op)>,
}

impl Replies {
    /// Schedules a count, because replies of any kind can pile up behind a blocked send.
    pub fn check_soon(&mut self, now: Time) {
        self.check_at.get_or_insert(now + CHECK_INTERVAL);
    }

    pub fn next_wake(&self) -> Time {
        self.check_at.unwrap_or(Time::NEVER)
    }

    /// Drops the deferred reads of a closed connection.
    pub fn forget(&mut self, id: ConnId) {
        for group in &mut self.groups {
            group.deferred.retain(|(owner, ..)| *owner != id);
        }
    }
}

/// Returns the length of a read in bytes, or 0 for another operation.
pub(super) fn read_bytes(op: &Op) -> usize {
    if let Op::Read { len, .. } = op { *len as usize } else { 0 }
}

impl Nbd {
    /// Returns `op` if it may start now. A read that may exceed the limit is deferred instead.
    pub(super) fn admit_read(&mut self, id: ConnId, request: RequestId, op: Op) -> Option<Op> {
        let len = read_bytes(&op);
        if len == 0 {
            return Some(op);
        }
        let conn = self.connections.get(&id)?;
        let group = &mut self.replies.groups[usize::from(conn.client.is_remote())];
        let fits = group.deferred.is_empty() && group.estimate + len <= self.limits.reply_bytes;
        if fits || conn.reading + conn.unsent() + len <= ALLOWANCE {
            group.estimate += len;
            return Some(op);
        }
        group.deferred.push_back((id, request, op));
        None
    }

    /// Counts the totals if necessary, enforces the limit, and starts the deferred reads that fit.
    pub(super) fn start_deferred_reads(&mut self, cx: &mut Context) {
        let due = self.replies.check_at.take_if(|at| *at <= self.now).is_some();
        for remote in [false, true] {
            let index = usize::from(remote);
            let limit = self.limits.reply_bytes;
            let next = self.replies.groups[index].deferred.front().map(|(.., op)| read_bytes(op));
            if next.is_none() && !due {
                continue;
            }

            let mut held = self.held_bytes(cx, remote);
            if held + next.unwrap_or(0) > limit {
                self.drop_stalled(cx, remote);
                held = self.held_bytes(cx, remote);
            }

            // If nothing is held, a read starts even if it exceeds the limit by itself. It would otherwise wait forever.
            while let Some((id, request, op)) = self.replies.groups[index]
                .deferred
                .pop_front_if(|(.., op)| held == 0 || held + read_bytes(op) <= limit)
            {
                held += read_bytes(&op);
                self.submit_request(cx, id, request, op);
            }

            self.replies.groups[index].estimate = held;
            if held > limit || !self.replies.groups[index].deferred.is_empty() {
                self.replies.check_soon(self.now);
            }
        }
    }

    /// Counts the bytes that the remote or the local clients hold in recent reads and unsent replies.
    fn held_bytes(&self, cx: &Context, remote: bool) -> usize {
        let recent = cx.hub.pending().filter(|pending| pending.since + READ_STALL_TIMEOUT > self.now);
        let reads = recent.filter_map(|pending| match &pending.requester {
            Requester::Nbd(request) if request.remote == remote => Some(request.read_bytes),
            _ => None,
        });
        let connections = self.connections.values().filter(|conn| conn.client.is_remote() == remote);
        reads.chain(connections.map(|conn| conn.unsent())).sum()
    }

    /// Disconnects the remote or the local clients that have stopped reading.
    fn drop_stalled(&mut self, cx: &mut Context, remote: bool) {
        let stalled = self.connections.iter().filter(|(_, conn)| {
            conn.client.is_remote() == remote
                && conn.blocked_since().is_some_and(|since| since + CLIENT_STALL_TIMEOUT <= self.now)
        });
        for id in stalled.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.log_rejection("it did not read its replies while the memory limit for replies was reached");
            self.evict(cx, id);
        }
    }
}
