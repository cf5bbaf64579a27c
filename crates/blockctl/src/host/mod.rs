//! The commands that set up, check and reset the host that they run on.

mod path;
pub mod preflight;

/// The default port of blockd's data plane.
const DATA_PORT: u16 = 7420;
