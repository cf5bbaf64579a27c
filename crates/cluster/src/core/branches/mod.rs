//! The branches that hold the data of volumes: their chunks, their sealed generations and their erasure.

mod branch_tree;
pub mod chunks;
pub(crate) mod garbage;
pub mod layouts;
mod retention;
pub mod rows;
pub(crate) mod seal;
pub mod survey;
#[cfg(test)]
mod tests;
