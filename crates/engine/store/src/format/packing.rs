//! The format of a *packed home*, which holds the compressed blocks of one *layer* (up to 64 KiB of a
//! replica) end to end. Background work writes it for data that no longer changes, and the read path decodes
//! it.
//!
//! Each block is a *frame* of its own, so a read takes at most two pages, and a bad page spoils only the
//! frames in it. The pages have no header. The lengths of the frames and their checksums are in the drive's
//! metadata, so both survive the loss of a page. A checksum covers the uncompressed block.

use super::layout::{Page, Pages};
use arrayvec::ArrayVec;
use proto::limits::BLOCK;
use proto::{PageBuf, Payload};

/// Frames are padded with zeroes to a multiple of this many bytes.
const UNIT: usize = 16;
/// The length that stands for a block which is stored as it is.
const UNCOMPRESSED: u8 = u8::MAX;
/// The zstd level. Higher levels gain about 3 % on blocks of 4 KiB.
const LEVEL: i32 = 1;

/// The length of each block's frame, in units of 16 bytes. 0 means no frame, and 255 means 4,096 uncompressed
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lengths(pub [u8; 16]);

impl Lengths {
    /// Returns the length of the frame of a block (0 to 15) in bytes.
    pub fn bytes(self, block: u32) -> usize {
        match self.0[block as usize] {
            UNCOMPRESSED => BLOCK,
            units => usize::from(units) * UNIT,
        }
    }

    /// Returns the total length of the frames of the blocks in `mask`, in bytes.
    pub fn total(self, mask: u16) -> usize {
        super::states::blocks_in(mask).map(|block| self.bytes(block)).sum()
    }

    /// Returns the number of pages that the frames of the blocks in `mask` fill.
    pub fn pages(self, mask: u16) -> u8 {
        u8::try_from(self.total(mask).div_ceil(BLOCK)).expect("16 frames fill at most 16 pages")
    }

    /// Returns one bit for each block that has a frame.
    pub fn mask(self) -> u16 {
        self.0.iter().rev().fold(0, |mask, length| mask << 1 | u16::from(*length > 0))
    }
}

/// The contents and the location of a packed home.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Packing {
    /// The frames, which follow each other in the order of their blocks.
    pub lengths: Lengths,
    /// The pages that the frames fill, in order. They lie in one or two extents unless the free space was
    /// fragmented.
    pub pages: ArrayVec<Pages, 16>,
}

impl Packing {
    /// Returns true if there is a frame, and if the pages are exactly as many as the frames need.
    pub fn is_valid(&self) -> bool {
        let count: u64 = self.pages.iter().map(|pages| pages.count()).sum();
        count > 0
            && count == u64::from(self.lengths.pages(u16::MAX))
            && self.pages.iter().all(|pages| pages.mask != 0)
    }

    /// Returns the single pages in order.
    pub fn iter(&self) -> impl Iterator<Item = Page> {
        self.pages.iter().flat_map(|pages| pages.iter())
    }

    /// Returns the frame of a block (0 to 15), or `None` if the block has none.
    pub fn frame(&self, block: u32) -> Option<Frame> {
        let length = self.lengths.bytes(block);
        if length == 0 {
            return None;
        }

        // The frame starts behind those of all lower blocks.
        let start = self.lengths.total(!(u16::MAX << block));
        let mut pages = self.iter().skip(start / BLOCK);
        let first = pages.next()?;
        let offset = start % BLOCK;
        let second = if offset + length > BLOCK { Some(pages.next()?) } else { None };
        Some(Frame {
            first,
            second,
            offset: u16::try_from(offset).ok()?,
            length: u16::try_from(length).ok()?,
            block: u8::try_from(block).ok()?,
        })
    }
}

/// The place of one block in a packed home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The page in which the frame begins.
    pub first: Page,
    /// The page in which it ends, if that is another one.
    pub second: Option<Page>,
    /// The position in the first page, in bytes.
    pub offset: u16,
    /// The length with the padding, in bytes.
    pub length: u16,
    /// The index of the block within its logical extent.
    pub block: u8,
}

impl Frame {
    /// Returns the one or two pages of the frame.
    pub fn pages(self) -> impl Iterator<Item = Page> {
        [self.first].into_iter().chain(self.second)
    }
}

/// Compresses and decompresses frames. It creates zstd's contexts at their first use, and then reuses them.
#[derive(Default)]
pub struct Codec {
    compressor: Option<zstd::bulk::Compressor<'static>>,
    decompressor: Option<zstd::bulk::Decompressor<'static>>,
}

impl Codec {
    /// Appends the frame of a block of 4 KiB to `out`, and returns its entry for [`Lengths`].
    ///
    /// The block is stored uncompressed unless its frame is shorter, and decompresses to the same bytes.
    pub fn encode(&mut self, block: &[u8], out: &mut Vec<u8>) -> u8 {
        let compressor = self.compressor.get_or_insert_with(|| {
            zstd::bulk::Compressor::new(LEVEL).expect("the level is valid, and memory is available")
        });
        let mut frame = [0; (UNCOMPRESSED as usize - 1) * UNIT];
        // The compressor fails if the frame does not fit.
        let length = compressor.compress_to_buffer(block, &mut frame[..]).unwrap_or(0);
        frame[length..].fill(0);
        let frame = &frame[..length.next_multiple_of(UNIT)];

        // The original will be freed, so a fault of the library or the processor must not go unnoticed.
        let mut decoded = [0; BLOCK];
        if self.decompress(frame, &mut decoded).is_some() && decoded == block {
            out.extend_from_slice(frame);
            u8::try_from(frame.len() / UNIT).expect("the buffer holds 254 units")
        } else {
            out.extend_from_slice(block);
            UNCOMPRESSED
        }
    }

    /// Returns the block of a frame, given the contents of its pages. `second` is ignored for a frame in one
    /// page.
    ///
    /// Returns `None` unless the frame decodes to 4,096 bytes. The caller must still verify the block's
    /// checksum.
    pub fn decode(&mut self, frame: Frame, first: &[u8], second: &[u8]) -> Option<Payload> {
        let head = first.get(frame.offset.into()..)?;
        let length = usize::from(frame.length);
        let mut joined = [0; BLOCK];
        let stored = if frame.second.is_some() {
            let (start, rest) = joined.get_mut(..length)?.split_at_mut_checked(head.len())?;
            start.copy_from_slice(head);
            rest.copy_from_slice(second.get(..rest.len())?);
            &joined[..length]
        } else {
            head.get(..length)?
        };

        // A block that did not shrink is stored as it is.
        if length == BLOCK {
            return Some(Payload::copy_of(stored));
        }

        let mut block = PageBuf::for_overwrite(1);
        self.decompress(stored, block.bytes_mut())?;
        Some(block.freeze())
    }

    /// Decompresses a padded frame into `block`. Returns `None` unless that yields exactly 4,096 bytes.
    fn decompress(&mut self, padded: &[u8], block: &mut [u8]) -> Option<()> {
        let length = zstd::zstd_safe::find_frame_compressed_size(padded).ok()?;
        let decompressor = self.decompressor.get_or_insert_with(zstd::bulk::Decompressor::default);
        let written = decompressor.decompress_to_buffer(padded.get(..length)?, block).ok()?;
        (written == BLOCK).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns a block that begins with `noise` and is otherwise zero.
    fn block(noise: &[u8]) -> Vec<u8> {
        let mut block = noise.to_vec();
        block.resize(BLOCK, 0);
        block
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

        #[test]
        fn every_block_is_found_again(
            blocks in prop::array::uniform16(prop::option::of(0..5000usize)),
            noise in prop::collection::vec(any::<u8>(), BLOCK),
        ) {
            let blocks = blocks.map(|length| length.map(|length| block(&noise[..length.min(BLOCK)])));
            let mut codec = Codec::default();
            let mut bytes = Vec::new();
            let lengths = Lengths(blocks.each_ref().map(|block| {
                block.as_ref().map_or(0, |block| codec.encode(block, &mut bytes))
            }));
            prop_assert_eq!(bytes.len(), lengths.total(u16::MAX));
            bytes.resize(17 * BLOCK, 0);

            // Each page lies in an extent of its own, whose number is the page's position.
            let pages = (0..lengths.pages(u16::MAX).into()).map(|physical| Pages { physical, mask: 4 });
            let packing = Packing { lengths, pages: pages.collect() };
            let page = |page: Page| &bytes[page.physical as usize * BLOCK..][..BLOCK];
            for (index, block) in (0..).zip(&blocks) {
                let found = packing.frame(index).map(|frame| {
                    codec.decode(frame, page(frame.first), frame.second.map_or(&[], page)).unwrap()
                });
                prop_assert_eq!(found.as_ref().map(Payload::bytes), block.as_deref());
            }
        }
    }

    #[test]
    fn a_frame_of_another_size_is_rejected() {
        for size in [0, BLOCK - 1, BLOCK + 1, 1 << 20] {
            let page = block(&zstd::bulk::compress(&vec![7; size], LEVEL).unwrap());
            let frame = Frame { first: Page::default(), second: None, offset: 0, length: 256, block: 0 };
            assert!(Codec::default().decode(frame, &page, &[]).is_none(), "{size} bytes");
        }
    }
}
