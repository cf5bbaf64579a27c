//! The properties of an export that the server advertises to clients.
//!
//! An *export* is a volume or snapshot that an NBD client can open. The *backend*, the code that drives the server,
//! describes it, and the handshake sends that description. A *session* is the state machine that replicates a volume's
//! writes.

use crate::wire::{BlockSizes, Mode, tflag};
use proto::limits::{BLOCK, REQUEST_ADVERTISED, SECTOR};

/// The size constraints of every export. Whole blocks are efficient, and single sectors work through
/// read-modify-write in the session.
#[expect(clippy::cast_possible_truncation, reason = "the values are 512 and 4096")]
pub const BLOCK_SIZES: BlockSizes =
    BlockSizes { min: SECTOR as u32, preferred: BLOCK as u32, max: REQUEST_ADVERTISED };

const _: () = assert!(BLOCK_SIZES.min.is_power_of_two() && BLOCK_SIZES.min <= 65536);
const _: () = assert!(BLOCK_SIZES.preferred.is_power_of_two() && BLOCK_SIZES.preferred >= BLOCK_SIZES.min);
const _: () = assert!(BLOCK_SIZES.max >= 1 << 20);

/// An exported volume or snapshot, as described by the server's backend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Export {
    /// The size in bytes, a multiple of 512.
    pub size: u64,
    /// Whether writes are rejected, as for snapshots and read-only attachments.
    pub read_only: bool,
    /// A human-readable description, which may be empty.
    pub description: String,
}

impl Export {
    /// Returns the transmission flags to advertise in `mode`.
    ///
    /// `NBD_FLAG_CAN_MULTI_CONN` is safe because all connections to an export share one session, whose flush
    /// covers every write that it has acknowledged.
    pub fn flags(&self, mode: Mode) -> u16 {
        let mut flags = tflag::HAS_FLAGS
            | tflag::SEND_FLUSH
            | tflag::SEND_FUA
            | tflag::SEND_TRIM
            | tflag::SEND_WRITE_ZEROES
            | tflag::CAN_MULTI_CONN
            | tflag::SEND_CACHE
            | tflag::SEND_FAST_ZERO;
        if self.read_only {
            flags |= tflag::READ_ONLY;
        }
        if mode >= Mode::Structured {
            flags |= tflag::SEND_DF;
        }
        flags
    }
}
