//! Handling of Ctrl-C and SIGTERM during an import, or the export of an image.
//!
//! Before the command changes the cluster, a signal ends the process at once. Afterwards, it only sets a flag.
//! The command polls that flag with [`check`] and fails in the normal way, which lets it clean up.

use crate::commands::runtime;
use crate::error::{CliError, Result, exit};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::signal::unix::{SignalKind, signal};

static DEFERRING: AtomicBool = AtomicBool::new(false);
static SIGNALLED: AtomicBool = AtomicBool::new(false);

/// Installs the signal handlers and starts the thread that serves them.
pub fn install() -> Result<()> {
    let runtime = runtime()?;
    let listen = |kind| {
        let _guard = runtime.enter();
        signal(kind).map_err(|error| CliError::io("signal handling", &error))
    };
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        if !DEFERRING.load(Ordering::SeqCst) {
            eprintln!("{}", CliError::interrupted());
            std::process::exit(exit::INTERRUPTED.into());
        }
        // Tokio never uninstalls a handler, so further signals are ignored while the command cleans up.
        SIGNALLED.store(true, Ordering::SeqCst);
    });
    Ok(())
}

/// From now on, a signal makes [`check`] fail instead of ending the process.
pub fn defer() {
    DEFERRING.store(true, Ordering::SeqCst);
}

/// Fails if a deferred signal has arrived.
pub fn check() -> Result<()> {
    if SIGNALLED.load(Ordering::SeqCst) { Err(CliError::interrupted()) } else { Ok(()) }
}
