//! The state that all handlers share, and their ways to reach the leader.

use crate::error::{Error, Result};
use crate::monitor::{Monitor, View};
use crate::prometheus::Targets;
use crate::sessions::Sessions;
use api::tokens::Authenticator;
use api::v1::{ClusterSample, ListVolumesRequest, VolumeSummary};
use client::control::{Rpc, RpcResult};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore};

/// All clients share one list of the volumes for this long, because the leader builds it at real-time priority.
const SHARED_FOR: Duration = Duration::from_millis(1500);
/// The number of event streams that one metad serves.
pub const STREAMS_MAX: usize = 128;

/// The extractor with which a handler receives the [`App`].
pub type Shared = axum::extract::State<Arc<App>>;

/// The state of the server.
pub struct App {
    pub monitor: Arc<Monitor>,
    pub authenticator: Authenticator,
    pub sessions: Sessions,
    pub targets: Targets,
    /// Each event stream holds one permit.
    pub streams: Arc<Semaphore>,
    volumes: Mutex<Option<(Instant, Arc<[VolumeSummary]>)>>,
}

impl App {
    pub fn new(monitor: Arc<Monitor>) -> App {
        App {
            monitor,
            authenticator: Authenticator::default(),
            sessions: Sessions::default(),
            targets: Targets::default(),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            volumes: Mutex::default(),
        }
    }

    /// Returns the latest sample and the current outage.
    pub fn view(&self) -> View {
        self.monitor.view().borrow().clone()
    }

    /// Returns the latest sample, even during an outage. Fails if there has been none since metad started.
    pub async fn sample(&self) -> Result<Arc<ClusterSample>> {
        let mut views = self.monitor.view();
        let polled = views.wait_for(|view| view.sample.is_some() || view.outage.is_some()).await;
        let View { sample, outage } = polled.map(|view| view.clone()).unwrap_or_default();
        sample.ok_or_else(|| Error::outage(outage.unwrap_or_default()))
    }

    /// Sends a request to the leader with the rights of this metad. During an outage, it fails at once.
    pub async fn call<R: Clone, T>(
        &self,
        request: R,
        method: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
    ) -> Result<T> {
        if let Some(outage) = self.view().outage {
            return Err(Error::outage(outage));
        }
        Ok(self.monitor.control().call(request, method).await?)
    }

    /// Discards the shared lists and the sample, after a request that may have changed the cluster.
    pub async fn refresh(&self) {
        *self.volumes.lock().await = None;
        self.monitor.refresh();
    }

    /// Returns all volumes, sorted by name. The list includes every change that was made through this server.
    pub async fn volumes(&self) -> Result<Arc<[VolumeSummary]>> {
        let mut shared = self.volumes.lock().await;
        if let Some((_, volumes)) = shared.as_ref().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Ok(volumes.clone());
        }
        let mut volumes = self.call(ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(shared.insert((Instant::now(), volumes.into())).1.clone())
    }
}
