//! Nothing that blockd does by itself may lose data or harm a guest.

mod claims;
mod exports;
mod full_repository;
mod hosts;
mod in_use;
mod inputs;
mod jobs;
mod memory_drive;
mod model;
mod repositories;
mod rewind;
mod roles;
pub mod site;
mod space;
