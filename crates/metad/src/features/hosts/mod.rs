//! The leader's work on the nodes' hosts. [`cluster::exports::hosts::procedure`] makes the decisions.
//!
//! - [`calls`] plans and starts a reboot, a shutdown or a fire drill.
//! - [`drives`] lists devices, adds and replaces drives, and records their hardware.
//! - [`pools`] computes the capacity of each pool.
//! - [`upgrades`] plans upgrades and grants restarts, and [`packages`] talks to the hosts for it.
//! - [`runner`] advances the stored procedures.
//! - [`examinations`] passes the orders of `blockctl doctor` to the nodes.
//! - `survey` observes the cluster, and `orders` talks to the nodes.

pub mod calls;
mod drive_growth;
pub mod drives;
pub mod examinations;
mod orders;
pub mod packages;
pub mod pools;
pub mod runner;
mod survey;
pub mod upgrades;

use crate::rpc::routes::Routes;
use schema::rpc;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::CheckStop, survey::check_stop);
    routes.unary(rpc::GrowDrive, drive_growth::grow);
    routes.unary(rpc::ListDevices, drives::list_devices);
    routes.unary(rpc::AddDevice, drives::add);
    routes.unary(rpc::ReplaceDrive, drives::replace);
    routes.unary(rpc::ListPools, pools::list);
    routes.unary(rpc::PlanProcedure, calls::plan);
    routes.unary(rpc::StartProcedure, calls::start);
}
