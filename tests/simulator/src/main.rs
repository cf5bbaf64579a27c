//! The `sim` command: runs batches of seeds, searches for seeded bugs, and replays single seeds.
//!
//! `cli` holds the arguments and modes. The simulator itself is this package's library.

mod cli;

use clap::Parser;
use std::process::ExitCode;

/// mimalloc runs about 7% more seeds per second than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::Cli::parse().run()
}
