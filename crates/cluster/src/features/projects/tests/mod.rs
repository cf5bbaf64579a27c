//! Tests of projects.

mod catalog;
