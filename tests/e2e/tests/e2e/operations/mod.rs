//! Administration of the cluster itself: nodes, drives, status and errors.

mod dev_cluster;
mod diagnostics;
mod drain;
