//! The history of the guest's requests, and the checks that it is linearizable and that snapshots agree with
//! it.
//!
//! Times are logical: the clock advances by one with each recorded event. The checks assume that no value is
//! written twice to a block.

use ::replication::{GuestError, GuestReply, ReadPiece};
use history_checker::register::NEVER;
use history_checker::{Register, Stamp, ZERO};
use proto::{Epoch, Ticket};
use std::collections::BTreeMap;

/// How a request takes part in the checks.
#[derive(Clone, Debug)]
pub enum Kind {
    /// A write, with the value of each block.
    Write(Vec<u64>),
    Read,
    /// A request that the checks ignore.
    Other,
}

/// One guest request.
#[derive(Clone, Debug)]
pub struct Operation {
    pub kind: Kind,
    /// The first block, counted from the start of the volume.
    pub first: u64,
    pub count: u64,
    pub epoch: Epoch,
    pub begun: u64,
    pub ended: Option<u64>,
    /// The value of each block for a successful read, and an empty list for any other success.
    pub result: Option<Result<Vec<u64>, GuestError>>,
}

/// All guest requests so far, with their results.
#[derive(Clone, Default)]
pub struct History {
    clock: u64,
    pub tickets: u64,
    pub values: u64,
    pub ops: BTreeMap<Ticket, Operation>,
    /// The time at which the session of each epoch started serving.
    serving_since: BTreeMap<Epoch, u64>,
    pub completed: u64,
    /// Blocks that the checks skip, because zeroing and partial writes make their values ambiguous.
    pub zeroed: std::collections::BTreeSet<u64>,
    /// The initial values of a clone's blocks. All other blocks start as zeroes.
    pub inherited: BTreeMap<u64, u64>,
    /// The epochs of killed sessions, whose requests never complete.
    abandoned: Vec<Epoch>,
    /// The results of block status requests.
    pub maps: BTreeMap<Ticket, Vec<proto::message::Run>>,
    /// The results of verify requests, as (offsets that differ, bytes compared).
    pub verified: BTreeMap<Ticket, (Vec<u64>, u64)>,
}

impl History {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Records the invocation of a request and returns its ticket.
    pub fn begin(&mut self, kind: Kind, first: u64, count: u64, epoch: Epoch) -> Ticket {
        self.tickets += 1;
        let begun = self.tick();
        let t = Ticket(self.tickets);
        self.ops.insert(t, Operation { kind, first, count, epoch, begun, ended: None, result: None });
        t
    }

    /// Returns a value that has not been used before.
    pub fn next_value(&mut self) -> u64 {
        self.values += 1;
        self.values
    }

    pub fn started_serving(&mut self, epoch: Epoch) {
        let now = self.tick();
        self.serving_since.entry(epoch).or_insert(now);
    }

    pub fn abandoned(&mut self, epoch: Epoch) {
        self.abandoned.push(epoch);
    }

    pub fn completed(&mut self, ticket: Ticket, result: Result<GuestReply, GuestError>) {
        let now = self.tick();
        let op = self.ops.get_mut(&ticket).expect("the ticket was issued");
        assert!(op.ended.is_none(), "{ticket} is completed twice");
        op.ended = Some(now);
        self.completed += 1;
        op.result = Some(result.map(|r| match r {
            GuestReply::Read(pieces) => values(&pieces),
            GuestReply::Map(runs) => {
                self.maps.insert(ticket, runs);
                vec![]
            }
            GuestReply::Verified { findings, bytes } => {
                self.verified
                    .insert(ticket, (findings.iter().map(|finding| finding.offset).collect(), bytes));
                vec![]
            }
            GuestReply::Done | GuestReply::PartlyDiscarded => vec![],
        }));
    }

    /// Describes all events in order, with their times. The linearizability verdict depends only on this
    /// order, so the exhaustive search uses it to distinguish states.
    pub fn events(&self) -> Vec<(u64, String)> {
        let mut all: Vec<(u64, String)> = Vec::new();
        for (t, o) in &self.ops {
            all.push((o.begun, format!("{t} {:?} {} {:?}", o.kind, o.first, o.epoch)));
            all.extend(o.ended.map(|end| (end, format!("{t} {:?}", o.result))));
        }
        all.extend(self.serving_since.iter().map(|(epoch, at)| (*at, format!("{epoch:?}"))));
        all.sort();
        all
    }

    /// Returns the pending requests, except those of killed sessions.
    pub fn pending(&self) -> Vec<Ticket> {
        self.ops
            .iter()
            .filter(|(_, o)| o.ended.is_none() && !self.abandoned.contains(&o.epoch))
            .map(|(t, _)| *t)
            .collect()
    }

    /// Returns the number of events so far.
    pub fn event_count(&self) -> u64 {
        self.clock
    }

    /// Advances the clock for an event other than a guest request, and returns its time.
    pub fn record_event(&mut self) -> u64 {
        self.tick()
    }

    /// Asserts that `image` is a valid snapshot, requested at time `requested_at` and sealed now. Each block must
    /// hold a value that was written before now, and not overwritten by a write acknowledged before the
    /// request.
    pub fn check_snapshot(&mut self, requested_at: u64, image: &BTreeMap<u64, u64>) {
        let now = self.tick();
        let mut writes: BTreeMap<u64, Vec<(u64, u64, u64)>> = BTreeMap::new();
        for o in self.ops.values() {
            let Kind::Write(values) = &o.kind else { continue };
            let end = if matches!(o.result, Some(Ok(_))) { o.ended.unwrap_or(u64::MAX) } else { u64::MAX };
            for (i, v) in values.iter().enumerate() {
                writes.entry(o.first + i as u64).or_default().push((*v, o.begun, end));
            }
        }
        for (block, list) in writes.iter().filter(|(b, _)| !self.zeroed.contains(b)) {
            let value = image.get(block).copied().unwrap_or(0);
            let own = list.iter().find(|write| write.0 == value).copied().unwrap_or((0, 0, 0));
            assert!(
                value == own.0 && own.1 < now,
                "block {block}: the snapshot holds {value}, which was never written"
            );
            let missed = list.iter().find(|write| write.1 > own.2 && write.2 < requested_at);
            assert!(
                missed.is_none(),
                "block {block}: the snapshot holds {value}, but {missed:?} was acknowledged before {requested_at}"
            );
        }
    }

    /// Checks that the history of each block is linearizable, by replaying it into `history-checker`.
    pub fn check_linearizable(&self) -> Result<(), String> {
        let mut events = BTreeMap::new();
        for op in self.ops.values() {
            events.insert(op.begun, op);
            events.extend(op.ended.map(|ended| (ended, op)));
        }
        let mut registers = BTreeMap::new();
        for (now, op) in events {
            let blocks = (op.first..op.first + op.count).enumerate();
            for (i, block) in blocks.filter(|(_, block)| !self.zeroed.contains(block)) {
                let register = registers.entry(block).or_insert_with(|| self.initial_register(block));
                match (&op.kind, &op.result) {
                    (Kind::Write(values), _) if now == op.begun => {
                        register.write_invoked(values[i], now, self.deadline(op));
                        Ok(())
                    }
                    (Kind::Write(_), Some(Ok(_))) => register.write_acknowledged(op.begun, now),
                    (Kind::Read, Some(Ok(values))) if now != op.begun => {
                        register.read_returned(values[i], op.begun, now)
                    }
                    _ => Ok(()),
                }
                .map_err(|conflict| format!("block {block}: {conflict}: {op:?}"))?;
            }
        }
        Ok(())
    }

    fn initial_register(&self, block: u64) -> Register {
        let mut register = Register::default();
        let value = self.inherited.get(&block).copied().unwrap_or(ZERO);
        register.set_initial(Some(value), 0).expect("the register has not been read");
        register
    }

    /// Returns the time after which a write cannot take effect. An unacknowledged write takes effect before a
    /// newer session serves, or never. For an acknowledged write, the acknowledgement is the only bound.
    fn deadline(&self, write: &Operation) -> Stamp {
        if matches!(write.result, Some(Ok(_))) {
            return NEVER;
        }
        self.serving_since.range(Epoch(write.epoch.0 + 1)..).map(|(_, since)| *since).min().unwrap_or(NEVER)
    }
}

/// Returns the value of each block of a read.
pub fn values(pieces: &[ReadPiece]) -> Vec<u64> {
    bytes_of(pieces).chunks(4096).map(|b| u64::from_le_bytes(b[..8].try_into().unwrap())).collect()
}

/// Concatenates the pieces of a read.
pub fn bytes_of(pieces: &[ReadPiece]) -> Vec<u8> {
    let mut bytes = vec![];
    for p in pieces {
        match p {
            ReadPiece::Zero { bytes: n } => bytes.resize(bytes.len() + *n as usize, 0),
            ReadPiece::Data { payload, skip, len } => {
                bytes.extend_from_slice(&payload.bytes()[*skip as usize..(*skip + *len) as usize]);
            }
        }
    }
    bytes
}
