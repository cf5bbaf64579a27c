//! The branches that hold the data of volumes: their chunks, their sealed generations and their erasure.

mod branch_tree;
pub mod chunks;
pub(crate) mod consolidate;
pub(crate) mod garbage;
pub mod layouts;
mod retention;
pub mod rows;
pub(crate) mod seal;
mod snapshots;
pub mod survey;
#[cfg(test)]
mod tests;
pub mod verbs;
