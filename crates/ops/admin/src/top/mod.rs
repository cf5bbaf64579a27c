//! The tables of `blockctl top`. A [`Source`] fetches their data, and [`layout`] fits their rows into a screen.

pub mod layout;
mod overview;

use clap::ValueEnum;
use proto::error::Failure;

pub use overview::{Overview, Source};

/// A table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
#[allow(missing_docs, reason = "clap would add the comments to the help")]
pub enum View {
    #[default]
    Volumes,
    Nodes,
    Drives,
}

/// An order of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
#[allow(missing_docs, reason = "clap would add the comments to the help")]
pub enum Sort {
    #[default]
    Iops,
    Throughput,
    Latency,
    Used,
    Name,
}

/// The contents of the live view.
#[derive(Default)]
pub struct State {
    /// The visible table.
    pub view: View,
    /// The order of its rows.
    pub sort: Sort,
    /// The number of rows that are scrolled out of the top. The layout limits it.
    pub scroll: usize,
    /// The latest data that has arrived.
    pub overview: Option<Overview>,
    /// Why the data is outdated.
    pub error: Option<Failure>,
}
