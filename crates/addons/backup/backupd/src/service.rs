//! The daemon's flags, its shared state, and its life from start to shutdown.

use crate::{Result, cache};
use backon::{ExponentialBuilder, Retryable};
use client::backup_rows::{self, Watch};
use client::control::Control;
use protection_rules::backups::state::BackupState;
use schema::rows::DaemonStatus;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The daemon's flags.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Local socket of this host's metadata server. Repeat it to name several.
    #[arg(long, value_name = "PATH", default_value = client::discovery::LOCAL_SOCKET)]
    pub metad_socket: Vec<String>,
    /// Admin socket of this host's blockd, which reports the host's name and its NBD socket.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd/admin.sock")]
    pub blockd_socket: PathBuf,
    /// Unix socket on which to serve backups over NBD. Only its owner can connect.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd-backup/nbd.sock")]
    pub socket: PathBuf,
    /// Directory in which the daemon notes the thaw hooks that still have to run.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/blockd-backup")]
    pub state_dir: PathBuf,
    /// Directory with the executables that policies and restore tests can name. The packaged service always uses the default.
    #[arg(long, value_name = "DIR", default_value = backup_helper::server::HOOKS_DIR)]
    pub hooks_dir: PathBuf,
    /// Program that lists, freezes and restores the guests of Proxmox VE. Other hosts do not have it.
    #[arg(long, value_name = "PATH", default_value = backup_helper::server::PROXMOX_PROGRAM, hide = true)]
    pub proxmox_helper: PathBuf,
    /// Number of scheduled tasks that this host runs at once. As many again can run for restores and commands.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub max_tasks: u16,
}

/// The state that all parts of the daemon share.
pub struct Daemon {
    /// The flags.
    pub options: Options,
    /// The client for metad.
    pub control: Control,
    /// The name of this node.
    pub node: String,
    /// The NBD socket of this node's blockd.
    pub nbd_socket: PathBuf,
    pub(crate) cache: Arc<cache::Cache>,
    pub(crate) guests: crate::guests::Guests,
    /// The tables of the packs of each repository and the record of the uploads to it, by its name.
    pub(crate) tables: Mutex<BTreeMap<String, (repository::TableCache, repository::Link)>>,
    pub(crate) state: watch::Sender<Arc<BackupState>>,
    pub(crate) stopping: watch::Sender<bool>,
    /// The cluster's clock, and when metad reported it.
    pub(crate) clock: watch::Sender<Option<(u64, Instant)>>,
}

impl Daemon {
    /// Returns the cluster's clock in Unix milliseconds. This host's own counts only until metad has responded.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.clock.borrow().map_or_else(os::wall_ms, |(wall_ms, at)| wall_ms + millis(at.elapsed()))
    }

    /// Returns the daemon's copy of the state that [`backup_rows::read`] returns. It may lag behind, so a commit
    /// that is based on it must expect the versions that it has seen.
    #[must_use]
    pub fn state(&self) -> Arc<BackupState> {
        self.state.borrow().clone()
    }

    /// Asks metad whether anything [may expire](BackupState::may_expire) now.
    pub(crate) async fn may_expire(&self) -> Result<bool> {
        let mut watch = Watch::new();
        Ok(watch.next(&self.control).await?.is_some_and(|state| state.may_expire(watch.wall_ms)))
    }

    /// Returns whether a pin has been set more than `age_ms` ago, and may expire.
    pub(crate) fn has_expired(&self, pin: &repository::Pin, age_ms: u64) -> bool {
        let state = self.state();
        // A pin that cannot be read has no time.
        pin.time != 0
            && state.may_expire(self.now_ms())
            && state.age_ms(pin.time.saturating_mul(1000), self.now_ms()) > age_ms
    }

    /// Completes once the daemon has begun to shut down.
    pub(crate) async fn stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Changes this daemon's announcement. Nothing is written if it stays the same.
    ///
    /// # Errors
    ///
    /// Fails if metad is unreachable.
    pub async fn announce(&self, change: impl Fn(&mut DaemonStatus)) -> Result<()> {
        Ok(backup_rows::update(&self.control, &self.node, change).await.map(drop)?)
    }

    pub(crate) async fn follow_state(&self) {
        let mut watch = Watch::new();
        let mut is_failing = false;
        loop {
            let result = watch.next(&self.control).await;
            match &result {
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "cannot read the state of the backups; retrying")
                }
                _ => {}
            }
            is_failing = result.is_err();
            if !is_failing {
                self.clock.send_replace(Some((watch.wall_ms, Instant::now())));
            }
            match result {
                Ok(Some(state)) => {
                    // Each response has all rows, so a large cluster is asked less often.
                    let pause = Duration::from_millis(20 + watch.row_count as u64);
                    self.state.send_replace(Arc::new(state));
                    sleep(pause.min(Duration::from_secs(2))).await;
                }
                Ok(None) => {}
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Retries until the announcement is written, which needs a metad leader.
    pub(crate) async fn announce_start(&self) {
        let status = DaemonStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            started_ms: os::wall_ms(),
            socket: self.options.socket.display().to_string(),
            ..DaemonStatus::default()
        };
        let backoff =
            ExponentialBuilder::new().with_min_delay(RETRY_INTERVAL).with_max_delay(Duration::from_secs(30));
        (|| self.announce(|old| old.clone_from(&status)))
            .retry(backoff.without_max_times())
            .notify(|error, _| tracing::warn!(%error, "cannot announce this daemon; retrying"))
            .await
            .expect("the attempts are not limited");
        tracing::info!(node = self.node, "blockd-backup is ready");
    }
}

/// Returns a duration in milliseconds.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
