//! Operations on volumes and snapshots.

mod allocations;
mod cache;
mod clones;
pub mod compression;
mod copies;
mod history;
mod hostile_images;
mod images;
#[path = "../../../../../crates/addons/devices/tests/e2e/mapping.rs"]
mod mapping;
#[path = "../../../../../crates/addons/devices/tests/e2e/mapping_service.rs"]
mod mapping_service;
mod migration;
mod names_and_sizes;
mod partial_images;
mod plans;
mod projects;
mod qos;
mod resize;
mod small_writes;
mod snapshots;
mod space;
mod streams;
mod trash;
pub mod vhost_user;
mod zeroes;
