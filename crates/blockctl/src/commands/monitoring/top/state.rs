//! The state of the live view: its table, its order and its data.

use super::overview::Overview;
use clap::ValueEnum;
use errors::Failure;

/// A table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum View {
    #[default]
    Volumes,
    Hosts,
    Drives,
}

/// An order of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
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
