//! Tests of projects.

mod catalog;
mod compression;
