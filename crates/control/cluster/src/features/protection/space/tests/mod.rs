//! Tests of the measurement of space and of eviction, on a simulated fleet.

mod giving_way;
mod history_memory;
mod measure;
