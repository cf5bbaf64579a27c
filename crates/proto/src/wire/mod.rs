//! The data-plane protocol between nodes, specified in `docs/internals/protocol.md`.
//!
//! After the [`handshake`], nodes exchange the requests and replies in [`message`]. [`frame`] encodes them,
//! [`deframer`] decodes and validates them, and [`refusal`] lists the reasons for turning a request down.

pub mod deframer;
pub mod frame;
mod frames;
pub mod handshake;
pub mod message;
pub mod refusal;

pub use frames::Frames;
