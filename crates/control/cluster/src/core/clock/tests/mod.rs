//! Tests of the clocks.

mod clock_jumps;
