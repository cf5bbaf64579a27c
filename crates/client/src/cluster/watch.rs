//! Streams of metrics and events. They poll the leader, so they continue across a change of the leader.

use super::{Cluster, Event, Result, VolumeMetrics};
use crate::control::Rpc;
use crate::v1;
use api::telemetry::REPORT_INTERVAL;
use backup::tiers::LIFECYCLE_EVENTS;
use futures_util::stream::{Stream, StreamExt, unfold};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

const EVENT_INTERVAL: Duration = Duration::from_millis(500);

/// An endless [`Stream`] that sends requests only while it is polled.
///
/// An error does not end it. The next item is another attempt, so the caller decides whether to give up.
#[must_use]
pub struct Watch<T>(Pin<Box<dyn Stream<Item = Result<T>> + Send>>);

impl<T> Watch<T> {
    /// Waits for the next item. Cancelling the call loses none.
    ///
    /// # Errors
    ///
    /// Fails if the request for the item does.
    pub async fn recv(&mut self) -> Result<T> {
        self.0.next().await.expect("the stream is endless")
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        self.0.as_mut().poll_next(context)
    }
}

/// A reader's position in the event log.
struct EventCursor {
    cluster: Cluster,
    /// The number of the last event that was fetched.
    after: u64,
    unread: VecDeque<Event>,
    /// The time to wait before the next request.
    pause: Duration,
}

impl EventCursor {
    async fn advance(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.unread.pop_front() {
                return Ok(event);
            }
            tokio::time::sleep(std::mem::replace(&mut self.pause, EVENT_INTERVAL)).await;
            // A lower limit would drop the oldest events.
            self.unread = self.cluster.events(self.after, u32::MAX).await?.into();
            self.after = self.unread.back().map_or(self.after, |event| event.number);
        }
    }
}

impl Cluster {
    /// Measures a volume at once, and then every two seconds.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// let mut metrics = cluster.watch_volume_metrics("data");
    /// while let Some(io) = metrics.recv().await?.io {
    ///     println!("{:.0} reads and {:.0} writes per second", io.read_iops, io.write_iops);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// The stream yields errors while the volume does not exist, or if the caller's role is confined to a project.
    pub fn watch_volume_metrics(&self, name: &str) -> Watch<VolumeMetrics> {
        let start = (self.clone(), name.to_owned(), Duration::ZERO);
        Watch(Box::pin(unfold(start, |(cluster, name, pause)| async move {
            tokio::time::sleep(pause).await;
            let metrics = cluster.measure(&name).await;
            Some((metrics, (cluster, name, REPORT_INTERVAL)))
        })))
    }

    /// Follows the event log, beginning with the first event after this call.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// let mut events = cluster.watch_events().await?;
    /// loop {
    ///     println!("{}", events.recv().await?.text);
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the caller's role is confined to a project.
    pub async fn watch_events(&self) -> Result<Watch<Event>> {
        let latest = self.events(0, 1).await?.pop();
        Ok(self.watch_events_after(latest.map_or(0, |event| event.number)))
    }

    /// Follows the event log, beginning after the event with this number. The log has a limited length, so a reader
    /// that falls far behind sees a gap in the numbers.
    pub fn watch_events_after(&self, after: u64) -> Watch<Event> {
        let start =
            EventCursor { cluster: self.clone(), after, unread: VecDeque::new(), pause: Duration::ZERO };
        Watch(Box::pin(unfold(start, |mut cursor| async move {
            let event = cursor.advance().await;
            Some((event, cursor))
        })))
    }

    /// Like [`Cluster::watch_events`], but yields only the events about tiers and lifecycle rules. Their kinds include
    /// `LifecycleMoved`, `LifecycleArchived`, `LifecycleRecalled`, `LifecycleDeleted` and `LifecycleFailed`.
    ///
    /// # Errors
    ///
    /// Fails if the caller's role is confined to a project.
    pub async fn watch_lifecycle_events(&self) -> Result<Watch<Event>> {
        let is_wanted = |event: &Result<Event>| {
            std::future::ready(!matches!(event, Ok(event) if !event.kind.starts_with(LIFECYCLE_EVENTS)))
        };
        Ok(Watch(Box::pin(self.watch_events().await?.filter(is_wanted))))
    }

    async fn measure(&self, name: &str) -> Result<VolumeMetrics> {
        let volume = self.show(name).await?;
        Ok(VolumeMetrics::new(volume, &self.control.call(v1::SampleRequest {}, Rpc::sample).await?))
    }

    async fn events(&self, after: u64, limit: u32) -> Result<Vec<Event>> {
        let response = self.control.call(v1::ListEventsRequest { after, limit }, Rpc::list_events).await?;
        Ok(response.events.into_iter().map(Event::from).collect())
    }
}
