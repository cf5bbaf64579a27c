//! The state that all handlers share, and their ways to reach the leader.

use crate::error::{Error, Result};
use crate::login::passwords::Verifier;
use crate::login::throttle::Throttle;
use crate::monitor::{Monitor, View};
use crate::prometheus::Targets;
use crate::sessions::{Flows, Sessions};
use client::control::{Rpc, RpcResult};
use grpc::tokens::Authenticator;
use grpc::v1::{ClusterSample, ListVolumesRequest, LoginQuery, VolumeSummary};
use prost::Message;
use schema::rows::Site;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore};

/// All clients share one list of the volumes for this long, because the leader builds it at real-time priority.
const SHARED_FOR: Duration = Duration::from_millis(1500);
/// The charge for each volume in that list.
const LISTING_COST: Duration = Duration::from_micros(10);
/// The number of event streams that one metad serves to callers without a project. Each project has its own.
pub const STREAMS_MAX: usize = 128;
/// The number of logins in a row that one address may attempt, and the interval of further ones.
const ATTEMPTS: u32 = 30;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(10);
const PROVIDER_REQUESTS_MAX: usize = 8;

/// The extractor with which a handler receives the [`App`].
pub type Shared = axum::extract::State<Arc<App>>;

/// The state of the server.
pub struct App {
    pub monitor: Arc<Monitor>,
    pub authenticator: Authenticator,
    pub sessions: Sessions,
    pub flows: Flows,
    pub attempts: std::sync::Mutex<Throttle<Option<IpAddr>>>,
    /// Verifies passwords while there is no leader.
    pub verifier: Verifier,
    pub provider_requests: Arc<Semaphore>,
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
            flows: Flows::default(),
            attempts: std::sync::Mutex::new(Throttle::new(ATTEMPTS, ATTEMPT_INTERVAL)),
            verifier: Verifier::default(),
            provider_requests: Arc::new(Semaphore::new(PROVIDER_REQUESTS_MAX)),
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

    /// Fetches the settings of the login from the leader.
    pub async fn read_site(&self) -> Result<Site> {
        let encoded = self.call(LoginQuery {}, Rpc::read_site).await?.site;
        Site::decode(encoded.as_slice()).map_err(|error| tonic::Status::unknown(error.to_string()).into())
    }

    /// Keeps the monitor's copy of those settings current. Each change logs an event, so a standby asks only after one.
    pub async fn follow_site(self: Arc<Self>) {
        let mut views = self.monitor.view();
        let mut asked_at = None;
        loop {
            let latest = self.view().sample.map(|sample| sample.last_event);
            if let Some(site) = self.monitor.local().site() {
                self.monitor.site().update(site);
            } else if asked_at != latest {
                asked_at = latest;
                match self.read_site().await {
                    Ok(site) => self.monitor.site().update(site),
                    Err(error) if error.status.is_server_error() => asked_at = None,
                    // Asking again would not change a refusal.
                    Err(_) => {}
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Discards the shared lists and the sample, after a request that may have changed the cluster.
    pub async fn refresh(&self, project: Option<&str>) {
        *self.volumes.lock().await = None;
        // A sample is expensive for the leader, and a project's members do not see the overview that it feeds.
        if project.is_none() {
            self.monitor.refresh();
        }
    }

    /// Returns all volumes, sorted by name. The list includes every change that was made through this server.
    /// The caller's `project` is charged if the leader has to build the list.
    pub async fn volumes(&self, project: Option<&str>) -> Result<Arc<[VolumeSummary]>> {
        let mut shared = self.volumes.lock().await;
        if let Some((_, volumes)) = shared.as_ref().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Ok(volumes.clone());
        }
        let mut volumes = self.call(ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        if let Some(project) = project {
            let count = u32::try_from(volumes.len()).unwrap_or(u32::MAX);
            self.authenticator.allowances.of(project).charge(LISTING_COST * count);
        }
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(shared.insert((Instant::now(), volumes.into())).1.clone())
    }
}
