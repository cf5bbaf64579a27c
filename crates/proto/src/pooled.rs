//! A vector and a box whose memory is reused, for the path of a guest's request.
//!
//! One layer often fills a list that another layer drops, so neither can keep it for the next request. A [`List`]
//! instead returns its memory to a pool of the current thread, which has one free list for each element type. The pools
//! affect only capacities, so the state machines stay deterministic.

use crate::Map;
use crate::depot::{BATCH, Depot};
use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::fmt;
use std::ops::{Deref, DerefMut};

/// The most bytes that a thread keeps for one element type, 4 MiB. A full pool can always stock the depot.
const POOL_BYTES_MAX: usize = 2 * BATCH * LIST_BYTES_MAX;
/// A larger list is freed, because a request with one element would otherwise keep all that memory in use.
const LIST_BYTES_MAX: usize = 64 << 10;

/// The empty vectors of one element type.
struct Pool<T: 'static> {
    free: Vec<Vec<T>>,
    /// The sum of their capacities.
    bytes: usize,
    depot: &'static Depot<Vec<T>>,
}

impl<T> Pool<T> {
    fn recount(&mut self) {
        self.bytes = self.free.iter().map(Vec::capacity).sum::<usize>() * size_of::<T>();
    }
}

thread_local! {
    static POOLS: RefCell<Map<TypeId, Box<dyn Any>>> = RefCell::default();
}

/// Returns `None` while the thread is exiting. `action` must not drop an element, which may contain another list.
fn with_pool<T: Send + 'static, R>(action: impl FnOnce(&mut Pool<T>) -> R) -> Option<R> {
    let result = POOLS.try_with(|pools| {
        let mut pools = pools.borrow_mut();
        let pool = pools
            .entry(TypeId::of::<T>())
            .or_insert_with(|| Box::new(Pool::<T> { free: Vec::new(), bytes: 0, depot: Depot::of_type() }));
        pool.downcast_mut().map(action)
    });
    result.ok().flatten()
}

/// A `Vec` that takes its memory from the thread's pool when it is first changed, and returns it when it is dropped.
///
/// ```
/// let first = proto::List::from([1, 2, 3]);
/// let address = first.as_ptr();
/// drop(first);
/// assert_eq!(proto::List::from([4]).as_ptr(), address);
/// ```
#[derive(PartialEq, Eq)]
pub struct List<T: Send + 'static>(Vec<T>);

impl<T: Send> List<T> {
    /// Returns an empty list, which has no memory yet.
    pub const fn new() -> List<T> {
        List(Vec::new())
    }

    fn acquire(&mut self) {
        with_pool(|pool: &mut Pool<T>| {
            if pool.depot.refill(&mut pool.free, BATCH) > 0 {
                pool.recount();
            }
            self.0 = pool.free.pop().unwrap_or_default();
            pool.bytes -= self.bytes();
        });
    }

    fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<T>()
    }
}

impl<T: Send> Drop for List<T> {
    fn drop(&mut self) {
        let bytes = self.bytes();
        if (1..=LIST_BYTES_MAX).contains(&bytes) {
            self.0.clear();
            with_pool(|pool| {
                if pool.bytes + bytes <= POOL_BYTES_MAX {
                    pool.bytes += bytes;
                    pool.free.push(std::mem::take(&mut self.0));
                }
                if pool.depot.restock(&mut pool.free, BATCH) > 0 {
                    pool.recount();
                }
            });
        }
    }
}

impl<T: Send> Deref for List<T> {
    type Target = Vec<T>;
    fn deref(&self) -> &Vec<T> {
        &self.0
    }
}

impl<T: Send> DerefMut for List<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        if self.0.capacity() == 0 {
            self.acquire();
        }
        &mut self.0
    }
}

impl<T: Send> Default for List<T> {
    fn default() -> List<T> {
        List::new()
    }
}

impl<T: Send + Clone> Clone for List<T> {
    fn clone(&self) -> List<T> {
        self.iter().cloned().collect()
    }
}

impl<T: Send + fmt::Debug> fmt::Debug for List<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: Send> From<Vec<T>> for List<T> {
    fn from(elements: Vec<T>) -> List<T> {
        List(elements)
    }
}

impl<T: Send> From<List<T>> for Vec<T> {
    fn from(mut list: List<T>) -> Vec<T> {
        std::mem::take(&mut list.0)
    }
}

impl<T: Send, const N: usize> From<[T; N]> for List<T> {
    fn from(elements: [T; N]) -> List<T> {
        List::from_iter(elements)
    }
}

impl<T: Send> FromIterator<T> for List<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> List<T> {
        let mut list = List::new();
        list.extend(elements);
        list
    }
}

impl<'a, T: Send> IntoIterator for &'a List<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a, T: Send> IntoIterator for &'a mut List<T> {
    type Item = &'a mut T;
    type IntoIter = std::slice::IterMut<'a, T>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.iter_mut()
    }
}

impl<T: Send> IntoIterator for List<T> {
    type Item = T;
    type IntoIter = IntoIter<T>;
    fn into_iter(mut self) -> IntoIter<T> {
        self.0.reverse();
        IntoIter { reversed: self }
    }
}

/// Yields the elements of a [`List`]. Unlike the iterator of a `Vec`, it does not free the memory.
#[derive(Debug)]
pub struct IntoIter<T: Send + 'static> {
    reversed: List<T>,
}

impl<T: Send> Iterator for IntoIter<T> {
    type Item = T;
    fn next(&mut self) -> Option<T> {
        self.reversed.0.pop()
    }
}

/// A `Box` with pooled memory. A large value, such as a request, then passes through the layers without being copied.
#[derive(Clone, PartialEq, Eq)]
pub struct Pooled<T: Send + 'static>(List<T>);

impl<T: Send> Pooled<T> {
    /// Moves the value out.
    #[expect(clippy::missing_panics_doc, reason = "only this method removes the value")]
    pub fn into_inner(mut self) -> T {
        self.0.pop().expect("the list has one element")
    }
}

impl<T: Send> From<T> for Pooled<T> {
    #[inline]
    fn from(value: T) -> Pooled<T> {
        let mut list = List::new();
        list.reserve_exact(1);
        list.0.push(value);
        Pooled(list)
    }
}

impl<T: Send> Deref for Pooled<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.0[0]
    }
}

impl<T: Send> DerefMut for Pooled<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0[0]
    }
}

impl<T: Send + fmt::Debug> fmt::Debug for Pooled<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn nested_lists_keep_their_order_and_drop_their_elements() {
        let shared = Arc::new(());
        let lists = List::from([1, 2, 3].map(|number| List::from([(number, shared.clone())])));
        assert!(lists.into_iter().flatten().take(2).map(|(number, _)| number).eq([1, 2]));
        assert_eq!(Arc::strong_count(&shared), 1);
    }

    #[test]
    fn a_pool_is_bounded() {
        drop(Vec::from_iter((0..100).map(|_| List::from(vec![0_u8; LIST_BYTES_MAX]))));
        assert_eq!(with_pool(|pool: &mut Pool<u8>| pool.free.len()), Some(POOL_BYTES_MAX / LIST_BYTES_MAX));
    }
}
