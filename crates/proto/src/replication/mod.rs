//! The replication state that sessions, drives and metad have in common.
//!
//! A write is a [`record`] that carries a [`checksum`] per block and a version, whose progress the
//! [`watermarks`] track. A chunk's [`configuration`] lists its replicas. [`views`] and [`generations`]
//! describe a branch's snapshots, and [`holdings`] the writes that have survived a power failure.
//! `docs/internals/consistency.md` explains the rules that connect them.

pub mod checksum;
pub mod configuration;
pub mod generations;
pub mod holdings;
pub mod level14;
pub mod pages;
pub mod record;
pub mod views;
pub mod watermarks;
