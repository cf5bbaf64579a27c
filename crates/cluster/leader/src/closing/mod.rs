//! Delays requests that would be refused only because a guest or a node has not finished stopping.
//!
//! A session outlives its guest by the time that it needs to flush and detach, and a stopped node counts as up until
//! its heartbeats are overdue. A script's next command arrives sooner than that. Such a request therefore waits until
//! the obstacle is gone, or until a heartbeat shows that the guest or node was still running after the request
//! arrived. It is then handled as usual.
//!
//! A guest whose node is down never detaches. The request then asks for a maintenance session, which takes the
//! volume over under the same conditions as for a resync.

mod clients;
mod driver;

use crate::admin::AdminRequest;
use crate::ids::Token;
use proto::{RequestId, Span, Time};

/// The longest delay. It is below the 5 s after which a client gives up on a metad and sends its request again.
const WAIT_TIMEOUT: Span = Span::secs(4);

/// An administrative request, and when it arrived.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) token: Token,
    pub(crate) id: Option<RequestId>,
    pub(crate) request: AdminRequest,
    pub(crate) at: Time,
}

/// The delayed requests, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DelayedRequests(Vec<Arrival>);

impl DelayedRequests {
    pub(crate) fn next_wake(&self) -> Time {
        self.0.first().map_or(Time::NEVER, |oldest| oldest.at + WAIT_TIMEOUT)
    }
}
