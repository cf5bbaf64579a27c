//! Sends the data of bulk writes only once, and lets the replicas pass it on
//! (`docs/design/write-path.md#relaying-bulk-data`).
//!
//! A session that sends each copy itself can write at half the speed of its link. Before a bulk write has a version, the
//! session therefore *stages* its data: it sends the data to one remote replica's node, which holds it in memory and
//! forwards it to the next. Each node confirms that to the session. The write then takes the ordinary path, except that
//! its frame to such a *holder* names the data instead of carrying it.
//!
//! Staging only ever saves bytes. A node neither stores nor acknowledges staged data without the session's record, whose
//! checksums it must match. A replica that has not confirmed in time gets the data with the record, and is not blamed.
//!
//! A drive allocates space in the order of arrival, so a stream that changes its order here is fragmented for every later
//! read. Writes therefore leave in the order of their staging, except beside small requests (see [`keeps_order`]).

use crate::context::Context;
use crate::event::Effect;
use crate::index::{DriveIx, OpId};
use crate::rpc::Token;
use proto::flow::{DelayWindow, Sample};
use proto::limits::{BLOCKS_PER_EXTENT, STAGING_LIFETIME};
use proto::message::{Request, RequestFrame, Scope, Stage};
use proto::record::Checksum;
use proto::{ChunkIndex, ConnectionNumber, NodeId, Payload, Record, Span, Time};
use std::collections::BTreeMap;

/// The range of the bytes that may await their confirmations. The data crosses several links, and this is a link's range
/// for two.
const WINDOW: std::ops::RangeInclusive<usize> = 512 << 10..=4 << 20;
/// The time for which data may wait in the queues of all those links together. Each link keeps a queue of its own for
/// other writes. With less than their sum, the window would stay at its minimum while all hosts write.
const QUEUE_TOLERANCE: Span = Span::millis(2);
/// The longest wait for the confirmations of the oldest write, from when it has become the oldest. A slow link therefore
/// stays within it. A guest notices no more than this if a link between replicas fails silently.
const TIMEOUT: Span = Span::millis(100);
/// How long the session sends all copies itself after staging has failed. A node closes a silent link within this time,
/// and then refuses to forward at once.
const PAUSE: Span = Span::secs(5);
/// Forwarding is slow if it takes this much longer than four times the way to the first replica.
const SLOW_MARGIN: Span = Span::millis(1);
/// Staging pauses at this value of [`Relay::slowness`]. A hiccup cannot reach it, because a window has only 64 writes.
const SLOWNESS_MAX: u32 = 256;
/// Older data is not named in a record, because its holder could drop it before the record arrives.
const USABLE_FOR: Span = Span(STAGING_LIFETIME.0 / 5);

/// The data of a write that has been staged, as the replicas will store it.
#[derive(Clone, Debug)]
pub(crate) struct Staged {
    pub payload: Payload,
    pub checksums: [Checksum; BLOCKS_PER_EXTENT as usize],
    /// The name of the data on its holders.
    token: Token,
    /// When the data was sent.
    pub since: Time,
    /// The drives whose nodes have confirmed, each with the connection of that time. There may be none.
    holders: Vec<(DriveIx, Option<ConnectionNumber>)>,
}

impl Staged {
    /// Returns the name under which the drive's node holds the data, if it certainly does.
    pub fn token_on(&self, cx: &Context, drive: DriveIx) -> Option<Token> {
        // A new connection may lead to a new process.
        let is_held = self.holders.contains(&(drive, cx.peers.node_of(drive).connection));
        (is_held && cx.now.since(self.since) < USABLE_FOR).then_some(self.token)
    }
}

#[derive(Clone, Debug)]
struct InFlight {
    op: OpId,
    staged: Box<Staged>,
    unconfirmed: Vec<DriveIx>,
    /// The time until the first confirmation.
    first_delay: Option<Span>,
}

/// A write whose staging has ended, successfully or not.
pub(crate) type Ended = (OpId, Box<Staged>);

/// The writes whose data is on its way to the replicas.
#[derive(Clone, Debug)]
pub(crate) struct Relay {
    /// The bytes that must wait in a lane of the backlog before its writes are staged. `None` turns staging off.
    pub backlog_min: Option<usize>,
    in_flight: BTreeMap<Token, InFlight>,
    bytes_in_flight: usize,
    /// When the oldest write in flight was last confirmed.
    advanced_at: Time,
    window: DelayWindow,
    paused_until: Time,
    /// Rises by two with each write that was forwarded slowly, and falls by one with each other. It therefore also rises
    /// if only one direction of a link is slow.
    slowness: u32,
    /// The number of writes that have been staged.
    count: usize,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay {
            backlog_min: None,
            in_flight: BTreeMap::new(),
            bytes_in_flight: 0,
            advanced_at: Time::ZERO,
            window: DelayWindow::new(WINDOW),
            paused_until: Time::ZERO,
            slowness: 0,
            count: 0,
        }
    }
}

/// Returns the drives on other nodes that receive the chunk's writes.
fn remote_drives(cx: &Context, chunk: ChunkIndex) -> impl Iterator<Item = DriveIx> {
    let members = &cx.members[chunk];
    let remote = members.replicas(members.fanout).filter(|replica| replica.location.node != cx.local_node);
    remote.map(|replica| replica.drive)
}

/// Returns whether a confirmed write waits for the earlier ones.
///
/// While small requests share the thread, a stream has little data in flight. Waiting would then cost a tenth of its speed.
fn keeps_order(cx: &Context) -> bool {
    cx.now >= cx.shared_until
}

impl Relay {
    /// Whether to stage a bulk write to `chunk`, in whose lane `backlog` bytes wait.
    ///
    /// Staging costs a round trip. That pays only while the links are the bottleneck, as a backlog shows.
    pub fn applies(&self, cx: &Context, chunk: ChunkIndex, backlog: usize) -> bool {
        let Some(backlog_min) = self.backlog_min else { return false };
        // A write that is sent directly would overtake those in flight.
        let is_wanted = backlog >= backlog_min || (keeps_order(cx) && !self.in_flight.is_empty());
        if !is_wanted || cx.now < self.paused_until {
            return false;
        }

        // A node has two replicas while one moves between its drives.
        let members = &cx.members[chunk];
        let has_distinct_nodes = members.node_count(members.fanout) as usize == members.fanout.iter().count();
        has_distinct_nodes
            && remote_drives(cx, chunk).count() >= 2
            && remote_drives(cx, chunk).all(|drive| cx.peers.is_reachable(drive))
    }

    pub fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
    }

    pub fn has_room(&self) -> bool {
        self.bytes_in_flight < self.window.size()
    }

    /// Stages a write for which [`applies`](Self::applies) is true. `payload` is encrypted already.
    pub fn stage(&mut self, cx: &mut Context, op: OpId, chunk: ChunkIndex, payload: Payload) {
        // The nodes take turns at being the first, so that they share the work of forwarding.
        let mut route = Vec::from_iter(remote_drives(cx, chunk));
        let first = self.count % route.len();
        route.rotate_left(first);
        self.count += 1;

        let address = |drive: &DriveIx| (cx.peers.node_of(*drive).id, cx.peers[*drive].id);
        let (node, drive) = address(&route[0]);
        let next = route[1..].iter().map(address).collect();
        let checksums = Record::checksums_of(cx.cluster, &payload);
        let stage = Stage { origin: cx.local_node, next, checksums, payload: payload.clone() };

        // No store sees this frame, so it must not count as a delivery of the watermarks.
        let token = cx.rpc.new_token();
        let scope = Scope { drive, branch: cx.branch, epoch: cx.epoch, ..Scope::default() };
        let frame = RequestFrame { token: token.0, scope, request: Request::Stage(stage) };
        cx.emit(Effect::Send { node, frame: frame.into() });

        self.bytes_in_flight += payload.len();
        let staged = Box::new(Staged { payload, checksums, token, since: cx.now, holders: Vec::new() });
        self.in_flight.insert(token, InFlight { op, staged, unconfirmed: route, first_delay: None });
    }

    /// Records that `node` holds the data. The caller must then [take the confirmed writes](Self::take_confirmed).
    pub fn confirm(&mut self, cx: &Context, node: NodeId, token: Token) {
        let Some(write) = self.in_flight.get_mut(&token) else { return };
        let is_on_node = |drive: &DriveIx| cx.peers.node_of(*drive).id == node;
        let Some(position) = write.unconfirmed.iter().position(is_on_node) else { return };
        let drive = write.unconfirmed.swap_remove(position);
        write.staged.holders.push((drive, cx.peers.node_of(drive).connection));
        let delay = cx.now.since(write.staged.since);
        let first_delay = *write.first_delay.get_or_insert(delay);
        if !write.unconfirmed.is_empty() {
            return;
        }

        let sample = Sample { bytes: write.staged.payload.len(), delay, in_flight: self.bytes_in_flight };
        self.window.on_sample(cx.now, QUEUE_TOLERANCE, sample);
        self.judge_forwarding(cx.now, first_delay, delay);
    }

    /// Removes a write that all its nodes have confirmed, unless it must wait for an earlier one.
    pub fn take_confirmed(&mut self, cx: &Context) -> Option<Ended> {
        let (position, (&token, _)) =
            self.in_flight.iter().enumerate().find(|(_, (_, write))| write.unconfirmed.is_empty())?;
        if position == 0 {
            self.advanced_at = cx.now;
        } else if keeps_order(cx) {
            return None;
        }

        let InFlight { op, staged, .. } = self.in_flight.remove(&token)?;
        self.bytes_in_flight -= staged.payload.len();
        Some((op, staged))
    }

    /// Pauses staging if the links between the replicas are much slower than the session's own. The arguments are the times
    /// until a write's first and last confirmation.
    fn judge_forwarding(&mut self, now: Time, first: Span, last: Span) {
        let is_slow = last.0 - first.0 > 4 * first.0 + SLOW_MARGIN.0;
        self.slowness = if is_slow { self.slowness + 2 } else { self.slowness.saturating_sub(1) };
        if self.slowness >= SLOWNESS_MAX {
            self.slowness = 0;
            self.paused_until = now + PAUSE;
        }
    }

    pub fn awaits(&self, token: Token) -> bool {
        self.in_flight.contains_key(&token)
    }

    /// Returns when the caller must [give up](Self::give_up).
    pub fn deadline(&self) -> Time {
        self.in_flight
            .values()
            .next()
            .map_or(Time::NEVER, |oldest| oldest.staged.since.max(self.advanced_at) + TIMEOUT)
    }

    /// Stops waiting for any confirmation, and returns the writes that were in flight.
    pub fn give_up(&mut self, now: Time) -> Vec<Ended> {
        if !self.in_flight.is_empty() {
            self.paused_until = now + PAUSE;
        }
        self.take(|_| true)
    }

    /// Removes the writes that match.
    pub fn take(&mut self, matches: impl Fn(OpId) -> bool) -> Vec<Ended> {
        let taken = self.in_flight.extract_if(.., |_, write| matches(write.op));
        let ended = Vec::from_iter(taken.map(|(_, write)| (write.op, write.staged)));
        self.bytes_in_flight -= ended.iter().map(|(_, staged)| staged.payload.len()).sum::<usize>();
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether staging pauses after writes whose first confirmation takes 1 ms, and whose last takes `millis`.
    fn pauses_after(millis: impl Iterator<Item = u64>) -> bool {
        let mut relay = Relay::default();
        for last in millis {
            relay.judge_forwarding(Time::ZERO, Span::millis(1), Span::millis(last));
        }
        relay.paused_until > Time::ZERO
    }

    #[test]
    fn a_slow_link_between_replicas_pauses_staging_but_a_hiccup_does_not() {
        assert!(pauses_after([40].into_iter().cycle().take(128)));
        assert!(pauses_after([2, 40].into_iter().cycle().take(1000)));
        assert!(!pauses_after((0..10_000).map(|write| if write % 1000 < 64 { 40 } else { 2 })));
    }
}
