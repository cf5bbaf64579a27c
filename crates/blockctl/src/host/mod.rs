//! The commands that set up, check and reset the host that they run on.
//!
//! `cluster init` and `cluster join` check their input before they change anything. Each of their steps first looks at
//! what is already there, so running a command again continues where it failed.

pub mod enroll;
mod installation;
mod network;
mod path;
pub mod preflight;
pub mod reset;

/// The default ports of metad and of blockd's data plane.
const METAD_PORT: u16 = 7400;
const DATA_PORT: u16 = 7420;
