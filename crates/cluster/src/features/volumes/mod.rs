//! The life of a volume: creating, resizing, cloning, rolling back and deleting it, and measuring its space.

pub(crate) mod calls;
mod class;
pub mod clone;
pub mod commands;
pub(crate) mod consolidate;
pub(crate) mod eviction;
mod flatten;
pub(crate) mod shrink;
pub(crate) mod space;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod trash;
