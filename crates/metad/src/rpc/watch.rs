//! Turns a call that reads into a stream. Each message is a linearizable read with the caller's rights at that time.

use crate::access::gate;
use crate::rpc::RpcResult;
use crate::rpc::execute::ClusterRpc;
use api::telemetry::REPORT_INTERVAL;
use api::v1;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

pub type Messages<T> = ReceiverStream<Result<T, Status>>;

/// A method of `ClusterService`.
type Read<R, T> = fn(&ClusterRpc, Request<R>) -> Pin<Box<dyn Future<Output = RpcResult<T>> + Send + '_>>;

/// The shortest and the longest time between two messages. Within this range, any applied command causes a message.
type Pace = Range<Duration>;

pub const ON_CHANGE: Pace = Duration::from_millis(100)..Duration::from_secs(1);
pub const EVERY_SECOND: Pace = Duration::from_secs(1)..Duration::from_secs(1);
pub const EVERY_REPORT: Pace = REPORT_INTERVAL..REPORT_INTERVAL;

/// Repeats the same request.
pub fn for_ever<R, T>(request: R, _: &T) -> Option<R> {
    Some(request)
}

/// Asks for all events after those that were sent.
pub fn later_events(request: v1::ListEventsRequest, sent: &v1::Events) -> Option<v1::ListEventsRequest> {
    let after = sent.events.last().map_or(request.after, |event| event.number);
    Some(v1::ListEventsRequest { after, limit: u32::MAX })
}

impl ClusterRpc {
    /// Streams the responses of `read`. `advance` derives each request from the previous exchange, or ends the stream.
    pub(super) async fn watch<R: Copy + Send + 'static, T: Send + 'static>(
        &self,
        mut request: R,
        pace: Pace,
        read: Read<R, T>,
        advance: fn(R, &T) -> Option<R>,
    ) -> RpcResult<Messages<T>> {
        let mut applied = self.leadership.applied();
        // A redirect or a refusal must be the call's own status, where a forwarding metad and the audit log see it.
        let mut result = Ok(read(self, Request::new(request)).await?);
        let (sender, messages) = mpsc::channel(1);
        let rpc = self.clone();
        gate::spawn(async move {
            loop {
                let next = result.as_ref().ok().and_then(|response| advance(request, response.get_ref()));
                let (Ok(()), Some(next)) = (sender.send(result.map(Response::into_inner)).await, next) else {
                    return;
                };
                request = next;
                tokio::time::sleep(pace.start).await;
                let _ =
                    tokio::time::timeout(pace.end - pace.start, rpc.leadership.applied_after(applied)).await;
                applied = rpc.leadership.applied();
                result = read(&rpc, Request::new(request)).await;
                result = gate::check_again(&rpc.driver.roster()).and(result);
            }
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}
