//! The administration of nodes, drives and pools.

mod drive_move;
mod ok_to_stop;
pub(crate) mod pools;
pub(crate) mod slices;
mod status;
#[cfg(test)]
mod tests;
