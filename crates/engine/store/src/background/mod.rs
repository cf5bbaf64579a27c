//! The work that the store does on its own. Each part takes bounded steps, so that guests are served in
//! between.
//!
//! | Module | Work |
//! | --- | --- |
//! | [`cleaner`] | Copies the scattered blocks of small writes together |
//! | [`packer`], [`rewrite`] | Compress data that no longer changes |
//! | [`gc`], [`merge`], [`schedule`] | Free the data of deleted snapshots |
//! | [`discard`] | Sends TRIM for freed space |
//! | [`scrub`], [`bad_blocks`], [`damage`] | Find corrupt blocks, and report them for repair |
//! | [`watchdog`] | Fails a drive whose I/O hangs |
//! | [`timer`], [`wear`] | Limit how often this work runs, and how much optional writing it does |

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
