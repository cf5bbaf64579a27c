//! Additions to the fixture that damage sectors, withhold I/O and verify data.

use super::bench::{BRANCH, Bench, refusal, scope};
use crate::common::{CHUNK, mount_params, read};
use fake_drive::Medium;
use proto::message::{BlockState, Reply, View};
use proto::{Payload, Span};
use store::format::superblock::Superblock;
use store::{Effect, Event, IoId, IoOp, inspect};

/// A way in which a sector fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    Corrupt,
    Unreadable,
}

impl Damage {
    pub const ALL: [Damage; 2] = [Damage::Corrupt, Damage::Unreadable];

    pub fn inflict(self, medium: &mut Medium, offset: u64) {
        match self {
            // This bit lies behind the fields that identify a page, so only a checksum can reveal it.
            Damage::Corrupt => medium.flip_bit(offset, 777),
            Damage::Unreadable => medium.make_unreadable(offset),
        }
    }
}

/// Returns the newest superblock.
pub fn superblock(medium: &Medium) -> Superblock {
    inspect::superblock(&mut |at, n| Ok::<_, ()>(medium.get(at, n))).unwrap().1
}

/// Mounts a copy of the drive in the same boot, as if the process had been killed.
pub fn remount(medium: &Medium) -> Bench {
    Bench::open(medium.clone(), mount_params(medium.size(), 1, 11))
}

pub fn is_read(op: &IoOp) -> bool {
    matches!(op, IoOp::Read { .. })
}

impl Bench {
    /// Writes blocks with the sequence number `fill`, and waits until the store has journaled them.
    #[track_caller]
    pub fn fill(&mut self, first: u32, fill: u8, blocks: u32) {
        assert_eq!(refusal(&self.write(fill.into(), first, fill, blocks)), None);
        let deadline = self.now + Span::secs(1);
        while self.store.usage().waiting > 0 {
            assert!(self.now < deadline, "the write stalls: {:?}", self.store.usage());
            self.pass(Span::millis(1));
        }
    }

    /// Lets the store finish its background work.
    #[track_caller]
    pub fn rest(&mut self) {
        self.pass(Span::secs(60));
        assert_eq!(self.failure(), None);
        assert!(self.store.is_idle(), "{:?}", self.store.usage());
        self.store.check();
    }

    /// Shuts the store down cleanly.
    pub fn close(mut self) -> Medium {
        self.event(Event::Close);
        self.pass(Span::millis(10));
        assert!(self.seen.iter().any(|effect| matches!(effect, Effect::Closed)));
        self.medium
    }

    /// Returns the byte offset from which a block of the head is read.
    pub fn offset(&self, block: u32) -> u64 {
        self.store.location(BRANCH, CHUNK, block, View::Head).unwrap()
    }

    /// Reads from the head. See [`Bench::take_fills`] for the result.
    #[track_caller]
    pub fn fills(&mut self, first: u32, count: u32) -> Vec<Option<u8>> {
        self.submit(9, scope(), read(View::Head, first, count));
        self.settle();
        self.take_fills()
    }

    /// Takes the response to a read. Returns the byte that fills each block, or `None` for a bad block.
    #[track_caller]
    pub fn take_fills(&mut self) -> Vec<Option<u8>> {
        let index = self.seen.iter().rposition(|effect| matches!(effect, Effect::Reply { .. }));
        let Some(Effect::Reply { frame, .. }) = index.map(|index| self.seen.remove(index)) else {
            panic!("the read has no response: {:?}", self.failure())
        };
        let Reply::ReadDone { runs, payload, .. } = frame.reply else {
            panic!("{:?}: {:?}", frame.reply, self.failure())
        };
        let mut data = payload
            .bytes()
            .as_chunks::<4096>()
            .0
            .iter()
            .inspect(|block| assert!(**block == [block[0]; 4096]));
        let fill = |state| match state {
            BlockState::Data => Some(data.next().unwrap()[0]),
            BlockState::Zero | BlockState::Absent => Some(0),
            BlockState::Bad => None,
        };
        runs.iter().flat_map(|run| (0..run.count).map(|_| run.state)).map(fill).collect()
    }

    /// Lets time pass, and returns the matching I/O instead of submitting it.
    pub fn withhold(&mut self, span: Span, mut matches: impl FnMut(&IoOp) -> bool) -> Vec<(IoId, IoOp)> {
        let end = self.now + span;
        let mut withheld = Vec::new();
        for _ in 0..100_000 {
            while let Some(effect) = self.store.poll() {
                match effect {
                    Effect::Io { io, op } if matches(&op) => withheld.push((io, op)),
                    Effect::Io { io, op } => self.medium.submit(io, op),
                    other => self.seen.push(other),
                }
            }
            let oldest = self.medium.in_flight().next();
            if let Some(io) = oldest {
                self.store.handle(self.now, Event::Io { io, result: self.medium.complete(io) });
            } else if self.store.next_wake() <= end {
                self.now = self.now.max(self.store.next_wake());
                self.store.handle(self.now, Event::Wake);
            } else {
                self.now = end;
                return withheld;
            }
        }
        panic!("the store keeps asking to be woken")
    }

    /// Performs withheld I/O.
    #[track_caller]
    pub fn release(&mut self, withheld: Vec<(IoId, IoOp)>) {
        assert!(!withheld.is_empty(), "the store has not started the expected I/O");
        withheld.into_iter().for_each(|(io, op)| self.medium.submit(io, op));
        self.settle();
    }
}

/// Returns a block that is filled with one byte.
pub fn block_of(fill: u8) -> Payload {
    Payload::copy_of(&[fill; 4096])
}
