//! Values of one byte each. The search holds millions of states, so they must be small.

use proto::{Epoch, Version, Watermarks};
use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

/// The most drives. Each is on its own host, and has at most one replica, so one number identifies all three.
pub const DRIVES: usize = 4;
pub const EXTENTS: usize = 2;
pub const BLOCKS_PER_EXTENT: usize = 2;
pub const BLOCKS: usize = EXTENTS * BLOCKS_PER_EXTENT;

/// Returns the blocks of an extent.
pub fn blocks_of(extent: usize) -> std::ops::Range<usize> {
    extent * BLOCKS_PER_EXTENT..(extent + 1) * BLOCKS_PER_EXTENT
}

/// A set of numbers below 8: replicas, extents, blocks or values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Set(u8);

impl Set {
    pub const EMPTY: Set = Set(0);
    pub const ALL: Set = Set(u8::MAX);

    pub fn of(member: usize) -> Set {
        Set(1 << member)
    }

    pub fn below(end: usize) -> Set {
        (0..end).collect()
    }

    pub fn contains(self, member: usize) -> bool {
        self.0 >> member & 1 == 1
    }

    pub fn includes(self, other: Set) -> bool {
        (other - self).is_empty()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub fn insert(&mut self, member: usize) {
        self.0 |= 1 << member;
    }

    pub fn remove(&mut self, member: usize) {
        self.0 &= !(1 << member);
    }

    pub fn first(self) -> Option<usize> {
        (!self.is_empty()).then_some(self.0.trailing_zeros() as usize)
    }

    pub fn iter(mut self) -> impl Iterator<Item = usize> + Clone {
        std::iter::from_fn(move || {
            let first = self.first()?;
            self.remove(first);
            Some(first)
        })
    }

    pub fn filter(self, keep: impl Fn(usize) -> bool) -> Set {
        self.iter().filter(|&member| keep(member)).collect()
    }

    /// Iterates over all subsets, including the empty one.
    pub fn subsets(self) -> impl Iterator<Item = Set> {
        (0..=self.0).map(Set).filter(move |&subset| self.includes(subset))
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(members: I) -> Set {
        members.into_iter().fold(Set::EMPTY, |set, member| set | Set::of(member))
    }
}

impl BitOr for Set {
    type Output = Set;

    fn bitor(self, other: Set) -> Set {
        Set(self.0 | other.0)
    }
}

impl BitAnd for Set {
    type Output = Set;

    fn bitand(self, other: Set) -> Set {
        Set(self.0 & other.0)
    }
}

impl Sub for Set {
    type Output = Set;

    fn sub(self, other: Set) -> Set {
        Set(self.0 & !other.0)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.debug_set().entries(self.iter()).finish()
    }
}

/// A [`Version`] with an epoch below 8 and a sequence number below 32.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(u8);

impl Stamp {
    pub const ZERO: Stamp = Stamp(0);

    pub fn new(epoch: Epoch, seq: u64) -> Stamp {
        assert!(seq < 32, "the bounds allow too many writes");
        Stamp(u8::try_from(u64::from(epoch.0) << 5 | seq).expect("the bounds allow too many sessions"))
    }

    pub fn version(self) -> Version {
        Version::new(self.epoch(), u64::from(self.0 & 31))
    }

    pub fn epoch(self) -> Epoch {
        Epoch(u32::from(self.0 >> 5))
    }
}

impl From<Version> for Stamp {
    fn from(version: Version) -> Stamp {
        Stamp::new(version.epoch, version.seq)
    }
}

impl fmt::Debug for Stamp {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        write!(out, "{}.{}", self.epoch().0, self.version().seq)
    }
}

/// The [`Watermarks`] of a drive or a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Marks {
    pub committed: Stamp,
    pub durable: Stamp,
}

impl Marks {
    pub fn raise(&mut self, other: Marks) {
        self.committed = self.committed.max(other.committed);
        self.durable = self.durable.max(other.durable);
    }

    pub fn watermarks(self) -> Watermarks {
        Watermarks { committed: self.committed.version(), durable: self.durable.version() }
    }
}

/// The contents of a block. Each write has its own data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Value(pub u8);

impl Value {
    pub const ABSENT: Value = Value(0);
    pub const ZERO: Value = Value(1);
    /// The data that the chunk has from the start.
    pub const FIRST: Value = Value(2);

    pub fn is_data(self) -> bool {
        self >= Value::FIRST
    }

    /// Returns what a guest reads, as a member of a [`Set`]. Only a clone can tell an absent block from zeroes.
    pub fn as_read(self, is_clone: bool) -> usize {
        usize::from(if is_clone { self.0 } else { self.max(Value::ZERO).0 })
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        match *self {
            Value::ABSENT => write!(out, "-"),
            Value::ZERO => write!(out, "0"),
            Value(data) => write!(out, "{}", char::from(b'a' + data - Value::FIRST.0)),
        }
    }
}
