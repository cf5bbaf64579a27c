//! A whole node: sessions, stores, links, node-pair leases, credits and exports put together.
//!
//! Pure. The edge (blockd's shard loop, or the simulator) turns effects into system calls and completions
//! into events: `Node::handle(now, Event)`, `Node::received(now, link, &[u8])`, `Node::poll() -> Option<Effect>`,
//! `Node::next_wake() -> Time`.
#![forbid(unsafe_code)]

mod bugs;
pub mod event;
mod attachment;
mod metad;
mod node;
mod peer;
mod replica;
mod status;

pub use bugs::Bugs;
pub use event::{Effect, Event, ExportError, ExportInfo, LinkId, NodeParams};
pub use node::Node;
pub use attachment::in_words;
pub use status::{DriveRot, DriveState, DriveView, JournalFill, LeaseStatus, LinkStatus, SeatView};
pub use attachment::verify::VerifyState;
