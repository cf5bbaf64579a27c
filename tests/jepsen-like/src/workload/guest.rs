//! Guests whose every block has one writer's mark: what they read is judged by the oracle.

use crate::chance::Chance;
use crate::history::History;
use crate::seat::{Chair, Sitting};
use blockctl::load::{Found, Stamp};
use client::nbd_client::{Client, Error};
use nbd::Errno;
use nbd::client::{Command, Outcome as Said};
use oracle::history::Span;
use oracle::{OpId, OpKind, Outcome, VolumeNumber};
use proto::limits::BLOCK;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Without an answer for so long guests are started elsewhere.
const PATIENCE: Duration = Duration::from_secs(6);
/// How long one clings to its old node.
const CLING: [Duration; 3] = [Duration::ZERO, Duration::from_millis(700), Duration::from_secs(3)];
/// What is under way when the run ends has so long to be answered.
const DRAIN: Duration = Duration::from_secs(10);
/// Answers are looked for at least so long.
const SOON: Duration = Duration::from_millis(1);
const LOOK: Duration = Duration::from_millis(20);

/// Of the volume, for both patterns.
pub const CHUNK: u64 = 16 << 20;
pub const CHUNKS: u64 = 4;
const CHUNK_BLOCKS: u64 = CHUNK / 4096;
/// Registers per chunk: an extent.
const AREA: u64 = 16;

/// What a guest does.
pub enum Pattern {
    /// Few blocks, read and written by all of them: an extent in each chunk.
    Registers,
    /// Appends, flushes now and then, and reads its newest part after each interruption.
    Log { next: u64 },
    /// Reads all that was ever written, once.
    Everything { left: Vec<Span> },
}

impl Pattern {
    /// All registers of a pattern.
    pub fn spans(&self) -> Vec<Span> {
        match self {
            Pattern::Registers => {
                (0..CHUNKS).map(|c| Span { first: c * CHUNK_BLOCKS, count: AREA }).collect()
            }
            Pattern::Log { .. } | Pattern::Everything { .. } => {
                (0..CHUNKS * CHUNK_BLOCKS / 64).map(|i| Span { first: i * 64, count: 64 }).collect()
            }
        }
    }

    /// The first one of a connection: a read.
    fn first(&mut self, chance: &mut Chance) -> Option<OpKind> {
        let span = match self {
            Pattern::Registers => chance.pick(&self.spans()),
            Pattern::Log { next } => Span { first: next.saturating_sub(64), count: 64 },
            Pattern::Everything { left } => *left.last()?,
        };
        Some(OpKind::Read { span })
    }

    fn unanswered(&mut self, kind: &OpKind) {
        if let (Pattern::Everything { left }, OpKind::Read { span }) = (self, kind) {
            left.push(*span);
        }
    }

    /// `value` is what it writes, if it writes.
    fn next(&mut self, chance: &mut Chance, value: u64) -> Option<OpKind> {
        let dice = chance.below(100);
        match self {
            Pattern::Registers => Some(register_op(chance, dice, value)),
            Pattern::Log { next } => Some(match dice {
                0..=4 => OpKind::Flush,
                5..=9 => {
                    OpKind::Read { span: Span { first: next.saturating_sub(chance.within(1, 64)), count: 1 } }
                }
                _ => {
                    let count = chance.within(1, 16).min(CHUNKS * CHUNK_BLOCKS - *next);
                    let span = Span { first: *next, count };
                    *next = (*next + count) % (CHUNKS * CHUNK_BLOCKS);
                    OpKind::Write { span, value, fua: dice < 15 }
                }
            }),
            Pattern::Everything { left } => left.pop().map(|span| OpKind::Read { span }),
        }
    }
}

fn register_op(chance: &mut Chance, dice: u64, value: u64) -> OpKind {
    let area = chance.below(CHUNKS) * CHUNK_BLOCKS;
    let span = match chance.below(10) {
        0 => Span { first: area, count: AREA },
        1..=3 => {
            let first = chance.below(AREA);
            Span { first: area + first, count: chance.within(1, AREA - first) }
        }
        _ => Span { first: area + chance.below(AREA), count: 1 },
    };
    match dice {
        0..=44 => OpKind::Read { span },
        45..=46 => OpKind::Flush,
        47 => OpKind::Zero { span, fua: false },
        _ => OpKind::Write { span, value, fua: dice < 53 },
    }
}

struct Flying {
    op: OpId,
    kind: OpKind,
    asked: Instant,
}

pub struct Guest<'a> {
    pub chair: Chair<'a>,
    pub workload: &'static str,
    pub number: VolumeNumber,
    /// Of this run: blocks of others are not ours.
    pub run: u64,
    pub pattern: Pattern,
    /// Requests in flight.
    pub depth: usize,
    /// Mean pause after each.
    pub think: Duration,
    pub chance: Chance,
    pub history: &'a History,
}

impl Guest<'_> {
    pub fn run(mut self) {
        let chair = Chair { ..self.chair };
        chair.sit(|client, sitting| {
            let mut flying = BTreeMap::new();
            let worked = self.work(client, sitting, &mut flying);
            for f in flying.into_values() {
                self.history.answer(f.op, Outcome::Gone);
                self.pattern.unanswered(&f.kind);
            }
            if let Err(Error::Broken(how)) = &worked {
                self.history
                    .found(format!("{}: n{} breaks the protocol: {how}", self.workload, sitting.node));
            }
            worked
        });
    }

    /// Until the guests have moved, the run ends, or the connection is of no use.
    fn work(
        &mut self,
        client: &mut Client,
        sitting: Sitting,
        flying: &mut BTreeMap<u64, Flying>,
    ) -> Result<(), Error> {
        let (mut cling, mut drain, mut at) = (None, None, Instant::now());
        let mut first = self.pattern.first(&mut self.chance);
        let mut served = false;
        loop {
            let now = Instant::now();
            let seat = self.chair.seat.now();
            if seat != sitting {
                let until = *cling.get_or_insert_with(|| now + self.chance.pick(&CLING));
                if seat.node == sitting.node || now >= until {
                    return Ok(());
                }
            }
            let stopped = self.chair.stopped();
            if stopped && (flying.is_empty() || now >= *drain.get_or_insert(now + DRAIN)) {
                for f in flying.values().filter(|_| seat == sitting) {
                    self.history.found(format!("{}: {:?} hangs on n{}", self.workload, f.kind, sitting.node));
                }
                return Ok(());
            }
            // Nothing else before its first read is answered.
            let free = !stopped && flying.len() < if served { self.depth } else { 1 };
            if free && now >= at {
                let kind = first.take();
                if !self.ask(client, sitting, kind, flying)? {
                    return self.finish(client, sitting, flying);
                }
                at = now + self.pause();
            }
            let wait = if free { at.clamp(now + SOON, now + LOOK) } else { now + LOOK };
            if let Some((cookie, result)) = client.next(wait)? {
                let f = flying.remove(&cookie).expect("the client knows its cookies");
                self.complete(sitting, f, result);
                served = true;
            }
            if let Some(f) = flying.values().find(|f| f.asked.elapsed() > PATIENCE) {
                if seat == sitting && self.history.must_answer(f.asked) {
                    self.history.found(format!("{}: {:?} hangs on n{}", self.workload, f.kind, sitting.node));
                }
                self.chair.seat.go(sitting, None);
            }
        }
    }

    fn pause(&mut self) -> Duration {
        let most = u64::try_from(self.think.as_micros()).unwrap_or(0) * 2;
        Duration::from_micros(self.chance.within(0, most))
    }

    /// False if there is nothing more to do.
    fn ask(
        &mut self,
        client: &mut Client,
        sitting: Sitting,
        kind: Option<OpKind>,
        flying: &mut BTreeMap<u64, Flying>,
    ) -> Result<bool, Error> {
        let mut done = false;
        let (pattern, chance) = (&mut self.pattern, &mut self.chance);
        let (op, kind) = self.history.ask(self.number, sitting.client, |value| {
            kind.or_else(|| pattern.next(chance, value)).unwrap_or_else(|| {
                done = true;
                OpKind::Flush
            })
        });
        let data = kind.writes().filter(|(_, v)| *v != 0).map(|(span, v)| self.bytes(span, v));
        let cookie = client.submit(command(&kind, data.as_deref().unwrap_or_default()));
        flying.insert(cookie, Flying { op, kind, asked: Instant::now() });
        client.send()?;
        Ok(!done)
    }

    /// Waits for what is under way; then the guest has no more to do.
    fn finish(
        &mut self,
        client: &mut Client,
        sitting: Sitting,
        flying: &mut BTreeMap<u64, Flying>,
    ) -> Result<(), Error> {
        let until = Instant::now() + DRAIN;
        while !flying.is_empty() {
            let (cookie, result) = client.next(until)?.ok_or(Error::Timeout)?;
            let f = flying.remove(&cookie).expect("the client knows its cookies");
            self.complete(sitting, f, result);
        }
        self.chair.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    fn bytes(&self, span: Span, value: u64) -> Vec<u8> {
        let mut data = vec![0; span.each().count() * BLOCK];
        for (block, bytes) in span.each().zip(data.chunks_exact_mut(BLOCK)) {
            Stamp { run: self.run, offset: block * BLOCK as u64, sequence: value }.fill(bytes);
        }
        data
    }

    fn complete(&mut self, sitting: Sitting, f: Flying, result: Result<Said, Errno>) {
        let outcome = match (result, &f.kind) {
            (Ok(Said::Read(data)), OpKind::Read { span }) => marks(self.run, *span, &data),
            (Ok(_), _) => Outcome::Done,
            // It was told to go: what it hears now is that its disk has another guest.
            (Err(_), _) if self.chair.seat.now() != sitting => Outcome::Gone,
            (Err(Errno::Shutdown), _) => Outcome::Gone,
            // A part of it may have been written.
            (Err(Errno::NoSpace), _) if self.history.may_be_full() => {
                self.history.did("requests without space", 1);
                Outcome::Gone
            }
            (Err(errno), _) => {
                eprintln!("{}: {errno} from n{} for {:?}", self.workload, sitting.node, f.kind);
                Outcome::Failed
            }
        };
        let good = matches!(outcome, Outcome::Done | Outcome::Read(_));
        self.history.answer(f.op, outcome);
        if good {
            self.history.serves(self.number, sitting.client);
            // Who clings to an old node says nothing of the new one.
            if self.chair.seat.now() == sitting {
                self.history.alive(self.workload, f.asked);
            }
        }
    }
}

/// Whose marks the blocks bear.
pub fn marks(run: u64, span: Span, data: &[u8]) -> Outcome {
    let mut values = Vec::new();
    for (block, bytes) in span.each().zip(data.chunks_exact(BLOCK)) {
        match Stamp::read(bytes, block * BLOCK as u64) {
            Found::Zeroes => values.push(0),
            Found::Stamped(s) if s.run == run => values.push(s.sequence),
            _ => return Outcome::Torn(block),
        }
    }
    Outcome::Read(values)
}

fn command<'a>(kind: &OpKind, data: &'a [u8]) -> Command<'a> {
    let at = |span: &Span| span.first * BLOCK as u64;
    let len = |span: &Span| span.count * BLOCK as u64;
    match kind {
        OpKind::Read { span } => Command::Read {
            offset: at(span),
            len: u32::try_from(len(span)).expect("a few blocks"),
            whole: false,
        },
        OpKind::Write { span, fua, .. } => Command::Write { offset: at(span), data, fua: *fua },
        OpKind::Zero { span, fua } => {
            Command::WriteZeroes { offset: at(span), len: len(span), fua: *fua, no_hole: false, fast: false }
        }
        OpKind::Flush => Command::Flush,
    }
}
