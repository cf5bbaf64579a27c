//! Divides the space that was added to a device among the slices of its drive.
//!
//! A *slice* is a part of a device with a complete store of its own, and an ordinary drive is its own only slice.
//! Slices lie side by side, so they cannot simply be extended. Each instead gets a separate range of the new space, an
//! [`Addition`]. blockd calls [`divide`] for `blockctl drive grow`, and each store then records its range in its
//! superblock. This module only calculates.
//!
//! No byte may belong to two slices, or one store would overwrite the other's data. New ranges therefore begin beyond
//! the last byte that any slice uses.
//!
//! No progress is stored. The division depends only on the slices' present layouts, and the smallest slices get the most.
//! If a crash leaves only some slices grown, the next division gives the rest to the others.
//! See `docs/design/drives.md#growth`.

use proto::DriveId;
use proto::limits::BLOCK;
use store::layout::Layout;

/// Added ranges begin and end at multiples of this many bytes, as partitions do.
pub const ALIGNMENT: u64 = 1 << 20;
/// The fewest bytes that a slice is given, because it can grow only a limited number of times.
pub const ADDITION_MIN: u64 = 16 << 20;

/// A mounted slice and its place on the device.
#[derive(Clone, Debug)]
pub struct Slice {
    /// The slice's id.
    pub id: DriveId,
    /// Identifies this mount of the slice within its shard.
    pub handle: u32,
    /// The number of slices on the device.
    pub count: u8,
    /// The byte offset on the device from which `layout` counts.
    pub offset: u64,
    /// The parts of the device that the slice uses.
    pub layout: Layout,
}

/// A range of the device that one slice is to get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addition {
    /// The index of the slice in the list that was passed to [`divide`].
    pub slice: usize,
    /// The start of the range, in bytes from the start of that slice.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}

/// Returns the bytes of its device that a store occupies, including its journal and metadata.
#[must_use]
pub fn occupied(layout: &Layout) -> u64 {
    // `layout.pages` is the size at formatting, so the regions beyond it are earlier additions.
    let added = layout.regions.iter().filter(|region| region.start >= layout.pages);
    let added_pages: u64 = added.map(|region| region.end - region.start).sum();
    (layout.pages + added_pages) * BLOCK as u64
}

/// Returns the byte offset on the device just past the last byte that any slice uses.
#[must_use]
pub fn end(slices: &[Slice]) -> u64 {
    let end = |slice: &Slice| slice.offset + slice.layout.end().max(slice.layout.pages * BLOCK as u64);
    slices.iter().map(end).max().unwrap_or(0)
}

/// Divides the rest of a device of `size` bytes among `slices`, which must be all of its slices.
///
/// The caller must add the additions in order and stop at the first failure. A skipped addition would stay unused for good.
#[must_use]
pub fn divide(slices: &[Slice], size: u64) -> Vec<Addition> {
    let mut start = end(slices).next_multiple_of(ALIGNMENT);
    let free = size.saturating_sub(start);

    let recipient = |(index, slice): (usize, &Slice)| Recipient { index, occupied: occupied(&slice.layout) };
    let mut recipients = Vec::from_iter(slices.iter().enumerate().map(recipient));
    recipients.sort_by_key(|recipient| recipient.occupied);

    // Find the size that all recipients will have. The largest drops out as long as it would gain too little.
    let target = loop {
        let Some(largest) = recipients.last() else { return Vec::new() };
        let total = free + recipients.iter().map(|recipient| recipient.occupied).sum::<u64>();
        let target = total / recipients.len() as u64;
        if target >= largest.occupied + ADDITION_MIN {
            break target;
        }
        recipients.pop();
    };

    // Lay out the ranges one after the other.
    let mut additions = Vec::new();
    for Recipient { index, occupied } in recipients {
        let length = (target - occupied) / ALIGNMENT * ALIGNMENT;
        additions.push(Addition { slice: index, offset: start - slices[index].offset, length });
        start += length;
    }
    debug_assert!(start <= size, "the lengths are rounded down, so their sum fits into the free space");
    additions
}

/// A slice that may get a part of the free space.
struct Recipient {
    index: usize,
    /// Its present size in bytes.
    occupied: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn formatted(count: u8) -> Vec<Slice> {
        let slice = |index: u8| Slice {
            id: DriveId(index.into()),
            handle: 0,
            count,
            offset: u64::from(index) * GIB,
            layout: Layout::for_size(GIB, None).unwrap(),
        };
        (0..count).map(slice).collect()
    }

    /// Adds the first `steps` additions, and checks that each lies in the unused part of the device.
    fn grow(slices: &mut [Slice], size: u64, steps: u8) {
        for Addition { slice, offset, length } in divide(slices, size).into_iter().take(steps.into()) {
            let start = slices[slice].offset + offset;
            assert!(start >= end(slices) && start + length <= size);
            slices[slice].layout = slices[slice].layout.grown(offset, length).unwrap();
        }
    }

    #[test]
    fn an_interrupted_growth_ends_with_equal_slices_even_if_the_device_has_grown_again() {
        for (count, factor) in [(1, 2), (2, 2), (3, 5), (8, 2), (8, 3)] {
            for steps in 0..=count {
                let mut slices = formatted(count);
                grow(&mut slices, u64::from(count) * 2 * GIB, steps);
                let size = u64::from(count) * factor * GIB + BLOCK as u64;
                grow(&mut slices, size, count);
                for slice in &slices {
                    assert!(occupied(&slice.layout).abs_diff(factor * GIB) < ADDITION_MIN, "{slices:?}");
                }
                assert!(divide(&slices, size).is_empty());
            }
        }
    }

    #[test]
    fn a_small_addition_goes_to_one_slice_or_to_none() {
        let slices = formatted(4);
        assert_eq!(
            divide(&slices, 4 * GIB + ADDITION_MIN),
            [Addition { slice: 0, offset: 4 * GIB, length: ADDITION_MIN }]
        );
        assert!(divide(&slices, 4 * GIB + ADDITION_MIN - 1).is_empty());
        assert!(divide(&slices, GIB).is_empty());
    }
}
