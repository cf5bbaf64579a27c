//! An online linearizability check for one register, in O(n log n) time.
//!
//! Every value except zero is written at most once, so each read identifies its write. The write and its
//! reads form the value's *zone*: `first` is the earliest completion among these operations, and `last` is
//! the latest invocation.
//!
//! - If `first < last`, the register held the value during that entire interval. This is a *forward* zone.
//! - Otherwise, it held the value at some point in the interval. This is a *backward* zone.
//!
//! A history is linearizable if and only if no two forward zones overlap and no forward zone contains a
//! backward zone (Gibbons and Korach, "Testing Shared Memories", 1997). Further completions can only add
//! conflicts, so each is checked as it arrives.
//!
//! Zero may be written many times. A read of zero is assigned greedily to the newest zeroing that explains
//! it. If that leads to a conflict, the `exact` module searches all assignments.

use crate::exact;
use std::collections::BTreeMap;

/// A logical time: the position of an entry in the history, starting at 1.
pub type Stamp = u64;
/// Identifies the content of a register.
pub type Value = u64;
/// The value of a register that was never written or was zeroed.
pub const ZERO: Value = 0;
/// The time of an event that has not happened. It also stands for an undetermined initial value.
pub const NEVER: Stamp = Stamp::MAX;

/// One write to a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Write {
    /// The written value.
    pub value: Value,
    /// When the write was invoked.
    pub invoked: Stamp,
    /// When the write was acknowledged, or [`NEVER`] if it is pending or its outcome is unknown.
    pub completed: Stamp,
    /// When the write's client was replaced, or [`NEVER`]. The write cannot take effect later.
    pub deadline: Stamp,
}

/// A read that returned zero, recorded for the exact search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ZeroRead {
    pub invoked: Stamp,
    pub completed: Stamp,
}

/// The interval that the operations on one value define. See the module documentation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Zone {
    /// The earliest completion.
    pub first: Stamp,
    /// The latest invocation.
    pub last: Stamp,
}
impl Zone {
    fn forward(self) -> bool {
        self.first < self.last
    }
    #[must_use]
    pub fn merge(self, other: Zone) -> Zone {
        Zone { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}

/// The zones of one register, indexed to find conflicts quickly.
#[derive(Clone, Default, Debug)]
pub(crate) struct Zones {
    /// Maps `first` to `last`. The intervals are disjoint.
    forward: BTreeMap<Stamp, Stamp>,
    /// Maps `first`, the right end of the interval, to `last`, its left end.
    backward: BTreeMap<Stamp, Stamp>,
}
impl Zones {
    pub fn remove(&mut self, z: Zone) {
        if z.forward() {
            self.forward.remove(&z.first)
        } else {
            self.backward.remove(&z.first)
        };
    }
    /// Adds a zone. Returns false, without changing anything, if it conflicts with another.
    #[must_use]
    pub fn insert(&mut self, z: Zone) -> bool {
        if z.forward() {
            let overlaps_previous =
                self.forward.range(..=z.first).next_back().is_some_and(|(_, last)| *last > z.first);
            let overlaps_next = self.forward.range(z.first..z.last).next().is_some();
            let contains_backward = self.backward.range(z.first..z.last).any(|(_, left)| *left > z.first);
            if overlaps_previous || overlaps_next || contains_backward {
                return false;
            }
            self.forward.insert(z.first, z.last);
        } else {
            let contained = self.forward.range(..z.last).next_back().is_some_and(|(_, last)| *last > z.first);
            if contained {
                return false;
            }
            self.backward.insert(z.first, z.last);
        }
        true
    }
    /// Replaces a zone. Returns false, without changing anything, if the new one conflicts with another.
    #[must_use]
    pub fn replace(&mut self, old: Option<Zone>, new: Zone) -> bool {
        if let Some(z) = old {
            self.remove(z);
        }
        if self.insert(new) {
            return true;
        }
        if let Some(z) = old {
            let restored = self.insert(z);
            debug_assert!(restored, "the previous zone had no conflict");
        }
        false
    }
}

/// The explanation of why an operation cannot be linearized.
pub type Conflict = &'static str;

/// The conflict of a read that contradicts what a flush has promised.
pub(crate) const BROKEN_FLUSH: Conflict =
    "read returned a value that was never written, was already lost, or predates a flush";

/// The state of knowledge about the value that a clone's register inherits from its parent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// The value is in `initial_values`, or no longer matters.
    Known,
    /// The value is unknown, so the current era may have started with any value.
    Unknown,
    /// A read returned this value while the inherited value was unknown. The two must turn out equal.
    Pinned(Value),
}

/// The checker state of one register.
///
/// The register's history is divided into *eras*. A new era starts after each permitted loss of unflushed
/// writes, with one of the values that could have survived.
#[derive(Clone, Debug)]
pub struct Register {
    /// The writes of this era. The first entry stands for the initial value.
    writes: Vec<Write>,
    /// The zone of each write, once it has been acknowledged or read.
    zone: Vec<Option<Zone>>,
    zones: Zones,
    zero_reads: Vec<ZeroRead>,
    /// The values with which this era may have started. The first read of one eliminates the others.
    initial_values: Vec<Value>,
    /// The value inherited from a clone's parent.
    origin: Origin,
    /// Whether this era started with a loss.
    after_loss: bool,
    /// The index in `writes` of each non-zero value.
    by_value: BTreeMap<Value, usize>,
}

impl Default for Register {
    fn default() -> Register {
        let mut r = Register {
            writes: vec![],
            zone: vec![],
            zones: Zones::default(),
            zero_reads: vec![],
            initial_values: vec![ZERO],
            origin: Origin::Known,
            after_loss: false,
            by_value: BTreeMap::new(),
        };
        r.start_era(0);
        r
    }
}

impl Register {
    /// Creates a register whose history starts with `value` at `now`.
    pub(crate) fn holding(value: Value, now: Stamp) -> Register {
        let mut register = Register { initial_values: vec![value], ..Register::default() };
        register.start_era(now);
        register
    }

    fn start_era(&mut self, at: Stamp) {
        let value = match self.initial_values[..] {
            [value] if self.origin != Origin::Unknown => value,
            _ => NEVER,
        };
        self.writes = vec![Write { value, invoked: at, completed: at, deadline: NEVER }];
        let z = Zone { first: at, last: at };
        self.zones = Zones::default();
        let inserted = self.zones.insert(z);
        debug_assert!(inserted, "the index is empty");
        self.zone = vec![Some(z)];
        self.zero_reads.clear();
        self.by_value.clear();
    }

    /// Sets the value that a clone's register inherits from its parent, or marks it as unknown with `None`.
    ///
    /// # Errors
    ///
    /// Fails if an earlier read returned a different inherited value.
    pub fn set_initial(&mut self, value: Option<Value>, now: Stamp) -> Result<(), Conflict> {
        match (self.origin, value) {
            (Origin::Pinned(pinned), Some(value)) if pinned != value => {
                return Err("initial value differs from the parent's view");
            }
            (Origin::Pinned(_), Some(_)) => self.origin = Origin::Known,
            (Origin::Unknown, Some(value)) => {
                self.origin = Origin::Known;
                if !self.initial_values.contains(&value) {
                    self.initial_values.push(value);
                }
                if let [value] = self.initial_values[..] {
                    self.writes[0].value = value;
                }
            }
            // The value is repeated after the register has moved on, so it is irrelevant.
            (_, _) if self.writes.len() > 1 || self.writes[0].completed > 0 => {}
            (_, value) => {
                self.origin = if value.is_some() { Origin::Known } else { Origin::Unknown };
                self.initial_values = value.into_iter().collect();
                self.start_era(now);
            }
        }
        Ok(())
    }
    /// Returns whether this era may have started with `value`.
    fn may_begin_with(&self, value: Value) -> bool {
        self.initial_values.contains(&value) || self.origin == Origin::Unknown
    }
    /// Records that this era started with `value`.
    fn fix_initial(&mut self, value: Value) {
        if self.origin == Origin::Unknown {
            let other = self.initial_values.contains(&value);
            self.origin = if other { Origin::Known } else { Origin::Pinned(value) };
        }
        self.initial_values = vec![value];
        self.writes[0].value = value;
    }

    /// Records the invocation of a write. A `deadline` before the invocation means that the write must never
    /// take effect.
    ///
    /// # Panics
    ///
    /// Panics if a non-zero value is written twice in one era.
    pub fn write_invoked(&mut self, value: Value, invoked: Stamp, deadline: Stamp) {
        if value != ZERO {
            let duplicate = self.by_value.insert(value, self.writes.len());
            assert!(duplicate.is_none(), "a value is written once per register");
        }
        self.writes.push(Write { value, invoked, completed: NEVER, deadline });
        self.zone.push(None);
    }

    /// Records that the write invoked at `invoked` was acknowledged at `now`.
    ///
    /// # Errors
    ///
    /// Fails if the history is no longer linearizable, or if the write's client had already been replaced.
    pub fn write_acknowledged(&mut self, invoked: Stamp, now: Stamp) -> Result<(), Conflict> {
        // A write from an earlier era is ignored, because it may have been lost.
        let Some(i) = self.find(invoked) else { return Ok(()) };
        self.writes[i].completed = now;
        if self.writes[i].deadline < invoked {
            return Err("write was acknowledged although a newer client attached before it was invoked");
        }
        self.observe(i, invoked, now)
    }

    fn find(&self, invoked: Stamp) -> Option<usize> {
        self.writes.iter().rposition(|w| w.invoked == invoked)
    }

    /// Records that a read invoked at `invoked` returned `value` at `now`.
    ///
    /// # Errors
    ///
    /// Fails if the history is no longer linearizable, or if the search over zeroings gives up.
    pub fn read_returned(&mut self, value: Value, invoked: Stamp, now: Stamp) -> Result<(), Conflict> {
        if value == ZERO {
            return self.returned_zero(invoked, now);
        }
        if let Some(i) = self.by_value.get(&value).copied() {
            if self.writes[i].deadline < self.writes[i].invoked {
                return Err("read returned a write that was invoked after a newer client attached");
            }
            return self.observe(i, invoked, now);
        }
        self.pin(value)?;
        self.observe(0, invoked, now)
    }

    /// Fixes the era's initial value, because a read returned `value` and no write of this era explains it.
    fn pin(&mut self, value: Value) -> Result<(), Conflict> {
        if self.writes[0].value != NEVER || !self.may_begin_with(value) {
            return match self.after_loss {
                _ if self.initial_values == [value] => Ok(()),
                true => Err(BROKEN_FLUSH),
                false => Err("read returned a value that is neither written nor initial"),
            };
        }
        self.fix_initial(value);
        Ok(())
    }

    fn returned_zero(&mut self, invoked: Stamp, now: Stamp) -> Result<(), Conflict> {
        self.zero_reads.push(ZeroRead { invoked, completed: now });
        for i in (0..self.writes.len()).rev() {
            let w = self.writes[i];
            let is_initial = i == 0 && w.value == NEVER && self.may_begin_with(ZERO);
            if (w.value != ZERO && !is_initial) || w.invoked > now || w.deadline < w.invoked {
                continue;
            }
            if self.try_extend(i, invoked, now) {
                if is_initial {
                    self.fix_initial(ZERO);
                }
                return Ok(());
            }
        }
        self.search_exact("read returned zeroes that no write or initial value explains")
    }

    /// Extends the zone of write `i` by an operation. Returns false, without changing anything, on a
    /// conflict.
    fn try_extend(&mut self, i: usize, invoked: Stamp, now: Stamp) -> bool {
        let w = self.writes[i];
        let seen = Zone { first: now.min(w.deadline), last: invoked.max(w.invoked) };
        let new = self.zone[i].map_or(seen, |z| z.merge(seen));
        if self.zone[i] == Some(new) {
            return true;
        }
        if !self.zones.replace(self.zone[i], new) {
            return false;
        }
        self.zone[i] = Some(new);
        true
    }

    /// Extends the zone of write `i` by an operation, and falls back to the exact search on a conflict.
    fn observe(&mut self, i: usize, invoked: Stamp, now: Stamp) -> Result<(), Conflict> {
        if self.try_extend(i, invoked, now) {
            return Ok(());
        }
        let w = self.writes[i];
        let seen = Zone { first: now.min(w.deadline), last: invoked.max(w.invoked) };
        self.zone[i] = Some(self.zone[i].map_or(seen, |z| z.merge(seen)));
        self.search_exact("no order of the operations explains this result")
    }

    /// Searches all assignments of reads of zero to zeroings, and fails with `otherwise` if none is valid.
    fn search_exact(&mut self, otherwise: Conflict) -> Result<(), Conflict> {
        let may_begin = self.writes[0].value == NEVER && self.may_begin_with(ZERO);
        let problem = exact::Problem {
            writes: &self.writes,
            zones: &self.zone,
            reads: &self.zero_reads,
            may_begin_with_zero: may_begin,
        };
        match problem.solve() {
            exact::Solution::Unsatisfiable => Err(otherwise),
            exact::Solution::GaveUp => Err("too many overlapping zeroings to decide"),
            exact::Solution::Found { zones, index } => {
                self.zone = zones;
                self.zones = index;
                Ok(())
            }
        }
    }

    /// Sets `now` as the deadline of the pending writes whose client was replaced. `replaced` selects them by
    /// their invocation time.
    pub fn set_deadlines(&mut self, now: Stamp, replaced: impl Fn(Stamp) -> bool) {
        for w in &mut self.writes {
            if w.completed == NEVER && w.deadline == NEVER && replaced(w.invoked) {
                w.deadline = now;
            }
        }
    }

    /// Starts a new era after a permitted loss of unflushed writes.
    ///
    /// A write is durable if it completed before `flushed`, or if it was acknowledged and `fua` selects its
    /// invocation time. The new era may start with any value that is not strictly older than a durable write.
    pub fn lose_unflushed(&mut self, now: Stamp, flushed: Stamp, fua: impl Fn(Stamp) -> bool) {
        // A zeroing's zone is only a guess, because its reads may have seen the zeroes of another write.
        let zone = |i: usize| self.zone[i].filter(|_| self.writes[i].value != ZERO);
        let done = |i: usize| zone(i).map_or(NEVER, |z| z.first).min(self.writes[i].completed);
        let since = |i: usize| zone(i).map_or(self.writes[i].invoked, |z| z.last);
        let n = self.writes.len();
        let durable: Vec<usize> = (0..n)
            .filter(|&i| {
                done(i) < flushed || (self.writes[i].completed != NEVER && fua(self.writes[i].invoked))
            })
            .collect();
        let mut allowed = vec![];
        let mut pending = vec![];
        let mut origin_unknown = false;
        for i in 0..n {
            let w = self.writes[i];
            let too_old = durable.iter().any(|&c| c != i && done(i) < since(c));
            let fenced = w.deadline < w.invoked;
            if w.completed == NEVER && w.deadline == NEVER && i > 0 {
                pending.push((w, self.zone[i].is_some()));
            }
            if too_old || fenced {
                continue;
            }
            if i == 0 && w.value == NEVER {
                allowed.extend(&self.initial_values);
                origin_unknown = self.origin == Origin::Unknown;
            } else {
                allowed.push(w.value);
            }
        }
        if self.origin == Origin::Unknown && !origin_unknown {
            self.origin = Origin::Known;
        }
        allowed.sort_unstable();
        allowed.dedup();
        self.initial_values = allowed;
        self.after_loss = true;
        self.start_era(now);
        for (w, seen) in pending {
            // The write's client is still attached, so the write may yet take effect in the new era.
            if !seen {
                self.write_invoked(w.value, w.invoked, NEVER);
            }
        }
    }

    /// Returns the interval in which the register can have held `value`: from the invocation of its write to
    /// the first completion of a write that was invoked after it had taken effect.
    ///
    /// Returns `None` for unknown values and for zero, which does not identify a write.
    #[must_use]
    pub fn bounds(&self, value: Value) -> Option<(Stamp, Stamp)> {
        let i = match self.by_value.get(&value) {
            Some(i) => *i,
            None => (value != ZERO && self.writes[0].value == value).then_some(0)?,
        };
        let done = self.zone[i].map_or(NEVER, |z| z.first).min(self.writes[i].completed);
        let after = self.writes.iter().filter(|w| w.invoked > done).map(|w| w.completed);
        Some((self.writes[i].invoked, after.min().unwrap_or(NEVER)))
    }
}
