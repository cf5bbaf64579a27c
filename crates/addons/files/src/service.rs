//! The daemon's flags, and its exchange with the leader. `files.proto` describes the calls.

use crate::Result;
use crate::appliance::Host;
use crate::pool::Pool;
use crate::work::{self, Response};
use anyhow::Context;
use client::control::{Control, DEFAULT_TIMEOUT, Rpc};
use errors::{ErrorCode, Failure};
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use grpc::v1::{self, FilePart};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

/// The leader and the client get a part at least this often, which shows them that the work goes on.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the local blockd may take to describe itself.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most requests that run or wait for an appliance.
const REQUESTS_MAX: usize = 32;

/// The daemon's flags.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Local socket of this host's metadata server. Repeat it to name several.
    #[arg(long, value_name = "PATH", default_value = client::discovery::LOCAL_SOCKET)]
    pub metad_socket: Vec<String>,
    /// Admin socket of this host's blockd, which reports its NBD socket.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd/admin.sock")]
    pub blockd_socket: PathBuf,
    /// Socket on which this host's blockd-backup serves backups.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd-backup/nbd.sock")]
    pub backup_socket: PathBuf,
    /// Directory for the image of the VM that reads file systems, which takes about 400 MB.
    #[arg(long, value_name = "DIR", default_value = "/var/cache/blockd-files")]
    pub cache_dir: PathBuf,
    /// Directory for the sockets of those VMs.
    #[arg(long, value_name = "DIR", default_value = "/run/blockd-files")]
    pub runtime_dir: PathBuf,
}

impl Options {
    /// Returns the directory that has a subdirectory with the sockets of each appliance.
    pub(crate) fn points_dir(&self) -> PathBuf {
        self.runtime_dir.join("points")
    }
}

/// Runs the daemon until SIGTERM or SIGINT arrives. It must run in a [`tokio::task::LocalSet`].
///
/// # Errors
///
/// Fails if a directory cannot be used, or if another daemon uses the runtime directory.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    if backup_helper::is_configured() {
        grpc::unix::delegate_to(backup_helper::connect);
    }
    let _lock = prepare_dirs(&options)?;
    let control = Rc::new(Control::new(options.metad_socket.clone(), DEFAULT_TIMEOUT)?);
    let pool = Arc::new(Pool::default());
    os::notify_ready();

    tokio::select! {
        () = serve(&options, control, &pool) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    os::notify_stopping();
    // The appliances that are busy die with this process.
    pool.clear();
    Ok(())
}

/// Creates the directories, and removes the sockets of an earlier process. Returns the lock of the runtime directory.
fn prepare_dirs(options: &Options) -> anyhow::Result<File> {
    let create = |dir: &PathBuf| {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.with_context(|| format!("cannot create the directory {}", dir.display()))
    };
    create(&options.cache_dir)?;
    create(&options.runtime_dir)?;

    let dir = options.runtime_dir.display();
    let lock =
        File::create(options.runtime_dir.join("lock")).with_context(|| format!("cannot write to {dir}"))?;
    anyhow::ensure!(os::files::lock(&lock, Duration::from_secs(2))?, "another blockd-files is using {dir}");
    if options.points_dir().exists() {
        std::fs::remove_dir_all(options.points_dir()).with_context(|| format!("cannot clean up {dir}"))?;
    }
    create(&options.points_dir())?;
    Ok(lock)
}

/// Takes requests from the leader, and starts each. Never returns.
async fn serve(options: &Options, control: Rc<Control>, pool: &Arc<Pool>) {
    let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
    let mut was_ready = None;
    loop {
        pool.expire();
        let taken = take_work(options, &control).await;
        if was_ready.replace(taken.is_ok()) != Some(taken.is_ok()) {
            match &taken {
                Ok(_) => tracing::info!("blockd-files is ready"),
                Err(error) => tracing::info!(error = format!("{error:#}"), "waiting for the cluster"),
            }
        }

        match taken {
            Ok(Some((host, work))) => {
                let (sender, parts) = mpsc::channel(1);
                let id = work.id;
                if let Err(failure) = start(host, pool.clone(), &requests, work, Response(sender.clone())) {
                    sender.try_send(Err(failure)).expect("the channel is empty");
                }
                tokio::task::spawn_local(answer(control.clone(), id, parts));
            }
            Ok(None) => {}
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Waits a few seconds for a request. It asks only while the local blockd responds, so that the leader otherwise chooses
/// another host.
async fn take_work(options: &Options, control: &Control) -> anyhow::Result<Option<(Host, v1::FileWork)>> {
    let mut blockd =
        BlockdAdminClient::new(grpc::unix::channel(&options.blockd_socket, |endpoint| endpoint)?);
    let status = timeout(STATUS_TIMEOUT, blockd.status(v1::BlockdStatusRequest {})).await;
    let status = status.ok().and_then(|status| status.ok()).context("blockd does not respond")?.into_inner();
    anyhow::ensure!(!status.awaits_admission, "the cluster has not admitted this host");

    let nbd_socket = options.blockd_socket.with_file_name("").join(status.nbd_socket);
    let taken = control.call(v1::TakeFileWorkRequest {}, Rpc::take_file_work).await?;
    Ok(taken.work.map(|work| (Host { options: options.clone(), nbd_socket }, work)))
}

/// Starts the thread of a request.
fn start(
    host: Host,
    pool: Arc<Pool>,
    requests: &Arc<Semaphore>,
    work: v1::FileWork,
    response: Response,
) -> Result<()> {
    let busy = |cause: &str| {
        let failure = Failure::new(ErrorCode::TOO_MANY_STREAMS, "the host that reads files is busy");
        failure.cause(cause).fix("repeat the request later")
    };
    let permit = requests.clone().try_acquire_owned().map_err(|_| busy("too many requests are waiting"))?;

    let thread = std::thread::Builder::new().name("request".into()).spawn(move || {
        work::run(&host, &pool, &work, &response);
        drop(permit);
    });
    thread.map(drop).map_err(|error| busy(&error.to_string()))
}

/// Passes the parts of a response to the leader. Returning early drops `parts`, which stops the work.
async fn answer(control: Rc<Control>, id: u64, mut parts: mpsc::Receiver<Result<FilePart>>) {
    for sequence in 0.. {
        let mut request = v1::AnswerFileWorkRequest { id, sequence, part: None, failure: None };
        match timeout(KEEPALIVE_INTERVAL, parts.recv()).await {
            Ok(Some(Ok(part))) => request.part = Some(part),
            Ok(Some(Err(failure))) => request.failure = Some(failure.into()),
            Ok(None) => return,
            Err(_) => request.part = Some(FilePart::default()),
        }

        loop {
            match control.call(request.clone(), Rpc::answer_file_work).await {
                Ok(answered) if answered.is_deferred => {}
                Ok(answered) if answered.is_abandoned => return,
                Ok(_) => break,
                Err(error) => return tracing::warn!(%error, "cannot pass a response to the cluster leader"),
            }
        }
    }
}
