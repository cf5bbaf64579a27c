//! A guest that writes continuously, and whose history is checked by the `history-checker` crate.

use super::Cluster;
use history_checker::{Checker, Entry, OpId, OpKind, Outcome, VolumeNumber};
use proto::limits::BLOCK;
use proto::{ExportId, Span, Ticket, Time};
use std::collections::{BTreeMap, BTreeSet};

const QUEUE_DEPTH: usize = 8;
const VOLUME: VolumeNumber = VolumeNumber(0);

/// Writes single blocks, each filled with a unique stamp.
#[derive(Default)]
pub struct Load {
    node: u32,
    export: u64,
    /// The number of blocks at the start of the volume that are written.
    blocks: u64,
    last_stamp: u64,
    /// The block of each unanswered write.
    in_flight: BTreeMap<Ticket, u64>,
    /// The blocks with at least one acknowledged write.
    written: BTreeSet<u64>,
    checker: Checker,
    /// The checker's number for the current export.
    client: u32,
    last_ack: Time,
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The longest time between two acknowledgements.
    pub longest_pause: Span,
}

fn block_data(stamp: u64) -> Vec<u8> {
    stamp.to_le_bytes().repeat(BLOCK / 8)
}

impl Load {
    pub fn new(cluster: &Cluster, node: u32, export: u64, blocks: u64) -> Load {
        Load { node, export, blocks, last_ack: cluster.now, ..Load::default() }
    }

    /// Creates a load and runs it for `duration`. Its last writes are still in flight.
    pub fn start(cluster: &mut Cluster, node: u32, export: u64, blocks: u64, duration: Span) -> Load {
        let mut load = Load::new(cluster, node, export, blocks);
        load.run(cluster, duration);
        load
    }

    fn record(&mut self, entry: Entry) {
        self.checker.record(entry).unwrap();
    }

    /// Keeps the queue full for `duration`.
    pub fn run(&mut self, cluster: &mut Cluster, duration: Span) {
        let end = cluster.now + duration;
        while cluster.now < end {
            while self.in_flight.len() < QUEUE_DEPTH {
                self.last_stamp += 1;
                // Multiplying by a large prime scatters the writes.
                let stamp = self.last_stamp;
                let block = self.last_stamp * 2_654_435_761 % self.blocks;
                if self.in_flight.values().any(|busy| *busy == block) {
                    continue;
                }
                let ticket =
                    cluster.submit_write(self.node, self.export, block * BLOCK as u64, &block_data(stamp));
                self.in_flight.insert(ticket, block);
                let span = history_checker::history::Span { first: block, count: 1 };
                let kind = OpKind::Write { span, value: stamp, fua: false };
                self.record(Entry::Invoke { op: OpId(ticket.0), volume: VOLUME, client: self.client, kind });
            }
            cluster.run(Span::millis(4));
            self.collect(cluster);
        }
    }

    /// Records the writes that have completed. Panics if one has failed.
    pub fn collect(&mut self, cluster: &Cluster) {
        for (ticket, block) in self.in_flight.clone() {
            let Some((at, result)) = cluster.seen.completions.get(&(ExportId(self.export), ticket)) else {
                continue;
            };
            assert!(result.is_ok(), "{ticket} at {at:?}: {result:?}; {}", cluster.diagnostics());
            self.record(Entry::Complete { op: OpId(ticket.0), outcome: Outcome::Done });
            self.in_flight.remove(&ticket);
            self.written.insert(block);
            self.longest_pause = self.longest_pause.max(at.since(self.last_ack));
            self.last_ack = self.last_ack.max(*at);
            self.writes += 1;
        }
    }

    /// Waits for all writes in flight.
    pub fn drain(&mut self, cluster: &mut Cluster) {
        for &ticket in self.in_flight.keys() {
            cluster.wait(self.export, ticket, Span::secs(8)).unwrap();
        }
        self.collect(cluster);
    }

    /// Continues on another export, which must be open. Writes still in flight may or may not have taken effect.
    pub fn move_to(&mut self, node: u32, export: u64) {
        for ticket in std::mem::take(&mut self.in_flight).into_keys() {
            self.record(Entry::Complete { op: OpId(ticket.0), outcome: Outcome::Unknown });
        }
        self.node = node;
        self.export = export;
        self.client += 1;
        self.record(Entry::Attached { volume: VOLUME, client: self.client });
    }

    /// Reads every written block through the given export, and checks that the history is linearizable.
    pub fn check(&mut self, cluster: &mut Cluster, node: u32, export: u64) {
        if export != self.export {
            self.move_to(node, export);
        }
        for block in self.written.clone() {
            // The reads are sequential, and no ticket is 0, so they can share this id.
            let op = OpId(0);
            let kind = OpKind::Read { span: history_checker::history::Span { first: block, count: 1 } };
            self.record(Entry::Invoke { op, volume: VOLUME, client: self.client, kind });
            let data = cluster.read(node, export, block * BLOCK as u64, 4096);
            let stamp = u64::from_le_bytes(*data.first_chunk().unwrap());
            let outcome =
                if data == block_data(stamp) { Outcome::Read(vec![stamp]) } else { Outcome::Torn(block) };
            let result = self.checker.record(Entry::Complete { op, outcome });
            assert!(result.is_ok(), "{result:?}; {}", cluster.diagnostics());
        }
    }
}
