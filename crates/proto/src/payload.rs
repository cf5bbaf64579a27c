//! Block-aligned buffers for `O_DIRECT` I/O, without unsafe code.
//!
//! A [`PageBuf`] is filled and then frozen into a [`Payload`], which is shared without copying. The alignment
//! comes from the [`Page`] type. Aligned allocation is slow and every request needs a buffer, so each thread
//! keeps freed buffers in a pool with one free list per size class.

use crate::depot::{BATCH, Depot};
use crate::limits::BLOCK;
use std::cell::RefCell;
use std::sync::Arc;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// One block of memory, aligned to the block size.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
pub struct Page(pub [u8; BLOCK]);

impl Page {
    /// A page of zeroes.
    pub const ZERO: Page = Page([0; BLOCK]);
}

/// An allocation that returns to the current thread's pool when dropped. The pool reuses the most recently
/// freed allocation first, because it is likely to be in the CPU cache.
#[derive(Default)]
struct Pages(Vec<Page>);

/// Each length up to this many blocks (one extent) has its own size class. Longer buffers are rounded up to a
/// power of two.
const EXACT_CLASSES: usize = 16;
/// The number of size classes.
const SIZE_CLASSES: usize = EXACT_CLASSES + 4;
/// The length in blocks of the largest size class, 1 MiB. Longer buffers are not pooled.
const POOLED_BLOCKS_MAX: usize = EXACT_CLASSES << (SIZE_CLASSES - EXACT_CLASSES);
/// The maximum number of blocks in one thread's pool, 256 MiB. A busy thread frees thousands of buffers at
/// once.
const POOL_CAPACITY: usize = 64 << 10;

/// Returns the smallest size class that holds `blocks`, or `None` if the length is zero or too large for the
/// pool.
fn class(blocks: usize) -> Option<usize> {
    match blocks {
        0 => None,
        1..=EXACT_CLASSES => Some(blocks - 1),
        _ if blocks <= POOLED_BLOCKS_MAX => {
            Some(EXACT_CLASSES - 1 + (blocks.next_power_of_two() / EXACT_CLASSES).trailing_zeros() as usize)
        }
        _ => None,
    }
}
/// Returns the length in blocks of a size class.
fn class_blocks(class: usize) -> usize {
    if class < EXACT_CLASSES { class + 1 } else { EXACT_CLASSES << (class + 1 - EXACT_CLASSES) }
}
/// Returns the number of buffers of a size class that move to or from its depot at once, at most 1 MiB of them.
fn class_batch(class: usize) -> usize {
    (POOLED_BLOCKS_MAX / class_blocks(class)).min(BATCH)
}

static PAGE_DEPOTS: [Depot<Vec<Page>>; SIZE_CLASSES] = [const { Depot::new() }; SIZE_CLASSES];
static COUNT_DEPOT: Depot<Arc<Pages>> = Depot::new();

/// The most reference counts in one thread's pool.
const COUNTS_MAX: usize = 16 << 10;
/// The number of blocks after which one call of `trim` stops. It is small because the call delays I/O.
const TRIM_BATCH: usize = 4 << 10;

/// One thread's free buffers of one size class.
#[derive(Default)]
struct FreeList {
    buffers: Vec<Vec<Page>>,
    /// The fewest buffers during the current sampling period, which is the number that was never needed.
    unused: usize,
    /// The number of buffers that `trim` has yet to release.
    excess: usize,
    /// The count of refills from the class's depot at the start of the period.
    seen_refills: usize,
}

#[derive(Default)]
struct Pool {
    free: [FreeList; SIZE_CLASSES],
    /// The total length of the free buffers in blocks.
    blocks: usize,
    /// The reference counts of dropped payloads. None is shared, and none has pages.
    counts: Vec<Arc<Pages>>,
}

/// Releases a bounded amount of the current thread's unneeded pool memory to the allocator. Call it
/// regularly.
///
/// `new_period` ends a sampling period. Memory that stayed in the pool for the entire period becomes
/// unneeded.
pub fn trim(new_period: bool) {
    let _ = POOL.try_with(|pool| {
        let mut pool = pool.borrow_mut();
        let mut released = 0;
        for (class, free) in pool.free.iter_mut().enumerate().rev() {
            if new_period {
                PAGE_DEPOTS[class].clear_if_unused(&mut free.seen_refills);
                free.excess = std::mem::replace(&mut free.unused, free.buffers.len());
            }
            while released < TRIM_BATCH && free.excess > 0 && free.buffers.pop().is_some() {
                free.excess -= 1;
                released += class_blocks(class);
            }
            free.unused = free.unused.min(free.buffers.len());
            free.excess = free.excess.min(free.unused);
        }
        pool.blocks -= released;
    });
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::default();
}

impl Pages {
    /// Returns at least `blocks` blocks, and whether they are zeroed. New memory is zeroed, and pooled memory
    /// has its previous contents.
    fn take(blocks: usize) -> (Pages, bool) {
        let Some(class) = class(blocks) else { return (Pages(vec![Page::ZERO; blocks]), true) };
        // The pool is inaccessible while the thread is exiting.
        let pooled = POOL.try_with(|pool| {
            let pool = &mut *pool.borrow_mut();
            let free = &mut pool.free[class];
            pool.blocks +=
                PAGE_DEPOTS[class].refill(&mut free.buffers, class_batch(class)) * class_blocks(class);
            let taken = free.buffers.pop()?;
            pool.blocks -= taken.len();
            free.unused = free.unused.min(free.buffers.len());
            Some(Pages(taken))
        });
        match pooled {
            Ok(Some(pages)) => (pages, false),
            _ => (Pages(vec![Page::ZERO; class_blocks(class)]), true),
        }
    }

    /// Like `Arc::new`, but reuses the allocation of a dropped payload.
    fn share(self) -> Arc<Pages> {
        let pooled = POOL.try_with(|pool| {
            let counts = &mut pool.borrow_mut().counts;
            COUNT_DEPOT.refill(counts, BATCH);
            counts.pop()
        });
        let mut shared = pooled.ok().flatten().unwrap_or_default();
        *Arc::get_mut(&mut shared).expect("a pooled count is not shared") = self;
        shared
    }
}
impl Drop for Pages {
    fn drop(&mut self) {
        let blocks = self.0.len();
        let Some(class) = class(blocks) else { return };
        let _ = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            if pool.blocks + blocks <= POOL_CAPACITY {
                pool.blocks += blocks;
                pool.free[class].buffers.push(std::mem::take(&mut self.0));
            }
            pool.blocks -=
                PAGE_DEPOTS[class].restock(&mut pool.free[class].buffers, class_batch(class)) * blocks;
        });
    }
}

/// An owned, writable, block-aligned buffer.
///
/// ```
/// use proto::PageBuf;
///
/// let mut buffer = PageBuf::zeroed(2);
/// buffer.bytes_mut()[4096] = 7;
/// let second = buffer.freeze().slice(1, 1);
/// assert_eq!(second.bytes()[0], 7);
/// ```
#[derive(Default)]
pub struct PageBuf {
    pages: Pages,
    /// The length in blocks. The allocation may be longer.
    count: usize,
}

impl PageBuf {
    /// Returns a buffer of `blocks` zeroed blocks.
    pub fn zeroed(blocks: usize) -> PageBuf {
        let (mut pages, zeroed) = Pages::take(blocks);
        if !zeroed {
            pages.0[..blocks].fill(Page::ZERO);
        }
        PageBuf { pages, count: blocks }
    }
    /// Returns a buffer with arbitrary contents, which may be the data of another request. The caller must
    /// overwrite all of it or discard it.
    pub fn for_overwrite(blocks: usize) -> PageBuf {
        PageBuf { pages: Pages::take(blocks).0, count: blocks }
    }
    /// Returns a copy of `bytes`, padded with zeroes to a multiple of the block size.
    pub fn copy_of(bytes: &[u8]) -> PageBuf {
        let mut b = PageBuf::for_overwrite(bytes.len().div_ceil(BLOCK));
        let (copied, padding) = b.bytes_mut().split_at_mut(bytes.len());
        copied.copy_from_slice(bytes);
        padding.fill(0);
        b
    }
    /// Returns the length in blocks.
    pub fn blocks(&self) -> usize {
        self.count
    }
    /// Returns the contents.
    pub fn bytes(&self) -> &[u8] {
        self.pages.0[..self.count].as_bytes()
    }
    /// Returns the contents for writing.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.pages.0[..self.count].as_mut_bytes()
    }
    /// Makes the buffer immutable and shareable, without copying it.
    #[must_use]
    pub fn freeze(self) -> Payload {
        Payload { pages: (self.count > 0).then(|| self.pages.share()), start: 0, count: self.count }
    }
}

/// A shared, immutable, block-aligned buffer. Cloning and slicing do not copy the data.
#[derive(Clone)]
pub struct Payload {
    /// `None` for an empty buffer, so that a frame without a payload needs no allocation.
    pages: Option<Arc<Pages>>,
    start: usize,
    count: usize,
}

impl Payload {
    /// Returns a payload of zero blocks.
    pub fn empty() -> Payload {
        Payload { pages: None, start: 0, count: 0 }
    }
    /// Returns a copy of `bytes`, padded with zeroes to a multiple of the block size.
    pub fn copy_of(bytes: &[u8]) -> Payload {
        PageBuf::copy_of(bytes).freeze()
    }
    /// Returns whether the payload has no blocks.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
    /// Returns the length in blocks.
    pub fn blocks(&self) -> usize {
        self.count
    }
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.count * BLOCK
    }
    /// Returns the contents.
    pub fn bytes(&self) -> &[u8] {
        self.pages.as_ref().map_or(&[], |pages| pages.0[self.start..self.start + self.count].as_bytes())
    }
    /// Returns the contents of block `i`.
    ///
    /// # Panics
    ///
    /// Panics if `i` is out of bounds.
    pub fn block(&self, i: usize) -> &[u8] {
        &self.bytes()[i * BLOCK..(i + 1) * BLOCK]
    }
    /// Returns `count` blocks starting at block `first`, sharing this payload's memory.
    ///
    /// # Panics
    ///
    /// Panics if the range is out of bounds.
    #[must_use]
    pub fn slice(&self, first: usize, count: usize) -> Payload {
        assert!(first + count <= self.count, "slice is out of bounds");
        Payload { pages: self.pages.clone(), start: self.start + first, count }
    }
}
impl Drop for Payload {
    fn drop(&mut self) {
        let Some(mut shared) = self.pages.take_if(|shared| Arc::strong_count(shared) == 1) else { return };
        let Some(pages) = Arc::get_mut(&mut shared) else { return };
        *pages = Pages::default();
        let _ = POOL.try_with(|pool| {
            let counts = &mut pool.borrow_mut().counts;
            if counts.len() < COUNTS_MAX {
                counts.push(shared);
            }
            COUNT_DEPOT.restock(counts, BATCH);
        });
    }
}
impl PartialEq for Payload {
    fn eq(&self, other: &Payload) -> bool {
        self.bytes() == other.bytes()
    }
}
impl Eq for Payload {}
impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Payload({} blocks)", self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffers_do_not_leak_old_data() {
        for blocks in [1, 2, EXACT_CLASSES, EXACT_CLASSES + 1, 2 * EXACT_CLASSES, POOLED_BLOCKS_MAX] {
            let old = PageBuf::copy_of(&vec![7; blocks * BLOCK]).freeze();
            let address = old.bytes().as_ptr();
            let clone = old.clone();
            drop(old);
            let other = PageBuf::zeroed(blocks);
            assert_ne!(other.bytes().as_ptr(), address, "still held by a clone");
            drop(clone);
            let copy = PageBuf::copy_of(&vec![9; blocks * BLOCK - 5]);
            assert_eq!(copy.bytes().as_ptr(), address);
            assert!(copy.bytes()[..blocks * BLOCK - 5].iter().all(|b| *b == 9));
            assert_eq!(copy.bytes()[blocks * BLOCK - 5..], [0; 5]);
            drop(copy);
            assert!(PageBuf::zeroed(blocks).bytes().iter().all(|b| *b == 0));
        }
    }

    #[test]
    fn each_length_uses_the_smallest_class_that_fits() {
        for blocks in 1..=POOLED_BLOCKS_MAX {
            let class = class(blocks).unwrap();
            assert!(
                class_blocks(class) >= blocks && (class == 0 || class_blocks(class - 1) < blocks),
                "{blocks}"
            );
        }
        assert_eq!(
            (class(0), class(POOLED_BLOCKS_MAX + 1), class_blocks(SIZE_CLASSES - 1)),
            (None, None, POOLED_BLOCKS_MAX)
        );
        let odd = PageBuf::copy_of(&[3; 17 * BLOCK + 1]);
        assert_eq!((odd.blocks(), odd.bytes().len(), odd.freeze().len()), (18, 18 * BLOCK, 18 * BLOCK));
    }

    #[test]
    fn unused_memory_is_released_gradually() {
        let pooled = || POOL.with(|p| p.borrow().blocks);
        drop((0..10_000).map(|_| PageBuf::zeroed(1)).collect::<Vec<_>>());
        assert_eq!(pooled(), 10_000);
        trim(true);
        trim(false);
        assert_eq!(pooled(), 10_000, "recently used memory is not released");
        drop((0..3_000).map(|_| PageBuf::zeroed(1)).collect::<Vec<_>>());
        trim(true);
        assert_eq!(pooled(), 10_000 - TRIM_BATCH, "7,000 blocks are released in steps");
        for _ in 0..5 {
            trim(false);
        }
        assert_eq!(pooled(), 3_000);
    }

    #[test]
    fn unused_buffers_of_one_size_do_not_cost_the_buffers_of_another() {
        drop(Vec::from_iter((0..100).map(|_| PageBuf::zeroed(1))));
        for _ in 0..2 {
            drop(PageBuf::zeroed(8));
            trim(true);
        }
        assert_eq!(POOL.with(|p| [0, 7].map(|class| p.borrow().free[class].buffers.len())), [0, 1]);
    }

    #[test]
    fn the_pool_never_exceeds_its_capacity() {
        let many: Vec<PageBuf> =
            (0..POOL_CAPACITY / POOLED_BLOCKS_MAX + 10).map(|_| PageBuf::zeroed(POOLED_BLOCKS_MAX)).collect();
        drop(many);
        drop(PageBuf::zeroed(POOLED_BLOCKS_MAX + 1));
        assert!(POOL.with(|p| p.borrow().blocks) <= POOL_CAPACITY);
    }
}
