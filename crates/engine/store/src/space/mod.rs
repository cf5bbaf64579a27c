//! Space management: free pages, allocation policy, zero markers and usage accounting.

pub mod allocator;
pub mod free;
pub mod limits;
pub mod markers;
pub mod reclaim;
pub mod usage;
