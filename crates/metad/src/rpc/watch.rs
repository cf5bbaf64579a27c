//! Turns a call that reads into a stream. Each message is a linearizable read with the caller's rights at that time.

use crate::access::{gate, refuse};
use crate::features::health;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use errors::ErrorCode;
use grpc::allowances::STREAMS_MAX;
use grpc::telemetry::REPORT_INTERVAL;
use grpc::v1;
use schema::rpc;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

type Messages<T> = ReceiverStream<Result<T, Status>>;

/// The shortest and the longest time between two messages. Within this range, any applied command causes a message.
type Pace = Range<Duration>;

const ON_CHANGE: Pace = Duration::from_millis(100)..Duration::from_secs(1);
const EVERY_SECOND: Pace = Duration::from_secs(1)..Duration::from_secs(1);
const EVERY_REPORT: Pace = REPORT_INTERVAL..REPORT_INTERVAL;

/// Repeats the same request.
fn for_ever<R, T>(request: R, _: &T) -> Option<R> {
    Some(request)
}

/// Asks for all events after those that were sent.
fn later_events(request: v1::ListEventsRequest, sent: &v1::Events) -> Option<v1::ListEventsRequest> {
    let after = sent.events.last().map_or(request.after, |event| event.number);
    Some(v1::ListEventsRequest { after, limit: u32::MAX })
}

pub(super) fn register(routes: &mut Routes) {
    routes.stream(rpc::WatchStatus, watch_status);
    routes.stream(rpc::WatchSamples, watch_samples);
    routes.stream(rpc::WatchEvents, watch_events);
    routes.stream(rpc::WatchJobs, watch_jobs);
    routes.stream(rpc::WatchJob, watch_job);
}

async fn watch_status(
    metad: ClusterRpc,
    request: v1::StatusRequest,
) -> Result<Messages<v1::ClusterStatus>, Status> {
    watch(metad, request, EVERY_SECOND, health::status, for_ever).await
}

async fn watch_samples(
    metad: ClusterRpc,
    request: v1::SampleRequest,
) -> Result<Messages<v1::ClusterSample>, Status> {
    watch(metad, request, EVERY_REPORT, health::sample, for_ever).await
}

async fn watch_events(
    metad: ClusterRpc,
    mut request: v1::ListEventsRequest,
) -> Result<Messages<v1::Events>, Status> {
    // An empty first message has no number from which the second could continue.
    if request.limit == 0 {
        metad.leadership.confirm().await?;
        let last = metad.driver.read(|state| state.header().last_event).await?;
        request.after = request.after.max(last);
    }
    let read = |metad: ClusterRpc, request: v1::ListEventsRequest| async move {
        metad.members.call(rpc::ListEvents, request).await
    };
    watch(metad, request, ON_CHANGE, read, later_events).await
}

async fn watch_jobs(metad: ClusterRpc, request: v1::ListJobsRequest) -> Result<Messages<v1::Jobs>, Status> {
    let read = |metad: ClusterRpc, request: v1::ListJobsRequest| async move {
        metad.members.call(rpc::ListJobs, request).await
    };
    watch(metad, request, ON_CHANGE, read, for_ever).await
}

async fn watch_job(metad: ClusterRpc, request: v1::ShowJobRequest) -> Result<Messages<v1::Job>, Status> {
    let read = |metad: ClusterRpc, request: v1::ShowJobRequest| async move {
        metad.members.call(rpc::ShowJob, request).await
    };
    let until_end = |request, job: &v1::Job| (!job.has_ended()).then_some(request);
    watch(metad, request, ON_CHANGE, read, until_end).await
}

/// Counts a stream against the limit of the caller's project, if it is confined to one.
pub(crate) fn stream_permit() -> Result<Option<OwnedSemaphorePermit>, Status> {
    let permit = gate::allowance().map(|allowance| allowance.streams.clone().try_acquire_owned());
    permit.transpose().map_err(|_| too_many_streams())
}

fn too_many_streams() -> Status {
    let cause = format!("its users and tokens have {STREAMS_MAX} streams open");
    refuse(
        ErrorCode::TOO_MANY_STREAMS,
        ["the project cannot open another event stream", &cause, "close some of them"],
    )
}

/// Streams the responses of `read`. `advance` derives each request from the previous exchange, or ends the stream.
async fn watch<R, T, F>(
    metad: ClusterRpc,
    mut request: R,
    pace: Pace,
    read: fn(ClusterRpc, R) -> F,
    advance: fn(R, &T) -> Option<R>,
) -> Result<Messages<T>, Status>
where
    R: Copy + Send + 'static,
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let allowance = gate::allowance();
    let permit = stream_permit()?;
    let mut applied = metad.leadership.applied();
    // A redirect or a refusal must be the call's own status, where a forwarding metad and the audit log see it.
    let mut result: Result<T, Status> = Ok(read(metad.clone(), request).await?);
    let (sender, messages) = mpsc::channel(1);
    gate::spawn(async move {
        let _permit = permit;
        loop {
            let next = result.as_ref().ok().and_then(|response| advance(request, response));
            if sender.send(result).await.is_err() {
                return;
            }
            let Some(next) = next else { return };
            request = next;
            tokio::time::sleep(pace.start).await;
            let _ =
                tokio::time::timeout(pace.end - pace.start, metad.leadership.applied_after(applied)).await;
            if let Some(allowance) = &allowance {
                allowance.admit().await;
            }
            applied = metad.leadership.applied();
            result = read(metad.clone(), request).await;
            // This follows the read, so that the caller sees nothing that has happened after its revocation.
            result = gate::check_again(&metad.driver.roster()).and(result);
        }
    });
    Ok(ReceiverStream::new(messages))
}
