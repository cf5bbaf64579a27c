//! Tests of volumes.

mod clones;
mod consolidate;
mod copies;
mod flatten;
mod giving_way;
mod history_memory;
mod imports;
mod lost_data;
mod shrink;
mod space;
mod trash;
mod volume_costs;
