//! The leader's work on the nodes' hosts. [`schema::procedure`] makes the decisions.
//!
//! - [`calls`] plans, starts and cancels a reboot, a shutdown or a fire drill.
//! - [`drives`] lists devices, adds and replaces drives, and records their hardware.
//! - [`runner`] advances the stored procedures.
//! - [`examinations`] passes the orders of `blockctl doctor` to the nodes.
//! - `survey` observes the cluster, `orders` talks to the nodes, and `store` writes the records.

pub mod calls;
mod drive_growth;
pub mod drives;
pub mod examinations;
mod orders;
pub mod runner;
mod store;
mod survey;
