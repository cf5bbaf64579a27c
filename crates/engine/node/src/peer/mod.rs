//! Communication with other nodes: connections, flow control, fair sharing, reply addresses and read leases.

mod bundle;
mod delay_window;
mod endpoints;
mod lease;
mod link;
mod links;
mod probe;
mod read_queue;
mod request_queue;
mod stream_limiter;
mod window;

pub(crate) use endpoints::{Endpoint, Endpoints};
pub(crate) use lease::{Fence, Leases, NotGranted};
pub(crate) use links::{ClosedLink, Incoming, Links};
pub(crate) use stream_limiter::StreamLimiter;
