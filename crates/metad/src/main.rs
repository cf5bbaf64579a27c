//! Entry point of `metad`, the metadata daemon. The library crate describes its design.

use anyhow::Context;
use clap::Parser;
use metad::config::{Config, LogFormat};
use metad::host::Host;
use os::heap::{Heaps, Slack};
use os::logging::FilterHandle;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::signal::unix::{Signal, SignalKind, signal};

const EXAMPLES: &str = "Examples:
  metad --config /etc/blockd/metad.toml
  metad --config ./metad.toml --check-config

SIGTERM shuts down cleanly. SIGHUP reloads the log filter.
The configuration keys are described in docs/reference/configuration.md.";

#[derive(Parser)]
#[command(
    name = "metad",
    version,
    long_version = os::long_version(),
    about = "Run a metadata server: one member of the Raft group that manages a blockd cluster",
    after_help = EXAMPLES
)]
struct Arguments {
    /// Path of the configuration file.
    #[arg(long, default_value = "/etc/blockd/metad.toml")]
    config: PathBuf,
    /// Validate the configuration file and exit.
    #[arg(long)]
    check_config: bool,
    /// Back up the metadata to a new file and exit. Use this if the metadata servers cannot run.
    #[arg(long, value_name = "FILE", conflicts_with = "check_config")]
    backup: Option<PathBuf>,
    /// Log format [default: log_format from the configuration file, or logfmt]
    #[arg(long)]
    log_format: Option<LogFormat>,
}

fn main() -> ExitCode {
    os::manual::write_if_requested::<Arguments>().unwrap_or_else(|| os::finish(run()))
}

fn run() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let config = Config::load(&arguments.config).context("cannot load the configuration")?;
    if arguments.check_config {
        println!("{}: configuration is valid", arguments.config.display());
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(path) = &arguments.backup {
        let header = metad::rescue::back_up(&config, path).context("cannot back up the metadata")?;
        println!(
            "Backed up cluster {} to {}, up to log entry {}",
            header.name,
            path.display(),
            header.applied
        );
        return Ok(ExitCode::SUCCESS);
    }
    os::abort_on_panic();
    let log = os::logging::start(&config.log, arguments.log_format.unwrap_or(config.log_format));
    os::priority::raise();
    // Raft must not wait for a heap that a thread of normal priority has locked. The dashboard's threads therefore get
    // their own heaps, and the thread that releases memory inherits the raised priority.
    os::heap::manage(Heaps::PerThread, Slack::Small)
        .context("cannot start the thread that releases free memory")?;
    disable_huge_pages();
    raise_file_limit();
    os::logging::write_in_background().context("cannot start the thread that writes the log")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("metad")
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(serve(&config, arguments.config, log))?;
    Ok(ExitCode::SUCCESS)
}

/// Disables transparent huge pages. Each thread's heap would otherwise grow in steps of 2 MiB, which doubles the memory
/// of an idle metad.
fn disable_huge_pages() {
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes only integers, and changes no memory.
    #[expect(unsafe_code, reason = "std does not wrap prctl")]
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused) } != 0 {
        tracing::warn!(error = %std::io::Error::last_os_error(), "cannot disable transparent huge pages");
    }
}

/// Raises the limit of open files to its maximum, because every node and client needs a connection.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// The signals that the process handles.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    fn listen() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT. Meanwhile, SIGHUP reloads the configuration.
    async fn stop(&mut self, path: &Path, log: &FilterHandle) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hangup.recv() => reload(path, log),
            }
        }
    }
}

/// Applies the log filter, which is the only setting that can change at run time.
fn reload(path: &Path, log: &FilterHandle) {
    match Config::load(path) {
        Ok(config) => {
            log.set(&config.log);
            tracing::info!(log = config.log, "configuration reloaded");
        }
        Err(error) => tracing::error!(%error, "cannot reload the configuration; keeping the current one"),
    }
}

async fn serve(config: &Config, path: PathBuf, log: FilterHandle) -> anyhow::Result<()> {
    // Install the handlers first, because an unhandled SIGHUP would terminate the process.
    let mut signals = Signals::listen().context("cannot install the signal handlers")?;
    let metad = Host::open(config).await?;
    tracing::info!(address = metad.address, version = metad::VERSION, "metad starting");
    let (stop_tx, stop) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        signals.stop(&path, &log).await;
        tracing::info!("shutting down");
        os::notify_stopping();
        let _ = stop_tx.send(());
        // A second signal exits immediately. That is safe because every acknowledged change is already on
        // disk.
        signals.stop(&path, &log).await;
        tracing::warn!("received a second stop signal; exiting immediately");
        os::logging::flush();
        std::process::exit(1);
    });
    os::notify_ready();
    metad.serve(async { drop(stop.await) }).await?;
    tracing::info!("metad stopped");
    Ok(())
}
