//! The share daemon of one host: it reports to the leader every second, and serves the shares that the leader names.
//!
//! Without a leader, it keeps serving what it has. The gate's lease does not depend on one.
//!
//! # Invariants
//!
//! - A share is in the reports from its order until its device is removed.
//! - A volume has at most one `Serving`, so a new round waits until the previous one has ended.

mod bridge;
mod floating;
mod serving;

use crate::worker::messages::Command;
use crate::{Restart, ganesha, worker};
use anyhow::{Context, Result, ensure};
use client::control::{Control, Rpc};
use grpc::pki::{Credential, Tls};
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use grpc::v1::{BlockdStatus, BlockdStatusRequest, ReportSharesRequest, ShareOrder};
use kernel_devices::host::worker::Worker;
use os::{Address, locked};
use serving::Serving;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A report that takes longer is replaced by a newer one.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the daemon looks for a renewed credential, another nfs-ganesha, and a new identity of its host.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How long the daemon waits for its shares to be unmounted when it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after an error such as a lack of descriptors.
pub(crate) const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The command line of `blockd-share`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Local socket of this host's metadata server. Repeat it to name several.
    #[arg(long, value_name = "PATH", default_value = client::discovery::LOCAL_SOCKET)]
    pub metad_socket: Vec<String>,
    /// Admin socket of this host's blockd.
    #[arg(long, value_name = "PATH", default_value = kernel_devices::DEFAULT_SOCKET)]
    pub blockd_socket: PathBuf,
    /// blockd's credential, with which this host identifies itself to its clients.
    #[arg(long, value_name = "PATH", default_value = "/var/lib/blockd/credential.pem")]
    pub credential: PathBuf,
    /// TCP port for the clients' relays, on the host of blockd's data address. With 0, the kernel chooses one.
    #[arg(long, value_name = "N", default_value_t = 7430)]
    pub port: u16,
}

/// The state that the daemon's tasks share.
struct Daemon {
    options: Options,
    worker: Worker,
    /// By the ID of the volume.
    servings: Mutex<BTreeMap<u64, Arc<Serving>>>,
    /// Why this host cannot start to serve a share, or empty.
    problem: Mutex<String>,
    /// The names of the previous daemon's shares, each with the reason for its end. The leader's first orders clear them.
    interrupted: Mutex<BTreeMap<String, &'static str>>,
    /// Makes the daemon report before its next turn.
    changed: Notify,
}

impl Options {
    /// Returns the directory with the daemon's lock, and with the links to its devices.
    fn run_dir(&self) -> PathBuf {
        self.blockd_socket.with_file_name("shares")
    }

    /// Returns the file in which a daemon that stops leaves the names of its shares, one per line.
    fn stopped_file(&self) -> PathBuf {
        self.run_dir().join(".stopped")
    }

    /// Returns the credential in PEM, if it is usable.
    fn load_credential(&self) -> Result<String> {
        let unreadable = || format!("cannot read blockd's credential {}", self.credential.display());
        let credential =
            Credential::load(&self.credential).with_context(unreadable)?.with_context(unreadable)?;
        Ok(Tls::new(credential)?.credential().pem())
    }

    /// Returns the status of the local blockd, if metad has accepted that. A clone of a host must not serve the
    /// original's shares.
    async fn blockd_status(&self) -> Option<BlockdStatus> {
        let ask = async {
            let mut blockd =
                BlockdAdminClient::connect(format!("unix://{}", self.blockd_socket.display())).await.ok()?;
            blockd.status(BlockdStatusRequest {}).await.ok()
        };
        let status = timeout(REPORT_TIMEOUT, ask).await.ok()??.into_inner();
        (!status.name.is_empty() && !status.awaits_admission).then_some(status)
    }
}

/// Runs the daemon until SIGTERM or SIGINT arrives. With `worker_arguments`, this program must run the [`worker`].
///
/// # Errors
///
/// Fails if another daemon is running, if the credential is unreadable or the port is taken, if the worker fails, and if the host
/// gets another identity or address. The service manager then starts the daemon again.
pub async fn run(mut options: Options, worker_arguments: &[&str]) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    options.blockd_socket = std::path::absolute(&options.blockd_socket)?;
    let mut stop = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    os::notify_ready();
    tracing::info!(socket = %options.blockd_socket.display(), "waiting for blockd");
    let blockd = loop {
        tokio::select! {
            status = options.blockd_status() => if let Some(status) = status {
                break status;
            },
            () = &mut stop => return Ok(()),
        }
        sleep(REPORT_INTERVAL).await;
    };
    let _lock = lock(&options)?;
    let interrupted = take_over(&options).await?;

    let credential = options.load_credential()?;
    let address = Address::with_default_port(&blockd.data_address, 0).map_err(anyhow::Error::msg)?;
    let address = address.with_port(options.port);
    let listener =
        TcpListener::bind(address.resolve()?).await.with_context(|| format!("cannot listen on {address}"))?;
    let address = address.with_port(listener.local_addr()?.port()).to_string();
    let worker = Worker::start(worker::NAME, worker_arguments).context("cannot start the gate")?;
    worker
        .link
        .send(&Command::Listen(credential), Some(listener.as_fd()))
        .await
        .context("cannot start the gate")?;
    drop(listener);

    let control = Control::new(options.metad_socket.clone(), REPORT_TIMEOUT)?;
    let daemon = Arc::new(Daemon {
        options,
        worker,
        servings: Mutex::default(),
        problem: Mutex::default(),
        interrupted: Mutex::new(interrupted),
        changed: Notify::new(),
    });
    daemon.check_programs().await;
    tracing::info!(host = blockd.name, address, "ready to serve shares");

    let identity = ReportSharesRequest { node: blockd.node, address, ..Default::default() };
    let result = tokio::select! {
        never = daemon.keep_reporting(&control, &identity) => match never {},
        result = daemon.keep_up(&blockd) => result,
        error = bridge::failure(&daemon.worker.link) => Err(error),
        () = &mut stop => Ok(()),
    };
    os::notify_stopping();
    daemon.end_servings().await;
    if spawn_blocking(kernel_devices::host_is_shutting_down).await? {
        let _ = control.call(ReportSharesRequest { leaving: true, ..identity }, Rpc::report_shares).await;
    }
    result
}

fn lock(options: &Options) -> Result<File> {
    let dir = options.run_dir();
    let lock = fs::create_dir_all(&dir).and_then(|()| File::create(dir.join(".lock")));
    let lock = lock.with_context(|| format!("cannot write to {}", dir.display()))?;
    ensure!(
        os::files::lock(&lock, Duration::from_secs(2))?,
        "another blockd-share is using {}",
        dir.display()
    );
    Ok(lock)
}

/// Removes what the previous daemon has left. Returns the names of its shares, each with the reason for its end.
async fn take_over(options: &Options) -> Result<BTreeMap<String, &'static str>> {
    let mut interrupted = BTreeMap::new();
    for name in serving::remove_leftovers(options).await? {
        interrupted.insert(name, "the share daemon has crashed or was killed");
    }

    // The file is missing after a crash and after a boot.
    for name in fs::read_to_string(options.stopped_file()).unwrap_or_default().lines() {
        interrupted.insert(name.into(), "the share daemon was restarted");
    }
    let _ = fs::remove_file(options.stopped_file());
    Ok(interrupted)
}

impl Daemon {
    async fn keep_reporting(
        self: &Arc<Daemon>,
        control: &Control,
        identity: &ReportSharesRequest,
    ) -> std::convert::Infallible {
        let mut was_failing = false;
        loop {
            let shares = locked(&self.servings).values().map(|serving| serving.report()).collect();
            let problem = locked(&self.problem).clone();
            let report = ReportSharesRequest { shares, problem, ..identity.clone() };
            let response = control.call(report, Rpc::report_shares).await;
            if !was_failing && let Err(error) = &response {
                tracing::warn!(%error, "cannot report to the cluster; the shares stay as they are");
            }
            was_failing = response.is_err();
            if let Ok(response) = response {
                self.follow(response.orders);
            }
            let _ = timeout(REPORT_INTERVAL, self.changed.notified()).await;
        }
    }

    /// Starts, updates and ends servings so that they match the leader's orders.
    fn follow(self: &Arc<Daemon>, mut orders: Vec<ShareOrder>) {
        let mut servings = locked(&self.servings);
        for serving in servings.values() {
            let order = orders.iter().find(|order| order.id == serving.id && order.round == serving.round);
            serving.update(order.cloned());
        }
        // The device is named after the volume, and a restore gives that name to another volume.
        orders.retain(|order| {
            servings.values().all(|serving| serving.id != order.id && serving.name != order.name)
        });
        let interrupted = std::mem::take(&mut *locked(&self.interrupted));
        for order in orders {
            let serving = Arc::new(Serving::new(order));
            if let Some(&reason) = interrupted.get(&serving.name) {
                serving.note_restart(Restart::now(reason.into()));
            }
            servings.insert(serving.id, serving.clone());
            let daemon = self.clone();
            tokio::spawn(async move {
                serving.run(&daemon).await;
                locked(&daemon.servings).remove(&serving.id);
                daemon.changed.notify_one();
            });
        }
    }

    async fn end_servings(self: &Arc<Daemon>) {
        let names =
            String::from_iter(locked(&self.servings).values().map(|serving| format!("{}\n", serving.name)));
        if let Err(error) = fs::write(self.options.stopped_file(), names) {
            tracing::warn!(%error, "the next daemon cannot report that its shares were restarted");
        }

        self.follow(Vec::new());
        let all_ended = async {
            while !locked(&self.servings).is_empty() {
                self.changed.notified().await;
            }
        };
        if timeout(EXIT_TIMEOUT, all_ended).await.is_err() {
            tracing::warn!("exiting although a share is still mapped");
        }
    }

    async fn check_programs(&self) {
        let problem = spawn_blocking(ganesha::check_installed).await.ok().and_then(Result::err);
        let problem = problem.map(|error| error.to_string()).unwrap_or_default();
        if std::mem::replace(&mut *locked(&self.problem), problem.clone()) != problem && !problem.is_empty() {
            tracing::warn!(problem, "no share can start here");
        }
    }

    /// Follows changes of the host. It returns only if the daemon must restart.
    async fn keep_up(&self, started: &BlockdStatus) -> Result<()> {
        loop {
            sleep(UPKEEP_INTERVAL).await;
            self.check_programs().await;
            match self.options.load_credential() {
                Ok(renewed) => self
                    .worker
                    .link
                    .send(&Command::Renew(renewed), None)
                    .await
                    .context("cannot reach the gate")?,
                Err(error) => tracing::warn!(error = format!("{error:#}"), "keeping the previous credential"),
            }
            if let Some(status) = self.options.blockd_status().await {
                let host = |status: &BlockdStatus| Some(status.data_address.rsplit_once(':')?.0.to_owned());
                let is_same = status.node == started.node && status.cluster == started.cluster;
                ensure!(is_same && host(&status) == host(started), "this host has a new identity or address");
            }
        }
    }
}
