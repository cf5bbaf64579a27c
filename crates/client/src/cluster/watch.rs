//! Streams of metrics and events. They continue across a change of the leader.

use super::{Cluster, Result};
use crate::control::Rpc;
use crate::follow::Follower;
use crate::v1::{self, Event};
use futures_util::stream::{Stream, StreamExt, unfold};
use grpc::telemetry::REPORT_INTERVAL;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The pause after an error, so that a caller which ignores errors does not flood the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// An endless [`Stream`].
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
    follower: Follower<v1::Events>,
    /// The time to wait before the next request.
    pause: Duration,
}

impl EventCursor {
    async fn advance(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.unread.pop_front() {
                return Ok(event);
            }
            tokio::time::sleep(std::mem::replace(&mut self.pause, RETRY_INTERVAL)).await;
            // A lower limit would drop the oldest events.
            let request = v1::ListEventsRequest { after: self.after, limit: u32::MAX };
            let log = self
                .follower
                .next(&self.cluster.control, request, Rpc::watch_events, Rpc::list_events)
                .await?;
            self.pause = Duration::ZERO;
            self.unread = log.events.into();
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
        let latest = self
            .control
            .call(v1::ListEventsRequest { after: 0, limit: 1 }, Rpc::list_events)
            .await?
            .events
            .pop();
        Ok(self.watch_events_after(latest.map_or(0, |event| event.number)))
    }

    /// Follows the event log, beginning after the event with this number. The log has a limited length, so a reader
    /// that falls far behind sees a gap in the numbers.
    pub fn watch_events_after(&self, after: u64) -> Watch<Event> {
        let start = EventCursor {
            cluster: self.clone(),
            after,
            unread: VecDeque::new(),
            follower: Follower::default(),
            pause: Duration::ZERO,
        };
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
            std::future::ready(!matches!(event, Ok(event) if !event.kind().is_lifecycle()))
        };
        Ok(Watch(Box::pin(self.watch_events().await?.filter(is_wanted))))
    }

    async fn measure(&self, name: &str) -> Result<VolumeMetrics> {
        let volume = self.volume(name).await?;
        Ok(VolumeMetrics::new(volume, &self.control.call(v1::SampleRequest {}, Rpc::sample).await?))
    }
}

/// One measurement of a volume.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct VolumeMetrics {
    /// The time on the leader's clock, in Unix milliseconds.
    pub time_ms: u64,
    /// The volume's size, usage and health.
    pub volume: v1::Volume,
    /// The rates and latencies of the last two seconds. They are zero for an idle volume, and `None` while the node
    /// of its guest is not reporting.
    pub io: Option<v1::IoRates>,
}

impl VolumeMetrics {
    fn new(volume: v1::Volume, sample: &v1::ClusterSample) -> VolumeMetrics {
        let mut reporting = sample.nodes.iter().filter(|node| node.reporting).flat_map(|node| &node.node);
        let is_known = volume.guest().is_none_or(|guest| reporting.any(|node| node.id == guest.node));
        // The sample omits idle volumes.
        let io = sample.volumes.iter().find(|active| active.name == volume.name).and_then(|active| active.io);
        let io = io.or_else(|| is_known.then(Default::default));
        VolumeMetrics { time_ms: sample.time_ms, volume, io }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_volume_differs_from_one_whose_node_is_silent() {
        let session = v1::Session { node: 7, kind: v1::SessionKind::Guest.into(), ..Default::default() };
        let volume = v1::Volume { name: "v".into(), session: Some(session), ..Default::default() };
        let io = |reporting, volumes| {
            let node = Some(v1::Node { id: 7, ..Default::default() });
            let nodes = vec![v1::NodeSample { node, reporting, ..Default::default() }];
            VolumeMetrics::new(volume.clone(), &v1::ClusterSample { nodes, volumes, ..Default::default() }).io
        };
        let busy = Some(v1::IoRates { read_iops: 5.0, ..Default::default() });
        let active =
            |name: &str| vec![v1::VolumeSample { name: name.into(), io: busy, ..Default::default() }];
        assert_eq!(io(true, active("v")), busy);
        assert_eq!(io(true, active("other")), Some(v1::IoRates::default()));
        assert_eq!(io(false, Vec::new()), None);
    }
}
