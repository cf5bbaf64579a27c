//! The modelled networks, drives and processors.
//!
//! Each is a set of first-come, first-served queues without randomness. That is pessimistic for networks, because
//! Linux usually serves the connections of an interface in turn. It is optimistic for drives, which never pause here.

use proto::{Span, Time};
use store::IoOp;

const MIB: u64 = 1 << 20;

/// The equipment of every host.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// The host's link to the switch.
    pub network: Network,
    /// The host's only drive, which has a slice for each shard.
    pub drive: Drive,
    /// The CPU time that a shard needs.
    pub cpu: Cpu,
}

impl Hardware {
    /// The site for which the targets are stated: 10 Gbit/s, data-centre drives and a current server.
    pub const SITE: Hardware =
        Hardware { network: Network::switched(10_000), drive: Drive::DATA_CENTRE, cpu: Cpu::SERVER };
}

/// A network without losses, whose queues have no limit.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    /// The rate of each direction of a link, in Mbit/s. At least 1.
    pub mbit: u64,
    /// Whether all hosts send through one queue, as daemons do on a throttled loopback device.
    pub is_loopback: bool,
}

impl Network {
    /// The one-way delay of an idle network.
    pub(super) const DELAY: Span = Span::micros(25);

    /// Returns a network in which each host has a link of `mbit` Mbit/s to a switch.
    pub const fn switched(mbit: u64) -> Network {
        Network { mbit, is_loopback: false }
    }

    /// Returns the time for which `bytes` occupy a link.
    pub(super) fn time_for(self, bytes: usize) -> Span {
        // An Ethernet frame takes 1,538 bytes on the wire for 1,448 bytes of TCP's. Loopback's packets have 64 KiB.
        let (payload, overhead) = if self.is_loopback { (65_483, 66) } else { (1448, 90) };
        let bytes = bytes as u64;
        Span((bytes + bytes.div_ceil(payload) * overhead) * 8000 / self.mbit)
    }
}

/// An NVMe drive. Reads and writes have separate queues.
#[derive(Clone, Copy, Debug)]
pub struct Drive {
    /// The sustained rates in MB/s.
    read_rate: u64,
    write_rate: u64,
    /// The time from the end of the transfer to the completion.
    read_latency: Span,
    write_latency: Span,
    /// The duration of a flush, which a write with FUA takes too. `None` if the cache is protected from power loss.
    flush: Option<Span>,
}

impl Drive {
    /// A drive with power-loss protection.
    pub const DATA_CENTRE: Drive = Drive {
        read_rate: 3000,
        write_rate: 2000,
        read_latency: Span::micros(80),
        write_latency: Span::micros(20),
        flush: None,
    };
    /// A drive with a volatile cache, after its fast write buffer has filled.
    pub const CONSUMER: Drive = Drive { write_rate: 500, flush: Some(Span::millis(2)), ..Drive::DATA_CENTRE };

    pub(super) fn is_volatile(self) -> bool {
        self.flush.is_some()
    }

    /// Queues an operation, and returns when it completes.
    pub(super) fn submit(self, queues: &mut DriveQueues, now: Time, op: &IoOp) -> Time {
        let transfer = |rate: u64| Span(bytes_of(op) as u64 * 1000 / rate);
        let flush = self.flush.unwrap_or_default();
        match op {
            IoOp::Read { .. } => queues.reads.serve(now, transfer(self.read_rate)) + self.read_latency,
            IoOp::Write { fua, .. } => {
                let cached = queues.writes.serve(now, transfer(self.write_rate)) + self.write_latency;
                if *fua { cached + flush } else { cached }
            }
            IoOp::Flush | IoOp::Discard { .. } => now + self.write_latency + flush,
        }
    }
}

/// Returns the bytes that an operation transfers.
pub(super) fn bytes_of(op: &IoOp) -> usize {
    match op {
        IoOp::Read { blocks, .. } => *blocks as usize * proto::limits::BLOCK,
        IoOp::Write { pieces, .. } => pieces.iter().map(proto::Payload::len).sum(),
        IoOp::Flush | IoOp::Discard { .. } => 0,
    }
}

#[derive(Default)]
pub(super) struct DriveQueues {
    reads: Server,
    writes: Server,
}

/// A resource that serves one piece of work at a time.
#[derive(Clone, Copy, Default)]
pub(super) struct Server {
    free_at: Time,
}

impl Server {
    /// Queues work that arrives `now` and takes `duration`. Returns when it ends.
    pub fn serve(&mut self, now: Time, duration: Span) -> Time {
        self.free_at = self.free_at.max(now) + duration;
        self.free_at
    }
}

/// The CPU time of a shard, including the kernel's.
///
/// The costs are fixed shares of one figure. They are fitted to a Skylake core without VAES, on which a write of 1 MiB
/// takes 3.2 ms on the guest's shard, a local read of 1 MiB 1 ms, and a small write 0.4 ms on three hosts together.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    /// The time for writing 1 MiB on the guest's shard, with one local and two remote copies.
    pub write_per_mib: Span,
}

impl Cpu {
    /// The assumption for a current server.
    pub const SERVER: Cpu = Cpu { write_per_mib: Span::millis(1) };
    /// The measurement on the Skylake core.
    pub const SKYLAKE: Cpu = Cpu { write_per_mib: Span::micros(3200) };

    fn share(self, percent: u64, bytes: usize) -> Span {
        Span(self.write_per_mib.0 * percent * bytes as u64 / 100 / MIB)
    }

    /// Returns the cost of waking up for an iteration of the event loop.
    pub(super) fn iteration(self) -> Span {
        Span(self.write_per_mib.0 / 80)
    }

    /// Returns the cost of moving data from or to a guest, with its checksums.
    pub(super) fn guest(self, bytes: usize) -> Span {
        self.share(25, bytes)
    }

    /// Returns the cost of sending or receiving data with TLS.
    pub(super) fn network(self, bytes: usize) -> Span {
        self.share(35, bytes)
    }

    /// Returns the cost of a drive's operation. Writes come in batches, whose fixed cost is part of an iteration.
    pub(super) fn drive(self, op: &IoOp) -> Span {
        let fixed = if matches!(op, IoOp::Read { .. }) { self.write_per_mib.0 / 200 } else { 0 };
        Span(fixed + self.share(5, bytes_of(op)).0)
    }

    /// Returns the cost of decompressing `blocks`. It was measured with text.
    pub(super) fn decompression(self, blocks: u64) -> Span {
        Span(self.share(120, proto::limits::BLOCK).0 * blocks)
    }
}
