//! The async runtime of a command, and its handling of signals.

use crate::error::{Failure, Result, exit};
use std::pin::Pin;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// Creates a single-threaded Tokio runtime.
pub fn runtime() -> Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::io("the async runtime", &error))
}

/// Runs an async handler until it finishes, or until SIGINT or SIGTERM arrives.
///
/// A signal drops the handler's future instead of killing the process, so destructors can clean up.
pub fn block_on<T>(handler: impl Future<Output = Result<T>>) -> Result<T> {
    // With the handler's type erased, the runtime is compiled once for each `T` instead of once for each command.
    block_on_erased(std::pin::pin!(handler))
}

fn block_on_erased<T>(handler: Pin<&mut dyn Future<Output = Result<T>>>) -> Result<T> {
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        // Both signals must be caught before the handler first runs, because it may create files before it yields.
        let listen = |kind| signal(kind).map_err(|error| Failure::io("signal handling", &error));
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        tokio::select! {
            result = handler => return result,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Err(Failure::interrupted()
            .cause("if the command had already requested a change, that change may still take effect")
            .fix("before repeating a command that changes something, check whether it took effect"))
    });
    // Dropping the runtime would wait for ever for a thread on a hung mount, and signals no longer end the process.
    runtime.shutdown_timeout(std::time::Duration::from_secs(30));
    result
}

/// Starts the thread that passes SIGINT, SIGTERM and SIGHUP on to a synchronous command. See [`import_export::interrupt`].
pub fn handle_interrupts() -> Result<()> {
    let runtime = runtime()?;
    let listen = |kind| {
        let _guard = runtime.enter();
        signal(kind).map_err(|error| Failure::io("signal handling", &error))
    };
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = (!ignores_hangup()).then(|| listen(SignalKind::hangup())).transpose()?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                Some(()) = async { hangup.as_mut()?.recv().await } => {}
            }
        });
        if !import_export::interrupt::request() {
            eprintln!("{}", Failure::interrupted());
            std::process::exit(exit::INTERRUPTED.into());
        }
        // Tokio never uninstalls a handler, so further signals are ignored while the command cleans up.
    });
    Ok(())
}

/// Returns whether this process ignores SIGHUP, as it does under `nohup`. SIGHUP is the lowest bit of the mask.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 != 0)
}
