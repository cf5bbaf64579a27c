//! The thread for the history, the alerts and the dashboard.
//!
//! It has its own runtime and runs at normal priority, so that neither browsers nor attackers can take CPU time from
//! Raft or from the guests. It reaches the cluster through this metad's local socket, like any other client.

use crate::config::Config;
use crate::features::access::settings;
use crate::rpc::members::Members;
use anyhow::Context;
use client::control::{Control, DEFAULT_TIMEOUT};
use dashboard::monitor::{LocalMetad, Monitor};
use grpc::pki::rustls::ServerConfig;
use grpc::v1::CheckApiTokenResponse;
use os::locked;
use os::metrics::{Page, Value};
use schema::rows;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use tokio::sync::oneshot;

impl LocalMetad for Members {
    fn host_name(&self) -> String {
        Members::host_name(self)
    }

    fn is_leader(&self) -> bool {
        self.leadership.check().is_ok()
    }

    fn check_token(&self, hash: &[u8]) -> Option<CheckApiTokenResponse> {
        let is_informed = self.is_voter() && self.leadership.state_age() < grpc::tokens::OUTAGE_GRACE;
        is_informed.then(|| settings::check_token(&self.driver.roster(), hash))
    }

    fn logins(&self) -> Option<BTreeMap<String, rows::Account>> {
        let is_informed = self.is_voter() && self.leadership.state_age() < grpc::tokens::OUTAGE_GRACE;
        is_informed.then(|| self.driver.roster().access.accounts().clone())
    }

    fn site(&self) -> Option<rows::Site> {
        self.is_voter().then(|| self.driver.roster().access.site().clone())
    }

    fn audit(&self, record: grpc::v1::AuditRecord) {
        self.driver.recorder.record(schema::audit::Record::from(record).entry);
    }

    fn authorities_pem(&self) -> String {
        Members::authorities_pem(self)
    }

    fn add_metrics(&self, page: &mut Page) {
        crate::metrics::add(page, &self.leadership.metrics());
        let expires = Value::Gauge(self.transport.tls.credential().certificate().expires_ms() / 1000);
        page.add(
            "blockd_certificate_expiry_timestamp_seconds",
            "When the daemon's certificate expires",
            expires,
        );
    }

    fn set_growth(&self, growth: dashboard::monitor::history::Growth) {
        *locked(&self.observer.growth) = growth;
    }
}

/// A certificate that the administrator has provided. It is read again when its files change.
pub struct OwnCertificate {
    /// The chain and the key.
    files: [PathBuf; 2],
    /// The files' modification times at the last attempt to read them, and the last valid configuration.
    loaded: Mutex<([Option<SystemTime>; 2], Arc<ServerConfig>)>,
}

impl OwnCertificate {
    /// Reads the files that `config` names, if any.
    pub fn load(config: &Config) -> anyhow::Result<Option<OwnCertificate>> {
        let (Some(chain), Some(key)) = (&config.web_certificate, &config.web_key) else { return Ok(None) };
        let files = [chain.clone(), key.clone()];
        let loaded = Mutex::new((OwnCertificate::modified(&files), OwnCertificate::read(&files)?));
        Ok(Some(OwnCertificate { files, loaded }))
    }

    fn modified(files: &[PathBuf; 2]) -> [Option<SystemTime>; 2] {
        files
            .each_ref()
            .map(|file| os::helper::file_metadata(file).and_then(|metadata| metadata.modified()).ok())
    }

    fn read([chain, key]: &[PathBuf; 2]) -> anyhow::Result<Arc<ServerConfig>> {
        let read = |path: &PathBuf| {
            os::helper::read_file(path).with_context(|| format!("cannot read {}", path.display()))
        };
        grpc::pki::web_server_from_pem(read(chain)?.as_bytes(), read(key)?.as_bytes())
            .with_context(|| format!("cannot use {} with {}", chain.display(), key.display()))
    }

    fn current(&self) -> Arc<ServerConfig> {
        let mut loaded = locked(&self.loaded);
        let modified = OwnCertificate::modified(&self.files);
        if std::mem::replace(&mut loaded.0, modified) != modified {
            match OwnCertificate::read(&self.files) {
                Ok(config) => loaded.1 = config,
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "keeping the previous web certificate")
                }
            }
        }
        loaded.1.clone()
    }
}

/// The dashboard's bound port and its certificate.
pub struct Site {
    pub listener: std::net::TcpListener,
    /// If `None`, the metad's own certificate is used.
    pub certificate: Option<OwnCertificate>,
}

/// The running thread.
pub struct Web {
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl Web {
    /// Starts the thread. Without a `site`, it only keeps the history and sends the alerts.
    pub fn start(config: &Config, members: Members, site: Option<Site>) -> anyhow::Result<Web> {
        let socket = std::path::absolute(&config.admin_socket)?.display().to_string();
        let control = Control::new(vec![socket], DEFAULT_TIMEOUT)?;
        let state_dir = config.state_dir.clone();
        let web_url = config.web_url.clone();
        let (stop, stopping) = oneshot::channel::<()>();
        let (done, stopped) = oneshot::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("web".into()).spawn(move || {
            os::priority::lower();
            let tls = members.transport.tls.clone();
            let monitor = Arc::new(Monitor::new(control, Arc::new(members.clone()), state_dir.clone()));
            runtime.block_on(async {
                tokio::select! {
                    () = monitor.run() => {}
                    () = crate::features::alerts::notifier::run(members, monitor.view(), state_dir) => {}
                    () = serve(site, tls, monitor.clone(), web_url) => {}
                    _ = stopping => {}
                }
                monitor.save().await;
            });
            // A blocking task must not delay the shutdown.
            runtime.shutdown_background();
            drop((monitor, done));
        })?;
        Ok(Web { stop, stopped })
    }

    /// Closes the dashboard's port and saves the history.
    pub async fn stop(self) {
        drop(self.stop);
        let _ = self.stopped.await;
    }
}

/// Serves the dashboard. Never returns.
async fn serve(site: Option<Site>, tls: grpc::pki::Tls, monitor: Arc<Monitor>, web_url: Option<String>) {
    if let Some(Site { listener, certificate }) = site {
        let shared = monitor.clone();
        let config = move || {
            let base = certificate.as_ref().map_or_else(|| tls.web_server(), OwnCertificate::current);
            shared.site().server_config(base)
        };
        let server = async {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            let router = dashboard::router(monitor, web_url.as_deref());
            anyhow::Ok(grpc::https::serve(listener, config, router).await?)
        };
        if let Err(error) = server.await {
            tracing::error!(%error, "the dashboard's server failed");
        }
    }
    std::future::pending().await
}
