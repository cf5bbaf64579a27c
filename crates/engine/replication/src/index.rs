//! Typed indexes into the session's tables, and the containers that accept only the matching index.
//!
//! The parts of a session refer to drives, replicas and operations by small integers, which are cheap to copy
//! and borrow nothing. Each kind has its own type, so that one cannot be used for another. An [`Arena`] holds
//! entries that come and go, a [`Table`] has a value for every key, and a [`SlotSet`] is a bit set of the
//! replicas of one chunk.

use proto::ChunkIndex;
use slab::Slab;
use std::marker::PhantomData;
use std::ops::{BitAnd, BitOr, Index, IndexMut, Sub};

/// A small integer that identifies an entry of an [`Arena`] or a [`Table`].
pub(crate) trait Key: Copy {
    fn new(index: usize) -> Self;
    fn get(self) -> usize;
}

macro_rules! keys {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
        pub(crate) struct $name(usize);
        impl Key for $name {
            fn new(index: usize) -> Self { Self(index) }
            fn get(self) -> usize { self.0 }
        }
    )*};
}

keys! {
    /// A node known to the session. Never reused.
    NodeIx,
    /// A drive known to the session. Never reused.
    DriveIx,
    /// The position of a replica within its chunk. A replica keeps its slot across configuration changes.
    Slot,
    /// A guest request in progress.
    RequestId,
    /// An operation in progress.
    OpId,
    /// A read from the replicas in progress.
    FetchId,
    /// A lookup in a snapshot and its parents, as named by the owner of the `Chain` that performs it.
    LookupId,
    /// The same lookup, as named inside the chain.
    SearchId,
}

impl Key for ChunkIndex {
    fn new(index: usize) -> Self {
        ChunkIndex(u32::try_from(index).expect("a volume has at most 2^20 chunks"))
    }
    fn get(self) -> usize {
        self.0 as usize
    }
}

/// A slab with typed keys. The key of a removed entry is reused.
#[derive(Clone, Debug)]
pub(crate) struct Arena<K, T>(Slab<T>, PhantomData<K>);

impl<K, T> Default for Arena<K, T> {
    fn default() -> Self {
        Arena(Slab::new(), PhantomData)
    }
}

impl<K: Key, T> Arena<K, T> {
    pub fn insert(&mut self, value: T) -> K {
        K::new(self.0.insert(value))
    }

    pub fn remove(&mut self, key: K) -> T {
        self.0.remove(key.get())
    }

    pub fn contains(&self, key: K) -> bool {
        self.0.contains(key.get())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

impl<K: Key, T> Index<K> for Arena<K, T> {
    type Output = T;
    fn index(&self, key: K) -> &T {
        &self.0[key.get()]
    }
}

impl<K: Key, T> IndexMut<K> for Arena<K, T> {
    fn index_mut(&mut self, key: K) -> &mut T {
        &mut self.0[key.get()]
    }
}

/// A dense map in which every key has a value: the default, until it is first written.
///
/// Each part of the session keeps its per-drive state in a table of its own, and so does not need to be
/// notified when a drive is added.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table<K, T> {
    entries: Vec<T>,
    default: T,
    key: PhantomData<K>,
}

impl<K: Key, T> Table<K, T> {
    /// Adds an entry after the highest key written so far.
    pub fn push(&mut self, value: T) -> K {
        self.entries.push(value);
        K::new(self.entries.len() - 1)
    }

    /// Iterates over all keys up to the highest one written, without borrowing the table.
    pub fn keys(&self) -> impl Iterator<Item = K> + use<K, T> {
        (0..self.entries.len()).map(K::new)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut()
    }
}

impl<K: Key, T> Index<K> for Table<K, T> {
    type Output = T;
    fn index(&self, key: K) -> &T {
        self.entries.get(key.get()).unwrap_or(&self.default)
    }
}

impl<K: Key, T: Default> IndexMut<K> for Table<K, T> {
    fn index_mut(&mut self, key: K) -> &mut T {
        if key.get() >= self.entries.len() {
            self.entries.resize_with(key.get() + 1, T::default);
        }
        &mut self.entries[key.get()]
    }
}

/// A set of replicas of one chunk. `&`, `|` and `-` are intersection, union and difference.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct SlotSet(u8);
const _: () = assert!(proto::limits::MEMBERS_MAX <= u8::BITS as usize);

impl SlotSet {
    pub const EMPTY: SlotSet = SlotSet(0);

    pub fn of(slot: Slot) -> SlotSet {
        SlotSet(1 << slot.0)
    }

    pub fn contains(self, slot: Slot) -> bool {
        self.0 & (1 << slot.0) != 0
    }

    pub fn is_superset(self, other: SlotSet) -> bool {
        self & other == other
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub fn insert(&mut self, slot: Slot) {
        self.0 |= 1 << slot.0;
    }

    pub fn remove(&mut self, slot: Slot) {
        self.0 &= !(1 << slot.0);
    }

    /// Iterates in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Slot> + Clone {
        (0..8).map(Slot).filter(move |&slot| self.contains(slot))
    }
}

macro_rules! set_operators {
    ($($operator:ident $method:ident $bits:expr;)*) => {$(
        impl $operator for SlotSet {
            type Output = SlotSet;
            fn $method(self, other: SlotSet) -> SlotSet { SlotSet($bits(self.0, other.0)) }
        }
    )*};
}

set_operators! {
    BitAnd bitand u8::bitand;
    BitOr bitor u8::bitor;
    Sub sub |left: u8, right: u8| left & !right;
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> SlotSet {
        slots.into_iter().fold(SlotSet::EMPTY, |set, slot| set | SlotSet::of(slot))
    }
}
