//! Counts the work of the state machines, so that tests can bound a cost without measuring time.
//!
//! A data structure whose size follows a volume or its history calls [`Unit::count`] in its accessors and iterators.
//! Every caller is then counted, including callers that are written later.
//!
//! The counters exist only with the cargo feature `bugs`. They belong to the calling thread, like the switches of the
//! [seeded bugs](crate::bugs).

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
    #[cfg_attr(not(feature = "bugs"), expect(unused_variables))]
    pub fn count(self, items: usize) {
        #[cfg(feature = "bugs")]
        COUNTERS.with(|counters| {
            let counter = &counters[self as usize];
            counter.set(counter.get() + items as u64);
        });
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
}
