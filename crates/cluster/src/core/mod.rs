//! The mechanisms that all features share.

pub mod branches;
pub mod calls;
pub mod clock;
pub mod commands;
pub mod jobs;
pub mod membership;
pub mod placement;
pub mod recovery;
pub mod sessions;
pub mod tables;
