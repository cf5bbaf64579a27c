//! Space management: the extent table, allocation policy, zero markers and usage accounting.

pub mod allocator;
pub mod markers;
pub mod reclaim;
pub mod table;
pub mod undiscarded;
pub mod usage;
