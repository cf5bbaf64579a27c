//! Tests of projects.

pub(crate) mod catalog;
