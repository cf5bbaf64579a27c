//! `blockctl`, the command-line tool that administers a blockd cluster.

mod args;
mod commands;
mod context;
pub mod dev;
pub mod error;
pub mod load;
pub mod output;
pub mod size;

pub use commands::{check, main};
