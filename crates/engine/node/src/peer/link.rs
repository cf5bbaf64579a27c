//! One TCP connection of the data plane: its handshake state and its input and output buffers.
//!
//! `Links` owns one [`Link`] for each connection to another node or shard, and passes it the requests and replies to
//! send. The requests come mostly from *sessions*, each the writer of one *branch* (a volume's data).
//!
//! A link is directed: the side that dialled sends requests, and the side that accepted sends replies. Output
//! is buffered until the end of the event loop iteration, so that consecutive write acknowledgements can
//! share a frame. Choosing between two connections to the same peer is left to `Links`.
//!
//! Writes and read data are sent only while the link's `Window` has room, and wait in a queue otherwise. The window
//! limits the bytes that the peer has not confirmed: the sender inserts *marks*, and the peer answers each with a
//! *receipt*.
//!
//! # Invariants
//!
//! - Requests are sent in order, except that lease requests and pings overtake the queue.
//! - Replies are sent in order, except that all others overtake queued read data, and small reads overtake large
//!   ones. Batching never reorders acknowledgements relative to other replies.

use super::probe::Probe;
use super::read_queue::ReadQueue;
use super::request_queue::RequestQueue;
use super::window::Window;
use crate::event::LinkId;
use proto::deframer::Deframer;
use proto::frame;
use proto::handshake::Negotiated;
use proto::message::{Ack, Reply, ReplyFrame, Request, RequestFrame};
use proto::{BranchId, ConnectionNumber, DriveId, Frames, NodeId, Span, Time};
use store::Source;

/// The side of the connection that this node is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// This node dialled one shard of `to`. It sends requests and receives replies.
    Dialler { to: NodeId, shard: u8, connection: ConnectionNumber },
    /// The peer dialled, and has authenticated itself as `from`. This node receives requests and sends replies.
    Acceptor { from: NodeId },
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
    /// When the interval before the next ping began.
    pub last_sent: Time,
    /// When the first request was queued since bytes were last received. Starts the response timeout.
    pub awaiting_since: Option<Time>,
    /// Used on outgoing links to other nodes.
    pub probe: Probe,
    window: Window,
    /// Used on outgoing links.
    requests: RequestQueue,
    /// Used on incoming links.
    pub reads: ReadQueue,
    out: Frames,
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
            probe: Probe::Idle,
            window: Window::new(),
            requests: RequestQueue::default(),
            reads: ReadQueue::default(),
            out: Frames::default(),
            acks: Vec::new(),
            acks_drive: DriveId(0),
        }
    }

    pub fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up(_))
    }

    /// Returns the result of the handshake once the peer's `Hello` has arrived.
    pub fn negotiated(&self) -> Option<&Negotiated> {
        if let Phase::Up(agreed) | Phase::AwaitingDrives(agreed) = &self.phase { Some(agreed) } else { None }
    }

    /// Updates the drive list from the peer's handshake, so that sessions started later see the drive's current state.
    pub fn on_drive_state(&mut self, drive: DriveId, failed: bool, in_doubt: &[BranchId]) {
        if let Phase::Up(agreed) = &mut self.phase
            && let Some(hello) = agreed.drives.iter_mut().find(|hello| hello.drive == drive)
        {
            hello.failed = failed;
            hello.serving = !failed;
            hello.in_doubt = in_doubt.to_vec();
        }
    }

    /// Returns when the link will have sent nothing for `idle`. Only established outgoing links send pings.
    pub fn ping_at(&self, idle: Span) -> Time {
        if self.is_up() && matches!(self.role, Role::Dialler { .. }) {
            self.last_sent + idle
        } else {
            Time::NEVER
        }
    }

    /// Returns the node that was dialled or, on an incoming link, the sender of a valid `Hello`.
    pub fn peer(&self) -> Option<NodeId> {
        match (&self.phase, self.role) {
            (Phase::Up(agreed) | Phase::AwaitingDrives(agreed), _) => Some(agreed.peer),
            (_, Role::Dialler { to, .. }) => Some(to),
            _ => None,
        }
    }

    pub fn has_output(&self) -> bool {
        !self.out.is_empty() || !self.acks.is_empty()
    }

    /// Returns the output buffer, for encoding handshake frames and receipts.
    pub fn output_buffer(&mut self) -> &mut Vec<u8> {
        self.out.tail()
    }

    /// Returns whether the link takes a part of the node's window.
    pub fn is_busy(&self) -> bool {
        self.window.awaits_receipt()
    }

    /// Returns whether any request waits for the window.
    pub fn is_backlogged(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether the session of `branch` may start another write.
    pub fn accepts_write(&self, branch: BranchId) -> bool {
        self.requests.accepts_write(branch)
    }

    /// Sends or queues a request. Here and below, `allowance` is the link's allowance from the node's window in bytes.
    pub fn request(&mut self, now: Time, allowance: usize, frame: Box<RequestFrame>) {
        if matches!(
            frame.request,
            Request::Read { .. } | Request::Write { .. } | Request::StagedWrite { .. } | Request::Flush
        ) {
            self.probe.on_io(now);
        }

        let must_wait = match frame.request {
            // Behind queued data, these could be so late that a lease expires or the peer seems dead.
            Request::Lease { .. } | Request::LeaseReturn { .. } | Request::Ping => false,
            Request::Write { .. } | Request::Repair { .. } | Request::Stage(_)
                if !self.window.has_room(allowance) =>
            {
                true
            }
            _ => !self.requests.is_empty(),
        };
        if must_wait {
            self.requests.push(now, frame);
        } else {
            self.send_request(now, allowance, now, &frame);
        }
    }

    /// Sends the oldest queued request if the window has room, and returns its branch.
    pub fn send_queued_request(&mut self, now: Time, allowance: usize) -> Option<BranchId> {
        if !self.window.has_room(allowance) {
            return None;
        }
        let (queued_at, frame) = self.requests.pop()?;
        self.send_request(now, allowance, queued_at, &frame);
        Some(frame.scope.branch)
    }

    fn send_request(&mut self, now: Time, allowance: usize, queued_at: Time, frame: &RequestFrame) {
        self.encode(now, allowance, queued_at, |out| out.push_request(frame));
        // A request for a hash of a replica can take seconds. If a series of such requests kept postponing the
        // ping, the link would time out.
        if self.awaiting_since.is_none() || matches!(frame.request, Request::Ping) {
            self.last_sent = now;
        }
        self.awaiting_since.get_or_insert(now);
    }

    /// Sends or queues a reply. Consecutive acknowledgements from one drive are merged into a single frame.
    pub fn reply(&mut self, now: Time, allowance: usize, frame: ReplyFrame) {
        if matches!(frame.reply, Reply::ReadDone { .. } | Reply::Refused { .. }) {
            self.reads.finish(now, frame.token);
        }

        let is_data = matches!(frame.reply, Reply::ReadDone { .. });
        if let Reply::Acks(acks) = frame.reply {
            if frame.drive != self.acks_drive {
                self.flush_acks();
                self.acks_drive = frame.drive;
            }
            self.acks.extend(acks);
        } else if is_data && (self.reads.has_replies() || !self.window.has_room(allowance)) {
            self.reads.push_reply(now, frame);
        } else {
            self.send_reply(now, allowance, &frame);
        }
    }

    fn send_reply(&mut self, now: Time, allowance: usize, frame: &ReplyFrame) {
        self.flush_acks();
        self.encode(now, allowance, now, |out| out.push_reply(frame));
    }

    /// Appends a frame to the output and charges it to the window.
    fn encode(&mut self, now: Time, allowance: usize, queued_at: Time, encode: impl FnOnce(&mut Frames)) {
        let start = self.out.len();
        encode(&mut self.out);
        let needs_mark = self.window.on_sent(now, allowance, queued_at, self.out.len() - start);
        if needs_mark {
            frame::encode_mark(self.out.tail());
        }
    }

    /// Handles a receipt, and sends the read data that then fits. Returns the link's delay if it is long.
    pub fn on_receipt(&mut self, now: Time, allowance: usize, cpu_wait: Span) -> Option<Span> {
        let delay = self.window.on_receipt(now, cpu_wait);
        while self.window.has_room(allowance)
            && let Some(frame) = self.reads.pop_reply()
        {
            self.send_reply(now, allowance, &frame);
        }
        delay
    }

    /// Notifies the peer of its reads that are waiting, if that is due.
    pub fn notify_waiting_reads(&mut self, now: Time, allowance: usize) {
        if self.reads.notify_at() <= now {
            for frame in self.reads.notify(now) {
                self.send_reply(now, allowance, &frame);
            }
        }
    }

    /// Encodes the batched acknowledgements.
    fn flush_acks(&mut self) {
        if self.acks.is_empty() {
            return;
        }
        let acks = Reply::Acks(std::mem::take(&mut self.acks));
        let frame = ReplyFrame { token: 0, branch: BranchId(0), drive: self.acks_drive, reply: acks };
        self.out.push_reply(&frame);
    }

    /// Takes all queued output and continues with the empty buffer `spare`.
    pub fn take_output(&mut self, spare: Vec<u8>) -> Frames {
        debug_assert!(spare.is_empty(), "the spare buffer must be empty");
        self.flush_acks();
        std::mem::replace(&mut self.out, spare.into())
    }

    /// Records that bytes have arrived, which resets the timeouts.
    pub fn on_bytes_received(&mut self, now: Time) {
        self.last_received = now;
        self.awaiting_since = None;
        self.probe.on_input(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::deframer::Message;
    use proto::frame::{Header, Kind};
    use proto::record::Checksum;
    use proto::{ChunkIndex, Epoch, PageBuf, Version};

    fn ack(drive: u64, seq: u64) -> ReplyFrame {
        let ack = Ack {
            branch: BranchId(1),
            drive: DriveId(drive),
            version: Version::new(Epoch(1), seq),
            chunk: ChunkIndex(0),
            new_extents: 0,
            service_micros: 0,
            durable: false,
        };
        ReplyFrame { token: 0, branch: BranchId(1), drive: DriveId(drive), reply: Reply::Acks([ack].into()) }
    }

    /// Returns the kinds of the frames that the link has sent since the last call.
    fn sent_kinds(link: &mut Link) -> Vec<Kind> {
        let bytes = link.take_output(Vec::new()).into_vec();
        let mut kinds = vec![];
        let mut rest = &bytes[..];
        while let Some((header, tail)) = rest.split_first_chunk() {
            let header = Header::read(header, Some(frame::PROTOCOL_VERSION)).unwrap();
            kinds.push(header.kind);
            rest = &tail[header.body_len + header.payload_len..];
        }
        kinds
    }

    #[test]
    fn acks_overtake_read_data_that_waits_for_the_window() {
        let now = Time::ZERO;
        let allowance = 1 << 20;
        let mut link = Link::new(LinkId(1), Role::Acceptor { from: NodeId(2) }, Phase::AwaitingHello, now);
        let checksums = vec![Checksum::default(); 256];
        let payload = PageBuf::zeroed(256).freeze();
        let data =
            ReplyFrame { reply: Reply::ReadDone { runs: Vec::new(), checksums, payload }, ..ack(5, 0) };
        for frame in [data.clone(), data.clone(), data, ack(5, 1)] {
            link.reply(now, allowance, frame);
        }
        assert_eq!(sent_kinds(&mut link), [Kind::ReadDone, Kind::Mark, Kind::Acks]);
        link.on_receipt(now, allowance, Span(0));
        assert_eq!(sent_kinds(&mut link), [Kind::ReadDone, Kind::Mark]);
    }

    #[test]
    fn consecutive_acks_share_a_frame_and_are_not_reordered() {
        let mut link =
            Link::new(LinkId(1), Role::Acceptor { from: NodeId(2) }, Phase::AwaitingHello, Time::ZERO);
        let begun = Reply::FlushBegun { drive: DriveId(5), flush: 1 };
        let begun = ReplyFrame { token: 0, branch: BranchId(0), drive: DriveId(5), reply: begun };
        for frame in [ack(5, 1), ack(5, 2), begun, ack(5, 3), ack(6, 4)] {
            link.reply(Time::ZERO, usize::MAX, frame);
        }
        let bytes = link.take_output(Vec::new()).into_vec();
        assert!(!link.has_output());
        let mut input = &bytes[..];
        let mut deframer = Deframer::new();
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
