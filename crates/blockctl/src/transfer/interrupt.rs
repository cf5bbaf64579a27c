//! Handling of Ctrl-C, SIGTERM and SIGHUP during an import, the export of an image, or a benchmark.
//!
//! Before the command changes the cluster, a signal ends the process at once. Afterwards, it only sets a flag.
//! The command polls that flag with [`check`] and fails in the normal way, which lets it clean up.

use crate::commands::runtime;
use crate::error::{Failure, Result, exit};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::signal::unix::{SignalKind, signal};

static DEFERRING: AtomicBool = AtomicBool::new(false);
static SIGNALLED: AtomicBool = AtomicBool::new(false);

/// Installs the signal handlers and starts the thread that serves them.
pub fn install() -> Result<()> {
    let runtime = runtime()?;
    let listen = |kind| {
        let _guard = runtime.enter();
        signal(kind).map_err(|error| Failure::io("signal handling", &error))
    };
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    let mut hangup = (!ignores_hangup()).then(|| listen(SignalKind::hangup())).transpose()?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                Some(()) = async { hangup.as_mut()?.recv().await } => {}
            }
        });
        if !DEFERRING.load(Ordering::SeqCst) {
            eprintln!("{}", Failure::interrupted());
            std::process::exit(exit::INTERRUPTED.into());
        }
        // Tokio never uninstalls a handler, so further signals are ignored while the command cleans up.
        SIGNALLED.store(true, Ordering::SeqCst);
    });
    Ok(())
}

/// Returns whether this process ignores SIGHUP, as it does under `nohup`. SIGHUP is the lowest bit of the mask.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 != 0)
}

/// From now on, a signal makes [`check`] fail instead of ending the process.
pub fn defer() {
    DEFERRING.store(true, Ordering::SeqCst);
}

/// Fails if a deferred signal has arrived.
pub fn check() -> Result<()> {
    if SIGNALLED.load(Ordering::SeqCst) { Err(Failure::interrupted()) } else { Ok(()) }
}
