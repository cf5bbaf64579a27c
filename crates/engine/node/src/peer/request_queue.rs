//! The requests that wait for the window of an outgoing link.
//!
//! A *link* is a TCP connection to another node, and its *window* limits the bytes that the peer has not received yet.
//! All local *sessions*, each the writer of one *branch* (a volume's data), send over the same link.
//!
//! Requests leave in the order in which they arrived. A session starts no further write while an extent's worth (64
//! KiB) of its requests waits here. Busy sessions therefore take turns, and their remaining writes wait in the
//! sessions, where no timeout runs. Only retransmissions, and the copying by which a new session makes the replicas
//! identical, exceed that amount.

use proto::limits::{EXTENT, FRAME_HEADER};
use proto::message::{Request, RequestFrame};
use proto::{BranchId, Map, Time};
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct RequestQueue {
    /// Each request with the time of its arrival.
    frames: VecDeque<(Time, Box<RequestFrame>)>,
    /// The queued bytes of each branch that has any.
    bytes: Map<BranchId, usize>,
}

/// Returns the approximate size of the encoded frame in bytes.
fn size_of_frame(frame: &RequestFrame) -> usize {
    match &frame.request {
        Request::Write { payload, .. } | Request::Repair { payload, .. } => FRAME_HEADER + payload.len(),
        Request::Stage(stage) => FRAME_HEADER + stage.payload.len(),
        _ => FRAME_HEADER,
    }
}

impl RequestQueue {
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns whether the session of `branch` may start another write.
    pub fn accepts_write(&self, branch: BranchId) -> bool {
        self.bytes.get(&branch).is_none_or(|&bytes| bytes < EXTENT)
    }

    pub fn push(&mut self, now: Time, frame: Box<RequestFrame>) {
        *self.bytes.entry(frame.scope.branch).or_default() += size_of_frame(&frame);
        self.frames.push_back((now, frame));
    }

    /// Takes the oldest request, with the time of its arrival.
    pub fn pop(&mut self) -> Option<(Time, Box<RequestFrame>)> {
        let (queued_at, frame) = self.frames.pop_front()?;
        let bytes = self.bytes.get_mut(&frame.scope.branch).expect("the request was counted");
        *bytes -= size_of_frame(&frame);
        if *bytes == 0 {
            self.bytes.remove(&frame.scope.branch);
        }
        Some((queued_at, frame))
    }
}
