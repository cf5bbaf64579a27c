//! Work that the store does on its own: cleaning, freeing the space of deleted snapshots, discarding freed space,
//! finding and reporting corruption, and detecting hung I/O.

pub mod bad_blocks;
pub mod cleaner;
pub mod damage;
pub mod discard;
pub mod gc;
pub mod merge;
pub mod packer;
pub mod rewrite;
pub mod schedule;
pub mod scrub;
pub mod timer;
pub mod watchdog;
pub mod wear;
