//! Reassembles a header or option from input that arrives in arbitrary pieces. The caller bounds the size.
//!
//! TCP has no message boundaries, so the NBD server and client collect each fixed-size part in a [`Gather`] before they
//! parse it.

#[derive(Default)]
pub(crate) struct Gather {
    buffer: Vec<u8>,
}

impl Gather {
    /// Moves bytes from the front of `input` until `need` bytes are buffered, and returns whether they are.
    /// The caller must then call `take` or `clear`.
    pub fn fill(&mut self, need: usize, input: &mut &[u8]) -> bool {
        debug_assert!(self.buffer.len() <= need, "more bytes are buffered than needed");
        let count = (need - self.buffer.len()).min(input.len());
        self.buffer.extend_from_slice(&input[..count]);
        *input = &input[count..];
        self.buffer.len() == need
    }

    pub fn bytes(&self) -> &[u8] {
        &self.buffer
    }

    pub fn clear(&mut self) {
        self.buffer.clear();
    }

    /// Returns the buffered bytes and empties the buffer.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.buffer)
    }
}

/// Skips up to `left` bytes at the front of `input` and reduces `left`. Returns whether it has reached zero.
pub(crate) fn discard(left: &mut u64, input: &mut &[u8]) -> bool {
    let count = usize::try_from(*left).map_or(input.len(), |left| left.min(input.len()));
    *input = &input[count..];
    *left -= count as u64;
    *left == 0
}
