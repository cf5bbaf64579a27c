//! Operations on volumes and snapshots.

mod clones;
mod copies;
mod migration;
mod names_and_sizes;
mod policies;
mod resize;
mod snapshots;
mod space;
mod streams;
mod trash;
mod virtual_machine;
mod zeroes;
