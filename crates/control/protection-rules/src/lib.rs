//! The rules of backups, standbys and tiers on which several programs must agree.
//!
//! The leader of metad, the backup daemons, blockctl and the dashboard all decide from the same rows, for example which
//! backups expire or are overdue. Start with [`backups::state`], which has the tables of those rows. The crate performs
//! no I/O and reads no clock, so the simulator runs the same rules.
//!
//! The rows themselves are in `schema`. The decisions that only the leader makes are in the folder `features/protection`
//! of the crate `cluster`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod backups;
pub mod tiers;
