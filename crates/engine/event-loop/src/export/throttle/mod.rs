//! Enforces the volumes' limits on IOPS and throughput, by holding requests back before the state machine sees them.
//!
//! Each limited volume has two token buckets, which all its clients on this shard share, including the readers of its
//! snapshots. A request starts as soon as neither bucket is in debt, and is charged afterwards. A request of any size
//! therefore passes, and the following ones wait until it is paid for.
//!
//! The hub of each shard (event loop thread) passes the requests to limited volumes through [`Throttle::admit`], and
//! collects the delayed ones with [`Throttle::poll`]. The module has no clock and performs no I/O.
//!
//! # Invariants
//!
//! - The requests to a volume leave in the order of their arrival, whichever client sent them. A write on a connection
//!   that is dead, but not known to be, therefore cannot overtake the writes of the client's next connection.
//! - The volume and its snapshots take turns, so that a reader with a deep queue cannot starve the guest.
//! - Every request that is held leaves exactly once.
//! - A bucket belongs to the volume, so reconnecting does not refill it.

use proto::qos::{Limits, LimitsUpdate};
use proto::{ExportId, Map, Span, Time, VolumeId};
use replication::GuestOp;
use std::collections::VecDeque;

/// The least time for which an unused rate is saved up, even with `burst_ms` = 0. Without it, a client with a short
/// queue could not make up for a late timer or a slow request, and would stay below its limit.
const BURST_MIN: Span = Span::millis(50);
/// Timers are rounded up to a multiple of this, so that one wakeup serves many requests and volumes.
const TICK: Span = Span::millis(1);
/// How far ahead of its limits [`Throttle::expedite`] lets a volume get. A guest can cause such calls by resetting its
/// device, and must not escape its limits that way.
const EXPEDITE_MAX: Span = Span::secs(10);

/// Returns the bytes with which a request counts against the limits, or `None` if it does not count at all.
///
/// A flush may overtake held writes, because it only covers writes that have completed. Discards and zeroes count as
/// requests without data. They can span gigabytes, and paying for that would block the volume for minutes.
pub(super) fn cost(op: &GuestOp) -> Option<u32> {
    match op {
        GuestOp::Read { len, .. } | GuestOp::Write { len, .. } => Some(*len),
        GuestOp::Discard { .. } | GuestOp::WriteZeroes { .. } | GuestOp::MarkLost { .. } => Some(0),
        GuestOp::Flush | GuestOp::Map { .. } | GuestOp::Changes { .. } | GuestOp::Verify { .. } => None,
    }
}

/// A token bucket, represented by the time at which it is exactly empty. It is in debt until then.
#[derive(Clone, Copy)]
struct Bucket {
    empty_at: Time,
}

impl Bucket {
    /// Takes `amount` tokens at time `at`, from a bucket that gains `rate` per second and holds those of `burst`.
    fn charge(&mut self, at: Time, amount: u32, rate: u64, burst: Span) {
        if rate > 0 {
            let duration = Span((u64::from(amount) * Span::secs(1).0).div_ceil(rate));
            self.empty_at = self.empty_at.max(at - burst) + duration;
        }
    }
}

/// The client that has sent a request.
#[derive(Clone, Copy)]
pub(super) struct Source {
    pub volume: VolumeId,
    pub export: ExportId,
    /// Whether the export is one of the volume's snapshots.
    pub is_snapshot: bool,
}

struct Held<T> {
    request: T,
    export: ExportId,
    bytes: u32,
    arrived: Time,
}

/// The state of one limited volume.
struct Volume<T> {
    limits: Limits,
    requests: Bucket,
    bytes: Bucket,
    /// The held requests to the volume itself, and those to its snapshots.
    queues: [VecDeque<Held<T>>; 2],
    /// The queue that was served last.
    last_served: usize,
}

impl<T> Volume<T> {
    /// Returns when the next request may start.
    fn ready_at(&self) -> Time {
        self.requests.empty_at.max(self.bytes.empty_at)
    }

    /// Charges a request at the earliest time at which it could have started, so that a late timer costs no tokens.
    fn charge(&mut self, arrived: Time, bytes: u32) {
        let at = self.ready_at().max(arrived);
        let burst = Span(self.limits.burst_ms.saturating_mul(Span::millis(1).0)).max(BURST_MIN);
        self.requests.charge(at, 1, self.limits.iops, burst);
        self.bytes.charge(at, bytes, self.limits.bytes_per_second, burst);
    }

    /// Returns the queue whose turn it is, or `None` if no request is held.
    fn next_queue(&self) -> Option<usize> {
        [1 - self.last_served, self.last_served].into_iter().find(|&queue| !self.queues[queue].is_empty())
    }

    /// Charges and returns the oldest request of a queue, if it may start by `deadline`.
    fn take(&mut self, queue: usize, deadline: Time) -> Option<T> {
        if self.ready_at() > deadline {
            return None;
        }
        let held = self.queues[queue].pop_front()?;
        self.charge(held.arrived, held.bytes);
        self.last_served = queue;
        Some(held.request)
    }
}

/// The limits of all volumes, and the requests of type `T` that wait for them.
///
/// After any call other than [`admit`](Throttle::admit), the owner must drain [`poll`](Throttle::poll).
pub(super) struct Throttle<T> {
    volumes: Map<VolumeId, Volume<T>>,
    /// The volumes that may have held requests.
    waiting: Vec<VolumeId>,
    next_wake: Time,
    released: VecDeque<T>,
}

impl<T> Default for Throttle<T> {
    fn default() -> Throttle<T> {
        Throttle {
            volumes: Map::default(),
            waiting: Vec::new(),
            next_wake: Time::NEVER,
            released: VecDeque::new(),
        }
    }
}

impl<T> Throttle<T> {
    /// Applies new limits, also to the held requests. A volume whose limits change starts with empty buckets, so
    /// neither savings nor debts from the old limits delay the effect.
    pub fn update(&mut self, now: Time, update: &LimitsUpdate) {
        // A complete update lists every limited volume, so the others lose their limits.
        if update.complete {
            let listed: proto::Set<VolumeId> = update.volumes.iter().map(|(id, _)| *id).collect();
            let omitted: Vec<VolumeId> =
                self.volumes.keys().copied().filter(|id| !listed.contains(id)).collect();
            for id in omitted {
                self.set(now, id, Limits::default());
            }
        }
        for &(id, limits) in &update.volumes {
            self.set(now, id, limits);
        }
        self.release_due(now);
    }

    fn set(&mut self, now: Time, id: VolumeId, limits: Limits) {
        if self.limits(id) == limits {
            return;
        }
        let queues = self.volumes.remove(&id).map(|volume| volume.queues).unwrap_or_default();
        if limits.is_limited() {
            let empty = Bucket { empty_at: now };
            self.volumes.insert(id, Volume { limits, requests: empty, bytes: empty, queues, last_served: 0 });
        } else {
            self.released.extend(queues.into_iter().flatten().map(|held| held.request));
        }
    }

    /// Returns the limits that are in force for a volume.
    pub fn limits(&self, id: VolumeId) -> Limits {
        self.volumes.get(&id).map_or_else(Limits::default, |volume| volume.limits)
    }

    /// Returns `request` if it may start now, and holds it otherwise. `bytes` is its [`cost`].
    pub fn admit(&mut self, now: Time, source: Source, bytes: u32, request: T) -> Option<T> {
        let Some(volume) = self.volumes.get_mut(&source.volume) else { return Some(request) };
        // A request never passes a held one, even if the buckets have recovered. An older write could otherwise undo it.
        if volume.next_queue().is_none() {
            if volume.ready_at() <= now {
                volume.charge(now, bytes);
                return Some(request);
            }
            self.next_wake = self.next_wake.min(next_tick(volume.ready_at()));
            if !self.waiting.contains(&source.volume) {
                self.waiting.push(source.volume);
            }
        }

        let held = Held { request, export: source.export, bytes, arrived: now };
        volume.queues[usize::from(source.is_snapshot)].push_back(held);
        None
    }

    /// Returns when [`wake`](Throttle::wake) next has work, or `Time::NEVER`.
    pub fn next_wake(&self) -> Time {
        self.next_wake
    }

    /// Releases the requests that the limits allow by now.
    pub fn wake(&mut self, now: Time) {
        if self.next_wake <= now {
            self.release_due(now);
        }
    }

    /// Releases what the limits allow, and keeps only the volumes that still hold requests in `waiting`.
    fn release_due(&mut self, now: Time) {
        self.next_wake = Time::NEVER;
        self.waiting.retain(|id| {
            let Some(volume) = self.volumes.get_mut(id) else { return false };
            while let Some(queue) = volume.next_queue() {
                let Some(request) = volume.take(queue, now) else {
                    self.next_wake = self.next_wake.min(next_tick(volume.ready_at()));
                    return true;
                };
                self.released.push_back(request);
            }
            false
        });
    }

    /// Releases a client's requests ahead of time, because it is paused until they complete. They are charged as
    /// usual, so later requests wait longer.
    pub fn expedite(&mut self, now: Time, source: Source) {
        let Some(volume) = self.volumes.get_mut(&source.volume) else { return };
        let queue = usize::from(source.is_snapshot);
        let Some(last) = volume.queues[queue].iter().rposition(|held| held.export == source.export) else {
            return;
        };

        // The earlier requests of other clients leave too, which keeps the order of arrival.
        for _ in 0..=last {
            let Some(request) = volume.take(queue, now + EXPEDITE_MAX) else { break };
            self.released.push_back(request);
        }
    }

    /// Releases a client's requests without charging them, because they are going to fail.
    pub fn withdraw(&mut self, source: Source) {
        let Some(volume) = self.volumes.get_mut(&source.volume) else { return };
        let queue = &mut volume.queues[usize::from(source.is_snapshot)];
        let (withdrawn, others): (VecDeque<_>, _) =
            queue.drain(..).partition(|held| held.export == source.export);
        *queue = others;
        self.released.extend(withdrawn.into_iter().map(|held| held.request));
    }

    /// Returns the next request that has been released.
    pub fn poll(&mut self) -> Option<T> {
        self.released.pop_front()
    }
}

fn next_tick(time: Time) -> Time {
    Time(time.0.div_ceil(TICK.0).saturating_mul(TICK.0))
}

#[cfg(test)]
mod tests;
