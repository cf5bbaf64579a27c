//! Communication with other nodes: connections, reply addresses and read leases.

mod endpoints;
mod lease;
mod link;
mod links;

pub(crate) use endpoints::{Endpoint, Endpoints};
pub(crate) use lease::{Fence, Leases, NotGranted};
pub(crate) use links::{ClosedLink, Incoming, Links};
