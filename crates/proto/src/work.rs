//! Counts the work of the state machines, so that tests can bound a cost without measuring time.
//!
//! A data structure whose size follows a volume or its history calls [`Unit::count`] in its accessors and iterators.
//! Every caller is then counted, including callers that are written later.
//!
//! The counters exist only with the cargo feature `bugs`. They belong to the calling thread, like the switches of the
//! [seeded bugs](crate::bugs).

use std::borrow::{Borrow, BorrowMut};
use std::collections::{BTreeMap, btree_map};
use std::ops::{Deref, DerefMut, RangeBounds};

/// A kind of item that a state machine visits, copies or creates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// A layer or a logical extent in a store's table.
    Layer,
    /// A chunk in a session or in the metadata, or a replica's record in a store.
    Chunk,
    /// A snapshot, a rewind point or a retained generation.
    View,
    /// An element of a queue, or a row of the metadata that is neither a chunk nor a view.
    Item,
}

#[cfg(feature = "bugs")]
thread_local! {
    static COUNTERS: [std::cell::Cell<u64>; Unit::ALL.len()] =
        const { [const { std::cell::Cell::new(0) }; Unit::ALL.len()] };
}

impl Unit {
    /// Every unit, in declaration order.
    pub const ALL: [Unit; 4] = [Unit::Layer, Unit::Chunk, Unit::View, Unit::Item];

    /// Records work on `items` items of this kind.
    #[inline(always)]
    #[cfg_attr(not(feature = "bugs"), expect(unused_variables, reason = "nothing is counted"))]
    pub fn count(self, items: usize) {
        #[cfg(feature = "bugs")]
        COUNTERS.with(|counters| {
            let counter = &counters[self as usize];
            counter.set(counter.get() + items as u64);
        });
    }
}

/// Calls `check` without counting its work. This is only for checks of invariants that installed programs do not run.
pub fn uncounted<T>(check: impl FnOnce() -> T) -> T {
    #[cfg(feature = "bugs")]
    let before = Work::so_far();
    let result = check();
    #[cfg(feature = "bugs")]
    COUNTERS.with(|counters| counters.iter().zip(before.0).for_each(|(counter, value)| counter.set(value)));
    result
}

#[cfg(feature = "bugs")]
thread_local! {
    static HAS_SHORT_STEPS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Returns the size of one step of divided work. That is `normal`, unless a test has enabled `ShortSteps`.
pub fn step_size(normal: usize) -> usize {
    #[cfg(feature = "bugs")]
    if HAS_SHORT_STEPS.get() {
        return normal.div_ceil(1024);
    }
    normal
}

/// Divides each [`step_size`] of the current thread by 1,024, so that small volumes need several steps too.
#[cfg(feature = "bugs")]
#[derive(Debug)]
#[must_use = "dropping it restores the normal steps"]
pub struct ShortSteps(std::marker::PhantomData<*const ()>);

#[cfg(feature = "bugs")]
impl ShortSteps {
    /// Shortens the steps until the result is dropped.
    pub fn enable() -> ShortSteps {
        HAS_SHORT_STEPS.set(true);
        ShortSteps(std::marker::PhantomData)
    }
}

#[cfg(feature = "bugs")]
impl Drop for ShortSteps {
    fn drop(&mut self) {
        HAS_SHORT_STEPS.set(false);
    }
}

/// A map with an entry for each view.
pub type ViewMap<K, V> = CountedMap<K, V, { Unit::View as usize }>;
/// A map whose entries are neither chunks nor views.
pub type ItemMap<K, V> = CountedMap<K, V, { Unit::Item as usize }>;

/// A [`BTreeMap`] whose iterators count the entries that they visit. `UNIT` is an index into [`Unit::ALL`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CountedMap<K, V, const UNIT: usize>(BTreeMap<K, V>);

impl<K: Ord, V, const UNIT: usize> CountedMap<K, V, UNIT> {
    /// Iterates over the entries whose keys are in `range`.
    pub fn range(&self, range: impl RangeBounds<K>) -> Entries<'_, K, V> {
        Entries { unit: Unit::ALL[UNIT], range: self.0.range(range) }
    }

    /// Iterates over all entries, in the order of their keys.
    pub fn iter(&self) -> Entries<'_, K, V> {
        self.range(..)
    }

    /// Iterates over all keys, in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Iterates over all values, in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        Unit::ALL[UNIT].count(self.0.len());
        self.0.retain(keep);
    }
}

impl<K, V, const UNIT: usize> Default for CountedMap<K, V, UNIT> {
    fn default() -> Self {
        CountedMap(BTreeMap::new())
    }
}

impl<K, V, const UNIT: usize> Deref for CountedMap<K, V, UNIT> {
    type Target = BTreeMap<K, V>;
    fn deref(&self) -> &BTreeMap<K, V> {
        &self.0
    }
}

impl<K, V, const UNIT: usize> DerefMut for CountedMap<K, V, UNIT> {
    fn deref_mut(&mut self) -> &mut BTreeMap<K, V> {
        &mut self.0
    }
}

impl<K, V, const UNIT: usize> Borrow<BTreeMap<K, V>> for CountedMap<K, V, UNIT> {
    fn borrow(&self) -> &BTreeMap<K, V> {
        &self.0
    }
}

impl<K, V, const UNIT: usize> BorrowMut<BTreeMap<K, V>> for CountedMap<K, V, UNIT> {
    fn borrow_mut(&mut self) -> &mut BTreeMap<K, V> {
        &mut self.0
    }
}

impl<'a, K: Ord, V, const UNIT: usize> IntoIterator for &'a CountedMap<K, V, UNIT> {
    type Item = (&'a K, &'a V);
    type IntoIter = Entries<'a, K, V>;
    fn into_iter(self) -> Entries<'a, K, V> {
        self.iter()
    }
}

/// An iterator over a [`CountedMap`].
#[derive(Clone, Debug)]
pub struct Entries<'a, K, V> {
    unit: Unit,
    range: btree_map::Range<'a, K, V>,
}

impl<'a, K, V> Iterator for Entries<'a, K, V> {
    type Item = (&'a K, &'a V);
    fn next(&mut self) -> Option<Self::Item> {
        self.range.next().inspect(|_| self.unit.count(1))
    }
}

impl<K, V> DoubleEndedIterator for Entries<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.range.next_back().inspect(|_| self.unit.count(1))
    }
}

/// An amount of work, by unit.
#[cfg(feature = "bugs")]
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Work([u64; Unit::ALL.len()]);

#[cfg(feature = "bugs")]
impl Work {
    /// Returns all the work that this thread has done.
    pub fn so_far() -> Work {
        COUNTERS.with(|counters| Work(counters.each_ref().map(std::cell::Cell::get)))
    }

    /// Returns the work that this thread has done since [`Work::so_far`] returned `start`.
    pub fn since(start: Work) -> Work {
        let now = Work::so_far();
        Work(std::array::from_fn(|unit| now.0[unit] - start.0[unit]))
    }

    /// Calls `operation`, and returns its result and its work. Calls may be nested.
    pub fn measure<T>(operation: impl FnOnce() -> T) -> (T, Work) {
        let start = Work::so_far();
        let result = operation();
        (result, Work::since(start))
    }

    /// Returns the number of items of one kind.
    pub fn of(self, unit: Unit) -> u64 {
        self.0[unit as usize]
    }

    /// Returns the number of items of all kinds.
    pub fn total(self) -> u64 {
        self.0.iter().sum()
    }
}

#[cfg(all(test, feature = "bugs"))]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_includes_nested_work_but_not_earlier_work() {
        Unit::Layer.count(100);
        let (inner, outer) = Work::measure(|| {
            Unit::Layer.count(2);
            Work::measure(|| Unit::Chunk.count(3)).1
        });
        assert_eq!(inner.total(), 3);
        assert_eq!(outer.of(Unit::Layer), 2);
        assert_eq!(outer.total(), 5);
    }

    #[test]
    fn a_map_counts_the_entries_that_are_visited_outside_of_checks() {
        let mut views = ViewMap::default();
        views.extend((0..100).map(|view| (view, ())));
        let (found, work) = Work::measure(|| {
            assert_eq!(uncounted(|| views.iter().count()), 100);
            views.range(10..).any(|(view, ())| *view == 12)
        });
        assert!(found);
        assert_eq!(work.of(Unit::View), 3);
    }
}
