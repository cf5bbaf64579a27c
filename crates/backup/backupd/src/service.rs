//! The daemon's flags, its shared state, and its life from start to shutdown.

use crate::{Result, cache, export, hooks, runner};
use anyhow::Context;
use api::v1;
use api::v1::blockd_admin_client::BlockdAdminClient;
use backup::{DaemonStatus, Records};
use client::control::{Control, DEFAULT_TIMEOUT};
use client::records::{self, Watch};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the daemon waits for its tasks to be handed back, and then for its last record to be written.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// The daemon's flags.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Local socket of this host's metad. Repeat it to name several.
    #[arg(long, value_name = "PATH", default_value = client::discovery::LOCAL_SOCKET)]
    pub metad_socket: Vec<String>,
    /// Admin socket of this host's blockd, which reports the node's name and its NBD socket.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd/admin.sock")]
    pub blockd_socket: PathBuf,
    /// Unix socket on which to serve backups over NBD. Only its owner can connect.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd-backup/nbd.sock")]
    pub socket: PathBuf,
    /// Directory in which the daemon notes the thaw hooks that still have to run.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/blockd-backup")]
    pub state_dir: PathBuf,
    /// Directory with the executables that policies and drills can name.
    #[arg(long, value_name = "DIR", default_value = "/etc/blockd/hooks")]
    pub hooks_dir: PathBuf,
    /// Number of scheduled tasks that this node runs at once. As many again can run for restores and commands.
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
    records: watch::Sender<Arc<Records>>,
    stopping: watch::Sender<bool>,
    /// The cluster's clock, and when metad reported it.
    clock: watch::Sender<Option<(u64, Instant)>>,
}

impl Daemon {
    /// Returns the cluster's clock in Unix milliseconds. This host's own counts only until metad has responded.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.clock.borrow().map_or_else(platform::wall_ms, |(wall_ms, at)| wall_ms + millis(at.elapsed()))
    }

    /// Returns the daemon's copy of the records below [`backup::WATCHED`]. It may lag behind, so a commit that is
    /// based on it must expect the versions that it has seen.
    #[must_use]
    pub fn records(&self) -> Arc<Records> {
        self.records.borrow().clone()
    }

    /// Returns a receiver that is notified when [`Daemon::records`] changes.
    #[must_use]
    pub fn record_changes(&self) -> watch::Receiver<Arc<Records>> {
        self.records.subscribe()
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
        Ok(records::update(&self.control, &self.node, change).await.map(drop)?)
    }

    async fn follow_records(&self) {
        let (mut watch, mut is_failing) = (Watch::new(backup::WATCHED), false);
        loop {
            let result = watch.next(&self.control).await;
            match &result {
                Err(error) if !is_failing => tracing::warn!(%error, "cannot read the records; retrying"),
                _ => {}
            }
            is_failing = result.is_err();
            if !is_failing {
                self.clock.send_replace(Some((watch.wall_ms, Instant::now())));
            }
            match result {
                Ok(Some(records)) => {
                    // Each response has all records, so a large cluster is asked less often.
                    let pause = Duration::from_millis(20 + records.count() as u64);
                    self.records.send_replace(Arc::new(records));
                    sleep(pause.min(Duration::from_secs(2))).await;
                }
                Ok(None) => {}
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Retries until the announcement is written, which needs a metad leader and the cluster's feature level.
    async fn announce_start(&self) {
        let status = DaemonStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            started_ms: platform::wall_ms(),
            socket: self.options.socket.display().to_string(),
            ..DaemonStatus::default()
        };
        let mut pause = RETRY_INTERVAL;
        while let Err(error) = self.announce(|old| old.clone_from(&status)).await {
            tracing::warn!(%error, "cannot announce this daemon; retrying");
            sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(30));
        }
        tracing::info!(node = self.node, "blockd-backup is ready");
    }
}

/// Returns a duration in milliseconds.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Waits until the local blockd responds, and returns its status.
async fn wait_for_blockd(options: &Options) -> v1::BlockdStatus {
    let uri = format!("unix://{}", options.blockd_socket.display());
    let mut is_first = true;
    loop {
        if let Ok(mut blockd) = BlockdAdminClient::connect(uri.clone()).await
            && let Ok(status) = blockd.status(v1::BlockdStatusRequest {}).await
            && !status.get_ref().name.is_empty()
        {
            return status.into_inner();
        }
        if std::mem::take(&mut is_first) {
            tracing::info!(socket = %options.blockd_socket.display(), "waiting for blockd");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Creates the state directory, and locks it so that no second daemon uses it.
fn lock_state_dir(options: &Options) -> anyhow::Result<File> {
    let dir = &options.state_dir;
    let lock = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .and_then(|()| File::create(dir.join("lock")));
    let lock = lock.with_context(|| format!("cannot use the state directory {}", dir.display()))?;
    let is_locked = platform::files::lock(&lock, Duration::from_secs(2))?;
    anyhow::ensure!(is_locked, "another blockd-backup is using {}", dir.display());
    Ok(lock)
}

/// Runs the daemon until SIGTERM or SIGINT arrives.
///
/// # Errors
///
/// Fails if the state directory or the socket cannot be used.
pub async fn run(mut options: Options) -> anyhow::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut stop =
        std::pin::pin!(futures_util::future::select(Box::pin(terminate.recv()), Box::pin(interrupt.recv())));
    let _lock = lock_state_dir(&options)?;
    options.socket = std::path::absolute(&options.socket)?;
    let listener = export::listen(&options.socket)
        .with_context(|| format!("cannot listen on {}", options.socket.display()))?;
    platform::notify_ready();
    // An application may still be frozen, so this does not wait for the cluster.
    hooks::thaw_leftovers(&options).await;
    let blockd = tokio::select! {
        status = wait_for_blockd(&options) => status,
        _ = &mut stop => return Ok(()),
    };
    let daemon = Arc::new(Daemon {
        control: Control::new(options.metad_socket.clone(), DEFAULT_TIMEOUT)?,
        node: blockd.name,
        nbd_socket: options.blockd_socket.with_file_name("").join(blockd.nbd_socket),
        options,
        cache: Arc::default(),
        clock: watch::Sender::default(),
        records: watch::Sender::default(),
        stopping: watch::Sender::new(false),
    });
    export::serve(daemon.clone(), listener)?;
    let mut runner = runner::Runner::new(daemon.clone());
    let work = async {
        daemon.announce_start().await;
        tokio::join!(
            daemon.follow_records(),
            cache::run(&daemon),
            runner.run(),
            crate::tiers::schedule(&daemon)
        );
    };
    tokio::select! {
        () = work => {}
        _ = &mut stop => {}
    }
    platform::notify_stopping();
    daemon.stopping.send_replace(true);
    let _ = timeout(STOP_TIMEOUT, runner.wait_until_idle()).await;
    let _ = timeout(STOP_TIMEOUT, daemon.announce(|status| status.stopped = true)).await;
    let _ = std::fs::remove_file(&daemon.options.socket);
    tracing::info!("blockd-backup stopped");
    Ok(())
}
