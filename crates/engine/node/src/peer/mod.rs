//! Communication with other nodes: connections, flow control, fair sharing, reply addresses and read leases.

mod bundle;
mod delay_window;
mod endpoints;
mod fair_share;
mod lease;
mod link;
mod links;
mod probe;
mod read_queue;
mod request_queue;
mod window;

pub(crate) use endpoints::{Endpoint, Endpoints};
pub(crate) use fair_share::FairShare;
pub(crate) use lease::{Fence, Leases, NotGranted};
pub(crate) use links::{ClosedLink, Incoming, Links};
