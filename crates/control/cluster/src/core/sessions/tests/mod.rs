//! Tests of sessions.

mod in_use;
mod limits;
mod migration;
mod sessions;
