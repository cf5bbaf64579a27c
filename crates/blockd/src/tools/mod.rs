//! Offline work on drives, with blocking I/O: the implementations of `blockd format`, `blockd inspect` and
//! `blockd salvage`. The daemon also uses [`mod@format`] when an operator adds a drive.

pub mod format;
pub mod inspect;
pub mod salvage;
pub mod scan;
