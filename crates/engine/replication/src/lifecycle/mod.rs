//! The changes that a session makes to its volume as a whole: creation and growth ([`provision`]), snapshots
//! ([`seal`]), and the end of the session ([`close`]).

pub(crate) mod close;
pub(crate) mod provision;
pub(crate) mod seal;
