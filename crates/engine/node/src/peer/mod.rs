//! Communication with other nodes, and with the other shards (threads) of this one.
//!
//! - `links` dials and accepts the TCP connections. A `link` is one connection, and a `bundle` has those to one node's
//!   shards.
//! - `window`, `request_queue` and `read_queue` are the flow control of a link.
//! - `stream_limiter` keeps streams of large writes from delaying small requests.
//! - `staging` holds the data that replicas relay to each other.
//! - `probe` detects a dead peer quickly.
//! - `endpoints` remembers where the reply to a request must go.
//! - `lease` has the promises that let a volume's writer serve a read from a single replica.

mod bundle;
mod endpoints;
mod lease;
mod link;
mod links;
mod probe;
mod read_queue;
mod request_queue;
mod staging;
mod stream_limiter;
mod window;

pub(crate) use endpoints::{Endpoint, Endpoints};
pub(crate) use lease::{Fence, Leases, NotGranted};
pub(crate) use links::{ClosedLink, Incoming, Links};
pub(crate) use staging::Staging;
pub(crate) use stream_limiter::StreamLimiter;
