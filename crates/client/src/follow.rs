//! Follows one of the `Watch` calls across changes of the leader.

use crate::control::{Control, ControlError, Rpc, RpcResult};
use futures_util::FutureExt;
use std::time::Duration;
use tonic::Streaming;

/// The leader sends a message at least every two seconds, so a stream that is silent for this long is broken.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The client's side of a stream of messages of type `T`.
///
/// ```no_run
/// # use client::{control::{Control, ControlError, Rpc}, follow::Follower, v1};
/// # async fn example(control: Control) -> Result<(), ControlError> {
/// let mut follower = Follower::default();
/// while !follower.next(&control, v1::ShowJobRequest { id: 7 }, Rpc::watch_job, Rpc::show_job).await?.has_ended() {}
/// # Ok(()) }
/// ```
#[derive(Default)]
pub struct Follower<T> {
    stream: Option<Streaming<T>>,
}

impl<T> Follower<T> {
    /// Waits for the next message. Without a working stream, it sends `request` with `watch` to open one. `read` is the
    /// call that returns a single message, and is used if the new stream ends before its first one.
    ///
    /// # Errors
    ///
    /// Fails like [`Control::call`]. The follower can be used again afterwards.
    pub async fn next<R: Clone>(
        &mut self,
        control: &Control,
        request: R,
        watch: impl AsyncFn(&mut Rpc, R) -> RpcResult<Streaming<T>>,
        read: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
    ) -> Result<T, ControlError> {
        if let Some(message) = self.receive().await {
            return Ok(message);
        }
        self.stream = Some(control.call(request.clone(), watch).await?);
        if let Some(message) = self.receive().await {
            return Ok(message);
        }
        control.call(request, read).await
    }

    /// Discards the messages that have already arrived. A slow reader of a current state thus does not fall behind.
    pub fn skip_backlog(&mut self) -> &mut Self {
        while let Some(Some(_)) = self.receive().now_or_never() {}
        self
    }

    /// Returns `None` if there is no stream, or if it ends or fails. Opening the next one reveals any lasting error.
    async fn receive(&mut self) -> Option<T> {
        if let Ok(Ok(Some(message))) =
            tokio::time::timeout(SILENCE_MAX, self.stream.as_mut()?.message()).await
        {
            return Some(message);
        }
        self.stream = None;
        None
    }
}
