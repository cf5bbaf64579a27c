//! The task that fetches the leader's samples, and the handle through which others read the results.

use super::history::{Growth, History};
use super::journal::Journal;
use crate::login::site::SiteCache;
use client::control::{Control, ControlError, Rpc};
use errors::health_codes;
use grpc::telemetry::REPORT_INTERVAL;
use grpc::v1::{CheckApiTokenResponse, ClusterSample, Health, HealthCheck, Impact, SampleRequest};
use os::locked;
use os::metrics::Page;
use schema::rows::{Account, Site};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How long a poll waits for a leader, which is ample for an election.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);
const FORECAST_INTERVAL: Duration = Duration::from_secs(300);
/// The history is also saved at shutdown, so only a crash loses this much of it.
const SAVE_INTERVAL: Duration = Duration::from_secs(3600);

/// The metad in which a [`Monitor`] runs. The methods use only local state, so they work without a quorum.
pub trait LocalMetad: Send + Sync {
    /// Returns the name of this metad's host.
    fn host_name(&self) -> String;
    /// Returns whether this metad is the leader.
    fn is_leader(&self) -> bool;
    /// Looks up an API token by its digest. A standby cannot, and returns `None`.
    fn check_token(&self, hash: &[u8]) -> Option<CheckApiTokenResponse>;
    /// Returns the logins by user name, if this metad is a voter with a recent copy of the metadata.
    fn logins(&self) -> Option<BTreeMap<String, Account>> {
        None
    }
    /// Returns the settings of the login. A standby does not know them.
    fn site(&self) -> Option<Site> {
        None
    }
    /// Queues a record for the audit log.
    fn audit(&self, _record: grpc::v1::AuditRecord) {}
    /// Returns the certificates of the cluster's authorities in PEM encoding.
    fn authorities_pem(&self) -> String;
    /// Adds the metrics of this metad itself.
    fn add_metrics(&self, page: &mut Page);
    /// Receives the trends, for the samples that this metad takes as the leader.
    fn set_growth(&self, growth: Growth);
}

/// The cluster as one metad currently sees it.
#[derive(Clone, Default, Debug)]
pub struct View {
    /// The latest sample. It is out of date during an `outage`, and `None` until the first one has arrived.
    pub sample: Option<Arc<ClusterSample>>,
    /// Set while this metad cannot reach a leader. Its code is `METADATA_NO_QUORUM`.
    pub outage: Option<HealthCheck>,
}

impl View {
    /// Returns what the guests notice now. It is unknown before the first poll, and while the leader runs 0.3.0.
    #[must_use]
    pub fn impact(&self) -> Option<Impact> {
        if self.outage.is_some() {
            return Some(Impact::without_quorum());
        }
        self.sample.as_ref()?.status.as_ref()?.impact.clone()
    }
}

/// Follows the cluster from one metad.
pub struct Monitor {
    control: Control,
    local: Arc<dyn LocalMetad>,
    state_dir: PathBuf,
    view: watch::Sender<View>,
    history: Mutex<History>,
    refresh: Notify,
    site: SiteCache,
}

impl Monitor {
    /// Creates a monitor that reaches the leader through `control`, and loads the history from `state_dir`.
    #[must_use]
    pub fn new(control: Control, local: Arc<dyn LocalMetad>, state_dir: PathBuf) -> Monitor {
        let history = Mutex::new(History::load(&state_dir));
        Monitor {
            control,
            local,
            state_dir,
            view: watch::Sender::default(),
            history,
            refresh: Notify::new(),
            site: SiteCache::default(),
        }
    }

    /// Returns the client for the cluster's admin API. It has the rights of an administrator.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Returns the metad in which the monitor runs.
    pub fn local(&self) -> &dyn LocalMetad {
        &*self.local
    }

    /// Returns the current view. It changes after every poll.
    pub fn view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Returns the latest known settings of the login.
    pub fn site(&self) -> &SiteCache {
        &self.site
    }

    /// Locks the history.
    pub fn history(&self) -> MutexGuard<'_, History> {
        locked(&self.history)
    }

    /// Makes the next poll happen now, because the caller has changed the cluster.
    pub fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Writes the history to the state directory, and logs a failure.
    pub async fn save(&self) {
        let save = self.history().saver();
        let dir = self.state_dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || save(&dir)).await {
            tracing::warn!(%error, "cannot save the history in state_dir");
        }
    }

    /// Polls the leader. Never returns.
    pub async fn run(&self) {
        let control = self.control.with_timeout(POLL_TIMEOUT);
        let mut journal = Journal::default();
        let mut forecast_at = Instant::now();
        let mut save_at = Instant::now() + SAVE_INTERVAL;
        loop {
            let started = Instant::now();
            if started >= forecast_at {
                self.local.set_growth(self.history().growth());
                forecast_at = started + FORECAST_INTERVAL;
            }
            if started >= save_at {
                // A hanging disk must not stop the polls. The write continues on its thread.
                let _ = tokio::time::timeout(REPORT_INTERVAL, self.save()).await;
                save_at = started + SAVE_INTERVAL;
            }
            self.publish(control.call(SampleRequest {}, Rpc::sample).await);
            let view = self.view.borrow().clone();
            if let Some(status) = view.sample.as_ref().and_then(|sample| sample.status.as_ref()) {
                journal.observe(&status.problems, view.outage.as_ref());
            }
            let _ =
                tokio::time::timeout_at((started + REPORT_INTERVAL).into(), self.refresh.notified()).await;
        }
    }

    fn publish(&self, result: Result<ClusterSample, ControlError>) {
        let old = self.view.borrow().clone();
        let view = match result {
            Ok(sample) => {
                if old.sample.is_none_or(|old| old.time_ms != sample.time_ms) {
                    self.history().record(&sample);
                }
                View { sample: Some(Arc::new(sample)), outage: None }
            }
            Err(error) => {
                let since_ms = old.outage.and_then(|outage| outage.since_ms).or(Some(os::wall_ms()));
                View { sample: old.sample, outage: Some(self.describe_outage(&error, since_ms)) }
            }
        };
        self.view.send_replace(view);
    }

    fn describe_outage(&self, error: &ControlError, since_ms: Option<u64>) -> HealthCheck {
        let host = self.local.host_name();
        let (text, action) = match error {
            ControlError::Refused(detail) => {
                (format!("The leader refuses the requests of the metadata server on {host}"), detail.fix.clone())
            }
            _ => (
                format!("The metadata server on {host} cannot reach a leader"),
                "start the metadata servers that are down, or repair the network between them; blockctl doctor names them"
                    .to_owned(),
            ),
        };
        let check = HealthCheck::warning(health_codes::METADATA_NO_QUORUM, text, action);
        HealthCheck { health: Health::Err.into(), since_ms, details: error.to_string(), ..check }
    }
}
