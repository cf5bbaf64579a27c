//! Tests of volumes.

mod consolidate;
mod copies;
mod flatten;
mod imports;
mod shrink;
mod trash;
mod volume_costs;
