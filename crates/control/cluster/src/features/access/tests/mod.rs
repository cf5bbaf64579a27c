//! Tests of access to the cluster.

mod commands;
