//! Tests of publications.

mod presence;
mod provisioning;
