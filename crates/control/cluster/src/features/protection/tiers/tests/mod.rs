//! Tests of tiers.

mod moves;
