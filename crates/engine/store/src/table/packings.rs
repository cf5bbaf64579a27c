//! The compact storage of the descriptions of packed homes, in 28 bytes each.
//!
//! A *packed home* holds up to 64 KiB of a replica (a *layer*) as compressed *frames*, end to end. To find a
//! block, a read needs the lengths of the 16 frames and the pages that they fill. Those pages usually lie in
//! one or two physical extents, so only these are stored inline.

use crate::format::layout::Pages;
use crate::format::packing::{Lengths, Packing};
use crate::ids::LayerId;
use proto::Map;

/// Entries per allocation. One large vector would stall the guests whenever it moves.
const SEGMENT: usize = 1024;
/// The memory of one packed home in bytes, besides its layer's entry.
pub const PACKING_BYTES: u64 = size_of::<Stored>() as u64;

/// A packed home with its pages in the first two extents. An unused mask is 0.
#[derive(Clone, Copy, Default)]
struct Stored {
    lengths: Lengths,
    physical: [u32; 2],
    masks: [u16; 2],
}

const _: () = assert!(PACKING_BYTES == 28);

/// The packed homes by the numbers of their layers. An entry is meaningful only while its layer exists.
#[derive(Default)]
pub struct Packings {
    segments: Vec<Box<[Stored]>>,
    /// The pages in further extents. Only a drive with fragmented free space has any.
    further: Map<LayerId, Box<[Pages]>>,
    further_count: usize,
}

fn index_of(layer: LayerId) -> usize {
    layer.index() - LayerId::FIRST_PACKED.index()
}

impl Packings {
    fn stored(&self, layer: LayerId) -> &Stored {
        &self.segments[index_of(layer) / SEGMENT][index_of(layer) % SEGMENT]
    }

    pub fn lengths(&self, layer: LayerId) -> Lengths {
        self.stored(layer).lengths
    }

    pub fn get(&self, layer: LayerId) -> Packing {
        let Stored { lengths, physical, masks } = *self.stored(layer);
        let first = physical.into_iter().zip(masks).map(|(physical, mask)| Pages { physical, mask });
        let further = self.further.get(&layer).into_iter().flatten().copied();
        Packing { lengths, pages: first.filter(|pages| pages.mask != 0).chain(further).collect() }
    }

    pub fn set(&mut self, layer: LayerId, packing: &Packing) {
        let mut stored = Stored { lengths: packing.lengths, ..Stored::default() };
        for (index, pages) in packing.pages.iter().take(2).enumerate() {
            stored.physical[index] = pages.physical;
            stored.masks[index] = pages.mask;
        }

        let number = index_of(layer) / SEGMENT;
        self.segments.resize_with(self.segments.len().max(number + 1), Box::default);
        if self.segments[number].is_empty() {
            self.segments[number] = vec![Stored::default(); SEGMENT].into();
        }
        self.segments[number][index_of(layer) % SEGMENT] = stored;

        self.forget(layer);
        if let Some(further @ [_, ..]) = packing.pages.get(2..) {
            self.further_count += further.len();
            self.further.insert(layer, further.into());
        }
    }

    /// Frees the memory that only this layer uses.
    pub fn forget(&mut self, layer: LayerId) {
        self.further_count -= self.further.remove(&layer).map_or(0, |further| further.len());
    }

    /// Returns the memory of the pages in further extents, in bytes.
    pub fn further_bytes(&self) -> u64 {
        (self.further_count * size_of::<Pages>()) as u64
    }
}
