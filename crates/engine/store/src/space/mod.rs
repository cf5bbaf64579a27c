//! Space management: which pages are free, and who may take them.
//!
//! | Module | Subject |
//! | --- | --- |
//! | [`free`] | The free pages, and the delay before a freed page may be reused |
//! | [`allocator`] | The promises of space to sessions, and the behaviour of a full drive |
//! | [`markers`] | The storage of a discarded 64 KiB extent as one bit |
//! | [`reclaim`] | The removal of discarded extents that hide no older data |
//! | [`limits`] | The limits on the memory for scattered and compressed blocks |
//! | [`usage`] | The space that each snapshot references |

pub mod allocator;
pub mod free;
pub mod limits;
pub mod markers;
pub mod reclaim;
pub mod usage;
