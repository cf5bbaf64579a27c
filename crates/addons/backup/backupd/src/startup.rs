//! Starts the parts of the daemon, and stops them on a signal.

use crate::service::{Daemon, Options, RETRY_INTERVAL};
use crate::{cache, export, guests, hooks, runner};
use anyhow::Context;
use client::control::{Control, DEFAULT_TIMEOUT};
use grpc::v1;
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How long the daemon waits for its tasks to be handed back, and then for its last announcement to be written.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// How often the daemon checks whether its node has been renamed.
const RENAME_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until metad has accepted the local blockd, and returns its status. On a clone of a host, this daemon would
/// otherwise take the original's running tasks for those of its own previous process.
async fn wait_for_blockd(options: &Options) -> v1::BlockdStatus {
    let mut is_first = true;
    loop {
        if let Ok(channel) = grpc::unix::channel(&options.blockd_socket, |endpoint| endpoint)
            && let Ok(status) = BlockdAdminClient::new(channel).status(v1::BlockdStatusRequest {}).await
            && !status.get_ref().name.is_empty()
            && !status.get_ref().awaits_admission
        {
            return status.into_inner();
        }
        if std::mem::take(&mut is_first) {
            tracing::info!(socket = %options.blockd_socket.display(), "waiting for blockd");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Completes once the local blockd reports another name than the one with which this daemon has started.
async fn renamed(daemon: &Daemon) {
    while wait_for_blockd(&daemon.options).await.name == daemon.node {
        sleep(RENAME_INTERVAL).await;
    }
}

/// Starts this program again in the same process, and returns only if that fails. The daemon's announcement and its
/// claims carry the node's name, so it gives them up under the old name and takes them again under the new one.
fn restart() -> anyhow::Result<()> {
    tracing::info!("the host was renamed; restarting");
    let mut arguments = std::env::args_os();
    let program = arguments.next().context("the name of this program is unknown")?;
    Err(std::process::Command::new(program).args(arguments).exec()).context("cannot restart blockd-backup")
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
    let is_locked = os::files::lock(&lock, Duration::from_secs(2))?;
    anyhow::ensure!(is_locked, "another blockd-backup is using {}", dir.display());
    Ok(lock)
}

/// Runs the daemon until SIGTERM or SIGINT arrives.
///
/// # Errors
///
/// Fails if the state directory or the socket cannot be used.
pub async fn run(mut options: Options) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut stop =
        std::pin::pin!(futures_util::future::select(Box::pin(terminate.recv()), Box::pin(interrupt.recv())));
    if backup_helper::is_configured() {
        grpc::unix::delegate_to(backup_helper::connect);
    }
    let _lock = lock_state_dir(&options)?;
    options.socket = std::path::absolute(&options.socket)?;
    let listener = export::listen(&options.socket)
        .with_context(|| format!("cannot listen on {}", options.socket.display()))?;
    crate::tiers::promoted::announce_pending(&options.socket);
    os::notify_ready();
    // An application may still be frozen, so this does not wait for the cluster.
    tokio::join!(guests::thaw_leftovers(&options), hooks::thaw_leftovers(&options));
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
        guests: Default::default(),
        tables: Default::default(),
        clock: watch::Sender::default(),
        state: watch::Sender::default(),
        stopping: watch::Sender::new(false),
    });
    export::serve(daemon.clone(), listener)?;
    let mut runner = runner::Runner::new(daemon.clone());
    let work = async {
        daemon.announce_start().await;
        tokio::join!(
            daemon.follow_state(),
            cache::run(&daemon),
            crate::checks::run(&daemon),
            crate::proxmox_storages::announce(&daemon),
            runner.run(),
            guests::run(&daemon),
            crate::tiers::schedule(&daemon)
        );
    };
    let is_renamed = tokio::select! {
        () = work => false,
        () = renamed(&daemon) => true,
        _ = &mut stop => false,
    };
    if !is_renamed {
        os::notify_stopping();
    }
    daemon.stopping.send_replace(true);
    let _ = timeout(STOP_TIMEOUT, runner.wait_until_idle()).await;
    let _ = timeout(STOP_TIMEOUT, daemon.announce(|status| status.stopped = true)).await;
    let _ = std::fs::remove_file(&daemon.options.socket);
    if is_renamed {
        return restart();
    }
    tracing::info!("blockd-backup stopped");
    Ok(())
}
