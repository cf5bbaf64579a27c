//! The schedule on which all resyncs of a cluster copy data (`docs/design/failures.md#pacing`).

use crate::time::Span;
use serde::{Deserialize, Serialize};

/// Divides time into cycles. Resyncs copy at the start of each cycle, and pause for the rest of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RebuildSchedule {
    /// The length of a cycle.
    pub cycle: Span,
    /// The part of each cycle in which resyncs copy, in percent.
    pub share_percent: u8,
    /// How much of the current cycle had passed when metad sent the schedule. It aligns the cycles of all nodes.
    pub elapsed: Span,
}
