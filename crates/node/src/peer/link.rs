//! One TCP connection of the data plane: its handshake state and its input and output buffers.
//!
//! A link is directed: the side that dialled sends requests, and the side that accepted sends replies. Output
//! is buffered until the end of the event loop iteration, so that consecutive write acknowledgements can
//! share a frame. Choosing between two connections to the same peer is left to `Links`.
//!
//! Invariant: frames are sent in the order in which they were queued. Batching never reorders
//! acknowledgements relative to other replies.

use crate::event::LinkId;
use proto::deframer::Deframer;
use proto::frame;
use proto::handshake::Negotiated;
use proto::message::{Ack, Reply, ReplyFrame, RequestFrame};
use proto::{BranchId, ConnectionNumber, DriveId, NodeId, Span, Time};
use store::Source;

/// The side of the connection that this node is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// This node dialled. It sends requests and receives replies.
    Dialler { to: NodeId, connection: ConnectionNumber },
    /// The peer dialled. This node receives requests and sends replies.
    Acceptor,
}

/// The progress of the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The I/O layer is establishing the TCP connection.
    Dialling,
    /// TCP is connected, but the peer's `Hello` has not arrived.
    AwaitingHello,
    /// The dialler's `Hello` was valid. The response lists the local drives, so it waits until they are
    /// mounted.
    AwaitingDrives(Box<Negotiated>),
    /// The handshake is complete.
    Up(Box<Negotiated>),
}

/// The state of one connection.
pub(super) struct Link {
    pub id: LinkId,
    pub role: Role,
    pub phase: Phase,
    /// Identifies the connection to the local stores. Set on incoming links when they come up.
    pub source: Option<Source>,
    pub deframer: Deframer,
    /// When the link entered its current phase.
    pub since: Time,
    pub last_received: Time,
    pub last_sent: Time,
    /// When the first request was queued since bytes were last received. Starts the response timeout.
    pub awaiting_since: Option<Time>,
    out: Vec<u8>,
    acks: Vec<Ack>,
    /// The drive that sent the batched `acks`.
    acks_drive: DriveId,
}

impl Link {
    pub fn new(id: LinkId, role: Role, phase: Phase, now: Time) -> Link {
        Link {
            id,
            role,
            phase,
            source: None,
            deframer: Deframer::new(),
            since: now,
            last_received: now,
            last_sent: now,
            awaiting_since: None,
            out: Vec::new(),
            acks: Vec::new(),
            acks_drive: DriveId(0),
        }
    }
    pub fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up(_))
    }

    /// Returns when the link will have sent nothing for `idle`. Only established outgoing links send pings.
    pub fn ping_at(&self, idle: Span) -> Time {
        if self.is_up() && self.role != Role::Acceptor { self.last_sent + idle } else { Time::NEVER }
    }
    /// Returns the node that was dialled or, on an incoming link, the sender of a valid `Hello`.
    pub fn peer(&self) -> Option<NodeId> {
        match (&self.phase, self.role) {
            (Phase::Up(a) | Phase::AwaitingDrives(a), _) => Some(a.peer),
            (_, Role::Dialler { to, .. }) => Some(to),
            _ => None,
        }
    }
    pub fn has_output(&self) -> bool {
        !self.out.is_empty() || !self.acks.is_empty()
    }
    /// Returns the output buffer, for encoding handshake frames.
    pub fn output_buffer(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }
    pub fn request(&mut self, now: Time, frame: &RequestFrame) {
        frame::encode_request(&mut self.out, frame);
        self.last_sent = now;
        self.awaiting_since = self.awaiting_since.or(Some(now));
    }
    /// Queues a reply. Consecutive acknowledgements from one drive are merged into a single frame.
    pub fn reply(&mut self, frame: ReplyFrame) {
        if let Reply::Acks(acks) = frame.reply {
            if frame.drive != self.acks_drive {
                self.flush_acks();
                self.acks_drive = frame.drive;
            }
            self.acks.extend(acks);
        } else {
            self.flush_acks();
            frame::encode_reply(&mut self.out, &frame);
        }
    }
    /// Encodes the batched acknowledgements, keeping the vector's allocation for the next batch.
    fn flush_acks(&mut self) {
        if self.acks.is_empty() {
            return;
        }
        let acks = Reply::Acks(std::mem::take(&mut self.acks));
        let frame = ReplyFrame { token: 0, branch: BranchId(0), drive: self.acks_drive, reply: acks };
        frame::encode_reply(&mut self.out, &frame);
        if let Reply::Acks(mut buffer) = frame.reply {
            buffer.clear();
            self.acks = buffer;
        }
    }
    /// Takes all queued output and continues with the empty buffer `spare`.
    pub fn take_output(&mut self, spare: Vec<u8>) -> Vec<u8> {
        debug_assert!(spare.is_empty(), "the spare buffer must be empty");
        self.flush_acks();
        std::mem::replace(&mut self.out, spare)
    }
    /// Records that bytes have arrived, which resets the timeouts.
    pub fn on_bytes_received(&mut self, now: Time) {
        self.last_received = now;
        self.awaiting_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::deframer::Message;
    use proto::{ChunkIndex, Epoch, Version};

    fn ack(drive: u64, seq: u64) -> ReplyFrame {
        let ack = Ack {
            branch: BranchId(1),
            drive: DriveId(drive),
            version: Version::new(Epoch(1), seq),
            chunk: ChunkIndex(0),
            new_extents: 0,
        };
        ReplyFrame { token: 0, branch: BranchId(1), drive: DriveId(drive), reply: Reply::Acks(vec![ack]) }
    }

    #[test]
    fn consecutive_acks_share_a_frame_and_are_not_reordered() {
        let mut link = Link::new(LinkId(1), Role::Acceptor, Phase::AwaitingHello, Time::ZERO);
        let begun = Reply::FlushBegun { drive: DriveId(5), flush: 1 };
        let begun = ReplyFrame { token: 0, branch: BranchId(0), drive: DriveId(5), reply: begun };
        for frame in [ack(5, 1), ack(5, 2), begun, ack(5, 3), ack(6, 4)] {
            link.reply(frame);
        }
        let bytes = link.take_output(Vec::new());
        assert!(!link.has_output());
        let (mut input, mut deframer) = (&bytes[..], Deframer::new());
        deframer.end_handshake(proto::frame::PROTOCOL_VERSION, proto::ClusterId(1));
        let mut seen = Vec::new();
        while let Some(Message::Reply(f)) = deframer.next(&mut input).unwrap() {
            seen.push(match f.reply {
                Reply::Acks(a) => a.iter().map(|a| (a.drive.0, a.version.seq)).collect(),
                other => {
                    assert_eq!(other, Reply::FlushBegun { drive: DriveId(5), flush: 1 });
                    vec![]
                }
            });
        }
        assert_eq!(seen, [vec![(5, 1), (5, 2)], vec![], vec![(5, 3)], vec![(6, 4)]]);
    }
}
