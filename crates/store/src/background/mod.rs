//! Work that the store does on its own: freeing the space of deleted snapshots, and finding and reporting
//! corruption.

pub mod bad_blocks;
pub mod gc;
pub mod merge;
pub mod scrub;
