//! The states of the 16 blocks of a *layer*: what one *generation* (a volume's writes between two snapshots)
//! has in one 64 KiB extent.
//!
//! A read takes each block from the newest generation in which it is not absent. A *mask* is a `u16` with one
//! bit per block, from the lowest.

/// The state of one block within one generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Presence {
    /// Not written in this generation. Reads fall through to older generations.
    #[default]
    Absent,
    /// Holds data.
    Data,
    /// Reads as zeroes and hides older generations.
    Zero,
}

/// The [`Presence`] of an extent's 16 blocks, in two bits each.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct States(pub u32);
impl States {
    /// Every block holds data.
    pub const ALL_DATA: States = States(0x5555_5555);
    /// Every block is zero.
    pub const ALL_ZERO: States = States(0xaaaa_aaaa);
    /// Returns the state of a block (0 to 15).
    pub fn get(self, block: u32) -> Presence {
        match self.0 >> (2 * block) & 3 {
            0 => Presence::Absent,
            1 => Presence::Data,
            _ => Presence::Zero,
        }
    }

    /// Sets the state of a block (0 to 15).
    pub fn set(&mut self, block: u32, presence: Presence) {
        let bits = match presence {
            Presence::Absent => 0,
            Presence::Data => 1,
            Presence::Zero => 2,
        };
        self.0 = self.0 & !(3 << (2 * block)) | bits << (2 * block);
    }

    /// Returns one bit for each block that holds data.
    pub fn data_mask(self) -> u16 {
        even_bits(self.0)
    }

    /// Returns the number of blocks that hold data.
    pub fn data_blocks(self) -> u8 {
        ((self.0 & 0x5555_5555).count_ones() & 0xff) as u8
    }

    /// Returns one bit for each block that holds data or is zero.
    pub fn present_mask(self) -> u16 {
        even_bits(self.0 | self.0 >> 1)
    }

    /// Returns true if any block holds data.
    pub fn any_data(self) -> bool {
        self.0 & 0x5555_5555 != 0
    }

    /// Returns true if any block is zero.
    pub fn any_zero(self) -> bool {
        self.0 & 0xaaaa_aaaa != 0
    }

    /// Returns true if no block has the unused bit pattern `11`.
    pub fn is_valid(self) -> bool {
        self.0 & (self.0 >> 1) & 0x5555_5555 == 0
    }
}

impl std::fmt::Debug for States {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (0..16).try_for_each(|block| f.write_str(["-", "D", "0"][self.get(block) as usize]))
    }
}

/// Returns the indexes of the blocks that are set in a 16-block mask, in ascending order.
pub fn blocks_in(mut mask: u16) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if mask == 0 {
            return None;
        }
        let block = mask.trailing_zeros();
        mask &= mask - 1;
        Some(block)
    })
}

/// Returns the mask of the blocks of logical extent `extent` that lie in `range`.
pub(crate) fn mask_of(extent: u32, range: proto::BlockRange) -> u16 {
    // The blocks of this extent that lie below a block of the chunk.
    let below =
        |block: u32| u16::MAX.checked_shl(block.saturating_sub(extent * 16)).map_or(u16::MAX, |rest| !rest);
    below(range.end()) & !below(range.first)
}

/// Returns bits 0, 2, 4 and so on of a word as bits 0, 1, 2 and so on.
fn even_bits(word: u32) -> u16 {
    // Each step closes the gaps between neighboring groups, which thus double in size.
    let steps = [(1, 0x3333_3333), (2, 0x0f0f_0f0f), (4, 0x00ff_00ff), (8, 0xffff)];
    let packed =
        steps.into_iter().fold(word & 0x5555_5555, |bits, (shift, mask)| (bits | bits >> shift) & mask);
    (packed & 0xffff) as u16
}
