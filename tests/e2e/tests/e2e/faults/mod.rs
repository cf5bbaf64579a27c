//! The cluster survives failures of processes, drives and power, a busy network, and the loss of its metadata.

mod busy_network;
mod compression;
pub mod corruption;
mod drive_file;
mod fencing;
mod full_drives;
mod hung_drive;
mod last_copy;
mod lost_writes;
mod marked_lost;
pub mod metadata_loss;
mod metadata_rollback;
mod node_failure;
mod passing_faults;
mod power_cuts;
pub mod power_loss;
mod random_faults;
mod salvage;
mod slow_flushes;
